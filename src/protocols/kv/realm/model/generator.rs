//! Generates random operations. They use few keys and small numbers, so that they often conflict
//! and their compares sometimes hold.

use quorate_base::Rng;

use crate::realm::ops::*;

pub struct OpGenerator<'a> {
    pub rng: &'a mut Rng,
    /// The last known compacted revision.
    pub compacted: u64,
    pub revision: u64,
    /// The end that is used for ranges without an upper bound: `[0]`, or a key that keeps such a
    /// range small enough for a compare.
    pub open_end: &'a [u8],
    pub leases: &'a [u64],
}

impl OpGenerator<'_> {
    /// Returns a random key. Some keys contain zero bytes, and some are prefixes of others.
    pub fn key(&mut self) -> Vec<u8> {
        match self.rng.below(6) {
            0 => b"a".to_vec(),
            1 => b"a\0".to_vec(),
            2 => b"a\0b".to_vec(),
            3 if self.open_end == [0] => vec![0xff; self.rng.between(1, 3) as usize],
            _ => match self.rng.below(12) {
                // A lease lists a key of this length under its hash.
                11 => format!("k11{:600}", "").into_bytes(),
                number => format!("k{number:02}").into_bytes(),
            },
        }
    }

    fn key_range(&mut self) -> (Vec<u8>, Vec<u8>) {
        match self.rng.below(5) {
            0 => (vec![0], self.open_end.to_vec()),
            1 => (b"k".to_vec(), b"l".to_vec()),
            2 => (self.key(), self.open_end.to_vec()),
            3 => (self.key(), self.key()),
            _ => (self.key(), vec![]),
        }
    }

    fn lease(&mut self) -> u64 {
        if self.rng.chance(0.3) && !self.leases.is_empty() {
            *self.rng.pick(self.leases)
        } else {
            0
        }
    }

    fn revision(&mut self) -> u64 {
        match self.rng.chance(0.5) {
            true => 0,
            false => self.rng.between(self.compacted.saturating_sub(1), self.revision + 1),
        }
    }

    fn flags(&mut self, candidates: &[u16]) -> u16 {
        candidates.iter().filter(|_| self.rng.chance(0.3)).sum()
    }

    pub fn put(&mut self) -> Put {
        let flags = self.flags(&[flag::PREV_KV, flag::KEEP_VALUE, flag::KEEP_LEASE]);
        let lease = self.lease();
        let value = match self.rng.chance(0.5) {
            true => vec![self.rng.next_u64() as u8; self.rng.below(20) as usize],
            false => vec![],
        };
        Put { key: self.key(), value, lease, flags }
    }

    pub fn delete(&mut self) -> Delete {
        let (key, end) = if self.rng.chance(0.7) { (self.key(), vec![]) } else { self.key_range() };
        Delete { key, end, flags: self.flags(&[flag::PREV_KV]) }
    }

    pub fn range(&mut self) -> Range {
        let (key, end) = self.key_range();
        let revision_limit = self.revision + 2;
        let random_bound =
            |rng: &mut Rng| if rng.chance(0.8) { 0 } else { rng.below(revision_limit) };
        Range {
            key,
            end,
            revision: self.revision(),
            limit: if self.rng.chance(0.5) { 0 } else { self.rng.between(1, 6) as u32 },
            flags: flag::COUNT + self.flags(&[flag::KEYS_ONLY, flag::COUNT_ONLY, flag::DESCEND]),
            // Do not sort by version, creation or value. Those orders can have ties, and the order
            // of tied records is unspecified.
            sort: *self.rng.pick(&[Sort::Key, Sort::Key, Sort::Mod]),
            min_mod: random_bound(self.rng),
            max_mod: random_bound(self.rng),
            min_create: random_bound(self.rng),
            max_create: random_bound(self.rng),
        }
    }

    fn compare(&mut self) -> Compare {
        let (key, end) = if self.rng.chance(0.7) { (self.key(), vec![]) } else { self.key_range() };
        let number = self.rng.below(4);
        let target = match self.rng.below(5) {
            0 => Target::Version(number),
            1 => Target::Create(number * 10),
            2 => Target::Mod(number * 20),
            3 => Target::Lease(number),
            _ => Target::Value(vec![number as u8]),
        };
        let op = *self.rng.pick(&[
            CompareOp::Equal,
            CompareOp::Greater,
            CompareOp::Less,
            CompareOp::NotEqual,
        ]);
        Compare { key, end, op, target }
    }

    pub fn txn(&mut self) -> Txn {
        let mut nodes = vec![Node::default()];
        let mut index = 0;
        while index < nodes.len() {
            let compares = (0..self.rng.below(3)).map(|_| self.compare()).collect();
            let [then, otherwise] = [(); 2].map(|()| self.branch(&mut nodes));
            nodes[index] = Node { compares, then, otherwise };
            index += 1;
        }
        Txn { nodes }
    }

    fn branch(&mut self, nodes: &mut Vec<Node>) -> Vec<Step> {
        let mut steps = Vec::new();
        for _ in 0..self.rng.below(4) {
            steps.push(match self.rng.below(10) {
                0..4 => Step::Put(self.put()),
                4..6 => Step::Delete(self.delete()),
                // Sort by key. A transaction's writes share one revision, so sorting by revision
                // would produce ties.
                6..9 => Step::Range(Range { sort: Sort::Key, ..self.range() }),
                _ if nodes.len() < 4 => {
                    nodes.push(Node::default());
                    Step::Node(nodes.len() as u32 - 1)
                }
                _ => Step::Put(self.put()),
            });
        }
        steps
    }
}
