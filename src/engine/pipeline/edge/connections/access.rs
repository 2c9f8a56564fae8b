//! Gives the doors access to an edge's connections.

use quorate_base::ConnId;
use quorate_doors::{Cx, DowncastSession, INTERNAL_SLOT, Link, SessionAccess};

use crate::edge::connections::Connections;

impl Connections {
    /// Calls `f` with a session context that has no connection. The outcomes of the writes that `f`
    /// issues go to the door whose id is `door`. They are discarded if no door has that id.
    pub(super) fn with_door_context(&mut self, door: u32, f: impl FnOnce(&mut Cx<'_>)) {
        let internal_conn = ConnId { slot: INTERNAL_SLOT, generation: door };
        let mut link = Link::default();
        f(&mut Cx::new(self.now, internal_conn, true, &mut link, &mut self.pending));
    }
}

impl<S: DowncastSession> SessionAccess<S> for Connections {
    fn with_session(&mut self, conn: ConnId, f: impl FnOnce(&mut S, &mut Cx<'_>)) -> bool {
        let was_called = self.with_session(conn, |session, cx| {
            S::downcast(session).map(|session| f(session, cx)).is_some()
        });
        was_called.unwrap_or(false)
    }

    fn with_door_context(&mut self, f: impl FnOnce(&mut Cx<'_>)) {
        self.with_door_context(S::DOOR_ID, f);
    }

    fn has_budget(&mut self, bytes: usize) -> bool {
        self.charge_work(bytes)
    }
}
