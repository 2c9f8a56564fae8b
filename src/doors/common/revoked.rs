//! Read views that keep too many old pages in memory.

use std::sync::{Arc, Weak};

/// A read view of any realm. The reference prevents the reuse of its address.
pub type WeakView = Weak<dyn Send + Sync>;

/// A set of read views whose readers the edges must disconnect.
#[derive(Debug)]
pub struct RevokedViews(Vec<WeakView>);

impl RevokedViews {
    pub fn new(mut views: Vec<WeakView>) -> RevokedViews {
        views.sort_unstable_by_key(|view| view.as_ptr().addr());
        RevokedViews(views)
    }

    pub fn contains<T>(&self, view: &Arc<T>) -> bool {
        self.0.binary_search_by_key(&Arc::as_ptr(view).addr(), |view| view.as_ptr().addr()).is_ok()
    }
}
