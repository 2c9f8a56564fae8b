//! Writes a checkpoint from a snapshot with blocking calls, before a node runs. Restores and
//! imports use this module.
//!
//! Leaves and history blocks go to the disk as soon as they are built, so the snapshot may be larger
//! than the memory.

use std::collections::BTreeSet;

use quorate_api::{Machine, Realms};
use quorate_base::ports::{BlockingDisk, DiskFault, File};
use quorate_base::{Block, BlockMut, ClusterId, Index, checksum};
use quorate_tables::checkpoint::{
    CheckpointIndex, CorruptionError, DeltaReceiver, ReceiveStep, SnapshotConverter, StateParts,
};
use quorate_tables::snapshot::{Loader, SnapshotError};
use quorate_wal::message::Base;
use quorate_wal::pages::{Extent, Root, locate};
use quorate_wal::snapshot::{self, SnapshotFileError, Trailer, round_up_to_page};

/// The size of one read from a snapshot file.
const READ_BYTES: u64 = 1 << 20;

/// Why no checkpoint could be written from a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    #[error("{0}; check the device and its free space")]
    Disk(#[from] DiskFault),
    #[error("the snapshot cannot be loaded: {0}")]
    Snapshot(#[from] SnapshotError),
    #[error("the checkpoint does not match the snapshot: {0}")]
    Checkpoint(#[from] CorruptionError),
    #[error(transparent)]
    RootFile(#[from] SnapshotFileError),
}

/// Converts the bytes of a snapshot into a checkpoint. Call `feed` with all bytes in order, and
/// then `finish`.
pub struct Conversion {
    loader: Loader,
    converter: SnapshotConverter,
    writer: ExtentWriter,
}

/// Turns the converter's output into extents, and writes them to consecutive slots of the page
/// files.
struct ExtentWriter {
    receiver: DeltaReceiver,
    root: Root,
    page_files: BTreeSet<File>,
    next_slot: u32,
}

impl Conversion {
    /// Starts to convert the snapshot at `index`, for a directory without page files.
    pub fn new(realms: &Realms, index: Index, extent_bytes: u64) -> Conversion {
        let machine = Machine::new(realms);
        let required_tables = machine.tables().into_iter().map(|(id, _)| id).collect();
        let receiver = DeltaReceiver::new(&CheckpointIndex::new(extent_bytes));
        let root = Root { index, extent_bytes, extents: Vec::new(), manifest: Vec::new() };
        Conversion {
            loader: Loader::new(index),
            converter: SnapshotConverter::new(index.0, machine.summary_fns(), required_tables),
            writer: ExtentWriter { receiver, root, page_files: BTreeSet::new(), next_slot: 0 },
        }
    }

    pub fn feed(&mut self, disk: &mut impl BlockingDisk, bytes: &[u8]) -> Result<(), ConvertError> {
        self.loader.feed(bytes)?;
        self.writer.write(disk, self.converter.convert(&mut self.loader))
    }

    /// Feeds all data of a snapshot file. `read` fills a buffer from an offset in that file.
    pub fn feed_file<D: BlockingDisk>(
        &mut self,
        disk: &mut D,
        trailer: &Trailer,
        mut read: impl FnMut(&mut D, u64, &mut [u8]) -> Result<(), DiskFault>,
    ) -> Result<(), ConvertError> {
        for offset in (0..trailer.length).step_by(READ_BYTES as usize) {
            let len = READ_BYTES.min(trailer.length - offset);
            let mut pages = BlockMut::zeroed(round_up_to_page(len) as usize);
            read(disk, offset, pages.bytes_mut())?;
            self.feed(disk, &pages.bytes()[..len as usize])?;
        }
        Ok(())
    }

    /// Writes the remaining extents, and then the root to `file`. The checkpoint is valid only once
    /// its root is written.
    pub fn finish(
        self,
        disk: &mut impl BlockingDisk,
        cluster: ClusterId,
        file: File,
        base: Base,
    ) -> Result<(), ConvertError> {
        let Conversion { loader, converter, mut writer } = self;

        writer.write(disk, converter.finish(loader.finish()?))?;
        let root = writer.root.encode_twice(cluster, &base);
        snapshot::write(disk, cluster, file, std::iter::once(root), base)?;
        Ok(())
    }
}

impl ExtentWriter {
    fn write(&mut self, disk: &mut impl BlockingDisk, part: Vec<u8>) -> Result<(), ConvertError> {
        self.receiver.push(part);
        while self.receiver.has_work() {
            match self.receiver.step()? {
                ReceiveStep::More | ReceiveStep::PartConsumed => {}
                ReceiveStep::Extent(number, block) => self.write_extent(disk, number, &block)?,
                ReceiveStep::Done { manifest, extents } => {
                    let is_used = |extent: &Extent| extents.binary_search(&extent.number).is_ok();
                    self.root.extents.retain(is_used);
                    self.root.manifest = manifest;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Writes an extent and reads it back, because this checkpoint may become the only copy of the
    /// state.
    fn write_extent(
        &mut self,
        disk: &mut impl BlockingDisk,
        number: u64,
        block: &Block,
    ) -> Result<(), DiskFault> {
        let (file, offset) = locate(self.next_slot, self.root.extent_bytes);
        if self.page_files.insert(file) {
            disk.create(file, 0)?;
        }

        disk.write(file, offset, block)?;

        let mut read_back = BlockMut::zeroed(block.len());
        disk.read(file, offset, read_back.bytes_mut())?;
        if read_back.bytes() != &block[..] {
            let reason = "the data differs from what was written".into();
            return Err(DiskFault { operation: "read", file, offset, reason });
        }

        self.root.extents.push(Extent {
            number,
            checksum: checksum::hash64(block),
            slot: self.next_slot,
        });
        self.next_slot += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests;
