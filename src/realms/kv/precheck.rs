//! Runs the permission checks of a command without executing it. See `crate::precheck`.

use quorate_state::Command;
use rkyv::rancor::Failure;

use super::ops::{self, Act, Maintain, Write};
use super::rights::{Leases, Rights};
use super::{Kv, VISITS};
use crate::precheck::Precheck;
use crate::{Mark, Status, reply};

/// The cost of verifying a token, in visits.
const LOOKUP_VISITS: usize = 16;

impl Kv {
    /// A `WRITE` without a payload only needs a valid user. The payload of a `RENEW` is one lease.
    pub(crate) fn precheck<'a>(
        &self,
        command: &Command<'_>,
        mark: &mut Mark,
        buffer: &'a mut Vec<u8>,
    ) -> Result<Precheck<'a>, Status> {
        let (user, payload) = (command.envelope.principal, command.payload);
        let mut visits = VISITS;
        // If the visits run out, apply checks the remaining leases. That happens only to users with write permissions.
        let result = match command.envelope.kind {
            ops::AUTH => {
                let act = Act::decode(payload).ok_or(Status::Malformed)?;
                mark.spend(LOOKUP_VISITS, 0);
                if act.is_open() {
                    let start = reply::begin(buffer);
                    self.auth.look_up(act, self.applied_at, buffer)?;
                    reply::finish(buffer, start, Status::Ok, 0, self.store.revision);
                    return Ok(Precheck::Reply(buffer));
                }
                mark.spend(self.auth.users().size_hint().0 / 16, 0);
                self.may_act(user, &act)
            }
            _ if !self.auth.is_on() => Ok(()),
            ops::MAINTAIN => {
                let request =
                    rkyv::from_bytes::<Maintain, Failure>(payload).map_err(|_| Status::Malformed)?;
                self.may_maintain(user, &request)
            }
            ops::RENEW => {
                let lease = payload.try_into().map(u64::from_le_bytes).map_err(|_| Status::Malformed)?;
                self.may_renew(user, lease, &mut Leases::default(), &mut visits).map(drop)
            }
            _ if payload.is_empty() => self.auth.rights(user).map(drop),
            _ => {
                let write = Write::open(payload).ok_or(Status::Malformed)?;
                write
                    .ops
                    .iter()
                    .try_for_each(|op| self.may(user, op, &mut Leases::default(), &mut visits).map(drop))
            }
        };
        mark.spend(VISITS - visits, 0);
        result.map(|()| match self.auth.rights(user).is_ok_and(Rights::may_write_some_key) {
            true => Precheck::Writer { auth_revision: self.auth.revision() },
            false => Precheck::Permitted,
        })
    }
}
