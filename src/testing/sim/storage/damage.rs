//! The episodes that damage checkpoints.

use anyhow::{Result, ensure};
use quorate_base::checksum::hash64;
use quorate_base::ports::File;
use quorate_base::{Nanos, NodeId};
use quorate_frames::reply::Status;
use quorate_kv::Kv;
use quorate_pipeline::message::{AdminRequest, LossReport};
use quorate_tables::checkpoint::{IndexScan, IndexedLeaf, ReadTask};
use quorate_wal::pages::{Root, locate};

use super::Script;
use super::client::key_bytes;
use crate::disk::VirtualDisk;
use crate::host::{CLUSTER, Process};

const KEYS_TABLE: [u8; 2] = [Kv::ID.0, 0];

/// Damages the first copy of a checkpoint's index, and the leaves and history blocks for which
/// `is_hit` returns true.
pub fn damage_checkpoint(
    disk: &mut VirtualDisk,
    root_file: File,
    mut is_hit: impl FnMut(&IndexedLeaf) -> bool,
) {
    let bytes = &disk.contents()[&root_file];
    let Some((_, root)) =
        bytes.chunks((bytes.len() / 2).max(1)).find_map(|half| Root::decode_half(CLUSTER, half))
    else {
        return;
    };
    let mut scan = IndexScan::new(&root.manifest).expect("the root is intact");
    let mut offsets = Vec::new();
    while scan.step(|leaf, _| offsets.extend(is_hit(leaf).then(|| leaf.offset()))) == Ok(false) {
        while let Some(read) = scan.next_read() {
            let read_intact =
                |file, offset, buf: &mut [u8]| disk.extent_store.read_intact(file, offset, buf);
            let bytes =
                quorate_checkpoint::read_blocking(&root, read.offset, read.len, read_intact);
            scan.on_read(&read, &bytes).expect("the extents are intact");
            offsets.push(read.offset);
        }
    }
    for offset in offsets {
        let (file, start) = locate(
            root.extent(offset / root.extent_bytes).expect("it is in use").slot,
            root.extent_bytes,
        );
        let position = start + offset % root.extent_bytes;
        if disk.extent_store.damaged_bytes().insert((file, position)) {
            disk.flip_bit(file, position, 0);
        }
    }
}

fn lost_count(process: &Process) -> u64 {
    process.core.order.volume().checkpoints.lost_ranges.read()
}

impl Script<'_> {
    /// Makes all members drop their logs, and waits until no more checkpoints follow.
    pub(super) fn recycle_logs(&mut self) -> Result<()> {
        self.await_applied()?;
        let index = self.world.env.oracles.commit_index();
        let is_recycled = |process: &Process| process.replica().durable_base() >= index;
        for _ in 0..50 {
            let nodes = self.world.env.cluster.ids_where(|host| {
                host.process.as_ref().is_some_and(|process| !is_recycled(process))
            });
            if nodes.is_empty() {
                break;
            }
            nodes.into_iter().for_each(|node| self.world.env.defragment(node));
            if self.world.env.cluster.members().len() < self.world.env.swarm.voter_count.into() {
                // The others retain some log for an absent member.
                (0..40).try_for_each(|_| self.await_applied())?;
            }
            self.sleep(500)?;
        }
        self.await_all("47: the logs are recycled", is_recycled)
    }

    /// Damages all checkpoints of all members. If `stops` is set, they are down meanwhile, and
    /// their root files are damaged too.
    fn damage(&mut self, stops: bool, mut is_hit: impl FnMut(NodeId, &IndexedLeaf) -> bool) {
        for node in self.world.env.cluster.members() {
            if stops {
                self.world.env.kill(node, true);
                self.world.env.start_after(node, Nanos::from_millis(self.rng.below(200)));
            }
            let disk = &mut self.world.env.cluster[node].disk;
            for file in disk.snapshot_files() {
                damage_checkpoint(disk, file, |leaf| is_hit(node, leaf));
                if stops && !disk.corrupted_files.contains(&file) {
                    disk.flip_bit(file, self.rng.below(disk.contents()[&file].len() as u64 + 1), 0);
                }
            }
        }
    }

    /// Damages random leaves, but spares each record on one member. The small tables have a copy in
    /// the index, and are not spared.
    fn damage_randomly(&mut self, stops: bool) {
        let members = self.world.env.cluster.members();
        let has_leaf_per_key = self.has_leaf_per_key();
        let mut rng = self.rng.fork();
        let voter_count = self.world.env.swarm.voter_count;
        let key_chance = if has_leaf_per_key { 8.0 / f64::from(self.key_count) } else { 0.5 };
        self.damage(stops, |node, leaf| {
            // Damage may stay unnoticed until a later episode, so each record is always spared on
            // the same member.
            let may_damage = |key| {
                let spared_node = NodeId((hash64(key) % u64::from(voter_count)) as u8 + 1);
                spared_node != node && members.contains(&spared_node)
            };
            match leaf.leaf_request().id {
                KEYS_TABLE => {
                    may_damage(if has_leaf_per_key { leaf.first_key() } else { &[] })
                        && rng.chance(key_chance)
                }
                _ if leaf.first_history_entry().is_some() => stops && may_damage(leaf.first_key()),
                [realm, _] => realm <= Kv::ID.0 && rng.chance(0.5),
            }
        });
    }

    fn await_repairs(&mut self) -> Result<()> {
        self.check_keys(None)?;
        self.recycle_logs()?;
        self.await_all("44: the damage is repaired", |process| {
            process.core.order.volume().checkpoints.damaged_extents.read() == 0
        })
    }

    fn received_bytes(&self) -> u64 {
        self.world
            .env
            .cluster
            .processes()
            .map(|(_, process)| process.core.order.volume().checkpoints.received_bytes.read())
            .sum()
    }

    /// Invariant 44: the members repair each other without a restart, and without fetching a
    /// checkpoint.
    pub(super) fn damage_all_members(&mut self, stops: bool) -> Result<()> {
        self.recycle_logs()?;
        self.damage_randomly(stops);
        self.world.env.stats.damage_rounds += 1;
        let halts = self.world.env.stats.halts;
        let received_bytes = self.received_bytes();
        self.check_keys(None)?;
        ensure!(self.world.env.stats.halts == halts, "44: damage has restarted a node");
        ensure!(
            stops || self.received_bytes() == received_bytes,
            "44: damage has made a node fetch a checkpoint"
        );
        self.await_repairs()
    }

    /// Invariant 44: a transfer does not start again when it meets damage.
    pub(super) fn transfer_from_damaged_members(&mut self) -> Result<()> {
        let node = self.follower()?;
        self.stop(node);
        self.fill()?;
        self.recycle_logs()?;
        self.damage_randomly(false);
        self.world.env.stats.damaged_transfers += 1;
        self.start(node);
        self.await_applied()?;
        let received_bytes = self.received_bytes();
        let state_bytes = self.process(node).core.apply.machine().size().bytes;
        ensure!(
            received_bytes < state_bytes / 4 * 5 + 4096,
            "44: a state of {state_bytes} bytes took {received_bytes} to transfer"
        );
        self.await_repairs()
    }

    /// Invariant 47: a member fetches the whole state if it has no room for the garbage that a
    /// delta leaves. It takes the delta after all if the whole state does not fit.
    pub(super) fn transfer_to_tight_disk(&mut self, is_large: bool) -> Result<()> {
        self.fill()?;
        self.recycle_logs()?;
        let node = self.follower()?;
        let checkpoint_bytes = self.process(node).core.order.volume().checkpoints.used_bytes.read();
        let fits_whole = !is_large || self.rng.chance(0.5);
        self.world.env.cluster[node].page_limit = (!fits_whole).then_some(checkpoint_bytes / 2 * 3);
        self.stop(node);
        self.world.env.cluster[node].state_limit = Some(checkpoint_bytes / 7 * 6);
        (0..self.key_count.min(64)).step_by(2).try_for_each(|key| self.put(key))?;
        self.recycle_logs()?;
        self.start(node);
        self.await_applied()?;
        self.world.env.cluster[node].state_limit = None;
        self.world.env.cluster[node].page_limit = None;
        // A small delta is complete before its first extents are durable.
        let is_whole = self.received_bytes() >= self.value_bytes * u64::from(self.key_count);
        ensure!(
            is_whole || !is_large || !fits_whole,
            "47: node {node} has added a delta to a checkpoint at its limit"
        );
        self.check_keys(None)
    }

    /// Invariant 45: a key without an intact copy affects no other key.
    pub(super) fn lose_key(&mut self) -> Result<()> {
        let key = self.random_key();
        self.put(key)?;
        self.recycle_logs()?;
        self.damage(true, |_, leaf| {
            leaf.leaf_request().id == KEYS_TABLE && leaf.first_key() == key_bytes(key)
        });
        self.check_keys(Some(key))?;
        self.await_all("45: the loss is reported", |process| lost_count(process) == 1)?;
        self.put(key)?; // The leader must reject this.
        self.check_keys(Some(key))?;
        self.values.remove(&key);
        self.drop_losses()
    }

    /// Invariant 45: the keys remain readable and writable without their history.
    pub(super) fn lose_history(&mut self) -> Result<()> {
        self.put(0)?;
        self.recycle_logs()?;
        let leader = self.leader()?;
        let kv = self.process(leader).core.apply.machine().realm::<Kv>();
        let old_revision =
            Some(kv.revision() - 1).filter(|revision| *revision >= kv.compact_revision());
        self.damage(true, |_, leaf| leaf.first_history_entry().is_some());
        self.await_all("45: the loss is reported", |process| lost_count(process) == 1)?;
        self.put(0)?;
        self.delete(1..3)?;
        self.check_keys(None)?;
        if let Some(revision) = old_revision {
            ensure!(
                self.read(leader, 0, revision)?.0 == Status::Lost,
                "45: a lost version is readable"
            );
        }
        self.drop_losses()
    }

    fn drop_losses(&mut self) -> Result<()> {
        let leader = self.leader()?;
        let process =
            self.world.env.cluster[leader].process.as_mut().expect("the leader is running");
        let LossReport { losses, blocked_command } =
            process.core.order.status(Nanos(0)).loss_report;
        let ranges = losses.into_iter().map(|loss| loss.range).collect();
        process.admin.requests.send((u64::MAX, AdminRequest::Drop(ranges, blocked_command)));
        self.world.env.wake(leader, Nanos(0));
        self.await_all("45: the loss is dropped", |process| lost_count(process) == 0)?;
        self.world.env.stats.dropped_losses += 1;
        if self.rng.chance(0.5) {
            self.damage(true, |_, _| false);
        }
        self.await_repairs()
    }
}
