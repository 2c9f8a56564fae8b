//! Runs the permission checks of a command without executing it. See `crate::precheck`.

use quorate_tables::Command;
use rkyv::rancor::Failure;

use super::ops::{self, AuthOp, MaintenanceOp, Write};
use super::permissions::{LeaseChecks, UserPermissions};
use super::{Kv, VISITS_PER_TURN};
use crate::precheck::PrecheckResult;
use crate::{QueryBudget, Status, reply};

/// The cost of verifying a token, in record visits.
const AUTH_LOOKUP_VISITS: usize = 16;

impl Kv {
    /// Checks the permissions of a command. A `WRITE` without a payload needs only a valid user.
    /// For a `RENEW`, the payload to check is a single lease id.
    pub(crate) fn precheck<'a>(
        &self,
        command: &Command<'_>,
        query_budget: &mut QueryBudget,
        buffer: &'a mut Vec<u8>,
    ) -> Result<PrecheckResult<'a>, Status> {
        let user = command.envelope.principal;
        let payload = command.payload;
        let mut remaining_visits = VISITS_PER_TURN;
        // If `remaining_visits` runs out, the precheck passes, and the remaining leases are checked
        // when the command is applied. Only users with write permissions can use up that many
        // visits.
        let result = match command.envelope.kind {
            ops::AUTH => {
                let auth_op = AuthOp::decode(payload).ok_or(Status::Malformed)?;
                query_budget.spend(AUTH_LOOKUP_VISITS, 0);
                if auth_op.is_public() {
                    let start = reply::begin(buffer);
                    self.auth.lookup(auth_op, self.applied_at, buffer)?;
                    reply::finish(buffer, start, Status::Ok, 0, self.store.revision);
                    return Ok(PrecheckResult::Reply(buffer));
                }
                query_budget.spend(self.auth.users().size_hint().0 / 16, 0);
                self.authorize_auth_op(user, &auth_op)
            }
            _ if !self.auth.is_enabled() => Ok(()),
            ops::MAINTAIN => {
                let request = rkyv::from_bytes::<MaintenanceOp, Failure>(payload)
                    .map_err(|_| Status::Malformed)?;
                self.authorize_maintenance(user, &request)
            }
            ops::RENEW => {
                let lease =
                    payload.try_into().map(u64::from_le_bytes).map_err(|_| Status::Malformed)?;
                self.authorize_renew(
                    user,
                    lease,
                    &mut LeaseChecks::default(),
                    &mut remaining_visits,
                )
                .map(drop)
            }
            _ if payload.is_empty() => self.auth.permissions(user).map(drop),
            _ => {
                let mut write_ops = Write::open(payload).ok_or(Status::Malformed)?.ops.iter();
                write_ops.try_for_each(|op| {
                    self.authorize(user, op, &mut LeaseChecks::default(), &mut remaining_visits)
                        .map(drop)
                })
            }
        };
        query_budget.spend(VISITS_PER_TURN - remaining_visits, 0);
        result.map(|()| {
            match self.auth.permissions(user).is_ok_and(UserPermissions::can_write_some_key) {
                true => PrecheckResult::Writer { auth_revision: self.auth.revision() },
                false => PrecheckResult::Permitted,
            }
        })
    }
}
