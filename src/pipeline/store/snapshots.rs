//! Writes snapshot files and checkpoint roots. Each file is written chunk by chunk, read back, and then sealed.
//!
//! The hash of the data read back is compared with that of the data written. So the disk has returned every byte of a sealed file
//! correctly at least once.
//!
//! A snapshot is never written over another one for the same index, which may be the only copy of a state. The new one gets the
//! other of two names, and the old one is removed once the new one is known to be good (`SnapshotKeep`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_base::ports::{Disk, DiskFault, File};
use quorate_base::{Block, BlockMut, Build, ClusterId, Index, Nanos, PAGE, checksum};
use quorate_journal::message::{Slack, StoreIn, StoreOut};
use quorate_journal::snapshot::{Trailer, round_up_to_page};

use super::ops::{DiskOps, Op};

/// The maximum number of chunk writes in flight per file.
const WRITES_MAX: usize = 4;

/// The maximum number of queued chunks per file.
const CHUNKS_MAX: usize = 64;

/// The chunk size and the rate (bytes per second) for reading a file back while the log has free space. Unthrottled reads slowed
/// down the log.
const VERIFY_CHUNK_BYTES: usize = 256 << 10;
const VERIFY_RATE: u64 = 512 << 20;

/// The kind of an operation on a snapshot file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Removes a left-over file before it is created again.
    RemoveStale,
    /// Removes a file permanently.
    Remove(File),
    Create,
    /// Writes a chunk of this many bytes.
    Chunk(u32),
    /// Reads back one chunk before the file is sealed.
    Verify,
    /// Truncates the file, which may be a longer file that was reused.
    Truncate,
    Seal,
    /// Reads back the seal itself.
    VerifySeal,
    Read {
        request_id: u64,
        offset: u64,
        len: usize,
    },
}

#[derive(Debug)]
pub struct Snapshots {
    cluster: ClusterId,
    /// The valid file for each index. `new_files` holds the newly written files that replace these on `SnapshotKeep`.
    files: BTreeMap<Index, File>,
    new_files: BTreeMap<Index, File>,
    /// The unused file of each index that had two files at startup.
    duplicates: BTreeSet<File>,
    writers: BTreeMap<Index, FileWriter>,
    /// Files that are being removed. Their names are not reused until the removal completes.
    pending_removals: BTreeSet<File>,
    last_attempt_id: u32,
    /// The last snapshot failed since the disk was full.
    is_disk_full: bool,
    /// The time and the log's free space as of the last turn.
    now: Nanos,
    log_free_bytes: u64,
}

#[derive(Debug)]
struct FileWriter {
    name: File,
    /// Distinguishes this attempt from an earlier one for the same index.
    attempt_id: u32,
    /// The attempt was abandoned. The file is removed once no operation on it is in flight.
    is_aborted: bool,
    chunks: VecDeque<(u64, Block)>,
    /// The total length of the chunks received so far.
    length: u64,
    write_hasher: checksum::Hasher,
    is_created: bool,
    in_flight: usize,
    seal_state: Option<SealState>,
    /// The log's free space when the snapshot began, plus the space recycled since.
    log_free_bytes: u64,
    /// The approximate length of the file, for pacing the log. It is 0 for a checkpoint root and for a snapshot that a peer
    /// sends.
    total_bytes: u64,
    /// Bytes that are on the disk.
    written_bytes: u64,
}

impl FileWriter {
    fn new(attempt_id: u32, name: File, log_free_bytes: u64, total_bytes: u64) -> FileWriter {
        FileWriter {
            name,
            attempt_id,
            is_aborted: false,
            chunks: VecDeque::new(),
            length: 0,
            write_hasher: checksum::Hasher::default(),
            is_created: false,
            in_flight: 1,
            seal_state: None,
            log_free_bytes,
            total_bytes,
            written_bytes: 0,
        }
    }

    /// The log space that must stay free now, so that the log lasts until the snapshot is finished. The reserve falls from 7/8 to
    /// 1/8 of `log_free_bytes` as chunks are written and verified. The last eighth covers the time until a majority has a
    /// snapshot.
    fn reserved_log_bytes(&self) -> u64 {
        if self.total_bytes == 0 || self.is_aborted {
            return 0;
        }
        let total_work = 2 * u128::from(self.total_bytes.max(self.length));
        let verified_bytes = self.seal_state.as_ref().map_or(0, |seal_state| seal_state.verified_bytes);
        let remaining_work = total_work.saturating_sub(u128::from(self.written_bytes + verified_bytes));
        (u128::from(self.log_free_bytes) * (6 * remaining_work + total_work) / (8 * total_work)) as u64
    }

    /// How much the next chunk may be delayed. The slack shrinks as the log approaches the reserve, at which clients must wait.
    fn slack(&self, log_free_bytes: u64) -> Slack {
        let reserve = self.reserved_log_bytes();
        Slack::from_free_space(log_free_bytes.saturating_sub(reserve), self.log_free_bytes.saturating_sub(reserve))
    }
}

#[derive(Debug)]
struct SealState {
    seal: Block,
    /// Bytes read back so far. The next chunk is due at `due_at`.
    verified_bytes: u64,
    due_at: Nanos,
    read_hasher: checksum::Hasher,
    is_truncated: bool,
    tail: Option<Block>,
}

impl Snapshots {
    /// Starts tracking the existing `files`. If two have the same index, the last one is used, and the other may be overwritten.
    pub fn new(cluster: ClusterId, files: Vec<File>) -> Snapshots {
        let (mut by_index, mut duplicates) = (BTreeMap::new(), BTreeSet::new());
        for file in files {
            duplicates.extend(file.snapshot_index().and_then(|index| by_index.insert(index, file)));
        }
        Snapshots {
            cluster,
            files: by_index,
            duplicates,
            new_files: BTreeMap::new(),
            writers: BTreeMap::new(),
            pending_removals: BTreeSet::new(),
            last_attempt_id: 0,
            is_disk_full: false,
            now: Nanos(0),
            log_free_bytes: 0,
        }
    }

    /// Whether the last snapshot ran out of disk space.
    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    pub fn record_disk_full(&mut self, is_out_of_space: bool) {
        self.is_disk_full |= is_out_of_space;
    }

    /// The log space that must stay free for now. The reserve shrinks as the snapshot progresses. This throttles clients
    /// gradually, whereas a full log would stall them until the snapshot is finished.
    pub fn reserved_log_bytes(&self) -> u64 {
        self.writers.values().map(FileWriter::reserved_log_bytes).max().unwrap_or(0)
    }

    /// Adds recycled log space to the budget of each snapshot in progress. This is needed because the log below the previous
    /// snapshot may be recycled after the next snapshot has begun.
    pub fn on_recycled(&mut self, bytes: u64) {
        self.writers.values_mut().for_each(|file| file.log_free_bytes += bytes);
    }

    /// Describes the work in progress.
    pub fn describe(&self) -> String {
        let writers = self.writers.iter().map(|(index, file)| {
            let (queued_chunks, seal_state) =
                (file.chunks.len(), file.seal_state.as_ref().map(|seal_state| seal_state.verified_bytes));
            format!("{index}: {} bytes, {queued_chunks} chunks to write, sealing {seal_state:?}", file.length)
        });
        format!("snapshot files {:?}, leaving {:?}", writers.collect::<Vec<_>>(), self.pending_removals)
    }

    /// Continues verifying the files whose next chunk is due. Returns the next deadline.
    pub fn turn(&mut self, now: Nanos, log_free_bytes: u64, ops: &mut DiskOps, disk: &mut impl Disk) -> Nanos {
        (self.now, self.log_free_bytes) = (now, log_free_bytes);
        let idle_until = |file: &FileWriter| {
            file.seal_state.as_ref().filter(|_| file.in_flight == 0).map(|seal_state| seal_state.due_at)
        };
        let due_entry = |(&index, file): (&Index, &FileWriter)| Some((idle_until(file)?, index));
        while let Some((due_at, index)) = self.writers.iter().filter_map(due_entry).min() {
            if due_at > now {
                return due_at;
            }
            self.step(index, ops, disk);
        }
        Nanos::MAX
    }

    /// Handles a snapshot file request, or returns it if it must wait.
    pub fn accept(&mut self, message: StoreIn, ops: &mut DiskOps, disk: &mut impl Disk) -> Option<StoreIn> {
        match message {
            StoreIn::SnapshotChunk { index, offset, block, total_bytes } => {
                let is_busy = |file: &FileWriter| file.is_aborted || file.chunks.len() >= CHUNKS_MAX;
                if offset == 0 && !self.prepare_write(index, ops, disk) || self.writers.get(&index).is_some_and(is_busy)
                {
                    return Some(StoreIn::SnapshotChunk { index, offset, block, total_bytes });
                }
                if offset == 0 {
                    self.begin(index, total_bytes, ops, disk);
                }
                self.queue_chunk(index, offset, block, ops, disk);
            }
            StoreIn::SnapshotSeal { index, length, seal } => {
                let file = self.writers.get_mut(&index).filter(|file| !file.is_aborted)?; // The write may already have failed.
                assert_eq!(file.length, length, "snapshot {index} differs in length from its seal");
                let (due_at, read_hasher) = (self.now, checksum::Hasher::default());
                file.seal_state =
                    Some(SealState { seal, verified_bytes: 0, due_at, read_hasher, is_truncated: false, tail: None });
                self.step(index, ops, disk);
            }
            StoreIn::SnapshotRead { request_id, index, offset, len } => {
                let start = offset - offset % PAGE as u64;
                let end = round_up_to_page(offset + len as u64);
                let step = Step::Read { request_id, offset, len };
                ops.read(Op::Snapshot(index, 0, step), self.file_for(index), start, (end - start) as usize, disk);
            }
            StoreIn::SnapshotKeep { index } => {
                let old = self.new_files.remove(&index).and_then(|new_file| self.files.insert(index, new_file));
                let duplicates = self.duplicates.extract_if(.., |file| file.snapshot_index() == Some(index));
                let old: Vec<File> = old.into_iter().chain(duplicates).collect();
                old.into_iter().for_each(|name| self.remove_file(name, ops, disk));
            }
            StoreIn::SnapshotDiscard { index } => {
                if let Some(file) = self.writers.get_mut(&index) {
                    file.is_aborted = true;
                    file.chunks.clear();
                    self.step(index, ops, disk);
                } else if let Some(name) = self.new_files.remove(&index) {
                    self.remove_file(name, ops, disk);
                }
            }
            StoreIn::SnapshotRemove { index } => {
                self.accept(StoreIn::SnapshotDiscard { index }, ops, disk);
                self.accept(StoreIn::SnapshotKeep { index }, ops, disk);
                if let Some(name) = self.files.remove(&index) {
                    self.remove_file(name, ops, disk);
                }
            }
            _ => unreachable!("only parcels for snapshots come here"),
        }
        None
    }

    /// The file that a read of this index uses.
    pub fn file_for(&self, index: Index) -> File {
        self.new_files.get(&index).or(self.files.get(&index)).copied().unwrap_or(File::Snapshot(index))
    }

    /// Whether a new file for this index can be started now. Aborts any earlier attempt, whose writes must complete first.
    pub fn prepare_write(&mut self, index: Index, ops: &mut DiskOps, disk: &mut impl Disk) -> bool {
        if self.pending_removals.contains(&self.unused_name(index)) {
            return false;
        }
        let is_writing = self.writers.contains_key(&index);
        if is_writing {
            self.accept(StoreIn::SnapshotDiscard { index }, ops, disk);
        }
        !is_writing
    }

    /// Writes and seals a file that has a single chunk, and returns its name. Call `prepare_write` first.
    pub fn write_single_chunk(
        &mut self,
        index: Index,
        block: Block,
        seal: Block,
        ops: &mut DiskOps,
        disk: &mut impl Disk,
    ) -> File {
        let (name, length) = (self.unused_name(index), block.padded().len() as u64);
        self.begin(index, 0, ops, disk);
        self.queue_chunk(index, 0, block, ops, disk);
        self.accept(StoreIn::SnapshotSeal { index, length, seal }, ops, disk);
        name
    }

    fn begin(&mut self, index: Index, total_bytes: u64, ops: &mut DiskOps, disk: &mut impl Disk) {
        self.last_attempt_id += 1;
        let (attempt_id, name) = (self.last_attempt_id, self.unused_name(index));
        self.writers.insert(index, FileWriter::new(attempt_id, name, self.log_free_bytes, total_bytes));
        if self.new_files.remove(&index).is_some() || self.duplicates.remove(&name) {
            ops.remove(Op::Snapshot(index, attempt_id, Step::RemoveStale), name, disk);
        } else {
            ops.create(Op::Snapshot(index, attempt_id, Step::Create), name, 0, disk);
        }
    }

    fn queue_chunk(&mut self, index: Index, offset: u64, block: Block, ops: &mut DiskOps, disk: &mut impl Disk) {
        let Some(file) = self.writers.get_mut(&index) else { return }; // The file could not be written.
        assert_eq!(offset, file.length, "chunks of snapshot {index} come in order");
        // The hash and the length include the zero padding of a chunk's last page, because it is written to the file too.
        file.write_hasher.update(block.padded());
        file.length += block.padded().len() as u64;
        file.chunks.push_back((offset, block));
        self.step(index, ops, disk);
    }

    /// Returns whichever of the two file names for `index` the valid file does not use.
    pub fn unused_name(&self, index: Index) -> File {
        match self.files.get(&index) {
            Some(File::Snapshot(_)) => File::AltSnapshot(index),
            _ => File::Snapshot(index),
        }
    }

    fn remove_file(&mut self, name: File, ops: &mut DiskOps, disk: &mut impl Disk) {
        self.pending_removals.insert(name);
        let index = name.snapshot_index().expect("only snapshots leave here");
        ops.remove(Op::Snapshot(index, 0, Step::Remove(name)), name, disk);
    }

    /// Starts the next possible operations for one file.
    fn step(&mut self, index: Index, ops: &mut DiskOps, disk: &mut impl Disk) {
        let (cluster, now) = (self.cluster, self.now);
        let Some(file) = self.writers.get_mut(&index) else { return };
        let (attempt_id, name) = (file.attempt_id, file.name);
        if file.is_aborted && file.in_flight == 0 {
            self.writers.remove(&index);
            return self.remove_file(name, ops, disk);
        }
        if !file.is_created || file.is_aborted {
            return;
        }
        while file.in_flight < WRITES_MAX {
            let Some((offset, block)) = file.chunks.pop_front() else { break };
            file.in_flight += 1;
            let step = Step::Chunk(block.padded().len() as u32);
            ops.write_at(Op::Snapshot(index, attempt_id, step), name, offset, block, disk);
        }
        let (length, slack) = (file.length, file.slack(self.log_free_bytes));
        let Some(seal_state) = file.seal_state.as_mut().filter(|_| file.in_flight == 0) else { return };
        if seal_state.verified_bytes < length && seal_state.due_at > now {
            return; // `turn` resumes the verification when it is due.
        }
        file.in_flight = 1;
        if seal_state.verified_bytes < length {
            let count = (round_up_to_page(length) - seal_state.verified_bytes).min(VERIFY_CHUNK_BYTES as u64) as usize;
            seal_state.due_at = slack.next_write_at(seal_state.due_at, now, count as u64, VERIFY_RATE);
            ops.read(Op::Snapshot(index, attempt_id, Step::Verify), name, seal_state.verified_bytes, count, disk);
            return;
        }
        if !seal_state.is_truncated {
            return ops.truncate(Op::Snapshot(index, attempt_id, Step::Truncate), name, round_up_to_page(length), disk);
        }
        let trailer = Trailer {
            cluster,
            index,
            length,
            seal_length: seal_state.seal.len() as u64,
            data_hash: seal_state.read_hasher.digest(),
            seal_hash: checksum::hash128(&seal_state.seal),
            build: Build::current(),
        };
        let mut tail = BlockMut::with_capacity(seal_state.seal.padded().len() + PAGE);
        tail.extend(seal_state.seal.padded());
        tail.extend(&trailer.encode());
        let tail = tail.freeze();
        seal_state.tail = Some(tail.clone());
        ops.write_at(Op::Snapshot(index, attempt_id, Step::Seal), name, trailer.seal_offset(), tail, disk);
    }

    /// Handles a completed operation. A failed write, for example on a full disk, fails only the snapshot and not the log.
    pub fn on_disk(
        &mut self,
        (index, attempt_id, step): (Index, u32, Step),
        result: Result<Option<Block>, DiskFault>,
        ops: &mut DiskOps,
        disk: &mut impl Disk,
        out: &mut VecDeque<StoreOut>,
    ) {
        if let Step::Read { request_id, offset, len } = step {
            // An empty block reports a failed read.
            let skip = offset as usize % PAGE;
            let block = match result.ok().flatten() {
                Some(block) if skip == 0 && block.len() == len => block,
                read => Block::from_slice(read.as_ref().and_then(|block| block.get(skip..skip + len)).unwrap_or(&[])),
            };
            out.push_back(StoreOut::SnapshotBytes { request_id, index, offset, block });
            return;
        }
        if let Step::Remove(name) = step {
            self.pending_removals.remove(&name);
            return; // A file that could not be removed is found at the next start.
        }
        let Some(file) = self.writers.get_mut(&index).filter(|file| file.attempt_id == attempt_id) else {
            return;
        };
        let name = file.name;
        file.in_flight -= 1;
        let block = match result {
            _ if file.is_aborted => return self.step(index, ops, disk),
            Ok(block) => block,
            Err(fault) => {
                tracing::error!("{fault}; the snapshot at {index} is abandoned, the log is kept");
                self.is_disk_full |= fault.is_out_of_space();
                // Remove the file only after its other writes complete. Otherwise they could land in the next snapshot, which may
                // reuse the file.
                (file.is_aborted, file.chunks) = (true, VecDeque::new());
                out.push_back(StoreOut::SnapshotSealed { index, verified: false });
                return self.step(index, ops, disk);
            }
        };
        match step {
            Step::RemoveStale => {
                file.in_flight += 1;
                ops.create(Op::Snapshot(index, attempt_id, Step::Create), name, 0, disk);
            }
            Step::Create => file.is_created = true,
            Step::Chunk(bytes) => {
                file.written_bytes += u64::from(bytes);
                let slack = file.slack(self.log_free_bytes);
                out.push_back(StoreOut::SnapshotWritten { index, slack });
            }
            Step::Verify => {
                let seal_state = file.seal_state.as_mut().expect("it is read back for the seal");
                let block = block.expect("a read brings bytes");
                let valid_len = (file.length - seal_state.verified_bytes).min(block.len() as u64) as usize;
                seal_state.read_hasher.update(&block[..valid_len]);
                seal_state.verified_bytes += block.len() as u64;
                if seal_state.verified_bytes >= file.length
                    && seal_state.read_hasher.digest() != file.write_hasher.digest()
                {
                    return self.finish(index, false, out);
                }
            }
            Step::Truncate => file.seal_state.as_mut().expect("it is about to be sealed").is_truncated = true,
            Step::Seal => {
                let seal_state = file.seal_state.as_ref().expect("it was just written");
                let len = seal_state.tail.as_ref().map_or(0, |tail| tail.len());
                let op = Op::Snapshot(index, attempt_id, Step::VerifySeal);
                file.in_flight += 1;
                return ops.read(op, name, round_up_to_page(file.length), len, disk);
            }
            Step::VerifySeal => {
                let tail = file.seal_state.as_ref().and_then(|seal_state| seal_state.tail.as_deref());
                let verified = tail == block.as_deref();
                return self.finish(index, verified, out);
            }
            Step::Read { .. } | Step::Remove(_) => {}
        }
        self.step(index, ops, disk);
    }

    fn finish(&mut self, index: Index, verified: bool, out: &mut VecDeque<StoreOut>) {
        self.is_disk_full &= !verified;
        // A file that failed verification stays until it is discarded, and is never read.
        if let Some(file) = self.writers.remove(&index) {
            self.new_files.insert(index, file.name);
        }
        out.push_back(StoreOut::SnapshotSealed { index, verified });
    }
}
