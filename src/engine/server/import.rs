//! Creates the data directory of a founding member from a backup or from imported state. The state
//! becomes its first checkpoint.

use std::sync::Arc;

use quorate_base::checksum::{Hasher, hash128};
use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{Block, BootCount, Chain, ClusterId, Epoch, Index, Nanos};
use quorate_checkpoint::{Conversion, ConvertError};
use quorate_runtime::{DataDir, FileDisk};
use quorate_wal::message::Base;
use quorate_wal::snapshot::{self, VerifiedSnapshot};
use quorate_wal::{self as wal, OpenError};

use super::serve::Bootstrap;
use crate::config::Config;
use crate::start_error::{StartError, wal_error};
use crate::{blocker_files, disk_space};

/// Formats the data directory and returns the cluster id. `chunks` are the consecutive parts of a
/// snapshot at log index 1. All founding members must receive the same chunks, or their logs will
/// not match.
pub fn import(
    config: &Config,
    chunks: impl Iterator<Item = Block>,
) -> Result<ClusterId, StartError> {
    let index = Index(1);
    format_with_checkpoint(config, index, BootCount(0), |conversion, disk, _| {
        let mut hasher = Hasher::default();
        for chunk in chunks {
            hasher.update(&chunk);
            conversion.feed(disk, &chunk)?;
        }
        Ok(Base { index, epoch: Epoch(1), chain: Chain(hasher.digest()), ticks: Nanos(0) })
    })
}

/// Formats the data directory and returns the cluster id. The initial state is the snapshot in
/// `source`, which the caller has verified. Boot counts begin above `max_boot`, the highest boot
/// count in that state.
pub fn format_from_snapshot(
    config: &Config,
    backup: &VerifiedSnapshot,
    max_boot: BootCount,
    source: &mut impl BlockingDisk,
) -> Result<ClusterId, StartError> {
    let old_base = snapshot::decode_seal(&backup.seal)
        .ok_or_else(|| wal_error(config, OpenError::OldSnapshot))?;
    format_with_checkpoint(config, old_base.index, max_boot, |conversion, disk, cluster| {
        let file = File::Snapshot(old_base.index);
        conversion
            .feed_file(disk, &backup.trailer, |_, offset, buf| source.read(file, offset, buf))?;
        Ok(restored_base(cluster, old_base))
    })
}

/// Like `format_from_snapshot`. `chunks` are the consecutive parts of the snapshot at `old_base`.
pub fn format_from_chunks(
    config: &Config,
    old_base: Base,
    max_boot: BootCount,
    mut chunks: impl Iterator<Item = Block>,
) -> Result<ClusterId, StartError> {
    format_with_checkpoint(config, old_base.index, max_boot, |conversion, disk, cluster| {
        chunks.try_for_each(|chunk| conversion.feed(disk, &chunk))?;
        Ok(restored_base(cluster, old_base))
    })
}

/// Fails if the data directory is in use or has data. Call this before a long preparation.
pub fn check_can_format(config: &Config) -> Result<(), StartError> {
    open_empty(config).map(drop)
}

fn open_empty(config: &Config) -> Result<Arc<DataDir>, StartError> {
    let dir = Arc::new(DataDir::open(&config.data_dir)?);
    match FileDisk::new(dir.clone()).files()?.first() {
        Some(&(file, _)) => Err(wal_error(config, OpenError::Exists { file })),
        None => Ok(dir),
    }
}

/// All founding members derive the same chain hash without communicating. The cluster id makes that
/// hash unique to this cluster.
fn restored_base(cluster: ClusterId, old_base: Base) -> Base {
    let chain_seed = [cluster.0.to_le_bytes(), old_base.chain.0.to_le_bytes()].concat();
    Base { chain: Chain(hash128(&chain_seed)), ..old_base }
}

/// Writes the checkpoint at `index`, and then the log and the superblock. The directory is valid
/// once the superblock exists. `feed` supplies the snapshot, and returns the position after which
/// the log begins.
fn format_with_checkpoint(
    config: &Config,
    index: Index,
    max_boot: BootCount,
    feed: impl FnOnce(&mut Conversion, &mut FileDisk, ClusterId) -> Result<Base, ConvertError>,
) -> Result<ClusterId, StartError> {
    let dir = open_empty(config)?;
    let mut disk = FileDisk::new(dir.clone());

    let Bootstrap { cluster, member_id, founders, first_boot } = Bootstrap::new(config, false);
    let params = disk_space::for_new_directory(config)?.params();

    let convert_error =
        |error| StartError::Convert { dir: config.data_dir.display().to_string(), error };
    let realms = config.registry.protocols.realms();
    let mut conversion = Conversion::new(&realms, index, params.extent_bytes());
    let base = feed(&mut conversion, &mut disk, cluster).map_err(convert_error)?;
    conversion.finish(&mut disk, cluster, File::Snapshot(index), base).map_err(convert_error)?;

    let boot = first_boot.max(BootCount(max_boot.0 + 1));
    wal::format_at_base(&mut disk, (cluster, member_id), founders, boot, base, &params)
        .map_err(|error| wal_error(config, error))?;

    blocker_files::create(&config.data_dir, &config.registry.blocker_files);
    dir.generate_key()?;
    Ok(cluster)
}
