//! Generates random native requests. Clients compete for a few hot keys. They also fill and delete
//! whole folders (sets of keys with a common prefix) in single requests.

use quorate_base::Rng;
use quorate_kv::model::generator::OpGenerator;
use quorate_kv::ops::{Delete, Grant, HistoryQuery, Op, Put, Query, Range, Write, flag};

/// Workload parameters shared by all clients of a world.
#[derive(Default)]
pub struct Workload {
    /// The maximum number of puts in one request that fills a folder. 0 disables folders.
    pub bulk_count_max: u64,
    /// The maximum size of a command in bytes.
    pub command_bytes_max: usize,
    /// The probability that a large write is sent when the generator has picked that kind of
    /// request. Its value has the maximum size.
    pub large_value_chance: f64,
    /// A factor for the probability that a client opens a session. Within a session, each write
    /// takes effect exactly once.
    pub session_chance: f64,
    /// The maximum number of pending requests per client.
    pub pipeline_depth: usize,
    pub has_keeper_requests: bool,
    pub has_compactions: bool,
}

/// The request generator of one client.
pub struct NativeGenerator<'a> {
    pub rng: &'a mut Rng,
    pub workload: &'a Workload,
    pub compacted: u64,
    pub revision: u64,
    /// The leases granted to this client.
    pub leases: &'a [u64],
}

pub enum NativeAction {
    Write(Write),
    /// A query, and whether it is linearizable.
    Read(Query, bool),
    Watch(HistoryQuery),
    Unwatch,
    KeepAlive(u64),
    Ping,
}

/// A key that sorts after all hot keys, the few keys for which the clients compete.
pub const HOT_KEYS_END: &[u8] = b"m";
const FOLDER_COUNT: u64 = 4;

/// The start and the end of the range of keys that have the common prefix of `folder`.
fn folder_range(folder: u64) -> (Vec<u8>, Vec<u8>) {
    (format!("n{folder}/").into_bytes(), format!("n{folder}0").into_bytes())
}

impl NativeGenerator<'_> {
    fn op_generator(&mut self) -> OpGenerator<'_> {
        let compacted = self.compacted;
        let revision = self.revision;
        OpGenerator {
            rng: self.rng,
            compacted,
            revision,
            open_end: HOT_KEYS_END,
            leases: self.leases,
        }
    }

    fn random_op(&mut self) -> Op {
        match self.rng.below(20) {
            0..10 => Op::Put(self.op_generator().put()),
            10..13 => Op::Delete(self.op_generator().delete()),
            _ => Op::Txn(self.op_generator().txn()),
        }
    }

    /// Generates a random request. `unique_id` must be unique in the run.
    pub fn generate(&mut self, unique_id: u64) -> NativeAction {
        let has_folders = self.workload.bulk_count_max > 0;
        let write_action = |op| NativeAction::Write(Write { ops: vec![op] });
        match self.rng.below(100) {
            0..30 => write_action(self.random_op()),
            30..38 => NativeAction::Write(Write {
                ops: (0..self.rng.between(2, 20)).map(|_| self.random_op()).collect(),
            }),
            38..42 if has_folders => NativeAction::Write(self.bulk_put()),
            42..45 if has_folders => {
                let (key, end) = folder_range(self.rng.below(FOLDER_COUNT));
                let flags = if self.rng.chance(0.3) { flag::PREV_KV } else { 0 };
                write_action(Op::Delete(Delete { key, end, flags }))
            }
            45..48 if self.rng.chance(self.workload.large_value_chance) => {
                let value = vec![unique_id as u8; self.workload.command_bytes_max];
                write_action(Op::Put(Put { key: b"large".into(), value, ..Put::default() }))
            }
            48..52 => write_action(Op::Grant(Grant { lease: unique_id, ttl_s: self.rng.below(5) })),
            52..54 if !self.leases.is_empty() => {
                write_action(Op::Revoke { lease: *self.rng.pick(self.leases) })
            }
            54..56 => write_action(Op::Compact {
                revision: self.rng.between(self.compacted, self.revision),
            }),
            56..74 => {
                NativeAction::Read(Query::Range(self.op_generator().range()), self.rng.chance(0.5))
            }
            74..78 if has_folders => self.read_folder(),
            78..82 if !self.leases.is_empty() => {
                let lease = *self.rng.pick(self.leases);
                NativeAction::Read(
                    Query::Lease { lease, keys: self.rng.chance(0.5), from: vec![] },
                    true,
                )
            }
            82..90 => self.random_watch(),
            90..92 => NativeAction::Unwatch,
            92..97 if !self.leases.is_empty() => {
                NativeAction::KeepAlive(*self.rng.pick(self.leases))
            }
            _ => NativeAction::Ping,
        }
    }

    fn read_folder(&mut self) -> NativeAction {
        let (key, end) = folder_range(self.rng.below(FOLDER_COUNT));
        let revision = if self.rng.chance(0.7) { 0 } else { self.revision };
        let flags = if self.rng.chance(0.3) { flag::DESCEND } else { 0 };
        let range = Range { key, end, revision, flags, ..Range::default() };
        NativeAction::Read(Query::Range(range), self.rng.chance(0.5))
    }

    fn random_watch(&mut self) -> NativeAction {
        let (key, end) = match self.rng.below(4) {
            0 => (vec![0], vec![0]),
            1 => folder_range(self.rng.below(FOLDER_COUNT)),
            2 => (self.op_generator().key(), vec![]),
            _ => (b"k".to_vec(), HOT_KEYS_END.to_vec()),
        };
        let revision = match self.rng.below(3) {
            0 => 0,
            1 => self.revision + self.rng.below(3),
            _ => self.rng.between(self.compacted.max(1), self.revision.max(1)),
        };
        let flags = if self.rng.chance(0.3) { flag::PREV_KV } else { 0 };
        NativeAction::Watch(HistoryQuery { key, end, revision, sub_revision: 0, flags })
    }

    /// Puts many keys in one request, sometimes with a lease.
    fn bulk_put(&mut self) -> Write {
        let (folder, _) = folder_range(self.rng.below(FOLDER_COUNT));
        let put_count = self.rng.between(1, self.workload.bulk_count_max);
        let first_number =
            self.rng.below(if self.workload.bulk_count_max < 100 { 20 } else { 2_000 });
        let lease = if self.rng.chance(0.3) && !self.leases.is_empty() {
            *self.rng.pick(self.leases)
        } else {
            0
        };
        let flags = if self.rng.chance(0.2) { flag::PREV_KV } else { 0 };
        let value_size = self.rng.below(20) as usize;
        let new_put = |offset: u64| {
            let key = [&folder[..], format!("{:04}", first_number + offset).as_bytes()].concat();
            Op::Put(Put { key, value: vec![offset as u8; value_size], lease, flags })
        };
        Write { ops: (0..put_count).map(new_put).collect() }
    }
}
