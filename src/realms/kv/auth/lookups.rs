//! The operations that need no user. They change nothing, so they can also run as queries.

use quorate_base::Nanos;

use super::{Act, Auth};
use crate::Status;

impl Auth {
    /// Appends the body of the reply.
    pub fn look_up(&self, act: Act, now: Nanos, out: &mut Vec<u8>) -> Result<(), Status> {
        match act {
            Act::Status => {
                out.push(u8::from(self.settings.enabled));
                out.extend_from_slice(&self.settings.revision.to_le_bytes());
            }
            Act::Hash { name } => {
                if !self.is_on() {
                    return Err(Status::AuthOff);
                }
                out.extend_from_slice(&self.users.get(&name).ok_or(Status::AuthFailed)?.hash);
            }
            Act::Login { name, hash } => {
                let user = self.users.get(&name).filter(|user| user.hash == hash && self.settings.enabled);
                let id = user.ok_or(Status::AuthFailed)?.id;
                out.extend_from_slice(&self.token(id, now));
            }
            Act::Who { name, hash } => {
                let user = match (self.users.get(&name), hash) {
                    _ if !self.is_on() => 0,
                    (Some(user), Some(hash)) if user.hash != hash => return Err(Status::AuthFailed),
                    (Some(user), _) => user.id,
                    (None, _) => return Err(Status::Denied),
                };
                out.extend_from_slice(&user.to_le_bytes());
                out.extend_from_slice(&self.settings.revision.to_le_bytes());
            }
            Act::Resolve { token } => {
                if self.is_on() {
                    let (user, age) = self.resolve(&token, now).ok_or(Status::BadToken)?;
                    out.extend_from_slice(&user.to_le_bytes());
                    out.extend_from_slice(&age.0.to_le_bytes());
                } else {
                    out.extend_from_slice(&[0; 4]);
                }
            }
            _ => return Err(Status::Malformed),
        }
        Ok(())
    }
}
