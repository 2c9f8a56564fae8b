//! The queues between a node's edges and its mover, the thread that communicates with the source
//! cluster during a move.
//!
//! An edge sends the mover the client requests that the `kv` realm wants forwarded to the source
//! cluster. The mover cannot propose commands itself, so edge 0 proposes them on its behalf.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_api::door::NodeState;
use quorate_base::Epoch;
use quorate_kv::move_state::{Comparison, MoveState, Phase};
use quorate_kv::{Kv, ReadView};

/// A summary of the node's applied state, published for the mover.
#[derive(Clone, Debug, Default)]
pub struct AppliedState {
    pub move_state: MoveState,
    pub comparison: Comparison,
    /// The id under which etcd's clients know this cluster.
    pub cluster_id: u64,
    pub revision: u64,
    /// The revision up to which the history has been compacted.
    pub compacted: u64,
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The size of the data that counts against the storage quota.
    pub bytes: u64,
    pub is_auth_enabled: bool,
    pub auth_revision: u64,
    pub is_nearly_full: bool,
    /// The epoch, if this node is the leader.
    pub leader_epoch: Option<Epoch>,
}

#[derive(Debug)]
pub enum ToMover {
    /// A client's request that the mover must forward to the source cluster, encoded as a
    /// `ForwardedRequest`.
    Relay {
        edge_index: u8,
        request_id: u64,
        request: Vec<u8>,
    },
    /// The reply to `ToEdge::Write` or `ToEdge::ReadView`. `reply` is `None` if the outcome is
    /// unknown.
    Outcome {
        id: u32,
        reply: Option<Vec<u8>>,
    },
    ReadView {
        id: u32,
        view: Arc<ReadView>,
    },
    /// A client's read and this node's response, both in the door's wire format, for comparison
    /// with the source cluster.
    Sample {
        request: Vec<u8>,
        response: Vec<u8>,
    },
}

#[derive(Debug)]
pub enum ToEdge {
    RelayResult {
        request_id: u64,
        result: RelayResult,
    },
    /// Proposes a `MOVE` command.
    Write {
        id: u32,
        payload: Vec<u8>,
    },
    ReadView {
        id: u32,
    },
}

/// The result of a request that was forwarded to the source cluster.
#[derive(Debug, PartialEq, Eq)]
pub enum RelayResult {
    /// The source's response, in the realm's encoding.
    Reply(Vec<u8>),
    /// The source may or may not have executed the write.
    Unknown,
    /// The request was not executed, and this cluster is now the primary. The edge must issue it
    /// again.
    Retry,
    /// This node has applied everything that the source had acknowledged when the read began, so a
    /// local read is linearizable.
    CaughtUp,
}

#[derive(Default)]
struct Mailbox {
    messages: Mutex<Vec<ToEdge>>,
    has_messages: AtomicBool,
}

/// The message queues between the mover and each edge, and the state that the node publishes for
/// the mover.
pub struct MoverChannels {
    edges: Vec<Mailbox>,
    inbox: Mutex<Vec<ToMover>>,
    state: Mutex<AppliedState>,
    /// Whether writes can be forwarded to the source cluster without going through the log. This is
    /// the case while the source is the primary and authentication is off.
    is_direct: AtomicBool,
    sample_interval: AtomicU32,
    wake_mover: Box<dyn Fn() + Send + Sync>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("the lock is not poisoned")
}

impl MoverChannels {
    pub fn new(edge_count: usize, wake_mover: impl Fn() + Send + Sync + 'static) -> MoverChannels {
        let (inbox, state, is_direct, sample_interval) = Default::default();
        let edges = (0..edge_count).map(|_| Mailbox::default()).collect();
        MoverChannels {
            edges,
            inbox,
            state,
            is_direct,
            sample_interval,
            wake_mover: Box::new(wake_mover),
        }
    }

    /// Refreshes the `AppliedState`, and wakes the mover after a relevant change. Called after each
    /// turn of the apply stage.
    pub fn observe(&self, node: &NodeState<'_>) {
        let kv = node.machine.realm::<Kv>();
        let cluster_view = node.cluster_view;
        let move_state = kv.move_state();
        let mut state = lock(&self.state);
        let leader_epoch = cluster_view.is_leader().then_some(cluster_view.epoch);
        let has_move_or_epoch_changed =
            state.move_state.version != move_state.version || state.leader_epoch != leader_epoch;
        let has_advanced =
            (state.revision, state.compacted) != (kv.revision(), kv.compact_revision());
        if has_move_or_epoch_changed {
            state.move_state = move_state.clone();
            state.comparison = kv.comparison();
            state.leader_epoch = leader_epoch;
        }
        state.cluster_id = (cluster_view.cluster.0 as u64).max(1);
        state.revision = kv.revision();
        state.compacted = kv.compact_revision();
        state.bytes = kv.quota_usage().0;
        state.is_auth_enabled = kv.is_auth_enabled();
        state.auth_revision = kv.auth_revision();
        (state.keys, state.leases) = kv.counts();
        state.is_nearly_full = kv.is_nearly_full();
        drop(state);
        self.is_direct.store(
            move_state.phase == Phase::Following && !kv.is_auth_enabled(),
            Ordering::Relaxed,
        );
        self.sample_interval.store(move_state.sample_interval, Ordering::Relaxed);
        let is_replicating = move_state.is_following()
            || move_state.is_reverse_replicating() && leader_epoch.is_some();
        if has_move_or_epoch_changed || has_advanced && is_replicating {
            (self.wake_mover)();
        }
    }

    pub fn state(&self) -> AppliedState {
        lock(&self.state).clone()
    }

    /// Whether writes can be forwarded to the source cluster without going through the log.
    pub fn is_direct(&self) -> bool {
        self.is_direct.load(Ordering::Relaxed)
    }

    /// The number of reads per `ToMover::Sample` that an edge should send. 0 disables sampling.
    pub fn sample_interval(&self) -> u32 {
        self.sample_interval.load(Ordering::Relaxed)
    }

    pub fn send_to_mover(&self, message: ToMover) {
        lock(&self.inbox).push(message);
        (self.wake_mover)();
    }

    pub fn take_for_mover(&self) -> Vec<ToMover> {
        std::mem::take(&mut lock(&self.inbox))
    }

    /// Queues a message without waking the edge. The code that runs the mover must wake each edge
    /// for which `has_messages` is true.
    pub fn send_to_edge(&self, edge_index: u8, message: ToEdge) {
        let mailbox = &self.edges[usize::from(edge_index)];
        let mut messages = lock(&mailbox.messages);
        messages.push(message);
        mailbox.has_messages.store(true, Ordering::Release);
    }

    pub fn has_messages(&self, edge_index: u8) -> bool {
        self.edges[usize::from(edge_index)].has_messages.load(Ordering::Acquire)
    }

    pub fn take_for_edge(&self, edge_index: u8) -> Vec<ToEdge> {
        let mailbox = &self.edges[usize::from(edge_index)];
        let mut messages = lock(&mailbox.messages);
        mailbox.has_messages.store(false, Ordering::Release);
        std::mem::take(&mut messages)
    }
}

impl std::fmt::Debug for MoverChannels {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("MoverChannels").finish_non_exhaustive()
    }
}
