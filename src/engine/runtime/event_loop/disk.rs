//! The event loop's implementation of `Disk`: concurrent direct reads and synced direct writes.
//!
//! Neither files nor buffers are registered with io_uring. According to `bench append`,
//! registration would save only about 2 of the 18 microseconds of CPU time per write, and one write
//! carries a whole batch. Registration would also pin the log's memory, which counts against the
//! locked-memory limit.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use quorate_base::ports::{Disk, DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, Nanos, PAGE};
use quorate_pipeline::stage_group::StageGroup;

use crate::dir::{DataDir, disk_fault};
use crate::event_loop::{EventLoop, LocalEvent};
use crate::file_worker::{FileWorker, Job};
use crate::kernel::{Completion, Request};
use crate::waker::LoopWaker;

/// The maximum size of a write that merges adjacent blocks.
const MERGED_WRITE_BYTES_MAX: usize = 1 << 20;

/// The buffers of a disk operation.
enum Payload {
    Write(Block),
    /// Adjacent blocks with their tokens, and the iovecs that point to them.
    MergedWrites(Vec<(u64, Block)>, Vec<libc::iovec>),
    Read(BlockMut),
}

/// A write that is deferred to the end of the turn, so that adjacent writes can be merged with it.
struct QueuedWrite {
    token: u64,
    file: File,
    offset: u64,
    block: Block,
}

/// A disk read or write that has been submitted to the kernel.
struct DiskOp {
    token: u64,
    file: File,
    offset: u64,
    /// The number of bytes read or written so far.
    transferred_bytes: usize,
    len: usize,
    payload: Payload,
    /// Keeps the file open while the kernel works on it, even if it is renamed or removed.
    handle: Arc<std::fs::File>,
}

/// The open files and pending disk operations of one loop.
pub struct DiskState {
    dir: Arc<DataDir>,
    pub file_worker: FileWorker,
    /// The open files. There are only a few, so a linear search is fastest.
    handles: Vec<(File, Arc<std::fs::File>)>,
    ops: Vec<Option<DiskOp>>,
    free_slots: Vec<u32>,
    queued_writes: Vec<QueuedWrite>,
}

impl DiskState {
    pub fn new(dir: Arc<DataDir>, waker: Arc<LoopWaker>) -> io::Result<DiskState> {
        let file_worker = FileWorker::start(dir.clone(), waker)?;
        let (handles, ops, free_slots, queued_writes) = Default::default();
        Ok(DiskState { dir, file_worker, handles, ops, free_slots, queued_writes })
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

    fn take(&mut self, slot: u32) -> DiskOp {
        self.free_slots.push(slot);
        self.ops[slot as usize].take().expect("an operation completes once")
    }
}

impl Disk for EventLoop {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.files().queued_writes.push(QueuedWrite { token, file, offset, block });
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.counters.disk_reads.add(1);
        self.begin_op(token, file, offset, len, Payload::Read(BlockMut::zeroed(len)));
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.files().file_worker.submit(Job::Create { token, file, len });
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.files().file_worker.submit(Job::Truncate { token, file, len });
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.files().file_worker.submit(Job::Discard { token, file, offset, len });
    }

    fn remove(&mut self, token: u64, file: File) {
        let files = self.files();
        files.handles.retain(|(name, _)| *name != file);
        files.file_worker.submit(Job::Remove { token, file });
    }
}

impl EventLoop {
    fn files(&mut self) -> &mut DiskState {
        self.files.as_mut().expect("a loop that uses the disk has a data directory")
    }

    /// Submits the queued writes. Merges adjacent blocks, such as a backlog of log batches, because
    /// one large write takes only slightly longer than a small write.
    pub(super) fn start_writes(&mut self) {
        let Some(files) = self.files.as_mut().filter(|files| !files.queued_writes.is_empty())
        else {
            return;
        };
        let mut queued_writes = std::mem::take(&mut files.queued_writes);
        queued_writes.sort_unstable_by_key(|write| (write.file, write.offset));
        let mut writes = queued_writes.drain(..).peekable();
        while let Some(QueuedWrite { token, file, offset, block }) = writes.next() {
            let mut len = block.padded().len();
            let mut payload = Payload::Write(block);
            while let Some(next) = writes.next_if(|next| {
                next.file == file
                    && next.offset == offset + len as u64
                    && len + next.block.padded().len() <= MERGED_WRITE_BYTES_MAX
            }) {
                len += next.block.padded().len();
                payload = match payload {
                    Payload::MergedWrites(mut blocks, iovecs) => {
                        blocks.push((next.token, next.block));
                        Payload::MergedWrites(blocks, iovecs)
                    }
                    Payload::Write(first) => Payload::MergedWrites(
                        vec![(token, first), (next.token, next.block)],
                        Vec::new(),
                    ),
                    Payload::Read(_) => unreachable!("only writes are queued"),
                };
            }
            self.counters.disk_writes.add(1);
            self.counters.disk_write_bytes.add(len as u64);
            self.begin_op(token, file, offset, len, payload);
        }
        drop(writes);
        self.files().queued_writes = queued_writes; // Keeps the allocation.
    }

    fn begin_op(&mut self, token: u64, file: File, offset: u64, len: usize, payload: Payload) {
        assert!(
            offset.is_multiple_of(PAGE as u64) && len.is_multiple_of(PAGE) && len > 0,
            "direct I/O needs whole pages"
        );
        match self.files().handle(file) {
            Ok(handle) => {
                let slot = self.files().insert(DiskOp {
                    token,
                    file,
                    offset,
                    transferred_bytes: 0,
                    len,
                    payload,
                    handle,
                });
                self.submit_op(slot);
            }
            Err(e) => {
                let result = Err(DiskFault {
                    operation: payload.op_name(),
                    ..disk_fault("open", file, offset, e)
                });
                payload.emit_events(token, result, |event| {
                    self.local_events.push_back(LocalEvent::Disk(event))
                });
            }
        }
    }

    fn submit_op(&mut self, slot: u32) {
        let files = self.files.as_mut().expect("`begin_op` has checked this");
        let op = files.ops[slot as usize].as_mut().expect("the slot holds a pending operation");
        let len = op.len - op.transferred_bytes;
        let offset = op.offset + op.transferred_bytes as u64;
        let request = match &mut op.payload {
            Payload::Write(block) => {
                Request::Write { buf: block.padded()[op.transferred_bytes..].as_ptr(), len, offset }
            }
            Payload::MergedWrites(blocks, iovecs) => {
                let mut transferred_bytes = op.transferred_bytes;
                iovecs.clear();
                for (_, block) in blocks {
                    let bytes = block.padded();
                    let unwritten_bytes = &bytes[transferred_bytes.min(bytes.len())..];
                    transferred_bytes -= bytes.len() - unwritten_bytes.len();
                    if !unwritten_bytes.is_empty() {
                        let iov_base = unwritten_bytes.as_ptr().cast_mut().cast();
                        iovecs.push(libc::iovec { iov_base, iov_len: unwritten_bytes.len() });
                    }
                }
                Request::WriteVectored { iovecs: iovecs.as_ptr(), count: iovecs.len(), offset }
            }
            Payload::Read(buf) => Request::Read {
                buf: buf.bytes_mut()[op.transferred_bytes..].as_mut_ptr(),
                len,
                offset,
            },
        };
        // SAFETY: the operation stays in `ops` until its completion, and owns its file handle and
        // its memory. That memory is either immutable blocks with their iovecs, or a read buffer
        // that has no other user.
        unsafe { self.kernel.enqueue(op.handle.as_raw_fd(), slot, request) };
        self.pending_disk_ops += 1;
    }

    pub(super) fn on_disk<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        stage_group: &mut S,
    ) {
        self.pending_disk_ops -= 1;
        let op = self.files().ops[completion.slot as usize]
            .as_mut()
            .expect("the slot holds a pending operation");
        if completion.result > 0 {
            op.transferred_bytes += completion.result as usize;
            // Continue a short transfer only at a page boundary, because direct I/O requires
            // alignment.
            if op.transferred_bytes < op.len && op.transferred_bytes.is_multiple_of(PAGE) {
                return self.submit_op(completion.slot);
            }
        }
        let op = self.files().take(completion.slot);
        let result = if op.transferred_bytes == op.len {
            Ok(())
        } else {
            let error = match completion.result {
                ..0 => io::Error::from_raw_os_error(-completion.result),
                _ => io::Error::other(format!(
                    "only {} of {} bytes were transferred",
                    op.transferred_bytes, op.len
                )),
            };
            Err(disk_fault(op.payload.op_name(), op.file, op.offset, error))
        };
        op.payload.emit_events(op.token, result, |event| stage_group.on_disk(now, event, self));
    }
}

impl Payload {
    fn op_name(&self) -> &'static str {
        match self {
            Payload::Write(_) | Payload::MergedWrites(..) => "write",
            Payload::Read(_) => "read",
        }
    }

    /// Emits one completion event for each request that this operation covers.
    fn emit_events(
        self,
        token: u64,
        result: Result<(), DiskFault>,
        mut emit: impl FnMut(DiskEvent),
    ) {
        match self {
            Payload::Write(_) => emit(DiskEvent::Written { token, result }),
            Payload::MergedWrites(blocks, _) => {
                blocks.iter().for_each(|(token, _)| {
                    emit(DiskEvent::Written { token: *token, result: result.clone() })
                });
            }
            Payload::Read(buf) => {
                emit(DiskEvent::Read { token, result: result.map(|()| buf.freeze()) })
            }
        }
    }
}
