//! Limits connections to the admin port, so that slow clients do not delay others.
//!
//! Connections that are sending a request or receiving a short response are evictable. Each has a deadline, and the oldest is
//! closed when there are too many. Slow clients therefore cannot delay a probe. Status requests are also evictable, because they
//! may need no credentials. Requests that operate the cluster or read its data have a separate limit and are never evicted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_lite::FutureExt;
use tokio::time;

/// The maximum number of connections that are sending a request or receiving a short response.
const WAITING_MAX: usize = 128;

/// The maximum number of concurrent long requests, such as membership changes, snapshots and listings.
const LONG_REQUESTS_MAX: usize = 64;

/// The time limit for a connection to send a whole request, including the idle time before it.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Admission {
    next_id: Cell<u64>,
    /// The evictable connections, in order of arrival.
    waiters: RefCell<BTreeMap<u64, Rc<Waiter>>>,
    long_requests: Cell<usize>,
}

#[derive(Default)]
struct Waiter {
    is_evicted: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Admission {
    /// Runs `work` until it completes, times out, or is evicted by a newer connection.
    pub async fn run_evictable<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let id = self.next_id.get();
        self.next_id.set(id + 1);
        let waiter = Rc::new(Waiter::default());
        let oldest = {
            let mut waiters = self.waiters.borrow_mut();
            let oldest = if waiters.len() >= WAITING_MAX { waiters.pop_first() } else { None };
            waiters.insert(id, waiter.clone());
            oldest
        };
        if let Some((_, oldest)) = oldest {
            oldest.is_evicted.set(true);
            oldest.waker.take().into_iter().for_each(Waker::wake);
        }
        let eviction = poll_fn(|cx| {
            waiter.waker.replace(Some(cx.waker().clone()));
            if waiter.is_evicted.get() { Poll::Ready(Err(ErrorKind::ConnectionAborted.into())) } else { Poll::Pending }
        });
        let result = with_timeout(work.or(eviction)).await;
        self.waiters.borrow_mut().remove(&id);
        result
    }

    /// Acquires a permit for a long request. Returns `None` if the limit has been reached.
    pub fn try_acquire(&self) -> Option<Permit<'_>> {
        (self.long_requests.get() < LONG_REQUESTS_MAX).then(|| {
            self.long_requests.set(self.long_requests.get() + 1);
            Permit(self)
        })
    }
}

pub struct Permit<'a>(&'a Admission);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.long_requests.set(self.0.long_requests.get() - 1);
    }
}

pub async fn with_timeout<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    time::timeout(REQUEST_TIMEOUT, work).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}
