//! Formats a data directory: writes the segments first and the superblock last, so that an interrupted format does
//! not count as a data directory.

use quorate_base::ports::{File, Media};
use quorate_base::{Block, BootCount, Build, Chain, ClusterId, Epoch, Index, MemberId, Membership, Nanos};

use crate::OpenError;
use crate::layout::Params;
use crate::parcel::{Base, Marks};
use crate::snapshot;
use crate::superblock::{FILE_BYTES, Super};

/// Creates a new, empty log for a node with a random incarnation. `config` is the founding configuration, or empty for a joining
/// node. A joining node does not vote until the log names its incarnation, since an earlier holder of its id may have voted
/// already. `boot` is the initial boot count. It must exceed every boot count that this id ever had, or the node's commands are
/// mistaken for old ones. The wall clock in milliseconds meets this requirement.
pub fn format(
    media: &mut impl Media,
    cluster: ClusterId,
    me: MemberId,
    config: Membership,
    boot: BootCount,
    params: &Params,
) -> Result<(), OpenError> {
    make(media, cluster, me, config, boot, params, None)
}

/// Like `format`, but the log starts from a snapshot, whose data are `chunks`, in order. All founding members must
/// get the same chunks, or they belong to different clusters.
pub fn format_behind(
    media: &mut impl Media,
    cluster: ClusterId,
    me: MemberId,
    config: Membership,
    boot: BootCount,
    params: &Params,
    chunks: impl Iterator<Item = Block>,
) -> Result<(), OpenError> {
    const FIRST: Index = Index(1);
    let file = File::Snapshot(FIRST);
    if let Some((file, _)) = media.files()?.first() {
        return Err(OpenError::Exists { file: *file });
    }
    let base = |data| Base { index: FIRST, epoch: Epoch(1), chain: Chain(data), ticks: Nanos(0) };
    // The snapshot first: a directory that has a superblock must be complete.
    let base = snapshot::write(media, cluster, file, chunks, base)?;
    format_on(media, (cluster, me), config, boot, base, params)
}

/// Like `format_behind`, where the snapshot file exists already, sealed for this cluster.
pub fn format_on(
    media: &mut impl Media,
    (cluster, me): (ClusterId, MemberId),
    config: Membership,
    boot: BootCount,
    base: Base,
    params: &Params,
) -> Result<(), OpenError> {
    make(media, cluster, me, config, boot, params, Some(base))
}

fn make(
    media: &mut impl Media,
    cluster: ClusterId,
    me: MemberId,
    config: Membership,
    boot: BootCount,
    params: &Params,
    behind: Option<Base>,
) -> Result<(), OpenError> {
    params.check().map_err(OpenError::Params)?;
    let base = behind.unwrap_or_default();
    let own = File::Snapshot(base.index);
    if let Some((file, _)) = media.files()?.iter().find(|(file, _)| behind.is_none() || *file != own) {
        return Err(OpenError::Exists { file: *file });
    }
    for nth in 0..params.segments {
        media.create(File::Segment(nth), params.segment_bytes)?;
    }
    let founding = Super {
        cluster,
        node: me.id,
        generation: 1,
        parent: 0,
        era: 1,
        after: base.index,
        older: Vec::new(),
        segment_bytes: params.segment_bytes,
        header_slots: params.header_slots,
        window_batches: params.window_batches,
        recycled: base.index,
        watermark: base.index,
        files: params.segments,
        build: Build::this(),
        marks: Marks {
            config,
            incarnation: me.incarnation,
            boot,
            promised: base.epoch,
            history: base.epoch,
            commit: base.index,
            base,
            ..Marks::default()
        },
    };
    media.create(File::Super, FILE_BYTES)?;
    founding.write(media)?;
    // Write two generations at once, so that `choose` needs no special case for a new directory.
    founding.successor().write(media)
}
