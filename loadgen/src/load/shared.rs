//! Synchronizes the threads of a run, and stops them on a signal.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Barrier, Mutex, MutexGuard, OnceLock};

use signal_hook::consts::{SIGINT, SIGTERM};

use crate::load::error::RunError;
use crate::load::incidents::Incidents;

/// Returns the flag that SIGINT and SIGTERM set. The run then ends early and keeps its
/// measurements. A second signal exits immediately.
pub fn stop_flag() -> Arc<AtomicBool> {
    static FLAG: OnceLock<Arc<AtomicBool>> = OnceLock::new();
    let install_handlers = || {
        let flag = Arc::new(AtomicBool::new(false));
        for signal in [SIGINT, SIGTERM] {
            // Ignore a failure to install the handlers. The signals then end the process as usual.
            let _ = signal_hook::flag::register_conditional_shutdown(signal, 130, flag.clone());
            let _ = signal_hook::flag::register(signal, flag.clone());
        }
        flag
    };
    FLAG.get_or_init(install_handlers).clone()
}

/// Whether SIGINT or SIGTERM has arrived.
pub fn is_interrupted() -> bool {
    stop_flag().load(Ordering::Relaxed)
}

/// State that the threads of a run share.
pub struct SharedState {
    barrier: Barrier,
    has_failed: AtomicBool,
    error: Mutex<Option<RunError>>,
    warmup_start: AtomicU64,
    stop_flag: Arc<AtomicBool>,
    incidents: Mutex<Incidents>,
}

impl SharedState {
    pub fn new(participants: usize, stop_flag: Arc<AtomicBool>) -> SharedState {
        SharedState {
            barrier: Barrier::new(participants),
            has_failed: AtomicBool::new(false),
            error: Mutex::new(None),
            warmup_start: AtomicU64::new(0),
            stop_flag,
            incidents: Mutex::default(),
        }
    }

    /// Reports the calling thread's result for a step of the run, and waits until all participating
    /// threads have done so. Returns false if any of them failed, in which case all must stop.
    pub fn finish_step(&self, result: Result<(), RunError>) -> bool {
        self.finish_step_with(result, |_| Ok(()))
    }

    /// Like `finish_step`, but calls `on_all_arrived` once all threads have arrived, with a flag
    /// that is true if none has failed. The callback can still fail the step. A child process uses
    /// it to synchronize with its parent.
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
        // No participant may fail the next step until all participants have read the flag.
        self.barrier.wait();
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

    /// The start of the warm-up. The main thread sets it before the last step of the set-up.
    pub fn warmup_start(&self) -> u64 {
        self.warmup_start.load(Ordering::SeqCst)
    }

    pub fn set_warmup_start(&self, time: u64) {
        self.warmup_start.store(time, Ordering::SeqCst);
    }

    /// The flag that ends the run early.
    pub fn stop_flag(&self) -> Arc<AtomicBool> {
        self.stop_flag.clone()
    }

    pub fn stop(&self) {
        self.stop_flag.store(true, Ordering::Relaxed);
    }

    pub fn is_stopped(&self) -> bool {
        self.stop_flag.load(Ordering::Relaxed)
    }

    pub fn incidents(&self) -> MutexGuard<'_, Incidents> {
        self.incidents.lock().expect("not poisoned")
    }

    pub fn add_note(&self, note: String) {
        self.incidents().add_note(note);
    }

    pub fn take_incidents(&self) -> Incidents {
        std::mem::take(&mut self.incidents())
    }
}
