//! The actions that a replica asks of its caller.

use quorate_base::{Epoch, Index, NodeId};
use quorate_wal::message::{Base, WalIn};

use crate::msg::Msg;

/// An action that the replica's caller must carry out. The order of effects matters.
#[derive(Clone, Debug)]
pub enum Effect {
    Send {
        to: NodeId,
        msg: Msg,
    },
    /// A request for the WAL stage, which writes the log and the superblock.
    Wal(WalIn),
    /// Every batch up to this index is committed.
    Committed(Index),
    /// This node has become the leader. From now on it advances the cluster time, the clock that
    /// the log replicates.
    BecameLeader {
        epoch: Epoch,
    },
    /// This node now follows `leader`, which is `None` during an election.
    BecameFollower {
        leader: Option<NodeId>,
    },
    /// The linearizable reads with this id may be served once `index` is applied.
    ReadReady {
        id: u64,
        index: Index,
    },
    /// No leader could confirm these reads. The caller should retry them.
    ReadFailed {
        id: u64,
    },
    /// The apply stage must prepare to build the checkpoint at this base from a peer's delta, which
    /// holds the changed key ranges. The caller then calls `on_ready_for_delta`.
    ReceiveDelta(Base),
    /// The next part of the delta that is being received.
    DeltaPart(Vec<u8>),
    /// The apply stage must load a fetched snapshot from disk. The caller then calls
    /// `on_snapshot_loaded`.
    LoadSnapshot(Base),
    /// The log now starts at `base`. The `obsolete` snapshots may be deleted once the superblock
    /// records the new base.
    Rebased {
        base: Base,
        obsolete: Vec<Index>,
    },
    /// This snapshot is no longer needed.
    RemoveSnapshot(Index),
    /// Discard the fetched copy of this snapshot. An earlier local file for the same index is kept.
    DiscardSnapshot(Index),
    /// Dial these members and the trusted peers, and pass their responses to `on_key_report`.
    LookUpKeys {
        members: Vec<(NodeId, String)>,
    },
    /// Close the connections from this peer. The peer then resends the messages that were ignored
    /// before its key was known.
    Disconnect(NodeId),
    /// A line for the operator's log.
    Log(String),
    /// A problem that the operator must see. The node keeps trying.
    Alarm(String),
    /// A problem that the operator must see. The node must stop.
    Halt(String),
}
