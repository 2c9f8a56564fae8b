//! Formats a data directory: writes the segments first and the superblock last, so that an interrupted format does
//! not count as a data directory.

use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{Block, BootCount, Build, Chain, ClusterId, Epoch, Index, MemberId, Membership, Nanos};

use crate::OpenError;
use crate::layout::Params;
use crate::message::{Base, HardState};
use crate::snapshot;
use crate::superblock::{FILE_BYTES, Superblock};

/// Creates an empty log. `config` is the founding configuration, or empty for a joining node. A joining node does not vote until
/// the log records its incarnation, because an earlier node with its id may already have voted. `boot` must exceed every earlier
/// boot count of this node id, or the node's commands are mistaken for duplicates. The wall clock in milliseconds meets this
/// requirement.
pub fn format(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    member_id: MemberId,
    config: Membership,
    boot: BootCount,
    params: &Params,
) -> Result<(), OpenError> {
    create_files(disk, cluster, member_id, config, boot, params, None)
}

/// Like `format`, but the log starts from a snapshot, whose data are `chunks`, in order. All founding members must
/// get the same chunks, or they belong to different clusters.
pub fn format_from_snapshot(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    member_id: MemberId,
    config: Membership,
    boot: BootCount,
    params: &Params,
    chunks: impl Iterator<Item = Block>,
) -> Result<(), OpenError> {
    const FIRST_INDEX: Index = Index(1);
    let file = File::Snapshot(FIRST_INDEX);
    if let Some((file, _)) = disk.files()?.first() {
        return Err(OpenError::Exists { file: *file });
    }
    let base = |hash| Base { index: FIRST_INDEX, epoch: Epoch(1), chain: Chain(hash), ticks: Nanos(0) };
    // Write the snapshot first, because a directory with a superblock must be complete.
    let base = snapshot::write(disk, cluster, file, chunks, base)?;
    format_at_base(disk, (cluster, member_id), config, boot, base, params)
}

/// Like `format_from_snapshot`, but for a snapshot file that already exists and is sealed for this cluster.
pub fn format_at_base(
    disk: &mut impl BlockingDisk,
    (cluster, member_id): (ClusterId, MemberId),
    config: Membership,
    boot: BootCount,
    base: Base,
    params: &Params,
) -> Result<(), OpenError> {
    create_files(disk, cluster, member_id, config, boot, params, Some(base))
}

fn create_files(
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    member_id: MemberId,
    config: Membership,
    boot: BootCount,
    params: &Params,
    snapshot_base: Option<Base>,
) -> Result<(), OpenError> {
    params.validate().map_err(OpenError::InvalidParams)?;
    let base = snapshot_base.unwrap_or_default();
    let snapshot_file = File::Snapshot(base.index);
    if let Some((file, _)) = disk.files()?.iter().find(|(file, _)| snapshot_base.is_none() || *file != snapshot_file) {
        return Err(OpenError::Exists { file: *file });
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
    // Write the second generation right away, so that reading the superblock (`choose`) needs no special case for a new
    // directory.
    superblock.successor().write(disk)
}
