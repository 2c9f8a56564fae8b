//! Writes the state as a snapshot, and loads a snapshot as the state, in slices.

use std::collections::BTreeMap;

use quorate_base::{Block, Index, Nanos};
use quorate_journal::parcel::{Base, Ease, StoreIn};
use quorate_journal::snapshot;
use quorate_realms::machine::{CHECKPOINT_LEVEL, Machine};
use quorate_state::checkpoint::{Converting, Ledger, Parts};
use quorate_state::snapshot::{Damaged, Loader, Slice, View};

use crate::checkpoints::Receiver;

/// Records visited in one turn.
pub const VISITS: usize = 1000;
/// Writes in flight at a time.
const IN_FLIGHT: usize = 4;
/// Bytes a second that a snapshot writes while the log has room. At full speed, snapshots delayed the log's writes by tens of
/// milliseconds.
const RATE: u64 = 256 << 20;
/// Bytes of one read, and how many reads are in flight or buffered: the disk reads ahead while tables are built.
const READ: usize = 1 << 20;
const READS: usize = 8;

/// The state at an index, while it is written to the disk.
pub struct Saving {
    base: Base,
    view: View,
    /// The approximate length of the whole file.
    whole: u64,
    offset: u64,
    in_flight: usize,
    stage: Stage,
    /// When the next chunk is due, and how much time the store allows for one.
    due: Nanos,
    ease: Ease,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Writing,
    /// All chunks are out; the seal waits for the last writes, since it reads everything back.
    Written,
    Sealing,
}

impl Saving {
    pub fn new(base: Base, view: View, whole: u64) -> Saving {
        let stage = Stage::Writing;
        Saving { base, view, whole, offset: 0, in_flight: 0, stage, due: Nanos(0), ease: Ease::FULL }
    }

    pub fn base(&self) -> Base {
        self.base
    }

    /// The length of the file.
    pub fn length(&self) -> u64 {
        self.offset
    }

    /// When the next step is due; never, while it waits for the disk.
    pub fn due(&self) -> Nanos {
        match self.stage {
            Stage::Writing if self.in_flight < IN_FLIGHT => self.due,
            Stage::Written if self.in_flight == 0 => Nanos(0),
            _ => Nanos::MAX,
        }
    }

    pub fn on_written(&mut self, ease: Ease) {
        self.ease = ease;
        self.in_flight = self.in_flight.saturating_sub(1);
    }

    /// Does a slice of work, if one is due. Returns a chunk to write, or the seal after the last one, if that is ready.
    pub fn step(&mut self, now: Nanos) -> Option<StoreIn> {
        if self.due() > now {
            return None;
        }
        let index = self.base.index;
        if self.stage == Stage::Written {
            self.stage = Stage::Sealing;
            let seal = snapshot::seal(&self.base);
            return Some(StoreIn::SnapshotSeal { index, length: self.offset, seal });
        }
        match self.view.advance(VISITS) {
            Slice::More => None,
            Slice::Chunk(block) => {
                let offset = self.offset;
                self.offset += block.len() as u64;
                self.due = self.ease.next(self.due, now, block.len() as u64, RATE);
                self.in_flight += 1;
                Some(StoreIn::SnapshotChunk { index, offset, block, whole: self.whole })
            }
            Slice::End => {
                self.stage = Stage::Written;
                None
            }
        }
    }
}

/// A snapshot file that is being loaded into a new machine.
pub struct Loading {
    base: Base,
    length: u64,
    loader: Loader,
    /// Up to where the loader has the file, and where the next read begins.
    fed: u64,
    asked: u64,
    /// Blocks that came before their turn: reads end in any order.
    early: BTreeMap<u64, Block>,
    under_way: usize,
    /// Why it cannot be loaded; reported once no read is in flight any more.
    failed: Option<String>,
    /// This is the second attempt.
    second: bool,
    /// It is of a format that this build does not know.
    foreign: bool,
    /// The state does not fit in memory. If its feature level allows that, it becomes a checkpoint with strips of this size.
    pub converts_to: Option<u64>,
    pub conversion: Option<Conversion>,
}

/// Writes a checkpoint from the leaves of a snapshot that is being read.
pub struct Conversion {
    converting: Converting,
    pub receiver: Receiver,
    /// The store knows of the checkpoint.
    pub is_begun: bool,
}

impl Loading {
    pub fn new(base: Base, length: u64) -> Loading {
        let (loader, early) = (Loader::new(base.index), BTreeMap::new());
        Loading {
            base,
            length,
            loader,
            fed: 0,
            asked: 0,
            early,
            under_way: 0,
            failed: None,
            second: false,
            foreign: false,
            converts_to: None,
            conversion: None,
        }
    }

    /// Starts over, once.
    pub fn again(&self) -> Option<Loading> {
        (!self.second && !self.foreign && self.conversion.is_none()).then(|| Loading {
            second: true,
            converts_to: self.converts_to,
            ..Loading::new(self.base, self.length)
        })
    }

    pub fn base(&self) -> Base {
        self.base
    }

    /// The file is not damaged, but another build must read it.
    pub fn is_foreign(&self) -> bool {
        self.foreign
    }

    /// The next read to start, if any.
    pub fn read(&mut self) -> Option<StoreIn> {
        let (index, offset) = (self.base.index, self.asked);
        let queued = self.conversion.as_ref().map_or(0, |conversion| conversion.receiver.queued());
        let full = self.under_way + self.early.len() + queued >= READS;
        if full || self.failed.is_some() || offset >= self.length {
            return None;
        }
        let len = READ.min((self.length - offset) as usize);
        self.asked += len as u64;
        self.under_way += 1;
        Some(StoreIn::SnapshotRead { ticket: 0, index, offset, len })
    }

    /// Takes the block read at an offset; an empty one means that the disk could not read it. Returns the machine once all is
    /// loaded.
    pub fn take(&mut self, offset: u64, block: Block) -> Result<Option<Box<Machine>>, String> {
        if offset < self.fed || offset >= self.asked || self.early.contains_key(&offset) {
            return Ok(None); // Belongs to an earlier attempt to load the same file.
        }
        self.under_way -= 1;
        self.early.insert(offset, block);
        let mut made = None;
        while self.failed.is_none()
            && let Some(block) = self.early.remove(&self.fed)
        {
            self.fed += block.len() as u64;
            match self.feed(&block) {
                Ok(machine) => made = machine,
                Err(why) => self.failed = Some(load_error(self.base.index, &*why)),
            }
        }
        match self.failed.take_if(|_| self.under_way == 0) {
            Some(why) => Err(why),
            None => Ok(made),
        }
    }

    /// Passes the new leaves on to the conversion. Returns false if there is none, or the file ends too early.
    fn convert(&mut self, is_closed: bool) -> bool {
        if let Some((strip_bytes, core)) =
            self.converts_to.and_then(|bytes| Some((bytes, self.loader.first_realm()?)))
        {
            let mut machine = Machine::new();
            let may = machine.install(core).is_ok() && machine.core().level() >= CHECKPOINT_LEVEL;
            self.converts_to = None;
            self.conversion = may.then(|| Conversion {
                converting: Converting::new(self.base.index.0, machine.tables()),
                receiver: Receiver::new(Nanos(0), self.base, &Ledger::new(strip_bytes), None),
                is_begun: false,
            });
        }
        let Some(Conversion { converting, receiver, .. }) = &mut self.conversion else { return false };
        receiver.push(Nanos(0), converting.take(&mut self.loader));
        if is_closed {
            converting.finish(&self.loader).into_iter().for_each(|part| receiver.push(Nanos(0), part));
            (self.loader, self.asked, self.fed) = (Loader::new(self.base.index), self.length, self.length);
        }
        is_closed || self.fed < self.length
    }

    fn feed(&mut self, bytes: &[u8]) -> Result<Option<Box<Machine>>, Box<dyn std::fmt::Display>> {
        if bytes.is_empty() {
            return Err(Box::new("its file cannot be read"));
        }
        let closed = self.loader.feed(bytes).map_err(|why| {
            self.foreign =
                matches!(why, Damaged::Version { version } if version != quorate_journal::pages::VERSION);
            Box::new(why) as Box<_>
        })?;
        if self.convert(closed) || !closed && self.fed < self.length {
            return Ok(None);
        }
        let loader = std::mem::replace(&mut self.loader, Loader::new(self.base.index));
        let tables = loader.finish().map_err(|why| Box::new(why) as Box<_>)?;
        let mut machine = Machine::new();
        machine.install(tables).map_err(|why| Box::new(why) as Box<_>)?;
        Ok(Some(Box::new(machine)))
    }
}

fn load_error(index: Index, why: &dyn std::fmt::Display) -> String {
    format!("the snapshot at {index} cannot be loaded: {why}")
}

#[cfg(test)]
mod tests {
    use quorate_state::table::Table;

    use super::*;

    /// Milliseconds until the snapshot is written, if the log loses `log` thousandths of its room each millisecond and the disk
    /// is fast.
    fn span(log: u64) -> u64 {
        let mut table = Table::new();
        for n in 0..20_000u32 {
            table.put(&n.to_be_bytes(), &[7; 1_600]);
        }
        let base = Base { index: Index(7), ..Base::default() };
        let mut saving =
            Saving::new(base, View::new(base.index, vec![(1, 0, table.freeze().into())]), 32 << 20);
        for ms in 0.. {
            while saving.due() <= Nanos::from_millis(ms) {
                match saving.step(Nanos::from_millis(ms)) {
                    Some(StoreIn::SnapshotSeal { length, .. }) => {
                        assert!(length > 32_000_000);
                        return ms;
                    }
                    Some(_) => saving.on_written(Ease::of(1000u64.saturating_sub(log * ms), 1000)),
                    None => {}
                }
            }
        }
        unreachable!()
    }

    #[test]
    fn a_snapshot_keeps_its_pace_and_hurries_when_the_log_grows() {
        // 32 MB at 256 MiB/s.
        assert!((115..=125).contains(&span(0)), "{} ms", span(0));
        // Alone, the log would be full after 100 ms. Once half of its room is gone, the snapshot is written at full speed.
        assert!((45..=55).contains(&span(10)), "{} ms", span(10));
    }

    #[test]
    fn a_read_error_is_reported_when_no_read_is_in_flight() {
        let base = Base { index: Index(7), ..Base::default() };
        let mut loading = Loading::new(base, 10 << 20);
        let piece = || Block::copy_of(&[0; READ]);
        for again in [true, false] {
            let mut asked = Vec::new();
            while let Some(StoreIn::SnapshotRead { offset, .. }) = loading.read() {
                asked.push(offset);
            }
            assert_eq!(asked, (0..READS as u64).map(|nth| nth * READ as u64).collect::<Vec<_>>());
            // They end in any order, and one belongs to an earlier attempt.
            assert!(matches!(loading.take(asked[1], piece()), Ok(None)));
            assert!(matches!(loading.take(asked[1], piece()), Ok(None)));
            assert!(matches!(loading.take(asked[0], Block::copy_of(&[])), Ok(None)));
            assert!(loading.read().is_none());
            asked
                .drain(2..READS - 1)
                .for_each(|offset| assert!(matches!(loading.take(offset, piece()), Ok(None))));
            assert!(loading.take(asked[2], piece()).is_err_and(|why| why.contains("cannot be read")));
            match loading.again() {
                Some(second) => loading = second,
                None => return assert!(!again),
            }
        }
        panic!("it is read for a third time");
    }
}
