//! Leases of etcd, many on a connection: renewed on schedule, or left to expire all at once.

use std::ops::Range;

use serde_json::Map;

use super::beside::Beside;
use super::{JobResult, Meter, Party, SESSION_MS, millis};
use crate::clock::{SECOND, run_number};
use crate::load::crowd::etcd::own::Own;
use crate::load::crowd::{Ask, Crowd, Event, Talk};
use crate::load::record::{histogram, record};
use crate::load::run::Trouble;
use crate::plan::Plan;
use crate::results::output::round;

/// Above all tags that number requests.
const RENEW: u32 = 1 << 25;
/// Requests in flight on each connection, while leases are granted.
const FLIGHT: usize = 10;

/// The leases of a job, identified by their index.
pub struct Leases {
    base: u64,
    /// When each was requested: its TTL begins then or shortly after.
    asked: Vec<u64>,
    /// The connections that renew them, in rotation.
    first: usize,
    conns: usize,
}

impl Leases {
    pub fn grant<T: Talk>(party: &mut Party<'_, T>, first: usize, ttl_s: u64) -> Result<Leases, Trouble> {
        let (clock, mut asked) = (party.clock, vec![0; party.plan.clients()]);
        let leases = Leases { base: run_number(), asked: asked.clone(), first, conns: party.plan.conns };
        leases.each(party, "leases could not be granted", |nth| {
            asked[nth] = clock.now();
            Own::Grant { lease: leases.id(nth), ttl_s }
        })?;
        Ok(Leases { asked, ..leases })
    }

    /// Revokes all leases, so that they do not affect later measurements. Failures are ignored, since leases may have
    /// expired.
    pub fn revoke<T: Talk>(&self, party: &mut Party<'_, T>) {
        let revoke = |crowd: &mut Crowd<T>, member, nth: usize| {
            crowd.ask(member, Ask::Etcd(Own::Revoke(self.id(nth))), nth as u32);
        };
        let _ = party.work_off(self.members(), self.asked.len(), FLIGHT, revoke, &mut histogram());
    }

    /// Sends a request for each lease, on any connection that is free.
    pub fn each<'b, T: Talk>(
        &self,
        party: &mut Party<'_, T>,
        what: &str,
        mut own: impl FnMut(usize) -> Own<'b>,
    ) -> Result<(), Trouble> {
        let ask = |crowd: &mut Crowd<T>, member, nth, tag| crowd.ask(member, Ask::Etcd(own(nth)), tag);
        party.insist(self.members(), self.asked.len(), FLIGHT, ask, what)
    }

    fn members(&self) -> Range<usize> {
        self.first..self.first + self.conns
    }

    pub fn id(&self, nth: usize) -> u64 {
        self.base + nth as u64
    }

    /// The index of the lease that an answer names.
    pub fn nth(&self, id: i64) -> Option<usize> {
        (id as u64).checked_sub(self.base).map(|nth| nth as usize).filter(|nth| *nth < self.asked.len())
    }

    pub fn renew<T: Talk>(&self, crowd: &mut Crowd<T>, nth: usize) {
        crowd.ask(self.first + nth % self.conns, Ask::Etcd(Own::Renew(self.id(nth))), RENEW);
    }

    /// If this answers a renewal: the lease, and whether it is still alive.
    pub fn renewed(&self, event: Event) -> Option<(usize, bool)> {
        match event {
            Event::Done { tag: RENEW, code, value } => Some((self.nth(value)?, code == 0)),
            _ => None,
        }
    }
}

/// A third of the TTL, as in etcd's own client.
const RENEW_EVERY: u64 = 3 * SECOND;
const RENEWED_TTL_S: u64 = 9;

pub fn renew<T: Talk>(plan: &Plan) -> Result<JobResult, Trouble> {
    let mut party = Party::<T>::new(plan, SESSION_MS)?;
    let first = party.invite(plan.conns)?;
    let leases = Leases::grant(&mut party, first, RENEWED_TTL_S)?;
    let ask = |crowd: &mut Crowd<T>, nth| leases.renew(crowd, nth);
    let mut ended = on_schedule(&mut party, RENEW_EVERY, ask, |event| leases.renewed(event))?;
    ended.figures.insert("leases".into(), plan.clients().into());
    if ended.partial.is_empty() {
        leases.revoke(&mut party);
    }
    Ok(ended)
}

/// Renews each client's lease or check once in `every` nanoseconds, on schedule. `renewed` returns which one an event
/// answers, and whether it is still alive.
pub(super) fn on_schedule<T: Talk>(
    party: &mut Party<'_, T>,
    every: u64,
    renew: impl Fn(&mut Crowd<T>, usize),
    renewed: impl Fn(Event) -> Option<(usize, bool)>,
) -> Result<JobResult, Trouble> {
    let (plan, clock) = (party.plan, party.clock);
    let count = plan.clients();
    let began = clock.now();
    let from = began + plan.warmup * SECOND;
    let until = from + plan.secs * SECOND;
    let due = |nth: u64| began + nth * every / count as u64;
    // The due time of each client's outstanding renewal.
    let mut under_way = vec![None; count];
    let (mut next, mut latency) = (0, histogram());
    let (mut kept, mut errors, mut meter, mut partial) = (0u64, 0u64, None, Vec::new());
    'window: while clock.now() < until {
        let now = clock.now();
        if meter.is_none() && now >= from {
            meter = Some(Meter::start(plan, clock));
        }
        while due(next) <= now {
            let nth = next as usize % count;
            under_way[nth] = under_way[nth].or(Some(due(next)));
            renew(&mut party.crowd, nth);
            next += 1;
        }
        party.crowd.turn(due(next).min(until), &mut party.heard).map_err(super::local)?;
        for heard in std::mem::take(&mut party.heard) {
            if heard.event == Event::Lost {
                partial.push(format!("a connection was lost: {}", party.crowd.trouble()));
                break 'window;
            }
            let Some((nth, lives)) = renewed(heard.event) else { continue };
            if let Some(since) = under_way[nth].take()
                && since >= from
            {
                record(&mut latency, heard.now - since);
                kept += u64::from(lives);
                errors += u64::from(!lives);
            }
        }
    }
    let mut figures = Map::new();
    if let Some(meter) = &meter {
        meter.stop(plan, clock, kept, &mut figures);
    }
    // Renewals without an answer count with their age, except those of the last second.
    let now = clock.now();
    for since in under_way.iter().flatten().filter(|since| **since >= from && **since + SECOND < now) {
        record(&mut latency, now - since);
        errors += 1;
    }
    figures.insert("ops_per_s".into(), round(kept as f64 / plan.secs as f64));
    figures.insert("errors".into(), errors.into());
    if errors > 0 {
        partial.push(format!("{errors} renewals had no answer, or came too late"));
    }
    Ok(JobResult { figures, latency, partial })
}

/// Keys that one transaction binds. By default, etcd accepts at most 128 operations in a transaction.
const BOUND_AT_ONCE: u64 = 100;
/// Long enough to bind all keys before the first lease expires.
const LAPSING_TTL_S: u64 = 15;
const PATIENCE: u64 = 60 * SECOND;

pub fn lapse<T: Talk>(plan: &Plan, keys_each: u64) -> Result<JobResult, Trouble> {
    let mut party = Party::<T>::new(plan, SESSION_MS)?;
    let clock = party.clock;
    let host = party.invite(2)?;
    let watcher = host + 1;
    let root = party.make_root(host)?;
    let (below, key) = (format!("{root}/lapse-{}", run_number()), format!("{root}/beside"));
    let first = party.invite(plan.conns)?;
    let leases = Leases::grant(&mut party, first, LAPSING_TTL_S)?;
    for bound in (0..keys_each).step_by(BOUND_AT_ONCE as usize) {
        let bind = |nth: usize| {
            let (first, lease) = (nth as u64 * keys_each + bound, leases.id(nth));
            Own::Bind { below: &below, first, count: BOUND_AT_ONCE.min(keys_each - bound), lease }
        };
        leases.each(&mut party, "leases could not be bound to keys", bind)?;
    }
    party.demand(watcher, Ask::Etcd(Own::Follow { below: &below, revision: 0 }), "follow the keys")?;

    let count = plan.clients();
    let due = |nth: u64| leases.asked[nth as usize] + LAPSING_TTL_S * SECOND;
    let all = || (0..count as u64).map(due);
    let (first_due, last_due) = (all().min().unwrap_or(0), all().max().unwrap_or(0));
    if clock.now() > first_due {
        return Err(Trouble::Prepare("leases expired before all keys were attached: lower --clients".into()));
    }
    party.pause(first_due.saturating_sub(clock.now() + SECOND));
    let mut beside = Beside::new(host, &key, clock.now());
    beside.from = first_due;
    let meter = Meter::start(plan, clock);
    let (mut left, mut early, mut latest, mut most_early) = (count as u64 * keys_each, 0u64, 0, 0);
    while left > 0 && clock.now() < last_due + PATIENCE {
        let next = beside.send(&mut party.crowd, clock.now());
        party.crowd.turn(next, &mut party.heard).map_err(super::local)?;
        for heard in std::mem::take(&mut party.heard) {
            match heard.event {
                Event::Told { number, gone: true, .. } => {
                    let due = due(number / keys_each);
                    left -= 1;
                    early += u64::from(heard.now < due);
                    most_early = most_early.max(due.saturating_sub(heard.now));
                    latest = latest.max(heard.now.saturating_sub(due));
                }
                Event::Lost => return Err(Trouble::Prepare(party.crowd.trouble())),
                _ => drop(beside.hear(&heard)),
            }
        }
    }
    let mut figures = Map::new();
    let mut partial = Vec::new();
    beside.settle(&mut party);
    meter.stop(plan, clock, count as u64 * keys_each - left, &mut figures);
    if left == 0 {
        figures.insert("gone_after_due_ms".into(), millis(latest));
    } else {
        partial.push(format!("{left} keys are left {} s after their leases ran out", PATIENCE / SECOND));
    }
    figures.insert("first_early_ms".into(), millis(most_early));
    figures.insert("early".into(), early.into());
    figures.insert("leases".into(), count.into());
    figures.insert("stall_ms".into(), millis(beside.latency.max()));
    figures.insert("errors".into(), beside.errors.into());
    Ok(JobResult { figures, latency: beside.latency, partial })
}
