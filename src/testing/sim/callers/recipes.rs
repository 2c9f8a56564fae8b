//! Worlds in which ZooKeeper and Consul clients contend for locks with the usual recipes
//! (`--recipes`).

mod consul;
pub mod oracle;
mod zk;

use std::ops::Range;

use quorate_base::{Nanos, NodeId, Rng};
use quorate_consul::realm::{Catalog, QUERY_STATE};

use super::{ClientConn, FIRST_REMOTE_CLIENT, ProtocolClient};
use crate::faults::SwarmConfig;
use crate::net::FIRST_ZK_CLIENT;
use crate::phases::Phase;
use crate::world::World;

const ZK_CONTENDERS: Range<usize> = FIRST_ZK_CLIENT + 4..FIRST_ZK_CLIENT + 8;
const CONSUL_CONTENDERS: Range<usize> = FIRST_REMOTE_CLIENT + 4..FIRST_REMOTE_CLIENT + 8;

/// The client ids of all contenders.
pub fn contender_ids() -> impl Iterator<Item = usize> {
    ZK_CONTENDERS.chain(CONSUL_CONTENDERS)
}

pub fn is_contender(client_id: usize) -> bool {
    contender_ids().any(|id| id == client_id)
}

pub(super) fn new_contender(conn: ClientConn) -> Box<dyn ProtocolClient> {
    match ZK_CONTENDERS.contains(&conn.client_id) {
        true => Box::new(zk::ZkContender::new(conn)),
        false => Box::new(consul::ConsulContender::new(conn)),
    }
}

/// A time up to `limit_ms` after `now`.
fn random_time(rng: &mut Rng, now: Nanos, limit_ms: u64) -> Nanos {
    now.plus(Nanos::from_millis(rng.below(limit_ms)))
}

/// When a contender gives up its attempt. Half of the attempts have no deadline.
fn random_deadline(rng: &mut Rng, now: Nanos) -> Nanos {
    if rng.chance(0.5) { random_time(rng, now, 500) } else { Nanos::MAX }
}

/// When a new holder releases the lock. Some hold it for longer than a typical fault lasts.
fn random_release(rng: &mut Rng, now: Nanos) -> Nanos {
    let limit_ms = if rng.chance(0.05) { 1_000 } else { 30 };
    random_time(rng, now, limit_ms)
}

impl World {
    pub fn with_lock_recipes(seed: u64) -> World {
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
            ..World::small_swarm(&mut rng)
        };
        World::from_swarm_with_callers(seed, swarm, rng)
    }

    /// Checks the locks after a node's turn.
    pub(crate) fn check_recipes(&mut self, node: NodeId) {
        let Some(callers) = self.callers.as_mut().filter(|_| self.swarm.has_lock_recipes) else {
            return;
        };
        let Some(process) = &self.machines[node].process else { return };

        let healthy_since = callers.healthy_since.get().filter(|_| self.phase == Phase::Converging);
        let shared = &mut callers.shared;
        shared.recipes.stable_since = healthy_since.map(|since| since.max(self.net.disturbed_at));
        shared.recipes.observe_catalog(process.core.apply.machine().realm::<Catalog>().view(&[QUERY_STATE]));

        if let Err(error) = shared.recipes.check(&shared.oracle.tree, self.now) {
            self.fail(error);
        }
    }
}
