//! Answers `Cx::precheck`: runs the permission checks of a command without executing it.

use quorate_api::core::{self, RequestState};
use quorate_api::{Meter, Progress};
use quorate_frames::reply::{self, Status};
use quorate_tables::{Command, RealmId};
use rkyv::rancor::Failure;

use super::auth::ranges::UserPermissions;
use super::ops::{self, ArchivedWrite, AuthOp, MaintenanceOp, Write};
use super::permissions::LeaseChecks;
use super::{Kv, to_status};

/// The result of a precheck.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PrecheckResult<'a> {
    /// The command must not be logged. The field holds its reply.
    Reply(&'a [u8]),
    /// The command may be logged.
    Permitted,
    /// The command may be logged, and its user may write at least one key as long as users and
    /// roles stay at `auth_revision`.
    Writer { auth_revision: u64 },
}

impl PrecheckResult<'_> {
    fn write(self, out: &mut Vec<u8>) {
        match self {
            PrecheckResult::Reply(reply) => out.extend([0].iter().chain(reply)),
            PrecheckResult::Permitted => out.push(1),
            PrecheckResult::Writer { auth_revision } => {
                out.extend([2].iter().chain(&auth_revision.to_le_bytes()))
            }
        }
    }

    pub fn decode(response: &[u8]) -> Option<PrecheckResult<'_>> {
        match response.split_first()? {
            (0, reply) => Some(PrecheckResult::Reply(reply)),
            (1, _) => Some(PrecheckResult::Permitted),
            (_, revision_bytes) => Some(PrecheckResult::Writer {
                auth_revision: u64::from_le_bytes(revision_bytes.try_into().ok()?),
            }),
        }
    }
}

impl Kv {
    /// Checks a command of this realm, or one that opens or closes an exactly-once session.
    pub(super) fn write_precheck_result(
        &self,
        command: &Command<'_>,
        request: RequestState<'_>,
        meter: &Meter,
        out: &mut Vec<u8>,
    ) {
        let mut buffer = Vec::new();
        let result = if command.envelope.realm != RealmId::CORE && command.envelope.session == 0 {
            self.check_permissions(command, meter, &mut buffer)
        } else {
            self.check_session(command, request)
        };

        match result {
            Ok(result) => result.write(out),
            Err(status) => {
                buffer.clear();
                reply::write_status(&mut buffer, status, 0);
                PrecheckResult::Reply(&buffer).write(out);
            }
        }
    }

    /// Exactly-once sessions have no user. While authentication is enabled, clients can therefore
    /// only close them, and fetch the results of earlier requests.
    fn check_session<'a>(
        &self,
        command: &Command<'_>,
        request: RequestState<'a>,
    ) -> Result<PrecheckResult<'a>, Status> {
        let envelope = &command.envelope;
        let is_close = envelope.realm == RealmId::CORE && envelope.kind == core::CLOSE_SESSION;
        match request {
            _ if !self.auth.is_enabled() => Ok(PrecheckResult::Permitted),
            _ if envelope.session == 0 => Err(Status::UserEmpty),
            RequestState::Rejected(core::reply::Status::SessionExpired) => {
                Err(Status::SessionExpired)
            }
            _ if is_close => Ok(PrecheckResult::Permitted),
            RequestState::Cached(result) => Ok(PrecheckResult::Reply(result)),
            RequestState::Rejected(status) => Err(to_status(status)),
            RequestState::New => Err(Status::UserEmpty),
        }
    }

    /// Checks the permissions of a command. A `WRITE` without a payload needs only a valid user.
    /// For a `RENEW`, the payload to check is a single lease id.
    pub(super) fn check_permissions<'a>(
        &self,
        command: &Command<'_>,
        meter: &Meter,
        buffer: &'a mut Vec<u8>,
    ) -> Result<PrecheckResult<'a>, Status> {
        let user = command.envelope.principal;
        let payload = command.payload;
        // If the check of a lease needs another turn, the precheck passes, and the command repeats
        // the check. Only users with write permissions can cause that much work.
        let result = match command.envelope.kind {
            ops::AUTH => {
                let auth_op = AuthOp::decode(payload).ok_or(Status::Malformed)?;

                if auth_op.is_public() {
                    let start = reply::begin(buffer);
                    self.auth.query(auth_op, self.applied_at, buffer, meter)?;
                    reply::finish(buffer, start, Status::Ok, 0, self.store.revision);
                    return Ok(PrecheckResult::Reply(buffer));
                }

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
                self.authorize_renew(user, lease, &mut LeaseChecks::default(), meter).map(drop)
            }
            _ if payload.is_empty() => self.auth.permissions(user).map(drop),
            _ => self.precheck_ops(user, Write::open(payload).ok_or(Status::Malformed)?, meter),
        };
        result.map(|()| {
            match self.auth.permissions(user).is_ok_and(UserPermissions::can_write_some_key) {
                true => PrecheckResult::Writer { auth_revision: self.auth.revision() },
                false => PrecheckResult::Permitted,
            }
        })
    }

    fn precheck_ops(&self, user: u32, write: &ArchivedWrite, meter: &Meter) -> Result<(), Status> {
        for op in write.ops.iter() {
            let progress = self.authorize(user, op, &mut LeaseChecks::default(), meter)?;
            if progress == Progress::Pending || meter.check().is_err() {
                break;
            }
        }
        Ok(())
    }
}
