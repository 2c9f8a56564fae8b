//! Builds the world of each scenario. Most scenarios salt their seeds, so that their worlds differ
//! from those of the others.

use quorate_api::WorkLimits;
use quorate_api::level::FEATURE_LEVEL;
use quorate_base::{Nanos, Rng};
use quorate_checkpoint::CheckpointLimits;
use quorate_kv::PageSizes;

use crate::callers::Callers;
use crate::disk::DiskOptions;
use crate::faults::{Fault, SwarmConfig, small_pages};
use crate::net::NetOptions;
use crate::scenario::Scenario;
use crate::sessions::SessionClients;
use crate::world::World;
use crate::{outsiders, overload, storage};

/// A mean time between faults that no world reaches.
const NO_FAULTS_US: u64 = 1 << 45;

pub fn new_world(scenario: Scenario, seed: u64) -> World {
    match scenario {
        Scenario::Plain => plain(seed),
        Scenario::Consensus => consensus(seed),
        Scenario::Sessions => sessions(seed),
        Scenario::Native | Scenario::Etcd | Scenario::Consul => doors(seed, scenario),
        Scenario::Keeper => keeper(seed),
        Scenario::Datacenters => datacenters(seed),
        Scenario::Recipes => lock_recipes(seed),
        Scenario::Cores => cores(seed),
        Scenario::Edges => edges(seed),
        Scenario::Deletions => deletions(seed),
        Scenario::Elections => elections(seed),
        Scenario::LongCommands => storage::long_commands::new_world(seed),
        Scenario::Storage => storage::new_world(seed),
        Scenario::Outsiders => with_outsiders(seed),
        Scenario::FirstSeconds => first_seconds(seed),
        Scenario::StateMachine => state_machine(seed),
        Scenario::Overload => overload::new_world(seed),
        Scenario::Slow => overload::slow::new_world(seed),
    }
}

fn plain(seed: u64) -> World {
    let mut rng = Rng::new(seed);
    let swarm = SwarmConfig::random(&mut rng);
    World::new(seed, swarm, rng)
}

/// Creates a world that concentrates on the consensus protocol. It has all kinds of faults that
/// plain worlds have, and always several voters. It is shorter, and has far fewer operations and
/// checkpoints.
fn consensus(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0x636f << 32);
    let mut swarm = SwarmConfig::random_replicated(&mut rng);

    swarm.ops_min = 25;
    swarm.fault_count = rng.between(4, 12);
    swarm.fault_phase_max = Nanos::from_millis(3_000);
    swarm.has_signing_keys = rng.chance(0.1);
    swarm.client_count = Some(rng.between(2, 4) as usize);
    swarm.edge_count = 1;
    swarm.checkpoints = CheckpointLimits::default();
    swarm.snapshot_bytes = 1 << rng.between(15, 18);
    swarm.retained_batches /= 4;
    if rng.chance(0.5) {
        swarm.enabled_faults.push(Fault::LoseLastBatch);
    }

    // Spread the operations over the fault phase.
    let think_time_us = swarm.fault_interval_us / rng.between(1, 4);
    let mut world = World::new(seed, swarm, rng);
    world.env.clients.options.think_time_us = think_time_us;
    world
}

/// Creates a world with outsiders and membership changes. It has a cluster secret with probability
/// 0.3.
fn with_outsiders(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0x5712 << 32);
    let mut swarm = SwarmConfig::random_replicated(&mut rng);
    swarm.has_outsiders = true;
    swarm.has_secret = rng.chance(0.3);
    if !swarm.enabled_faults.contains(&Fault::ChangeMembers) {
        swarm.enabled_faults.push(Fault::ChangeMembers);
    }

    let mut world = World::new(seed, swarm, rng);
    outsiders::start(&mut world.env);
    world
}

/// Creates a world with ZooKeeper clients that test sessions.
fn sessions(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0x7a6b << 32);
    let swarm = SessionClients::random_swarm(&mut rng);
    let sessions = SessionClients::new(&mut rng, &swarm);

    let mut world = World::new(seed, swarm, rng);
    world.door_clients.add_sessions(&mut world.env, sessions);
    world
}

/// Creates a world with callers: native clients and, depending on `scenario`, clients of other
/// doors.
fn doors(seed: u64, scenario: Scenario) -> World {
    let mut rng = Rng::new(seed ^ 0x6b76 << 32);
    let mut swarm = Callers::random_swarm(&mut rng);
    swarm.has_zk_clients = scenario == Scenario::Native && seed % 3 == 2;
    swarm.has_etcd_clients = scenario == Scenario::Etcd;
    swarm.has_consul_clients = scenario == Scenario::Consul;

    if scenario == Scenario::FirstSeconds {
        swarm.adapt_to_first_seconds();
    }
    with_callers(seed, swarm, rng)
}

fn with_callers(seed: u64, swarm: SwarmConfig, mut rng: Rng) -> World {
    let callers = Callers::new(&mut rng, &swarm);
    let mut world = World::new(seed, swarm, rng);
    world.door_clients.add_callers(&mut world.env, callers);
    world
}

fn first_seconds(seed: u64) -> World {
    let mut world = doors(seed, Scenario::FirstSeconds);
    world.door_clients.add_first_seconds(&mut world.env);
    world
}

/// Creates a world with the faults of `doors`, in which a user's state machine has the only clients
/// of a real door.
fn state_machine(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0x736d << 32);
    let swarm = SwarmConfig {
        has_state_machine: true,
        cores: *rng.pick(&[1, 1, 4]),
        ..Callers::random_swarm(&mut rng)
    };
    let client_rng = rng.fork();

    let mut world = World::new(seed, swarm, rng);
    world.door_clients.add_state_machine_clients(&mut world.env, client_rng);
    world
}

fn datacenters(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0xdc << 32);
    let [local, remote] = ["dc1", "dc2"].map(|name| SwarmConfig {
        datacenter: Some(name),
        has_consul_clients: true,
        has_large_requests: false,
        ..Callers::random_swarm(&mut rng)
    });

    let remote = World::new(seed, remote, rng.fork());
    let mut world = with_callers(seed, local, rng);
    world.add_remote_datacenter(remote);
    world
}

/// Creates a world with the clients of any door, on hosts with two or five edges.
fn cores(seed: u64) -> World {
    use Scenario::{Consul, Etcd, Native, Sessions};

    let mut rng = Rng::new(seed);
    let mut world = match *rng.pick(&[Native, Native, Etcd, Consul, Sessions]) {
        Sessions => sessions(seed),
        // These seeds add ZooKeeper clients, which depend most on the order of reads.
        Native => doors(seed.wrapping_mul(3).wrapping_add(2), Native),
        scenario => doors(seed, scenario),
    };

    assert!(
        world.env.cluster.processes().next().is_none(),
        "the number of cores is set before a node starts"
    );
    world.env.swarm.cores = *rng.pick(&[2, 3, 4, 4, 8, 8]);
    world
}

/// Like `cores`, but several times cheaper. Has only the doors that read from views, one
/// or three voters, few large requests, and a short, dense fault phase.
fn edges(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0xed6e << 32);
    with_callers(seed, small_swarm(&mut rng), rng)
}

/// Like `edges`, for native and etcd clients. The deletion of a few keys counts as large,
/// and writes a range tombstone.
fn deletions(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0xde1 << 32);
    let swarm = SwarmConfig {
        work_limits: Some(WorkLimits {
            tombstone_keys: *rng.pick(&[0, 1, 3, 10]),
            ..WorkLimits::default()
        }),
        has_zk_clients: false,
        cores: *rng.pick(&[1, 1, 1, 4]),
        ..small_swarm(&mut rng)
    };

    with_callers(seed, swarm, rng)
}

fn keeper(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0xc11c << 32);
    let swarm = SwarmConfig {
        has_keeper_requests: true,
        has_zk_clients: true,
        has_etcd_clients: false,
        ..small_swarm(&mut rng)
    };
    with_callers(seed, swarm, rng)
}

fn lock_recipes(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0x10c5 << 32);
    let swarm = SwarmConfig {
        has_lock_recipes: true,
        has_zk_clients: false,
        has_etcd_clients: false,
        has_large_requests: false,
        cores: *rng.pick(&[1, 1, 4]),
        fault_count: 20,
        fault_interval_us: rng.between(100_000, 300_000),
        fault_phase_max: Nanos::from_millis(6_000),
        ..small_swarm(&mut rng)
    };
    with_callers(seed, swarm, rng)
}

fn small_swarm(rng: &mut Rng) -> SwarmConfig {
    let voter_count = *rng.pick(&[1, 3]);
    let has_etcd_clients = rng.chance(0.3);
    let is_small = |swarm: &SwarmConfig| {
        swarm.voter_count == voter_count && swarm.params.segment_bytes < 1 << 20
    };
    SwarmConfig {
        has_etcd_clients,
        has_zk_clients: !has_etcd_clients,
        cores: *rng.pick(&[2, 3, 4, 4, 8]),
        fault_count: 10,
        fault_interval_us: rng.between(40_000, 140_000),
        fault_phase_max: Nanos::from_millis(2_000),
        has_large_requests: rng.chance(0.1),
        ..std::iter::repeat_with(|| Callers::random_swarm(rng))
            .find(is_small)
            .expect("the iterator never ends")
    }
}

/// Creates a world in which clients compete for one lock, and others observe its holders. Every
/// third world has no faults.
fn elections(seed: u64) -> World {
    let mut rng = Rng::new(seed ^ 0xe1ec << 32);
    let is_small =
        |swarm: &SwarmConfig| swarm.voter_count == 3 && swarm.params.segment_bytes < 1 << 20;
    let base = std::iter::repeat_with(|| Callers::random_swarm(&mut rng)).find(is_small);

    let mut swarm = SwarmConfig {
        has_etcd_clients: true,
        has_elections: true,
        has_compactions: seed.is_multiple_of(2),
        has_large_requests: false,
        page_sizes: PageSizes { query_records: 2 << rng.below(2), ..small_pages(&mut rng) },
        turn_time_factor: *rng.pick(&[10, 40]),
        client_count: Some(1),
        ops_min: 100,
        work_limits: Some(WorkLimits {
            tombstone_keys: *rng.pick(&[1, 3, 10_000]),
            ..WorkLimits::default()
        }),
        cores: *rng.pick(&[1, 1, 4]),
        fault_interval_us: rng.between(100_000, 400_000),
        fault_phase_max: Nanos::from_millis(4_000),
        ..base.expect("the iterator never ends")
    };

    match seed % 3 {
        0 => make_calm(&mut swarm),
        // A member that is cut off, but keeps its clients, delays their writes the longest.
        1 => {
            swarm.enabled_faults =
                vec![Fault::Isolate, Fault::Isolate, Fault::IsolateLeader, Fault::Transfer]
        }
        _ => {}
    }
    with_callers(seed, swarm, rng)
}

/// Removes all faults. Clients can then rely on prompt responses.
pub fn make_calm(swarm: &mut SwarmConfig) {
    swarm.is_calm = true;
    swarm.margin_ms = Some(60);
    swarm.fault_phase_max = Nanos::from_millis(2_500);
    swarm.fault_interval_us = NO_FAULTS_US;
    swarm.disk_options = DiskOptions::default();
    swarm.net_options = NetOptions {
        loss_chance: 0.0,
        reset_chance: 0.0,
        bit_flip_chance: 0.0,
        ..swarm.net_options
    };

    swarm.params.segments_max = 256;
    // A member that catches up from a snapshot skips history, so the log must keep all batches.
    swarm.snapshot_bytes = 64 << 20;
    swarm.retained_batches = 100_000;
    swarm.has_upgrades = false;
    swarm.feature_level = FEATURE_LEVEL;
}
