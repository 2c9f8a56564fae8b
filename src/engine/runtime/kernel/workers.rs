//! Worker threads that perform an event loop's file I/O when io_uring is not available.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::os::fd::{BorrowedFd, RawFd};
use std::slice;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;

use quorate_base::channel::ChannelWaker;
use rustix::io::{Errno, pread, pwrite, pwritev};

use super::{Completion, Request, RequestKind};
use crate::waker::LoopWaker;

/// The number of disk threads, which limits how many reads and writes run at once. Further jobs
/// wait in a queue. A checkpoint keeps up to eight writes in flight, so four threads remain for the
/// log.
const WORKER_COUNT: usize = 12;

pub struct Job {
    pub fd: RawFd,
    pub slot: u32,
    pub request: Request,
}

// SAFETY: by the contract of `Kernel::enqueue`, the file and the memory stay valid until the job
// completes. Nothing else accesses the memory.
unsafe impl Send for Job {}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    idle_workers: usize,
    is_closed: bool,
}

struct SharedState {
    queue: Mutex<Queue>,
    job_ready: Condvar,
    completions: Mutex<Vec<Completion>>,
    waker: Arc<LoopWaker>,
}

pub struct DiskWorkers {
    shared: Arc<SharedState>,
    threads: Vec<JoinHandle<()>>,
}

impl DiskWorkers {
    pub fn start(waker: Arc<LoopWaker>) -> io::Result<DiskWorkers> {
        let (queue, job_ready, completions) = Default::default();
        let shared = Arc::new(SharedState { queue, job_ready, completions, waker });
        let mut workers = DiskWorkers { shared, threads: Vec::new() };
        for _ in 0..WORKER_COUNT {
            let shared = workers.shared.clone();
            let thread = crate::threads::spawn("disk", move || shared.run_worker())?;
            workers.threads.push(thread);
        }
        Ok(workers)
    }

    /// Moves all `jobs` into the queue, and wakes at most one idle worker per job.
    pub fn submit(&self, jobs: &mut Vec<Job>) {
        let mut queue = self.shared.lock();
        let wake_count = jobs.len().min(queue.idle_workers);
        queue.jobs.extend(jobs.drain(..));
        drop(queue);
        (0..wake_count).for_each(|_| self.shared.job_ready.notify_one());
    }

    pub fn reap(&self, completions: &mut Vec<Completion>) {
        completions.append(&mut self.shared.completions.lock().expect("the mutex is not poisoned"));
    }
}

/// Waits for all submitted jobs, so that no thread accesses their memory afterwards.
impl Drop for DiskWorkers {
    fn drop(&mut self) {
        self.shared.lock().is_closed = true;
        self.shared.job_ready.notify_all();
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl SharedState {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("the mutex is not poisoned")
    }

    fn run_worker(&self) {
        let mut queue = self.lock();
        loop {
            if let Some(job) = queue.jobs.pop_front() {
                drop(queue);
                let completion = job.run();
                self.completions.lock().expect("the mutex is not poisoned").push(completion);
                self.waker.wake();
                queue = self.lock();
            } else if queue.is_closed {
                return;
            } else {
                queue.idle_workers += 1;
                queue = self.job_ready.wait(queue).expect("the mutex is not poisoned");
                queue.idle_workers -= 1;
            }
        }
    }
}

impl Job {
    fn run(&self) -> Completion {
        // SAFETY: the file stays open until the job completes.
        let file = unsafe { BorrowedFd::borrow_raw(self.fd) };
        let attempt = || match self.request {
            // SAFETY: the buffer stays valid until the job completes, and nothing else accesses it.
            Request::Read { buf, len, offset } => {
                pread(file, unsafe { slice::from_raw_parts_mut(buf, len) }, offset)
            }
            // SAFETY: the buffer stays valid and unmodified until the job completes.
            Request::Write { buf, len, offset } => {
                pwrite(file, unsafe { slice::from_raw_parts(buf, len) }, offset)
            }
            // SAFETY: the buffers stay valid and unmodified until the job completes. `IoSlice` has
            // the layout of `iovec`.
            Request::WriteVectored { iovecs, count, offset } => pwritev(
                file,
                unsafe { slice::from_raw_parts(iovecs.cast::<IoSlice<'_>>(), count) },
                offset,
            ),
            _ => unreachable!("the workers receive only file requests"),
        };
        let result = loop {
            match attempt() {
                Err(Errno::INTR) => {}
                result => {
                    break result.map_or_else(|error| -error.raw_os_error(), |bytes| bytes as i32);
                }
            }
        };
        Completion {
            kind: RequestKind::Disk,
            slot: self.slot,
            result,
            has_more: false,
            buffer_id: None,
        }
    }
}
