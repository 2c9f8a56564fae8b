//! Derives the faults of one world, and their rates, from the seed.
//!
//! Some bugs appear only when other faults are absent, so each seed enables a random subset of the
//! faults (swarm testing).

use quorate_api::level::{BASE_LEVEL, FEATURE_LEVEL};
use quorate_base::{Nanos, NodeId, Rng};
use quorate_checkpoint::CheckpointLimits;
use quorate_kv::PageSizes;
use quorate_wal::Params;

use crate::disk::DiskOptions;
use crate::net::NetOptions;

macro_rules! fault_kinds {
    ($($(#[$doc:meta])* $kind:ident,)*) => {
        /// A fault that the world injects at a random time.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Fault {
            $($(#[$doc])* $kind,)*
        }

        impl Fault {
            pub const ALL: &'static [Fault] = &[$(Fault::$kind),*];
        }
    };
}

fault_kinds! {
    /// A process dies. Its machine and page cache survive.
    Crash,
    /// A machine loses power. Each write in flight is lost, completed or torn.
    PowerLoss,
    /// All machines lose power at once.
    CrashAll,
    /// A machine loses power, and loses it again during recovery.
    CrashInRecovery,
    /// A process is paused for a while.
    Pause,
    /// A process runs a hundred times slower for a while.
    SlowCore,
    /// One node is partitioned from all others.
    Isolate,
    IsolateLeader,
    /// A random minority is partitioned from the rest.
    Minority,
    /// Each node reaches only its two neighbours.
    RingPartition,
    /// The cluster splits into two parts, and one node can still reach both.
    BridgePartition,
    /// One link is cut in one direction.
    OneWayCut,
    /// One link is repeatedly cut and restored.
    Flap,
    /// Every link stalls for its own random time.
    StallLinks,
    /// The leader's connections are reset while it keeps running.
    CloseLeaderLinks,
    /// Like `CloseLeaderLinks`, and new connections are refused. The leader appears dead but keeps
    /// running.
    RefuseConnections,
    /// All connections are reset several times, which forces retransmissions.
    ResetStorm,
    /// A stored bit flips in a header, a body, padding, a superblock copy or a snapshot.
    FlipBit,
    /// A stored sector becomes unreadable.
    BadSector,
    /// A page reverts to its earlier contents.
    StalePage,
    /// A disk fails every request for a while.
    DeadDisk,
    /// A disk is full for a while.
    FullDisk,
    /// A disk is a hundred times slower for a while, or until the fault phase ends.
    SlowDisk,
    /// A wall clock jumps by up to ten years.
    WallJump,
    /// A monotonic clock runs up to a tenth too fast or too slow.
    ClockDrift,
    /// The leader receives a request to transfer leadership.
    Transfer,
    /// A member leaves, joins, or is replaced.
    ChangeMembers,
    /// A node's disk is replaced by an empty disk.
    Wipe,
    /// The leader receives a request to take a snapshot.
    Snapshot,
    /// The newest committed batch on a disk is corrupted, and the machine loses power before the
    /// node has noticed the damage.
    CorruptTail,
    /// A snapshot is corrupted and its machine loses power. This fault waits until no other node
    /// has lost data.
    CorruptSnapshot,
    /// The leader and its clients are partitioned from the other nodes, and its disk is slow. Its
    /// unreplicated writes are torn by a power loss, or are still in flight when the partition
    /// heals.
    IsolateLeaderSlowDisk,
    /// Both body and frame are corrupted in a batch that the superblock records as durable.
    CorruptBodyAndFrame,
    /// A fault hits the next node that reaches a chosen `Trigger`, such as truncating its log or
    /// winning an election.
    AtTrigger,
    /// A fault hits each of the next few leaders right after its election.
    ShortEpochs,
    /// The leader and its clients are partitioned from the other nodes, and its disk stalls. It
    /// rejoins with unreplicated writes in flight.
    IsolateLeaderStalledDisk,
    /// The leader starts a leadership transfer and is partitioned before it learns the result. For
    /// a while, two nodes act as leader, and both have clients.
    TwoLeaders,
    /// One follower loses contact with the leader. Then the other followers restart, which erases
    /// their memory of the leader's lease, and the leader is partitioned.
    ForgottenLease,
    /// A follower is isolated and its messages are delayed. They reach the leader in a later epoch.
    LateMessages,
    /// The leader and its clients are partitioned from the other nodes. Half of its disk writes
    /// stay in flight until a new leader has truncated those batches and sent their replacements.
    LateWrite,
    /// A node loses the body and the frame of its last batch while there is no leader. Only
    /// `--consensus` enables this fault.
    LoseLastBatch,
}

const MULTI_VOTER_FAULTS: [Fault; 7] = {
    use Fault::*;
    [
        ChangeMembers,
        TwoLeaders,
        LateMessages,
        ForgottenLease,
        CorruptSnapshot,
        IsolateLeaderSlowDisk,
        LateWrite,
    ]
};

/// The faults and parameters of one world.
#[derive(Clone, Debug)]
pub struct SwarmConfig {
    pub voter_count: u8,
    pub enabled_faults: Vec<Fault>,
    /// Mean time between two faults.
    pub fault_interval_us: u64,
    pub params: Params,
    pub disk_options: DiskOptions,
    pub net_options: NetOptions,
    pub heartbeat_ms: u64,
    pub election_timeout_ms: u64,
    /// See `Timing::margin_min`. With the smallest margins, most suspicions are wrong.
    pub margin_ms: Option<u64>,
    /// Whether the leader serves reads under a lease.
    pub uses_lease: bool,
    pub batch_bytes: usize,
    pub in_flight_max: u64,
    pub snapshot_bytes: u64,
    pub retained_batches: u64,
    pub edge_count: u8,
    /// Whether nodes may restart with a newer build. They may return to the older build until the
    /// cluster raises its feature level.
    pub has_upgrades: bool,
    /// The newest feature level of the build that all nodes have at first. The newer build supports
    /// the next level.
    pub feature_level: u16,
    pub checkpoints: CheckpointLimits,
    /// The only node that may lose its whole disk. `FaultAtlas` counts it among the nodes that may
    /// lose each piece of data.
    pub wipeable_node: Option<NodeId>,
    /// The number of faults to inject before healing starts.
    pub fault_count: u64,
    pub fault_phase_max: Nanos,
    /// The minimum number of acknowledged operations. A fifth of them must follow the faults.
    pub ops_min: u64,
    /// The number of clients of the register realm, or `None` for a random number.
    pub client_count: Option<usize>,
    /// If set, the nodes plan their disk space as real nodes do, and their memory is measured.
    pub disk_limit: Option<u64>,
    /// Whether a disk is restored from an old copy at the end of the run.
    pub restores_old_disk: bool,
    /// Whether every copy of one batch, or every snapshot, is damaged as the last step of the run.
    pub loses_all_copies: bool,
    /// Whether non-members impersonate members. The configuration must then record each member's
    /// incarnation, or any disk would be accepted.
    pub has_outsiders: bool,
    /// Whether members authenticate each other with the cluster secret.
    pub has_secret: bool,
    /// Whether members sign their handshakes, which takes a fifth of a short world's time.
    pub has_signing_keys: bool,
    /// Whether any clients speak a real protocol. The nodes then have real edges.
    pub has_door_clients: bool,
    /// Whether the world has ZooKeeper clients in addition to native clients. Quotas are then
    /// enforced.
    pub has_zk_clients: bool,
    /// Whether the ZooKeeper clients also send the requests of ClickHouse Keeper.
    pub has_keeper_requests: bool,
    /// The name of this cluster, in a world with two Consul datacenters.
    pub datacenter: Option<&'static str>,
    pub has_etcd_clients: bool,
    /// Whether most etcd clients use the Lock and Election services.
    pub has_elections: bool,
    /// Whether the world has no faults.
    pub is_calm: bool,
    /// Whether the servers and the etcd clients compact the history. Otherwise deleted keys
    /// accumulate.
    pub has_compactions: bool,
    pub page_sizes: PageSizes,
    /// A factor for the time between the turns of a busy node. With slow turns, writes arrive
    /// between the pages of a read.
    pub turn_time_factor: u64,
    /// See `OrderLimits::proposal_timeout`.
    pub proposal_timeout: Nanos,
    /// Whether callers may send large values, and hundreds of keys in one request.
    pub has_large_requests: bool,
    pub work_limits: Option<quorate_api::WorkLimits>,
    pub has_consul_clients: bool,
    /// Whether ZooKeeper and Consul clients contend for locks.
    pub has_lock_recipes: bool,
    /// Whether the nodes serve Consul's DNS interface.
    pub has_dns: bool,
    /// Whether the nodes also run a user's state machine.
    pub has_state_machine: bool,
    /// Cores per machine. With three or more, a node has several threads.
    pub cores: usize,
    /// Whether work takes virtual time. The nodes then have their production settings.
    pub is_timed: bool,
}

/// The seeds that always set the state's memory budget to zero. Other seeds do so about half of the
/// time.
pub const NO_MEMORY_SEEDS: std::ops::Range<u64> = 60_000_000..70_000_000;

/// Draws page sizes at which a state of a few dozen keys needs several pages.
pub fn small_pages(rng: &mut Rng) -> PageSizes {
    PageSizes {
        query_records: 1 << rng.between(1, 5),
        compared_records: 1 << rng.between(0, 4),
        event_bytes: 1 << rng.between(6, 12),
    }
}

impl SwarmConfig {
    /// The initial members.
    pub fn founders(&self) -> impl Iterator<Item = NodeId> + use<> {
        (1..=self.voter_count).map(NodeId)
    }

    /// Gives a tenth of the worlds small disks, which the log and snapshots can fill during the
    /// fault phase.
    fn maybe_shrink_disks(mut self, rng: &mut Rng) -> SwarmConfig {
        if rng.chance(0.1) {
            self.params.segments_max = rng.between(6, 16) as u32;
            let log_bytes = self.params.log_bytes() + quorate_wal::superblock::FILE_BYTES;
            self.disk_options.capacity = Some(log_bytes + (rng.between(2, 40) << 12));
        }
        self
    }

    pub fn random(rng: &mut Rng) -> SwarmConfig {
        let mut side_rng = Rng::new(rng.clone().next_u64() ^ 0xd15c);
        let swarm = SwarmConfig::random_base(rng).maybe_shrink_disks(&mut side_rng);
        swarm.randomize_checkpoints(&mut side_rng).randomize_thresholds(&mut side_rng)
    }

    /// Lowers thresholds that only a large state or a long fault would reach otherwise.
    fn randomize_thresholds(mut self, rng: &mut Rng) -> SwarmConfig {
        self.proposal_timeout = Nanos::from_millis(*rng.pick(&[100, 500, 3_000]));
        if rng.chance(0.5) {
            self.page_sizes = small_pages(rng);
        }
        self
    }

    /// Like `random`, but always has more than one voter.
    pub fn random_replicated(rng: &mut Rng) -> SwarmConfig {
        loop {
            let swarm = SwarmConfig::random(rng);
            if swarm.voter_count > 1 {
                return swarm;
            }
        }
    }

    /// Chooses the initial feature level and the checkpoint limits. In most worlds the threshold
    /// for a large state is zero, so checkpoints are frequent and nodes load table pages lazily at
    /// startup.
    fn randomize_checkpoints(mut self, rng: &mut Rng) -> SwarmConfig {
        if rng.chance(if self.has_upgrades { 0.5 } else { 0.1 }) {
            self.feature_level =
                rng.clone().between(BASE_LEVEL.into(), (FEATURE_LEVEL - 1).into()) as u16;
        }
        if rng.chance(0.75) {
            let dirty_leaves_max = rng.between(4, 40);
            let allowance_bytes = 1 << rng.between(14, 18);
            self.checkpoints = CheckpointLimits {
                large_state_bytes: 0,
                dirty_leaves_max,
                log_bytes: self.snapshot_bytes.max(32 << 10) / 2,
                log_allowance_bytes: allowance_bytes,
                // In half of these worlds, a replay soon reads the whole checkpoint.
                random_read_bytes: if dirty_leaves_max.is_multiple_of(2) { 64 << 10 } else { 1 },
                preload_delay: Nanos::from_millis(if rng.chance(0.5) {
                    rng.below(1000)
                } else {
                    0
                }),
                scrub_period: Nanos::from_millis(*rng.pick(&[300, 3_000, 600_000])),
                repair_timeout: Nanos::from_millis(*rng.pick(&[100, 1_000])),
                ..CheckpointLimits::default()
            };
            self.checkpoints.dirty_bytes_max = 1 << rng.between(11, 17);
            if rng.chance(0.7) {
                self.zero_memory_budget();
            }
        }
        self
    }

    /// Sets the state's memory budget to zero, so that each leaf is evicted as early as possible.
    pub fn zero_memory_budget(&mut self) {
        let limits = &mut self.checkpoints;
        limits.memory_budget = 0;
        limits.memory_used = || 1;
        limits.dirty_bytes_max = limits.dirty_bytes_max.min(64 << 10);
    }

    fn random_base(rng: &mut Rng) -> SwarmConfig {
        let voter_count = *rng.pick(&[1, 3, 3, 3, 5, 5]);
        let enabled_ratio = 0.15 + 0.5 * rng.next_f64();
        // Some choices use a separate generator, so that they do not shift the random sequence of
        // existing seeds.
        let mut side_rng = rng.clone();
        let mut enabled_faults = random_faults(rng, &mut side_rng, enabled_ratio);

        let can_wipe = enabled_faults.contains(&Fault::Wipe) && voter_count > 1;
        let wipeable_node = can_wipe.then(|| NodeId(rng.between(1, u64::from(voter_count)) as u8));
        enabled_faults.retain(|&kind| can_wipe || kind != Fault::Wipe);
        if voter_count == 1 {
            enabled_faults.retain(|kind| !MULTI_VOTER_FAULTS.contains(kind));
        }

        let disk_options = random_disk_options(rng);
        let net_options = random_net_options(rng);
        let batch_bytes = 1 << rng.between(8, 14);
        let in_flight_max = rng.between(1, 6);
        let params = random_log_params(rng, batch_bytes);
        let election_timeout_ms = rng.between(100, 400);
        SwarmConfig {
            voter_count,
            fault_interval_us: rng.between(20_000, 300_000),
            params,
            disk_options,
            net_options,
            heartbeat_ms: (election_timeout_ms / rng.between(4, 9)).max(10),
            election_timeout_ms,
            margin_ms: [None, Some(2), Some(10), Some(30)][election_timeout_ms as usize % 4],
            batch_bytes,
            in_flight_max,
            snapshot_bytes: 1 << rng.between(13, 18),
            retained_batches: rng.below(40),
            edge_count: rng.between(1, 3) as u8,
            has_upgrades: side_rng.chance(0.3),
            feature_level: FEATURE_LEVEL,
            checkpoints: CheckpointLimits::default(),
            wipeable_node,
            fault_count: rng.between(10, 25),
            fault_phase_max: Nanos::from_millis(10_000),
            ops_min: 500,
            client_count: None,
            disk_limit: None,
            restores_old_disk: voter_count > 1 && rng.chance(0.1),
            // This fault is more likely in a world with one voter, because no earlier fault may
            // damage that voter's only copy of the log.
            loses_all_copies: rng.chance(if voter_count == 1 { 0.5 } else { 0.1 }),
            uses_lease: rng.chance(0.3),
            has_outsiders: false,
            has_secret: false,
            has_signing_keys: true,
            has_door_clients: false,
            has_zk_clients: false,
            has_keeper_requests: false,
            datacenter: None,
            has_etcd_clients: false,
            has_elections: false,
            is_calm: false,
            has_compactions: true,
            page_sizes: PageSizes::default(),
            turn_time_factor: 1,
            proposal_timeout: Nanos::MAX,
            has_consul_clients: false,
            has_lock_recipes: false,
            has_dns: false,
            has_state_machine: false,
            has_large_requests: true,
            work_limits: None,
            cores: 1,
            is_timed: false,
            enabled_faults,
        }
    }
}

/// Enables each kind of fault with the probability `enabled_ratio`, or with a fixed probability
/// that it draws from `side_rng`.
fn random_faults(rng: &mut Rng, side_rng: &mut Rng, enabled_ratio: f64) -> Vec<Fault> {
    let is_enabled = |&kind: &Fault| match kind {
        Fault::CorruptSnapshot | Fault::IsolateLeaderSlowDisk | Fault::LateWrite => {
            side_rng.chance(0.2)
        }
        Fault::LoseLastBatch => false,
        _ => rng.chance(enabled_ratio),
    };
    let mut enabled_faults: Vec<Fault> = Fault::ALL.iter().copied().filter(is_enabled).collect();

    // Enable at least one kind of crash in every world.
    if !enabled_faults.iter().any(|kind| matches!(kind, Fault::Crash | Fault::PowerLoss)) {
        enabled_faults.push(*rng.pick(&[Fault::Crash, Fault::PowerLoss]));
    }
    enabled_faults
}

fn random_disk_options(rng: &mut Rng) -> DiskOptions {
    let mut disk_fault_chance = |chance: f64| if rng.chance(0.3) { chance } else { 0.0 };

    DiskOptions {
        lost_write_chance: disk_fault_chance(0.01),
        misdirected_write_chance: disk_fault_chance(0.01),
        misdirected_read_chance: disk_fault_chance(0.05),
        flipped_read_chance: disk_fault_chance(0.05),
        read_error_chance: disk_fault_chance(0.05),
        write_error_chance: disk_fault_chance(0.000_5),
        stall_chance: disk_fault_chance(0.000_5),
        latency_min_us: rng.between(5, 100),
        latency_mean_us: rng.between(20, 600),
        tear_chance: rng.next_f64(),
        ..DiskOptions::default()
    }
}

fn random_net_options(rng: &mut Rng) -> NetOptions {
    let mut net_fault_chance = |chance: f64| if rng.chance(0.3) { chance } else { 0.0 };

    NetOptions {
        loss_chance: net_fault_chance(0.01),
        reset_chance: net_fault_chance(0.002),
        bit_flip_chance: net_fault_chance(0.000_5),
        bytes_per_us: None,
        delay_min_us: rng.between(5, 300),
        delay_mean_us: rng.between(10, 2_000),
    }
}

fn random_log_params(rng: &mut Rng, batch_bytes: usize) -> Params {
    let window_batches = rng.between(2, 8) as u32;
    // In some worlds the segments are tiny, so that the batches in flight or a few short epochs
    // span several segments.
    let slot_count = if rng.chance(0.5) { rng.between(2, 8) } else { rng.between(8, 20) };
    let header_slots = 2 + slot_count as u32;
    let body_pages = (slot_count + rng.between(0, 8)).max(batch_bytes as u64 / 4096 + 3);

    Params {
        segment_bytes: (u64::from(header_slots) + body_pages) * 4096,
        header_slots,
        window_batches,
        window_bytes: 64 << 10,
        segments: 2,
        segments_max: 64,
        extra_segments: slot_count as u32 % 4 * 8,
        reserved_segments: 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_is_generated_and_every_world_has_a_crash() {
        let mut seen_faults = std::collections::BTreeSet::from([Fault::LoseLastBatch]);
        for seed in 0..500 {
            let swarm = SwarmConfig::random(&mut Rng::new(seed));
            assert_eq!(swarm.params.validate(), Ok(()));
            assert!(
                swarm.enabled_faults.contains(&Fault::Crash)
                    || swarm.enabled_faults.contains(&Fault::PowerLoss)
            );
            assert!(!swarm.enabled_faults.contains(&Fault::Wipe) || swarm.voter_count > 1);
            seen_faults.extend(swarm.enabled_faults);
        }
        assert_eq!(seen_faults.len(), Fault::ALL.len());
    }
}
