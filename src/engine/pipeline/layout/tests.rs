use std::collections::BTreeSet;

use super::*;

/// A machine that is numbered as Linux numbers x86 servers: the first threads of all cores precede
/// the second threads.
fn machine(
    cores: usize,
    threads_per_core: usize,
    cores_per_cache: usize,
    cores_per_numa_node: usize,
) -> Topology {
    let cpu = |id| {
        let core = id % cores;
        Cpu { id, core, cache: core / cores_per_cache, numa_node: core / cores_per_numa_node }
    };
    Topology { cpus: (0..cores * threads_per_core).map(cpu).collect(), quota: None }
}

fn masked(mut topology: Topology, mask: &[usize]) -> Topology {
    topology.cpus.retain(|cpu| mask.contains(&cpu.id));
    topology
}

fn default_layout(topology: &Topology) -> String {
    describe(&layout(topology.default_cores(), topology, PinPolicy::Auto))
}

#[test]
fn stages_get_their_own_threads_as_the_cores_increase() {
    for (cores, expected) in [
        (1, "node"),
        (2, "edge and order on CPU 1, edge and apply on CPU 0"),
        (4, "2 edges on CPUs 2 3, order on CPU 1, apply on CPU 0, storage"),
        (8, "5 edges on CPUs 3 4 5 6 7, order on CPU 1, store on CPU 2, apply on CPU 0, storage"),
        (
            16,
            "10 edges on CPUs 3 4 5 6 7 8 9 10 11 12, order on CPU 1, store on CPU 2, apply on CPU \
             0, storage",
        ),
    ] {
        assert_eq!(default_layout(&Topology::uniform(cores)), expected);
    }
}

#[test]
fn apply_and_order_get_whole_cores_from_eight_cpus_on() {
    assert_eq!(
        default_layout(&machine(2, 2, 2, 2)),
        "2 edges on CPUs 2 3, order on CPU 1, apply on CPU 0, storage"
    );
    let expected = "3 edges on CPUs 3 6 7, order on CPU 1, store on CPU 2, apply on CPU 0, storage";
    assert_eq!(default_layout(&machine(4, 2, 4, 4)), expected);
}

#[test]
fn apply_and_order_use_the_performance_cores_of_a_hybrid_processor() {
    // The two performance cores have two adjacent CPUs each. The efficiency cores have one.
    let mut topology = Topology::uniform(8);
    topology.cpus[..4].iter_mut().for_each(|cpu| cpu.core = cpu.id / 2);
    assert_eq!(
        default_layout(&topology),
        "3 edges on CPUs 5 6 7, order on CPU 2, store on CPU 4, apply on CPU 0, storage"
    );
}

#[test]
fn apply_and_order_share_a_cache_within_the_mask() {
    let topology = masked(machine(32, 2, 8, 32), &[7, 8, 9, 16]);
    assert_eq!(
        default_layout(&topology),
        "2 edges on CPUs 7 16, order on CPU 9, apply on CPU 8, storage"
    );
}

#[test]
fn a_second_numa_node_is_used_only_on_request() {
    let topology = masked(machine(8, 1, 4, 4), &[1, 2, 4, 5, 6]);
    assert_eq!(default_layout(&topology), "edge on CPU 6, edge and order on CPU 5, apply on CPU 4");
    let loops = layout(5, &topology, PinPolicy::Auto);
    assert_eq!(describe(&loops), "3 edges on CPUs 6 1 2, order on CPU 5, apply on CPU 4, storage");
}

#[test]
fn a_node_that_shares_its_cpus_is_not_pinned() {
    let host = machine(32, 2, 8, 32);
    assert_eq!(
        default_layout(&Topology { quota: Some(4), ..host.clone() }),
        "2 edges, order, apply, storage"
    );
    assert_eq!(describe(&layout(4, &host, PinPolicy::Auto)), "2 edges, order, apply, storage");
    assert_eq!(
        describe(&layout(8, &Topology::uniform(2), PinPolicy::Auto)),
        "5 edges, order, store, apply, storage"
    );
}

#[test]
fn every_stage_is_placed_within_any_mask() {
    let mut rng = quorate_base::Rng::new(1);
    for _ in 0..500 {
        let host = machine(48, *rng.pick(&[1, 2, 4, 8]), 8, 24);
        let mask = Vec::from_iter((0..rng.between(1, 200)).map(|_| rng.pick(&host.cpus).id));
        let topology = masked(host, &mask);
        let cores = rng.between(1, 100) as usize;
        for pin in [PinPolicy::Auto, PinPolicy::Yes] {
            let mut loops = layout(cores, &topology, pin);
            truncate_edges(&mut loops, *rng.pick(&[1, 2, usize::MAX]));
            for stage in [Stage::Order, Stage::Wal, Stage::Peer, Stage::Apply, Stage::Checkpoint] {
                assert_eq!(loops.iter().filter(|spec| spec.runs(stage)).count(), 1);
            }
            assert!(loops.len() <= cores + 1 && (1..=EDGES_MAX).contains(&edge_count(&loops)));
            let cpus = Vec::from_iter(loops.iter().filter_map(|spec| spec.cpu));
            assert!(cpus.iter().all(|cpu| mask.contains(cpu)), "{}", describe(&loops));
            assert!(cores > topology.cpus.len() || BTreeSet::from_iter(&cpus).len() == cpus.len());
        }
    }
}
