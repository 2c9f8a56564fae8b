//! A client that runs blocking queries in a loop, like `consul watch` and Prometheus. Each query passes the index of the previous
//! response.

use quorate_base::sum::hash128;
use quorate_base::{Nanos, Rng};
use quorate_realms::catalog::State;
use quorate_realms::catalog::topics::Topic;

use super::super::caller::Common;
use super::super::judge::Verdict;
use super::super::{Line, Talks};
use super::wire::{request, take};

/// Returns the index at which a query's result last changed, or `None` if its service does not exist.
type Changed = fn(&State) -> Option<u64>;

/// The queries that watchers choose from.
pub const QUESTIONS: [(&str, Changed); 6] = [
    ("health/service/a", |state| health_of("a", state)),
    ("health/service/b", |state| health_of("b", state)),
    ("catalog/services", |state| Some(state.changed(Topic::Services))),
    ("catalog/nodes", |state| Some(state.changed(Topic::Nodes))),
    ("health/state/any", |state| Some(state.changed(Topic::Checks))),
    ("session/list", |state| Some(state.changed(Topic::Sessions))),
];

fn health_of(service: &str, state: &State) -> Option<u64> {
    state.instances(service).next().map(|_| state.health_changed(service))
}

/// Longer than any run, so that only a change can end a query.
const WAIT: &str = "10m";

struct Asked {
    /// The highest index that any client had seen when the query was sent.
    floor: u64,
    at: Nanos,
}

pub struct Watcher {
    line: Line,
    inbox: Vec<u8>,
    asked: Option<Asked>,
    question: usize,
    /// The index of the last response, or 0.
    seen: u64,
    connected: Nanos,
    /// The query was sent after all faults had ended, so the client waits without a timeout.
    trusts: bool,
}

impl Watcher {
    pub fn new(at: usize, rng: Rng) -> Watcher {
        let (line, question) = (Line::new(at, rng), at % QUESTIONS.len());
        Watcher {
            line,
            inbox: Vec::new(),
            asked: None,
            question,
            seen: 0,
            connected: Nanos(0),
            trusts: false,
        }
    }
}

impl Talks for Watcher {
    fn line(&mut self) -> &mut Line {
        &mut self.line
    }

    fn waits(&self) -> bool {
        self.asked.is_some() && !self.trusts
    }

    fn connect(&mut self, now: Nanos, _: &mut Common) -> Vec<u8> {
        (self.line.open, self.line.is_off, self.line.waits_since, self.connected) = (true, false, now, now);
        Vec::new()
    }

    fn disconnected(&mut self, common: &mut Common) {
        (self.line.open, self.line.is_off, self.trusts) = (false, true, false);
        self.inbox.clear();
        self.asked = None;
        common.consul.roll.parked.remove(&self.line.at);
    }

    fn talk(&mut self, now: Nanos, common: &mut Common, _: bool) -> Vec<u8> {
        let roll = &mut common.consul.roll;
        let is_whole = self.connected > roll.power_lost;
        if let Some(asked) = &self.asked {
            self.trusts = is_whole && roll.calm.is_some_and(|calm| asked.at > calm);
            return Vec::new();
        }
        if self.line.rng.chance(0.02) && !roll.is_silent {
            (self.question, self.seen) = (self.line.rng.below(QUESTIONS.len() as u64) as usize, 0);
        }
        // Sometimes read the current result without blocking.
        let looks = !roll.is_silent && self.line.rng.chance(0.3);
        let (floor, index) = (roll.floor(self.question), if looks { 0 } else { self.seen });
        (self.asked, self.line.waits_since) = (Some(Asked { floor, at: now }), now);
        roll.park(self.line.at, self.question, index, if is_whole { now } else { Nanos(0) });
        let path = QUESTIONS[self.question].0;
        request("GET", &format!("{path}?index={index}&wait={WAIT}"), "")
    }

    fn hear(&mut self, now: Nanos, bytes: &[u8], common: &mut Common) -> Verdict<Vec<u8>> {
        self.inbox.extend_from_slice(bytes);
        while let Some(response) = take(&mut self.inbox)? {
            self.line.waits_since = now;
            let asked = self.asked.take().ok_or("a response without a request")?;
            let roll = &mut common.consul.roll;
            roll.parked.remove(&self.line.at);
            if response.status >= 500 {
                continue;
            }
            common.tally.consul_news += 1;
            let judged = match response.status {
                200 => roll.show(self.question, response.index, hash128(&response.body), asked.floor),
                status => Err(format!("28: a query is answered with status {status}: {}", response.text())),
            };
            judged.map_err(|why| format!("{why} (watcher {})", self.line.at))?;
            self.seen = response.index;
        }
        Ok(Vec::new())
    }

    /// `Roll::judge_parked` checks for missed changes throughout the run.
    fn lacks(&self, _: &Common) -> Option<String> {
        None
    }
}
