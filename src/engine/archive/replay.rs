//! Rebuilds a past state in memory: loads a snapshot, and applies the log after it.

use std::fmt;
use std::io::Cursor;

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_api::level::ADVERTISED_LEVEL;
use quorate_api::loss::{CommandPosition, DropCommand};
use quorate_api::{ApplyContext, ApplyResult, Command, Effects, Machine, Meter, Realms};
use quorate_base::Index;
use quorate_observe::date;
use quorate_tables::snapshot::Loader;
use quorate_wal::message::Base;
use quorate_wal::{Batch, BatchHeader, Record};

use crate::archive::{Archive, BadObject, Catalog};
use crate::objects::{self, Manifest, Position, Segment};
use crate::prefetch;

/// If no later batch exists, a time counts as complete once a member has reported no news for this
/// long after it. The margin covers batches in flight, and the difference of the clocks.
const QUIET_MARGIN_MS: u64 = 2_000;

/// The point up to which a replay runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Batch(Index),
    /// Unix time in milliseconds, on the leader's clock. The replay ends before the first later
    /// batch.
    Time(u64),
    Latest,
}

impl Target {
    pub fn includes(self, snapshot: &Manifest) -> bool {
        match self {
            Target::Batch(index) => snapshot.index <= index.0,
            Target::Time(unix_ms) => snapshot.unix_ms <= unix_ms,
            Target::Latest => true,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Target::Batch(index) => write!(f, "batch {index}"),
            Target::Time(unix_ms) => f.write_str(&date::format(*unix_ms)),
            Target::Latest => f.write_str("its newest batch"),
        }
    }
}

/// A command that has just taken effect.
pub struct Applied<'a> {
    pub machine: &'a Machine,
    pub header: &'a BatchHeader,
    pub command: &'a Command<'a>,
    /// See `Effects::changes`.
    pub changes: &'a [u8],
}

/// Applies a batch exactly as a node does. All inputs, including the time, come from the batch.
pub fn apply_batch(
    machine: &mut Machine,
    batch: &Batch,
    drops: &[DropCommand],
    on_applied: &mut dyn FnMut(&Applied<'_>) -> Result<()>,
) -> Result<()> {
    let header = batch.header();
    let ctx = ApplyContext {
        index: header.index,
        wall_ms: header.wall_ms,
        ticks: header.ticks,
        ..ApplyContext::default()
    };
    machine.refuse_obsolete_levels();

    let mut rest = batch.body();
    let effects = &mut Effects::default();
    loop {
        let offset = (batch.body().len() - rest.len()) as u64;
        let position = CommandPosition { index: header.index, offset };
        let Some(command) = Command::decode(&mut rest) else { break };

        let due_drops = drops.iter().filter(|drop| drop.position == position);
        machine.drop_ranges(&Vec::from_iter(due_drops.flat_map(|drop| drop.ranges.clone())))?;
        while machine.apply(&ctx, &command, false, effects, &Meter::unlimited())?
            == ApplyResult::Pending
        {}
        on_applied(&Applied { machine, header, command: &command, changes: &effects.changes })?;
    }
    machine.end_batch();
    Ok(())
}

pub struct Replay<'a> {
    archive: &'a Archive,
    catalog: &'a Catalog,
    pub machine: Machine,
    /// The last applied batch.
    pub base: Base,
    /// The time of that batch, or else of the snapshot.
    pub unix_ms: u64,
    /// The number of digests from members that have matched.
    pub digest_count: u64,
    log: RunReader,
}

impl<'a> Replay<'a> {
    /// Returns the state at `target`.
    pub fn to(
        archive: &'a Archive,
        catalog: &'a Catalog,
        realms: &Realms,
        target: Target,
    ) -> Result<Replay<'a>> {
        let mut replay = Replay::before(archive, catalog, realms, target)?;
        replay.advance(target, &mut |_| Ok(()))?;
        Ok(replay)
    }

    /// Loads the newest intact snapshot that is not later than `target`.
    fn before(
        archive: &'a Archive,
        catalog: &'a Catalog,
        realms: &Realms,
        target: Target,
    ) -> Result<Replay<'a>> {
        for bad_object in &catalog.bad_manifests {
            tracing::warn!("{bad_object}; that snapshot is ignored");
        }

        let mut candidates = catalog.snapshots.iter().rev().filter(|item| target.includes(item));
        let mut snapshot = candidates.next().ok_or_else(|| too_early(archive, catalog, target))?;
        loop {
            let result = Replay::from_snapshot(archive, catalog, realms, snapshot);
            match (result, candidates.next()) {
                (Err(error), Some(older))
                    if error.is::<BadObject>() && older.run == snapshot.run =>
                {
                    tracing::warn!("{error}; trying an older snapshot");
                    snapshot = older;
                }
                (result, _) => return result,
            }
        }
    }

    pub(crate) fn from_snapshot(
        archive: &'a Archive,
        catalog: &'a Catalog,
        realms: &Realms,
        snapshot: &Manifest,
    ) -> Result<Replay<'a>> {
        Ok(Replay {
            archive,
            catalog,
            machine: load_snapshot(archive, realms, snapshot)?,
            base: snapshot.base(),
            unix_ms: snapshot.unix_ms,
            digest_count: 0,
            log: RunReader::new(archive, snapshot, catalog.last_segment),
        })
    }

    /// Applies the batches up to `target`. Fails if the archive cannot prove that it has them all.
    pub fn advance(
        &mut self,
        target: Target,
        on_applied: &mut dyn FnMut(&Applied<'_>) -> Result<()>,
    ) -> Result<()> {
        while !matches!(target, Target::Batch(last) if self.base.index >= last) {
            let Some(record) = self.log.next().map_err(|error| self.explain(&error))? else {
                return self.check_end(target);
            };

            match &record {
                Record::Batch(batch) if batch.index() <= self.base.index => {}
                Record::Batch(batch) if is_after(batch, target) => {
                    self.log.put_back(record);
                    break;
                }
                Record::Batch(batch) => self.apply(batch, on_applied)?,
                Record::Digest { index, digest } if *index == self.base.index => {
                    self.check_digest(*digest)?;
                }
                Record::Digest { .. } | Record::Progress { .. } => {}
            }
        }
        Ok(())
    }

    fn apply(
        &mut self,
        batch: &Batch,
        on_applied: &mut dyn FnMut(&Applied<'_>) -> Result<()>,
    ) -> Result<()> {
        let header = batch.header();
        if header.index != self.base.index.next() || header.prev != self.base.chain {
            let location = self.archive.location();
            return Err(
                self.explain(&anyhow!("{location}: the chain breaks at batch {}", header.index))
            );
        }

        apply_batch(&mut self.machine, batch, &[], on_applied)?;
        self.base = Base::from_header(header);
        self.unix_ms = header.wall_ms;
        Ok(())
    }

    fn check_digest(&mut self, expected: u128) -> Result<()> {
        ensure!(
            self.machine.digest() == expected,
            "{}: after batch {}, the replayed state differs from the one that a member had; \
             restore a time after the next snapshot, and report this",
            self.archive.location(),
            self.base.index
        );
        self.digest_count += 1;
        Ok(())
    }

    /// Adds to an error how far the archive is usable.
    fn explain(&self, error: &anyhow::Error) -> anyhow::Error {
        let (index, time) = (self.base.index, date::format(self.unix_ms));
        anyhow!("{error:#}; the log is intact up to batch {index} at {time}")
    }

    /// Decides whether the end of the run is a valid result for `target`.
    fn check_end(&self, target: Target) -> Result<()> {
        let RunReader { end, has_gap, .. } = self.log;
        if matches!(target, Target::Time(time) if time.saturating_add(QUIET_MARGIN_MS) <= end.unix_ms)
        {
            return Ok(());
        }

        let location = self.archive.location();
        let last = format!("batch {} at {}", self.base.index, date::format(end.unix_ms));
        let next_snapshot = self.catalog.snapshots.iter().find(|snapshot| snapshot.run > end.run);
        match (target, has_gap, next_snapshot) {
            (Target::Latest, false, _) | (Target::Latest, true, Some(_)) => {}
            (Target::Latest, true, None) => {
                tracing::warn!("{location} has a gap after {last}, and no later snapshot yet");
            }
            (_, true, Some(next)) => bail!(
                "{location} has a gap from {last} to batch {} at {}; choose a time outside it",
                next.index,
                date::format(next.unix_ms)
            ),
            _ => bail!(
                "{location} may lack writes up to {target}, because it ends with {last}; name \
                 that batch, or `latest`"
            ),
        }
        Ok(())
    }
}

fn is_after(batch: &Batch, target: Target) -> bool {
    matches!(target, Target::Time(unix_ms) if batch.header().wall_ms > unix_ms)
}

fn too_early(archive: &Archive, catalog: &Catalog, target: Target) -> anyhow::Error {
    let location = archive.location();
    match catalog.snapshots.first() {
        Some(Manifest { index, unix_ms, .. }) => anyhow!(
            "{location} does not reach back to {target}; it begins with batch {index} at {}",
            date::format(*unix_ms)
        ),
        None => anyhow!("{location} has no usable snapshot; see the archiver's log"),
    }
}

fn load_snapshot(archive: &Archive, realms: &Realms, snapshot: &Manifest) -> Result<Machine> {
    let tasks = (0..snapshot.part_count).map(|part| {
        let (archive, name) = (archive.clone(), objects::part_name(&snapshot.id, part));
        move || archive.read(&name)
    });
    let error_context =
        || format!("{}/{}", archive.location(), objects::manifest_name(&snapshot.id));

    let mut loader = Loader::new(Index(snapshot.index));
    for part in prefetch::in_order(tasks) {
        loader.feed(&part?).with_context(error_context)?;
    }
    let mut machine = Machine::new(realms);
    machine.install(loader.finish().with_context(error_context)?).with_context(error_context)?;

    let level = machine.core().level();
    ensure!(
        level <= ADVERTISED_LEVEL,
        "{} has feature level {level}, which this build does not know; use a newer release",
        error_context()
    );
    Ok(machine)
}

/// Reads the records of a run, from a snapshot's segment on.
struct RunReader {
    segments: Box<dyn Iterator<Item = Result<Segment>>>,
    records: Cursor<Vec<u8>>,
    next_record: Option<Record>,
    /// The end of the current segment.
    end: Position,
    /// Whether the reader has met a segment of the next run.
    has_gap: bool,
}

impl RunReader {
    fn new(archive: &Archive, snapshot: &Manifest, last_segment: u64) -> RunReader {
        let archive = archive.clone();
        let tasks = (snapshot.segment..=last_segment).map(move |number| {
            let archive = archive.clone();
            move || archive.segment(number)
        });

        RunReader {
            segments: Box::new(prefetch::in_order(tasks)),
            records: Cursor::default(),
            next_record: None,
            end: Position { run: snapshot.run, ..Position::default() },
            has_gap: false,
        }
    }

    fn next(&mut self) -> Result<Option<Record>> {
        while self.next_record.is_none() && !self.has_gap {
            self.next_record = Record::read(&mut self.records).context("a segment is invalid")?;
            if self.next_record.is_none() && !self.open_next_segment()? {
                break;
            }
        }
        Ok(self.next_record.take())
    }

    fn put_back(&mut self, record: Record) {
        self.next_record = Some(record);
    }

    fn open_next_segment(&mut self) -> Result<bool> {
        let Some(segment) = self.segments.next().transpose()? else { return Ok(false) };
        self.has_gap = segment.end.run != self.end.run;
        if !self.has_gap {
            self.end = segment.end;
            self.records = Cursor::new(segment.records);
        }
        Ok(!self.has_gap)
    }
}
