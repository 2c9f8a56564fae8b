//! Generates random native requests. Clients compete for a few hot keys, and fill and delete large folders in single requests.

use quorate_base::Rng;
use quorate_realms::kv::model::draw::Draw;
use quorate_realms::kv::ops::{Delete, Grant, History, Op, Put, Query, Range, Write, flag};

/// Workload parameters shared by all clients of a world.
#[derive(Clone, Debug)]
pub struct Taste {
    /// The maximum number of puts in one request that fills a folder. 0 disables folders.
    pub bulk: u64,
    /// The maximum size of a command in bytes.
    pub largest: usize,
    /// The probability of a maximum-size value.
    pub huge: f64,
    /// Chance that writes belong to a session of exactly-once requests.
    pub exact: f64,
    /// The maximum number of pending requests per client.
    pub depth: usize,
}

/// The request generator of one client.
pub struct Known<'a> {
    pub rng: &'a mut Rng,
    pub taste: &'a Taste,
    pub compacted: u64,
    pub revision: u64,
    /// The leases granted to this client.
    pub leases: &'a [u64],
}

pub enum Wish {
    Write(Write),
    /// The flag makes the read linearizable.
    Read(Query, bool),
    Watch(History),
    Unwatch,
    KeepAlive(u64),
    Ping,
}

/// A key that sorts after all hot keys.
pub const TOP: &[u8] = b"m";
const FOLDERS: u64 = 4;

fn folder(n: u64) -> (Vec<u8>, Vec<u8>) {
    (format!("n{n}/").into_bytes(), format!("n{n}0").into_bytes())
}

impl Known<'_> {
    fn draw(&mut self) -> Draw<'_> {
        let (compacted, revision) = (self.compacted, self.revision);
        Draw { rng: self.rng, compacted, revision, top: TOP, leases: self.leases }
    }

    fn op(&mut self) -> Op {
        match self.rng.below(20) {
            0..10 => Op::Put(self.draw().put()),
            10..13 => Op::Delete(self.draw().delete()),
            _ => Op::Txn(self.draw().txn()),
        }
    }

    /// Draws a request. `fresh` must be unique in the run.
    pub fn wish(&mut self, fresh: u64) -> Wish {
        let bulk = if self.taste.bulk > 0 { 1 } else { 0 };
        match self.rng.below(100) {
            0..30 => Wish::Write(Write { ops: vec![self.op()] }),
            30..38 => Wish::Write(Write { ops: (0..self.rng.between(2, 20)).map(|_| self.op()).collect() }),
            38..42 if bulk > 0 => Wish::Write(self.fill()),
            42..45 if bulk > 0 => {
                let (key, end) = folder(self.rng.below(FOLDERS));
                let flags = if self.rng.chance(0.3) { flag::BEFORE } else { 0 };
                Wish::Write(Write { ops: vec![Op::Delete(Delete { key, end, flags })] })
            }
            45..48 if self.rng.chance(self.taste.huge) => {
                let value = vec![fresh as u8; self.taste.largest];
                Wish::Write(Write {
                    ops: vec![Op::Put(Put { key: b"large".into(), value, ..Put::default() })],
                })
            }
            48..52 => {
                let grant = Grant { lease: fresh, ttl_s: self.rng.below(5) };
                Wish::Write(Write { ops: vec![Op::Grant(grant)] })
            }
            52..54 if !self.leases.is_empty() => {
                Wish::Write(Write { ops: vec![Op::Revoke { lease: *self.rng.pick(self.leases) }] })
            }
            54..56 => {
                let revision = self.rng.between(self.compacted, self.revision);
                Wish::Write(Write { ops: vec![Op::Compact { revision }] })
            }
            56..74 => Wish::Read(Query::Range(self.draw().find()), self.rng.chance(0.5)),
            74..78 if bulk > 0 => {
                let (key, end) = folder(self.rng.below(FOLDERS));
                let revision = if self.rng.chance(0.7) { 0 } else { self.revision };
                let flags = if self.rng.chance(0.3) { flag::DESCEND } else { 0 };
                let range = Range { key, end, revision, flags, ..Range::default() };
                Wish::Read(Query::Range(range), self.rng.chance(0.5))
            }
            78..82 if !self.leases.is_empty() => {
                let lease = *self.rng.pick(self.leases);
                Wish::Read(Query::Lease { lease, keys: self.rng.chance(0.5), from: vec![] }, true)
            }
            82..90 => {
                let (key, end) = match self.rng.below(4) {
                    0 => (vec![0], vec![0]),
                    1 => folder(self.rng.below(FOLDERS)),
                    2 => (self.draw().key(), vec![]),
                    _ => (b"k".to_vec(), TOP.to_vec()),
                };
                let revision = match self.rng.below(3) {
                    0 => 0,
                    1 => self.revision + self.rng.below(3),
                    _ => self.rng.between(self.compacted.max(1), self.revision.max(1)),
                };
                let flags = if self.rng.chance(0.3) { flag::BEFORE } else { 0 };
                Wish::Watch(History { key, end, revision, sub: 0, flags })
            }
            90..92 => Wish::Unwatch,
            92..97 if !self.leases.is_empty() => Wish::KeepAlive(*self.rng.pick(self.leases)),
            _ => Wish::Ping,
        }
    }

    /// Puts many keys in one request, sometimes with a lease.
    fn fill(&mut self) -> Write {
        let (folder, _) = folder(self.rng.below(FOLDERS));
        let count = self.rng.between(1, self.taste.bulk);
        let from = self.rng.below(2_000);
        let lease =
            if self.rng.chance(0.3) && !self.leases.is_empty() { *self.rng.pick(self.leases) } else { 0 };
        let flags = if self.rng.chance(0.2) { flag::BEFORE } else { 0 };
        let size = self.rng.below(20) as usize;
        let put = |n: u64| {
            let key = [&folder[..], format!("{:04}", from + n).as_bytes()].concat();
            Op::Put(Put { key, value: vec![n as u8; size], lease, flags })
        };
        Write { ops: (0..count).map(put).collect() }
    }
}
