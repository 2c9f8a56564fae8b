//! A fake network that records what the edge sends and closes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_base::ConnId;
use quorate_base::ports::{Datagrams, Listener, Net};

#[derive(Default)]
pub struct FakeNet {
    pub pending_sends: BTreeMap<ConnId, Vec<u8>>,
    pub closed: Vec<ConnId>,
    pub authenticated: Vec<ConnId>,
    /// The connections whose sends do not complete.
    pub stalled: Vec<ConnId>,
    /// Sent datagrams, as (listener, destination, bytes).
    pub datagrams: Vec<(Listener, SocketAddr, Vec<u8>)>,
}

impl Net for FakeNet {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(self.pending_sends.insert(conn, buffer).is_none(), "two sends at once");
    }
    fn pause(&mut self, _conn: ConnId, _paused: bool) {}
    fn close(&mut self, conn: ConnId) {
        self.closed.push(conn);
    }
    fn mark_authenticated(&mut self, conn: ConnId) {
        self.authenticated.push(conn);
    }
    fn dial(&mut self, _token: u64, _to: SocketAddr) {
        panic!("an edge never dials");
    }

    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        self.datagrams
            .extend(datagrams.iter().map(|(to, bytes)| (listener, to.remote, bytes.to_vec())));
    }
}
