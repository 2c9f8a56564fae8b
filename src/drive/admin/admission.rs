//! Limits connections to this door, so that slow clients do not delay others.
//!
//! Connections that are sending a request, or receiving a short answer, count separately. Each has a deadline for that, and if
//! there are too many, the oldest is closed. So a probe that sends its request at once is answered at once, even if others are
//! slow. Requests that only view the status count among these, because they may need no credential. Requests that operate the
//! cluster or read its data have their own limit, and are never closed for another connection.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_lite::FutureExt;
use tokio::time;

/// The maximum number of connections that are sending a request or receiving a short answer.
const WAITING_MAX: usize = 128;

/// The maximum number of long requests at once: changes of members, snapshots, lists.
const BUSY_MAX: usize = 64;

/// The time limit for a connection to send a whole request, including the idle time before it.
pub const PATIENCE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Admission {
    came: Cell<u64>,
    /// In the order of their arrival.
    waiting: RefCell<BTreeMap<u64, Rc<Waiter>>>,
    busy: Cell<usize>,
}

#[derive(Default)]
struct Waiter {
    lost: Cell<bool>,
    waker: RefCell<Option<Waker>>,
}

impl Admission {
    /// Runs `work` until it is done, its time is over, or newer connections need its place.
    pub async fn wait<T>(&self, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
        let number = self.came.get();
        self.came.set(number + 1);
        let waiter = Rc::new(Waiter::default());
        let first = {
            let mut waiting = self.waiting.borrow_mut();
            let first = if waiting.len() >= WAITING_MAX { waiting.pop_first() } else { None };
            waiting.insert(number, waiter.clone());
            first
        };
        if let Some((_, first)) = first {
            first.lost.set(true);
            first.waker.take().into_iter().for_each(Waker::wake);
        }
        let put_out = poll_fn(|cx| {
            waiter.waker.replace(Some(cx.waker().clone()));
            if waiter.lost.get() {
                Poll::Ready(Err(ErrorKind::ConnectionAborted.into()))
            } else {
                Poll::Pending
            }
        });
        let done = in_time(work.or(put_out)).await;
        self.waiting.borrow_mut().remove(&number);
        done
    }

    /// Takes a place for a long request. `None`: all are taken.
    pub fn enter(&self) -> Option<Permit<'_>> {
        (self.busy.get() < BUSY_MAX).then(|| {
            self.busy.set(self.busy.get() + 1);
            Permit(self)
        })
    }
}

pub struct Permit<'a>(&'a Admission);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.busy.set(self.0.busy.get() - 1);
    }
}

pub async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    time::timeout(PATIENCE, work).await.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()))
}
