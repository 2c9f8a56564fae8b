//! The safety properties. Each holds in every reachable state.

use crate::Cluster;

type Property = (&'static str, fn(&Cluster) -> bool);

pub const PROPERTIES: [Property; 5] = [
    ("an epoch has one leader", |cluster| !cluster.has_two_leaders),
    ("all leaders commit the same entries", |cluster| {
        cluster
            .leaders
            .values()
            .all(|leader| cluster.committed().starts_with(&leader.entries[..=leader.commit]))
    }),
    ("a leader has all that earlier epochs have committed", |cluster| {
        cluster.leaders.iter().all(|(epoch, old)| {
            cluster
                .leaders
                .range(epoch..)
                .all(|(_, new)| new.entries.starts_with(&old.entries[..=old.commit]))
        })
    }),
    ("the intact start of a log is a prefix of a leader's log", |cluster| {
        cluster.nodes.iter().all(|node| {
            let intact = &node.log.entries
                [..*node.log.lost.keys().next().unwrap_or(&node.log.entries.len())];
            intact.len() == 1
                || cluster.leaders.values().any(|leader| leader.entries.starts_with(intact))
        })
    }),
    ("a read sees all that was committed before it began", |cluster| {
        let mut reads = cluster.nodes.iter().flat_map(|node| node.reads.values());
        reads.all(|read| read.index.is_none_or(|index| index >= read.must_see))
    }),
];
