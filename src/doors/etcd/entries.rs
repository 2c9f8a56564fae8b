//! The keys that locks and elections create for their callers.
//!
//! A client may disconnect before its key is written, so the door receives the outcome of that write instead of the session. The
//! door continues the call, or deletes the key if the call has ended. It deletes only a key that the call created, and uses the
//! caller's permissions.

use quorate_base::ConnId;
use quorate_door::{Crowd, Cx, Outcome};
use quorate_realms::kv::ops::{Delete, ITSELF, Op, Step, reply_flag};
use quorate_realms::reply::{Reply, Status};

use super::ask::{UNHEARD, propose, write_of};
use super::grpc::Refusal;
use super::recipes::guarded;
use super::session::Session;
use super::{Etcd, write};

/// The token of the door's own writes that create such keys.
pub const ENTERED: u64 = 1 << 36;

/// A pending write of such a key.
#[derive(Debug)]
pub struct Entry {
    conn: ConnId,
    stream: u32,
    user: u32,
    key: Vec<u8>,
}

/// A key that was created by a call that has failed or was cancelled.
#[derive(Debug)]
pub struct Leftover {
    pub key: Vec<u8>,
    /// The create revision: another call may have created the key again.
    pub created: u64,
    pub user: u32,
}

impl Leftover {
    pub fn remove(self, cx: &mut Cx<'_>) {
        cx.user = self.user;
        let delete = Step::Delete(Delete { key: self.key.clone(), ..Delete::default() });
        let _ = propose(cx, UNHEARD, guarded(&self.key, self.created, vec![delete], Vec::new()));
    }

    /// Only the planted bug `CleanUpAsServer` calls this.
    pub fn remove_as_server(self, cx: &mut Cx<'_>) {
        cx.user = ITSELF;
        let _ = propose(cx, UNHEARD, Op::Delete(Delete { key: self.key, ..Delete::default() }));
    }
}

impl Etcd {
    /// Proposes `op`, which creates the key of a call, on behalf of the caller.
    pub(super) fn enter(&mut self, cx: &mut Cx<'_>, stream: u32, key: &[u8], op: Op) -> Result<(), Refusal> {
        let payload = write::encode(op)?;
        cx.write_for_door::<Session>(&write_of(cx.user), ENTERED, |out| out.extend_from_slice(&payload));
        self.entries.push_back(Entry { conn: cx.conn, stream, user: cx.user, key: key.to_vec() });
        Ok(())
    }

    /// Handles the outcome of the oldest pending write of a lock or election key.
    pub(super) fn on_entered(&mut self, outcome: Outcome<'_>, crowd: &mut impl Crowd<Session>) {
        let Some(Entry { conn, stream, user, key }) = self.entries.pop_front() else { return };
        let mut goes_on = false;
        crowd.visit(conn, |session, cx| goes_on = session.on_entered(self, cx, stream, outcome));
        if let Some(created) = created_by(outcome).filter(|_| !goes_on) {
            crowd.speak(|cx| Leftover { key, created, user }.remove(cx));
        }
    }
}

/// The revision at which the write created its key, or `None` if it did not or the outcome is unknown.
fn created_by(outcome: Outcome<'_>) -> Option<u64> {
    let Outcome::Done { mut reply, .. } = outcome else { return None };
    let reply = Reply::take(&mut reply)?;
    (reply.status == Status::Ok && reply.flags & reply_flag::SUCCEEDED != 0).then_some(reply.revision)
}
