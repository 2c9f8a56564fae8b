//! Detects divergence by comparing the replicas' state digests at the same index.

use std::collections::BTreeMap;

use quorate_base::{Index, NodeId};

/// The number of most recent indexes whose digests are kept.
const RETAINED_INDEXES: usize = 64;

#[derive(Debug, Default)]
pub struct Digests(BTreeMap<Index, Vec<(NodeId, u128)>>);

/// The result of comparing the replicas' digests for one index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DigestVerdict {
    Consistent,
    /// The replicas' states differ, and it is unknown which one is right.
    Mismatch,
    /// This replica's state differs from the state on which this many other replicas agree.
    Outlier(usize),
}

impl Digests {
    /// The digest that a node has reported for `index`.
    pub fn get(&self, node_id: NodeId, index: Index) -> Option<u128> {
        let reports = self.0.get(&index)?;
        reports.iter().find(|(id, _)| *id == node_id).map(|(_, digest)| *digest)
    }

    pub fn compare(
        &mut self,
        node_id: NodeId,
        from: NodeId,
        index: Index,
        digest: u128,
    ) -> DigestVerdict {
        let reports = self.0.entry(index).or_default();
        if !reports.iter().any(|&(id, _)| id == from) {
            reports.push((from, digest));
        }
        let verdict = judge(node_id, reports);

        while self.0.len() > RETAINED_INDEXES {
            self.0.pop_first();
        }
        verdict
    }
}

/// Compares the digest of node `node_id` with the other reports for the same index.
fn judge(node_id: NodeId, reports: &[(NodeId, u128)]) -> DigestVerdict {
    let Some(&(_, local_digest)) = reports.iter().find(|&&(id, _)| id == node_id) else {
        return DigestVerdict::Consistent;
    };

    let digests = reports.iter().map(|&(_, digest)| digest);
    let differing: Vec<u128> = digests.filter(|digest| *digest != local_digest).collect();
    let is_alone = reports.len() - differing.len() == 1;
    let do_others_agree = differing.windows(2).all(|pair| pair[0] == pair[1]);

    match differing.len() {
        0 => DigestVerdict::Consistent,
        2.. if is_alone && do_others_agree => DigestVerdict::Outlier(differing.len()),
        _ => DigestVerdict::Mismatch,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_differs_from_two_others_is_wrong() {
        let mut digests = Digests::default();
        let mut compare = |from, digest| digests.compare(NodeId(1), NodeId(from), Index(9), digest);
        assert_eq!(compare(2, 7), DigestVerdict::Consistent, "this node has no digest yet");
        assert_eq!(compare(1, 8), DigestVerdict::Mismatch);
        assert_eq!(compare(3, 7), DigestVerdict::Outlier(2));
        assert_eq!(compare(4, 8), DigestVerdict::Mismatch, "two against two");
    }
}
