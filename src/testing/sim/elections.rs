//! Worlds for etcd's Lock and Election services, and the small page sizes that many worlds use.

use quorate_base::{Nanos, Rng};
use quorate_api::WorkLimits;
use quorate_kv::PageSizes;
use quorate_api::level::FEATURE_LEVEL;

use crate::callers::Callers;
use crate::disk::DiskOptions;
use crate::faults::{Fault, SwarmConfig};
use crate::net::NetOptions;
use crate::world::World;

/// A mean time between faults that no world reaches.
const NO_FAULTS_US: u64 = 1 << 45;

/// Draws page sizes at which a state of a few dozen keys needs several pages.
pub fn small_pages(rng: &mut Rng) -> PageSizes {
    PageSizes {
        query_records: 1 << rng.between(1, 5),
        compared_records: 1 << rng.between(0, 4),
        event_bytes: 1 << rng.between(6, 12),
    }
}

impl SwarmConfig {
    /// Removes all faults. Clients can then rely on prompt responses.
    fn make_calm(&mut self) {
        self.is_calm = true;
        self.fault_phase_max = Nanos::from_millis(2_500);
        self.fault_interval_us = NO_FAULTS_US;
        self.disk_options = DiskOptions::default();
        self.net_options = NetOptions {
            loss_chance: 0.0,
            reset_chance: 0.0,
            bit_flip_chance: 0.0,
            ..self.net_options
        };
        self.params.segments_max = 256;
        // A member that catches up from a snapshot skips history, so the log must keep all batches.
        self.snapshot_bytes = 64 << 20;
        self.retained_batches = 100_000;
        self.has_upgrades = false;
        self.feature_level = FEATURE_LEVEL;
    }
}

impl World {
    /// Creates a world in which clients compete for one lock, and others observe its holders. Every
    /// third world has no faults.
    pub fn with_elections(seed: u64) -> World {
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
            0 => swarm.make_calm(),
            // A member that is cut off, but keeps its clients, delays their writes the longest.
            1 => {
                swarm.enabled_faults =
                    vec![Fault::Isolate, Fault::Isolate, Fault::IsolateLeader, Fault::Transfer]
            }
            _ => {}
        }
        World::from_swarm_with_callers(seed, swarm, rng)
    }
}
