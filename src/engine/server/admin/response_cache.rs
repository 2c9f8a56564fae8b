//! Caches a response briefly, so that concurrent requests share one fetch.

use quorate_base::Nanos;
use quorate_runtime::clock;
use tokio::sync::Mutex;

pub struct ResponseCache<T> {
    ttl: Nanos,
    /// The last response and the time of its arrival. A caller holds the lock while it fetches a
    /// new response.
    entry: Mutex<Option<(Nanos, T)>>,
}

impl<T: Clone> ResponseCache<T> {
    pub fn new(ttl: Nanos) -> ResponseCache<T> {
        ResponseCache { ttl, entry: Mutex::default() }
    }

    /// Returns the cached response if it is fresh, and calls `fetch` otherwise. Only one caller
    /// fetches at a time.
    pub async fn get_or_fetch(&self, fetch: impl AsyncFn() -> T) -> T {
        let mut entry = self.entry.lock().await;
        if let Some((fetched_at, response)) = &*entry
            && clock::now().since(*fetched_at) < self.ttl
        {
            return response.clone();
        }

        let response = fetch().await;
        *entry = Some((clock::now(), response.clone()));
        response
    }
}
