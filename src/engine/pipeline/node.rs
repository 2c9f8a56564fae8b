//! Creates the stages of a node from its data directory, and connects them with channels.

mod wiring;

use std::sync::Arc;

use quorate_api::level::ADVERTISED_LEVEL;
use quorate_api::{Machine, Realms};
use quorate_base::channel::{ChannelWaker, noop_waker};
use quorate_base::ports::BlockingDisk;
use quorate_base::{ClusterId, Index, MemberId, Nanos, NodeId};
use quorate_checkpoint::snapshot_files::{self, SnapshotFiles};
use quorate_checkpoint::{CheckpointConfig, CheckpointLimits, CheckpointStage};
use quorate_replica::{Options, PeerState, RecoveredState, Replica, Timing};
use quorate_wal::message::HardState;
use quorate_wal::{Batch, Log, OpenError, OpenedWal, flag};

pub use self::wiring::AdminChannels;
use self::wiring::Wiring;
use crate::account;
use crate::apply::{Apply, ApplyChannels};
use crate::edge::{self, Edge};
use crate::layout::Endpoint;
use crate::order::{Order, OrderLimits};
use crate::peer::{DirKey, MemberList, Peers};
use crate::stages::{LastTurns, Stages};
use crate::wal_writer::WalWriter;

/// All stages of a node except the edges.
pub struct CoreStages {
    pub peers: Peers,
    pub order: Order,
    pub wal: WalWriter,
    pub apply: Apply,
    pub checkpoint: CheckpointStage,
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
    /// The maximum number of records that the apply stage visits for reads per turn.
    pub read_records_per_turn: usize,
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
            read_records_per_turn: crate::apply::READ_RECORDS_PER_TURN,
            digest_interval: 1024,
            seed: 0,
            max_level: ADVERTISED_LEVEL,
            level_cap: None,
        }
    }
}

impl Tuning {
    /// The newest feature level that this node tells its peers about.
    fn announced_level(&self) -> u16 {
        self.max_level.min(self.level_cap.unwrap_or(u16::MAX))
    }

    fn replica_options(&self, cluster: ClusterId, node_id: NodeId) -> Options {
        Options {
            node_id,
            cluster,
            timing: self.timing,
            window_bytes: self.window_bytes,
            window_count: self.window_count,
            unwritten_bytes_max: self.pending_bytes,
            cache_bytes: self.cache_bytes,
            seed: self.seed,
            max_level: self.announced_level(),
        }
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
        realms: &Realms,
        edge_count: usize,
    ) -> Result<(CoreStages, Vec<edge::EdgeChannels>, AdminChannels), OpenError> {
        CoreStages::with_wakers(now, opened, disk, tuning, realms, edge_count, |_, _| noop_waker())
    }

    /// Like `new`, for stages on several threads. `waker(from, to)` returns a waker for the loop of
    /// `to`, which is a no-op if `from` runs in the same loop. Edges are numbered from 0.
    pub fn with_wakers(
        now: Nanos,
        opened: OpenedWal,
        disk: &mut impl BlockingDisk,
        tuning: &Tuning,
        realms: &Realms,
        edge_count: usize,
        waker: impl Fn(Endpoint, Endpoint) -> Arc<dyn ChannelWaker>,
    ) -> Result<(CoreStages, Vec<edge::EdgeChannels>, AdminChannels), OpenError> {
        let OpenedWal { cluster, node, hard_state, log, report, .. } = opened;
        let configs = read_configs(&log, hard_state.base.index, disk)?;
        let files = snapshot_files::scan(disk, cluster, &log)?;
        let recovered = recovered_state(&hard_state, &log, configs, &files);
        let channels = Wiring::new(edge_count, tuning.client_bytes, waker);

        let mut replica = Replica::new(tuning.replica_options(cluster, node), recovered, now);
        replica.stats.bad_superblocks = report.bad_superblocks;
        let order = Order::new(replica, realms, tuning.order, channels.order, files.usable);

        let config = CheckpointConfig {
            realms: realms.clone(),
            limits: tuning.checkpoints,
            extent_bytes: log.params().extent_bytes(),
            volume: order.volume(),
            reader: disk.page_reader(),
        };
        let apply = new_apply(node, &hard_state, &log, tuning, config.clone(), channels.apply);
        let checkpoint =
            CheckpointStage::new(config, cluster, files.pages, tuning.seed, channels.checkpoint);

        let member_id = MemberId { id: node, incarnation: hard_state.incarnation };
        let peer_state = PeerState {
            boot: hard_state.boot,
            promised: hard_state.promised,
            last_index: log.last_index(),
            max_level: tuning.announced_level(),
        };
        let mut peers =
            Peers::new(member_id, cluster, peer_state, channels.peer.rx, channels.peer.tx);
        // Set the members now, because other nodes may connect before the order stage announces
        // them in its first turn.
        peers.set_members(MemberList::from_replica(order.replica()), order.replica().keys());

        let wal = WalWriter::new(log, channels.wal.rx, channels.wal.tx);
        let last_turns = LastTurns::default();
        let core = CoreStages { peers, order, wal, apply, checkpoint, last_turns };
        Ok((core, channels.edges, channels.admin))
    }

    /// Sets the key with which this node proves its identity to its peers. `salt` is random and new
    /// in each boot.
    pub fn set_signing_key(&mut self, key: Option<Arc<DirKey>>, salt: [u8; 32]) {
        if let Some(key) = &key {
            self.order.set_key(key.fingerprint());
        }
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
        let wal = if self.wal.is_idle() { "idle".to_owned() } else { self.wal.describe_progress() };

        format!(
            "{}; {}; {}; messages wait for order {order}, apply {apply}, peers {peers}; store {}; \
             links {}",
            self.order.describe_progress(),
            self.apply.describe_progress(),
            self.checkpoint.describe_progress(),
            wal,
            self.peers.describe_links()
        )
    }
}

/// Reads the batches above `base` that change the configuration.
fn read_configs(
    log: &Log,
    base: Index,
    disk: &mut impl BlockingDisk,
) -> Result<Vec<Batch>, OpenError> {
    let mut configs = Vec::new();
    for slot in log.slots().filter(|slot| slot.index > base && slot.is_present()) {
        if slot.header.is_some_and(|header| header.flags & flag::CONFIG != 0) {
            configs.extend(log.read(disk, slot.index, 1)?);
        }
    }
    Ok(configs)
}

/// Collects what the replica must know about the data directory.
fn recovered_state(
    hard_state: &HardState,
    log: &Log,
    configs: Vec<Batch>,
    files: &SnapshotFiles,
) -> RecoveredState {
    let base = hard_state.base.index;
    let slots = log.slots().filter(|slot| slot.index > base);
    let usable_indexes = files.usable.iter().map(|(base, _)| base.index);
    let snapshot_indexes = usable_indexes.chain(files.unusable.iter().copied());

    RecoveredState {
        hard_state: hard_state.clone(),
        headers: slots.map(|slot| (slot.header, slot.state)).collect(),
        configs,
        leftover_snapshots: snapshot_indexes.filter(|&index| index != base).collect(),
        stateless: base > Index(0) && files.usable.is_empty(),
    }
}

fn new_apply(
    node: NodeId,
    hard_state: &HardState,
    log: &Log,
    tuning: &Tuning,
    config: CheckpointConfig,
    channels: ApplyChannels,
) -> Apply {
    let mut machine = Machine::new(&config.realms);
    machine.refuse_obsolete_levels();
    machine.set_max_level(tuning.max_level);

    let HardState { boot, base, commit, .. } = *hard_state;
    let mut apply = Apply::new(machine, node, boot, base, tuning.digest_interval, channels);
    apply.set_checkpoints(config);

    // Without a recovered commit index, local reads wait until the order stage learns the commit
    // index from a leader.
    apply.set_min_read_index(if commit > Index(0) { commit } else { Index(u64::MAX) });
    apply.set_read_budget(tuning.read_records_per_turn);
    apply.set_replay_target(log.last_index(), tuning.order.snapshot_bytes);
    apply
}
