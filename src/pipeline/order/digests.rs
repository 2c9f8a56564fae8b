//! Digests of the state at the same index, from all replicas: they must be equal.

use std::collections::BTreeMap;

use quorate_base::{Index, NodeId};

/// For how many indexes digests are remembered.
const KEPT: usize = 64;

#[derive(Debug, Default)]
pub struct Digests(BTreeMap<Index, Vec<(NodeId, u128)>>);

/// The result of comparing a new digest with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    Fine,
    /// The replicas' states differ, and it is unknown which one is right.
    Differ,
    /// This replica's state differs from that of this many others, which agree.
    Alone(usize),
}

impl Digests {
    pub fn compare(&mut self, me: NodeId, from: NodeId, index: Index, digest: u128) -> Verdict {
        let seen = self.0.entry(index).or_default();
        if !seen.iter().any(|&(id, _)| id == from) {
            seen.push((from, digest));
        }
        let mine = seen.iter().find(|&&(id, _)| id == me).map(|&(_, digest)| digest);
        let others = seen.iter().map(|&(_, digest)| digest);
        let against: Vec<u128> = others.filter(|digest| mine.is_some_and(|mine| mine != *digest)).collect();
        let is_alone = seen.len() - against.len() == 1 && against.windows(2).all(|pair| pair[0] == pair[1]);
        while self.0.len() > KEPT {
            self.0.pop_first();
        }
        match against.len() {
            0 => Verdict::Fine,
            2.. if is_alone => Verdict::Alone(against.len()),
            _ => Verdict::Differ,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_differs_from_two_others_is_wrong() {
        let mut digests = Digests::default();
        let mut compare = |from, digest| digests.compare(NodeId(1), NodeId(from), Index(9), digest);
        assert_eq!(compare(2, 7), Verdict::Fine, "this node has not come so far");
        assert_eq!(compare(1, 8), Verdict::Differ);
        assert_eq!(compare(3, 7), Verdict::Alone(2));
        assert_eq!(compare(4, 8), Verdict::Differ, "two against two");
    }
}
