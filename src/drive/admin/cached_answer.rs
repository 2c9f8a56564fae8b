//! Caches an answer for a short time, so that simultaneous requests share one question.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate_base::Nanos;
use tokio::time;

use crate::clock;

pub struct CachedAnswer<T> {
    /// How long an answer stays valid.
    span: Nanos,
    cached: RefCell<Option<(Nanos, T)>>,
    pending: Cell<bool>,
}

/// Marks a request as in flight. If its caller stops waiting, the next caller sends the request again.
struct Pending<'a>(&'a Cell<bool>);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

impl<T: Clone> CachedAnswer<T> {
    pub fn new(span: Nanos) -> CachedAnswer<T> {
        CachedAnswer { span, cached: RefCell::default(), pending: Cell::default() }
    }

    /// Returns the cached answer, or calls `ask`. Only one of the waiting callers does so.
    pub async fn take(&self, ask: impl AsyncFn() -> T) -> T {
        loop {
            if let Some((at, answer)) = &*self.cached.borrow()
                && clock::now().since(*at) < self.span
            {
                return answer.clone();
            }
            if !self.pending.replace(true) {
                let _pending = Pending(&self.pending);
                let answer = ask().await;
                self.cached.replace(Some((clock::now(), answer.clone())));
                return answer;
            }
            time::sleep(Duration::from_millis(1)).await;
        }
    }
}
