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
