//! Datagrams between machines. Each may be lost, duplicated or reordered.

use std::collections::BTreeMap;

use quorate_base::NodeId;
use quorate_base::ports::{Datagrams, Listener};

use crate::net::{NetNews, NetWork, VirtualNet, address, node_at};

/// The datagrams in flight, by number.
#[derive(Default)]
pub struct Flying(BTreeMap<u64, Datagram>);

struct Datagram {
    from: NodeId,
    to: NodeId,
    at: Listener,
    bytes: Vec<u8>,
}

impl VirtualNet {
    /// Sends each datagram to listener `at` on its destination machine.
    pub(super) fn scatter(&mut self, from: NodeId, at: Listener, all: &Datagrams) {
        for (to, bytes) in all.iter() {
            let Some(to) = node_at(to.remote) else { continue };
            let (lost, repeated) = (self.rng.chance(self.weather.loss), self.rng.chance(self.weather.loss));
            for _ in usize::from(lost)..1 + usize::from(repeated) {
                self.next += 1;
                let due = self.now.plus(self.delay());
                self.flying.0.insert(self.next, Datagram { from, to, at, bytes: bytes.to_vec() });
                self.outbox.push((due, NetWork::Datagram(self.next)));
            }
        }
    }

    pub(super) fn land(&mut self, number: u64) -> Option<(NodeId, NetNews)> {
        let Datagram { from, to, at, bytes } = self.flying.0.remove(&number)?;
        if self.is_cut(from, to) || !self.ports.get(&to).is_some_and(|port| port.up) {
            return None;
        }
        let mut all = Datagrams::default();
        all.push(address(from), |out| out.extend_from_slice(&bytes));
        Some((to, NetNews::Datagrams { at, all }))
    }
}
