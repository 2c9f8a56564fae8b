//! `quorate snapshot replay` rolls a snapshot forward with the log in a member's data directory.
//! Without a snapshot, it starts from a checkpoint in that directory.
//!
//! The command applies the batches up to `--until` exactly as a node does. The result is identical
//! to the snapshot that a node would have taken at that index, so `quorate snapshot restore`
//! accepts it like any other.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use quorate_api::loss::DropCommand;
use quorate_api::{Machine, Realms};
use quorate_archive::apply_batch;
use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{Block, BlockMut, ClusterId, Index};
use quorate_checkpoint::snapshot_files;
use quorate_observe::date;
use quorate_runtime::{DataDir, FileDisk};
use quorate_tables::Command;
use quorate_wal::message::Base;
use quorate_wal::{Batch, ExpectedOwner, Params, RecoveryPlan, examine, flag, snapshot};

use super::save::{publish, temp_path_for};
use super::standalone::{self, Loaded, StandaloneFile};
use crate::snapshot_chunks::SnapshotChunks;

#[derive(clap::Args)]
pub struct Args {
    /// The snapshot to start from [default: the newest intact checkpoint or snapshot in the data
    /// directory]
    file: Option<PathBuf>,
    /// The data directory of a stopped member, or a copy, with the log after the snapshot. To get
    /// all acknowledged writes, choose the member whose log ends with the highest epoch, and among
    /// those the highest batch.
    #[arg(long, value_name = "DIR")]
    log: PathBuf,
    /// The last batch to apply, by its number or by a time such as 2026-12-31T14:03:00Z on the
    /// leader's clock [default: the last one in the log]
    #[arg(long, value_name = "BATCH|TIME", value_parser = parse_target)]
    until: Option<ReplayTarget>,
    /// The output snapshot file, which must not exist.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplayTarget {
    Batch(Index),
    /// Unix time in milliseconds.
    Time(u64),
}

fn parse_target(text: &str) -> Result<ReplayTarget> {
    let batch = text.parse().ok().map(|index| ReplayTarget::Batch(Index(index)));
    batch
        .or_else(|| date::parse(text).map(ReplayTarget::Time))
        .context("neither a batch's number nor a time such as 2026-12-31T14:03:00Z")
}

/// Replays the whole log of the data directory, and writes the resulting state as a snapshot to the
/// file `output`.
pub fn replay_all(realms: &Realms, data_dir: &Path, output: &Path) -> Result<()> {
    run(realms, &Args { file: None, log: data_dir.into(), until: None, to: output.into() })
}

pub fn run(realms: &Realms, args: &Args) -> Result<()> {
    temp_path_for(&args.to)?;

    let initial_state = args.file.as_ref().map(|file| {
        let Loaded { snapshot: verified_snapshot, machine, .. } =
            standalone::read(realms, file, u64::MAX)?;
        let base = snapshot::decode_seal(&verified_snapshot.seal).with_context(|| {
            format!("{} comes from a build whose snapshots do not support replay", file.display())
        })?;
        anyhow::Ok((verified_snapshot.trailer.cluster, (base, machine)))
    });
    let (cluster, initial_state) = initial_state.transpose()?.unzip();

    let log_dir_context = || args.log.display().to_string();
    let dir = DataDir::open_read_only(&args.log)?;
    let mut disk = FileDisk::new(Arc::new(dir));
    let recovery = examine(&mut disk, &Params::default(), ExpectedOwner { cluster, node: None })
        .with_context(log_dir_context)?;

    let load_from_dir = || {
        newest_state(realms, &mut disk, &args.log, &recovery, args.until)
            .with_context(log_dir_context)
    };
    let cluster = recovery.superblock.cluster;
    let (base, mut machine) = initial_state.map_or_else(load_from_dir, Ok)?;
    let end_position = replay(&mut disk, &recovery, &mut machine, base, args.until)
        .with_context(log_dir_context)?;

    write_snapshot(&mut machine, cluster, end_position.base, &args.to)?;
    print_summary(args, cluster, base, end_position);
    Ok(())
}

fn print_summary(args: &Args, cluster: ClusterId, start: Base, end: ReplayPosition) {
    let time = end.wall_ms.map(|ms| format!(", written at {}", date::format(ms)));
    let origin = match &args.file {
        Some(file) => file.display().to_string(),
        None => format!("batch {}", start.index),
    };
    println!(
        "{}: cluster {cluster}, up to batch {} of epoch {}{}, {} batches after {origin}",
        args.to.display(),
        end.base.index,
        end.base.epoch,
        time.unwrap_or_default(),
        end.base.index.0 - start.index.0,
    );
}

pub(crate) fn write_snapshot(
    machine: &mut Machine,
    cluster: ClusterId,
    base: Base,
    path: &Path,
) -> Result<()> {
    standalone::check_level(machine).context("the data directory belongs to another release")?;
    let temp_path = temp_path_for(path)?;
    let chunks = SnapshotChunks(machine.freeze(base.index));

    let write = || {
        let mut standalone = StandaloneFile::create_empty(&temp_path, base.index)?;
        snapshot::write(&mut standalone, cluster, File::Snapshot(base.index), chunks, base)?;
        standalone.sync()?;
        anyhow::Ok(publish(&temp_path, path)?)
    };
    write()
        .inspect_err(|_| drop(std::fs::remove_file(&temp_path)))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Loads the newest intact checkpoint or snapshot in the data directory that is not later than
/// `until`.
fn newest_state(
    realms: &Realms,
    disk: &mut impl BlockingDisk,
    dir: &Path,
    recovery: &RecoveryPlan,
    until: Option<ReplayTarget>,
) -> Result<(Base, Machine)> {
    let is_within_target = |index: Index| match until {
        Some(ReplayTarget::Batch(target)) => index <= target,
        Some(ReplayTarget::Time(target)) => recovery
            .log
            .slot(index)
            .and_then(|slot| slot.header)
            .is_none_or(|header| header.wall_ms <= target),
        None => true,
    };

    let mut error = anyhow!(
        "it has no checkpoint or snapshot that is early enough; name a snapshot to start from"
    );
    let is_usable =
        |index: &&Index| is_within_target(**index) && **index <= recovery.log.last_index();
    let indexes = recovery.snapshots.iter().rev().filter(is_usable);
    for file in indexes.flat_map(|index| [File::Snapshot(*index), File::AltSnapshot(*index)]) {
        let Ok((base, root)) = snapshot_files::read_info(disk, recovery.superblock.cluster, file)
        else {
            continue;
        };

        let load_result = match root {
            Some(root) => quorate_checkpoint::load(realms, base, &root, |file, offset, buf| {
                disk.read(file, offset, buf)
            })
            .with_context(|| format!("cannot load {file}")),
            None => standalone::load(realms, &dir.join(file.to_string())),
        };
        match load_result {
            Ok(machine) => return Ok((base, machine)),
            Err(load_error) => error = load_error,
        }
    }

    if recovery.log.first_index() <= Index(1) {
        Ok((Base::default(), Machine::new(realms)))
    } else {
        Err(error)
    }
}

/// The log position that a replay has reached.
#[derive(Clone, Copy, Debug)]
struct ReplayPosition {
    base: Base,
    /// The timestamp of the last applied batch, or `None` if no batch was applied.
    wall_ms: Option<u64>,
}

/// Applies the batches after `base`, up to `until` or the end of the log. Fails if `until` names a
/// batch that is not in the log.
fn replay(
    disk: &mut impl BlockingDisk,
    recovery: &RecoveryPlan,
    machine: &mut Machine,
    base: Base,
    until: Option<ReplayTarget>,
) -> Result<ReplayPosition> {
    let log = &recovery.log;
    let mut position = ReplayPosition { base, wall_ms: None };
    check_range(recovery, base, until)?;

    let drops = read_drops(disk, recovery);
    for index in (base.index.0 + 1..=log.last_index().0).map(Index) {
        if matches!(until, Some(ReplayTarget::Batch(last)) if index > last) {
            break;
        }

        let batch = read_batch(disk, recovery, index)?;
        let header = batch.header();
        if matches!(until, Some(ReplayTarget::Time(last)) if header.wall_ms > last) {
            break;
        }
        if header.prev != position.base.chain {
            bail!(
                "batch {index} follows another history than the snapshot's: use a log of the \
                 cluster that took the snapshot"
            );
        }

        apply_batch(machine, &batch, &drops, &mut |_| Ok(()))?;
        position =
            ReplayPosition { base: Base::from_header(header), wall_ms: Some(header.wall_ms) };
    }
    Ok(position)
}

/// Checks that the log continues the state at `base`, and that `until` lies between that state and
/// the end of the log.
fn check_range(recovery: &RecoveryPlan, base: Base, until: Option<ReplayTarget>) -> Result<()> {
    let log = &recovery.log;
    if log.first_index() > base.index.next() {
        bail!(
            "its log begins with batch {}, and the snapshot ends with {}: take a later snapshot, \
             or another member's log",
            log.first_index(),
            base.index
        );
    }
    if log.last_index() < base.index {
        bail!("its log ends with batch {}, before the snapshot: {}", log.last_index(), base.index);
    }

    let snapshot_time =
        log.slot(base.index).and_then(|slot| slot.header).map(|header| header.wall_ms);
    match until {
        Some(ReplayTarget::Batch(target)) if target < base.index => {
            bail!("the snapshot is later than batch {target}: it ends with {}", base.index);
        }
        Some(ReplayTarget::Time(target))
            if snapshot_time.is_some_and(|snapshot_time| snapshot_time > target) =>
        {
            let snapshot_time = date::format(snapshot_time.unwrap_or_default());
            bail!(
                "the snapshot is later than that: it was taken at {snapshot_time}; begin with an \
                 older one"
            );
        }
        Some(ReplayTarget::Batch(target)) if target > log.last_index() => {
            bail!("its log ends with batch {}, before {target}", log.last_index());
        }
        _ => {}
    }
    Ok(())
}

/// Returns the log's drops of lost keys, which may take effect before their own batches.
pub(super) fn read_drops(
    disk: &mut impl BlockingDisk,
    recovery: &RecoveryPlan,
) -> Vec<DropCommand> {
    let headers = recovery
        .log
        .slots()
        .filter_map(|slot| slot.header)
        .filter(|header| header.flags & flag::DROP != 0);
    let batches = headers.filter_map(|header| read_batch(disk, recovery, header.index).ok());
    batches.filter_map(|batch| DropCommand::decode(&Command::decode(&mut batch.body())?)).collect()
}

pub(super) fn read_batch(
    disk: &mut impl BlockingDisk,
    recovery: &RecoveryPlan,
    index: Index,
) -> Result<Batch> {
    let damage_error = || {
        anyhow!(
            "batch {index} is damaged: take another member's log, or end before it, by --until {}",
            index.prev()
        )
    };
    let slot = recovery.log.slot(index).filter(|slot| slot.is_present());
    let header = slot.and_then(|slot| slot.header).ok_or_else(damage_error)?;
    let location = recovery.log.location(index).ok_or_else(damage_error)?;

    let mut bytes = BlockMut::zeroed(snapshot::round_up_to_page(header.length.into()) as usize);
    disk.read(File::Segment(location.file), location.body_offset(), bytes.bytes_mut())?;
    Batch::from_block(Block::from_slice(&bytes.bytes()[..header.length as usize]))
        .map_err(|_| damage_error())
}
