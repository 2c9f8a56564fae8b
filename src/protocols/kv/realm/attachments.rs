//! The `LEASE_KEYS` table, which lists the keys of each lease.
//!
//! A record's key is the lease (u64 BE) and the attached key, and its value is empty. The table
//! stays in memory, where its inner nodes and the checkpoint index hold further copies of a long
//! table key. From `METER_LEVEL` on, a key above `PREFIX_BYTES` therefore has a *split* record:
//!
//! ```text
//! lease | the key's first PREFIX_BYTES | the key's SHA-256  ->  the rest of the key
//! ```
//!
//! The records of a lease are in the order of their keys, except among keys that share this prefix.
//! A live move needs the exact order, so no record is split while one is in progress.

use quorate_api::{Meter, Rate};
use ring::digest;

use super::store::{LEASE_KEYS, Store, table_key};

/// This is part of the replicated state's format.
const PREFIX_BYTES: usize = 512;

/// A record of the table.
pub struct Attachment {
    pub lease: u64,
    pub key: Vec<u8>,
    /// The smallest table key after this record.
    next_position: Vec<u8>,
}

impl Attachment {
    /// A lower bound of the keys in the lease's later records.
    pub fn lower_bound(&self) -> &[u8] {
        prefix_of(&self.key)
    }

    /// The table key at which to look for the next record.
    pub fn into_next_position(self) -> Vec<u8> {
        self.next_position
    }

    /// Like `into_next_position`, but skips records of this lease whose keys are below `end`.
    pub fn skip_to(self, end: &[u8]) -> Vec<u8> {
        plain_position(self.lease, prefix_of(end)).max(self.next_position)
    }
}

fn prefix_of(key: &[u8]) -> &[u8] {
    &key[..key.len().min(PREFIX_BYTES)]
}

/// The table key at which the records of a lease begin.
pub fn first_position(lease: u64) -> Vec<u8> {
    plain_position(lease, &[])
}

fn plain_position(lease: u64, key: &[u8]) -> Vec<u8> {
    [&lease.to_be_bytes()[..], key].concat()
}

fn split_position(lease: u64, key: &[u8], meter: &Meter) -> Vec<u8> {
    meter.charge_each(Rate::PARSE, key.len());
    let hash = digest::digest(&digest::SHA256, key);
    [&lease.to_be_bytes()[..], prefix_of(key), hash.as_ref()].concat()
}

impl Store {
    /// Unless `may_split` is set, the record has the layout of the levels below `METER_LEVEL`.
    pub fn attach(&mut self, key: &[u8], lease: u64, may_split: bool, meter: &Meter) {
        let (position, rest) = match may_split && key.len() > PREFIX_BYTES {
            true => (split_position(lease, key, meter), &key[PREFIX_BYTES..]),
            false => (plain_position(lease, key), &[][..]),
        };
        self.tables[LEASE_KEYS].put(table_key(&position), rest, meter);
    }

    pub fn detach(&mut self, key: &[u8], lease: u64, meter: &Meter) {
        if lease != 0 {
            let position = self.position_of(key, lease, meter);
            self.tables[LEASE_KEYS].remove(&position, meter);
        }
    }

    pub fn is_attached(&self, key: &[u8], lease: u64, meter: &Meter) -> bool {
        self.tables[LEASE_KEYS].contains(&self.position_of(key, lease, meter), meter)
    }

    pub fn attached_count(&self, lease: u64, meter: &Meter) -> u64 {
        self.tables[LEASE_KEYS].count_prefix(&lease.to_be_bytes(), meter)
    }

    /// The table key of this attachment. A record from before `METER_LEVEL` keeps its layout.
    fn position_of(&self, key: &[u8], lease: u64, meter: &Meter) -> Vec<u8> {
        let position = plain_position(lease, key);
        let is_plain = key.len() <= PREFIX_BYTES
            || self.tables[LEASE_KEYS].get(&position, meter).is_some_and(<[u8]>::is_empty);
        if is_plain { position } else { split_position(lease, key, meter) }
    }

    /// The first record at or after a table key.
    pub fn attachment_from(&self, position: &[u8], meter: &Meter) -> Option<Attachment> {
        let (stored_key, rest) = self.tables[LEASE_KEYS].first_from(position, meter)?;
        let mut next_position = stored_key.to_vec();

        let (lease, key) = next_position.split_first_chunk()?;
        let lease = u64::from_be_bytes(*lease);
        let key = if rest.is_empty() { key.to_vec() } else { [prefix_of(key), rest].concat() };

        next_position.push(0);
        Some(Attachment { lease, key, next_position })
    }

    /// The leases and keys of the records from a table key on. The iterator charges the meter, but
    /// its caller must decide when to stop.
    pub fn attachments(
        &self,
        mut position: Vec<u8>,
        meter: &Meter,
    ) -> impl Iterator<Item = (u64, Vec<u8>)> {
        std::iter::from_fn(move || {
            let Attachment { lease, key, next_position } =
                self.attachment_from(&position, meter)?;
            position = next_position;
            Some((lease, key))
        })
    }

    /// Like `attachments`, for the keys of one lease. `from` is empty, or one of these keys.
    pub fn lease_keys<'a>(
        &'a self,
        lease: u64,
        from: &[u8],
        meter: &'a Meter,
    ) -> impl Iterator<Item = Vec<u8>> + use<'a> {
        let attachments = self.attachments(self.position_of(from, lease, meter), meter);
        attachments.map_while(move |(other_lease, key)| (other_lease == lease).then_some(key))
    }
}
