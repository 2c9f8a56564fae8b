//! Computes the reply that a write must get if its precheck (see `tree::precheck`) answers it
//! without logging it.

use quorate_api::ApplyContext;
use quorate_base::{Nanos, Origin};
use quorate_tables::{Command, Envelope};

use super::{Model, Session};

impl Model {
    /// Applies a write to a copy of the state at `zxid`. Returns the reply, or `None` if the write
    /// changes a znode.
    pub fn reply_without_change(&self, kind: u8, payload: &[u8], zxid: u64) -> Option<Vec<u8>> {
        let nodes = self.nodes.iter().filter_map(|(path, versions)| {
            Some((
                path.clone(),
                vec![versions.iter().rfind(|(write_zxid, _)| *write_zxid <= zxid)?.clone()],
            ))
        });
        let mut copy =
            Model { zxid, nodes: nodes.collect(), settings: self.settings, ..Model::default() };
        copy.sessions.insert(
            1,
            Session {
                timeout_ms: 0,
                owner: Origin::default(),
                handshake_at: Nanos(0),
                has_secret: false,
            },
        );
        let envelope = Envelope { kind, session: 1, ..Envelope::default() };
        copy.apply(&ApplyContext::default(), &Command { envelope, payload });
        let is_unchanged = copy.nodes.values().flatten().all(|(write_zxid, _)| *write_zxid <= zxid);
        copy.outcomes.remove(&(zxid + 1)).filter(|_| is_unchanged).map(|outcome| outcome.reply)
    }
}
