//! Invariants 39 to 43: checkpoints match the state and stay intact while they are retained,
//! commands find their table pages in memory, deltas reproduce the sender's state, and read-only
//! views of a table stay readable.

use std::ops::Bound;

use anyhow::{Result, anyhow, bail};
use quorate_api::register::Registers;
use quorate_base::checksum::hash64;
use quorate_base::meter::Meter;
use quorate_base::{Index, NodeId};
use quorate_pipeline::node::CoreStages;
use quorate_tables::access::{Cursor, Fallible};
use quorate_tables::{Table, TableKey};
use quorate_wal::pages::{Root, locate};

use super::Oracles;
use super::snapshots::{files_at, is_intact};
use crate::disk::VirtualDisk;

/// The number of checkpoints after which a read-only view of a table is verified. By then the node
/// would have overwritten the view's extents on disk, had the view not pinned them.
const READ_VIEW_AGE: u8 = 5;

/// Only every eighth checkpoint above this size is read, because that would dominate the run.
const LARGE_CHECKPOINT_BYTES: u64 = 2 << 20;

/// Decodes a checkpoint root. Returns `None` if the file is damaged.
pub fn decode_root(image: &[u8]) -> Option<Root> {
    Root::decode(image).filter(|_| is_intact(image))
}

impl Oracles {
    pub(super) fn check_checkpoints(
        &mut self,
        core: &CoreStages,
        disk: &VirtualDisk,
    ) -> Result<()> {
        let replica = core.order.replica();
        let volume = core.order.volume();
        let node_id = replica.node_id();
        let counters = &volume.checkpoints;
        if counters.prefetch_misses.read() > 0 {
            bail!("41: node {node_id} applies a command whose leaves it has not requested");
        }
        if counters.failed_deltas.read() > 0 {
            bail!("42: node {node_id} received a delta that does not reproduce the sender's state");
        }

        let registers = core.apply.machine().realm::<Registers>().table();
        let view = self.read_views.entry(node_id).or_default();
        if view.is_none() && registers.evicted_count() > 0 {
            *view = Some((registers.view(), 0));
        }

        let Some(&newest_base) = replica.snapshots().last() else { return Ok(()) };
        let checked_index = &mut self.views.entry(node_id).or_default().checkpoint_index;
        if std::mem::replace(checked_index, newest_base.index) == newest_base.index {
            return Ok(());
        }
        self.check_read_view(node_id)?;

        if counters.used_bytes.read() > LARGE_CHECKPOINT_BYTES
            && !counters.completed.read().is_multiple_of(8)
        {
            return Ok(());
        }
        for root in replica.snapshots().iter().filter_map(|base| root_at(disk, base.index)) {
            check_extents(node_id, &root, disk)?;
        }

        let Some(root) = root_at(disk, newest_base.index) else { return Ok(()) };
        let load_result = quorate_checkpoint::load(
            core.apply.machine().specs(),
            newest_base,
            &root,
            |file, offset, buf| disk.extent_store.read_intact(file, offset, buf),
        );
        let mut machine = load_result.map_err(|error| anyhow!("39: node {node_id}: {error}"))?;
        self.check_digest(node_id, newest_base.index, machine.digest())
    }

    /// Counts a checkpoint against the node's read view, and verifies the view once it is old.
    fn check_read_view(&mut self, node_id: NodeId) -> Result<()> {
        let view = self.read_views.entry(node_id).or_default();
        view.iter_mut().for_each(|(_, age)| *age += 1);

        if let Some((view, _)) = view.take_if(|(_, age)| *age > READ_VIEW_AGE) {
            let mut copy = Table::new();
            let meter = Meter::unlimited();
            let mut records = view.ascend(Bound::Unbounded, Fallible::wait(&meter))?;
            while let Some((key, value)) = records.try_next()? {
                copy.put(TableKey::new(&key.to_vec()).expect("a stored key"), value, &meter);
            }
            if copy.digest() != view.digest() {
                bail!("43: a read view of node {node_id} has changed since it was created");
            }
        }
        Ok(())
    }
}

/// The root of the checkpoint at `index`, if the oracles can rely on it.
///
/// Skips an index that has two files, because one may be a damaged root file that the other
/// replaces. Also skips corrupted files, because pages that a fault has reverted can form an intact
/// root file that was removed long ago.
fn root_at(disk: &VirtualDisk, index: Index) -> Option<Root> {
    let files = files_at(index);
    let is_corrupted = files.iter().any(|file| disk.corrupted_files.contains(file));
    match files.map(|file| disk.contents().get(&file)) {
        [Some(image), None] | [None, Some(image)] if !is_corrupted => decode_root(image),
        _ => None,
    }
}

/// Invariant 40: the disk has confirmed each extent of the checkpoint, and none was overwritten.
fn check_extents(node_id: NodeId, root: &Root, disk: &VirtualDisk) -> Result<()> {
    let extents = disk.extent_store.extents();
    let is_lost = |slot, checksum| {
        extents.get(&locate(slot, root.extent_bytes)).is_none_or(|bytes| hash64(bytes) != checksum)
    };

    if let Some(extent) = root.extents.iter().find(|extent| is_lost(extent.slot, extent.checksum)) {
        let index = root.index;
        let slot = extent.slot;
        bail!(
            "40: node {node_id} counts its checkpoint at {index}, but slot {slot} lacks \
             its extent"
        );
    }
    Ok(())
}
