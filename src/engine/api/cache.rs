//! A map for data that a door or a realm can compute again.

use std::borrow::Borrow;
use std::collections::BTreeMap;

/// An estimate of the memory that the two maps need for an entry, besides the key and the value.
const ENTRY_OVERHEAD: usize = 64;

/// A cache that is bounded in bytes, and evicts the entry that was used least recently.
///
/// Its owner must clear it in `Door::shed_caches`, or on `NodeEvent::ShedCaches`. A command's
/// outcome must not depend on it, so the reads after a miss must not count towards a `Phase`.
#[derive(Debug)]
pub struct Cache<K, V> {
    entries: BTreeMap<K, Entry<V>>,
    keys_by_use: BTreeMap<u64, K>,
    use_count: u64,
    size_bytes: usize,
    limit_bytes: usize,
}

#[derive(Debug)]
struct Entry<V> {
    value: V,
    size_bytes: usize,
    last_use: u64,
}

impl<K: Ord + Clone, V> Cache<K, V> {
    pub fn new(limit_bytes: usize) -> Cache<K, V> {
        Cache {
            entries: BTreeMap::new(),
            keys_by_use: BTreeMap::new(),
            use_count: 0,
            size_bytes: 0,
            limit_bytes,
        }
    }

    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    pub fn get<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let entry = self.entries.get_mut(key)?;
        if entry.last_use != self.use_count {
            let key = self.keys_by_use.remove(&entry.last_use).expect("each entry is listed");
            self.use_count += 1;
            entry.last_use = self.use_count;
            self.keys_by_use.insert(self.use_count, key);
        }
        Some(&mut entry.value)
    }

    /// Adds or replaces an entry. `heap_bytes` is the memory that the value and two copies of the
    /// key own. An entry that exceeds the limit by itself is dropped.
    pub fn insert(&mut self, key: K, value: V, heap_bytes: usize) {
        self.remove::<K>(&key);
        let size_bytes = heap_bytes + 2 * size_of::<K>() + size_of::<V>() + ENTRY_OVERHEAD;
        if size_bytes > self.limit_bytes {
            return;
        }

        while self.size_bytes + size_bytes > self.limit_bytes
            && let Some((_, oldest_key)) = self.keys_by_use.pop_first()
        {
            self.remove::<K>(&oldest_key);
        }

        self.use_count += 1;
        self.size_bytes += size_bytes;
        self.keys_by_use.insert(self.use_count, key.clone());
        self.entries.insert(key, Entry { value, size_bytes, last_use: self.use_count });
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let entry = self.entries.remove(key)?;
        self.keys_by_use.remove(&entry.last_use);
        self.size_bytes -= entry.size_bytes;
        Some(entry.value)
    }

    pub fn clear(&mut self) {
        *self = Cache::new(self.limit_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_the_least_recently_used_entry_to_stay_within_its_bytes() {
        let mut cache = Cache::<u8, ()>::new(2500);
        cache.insert(1, (), 1000);
        cache.insert(2, (), 1000);
        assert!(cache.get(&1).is_some());

        cache.insert(3, (), 1000);
        cache.insert(4, (), 3000);
        assert_eq!([1, 2, 3, 4].map(|key| cache.get(&key).is_some()), [true, false, true, false]);
        assert!(cache.size_bytes() <= 2500);
    }
}
