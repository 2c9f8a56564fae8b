//! Caches a response briefly, so that concurrent requests share one fetch.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use quorate_base::Nanos;
use tokio::time;

use crate::clock;

pub struct ResponseCache<T> {
    ttl: Nanos,
    cached: RefCell<Option<(Nanos, T)>>,
    is_fetching: Cell<bool>,
}

/// Clears `is_fetching` on drop, so that another caller retries if the fetch is cancelled.
struct FetchGuard<'a>(&'a Cell<bool>);

impl Drop for FetchGuard<'_> {
    fn drop(&mut self) {
        self.0.set(false);
    }
}

impl<T: Clone> ResponseCache<T> {
    pub fn new(ttl: Nanos) -> ResponseCache<T> {
        ResponseCache { ttl, cached: RefCell::default(), is_fetching: Cell::default() }
    }

    /// Returns the cached response if it is fresh, and calls `fetch` otherwise. Only one caller fetches at a time.
    pub async fn get_or_fetch(&self, fetch: impl AsyncFn() -> T) -> T {
        loop {
            if let Some((fetched_at, response)) = &*self.cached.borrow()
                && clock::now().since(*fetched_at) < self.ttl
            {
                return response.clone();
            }
            if !self.is_fetching.replace(true) {
                let _guard = FetchGuard(&self.is_fetching);
                let response = fetch().await;
                self.cached.replace(Some((clock::now(), response.clone())));
                return response;
            }
            time::sleep(Duration::from_millis(1)).await;
        }
    }
}
