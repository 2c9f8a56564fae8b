//! The state that all callers of a world share.

use std::collections::HashSet;
use std::rc::Rc;

use quorate_base::checksum::hash128;
use quorate_kv::ops::{GuardedPut, Node, Op, PlainPut, Txn, Write};

use super::consul::history::ConsulHistory;
use super::consul::oracle::CatalogOracle;
use super::native_workload::Workload;
use super::oracle::ModelOracle;
use super::recipes::oracle::RecipeOracle;
use crate::stats::Stats;

#[derive(Default)]
pub struct SharedState {
    pub workload: Workload,
    pub oracle: ModelOracle,
    /// The responses that Consul clients have received.
    pub consul: ConsulHistory,
    pub catalog_oracle: CatalogOracle,
    pub recipes: RecipeOracle,
    /// The highest revision that any client has seen.
    pub acked_revision: u64,
    /// The highest zxid that any client has seen.
    pub acked_zxid: u64,
    /// The create revision of the key that has last won the lock of the etcd contenders.
    pub last_lock_token: u64,
    /// Whether the world has no faults.
    pub is_calm: bool,
    /// The hashes of all writes sent so far.
    write_hashes: HashSet<u128>,
    last_id: u64,
    pub stats: Stats,
}

impl SharedState {
    pub fn new(workload: Workload, is_calm: bool) -> SharedState {
        SharedState {
            workload,
            is_calm,
            oracle: ModelOracle::new(),
            last_id: 1_000,
            ..SharedState::default()
        }
    }

    /// Returns a number that is unique in the run.
    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// Registers a write from a client whose writes need not be unique. Returns false if a native
    /// client has sent the same bytes, because native writes must stay unique.
    pub fn try_register_write(&mut self, payload_hash: u128) -> bool {
        if !self.write_hashes.insert(payload_hash)
            && !self.oracle.send_counts.contains_key(&payload_hash)
        {
            return false;
        }
        *self.oracle.send_counts.entry(payload_hash).or_default() += 1;
        true
    }

    /// Encodes a write so that its bytes are unique in the run, because the oracle identifies
    /// writes by their hash. Returns the hash and the bytes. A duplicate gets a fresh prefix, which
    /// the server's decoder ignores. The server would re-encode a lone `GuardedPut` or a `PlainPut`
    /// without that prefix, so an empty transaction is also appended to such a write.
    pub fn encode_unique(&mut self, mut write: Write) -> (u128, Rc<Vec<u8>>) {
        let mut bytes = write.encode();
        if !self.write_hashes.insert(hash128(&bytes)) {
            if Write::open(&bytes).is_some_and(|write| {
                GuardedPut::from_write(write).is_some() || PlainPut::from_write(write).is_some()
            }) {
                write.ops.push(Op::Txn(Txn { nodes: vec![Node::default()] }));
                bytes = write.encode();
            }
            bytes = [&self.next_id().to_le_bytes()[..], &bytes].concat();
            self.write_hashes.insert(hash128(&bytes));
        }
        (hash128(&bytes), Rc::new(bytes))
    }
}
