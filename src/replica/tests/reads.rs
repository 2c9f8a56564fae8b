//! Tests which followers a leader contacts to confirm reads.

use super::*;

/// The followers from which the leader requests an immediate response.
fn read_round_targets(cluster: &mut Cluster, leader: NodeId) -> Vec<NodeId> {
    let now = cluster.now;
    cluster.node(leader).flush(now);
    let targets = cluster.node(leader).effects.iter().filter_map(|effect| match effect {
        Effect::Send { to, msg: Msg::Append(append) } if append.needs_response => Some(*to),
        _ => None,
    });
    targets.collect()
}

#[test]
fn read_contacts_second_follower_only_if_first_is_slow() {
    let mut cluster = Cluster::new(3);
    cluster.run(3_000);
    let leader = cluster.leader();
    let read = |cluster: &mut Cluster, id| {
        let now = cluster.now;
        cluster.node(leader).read(now, id);
        let targets = read_round_targets(cluster, leader);
        cluster.run_until_idle();
        (targets, cluster.reads.iter().any(|&(_, completed, index)| completed == id && index.is_some()))
    };
    let (fastest, completed) = read(&mut cluster, 1);
    assert_eq!((fastest.len(), completed), (1, true));
    cluster.isolated = fastest.clone();
    assert_eq!(read(&mut cluster, 2), (fastest.clone(), false));
    cluster.now = cluster.node(leader).deadline();
    let now = cluster.now;
    cluster.node(leader).on_tick(now);
    cluster.run_until_idle();
    assert!(cluster.reads.iter().any(|&(_, id, index)| id == 2 && index.is_some()), "{:?}", cluster.reads);
    let (next, completed) = read(&mut cluster, 3);
    assert!(completed && next != fastest, "a slow follower is not probed first: {next:?}");
}
