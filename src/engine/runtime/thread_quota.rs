//! Limits the threads that requests can make a node start.
//!
//! The kernel's io_uring workers count towards the process's limit on threads, and the node halts
//! if a write to its log fails. So each kind of request gets only a fraction of that limit, and of
//! the limit on open files.

use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};

static THREAD_LIMIT: LazyLock<u64> = LazyLock::new(crate::budget::thread_limit);

/// The admin port's queries to other members.
pub static PEER_QUERIES: ThreadQuota = ThreadQuota::new(8, 128);

pub struct ThreadQuota {
    limit_divisor: u64,
    threads_max: usize,
    running: AtomicUsize,
}

/// Allows one thread to run until it is dropped.
pub struct ThreadPermit(&'static ThreadQuota);

impl ThreadQuota {
    /// Allows one in `limit_divisor` of the threads that the process may have, but at most
    /// `threads_max`.
    pub const fn new(limit_divisor: u64, threads_max: usize) -> ThreadQuota {
        ThreadQuota { limit_divisor, threads_max, running: AtomicUsize::new(0) }
    }

    pub fn size(&self) -> usize {
        let threads_max = self.threads_max.min(crate::descriptors::outgoing_requests_max());
        (*THREAD_LIMIT / self.limit_divisor).clamp(1, threads_max as u64) as usize
    }

    pub fn acquire(&'static self) -> io::Result<ThreadPermit> {
        let permit = ThreadPermit(self);
        match self.running.fetch_add(1, Ordering::Relaxed) < self.size() {
            true => Ok(permit),
            false => Err(io::Error::other("too many such requests are running; try again later")),
        }
    }
}

impl Drop for ThreadPermit {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}
