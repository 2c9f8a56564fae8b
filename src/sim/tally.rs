//! Coverage counters. They show which situations a run has actually tested.

use std::fmt;

use quorate_journal::Report;
use quorate_pipeline::node::Core;

use crate::run::Scheme;

macro_rules! tally {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        #[derive(Clone, Debug, Default)]
        pub struct Tally {
            $($(#[$doc])* pub $field: u64,)*
        }

        impl Tally {
            pub fn add(&mut self, other: &Tally) {
                $(self.$field += other.$field;)*
            }
        }
    };
}

tally! {
    events,
    turns,
    /// Faults injected. `crashes` counts the processes that they killed.
    faults,
    crashes,
    crashes_in_recovery,
    halts,
    /// Clusters that raised their feature level. `too_old` counts nodes that were rolled back just then.
    raised,
    too_old,
    /// Operations answered. `unknown` counts those whose outcome stayed unknown.
    acked,
    unknown,
    /// Writes rejected because no majority had disk space.
    refused_full,
    elections,
    truncations,
    /// Recoveries that found the end of the log torn.
    torn_tails,
    /// Repairs, by kind of damage.
    repaired_bodies,
    repaired_frames,
    repaired_supers,
    proven_absent,
    settled,
    refetched_snapshots,
    snapshots,
    /// Checkpoints that were completed and abandoned.
    checkpoints,
    checkpoints_abandoned,
    /// Starts that were repeated, because a leaf was found damaged after the node had begun to serve.
    started_over,
    /// Leaves that were read with a blocking call.
    blocking_reads,
    evicted_leaves,
    repaired_leaves,
    /// Bytes of differences that members have received.
    received_bytes,
    installs,
    wraps,
    member_changes,
    /// Reads whose leader changed before they were confirmed.
    read_races,
    reads_by_clock,
    /// Histories that passed the revision check but exceeded the limit of the linearizability search.
    searches_given_up,
    refused_frames,
    torn_writes,
    /// Writes that landed after their process had died.
    late_writes,
    lost_writes,
    misdirected,
    flipped,
    disk_errors,
    hints,
    /// Requests that their clients sent again.
    resent,
    resends,
    /// Disks restored from old copies.
    disks_put_back,
    copies_let_in,
    all_copies_lost,
    /// Worlds in which every node with a complete log lost its snapshot.
    states_lost,
    /// Worlds in which every snapshot was damaged at the end.
    all_snapshots_lost,
    /// For `--sessions`: responses, watch events, events delivered after a reconnect, resumed sessions and expired sessions.
    session_replies,
    session_events,
    session_missed,
    session_returns,
    sessions_expired,
    /// For native clients: responses, watch events, retried requests, watches cancelled by compaction, and expired leases and
    /// sessions.
    caller_replies,
    caller_events,
    caller_resent,
    caller_compacted,
    leases_expired,
    /// Rejected messages and orders from non-members.
    unheard,
    orders_refused,
    /// For etcd clients: responses, watch events, progress notifications and lease renewals.
    etcd_replies,
    etcd_events,
    etcd_progress,
    leases_renewed,
    /// For Consul clients: responses, results of blocking queries, expired sessions and checks, and probes.
    consul_replies,
    consul_news,
    consul_expired,
    consul_probes,
    /// For ZooKeeper clients in `--realms`: responses, watch events, removed container and TTL znodes, and failed multis.
    keeper_replies,
    keeper_events,
    nodes_reaped,
    multis_failed,
    /// Worlds that correctly halted because damage and power loss left no copy of an uncommitted batch.
    dead_ends,
    /// Worlds in which damage to several disks destroyed committed data, and a node reported it.
    impasses,
    /// Reports that no node can lead.
    alarms,
    /// How often all members were killed and one returned alone.
    outages,
    /// Local reads that a node answered in its first seconds while it had no leader, by door.
    leaderless_native,
    leaderless_etcd,
    leaderless_consul,
    leaderless_dns,
}

impl Tally {
    /// Adds the counts of a recovery.
    pub fn recovered(&mut self, report: &Report) {
        self.torn_tails += u64::from(report.cut.is_some());
        self.repaired_frames += report.frames_healed;
        self.repaired_supers += report.bad_supers;
    }

    /// Adds a process's counts when the process or the run ends.
    pub fn ended(&mut self, core: &Core) {
        let counts = core.order.replica().counts;
        let checkpoints = &core.order.volume().checkpoints;
        self.checkpoints += checkpoints.completed.read();
        self.checkpoints_abandoned += checkpoints.abandoned.read();
        self.blocking_reads += checkpoints.blocking_reads.read();
        self.evicted_leaves += checkpoints.evicted_leaves.read();
        self.repaired_leaves += checkpoints.repaired_leaves.read();
        self.received_bytes += checkpoints.received_bytes.read();
        self.elections += counts.elections;
        self.alarms += counts.alarms;
        self.truncations += counts.cuts;
        self.repaired_bodies += counts.repairs;
        self.proven_absent += counts.absences;
        self.settled += counts.settled;
        self.installs += counts.installs;
        self.snapshots += counts.snapshots;
        self.refetched_snapshots += counts.refetches;
        self.member_changes += counts.configs;
        self.read_races += counts.reads_refused;
        self.reads_by_clock += counts.leased;
        self.hints += counts.hints;
        self.unheard += counts.strangers;
        self.resends += counts.resends;
        self.refused_frames += core.peers.counters().malformed.read();
    }

    /// The counters that must be above zero after a few hundred seeds.
    pub fn required(&self, scheme: Scheme) -> Vec<(&'static str, u64)> {
        if scheme == Scheme::FirstSeconds {
            return vec![
                ("members that returned alone", self.outages),
                ("snapshot installs", self.installs),
                ("member changes", self.member_changes),
                ("native reads answered without a leader", self.leaderless_native),
                ("etcd reads answered without a leader", self.leaderless_etcd),
                ("Consul reads answered without a leader", self.leaderless_consul),
                ("DNS queries answered without a leader", self.leaderless_dns),
                ("answers to native clients", self.caller_replies),
                ("answers to etcd clients", self.etcd_replies),
                ("answers to Consul clients", self.consul_replies),
                ("answers to ZooKeeper clients", self.keeper_replies),
            ];
        }
        if scheme == Scheme::Strangers {
            return vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("member changes", self.member_changes),
                ("messages of strangers that were rejected", self.unheard),
                ("orders of removed members that were refused", self.orders_refused),
            ];
        }
        if scheme == Scheme::Sessions {
            return vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("answers to sessions", self.session_replies),
                ("events of watches", self.session_events),
                ("events that were missed", self.session_missed),
                ("sessions resumed", self.session_returns),
                ("sessions that expired", self.sessions_expired),
            ];
        }
        if scheme == Scheme::Etcd {
            return vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("answers to etcd's clients", self.etcd_replies),
                ("events of their watches", self.etcd_events),
                ("progress notifications", self.etcd_progress),
                ("watches overtaken by compaction", self.caller_compacted),
                ("leases renewed", self.leases_renewed),
                ("leases and sessions that expired", self.leases_expired),
            ];
        }
        if scheme == Scheme::Consul {
            return vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("answers to Consul's clients", self.consul_replies),
                ("answers to blocking queries", self.consul_news),
                ("sessions and checks that expired", self.consul_expired),
                ("probes of hosts and ports", self.consul_probes),
            ];
        }
        if matches!(scheme, Scheme::Realms | Scheme::Cores) {
            return vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("answers to native clients", self.caller_replies),
                ("events of their watches", self.caller_events),
                ("requests that they sent again", self.caller_resent),
                ("watches overtaken by compaction", self.caller_compacted),
                ("leases and sessions that expired", self.leases_expired),
                ("answers to ZooKeeper's clients", self.keeper_replies),
                ("events of their watches", self.keeper_events),
                ("containers and TTL nodes removed", self.nodes_reaped),
                ("multis that failed", self.multis_failed),
            ];
        }
        vec![
            ("elections", self.elections),
            ("truncations", self.truncations),
            ("torn tails", self.torn_tails),
            ("repaired bodies", self.repaired_bodies),
            ("repaired frames", self.repaired_frames),
            ("repaired superblock copies", self.repaired_supers),
            ("damaged snapshots replaced", self.refetched_snapshots),
            ("slots proven absent", self.proven_absent),
            ("snapshots", self.snapshots),
            ("of them, checkpoints", self.checkpoints),
            ("checkpoints abandoned", self.checkpoints_abandoned),
            ("leaves evicted", self.evicted_leaves),
            ("leaves repaired by a peer", self.repaired_leaves),
            ("bytes of differences", self.received_bytes),
            ("snapshot installs", self.installs),
            ("clusters raised to a new feature level", self.raised),
            ("log wraps", self.wraps),
            ("member changes", self.member_changes),
            ("read-index races", self.read_races),
            ("reads answered by the lease", self.reads_by_clock),
            ("crashes in recovery", self.crashes_in_recovery),
            ("writes that landed after their process", self.late_writes),
            ("disks restored from old copies", self.disks_put_back),
            ("of them, disks that no member remembered", self.copies_let_in),
            ("batches of which all copies were lost", self.all_copies_lost),
            ("clusters of which all snapshots were lost", self.all_snapshots_lost),
            ("changes refused for lack of disk space", self.refused_full),
        ]
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match (self.session_replies, self.caller_replies) {
            _ if self.leaderless_native > 0 => Scheme::FirstSeconds,
            (0, 0) => Scheme::Plain,
            (0, _) if self.etcd_replies > 0 => Scheme::Etcd,
            (0, _) if self.consul_replies > 0 => Scheme::Consul,
            (0, _) => Scheme::Realms,
            _ => Scheme::Sessions,
        };
        for (name, count) in self.required(scheme) {
            writeln!(f, "{count:>12} {name}")?;
        }
        let rest = [
            ("operations answered", self.acked),
            ("operations with unknown outcome", self.unknown),
            ("faults injected", self.faults),
            ("crashes", self.crashes),
            ("torn writes", self.torn_writes),
            ("lost writes", self.lost_writes),
            ("misdirected reads and writes", self.misdirected),
            ("flipped bits on disks", self.flipped),
            ("disk errors", self.disk_errors),
            ("nodes stopped by their disk", self.halts),
            ("nodes stopped since their build was too old", self.too_old),
            ("starts repeated because of a damaged leaf", self.started_over),
            ("leaves read with a blocking call", self.blocking_reads),
            ("frames refused", self.refused_frames),
            ("closed links taken as hints", self.hints),
            ("batches sent again", self.resends),
            ("requests sent again by clients", self.resent),
            ("lost batches settled by vote", self.settled),
            ("worlds that ended without a copy of an undecided batch", self.dead_ends),
            ("worlds in which no node could lead", self.impasses),
            ("reports that no node can lead", self.alarms),
            ("worlds in which all complete logs lost their snapshots", self.states_lost),
            ("searches given up", self.searches_given_up),
            ("events", self.events),
        ];
        for (name, count) in rest {
            writeln!(f, "{count:>12} {name}")?;
        }
        Ok(())
    }
}
