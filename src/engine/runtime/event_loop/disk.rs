//! The files of an event loop: concurrent direct reads and synced direct writes.
//! `DataDir::open_file` opens the files with `O_DSYNC`, so a write is durable when it completes.
//!
//! Neither files nor buffers are registered with io_uring. According to `bench append`,
//! registration would save only about 2 of the 18 microseconds of CPU time per write, and one write
//! carries a whole batch. Registration would also pin the log's memory, which counts against the
//! locked-memory limit.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use quorate_base::ports::{DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, PAGE};
use quorate_observe::LoopCounters;

use crate::dir::{DataDir, disk_fault, short_transfer_error};
use crate::file_worker::{FileWorker, Job};
use crate::kernel::{Completion, Kernel, Request, iovec_for};
use crate::waker::LoopWaker;

/// The maximum size of a write that merges adjacent blocks.
const MERGED_WRITE_BYTES_MAX: usize = 1 << 20;

/// The open files and pending disk operations of one loop. An operation stays in `ops`, with its
/// memory and its file handle, for as long as the kernel has a request for it.
pub struct Files {
    dir: Arc<DataDir>,
    file_worker: FileWorker,
    /// The open files. There are only a few, so a linear search is fastest.
    handles: Vec<(File, Arc<std::fs::File>)>,
    /// The operations in flight, indexed by the slot of their request.
    ops: Vec<Option<DiskOp>>,
    free_slots: Vec<u32>,
    queued_writes: Vec<QueuedWrite>,
    counters: Arc<LoopCounters>,
}

impl Files {
    pub fn new(
        dir: Arc<DataDir>,
        waker: Arc<LoopWaker>,
        counters: Arc<LoopCounters>,
    ) -> io::Result<Files> {
        let file_worker = FileWorker::start(dir.clone(), waker)?;
        Ok(Files {
            dir,
            file_worker,
            handles: Vec::new(),
            ops: Vec::new(),
            free_slots: Vec::new(),
            queued_writes: Vec::new(),
            counters,
        })
    }

    /// The number of reads and writes in flight.
    pub fn pending_ops(&self) -> usize {
        self.ops.len() - self.free_slots.len()
    }

    /// Passes a job to the file thread.
    pub fn submit_job(&mut self, job: Job) {
        if let Job::Remove { file, .. } = job {
            self.handles.retain(|(name, _)| *name != file);
        }
        self.file_worker.submit(job);
    }

    /// Returns the result of a finished job, if there is one.
    pub fn poll_job(&mut self) -> Option<DiskEvent> {
        self.file_worker.poll()
    }

    /// Starts a read. Calls `on_failure` instead if the file cannot be opened.
    pub fn start_read(
        &mut self,
        kernel: &mut dyn Kernel,
        token: u64,
        file: File,
        offset: u64,
        len: usize,
        on_failure: impl FnMut(DiskEvent),
    ) {
        self.counters.disk_reads.add(1);
        let payload = Payload::Read(BlockMut::zeroed(len));
        self.start(kernel, Transfer { token, file, offset, len, payload }, on_failure);
    }

    /// Keeps a write until the next `start_writes`.
    pub fn queue_write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.queued_writes.push(QueuedWrite { token, file, offset, block });
    }

    /// Starts the queued writes. Merges adjacent blocks, such as a backlog of log batches, because
    /// one large write takes only slightly longer than a small write. Calls `on_failure` for each
    /// write whose file cannot be opened.
    pub fn start_writes(&mut self, kernel: &mut dyn Kernel, mut on_failure: impl FnMut(DiskEvent)) {
        if self.queued_writes.is_empty() {
            return;
        }
        let mut queued_writes = std::mem::take(&mut self.queued_writes);
        queued_writes.sort_unstable_by_key(|write| (write.file, write.offset));

        let mut writes = queued_writes.drain(..).peekable();
        while let Some(first) = writes.next() {
            let mut transfer = Transfer::write(first);
            while let Some(next) = writes.next_if(|next| transfer.can_merge(next)) {
                transfer = transfer.merge(next);
            }

            self.counters.disk_writes.add(1);
            self.counters.disk_write_bytes.add(transfer.len as u64);
            self.start(kernel, transfer, &mut on_failure);
        }

        drop(writes);
        self.queued_writes = queued_writes; // Keeps the allocation.
    }

    fn start(
        &mut self,
        kernel: &mut dyn Kernel,
        transfer: Transfer,
        on_failure: impl FnMut(DiskEvent),
    ) {
        let Transfer { file, offset, len, .. } = transfer;
        assert!(
            offset.is_multiple_of(PAGE as u64) && len.is_multiple_of(PAGE) && len > 0,
            "direct I/O needs whole pages"
        );

        match self.handle(file) {
            Ok(handle) => {
                let slot = self.insert(DiskOp { transfer, transferred_bytes: 0, handle });
                self.enqueue(kernel, slot);
            }
            Err(error) => transfer.finish(Err(error)).emit_events(on_failure),
        }
    }

    fn handle(&mut self, file: File) -> io::Result<Arc<std::fs::File>> {
        if let Some((_, handle)) = self.handles.iter().find(|(name, _)| *name == file) {
            return Ok(handle.clone());
        }

        let handle = Arc::new(self.dir.open_file(file)?);
        self.handles.push((file, handle.clone()));
        Ok(handle)
    }

    fn insert(&mut self, op: DiskOp) -> u32 {
        if let Some(slot) = self.free_slots.pop() {
            self.ops[slot as usize] = Some(op);
            return slot;
        }

        self.ops.push(Some(op));
        self.ops.len() as u32 - 1
    }

    fn op_mut(&mut self, slot: u32) -> &mut DiskOp {
        self.ops[slot as usize].as_mut().expect("the slot holds a pending operation")
    }

    fn take(&mut self, slot: u32) -> DiskOp {
        self.free_slots.push(slot);
        self.ops[slot as usize].take().expect("an operation completes once")
    }

    fn enqueue(&mut self, kernel: &mut dyn Kernel, slot: u32) {
        let op = self.op_mut(slot);
        let request = op.transfer.request_after(op.transferred_bytes);
        // SAFETY: the operation stays in `ops` until its completion, and owns its file handle and
        // its memory. That memory is either immutable blocks with their iovecs, or a read buffer
        // that has no other user. It is on the heap, so it does not move when `ops` grows.
        unsafe { kernel.enqueue(op.handle.as_raw_fd(), slot, request) };
    }

    /// Handles the completion of a disk request. Returns `None` if the operation continues.
    pub fn on_completion(
        &mut self,
        kernel: &mut dyn Kernel,
        completion: Completion,
    ) -> Option<FinishedOp> {
        let op = self.op_mut(completion.slot);
        if completion.result > 0 {
            op.transferred_bytes += completion.result as usize;
            // Continue a short transfer only at a page boundary, because direct I/O requires
            // alignment.
            if op.transferred_bytes < op.transfer.len && op.transferred_bytes.is_multiple_of(PAGE) {
                self.enqueue(kernel, completion.slot);
                return None;
            }
        }

        let DiskOp { transfer, transferred_bytes, .. } = self.take(completion.slot);
        let result = if transferred_bytes == transfer.len {
            Ok(())
        } else if completion.result < 0 {
            Err(io::Error::from_raw_os_error(-completion.result))
        } else {
            Err(short_transfer_error(transferred_bytes, transfer.len))
        };
        Some(transfer.finish(result))
    }
}

/// A write that is deferred to the end of the turn, so that adjacent writes can be merged with it.
struct QueuedWrite {
    token: u64,
    file: File,
    offset: u64,
    block: Block,
}

/// A transfer that has been submitted to the kernel.
struct DiskOp {
    transfer: Transfer,
    /// The number of bytes read or written so far.
    transferred_bytes: usize,
    /// Keeps the file open while the kernel works on it, even if it is renamed or removed.
    handle: Arc<std::fs::File>,
}

/// A read or write of one contiguous range of a file.
struct Transfer {
    token: u64,
    file: File,
    offset: u64,
    len: usize,
    payload: Payload,
}

/// The buffers of a transfer.
enum Payload {
    Write(Block),
    /// Adjacent blocks with their tokens, and the iovecs that point to them.
    MergedWrites(Vec<(u64, Block)>, Vec<libc::iovec>),
    Read(BlockMut),
}

impl Transfer {
    fn write(QueuedWrite { token, file, offset, block }: QueuedWrite) -> Transfer {
        let len = block.padded().len();
        Transfer { token, file, offset, len, payload: Payload::Write(block) }
    }

    fn can_merge(&self, next: &QueuedWrite) -> bool {
        let is_adjacent = next.file == self.file && next.offset == self.offset + self.len as u64;
        is_adjacent && self.len + next.block.padded().len() <= MERGED_WRITE_BYTES_MAX
    }

    fn merge(self, next: QueuedWrite) -> Transfer {
        let len = self.len + next.block.padded().len();
        let blocks = match self.payload {
            Payload::Write(first) => vec![(self.token, first), (next.token, next.block)],
            Payload::MergedWrites(mut blocks, _) => {
                blocks.push((next.token, next.block));
                blocks
            }
            Payload::Read(_) => unreachable!("only writes are queued"),
        };
        Transfer { len, payload: Payload::MergedWrites(blocks, Vec::new()), ..self }
    }

    /// Returns a request for the bytes after the first `transferred_bytes`. It points into the
    /// payload.
    fn request_after(&mut self, transferred_bytes: usize) -> Request {
        let len = self.len - transferred_bytes;
        let offset = self.offset + transferred_bytes as u64;

        match &mut self.payload {
            Payload::Write(block) => {
                let buf = block.padded()[transferred_bytes..].as_ptr();
                Request::Write { buf, len, offset }
            }
            Payload::MergedWrites(blocks, iovecs) => {
                fill_iovecs(iovecs, blocks, transferred_bytes);
                Request::WriteVectored { iovecs: iovecs.as_ptr(), count: iovecs.len(), offset }
            }
            Payload::Read(buffer) => {
                let buf = buffer.bytes_mut()[transferred_bytes..].as_mut_ptr();
                Request::Read { buf, len, offset }
            }
        }
    }

    fn finish(self, result: io::Result<()>) -> FinishedOp {
        let operation = match self.payload {
            Payload::Write(_) | Payload::MergedWrites(..) => "write",
            Payload::Read(_) => "read",
        };
        let result = result.map_err(|error| disk_fault(operation, self.file, self.offset, error));
        FinishedOp { token: self.token, payload: self.payload, result }
    }
}

/// Points `iovecs` at the bytes of `blocks` after the first `skipped_bytes`.
fn fill_iovecs(iovecs: &mut Vec<libc::iovec>, blocks: &[(u64, Block)], mut skipped_bytes: usize) {
    iovecs.clear();
    for (_, block) in blocks {
        let bytes = block.padded();
        let (written_bytes, unwritten_bytes) = bytes.split_at(skipped_bytes.min(bytes.len()));
        skipped_bytes -= written_bytes.len();
        if !unwritten_bytes.is_empty() {
            iovecs.push(iovec_for(unwritten_bytes));
        }
    }
}

/// A transfer that has succeeded or failed, and whose memory the kernel no longer uses.
pub struct FinishedOp {
    token: u64,
    payload: Payload,
    result: Result<(), DiskFault>,
}

impl FinishedOp {
    /// Emits one completion event for each request that this operation covers.
    pub fn emit_events(self, mut emit: impl FnMut(DiskEvent)) {
        let FinishedOp { token, payload, result } = self;
        match payload {
            Payload::Write(_) => emit(DiskEvent::Written { token, result }),
            Payload::MergedWrites(blocks, _) => {
                for &(token, _) in &blocks {
                    emit(DiskEvent::Written { token, result: result.clone() });
                }
            }
            Payload::Read(buffer) => {
                emit(DiskEvent::Read { token, result: result.map(|()| buffer.freeze()) });
            }
        }
    }
}
