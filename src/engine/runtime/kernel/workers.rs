//! Worker threads that perform an event loop's file I/O when io_uring is not available.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::os::fd::{BorrowedFd, RawFd};
use std::slice;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;

use quorate_base::channel::ChannelWaker;
use rustix::io::{Errno, pread, pwrite, pwritev};

use super::interface::{Completion, Request, RequestKind};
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
        let shared = Arc::new(SharedState {
            queue: Mutex::default(),
            job_ready: Condvar::new(),
            completions: Mutex::default(),
            waker,
        });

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
        while let Some(job) = self.next_job() {
            let completion = job.run();
            self.completions.lock().expect("the mutex is not poisoned").push(completion);
            self.waker.wake();
        }
    }

    /// Waits for a job. Returns `None` once the queue is closed and empty.
    fn next_job(&self) -> Option<Job> {
        let mut queue = self.lock();
        while queue.jobs.is_empty() && !queue.is_closed {
            queue.idle_workers += 1;
            queue = self.job_ready.wait(queue).expect("the mutex is not poisoned");
            queue.idle_workers -= 1;
        }
        queue.jobs.pop_front()
    }
}

impl Job {
    fn run(&self) -> Completion {
        let result = loop {
            match self.attempt() {
                Ok(bytes) => break bytes as i32,
                Err(Errno::INTR) => {}
                Err(error) => break -error.raw_os_error(),
            }
        };
        Completion::last(RequestKind::Disk, self.slot, result)
    }

    fn attempt(&self) -> Result<usize, Errno> {
        // SAFETY: the file stays open until the job completes.
        let file = unsafe { BorrowedFd::borrow_raw(self.fd) };

        match self.request {
            Request::Read { buf, len, offset } => {
                // SAFETY: the buffer stays valid until the job completes, and nothing else accesses
                // it.
                let buffer = unsafe { slice::from_raw_parts_mut(buf, len) };
                pread(file, buffer, offset)
            }
            Request::Write { buf, len, offset } => {
                // SAFETY: the buffer stays valid and unmodified until the job completes.
                let bytes = unsafe { slice::from_raw_parts(buf, len) };
                pwrite(file, bytes, offset)
            }
            Request::WriteVectored { iovecs, count, offset } => {
                // SAFETY: the buffers stay valid and unmodified until the job completes. `IoSlice`
                // has the layout of `iovec`.
                let slices = unsafe { slice::from_raw_parts(iovecs.cast::<IoSlice<'_>>(), count) };
                pwritev(file, slices, offset)
            }
            _ => unreachable!("the workers receive only file requests"),
        }
    }
}
