//! The queue that carries probe results from the probe threads to edge 0.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Condvar, Mutex};

#[derive(Debug)]
pub struct ProbeResult {
    /// The check's key in the catalog.
    pub key: Vec<u8>,
    /// The probe's sequence number.
    pub number: u64,
    pub status: &'static str,
    pub output: String,
}

#[derive(Debug, Default)]
pub struct ProbeInbox {
    /// The results, and whether the edge has been woken for the newest result.
    state: Mutex<(Vec<ProbeResult>, bool)>,
    has_results: AtomicBool,
    result_ready: Condvar,
}

impl ProbeInbox {
    pub fn push(&self, result: ProbeResult) {
        let mut state = self.state.lock().expect("no thread panics while holding the lock");
        state.0.push(result);
        state.1 = false;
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
        let mut state = self.state.lock().expect("no thread panics while holding the lock");
        let limit = limit.min(state.0.len());
        let rest = state.0.split_off(limit);
        self.has_results.store(!rest.is_empty(), Ordering::Release);
        std::mem::replace(&mut state.0, rest)
    }

    /// Blocks until there is a result for which the edge has not been woken.
    pub fn wait(&self) {
        let mut state = self.state.lock().expect("no thread panics while holding the lock");
        while state.1 || state.0.is_empty() {
            state = self.result_ready.wait(state).expect("no thread panics while holding the lock");
        }
        state.1 = true;
    }
}
