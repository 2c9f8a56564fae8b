//! Coverage counters. They show which situations a run has actually tested.

use std::fmt;

use quorate_pipeline::node::CoreStages;
use quorate_wal::RecoveryReport;

use crate::scenario::Scenario;

macro_rules! stats {
    ($($(#[$doc:meta])* $field:ident,)*) => {
        #[derive(Clone, Debug, Default)]
        pub struct Stats {
            $($(#[$doc])* pub $field: u64,)*
        }

        impl Stats {
            pub fn add(&mut self, other: &Stats) {
                $(self.$field += other.$field;)*
            }
        }
    };
}

stats! {
    events,
    checked_steps,
    keeper_replies,
    agent_repairs,
    forwarded_writes,
    /// This counter and the next two are the experiments of `overload` that have passed.
    heavy_neighbours,
    shared_nodes,
    surges,
    /// The experiments of `overload::slow` that have passed.
    slow_members,
    /// This counter and the next two are for etcd's Lock and Election services.
    locks_granted,
    lock_timeouts,
    leaders_observed,
    /// This counter and the next three are for the lock recipes of ZooKeeper and Consul.
    zk_lock_grants,
    consul_lock_grants,
    lock_cancellations,
    pipelined_closes,
    /// The number of injected faults.
    faults,
    /// The number of processes that faults have killed.
    crashes,
    damage_rounds,
    damaged_transfers,
    dropped_losses,
    large_states,
    /// The most range tombstones that existed at once.
    tombstones,
    crashes_in_recovery,
    halts,
    /// The number of worlds in which the cluster raised its feature level.
    level_upgrades,
    /// Nodes that halted because their build did not support the new feature level.
    outdated_builds,
    /// The number of client operations that were acknowledged.
    acked_ops,
    /// Operations whose outcome stayed unknown.
    unknown_outcomes,
    /// Writes rejected because no majority had disk space.
    rejected_disk_full,
    elections,
    truncations,
    /// Recoveries that found the end of the log torn.
    torn_tails,
    /// The number of batch bodies that were repaired.
    repaired_bodies,
    repaired_frames,
    repaired_superblocks,
    lost_slots_truncated,
    lost_slots_replaced,
    refetched_snapshots,
    snapshots,
    /// Completed checkpoints.
    checkpoints,
    checkpoints_abandoned,
    /// Restarts caused by a damaged table page that was found after the node had begun to serve
    /// requests.
    damaged_leaf_restarts,
    /// Table pages that were read with a blocking call.
    blocking_reads,
    evicted_leaves,
    spilled_leaves,
    repaired_leaves,
    /// Bytes of checkpoint deltas that members have received.
    received_bytes,
    installs,
    /// How often a segment file was reused.
    segment_reuses,
    member_changes,
    /// Reads that failed because the leader stepped down before it had confirmed them.
    unconfirmed_reads,
    lease_reads,
    /// Histories that passed `check_revision_order`, but were too complex for the linearizability
    /// search.
    searches_abandoned,
    rejected_frames,
    torn_writes,
    /// Writes that landed after their process had died.
    late_writes,
    lost_writes,
    misdirected_ops,
    bit_flips,
    disk_errors,
    leader_down_hints,
    /// Requests that clients retried.
    client_retries,
    resends,
    /// Disks restored from old copies.
    disks_restored,
    restored_disks_admitted,
    all_copies_lost,
    /// Worlds in which every node with a complete log lost its snapshot.
    states_lost,
    /// Worlds in which every snapshot was damaged at the end.
    all_snapshots_lost,
    /// The five `session` counters are for `--sessions`: responses, watch events, events delivered
    /// after a reconnection, resumed sessions and expired sessions.
    session_replies,
    session_events,
    session_catch_up_events,
    session_reconnects,
    sessions_expired,
    /// This counter and the next four are for native clients: responses, watch events, retried
    /// requests, watches cancelled by compaction, and expired leases and sessions.
    native_replies,
    native_events,
    native_retries,
    watches_compacted,
    leases_expired,
    /// Rejected messages from non-members.
    outsider_messages,
    admin_commands_rejected,
    /// This counter and the next three are for etcd clients: responses, watch events, progress
    /// notifications and lease renewals.
    etcd_replies,
    etcd_events,
    etcd_progress_notifications,
    leases_renewed,
    /// The `consul` counters are for Consul clients: responses, results of blocking queries,
    /// expired sessions and checks, and probes.
    consul_replies,
    consul_blocking_replies,
    consul_expiries,
    consul_probes,
    /// This counter and the next three are for ZooKeeper clients in `--native`: responses, watch
    /// events, removed container and TTL znodes, and failed `multi` requests.
    zk_replies,
    zk_events,
    znodes_reaped,
    multis_failed,
    /// Worlds that correctly halted because damage and power loss left no copy of an uncommitted
    /// batch.
    uncommitted_batches_lost,
    /// Worlds in which damage to several disks destroyed committed data, and a node reported it.
    election_deadlocks,
    /// How often a node reported that no voter can be elected.
    alarms,
    /// How often all members were killed and one returned alone.
    outages,
    /// The `leaderless` counters, one per door, count local reads that a node served shortly after
    /// startup while it had no leader.
    leaderless_native_reads,
    leaderless_etcd_reads,
    leaderless_consul_reads,
    leaderless_dns_reads,
    /// The `state_machine` counters count the responses of a user's state machine by their status.
    state_machine_commands,
    state_machine_queries,
    state_machine_refusals,
    state_machine_unknown_outcomes,
}

impl Stats {
    /// Adds the counts from one recovery of a WAL.
    pub fn add_recovery(&mut self, report: &RecoveryReport) {
        self.torn_tails += u64::from(report.truncation.is_some());
        self.repaired_frames += report.frames_repaired;
        self.repaired_superblocks += report.bad_superblocks;
    }

    /// Adds the counts of a node's process. Called when the process or the run ends.
    pub fn add_process(&mut self, core: &CoreStages) {
        let replica_stats = core.order.replica().stats;
        let checkpoints = &core.order.volume().checkpoints;
        self.checkpoints += checkpoints.completed.read();
        self.checkpoints_abandoned += checkpoints.abandoned.read();
        self.blocking_reads += checkpoints.blocking_reads.read();
        self.evicted_leaves += checkpoints.evicted_leaves.read();
        self.spilled_leaves += checkpoints.spilled_leaves.read();
        self.repaired_leaves += checkpoints.repaired_leaves.read();
        self.received_bytes += checkpoints.received_bytes.read();
        self.elections += replica_stats.elections;
        self.alarms += replica_stats.alarms;
        self.truncations += replica_stats.truncations;
        self.repaired_bodies += replica_stats.repairs;
        self.lost_slots_truncated += replica_stats.lost_slots_truncated;
        self.lost_slots_replaced += replica_stats.lost_slots_replaced;
        self.installs += replica_stats.installs;
        self.snapshots += replica_stats.snapshots;
        self.refetched_snapshots += replica_stats.refetches;
        self.member_changes += replica_stats.config_changes;
        self.unconfirmed_reads += replica_stats.reads_rejected;
        self.lease_reads += replica_stats.lease_reads;
        self.leader_down_hints += replica_stats.leader_down_hints;
        self.outsider_messages += replica_stats.outsider_messages;
        self.resends += replica_stats.resends;
        self.rejected_frames += core.peers.counters().malformed.read();
    }

    /// The counters that must be above zero after a few hundred seeds.
    pub fn required_counters(&self, scenario: Scenario) -> Vec<(&'static str, u64)> {
        match scenario {
            Scenario::FirstSeconds => vec![
                ("members that returned alone", self.outages),
                ("snapshot installs", self.installs),
                ("member changes", self.member_changes),
                ("native reads served without a leader", self.leaderless_native_reads),
                ("etcd reads served without a leader", self.leaderless_etcd_reads),
                ("Consul reads served without a leader", self.leaderless_consul_reads),
                ("DNS queries served without a leader", self.leaderless_dns_reads),
                ("responses to native clients", self.native_replies),
                ("responses to etcd clients", self.etcd_replies),
                ("responses to Consul clients", self.consul_replies),
                ("responses to ZooKeeper clients", self.zk_replies),
            ],
            Scenario::StateMachine => vec![
                ("snapshot installs", self.installs),
                ("acknowledged commands", self.state_machine_commands),
                ("answered queries", self.state_machine_queries),
                ("refused requests", self.state_machine_refusals),
                ("commands with an unknown outcome", self.state_machine_unknown_outcomes),
            ],
            Scenario::Storage => vec![
                ("rounds of damage on all members", self.damage_rounds),
                ("transfers from damaged members", self.damaged_transfers),
                ("losses that were dropped", self.dropped_losses),
                ("states larger than the memory", self.large_states),
            ],
            Scenario::Consensus => vec![
                ("truncations", self.truncations),
                ("member changes", self.member_changes),
                ("snapshot installs", self.installs),
            ],
            Scenario::Slow => vec![("experiments with a slow member", self.slow_members)],
            Scenario::Overload => vec![
                ("heavy neighbours that light clients did not notice", self.heavy_neighbours),
                ("nodes that two heavy clients shared equally", self.shared_nodes),
                ("surges without a loss of throughput", self.surges),
            ],
            Scenario::Keeper => vec![("successful requests of Keeper", self.keeper_replies)],
            Scenario::Datacenters => vec![
                ("repairs of the catalog by agents", self.agent_repairs),
                ("writes in the other datacenter", self.forwarded_writes),
            ],
            Scenario::Recipes => vec![
                ("locks granted to ZooKeeper clients", self.zk_lock_grants),
                ("locks granted to Consul clients", self.consul_lock_grants),
                ("attempts that were cancelled", self.lock_cancellations),
                ("sessions closed right after a write", self.pipelined_closes),
            ],
            Scenario::LongCommands => vec![("range tombstones at once", self.tombstones)],
            Scenario::Elections => vec![
                ("locks granted", self.locks_granted),
                ("calls for a lock that timed out", self.lock_timeouts),
                ("values of leaders observed", self.leaders_observed),
                ("leases and sessions that expired", self.leases_expired),
            ],
            Scenario::Deletions => vec![
                ("range tombstones at once", self.tombstones),
                ("snapshot installs", self.installs),
                ("events of native watches", self.native_events),
                ("leases renewed", self.leases_renewed),
                ("leases and sessions that expired", self.leases_expired),
            ],
            Scenario::Outsiders => vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("member changes", self.member_changes),
                ("rejected messages from non-members", self.outsider_messages),
                ("rejected admin commands from removed members", self.admin_commands_rejected),
            ],
            Scenario::Sessions => vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("responses to sessions", self.session_replies),
                ("events of watches", self.session_events),
                ("events that were missed", self.session_catch_up_events),
                ("sessions resumed", self.session_reconnects),
                ("sessions that expired", self.sessions_expired),
            ],
            Scenario::Etcd => vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("responses to etcd clients", self.etcd_replies),
                ("events of their watches", self.etcd_events),
                ("progress notifications", self.etcd_progress_notifications),
                ("watches overtaken by compaction", self.watches_compacted),
                ("leases renewed", self.leases_renewed),
                ("leases and sessions that expired", self.leases_expired),
            ],
            Scenario::Consul => vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("responses to Consul clients", self.consul_replies),
                ("responses to blocking queries", self.consul_blocking_replies),
                ("sessions and checks that expired", self.consul_expiries),
                ("probes of hosts and ports", self.consul_probes),
            ],
            Scenario::Native | Scenario::Cores | Scenario::Edges => vec![
                ("elections", self.elections),
                ("snapshot installs", self.installs),
                ("responses to native clients", self.native_replies),
                ("events of their watches", self.native_events),
                ("requests that they sent again", self.native_retries),
                ("watches overtaken by compaction", self.watches_compacted),
                ("leases and sessions that expired", self.leases_expired),
                ("responses to ZooKeeper clients", self.zk_replies),
                ("events of their watches", self.zk_events),
                ("containers and TTL nodes removed", self.znodes_reaped),
                ("multis that failed", self.multis_failed),
            ],
            Scenario::Plain => vec![
                ("elections", self.elections),
                ("truncations", self.truncations),
                ("torn tails", self.torn_tails),
                ("repaired bodies", self.repaired_bodies),
                ("repaired frames", self.repaired_frames),
                ("repaired superblock copies", self.repaired_superblocks),
                ("damaged snapshots replaced", self.refetched_snapshots),
                ("slots proven absent", self.lost_slots_truncated),
                ("snapshots", self.snapshots),
                ("of them, checkpoints", self.checkpoints),
                ("checkpoints abandoned", self.checkpoints_abandoned),
                ("leaves evicted", self.evicted_leaves),
                ("leaves spilled", self.spilled_leaves),
                ("leaves repaired by a peer", self.repaired_leaves),
                ("bytes of deltas", self.received_bytes),
                ("snapshot installs", self.installs),
                ("clusters raised to a new feature level", self.level_upgrades),
                ("log wraps", self.segment_reuses),
                ("member changes", self.member_changes),
                ("read-index races", self.unconfirmed_reads),
                ("reads served under the lease", self.lease_reads),
                ("crashes in recovery", self.crashes_in_recovery),
                ("writes that completed after their process died", self.late_writes),
                ("disks restored from old copies", self.disks_restored),
                ("of them, disks that no member remembered", self.restored_disks_admitted),
                ("batches of which all copies were lost", self.all_copies_lost),
                ("clusters of which all snapshots were lost", self.all_snapshots_lost),
                ("writes rejected for lack of disk space", self.rejected_disk_full),
            ],
        }
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scenario = match (self.session_replies, self.native_replies) {
            _ if self.leaderless_native_reads > 0 => Scenario::FirstSeconds,
            _ if self.state_machine_commands > 0 => Scenario::StateMachine,
            _ if self.heavy_neighbours > 0 => Scenario::Overload,
            _ if self.slow_members > 0 => Scenario::Slow,
            _ if self.damage_rounds > 0 => Scenario::Storage,
            _ if self.keeper_replies > 0 => Scenario::Keeper,
            _ if self.leaders_observed > 0 => Scenario::Elections,
            _ if self.agent_repairs > 0 => Scenario::Datacenters,
            _ if self.zk_lock_grants > 0 => Scenario::Recipes,
            (0, 0) => Scenario::Plain,
            (0, _) if self.etcd_replies > 0 => Scenario::Etcd,
            (0, _) if self.consul_replies > 0 => Scenario::Consul,
            (0, _) => Scenario::Native,
            _ => Scenario::Sessions,
        };
        for (name, count) in self.required_counters(scenario) {
            writeln!(f, "{count:>12} {name}")?;
        }
        let other_counters = [
            ("operations acknowledged", self.acked_ops),
            ("operations with unknown outcome", self.unknown_outcomes),
            ("faults injected", self.faults),
            ("crashes", self.crashes),
            ("torn writes", self.torn_writes),
            ("lost writes", self.lost_writes),
            ("misdirected reads and writes", self.misdirected_ops),
            ("flipped bits on disks", self.bit_flips),
            ("disk errors", self.disk_errors),
            ("nodes stopped by their disk", self.halts),
            ("nodes stopped since their build was too old", self.outdated_builds),
            ("starts repeated because of a damaged leaf", self.damaged_leaf_restarts),
            ("leaves read with a blocking call", self.blocking_reads),
            ("frames rejected", self.rejected_frames),
            ("closed links taken as hints", self.leader_down_hints),
            ("batches sent again", self.resends),
            ("requests sent again by clients", self.client_retries),
            ("lost batches settled by vote", self.lost_slots_replaced),
            (
                "worlds that ended without a copy of an uncommitted batch",
                self.uncommitted_batches_lost,
            ),
            ("worlds in which no node could lead", self.election_deadlocks),
            ("reports that no node can lead", self.alarms),
            ("worlds in which all complete logs lost their snapshots", self.states_lost),
            ("linearizability searches abandoned", self.searches_abandoned),
            ("events", self.events),
            ("steps that the specification allowed", self.checked_steps),
        ];
        for (name, count) in other_counters {
            writeln!(f, "{count:>12} {name}")?;
        }
        Ok(())
    }
}
