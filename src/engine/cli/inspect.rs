//! `quorate log inspect DIR` shows the content of a data directory as recovery would see it. The
//! command never writes.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Result, bail};
use quorate_api::Realms;
use quorate_base::ports::{BlockingDisk, File};
use quorate_base::{ClusterId, Index, Member};
use quorate_checkpoint::snapshot_files;
use quorate_runtime::{DataDir, FileDisk};
use quorate_wal::superblock::{self, CopyError};
use quorate_wal::{
    ExpectedOwner, OpenError, Params, RecoveryPlan, Slot, SlotState, Superblock, examine, snapshot,
};

#[derive(clap::Args)]
pub struct Args {
    /// The data directory. A server must not be running in it.
    dir: PathBuf,
    /// Print one line for each batch, not only for damaged ones.
    #[arg(long)]
    batches: bool,
}

pub fn run(realms: &Realms, args: &Args) -> Result<()> {
    let dir = DataDir::open_read_only(&args.dir)?;
    let mut disk = FileDisk::new(Arc::new(dir));
    let mut lines = Vec::new();
    let is_intact = describe(realms, &mut disk, args.batches, &mut lines);
    lines.iter().for_each(|line| println!("{line}"));
    match is_intact {
        Ok(true) => Ok(()),
        Ok(false) => bail!("{}: damage was found, see above", args.dir.display()),
        Err(error) => bail!("{}: {error}", args.dir.display()),
    }
}

/// Verifies the whole checkpoint if the snapshot file at `index` is a checkpoint root. Returns
/// false if the checkpoint is damaged.
fn describe_checkpoint(
    realms: &Realms,
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    index: Index,
    out: &mut Vec<String>,
) -> bool {
    let mut files = [File::Snapshot(index), File::AltSnapshot(index)].into_iter();
    let Some((base, Some(root))) =
        files.find_map(|file| snapshot_files::read_info(disk, cluster, file).ok())
    else {
        return true;
    };

    let load_result = quorate_checkpoint::load(realms, base, &root, |file, offset, buf| {
        disk.read(file, offset, buf)
    });
    let verdict = load_result
        .as_ref()
        .map_or_else(|error| format!("it cannot be loaded: {error}"), |_| "intact".into());

    let extents = root.extents.len();
    let bytes = root.total_bytes();
    out.push(format!("  the root of a checkpoint of {extents} extents, {bytes} bytes: {verdict}"));
    load_result.is_ok()
}

/// Appends the lines of the report to `out`, and returns whether everything is intact. On error,
/// `out` holds the findings so far.
fn describe(
    realms: &Realms,
    disk: &mut impl BlockingDisk,
    lists_all_batches: bool,
    out: &mut Vec<String>,
) -> Result<bool, OpenError> {
    disk.wait_for_prior_writes()?;
    let mut is_intact = describe_copies(disk, out)?;

    let recovery = examine(disk, &Params::default(), ExpectedOwner::default())?;
    describe_superblock(&recovery.superblock, out);
    is_intact &= describe_segments(&recovery, lists_all_batches, out);
    for &index in &recovery.snapshots {
        is_intact &= describe_snapshot(realms, disk, recovery.superblock.cluster, index, out);
    }
    is_intact &= describe_totals(&recovery, out);
    Ok(is_intact)
}

/// Describes each copy of the superblock. Returns whether all are intact.
fn describe_copies(disk: &mut impl BlockingDisk, out: &mut Vec<String>) -> Result<bool, OpenError> {
    let is_superblock =
        |(file, bytes): &(File, u64)| *file == File::Superblock && *bytes >= superblock::FILE_BYTES;
    if !disk.files()?.iter().any(is_superblock) {
        return Ok(true);
    }

    let copies = superblock::read(disk);
    for (copy_index, copy) in copies.iter().enumerate() {
        let offset = Superblock::offset(copy_index as u16);
        out.push(format!("superblock copy {copy_index} at {offset}: {}", describe_copy(copy)));
    }
    Ok(copies.iter().all(Result::is_ok))
}

/// Verifies the snapshot or checkpoint at `index`. Returns whether it is intact.
fn describe_snapshot(
    realms: &Realms,
    disk: &mut impl BlockingDisk,
    cluster: ClusterId,
    index: Index,
    out: &mut Vec<String>,
) -> bool {
    match snapshot::read_verified(disk, cluster, index, |_| {}) {
        Ok(verified_snapshot) => {
            let length = verified_snapshot.trailer.length;
            out.push(format!("{}: {length} bytes, intact", File::Snapshot(index)));
            describe_checkpoint(realms, disk, cluster, index, out)
        }
        Err(reason) => {
            out.push(reason.to_string());
            false
        }
    }
}

/// Describes what recovery would truncate, and counts the damage. Returns whether there is none.
fn describe_totals(recovery: &RecoveryPlan, out: &mut Vec<String>) -> bool {
    let report = &recovery.report;
    if let Some(truncation) = report.truncation {
        let reason = match truncation.had_intact_frame {
            true => "unproven: the only voter",
            false => "torn by power loss",
        };
        let index = truncation.after;
        out.push(format!("opening would truncate the log after batch {index} ({reason})"));
    }

    out.push(format!(
        "{} batches intact, {} unknown, {} frames damaged, {} to rewrite, {} pages unreadable; \
         durable watermark {}",
        report.present_slots,
        report.unknown_slots.len(),
        report.bad_frames,
        report.frames_repaired,
        report.unreadable_pages,
        report.watermark,
    ));
    report.unknown_slots.is_empty() && report.bad_frames == 0 && report.unreadable_pages == 0
}

fn describe_copy(copy: &Result<Superblock, CopyError>) -> String {
    match copy {
        Ok(superblock) => {
            format!(
                "generation {}, era {} after batch {}",
                superblock.generation, superblock.era, superblock.era_start
            )
        }
        Err(CopyError::Blank) => "never written".into(),
        Err(CopyError::BadMagic) => "not a superblock".into(),
        Err(CopyError::Damaged) => "damaged".into(),
        Err(CopyError::UnsupportedVersion(version, writer)) => {
            format!("of format {version}, which this build does not know; {writer} wrote it")
        }
    }
}

fn describe_superblock(superblock: &Superblock, out: &mut Vec<String>) {
    let Superblock { cluster, node, hard_state, .. } = superblock;
    let incarnation = hard_state.incarnation;
    let boot = hard_state.boot;
    out.push(format!("cluster {cluster}, node {node}, incarnation {incarnation}, boot {boot}"));

    let vote = hard_state.vote.map_or("none".into(), |node| format!("node {node}"));
    out.push(format!(
        "promised epoch {}, vote for {vote}, last epoch {}, commit {}, base {}",
        hard_state.promised, hard_state.last_epoch, hard_state.commit, hard_state.base.index
    ));

    let describe_member = |Member { id, incarnation, role, address, .. }: &Member| {
        format!("{id} ({incarnation}) {role:?} {address}").trim_end().to_owned()
    };
    let members: Vec<String> = hard_state.config.members().iter().map(describe_member).collect();
    out.push(format!("members as of batch {}: {}", hard_state.config_index, members.join(", ")));
}

/// Describes the log, file by file. Returns whether every batch is intact.
fn describe_segments(
    recovery: &RecoveryPlan,
    lists_all_batches: bool,
    out: &mut Vec<String>,
) -> bool {
    let log = &recovery.log;
    for scan in &recovery.files {
        let is_in_file = |slot: &&Slot| {
            log.location(slot.index).is_some_and(|location| location.file == scan.file)
        };
        let mut slots = log.slots().filter(is_in_file).map(|slot| slot.index);

        let name = File::Segment(scan.file);
        let usage =
            format!("use {}, {} frames, {} damaged", scan.sequence, scan.frames, scan.bad_frames);
        out.push(match (slots.next(), slots.last()) {
            (None, _) => format!("{name}: spare; {usage}"),
            (Some(first), last) => {
                format!("{name}: batches {first} to {}; {usage}", last.unwrap_or(first))
            }
        });
    }

    out.extend(
        log.slots()
            .filter(|slot| lists_all_batches || !slot.is_present())
            .map(|slot| describe_slot(recovery, slot)),
    );
    log.slots().all(|slot| slot.is_present())
}

fn describe_slot(recovery: &RecoveryPlan, slot: &Slot) -> String {
    let Slot { index, header, state } = slot;
    let position = recovery.log.location(*index).map_or("place unknown".into(), |location| {
        format!("{} at offset {}", File::Segment(location.file), location.body_offset())
    });
    let summary = header.map_or("head unknown".into(), |header| {
        let epoch = header.epoch;
        let count = header.count;
        let bytes = header.length;
        format!("epoch {epoch}, {count} commands, {bytes} bytes, chain {:?}", header.chain)
    });

    let state = match state {
        SlotState::Present => "intact",
        SlotState::Unknown { torn: true } => "UNKNOWN, perhaps torn by power loss",
        SlotState::Unknown { torn: false } => "UNKNOWN, was durable once",
    };
    let base_note =
        if *index <= recovery.superblock.hard_state.base.index { ", below the base" } else { "" };
    format!("batch {index}: {state}{base_note}; {summary}; {position}")
}

#[cfg(test)]
mod tests {
    use quorate_pipeline::wal_writer::harness::{Harness, new_disk};
    use quorate_wal::test_disk::TestDisk;
    use testkit::assert_contains;

    use super::*;

    fn sample_disk() -> TestDisk {
        let params = Params::tiny();
        let mut harness = Harness::new(new_disk(3, &params), &params);
        (0..6).for_each(|_| drop(harness.append(1, 500)));
        harness.settle();
        harness.disk.read_only = true;
        harness.disk
    }

    #[test]
    fn an_intact_log_is_described() {
        let mut lines = Vec::new();
        assert_eq!(describe(&Realms::new([]), &mut sample_disk(), true, &mut lines), Ok(true));
        let parts = [
            "generation 5",
            "segment-00000: batches 1 to 4",
            "batch 6: intact",
            "6 batches intact, 0 unknown",
        ];
        assert_contains(&lines.join("\n"), &parts);
    }

    #[test]
    fn damage_is_reported_and_nothing_is_written() {
        let mut disk = sample_disk();
        let recovery = examine(&mut disk, &Params::tiny(), ExpectedOwner::default()).unwrap();
        let location = recovery.log.location(Index(3)).unwrap();
        let bytes = disk.files.get_mut(&File::Segment(location.file)).unwrap();
        bytes[location.body_offset() as usize + 300] ^= 1;
        disk.files.get_mut(&File::Superblock).unwrap()[50] ^= 1;
        let original_files = disk.files.clone();
        let mut lines = Vec::new();
        assert_eq!(describe(&Realms::new([]), &mut disk, false, &mut lines), Ok(false));
        let text = lines.join("\n");
        assert_contains(
            &text,
            &["superblock copy 0 at 0: damaged", "batch 3: UNKNOWN, was durable once"],
        );
        assert!(!text.contains("batch 4: intact") && disk.files == original_files);
    }
}
