//! Decides whether the faults have destroyed all copies of some data. A run may then end early.

use std::collections::BTreeSet;

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{Index, NodeId};
use quorate_wal as wal;
use quorate_wal::message::Base;

use crate::cluster::Cluster;
use crate::disk::VirtualDisk;
use crate::environment::Environment;
use crate::host::{Host, expected_owner};
use crate::oracles::decode_root;

/// Whether the cluster cannot serve because committed data is missing from all disks.
pub fn is_cluster_blocked(env: &mut Environment) -> bool {
    // If only some leaves are lost, a node can lead, and the cluster waits for `quorate lost`.
    let is_waiting = env.cluster.leader().is_none() || reports_lost_keys(&env.cluster);
    is_waiting && !is_recoverable(env)
}

/// Whether a node tells the operator why the cluster is blocked.
pub fn is_reported(cluster: &Cluster) -> bool {
    reports_lost_keys(cluster)
        || cluster.replicas().any(|replica| replica.election_deadlock().is_some())
}

fn reports_lost_keys(cluster: &Cluster) -> bool {
    cluster
        .processes()
        .any(|(_, process)| process.core.order.volume().checkpoints.lost_ranges.read() > 0)
}

/// Whether the disks together hold all committed batches after the newest intact snapshot, or from
/// index 1 on if there is no such snapshot.
fn is_recoverable(env: &mut Environment) -> bool {
    let mut newest_snapshot = Index(0);
    let mut intact_indexes = BTreeSet::new();
    for host in env.cluster.iter_mut() {
        let owner = expected_owner(host.id);
        let Ok(recovery) = wal::examine(&mut host.disk, &env.swarm.params, owner) else { continue };

        // Batches up to the base are no longer part of the log.
        let base = recovery.superblock.hard_state.base.index;
        let present_slots =
            recovery.log.slots().filter(|slot| slot.is_present() && slot.index > base);
        intact_indexes.extend(present_slots.map(|slot| slot.index));

        newest_snapshot = newest_snapshot.max(newest_intact_snapshot(&mut host.disk));
    }

    (newest_snapshot.0 + 1..=env.oracles.commit_index().0)
        .all(|index| intact_indexes.contains(&Index(index)))
}

/// The index of the newest snapshot that loads from this disk, or 0.
fn newest_intact_snapshot(disk: &mut VirtualDisk) -> Index {
    let mut newest_index = Index(0);
    for file in disk.snapshot_files() {
        let Some(index) = file.snapshot_index() else { continue };
        let is_intact = decode_root(&disk.contents()[&file]).is_some_and(|root| {
            let base = Base { index, ..Base::default() };
            quorate_checkpoint::load(
                &quorate_all_protocols::realms(),
                base,
                &root,
                |file, offset, buf| BlockingDisk::read(disk, file, offset, buf),
            )
            .is_ok()
        });
        if is_intact {
            newest_index = newest_index.max(index);
        }
    }
    newest_index
}

/// Whether this node lacks an uncommitted batch that no node can recover. This happens when the
/// only complete copy is damaged, and any other copies were torn by a power loss.
pub fn has_unrecoverable_batch(env: &Environment, node: NodeId) -> bool {
    let Some(replica) = env.cluster[node].replica() else { return false };
    let Some(lost_index) = replica.log().first_unknown() else { return false };

    // A truncated batch from an older epoch cannot replace the lost batch.
    let epoch = replica.log().header(lost_index).map(|header| header.epoch);
    let has_batch = |host: &Host| match &host.process {
        None => host.disk.has_batch(lost_index, epoch),
        // On a running node, look only at the batch's location in the log, so that leftovers in a
        // reused segment do not count.
        Some(process) => process.core.wal.log().location(lost_index).is_some_and(|location| {
            let file = File::Segment(location.file);
            host.disk.has_batch_at(file, location.page as usize, lost_index, epoch)
        }),
    };

    lost_index > env.oracles.commit_index() && !env.cluster.iter().any(has_batch)
}
