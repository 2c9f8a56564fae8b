//! The doorbell: wakes a loop's thread from any other.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use quorate_pipeline::lane::Bell;

const AWAKE: u8 = 0;
const ASLEEP: u8 = 1;
const RUNG: u8 = 2;

/// Ringing costs a system call only when the thread sleeps: an awake one looks at the state before it parks.
pub struct Doorbell {
    state: AtomicU8,
    stop: AtomicBool,
    event: File,
    /// Woken instead of the event if the loop is a task of an executor.
    waker: Mutex<Option<Waker>>,
}

impl Doorbell {
    pub fn new() -> io::Result<Arc<Doorbell>> {
        // SAFETY: eventfd takes no pointers; a returned descriptor has no other owner.
        let event = unsafe {
            let fd = libc::eventfd(0, libc::EFD_CLOEXEC);
            if fd < 0 {
                return Err(io::Error::last_os_error());
            }
            File::from_raw_fd(fd)
        };
        Ok(Arc::new(Doorbell {
            state: AtomicU8::new(AWAKE),
            stop: AtomicBool::new(false),
            event,
            waker: Mutex::new(None),
        }))
    }

    /// Asks the loop to stop its station.
    pub fn stop(&self) {
        self.stop.store(true, Ordering::SeqCst);
        self.ring();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stop.load(Ordering::SeqCst)
    }

    /// The loop reads from this descriptor while it sleeps. A ring makes it readable.
    pub(super) fn fd(&self) -> RawFd {
        self.event.as_raw_fd()
    }

    /// The next ring wakes this task.
    #[cfg(feature = "glommio")]
    pub(super) fn set_waker(&self, waker: Waker) {
        *self.waker.lock().expect("the mutex is not poisoned") = Some(waker);
    }

    /// Returns false if the bell was rung since `wake`: the loop then looks again instead of sleeping.
    pub(super) fn sleep(&self) -> bool {
        self.state.compare_exchange(AWAKE, ASLEEP, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }

    /// Call before looking at lanes: a sender that fills one afterwards finds the loop awake. Returns true if the bell was rung
    /// since the last call.
    pub(super) fn wake(&self) -> bool {
        self.state.swap(AWAKE, Ordering::SeqCst) == RUNG
    }
}

impl AsFd for Doorbell {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}

impl Bell for Doorbell {
    fn ring(&self) {
        if self.state.swap(RUNG, Ordering::SeqCst) == ASLEEP {
            if let Some(waker) = self.waker.lock().expect("the mutex is not poisoned").take() {
                return waker.wake();
            }
            let wrote = (&self.event).write(&1u64.to_ne_bytes());
            assert!(wrote.is_ok(), "an eventfd takes 2^64 - 2 rings: {wrote:?}");
        }
    }
}
