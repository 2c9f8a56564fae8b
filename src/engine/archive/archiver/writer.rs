//! Stores the segments and the manifests, in order, and starts the snapshots.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use quorate_observe::date;

use super::warnings::Warnings;
use super::{POLL_INTERVAL, Shared, snapshot, spawn};
use crate::archive::Catalog;
use crate::objects::{self, Manifest, Position, Segment};

/// An idle cluster gets an empty segment at this interval, which proves that nothing was written.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// The number of segments between two checks that the archive still exists. Writes to an emptied
/// folder or bucket would succeed, but be useless.
const PRESENCE_CHECK_SEGMENTS: u64 = 32;

/// The pause after a failed write or snapshot. It doubles with each further failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);
const WRITE_DELAY_MAX: Duration = Duration::from_secs(2);
const SNAPSHOT_DELAY_MAX: Duration = Duration::from_secs(60);

fn retry_delay(failures: u32, delay_max: Duration) -> Duration {
    (RETRY_DELAY * (1 << failures.min(16))).min(delay_max)
}

pub struct Writer<'a> {
    shared: &'a Arc<Shared>,
    /// The number and the end of the last stored segment.
    last_segment: u64,
    end: Option<Position>,
    /// When the write of that segment began.
    stored_at: Option<Instant>,

    newest_snapshot: Option<Manifest>,
    upload: Upload,
    /// The ends of the segments since the upload began.
    ends_since_upload: Vec<Position>,
    failed_uploads: u32,
    warnings: Warnings,
}

/// The state of the next snapshot.
enum Upload {
    Idle {
        not_before: Instant,
    },
    Running(JoinHandle<Result<Manifest>>),
    /// The parts are stored. The manifest follows the next segment that reaches the snapshot. That
    /// segment also proves that no other archiver has taken over, and has removed the parts.
    Complete(Manifest),
}

impl Upload {
    fn idle_for(delay: Duration) -> Upload {
        Upload::Idle { not_before: Instant::now() + delay }
    }
}

impl<'a> Writer<'a> {
    pub fn new(shared: &'a Arc<Shared>, catalog: &Catalog, end: Option<Position>) -> Writer<'a> {
        if let Some(snapshot) = catalog.snapshots.last() {
            shared.archiver.metrics.complete_unix_ms.set(snapshot.unix_ms);
        }

        Writer {
            shared,
            last_segment: catalog.last_segment,
            end,
            stored_at: None,
            newest_snapshot: catalog.snapshots.last().cloned(),
            upload: Upload::idle_for(Duration::ZERO),
            ends_since_upload: Vec::new(),
            failed_uploads: 0,
            warnings: Warnings::default(),
        }
    }

    /// Runs until the reader has ended, and its records are stored.
    pub fn run(mut self, has_reader_ended: impl Fn() -> bool) -> Result<()> {
        while !has_reader_ended() {
            self.poll_upload();
            self.update_metrics();

            match self.shared.backlog.take(|open| self.is_due(open)) {
                Some(segment) => self.store_segment(&segment)?,
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }

        while let Some(segment) = self.shared.backlog.take(|open| Some(open.end) != self.end) {
            self.store_segment(&segment)?;
        }
        Ok(())
    }

    fn is_due(&self, open: &Segment) -> bool {
        let has_elapsed = |interval| self.stored_at.is_none_or(|time| time.elapsed() >= interval);
        let is_new_run = self.end.is_none_or(|end| end.run != open.end.run);
        let completes_snapshot =
            matches!(&self.upload, Upload::Complete(snapshot) if snapshot.index <= open.end.index);

        if is_new_run || completes_snapshot {
            true
        } else if open.records.is_empty() {
            has_elapsed(IDLE_INTERVAL) && self.end != Some(open.end)
        } else {
            has_elapsed(self.shared.archiver.options.sync_interval)
        }
    }

    fn store_segment(&mut self, segment: &Segment) -> Result<()> {
        if self.last_segment.is_multiple_of(PRESENCE_CHECK_SEGMENTS) {
            self.shared.archive.check_is_present()?;
        }

        self.stored_at = Some(Instant::now());
        self.store(&objects::segment_name(self.last_segment + 1), &segment.encode())?;
        self.last_segment += 1;
        self.end = Some(segment.end);

        match self.upload {
            Upload::Idle { .. } => {}
            Upload::Running(_) | Upload::Complete(_) => self.ends_since_upload.push(segment.end),
        }
        self.finish_snapshot(segment.end)
    }

    /// Repeats the write until it succeeds, or the archiver stops.
    fn store(&mut self, name: &str, content: &[u8]) -> Result<()> {
        let Shared { archive, archiver, backlog } = &**self.shared;
        let object = archive.envelope.seal(name, content);

        for failures in 0.. {
            match archive.create(name, &object) {
                Ok(true) => break,
                Ok(false) => bail!(
                    "another archiver has written {}/{name}; run only one for each archive",
                    archive.location()
                ),
                Err(error) if self.shared.should_stop() => return Err(error),
                Err(error) => self.on_error(format!("{error:#}")),
            }

            archiver.metrics.backlog_bytes.set((content.len() + backlog.size_bytes()) as u64);
            self.shared.sleep(retry_delay(failures, WRITE_DELAY_MAX));
        }
        archiver.metrics.stored_bytes.add(object.len() as u64);
        Ok(())
    }

    fn on_error(&mut self, message: String) {
        self.shared.archiver.metrics.errors.add(1);
        self.warnings.log(message);
    }

    // Snapshots.

    fn poll_upload(&mut self) {
        let upload = std::mem::replace(&mut self.upload, Upload::idle_for(Duration::ZERO));
        self.upload = match (upload, self.end) {
            (Upload::Idle { not_before }, Some(end))
                if Instant::now() >= not_before && self.needs_snapshot(end) =>
            {
                self.start_upload(end)
            }
            (Upload::Running(thread), _) if thread.is_finished() => {
                self.on_uploaded(thread.join().expect("an upload does not panic"))
            }
            (upload, _) => upload,
        };
    }

    /// The newest snapshot, if no gap separates it from `end`.
    fn snapshot_of_run(&self, end: Position) -> Option<&Manifest> {
        self.newest_snapshot.as_ref().filter(|snapshot| snapshot.run == end.run)
    }

    fn needs_snapshot(&self, end: Position) -> bool {
        let interval_ms = self.shared.archiver.options.snapshot_interval.as_millis() as u64;
        self.snapshot_of_run(end).is_none_or(|snapshot| {
            // A snapshot from the future means that a clock was wrong.
            end.unix_ms.abs_diff(snapshot.unix_ms) >= interval_ms
        })
    }

    fn start_upload(&mut self, end: Position) -> Upload {
        self.ends_since_upload = vec![end];

        let (segment, attempt) = (self.last_segment, self.failed_uploads as usize);
        Upload::Running(spawn(self.shared, move |shared| {
            snapshot::upload(shared, segment, end, attempt)
        }))
    }

    fn on_uploaded(&mut self, result: Result<Manifest>) -> Upload {
        result.map(Upload::Complete).unwrap_or_else(|error| {
            self.on_error(format!("a snapshot has failed, and will be repeated: {error:#}"));
            self.failed_uploads += 1;
            Upload::idle_for(retry_delay(self.failed_uploads, SNAPSHOT_DELAY_MAX))
        })
    }

    /// Stores the manifest of a complete upload, once the stored log has reached the snapshot.
    fn finish_snapshot(&mut self, end: Position) -> Result<()> {
        let Upload::Complete(snapshot) = &self.upload else { return Ok(()) };
        let reached_at = self.ends_since_upload.iter().find(|end| end.index >= snapshot.index);
        let Some(reached_at) = reached_at else { return Ok(()) };

        let snapshot = Manifest { unix_ms: reached_at.unix_ms, ..snapshot.clone() };
        self.upload = Upload::idle_for(Duration::ZERO);
        if snapshot.run != end.run {
            snapshot::discard(self.shared, &snapshot);
            return Ok(());
        }

        self.store(&objects::manifest_name(&snapshot.id), &objects::to_json(&snapshot))?;
        let Manifest { index, bytes, unix_ms, .. } = snapshot;
        tracing::info!(
            "stored a snapshot of batch {index} at {}, {bytes} bytes",
            date::format(unix_ms)
        );

        self.newest_snapshot = Some(snapshot);
        self.failed_uploads = 0;
        Ok(())
    }

    fn update_metrics(&self) {
        let Shared { archiver, backlog, .. } = &**self.shared;
        let metrics = &archiver.metrics;
        metrics.backlog_bytes.set(backlog.size_bytes() as u64);

        let (Some(end), Some(snapshot)) = (self.end, &self.newest_snapshot) else { return };
        metrics.last_index.set(end.index);
        metrics.snapshot_unix_ms.set(snapshot.unix_ms);

        if snapshot.run == end.run {
            // While the cluster is idle, the archive stays complete without a new segment.
            let idle_end = backlog.end().filter(|read_end| read_end.index == end.index);
            metrics.complete_unix_ms.set(idle_end.unwrap_or(end).unix_ms);
        }
    }
}
