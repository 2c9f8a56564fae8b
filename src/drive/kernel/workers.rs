//! Threads that read and write files for a loop, where the kernel cannot do it asynchronously.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::os::fd::{BorrowedFd, RawFd};
use std::slice;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;

use quorate_pipeline::lane::Bell;
use rustix::io::{Errno, pread, pwrite, pwritev};

use super::{Done, Kind, Request};
use crate::bell::Doorbell;

/// A snapshot has four writes under way. The other threads serve the log, which then need not wait for them.
const COUNT: usize = 8;

pub struct Job {
    pub fd: RawFd,
    pub slot: u32,
    pub request: Request,
}

// SAFETY: by the contract of `ask`, file and memory stay in place until the job is answered, and the memory has no other user.
unsafe impl Send for Job {}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// Workers that wait for a job.
    idle: usize,
    closed: bool,
}

struct Shared {
    queue: Mutex<Queue>,
    come: Condvar,
    done: Mutex<Vec<Done>>,
    bell: Arc<Doorbell>,
}

pub struct Workers {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    pub fn start(bell: Arc<Doorbell>) -> io::Result<Workers> {
        let shared =
            Arc::new(Shared { queue: Mutex::default(), come: Condvar::new(), done: Mutex::default(), bell });
        let mut workers = Workers { shared, threads: Vec::new() };
        for _ in 0..COUNT {
            let shared = workers.shared.clone();
            let thread = std::thread::Builder::new().name("disk".into()).spawn(move || shared.work())?;
            workers.threads.push(thread);
        }
        Ok(workers)
    }

    /// Queues the jobs of a turn, and wakes only as many workers as they need.
    pub fn take(&self, jobs: &mut Vec<Job>) {
        let mut queue = self.shared.lock();
        let wanted = jobs.len().min(queue.idle);
        queue.jobs.extend(jobs.drain(..));
        drop(queue);
        (0..wanted).for_each(|_| self.shared.come.notify_one());
    }

    pub fn reap(&self, into: &mut Vec<Done>) {
        into.append(&mut self.shared.done.lock().expect("the mutex is not poisoned"));
    }
}

/// Waits for the jobs under way: afterwards no thread uses their memory.
impl Drop for Workers {
    fn drop(&mut self) {
        self.shared.lock().closed = true;
        self.shared.come.notify_all();
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("the mutex is not poisoned")
    }

    fn work(&self) {
        let mut queue = self.lock();
        loop {
            if let Some(job) = queue.jobs.pop_front() {
                drop(queue);
                let done = job.run();
                self.done.lock().expect("the mutex is not poisoned").push(done);
                self.bell.ring();
                queue = self.lock();
            } else if queue.closed {
                return;
            } else {
                queue.idle += 1;
                queue = self.come.wait(queue).expect("the mutex is not poisoned");
                queue.idle -= 1;
            }
        }
    }
}

impl Job {
    fn run(&self) -> Done {
        // SAFETY: the file stays open until the job is answered.
        let file = unsafe { BorrowedFd::borrow_raw(self.fd) };
        let attempt = || match self.request {
            // SAFETY: the memory stays in place equally long, and has no other user.
            Request::Read { into, len, at } => {
                pread(file, unsafe { slice::from_raw_parts_mut(into, len) }, at)
            }
            // SAFETY: the same, and the memory is not changed meanwhile.
            Request::Write { from, len, at } => pwrite(file, unsafe { slice::from_raw_parts(from, len) }, at),
            // SAFETY: the same. An `IoSlice` is an `iovec`.
            Request::WriteAll { from, count, at } => {
                pwritev(file, unsafe { slice::from_raw_parts(from.cast::<IoSlice<'_>>(), count) }, at)
            }
            _ => unreachable!("only files are waited for"),
        };
        let result = loop {
            match attempt() {
                Err(Errno::INTR) => {}
                done => break done.map_or_else(|why| -why.raw_os_error(), |moved| moved as i32),
            }
        };
        Done { kind: Kind::Disk, slot: self.slot, result, more: false, buffer: None }
    }
}
