//! The last answers of the servers, for the time in which none is reachable.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::lock;

const BYTES_MAX: usize = 16 << 20;
/// The approximate cost of an entry, apart from its key and value.
const ENTRY_BYTES: usize = 200;

/// Two generations of entries, and the size of the newer one. The older one is dropped when the newer one is full, so answers that clients keep asking for stay.
pub struct Cache<T>(Mutex<([Generation<T>; 2], usize)>);

type Generation<T> = HashMap<String, Entry<T>>;

struct Entry<T> {
    value: T,
    bytes: usize,
    since: Instant,
}

impl<T> Default for Cache<T> {
    fn default() -> Cache<T> {
        Cache(Mutex::default())
    }
}

impl<T: Clone> Cache<T> {
    /// `bytes` is the size of the value.
    pub fn put(&self, key: String, value: T, bytes: usize) {
        let bytes = bytes + key.len() + ENTRY_BYTES;
        let ([new, old], used) = &mut *lock(&self.0);
        old.remove(&key);
        *used -= new.remove(&key).map_or(0, |entry| entry.bytes);
        if bytes > BYTES_MAX / 4 {
            return;
        }
        if *used + bytes > BYTES_MAX {
            (*old, *used) = (std::mem::take(new), 0);
        }
        *used += bytes;
        new.insert(key, Entry { value, bytes, since: Instant::now() });
    }

    /// Returns the value and its age.
    pub fn get(&self, key: &str) -> Option<(T, Duration)> {
        lock(&self.0)
            .0
            .iter()
            .find_map(|all| all.get(key))
            .map(|entry| (entry.value.clone(), entry.since.elapsed()))
    }
}
