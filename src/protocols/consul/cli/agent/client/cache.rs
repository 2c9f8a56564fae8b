//! A cache of recent server responses, used while no server is reachable.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::lock;

const BYTES_MAX: usize = 16 << 20;
/// The approximate memory overhead of an entry, in addition to its key and value.
const ENTRY_BYTES: usize = 200;

/// An approximate LRU cache. The tuple holds a new and an old generation of entries, and the size
/// of the new generation in bytes. When the new generation is full, it replaces the old one.
/// Entries that are stored again frequently therefore survive.
pub struct Cache<T>(Mutex<([Generation<T>; 2], usize)>);

type Generation<T> = HashMap<String, Entry<T>>;

struct Entry<T> {
    value: T,
    size_bytes: usize,
    stored_at: Instant,
}

impl<T> Default for Cache<T> {
    fn default() -> Cache<T> {
        Cache(Mutex::default())
    }
}

impl<T: Clone> Cache<T> {
    /// Stores a value that takes `size_bytes` of memory. An entry larger than a quarter of
    /// `BYTES_MAX` is not cached.
    pub fn put(&self, key: String, value: T, size_bytes: usize) {
        let size_bytes = size_bytes + key.len() + ENTRY_BYTES;
        let ([new_generation, old_generation], new_bytes) = &mut *lock(&self.0);
        old_generation.remove(&key);
        *new_bytes -= new_generation.remove(&key).map_or(0, |entry| entry.size_bytes);
        if size_bytes > BYTES_MAX / 4 {
            return;
        }
        if *new_bytes + size_bytes > BYTES_MAX {
            *old_generation = std::mem::take(new_generation);
            *new_bytes = 0;
        }
        *new_bytes += size_bytes;
        new_generation.insert(key, Entry { value, size_bytes, stored_at: Instant::now() });
    }

    /// Returns the value and its age.
    pub fn get(&self, key: &str) -> Option<(T, Duration)> {
        let (generations, _) = &*lock(&self.0);
        let entry = generations.iter().find_map(|generation| generation.get(key))?;
        Some((entry.value.clone(), entry.stored_at.elapsed()))
    }
}
