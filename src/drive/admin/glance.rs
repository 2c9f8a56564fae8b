//! Caches an answer for a short time, so that simultaneous requests share one question.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate_base::Nanos;
use tokio::time;

use crate::clock;

pub struct Glance<T> {
    /// How long an answer stays valid.
    span: Nanos,
    told: RefCell<Option<(Nanos, T)>>,
    asking: Cell<bool>,
}

/// A caller that stops waiting leaves the question to the next one.
struct Asking<'a>(&'a Cell<bool>);

impl Drop for Asking<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

impl<T: Clone> Glance<T> {
    pub fn new(span: Nanos) -> Glance<T> {
        Glance { span, told: RefCell::default(), asking: Cell::default() }
    }

    /// Returns the cached answer, or calls `ask`. Only one of the waiting callers does so.
    pub async fn take(&self, ask: impl AsyncFn() -> T) -> T {
        loop {
            if let Some((at, said)) = &*self.told.borrow()
                && clock::now().since(*at) < self.span
            {
                return said.clone();
            }
            if !self.asking.replace(true) {
                let _asking = Asking(&self.asking);
                let said = ask().await;
                self.told.replace(Some((clock::now(), said.clone())));
                return said;
            }
            time::sleep(Duration::from_millis(1)).await;
        }
    }
}
