//! Leases and their attached keys.
//!
//! A lease's TTL and keys are replicated. The leader tracks the remaining time, and ends the lease by proposing a command.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_state::Table;

use super::maintenance::alarm;
use super::ops::{self, TTL_S_MAX, TTL_S_MIN};
use super::source::Bounced;
use super::store::{ATTACHED, LEASES};
use super::{Kv, VISITS};
use crate::reply::{self, Status};
use crate::{Effects, Flow};

/// The key in `ATTACHED` that links `key` to `lease`.
pub(super) fn attached(lease: u64, key: &[u8]) -> Vec<u8> {
    [&lease.to_be_bytes()[..], key].concat()
}

pub(super) fn span(ttl_s: u64) -> Nanos {
    Nanos(ttl_s.saturating_mul(1_000_000_000))
}

/// A lease's record in `LEASES`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Term {
    pub ttl_s: u64,
    /// The cluster time of the last `RENEW` command, or 0 if there was none.
    pub renewed: Nanos,
}

impl Term {
    /// Decodes `ttl_s u64`, followed by `renewed u64` unless that is 0.
    pub fn decode(stored: &[u8]) -> Option<Term> {
        let (words, []) = stored.as_chunks::<8>() else { return None };
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
        Some(Term { ttl_s: words.next()?, renewed: Nanos(words.next().unwrap_or(0)) })
    }

    pub fn put(self, lease: u64, table: &mut Table) {
        let words = [self.ttl_s, self.renewed.0].map(u64::to_le_bytes);
        let words = if self.renewed.0 > 0 { &words[..] } else { &words[..1] };
        table.put(&lease.to_be_bytes(), words.as_flattened());
    }
}

impl Kv {
    pub(super) fn term(&self, lease: u64) -> Option<Term> {
        Term::decode(self.store.tables[LEASES].get(&lease.to_be_bytes())?)
    }

    /// The granted TTL in seconds, or `None` if the lease does not exist.
    pub(super) fn lease_ttl(&self, lease: u64) -> Option<u64> {
        self.term(lease).map(|term| term.ttl_s)
    }

    /// Whether leases expire by this cluster's timers.
    pub(super) fn ends_leases(&self) -> bool {
        self.source.decides() || planted::is(Bug::ExpireWhileFollowing)
    }

    /// Executes an `ops::RENEW` command. A bounced one has 0 or `ops::DENIED` in place of each user.
    pub(super) fn renew(&mut self, payload: &[u8], now: Nanos, reply: &mut Vec<u8>) -> Flow {
        let status = self.source.admits(0).err().filter(|_| !payload.is_empty()).unwrap_or(Status::Ok);
        if status == Status::Loading {
            reply::bare(reply, status, self.store.revision);
            return Flow::Done;
        }
        let mut run = self.run.take().unwrap_or_else(|| {
            let mut run = self.begin_run();
            run.open.push((reply::begin(reply), true));
            if status == Status::Moved {
                Bounced { kind: ops::RENEW, is_guarded: self.auth.is_on(), user: 0, payload: &[] }
                    .write(reply);
            }
            run
        });
        let mut visits = VISITS;
        for renewal in payload.as_chunks::<16>().0.iter().skip(run.op) {
            let [lease, user] =
                [0, 8].map(|at| u64::from_le_bytes(renewal[at..at + 8].try_into().expect("eight bytes")));
            let may = self.may_renew(user as u32, lease, &mut run.leases, &mut visits);
            if may == Ok(Flow::Again) {
                self.run = Some(run);
                return Flow::Again;
            }
            run.op += 1;
            run.leases.clear();
            if status == Status::Moved {
                reply.extend(
                    [lease, if may.is_ok() { 0 } else { ops::DENIED }].map(u64::to_le_bytes).as_flattened(),
                );
                continue;
            }
            if may.is_err() {
                reply.extend_from_slice(&ops::DENIED.to_le_bytes());
                continue;
            }
            let ttl_s = self.lease_ttl(lease).unwrap_or(0);
            reply.extend_from_slice(&ttl_s.to_le_bytes());
            if ttl_s > 0 {
                Term { ttl_s, renewed: now }.put(lease, &mut self.store.tables[LEASES]);
                self.start_timer(lease, ttl_s, now);
                self.store.activity.leases_renewed += 1;
            }
        }
        if let Some((start, _)) = run.open.pop() {
            reply::finish(reply, start, status, 0, self.store.revision);
        }
        self.ended = run;
        Flow::Done
    }

    fn start_timer(&mut self, lease: u64, ttl_s: u64, now: Nanos) {
        if !self.timers.touch(lease, now) {
            self.timers.set(lease, span(ttl_s), now); // An expiry was proposed, but will have no effect.
        }
    }

    /// Executes an `ops::EXPIRE` command.
    pub(super) fn on_expire(&mut self, payload: &[u8], effects: &mut Effects) -> Flow {
        let (words, _) = payload.as_chunks::<8>();
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
        let Some(lease) = words.next() else {
            reply::bare(&mut effects.reply, Status::Malformed, self.store.revision);
            return Flow::Done;
        };
        if !self.ends_leases() {
            reply::bare(&mut effects.reply, Status::Moved, self.store.revision); // Taking over restarts its timer.
            return Flow::Done;
        }
        if self.maintenance.has(alarm::CORRUPT)
            && let Some(term) = self.term(lease)
        {
            self.start_timer(lease, term.ttl_s, self.heard_of); // The alarm forbids deleting keys: retry later.
            reply::bare(&mut effects.reply, Status::Corrupt, self.store.revision);
            return Flow::Done;
        }
        if let (Some(seen), Some(term)) = (words.next(), self.term(lease))
            && seen != term.renewed.0
        {
            self.start_timer(lease, term.ttl_s, term.renewed);
            reply::bare(&mut effects.reply, Status::Ok, self.store.revision);
            return Flow::Done;
        }
        self.expire(lease, effects)
    }

    /// Returns the lease id and the granted TTL in seconds.
    pub(super) fn grant(&mut self, lease: u64, ttl_s: u64, now: Nanos) -> Result<(u64, u64), Status> {
        if ttl_s > TTL_S_MAX {
            return Err(Status::LeaseTooLong);
        }
        if lease != 0 && self.lease_ttl(lease).is_some() {
            return Err(Status::LeaseExists);
        }
        let asked = ttl_s;
        let ttl_s = ttl_s.max(TTL_S_MIN);
        let lease = if lease == 0 { self.next_lease() } else { lease };
        Term { ttl_s, renewed: Nanos(0) }.put(lease, &mut self.store.tables[LEASES]);
        self.timers.set(lease, span(if planted::is(Bug::LeaseAsAsked) { asked } else { ttl_s }), now);
        self.store.activity.on_grant(ttl_s);
        Ok((lease, ttl_s))
    }

    /// Picks an unused lease id that is a positive i64.
    fn next_lease(&mut self) -> u64 {
        loop {
            self.granted += 1;
            // Scramble the counter, so that ids do not look like small sequence numbers.
            let mixed = self.granted.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let lease = (mixed ^ mixed >> 29) & (i64::MAX as u64);
            if lease != 0 && self.lease_ttl(lease).is_none() {
                return lease;
            }
        }
    }

    pub(super) fn end_lease(&mut self, lease: u64) {
        self.store.tables[LEASES].remove(&lease.to_be_bytes());
        self.timers.remove(lease);
        self.store.activity.leases_ended += 1;
    }

    pub(super) fn attach(&mut self, key: &[u8], before: u64, lease: u64) {
        if before == lease {
            return;
        }
        if before != 0 {
            self.store.tables[ATTACHED].remove(&attached(before, key));
        }
        if lease != 0 && !(before != 0 && planted::is(Bug::MissAttachment)) {
            self.store.tables[ATTACHED].put(super::store::table_key(&attached(lease, key)), &[]);
        }
    }
}
