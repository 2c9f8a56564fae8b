//! Runs the permission checks of a command without executing it. See `crate::precheck`.

use quorate_state::Command;
use rkyv::rancor::Failure;

use super::ops::{self, AuthOp, MaintenanceOp, Write};
use super::permissions::{LeaseChecks, UserPermissions};
use super::{Kv, VISITS_PER_TURN};
use crate::precheck::PrecheckResult;
use crate::{QueryBudget, Status, reply};

/// The cost of verifying a token, expressed as a number of visited records.
const LOOKUP_COST: usize = 16;

impl Kv {
    /// Checks the permissions of a command. A `WRITE` without a payload only needs a valid user. The payload of a `RENEW` is one
    /// lease id.
    pub(crate) fn precheck<'a>(
        &self,
        command: &Command<'_>,
        query_budget: &mut QueryBudget,
        buffer: &'a mut Vec<u8>,
    ) -> Result<PrecheckResult<'a>, Status> {
        let (user, payload) = (command.envelope.principal, command.payload);
        let mut budget = VISITS_PER_TURN;
        // If `budget` runs out, the precheck passes, and the apply stage checks the remaining leases. Only users with write
        // permissions can exhaust the budget.
        let result = match command.envelope.kind {
            ops::AUTH => {
                let auth_op = AuthOp::decode(payload).ok_or(Status::Malformed)?;
                query_budget.spend(LOOKUP_COST, 0);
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
                let request = rkyv::from_bytes::<MaintenanceOp, Failure>(payload).map_err(|_| Status::Malformed)?;
                self.authorize_maintenance(user, &request)
            }
            ops::RENEW => {
                let lease = payload.try_into().map(u64::from_le_bytes).map_err(|_| Status::Malformed)?;
                self.authorize_renew(user, lease, &mut LeaseChecks::default(), &mut budget).map(drop)
            }
            _ if payload.is_empty() => self.auth.permissions(user).map(drop),
            _ => {
                let mut write_ops = Write::open(payload).ok_or(Status::Malformed)?.ops.iter();
                write_ops
                    .try_for_each(|op| self.authorize(user, op, &mut LeaseChecks::default(), &mut budget).map(drop))
            }
        };
        query_budget.spend(VISITS_PER_TURN - budget, 0);
        result.map(|()| match self.auth.permissions(user).is_ok_and(UserPermissions::can_write_some_key) {
            true => PrecheckResult::Writer { auth_revision: self.auth.revision() },
            false => PrecheckResult::Permitted,
        })
    }
}
