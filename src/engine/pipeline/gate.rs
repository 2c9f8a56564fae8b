//! Lets the edges read the state while the apply stage does not change it.
//!
//! A write must copy each page that a view shares, so a view that stayed open would make writes
//! several times slower. The apply stage therefore opens a view only when it is idle, and closes it
//! before the next change. An open view always shows the result of all finished commands. A
//! command that may take long keeps the views open until it ends, and pays for the copies.
//!
//! The gate owns one view for each edge, and the edge has a weak reference to it. The gate closes a
//! view by dropping it, and never waits. If the edge is reading at that moment, its view lives
//! until the end of that group of reads.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, Weak};

use quorate_api::{CurrentViews, Machine};
use quorate_base::{Index, Nanos};

/// After an edge has asked for views, it gets them for this long.
pub const SUBSCRIPTION_TIME: Nanos = Nanos(20_000_000);

/// Owns the state machine. Every mutable dereference closes the views, so no change can forget to
/// do that.
pub struct Gate {
    machine: Machine,
    /// The open views, each with the id of its edge. Only that edge takes the lock.
    open_views: Vec<(usize, Arc<Mutex<CurrentViews>>)>,
}

/// An edge's reference to a view. The default is a closed view.
#[derive(Debug, Default)]
pub struct ViewHandle {
    /// The last batch that the view includes.
    pub index: Index,
    view: Weak<Mutex<CurrentViews>>,
}

impl Gate {
    pub fn new(machine: Machine) -> Gate {
        Gate { machine, open_views: Vec::new() }
    }

    /// Opens a view for an edge. Returns `None` if the edge's previous view is still open.
    pub fn open_view(&mut self, edge_id: usize, index: Index) -> Option<ViewHandle> {
        if self.open_views.iter().any(|(owner_id, _)| *owner_id == edge_id) {
            return None;
        }

        let view = Arc::new(Mutex::new(self.machine.current_views()));
        let handle = ViewHandle { index, view: Arc::downgrade(&view) };
        self.open_views.push((edge_id, view));
        Some(handle)
    }

    #[inline]
    pub fn close_views(&mut self) {
        if !self.open_views.is_empty() {
            self.open_views.clear();
        }
    }

    /// Gives mutable access without closing the views. Use it only for state that views do not
    /// contain, such as timers and caches, or close the views before a client can learn of the
    /// change.
    pub fn unshared_mut(&mut self) -> &mut Machine {
        &mut self.machine
    }
}

impl Deref for Gate {
    type Target = Machine;

    #[inline]
    fn deref(&self) -> &Machine {
        &self.machine
    }
}

impl DerefMut for Gate {
    #[inline]
    fn deref_mut(&mut self) -> &mut Machine {
        self.close_views();
        &mut self.machine
    }
}

impl ViewHandle {
    /// Returns the view if it is open. Drop the result before the next call, or a closed view would
    /// appear to be open.
    pub fn acquire(&self) -> Option<Arc<Mutex<CurrentViews>>> {
        self.view.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::sync::mpsc::{self, TryRecvError};

    use quorate_api::{ApplyContext, Effects, QueryBudget};
    use quorate_doors::frames::reply::Reply;
    use quorate_doors::kv::Kv;
    use quorate_doors::kv::ops::{self, RangeParams, RangeResult};
    use quorate_tables::{Command, Envelope};

    use super::*;

    fn put(machine: &mut Machine, value: u64) {
        let mut payload = Vec::new();
        ops::write_put(&mut payload, b"k", &value.to_le_bytes(), 0, 0);
        let envelope = Envelope { realm: Kv::ID, kind: ops::WRITE, ..Envelope::default() };
        let command = Command { envelope, payload: &payload };
        let _ = machine
            .apply(&ApplyContext::default(), &command, false, &mut Effects::default())
            .unwrap();
    }

    fn get(view: &CurrentViews) -> u64 {
        let mut query = Vec::new();
        let mut buffer = Vec::new();
        ops::write_range(&mut query, b"k", b"", &RangeParams::default());
        let view = view.get(Kv::ID).unwrap();
        assert!(view.read(
            &quorate_api::Query::new(&query),
            &mut QueryBudget::default(),
            &mut buffer
        ));
        let record =
            RangeResult::parse(Reply::parse(&buffer).unwrap().body).unwrap().first().unwrap();
        u64::from_le_bytes(record.value.try_into().unwrap())
    }

    /// `scripts/miri` also runs this test, to find data races.
    #[test]
    fn an_open_view_shows_every_acknowledged_write() {
        let acknowledged = &AtomicU64::new(0);
        let last_seen = &AtomicU64::new(0);
        let (sender, receiver) = mpsc::channel();
        std::thread::scope(move |scope| {
            let reader = scope.spawn(move || {
                let mut handle = ViewHandle::default();
                loop {
                    let min_value = acknowledged.load(Ordering::Acquire);
                    if let Some(view) = handle.acquire() {
                        last_seen.store(handle.index.0, Ordering::Relaxed);
                        // Let the writer change the page that this view shares.
                        std::thread::yield_now();
                        assert_eq!(get(&view.lock().unwrap()), handle.index.0);
                        assert!(handle.index.0 >= min_value, "an outdated view is open");
                        continue;
                    }
                    match receiver.try_recv() {
                        Ok(next_handle) => handle = next_handle,
                        Err(TryRecvError::Empty) => std::thread::yield_now(),
                        Err(TryRecvError::Disconnected) => return,
                    }
                }
            });
            let mut gate = Gate::new(Machine::new(&quorate_doors::realms()));
            for value in 1..if cfg!(miri) { 30 } else { 300 } {
                put(&mut gate, value);
                acknowledged.store(value, Ordering::Release);
                sender
                    .send(gate.open_view(0, Index(value)).expect("the write has closed the view"))
                    .unwrap();
                while last_seen.load(Ordering::Relaxed) < value && !reader.is_finished() {
                    std::thread::yield_now();
                }
            }
        });
    }
}
