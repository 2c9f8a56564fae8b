//! Walks the history of a picture in order, for hashes and exports. The walk yields each key's version at the compaction
//! revision, and then every later change.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Bound;

use super::ops::Record;
use super::picture::Picture;
use super::store::{Change, KEYS, NOW, Revision, Store, Version, opened};

/// A change costs one visit, and one more for each so many bytes of its value.
const BYTES_PER_VISIT: usize = 1 << 10;

/// A change of one key.
#[derive(Clone, Copy, Debug)]
pub struct Past<'a> {
    pub revision: Revision,
    pub is_deletion: bool,
    /// The resulting version. For a deletion, only the key is meaningful.
    pub record: Record<'a>,
    /// The version that it replaced, unless that is compacted.
    pub replaced: Option<Record<'a>>,
    /// The revision that replaced this version. Only a walk sets it.
    until: Option<u64>,
}

impl<'a> Past<'a> {
    /// A record without a version stands for a deletion.
    pub fn of(revision: Revision, record: Record<'a>) -> Past<'a> {
        Past { revision, is_deletion: record.is_deletion(), record, replaced: None, until: None }
    }

    /// Whether this change of a walk produced the version that its key has at `revision`.
    pub fn is_newest(&self, revision: u64) -> bool {
        !self.is_deletion && self.revision.0 <= revision && self.until.is_none_or(|until| until > revision)
    }
}

/// Where a key's version at the compaction revision is stored. A picture has no shortcuts through the versions of a key, so a
/// search for it would take one step for each later change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    /// The key has not changed since. It is at this position of `Walk::keys`.
    Table { at: usize, length: u16 },
    /// The change with this number replaced it.
    Trail(u64),
}

/// The position of a walk. The first pass builds an index, which later passes reuse.
#[derive(Debug, Default)]
pub struct Walk {
    /// The versions at the compaction revision, in revision order.
    older: Vec<(Revision, Place)>,
    /// Those that the first pass has not reached yet. A heap spreads the sorting over many slices. The number of the change
    /// that wrote a version breaks ties.
    unsorted: BinaryHeap<Reverse<(Revision, u64, Place)>>,
    keys: Vec<u8>,
    /// The walk yields only later changes.
    skips_older: bool,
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
    /// Finds the keys that have not changed since the compaction, starting at this key.
    Gather(Vec<u8>),
    /// Fills `next` and finds the other keys, starting at this change.
    Link(u64),
    Older(usize),
    /// The next change, and the first one of its revision.
    Later(u64, u64),
}

impl Walk {
    /// The bytes of its index.
    pub fn memory(&self) -> usize {
        size_of_val(&self.older[..])
            + size_of_val(self.unsorted.as_slice())
            + self.keys.len()
            + size_of_val(&self.next[..])
    }

    /// Restarts at the first change and keeps the index.
    pub fn rewind(&mut self) {
        self.stage = Stage::Older(0);
    }

    fn found(&mut self, version: Version<'_>, change: u64, place: Place) {
        self.unsorted.push(Reverse(((version.modified(), version.sub()), change, place)));
    }

    /// Moves the oldest version from the heap to `older`.
    fn sort_one(&mut self) {
        let Some(Reverse((revision, _, place))) = self.unsorted.pop() else { return };
        // Feature level 1 stored no sub-revisions, but no two changes in etcd's file may have the same position.
        let least = self.older.last().map_or((0, 0), |((main, sub), _)| (*main, sub + 1));
        self.older.push((revision.max(least), place));
    }
}

impl Picture {
    /// A walk over the changes after `revision`. It may begin below the compaction revision, as far as a move keeps the history.
    pub fn walk_after(&self, revision: u64) -> Walk {
        let first = self.store.first_of(revision + 1);
        Walk { first, skips_older: true, stage: Stage::Link(first), ..Walk::default() }
    }

    /// Continues a walk until `visits` runs out. Returns true when the walk is complete.
    pub fn walk(&self, walk: &mut Walk, visits: &mut usize, each: impl FnMut(&Past<'_>)) -> bool {
        *visits = self.visits(*visits);
        self.slice(|store| store.walk(walk, visits, each))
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
        let granted = *visits;
        while !self.pauses(*visits, granted) {
            match std::mem::take(&mut walk.stage) {
                Stage::Begin => {
                    walk.first = self.first_of(self.compacted + 1);
                    walk.stage = Stage::Gather(Vec::new());
                }
                Stage::Gather(from) => {
                    walk.stage = Stage::Link(walk.first);
                    let mut key = Vec::new();
                    for (stored_key, record) in self.tables[KEYS].ascend(Bound::Included(&from)) {
                        stored_key.copy_to(&mut key);
                        if self.pauses(*visits, granted) {
                            walk.stage = Stage::Gather(key);
                            break;
                        }
                        *visits -= 1;
                        let (change, version) = opened(record);
                        if version.lives() && version.modified() <= self.compacted {
                            let place = Place::Table { at: walk.keys.len(), length: key.len() as u16 };
                            walk.found(version, change, place);
                            walk.keys.extend_from_slice(&key);
                        }
                    }
                }
                Stage::Link(mut at) => {
                    for entry in self.trail.from(at).take(*visits) {
                        walk.next.push(0);
                        if let Some(older) = entry.follows.and_then(|older| older.checked_sub(walk.first)) {
                            walk.next[older as usize] = (entry.number - walk.first - older) as u32;
                        } else if let Some((version, change)) = Change::of(entry).before().zip(entry.follows)
                            && !walk.skips_older
                        {
                            walk.found(version, change, Place::Trail(entry.number));
                        }
                        at = entry.number + 1;
                        *visits -= 1;
                    }
                    walk.stage = if at >= self.trail.end() { Stage::Older(0) } else { Stage::Link(at) };
                }
                Stage::Older(at) => {
                    walk.sort_one();
                    let Some(&(revision, place)) = walk.older.get(at) else {
                        walk.unsorted.shrink_to_fit();
                        walk.stage = Stage::Later(walk.first, walk.first);
                        continue;
                    };
                    walk.stage = Stage::Older(at + 1);
                    *visits -= 1;
                    let found = match place {
                        Place::Table { at, length } => {
                            let key = &walk.keys[at..at + usize::from(length)];
                            self.at(key, NOW).map(|version| (version.record(key), None))
                        }
                        Place::Trail(number) => self
                            .trail
                            .entry(number)
                            .map(Change::of)
                            .and_then(|next| Some((next.before()?.record(next.key), Some(next.revision)))),
                    };
                    if let Some((record, until)) = found {
                        *visits = visits.saturating_sub(record.value.len() / BYTES_PER_VISIT);
                        each(&Past { until, ..Past::of(revision, record) });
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
                        each(&Past { revision, is_deletion: true, record, replaced, until: None });
                        continue;
                    }
                    let (made, until) = match walk.next[(at - walk.first) as usize] {
                        0 => (self.tables[KEYS].get(key).map(|record| self.version_of(record)), None),
                        far => {
                            let next = self.trail.entry(at + u64::from(far)).map(Change::of);
                            (next.and_then(|next| next.before()), next.map(|next| next.revision))
                        }
                    };
                    if let Some(record) = made.map(|version| version.record(key)) {
                        *visits = visits.saturating_sub(record.value.len() / BYTES_PER_VISIT);
                        each(&Past { revision, is_deletion: false, record, replaced, until });
                    }
                }
            }
        }
        false
    }
}
