//! The requests about leases that the leader answers from its timers, without the log.

use quorate_api::{Meter, Progress, Rate};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};

use super::permissions::LeaseChecks;
use super::{Kv, ops};

/// The first byte of a request that renews leases. The rest, and the reply, are those of an
/// `ops::RENEW` command.
pub const RENEW: u8 = 0;
/// The first byte of a request for the remaining time of a lease. The id follows, and the reply has
/// the milliseconds. Both are u64. An unknown lease has `u64::MAX`.
pub const TIME_TO_LIVE: u8 = 1;

impl Kv {
    /// Leader only: answers a request that arrived at the cluster time `now`. After any status but
    /// `Ok`, the sender must use the log.
    pub(super) fn answer_lease_request(
        &mut self,
        request: &[u8],
        now: Nanos,
        meter: &Meter,
    ) -> Vec<u8> {
        let mut out = Vec::new();

        let start = reply::begin(&mut out);
        let result = self.move_state.admit(0).and_then(|()| match request.split_first() {
            Some((&RENEW, renewals)) => renewals.as_chunks().0.as_chunks().0.iter().try_for_each(
                |renewal: &[[u8; 8]; 2]| {
                    let [lease, user] = renewal.map(u64::from_le_bytes);
                    self.renew_timer(lease, user as u32, now, meter)
                        .map(|ttl_s| out.extend(ttl_s.to_le_bytes()))
                },
            ),
            Some((&TIME_TO_LIVE, lease)) => {
                let lease = u64::from_le_bytes(lease.try_into().map_err(|_| Status::Malformed)?);
                out.extend(
                    self.timers
                        .remaining(lease, now)
                        .map_or(u64::MAX, |time| time.as_millis())
                        .to_le_bytes(),
                );
                Ok(())
            }
            _ => Err(Status::Malformed),
        });
        reply::finish(&mut out, start, result.err().unwrap_or(Status::Ok), 0, self.store.revision);
        out
    }

    fn renew_timer(
        &mut self,
        lease: u64,
        user: u32,
        now: Nanos,
        meter: &Meter,
    ) -> Result<u64, Status> {
        meter.try_charge_each(Rate::RECORD, 1).map_err(|_| Status::TooLarge)?;
        match self.authorize_renew(user, lease, &mut LeaseChecks::default(), meter) {
            Ok(Progress::Done) => {}
            Ok(Progress::Pending) => return Err(Status::TooLarge),
            Err(_) => return Ok(ops::DENIED),
        }
        let Some(ttl_s) = self.lease_ttl(lease, meter) else { return Ok(0) };
        // If the expiry is proposed, the renewal follows it through the log.
        if self.leader.pending_expiries.contains_key(&lease) || !self.timers.renew(lease, now) {
            return Err(Status::Stale);
        }
        self.store.activity.leases_renewed += 1;
        Ok(ttl_s)
    }
}
