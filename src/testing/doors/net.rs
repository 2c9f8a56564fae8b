//! The network of all tests in this crate. It records what the edge sends and closes, and keeps
//! each client's output until the test reads it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use quorate_base::ports::{Datagrams, Listener, Net, NetEvent};
use quorate_base::{ConnId, SendBuffer};
use quorate_native::door::wire::{self, Header, ParseResult, RequestKind};

#[derive(Default)]
pub struct FakeNet {
    /// The sends that have not completed.
    pub pending_sends: BTreeMap<ConnId, Vec<u8>>,
    /// The connections whose sends do not complete.
    pub stalled: Vec<ConnId>,
    pub send_count: usize,
    /// The last output that has referred to a page.
    pub last_vectored_send: SendBuffer,
    pub paused: BTreeMap<ConnId, bool>,
    pub closed: Vec<ConnId>,
    pub authenticated: Vec<ConnId>,
    /// Sent datagrams, as (listener, destination, bytes).
    pub datagrams: Vec<(Listener, SocketAddr, Vec<u8>)>,
    /// The output that each client has received, and that the test has not read yet.
    received: BTreeMap<ConnId, Vec<u8>>,
}

impl FakeNet {
    /// The connections that have a pending send and are not stalled.
    pub fn writable_conns(&self) -> Vec<ConnId> {
        self.pending_sends.keys().copied().filter(|conn| !self.stalled.contains(conn)).collect()
    }

    /// Delivers the pending send of `conn` to its client. Returns the event for the edge.
    pub fn complete_send(&mut self, conn: ConnId) -> NetEvent<'static> {
        let mut buffer = self.pending_sends.remove(&conn).expect("a send is pending");
        self.received.entry(conn).or_default().append(&mut buffer);
        NetEvent::Sent { conn, buffer }
    }

    pub fn take_bytes(&mut self, conn: ConnId) -> Vec<u8> {
        self.received.remove(&conn).unwrap_or_default()
    }

    /// Returns the unread output of a native connection.
    pub fn take_frames(&mut self, conn: ConnId) -> Vec<(Header, Vec<u8>)> {
        let bytes = self.take_bytes(conn);
        let mut rest = &bytes[..];
        let mut frames = Vec::new();
        while let Ok(ParseResult::Frame(header, body)) = wire::take_frame(&mut rest, u32::MAX) {
            frames.push((header, body.to_vec()));
        }
        assert!(rest.is_empty(), "the server sent an incomplete frame");
        frames
    }
}

impl Net for FakeNet {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        assert!(!buffer.is_empty(), "an empty send");
        assert!(self.pending_sends.insert(conn, buffer).is_none(), "two sends at once");
        self.send_count += 1;
    }

    fn send_vectored(&mut self, conn: ConnId, buffer: SendBuffer) {
        if buffer.is_contiguous() {
            return self.send(conn, buffer.owned);
        }
        self.send(conn, Vec::from_iter(buffer.slices_after(0)).concat());
        self.last_vectored_send = buffer;
    }

    fn pause(&mut self, conn: ConnId, is_paused: bool) {
        self.paused.insert(conn, is_paused);
    }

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

pub fn native_frame(kind: RequestKind, request_id: u64, body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    wire::put_frame(&mut frame, kind as u8, request_id, body);
    frame
}
