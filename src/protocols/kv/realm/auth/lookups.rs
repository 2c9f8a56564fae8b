//! The auth operations that need no authenticated caller. They change nothing, so they can also run
//! as queries.

use quorate_api::Meter;
use quorate_base::Nanos;
use quorate_base::work::RECORD_COST;
use quorate_frames::reply::Status;

use super::{Auth, AuthOp};

/// The work of signing or verifying a token.
const TOKEN_COST: usize = 16 * RECORD_COST;

impl Auth {
    /// Like `lookup`, but appends the name of the user that a lookup has found. A door shows the
    /// name to operators. The reply of a command has no name.
    pub fn query(
        &self,
        op: AuthOp,
        now: Nanos,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), Status> {
        let finds_user = matches!(op, AuthOp::LookupUser { .. } | AuthOp::ResolveToken { .. });
        let start = out.len();
        self.lookup(op, now, out, meter)?;

        let id = out[start..].first_chunk().map(|id| u32::from_le_bytes(*id));
        if let Some(id) = id.filter(|id| finds_user && *id != 0)
            && let Some((name, _)) = self.users_by_id.get(&id)
        {
            out.extend_from_slice(name);
        }
        Ok(())
    }

    /// Executes an operation for which `AuthOp::is_public` holds, and appends the body of its
    /// reply. Any other operation fails with `Malformed`.
    pub fn lookup(
        &self,
        op: AuthOp,
        now: Nanos,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), Status> {
        meter.charge(TOKEN_COST);

        match op {
            AuthOp::Status => {
                out.push(u8::from(self.settings.is_enabled));
                out.extend_from_slice(&self.settings.revision.to_le_bytes());
            }
            AuthOp::GetPasswordHash { .. } if !self.is_enabled() => {
                return Err(Status::AuthNotEnabled);
            }
            AuthOp::GetPasswordHash { name } => {
                out.extend_from_slice(&self.users.get(&name[..]).ok_or(Status::AuthFailed)?.hash)
            }
            AuthOp::Login { name, hash } => {
                let user = self
                    .users
                    .get(&name[..])
                    .filter(|user| user.hash == hash && self.settings.is_enabled);
                let id = user.ok_or(Status::AuthFailed)?.id;
                out.extend_from_slice(&self.issue_token(id, now));
            }
            AuthOp::LookupUser { name, hash } => {
                let user = match (self.users.get(&name[..]), hash) {
                    _ if !self.is_enabled() => 0,
                    (Some(user), Some(hash)) if user.hash != hash => {
                        return Err(Status::AuthFailed);
                    }
                    (Some(user), _) => user.id,
                    (None, _) => return Err(Status::Denied),
                };
                out.extend_from_slice(&user.to_le_bytes());
                out.extend_from_slice(&self.settings.revision.to_le_bytes());
            }
            AuthOp::ResolveToken { .. } if !self.is_enabled() => out.extend_from_slice(&[0; 4]),
            AuthOp::ResolveToken { token } => {
                let (user, age) = self.resolve_token(&token, now).ok_or(Status::BadToken)?;
                out.extend_from_slice(&user.to_le_bytes());
                out.extend_from_slice(&age.0.to_le_bytes());
            }
            _ => return Err(Status::Malformed),
        }
        Ok(())
    }
}
