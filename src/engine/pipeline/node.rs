//! Creates the stages of a node from its data directory, and connects them with channels.

use std::sync::Arc;

use quorate_base::channel::{
    ChannelWaker, DepthFn, Rx, Tx, channel, channel_with_waker, limit_bytes, noop_waker,
};
use quorate_base::ports::BlockingDisk;
use quorate_base::{Index, MemberId, Nanos};
use quorate_checkpoint::message::StateRequest;
use quorate_checkpoint::snapshot_files::{self, SnapshotFiles};
use quorate_checkpoint::{CheckpointConfig, CheckpointLimits, Storage, StorageChannels};
use quorate_realms::kv::PageSizes;
use quorate_realms::machine::{ADVERTISED_LEVEL, Machine};
use quorate_replica::{Options, PeerState, RecoveredState, Replica, Timing};
use quorate_wal::{OpenError, OpenedWal, flag};

use crate::account::{self, MemoryAccount};
use crate::apply::{Apply, ApplyChannels};
use crate::edge::{self, Edge};
use crate::layout::{Endpoint, Stage};
use crate::message::{AdminRequest, AdminResponse, EdgeOut};
use crate::order::{EdgeChannelPair, Order, OrderChannels, OrderLimits};
use crate::peer::{DirKey, MemberList, Peers};
use crate::stages::{LastTurns, Stages};
use crate::wal_writer::WalWriter;

/// All stages of a node except the edges.
pub struct CoreStages {
    pub peers: Peers,
    pub order: Order,
    pub wal: WalWriter,
    pub apply: Apply,
    pub checkpoint: Storage,
    pub last_turns: LastTurns,
}

/// A node's size limits and timing parameters. The defaults are the production values.
#[derive(Clone, Copy, Debug)]
pub struct Tuning {
    pub timing: Timing,
    pub order: OrderLimits,
    pub checkpoints: CheckpointLimits,
    /// The maximum total size of the batches in flight to one follower.
    pub window_bytes: usize,
    /// The maximum number of batches in flight to one follower.
    pub window_count: usize,
    /// The maximum total size of the batches that wait to be written to this node's disk.
    pub pending_bytes: usize,
    /// The maximum total size of the batches that stay in memory for lagging followers.
    pub cache_bytes: usize,
    /// The maximum memory that the node holds on behalf of clients.
    pub client_bytes: usize,
    /// If set, the leader compacts the kv realm automatically and keeps at most this many bytes of
    /// history.
    pub kv_auto_compaction: Option<u64>,
    pub kv_page_sizes: PageSizes,
    /// The maximum number of records that the apply stage visits for reads per turn.
    pub read_records_per_turn: usize,
    /// How often the leader looks for containers and TTL nodes of the tree realm that are due for
    /// removal.
    pub reap_interval: Nanos,
    /// The number of batches between two comparisons of the replicas' digests.
    pub digest_interval: u64,
    pub seed: u64,
    /// The newest feature level that this build supports. The simulator overrides it.
    pub max_level: u16,
    /// The node announces at most this feature level, so no leader raises the cluster above it.
    pub level_cap: Option<u16>,
}

impl Default for Tuning {
    fn default() -> Tuning {
        Tuning {
            timing: Timing::default(),
            order: OrderLimits::default(),
            checkpoints: CheckpointLimits::default(),
            window_bytes: 8 << 20,
            window_count: 64,
            pending_bytes: 64 << 20,
            cache_bytes: 16 << 20,
            client_bytes: account::DEFAULT_LIMIT,
            kv_auto_compaction: Some(u64::MAX),
            kv_page_sizes: PageSizes::default(),
            read_records_per_turn: crate::apply::reads::READ_RECORDS_PER_TURN,
            reap_interval: Nanos::from_millis(60_000),
            digest_interval: 1024,
            seed: 0,
            max_level: ADVERTISED_LEVEL,
            level_cap: None,
        }
    }
}

// Channel capacities, in messages. A message holds one turn's output, so a stage can run this many
// turns ahead of the next stage.
const WAL_CHANNEL_CAPACITY: usize = 4096;
const TO_APPLY_CAPACITY: usize = 256;
const FROM_APPLY_CAPACITY: usize = 1024;
const TO_PEER_CAPACITY: usize = 256;
const FROM_PEER_CAPACITY: usize = 1024;
const FROM_EDGE_CAPACITY: usize = 64;
const TO_EDGE_CAPACITY: usize = 1024;
const CHECKPOINT_CHANNEL_CAPACITY: usize = 256;
const ADMIN_CHANNEL_CAPACITY: usize = 16;

/// The checkpoint stage reads no more leaves while this many bytes of them wait for the apply stage.
const LOADED_BYTES_MAX: usize = 2 << 20;

/// The admin port's ends of the channels to and from the order stage.
pub struct AdminChannels {
    pub requests: Tx<(u64, AdminRequest)>,
    pub responses: Rx<(u64, AdminResponse)>,
    /// The name ("sender_receiver") and the depth of each channel between stages.
    pub depths: Vec<(String, DepthFn)>,
}

/// Creates the channels between stages, and records their depth gauges.
struct ChannelFactory<W> {
    waker: W,
    depths: Vec<(String, DepthFn)>,
}

impl<W: Fn(Endpoint, Endpoint) -> Arc<dyn ChannelWaker>> ChannelFactory<W> {
    fn connect<T: Send + 'static>(
        &mut self,
        from: Endpoint,
        to: Endpoint,
        capacity: usize,
    ) -> (Tx<T>, Rx<T>) {
        let (tx, rx) = channel_with_waker(capacity, (self.waker)(from, to));
        self.depths.push((format!("{}_{}", from.name(), to.name()), tx.depth_fn()));
        (tx, rx)
    }
}

impl CoreStages {
    /// Creates and connects the stages of a node whose data directory is open. Also returns the
    /// channel ends for `edge_count` edges and for the admin port.
    pub fn new(
        now: Nanos,
        opened: OpenedWal,
        disk: &mut impl BlockingDisk,
        tuning: &Tuning,
        edge_count: usize,
    ) -> Result<(CoreStages, Vec<edge::EdgeChannels>, AdminChannels), OpenError> {
        CoreStages::with_wakers(now, opened, disk, tuning, edge_count, |_, _| noop_waker())
    }

    /// Like `new`, for stages on several threads. `waker(from, to)` returns a waker for the loop of
    /// `to`, which is a no-op if `from` runs in the same loop. Edges are numbered from 0.
    pub fn with_wakers(
        now: Nanos,
        opened: OpenedWal,
        disk: &mut impl BlockingDisk,
        tuning: &Tuning,
        edge_count: usize,
        waker: impl Fn(Endpoint, Endpoint) -> Arc<dyn ChannelWaker>,
    ) -> Result<(CoreStages, Vec<edge::EdgeChannels>, AdminChannels), OpenError> {
        let OpenedWal { cluster, node, hard_state, log, report, .. } = opened;
        let boot = hard_state.boot;
        let incarnation = hard_state.incarnation;
        let commit = hard_state.commit;
        let max_level = tuning.max_level.min(tuning.level_cap.unwrap_or(u16::MAX));
        let peer_state = PeerState {
            boot,
            promised: hard_state.promised,
            last_index: log.last_index(),
            max_level,
        };
        let base = hard_state.base;
        let slots = || log.slots().filter(|slot| slot.index > base.index);
        let headers = slots().map(|slot| (slot.header, slot.state)).collect();
        let mut configs = Vec::new();
        for slot in slots().filter(|slot| slot.is_present()) {
            if slot.header.is_some_and(|header| header.flags & flag::CONFIG != 0) {
                configs.extend(log.read(disk, slot.index, 1)?);
            }
        }
        let SnapshotFiles { usable, unusable, pages, .. } =
            snapshot_files::scan(disk, cluster, &log)?;
        let stateless = base.index.0 > 0 && usable.is_empty();
        let snapshot_indexes = usable.iter().map(|(base, ..)| base.index).chain(unusable);
        let leftover_snapshots = snapshot_indexes.filter(|&index| index != base.index).collect();

        let [order, wal, apply, checkpoint, peer] =
            [Stage::Order, Stage::Wal, Stage::Apply, Stage::Checkpoint, Stage::Peer]
                .map(Endpoint::Stage);
        let mut factory = ChannelFactory { waker, depths: Vec::new() };
        let (order_to_wal, wal_from_order) = factory.connect(order, wal, WAL_CHANNEL_CAPACITY);
        let (wal_to_order, order_from_wal) = factory.connect(wal, order, WAL_CHANNEL_CAPACITY);
        let (order_to_apply, apply_from_order) = factory.connect(order, apply, TO_APPLY_CAPACITY);
        let (apply_to_order, order_from_apply) = factory.connect(apply, order, FROM_APPLY_CAPACITY);
        let (order_to_checkpoint, checkpoint_from_order) =
            factory.connect(order, checkpoint, CHECKPOINT_CHANNEL_CAPACITY);
        let (checkpoint_to_order, order_from_checkpoint) =
            factory.connect(checkpoint, order, CHECKPOINT_CHANNEL_CAPACITY);
        let (apply_to_checkpoint, checkpoint_from_apply) =
            factory.connect(apply, checkpoint, CHECKPOINT_CHANNEL_CAPACITY);
        let state_requests = factory.connect(checkpoint, apply, CHECKPOINT_CHANNEL_CAPACITY);
        let (checkpoint_to_apply, apply_from_checkpoint) =
            limit_bytes(state_requests, LOADED_BYTES_MAX, StateRequest::leaf_bytes);
        let (order_to_peer, peer_from_order) = factory.connect(order, peer, TO_PEER_CAPACITY);
        let (peer_to_order, order_from_peer) = factory.connect(peer, order, FROM_PEER_CAPACITY);
        let (requests, order_requests) = channel(ADMIN_CHANNEL_CAPACITY);
        let (order_responses, responses) = channel(ADMIN_CHANNEL_CAPACITY);
        let mut order_edges = Vec::new();
        let mut apply_edges = Vec::new();
        let mut edge_channels = Vec::new();
        for edge in (0..edge_count).map(Endpoint::Edge) {
            let (to_order, rx) = factory.connect(edge, order, FROM_EDGE_CAPACITY);
            let (tx, from_order) = factory.connect(order, edge, TO_EDGE_CAPACITY);
            order_edges.push(EdgeChannelPair { rx, tx });
            let (to_apply, reads) = factory.connect(edge, apply, FROM_EDGE_CAPACITY);
            let replies = factory.connect(apply, edge, TO_EDGE_CAPACITY);
            let max_bytes = MemoryAccount::queue_bytes(tuning.client_bytes, edge_count);
            let (outcomes, from_apply) = limit_bytes(replies, max_bytes, EdgeOut::heap_bytes);
            apply_edges.push((outcomes, reads));
            edge_channels.push(edge::EdgeChannels { to_order, to_apply, from_order, from_apply });
        }

        let options = Options {
            node_id: node,
            cluster,
            timing: tuning.timing,
            window_bytes: tuning.window_bytes,
            window_count: tuning.window_count,
            unwritten_bytes_max: tuning.pending_bytes,
            cache_bytes: tuning.cache_bytes,
            seed: tuning.seed,
            max_level,
        };
        let recovered =
            RecoveredState { hard_state, headers, configs, leftover_snapshots, stateless };
        let mut replica = Replica::new(options, recovered, now);
        replica.stats.bad_superblocks = report.bad_superblocks;
        let admin = AdminChannels { requests, responses, depths: factory.depths };
        let channels = OrderChannels {
            edges: order_edges,
            wal: (order_to_wal, order_from_wal),
            apply: (order_to_apply, order_from_apply),
            checkpoint: (order_to_checkpoint, order_from_checkpoint),
            peer: (order_to_peer, order_from_peer),
            admin_responses: order_responses,
            admin_requests: order_requests,
        };
        let order = Order::new(replica, tuning.order, channels, usable);
        let channels = ApplyChannels {
            order: (apply_to_order, apply_from_order),
            storage: (apply_to_checkpoint, apply_from_checkpoint),
            edges: apply_edges,
        };
        let mut machine = Machine::new();
        machine.set_max_level(tuning.max_level);
        machine.kv_mut().set_auto_compact_limit(tuning.kv_auto_compaction);
        machine.kv_mut().page_sizes = tuning.kv_page_sizes;
        machine.set_reap_interval(tuning.reap_interval);
        let mut apply = Apply::new(machine, node, boot, base, tuning.digest_interval, channels);
        let config = CheckpointConfig {
            limits: tuning.checkpoints,
            extent_bytes: log.params().extent_bytes(),
            volume: order.volume(),
            reader: disk.page_reader(),
        };
        apply.set_checkpoints(config.clone());
        let channels = StorageChannels {
            order: (checkpoint_to_order, checkpoint_from_order),
            apply: (checkpoint_to_apply, checkpoint_from_apply),
        };
        let checkpoint = Storage::new(config, cluster, pages, tuning.seed, channels);
        // Without a recovered commit index, local reads wait until the order stage learns the
        // commit index from a leader.
        apply.set_min_read_index(if commit.0 > 0 { commit } else { Index(u64::MAX) });
        apply.set_read_budget(tuning.read_records_per_turn);
        apply.set_replay_target(peer_state.last_index, tuning.order.snapshot_bytes);
        let member_id = MemberId { id: node, incarnation };
        let mut peers = Peers::new(member_id, cluster, peer_state, peer_from_order, peer_to_order);
        // Set the members now, because other nodes may connect before the order stage announces
        // them in its first turn.
        peers.set_members(MemberList::from_replica(order.replica()), order.replica().keys());
        let wal = WalWriter::new(log, wal_from_order, wal_to_order);
        Ok((
            CoreStages { peers, order, wal, apply, checkpoint, last_turns: LastTurns::default() },
            edge_channels,
            admin,
        ))
    }

    /// Sets the key with which this node proves its identity to its peers. `salt` is random and new
    /// in each boot.
    pub fn set_signing_key(&mut self, key: Option<Arc<DirKey>>, salt: [u8; 32]) {
        key.iter().for_each(|key| self.order.set_key(key.fingerprint()));
        self.peers.set_signing_key(key, salt);
    }

    /// Borrows all core stages, and `edge` if given, to run them in one loop.
    pub fn stages<'a>(&'a mut self, edge: Option<&'a mut Edge>) -> Stages<'a> {
        let CoreStages { peers, order, wal, apply, checkpoint, last_turns } = self;
        Stages {
            edge,
            order: Some(order),
            wal: Some(wal),
            peers: Some(peers),
            apply: Some(apply),
            checkpoint: Some(checkpoint),
            last_turns,
        }
    }

    /// Describes what the stages are waiting for, to help diagnose a node that is stuck.
    pub fn describe_progress(&self) -> String {
        let order = self.order.has_pending_messages();
        let apply = self.apply.has_pending_messages();
        let peers = self.peers.has_pending_messages();
        format!(
            "{}; {}; {}; messages wait for order {order}, apply {apply}, peers {peers}; store {}; \
             links {}",
            self.order.describe_progress(),
            self.apply.describe_progress(),
            self.checkpoint.describe_progress(),
            if self.wal.is_idle() { "idle".to_owned() } else { self.wal.describe_progress() },
            self.peers.describe_links()
        )
    }
}
