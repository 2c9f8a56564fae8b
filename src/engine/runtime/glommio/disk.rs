//! The files of one executor. Each read and each write runs as a task.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::rc::Rc;
use std::sync::Arc;

use ::glommio::io::{DmaFile, OpenOptions};
use ::glommio::spawn_local;
use quorate_base::ports::{DiskEvent, DiskFault, File};
use quorate_base::{Block, BlockMut, PAGE};
use quorate_observe::LoopCounters;

use super::events::{Event, EventQueue};
use crate::dir::{DataDir, disk_fault, short_transfer_error};
use crate::file_worker::{FileWorker, Job};
use crate::late_writes;
use crate::waker::LoopWaker;

/// The open files and pending disk operations. Each operation queues exactly one `Event::Disk`, and
/// is pending until the executor has taken that event.
pub struct Files {
    dir: Arc<DataDir>,
    file_worker: FileWorker,
    handles: Rc<RefCell<HashMap<File, Rc<DmaFile>>>>,
    pending_ops: u64,
    queue: Rc<EventQueue>,
    counters: Arc<LoopCounters>,
}

impl Files {
    pub fn new(
        dir: Arc<DataDir>,
        queue: Rc<EventQueue>,
        waker: Arc<LoopWaker>,
        counters: Arc<LoopCounters>,
    ) -> io::Result<Files> {
        let file_worker = FileWorker::start(dir.clone(), waker)?;
        Ok(Files { dir, file_worker, handles: Rc::default(), pending_ops: 0, queue, counters })
    }

    /// The number of reads and writes in flight.
    pub fn pending_ops(&self) -> u64 {
        self.pending_ops
    }

    /// Records that the executor has taken the event of a read or write.
    pub fn on_op_finished(&mut self) {
        self.pending_ops -= 1;
    }

    /// Passes a job to the file thread.
    pub fn submit_job(&mut self, job: Job) {
        if let Job::Remove { file, .. } = job {
            self.handles.borrow_mut().remove(&file);
        }
        self.file_worker.submit(job);
    }

    /// Returns the result of a finished job, if there is one.
    pub fn poll_job(&mut self) -> Option<DiskEvent> {
        self.file_worker.poll()
    }

    pub fn start_write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.counters.disk_writes.add(1);
        self.counters.disk_write_bytes.add(block.padded().len() as u64);

        let handle = self.open(file);
        self.spawn_op(async move {
            let write = async {
                let handle = handle.await?;
                let mut buffer = handle.alloc_dma_buffer(block.padded().len());
                buffer.as_bytes_mut().copy_from_slice(block.padded());

                let transferred_bytes = handle.write_at(buffer, offset).await?;
                check_transferred(transferred_bytes, block.padded().len())
            };
            DiskEvent::Written { token, result: map_disk_error("write", file, offset, write.await) }
        });
    }

    pub fn start_read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.counters.disk_reads.add(1);

        let handle = self.open(file);
        self.spawn_op(async move {
            let read = async {
                let bytes = handle.await?.read_at_aligned(offset, len).await?;
                check_transferred(bytes.len(), len)?;

                let mut block = BlockMut::with_capacity(len);
                block.extend(&bytes);
                Ok(block.freeze())
            };
            DiskEvent::Read { token, result: map_disk_error("read", file, offset, read.await) }
        });
    }

    /// Runs a disk operation as a task, and queues its completion.
    fn spawn_op(&mut self, work: impl Future<Output = DiskEvent> + 'static) {
        self.pending_ops += 1;
        let queue = self.queue.clone();
        spawn_local(async move { queue.push(Event::Disk(work.await)) }).detach();
    }

    fn open(&self, file: File) -> impl Future<Output = io::Result<Rc<DmaFile>>> + use<> {
        let handles = self.handles.clone();
        let dir = self.dir.clone();
        async move {
            if let Some(handle) = handles.borrow().get(&file) {
                return Ok(handle.clone());
            }

            // With `O_DSYNC`, a write completes only when its data is on stable storage.
            let mut options = OpenOptions::new();
            options.read(true).write(true).custom_flags(libc::O_DSYNC);
            let handle = Rc::new(options.dma_open(dir.path().join(file.to_string())).await?);

            // SAFETY: the file stays open during the borrow.
            let fd = unsafe { BorrowedFd::borrow_raw(handle.as_raw_fd()) };
            // The duplicate refers to the same open file description, so the lock that is taken
            // through it lasts until all pending I/O on the file has completed.
            let duplicate = fd.try_clone_to_owned()?;
            late_writes::lock_for_writing(&duplicate.into())?;

            handles.borrow_mut().insert(file, handle.clone());
            Ok(handle)
        }
    }
}

fn check_transferred(transferred_bytes: usize, expected_bytes: usize) -> io::Result<()> {
    if transferred_bytes != expected_bytes {
        return Err(short_transfer_error(transferred_bytes, expected_bytes));
    }
    Ok(())
}

fn map_disk_error<T>(
    operation: &'static str,
    file: File,
    offset: u64,
    result: io::Result<T>,
) -> Result<T, DiskFault> {
    assert!(offset.is_multiple_of(PAGE as u64), "direct I/O needs whole pages");
    result.map_err(|e| disk_fault(operation, file, offset, e))
}
