//! A server's background work for the catalog: sending heartbeats to the leader, and running the
//! health checks assigned to the server. This module schedules probes and interprets their results.
//! The runtime does the I/O.
//!
//! | module | purpose |
//! |---|---|
//! | `plan` | parses a probe's settings from the check's record |
//! | `protocols`, `http` | the exchange with the target, for each type of check |
//! | `tracker` | turns one check's results into status changes |
//! | `alias` | alias checks |

mod alias;
mod http;
pub mod plan;
mod protocols;
pub mod tracker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_api::door::{Consistency, Cx, SessionAccess};
use quorate_base::Nanos;
use quorate_base::checksum::hash128;

use self::alias::AliasScan;
use self::plan::ProbePlan;
use self::tracker::{CheckTracker, ProbeSlots};
use crate::door::config::{AclMode, Config};
use crate::door::context::Context;
use crate::door::definitions::OUTPUT_MAX;
use crate::door::inbox::ProbeResult;
use crate::door::ops::{
    Ops, TOKEN_LEAVE, TOKEN_MAINTAINER, TOKEN_PROBE_RESULTS, TOKEN_REGISTRATION, read_catalog,
    write_ops,
};
use crate::door::{host, tokens};
use crate::probe::AddressPolicy;
use crate::realm::ops::Op;
use crate::realm::owners::owners;
use crate::realm::records::{Check, Id, Node};
use crate::realm::topics::Topic;
use crate::realm::{Catalog, QUERY_STATE, State};

/// The interval at which the server reads the catalog and sends a heartbeat. A server counts as
/// dead after it misses four heartbeats.
const POLL_INTERVAL: Nanos = Nanos(200_000_000);
/// The interval at which the catalog is scanned for this server's checks, even if no check has
/// changed.
const FULL_SCAN_INTERVAL: Nanos = Nanos(60_000_000_000);
/// How long a server that was asked to leave waits for the record of its departure to be committed.
const LEAVE_TIMEOUT: Nanos = Nanos(2_000_000_000);
/// The maximum number of checks or probe results handled in one turn.
const CHECKS_PER_TURN: usize = 500;
/// The maximum number of probe results in one command. This many fit into a command even with the
/// longest names and outputs.
const RESULTS_PER_COMMAND: usize = 100;

/// A check's key in the catalog.
type Key = Vec<u8>;

/// Keeps this server registered in the catalog and runs the health checks assigned to it. Each node
/// has one maintainer, on edge 0.
#[derive(Default)]
pub struct Maintainer {
    next_poll: Nanos,
    is_polling: bool,
    is_registering: bool,
    /// Whether this server's node record in the catalog has matched the server's configuration at
    /// some point since startup.
    is_node_current: bool,
    /// The name of this server's node in the catalog. It is empty until the catalog has been read
    /// for the first time.
    local_name: String,
    is_on_loopback: bool,
    /// The index of `Topic::Probes` and the time at which the last scan for this server's checks
    /// began.
    last_scan: (u64, Nanos),
    scan: Option<Scan>,
    trackers: BTreeMap<Key, CheckTracker>,
    /// The checks that wait for their next probe, ordered by due time.
    probe_queue: BTreeSet<(Nanos, Key)>,
    aliases: BTreeSet<Key>,
    /// The catalog index at which the aliases were last evaluated.
    aliases_index: u64,
    alias_scan: Option<AliasScan>,
    /// The number of the last command that carried results of aliases.
    last_alias_write: u64,
    /// The number of probes started so far. It supplies each probe's sequence number.
    probe_count: u64,
    probe_slots: ProbeSlots,
    /// The number of commands with probe results that this server has submitted.
    submitted_writes: u64,
    /// The number of those commands whose outcome has arrived.
    completed_writes: u64,
    /// The value of `completed_writes` when the last catalog read began.
    completed_writes_at_read: u64,
    /// The time at which the server stops even if its departure has not been committed. It is
    /// `None` until the server is asked to leave.
    stop_deadline: Option<Nanos>,
}

/// A scan of all checks that finds those assigned to this server.
struct Scan {
    state: Arc<State>,
    /// How many of this server's commands with probe results had been applied when `state` was
    /// read.
    applied_writes: u64,
    start_key: Key,
    assigned_keys: BTreeSet<Key>,
}

fn split_key(key: &[u8]) -> (&str, &str) {
    std::str::from_utf8(key).ok().and_then(|key| key.split_once('\0')).unwrap_or_default()
}

fn truncate_output(output: &str) -> &str {
    &output[..output.floor_char_boundary(OUTPUT_MAX + 512)]
}

impl Maintainer {
    /// Schedules an immediate poll of the catalog. Called when the cluster view changes.
    pub fn wake(&mut self) {
        self.next_poll = Nanos(0);
    }

    pub fn deadline(&self, config: &Config) -> Nanos {
        if config.leave_requested.load(Ordering::Acquire) {
            return self.stop_deadline.unwrap_or(Nanos(0));
        }
        if self.scan.is_some() || self.can_evaluate_aliases() || config.probe_results.has_results()
        {
            return Nanos(0);
        }
        let next_probe_at = self.probe_queue.first().map_or(Nanos::MAX, |(time, _)| *time);
        if self.is_polling { next_probe_at } else { next_probe_at.min(self.next_poll) }
    }

    pub fn on_deadline<S>(
        &mut self,
        now: Nanos,
        config: &Config,
        sessions: &mut impl SessionAccess<S>,
    ) {
        if config.leave_requested.load(Ordering::Acquire) {
            return self.leave(now, config, sessions);
        }
        let results = config.probe_results.take(CHECKS_PER_TURN);
        let updates =
            results.into_iter().filter_map(|result| self.on_probe_result(now, result)).collect();
        self.write_results(updates, sessions);
        self.continue_scan(now, config);
        self.evaluate_aliases(now, sessions);
        self.start_due_probes(now, config);
        if !self.is_polling && self.next_poll <= now {
            self.next_poll = now.plus(POLL_INTERVAL);
            sessions.with_door_context(|cx| {
                if cx.cluster_view().leader.is_some() && cx.cluster_view().local_member().is_some()
                {
                    self.is_polling = true;
                    self.completed_writes_at_read = self.completed_writes;
                    read_catalog(cx, Consistency::Local, TOKEN_MAINTAINER, QUERY_STATE);
                }
            });
        }
    }

    /// Records in the catalog that this server is leaving, so that other servers do not report it
    /// as failed, and then stops the server.
    fn leave<S>(&mut self, now: Nanos, config: &Config, sessions: &mut impl SessionAccess<S>) {
        if let Some(deadline) = self.stop_deadline {
            if deadline <= now {
                self.stop(config);
            }
            return;
        }
        self.stop_deadline = Some(now.plus(LEAVE_TIMEOUT));
        let mut ops = Ops::new([0; 16], None);
        host::record_leave(&self.local_name, &mut ops);
        sessions.with_door_context(|cx| write_ops(cx, TOKEN_LEAVE, &ops.payload));
    }

    pub fn stop(&mut self, config: &Config) {
        self.stop_deadline = Some(Nanos::MAX);
        config.hooks.into_iter().for_each(|hooks| (hooks.stop)());
    }

    /// Handles the result of the periodic catalog read. `state` is `None` if the read failed.
    pub fn on_state<S>(
        &mut self,
        state: Option<&Arc<State>>,
        new_id: Id,
        config: &Config,
        sessions: &mut impl SessionAccess<S>,
    ) {
        self.is_polling = false;
        let Some(state) = state else { return };
        let mut now = Nanos(0);
        sessions.with_door_context(|cx| {
            now = cx.now;
            self.send_heartbeat(cx, new_id, config, state);
        });
        let (scanned_index, scanned_at) = self.last_scan;
        if self.scan.is_none()
            && (state.topic_index(Topic::Probes) != scanned_index
                || scanned_at.plus(FULL_SCAN_INTERVAL) <= now)
        {
            self.last_scan = (state.topic_index(Topic::Probes), now);
            let state = state.clone();
            let applied_writes = self.completed_writes_at_read;
            self.scan = Some(Scan {
                state,
                applied_writes,
                start_key: Key::new(),
                assigned_keys: BTreeSet::new(),
            });
        }
        let change_index = state.topic_index(Topic::Checks).max(state.topic_index(Topic::Services));
        if self.alias_scan.is_none()
            && std::mem::replace(&mut self.aliases_index, change_index) != change_index
        {
            self.alias_scan = Some(AliasScan::new(state.clone(), config.acl_mode != AclMode::Off));
            self.evaluate_aliases(now, sessions);
        }
    }

    /// Sends the leader a heartbeat, and registers this server and the built-in ACL records if they
    /// are missing. `new_id` is an unused id for a record that may have to be created.
    fn send_heartbeat(&mut self, cx: &mut Cx<'_>, new_id: Id, config: &Config, state: &State) {
        let context = Context::new(config, cx.cluster_view());
        self.local_name = context.local_name();
        self.is_on_loopback = context.is_on_loopback();
        let mut ops = Ops::new(new_id, None);
        let has_rejoined = self.stop_deadline.is_none() && host::has_left(state, &self.local_name);
        // Compare the stored node with the configuration, because the configured id or metadata may
        // have changed while the server was stopped.
        let is_as_configured =
            |node: Node<'_>| state.node(node.name).is_some_and(|old| old.same_content(&node));
        self.is_node_current =
            self.is_node_current || host::with_local_node(&context, is_as_configured);
        match state.server_timer(&self.local_name).filter(|_| !has_rejoined && self.is_node_current)
        {
            Some(timer) => cx.keep_alive(Catalog::ID, timer),
            None => host::register(&context, &mut ops),
        }
        tokens::register_builtins(config, state, &mut ops);
        if ops.iter().next().is_some() && !std::mem::replace(&mut self.is_registering, true) {
            write_ops(cx, TOKEN_REGISTRATION, &ops.payload);
        }
    }

    pub fn on_registered(&mut self) {
        self.is_registering = false;
    }

    /// Handles the outcome of a command with probe results. Schedules a new scan if the outcome is
    /// unknown or the command has failed, for example because the disks are full.
    pub fn on_results_written(&mut self, is_applied: bool) {
        self.completed_writes += 1;
        if !is_applied {
            self.last_scan = (0, Nanos(0));
        }
    }

    /// Continues the scan for this server's checks by up to `CHECKS_PER_TURN` checks.
    fn continue_scan(&mut self, now: Nanos, config: &Config) {
        let Some(mut scan) = self.scan.take() else { return };
        let state = scan.state.clone();
        let servers = state.servers();
        let mut scanned_check_count = 0;
        let start_key = std::mem::take(&mut scan.start_key);
        for (key, check) in state.checks_after(&start_key).take(CHECKS_PER_TURN) {
            scanned_check_count += 1;
            let (node, _) = split_key(&key);
            let is_local = |owner: &&str| *owner == self.local_name;
            if !check.probe.is_empty()
                && owners(&servers, node, check.id).iter().flatten().any(is_local)
            {
                self.track(now, config, &scan, &key, &check);
                scan.assigned_keys.insert(key.clone());
            }
            scan.start_key = key;
        }
        if scanned_check_count == CHECKS_PER_TURN {
            self.scan = Some(scan);
            return;
        }
        let unassigned_keys: Vec<Key> = self
            .trackers
            .keys()
            .filter(|key| !scan.assigned_keys.contains(*key))
            .cloned()
            .collect();
        unassigned_keys.iter().for_each(|key| self.untrack(key));
    }

    /// Starts or keeps tracking a check that is assigned to this server.
    fn track(&mut self, now: Nanos, config: &Config, scan: &Scan, key: &Key, check: &Check<'_>) {
        let (node, _) = split_key(key);
        let Some(node) = scan.state.node(node) else { return };
        let has_same_definition = |tracker: &&mut CheckTracker| {
            tracker.probe == check.probe && tracker.address == node.address
        };
        if let Some(tracker) = self.trackers.get_mut(key).filter(has_same_definition) {
            // An alias has no next probe that would correct the catalog, so it must be evaluated
            // again.
            if tracker.plan.alias.is_some() && !tracker.agrees_with(check) {
                self.aliases_index = 0;
            }

            // The stored status can differ from the tracker's for two reasons: the scanned state
            // may not include this server's last write yet, or a client may have overwritten the
            // status. A later scan tells the two cases apart.
            if !tracker.reconcile(check, scan.applied_writes) {
                self.last_scan = (0, Nanos(0));
            }
            return;
        }
        self.untrack(key);
        let is_local = node.name.eq_ignore_ascii_case(&self.local_name);
        let plan = ProbePlan::parse(check.probe, node.name, node.address, is_local);
        let is_script = plan.protocol.kind == "script";
        if is_script && !(config.enable_scripts && plan.is_local && is_local) {
            return; // A script runs only on the server where it was registered.
        }
        let delay_ns = if plan.interval.0 == 0 { 0 } else { hash128(key) as u64 % plan.interval.0 };
        let first_probe_at = now.plus(Nanos(delay_ns));
        if plan.alias.is_some() {
            self.aliases.insert(key.clone());
            self.aliases_index = 0;
        } else {
            self.probe_queue.insert((first_probe_at, key.clone()));
        }
        self.trackers
            .insert(key.clone(), CheckTracker::new(check, node.address, plan, now, first_probe_at));
    }

    fn untrack(&mut self, key: &Key) {
        if let Some(tracker) = self.trackers.remove(key) {
            self.probe_queue.remove(&(tracker.next_probe_at, key.clone()));
            self.aliases.remove(key);
        }
    }

    /// Starts the probes that are due.
    fn start_due_probes(&mut self, now: Nanos, config: &Config) {
        let Some(hooks) = config.hooks else { return };
        for _ in 0..CHECKS_PER_TURN {
            if self.probe_queue.first().is_none_or(|(due_at, _)| *due_at > now) {
                return;
            }
            let Some((_, key)) = self.probe_queue.pop_first() else { return };
            let Some(tracker) = self.trackers.get_mut(&key) else { continue };
            self.probe_count += 1;
            let number = self.probe_count;
            let inbox = config.probe_results.clone();
            let is_local =
                self.is_on_loopback || split_key(&key).0.eq_ignore_ascii_case(&self.local_name);
            let policy = AddressPolicy {
                allows_all: tracker.plan.is_local && is_local,
                nets: config.probe_networks.clone(),
            };
            let result_key = key.clone();
            let on_done = move |status, output| {
                inbox.push(ProbeResult { key: result_key, number, status, output })
            };
            self.probe_slots.limit = config.check_threads;
            match tracker.start(&self.probe_slots, now, number, policy, on_done) {
                Some(probe) => (hooks.probe)(probe),
                None => _ = self.probe_queue.insert((tracker.next_probe_at, key)),
            }
        }
    }

    /// Records a probe's result and schedules the check's next probe. If the catalog must be
    /// updated, returns the check's key, status and output.
    fn on_probe_result(
        &mut self,
        now: Nanos,
        result: ProbeResult,
    ) -> Option<(Key, String, String)> {
        let tracker = self
            .trackers
            .get_mut(&result.key)
            .filter(|tracker| tracker.in_flight == Some(result.number))?;
        tracker.in_flight = None;
        tracker.next_probe_at = now.plus(tracker.plan.interval);
        self.probe_queue.insert((tracker.next_probe_at, result.key.clone()));
        let (status, output) = tracker.record(now, result.status, &result.output)?;
        Some((result.key, status, output))
    }

    /// Whether a pass over the aliases can go on. It waits for its last command, so that its
    /// results cannot crowd out the writes of clients.
    fn can_evaluate_aliases(&self) -> bool {
        self.alias_scan.is_some() && self.completed_writes >= self.last_alias_write
    }

    /// Continues the pass over the aliases for one turn, and writes at most one command.
    fn evaluate_aliases<S>(&mut self, now: Nanos, sessions: &mut impl SessionAccess<S>) {
        let can_evaluate = self.can_evaluate_aliases();
        let Some(mut scan) = self.alias_scan.take_if(|_| can_evaluate) else { return };
        scan.begin_turn();

        let mut updates = Vec::new();
        for key in self.aliases.range(std::mem::take(&mut scan.next_key)..) {
            let Some(tracker) = self.trackers.get_mut(key) else { continue };
            let Some((node, service)) = &tracker.plan.alias else { continue };
            let result = (updates.len() < RESULTS_PER_COMMAND)
                .then(|| scan.evaluate(split_key(key), node, service));
            let Some((status, output)) = result.flatten() else {
                scan.next_key = key.clone();
                self.alias_scan = Some(scan);
                break;
            };
            let update = tracker.record(now, status, truncate_output(&output));
            updates.extend(update.map(|(status, output)| (key.clone(), status, output)));
        }

        if !updates.is_empty() {
            self.write_results(updates, sessions);
            self.last_alias_write = self.submitted_writes;
        }
    }

    fn write_results<S>(
        &mut self,
        updates: Vec<(Key, String, String)>,
        sessions: &mut impl SessionAccess<S>,
    ) {
        for updates in updates.chunks(RESULTS_PER_COMMAND) {
            self.submitted_writes += 1;
            let mut ops = Ops::new([0; 16], None);
            for (key, status, output) in updates {
                self.trackers
                    .get_mut(key)
                    .into_iter()
                    .for_each(|tracker| tracker.last_command = self.submitted_writes);
                let (node, id) = split_key(key);
                let output = truncate_output(output);
                ops.push(&Op::ProbeResult(
                    &self.local_name,
                    node,
                    Check { id, status, output, ..Check::default() },
                ));
            }
            sessions.with_door_context(|cx| write_ops(cx, TOKEN_PROBE_RESULTS, &ops.payload));
        }
    }
}
