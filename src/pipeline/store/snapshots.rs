//! Writes snapshot files and the roots of checkpoints: first the chunks in order, then the file is read back, then sealed.
//!
//! The hash of the data read back is compared with that of the data written. So the disk has returned every byte of a sealed file
//! correctly at least once.
//!
//! A snapshot is never written over another one for the same index, which may be the only copy of a state. The new one gets the
//! other of two names, and the old one is removed once the new one is known to be good (`SnapshotKeep`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_base::planted::{self, Bug};
use quorate_base::ports::{Disk, DiskFault, File};
use quorate_base::{Block, BlockMut, Build, ClusterId, Index, Nanos, PAGE, sum};
use quorate_journal::parcel::{Ease, StoreIn, StoreOut};
use quorate_journal::snapshot::{Trailer, whole};

use super::ops::{Op, Ops};

/// Chunk writes of one file in flight.
const WRITES_MAX: usize = 4;

/// Chunks of one file that wait for their writes.
const CHUNKS_MAX: usize = 64;

/// Files are read back in pieces of this size, and at this many bytes a second while the log has room: at full speed, reading
/// slowed down the log.
const PIECE: usize = 256 << 10;
const CHECK_RATE: u64 = 512 << 20;

/// The kind of an operation on a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Removes a left-over file before it is created again.
    Remove,
    /// Removes a file for good.
    Leave(File),
    Create,
    /// Writes a chunk of this many bytes.
    Chunk(u32),
    /// Reads back a piece before the file is sealed.
    Check,
    /// Truncates the file, which may have been used before and been longer.
    End,
    Seal,
    /// Reads back the seal itself.
    CheckSeal,
    Read {
        ticket: u64,
        offset: u64,
        len: usize,
    },
}

#[derive(Debug)]
pub struct Snapshots {
    cluster: ClusterId,
    /// The valid file for each index, and newly written files that will replace it.
    files: BTreeMap<Index, File>,
    fresh: BTreeMap<Index, File>,
    /// Of two files found for one index, the one that is not used.
    surplus: BTreeSet<File>,
    writing: BTreeMap<Index, Writing>,
    /// Files that are being removed: nothing is written under their names until they are gone.
    leaving: BTreeSet<File>,
    lives: u32,
    /// The last snapshot failed since the disk was full.
    crowded: bool,
    /// The time and the log's remaining room at the last turn.
    now: Nanos,
    left: u64,
}

#[derive(Debug)]
struct Writing {
    name: File,
    /// Distinguishes this attempt from an earlier one for the same index.
    life: u32,
    /// Given up: the file is removed as soon as no operation on it is in flight.
    leaving: bool,
    chunks: VecDeque<(u64, Block)>,
    /// End of the chunks given so far, and their hash.
    length: u64,
    given: sum::Hasher,
    created: bool,
    under_way: usize,
    sealing: Option<Sealing>,
    /// The log's remaining room when the snapshot was begun, and what was freed since.
    left: u64,
    /// The approximate length of the file; 0 if a peer sends it.
    whole: u64,
    /// Bytes that are on the disk.
    written: u64,
}

impl Writing {
    fn new(life: u32, name: File, left: u64, whole: u64) -> Writing {
        Writing {
            name,
            life,
            leaving: false,
            chunks: VecDeque::new(),
            length: 0,
            given: sum::Hasher::default(),
            created: false,
            under_way: 1,
            sealing: None,
            left,
            whole,
            written: 0,
        }
    }

    /// How much of the log's room should still be left, so that it lasts until the snapshot is finished. This falls with each
    /// piece that is written or read back. The log may be an eighth of the room ahead, and another eighth is for the time until a
    /// majority has such a snapshot.
    fn reserve(&self) -> u64 {
        if self.whole == 0 || self.leaving {
            return 0;
        }
        let all = 2 * u128::from(self.whole.max(self.length));
        let checked = self.sealing.as_ref().map_or(0, |sealing| sealing.checked);
        let rest = all.saturating_sub(u128::from(self.written + checked));
        (u128::from(self.left) * (6 * rest + all) / (8 * all)) as u64
    }

    /// How much time the next piece may take. It depends on how far the log is from the reserve, where clients have to wait.
    fn ease(&self, left: u64) -> Ease {
        let reserve = self.reserve();
        Ease::of(left.saturating_sub(reserve), self.left.saturating_sub(reserve))
    }
}

#[derive(Debug)]
struct Sealing {
    seal: Block,
    /// Bytes that were read back so far, and when the next piece is due.
    checked: u64,
    due: Nanos,
    found: sum::Hasher,
    ended: bool,
    tail: Option<Block>,
}

impl Snapshots {
    /// Of two files for one index, the last one is used, and the other may be overwritten.
    pub fn new(cluster: ClusterId, files: Vec<File>) -> Snapshots {
        let (mut standing, mut surplus) = (BTreeMap::new(), BTreeSet::new());
        for file in files {
            surplus.extend(file.snapshot().and_then(|index| standing.insert(index, file)));
        }
        Snapshots {
            cluster,
            files: standing,
            surplus,
            fresh: BTreeMap::new(),
            writing: BTreeMap::new(),
            leaving: BTreeSet::new(),
            lives: 0,
            crowded: false,
            now: Nanos(0),
            left: 0,
        }
    }

    /// Whether the file system had no room for the last snapshot.
    pub fn is_crowded(&self) -> bool {
        self.crowded
    }

    pub fn note_crowded(&mut self, is_no_room: bool) {
        self.crowded |= is_no_room;
    }

    /// How much of the log's room must be left for now. The rest of it is released as the snapshot makes progress: so clients
    /// slow down, while a full log would stop them until the snapshot is finished.
    pub fn reserve(&self) -> u64 {
        self.writing.values().map(Writing::reserve).max().unwrap_or(0)
    }

    /// Adds freed log space. The log below the previous snapshot may be recycled after the next snapshot has begun.
    pub fn on_recycled(&mut self, bytes: u64) {
        self.writing.values_mut().for_each(|file| file.left += bytes);
    }

    /// Describes the work in progress.
    pub fn doing(&self) -> String {
        let writing = self.writing.iter().map(|(index, file)| {
            let (left, sealing) = (file.chunks.len(), file.sealing.as_ref().map(|sealing| sealing.checked));
            format!("{index}: {} bytes, {left} chunks to write, sealing {sealing:?}", file.length)
        });
        format!("snapshot files {:?}, leaving {:?}", writing.collect::<Vec<_>>(), self.leaving)
    }

    /// Continues to read back files whose next piece is due. Returns when the next one is.
    pub fn turn(&mut self, now: Nanos, left: u64, ops: &mut Ops, disk: &mut impl Disk) -> Nanos {
        (self.now, self.left) = (now, left);
        let resting =
            |file: &Writing| file.sealing.as_ref().filter(|_| file.under_way == 0).map(|sealing| sealing.due);
        let due = |(&index, file): (&Index, &Writing)| Some((resting(file)?, index));
        while let Some((at, index)) = self.writing.iter().filter_map(due).min() {
            if at > now {
                return at;
            }
            self.step(index, ops, disk);
        }
        Nanos::MAX
    }

    /// Takes a parcel for snapshot files, or gives it back because it must wait.
    pub fn accept(&mut self, parcel: StoreIn, ops: &mut Ops, disk: &mut impl Disk) -> Option<StoreIn> {
        match parcel {
            StoreIn::SnapshotChunk { index, offset, block, whole } => {
                let crowded = |file: &Writing| file.leaving || file.chunks.len() >= CHUNKS_MAX;
                if offset == 0 && !self.may_begin(index, ops, disk)
                    || self.writing.get(&index).is_some_and(crowded)
                {
                    return Some(StoreIn::SnapshotChunk { index, offset, block, whole });
                }
                if offset == 0 {
                    self.begin(index, whole, ops, disk);
                }
                self.chunk(index, offset, block, ops, disk);
            }
            StoreIn::SnapshotSeal { index, length, seal } => {
                let file = self.writing.get_mut(&index).filter(|file| !file.leaving)?; // Or it has failed meanwhile.
                assert_eq!(file.length, length, "snapshot {index} differs in length from its seal");
                let (due, found) = (self.now, sum::Hasher::default());
                file.sealing = Some(match planted::is(Bug::SkipReadBack) {
                    false => Sealing { seal, checked: 0, due, found, ended: false, tail: None },
                    true => {
                        let found = file.given.clone();
                        Sealing { seal, checked: length, due, found, ended: false, tail: None }
                    }
                });
                self.step(index, ops, disk);
            }
            StoreIn::SnapshotRead { ticket, index, offset, len } => {
                let start = offset - offset % PAGE as u64;
                let end = whole(offset + len as u64);
                let step = Step::Read { ticket, offset, len };
                ops.read(Op::Snapshot(index, 0, step), self.name(index), start, (end - start) as usize, disk);
            }
            StoreIn::SnapshotKeep { index } => {
                let old = self.fresh.remove(&index).and_then(|fresh| self.files.insert(index, fresh));
                let surplus = self.surplus.extract_if(.., |file| file.snapshot() == Some(index));
                let old: Vec<File> = old.into_iter().chain(surplus).collect();
                old.into_iter().for_each(|name| self.leave(name, ops, disk));
            }
            StoreIn::SnapshotDrop { index } => {
                if let Some(file) = self.writing.get_mut(&index) {
                    file.leaving = true;
                    file.chunks.clear();
                    self.step(index, ops, disk);
                } else if let Some(name) = self.fresh.remove(&index) {
                    self.leave(name, ops, disk);
                }
            }
            StoreIn::SnapshotRemove { index } => {
                self.accept(StoreIn::SnapshotDrop { index }, ops, disk);
                self.accept(StoreIn::SnapshotKeep { index }, ops, disk);
                if let Some(name) = self.files.remove(&index) {
                    self.leave(name, ops, disk);
                }
            }
            _ => unreachable!("only parcels for snapshots come here"),
        }
        None
    }

    /// The file that a read of this index uses.
    pub fn name(&self, index: Index) -> File {
        self.fresh.get(&index).or(self.files.get(&index)).copied().unwrap_or(File::Snapshot(index))
    }

    /// Whether a new file for this index can be begun. An earlier attempt is given up: its writes must complete first.
    pub fn may_begin(&mut self, index: Index, ops: &mut Ops, disk: &mut impl Disk) -> bool {
        if self.leaving.contains(&self.free_name(index)) {
            return false;
        }
        let is_written = self.writing.contains_key(&index);
        if is_written {
            self.accept(StoreIn::SnapshotDrop { index }, ops, disk);
        }
        !is_written
    }

    /// Writes and seals a file that has a single chunk, and returns its name. Call `may_begin` first.
    pub fn write_whole(
        &mut self,
        index: Index,
        block: Block,
        seal: Block,
        ops: &mut Ops,
        disk: &mut impl Disk,
    ) -> File {
        let (name, length) = (self.free_name(index), block.padded().len() as u64);
        self.begin(index, 0, ops, disk);
        self.chunk(index, 0, block, ops, disk);
        self.accept(StoreIn::SnapshotSeal { index, length, seal }, ops, disk);
        name
    }

    fn begin(&mut self, index: Index, whole: u64, ops: &mut Ops, disk: &mut impl Disk) {
        self.lives += 1;
        let (life, name) = (self.lives, self.free_name(index));
        self.writing.insert(index, Writing::new(life, name, self.left, whole));
        if self.fresh.remove(&index).is_some() || self.surplus.remove(&name) {
            ops.remove(Op::Snapshot(index, life, Step::Remove), name, disk);
        } else {
            ops.create(Op::Snapshot(index, life, Step::Create), name, 0, disk);
        }
    }

    fn chunk(&mut self, index: Index, offset: u64, block: Block, ops: &mut Ops, disk: &mut impl Disk) {
        let Some(file) = self.writing.get_mut(&index) else { return }; // The file could not be written.
        assert_eq!(offset, file.length, "chunks of snapshot {index} come in order");
        // The hash and the length include the zeros that fill a chunk's last page: they are in the file, too.
        file.given.update(block.padded());
        file.length += block.padded().len() as u64;
        file.chunks.push_back((offset, block));
        self.step(index, ops, disk);
    }

    /// Returns the one of the two names that the valid file does not have.
    pub fn free_name(&self, index: Index) -> File {
        match self.files.get(&index) {
            Some(File::Snapshot(_)) => File::Twin(index),
            _ => File::Snapshot(index),
        }
    }

    fn leave(&mut self, name: File, ops: &mut Ops, disk: &mut impl Disk) {
        self.leaving.insert(name);
        let index = name.snapshot().expect("only snapshots leave here");
        ops.remove(Op::Snapshot(index, 0, Step::Leave(name)), name, disk);
    }

    /// Starts the next possible operations for one file.
    fn step(&mut self, index: Index, ops: &mut Ops, disk: &mut impl Disk) {
        let (cluster, now) = (self.cluster, self.now);
        let Some(file) = self.writing.get_mut(&index) else { return };
        let (life, name) = (file.life, file.name);
        if file.leaving && file.under_way == 0 {
            self.writing.remove(&index);
            return self.leave(name, ops, disk);
        }
        if !file.created || file.leaving {
            return;
        }
        while file.under_way < WRITES_MAX {
            let Some((offset, block)) = file.chunks.pop_front() else { break };
            file.under_way += 1;
            let step = Step::Chunk(block.padded().len() as u32);
            ops.write_at(Op::Snapshot(index, life, step), name, offset, block, disk);
        }
        let (length, ease) = (file.length, file.ease(self.left));
        let Some(sealing) = file.sealing.as_mut().filter(|_| file.under_way == 0) else { return };
        if sealing.checked < length && sealing.due > now {
            return; // `turn` continues.
        }
        file.under_way = 1;
        if sealing.checked < length {
            let count = (whole(length) - sealing.checked).min(PIECE as u64) as usize;
            sealing.due = ease.next(sealing.due, now, count as u64, CHECK_RATE);
            ops.read(Op::Snapshot(index, life, Step::Check), name, sealing.checked, count, disk);
            return;
        }
        if !sealing.ended {
            return ops.end(Op::Snapshot(index, life, Step::End), name, whole(length), disk);
        }
        let trailer = Trailer {
            cluster,
            index,
            length,
            seal_length: sealing.seal.len() as u64,
            data: sealing.found.digest(),
            seal: sum::hash128(&sealing.seal),
            build: Build::this(),
        };
        let mut tail = BlockMut::with_capacity(sealing.seal.padded().len() + PAGE);
        tail.extend(sealing.seal.padded());
        tail.extend(&trailer.encode());
        let tail = tail.freeze();
        sealing.tail = Some(tail.clone());
        ops.write_at(Op::Snapshot(index, life, Step::Seal), name, trailer.seal_offset(), tail, disk);
    }

    /// An operation has completed. If a snapshot cannot be written (the disk may be full), only the snapshot is lost: the log
    /// continues without it.
    pub fn on_disk(
        &mut self,
        (index, life, step): (Index, u32, Step),
        result: Result<Option<Block>, DiskFault>,
        ops: &mut Ops,
        disk: &mut impl Disk,
        out: &mut VecDeque<StoreOut>,
    ) {
        if let Step::Read { ticket, offset, len } = step {
            // An empty block means that this disk cannot return these bytes.
            let skip = offset as usize % PAGE;
            let block = match result.ok().flatten() {
                Some(block) if skip == 0 && block.len() == len => block,
                read => {
                    Block::copy_of(read.as_ref().and_then(|block| block.get(skip..skip + len)).unwrap_or(&[]))
                }
            };
            out.push_back(StoreOut::SnapshotBytes { ticket, index, offset, block });
            return;
        }
        if let Step::Leave(name) = step {
            self.leaving.remove(&name);
            return; // A file that could not be removed is found at the next start.
        }
        let Some(file) = self.writing.get_mut(&index).filter(|file| file.life == life) else { return };
        let name = file.name;
        file.under_way -= 1;
        let block = match result {
            _ if file.leaving => return self.step(index, ops, disk),
            Ok(block) => block,
            Err(fault) => {
                tracing::error!("{fault}; the snapshot at {index} is abandoned, the log is kept");
                self.crowded |= fault.is_no_room();
                // The file is removed when its other writes have completed: they must not land in the next snapshot, which may
                // reuse it.
                (file.leaving, file.chunks) = (true, VecDeque::new());
                out.push_back(StoreOut::SnapshotSealed { index, verified: false });
                return self.step(index, ops, disk);
            }
        };
        match step {
            Step::Remove => {
                file.under_way += 1;
                ops.create(Op::Snapshot(index, life, Step::Create), name, 0, disk);
            }
            Step::Create => file.created = true,
            Step::Chunk(bytes) => {
                file.written += u64::from(bytes);
                let ease = file.ease(self.left);
                out.push_back(StoreOut::SnapshotWritten { index, ease });
            }
            Step::Check => {
                let sealing = file.sealing.as_mut().expect("it is read back for the seal");
                let block = block.expect("a read brings bytes");
                let left = (file.length - sealing.checked).min(block.len() as u64) as usize;
                sealing.found.update(&block[..left]);
                sealing.checked += block.len() as u64;
                if sealing.checked >= file.length && sealing.found.digest() != file.given.digest() {
                    return self.end(index, false, out);
                }
            }
            Step::End => file.sealing.as_mut().expect("it is about to be sealed").ended = true,
            Step::Seal => {
                let sealing = file.sealing.as_ref().expect("it was just written");
                let len = sealing.tail.as_ref().map_or(0, |tail| tail.len());
                let op = Op::Snapshot(index, life, Step::CheckSeal);
                file.under_way += 1;
                return ops.read(op, name, whole(file.length), len, disk);
            }
            Step::CheckSeal => {
                let tail = file.sealing.as_ref().and_then(|sealing| sealing.tail.as_deref());
                let verified = tail == block.as_deref();
                return self.end(index, verified, out);
            }
            Step::Read { .. } | Step::Leave(_) => {}
        }
        self.step(index, ops, disk);
    }

    fn end(&mut self, index: Index, verified: bool, out: &mut VecDeque<StoreOut>) {
        self.crowded &= !verified;
        // A file that failed the check stays until it is dropped, and is never read.
        if let Some(file) = self.writing.remove(&index) {
            self.fresh.insert(index, file.name);
        }
        out.push_back(StoreOut::SnapshotSealed { index, verified });
    }
}
