//! The oracle for the Consul catalog. It compares the servers' state with the clients' records to check TTLs, blocking queries
//! and the assignment of health checks to servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_base::{Epoch, Nanos, NodeId};
use quorate_doors::probe::Place;
use quorate_realms::catalog::records::{CRITICAL, Check};
use quorate_realms::catalog::{State, uuid};

use super::super::judge::Verdict;
use super::watcher::QUESTIONS;

/// The tolerated delay without faults. It covers a round of heartbeats, a commit and the delivery to a client.
const LATE: Nanos = Nanos(1_000_000_000);
/// Every check must be assigned to a server within this time after the last disturbance.
const SETTLING: Nanos = Nanos(3_000_000_000);
/// The interval of the TCP checks.
pub const INTERVAL: Nanos = Nanos(1_000_000_000);
/// The port on which two servers probe whether a host is alive.
pub const HOST_PORT: u16 = 8500;
/// The interval between checks for overdue events.
const PAUSE: Nanos = Nanos(20_000_000);

/// The shortest real duration of `span` when measured by a drifting clock.
fn least(span: Nanos) -> Nanos {
    Nanos((span.0 / 10 * 9).saturating_sub(3_000_000))
}

/// A client's record of one of its sessions or TTL checks.
pub struct Life {
    span: Nanos,
    /// When the client last sent a renewal, whether or not it arrived.
    spoke: Nanos,
    /// The earliest allowed expiry. 0 if unknown.
    safe: Nanos,
    /// The client has sent a request to destroy the session.
    leaves: bool,
}

impl Life {
    /// `asked` is the time at which the creating request was sent.
    pub fn new(span: Nanos, asked: Nanos) -> Life {
        Life { span, spoke: asked, safe: asked.plus(least(span)), leaves: false }
    }

    pub fn speaks(&mut self, now: Nanos) {
        self.spoke = now;
    }

    /// Records the response to a renewal sent at `asked`. If the renewal may have been too late and did not go through the log,
    /// the earliest expiry becomes unknown.
    pub fn is_heard(&mut self, asked: Nanos, now: Nanos, is_logged: bool) {
        let is_sure = is_logged || now < self.safe;
        self.safe = if is_sure { asked.plus(least(self.span)) } else { Nanos(0) };
    }

    pub fn leaves(&mut self) {
        self.leaves = true;
    }

    pub fn is_safe(&self, now: Nanos) -> bool {
        now < self.safe
    }
}

/// A pending blocking query.
pub struct Parked {
    question: usize,
    seen: u64,
    /// When the query was sent. 0 if it may never have arrived.
    since: Nanos,
    /// Since when a newer result has been available.
    behind: Option<Nanos>,
}

#[derive(Default)]
pub struct Roll {
    /// Checks and sessions by id. Ids are never reused.
    pub checks: BTreeMap<String, Life>,
    pub sessions: BTreeMap<String, Life>,
    /// The closed ports. `turned` records when each port was last opened or closed.
    pub shut: BTreeSet<u16>,
    pub turned: BTreeMap<u16, Nanos>,
    pub parked: BTreeMap<usize, Parked>,
    /// The hash of each response, by query and index. `newest` has the highest index of each query.
    shown: BTreeMap<(usize, u64), u128>,
    newest: BTreeMap<usize, u64>,
    /// The newest state of any server.
    state: Arc<State>,
    /// For each query, a lower bound on the index at which its result last changed.
    news: [u64; QUESTIONS.len()],
    /// Each server's index, and when it was sampled.
    reached: BTreeMap<NodeId, (u64, Nanos)>,
    /// The servers that the catalog lists as alive, and when that list last changed.
    servers: (Vec<String>, Nanos),
    critical: BTreeSet<String>,
    /// When each session or check first appeared in the catalog.
    since: BTreeMap<String, Nanos>,
    /// For each host and port, when each server last probed it.
    probes: BTreeMap<(String, u16), BTreeMap<NodeId, Nanos>>,
    reign: (Epoch, Nanos),
    /// The rest phase has begun, so clients start no new operations.
    pub is_silent: bool,
    /// Since this time there has been no disturbance, and all members have been intact.
    pub calm: Option<Nanos>,
    /// When a server last lost power. Older connections appear healthy until data is sent on them.
    pub power_lost: Nanos,
    /// When `lose_a_server` stopped a server that is still down.
    pub lost: Option<Nanos>,
    looked: Nanos,
    pub expired: u64,
    pub probed: u64,
}

impl Roll {
    pub fn floor(&self, question: usize) -> u64 {
        self.newest.get(&question).copied().unwrap_or(0)
    }

    /// Invariant 28: a query's index never decreases, and equal indexes mean equal results.
    pub fn show(&mut self, question: usize, index: u64, content: u128, floor: u64) -> Verdict {
        let what = QUESTIONS[question].0;
        if index < floor {
            return Err(format!("28: {what} is shown at index {index}, {floor} was seen before"));
        }
        if *self.shown.entry((question, index)).or_insert(content) != content {
            return Err(format!("28: {what} has two contents at index {index}"));
        }
        let newest = self.newest.entry(question).or_default();
        *newest = index.max(*newest);
        Ok(())
    }

    pub fn park(&mut self, at: usize, question: usize, seen: u64, since: Nanos) {
        self.parked.insert(at, Parked { question, seen, since, behind: None });
    }

    /// Records the start of a leader's epoch.
    pub fn reigns(&mut self, epoch: Epoch, now: Nanos) {
        if epoch > self.reign.0 {
            self.reign = (epoch, now);
        }
    }

    /// Checks a server's state after its turn.
    pub fn look(&mut self, node: NodeId, state: Arc<State>, now: Nanos) -> Verdict {
        self.reached.insert(node, (state.index(), now));
        if state.index() > self.state.index() {
            let servers: Vec<String> = state.servers().into_iter().map(str::to_owned).collect();
            if servers != self.servers.0 {
                self.servers = (servers, now);
            }
            self.judge_locks(&state)?;
            self.judge_sessions(&state, now)?;
            self.judge_checks(&state, now)?;
            for (news, (_, changed)) in self.news.iter_mut().zip(QUESTIONS) {
                match (changed(&self.state), changed(&state)) {
                    (_, Some(index)) => *news = index,
                    // The service was removed at some index after the previous state.
                    (Some(_), None) => *news = self.state.index() + 1,
                    (None, None) => {}
                }
            }
            self.state = state;
        }
        if now.since(self.looked) <= PAUSE {
            return Ok(());
        }
        // The other servers must take over a dead server's checks once the catalog shows its failure.
        if self.lost.is_some_and(|since| since < self.servers.1) {
            self.looked = now;
            return self.judge_probes(self.servers.1.plus(SETTLING), now);
        }
        let Some(calm) = self.calm else { return Ok(()) };
        self.looked = now;
        let floor = calm.max(self.reign.1);
        self.judge_overdue(floor, now)?;
        self.judge_parked(calm, now)?;
        self.judge_probes(self.settled(calm), now)
    }

    /// The time by which every check must be assigned to a server.
    fn settled(&self, calm: Nanos) -> Nanos {
        calm.max(self.servers.1).plus(SETTLING)
    }

    /// Invariant 23: every lock is held by a live session.
    fn judge_locks(&self, state: &State) -> Verdict {
        let held = state.entries(b"", b"").filter_map(|(key, entry)| Some((key, entry.session?)));
        match held.into_iter().find(|(_, holder)| state.session(holder).is_none()) {
            Some((key, holder)) => {
                Err(format!("23: {} is held by session {}, which is over", key.escape_ascii(), uuid(&holder)))
            }
            None => Ok(()),
        }
    }

    /// Invariant 24: no session expires early.
    fn judge_sessions(&mut self, state: &State, now: Nanos) -> Verdict {
        let all: BTreeSet<String> = state.sessions().map(|(id, _)| uuid(&id)).collect();
        for id in &all {
            self.since.entry(id.clone()).or_insert(now);
        }
        let is_gone = |id: &String| self.since.contains_key(id) && !all.contains(id);
        let gone: Vec<String> = self.sessions.keys().filter(|id| is_gone(id)).cloned().collect();
        for id in gone {
            let Some(life) = self.sessions.remove(&id) else { continue };
            if !life.leaves {
                self.expired += 1;
                judge_end(&format!("session {id}"), &life, now)?;
            }
        }
        Ok(())
    }

    fn judge_checks(&mut self, state: &State, now: Nanos) -> Verdict {
        let mut critical = BTreeSet::new();
        for (_, check) in state.checks_from(b"") {
            self.since.entry(check.id.into()).or_insert(now);
            if check.status == CRITICAL {
                critical.insert(check.id.to_owned());
            }
            let has_run_out = check.status == CRITICAL && check.output.starts_with("TTL expired");
            if let Some(life) = self.checks.get(check.id).filter(|_| has_run_out)
                && !self.critical.contains(check.id)
            {
                self.expired += 1;
                judge_end(&format!("check {}", check.id), life, now)?;
            }
        }
        self.critical = critical;
        Ok(())
    }

    /// Invariant 24: without faults, no session or check outlives its TTL by much.
    fn judge_overdue(&self, floor: Nanos, now: Nanos) -> Verdict {
        let judge = |what: &str, id: &str, life: Option<&Life>, span: Nanos| {
            // A session has no `Life` if the response to its creation was lost.
            let spoke = life.map(|life| life.spoke).or(self.since.get(id).copied()).unwrap_or(now);
            match now > spoke.max(floor).plus(span).plus(LATE) {
                true => Err(format!(
                    "24: {what} {id} of {} ms lives {} ms after its last renewal",
                    span.as_millis(),
                    now.since(spoke).as_millis()
                )),
                false => Ok(()),
            }
        };
        for (id, session) in self.state.sessions() {
            let id = uuid(&id);
            judge("session", &id, self.sessions.get(&id), Nanos(session.span))?;
        }
        let awaited = self.awaited();
        awaited
            .into_iter()
            .try_for_each(|check| judge("check", check.id, self.checks.get(check.id), Nanos(check.ttl)))
    }

    /// The TTL checks that will become critical unless they are refreshed.
    fn awaited(&self) -> Vec<Check<'_>> {
        let lives = |check: &Check<'_>| check.ttl > 0 && check.status != CRITICAL;
        self.state.checks_from(b"").map(|(_, check)| check).filter(lives).collect()
    }

    /// Invariant 28: a blocking query returns once all running servers have applied a change to its result.
    fn judge_parked(&mut self, calm: Nanos, now: Nanos) -> Verdict {
        let running = self.reached.values().filter(|(_, at)| now.since(*at) < LATE);
        let known = running.map(|(index, _)| *index).min().unwrap_or(0);
        for (at, parked) in &mut self.parked {
            let (what, index) = (QUESTIONS[parked.question].0, self.news[parked.question]);
            if index <= parked.seen || index > known {
                parked.behind = None;
                continue;
            }
            let behind = *parked.behind.get_or_insert(now);
            if parked.since > calm && now > behind.plus(LATE) {
                return Err(format!(
                    "28: watcher {at} waits for news of {what} since index {}, and sleeps past {index}",
                    parked.seen
                ));
            }
        }
        Ok(())
    }

    /// Records a probe, and checks that not too many servers probe the same target.
    pub fn probe(&mut self, by: NodeId, to: &Place, now: Nanos) -> Verdict {
        self.probed += 1;
        let all = self.probes.entry((to.host.clone(), to.port)).or_default();
        all.insert(by, now);
        let Some(calm) = self.calm else { return Ok(()) };
        let settled = calm.max(self.servers.1).plus(SETTLING);
        let owners: Vec<u8> = all.iter().filter(|(_, at)| **at > settled).map(|(node, _)| node.0).collect();
        match owners.len() > if to.port == HOST_PORT { 2 } else { 1 } {
            true => Err(format!("O: {}:{} is probed by nodes {owners:?}", to.host, to.port)),
            false => Ok(()),
        }
    }

    /// Checks that every TCP check is probed regularly and reflects the state of its port.
    fn judge_probes(&self, settled: Nanos, now: Nanos) -> Verdict {
        for (_, check) in self.state.checks_from(b"") {
            let Some(port) = port_of(check.id) else { continue };
            let since = self.since.get(check.id).copied().unwrap_or(now).max(settled);
            let all = self.probes.iter().filter(|((_, to), _)| *to == port).flat_map(|(_, all)| all.values());
            let last = all.copied().max().unwrap_or(Nanos(0));
            if now > last.max(since).plus(INTERVAL).plus(LATE) {
                let span = now.since(last.max(since)).as_millis();
                return Err(format!("O: no server has probed check {} for {span} ms", check.id));
            }
            let turned = self.turned.get(&port).copied().unwrap_or(Nanos(0)).max(since);
            let is_shut = self.shut.contains(&port);
            if (check.status == CRITICAL) != is_shut && now > turned.plus(INTERVAL).plus(LATE) {
                let span = now.since(turned).as_millis();
                return Err(format!(
                    "O: check {} is {}, and its port has been shut ({is_shut}) for {span} ms",
                    check.id, check.status
                ));
            }
        }
        Ok(())
    }

    /// Describes the sessions and checks that must expire before the run can end.
    pub fn unrest(&self) -> Option<String> {
        let sessions = self.state.sessions().filter(|(_, session)| session.span > 0).count();
        let checks = self.awaited().len();
        (sessions + checks > 0)
            .then(|| format!("{sessions} sessions and {checks} checks are still to run out"))
    }
}

fn judge_end(what: &str, life: &Life, now: Nanos) -> Verdict {
    match life.is_safe(now) {
        true => Err(format!(
            "24: {what} of {} ms ends {} ms after its last renewal, {} ms before its time",
            life.span.as_millis(),
            now.since(life.spoke).as_millis(),
            life.safe.since(now).as_millis()
        )),
        false => Ok(()),
    }
}

/// The id of the TCP check for this port.
pub fn probed_id(port: u16) -> String {
    format!("port-{port}")
}

fn port_of(check: &str) -> Option<u16> {
    check.strip_prefix("port-")?.parse().ok()
}
