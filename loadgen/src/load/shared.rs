//! Synchronizes the threads of a run, and stops them on a signal.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier, Mutex, OnceLock};

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::load::error::RunError;

/// Returns the flag that SIGINT and SIGTERM set. The run then ends early and keeps its measurements. A second signal exits
/// immediately.
pub fn stop_flag() -> Arc<AtomicBool> {
    static FLAG: OnceLock<Arc<AtomicBool>> = OnceLock::new();
    let install_handlers = || {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            // If signals cannot be caught, they end the program as usual.
            let _ = signal_hook::flag::register_conditional_shutdown(signal, 130, flag.clone());
            let _ = signal_hook::flag::register(signal, flag.clone());
        }
        flag
    };
    FLAG.get_or_init(install_handlers).clone()
}

/// State that the threads of a run share.
pub struct SharedState {
    barrier: Barrier,
    has_failed: AtomicBool,
    error: Mutex<Option<RunError>>,
    /// The start time of the warm-up.
    pub origin: AtomicU64,
    pub stop_flag: Arc<AtomicBool>,
    pub last_error: Mutex<Option<String>>,
    pub notes: Mutex<Vec<String>>,
}

impl SharedState {
    pub fn new(participants: usize, stop_flag: Arc<AtomicBool>) -> SharedState {
        SharedState {
            barrier: Barrier::new(participants),
            has_failed: AtomicBool::new(false),
            error: Mutex::new(None),
            origin: AtomicU64::new(0),
            stop_flag,
            last_error: Mutex::new(None),
            notes: Mutex::new(Vec::new()),
        }
    }

    /// Waits until all participants have finished a step. Returns false if any participant failed. All participants must then
    /// stop.
    pub fn finish_step(&self, result: Result<(), RunError>) -> bool {
        self.finish_step_with(result, |_| Ok(()))
    }

    /// Like `finish_step`, but calls `on_all_arrived` once all participants have arrived. The callback can still fail the step. A
    /// child process uses the callback to synchronize with its parent.
    pub fn finish_step_with(
        &self,
        result: Result<(), RunError>,
        on_all_arrived: impl FnOnce(bool) -> Result<(), RunError>,
    ) -> bool {
        self.record_error(result);
        self.barrier.wait();
        self.record_error(on_all_arrived(!self.has_failed.load(Ordering::SeqCst)));
        self.barrier.wait();
        let should_continue = !self.has_failed.load(Ordering::SeqCst);
        self.barrier.wait(); // No participant may fail the next step until all participants have read the flag.
        should_continue
    }

    fn record_error(&self, result: Result<(), RunError>) {
        if let Err(error) = result {
            self.set_error(error);
            self.has_failed.store(true, Ordering::SeqCst);
        }
    }

    /// Stores the error, unless an earlier error is already stored.
    pub fn set_error(&self, error: RunError) {
        self.error.lock().expect("not poisoned").get_or_insert(error);
    }

    pub fn take_error(&self) -> Option<RunError> {
        self.error.lock().expect("not poisoned").take()
    }

    pub fn add_note(&self, note: String) {
        self.notes.lock().expect("not poisoned").push(note);
    }
}
