//! The server's background work for the catalog: it sends heartbeats and runs the checks assigned to it. This module schedules
//! probes and interprets their results. The drive does the I/O.
//!
//! | module | purpose |
//! |---|---|
//! | `plan` | parses a probe's settings from the check's record |
//! | `protocols`, `http` | the exchange with the target, for each type of check |
//! | `watch` | turns one check's results into status changes |
//! | `alias` | alias checks |

mod alias;
mod http;
pub mod plan;
mod protocols;
pub mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::planted::{self, Bug};
use quorate_base::sum::hash128;
use quorate_base::{Nanos, NodeId};
use quorate_door::probe::Reach;
use quorate_door::{Crowd, Cx, Level, Standing};
use quorate_realms::catalog::ops::{Op, WRITE};
use quorate_realms::catalog::owners::owners;
use quorate_realms::catalog::records::{Check, Id, Node};
use quorate_realms::catalog::topics::Topic;
use quorate_realms::catalog::{LEVEL, STATE, State};
use quorate_state::RealmId;

use self::plan::Plan;
use self::watch::{Threads, Watch};
use crate::config::{Config, Guard};
use crate::context::Context;
use crate::definitions::OUTPUT_MAX;
use crate::inbox::ProbeResult;
use crate::ops::{LEAVE, MAINTAINER, Ops, PROBED, REGISTRATION, write};
use crate::{host, tokens};

/// The interval of catalog polls and heartbeats. A server counts as dead after it misses four.
const POLL: Nanos = Nanos(200_000_000);
/// The interval at which all checks are compared with the catalog, even if none has changed.
const REVIEW: Nanos = Nanos(60_000_000_000);
/// How long a leaving server waits for its departure to be committed.
const LEAVE_TIMEOUT: Nanos = Nanos(2_000_000_000);
/// The maximum number of checks handled in one turn, and of results in one command.
const SLICE: usize = 500;
/// This many results fit into a command, even with the longest names and outputs.
const RESULTS_PER_COMMAND: usize = 100;
/// The maximum number of alias checks evaluated in one turn. Each reads all checks of its target.
const ALIASES_PER_TURN: usize = 32;

/// A check's key in the catalog.
type Key = Vec<u8>;

#[derive(Default)]
pub struct Maintainer {
    next_poll: Nanos,
    is_polling: bool,
    is_registering: bool,
    /// Since the start, the catalog has shown this server's node as it is configured.
    is_described: bool,
    /// The name of this server's node. Empty until the first poll.
    own: String,
    is_on_loopback: bool,
    /// The catalog index and the time of the last scan for this server's checks.
    last_scan: (u64, Nanos),
    scan: Option<Scan>,
    watches: BTreeMap<Key, Watch>,
    queue: BTreeSet<(Nanos, Key)>,
    aliases: BTreeSet<Key>,
    aliases_at: u64,
    /// The state against which aliases are being evaluated, and the next alias.
    alias_scan: Option<(Arc<State>, Key)>,
    /// The number of probes started.
    started: u64,
    threads: Threads,
    /// Counts of commands with results: submitted, completed, and completed before the last read of the catalog.
    submitted: u64,
    completed: u64,
    read_behind: u64,
    /// The deadline for stopping, once the server is leaving.
    ends: Option<Nanos>,
}

/// A scan of all checks that finds those assigned to this server.
struct Scan {
    state: Arc<State>,
    /// The number of this server's result commands that `state` reflects.
    behind: u64,
    from: Key,
    own: BTreeSet<Key>,
}

fn names(key: &[u8]) -> (&str, &str) {
    std::str::from_utf8(key).ok().and_then(|key| key.split_once('\0')).unwrap_or_default()
}

fn is_member(standing: &Standing, node: NodeId) -> bool {
    standing.members.iter().any(|member| member.node == node)
}

impl Maintainer {
    /// Polls the catalog at once. Called when the node's standing changes.
    pub fn wake(&mut self) {
        self.next_poll = Nanos(0);
    }

    pub fn due(&self, config: &Config) -> Nanos {
        if config.leaves.load(Ordering::Acquire) {
            return self.ends.unwrap_or(Nanos(0));
        }
        if self.scan.is_some() || self.alias_scan.is_some() || config.found.has_any() {
            return Nanos(0);
        }
        let probe = self.queue.first().map_or(Nanos::MAX, |(at, _)| *at);
        if self.is_polling { probe } else { probe.min(self.next_poll) }
    }

    pub fn on_deadline<S>(&mut self, now: Nanos, config: &Config, crowd: &mut impl Crowd<S>) {
        if config.leaves.load(Ordering::Acquire) {
            return self.leave(now, config, crowd);
        }
        let found = config.found.take(SLICE);
        let updates = found.into_iter().filter_map(|found| self.take(now, found)).collect();
        self.write(updates, crowd);
        self.continue_scan(now, config);
        self.judge_aliases(now, config, crowd);
        self.probe(now, config);
        if !self.is_polling && self.next_poll <= now {
            self.next_poll = now.plus(POLL);
            crowd.speak(|cx| {
                let standing = cx.standing();
                let serves = standing.leader.is_some() && is_member(standing, standing.me);
                if serves && standing.level >= LEVEL {
                    (self.is_polling, self.read_behind) = (true, self.completed);
                    cx.read(RealmId::Catalog, Level::Local, MAINTAINER, |out| out.push(STATE));
                }
            });
        }
    }

    /// Records the departure, so that other servers do not report a failure, and then stops the server.
    fn leave<S>(&mut self, now: Nanos, config: &Config, crowd: &mut impl Crowd<S>) {
        if let Some(end) = self.ends {
            return if end <= now {
                self.stop(config)
            };
        }
        self.ends = Some(now.plus(LEAVE_TIMEOUT));
        let mut ops = Ops::new([0; 16], None);
        host::record_leave(&self.own, &mut ops);
        crowd.speak(|cx| {
            cx.write(&write(WRITE), LEAVE, |out| out.extend_from_slice(&ops.payload));
        });
    }

    pub fn stop(&mut self, config: &Config) {
        self.ends = Some(Nanos::MAX);
        config.world.into_iter().for_each(|world| (world.stop)());
    }

    /// Handles the result of a poll. `state` is `None` if the read failed.
    pub fn on_state<S>(
        &mut self,
        state: Option<&Arc<State>>,
        fresh: Id,
        config: &Config,
        crowd: &mut impl Crowd<S>,
    ) {
        self.is_polling = false;
        let Some(state) = state else { return };
        let mut now = Nanos(0);
        crowd.speak(|cx| {
            now = cx.now;
            self.send_heartbeat(cx, fresh, config, state);
        });
        let (last_scan, at) = self.last_scan;
        if self.scan.is_none() && (state.changed(Topic::Probes) != last_scan || at.plus(REVIEW) <= now) {
            self.last_scan = (state.changed(Topic::Probes), now);
            let (state, behind) = (state.clone(), self.read_behind);
            self.scan = Some(Scan { state, behind, from: Key::new(), own: BTreeSet::new() });
        }
        let changed = state.changed(Topic::Checks).max(state.changed(Topic::Services));
        if self.alias_scan.is_none() && std::mem::replace(&mut self.aliases_at, changed) != changed {
            self.alias_scan = Some((state.clone(), Key::new()));
            self.judge_aliases(now, config, crowd);
        }
    }

    /// Sends the leader a heartbeat, and registers this server and the built-in ACL records if they are missing. `fresh` is an
    /// unused id.
    fn send_heartbeat(&mut self, cx: &mut Cx<'_>, fresh: Id, config: &Config, state: &State) {
        let context = Context::new(config, cx.standing());
        (self.own, self.is_on_loopback) = (context.own_name(), context.is_on_loopback());
        let mut ops = Ops::new(fresh, None);
        let is_back = self.ends.is_none() && host::has_left(state, &self.own);
        // The id or the metadata may have changed while the server was stopped.
        let is_as_configured =
            |node: Node<'_>| state.node(node.name).is_some_and(|old| old.says_the_same(&node));
        self.is_described = self.is_described || host::with_own_node(&context, is_as_configured);
        match state.server_timer(&self.own).filter(|_| !is_back && self.is_described) {
            Some(timer) => cx.touch(RealmId::Catalog, timer),
            None => host::register(&context, &mut ops),
        }
        tokens::register(config, state, &mut ops);
        if ops.all().next().is_some() && !std::mem::replace(&mut self.is_registering, true) {
            cx.write(&write(WRITE), REGISTRATION, |out| out.extend_from_slice(&ops.payload));
        }
    }

    pub fn on_registered(&mut self) {
        self.is_registering = false;
    }

    /// Handles the outcome of a command with results. If it failed (on full disks) or its fate is unknown, schedules a new scan.
    pub fn on_results_written(&mut self, is_there: bool) {
        self.completed += 1;
        if !is_there {
            self.last_scan = (0, Nanos(0));
        }
    }

    /// Continues the scan for one turn.
    fn continue_scan(&mut self, now: Nanos, config: &Config) {
        let Some(mut scan) = self.scan.take() else { return };
        let state = scan.state.clone();
        let (servers, mut count) = (state.servers(), 0);
        let from = std::mem::take(&mut scan.from);
        for (key, check) in state.checks_from(&from).take(SLICE) {
            count += 1;
            let (node, _) = names(&key);
            let is_own = |owner: &&str| *owner == self.own || planted::is(Bug::ProbeAll);
            if !check.probe.is_empty() && owners(&servers, node, check.id).iter().flatten().any(is_own) {
                self.keep(now, config, &scan, &key, &check);
                scan.own.insert(key.clone());
            }
            scan.from = key;
        }
        if count == SLICE {
            self.scan = Some(scan);
            return;
        }
        let gone: Vec<Key> = self.watches.keys().filter(|key| !scan.own.contains(*key)).cloned().collect();
        gone.iter().for_each(|key| self.forget(key));
    }

    /// Starts or keeps tracking a check that is assigned to this server.
    fn keep(&mut self, now: Nanos, config: &Config, by: &Scan, key: &Key, check: &Check<'_>) {
        let (node, _) = names(key);
        let Some(node) = by.state.node(node) else { return };
        let is_same = |watch: &&mut Watch| watch.probe == check.probe && watch.address == node.address;
        if let Some(watch) = self.watches.get_mut(key).filter(is_same) {
            // Either the state lacks our last write, or a client has overwritten the status. Scan again to find out.
            if !watch.reconcile(check, by.behind) {
                self.last_scan = (0, Nanos(0));
            }
            return;
        }
        self.forget(key);
        let is_own = node.name.eq_ignore_ascii_case(&self.own);
        let plan = Plan::read(check.probe, node.name, node.address, is_own);
        let is_script = plan.protocol.kind == "script";
        if is_script && !(config.scripts && plan.is_local && is_own) {
            return; // A script runs only on the server where it was registered.
        }
        let first = if plan.interval.0 == 0 { 0 } else { hash128(key) as u64 % plan.interval.0 };
        let first = now.plus(Nanos(first));
        if plan.alias.is_some() {
            self.aliases.insert(key.clone());
            self.aliases_at = 0;
        } else {
            self.queue.insert((first, key.clone()));
        }
        self.watches.insert(key.clone(), Watch::new(check, node.address, plan, now, first));
    }

    fn forget(&mut self, key: &Key) {
        if let Some(old) = self.watches.remove(key) {
            self.queue.remove(&(old.next, key.clone()));
            self.aliases.remove(key);
        }
    }

    /// Starts the probes that are due.
    fn probe(&mut self, now: Nanos, config: &Config) {
        let Some(world) = config.world else { return };
        for _ in 0..SLICE {
            let Some((at, _)) = self.queue.first() else { return };
            if *at > now {
                return;
            }
            let Some((_, key)) = self.queue.pop_first() else { return };
            let Some(watch) = self.watches.get_mut(&key) else { continue };
            self.started += 1;
            let (number, found) = (self.started, config.found.clone());
            let is_own = self.is_on_loopback || names(&key).0.eq_ignore_ascii_case(&self.own);
            let reach = Reach { is_local: watch.plan.is_local && is_own, nets: config.nets.clone() };
            let own = key.clone();
            let done = move |status, output| found.put(ProbeResult { key: own, number, status, output });
            match watch.start(&self.threads, now, number, reach, done) {
                Some(probe) => (world.probe)(probe),
                None => _ = self.queue.insert((watch.next, key)),
            }
        }
    }

    /// Schedules the check's next probe. Returns the key, status and output to write, if any.
    fn take(&mut self, now: Nanos, found: ProbeResult) -> Option<(Key, String, String)> {
        let watch = self.watches.get_mut(&found.key).filter(|watch| watch.in_flight == Some(found.number))?;
        (watch.in_flight, watch.next) = (None, now.plus(watch.plan.interval));
        self.queue.insert((watch.next, found.key.clone()));
        let (status, output) = watch.find(now, found.status, &found.output)?;
        Some((found.key, status, output))
    }

    fn judge_aliases<S>(&mut self, now: Nanos, config: &Config, crowd: &mut impl Crowd<S>) {
        let Some((state, from)) = self.alias_scan.take() else { return };
        let (mut updates, mut rest) = (Vec::new(), self.aliases.range(from..));
        for key in rest.by_ref().take(ALIASES_PER_TURN) {
            let Some(watch) = self.watches.get_mut(key) else { continue };
            let Some((node, service)) = watch.plan.alias.clone() else { continue };
            let (status, output) =
                alias::judge(&state, names(key), &node, &service, config.guard != Guard::Off);
            updates.extend(
                watch.find(now, status, &output).map(|(status, output)| (key.clone(), status, output)),
            );
        }
        self.alias_scan = rest.next().map(|next| (state, next.clone()));
        self.write(updates, crowd);
    }

    fn write<S>(&mut self, updates: Vec<(Key, String, String)>, crowd: &mut impl Crowd<S>) {
        for updates in updates.chunks(RESULTS_PER_COMMAND) {
            self.submitted += 1;
            let mut ops = Ops::new([0; 16], None);
            for (key, status, output) in updates {
                self.watches.get_mut(key).into_iter().for_each(|watch| watch.submitted = self.submitted);
                let (node, id) = names(key);
                let output = &output[..output.floor_char_boundary(OUTPUT_MAX + 512)];
                ops.push(&Op::Probed(&self.own, node, Check { id, status, output, ..Check::default() }));
            }
            crowd.speak(|cx| {
                cx.write(&write(WRITE), PROBED, |out| out.extend_from_slice(&ops.payload));
            });
        }
    }
}
