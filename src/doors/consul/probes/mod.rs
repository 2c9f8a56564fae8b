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
pub mod inbox;
mod talks;
mod watch;
mod ways;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use inbox::Finding;
use quorate_base::planted::{self, Bug};
use quorate_base::sum::hash128;
use quorate_base::{Nanos, NodeId};
use quorate_door::probe::{Probe, Reach};
use quorate_door::{Crowd, Cx, Level, Standing};
use quorate_realms::catalog::ops::{Op, WRITE};
use quorate_realms::catalog::owners::owners;
use quorate_realms::catalog::records::{Check, Id};
use quorate_realms::catalog::topics::Topic;
use quorate_realms::catalog::{STATE, State};
use quorate_state::RealmId;
pub use talks::ALIVE;
use watch::Watch;
use ways::Plan;

use super::agent::checks::OUTPUT_MAX;
use super::ops::Ops;
use super::{Config, FAREWELL, KEEPER, LEVEL, PROBED, REGISTRATION, Scene, Session, host, tokens, write};

/// The interval of catalog polls and heartbeats. A server counts as dead after it misses four.
const LOOK: Nanos = Nanos(200_000_000);
/// The interval at which all checks are compared with the catalog, even if none has changed.
const REVIEW: Nanos = Nanos(60_000_000_000);
/// How long a leaving server waits for its departure to be committed.
const FAREWELL_MAX: Nanos = Nanos(2_000_000_000);
/// The maximum number of checks handled in one turn, and of results in one command.
const SLICE: usize = 500;

/// A check's key in the catalog.
type Key = Vec<u8>;

#[derive(Default)]
pub struct Keeper {
    look: Nanos,
    is_looking: bool,
    is_registering: bool,
    /// The name of this server's node. Empty until the first poll.
    own: String,
    is_on_loopback: bool,
    /// The catalog index and the time of the last scan for this server's checks.
    divided: (u64, Nanos),
    division: Option<Division>,
    watches: BTreeMap<Key, Watch>,
    queue: BTreeSet<(Nanos, Key)>,
    aliases: BTreeSet<Key>,
    aliases_at: u64,
    /// The number of probes started.
    asked: u64,
    /// Counts of commands with results: submitted, completed, and completed before the last read of the catalog.
    told: u64,
    through: u64,
    read_behind: u64,
    /// The deadline for stopping, once the server is leaving.
    ends: Option<Nanos>,
}

/// A scan of all checks that finds those assigned to this server.
struct Division {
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

impl Keeper {
    /// Polls the catalog at once. Called when the node's standing changes.
    pub fn wake(&mut self) {
        self.look = Nanos(0);
    }

    pub fn due(&self, config: &Config) -> Nanos {
        if config.leaves.load(Ordering::Acquire) {
            return self.ends.unwrap_or(Nanos(0));
        }
        if self.division.is_some() || config.found.has_any() {
            return Nanos(0);
        }
        let probe = self.queue.first().map_or(Nanos::MAX, |(at, _)| *at);
        if self.is_looking { probe } else { probe.min(self.look) }
    }

    pub fn on_deadline(&mut self, now: Nanos, config: &Config, crowd: &mut impl Crowd<Session>) {
        if config.leaves.load(Ordering::Acquire) {
            return self.leave(now, config, crowd);
        }
        let found = config.found.take(SLICE);
        let news = found.into_iter().filter_map(|found| self.take(now, found)).collect();
        self.write(news, crowd);
        self.divide(now, config);
        self.probe(now, config);
        if !self.is_looking && self.look <= now {
            self.look = now.plus(LOOK);
            crowd.speak(|cx| {
                let standing = cx.standing();
                let serves = standing.leader.is_some() && is_member(standing, standing.me);
                if serves && standing.level >= LEVEL {
                    (self.is_looking, self.read_behind) = (true, self.through);
                    cx.read(RealmId::Catalog, Level::Local, KEEPER, |out| out.push(STATE));
                }
            });
        }
    }

    /// Records the departure, so that other servers do not report a failure, and then stops the server.
    fn leave(&mut self, now: Nanos, config: &Config, crowd: &mut impl Crowd<Session>) {
        if let Some(end) = self.ends {
            return if end <= now {
                self.stop(config)
            };
        }
        self.ends = Some(now.plus(FAREWELL_MAX));
        let mut ops = Ops::new([0; 16], None);
        host::take_leave(&self.own, &mut ops);
        crowd.speak(|cx| {
            cx.write(&write(WRITE), FAREWELL, |out| out.extend_from_slice(&ops.payload));
        });
    }

    pub fn stop(&mut self, config: &Config) {
        self.ends = Some(Nanos::MAX);
        config.world.into_iter().for_each(|world| (world.stop)());
    }

    /// Handles the result of a poll. `state` is `None` if the read failed.
    pub fn on_state(
        &mut self,
        state: Option<&Arc<State>>,
        fresh: Id,
        config: &Config,
        crowd: &mut impl Crowd<Session>,
    ) {
        self.is_looking = false;
        let Some(state) = state else { return };
        let mut now = Nanos(0);
        crowd.speak(|cx| {
            now = cx.now;
            self.show_itself(cx, fresh, config, state);
        });
        let (divided, at) = self.divided;
        if self.division.is_none() && (state.changed(Topic::Probes) != divided || at.plus(REVIEW) <= now) {
            self.divided = (state.changed(Topic::Probes), now);
            let (state, behind) = (state.clone(), self.read_behind);
            self.division = Some(Division { state, behind, from: Key::new(), own: BTreeSet::new() });
        }
        let changed = state.changed(Topic::Checks).max(state.changed(Topic::Services));
        if std::mem::replace(&mut self.aliases_at, changed) != changed {
            self.judge_aliases(now, state, crowd);
        }
    }

    /// Sends the leader a heartbeat, and registers this server and the built-in ACL records if they are missing. `fresh` is an
    /// unused id.
    fn show_itself(&mut self, cx: &mut Cx<'_>, fresh: Id, config: &Config, state: &State) {
        let scene = Scene::new(config, cx.standing());
        (self.own, self.is_on_loopback) = (scene.own_name(), scene.is_on_loopback());
        let mut ops = Ops::new(fresh, None);
        let is_back = self.ends.is_none() && host::has_left(state, &self.own);
        match state.server_timer(&self.own).filter(|_| !is_back) {
            Some(timer) => cx.touch(RealmId::Catalog, timer),
            None => host::register(&scene, &mut ops),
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
    pub fn on_told(&mut self, is_there: bool) {
        self.through += 1;
        if !is_there {
            self.divided = (0, Nanos(0));
        }
    }

    /// Continues the scan for one turn.
    fn divide(&mut self, now: Nanos, config: &Config) {
        let Some(mut division) = self.division.take() else { return };
        let state = division.state.clone();
        let (servers, mut count) = (state.servers(), 0);
        let from = std::mem::take(&mut division.from);
        for (key, check) in state.checks_from(&from).take(SLICE) {
            count += 1;
            let (node, _) = names(&key);
            let is_own = |owner: &&str| *owner == self.own || planted::is(Bug::ProbeAll);
            if !check.probe.is_empty() && owners(&servers, node, check.id).iter().flatten().any(is_own) {
                self.keep(now, config, &division, &key, &check);
                division.own.insert(key.clone());
            }
            division.from = key;
        }
        if count == SLICE {
            self.division = Some(division);
            return;
        }
        let gone: Vec<Key> =
            self.watches.keys().filter(|key| !division.own.contains(*key)).cloned().collect();
        gone.iter().for_each(|key| self.forget(key));
    }

    /// Starts or keeps tracking a check that is assigned to this server.
    fn keep(&mut self, now: Nanos, config: &Config, by: &Division, key: &Key, check: &Check<'_>) {
        let (node, _) = names(key);
        let Some(node) = by.state.node(node) else { return };
        let is_same = |watch: &&mut Watch| watch.probe == check.probe && watch.address == node.address;
        if let Some(watch) = self.watches.get_mut(key).filter(is_same) {
            // What it has told since may not be in there yet: a check stayed critical for a minute whose port was open again. Or
            // it is, and somebody has written over it: then nobody would look again for as long.
            if !watch.reconcile(check, by.behind) {
                self.divided = (0, Nanos(0));
            }
            return;
        }
        self.forget(key);
        let is_own = node.name.eq_ignore_ascii_case(&self.own);
        let plan = Plan::read(check.probe, node.name, node.address, is_own);
        let is_script = plan.way.kind == "script";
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
            self.asked += 1;
            let (number, found) = (self.asked, config.found.clone());
            watch.asked = Some(number);
            let is_own = self.is_on_loopback || names(&key).0.eq_ignore_ascii_case(&self.own);
            let reach = Reach { is_local: watch.plan.is_local && is_own, nets: config.nets.clone() };
            let (talk, timeout) = (watch.plan.way.talk(), watch.plan.timeout);
            let done = move |status, output| found.put(Finding { key, number, status, output });
            (world.probe)(Probe { talk, timeout, reach, done: Box::new(done) });
        }
    }

    /// Schedules the check's next probe. Returns the key, status and output to write, if any.
    fn take(&mut self, now: Nanos, found: Finding) -> Option<(Key, String, String)> {
        let watch = self.watches.get_mut(&found.key).filter(|watch| watch.asked == Some(found.number))?;
        (watch.asked, watch.next) = (None, now.plus(watch.plan.interval));
        self.queue.insert((watch.next, found.key.clone()));
        let (status, output) = watch.find(now, found.status, &found.output)?;
        Some((found.key, status, output))
    }

    fn judge_aliases(&mut self, now: Nanos, state: &State, crowd: &mut impl Crowd<Session>) {
        let mut news = Vec::new();
        for key in &self.aliases {
            let Some(watch) = self.watches.get_mut(key) else { continue };
            let Some((node, service)) = watch.plan.alias.clone() else { continue };
            let (status, output) = alias::judge(state, names(key), &node, &service);
            news.extend(
                watch.find(now, status, &output).map(|(status, output)| (key.clone(), status, output)),
            );
        }
        self.write(news, crowd);
    }

    fn write(&mut self, news: Vec<(Key, String, String)>, crowd: &mut impl Crowd<Session>) {
        for news in news.chunks(SLICE) {
            self.told += 1;
            let mut ops = Ops::new([0; 16], None);
            for (key, status, output) in news {
                self.watches.get_mut(key).into_iter().for_each(|watch| watch.told = self.told);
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
