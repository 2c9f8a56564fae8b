//! Gives the doors access to an edge's connections.

use quorate_api::door::{Cx, EdgeAccess, INTERNAL_SLOT, Link, SessionKey};
use quorate_base::ConnId;

use super::Connections;

impl Connections {
    /// Calls `f` with a session context that has no connection. The outcomes of the writes that `f`
    /// issues go to the door whose id is `door`. They are discarded if no door has that id.
    pub(in crate::edge) fn with_door_context(&mut self, door: u32, f: impl FnOnce(&mut Cx<'_>)) {
        let internal_conn = ConnId { slot: INTERNAL_SLOT, generation: door };
        let mut link = Link::default();
        f(&mut Cx::new(self.now, internal_conn, true, &mut link, &mut self.pending));
    }
}

impl EdgeAccess for Connections {
    fn with_connection(&mut self, conn: ConnId, f: &mut dyn FnMut(SessionKey, &mut Cx<'_>)) {
        self.with_session(conn, f);
    }

    fn with_door_context(&mut self, door_id: u32, f: &mut dyn FnMut(&mut Cx<'_>)) {
        Connections::with_door_context(self, door_id, f);
    }

    fn has_budget(&mut self, bytes: usize) -> bool {
        self.charge_work(bytes)
    }
}
