//! The paths that have a quota.

use std::collections::BTreeMap;

use quorate_api::{Meter, Rate};

/// A trie of the names in these paths. A set of whole paths would need a search for each ancestor
/// of a znode, which takes quadratic time in a deep tree.
#[derive(Default)]
pub struct QuotaIndex {
    /// The key is the id of the parent's entry, followed by the name. The id 0 stands for no entry.
    entries: BTreeMap<Vec<u8>, Entry>,
    last_id: u64,
}

struct Entry {
    id: u64,
    /// The number of quotas at or below this entry.
    quota_count: u64,
    has_quota: bool,
}

/// The names in a path, each with the length of the path up to its end.
fn names(path: &[u8]) -> impl Iterator<Item = (&[u8], usize)> {
    path.split(|&byte| byte == b'/').scan(0, |start, name| {
        let end = *start + name.len();
        *start = end + 1;
        Some((name, end))
    })
}

fn write_key(parent_id: u64, name: &[u8], key: &mut Vec<u8>) {
    key.clear();
    key.extend_from_slice(&parent_id.to_be_bytes());
    key.extend_from_slice(name);
}

impl QuotaIndex {
    /// Adds a path that has no quota yet.
    pub fn insert(&mut self, path: &[u8], meter: &Meter) {
        let mut key = Vec::new();
        let mut parent_id = 0;
        for (name, end) in names(path) {
            meter.charge_each(Rate::RECORD, 2);
            write_key(parent_id, name, &mut key);
            self.last_id += 1;
            let new_entry = Entry { id: self.last_id, quota_count: 0, has_quota: false };

            let entry = self.entries.entry(key.clone()).or_insert(new_entry);
            entry.quota_count += 1;
            entry.has_quota |= end == path.len();
            parent_id = entry.id;
        }
    }

    /// Removes a path that has a quota.
    pub fn remove(&mut self, path: &[u8], meter: &Meter) {
        let mut key = Vec::new();
        let mut parent_id = 0;
        for (name, end) in names(path) {
            meter.charge_each(Rate::RECORD, 2);
            write_key(parent_id, name, &mut key);
            let entry = self.entries.get_mut(&key).expect("each quota is in the index");
            entry.quota_count -= 1;
            entry.has_quota &= end < path.len();
            parent_id = entry.id;

            if entry.quota_count == 0 {
                self.entries.remove(&key);
            }
        }
    }

    /// The nearest path at or above `path` that has a quota.
    #[inline]
    pub fn nearest<'a>(&self, path: &'a [u8], meter: &Meter) -> Option<&'a [u8]> {
        if self.entries.is_empty() {
            return None;
        }

        let mut key = Vec::new();
        let mut parent_id = 0;
        let mut nearest = None;
        for (name, end) in names(path) {
            meter.charge_each(Rate::RECORD, 1);
            write_key(parent_id, name, &mut key);
            let Some(entry) = self.entries.get(&key) else { break };
            if entry.has_quota {
                nearest = Some(&path[..end]);
            }
            parent_id = entry.id;
        }
        nearest
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_nearest_quota_until_it_is_removed() {
        let meter = &Meter::unlimited();
        let mut index = QuotaIndex::default();
        for path in ["/a", "/a/b/c", "/ab"] {
            index.insert(path.as_bytes(), meter);
        }

        assert_eq!(index.nearest(b"/a/b/c/d", meter), Some(&b"/a/b/c"[..]));
        assert_eq!(index.nearest(b"/a/b", meter), Some(&b"/a"[..]));
        assert_eq!(index.nearest(b"/abc", meter), None);

        index.remove(b"/a", meter);
        assert_eq!(index.nearest(b"/a/b", meter), None);
        assert_eq!(index.nearest(b"/a/b/c", meter), Some(&b"/a/b/c"[..]));

        index.remove(b"/a/b/c", meter);
        index.remove(b"/ab", meter);
        assert!(index.entries.is_empty());
    }
}
