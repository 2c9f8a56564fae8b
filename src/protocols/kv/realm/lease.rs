//! Leases and their attached keys.
//!
//! A lease's TTL and keys are replicated. The leader tracks the remaining time, and ends the lease
//! by proposing a command.

use std::collections::btree_map::Entry;

use quorate_api::level::METER_LEVEL;
use quorate_api::{Effects, Meter, Progress, Rate};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::Table;

use super::Kv;
use super::maintenance::alarm;
use super::move_state::{ForwardedRequest, Phase};
use super::ops::{self, TTL_S_MAX, TTL_S_MIN};
use super::store::LEASES;

/// The memory of a lease's timer, beyond what the table estimates for each of its records.
pub(super) const TIMER_BYTES: u64 = 64;

pub(super) fn ttl_nanos(ttl_s: u64) -> Nanos {
    Nanos(ttl_s.saturating_mul(1_000_000_000))
}

/// A lease's record in the `LEASES` table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LeaseRecord {
    pub ttl_s: u64,
    /// The cluster time of the last `RENEW` command for this lease, or 0 if there has been none.
    pub renewed_at: Nanos,
}

impl LeaseRecord {
    /// Decodes `ttl_s: u64`, followed by `renewed_at: u64`, which is omitted if it is 0.
    pub fn decode(record: &[u8]) -> Option<LeaseRecord> {
        let (words, []) = record.as_chunks::<8>() else { return None };
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
        Some(LeaseRecord { ttl_s: words.next()?, renewed_at: Nanos(words.next().unwrap_or(0)) })
    }

    pub fn put(self, lease: u64, table: &mut Table, meter: &Meter) {
        let words = [self.ttl_s, self.renewed_at.0].map(u64::to_le_bytes);
        let words = if self.renewed_at.0 > 0 { &words[..] } else { &words[..1] };
        table.put(&lease.to_be_bytes(), words.as_flattened(), meter);
    }
}

impl Kv {
    pub(super) fn lease_record(&self, lease: u64, meter: &Meter) -> Option<LeaseRecord> {
        LeaseRecord::decode(self.store.tables[LEASES].get(&lease.to_be_bytes(), meter)?)
    }

    /// The granted TTL in seconds, or `None` if the lease does not exist.
    pub(super) fn lease_ttl(&self, lease: u64, meter: &Meter) -> Option<u64> {
        self.lease_record(lease, meter).map(|record| record.ttl_s)
    }

    /// Whether this cluster may expire leases. During a live move, only the primary cluster does.
    pub(super) fn can_expire_leases(&self) -> bool {
        self.move_state.is_primary()
    }

    /// Executes an `ops::RENEW` command. If the request must be forwarded to the source cluster,
    /// the reply repeats the renewals with each user replaced by 0 (permitted) or `ops::DENIED`.
    pub(super) fn renew(
        &mut self,
        payload: &[u8],
        now: Nanos,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let reply = &mut effects.reply;
        let status =
            self.move_state.admit(0).err().filter(|_| !payload.is_empty()).unwrap_or(Status::Ok);
        if status == Status::Loading {
            reply::write_status(reply, status, self.store.revision);
            return Progress::Done;
        }
        let mut execution = self.execution.take().unwrap_or_else(|| {
            let mut execution = self.begin_execution();
            execution.open_replies.push((reply::begin(reply), true));
            if status == Status::Moved {
                ForwardedRequest {
                    kind: ops::RENEW,
                    is_auth_enabled: self.auth.is_enabled(),
                    user: 0,
                    payload: &[],
                }
                .write(reply);
            }
            execution
        });

        let first_index = execution.op_index;
        for renewal in payload.as_chunks::<16>().0.iter().skip(first_index) {
            let [lease, user] = [0, 8].map(|offset| {
                u64::from_le_bytes(renewal[offset..offset + 8].try_into().expect("eight bytes"))
            });
            let authorization = match execution.op_index > first_index && meter.should_yield() {
                true => Ok(Progress::Pending),
                false => {
                    self.authorize_renew(user as u32, lease, &mut execution.lease_checks, meter)
                }
            };
            if authorization == Ok(Progress::Pending) {
                self.execution = Some(execution);
                return Progress::Pending;
            }
            meter.charge_each(Rate::ITEM, 1);
            execution.op_index += 1;
            execution.lease_checks.clear();
            let denial_code = if authorization.is_ok() { 0 } else { ops::DENIED };
            if status == Status::Moved {
                reply.extend([lease, denial_code].map(u64::to_le_bytes).as_flattened());
                continue;
            }
            if authorization.is_err() {
                reply.extend_from_slice(&denial_code.to_le_bytes());
                continue;
            }
            let ttl_s = self.lease_ttl(lease, meter).unwrap_or(0);
            reply.extend_from_slice(&ttl_s.to_le_bytes());
            if ttl_s > 0 {
                LeaseRecord { ttl_s, renewed_at: now }.put(
                    lease,
                    &mut self.store.tables[LEASES],
                    meter,
                );
                self.start_timer(lease, ttl_s, now);
                self.store.activity.leases_renewed += 1;
            }
        }
        if let Some((start, _)) = execution.open_replies.pop() {
            reply::finish(reply, start, status, 0, self.store.revision);
        }

        self.spare_execution = Some(execution);
        Progress::Done
    }

    fn start_timer(&mut self, lease: u64, ttl_s: u64, now: Nanos) {
        if !self.timers.renew(lease, now) {
            // The leader has proposed an expiry, which this renewal overrides.
            self.timers.set(lease, ttl_nanos(ttl_s), now);
        }
    }

    /// Executes an `ops::EXPIRE` command.
    pub(super) fn on_expire(
        &mut self,
        payload: &[u8],
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let (payload_fields, _) = payload.as_chunks::<8>();
        let mut payload_fields = payload_fields.iter().map(|word| u64::from_le_bytes(*word));
        let lease = payload_fields.next();
        if self.execution.is_none()
            && let Some(Entry::Occupied(mut entry)) =
                lease.map(|lease| self.leader.pending_expiries.entry(lease))
        {
            match entry.get() {
                1 => _ = entry.remove(),
                _ => *entry.get_mut() -= 1,
            }
        }
        let status = match (lease, lease.and_then(|lease| self.lease_record(lease, meter))) {
            (None, _) => Status::Malformed,
            // During a move, only the primary cluster expires leases. The lease's timer restarts
            // when this cluster becomes the primary.
            _ if !self.can_expire_leases() => Status::Moved,
            // The `CORRUPT` alarm forbids deleting keys. Restart the timer, so that the expiry is
            // proposed again later.
            (Some(lease), Some(record)) if self.maintenance.has_alarm(alarm::CORRUPT) => {
                self.start_timer(lease, record.ttl_s, self.latest_time);
                Status::Corrupt
            }
            // Ignore the expiry if the lease was renewed after the leader proposed it.
            (Some(lease), Some(record))
                if payload_fields
                    .next()
                    .is_some_and(|renewed_at| renewed_at != record.renewed_at.0) =>
            {
                self.start_timer(lease, record.ttl_s, record.renewed_at);
                Status::Ok
            }
            (Some(lease), _) => return self.expire(lease, effects, meter),
        };
        reply::write_status(&mut effects.reply, status, self.store.revision);
        Progress::Done
    }

    /// Creates a lease, choosing an id if `lease` is 0. Returns the id and the granted TTL in
    /// seconds.
    pub(super) fn grant(
        &mut self,
        lease: u64,
        ttl_s: u64,
        now: Nanos,
        meter: &Meter,
    ) -> Result<(u64, u64), Status> {
        if ttl_s > TTL_S_MAX {
            return Err(Status::LeaseTtlTooLarge);
        }
        if lease != 0 && self.lease_ttl(lease, meter).is_some() {
            return Err(Status::LeaseExists);
        }
        let ttl_s = ttl_s.max(TTL_S_MIN);
        let lease = if lease == 0 { self.next_lease_id(now, meter) } else { lease };
        LeaseRecord { ttl_s, renewed_at: Nanos(0) }.put(
            lease,
            &mut self.store.tables[LEASES],
            meter,
        );
        self.timers.set(lease, ttl_nanos(ttl_s), now);
        meter.count_unevictable(TIMER_BYTES as i64);
        self.store.activity.on_grant(ttl_s);
        Ok((lease, ttl_s))
    }

    /// Picks an unused lease id that is a positive i64.
    fn next_lease_id(&mut self, now: Nanos, meter: &Meter) -> u64 {
        loop {
            self.lease_id_counter = self.lease_id_counter.wrapping_add(1);
            // Scramble the counter, so that ids do not look like small sequence numbers.
            let hash = self.lease_id_counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let lease = (hash ^ hash >> 29) & (i64::MAX as u64);
            if lease != 0 && self.lease_ttl(lease, meter).is_none() {
                return lease;
            }

            // A client can predict the next ids and take them all, but it cannot predict the time.
            if self.level >= METER_LEVEL {
                self.lease_id_counter = self.lease_id_counter.wrapping_add(now.0 % (1 << 32));
            }
        }
    }

    pub(super) fn remove_lease(&mut self, lease: u64, meter: &Meter) {
        if self.store.tables[LEASES].remove(&lease.to_be_bytes(), meter) {
            meter.count_unevictable(-(TIMER_BYTES as i64));
        }
        self.timers.remove(lease);
        self.store.activity.leases_ended += 1;
    }

    /// Moves a key from one lease to another. 0 stands for no lease.
    #[inline]
    pub(super) fn attach(&mut self, key: &[u8], old_lease: u64, lease: u64, meter: &Meter) {
        if old_lease == lease {
            return;
        }

        self.store.detach(key, old_lease, meter);
        if lease != 0 {
            // During a move, the end of a lease must delete its keys in the same order as etcd.
            let may_split = self.level >= METER_LEVEL && self.move_state.phase == Phase::None;
            self.store.attach(key, lease, may_split, meter);
        }
    }
}
