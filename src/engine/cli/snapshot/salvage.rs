//! `quorate salvage` writes a backup of all that is readable in a damaged data directory, and lists
//! what is not.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use quorate_api::loss::LostRange;
use quorate_api::{Machine, Realms};
use quorate_base::Index;
use quorate_base::ports::File;
use quorate_checkpoint::salvage::{self, Salvaged};
use quorate_checkpoint::snapshot_files;
use quorate_runtime::{DataDir, FileDisk};
use quorate_tables::Command;
use quorate_wal::message::Base;
use quorate_wal::{ExpectedOwner, Params, RecoveryPlan, examine};

use super::replay;
use super::save::temp_path_for;
use crate::error::Hint;
use crate::lost::EXIT_DATA_LOST;

#[derive(clap::Args)]
pub struct Args {
    /// The data directory of a stopped member. It is not changed.
    dir: PathBuf,
    /// The backup to write, for `quorate snapshot restore`. The file must not exist.
    #[arg(long, value_name = "FILE", default_value = "salvaged.snapshot")]
    to: PathBuf,
}

pub fn run(realms: &Realms, args: &Args) -> Result<ExitCode> {
    temp_path_for(&args.to)?;
    let dir = Arc::new(DataDir::open_read_only(&args.dir)?);
    let mut disk = FileDisk::new(dir.clone());
    let dir_name = || args.dir.display().to_string();
    let recovery =
        examine(&mut disk, &Params::default(), ExpectedOwner::default()).with_context(dir_name)?;
    let (base, Salvaged { mut machine, lost_ranges }) = best_state(realms, &dir, &recovery)
        .with_context(dir_name)
        .hint("try another member's directory, or restore a backup")?;

    let mut findings = Vec::from_iter(
        lost_ranges.iter().map(|range| format!("lost: {range}; records: {}", range.record_count)),
    );
    let base = replay_log(&mut disk, &recovery, &mut machine, base, &lost_ranges, &mut findings)?;
    replay::write_snapshot(&mut machine, recovery.superblock.cluster, base, &args.to)?;

    findings.iter().for_each(|finding| println!("{finding}"));
    println!(
        "{}: {} records, up to batch {}",
        args.to.display(),
        machine.table_size().records,
        base.index
    );
    Ok(if findings.is_empty() { ExitCode::SUCCESS } else { EXIT_DATA_LOST.into() })
}

/// Drops `lost_ranges`, and applies the batches after `base` for as long as they can be read.
/// Returns the position that it has reached.
fn replay_log(
    disk: &mut FileDisk,
    recovery: &RecoveryPlan,
    machine: &mut Machine,
    mut base: Base,
    lost_ranges: &[LostRange],
    findings: &mut Vec<String>,
) -> Result<Base> {
    let losses =
        Vec::from_iter(lost_ranges.iter().map(|range| machine.describe_loss(range.clone(), &[])));
    machine.drop_ranges(lost_ranges)?;

    let drops = replay::read_drops(disk, recovery);
    let last_index = recovery.log.last_index();
    let mut first_affected_index = None;
    while base.index < last_index {
        let index = base.index.next();
        let Some(batch) = replay::read_batch(disk, recovery, index)
            .ok()
            .filter(|batch| batch.header().prev == base.chain)
        else {
            findings.push(format!(
                "lost: the writes of batches {index} to {last_index}, because batch {index} cannot \
                 be read"
            ));
            break;
        };

        if Command::decode_all(batch.body())
            .any(|command| machine.specs().is_blocked(&command, &losses))
        {
            first_affected_index.get_or_insert(index);
        }
        quorate_archive::apply_batch(machine, &batch, &drops, &mut |_| Ok(()))?;
        base = Base::from_header(batch.header());
    }

    findings.extend(first_affected_index.map(|index| {
        format!(
            "batch {index} used lost keys, so conditional writes from there on may have other \
            results, also for other keys"
        )
    }));
    machine.end_drop(lost_ranges);
    Ok(base)
}

/// Returns the state from which the log can be replayed furthest, and among those the one that has
/// lost least.
fn best_state(
    realms: &Realms,
    dir: &Arc<DataDir>,
    recovery: &RecoveryPlan,
) -> Result<(Base, Salvaged)> {
    let log = &recovery.log;
    let mut disk = FileDisk::new(dir.clone());
    let cost = |(base, state): &(Base, Salvaged)| {
        let indexes = base.index.0 + 1..=log.last_index().0;
        let lost_batches = indexes
            .skip_while(|index| log.slot(Index(*index)).is_some_and(|slot| slot.is_present()))
            .count();
        (lost_batches, state.lost_ranges.len())
    };

    let empty_state =
        || (Base::default(), Salvaged { machine: Machine::new(realms), lost_ranges: Vec::new() });
    let mut best = (log.first_index() <= Index(1)).then(empty_state);
    let mut error = anyhow!("no checkpoint has an intact root file");

    for file in recovery
        .snapshots
        .iter()
        .rev()
        .flat_map(|index| [File::Snapshot(*index), File::AltSnapshot(*index)])
    {
        let Ok((base, Some(root))) =
            snapshot_files::read_info(&mut disk, recovery.superblock.cluster, file)
        else {
            continue;
        };
        match salvage::load(realms, base, root, dir.clone()).map(|state| (base, state)) {
            Ok(state) if cost(&state) == (0, 0) => return Ok(state),
            Ok(state) => best = best.into_iter().chain([state]).min_by_key(cost),
            Err(load_error) => {
                error = anyhow!("{file} has lost its index or other metadata: {load_error}")
            }
        }
    }
    best.ok_or(error)
}
