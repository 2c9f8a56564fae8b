//! The fair order among the connections of a node that wait for one resource.
//!
//! Each connection has a virtual time, which its work advances. The work is multiplied by a
//! *factor*: the number of the client's waiting connections, divided by the client's weight. The
//! request that would end first in virtual time goes next.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use super::CLIENTS_MAX;
use super::weights::Weight;
use crate::accounts::ClientId;

/// An amount of work, as a client of weight 1 gets it. It is a float, so that it cannot overflow.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct VirtualTime(f64);

impl VirtualTime {
    pub const MAX: VirtualTime = VirtualTime(f64::MAX);

    #[inline]
    pub fn plus(self, work: f64) -> VirtualTime {
        VirtualTime(self.0 + work)
    }

    pub fn since(self, earlier: VirtualTime) -> f64 {
        self.0 - earlier.0
    }
}

impl Eq for VirtualTime {}

impl Ord for VirtualTime {
    fn cmp(&self, other: &VirtualTime) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for VirtualTime {
    fn partial_cmp(&self, other: &VirtualTime) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[derive(Clone, Copy, Debug)]
struct WaitingClient {
    connection_count: u32,
    weight: Weight,
}

#[derive(Debug, Default)]
pub(super) struct FairOrder {
    clients: BTreeMap<ClientId, WaitingClient>,
    weight_sum: f64,
    /// The time of a connection that has been waiting all along.
    virtual_time: VirtualTime,
    /// The time at which each client has paid for its new connections, and for the estimates that
    /// were too low.
    debts: BTreeMap<ClientId, VirtualTime>,
}

impl FairOrder {
    pub fn virtual_time(&self) -> VirtualTime {
        self.virtual_time
    }

    /// The time at which a new connection of this client begins.
    pub fn start_time(&self, id: &ClientId) -> VirtualTime {
        self.debts.get(id).map_or(self.virtual_time, |time| self.virtual_time.max(*time))
    }

    /// Delays the start of the client's new connections. Does nothing if no connection waits.
    pub fn add_debt(&mut self, id: ClientId, weight: Weight, work: u64) {
        if self.is_empty() {
            return;
        }
        if self.debts.len() >= CLIENTS_MAX {
            self.debts.retain(|_, time| *time > self.virtual_time);
        }

        if self.debts.len() < CLIENTS_MAX || self.debts.contains_key(&id) {
            self.debts.insert(id, self.start_time(&id).plus(work as f64 / weight.get()));
        }
    }

    pub fn is_empty(&self) -> bool {
        self.clients.is_empty()
    }

    /// Returns the factor of the new waiter.
    pub fn add(&mut self, id: ClientId, weight: Weight) -> f32 {
        let client = self.clients.entry(id).or_insert_with(|| {
            self.weight_sum += weight.get();
            WaitingClient { connection_count: 0, weight }
        });
        self.weight_sum += weight.get() - client.weight.get();
        *client = WaitingClient { connection_count: client.connection_count + 1, weight };
        (f64::from(client.connection_count) / weight.get()) as f32
    }

    pub fn weight_of_waiter(&self, id: &ClientId) -> Weight {
        self.clients[id].weight
    }

    pub fn remove(&mut self, id: ClientId) {
        let client = self.clients.get_mut(&id).expect("the client has a waiter");
        client.connection_count -= 1;

        if client.connection_count == 0 {
            self.weight_sum -= client.weight.get();
            self.clients.remove(&id);
        }
        if self.clients.is_empty() {
            self.weight_sum = 0.0; // Discard the rounding errors.
        }
    }

    /// Advances the time for a request that begins at `start_time`. The time must not pass `limit`,
    /// the end of the first waiting request, or new requests would wait behind all others.
    pub fn advance(&mut self, start_time: VirtualTime, work: u64, limit: VirtualTime) {
        let time = self.virtual_time.plus(work as f64 / self.weight_sum).max(start_time);
        self.virtual_time = self.virtual_time.max(time.min(limit));
    }
}
