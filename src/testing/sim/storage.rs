//! Worlds that check the promises of storage (`--storage`): damage stays local, memory stays within
//! the budget, and disk space comes back. A script runs random episodes. Unlike other faults, these
//! affect all members at once.

mod client;
pub mod damage;
pub mod long_commands;

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, ensure};
use quorate_api::level::FEATURE_LEVEL;
use quorate_base::{Nanos, NodeId, Rng};
use quorate_checkpoint::CheckpointLimits;
use quorate_kv::Kv;
use quorate_kv::ops::Op;
use quorate_wal::Params;

use crate::faults::SwarmConfig;
use crate::host::Process;
use crate::net::NetOptions;
use crate::phases::Phase;
use crate::resources::{self, MEMORY_BUDGET};
use crate::world::World;

const LARGE_STATE_BYTES: u64 = 6 << 20;
const DISK_LIMIT: u64 = 24 << 20;
/// What a directory may take after everything is deleted: the smallest log, and two copies of the
/// history's last block.
const EMPTY_DIRECTORY_BYTES: u64 = 5 << 19;
const STEP_TIMEOUT: Nanos = Nanos(60_000_000_000);

pub fn new_world(seed: u64) -> World {
    let mut rng = Rng::new(seed);
    let mut swarm = SwarmConfig {
        voter_count: *rng.pick(&[1, 3, 3, 3]),
        cores: *rng.pick(&[1, 1, 4]),
        params: Params { segment_bytes: 256 << 10, header_slots: 18, ..Params::tiny() },
        disk_limit: Some(DISK_LIMIT),
        net_options: NetOptions::default(),
        snapshot_bytes: 1 << 20,
        feature_level: FEATURE_LEVEL,
        page_sizes: Default::default(),
        proposal_timeout: Nanos::MAX,
        has_upgrades: false,
        restores_old_disk: false,
        loses_all_copies: false,
        ..SwarmConfig::random(&mut rng)
    };

    swarm.disk_options.clear_faults();
    swarm.disk_options.capacity = Some(DISK_LIMIT);
    swarm.checkpoints.repair_timeout = CheckpointLimits::default().repair_timeout;

    if rng.chance(0.2) {
        swarm.checkpoints = CheckpointLimits {
            memory_budget: MEMORY_BUDGET,
            memory_used: resources::memory_used,
            dirty_bytes_max: MEMORY_BUDGET / 12,
            ..CheckpointLimits::default()
        };
    }
    World::new(seed, swarm, rng)
}

/// Runs the script in place of the fault phase. The disks stay limited afterwards.
pub fn run_script(world: &mut World) {
    world.env.enter_phase(Phase::Script);

    let mut rng = world.env.fault_rng.fork();
    let is_large = world.env.swarm.checkpoints.memory_budget == MEMORY_BUDGET;
    let value_bytes = if is_large { 16 << 10 } else { *rng.pick(&[100, 4_200]) };
    let key_count =
        if is_large { LARGE_STATE_BYTES / value_bytes } else { rng.between(10, 60) } as u16;

    let mut script = Script { world, rng, value_bytes, key_count, values: BTreeMap::new() };
    match script.run(is_large) {
        Ok(()) => world.env.enter_phase(Phase::Healing),
        Err(error) => world.env.fail(error),
    }
}

struct Script<'a> {
    world: &'a mut World,
    rng: Rng,
    value_bytes: u64,
    key_count: u16,
    /// The byte of which the value of each key consists.
    values: BTreeMap<u16, u8>,
}

impl Script<'_> {
    fn run(&mut self, is_large: bool) -> Result<()> {
        self.await_all("the feature level is raised", |process| {
            process.core.order.level() == FEATURE_LEVEL
        })?;
        if self.world.env.swarm.work_limits.is_some() {
            return self.send_long_commands();
        }

        self.world.env.stats.large_states += u64::from(is_large);
        let has_peers = self.world.env.swarm.voter_count > 1;
        match self.rng.below(4) {
            0 if has_peers => self.transfer_from_damaged_members()?,
            1 if has_peers => self.fill_beside_full_disk()?,
            2 => self.fill_and_delete_consul_keys().and_then(|()| self.fill())?,
            3 if has_peers => self.transfer_to_tight_disk(is_large)?,
            _ => self.fill()?,
        }

        for _ in 0..self.rng.between(1, 3) {
            for _ in 0..self.rng.below(20) {
                let key = self.random_key();
                self.put(key)?;
            }
            match self.rng.below(5) {
                0 => self.lose_history()?,
                1 if self.has_leaf_per_key() => self.lose_key()?,
                number => self.damage_all_members(number % 2 == 0)?,
            }
        }

        if is_large && self.rng.chance(0.5) {
            self.overwrite_on_tight_disks()?;
        }
        if self.world.env.swarm.cores > 1 {
            self.open_many_watches()?;
        }
        if is_large {
            self.change_all_leaves_at_once()?;
        }
        self.delete_everything()
    }

    fn random_key(&mut self) -> u16 {
        self.rng.below(self.key_count.into()) as u16
    }

    fn has_leaf_per_key(&self) -> bool {
        self.value_bytes > 4096
    }

    fn fill(&mut self) -> Result<()> {
        (0..self.key_count).try_for_each(|key| self.put(key))
    }

    /// One follower's log has room, but its checkpoints have none. Either its file system is full,
    /// or it has reached `--disk`.
    fn fill_beside_full_disk(&mut self) -> Result<()> {
        let follower = self.follower()?;
        let has_limit = self.rng.chance(0.5);
        let page_bytes =
            |script: &Self| script.process(follower).core.order.volume().page_bytes.read();

        // Stop the growth first, because the counter omits the extents of the last turn.
        self.world.env.cluster[follower].page_limit = Some(1);
        self.sleep(200)?;
        let limit =
            page_bytes(self) + self.rng.between(1, self.value_bytes * u64::from(self.key_count));
        self.world.env.cluster[follower].page_limit = has_limit.then_some(limit);
        self.world.env.cluster[follower].disk.options.are_pages_full = !has_limit;
        self.fill()?;
        if has_limit {
            self.sleep(6_000)?; // Several checkpoints fail.
            ensure!(
                page_bytes(self) <= limit,
                "47: the page files take {} of {limit} bytes",
                page_bytes(self)
            );
        }

        self.world.env.cluster[follower].page_limit = None;
        self.world.env.cluster[follower].disk.options.are_pages_full = false;
        self.check_keys(None)
    }

    /// Invariant 47: with a state near its limit, each member can still write a checkpoint, even
    /// after it has fallen behind.
    fn overwrite_on_tight_disks(&mut self) -> Result<()> {
        self.compact()?;
        self.recycle_logs()?;
        let state_limit = LARGE_STATE_BYTES + self.rng.between(1, 8) * (LARGE_STATE_BYTES / 32);
        self.limit_states(Some(state_limit));

        let absent = (self.world.env.swarm.voter_count > 1).then_some(self.follower()?);
        for _ in 0..3 {
            absent.into_iter().for_each(|node| self.stop(node));
            for _ in 0..self.rng.below(u64::from(self.key_count) / 2) {
                // The value stays the same, because the leader may reject the write.
                let key = self.random_key();
                self.values.get(&key).copied().map(|byte| self.put_value(key, byte)).transpose()?;
            }
            absent.into_iter().for_each(|node| self.start(node));
            self.await_applied()?;
        }

        self.recycle_logs()?;
        self.limit_states(None);
        self.sleep(1_000)?; // The leader learns of the new limits.
        self.check_keys(None)
    }

    /// Invariant 46: tiny writes in one batch change more leaves than fit into memory. A follower
    /// may have no space for its temporary file, and may crash before it has saved the changes.
    fn change_all_leaves_at_once(&mut self) -> Result<()> {
        let follower = (self.world.env.swarm.voter_count > 1).then_some(self.follower()?);
        let full_node = follower.filter(|_| self.rng.chance(0.5));
        let crashed_node = follower.filter(|_| self.rng.chance(0.5));

        self.set_temp_files_full(full_node, true);
        self.put_beside_all_keys()?;
        if let Some(node) = crashed_node {
            self.stop(node);
            self.start(node);
        }

        self.sleep(300)?;
        self.set_temp_files_full(full_node, false);
        self.await_applied()
    }

    fn set_temp_files_full(&self, node: Option<NodeId>, is_full: bool) {
        if let Some(node) = node {
            self.world.env.cluster[node].disk.extent_store.set_temp_files_full(is_full);
        }
    }

    /// Gives the page files of all members the space that `DiskSpace::dense_state_limit` plans for
    /// this limit.
    fn limit_states(&mut self, state_limit: Option<u64>) {
        for node in self.world.env.cluster.members() {
            self.world.env.cluster[node].state_limit = state_limit;
            self.world.env.cluster[node].page_limit = state_limit.map(|bytes| bytes / 11 * 25);
        }
    }

    fn stop(&mut self, node: NodeId) {
        self.world.env.kill(node, false);
        self.world.env.cluster[node].should_run = false;
    }

    fn start(&mut self, node: NodeId) {
        self.world.env.cluster[node].should_run = true;
        self.world.env.start_after(node, Nanos(0));
    }

    fn compact(&mut self) -> Result<()> {
        let leader = self.leader()?;
        self.write(Op::Compact {
            revision: self.process(leader).core.apply.machine().realm::<Kv>().revision(),
        })
    }

    /// Invariant 47: disk space comes back.
    fn delete_everything(&mut self) -> Result<()> {
        (0..self.key_count).step_by(8).try_for_each(|key| self.delete(key..key + 8))?;
        self.put(0)?;
        self.compact()?;

        self.wait("47: the directories shrink", |world| {
            world
                .env
                .cluster
                .iter()
                .all(|host| host.disk.allocated_bytes() <= EMPTY_DIRECTORY_BYTES)
        })
        .map_err(|error| {
            let sizes = self.world.env.cluster.processes().map(|(node, process)| {
                let disk = &self.world.env.cluster[node].disk;
                let core = &process.core;
                (
                    disk.allocated_bytes(),
                    core.wal.log().next_file(),
                    core.order.volume().checkpoints.used_bytes.read(),
                )
            });
            anyhow!("{error}bytes, segments and checkpoint bytes: {:?}", Vec::from_iter(sizes))
        })?;
        self.check_keys(None)
    }

    fn wait(&mut self, goal: &str, condition: impl Fn(&World) -> bool) -> Result<()> {
        self.world.run_until(goal, STEP_TIMEOUT, condition)
    }

    fn sleep(&mut self, millis: u64) -> Result<()> {
        let end = self.world.env.now().plus(Nanos::from_millis(millis));
        self.wait("the pause ends", |world| world.env.now() >= end)
    }

    /// Waits until `condition` holds on all members that the script has not stopped.
    fn await_all(&mut self, goal: &str, condition: impl Fn(&Process) -> bool) -> Result<()> {
        self.wait(goal, |world| {
            world
                .env
                .cluster
                .iter()
                .all(|host| !host.should_run || host.process.as_ref().is_some_and(&condition))
        })
    }

    fn process(&self, node: NodeId) -> &Process {
        self.world.env.cluster[node].process.as_ref().expect("the node is running")
    }

    fn leader(&mut self) -> Result<NodeId> {
        self.wait("44: a leader is elected", |world| world.env.cluster.leader().is_some())?;
        Ok(self.world.env.cluster.leader().expect("checked above"))
    }

    fn follower(&mut self) -> Result<NodeId> {
        Ok(NodeId(self.leader()?.0 % 3 + 1))
    }
}
