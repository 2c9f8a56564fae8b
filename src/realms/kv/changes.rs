//! Walks the history of a picture in order, for hashes and exports. The walk yields each key's version at the compaction
//! revision, and then every later change.

use std::ops::Bound;

use super::ops::{Bounds, Record};
use super::picture::Picture;
use super::store::{Change, KEYS, Revision, Store};

/// A change of one key.
#[derive(Clone, Copy, Debug)]
pub struct Past<'a> {
    pub revision: Revision,
    pub is_deletion: bool,
    /// The resulting version. For a deletion, only the key is meaningful.
    pub record: Record<'a>,
    /// The version that it replaced, unless that is compacted.
    pub replaced: Option<Record<'a>>,
}

impl<'a> Past<'a> {
    /// A record without a version stands for a deletion.
    pub fn of(revision: Revision, record: Record<'a>) -> Past<'a> {
        Past { revision, is_deletion: record.is_deletion(), record, replaced: None }
    }
}

/// The position of a walk. The first pass builds an index, which later passes reuse.
#[derive(Debug, Default)]
pub struct Walk {
    /// The versions at the compaction revision, in revision order.
    older: Vec<(Revision, Box<[u8]>)>,
    /// For each change after the compaction, the distance to the next change of its key, or 0 if there is none.
    next: Vec<u32>,
    /// The number of the first change after the compaction.
    first: u64,
    stage: Stage,
}

#[derive(Clone, Debug, Default)]
enum Stage {
    #[default]
    Begin,
    /// Fills `older`, starting at this key.
    Gather(Vec<u8>),
    /// Fills `next`, starting at this change.
    Link(u64),
    Older(usize),
    /// The next change, and the first one of its revision.
    Later(u64, u64),
}

impl Walk {
    /// Restarts at the first change and keeps the index.
    pub fn rewind(&mut self) {
        self.stage = Stage::Older(0);
    }
}

impl Picture {
    /// A walk over the changes after `revision`. It may begin below the compaction revision, as far as a move keeps the history.
    pub fn walk_after(&self, revision: u64) -> Walk {
        let first = self.store.first_of(revision + 1);
        Walk { first, stage: Stage::Link(first), ..Walk::default() }
    }

    /// Continues a walk until `visits` runs out. Returns true when the walk is complete.
    pub fn walk(&self, walk: &mut Walk, visits: &mut usize, each: impl FnMut(&Past<'_>)) -> bool {
        *visits = self.visits(*visits);
        self.slice(|store| store.walk(walk, visits, each))
    }

    /// Whether this change produced the version that its key has at `revision`.
    pub fn is_newest(&self, past: &Past<'_>, revision: u64) -> bool {
        let key = past.record.key;
        let is_it = |store: &Store| {
            store.at(key, revision).is_some_and(|now| (now.modified(), now.sub()) == past.revision)
        };
        !past.is_deletion
            && if self.store.tables[KEYS].is_away(key) { self.slice(is_it) } else { is_it(&self.store) }
    }

    /// Every lease with its granted TTL in seconds.
    pub fn all_leases(&self) -> impl Iterator<Item = (u64, u64)> {
        self.store.tables[super::LEASES].ascend(Bound::Unbounded).filter_map(|(key, value)| {
            let id = key.to_vec().try_into().map(u64::from_be_bytes).ok()?;
            Some((id, super::lease::Term::decode(value)?.ttl_s))
        })
    }
}

impl Store {
    fn walk(&self, walk: &mut Walk, visits: &mut usize, mut each: impl FnMut(&Past<'_>)) -> bool {
        while *visits > 0 {
            match std::mem::take(&mut walk.stage) {
                Stage::Begin => {
                    walk.first = self.first_of(self.compacted + 1);
                    walk.stage = Stage::Gather(Vec::new());
                }
                Stage::Gather(from) => {
                    let bounds = Bounds { revision: self.compacted, ..Bounds::default() };
                    let next = self.scan((&from, &[0]), bounds.revision, visits, |key, version| {
                        walk.older.push(((version.modified(), version.sub()), key.into()));
                        true
                    });
                    walk.stage = match next {
                        Some(next) => Stage::Gather(next),
                        None => {
                            walk.older.sort_unstable();
                            Stage::Link(walk.first)
                        }
                    };
                }
                Stage::Link(mut at) => {
                    for entry in self.trail.from(at).take(*visits) {
                        walk.next.push(0);
                        if let Some(older) = entry.follows.and_then(|older| older.checked_sub(walk.first)) {
                            walk.next[older as usize] = (entry.number - walk.first - older) as u32;
                        }
                        at = entry.number + 1;
                        *visits -= 1;
                    }
                    walk.stage = if at >= self.trail.end() { Stage::Older(0) } else { Stage::Link(at) };
                }
                Stage::Older(at) => {
                    let Some((revision, key)) = walk.older.get(at) else {
                        walk.stage = Stage::Later(walk.first, walk.first);
                        continue;
                    };
                    walk.stage = Stage::Older(at + 1);
                    *visits -= 1;
                    if let Some(version) = self.at(key, self.compacted) {
                        each(&Past::of(*revision, version.record(key)));
                    }
                }
                Stage::Later(at, first) => {
                    let Some(entry) = self.trail.entry(at) else { return true };
                    let change = Change::of(entry);
                    if change.revision > self.revision {
                        return true; // The change belongs to an unfinished command.
                    }
                    let before = at.checked_sub(1).and_then(|before| self.trail.entry(before));
                    let is_same = before.is_some_and(|before| Change::of(before).revision == change.revision);
                    let first = if is_same && at > walk.first { first } else { at };
                    walk.stage = Stage::Later(at + 1, first);
                    *visits -= 1;
                    let revision = (change.revision, (at - first) as u32);
                    let key = change.key;
                    let replaced = change.before().map(|before| before.record(key));
                    if change.deletion {
                        let record = Record { modified: revision.0, ..Record::of(key) };
                        each(&Past { revision, is_deletion: true, record, replaced });
                        continue;
                    }
                    let made = match walk.next[(at - walk.first) as usize] {
                        0 => self.tables[KEYS].get(key).map(|record| self.version_of(record)),
                        far => {
                            self.trail.entry(at + u64::from(far)).and_then(|next| Change::of(next).before())
                        }
                    };
                    if let Some(version) = made {
                        each(&Past { revision, is_deletion: false, record: version.record(key), replaced });
                    }
                }
            }
        }
        false
    }
}
