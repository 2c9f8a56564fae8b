//! The queue that carries probe results from the probe threads to edge 0.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard};

#[derive(Debug)]
pub struct ProbeResult {
    /// The check's key in the catalog.
    pub key: Vec<u8>,
    /// The number that was assigned to the probe when it started. It matches this result to that
    /// probe.
    pub number: u64,
    pub status: &'static str,
    pub output: String,
}

#[derive(Debug, Default)]
pub struct ProbeInbox {
    queue: Mutex<Queue>,
    has_results: AtomicBool,
    result_ready: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    results: Vec<ProbeResult>,
    /// Whether the edge has been woken for the newest result.
    is_edge_woken: bool,
}

impl ProbeInbox {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().expect("no thread panics while holding the lock")
    }

    pub fn push(&self, result: ProbeResult) {
        let mut queue = self.lock();
        queue.results.push(result);
        queue.is_edge_woken = false;
        self.has_results.store(true, Ordering::Release);
        self.result_ready.notify_one();
    }

    pub fn has_results(&self) -> bool {
        self.has_results.load(Ordering::Acquire)
    }

    /// Removes up to `limit` results, oldest first.
    pub fn take(&self, limit: usize) -> Vec<ProbeResult> {
        if !self.has_results() {
            return Vec::new();
        }
        let results = &mut self.lock().results;
        self.has_results.store(results.len() > limit, Ordering::Release);
        results.drain(..limit.min(results.len())).collect()
    }

    /// Blocks until there is a result for which the edge has not been woken.
    pub fn wait(&self) {
        let queue = self
            .result_ready
            .wait_while(self.lock(), |queue| queue.is_edge_woken || queue.results.is_empty());
        queue.expect("no thread panics while holding the lock").is_edge_woken = true;
    }
}
