//! The events that a world can schedule.

use quorate_base::ports::File;
use quorate_base::{ConnId, Nanos, NodeId};

use crate::host::outcalls::PendingProbe;
use crate::net::NetTask;

#[derive(Debug)]
pub enum Event {
    Turn { node: NodeId, boot: u64, due_at: Nanos },
    Disk { node: NodeId, boot: u64, op_id: u64 },
    Net(NetTask),
    Client(usize),
    SessionClient(usize),
    Caller(usize),
    Outsider(usize),
    Probe { node: NodeId, boot: u64, probe: Box<PendingProbe> },
    Disconnect(usize, ConnId),
    Fault,
    FaultStep(FaultStep),
    Start { node: NodeId, boot: u64 },
    Resume { node: NodeId, boot: u64 },
    TargetedFault { node: NodeId, boot: u64, action: FaultAction },
    LeaderFault(FaultAction),
    MemberChanges,
    FirstSeconds,
}

impl Event {
    /// The node and the value of its `Host::boot`, if the event is meant for one process.
    pub fn process(&self) -> Option<(NodeId, u64)> {
        match *self {
            Event::Turn { node, boot, .. }
            | Event::Disk { node, boot, .. }
            | Event::Probe { node, boot, .. }
            | Event::Start { node, boot }
            | Event::Resume { node, boot }
            | Event::TargetedFault { node, boot, .. } => Some((node, boot)),
            _ => None,
        }
    }
}

/// A scheduled action that ends or continues a fault.
#[derive(Debug)]
pub enum FaultStep {
    /// Restores these links.
    RestoreLinks(Vec<(NodeId, NodeId)>),
    /// Ends `Fault::RefuseConnections`: the node accepts connections again.
    AcceptConnections,
    /// Partitions this node, with a probability of one half.
    MaybeIsolate(NodeId),
    RestoreSpeed(NodeId),
    RestoreDisk(NodeId),
    RestoreClock(NodeId),
    /// Cuts or restores the link between the two nodes, and repeats that the given number of times.
    Flap(NodeId, NodeId, u32),
    /// Resets all connections this many more times.
    ResetConnections(u32),
    /// Corrupts a snapshot as soon as no other node has lost data. The field is the number of
    /// attempts that remain.
    CorruptSnapshot(u32),
    /// Requests a transfer of leadership to this node.
    TransferBack(NodeId),
    /// The second step of `Fault::ForgottenLease`. The fields are the leader and the follower that
    /// loses contact with it.
    PartitionFollower(NodeId, NodeId),
    /// The third step of `Fault::ForgottenLease`, with the same fields as `PartitionFollower`.
    RestartFollowers(NodeId, NodeId),
    /// Tries `Fault::LoseLastBatch` again. The field is the number of attempts that remain.
    LoseLastBatch(u32),
    Rollback(StalePage),
}

impl From<FaultStep> for Event {
    fn from(step: FaultStep) -> Event {
        Event::FaultStep(step)
    }
}

/// The old contents of a page. They return unless the disk has been replaced since.
#[derive(Debug)]
pub struct StalePage {
    pub node: NodeId,
    pub disk_serial: u32,
    pub file: File,
    pub page: usize,
    pub old_bytes: Vec<u8>,
}

/// A fault that is aimed at one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultAction {
    PowerLoss,
    Crash,
    Isolate,
    /// Partitions every other node that still considers itself the leader.
    IsolateOldLeaders,
    /// Pauses the given node for a while.
    Pause(NodeId),
}
