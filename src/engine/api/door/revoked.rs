//! Identifies the read views that the node has revoked because they keep too many old pages in
//! memory.

use std::sync::Arc;

use crate::realm::query::WeakView;

/// A set of read views whose readers the edges must disconnect.
#[derive(Debug)]
pub struct RevokedViews(Vec<WeakView>);

impl RevokedViews {
    pub fn new(mut views: Vec<WeakView>) -> RevokedViews {
        views.sort_unstable_by_key(|view| view.as_ptr().addr());
        RevokedViews(views)
    }

    pub fn contains_weak(&self, view: &WeakView) -> bool {
        self.0.binary_search_by_key(&view.as_ptr().addr(), |view| view.as_ptr().addr()).is_ok()
    }

    pub fn contains<T>(&self, view: &Arc<T>) -> bool {
        self.0.binary_search_by_key(&Arc::as_ptr(view).addr(), |view| view.as_ptr().addr()).is_ok()
    }
}
