//! Invariant 20: a node's snapshots are intact when it verifies them, and exist while it needs
//! them.

use anyhow::{Result, bail};
use quorate_base::ports::File;
use quorate_base::{Build, Index, PAGE, checksum};
use quorate_replica::Replica;
use quorate_wal::pages::Root;
use quorate_wal::snapshot::Trailer;

use crate::disk::VirtualDisk;
use crate::host::{CLUSTER, Host};

/// What the oracles know about the snapshots of one node. Only the announced index survives a
/// restart.
#[derive(Clone, Debug, Default)]
pub struct SnapshotRecord {
    /// The index of the newest snapshot that the node has verified.
    verified_index: Index,
    /// The index of the newest snapshot that the node has reported to its peers.
    announced_index: Index,
    /// The completely written snapshot files that the node must keep until its state machine is
    /// loaded. `None` once the state machine is loaded.
    required_files: Option<Vec<File>>,
    has_had_state: bool,
}

impl SnapshotRecord {
    pub fn after_restart(&self) -> SnapshotRecord {
        SnapshotRecord { announced_index: self.announced_index, ..SnapshotRecord::default() }
    }

    pub fn check(&mut self, replica: &Replica, host: &Host, is_first_check: bool) -> Result<()> {
        self.check_verified(replica, host)?;
        self.check_announced(replica, is_first_check)?;
        self.check_required(replica, &host.disk)?;

        let base = replica.log().base().index;
        let has_file = || files_at(base).iter().any(|file| host.disk.contents().contains_key(file));
        if base.0 > 0 && !replica.is_stateless() && !has_file() {
            bail!("20: node {} has its base at {base}, but no snapshot file for it", host.id);
        }
        Ok(())
    }

    fn check_verified(&mut self, replica: &Replica, host: &Host) -> Result<()> {
        let newest_index = replica.snapshots().last().map(|base| base.index);
        let Some(index) = newest_index.filter(|&index| index > self.verified_index) else {
            return Ok(());
        };
        self.verified_index = index;

        // A crash may have torn the last footer of a root that an earlier process wrote.
        let may_use_half = host.had_root_at_start(index);
        let is_usable =
            |image: &Vec<u8>| is_intact(image) || may_use_half && has_intact_half(image);
        let is_present = |file| {
            host.disk.corrupted_files.contains(file)
                || host.disk.contents().get(file).is_some_and(is_usable)
        };
        if !files_at(index).iter().any(is_present) {
            bail!("20: node {} reports the incomplete snapshot at {index} as verified", host.id);
        }
        Ok(())
    }

    /// After a restart, the log must still reach the snapshot that the node has announced. A leader
    /// that counted this snapshot may have discarded the log below it.
    fn check_announced(&mut self, replica: &Replica, is_first_check: bool) -> Result<()> {
        let node_id = replica.node_id();
        let last_index = replica.last_index();
        let announced_index = self.announced_index;
        if is_first_check && last_index < announced_index {
            bail!(
                "20: node {node_id} announced a snapshot at {announced_index}, but its log now \
                 ends at {last_index}"
            );
        }

        if !replica.is_log_full() {
            self.announced_index = announced_index.max(replica.snapshot_index());
        }
        Ok(())
    }

    /// A node must keep its snapshots until it has loaded a state.
    fn check_required(&mut self, replica: &Replica, disk: &VirtualDisk) -> Result<()> {
        let has_state = !replica.is_loading_state() && !replica.is_stateless();
        self.has_had_state |= has_state;
        if has_state || replica.is_resetting_log() {
            self.required_files = None;
            return Ok(());
        }

        let files = self.required_files.take().unwrap_or_else(|| self.files_to_keep(disk));
        let files = self.required_files.insert(files);
        if let Some(file) = files.iter().find(|file| !disk.contents().contains_key(file)) {
            bail!("20: node {} removed {file} before it had loaded a state", replica.node_id());
        }
        Ok(())
    }

    fn files_to_keep(&self, disk: &VirtualDisk) -> Vec<File> {
        // A node that has dropped its state to fetch a peer's state needs to keep only its newest
        // snapshot.
        let is_required =
            |file: &File| !self.has_had_state || file.snapshot_index() == Some(self.verified_index);

        // Only completely written snapshots are required. The node may delete partly fetched ones.
        let snapshots =
            disk.contents().iter().rev().take_while(|(file, _)| file.snapshot_index().is_some());
        let sealed_snapshots = snapshots.filter(|(_, image)| is_sealed(image));
        sealed_snapshots.map(|(file, _)| *file).filter(is_required).collect()
    }
}

/// The two files that can hold the snapshot at `index`.
pub fn files_at(index: Index) -> [File; 2] {
    [File::Snapshot(index), File::AltSnapshot(index)]
}

fn decode_trailer(image: &[u8]) -> Option<Result<Option<Trailer>, (u16, Build)>> {
    image.len().checked_sub(PAGE).map(|offset| Trailer::decode(&image[offset..]))
}

/// Whether a snapshot file was completely written. The file may have been damaged since, or may
/// come from another build.
fn is_sealed(image: &[u8]) -> bool {
    !matches!(decode_trailer(image), None | Some(Ok(None)))
}

/// Whether a snapshot file's contents match the hash in its trailer.
pub fn is_intact(image: &[u8]) -> bool {
    let Some(Ok(Some(trailer))) = decode_trailer(image) else { return false };
    image
        .get(..trailer.length as usize)
        .is_some_and(|data| checksum::hash128(data) == trailer.data_hash)
}

fn has_intact_half(image: &[u8]) -> bool {
    image.chunks((image.len() / 2).max(1)).any(|half| Root::decode_half(CLUSTER, half).is_some())
}
