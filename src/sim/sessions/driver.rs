//! Connects a client to the nodes over the ideal log, and decides when it switches servers.

use std::collections::BTreeMap;

use quorate_base::{Nanos, Rng};

use super::client::Client;
use super::node::Node;
use super::{SessionStats, TIMEOUT_MS, Verdict};

pub struct ClientDriver {
    pub client: Client,
    pub connection: Option<(usize, u32)>,
    /// The client sends nothing before this time, not even pings.
    silent_until: Nanos,
    pings_only: bool,
}

impl ClientDriver {
    pub fn new(index: usize, rng: Rng) -> ClientDriver {
        let client = Client::new(index, TIMEOUT_MS, rng);
        ClientDriver { client, connection: None, silent_until: Nanos(0), pings_only: false }
    }

    /// From now on, the client only sends pings.
    pub fn stop_requests(&mut self) {
        (self.pings_only, self.silent_until) = (true, Nanos(0));
    }

    pub fn step(
        &mut self,
        now: Nanos,
        nodes: &mut [Node],
        endpoints: &[usize],
        last_contact: &mut BTreeMap<u64, Nanos>,
        stats: &mut SessionStats,
    ) {
        if self.silent_until > now {
            return;
        }
        let Some((index, slot)) = self.connection else {
            if self.client.rng.chance(0.05) {
                let index = *self.client.rng.pick(endpoints);
                self.connect(now, index, &mut nodes[index], last_contact, stats);
            }
            return;
        };
        if !self.client.session.is_open {
            return;
        }
        let node = &mut nodes[index];
        if !self.pings_only && self.client.rng.chance(0.001) {
            return self.disconnect(node, slot);
        }
        if !self.pings_only && self.client.rng.chance(0.0003) {
            // Stay disconnected for 0.7 to 2 timeouts, so that the session may or may not expire.
            self.disconnect(node, slot);
            let silence_ms = self.client.rng.between(TIMEOUT_MS as u64 * 7 / 10, TIMEOUT_MS as u64 * 2);
            self.silent_until = now.plus(Nanos::from_millis(silence_ms));
            return;
        }
        let out = self.client.next_requests(now, if self.pings_only { 0.0 } else { 0.08 }, 0);
        if !out.is_empty() {
            self.send(now, node, slot, &out, last_contact, self.client.session.id);
        }
    }

    fn disconnect(&mut self, node: &mut Node, slot: u32) {
        node.disconnect(slot);
        self.connection = None;
        self.client.on_disconnect();
    }

    /// Sends bytes to a node. They count as a heartbeat of `session`, unless that is 0.
    fn send(
        &mut self,
        now: Nanos,
        node: &mut Node,
        slot: u32,
        out: &[u8],
        last_contact: &mut BTreeMap<u64, Nanos>,
        session: u64,
    ) {
        if !node.receive(slot, out, now) {
            return self.disconnect(node, slot); // The connection breaks and the bytes are lost.
        }
        if node.is_serving() && session != 0 && !self.client.is_closing() {
            last_contact.insert(session, now);
        }
    }

    fn connect(
        &mut self,
        now: Nanos,
        index: usize,
        node: &mut Node,
        last_contact: &mut BTreeMap<u64, Nanos>,
        stats: &mut SessionStats,
    ) {
        let slot = node.connect();
        self.connection = Some((index, slot));
        stats.reconnects += u64::from(self.client.session.id != 0);
        let out = self.client.connect(now);
        // A handshake counts as a heartbeat only when it is in the log.
        self.send(now, node, slot, &out, last_contact, 0);
    }

    pub fn receive(
        &mut self,
        bytes: &[u8],
        closed: bool,
        now: Nanos,
        is_alive: impl Fn(u64) -> bool,
        stats: &mut SessionStats,
    ) -> Verdict {
        self.client.receive(bytes, closed, now, is_alive, stats)?;
        if self.client.is_disconnected() {
            self.connection = None;
        }
        Ok(())
    }
}
