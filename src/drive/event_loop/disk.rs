//! `Disk` of a loop: direct reads and synced direct writes, many at once.
//!
//! Neither files nor buffers are registered. Measured with `bench append`, that would save about 2 us of 18 us CPU per write,
//! which a batch of commands shares. But it would pin the log's memory and count it as locked.

use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use quorate_base::ports::{Disk, DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, Nanos, PAGE};
use quorate_pipeline::station::Station;

use crate::dir::{Dir, fault};
use crate::event_loop::{EventLoop, Ready};
use crate::kernel::{Done, Request};
use crate::slow::Slow;

/// The maximum size of a write that merges adjacent blocks.
const JOINED_MAX: usize = 1 << 20;

/// The data of an operation.
enum Payload {
    Out(Block),
    /// Adjacent writes with their tokens, and their addresses for the kernel.
    Joined(Vec<(u64, Block)>, Vec<libc::iovec>),
    In(BlockMut),
}

/// A write that is deferred to the end of the turn, so that adjacent writes can be merged with it.
struct QueuedWrite {
    token: u64,
    file: File,
    offset: u64,
    block: Block,
}

struct Op {
    token: u64,
    file: File,
    offset: u64,
    /// Bytes moved so far.
    done: usize,
    len: usize,
    cargo: Payload,
    /// Keeps the file open while the kernel works on it, even if it is renamed or removed.
    handle: Arc<std::fs::File>,
}

/// The files and operations of one loop.
pub struct Files {
    dir: Arc<Dir>,
    pub slow: Slow,
    /// There are few (the log's segments and a snapshot), so a linear search is fastest.
    open: Vec<(File, Arc<std::fs::File>)>,
    ops: Vec<Option<Op>>,
    free: Vec<u32>,
    asked: Vec<QueuedWrite>,
}

impl Files {
    pub fn new(dir: Arc<Dir>, slow: Slow) -> Files {
        Files { dir, slow, open: Vec::new(), ops: Vec::new(), free: Vec::new(), asked: Vec::new() }
    }

    fn handle(&mut self, file: File) -> io::Result<Arc<std::fs::File>> {
        if let Some((_, handle)) = self.open.iter().find(|(name, _)| *name == file) {
            return Ok(handle.clone());
        }
        let handle = Arc::new(self.dir.open_file(file)?);
        self.open.push((file, handle.clone()));
        Ok(handle)
    }

    fn insert(&mut self, op: Op) -> u32 {
        if let Some(slot) = self.free.pop() {
            self.ops[slot as usize] = Some(op);
            return slot;
        }
        self.ops.push(Some(op));
        self.ops.len() as u32 - 1
    }

    fn take(&mut self, slot: u32) -> Op {
        self.free.push(slot);
        self.ops[slot as usize].take().expect("an operation completes once")
    }
}

impl Disk for EventLoop {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.files().asked.push(QueuedWrite { token, file, offset, block });
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.counters.disk_reads.add(1);
        self.begin(token, file, offset, len, Payload::In(BlockMut::zeroed(len)));
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.files().slow.create(token, file, len);
    }

    fn end(&mut self, token: u64, file: File, len: u64) {
        self.files().slow.end(token, file, len);
    }

    fn release(&mut self, token: u64, file: File, ranges: Vec<Range<u64>>) {
        self.files().slow.release(token, file, ranges);
    }

    fn remove(&mut self, token: u64, file: File) {
        let files = self.files();
        files.open.retain(|(name, _)| *name != file);
        files.slow.remove(token, file);
    }
}

impl EventLoop {
    fn files(&mut self) -> &mut Files {
        self.files.as_mut().expect("a loop whose station uses the disk is given a directory")
    }

    /// Starts the writes of this turn. Adjacent batches, as in a log that waited for its disk, become one write: it takes the
    /// disk little longer than a single batch.
    pub(super) fn start_writes(&mut self) {
        let Some(files) = self.files.as_mut().filter(|files| !files.asked.is_empty()) else { return };
        let mut asked = std::mem::take(&mut files.asked);
        asked.sort_unstable_by_key(|write| (write.file, write.offset));
        let mut rest = asked.drain(..).peekable();
        while let Some(QueuedWrite { token, file, offset, block }) = rest.next() {
            let mut len = block.padded().len();
            let mut cargo = Payload::Out(block);
            while let Some(next) = rest.next_if(|next| {
                next.file == file
                    && next.offset == offset + len as u64
                    && len + next.block.padded().len() <= JOINED_MAX
            }) {
                len += next.block.padded().len();
                cargo = match cargo {
                    Payload::Joined(mut all, slices) => {
                        all.push((next.token, next.block));
                        Payload::Joined(all, slices)
                    }
                    Payload::Out(first) => {
                        Payload::Joined(vec![(token, first), (next.token, next.block)], Vec::new())
                    }
                    Payload::In(_) => unreachable!("these are writes"),
                };
            }
            self.counters.disk_writes.add(1);
            self.counters.disk_write_bytes.add(len as u64);
            self.begin(token, file, offset, len, cargo);
        }
        drop(rest);
        self.files().asked = asked; // Keeps the allocation.
    }

    fn begin(&mut self, token: u64, file: File, offset: u64, len: usize, cargo: Payload) {
        assert!(
            offset.is_multiple_of(PAGE as u64) && len.is_multiple_of(PAGE) && len > 0,
            "whole pages only"
        );
        match self.files().handle(file) {
            Ok(handle) => {
                let slot = self.files().insert(Op { token, file, offset, done: 0, len, cargo, handle });
                self.start_op(slot);
            }
            Err(e) => {
                let result = Err(DiskFault { operation: cargo.verb(), ..fault("open", file, offset, e) });
                cargo.events(token, result, |event| self.ready.push_back(Ready::Disk(event)));
            }
        }
    }

    fn start_op(&mut self, slot: u32) {
        let files = self.files.as_mut().expect("checked when it began");
        let op = files.ops[slot as usize].as_mut().expect("an operation under way");
        let (len, at) = (op.len - op.done, op.offset + op.done as u64);
        let request = match &mut op.cargo {
            Payload::Out(block) => Request::Write { from: block.padded()[op.done..].as_ptr(), len, at },
            Payload::Joined(all, slices) => {
                let mut done = op.done;
                slices.clear();
                for (_, block) in all {
                    let whole = block.padded();
                    let left = &whole[done.min(whole.len())..];
                    done -= whole.len() - left.len();
                    if !left.is_empty() {
                        slices.push(libc::iovec {
                            iov_base: left.as_ptr().cast_mut().cast(),
                            iov_len: left.len(),
                        });
                    }
                }
                Request::WriteAll { from: slices.as_ptr(), count: slices.len(), at }
            }
            Payload::In(into) => Request::Read { into: into.bytes_mut()[op.done..].as_mut_ptr(), len, at },
        };
        // SAFETY: until its completion the operation stays in the table and keeps its file and its memory: blocks, which are
        // never changed, with their list, or a buffer that has no other user.
        unsafe { self.kernel.ask(op.handle.as_raw_fd(), slot, request) };
        self.disk_pending += 1;
    }

    pub(super) fn on_disk<S: Station>(&mut self, now: Nanos, done: Done, station: &mut S) {
        self.disk_pending -= 1;
        let op = self.files().ops[done.slot as usize].as_mut().expect("an operation under way");
        if done.result > 0 {
            op.done += done.result as usize;
            if op.done < op.len && op.done.is_multiple_of(PAGE) {
                return self.start_op(done.slot);
            }
        }
        let op = self.files().take(done.slot);
        let result = if op.done == op.len {
            Ok(())
        } else {
            let why = match done.result {
                ..0 => io::Error::from_raw_os_error(-done.result),
                _ => io::Error::other(format!("only {} of {} bytes were transferred", op.done, op.len)),
            };
            Err(fault(op.cargo.verb(), op.file, op.offset, why))
        };
        op.cargo.events(op.token, result, |event| station.on_disk(now, event, self));
    }
}

impl Payload {
    fn verb(&self) -> &'static str {
        match self {
            Payload::Out(_) | Payload::Joined(..) => "write",
            Payload::In(_) => "read",
        }
    }

    /// Reports the result to each request.
    fn events(self, token: u64, result: Result<(), DiskFault>, mut tell: impl FnMut(DiskEvent)) {
        match self {
            Payload::Out(_) => tell(DiskEvent::Written { token, result }),
            Payload::Joined(all, _) => {
                all.iter().for_each(|(token, _)| {
                    tell(DiskEvent::Written { token: *token, result: result.clone() })
                });
            }
            Payload::In(into) => tell(DiskEvent::Read { token, result: result.map(|()| into.freeze()) }),
        }
    }
}
