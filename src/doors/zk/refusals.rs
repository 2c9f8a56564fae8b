//! Writes denied requests to the audit log.

use quorate_base::{ANYBODY, Nanos};
use quorate_observe::Act;
use quorate_realms::tree::acl::{Ids, Scheme, noted};
use quorate_realms::tree::ops::{code, op};

use super::Zk;
use super::session::Session;

impl Zk {
    /// Logs a denial. `kind` is the operation or login method, and `of` is its target.
    pub(super) fn refuse(&mut self, session: &Session, now: Nanos, kind: &'static str, of: &[u8], why: &str) {
        let from = session.stats().from;
        let subject =
            session.ids().iter().find(|(scheme, _)| *scheme == Scheme::X509).map_or(&b""[..], |(_, id)| id);
        self.audit.refuse(now, (kind, subject), from, || tell(session, kind, of, |act| act.refused(why)));
    }

    /// Logs the denial in a reply, if any. Returns the reply without the realm's audit note.
    pub(super) fn heed<'a>(
        &mut self,
        session: &Session,
        now: Nanos,
        asked: i32,
        reply: &'a [u8],
    ) -> &'a [u8] {
        let err = reply.get(8..12).map_or(0, |err| i32::from_be_bytes(err.try_into().expect("four bytes")));
        match (err, asked) {
            (code::NO_AUTH, _) | (code::OK, op::MULTI | op::MULTI_READ) => {}
            (code::RECONFIG_DISABLED, _) => {
                self.refuse(
                    session,
                    now,
                    op::name(asked),
                    b"",
                    "zk-reconfig is off; change members with `quorate member`",
                );
                return reply;
            }
            _ => return reply,
        }
        let (reply, path) = noted(reply);
        if let Some(path) = path {
            self.refuse(session, now, op::name(asked), path, "denied by the ACL");
        }
        reply
    }
}

/// Calls `f` with the audit record of an action. The record has user names, but no passwords or hashes.
pub(super) fn tell<R>(session: &Session, kind: &str, of: &[u8], f: impl FnOnce(&Act<'_>) -> R) -> R {
    let of = String::from_utf8_lossy(of);
    let what = format!("{kind} {of}");
    let who = who(session.ids());
    f(&Act { door: "zk", who: &who, from: session.stats().from, what: what.trim_end() })
}

fn who(ids: Ids<'_>) -> String {
    let mut names = Vec::new();
    for (scheme, id) in ids.iter() {
        let user = id.split(|&b| b == b':').next().unwrap_or_default();
        match scheme {
            Scheme::Ip => {}
            Scheme::X509 => names.push(String::from_utf8_lossy(id).into_owned()),
            Scheme::Super => names.push("super".into()),
            Scheme::Digest | Scheme::Sasl => names.push(format!("user:{}", String::from_utf8_lossy(user))),
        }
    }
    if names.is_empty() { ANYBODY.into() } else { names.join(" ") }
}
