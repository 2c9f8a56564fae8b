//! Which followers a leader asks to confirm reads.

use super::*;

/// The followers that the leader asks to answer at once.
fn asked(world: &mut Cluster, leader: NodeId) -> Vec<NodeId> {
    let now = world.now;
    world.node(leader).flush(now);
    let asks = world.node(leader).out.iter().filter_map(|effect| match effect {
        Effect::Send { to, msg: Msg::Append(append) } if append.answer => Some(*to),
        _ => None,
    });
    asks.collect()
}

#[test]
fn a_lone_read_asks_one_follower_and_the_other_if_that_one_is_late() {
    let mut world = Cluster::new(3);
    world.run(3_000);
    let leader = world.leader();
    let read = |world: &mut Cluster, id| {
        let now = world.now;
        world.node(leader).read(now, id);
        let asked = asked(world, leader);
        world.settle();
        (asked, world.reads.iter().any(|&(_, answered, index)| answered == id && index.is_some()))
    };
    let (quick, answered) = read(&mut world, 1);
    assert_eq!((quick.len(), answered), (1, true));
    world.cut = quick.clone();
    assert_eq!(read(&mut world, 2), (quick.clone(), false));
    world.now = world.node(leader).deadline();
    let now = world.now;
    world.node(leader).on_tick(now);
    world.settle();
    assert!(world.reads.iter().any(|&(_, id, index)| id == 2 && index.is_some()), "{:?}", world.reads);
    let (next, answered) = read(&mut world, 3);
    assert!(answered && next != quick, "a slow follower is not probed first: {next:?}");
}
