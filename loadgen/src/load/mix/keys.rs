//! The names of a key set's keys, and what one thread knows about them.

use std::collections::{HashMap, VecDeque};

use quorate_base::Rng;

use super::clients::Shard;
use crate::plan::keys::KeyPicker;
use crate::plan::mix::{KeySet, WatchScope};

/// A key that the run has created.
#[derive(Clone, Copy, Debug)]
pub struct CreatedKey {
    pub serial: u64,
    /// The key's revision, or 0 if it is unknown.
    pub revision: u64,
}

pub struct Keys<'a> {
    pub spec: &'a KeySet,
    path: String,
    /// Distinguishes the keys that this thread creates from those of other threads and runs.
    owner: u32,
    next_serial: u64,
    /// The keys that this thread has created and not yet deleted, oldest first.
    pub created: VecDeque<CreatedKey>,
    /// The last seen revisions of the numbered keys that this thread updates.
    pub revisions: HashMap<u64, u64>,
}

impl<'a> Keys<'a> {
    pub fn new(root: &str, name: &str, spec: &'a KeySet, owner: u32) -> Keys<'a> {
        Keys {
            spec,
            path: format!("{root}/{}", spec.path.as_deref().unwrap_or(name)),
            owner,
            next_serial: 0,
            created: VecDeque::new(),
            revisions: HashMap::new(),
        }
    }

    /// The path of the set, preceded by its ancestors.
    pub fn ancestors(&self) -> impl Iterator<Item = &str> {
        let ends = self.path.match_indices('/').map(|(offset, _)| offset).filter(|end| *end > 0);
        ends.chain([self.path.len()]).map(|end| &self.path[..end])
    }

    /// The directory of the key with this number.
    pub fn directory(&self, number: u64) -> String {
        match self.spec.directories {
            1 => self.path.clone(),
            count => format!("{}/dir-{}", self.path, number % count),
        }
    }

    pub fn numbered(&self, number: u64) -> String {
        self.pad(self.directory(number) + "/", number)
    }

    pub fn next_created(&mut self) -> CreatedKey {
        self.next_serial += 1;
        CreatedKey { serial: self.next_serial, revision: 0 }
    }

    pub fn name_of(&self, key: CreatedKey) -> String {
        self.pad(format!("{}/new-{:08x}-", self.directory(key.serial), self.owner), key.serial)
    }

    fn pad(&self, prefix: String, number: u64) -> String {
        let width = self.spec.key_size.saturating_sub(prefix.len()).max(8);
        format!("{prefix}{number:0width$}")
    }

    /// The key or directory that the client with this number watches.
    pub fn watched_by(&self, client: usize, scope: WatchScope) -> String {
        match scope {
            WatchScope::Key => self.numbered(client as u64 % self.spec.count),
            WatchScope::Directory => self.directory(client as u64),
            WatchScope::All => self.path.clone(),
        }
    }
}

/// Chooses among the numbered keys of a set, for one thread's part of a group.
pub struct Chooser {
    picker: KeyPicker,
    /// The chooser returns only keys whose number modulo `part.count` is `part.index`.
    part: Shard,
}

impl Chooser {
    /// Chooses among all keys. In a set without any, it chooses numbers that select a directory.
    pub fn among_all(set: &KeySet, shard: Shard) -> Chooser {
        let count = if set.count == 0 { set.directories } else { set.count };
        let picker = KeyPicker::new(set.distribution, count, shard.index, shard.count);
        Chooser { picker, part: Shard { index: 0, count: 1 } }
    }

    /// Chooses among keys that the group's other threads leave alone. Threads do not share the
    /// revisions that they have seen, so their updates would otherwise conflict most of the time.
    pub fn among_own(set: &KeySet, shard: Shard) -> Chooser {
        if set.count < shard.count {
            return Chooser::among_all(set, shard);
        }
        let count = (set.count - shard.index).div_ceil(shard.count);
        Chooser { picker: KeyPicker::new(set.distribution, count, 0, 1), part: shard }
    }

    pub fn choose(&mut self, is_write: bool, rng: &mut Rng) -> u64 {
        self.picker.pick(is_write, rng) * self.part.count + self.part.index
    }

    /// All keys that `choose` can return.
    pub fn candidates(&self) -> impl Iterator<Item = u64> {
        (0..self.picker.key_count()).map(|index| index * self.part.count + self.part.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_requested_size_and_fill_their_directories_in_turn() {
        let spec = KeySet { directories: 3, key_size: 40, ..KeySet::default() };
        let mut keys = Keys::new("/a/b", "pods", &spec, 0xab);
        let created = keys.next_created();

        assert_eq!(keys.numbered(5), "/a/b/pods/dir-2/000000000000000000000005");
        assert_eq!(keys.name_of(created), "/a/b/pods/dir-1/new-000000ab-00000000001");
        assert_eq!(Vec::from_iter(keys.ancestors()), ["/a", "/a/b", "/a/b/pods"]);
    }
}
