//! Writes the sorted runs of a checkpoint's index, and merges them while their chunks are still
//! being read.
//!
//! No peer can repair the index, so each run is stored twice. The manifest lists the copy as the
//! next run, which older releases can also read.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::ops::Range;

use quorate_base::checksum::hash64;

use super::index::{MALFORMED, decode_record};
use super::stream::Appender;
use super::{CorruptionError, Location, ReadRequest, ReadTag};

/// The number of chunks per run that a streaming merge reads ahead.
pub const READ_AHEAD: usize = 4;

/// Groups each run with its copy, if it has one.
pub fn distinct_runs(runs: &[Vec<Location>]) -> impl Iterator<Item = &[Vec<Location>]> {
    runs.chunk_by(|run, next| {
        run.iter().map(|chunk| chunk.checksum).eq(next.iter().map(|chunk| chunk.checksum))
    })
}

/// Appends the chunks of a run and of its copy. A chunk never shares an extent with its copy.
#[derive(Default)]
pub(super) struct RunWriter {
    run: Vec<Location>,
    copy: Vec<Location>,
    uncopied_chunks: VecDeque<Vec<u8>>,
}

impl RunWriter {
    pub fn push(&mut self, chunk: &[u8], stream: &mut Appender) {
        self.run.push(stream.append_raw(chunk));
        self.uncopied_chunks.push_back(chunk.to_vec());
        self.write_copies(stream);
    }

    fn write_copies(&mut self, stream: &mut Appender) {
        while let Some(original) = self.run.get(self.copy.len())
            && original.extents(stream.usage.extent_bytes()).end <= stream.next_extent()
            && let Some(chunk) = self.uncopied_chunks.pop_front()
        {
            self.copy.push(stream.append_raw(&chunk));
        }
    }

    /// Closes the stream's last extent, and adds the run and its copy to `runs`.
    pub fn finish(&mut self, stream: &mut Appender, runs: &mut Vec<Vec<Location>>) {
        stream.close_extent();
        self.write_copies(stream);
        stream.close_extent();

        if !self.run.is_empty() {
            runs.extend([&mut self.run, &mut self.copy].map(std::mem::take));
        }
    }
}

pub enum MergeStep {
    /// An entry is available from `RunMerger::entry`.
    Entry,
    /// A chunk has not been read yet.
    Wait,
    End,
}

/// A position in a run.
#[derive(Clone, Default)]
struct Cursor {
    locations: Vec<Location>,
    copies: Vec<Location>,
    /// The number of fully decoded chunks.
    decoded_chunk_count: usize,
    /// The current chunk and the later chunks that were requested. `None` marks a read in flight.
    chunks: VecDeque<Option<std::sync::Arc<[u8]>>>,
    key: Vec<u8>,
    /// The byte range of the current record's value in the first of `chunks`. The next record
    /// starts at its end.
    value: Range<usize>,
}

impl Cursor {
    #[inline]
    fn advance(&mut self) -> Result<MergeStep, CorruptionError> {
        if matches!(self.chunks.front(), Some(Some(chunk)) if chunk.len() == self.value.end) {
            self.chunks.pop_front();
            self.decoded_chunk_count += 1;
            self.value = 0..0;
        }

        let Some(Some(chunk)) = self.chunks.front() else {
            let is_at_end = self.decoded_chunk_count == self.locations.len();
            return Ok(if is_at_end { MergeStep::End } else { MergeStep::Wait });
        };

        let mut rest = &chunk[self.value.end..];
        let value = decode_record(&mut rest, &mut self.key).ok_or(MALFORMED)?;
        let end = chunk.len() - rest.len();
        self.value = end - value.len()..end;
        Ok(MergeStep::Entry)
    }
}

/// A k-way merge of runs. For equal keys the newest run wins, and an empty value is a tombstone.
#[derive(Clone, Default)]
pub struct RunMerger {
    /// One cursor per run, oldest run first.
    cursors: Vec<Cursor>,
    /// The cursors that point at a record, sorted so that the next record to return is last.
    sorted_runs: Vec<usize>,
    /// The cursors that must advance before the next comparison. After `MergeStep::Entry`, this
    /// holds only that entry's cursor.
    consumed_runs: Vec<usize>,
    last_key: Vec<u8>,
}

impl RunMerger {
    pub fn new(runs: &[Vec<Location>]) -> RunMerger {
        let cursors = Vec::from_iter(distinct_runs(runs).map(|equal_runs| {
            let copies = equal_runs.get(1).cloned().unwrap_or_default();
            Cursor { locations: equal_runs[0].clone(), copies, ..Cursor::default() }
        }));
        RunMerger { consumed_runs: (0..cursors.len()).collect(), cursors, ..RunMerger::default() }
    }

    /// Returns the next chunk to read, keeping up to `read_ahead` chunks per run buffered or in
    /// flight.
    pub fn next_read(&mut self, read_ahead: usize) -> Option<ReadRequest> {
        self.cursors.iter_mut().enumerate().find_map(|(run, cursor)| {
            let index = cursor.decoded_chunk_count + cursor.chunks.len();
            let location =
                *cursor.locations.get(index).filter(|_| cursor.chunks.len() < read_ahead)?;
            cursor.chunks.push_back(None);

            let copy_offset = cursor.copies.get(index).map(|copy| copy.offset);
            Some(ReadRequest {
                copy_offset,
                ..ReadRequest::new(location, ReadTag::IndexChunk(run, index))
            })
        })
    }

    pub fn on_read(
        &mut self,
        run: usize,
        index: usize,
        bytes: &[u8],
    ) -> Result<(), CorruptionError> {
        let cursor = &mut self.cursors[run];
        cursor.locations[index].verify_checksum(hash64(bytes))?;
        cursor.chunks[index - cursor.decoded_chunk_count] = Some(bytes.into());
        Ok(())
    }

    /// Moves to the next entry.
    #[inline]
    pub fn advance(&mut self) -> Result<MergeStep, CorruptionError> {
        loop {
            while let Some(&run) = self.consumed_runs.last() {
                match self.cursors[run].advance()? {
                    MergeStep::Wait => return Ok(MergeStep::Wait),
                    MergeStep::End => {}
                    MergeStep::Entry => self.insert(run),
                }
                self.consumed_runs.pop();
            }

            let Some(run) = self.sorted_runs.pop() else { return Ok(MergeStep::End) };
            self.consumed_runs.push(run);

            let Cursor { key, value, .. } = &self.cursors[run];
            match key.cmp(&self.last_key) {
                Ordering::Less => return Err(MALFORMED),
                Ordering::Equal => continue, // A newer run has already supplied this key.
                Ordering::Greater => self.last_key.clone_from(key),
            }
            if !value.is_empty() {
                return Ok(MergeStep::Entry);
            }
        }
    }

    /// The current key and value. Valid only after `advance` has returned `MergeStep::Entry`.
    #[inline]
    pub fn entry(&self) -> (&[u8], &[u8]) {
        let Cursor { chunks, key, value, .. } = &self.cursors[self.consumed_runs[0]];
        (key, &chunks[0].as_ref().expect("the entry was decoded from it")[value.clone()])
    }

    #[inline]
    fn insert(&mut self, run: usize) {
        let key = &self.cursors[run].key;
        let is_later =
            |&other: &usize| self.cursors[other].key.cmp(key).then(run.cmp(&other)).is_gt();
        // Most records are in the first run, so the same cursor is usually next again.
        match self.sorted_runs.last().is_none_or(is_later) {
            true => self.sorted_runs.push(run),
            false => self.sorted_runs.insert(self.sorted_runs.partition_point(is_later), run),
        }
    }
}
