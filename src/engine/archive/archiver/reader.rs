//! Reads the log from one member at a time, and checks that it continues the archive.

use std::io::{BufReader, Read};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::ClusterId;
use quorate_observe::date;
use quorate_wal::{Batch, Record, flag};

use super::warnings::Warnings;
use super::{Members, POLL_INTERVAL, Shared};
use crate::objects::Position;

/// A healthy member sends something ten times a second.
const READ_TIMEOUT: Duration = Duration::from_millis(1500);

/// The pause after all members have failed. It grows with each such round.
const RETRY_DELAY: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// Returns `None` if the member's log no longer has the batch `from`.
fn open_stream(
    members: &dyn Members,
    address: &str,
    from: &str,
) -> Result<Option<impl Read + use<>>> {
    let body = members.get(address, &format!("/batches?from={from}"), READ_TIMEOUT)?;
    Ok(body.map(|body| BufReader::with_capacity(256 << 10, body)))
}

fn cluster_of(record: &Record) -> Option<ClusterId> {
    match record {
        Record::Batch(batch) => Some(batch.header().cluster),
        Record::Progress { cluster, .. } => Some(*cluster),
        Record::Digest { .. } => None,
    }
}

/// Asks the members for the id of their cluster.
pub fn find_cluster(members: &dyn Members) -> Result<ClusterId> {
    let ask = |address: &str| {
        let mut stream = open_stream(members, address, "next")?.context("it has no log")?;
        let cluster = Record::read(&mut stream).ok().flatten().as_ref().and_then(cluster_of);
        cluster.with_context(|| format!("{address} sends no log; check --admin"))
    };

    let mut failures = Vec::new();
    for address in members.addresses() {
        match ask(&address) {
            Ok(cluster) => return Ok(cluster),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    bail!(failures.join("\n"))
}

/// Why the reader has left a member.
enum StreamError {
    /// The member's log no longer has the next batch.
    Compacted,
    /// Another member, or a later attempt, may work.
    Member(anyhow::Error),
    /// The cluster is not the one that the archive holds.
    Fatal(anyhow::Error),
}

pub struct Reader<'a> {
    shared: &'a Shared,
    end: Option<Position>,
    /// Whether no member has the batch after `end`, so that a new run must begin.
    must_skip: bool,
    /// Whether the current round has yielded a record.
    has_progressed: bool,
    warnings: Warnings,
}

impl<'a> Reader<'a> {
    pub fn new(shared: &'a Shared, end: Option<Position>) -> Reader<'a> {
        let warnings = Warnings::default();
        Reader { shared, end, must_skip: false, has_progressed: false, warnings }
    }

    pub fn run(mut self) -> Result<()> {
        let mut delay = RETRY_DELAY;
        while !self.shared.should_stop() {
            self.has_progressed = false;
            let is_compacted = self.try_each_member()?;

            if self.has_progressed {
                delay = RETRY_DELAY;
            } else if is_compacted && !self.must_skip {
                self.must_skip = true;
            } else {
                self.shared.sleep(delay);
                delay = (2 * delay).min(RETRY_DELAY_MAX);
            }
        }
        Ok(())
    }

    /// Returns whether a member has recycled the next batch.
    fn try_each_member(&mut self) -> Result<bool> {
        let mut is_compacted = false;
        for address in self.shared.archiver.members.addresses() {
            match self.follow(&address) {
                Ok(()) => {}
                Err(StreamError::Compacted) => is_compacted = true,
                Err(StreamError::Member(error)) => self.warnings.log(format!("{error:#}")),
                Err(StreamError::Fatal(error)) => return Err(error),
            }
        }
        Ok(is_compacted)
    }

    /// Reads from a member until it ends the stream.
    fn follow(&mut self, address: &str) -> Result<(), StreamError> {
        if self.shared.should_stop() {
            return Ok(());
        }

        let next_index = self.end.filter(|_| !self.must_skip).map(|end| end.index + 1);
        let from = next_index.map_or("next".into(), |index| index.to_string());
        let stream = open_stream(&*self.shared.archiver.members, address, &from);
        let mut stream = stream.map_err(StreamError::Member)?.ok_or(StreamError::Compacted)?;

        let read_error = |error| StreamError::Member(anyhow!("{address} stopped sending: {error}"));
        while !self.shared.should_stop() {
            if self.shared.backlog.is_full() {
                self.shared.sleep(POLL_INTERVAL);
                continue;
            }

            let Some(record) = Record::read(&mut stream).map_err(read_error)? else { break };
            self.accept(address, &record)?;
            self.has_progressed = true;
        }
        Ok(())
    }

    fn accept(&mut self, address: &str, record: &Record) -> Result<(), StreamError> {
        let archive = &self.shared.archive;
        if let Some(cluster) = cluster_of(record).filter(|cluster| *cluster != archive.cluster()) {
            return Err(StreamError::Fatal(anyhow!(
                "{address} belongs to cluster {cluster}, but {} holds cluster {}; check --admin, \
                 or name a new archive",
                archive.location(),
                archive.cluster()
            )));
        }

        match record {
            Record::Batch(batch) => self.accept_batch(address, batch, record)?,
            Record::Digest { index, .. } => {
                let end = self.position_at(address, index.0, None)?;
                self.push(end, Some(record));
            }
            Record::Progress { index, unix_ms, .. } => {
                let end = self.position_at(address, index.0, Some(*unix_ms))?;
                self.push(Position { unix_ms: end.unix_ms.max(*unix_ms), ..end }, None);
            }
        }
        Ok(())
    }

    fn accept_batch(
        &mut self,
        address: &str,
        batch: &Batch,
        record: &Record,
    ) -> Result<(), StreamError> {
        let header = batch.header();
        let unix_ms = header.wall_ms;
        let previous =
            self.position_at(address, header.index.0.saturating_sub(1), Some(unix_ms))?;
        if previous.chain.is_some_and(|chain| chain != header.prev.0) {
            return Err(StreamError::Fatal(anyhow!(
                "batch {} of {address} does not continue {}; if the cluster was restored, name a \
                 new archive",
                header.index,
                self.shared.archive.location()
            )));
        }

        let index = header.index.0;
        let end = Position { index, chain: Some(header.chain.0), unix_ms, ..previous };
        if batch.has_flag(flag::DROP) {
            // A drop takes effect before its own batch, so a replay cannot repeat it.
            tracing::warn!("batch {index} drops lost keys; the archive needs a new snapshot");
            self.push(Position { run: index, ..end }, None);
        } else {
            self.push(end, Some(record));
        }
        Ok(())
    }

    /// Returns the position of a stream that has reached `index`. A record with a time may begin a
    /// new run.
    fn position_at(
        &self,
        address: &str,
        index: u64,
        unix_ms: Option<u64>,
    ) -> Result<Position, StreamError> {
        let new_run = |unix_ms| Position { run: index, index, chain: None, unix_ms };
        match (self.end, unix_ms) {
            (Some(end), _) if end.index == index => Ok(end),
            (Some(end), Some(unix_ms)) if self.must_skip && end.index < index => {
                self.report_gap(end, index);
                Ok(new_run(unix_ms))
            }
            (None, Some(unix_ms)) => Ok(new_run(unix_ms)),
            (end, _) => Err(StreamError::Member(anyhow!(
                "{address} has not reached batch {}, with which the archive ends",
                end.unwrap_or_default().index
            ))),
        }
    }

    fn report_gap(&self, end: Position, index: u64) {
        self.shared.archiver.metrics.gap_unix_ms.set(quorate_runtime::wall_ms());
        tracing::error!(
            "the archive has a gap from {} until its next snapshot, because no member has the \
             batches {} to {index} any more; keep the archiver and its store running",
            date::format(end.unix_ms),
            end.index + 1
        );
    }

    fn push(&mut self, end: Position, record: Option<&Record>) {
        self.shared.backlog.push(end, record);
        self.end = Some(end);
        self.must_skip = false;
    }
}
