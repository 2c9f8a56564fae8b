//! What must be true of the catalog, read off the servers from outside and held against what clients know: who lives, who waits,
//! who looks after what.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_base::{Epoch, Nanos, NodeId};
use quorate_doors::probe::Place;
use quorate_realms::catalog::records::{CRITICAL, Check};
use quorate_realms::catalog::{State, uuid};

use super::super::judge::Verdict;
use super::watcher::QUESTIONS;

/// How late anything may be in peace: a round of touches, the leader's turn, the log, the way to a client.
const LATE: Nanos = Nanos(1_000_000_000);
/// Within this time after the last disturbance every check has found its server.
const SETTLING: Nanos = Nanos(3_000_000_000);
/// Of the checks that are probed here.
pub const INTERVAL: Nanos = Nanos(1_000_000_000);
/// Where a host is asked whether it lives: two servers do.
pub const HOST_PORT: u16 = 8500;
/// Between two looks for what is late.
const PAUSE: Nanos = Nanos(20_000_000);

/// The least that a span lasts by anybody's clock, while they drift.
fn least(span: Nanos) -> Nanos {
    Nanos((span.0 / 10 * 9).saturating_sub(3_000_000))
}

/// A session, or a check with a TTL, as its owner knows it.
pub struct Life {
    span: Nanos,
    /// When its owner has last said that it lives, heard or not.
    spoke: Nanos,
    /// It does not end before. 0: nobody knows.
    safe: Nanos,
    /// Its owner has ended it, or may have.
    leaves: bool,
}

impl Life {
    /// It began, or was written anew, by a request that set out then.
    pub fn new(span: Nanos, asked: Nanos) -> Life {
        Life { span, spoke: asked, safe: asked.plus(least(span)), leaves: false }
    }

    pub fn speaks(&mut self, now: Nanos) {
        self.spoke = now;
    }

    /// What set out then was answered now. If it can have come too late nobody knows any more, unless it is in the log.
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

/// A client whose query a server holds.
pub struct Parked {
    question: usize,
    seen: u64,
    /// 0: it may never have arrived.
    since: Nanos,
    /// Since when there has been news.
    behind: Option<Nanos>,
}

#[derive(Default)]
pub struct Roll {
    /// By their ids, which nobody uses twice.
    pub checks: BTreeMap<String, Life>,
    pub sessions: BTreeMap<String, Life>,
    /// Where nobody listens, and where that has changed: since when.
    pub shut: BTreeSet<u16>,
    pub turned: BTreeMap<u16, Nanos>,
    pub parked: BTreeMap<usize, Parked>,
    /// What was told, by question and index, and the highest index of each.
    shown: BTreeMap<(usize, u64), u128>,
    newest: BTreeMap<usize, u64>,
    /// The furthest state that any server has shown.
    state: Arc<State>,
    /// When the answer to each question changed last, at the earliest.
    news: [u64; QUESTIONS.len()],
    /// How far each server is, and when that was looked at.
    reached: BTreeMap<NodeId, (u64, Nanos)>,
    /// Those that live, by the catalog, and since when it is these.
    servers: (Vec<String>, Nanos),
    critical: BTreeSet<String>,
    /// When something was first seen there.
    since: BTreeMap<String, Nanos>,
    /// Who has probed what, and when last.
    probes: BTreeMap<(String, u16), BTreeMap<NodeId, Nanos>>,
    reign: (Epoch, Nanos),
    /// The time has come when clients ask for nothing new.
    pub is_silent: bool,
    /// From then on nothing was disturbed, and all members were whole.
    pub calm: Option<Nanos>,
    /// When a server last lost its power. Connections from before look whole until something is sent on them.
    pub power_lost: Nanos,
    /// Since when one server, in peace, is dead.
    pub lost: Option<Nanos>,
    looked: Nanos,
    pub expired: u64,
    pub probed: u64,
}

impl Roll {
    pub fn floor(&self, question: usize) -> u64 {
        self.newest.get(&question).copied().unwrap_or(0)
    }

    /// 28: an index never goes back, and stands for one content.
    pub fn show(&mut self, question: usize, index: u64, content: u128, floor: u64) -> Verdict {
        let what = QUESTIONS[question].0;
        if index < floor {
            return Err(format!("28: {what} is shown at index {index}, {floor} had been told before"));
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

    /// A server leads.
    pub fn reigns(&mut self, epoch: Epoch, now: Nanos) {
        if epoch > self.reign.0 {
            self.reign = (epoch, now);
        }
    }

    /// A server is at this state.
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
                    // It went at some time since.
                    (Some(_), None) => *news = self.state.index() + 1,
                    (None, None) => {}
                }
            }
            self.state = state;
        }
        if now.since(self.looked) <= PAUSE {
            return Ok(());
        }
        // Once the others know they look after its checks.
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

    /// From then on each check has found its server.
    fn settled(&self, calm: Nanos) -> Nanos {
        calm.max(self.servers.1).plus(SETTLING)
    }

    /// 23: whoever holds a key lives.
    fn judge_locks(&self, state: &State) -> Verdict {
        let held = state.entries(b"", b"").filter_map(|(key, entry)| Some((key, entry.session?)));
        match held.into_iter().find(|(_, holder)| state.session(holder).is_none()) {
            Some((key, holder)) => {
                Err(format!("23: {} is held by session {}, which is over", key.escape_ascii(), uuid(&holder)))
            }
            None => Ok(()),
        }
    }

    /// 24: none ends before its time.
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

    /// 24: nor much later, once there is peace.
    fn judge_overdue(&self, floor: Nanos, now: Nanos) -> Verdict {
        let judge = |what: &str, id: &str, life: Option<&Life>, span: Nanos| {
            // Of some nobody was told that they have begun.
            let spoke = life.map(|life| life.spoke).or(self.since.get(id).copied()).unwrap_or(now);
            match now > spoke.max(floor).plus(span).plus(LATE) {
                true => Err(format!(
                    "24: {what} {id} of {} ms lives {} ms after anybody spoke of it",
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

    /// Checks that are critical unless they are refreshed.
    fn awaited(&self) -> Vec<Check<'_>> {
        let lives = |check: &Check<'_>| check.ttl > 0 && check.status != CRITICAL;
        self.state.checks_from(b"").map(|(_, check)| check).filter(lives).collect()
    }

    /// 28: no query sleeps past what it waits for, once every server that runs knows of it.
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

    /// A server begins to probe.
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

    /// Each check is probed, and says what is true.
    fn judge_probes(&self, settled: Nanos, now: Nanos) -> Verdict {
        for (_, check) in self.state.checks_from(b"") {
            let Some(port) = port_of(check.id) else { continue };
            let since = self.since.get(check.id).copied().unwrap_or(now).max(settled);
            let all = self.probes.iter().filter(|((_, to), _)| *to == port).flat_map(|(_, all)| all.values());
            let last = all.copied().max().unwrap_or(Nanos(0));
            if now > last.max(since).plus(INTERVAL).plus(LATE) {
                let span = now.since(last.max(since)).as_millis();
                return Err(format!("O: nobody has looked after check {} for {span} ms", check.id));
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

    /// Why it is too early to end: somebody is still to run out.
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
            "24: {what} of {} ms ends {} ms after its owner spoke, {} ms before its time",
            life.span.as_millis(),
            now.since(life.spoke).as_millis(),
            life.safe.since(now).as_millis()
        )),
        false => Ok(()),
    }
}

/// A check that is probed is called after its port.
pub fn probed_id(port: u16) -> String {
    format!("port-{port}")
}

fn port_of(check: &str) -> Option<u16> {
    check.strip_prefix("port-")?.parse().ok()
}
