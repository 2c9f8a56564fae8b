//! Tests which followers a leader contacts to confirm reads.

use super::*;

/// The followers from which the leader requests an immediate response.
fn read_round_targets(cluster: &mut Cluster, leader: NodeId) -> Vec<NodeId> {
    let (node, now) = cluster.node_and_time(leader);
    node.flush(now);
    let mut output = node.output.clone();
    let targets = output.drain().filter_map(|effect| match effect {
        Effect::Send { to, msg: Msg::Append(append) } if append.needs_response => Some(to),
        _ => None,
    });
    targets.collect()
}

#[test]
fn read_contacts_second_follower_only_if_first_is_slow() {
    let (mut cluster, leader) = Cluster::with_leader(3);
    let run_read = |cluster: &mut Cluster, id| {
        cluster.read(leader, id);
        let targets = read_round_targets(cluster, leader);
        cluster.run_until_idle();
        (targets, cluster.reads.iter().any(|&(_, read_id, index)| read_id == id && index.is_some()))
    };
    let (first_targets, is_complete) = run_read(&mut cluster, 1);
    assert_eq!((first_targets.len(), is_complete), (1, true));
    cluster.isolated_nodes = first_targets.clone();
    assert_eq!(run_read(&mut cluster, 2), (first_targets.clone(), false));
    cluster.now = cluster.node(leader).deadline();
    let now = cluster.now;
    cluster.node(leader).on_tick(now);
    cluster.run_until_idle();
    assert!(
        cluster.reads.iter().any(|&(_, id, index)| id == 2 && index.is_some()),
        "{:?}",
        cluster.reads
    );
    let (later_targets, is_complete) = run_read(&mut cluster, 3);
    assert!(
        is_complete && later_targets != first_targets,
        "a slow follower is not probed first: {later_targets:?}"
    );
}
