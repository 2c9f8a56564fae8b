//! `quorate snapshot replay`: brings a snapshot up to a later moment, with the log in a member's data directory.
//! Without a snapshot, it starts from the checkpoint in that directory.
//!
//! Applies the batches after the snapshot as a node does, up to the wanted one. The result is the snapshot that the node would
//! have taken there, so `restore` needs no special case.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_base::ports::{File, Media};
use quorate_base::{Block, BlockMut, Index, date};
use quorate_drive::{Dir, Files};
use quorate_journal::parcel::Base;
use quorate_journal::{Batch, Examined, Expect, Params, examine, snapshot};
use quorate_pipeline::{checkpoints, snapshot_files};
use quorate_realms::machine::Applied;
use quorate_realms::{Effects, Machine, Stamp};
use quorate_state::Command;

use super::publish;
use super::standalone::{self, StandaloneFile};
use crate::tools::import::Chunks;

#[derive(clap::Args)]
pub struct Args {
    /// The snapshot to start from [default: the newest intact checkpoint or snapshot in the data directory]
    file: Option<PathBuf>,
    /// A data directory with the log after the snapshot: of a stopped member, or a copy. Of several members, take the one whose
    /// log ends with the latest epoch, and of those the one with the highest batch: it has all acknowledged writes.
    #[arg(long, value_name = "DIR")]
    log: PathBuf,
    /// The last batch to apply, by its number or by a time such as 2026-12-31T14:03:00Z on the leader's clock [default: the last
    /// one in the log]
    #[arg(long, value_name = "BATCH|TIME", value_parser = until)]
    until: Option<Until>,
    /// The file for the later snapshot. Must not exist.
    #[arg(long, value_name = "FILE")]
    to: PathBuf,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Until {
    Batch(Index),
    /// Milliseconds since 1970.
    Time(u64),
}

fn until(text: &str) -> Result<Until, String> {
    let batch = text.parse().ok().map(|index| Until::Batch(Index(index)));
    batch
        .or_else(|| date::read(text).map(Until::Time))
        .ok_or_else(|| "neither a batch's number nor a time such as 2026-12-31T14:03:00Z".into())
}

/// Writes the state at the end of a data directory's log to a file.
pub fn replay_all(data: &Path, to: &Path) -> Result<(), String> {
    run(&Args { file: None, log: data.into(), until: None, to: to.into() })
}

pub fn run(args: &Args) -> Result<(), String> {
    let of = |path: &Path, why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    if args.to.exists() {
        return Err(of(&args.to, &"it exists; name another file"));
    }
    let given = args.file.as_ref().map(|file| {
        let (_, checked, machine) = standalone::load(file)?;
        let base = snapshot::base_of(&checked.seal)
            .ok_or_else(|| of(file, &"it comes from a build whose snapshots do not support replay"))?;
        Ok::<_, String>((checked.trailer.cluster, (base, machine)))
    });
    let (cluster, given) = given.transpose()?.unzip();
    let in_log = |why: &dyn std::fmt::Display| of(&args.log, why);
    let dir = Dir::open_read_only(&args.log).map_err(|why| why.to_string())?;
    let mut media = Files::new(Arc::new(dir));
    let found = examine(&mut media, &Params::default(), Expect { cluster, node: None })
        .map_err(|why| in_log(&why))?;
    let own = || newest_state(&mut media, &args.log, &found, args.until).map_err(|why| in_log(&why));
    let (cluster, (base, mut machine)) = (found.sup.cluster, given.map_or_else(own, Ok)?);
    let last = replay(&mut media, &found, &mut machine, base, args.until).map_err(|why| in_log(&why))?;

    let part = args.to.with_added_extension("part");
    let chunks = Chunks(machine.freeze(last.base.index));
    let written = StandaloneFile::begin(&part, last.base.index).map_err(|why| of(&part, &why)).and_then(
        |mut standalone| {
            snapshot::write(&mut standalone, cluster, File::Snapshot(last.base.index), chunks, |_| last.base)
                .map_err(|why| of(&part, &why))?;
            standalone.sync().and_then(|()| publish(&part, &args.to)).map_err(|why| of(&args.to, &why))
        },
    );
    written.inspect_err(|_| drop(std::fs::remove_file(&part)))?;
    println!(
        "{}: cluster {cluster}, up to batch {} of epoch {}{}, {} batches after {}",
        args.to.display(),
        last.base.index,
        last.base.epoch,
        last.wall_ms.map(|ms| format!(", written at {}", date(ms))).unwrap_or_default(),
        last.base.index.0 - base.index.0,
        args.file.as_ref().map_or(format!("batch {}", base.index), |file| file.display().to_string())
    );
    Ok(())
}

/// Loads the newest state in the data directory that is intact, and not later than the wanted batch.
fn newest_state(
    media: &mut impl Media,
    dir: &Path,
    found: &Examined,
    until: Option<Until>,
) -> Result<(Base, Machine), String> {
    let is_early = |index: Index| match until {
        Some(Until::Batch(wanted)) => index <= wanted,
        Some(Until::Time(wanted)) => {
            found.log.slot(index).and_then(|slot| slot.head).is_none_or(|head| head.wall_ms <= wanted)
        }
        None => true,
    };
    let mut why =
        "it has no checkpoint or snapshot that is early enough; name a snapshot to start from".to_owned();
    let indexes =
        found.snapshots.iter().rev().filter(|index| is_early(**index) && **index <= found.log.last());
    for file in indexes.flat_map(|index| [File::Snapshot(*index), File::Twin(*index)]) {
        let Ok((base, _, root)) = snapshot_files::sealed(media, found.sup.cluster, file) else {
            continue;
        };
        let loaded = match root {
            Some(root) => checkpoints::load(base, &root, |file, offset, into| media.read(file, offset, into)),
            None => standalone::load(&dir.join(file.to_string())).map(|(_, _, machine)| machine),
        };
        match loaded {
            Ok(machine) => return Ok((base, machine)),
            Err(damage) => why = damage,
        }
    }
    if found.log.first() <= Index(1) { Ok((Base::default(), Machine::new())) } else { Err(why) }
}

/// The position that the state has reached.
#[derive(Clone, Copy, Debug)]
struct Reached {
    base: Base,
    /// `None`: no batch was applied.
    wall_ms: Option<u64>,
}

/// Applies the batches after `base`, up to the wanted one, which must exist.
fn replay(
    media: &mut impl Media,
    found: &Examined,
    machine: &mut Machine,
    base: Base,
    until: Option<Until>,
) -> Result<Reached, String> {
    let log = &found.log;
    let mut reached = Reached { base, wall_ms: None };
    if log.first() > base.index.next() {
        return Err(format!(
            "its log begins with batch {}, and the snapshot ends with {}: take a later snapshot, or another member's log",
            log.first(),
            base.index
        ));
    }
    if log.last() < base.index {
        return Err(format!("its log ends with batch {}, before the snapshot: {}", log.last(), base.index));
    }
    let taken = log.slot(base.index).and_then(|slot| slot.head).map(|head| head.wall_ms);
    match until {
        Some(Until::Batch(wanted)) if wanted < base.index => {
            return Err(format!("the snapshot is later than batch {wanted}: it ends with {}", base.index));
        }
        Some(Until::Time(wanted)) if taken.is_some_and(|taken| taken > wanted) => {
            let taken = date(taken.unwrap_or_default());
            return Err(format!(
                "the snapshot is later than that: it was taken at {taken}; begin with an older one"
            ));
        }
        Some(Until::Batch(wanted)) if wanted > log.last() => {
            return Err(format!("its log ends with batch {}, before {wanted}", log.last()));
        }
        _ => {}
    }
    let mut effects = Effects::default();
    for index in (base.index.0 + 1..=log.last().0).map(Index) {
        if matches!(until, Some(Until::Batch(last)) if index > last) {
            break;
        }
        let batch = read(media, found, index)?;
        let head = batch.head();
        if matches!(until, Some(Until::Time(last)) if head.wall_ms > last) {
            break;
        }
        if head.prev != reached.base.chain {
            return Err(format!(
                "batch {index} follows another history than the snapshot's: use a log of the cluster that took the snapshot"
            ));
        }
        apply(machine, &batch, &mut effects)?;
        reached = Reached { base: Base::of(head), wall_ms: Some(head.wall_ms) };
    }
    Ok(reached)
}

fn read(media: &mut impl Media, found: &Examined, index: Index) -> Result<Batch, String> {
    let damaged = || {
        format!(
            "batch {index} is damaged: take another member's log, or end before it, by --until {}",
            index.prev()
        )
    };
    let slot = found.log.slot(index).filter(|slot| slot.is_present());
    let head = slot.and_then(|slot| slot.head).ok_or_else(damaged)?;
    let place = found.log.place(index).ok_or_else(damaged)?;
    let mut bytes = BlockMut::zeroed(snapshot::whole(head.length.into()) as usize);
    let read = media.read(File::Segment(place.file), place.body_offset(), bytes.bytes_mut());
    read.map_err(|why| why.to_string())?;
    Batch::open(Block::copy_of(&bytes.bytes()[..head.length as usize])).map_err(|_| damaged())
}

/// Applies a batch as every node does: replicated state depends on the batch alone.
fn apply(machine: &mut Machine, batch: &Batch, effects: &mut Effects) -> Result<(), String> {
    let head = batch.head();
    let stamp = Stamp { index: head.index, wall_ms: head.wall_ms, ticks: head.ticks, ..Stamp::default() };
    for command in Command::all(batch.body()) {
        while machine.apply(&stamp, &command, false, effects).map_err(|why| why.to_string())?
            == Applied::Again
        {}
    }
    machine.end_batch();
    Ok(())
}
