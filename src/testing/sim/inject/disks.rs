//! Faults of disks, and damage to stored data.

use quorate_base::ports::File;
use quorate_base::{Index, Nanos, NodeId, PAGE};

use super::processes;
use crate::atlas::Region;
use crate::environment::Environment;
use crate::event::{FaultStep, StalePage};
use crate::faults::Fault;
use crate::host::Host;

/// Makes a disk fail every request, unless it may hold the only copy of data that another disk has
/// lost.
pub fn fail(env: &mut Environment, node: NodeId, duration: Nanos) {
    let disk = &mut env.cluster[node].disk;
    if !disk.persists_all_writes {
        disk.options.is_dead = true;
        env.schedule(duration, FaultStep::RestoreDisk(node));
    }
}

pub fn fill(env: &mut Environment, node: NodeId, duration: Nanos) {
    env.cluster[node].disk.options.is_full = true;
    env.schedule(duration, FaultStep::RestoreDisk(node));
}

pub fn slow_down(env: &mut Environment, node: NodeId, duration: Nanos) {
    env.cluster[node].disk.options.latency_factor = 100;
    // In every third world, the disk stays slow until the fault phase ends.
    if !env.seed.is_multiple_of(3) {
        env.schedule(duration, FaultStep::RestoreDisk(node));
    }
}

/// Ends the temporary faults of a disk.
pub fn restore(env: &mut Environment, node: NodeId) {
    let stall_chance = if env.is_fault_phase() { env.swarm.disk_options.stall_chance } else { 0.0 };

    let options = &mut env.cluster[node].disk.options;
    options.is_dead = false;
    options.is_full = false;
    options.latency_factor = 1;
    options.stall_chance = stall_chance;
    options.delay_writes_until = None;
}

/// Corrupts a random stored page, if `VirtualDisk::can_damage` allows that damage.
pub fn corrupt_page(env: &mut Environment, node: NodeId, fault: Fault, duration: Nanos) {
    let Some((file, page)) = (0..20).find_map(|_| pick_page(env, node)) else { return };
    env.log(|| format!("  {file}, page {page} of node {node}"));

    let disk = &mut env.cluster[node].disk;
    match fault {
        Fault::StalePage => {
            let old_bytes = disk.contents()[&file][page * PAGE..(page + 1) * PAGE].to_vec();
            let stale_page = StalePage { node, disk_serial: disk.serial, file, page, old_bytes };
            env.schedule(duration, FaultStep::Rollback(stale_page));
        }
        Fault::BadSector => disk.mark_unreadable(file, page),
        _ => {
            let bit = env.fault_rng.below(PAGE as u64 * 8) as usize;
            disk.flip_bit(file, (page * PAGE + bit / 8) as u64, bit % 8);
        }
    }
}

/// Makes one attempt to find a page that may be damaged.
fn pick_page(env: &mut Environment, node: NodeId) -> Option<(File, usize)> {
    let disk = &env.cluster[node].disk;
    let files: Vec<(File, usize)> =
        disk.contents().iter().map(|(file, image)| (*file, image.len() / PAGE)).collect();
    let (file, page_count) = *env.fault_rng.pick(&files);
    if page_count == 0 {
        return None;
    }

    let page = env.fault_rng.below(page_count as u64) as usize;
    if !disk.can_damage(file, (page * PAGE) as u64, PAGE) {
        return None;
    }

    let bytes = &disk.contents()[&file][page * PAGE..(page + 1) * PAGE];
    if bytes.iter().all(|&byte| byte == 0) && env.fault_rng.chance(0.9) {
        return None; // Prefer pages that hold data.
    }
    Some((file, page))
}

pub fn roll_back(env: &mut Environment, stale_page: StalePage) {
    let StalePage { node, disk_serial, file, page, old_bytes } = stale_page;
    let disk = &mut env.cluster[node].disk;
    if disk.serial != disk_serial || !disk.can_damage(file, (page * PAGE) as u64, PAGE) {
        return;
    }
    let Some(image) = disk.contents_mut().get_mut(&file) else { return };
    let Some(page_bytes) = image.get_mut(page * PAGE..(page + 1) * PAGE) else { return };

    let is_changed = *page_bytes != old_bytes;
    page_bytes.copy_from_slice(&old_bytes);
    disk.fault_stats.bit_flips += 1;
    if is_changed {
        disk.corrupted_files.insert(file);
        env.log(|| format!("  {file}, page {page} of node {node} is rolled back"));
    }
}

/// Corrupts the node's newest committed batch, and cuts the power. Returns whether it did.
pub fn corrupt_tail(env: &mut Environment, node: NodeId) -> bool {
    // Damage only a committed batch. An uncommitted batch may have no other copy, and the cluster
    // could then never determine whether it was committed.
    let Some(replica) = env.cluster[node].replica() else { return false };
    let index = replica.durable().min(env.oracles.commit_index());

    let is_corrupted = corrupt_batch(env, node, index, false);
    if is_corrupted {
        processes::cut_power(env, node);
    }
    is_corrupted
}

pub fn corrupt_body_and_frame(env: &mut Environment, node: NodeId) {
    let host = &env.cluster[node];
    let Some(replica) = host.replica() else { return };
    let base = replica.log().base().index;
    let up_to = replica.durable().min(host.disk.durability.durable_index).max(base);

    for _ in 0..20 {
        let index = Index(env.fault_rng.between(base.0, up_to.0));
        if corrupt_batch(env, node, index, true) {
            if env.fault_rng.chance(0.5) {
                processes::cut_power(env, node);
            }
            return;
        }
    }
}

/// Injects `Fault::LoseLastBatch` if some node's log ends with a committed batch that this node may
/// lose, and otherwise tries again later. Returns the damaged node.
pub fn lose_last_batch(env: &mut Environment, remaining_attempts: u32) -> Option<NodeId> {
    let index = env.oracles.commit_index();
    let node = env.cluster.iter().find(|host| may_lose_last_batch(host, index)).map(|host| host.id);
    let Some(node) = node else {
        env.schedule(Nanos::from_millis(10), FaultStep::LoseLastBatch(remaining_attempts));
        return None;
    };

    // The restart records the batch as durable in the superblock.
    assert!(!env.swarm.has_door_clients, "the clients of the doors would miss this start");
    env.kill(node, false);
    env.start(node, |_| {});
    if !corrupt_batch(env, node, index, true) {
        return None;
    }

    // The damaged node starts first, so that it campaigns first.
    for other in env.cluster.running_nodes() {
        let delay_ms = if other == node { 1 } else { env.swarm.election_timeout_ms / 2 };
        env.restart(other, Nanos::from_millis(delay_ms));
    }
    Some(node)
}

fn may_lose_last_batch(host: &Host, index: Index) -> bool {
    let ends_at_index = host.replica().is_some_and(|replica| {
        [replica.commit(), replica.durable(), replica.last_index()] == [index; 3]
    });

    let mut atlas = host.disk.atlas.clone();
    atlas.durable_index = index;
    ends_at_index
        && atlas.allows_region(Region::Body(index.0))
        && atlas.allows_region(Region::Frame(index.0))
}

/// Corrupts a node's base snapshot, if the disk's `FaultAtlas` allows that damage and all other
/// nodes are healthy. Tries again later if no node qualifies.
pub fn corrupt_snapshot(env: &mut Environment, remaining_attempts: u32) {
    let cluster = &env.cluster;
    let eligible_snapshot = |node: NodeId| {
        let index = cluster[node].replica()?.log().base().index;
        let is_eligible = index.0 > 0
            && cluster[node].disk.can_damage(File::Snapshot(index), 0, PAGE)
            && cluster.are_others_healthy(node);
        is_eligible.then_some((node, index))
    };
    let snapshots: Vec<_> = env.swarm.founders().filter_map(eligible_snapshot).collect();
    if snapshots.is_empty() {
        return env
            .schedule(Nanos::from_millis(20), FaultStep::CorruptSnapshot(remaining_attempts));
    }

    let (node, index) = *env.fault_rng.pick(&snapshots);
    let offset = env.fault_rng.below(64);
    env.cluster[node].disk.damage_root(File::Snapshot(index), offset, 3);
    env.log(|| format!("  snapshot {index} of node {node}"));
    processes::cut_power(env, node);
}

/// Flips a bit in a batch's body, and optionally in its frame, if the disk's `FaultAtlas` allows
/// that damage. Returns whether the batch was corrupted.
fn corrupt_batch(env: &mut Environment, node: NodeId, index: Index, include_frame: bool) -> bool {
    let Host { process: Some(process), disk, .. } = &mut env.cluster[node] else { return false };
    let Some(location) = process.core.wal.log().location(index) else { return false };
    let is_allowed = disk.atlas.allows_region(Region::Body(index.0))
        && (!include_frame || disk.atlas.allows_region(Region::Frame(index.0)));
    if !is_allowed {
        return false;
    }

    let file = File::Segment(location.file);
    disk.flip_bit(file, location.body_offset() + env.fault_rng.below(64), 3);
    if include_frame {
        disk.flip_bit(file, location.frame_offset() + env.fault_rng.below(64), 5);
    }
    env.log(|| format!("  batch {index} of node {node}"));
    true
}
