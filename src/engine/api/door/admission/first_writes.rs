//! Remembers the clients whose new connections send expensive writes.
//!
//! A connection learns what its writes cost only after they have completed. A client that connects
//! anew for each expensive write would fill the queues with writes that look cheap.

use std::collections::BTreeMap;

use quorate_base::Nanos;

use super::CLIENTS_MAX;
use crate::accounts::ClientId;

/// How long a record lasts after the client's last expensive first write.
const RECORD_TIME: Nanos = Nanos(2_000_000_000);

#[derive(Clone, Copy, Debug)]
struct Record {
    work: u32,
    expires_at: Nanos,
}

#[derive(Debug, Default)]
pub(super) struct FirstWrites(BTreeMap<ClientId, Record>);

impl FirstWrites {
    /// The least work to assume for a write of a new connection of this client.
    pub fn work_min(&self, now: Nanos, client: &ClientId) -> u32 {
        self.0.get(client).filter(|record| now < record.expires_at).map_or(0, |record| record.work)
    }

    /// Lowers the record after a write for which it was too high.
    pub fn on_cheap_write(&mut self, client: &ClientId) {
        self.0.entry(*client).and_modify(|record| record.work /= 2);
    }

    /// Records a write that has taken much more work than its new connection expected.
    pub fn record(&mut self, now: Nanos, client: ClientId, work: u32) {
        if self.0.len() >= CLIENTS_MAX {
            self.0.retain(|_, record| now < record.expires_at);
        }

        if self.0.len() < CLIENTS_MAX || self.0.contains_key(&client) {
            // The estimate rises at once, and falls slowly.
            let work = work.max(self.work_min(now, &client) / 4 * 3);
            self.0.insert(client, Record { work, expires_at: now.plus(RECORD_TIME) });
        }
    }
}
