//! Connects a lane's connections with their doors.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::ports::Listener;
use quorate_base::{ConnId, Identity};
use quorate_doors::{Crowd, Cx, Link, NOBODY, OneOf};

use crate::edge::connections::Connections;

/// A new connection: its listener, its remote address, and the identity that its certificate has proved.
pub struct Accepted {
    pub at: Listener,
    pub from: SocketAddr,
    pub by: Option<Arc<Identity>>,
}

impl Connections {
    /// Calls `f` with the context of a session, but without a connection. Outcomes of its writes go to the door of the number
    /// `door`, if there is one.
    pub(super) fn speak_for(&mut self, door: u32, f: impl FnOnce(&mut Cx<'_>)) {
        let nobody = ConnId { slot: NOBODY, generation: door };
        let mut link = Link::default();
        f(&mut Cx::new(self.now, nobody, true, &mut link, &mut self.pending));
    }
}

impl<S: OneOf> Crowd<S> for Connections {
    fn visit(&mut self, conn: ConnId, f: impl FnOnce(&mut S, &mut Cx<'_>)) -> bool {
        let found = self.with(conn, |session, cx| S::of(session).map(|session| f(session, cx)).is_some());
        found.unwrap_or(false)
    }

    fn speak(&mut self, f: impl FnOnce(&mut Cx<'_>)) {
        self.speak_for(S::DOOR, f);
    }

    fn has_time(&mut self, bytes: usize) -> bool {
        self.step(bytes)
    }
}
