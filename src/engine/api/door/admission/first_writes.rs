//! Remembers the clients whose new connections send expensive writes.
//!
//! A connection learns what its writes cost only after they have completed. A client that connects
//! anew for each expensive write would fill the queues with writes that look cheap.

use std::collections::BTreeMap;

use quorate_base::Nanos;

use super::{CLIENTS_MAX, Estimate};
use crate::accounts::ClientId;

/// How long a record lasts after the client's last expensive first write.
const RECORD_TIME: Nanos = Nanos(2_000_000_000);

#[derive(Clone, Copy, Debug, Default)]
struct Record {
    work: u32,
    /// A write that was expensive because of its size says nothing about much smaller ones.
    work_per_byte: u32,
    expires_at: Nanos,
}

#[derive(Debug, Default)]
pub(super) struct FirstWrites(BTreeMap<ClientId, Record>);

impl FirstWrites {
    fn get(&self, now: Nanos, client: &ClientId) -> Record {
        self.0.get(client).copied().filter(|record| now < record.expires_at).unwrap_or_default()
    }

    /// The least work to assume for a write of a new connection of this client.
    pub fn work_min(&self, now: Nanos, client: &ClientId, size_bytes: usize) -> u32 {
        let record = self.get(now, client);
        record.work.min(record.work_per_byte.saturating_mul(size_bytes as u32))
    }

    /// Lowers the record after a write for which it was too high.
    pub fn on_cheap_write(&mut self, client: &ClientId) {
        self.0.entry(*client).and_modify(|record| record.work /= 2);
    }

    /// Records a write that has taken much more work than its new connection expected.
    pub fn record(&mut self, now: Nanos, client: ClientId, cost: Estimate) {
        if self.0.len() >= CLIENTS_MAX {
            self.0.retain(|_, record| now < record.expires_at);
        }

        if self.0.len() < CLIENTS_MAX || self.0.contains_key(&client) {
            // The estimates rise at once, and fall slowly.
            let old = self.get(now, &client);
            let work_per_byte = cost.work.div_ceil(cost.size_bytes.max(1));
            let record = Record {
                work: cost.work.max(old.work / 4 * 3),
                work_per_byte: work_per_byte.max(old.work_per_byte / 4 * 3),
                expires_at: now.plus(RECORD_TIME),
            };
            self.0.insert(client, record);
        }
    }
}
