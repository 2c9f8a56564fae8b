//! Limits the connections to the admin port, so that slow clients do not delay others.
//!
//! A connection is *evictable* while it sends a request or receives a short response. An evictable
//! connection has a deadline. If there are too many such connections, the oldest is closed. Slow
//! clients therefore cannot delay a probe. Status requests are also evictable, because they may
//! need no credentials. Requests that operate the cluster or read its data have a separate limit
//! and are never evicted.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::FutureExt;
use tokio::sync::Notify;
use tokio::time::{self, Instant};

/// The maximum number of connections that are sending a request or receiving a short response.
const EVICTABLE_MAX: usize = 128;

/// The maximum number of concurrent privileged requests, such as membership changes, snapshots and
/// listings.
const PRIVILEGED_MAX: usize = 64;

/// The time limit for each step of a connection. A step is the TLS handshake, one request
/// (including the idle time before it), or one chunk of a download.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub struct Admission {
    next_queue_key: Cell<u64>,
    /// The eviction queue: the deadlines of the evictable connections. The keys increase, so the
    /// oldest connection is first.
    evictable: RefCell<BTreeMap<u64, Rc<Deadline>>>,
    privileged_count: Cell<usize>,
}

#[derive(Default)]
struct Deadline {
    /// The time at which the connection expires, or `None` while the node executes a privileged
    /// request.
    time: Cell<Option<Instant>>,
    eviction_signal: Notify,
}

/// One connection's share of the limits. Dropping it releases that share.
pub struct Permit {
    admission: Rc<Admission>,
    deadline: Rc<Deadline>,
    /// The key in `Admission::evictable`, or `None` for a privileged connection.
    queue_key: Cell<Option<u64>>,
}

impl Admission {
    /// Admits a new connection, which is evictable.
    pub fn admit(self: &Rc<Admission>) -> Permit {
        let deadline = Rc::new(Deadline::default());
        let queue_key = Cell::new(Some(self.enqueue(&deadline)));
        deadline.time.set(Some(Instant::now() + TIMEOUT));
        Permit { admission: self.clone(), deadline, queue_key }
    }

    /// Appends a connection to the eviction queue, and returns its key. Evicts the oldest
    /// connection if the queue is full.
    fn enqueue(&self, deadline: &Rc<Deadline>) -> u64 {
        let mut evictable = self.evictable.borrow_mut();
        if evictable.len() >= EVICTABLE_MAX
            && let Some((_, oldest)) = evictable.pop_first()
        {
            oldest.time.set(Some(Instant::now()));
            oldest.eviction_signal.notify_one();
        }

        let queue_key = self.next_queue_key.replace(self.next_queue_key.get() + 1);
        evictable.insert(queue_key, deadline.clone());
        queue_key
    }
}

impl Permit {
    /// Restarts the timeout after the connection has completed a step. Also moves an evictable
    /// connection to the end of the queue.
    pub fn renew(&self) {
        if let Some(queue_key) = self.queue_key.get() {
            self.admission.evictable.borrow_mut().remove(&queue_key);
            self.queue_key.set(Some(self.admission.enqueue(&self.deadline)));
        }
        self.deadline.time.set(Some(Instant::now() + TIMEOUT));
    }

    /// Exempts the connection from eviction until it closes, and from the timeout until the next
    /// `renew`. Returns false if too many connections are privileged.
    pub fn try_make_privileged(&self) -> bool {
        let count = &self.admission.privileged_count;
        if count.get() >= PRIVILEGED_MAX {
            return false;
        }

        if let Some(queue_key) = self.queue_key.take() {
            self.admission.evictable.borrow_mut().remove(&queue_key);
            count.set(count.get() + 1);
        }
        self.deadline.time.set(None);
        true
    }

    pub fn is_privileged(&self) -> bool {
        self.queue_key.get().is_none()
    }

    /// Runs `work`. Cancels it and returns `None` if the connection times out or is evicted.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let expiry = async {
            loop {
                let now = Instant::now();
                let deadline = self.deadline.time.get().unwrap_or(now + TIMEOUT);
                if deadline <= now {
                    return None;
                }

                // Only an eviction moves the deadline to an earlier time, so `renew` does not have
                // to wake this task.
                let _ = time::timeout_at(deadline, self.deadline.eviction_signal.notified()).await;
            }
        };

        async { Some(work.await) }.or(expiry).await
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        match self.queue_key.get() {
            Some(queue_key) => drop(self.admission.evictable.borrow_mut().remove(&queue_key)),
            None => self.admission.privileged_count.set(self.admission.privileged_count.get() - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_evicted(permit: &Permit) -> bool {
        permit.deadline.time.get().is_some_and(|deadline| deadline <= Instant::now())
    }

    #[test]
    fn a_flood_evicts_the_oldest_connection_but_no_privileged_one() {
        let admission = Rc::new(Admission::default());
        let [privileged, renewed, idle] = [(); 3].map(|()| admission.admit());
        assert!(privileged.try_make_privileged());
        privileged.renew();
        renewed.renew();
        let _flood: Vec<_> = (1..EVICTABLE_MAX).map(|_| admission.admit()).collect();
        assert_eq!([&privileged, &renewed, &idle].map(is_evicted), [false, false, true]);
    }

    #[test]
    fn privileged_connections_are_limited() {
        let admission = Rc::new(Admission::default());
        let mut permits: Vec<_> = (0..PRIVILEGED_MAX).map(|_| admission.admit()).collect();
        assert!(permits.iter().all(Permit::try_make_privileged));
        let extra_permit = admission.admit();
        assert!(!extra_permit.try_make_privileged());
        permits.pop();
        assert!(extra_permit.try_make_privileged());
    }
}
