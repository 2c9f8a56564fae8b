//! Wakes an event loop from any other thread.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use quorate_base::channel::ChannelWaker;
use rustix::event::{EventfdFlags, eventfd};

const AWAKE: u8 = 0;
const ASLEEP: u8 = 1;
const NOTIFIED: u8 = 2;

/// The waker of one event loop. Waking costs a system call only if the loop is asleep. A running
/// loop checks `state` before it sleeps, so no wake-up is lost.
pub struct LoopWaker {
    state: AtomicU8,
    stop_requested: AtomicBool,
    eventfd: File,
    /// The waker that `wake` uses instead of `eventfd` if the loop runs as a task of an async
    /// executor.
    task_waker: Mutex<Option<Waker>>,
}

impl LoopWaker {
    pub fn new() -> io::Result<Arc<LoopWaker>> {
        let eventfd = File::from(eventfd(0, EventfdFlags::CLOEXEC)?);
        Ok(Arc::new(LoopWaker {
            state: AtomicU8::new(AWAKE),
            stop_requested: AtomicBool::new(false),
            eventfd,
            task_waker: Mutex::new(None),
        }))
    }

    /// Requests that the loop stop its stage group.
    pub fn stop(&self) {
        self.stop_requested.store(true, Ordering::SeqCst);
        self.wake();
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stop_requested.load(Ordering::SeqCst)
    }

    /// The eventfd that the loop waits on while it sleeps. `wake` makes it readable.
    pub(super) fn fd(&self) -> RawFd {
        self.eventfd.as_raw_fd()
    }

    /// Registers the task that the next `wake` wakes.
    #[cfg(feature = "glommio")]
    pub(super) fn set_task_waker(&self, task_waker: Waker) {
        *self.task_waker.lock().expect("the mutex is not poisoned") = Some(task_waker);
    }

    pub(super) fn is_notified(&self) -> bool {
        self.state.load(Ordering::Relaxed) == NOTIFIED
    }

    /// Marks the loop as asleep. Returns false if `wake` was called since `mark_awake`, in which
    /// case the loop must poll again instead of sleeping.
    pub fn try_sleep(&self) -> bool {
        self.state.compare_exchange(AWAKE, ASLEEP, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }

    /// Marks the loop as awake, and returns whether `wake` has been called since the previous
    /// `mark_awake`. Call this method before polling the channels, so that any later message makes
    /// `try_sleep` fail.
    pub fn mark_awake(&self) -> bool {
        self.state.swap(AWAKE, Ordering::SeqCst) == NOTIFIED
    }
}

impl AsFd for LoopWaker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.eventfd.as_fd()
    }
}

impl ChannelWaker for LoopWaker {
    fn wake(&self) {
        if self.state.swap(NOTIFIED, Ordering::SeqCst) != ASLEEP {
            return;
        }
        if let Some(task_waker) = self.task_waker.lock().expect("the mutex is not poisoned").take()
        {
            return task_waker.wake();
        }

        let result = (&self.eventfd).write(&1u64.to_ne_bytes());
        assert!(result.is_ok(), "cannot write to the eventfd: {result:?}");
    }
}
