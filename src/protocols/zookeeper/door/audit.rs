//! Writes denied requests to the audit log.

use quorate_base::{ANYBODY, Nanos};
use quorate_observe::AuditEvent;

use super::session::Session;
use super::{Zk, auth, wire};
use crate::realm::acl::{AuthIds, Scheme, split_denied_path};
use crate::realm::ops::{code, op};

impl Zk {
    /// Logs a denial. `kind` is the operation or login method. `target` is what the client asked
    /// for, such as a path or a user name.
    pub(super) fn log_denial(
        &mut self,
        session: &Session,
        now: Nanos,
        kind: &'static str,
        target: &[u8],
        reason: &str,
    ) {
        let remote_addr = session.stats.remote_addr;
        let subject = session
            .ids()
            .iter()
            .find(|(scheme, _)| *scheme == Scheme::X509)
            .map_or(&b""[..], |(_, id)| id);
        self.audit.log_denial(now, (kind, subject), remote_addr, || {
            with_audit_event(session, kind, target, |event| event.denial_line(reason))
        });
    }

    /// Logs the denial that a reply reports, if any. The realm appends the denied path to such a
    /// reply, and this function returns the reply without that path.
    pub(super) fn audit_reply<'a>(
        &mut self,
        session: &Session,
        now: Nanos,
        opcode: i32,
        reply: &'a [u8],
    ) -> &'a [u8] {
        match (wire::error_code(reply), opcode) {
            (code::NO_AUTH, _) | (code::OK, op::MULTI | op::MULTI_READ) => {}
            (code::RECONFIG_DISABLED, _) => {
                let reason = "zk-reconfig is off; change members with `quorate member`";
                self.log_denial(session, now, op::name(opcode), b"", reason);
                return reply;
            }
            _ => return reply,
        }
        let (reply, path) = split_denied_path(reply);
        if let Some(path) = path {
            self.log_denial(session, now, op::name(opcode), path, "denied by the ACL");
        }
        reply
    }
}

/// Logs a privileged action that has succeeded.
pub(super) fn log_success(session: &Session, kind: &str, target: &[u8], text: &str) {
    with_audit_event(session, kind, target, |event| event.log("done", text));
}

/// Calls `visit` with the audit record of an action. The record contains user names, but no
/// passwords or hashes.
fn with_audit_event<R>(
    session: &Session,
    kind: &str,
    target: &[u8],
    visit: impl FnOnce(&AuditEvent<'_>) -> R,
) -> R {
    let target = String::from_utf8_lossy(target);
    let action = format!("{kind} {target}");
    let principal = principal_names(session.ids());
    visit(&AuditEvent {
        door: "zk",
        user: &principal,
        from: session.stats.remote_addr,
        action: action.trim_end(),
    })
}

fn principal_names(ids: AuthIds<'_>) -> String {
    let mut names = Vec::new();
    for (scheme, id) in ids.iter() {
        match scheme {
            Scheme::Ip => {}
            Scheme::X509 => names.push(String::from_utf8_lossy(id).into_owned()),
            Scheme::Super => names.push("super".into()),
            Scheme::Digest | Scheme::Sasl => {
                names.push(format!("user:{}", String::from_utf8_lossy(auth::user_name(id))))
            }
        }
    }
    if names.is_empty() { ANYBODY.into() } else { names.join(" ") }
}
