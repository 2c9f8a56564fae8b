//! The listening sockets of an event loop.

use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

use quorate_base::Nanos;
use quorate_base::ports::Listener;

use crate::kernel::{Completion, Kernel, Request};
use crate::socket::ACCEPT_BACKOFF;

/// After these errors, a listener accepts again without a delay.
const TRANSIENT_ERRORS: [i32; 4] = [libc::ECONNABORTED, libc::EINTR, libc::EAGAIN, libc::ENOBUFS];

/// Keeps the listeners accepting. Each has either an accept request in the kernel, whose slot is
/// the listener's index, or an entry in `retries`.
pub struct Listeners {
    sockets: Vec<(Listener, TcpListener)>,
    retries: Vec<Retry>,
    has_accepted: bool,
}

/// A listener whose accept request has failed.
struct Retry {
    at: Nanos,
    index: usize,
}

impl Listeners {
    pub fn new(sockets: Vec<(Listener, TcpListener)>) -> Listeners {
        Listeners { sockets, retries: Vec::new(), has_accepted: false }
    }

    pub fn start(&self, kernel: &mut dyn Kernel) {
        (0..self.sockets.len()).for_each(|index| self.start_accept(kernel, index));
    }

    fn start_accept(&self, kernel: &mut dyn Kernel, index: usize) {
        let (_, socket) = &self.sockets[index];
        // SAFETY: listeners stay open for as long as the loop runs.
        unsafe { kernel.enqueue(socket.as_raw_fd(), index as u32, Request::Accept) };
    }

    /// Handles the completion of an accept request. Returns the new socket and its listener, or
    /// `None` if the request has failed.
    pub fn on_completion(
        &mut self,
        kernel: &mut dyn Kernel,
        now: Nanos,
        completion: Completion,
    ) -> Option<(Listener, OwnedFd)> {
        let index = completion.slot as usize;
        if completion.result < 0 {
            if !completion.has_more {
                let is_transient = TRANSIENT_ERRORS.contains(&-completion.result);
                let backoff = if is_transient { Nanos(0) } else { ACCEPT_BACKOFF };
                self.retries.push(Retry { at: now.plus(backoff), index });
            }
            return None;
        }

        // SAFETY: the kernel has just returned this descriptor, which has no other owner.
        let fd = unsafe { OwnedFd::from_raw_fd(completion.result) };
        if !completion.has_more {
            self.start_accept(kernel, index);
        }

        self.has_accepted = true;
        let (listener, _) = self.sockets[index];
        Some((listener, fd))
    }

    /// Whether a listener has accepted a connection since the last call.
    pub fn take_has_accepted(&mut self) -> bool {
        std::mem::take(&mut self.has_accepted)
    }

    /// Restarts the listeners whose delay has passed.
    pub fn retry(&mut self, kernel: &mut dyn Kernel, now: Nanos) {
        while let Some(position) = self.retries.iter().position(|retry| retry.at <= now) {
            let retry = self.retries.swap_remove(position);
            self.start_accept(kernel, retry.index);
        }
    }

    /// The time of the next retry, or `Nanos::MAX` if all listeners accept.
    pub fn next_deadline(&self) -> Nanos {
        self.retries.iter().map(|retry| retry.at).fold(Nanos::MAX, Nanos::min)
    }
}
