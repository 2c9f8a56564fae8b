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
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_api::door::{Consistency, Cx, SessionAccess};
use quorate_base::Nanos;
use quorate_base::checksum::hash128;
use quorate_base::meter::{Meter, Rate};
use quorate_tables::access::{Cursor, ReadError};

use self::alias::{AliasScan, Evaluation};
use self::plan::ProbePlan;
use self::tracker::{CheckTracker, ProbeSlots};
use crate::door::config::{AclMode, Config};
use crate::door::context::Context;
use crate::door::definitions::OUTPUT_MAX;
use crate::door::inbox::ProbeResult;
use crate::door::ops::{
    Ops, TOKEN_DUE_PROBES, TOKEN_LEAVE, TOKEN_MAINTAINER, TOKEN_PROBE_RESULTS, TOKEN_REGISTRATION,
    abort_restore, read_catalog, write_ops,
};
use crate::door::{host, tokens};
use crate::probe::AddressPolicy;
use crate::realm::ops::{Op, SHORT_OUTPUT_MAX};
use crate::realm::owners::owners;
use crate::realm::records::{Check, Id, Node};
use crate::realm::tables::TableId;
use crate::realm::topics::Topic;
use crate::realm::{Catalog, QUERY_STATE, Reader, State};

/// The interval at which the server reads the catalog and sends a heartbeat. A server counts as
/// dead after it misses four heartbeats.
const POLL_INTERVAL: Nanos = Nanos(200_000_000);
/// The interval at which the catalog is scanned for this server's checks, even if no check has
/// changed.
const FULL_SCAN_INTERVAL: Nanos = Nanos(60_000_000_000);
/// How long a server that was asked to leave waits for the record of its departure to be committed.
const LEAVE_TIMEOUT: Nanos = Nanos(2_000_000_000);
/// The records of a restore are discarded if no slice has arrived for this long.
const RESTORE_TIMEOUT: Nanos = Nanos(600_000_000_000);
/// The maximum number of probe results handled in one turn.
const RESULTS_PER_TURN: usize = 500;

/// After a pass over all checks or aliases, the next one waits this many nanoseconds for each unit
/// of its work. Frequent changes then cannot keep the edge busy.
const PAUSE_NANOS_PER_UNIT: u64 = 4;
/// The maximum number of probe results in one command. This many fit into a command even with the
/// longest names and outputs.
const RESULTS_PER_COMMAND: usize = 100;

/// A check's key in the catalog.
type Key = Arc<[u8]>;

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
    next_scan_at: Nanos,
    trackers: BTreeMap<Key, CheckTracker>,
    /// The checks that wait for their next probe, ordered by due time.
    probe_queue: BTreeSet<(Nanos, Key)>,
    /// Whether a catalog read is in flight, after which the due probes start.
    is_reading_probes: bool,
    aliases: Aliases,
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
    /// The last result of `Reader::staged_restore`, and the time since which it has not changed.
    staged_restore: (Option<(u64, u64)>, Nanos),
}

/// The alias checks that are assigned to this server.
#[derive(Default)]
struct Aliases {
    keys: BTreeSet<Key>,
    /// The catalog index at which they were last evaluated.
    index: u64,
    scan: Option<AliasScan>,
    next_scan_at: Nanos,
    /// The number of the last command that carried their results.
    last_write: u64,
}

/// A scan of all checks that finds those assigned to this server.
struct Scan {
    state: Arc<State>,
    /// How many of this server's commands with probe results had been applied when `state` was
    /// read.
    applied_writes: u64,
    /// Distinguishes this scan from the earlier ones.
    number: u64,
    start_key: Vec<u8>,
    work: usize,
}

fn split_key(key: &[u8]) -> (&str, &str) {
    std::str::from_utf8(key).ok().and_then(|key| key.split_once('\0')).unwrap_or_default()
}

fn pause_after(work: usize) -> Nanos {
    Nanos(PAUSE_NANOS_PER_UNIT.saturating_mul(work as u64))
}

fn truncate_output(output: &str, is_memory_short: bool) -> &str {
    let length_max = if is_memory_short { SHORT_OUTPUT_MAX } else { OUTPUT_MAX + 512 };
    &output[..output.floor_char_boundary(length_max)]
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
        let next_probe_at = self.next_probe_at(config);
        if self.is_polling { next_probe_at } else { next_probe_at.min(self.next_poll) }
    }

    fn next_probe_at(&self, config: &Config) -> Nanos {
        let can_start = config.hooks.is_some() && !self.is_reading_probes;
        self.probe_queue.first().filter(|_| can_start).map_or(Nanos::MAX, |(time, _)| *time)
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
        let mut updates = Vec::new();
        sessions.with_door_context(|cx| {
            for result in config.probe_results.take(RESULTS_PER_TURN) {
                updates.extend(self.on_probe_result(now, result, cx.memory_use().is_short()));
            }
        });
        self.write_results(updates, sessions);
        if self.scan.is_some() {
            sessions.with_door_context(|cx| self.continue_scan(now, config, cx.meter()));
        }
        self.evaluate_aliases(now, sessions);

        // The trackers do not keep the settings of their probes.
        if self.next_probe_at(config) <= now {
            self.is_reading_probes = true;
            sessions.with_door_context(|cx| {
                read_catalog(cx, Consistency::Local, TOKEN_DUE_PROBES, QUERY_STATE)
            });
        }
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
            self.discard_abandoned_restore(cx, state);
        });
        let (scanned_index, scanned_at) = self.last_scan;
        if self.scan.is_none()
            && self.next_scan_at <= now
            && (state.topic_index(Topic::Probes) != scanned_index
                || scanned_at.plus(FULL_SCAN_INTERVAL) <= now)
        {
            self.last_scan = (state.topic_index(Topic::Probes), now);
            let state = state.clone();
            let applied_writes = self.completed_writes_at_read;
            self.scan =
                Some(Scan { state, applied_writes, number: now.0, start_key: Vec::new(), work: 0 });
        }
        let change_index = state.topic_index(Topic::Checks).max(state.topic_index(Topic::Services));
        if self.aliases.scan.is_none()
            && self.aliases.next_scan_at <= now
            && std::mem::replace(&mut self.aliases.index, change_index) != change_index
        {
            self.aliases.scan =
                Some(AliasScan::new(state.clone(), config.acl_mode != AclMode::Off));
            self.evaluate_aliases(now, sessions);
        }
    }

    /// Sends the leader a heartbeat, and registers this server and the built-in ACL records if they
    /// are missing. `new_id` is an unused id for a record that may have to be created.
    fn send_heartbeat(&mut self, cx: &mut Cx<'_>, new_id: Id, config: &Config, state: &State) {
        let state = state.read(cx.meter());
        let context = Context::new(config, cx.cluster_view(), cx.meter());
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

    /// Frees the records of an upload whose server has stopped, and so could not abort it.
    fn discard_abandoned_restore(&mut self, cx: &mut Cx<'_>, state: &State) {
        let progress = state.read(cx.meter()).staged_restore();
        let (last_progress, since) = self.staged_restore;

        if progress != last_progress {
            self.staged_restore = (progress, cx.now);
        } else if let Some((id, _)) = progress
            && since.plus(RESTORE_TIMEOUT) <= cx.now
        {
            self.staged_restore = (progress, cx.now);
            abort_restore(cx, id);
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

    /// Continues the scan for this server's checks for one slice.
    fn continue_scan(&mut self, now: Nanos, config: &Config, meter: &Meter) {
        let Some(mut scan) = self.scan.take() else { return };
        let has_ended = self.scan_checks(now, config, &mut scan, meter) == Ok(true);
        scan.work += meter.work();
        if !has_ended {
            self.scan = Some(scan);
            return;
        }

        meter.charge_each(Rate::ITEM, self.trackers.len());
        let trackers =
            self.trackers.iter().filter(|(_, tracker)| tracker.scan_number != scan.number);
        let unassigned_keys: Vec<Key> = trackers.map(|(key, _)| key.clone()).collect();
        meter.charge_each(Rate::RECORD, 2 * unassigned_keys.len());
        unassigned_keys.iter().for_each(|key| self.untrack(key));
        self.next_scan_at = now.plus(pause_after(scan.work).max(Nanos(1)));
    }

    /// Returns false if some checks remain for the next turn.
    fn scan_checks(
        &mut self,
        now: Nanos,
        config: &Config,
        scan: &mut Scan,
        meter: &Meter,
    ) -> Result<bool, ReadError> {
        let state = scan.state.clone();
        let state = state.read(meter);
        let servers = state.servers()?;
        let mut records =
            state.scan_from(TableId::Checks, Vec::new(), Bound::Excluded(&scan.start_key))?;

        while let Some((key, record)) = records.try_next()? {
            let (node, _) = split_key(&key);
            let check = state.open_check(&key, record).unwrap_or_default();
            let is_local = |owner: &&str| *owner == self.local_name;
            if !check.probe.is_empty() {
                meter.charge(servers.len() * (Rate::RECORD.cost(1) + key.len()));
                if owners(&servers, node, check.id).iter().flatten().any(is_local) {
                    self.track(now, config, scan, state, &key, &check);
                }
            }

            scan.start_key = key;
            if meter.should_yield() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Starts or keeps tracking a check that is assigned to this server.
    fn track(
        &mut self,
        now: Nanos,
        config: &Config,
        scan: &Scan,
        state: Reader<'_>,
        key: &[u8],
        check: &Check<'_>,
    ) {
        let (node, _) = split_key(key);
        let Some(node) = state.node(node) else { return };
        let has_same_definition =
            |tracker: &&mut CheckTracker| tracker.has_definition(check, node.address);
        if let Some(tracker) = self.trackers.get_mut(key).filter(has_same_definition) {
            tracker.scan_number = scan.number;

            // An alias has no next probe that would correct the catalog, so it must be evaluated
            // again.
            if tracker.rules.is_alias && !tracker.agrees_with(check) {
                self.aliases.index = 0;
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
        let Some(ProbePlan { rules, .. }) = self.parse_plan(config, &node, check, state.meter())
        else {
            return;
        };
        let key = Key::from(key);
        let delay_ns =
            if rules.interval.0 == 0 { 0 } else { hash128(&key) as u64 % rules.interval.0 };
        let first_probe_at = now.plus(Nanos(delay_ns));
        if rules.is_alias {
            self.aliases.keys.insert(key.clone());
            self.aliases.index = 0;
        } else {
            self.probe_queue.insert((first_probe_at, key.clone()));
        }

        let mut tracker = CheckTracker::new(check, node.address, rules, now, first_probe_at);
        tracker.scan_number = scan.number;
        self.trackers.insert(key, tracker);
    }

    /// Returns `None` if this server must not run the check, or cannot parse it within a turn.
    fn parse_plan(
        &self,
        config: &Config,
        node: &Node<'_>,
        check: &Check<'_>,
        meter: &Meter,
    ) -> Option<ProbePlan> {
        let is_local = node.name.eq_ignore_ascii_case(&self.local_name);
        let plan = ProbePlan::parse(check.probe, node.name, node.address, is_local, meter).ok()?;

        // A script runs only on the server where it was registered.
        let allows_script = config.enable_scripts && plan.rules.is_local && is_local;
        (plan.protocol.kind != "script" || allows_script).then_some(plan)
    }

    fn untrack(&mut self, key: &[u8]) {
        if let Some((key, tracker)) = self.trackers.remove_entry(key) {
            self.aliases.keys.remove(&key);
            self.probe_queue.remove(&(tracker.next_probe_at, key));
        }
    }

    /// Starts the probes that are due, for one slice. `state` is `None` if the read failed.
    pub fn start_due_probes<S>(
        &mut self,
        state: Option<&State>,
        config: &Config,
        sessions: &mut impl SessionAccess<S>,
    ) {
        self.is_reading_probes = false;
        let Some(state) = state else { return };

        sessions.with_door_context(|cx| {
            while self.probe_queue.first().is_some_and(|(due_at, _)| *due_at <= cx.now)
                && cx.meter().take_step()
                && let Some((_, key)) = self.probe_queue.pop_first()
            {
                if self.start_probe(cx.now, config, state.read(cx.meter()), &key).is_none()
                    && let Some(tracker) = self.trackers.get(&key)
                {
                    self.probe_queue.insert((tracker.next_probe_at, key));
                }
            }
        });
    }

    /// Returns `None`, and postpones the probe, if no thread is free or the check has changed.
    fn start_probe(
        &mut self,
        now: Nanos,
        config: &Config,
        state: Reader<'_>,
        key: &Key,
    ) -> Option<()> {
        self.probe_count += 1;
        let number = self.probe_count;
        self.probe_slots.limit = config.check_threads;

        let tracker = self.trackers.get_mut(key)?;
        tracker.next_probe_at = now.plus(POLL_INTERVAL);
        let slot = tracker.acquire_slot(&self.probe_slots, now, number)?;

        let (node, id) = split_key(key);
        let node = state.node(node)?;
        let check = state
            .check(node.name, id)
            .filter(|check| tracker.has_definition(check, node.address))?;
        let plan = self.parse_plan(config, &node, &check, state.meter())?;

        let is_local = self.is_on_loopback || node.name.eq_ignore_ascii_case(&self.local_name);
        let allows_all = plan.rules.is_local && is_local;
        let policy = AddressPolicy { allows_all, nets: config.probe_networks.clone() };
        let inbox = config.probe_results.clone();
        let result_key = key.to_vec();
        let on_done = move |status, output| {
            inbox.push(ProbeResult { key: result_key, number, status, output })
        };

        let probe = self.trackers.get_mut(key)?.start(slot, &plan, number, policy, on_done);
        (config.hooks?.probe)(probe);
        Some(())
    }

    /// Records a probe's result and schedules the check's next probe. If the catalog must be
    /// updated, returns the check's key, status and output.
    fn on_probe_result(
        &mut self,
        now: Nanos,
        result: ProbeResult,
        is_memory_short: bool,
    ) -> Option<(Key, String, String)> {
        let key = self.trackers.get_key_value(&result.key[..])?.0.clone();
        let tracker = self
            .trackers
            .get_mut(&key)
            .filter(|tracker| tracker.in_flight == Some(result.number))?;
        tracker.in_flight = None;
        tracker.next_probe_at = now.plus(tracker.rules.interval);
        self.probe_queue.insert((tracker.next_probe_at, key.clone()));

        let output = truncate_output(&result.output, is_memory_short);
        let (status, output) = tracker.record(now, result.status, output)?;
        Some((key, status, output))
    }

    /// Whether a pass over the aliases can go on. It waits for its last command, so that its
    /// results cannot crowd out the writes of clients.
    fn can_evaluate_aliases(&self) -> bool {
        self.aliases.scan.is_some() && self.completed_writes >= self.aliases.last_write
    }

    /// Continues the pass over the aliases for one turn, and writes at most one command.
    fn evaluate_aliases<S>(&mut self, now: Nanos, sessions: &mut impl SessionAccess<S>) {
        let can_evaluate = self.can_evaluate_aliases();
        let Some(mut scan) = self.aliases.scan.take_if(|_| can_evaluate) else { return };
        let mut updates = Vec::new();
        let mut has_ended = true;
        sessions.with_door_context(|cx| {
            for key in self.aliases.keys.range(std::mem::take(&mut scan.next_key)..) {
                let has_time = updates.len() < RESULTS_PER_COMMAND && cx.meter().take_step();
                let (node, id) = split_key(key);
                match has_time.then(|| scan.evaluate(node, id, cx.meter())) {
                    Some(Evaluation::Skipped) => {}
                    Some(Evaluation::Done(status, output)) => {
                        let output = truncate_output(&output, cx.memory_use().is_short());
                        let tracker = self.trackers.get_mut(key);
                        let update =
                            tracker.and_then(|tracker| tracker.record(now, status, output));
                        updates
                            .extend(update.map(|(status, output)| (key.clone(), status, output)));
                    }
                    Some(Evaluation::Pending) | None => {
                        scan.next_key = key.clone();
                        has_ended = false;
                        break;
                    }
                }
            }
            scan.work += cx.meter().work();
        });

        self.aliases.next_scan_at = now.plus(pause_after(scan.work));
        self.aliases.scan = (!has_ended).then_some(scan);
        if !updates.is_empty() {
            self.write_results(updates, sessions);
            self.aliases.last_write = self.submitted_writes;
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::door::records::UNREACHABLE_OUTPUT;

    #[test]
    fn outputs_are_cut_off_while_memory_is_short() {
        let output = "x".repeat(OUTPUT_MAX);
        assert_eq!(truncate_output(&output, false), output);
        assert_eq!(truncate_output(&output, true).len(), SHORT_OUTPUT_MAX);

        // The tracker of a host check compares these texts.
        for output in [host::ALIVE_OUTPUT, UNREACHABLE_OUTPUT] {
            assert_eq!(truncate_output(output, true), output);
        }
    }
}
