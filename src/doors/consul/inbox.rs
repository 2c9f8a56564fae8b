//! The queue that carries probe results from the probing threads to lane 0.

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
pub struct Inbox {
    /// The results, and whether the lane has been woken for the newest one.
    all: Mutex<(Vec<ProbeResult>, bool)>,
    any: AtomicBool,
    wake: Condvar,
}

impl Inbox {
    pub fn put(&self, found: ProbeResult) {
        let mut all = self.all.lock().expect("no thread panics while holding the lock");
        all.0.push(found);
        all.1 = false;
        self.any.store(true, Ordering::Release);
        self.wake.notify_one();
    }

    pub fn has_any(&self) -> bool {
        self.any.load(Ordering::Acquire)
    }

    /// Removes up to `most` results, oldest first.
    pub fn take(&self, most: usize) -> Vec<ProbeResult> {
        if !self.has_any() {
            return Vec::new();
        }
        let mut all = self.all.lock().expect("no thread panics while holding the lock");
        let most = most.min(all.0.len());
        let rest = all.0.split_off(most);
        self.any.store(!rest.is_empty(), Ordering::Release);
        std::mem::replace(&mut all.0, rest)
    }

    /// Blocks until there is a result for which the lane has not been woken.
    pub fn wait(&self) {
        let mut all = self.all.lock().expect("no thread panics while holding the lock");
        while all.1 || all.0.is_empty() {
            all = self.wake.wait(all).expect("no thread panics while holding the lock");
        }
        all.1 = true;
    }
}
