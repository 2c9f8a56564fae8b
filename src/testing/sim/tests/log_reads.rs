//! Reads the log as an archiver does.

use quorate_pipeline::message::{AdminRequest, AdminResponse, LogRead};

use super::*;

/// Returns `None` if the node has no such batch, or does not respond in time.
fn read_log(world: &mut World, node: NodeId, from: Index) -> Option<LogRead> {
    world.env.send_admin_request(node, AdminRequest::ReadLog(Some(from)));
    for _ in 0..1_000 {
        world.step().then_some(())?;
        let process = world.env.cluster[node].process.as_mut()?;
        if let Some((_, AdminResponse::Log(read))) = process.admin.responses.try_recv() {
            return Some(read);
        }
    }
    None
}

/// The worlds have their usual faults, so logs are truncated, damaged and replaced meanwhile.
#[test]
fn members_serve_only_consecutive_committed_batches() {
    let mut batch_count = 0;
    for seed in 1..=8 {
        let mut rng = Rng::new(seed);
        let swarm = SwarmConfig::random(&mut rng);
        let voter_count = swarm.voter_count;
        let mut world = World::new(seed, swarm, rng.fork());

        while world.step() {
            let node = NodeId(rng.between(1, voter_count.into()) as u8);
            let age = *rng.pick(&[0, 3, 30, 300]);
            let from = Index(world.env.oracles.commit_index().0.saturating_sub(age).max(1));
            let Some(read) = read_log(&mut world, node, from) else { continue };

            for (index, (batch, _)) in (read.from.0..).map(Index).zip(&read.batches) {
                assert_eq!(Some(batch.chain()), world.env.oracles.chain(index), "seed {seed}");
                batch_count += 1;
            }
        }
        assert!(world.env.failure().is_none(), "seed {seed}: {:?}", world.env.failure());
    }
    assert!(batch_count > 1_000, "{batch_count}");
}

#[test]
fn a_read_from_the_disk_may_end_while_the_admin_channel_is_full() {
    let mut world = serving_world(1);
    let node = world.env.cluster.leader().unwrap();
    let log_of = |world: &World| process_of(world, node).core.order.replica().log().clone();
    run_until(&mut world, "the first batch is only on the disk", |world| {
        let log = log_of(world);
        log.batch(log.base().index.next()).is_none() && log.last_index() > log.base().index
    });

    let from = log_of(&world).base().index.next();
    world.env.send_admin_request(node, AdminRequest::ReadLog(Some(from)));
    for _ in 0..2_000 {
        let requests = &mut world.env.cluster[node].process.as_mut().unwrap().admin.requests;
        (0..requests.free_slots()).for_each(|_| requests.send((0, AdminRequest::Status)));
        assert!(world.step(), "{:?}", world.env.failure());
    }
}
