//! Worlds that concentrate on the consensus protocol (`--consensus`). They have all kinds of faults
//! that plain worlds have, and always several voters. They are shorter, and have far fewer
//! operations and checkpoints.

use quorate_base::{Nanos, Rng};
use quorate_checkpoint::CheckpointLimits;

use crate::atlas::Region;
use crate::faults::{Fault, SwarmConfig};
use crate::inject::FaultStep;
use crate::world::{Event, World};

const SEED_SALT: u64 = 0x636f << 32;

impl World {
    pub fn for_consensus(seed: u64) -> World {
        let mut rng = Rng::new(seed ^ SEED_SALT);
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
        let mut world = World::from_swarm(seed, swarm, rng);
        world.clients.options.think_time_us = think_time_us;
        world
    }

    /// Injects `Fault::LoseLastBatch` as soon as some node's log ends with a committed batch that
    /// this node may lose.
    pub(super) fn lose_last_batch(&mut self, remaining_attempts: u32) {
        let index = self.oracles.commit_index();
        let nodes = self.machines.ids_where(|machine| {
            let mut atlas = machine.disk.atlas.clone();
            atlas.durable_index = index;
            machine.replica().is_some_and(|replica| {
                [replica.commit(), replica.durable(), replica.last_index()] == [index; 3]
            }) && atlas.allows_region(Region::Body(index.0))
                && atlas.allows_region(Region::Frame(index.0))
        });
        let Some(&node) = nodes.first() else {
            return self.schedule(
                Nanos::from_millis(10),
                Event::FaultStep(FaultStep::LoseLastBatch(remaining_attempts)),
            );
        };
        // The restart records the batch as durable in the superblock.
        self.kill(node, false);
        self.start(node);
        if self.corrupt_batch(node, index, true) {
            self.corrupted_node = Some(node);
            // The damaged node starts first, so that it campaigns first.
            for other in self.machines.ids_where(|machine| machine.process.is_some()) {
                self.kill(other, false);
                self.start_after(
                    other,
                    Nanos::from_millis(if other == node {
                        1
                    } else {
                        self.swarm.election_timeout_ms / 2
                    }),
                );
            }
        }
    }
}
