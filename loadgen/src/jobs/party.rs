//! A crowd with the steps that jobs have in common.

use std::ops::Range;

use hdrhistogram::Histogram;

use super::{CONNECT_PATIENCE, NODE_EXISTS, local};
use crate::clock::{Clock, MILLI};
use crate::load::crowd::{Ask, Crowd, Event, Heard, Settings, Talk};
use crate::load::record::{code_name, histogram, record};
use crate::load::run::Trouble;
use crate::plan::Plan;
use crate::words::Protocol;

/// How often a request is tried while the server is busy, and the pause between attempts.
const TRIES: usize = 10;
const PAUSE: u64 = 200 * MILLI;

pub(crate) struct WorkedOff {
    /// Indices of the failed requests.
    pub failed: Vec<usize>,
    /// Watches that fired meanwhile.
    pub fired: u64,
}

pub(crate) struct Party<'a, T> {
    pub plan: &'a Plan,
    pub clock: Clock,
    pub crowd: Crowd<T>,
    pub heard: Vec<Heard>,
}

impl<'a, T: Talk> Party<'a, T> {
    pub(crate) fn new(plan: &'a Plan, session_ms: u32) -> Result<Party<'a, T>, Trouble> {
        let clock = Clock::start();
        let settings =
            Settings { value: vec![b'v'; plan.value_size], session_ms, access: plan.access.clone() };
        let crowd = Crowd::new(clock, settings).map_err(local)?;
        Ok(Party { plan, clock, crowd, heard: Vec::new() })
    }

    /// Connects `count` members, spread evenly over the servers. Returns the number of the first.
    pub(crate) fn invite(&mut self, count: usize) -> Result<usize, Trouble> {
        let servers = &self.plan.servers;
        let first = (0..count).map(|nth| self.crowd.add(servers[nth % servers.len()])).min().unwrap_or(0);
        let until = self.clock.now() + CONNECT_PATIENCE;
        let mut missing = count;
        self.hear_until(until, |_, heard| {
            missing -= usize::from(heard.event == Event::Ready);
            if heard.event == Event::Lost { Err(()) } else { Ok(missing == 0) }
        })
        .map_err(|why| Trouble::Connect(why.unwrap_or("the handshake timed out for some clients".into())))?;
        Ok(first)
    }

    /// Waits until a member that has reconnected finishes its handshake.
    pub(crate) fn greet(&mut self, member: usize) -> Result<(), Trouble> {
        let greeted = self.hear_until(self.clock.now() + self.plan.timeout(), |_, heard| match heard.event {
            Event::Ready if heard.member == member => Ok(true),
            Event::Lost if heard.member == member => Err(()),
            _ => Ok(false),
        });
        greeted.map_err(|why| Trouble::Connect(why.unwrap_or("the handshake timed out".into())))
    }

    /// Opens a session or lease for each of these members.
    pub(crate) fn open_all(&mut self, first: usize, count: usize) -> Result<(), Trouble> {
        self.open_each(first, count, Ask::Open)
    }

    /// Like `open_all`, with another request.
    pub(crate) fn open_each(&mut self, first: usize, count: usize, open: Ask<'_>) -> Result<(), Trouble> {
        const TAG: u32 = 0x7fff_0002;
        (first..first + count).for_each(|member| self.crowd.ask(member, open, TAG));
        let (mut missing, mut refused) = (count, 0);
        let until = self.clock.now() + CONNECT_PATIENCE;
        let opened = self.hear_until(until, |_, heard| match heard.event {
            Event::Done { tag: TAG, code, .. } => {
                refused = code;
                missing -= 1;
                if code == 0 { Ok(missing == 0) } else { Err(()) }
            }
            Event::Lost => Err(()),
            _ => Ok(false),
        });
        opened.map_err(|why| {
            let why = match refused {
                0 => why.unwrap_or("no answer in time".into()),
                code => code_name(self.plan.target, code),
            };
            Trouble::Prepare(format!("{missing} sessions or leases could not be opened: {why}"))
        })
    }

    /// Passes events to `enough` until it returns true. `Err(None)`: time is up; `Err(Some)`: `enough` gave up.
    pub(crate) fn hear_until(
        &mut self,
        until: u64,
        mut enough: impl FnMut(&mut Crowd<T>, Heard) -> Result<bool, ()>,
    ) -> Result<(), Option<String>> {
        loop {
            self.crowd.turn(until, &mut self.heard).map_err(|error| Some(error.to_string()))?;
            for heard in std::mem::take(&mut self.heard) {
                match enough(&mut self.crowd, heard) {
                    Ok(false) => {}
                    // The other events of this turn belong to the finished step.
                    Ok(true) => return Ok(()),
                    Err(()) => return Err(Some(self.crowd.trouble())),
                }
            }
            if self.clock.now() >= until {
                return Err(None);
            }
        }
    }

    /// Waits while heartbeats go on. Events are dropped.
    pub(crate) fn pause(&mut self, nanos: u64) {
        let _ = self.hear_until(self.clock.now() + nanos, |_, _| Ok(false));
    }

    /// Sends a request and waits for the answer. Returns when it came; a failure ends the job.
    pub(crate) fn demand(&mut self, member: usize, ask: Ask<'_>, what: &str) -> Result<u64, Trouble> {
        const TAG: u32 = 0x7fff_0001;
        self.crowd.ask(member, ask, TAG);
        let until = self.clock.now() + self.plan.timeout();
        let (mut failed, mut at) = (0, 0);
        let waited = self.hear_until(until, |_, heard| match heard.event {
            Event::Done { tag: TAG, code, .. } if heard.member == member => {
                (failed, at) = (code, heard.now);
                Ok(true)
            }
            Event::Lost if heard.member == member => Err(()),
            _ => Ok(false),
        });
        match waited {
            Ok(()) if failed == 0 || failed == NODE_EXISTS => Ok(at),
            Ok(()) => {
                let code = code_name(self.plan.target, failed);
                Err(Trouble::Prepare(format!("the server refuses to {what} with {code}")))
            }
            Err(why) => {
                Err(Trouble::Prepare(format!("{what}: {}", why.unwrap_or("no answer in time".into()))))
            }
        }
    }

    /// Sends a request whose answer is a number, and returns the number.
    pub(crate) fn look(&mut self, member: usize, ask: Ask<'_>) -> Result<i64, Trouble> {
        const TAG: u32 = 0x7fff_0003;
        self.crowd.ask(member, ask, TAG);
        let mut found = None;
        let waited = self.hear_until(self.clock.now() + self.plan.timeout(), |_, heard| match heard.event {
            Event::Done { tag: TAG, value, .. } if heard.member == member => {
                found = Some(value);
                Ok(true)
            }
            Event::Lost if heard.member == member => Err(()),
            _ => Ok(false),
        });
        let no_answer = |why: Option<String>| Trouble::Prepare(why.unwrap_or("no answer in time".into()));
        waited.map_err(no_answer)?;
        found.ok_or_else(|| no_answer(None))
    }

    /// Sends `count` requests from these members, `flight` at a time from each. The tag of a request is its index.
    pub(crate) fn work_off(
        &mut self,
        members: Range<usize>,
        count: usize,
        flight: usize,
        mut ask: impl FnMut(&mut Crowd<T>, usize, usize),
        latency: &mut Histogram<u64>,
    ) -> Result<WorkedOff, Trouble> {
        let clock = self.clock;
        let (mut since, mut next, mut missing) = (vec![0; count], 0, count);
        let mut done = WorkedOff { failed: Vec::new(), fired: 0 };
        let mut ask_next = |crowd: &mut Crowd<T>, member: usize, since: &mut Vec<u64>| {
            if next < count {
                since[next] = clock.now();
                ask(crowd, member, next);
                next += 1;
            }
        };
        let at_once = flight.saturating_mul(members.len()).min(count);
        for member in members.cycle().take(at_once) {
            ask_next(&mut self.crowd, member, &mut since);
        }
        let mut patience = clock.now() + self.plan.timeout();
        while missing > 0 {
            let left = missing;
            let gave_up = |why: String| Trouble::Prepare(format!("{left} of {count} requests: {why}"));
            if clock.now() >= patience {
                return Err(gave_up("no answer in time".into()));
            }
            self.crowd.turn(patience, &mut self.heard).map_err(local)?;
            // All events of the turn are handled: a watch may fire after the last answer.
            for heard in std::mem::take(&mut self.heard) {
                match heard.event {
                    Event::Done { tag, code, .. } if (tag as usize) < count => {
                        record(latency, heard.now - since[tag as usize]);
                        if code != 0 && code != NODE_EXISTS {
                            done.failed.push(tag as usize);
                        }
                        missing -= 1;
                        patience = heard.now + self.plan.timeout();
                        ask_next(&mut self.crowd, heard.member, &mut since);
                    }
                    Event::Fired => done.fired += 1,
                    Event::Lost => return Err(gave_up(self.crowd.trouble())),
                    _ => {}
                }
            }
        }
        Ok(done)
    }

    /// Like `work_off`, for requests that must succeed: those that fail are tried again, since the server may be busy.
    pub(crate) fn insist(
        &mut self,
        members: Range<usize>,
        count: usize,
        flight: usize,
        mut ask: impl FnMut(&mut Crowd<T>, usize, usize, u32),
        what: &str,
    ) -> Result<(), Trouble> {
        let mut left: Vec<usize> = (0..count).collect();
        for _ in 0..TRIES {
            let one = |crowd: &mut Crowd<T>, member, at: usize| ask(crowd, member, left[at], at as u32);
            let failed = self.work_off(members.clone(), left.len(), flight, one, &mut histogram())?.failed;
            left = failed.into_iter().map(|at| left[at]).collect();
            if left.is_empty() {
                return Ok(());
            }
            self.pause(PAUSE);
        }
        let why = format!("{} of {count} {what} in {TRIES} attempts", left.len());
        Err(Trouble::Prepare(why))
    }

    /// Creates keys, from all clients.
    pub(crate) fn make_all(
        &mut self,
        first: usize,
        count: usize,
        key: impl Fn(usize) -> String,
    ) -> Result<(), Trouble> {
        let members = first..first + self.plan.conns;
        let make = |crowd: &mut Crowd<T>, member, nth, tag| {
            crowd.ask(member, Ask::Make { key: &key(nth), ephemeral: false }, tag);
        };
        self.insist(members, count, 1, make, "keys could not be made")
    }

    /// Returns the directory of the keys, and creates it if the protocol has directories.
    pub(crate) fn make_root(&mut self, member: usize) -> Result<String, Trouble> {
        let prefix = &self.plan.prefix;
        let root = prefix.rsplit_once('/').map_or("loadgen", |(root, _)| root).to_string();
        if self.plan.target == Protocol::Zk {
            self.demand(
                member,
                Ask::Make { key: &root, ephemeral: false },
                "make the directory of the keys",
            )?;
        }
        Ok(root)
    }
}
