//! Draws the faults of one world, and their rates, from the seed.
//!
//! Some bugs appear only when other faults are absent, so each seed enables a random subset of the faults (swarm testing).

use quorate_base::{Nanos, NodeId, Rng};
use quorate_journal::Params;
use quorate_pipeline::checkpoints::CheckpointLimits;
use quorate_realms::machine::{CHECKPOINT_LEVEL, FEATURE};

use crate::disk::Habits;
use crate::net::Weather;

macro_rules! kinds {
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

kinds! {
    /// A process dies. Its machine and page cache survive.
    Crash,
    /// A machine loses power: writes in flight vanish, land or tear.
    PowerLoss,
    /// All machines lose power at once.
    CrashAll,
    /// A machine loses power, and again while it recovers.
    CrashInRecovery,
    /// A process is paused for a while.
    Pause,
    /// A process gets a hundredth of its core for a while.
    SlowCore,
    /// One node is partitioned from all others.
    Isolate,
    IsolateLeader,
    /// A random minority is partitioned from the rest.
    Minority,
    /// Each node reaches only its two neighbours.
    Ring,
    /// The cluster splits in two, and one node reaches both parts.
    Bridge,
    /// One link is cut in one direction.
    OneWay,
    /// One link is repeatedly cut and restored.
    Flap,
    /// All links stall and resume in random order.
    Swizzle,
    /// The leader's connections are reset while it keeps running.
    CloseLeaderLinks,
    /// Like `CloseLeaderLinks`, and new connections are refused. The leader appears dead but keeps running.
    Reject,
    /// All connections are reset several times, which forces retransmissions.
    Storm,
    /// A stored bit flips in a header, a body, padding, a superblock copy or a snapshot.
    Rot,
    /// A sector at rest becomes unreadable.
    BadSector,
    /// A page reverts to its earlier contents.
    Rollback,
    /// A disk fails every request for a while.
    DeadDisk,
    /// A disk is full for a while.
    FullDisk,
    /// A disk is a hundred times slower for a while, or for the whole storm.
    SlowDisk,
    /// A wall clock jumps by up to ten years.
    WallJump,
    /// A monotonic clock runs up to a tenth too fast or too slow.
    Drift,
    /// The leader receives a request to transfer leadership.
    Transfer,
    /// A member leaves, joins, or is replaced.
    Members,
    /// A disk is replaced by an empty one.
    Wipe,
    /// The leader receives a request to take a snapshot.
    Snapshot,
    /// The newest committed batch on a disk is corrupted, and the machine loses power before the batch is read.
    RotTail,
    /// A snapshot is corrupted and its machine loses power. This fault waits until all other nodes are intact.
    RotSnapshot,
    /// The leader is partitioned with its clients, and its disk is slow. Its unreplicated writes are torn by a power loss, or are
    /// still in flight when the partition heals.
    LoneTail,
    /// Both body and frame are corrupted in a batch that the superblock records as durable.
    RotBoth,
    /// A fault hits the next node that reaches a chosen `Moment`, such as truncating its log or winning an election.
    AtMoment,
    /// A fault hits each of the next few leaders right after its election.
    ShortReigns,
    /// The leader is partitioned with its clients, and its disk stalls. It rejoins with unreplicated writes in flight.
    LongTail,
    /// The leader starts a transfer and is partitioned before it learns the result. For a while, two leaders have clients.
    TwoReigns,
    /// One follower loses contact with the leader. Then the other followers restart, which erases their memory of the leader's
    /// lease, and the leader is partitioned.
    Forgetful,
    /// A follower is isolated and its messages are delayed. They reach the leader in a later epoch.
    LateWords,
    /// The leader is partitioned with its clients. Half of its disk writes stay in flight until a new leader has truncated those
    /// batches and sent their replacements.
    LateWrite,
}

/// The faults and parameters of one world.
#[derive(Clone, Debug)]
pub struct Swarm {
    pub voters: u8,
    pub kinds: Vec<Fault>,
    /// Mean time between two faults.
    pub calm_us: u64,
    pub params: Params,
    pub habits: Habits,
    pub weather: Weather,
    pub heartbeat_ms: u64,
    pub patience_ms: u64,
    /// The leader serves reads under a lease.
    pub lease: bool,
    pub batch_bytes: usize,
    pub in_flight: u64,
    pub snapshot_bytes: u64,
    pub keep: u64,
    pub lanes: u8,
    /// Nodes may restart with a newer build, or with the older one until the cluster raises its feature level.
    pub upgrades: bool,
    /// The newest feature level of the build that all nodes have at first. The newer build has one more.
    pub level: u16,
    pub checkpoints: CheckpointLimits,
    /// The node that may lose its whole disk. It belongs to every region's minority.
    pub cursed: Option<NodeId>,
    /// The number of faults to inject before healing starts.
    pub faults: u64,
    /// At the end, a disk is restored from an old copy.
    pub puts_back: bool,
    /// At the very end every copy of one batch is damaged.
    pub is_doomed: bool,
    /// Non-members impersonate members. The configuration must then name each member's disk, or any disk would be accepted.
    pub has_strangers: bool,
    /// Members prove to each other that they have the cluster's secret.
    pub has_secret: bool,
    /// There are ZooKeeper clients besides the native ones, and quotas are enforced.
    pub has_keepers: bool,
    /// There are clients of the etcd door.
    pub has_etcds: bool,
    /// There are clients of the Consul door.
    pub has_consuls: bool,
    /// The nodes have Consul's DNS door.
    pub has_dns: bool,
    /// Cores per machine. With three or more, a node has several threads.
    pub cores: usize,
}

/// All worlds with these seeds have no memory for their state. Of the others, about half have none.
pub const STARVED: std::ops::Range<u64> = 60_000_000..70_000_000;

impl Swarm {
    /// Gives a tenth of the worlds small disks, which the log and snapshots can fill during the storm.
    fn crowd(mut self, rng: &mut Rng) -> Swarm {
        if rng.chance(0.1) {
            self.params.segments_max = rng.between(6, 16) as u32;
            let log = self.params.log_bytes() + quorate_journal::superblock::FILE_BYTES;
            self.habits.capacity = Some(log + (rng.between(2, 40) << 12));
        }
        self
    }

    pub fn draw(rng: &mut Rng) -> Swarm {
        let mut apart = Rng::new(rng.clone().next_u64() ^ 0xd15c);
        Swarm::draw_all(rng).crowd(&mut apart).draw_checkpoints(&mut apart)
    }

    /// Some worlds begin without checkpoints, and only those with upgrades get them later. In most worlds every state counts as
    /// large, so that checkpoints are frequent and starts leave leaves on disk.
    fn draw_checkpoints(mut self, rng: &mut Rng) -> Swarm {
        if rng.chance(if self.upgrades { 0.5 } else { 0.1 }) {
            self.level = CHECKPOINT_LEVEL - 1;
        } else if self.upgrades && rng.clone().next_u64().is_multiple_of(2) {
            self.level = FEATURE - 1;
        }
        if rng.chance(0.75) {
            let (leaves, allowance) = (rng.between(4, 40), 1 << rng.between(14, 18));
            self.checkpoints = CheckpointLimits {
                large: 0,
                leaves,
                log_bytes: self.snapshot_bytes.max(32 << 10) / 2,
                allowance,
                fill_delay: Nanos::from_millis(if rng.chance(0.5) { rng.below(1000) } else { 0 }),
                scrub_period: Nanos::from_millis(*rng.pick(&[300, 3_000, 600_000])),
                mend_patience: Nanos::from_millis(*rng.pick(&[100, 1_000])),
                ..CheckpointLimits::default()
            };
            self.checkpoints.changed_max = 1 << rng.between(11, 17);
            if rng.chance(0.7) {
                self.starve();
            }
        }
        self
    }

    /// Leaves no memory for the state: each leaf is evicted as soon as it may be.
    pub fn starve(&mut self) {
        let limits = &mut self.checkpoints;
        (limits.memory, limits.used, limits.changed_max) = (0, || 1, limits.changed_max.min(64 << 10));
    }

    fn draw_all(rng: &mut Rng) -> Swarm {
        let voters = *rng.pick(&[1, 3, 3, 3, 5, 5]);
        let share = 0.15 + 0.5 * rng.unit();
        // Some choices use a separate generator, so that they do not change the other draws of existing seeds.
        let mut apart = rng.clone();
        let has = |&kind: &Fault| match kind {
            Fault::RotSnapshot | Fault::LoneTail | Fault::LateWrite => apart.chance(0.2),
            _ => rng.chance(share),
        };
        let mut kinds: Vec<Fault> = Fault::ALL.iter().copied().filter(has).collect();
        // Every world has a crash.
        if !kinds.iter().any(|kind| matches!(kind, Fault::Crash | Fault::PowerLoss)) {
            kinds.push(*rng.pick(&[Fault::Crash, Fault::PowerLoss]));
        }
        let cursed = kinds.contains(&Fault::Wipe) && voters > 1;
        let cursed = cursed.then(|| NodeId(rng.between(1, u64::from(voters)) as u8));
        kinds.retain(|&kind| cursed.is_some() || kind != Fault::Wipe);
        if voters == 1 {
            kinds.retain(|kind| {
                !matches!(
                    kind,
                    Fault::Members
                        | Fault::TwoReigns
                        | Fault::LateWords
                        | Fault::Forgetful
                        | Fault::RotSnapshot
                        | Fault::LoneTail
                        | Fault::LateWrite
                )
            });
        }
        let mut lies = |chance: f64| if rng.chance(0.3) { chance } else { 0.0 };
        let habits = Habits {
            lost_write: lies(0.01),
            misdirected_write: lies(0.01),
            misdirected_read: lies(0.05),
            flipped_read: lies(0.05),
            read_error: lies(0.05),
            write_error: lies(0.000_5),
            stall: lies(0.000_5),
            latency_min_us: rng.between(5, 100),
            latency_mean_us: rng.between(20, 600),
            tear: rng.unit(),
            ..Habits::default()
        };
        let mut storms = |chance: f64| if rng.chance(0.3) { chance } else { 0.0 };
        let weather = Weather {
            loss: storms(0.01),
            reset: storms(0.002),
            flip: storms(0.000_5),
            delay_min_us: rng.between(5, 300),
            delay_mean_us: rng.between(10, 2_000),
        };
        let (batch_bytes, in_flight) = (1 << rng.between(8, 14), rng.between(1, 6));
        let window_batches = rng.between(2, 8) as u32;
        // Some segments are so small that the batches in flight on a nearly full log, or a few short epochs, span several.
        let slots = if rng.chance(0.5) { rng.between(2, 8) } else { rng.between(8, 20) };
        let header_slots = 2 + slots as u32;
        let bodies = (slots + rng.between(0, 8)).max(batch_bytes as u64 / 4096 + 3);
        let params = Params {
            segment_bytes: (u64::from(header_slots) + bodies) * 4096,
            header_slots,
            window_batches,
            window_bytes: 64 << 10,
            segments: 2,
            segments_max: 64,
            segments_more: slots as u32 % 4 * 8,
            kept: 1,
        };
        let patience_ms = rng.between(100, 400);
        Swarm {
            voters,
            calm_us: rng.between(20_000, 300_000),
            params,
            habits,
            weather,
            heartbeat_ms: (patience_ms / rng.between(4, 9)).max(10),
            patience_ms,
            batch_bytes,
            in_flight,
            snapshot_bytes: 1 << rng.between(13, 18),
            keep: rng.below(40),
            lanes: rng.between(1, 3) as u8,
            upgrades: apart.chance(0.3),
            level: FEATURE,
            checkpoints: CheckpointLimits::default(),
            cursed,
            faults: rng.between(10, 25),
            puts_back: voters > 1 && rng.chance(0.1),
            // More likely with one voter, whose only copy of the log cannot be damaged earlier in the run.
            is_doomed: rng.chance(if voters == 1 { 0.5 } else { 0.1 }),
            lease: rng.chance(0.3),
            has_strangers: false,
            has_secret: false,
            has_keepers: false,
            has_etcds: false,
            has_consuls: false,
            has_dns: false,
            cores: 1,
            kinds,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fault_is_drawn_and_every_world_has_a_crash() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..500 {
            let swarm = Swarm::draw(&mut Rng::new(seed));
            assert_eq!(swarm.params.check(), Ok(()));
            assert!(swarm.kinds.contains(&Fault::Crash) || swarm.kinds.contains(&Fault::PowerLoss));
            assert!(!swarm.kinds.contains(&Fault::Wipe) || swarm.voters > 1);
            seen.extend(swarm.kinds);
        }
        assert_eq!(seen.len(), Fault::ALL.len());
    }
}
