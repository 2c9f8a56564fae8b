//! Formats a data directory. The superblock is written last, so that a directory whose formatting
//! was interrupted is not mistaken for a valid one.

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{BootCount, Build, ClusterId, MemberId, Membership};

use crate::error::OpenError;
use crate::layout::Params;
use crate::message::{Base, HardState};
use crate::superblock::{FILE_BYTES, Superblock};

/// Creates an empty log. `config` is the initial membership, or is empty for a node that will join
/// an existing cluster. Such a node does not vote until the log records its incarnation, because an
/// earlier node with its id may already have voted.
///
/// `boot` must exceed every earlier boot count of this node id, or the node's commands are mistaken
/// for duplicates. The current wall-clock time in milliseconds meets this requirement.
pub fn format(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    member_id: MemberId,
    config: Membership,
    boot: BootCount,
    params: &Params,
) -> Result<(), OpenError> {
    if let Some(&(file, _)) = disk.files()?.first() {
        return Err(OpenError::Exists { file });
    }
    format_at_base(disk, (cluster, member_id), config, boot, Base::default(), params)
}

/// Like `format`, but the log starts after the checkpoint at `base`. That checkpoint must already
/// be on the disk, because a directory with a superblock counts as complete.
pub fn format_at_base(
    disk: &mut impl BlockingDisk,
    (cluster, member_id): (ClusterId, MemberId),
    config: Membership,
    boot: BootCount,
    base: Base,
    params: &Params,
) -> Result<(), OpenError> {
    params.validate().map_err(OpenError::InvalidParams)?;

    let is_checkpoint_file =
        |file| matches!(file, File::Pages(_)) || file == File::Snapshot(base.index);
    if let Some((file, _)) = disk.files()?.into_iter().find(|(file, _)| !is_checkpoint_file(*file))
    {
        return Err(OpenError::Exists { file });
    }

    for index in 0..params.segments {
        disk.create(File::Segment(index), params.segment_bytes)?;
    }

    let superblock = Superblock {
        cluster,
        node: member_id.id,
        generation: 1,
        parent_hash: 0,
        era: 1,
        era_start: base.index,
        older_eras: Vec::new(),
        segment_bytes: params.segment_bytes,
        header_slots: params.header_slots,
        window_batches: params.window_batches,
        recycled_index: base.index,
        watermark: base.index,
        file_count: params.segments,
        build: Build::current(),
        hard_state: HardState {
            config,
            incarnation: member_id.incarnation,
            boot,
            promised: base.epoch,
            last_epoch: base.epoch,
            commit: base.index,
            base,
            ..HardState::default()
        },
    };

    disk.create(File::Superblock, FILE_BYTES)?;
    superblock.write(disk)?;
    // Write the superblock's second generation right away, so that `choose_newest` needs no special
    // case for a new directory.
    superblock.successor().write(disk)
}
