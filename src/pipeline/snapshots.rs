//! Writes and loads snapshots of the state incrementally.

use std::collections::BTreeMap;

use quorate_base::{Block, Index, Nanos};
use quorate_journal::message::{Base, Slack, StoreIn};
use quorate_journal::snapshot;
use quorate_realms::machine::{CHECKPOINT_LEVEL, Machine};
use quorate_state::checkpoint::{CheckpointIndex, SnapshotConverter, StateParts};
use quorate_state::snapshot::{EncodeStep, Loader, SnapshotEncoder, SnapshotError};

use crate::checkpoints::CheckpointReceiver;

/// Records visited in one turn.
pub const RECORDS_PER_STEP: usize = 1000;
/// Writes in flight at a time.
const WRITES_IN_FLIGHT_MAX: usize = 4;
/// The snapshot write rate while the log has free space. Unthrottled snapshots delayed log writes by tens of milliseconds.
const WRITE_BYTES_PER_SEC: u64 = 256 << 20;
/// The size of one read. Up to `READS_IN_FLIGHT_MAX` reads are in flight or buffered, so that I/O overlaps with building tables.
const READ_BYTES: usize = 1 << 20;
const READS_IN_FLIGHT_MAX: usize = 8;

/// Writes a frozen state to a snapshot file, one chunk at a time.
pub struct SnapshotWriter {
    base: Base,
    encoder: SnapshotEncoder,
    /// The approximate length of the whole file.
    total_bytes: u64,
    offset: u64,
    in_flight: usize,
    phase: Phase,
    /// When the next chunk is due. The pace depends on the `slack` that the store stage reports.
    next_chunk_at: Nanos,
    slack: Slack,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Writing,
    /// All chunks have been submitted. Sealing waits for their completion, because it reads the whole file back.
    Written,
    Sealing,
}

impl SnapshotWriter {
    pub fn new(base: Base, encoder: SnapshotEncoder, total_bytes: u64) -> SnapshotWriter {
        let phase = Phase::Writing;
        SnapshotWriter {
            base,
            encoder,
            total_bytes,
            offset: 0,
            in_flight: 0,
            phase,
            next_chunk_at: Nanos(0),
            slack: Slack::FULL,
        }
    }

    pub fn base(&self) -> Base {
        self.base
    }

    /// The length of the file.
    pub fn length(&self) -> u64 {
        self.offset
    }

    /// When the next step is due, or `Nanos::MAX` while waiting for the disk.
    pub fn deadline(&self) -> Nanos {
        match self.phase {
            Phase::Writing if self.in_flight < WRITES_IN_FLIGHT_MAX => self.next_chunk_at,
            Phase::Written if self.in_flight == 0 => Nanos(0),
            _ => Nanos::MAX,
        }
    }

    pub fn on_written(&mut self, slack: Slack) {
        self.slack = slack;
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Runs one step, if it is due. Returns the next chunk to write, or the seal once all chunks are written.
    pub fn step(&mut self, now: Nanos) -> Option<StoreIn> {
        if self.deadline() > now {
            return None;
        }
        let index = self.base.index;
        if self.phase == Phase::Written {
            self.phase = Phase::Sealing;
            let seal = snapshot::encode_seal(&self.base);
            return Some(StoreIn::SnapshotSeal { index, length: self.offset, seal });
        }
        match self.encoder.advance(RECORDS_PER_STEP) {
            EncodeStep::More => None,
            EncodeStep::Chunk(block) => {
                let offset = self.offset;
                self.offset += block.len() as u64;
                self.next_chunk_at =
                    self.slack.next_write_at(self.next_chunk_at, now, block.len() as u64, WRITE_BYTES_PER_SEC);
                self.in_flight += 1;
                Some(StoreIn::SnapshotChunk { index, offset, block, total_bytes: self.total_bytes })
            }
            EncodeStep::End => {
                self.phase = Phase::Written;
                None
            }
        }
    }
}

/// Loads a snapshot file into a new state machine.
pub struct SnapshotLoader {
    base: Base,
    length: u64,
    decoder: Loader,
    /// The file offset up to which the decoder has been fed.
    decoded_offset: u64,
    read_offset: u64,
    /// Blocks whose reads completed out of order, keyed by offset.
    out_of_order: BTreeMap<u64, Block>,
    in_flight: usize,
    /// The first error. It is reported only once no read is in flight.
    error: Option<String>,
    /// This is the second attempt.
    is_retry: bool,
    /// The file has a format that this build does not support.
    is_unsupported: bool,
    /// Set if the state does not fit in memory. If its feature level allows, the snapshot is converted into a checkpoint with
    /// extents of this size.
    pub conversion_extent_bytes: Option<u64>,
    pub conversion: Option<Conversion>,
}

/// Writes a checkpoint from the leaves of a snapshot that is being read.
pub struct Conversion {
    converter: SnapshotConverter,
    pub receiver: CheckpointReceiver,
    /// Whether `CheckpointBegin` has been sent to the store stage.
    pub is_started: bool,
}

impl SnapshotLoader {
    pub fn new(base: Base, length: u64) -> SnapshotLoader {
        let (decoder, out_of_order) = (Loader::new(base.index), BTreeMap::new());
        SnapshotLoader {
            base,
            length,
            decoder,
            decoded_offset: 0,
            read_offset: 0,
            out_of_order,
            in_flight: 0,
            error: None,
            is_retry: false,
            is_unsupported: false,
            conversion_extent_bytes: None,
            conversion: None,
        }
    }

    /// Returns a fresh loader for a second attempt, or `None` if a retry is not allowed.
    pub fn retry(&self) -> Option<SnapshotLoader> {
        (!self.is_retry && !self.is_unsupported && self.conversion.is_none()).then(|| SnapshotLoader {
            is_retry: true,
            conversion_extent_bytes: self.conversion_extent_bytes,
            ..SnapshotLoader::new(self.base, self.length)
        })
    }

    pub fn base(&self) -> Base {
        self.base
    }

    /// Whether loading failed because of an unsupported format instead of damage.
    pub fn is_unsupported(&self) -> bool {
        self.is_unsupported
    }

    /// The next read to start, if any.
    pub fn next_read(&mut self) -> Option<StoreIn> {
        let (index, offset) = (self.base.index, self.read_offset);
        let queued = self.conversion.as_ref().map_or(0, |conversion| conversion.receiver.queued_parts());
        let is_full = self.in_flight + self.out_of_order.len() + queued >= READS_IN_FLIGHT_MAX;
        if is_full || self.error.is_some() || offset >= self.length {
            return None;
        }
        let len = READ_BYTES.min((self.length - offset) as usize);
        self.read_offset += len as u64;
        self.in_flight += 1;
        Some(StoreIn::SnapshotRead { request_id: 0, index, offset, len })
    }

    /// Handles a completed read. `block` is empty if the read failed. Returns the state machine once the whole file is loaded.
    pub fn on_read(&mut self, offset: u64, block: Block) -> Result<Option<Box<Machine>>, String> {
        if offset < self.decoded_offset || offset >= self.read_offset || self.out_of_order.contains_key(&offset) {
            return Ok(None); // Belongs to an earlier attempt to load the same file.
        }
        self.in_flight -= 1;
        self.out_of_order.insert(offset, block);
        let mut loaded = None;
        while self.error.is_none()
            && let Some(block) = self.out_of_order.remove(&self.decoded_offset)
        {
            self.decoded_offset += block.len() as u64;
            match self.decode(&block) {
                Ok(machine) => loaded = machine,
                Err(error) => self.error = Some(load_error(self.base.index, &*error)),
            }
        }
        match self.error.take_if(|_| self.in_flight == 0) {
            Some(error) => Err(error),
            None => Ok(loaded),
        }
    }

    /// Passes newly decoded leaves to the conversion. Returns false if no conversion is running or the file is truncated.
    fn convert(&mut self, is_complete: bool) -> bool {
        if let Some((extent_bytes, core)) =
            self.conversion_extent_bytes.and_then(|bytes| Some((bytes, self.decoder.core_tables()?)))
        {
            let mut machine = Machine::new();
            let can_convert = machine.install(core).is_ok() && machine.core().level() >= CHECKPOINT_LEVEL;
            self.conversion_extent_bytes = None;
            self.conversion = can_convert.then(|| Conversion {
                converter: SnapshotConverter::new(self.base.index.0, machine.tables()),
                receiver: CheckpointReceiver::new(Nanos(0), self.base, &CheckpointIndex::new(extent_bytes), None),
                is_started: false,
            });
        }
        let Some(Conversion { converter, receiver, .. }) = &mut self.conversion else { return false };
        receiver.push(Nanos(0), converter.take_leaves(&mut self.decoder));
        if is_complete {
            converter.finish(&self.decoder).into_iter().for_each(|part| receiver.push(Nanos(0), part));
            (self.decoder, self.read_offset, self.decoded_offset) =
                (Loader::new(self.base.index), self.length, self.length);
        }
        is_complete || self.decoded_offset < self.length
    }

    fn decode(&mut self, bytes: &[u8]) -> Result<Option<Box<Machine>>, Box<dyn std::fmt::Display>> {
        if bytes.is_empty() {
            return Err(Box::new("its file cannot be read"));
        }
        let is_complete = self.decoder.feed(bytes).map_err(|error| {
            self.is_unsupported =
                matches!(error, SnapshotError::UnsupportedVersion { version } if version != quorate_journal::pages::VERSION);
            Box::new(error) as Box<_>
        })?;
        if self.convert(is_complete) || !is_complete && self.decoded_offset < self.length {
            return Ok(None);
        }
        let decoder = std::mem::replace(&mut self.decoder, Loader::new(self.base.index));
        let tables = decoder.finish().map_err(|error| Box::new(error) as Box<_>)?;
        let mut machine = Machine::new();
        machine.install(tables).map_err(|error| Box::new(error) as Box<_>)?;
        Ok(Some(Box::new(machine)))
    }
}

fn load_error(index: Index, error: &dyn std::fmt::Display) -> String {
    format!("the snapshot at {index} cannot be loaded: {error}")
}

#[cfg(test)]
mod tests {
    use quorate_state::table::Table;

    use super::*;

    /// The milliseconds needed to write a snapshot to a fast disk, while the log fills by `log_growth` thousandths per
    /// millisecond.
    fn write_duration_ms(log_growth: u64) -> u64 {
        let mut table = Table::new();
        for n in 0..20_000u32 {
            table.put(&n.to_be_bytes(), &[7; 1_600]);
        }
        let base = Base { index: Index(7), ..Base::default() };
        let mut writer =
            SnapshotWriter::new(base, SnapshotEncoder::new(base.index, vec![(1, 0, table.freeze().into())]), 32 << 20);
        for ms in 0.. {
            while writer.deadline() <= Nanos::from_millis(ms) {
                match writer.step(Nanos::from_millis(ms)) {
                    Some(StoreIn::SnapshotSeal { length, .. }) => {
                        assert!(length > 32_000_000);
                        return ms;
                    }
                    Some(_) => writer.on_written(Slack::from_free_space(1000u64.saturating_sub(log_growth * ms), 1000)),
                    None => {}
                }
            }
        }
        unreachable!()
    }

    #[test]
    fn snapshot_is_rate_limited_until_the_log_fills() {
        // 32 MB at 256 MiB/s.
        assert!((115..=125).contains(&write_duration_ms(0)), "{} ms", write_duration_ms(0));
        // The log would be full after 100 ms. Once it is half full, the snapshot is written at full speed.
        assert!((45..=55).contains(&write_duration_ms(10)), "{} ms", write_duration_ms(10));
    }

    #[test]
    fn a_read_error_is_reported_when_no_read_is_in_flight() {
        let base = Base { index: Index(7), ..Base::default() };
        let mut loader = SnapshotLoader::new(base, 10 << 20);
        let block = || Block::from_slice(&[0; READ_BYTES]);
        for can_retry in [true, false] {
            let mut offsets = Vec::new();
            while let Some(StoreIn::SnapshotRead { offset, .. }) = loader.next_read() {
                offsets.push(offset);
            }
            assert_eq!(
                offsets,
                (0..READS_IN_FLIGHT_MAX as u64).map(|index| index * READ_BYTES as u64).collect::<Vec<_>>()
            );
            // The reads complete out of order, and one is a duplicate from an earlier attempt.
            assert!(matches!(loader.on_read(offsets[1], block()), Ok(None)));
            assert!(matches!(loader.on_read(offsets[1], block()), Ok(None)));
            assert!(matches!(loader.on_read(offsets[0], Block::from_slice(&[])), Ok(None)));
            assert!(loader.next_read().is_none());
            offsets
                .drain(2..READS_IN_FLIGHT_MAX - 1)
                .for_each(|offset| assert!(matches!(loader.on_read(offset, block()), Ok(None))));
            assert!(loader.on_read(offsets[2], block()).is_err_and(|error| error.contains("cannot be read")));
            match loader.retry() {
                Some(retry) => loader = retry,
                None => return assert!(!can_retry),
            }
        }
        panic!("it is read for a third time");
    }
}
