//! Datagrams between machines. Each may be lost, duplicated or reordered.

use quorate_base::NodeId;
use quorate_base::ports::{Datagrams, Listener};

use crate::net::{NetTask, OwnedNetEvent, VirtualNet, address, node_at};

pub struct Datagram {
    from: NodeId,
    to: NodeId,
    listener: Listener,
    bytes: Vec<u8>,
}

impl VirtualNet {
    /// Sends each datagram to `listener` on its destination machine.
    pub(super) fn send_datagrams(
        &mut self,
        from: NodeId,
        listener: Listener,
        datagrams: &Datagrams,
    ) {
        for (to, bytes) in datagrams.iter() {
            let Some(to) = node_at(to.remote) else { continue };
            let is_lost = self.rng.chance(self.options.loss_chance);
            let is_duplicated = self.rng.chance(self.options.loss_chance);
            for _ in usize::from(is_lost)..1 + usize::from(is_duplicated) {
                self.last_id += 1;
                let due_at = self.now.plus(self.random_delay());
                self.datagrams
                    .insert(self.last_id, Datagram { from, to, listener, bytes: bytes.to_vec() });
                self.outbox.push((due_at, NetTask::Datagram(self.last_id)));
            }
        }
    }

    pub(super) fn deliver_datagram(&mut self, id: u64) -> Option<(NodeId, OwnedNetEvent)> {
        let Datagram { from, to, listener, bytes } = self.datagrams.remove(&id)?;
        if self.is_cut(from, to) || !self.hosts.get(&to).is_some_and(|host| host.is_up) {
            return None;
        }
        let mut datagrams = Datagrams::default();
        datagrams.push(address(from), |out| out.extend_from_slice(&bytes));
        Some((to, OwnedNetEvent::Datagrams { listener, datagrams }))
    }
}
