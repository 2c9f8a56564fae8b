//! The multi-version store beneath all operations of the realm.
//!
//! The table of keys holds the newest version of each key. A write overwrites it and moves the old version into the trail. Trail
//! entry n holds the key and revision of the n-th change, and the version that this change superseded. Each record in the table
//! holds the number of the change that wrote it.

use std::ops::Bound;

use quorate_base::planted::{self, Bug};
use quorate_state::table;
use quorate_state::trail::{Entry, Turn};
use quorate_state::{Table, TableKey, Trail};

use super::ops::{KEY_MAX, RECORD, Record, within};

/// The indexes of the realm's tables.
pub const KEYS: usize = 0;
pub const LEASES: usize = 1;
pub const ATTACHED: usize = 2;
pub const META: usize = 3;
pub const TABLES: usize = 4;

/// The size of the change number that precedes the version in a record of `KEYS`.
const CHANGE: usize = 8;
/// The size of a version's header: mod u64 | create u64 | version u64 | lease u64, as in a reply's record.
const HEAD: usize = 32;
/// A flag in the version field: a u32 sub-revision follows the header. A sub-revision of 0 is not stored.
const HAS_SUB: u64 = 1 << 63;
const SUB: usize = 4;
/// The size of a trail entry's header: revision u64 | key length u16, which may carry the flag `DELETION`.
const FRONT: usize = 10;
/// The change was a deletion.
const DELETION: u16 = 1 << 15;

const _: () = assert!(8 + KEY_MAX <= table::KEY_MAX && KEY_MAX < DELETION as usize);

/// Converts a key, with or without a lease id before it.
pub(super) fn table_key(key: &[u8]) -> TableKey<'_> {
    TableKey::new(key).expect("a command's keys are checked before it runs")
}

/// If more keys than this were created or deleted since a revision, a count at that revision falls back to a scan.
const TURNS_MAX: usize = 4_096;
/// The number of such creations and deletions that cost one visit.
const TURNS_PER_VISIT: usize = 8;

/// A revision that reads the newest version, including one that an unfinished command has written.
pub const NOW: u64 = u64::MAX;

pub struct Store {
    /// - `KEYS` maps a key to its change number (u64) and version (see `HEAD`). Version 0 is a deletion that is not compacted
    ///   yet.
    /// - `LEASES` maps a lease (u64 BE) to its TTL in seconds (u64).
    /// - `ATTACHED` has keys that consist of a lease (u64 BE) and a key, with empty values.
    /// - `META`: see `super::Kv::settle`.
    pub tables: [Table; TABLES],
    /// One entry for each `Change`, linked to the previous change of the same key.
    pub trail: Trail,
    /// The set of keys whose record is a deletion. This derived index allows counting a range without a scan.
    pub deleted: Table,
    /// The revision of the last completed operation.
    pub revision: u64,
    /// The oldest readable revision.
    pub compacted: u64,
    /// Changes below this number have been freed. The trail may release their memory later.
    pub freed: u64,
    /// Keys that exist, and the bytes of their records.
    pub live: u64,
    pub live_bytes: u64,
    /// Bytes of the changes from `freed` on.
    pub past_bytes: u64,
    record: Vec<u8>,
    /// The bytes that writes have copied. They count against the turn's budget.
    pub moved: usize,
    pub activity: super::activity::Activity,
}

/// One stored version of a key, in a record of `KEYS` or in a trail entry.
#[derive(Clone, Copy)]
pub struct Version<'a>(&'a [u8]);

/// A reference to the version that a write replaced.
#[derive(Clone, Copy)]
pub struct Before {
    pub lease: u64,
    /// The write's change, whose trail entry holds that version.
    change: u64,
}

/// A parsed trail entry.
#[derive(Clone, Copy)]
pub struct Change<'a> {
    pub revision: u64,
    pub key: &'a [u8],
    pub deletion: bool,
    /// The superseded version, which may be a deletion. Empty if there was none.
    before: &'a [u8],
}

impl<'a> Change<'a> {
    pub fn of(entry: Entry<'a>) -> Change<'a> {
        let (front, rest) = entry.body.split_at(FRONT);
        let length = u16::from_le_bytes([front[8], front[9]]);
        let (key, before) = rest.split_at(usize::from(length & !DELETION));
        Change { revision: revision_of(entry.body), key, deletion: length & DELETION != 0, before }
    }

    /// The previous version, if the key existed.
    pub fn before(&self) -> Option<Version<'a>> {
        (!self.before.is_empty()).then_some(Version(self.before)).filter(Version::lives)
    }
}

impl<'a> Version<'a> {
    #[inline]
    fn word(&self, at: usize) -> u64 {
        self.0[at..at + 8].try_into().map_or(0, u64::from_le_bytes)
    }

    pub fn modified(&self) -> u64 {
        self.word(0)
    }

    pub fn create(&self) -> u64 {
        self.word(8)
    }

    pub fn version(&self) -> u64 {
        self.word(16) & !HAS_SUB
    }

    fn has_sub(&self) -> bool {
        self.word(16) & HAS_SUB != 0
    }

    /// The sub-revision: the position of this change within its revision.
    pub fn sub(&self) -> u32 {
        let bytes = self.0[HEAD..].first_chunk().filter(|_| self.has_sub());
        bytes.map_or(0, |bytes| u32::from_le_bytes(*bytes))
    }

    pub fn lease(&self) -> u64 {
        self.word(24)
    }

    pub fn value(&self) -> &'a [u8] {
        &self.0[if self.has_sub() { HEAD + SUB } else { HEAD }..]
    }

    pub fn lives(&self) -> bool {
        self.version() != 0
    }

    pub fn record(&self, key: &'a [u8]) -> Record<'a> {
        let (modified, create, version) = (self.modified(), self.create(), self.version());
        Record { key, value: self.value(), modified, create, version, lease: self.lease(), flags: 0 }
    }

    /// Appends the record that clients get: the stored bytes, its key and its lengths.
    #[inline]
    pub fn emit(&self, key: &[u8], with_value: bool, flags: u16, out: &mut Vec<u8>) {
        let value = if with_value { self.value() } else { &[] };
        let mut head = [0; RECORD];
        head[..HEAD].copy_from_slice(&self.0[..HEAD]);
        head[23] &= 0x7f; // Without `HAS_SUB`.
        head[32..34].copy_from_slice(&(key.len() as u16).to_le_bytes());
        head[34..36].copy_from_slice(&flags.to_le_bytes());
        head[36..40].copy_from_slice(&(value.len() as u32).to_le_bytes());
        out.extend_from_slice(&head);
        out.extend_from_slice(key);
        out.extend_from_slice(value);
        let body = key.len() + value.len();
        out.extend_from_slice(&[0; 7][..body.next_multiple_of(8) - body]);
    }
}

/// The record of a deletion.
pub fn emit_deletion(key: &[u8], revision: u64, out: &mut Vec<u8>) {
    Version(&head(revision, 0, 0, 0)).emit(key, true, 0, out);
}

/// The revision and sub-revision of a change.
pub type Revision = (u64, u32);

/// Where a scan stopped because its visits were used up.
pub type Next = Option<Vec<u8>>;

/// The revision at which a scan reads.
struct Moment {
    at: u64,
    /// The first change after that revision, computed on first use.
    limit: Option<u64>,
}

fn head(modified: u64, create: u64, version: u64, lease: u64) -> [u8; HEAD] {
    let words = [modified, create, version, lease].map(u64::to_le_bytes);
    let mut head = [0; HEAD];
    head.copy_from_slice(words.as_flattened());
    head
}

fn revision_of(body: &[u8]) -> u64 {
    body.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

/// A record of `KEYS`: its change and its version.
#[inline]
pub(super) fn opened(record: &[u8]) -> (u64, Version<'_>) {
    let (change, version) = record.split_at(CHANGE);
    (change.try_into().map_or(0, u64::from_le_bytes), Version(version))
}

/// Appends a change to the trail.
fn note(trail: &mut Trail, revision: u64, key: &[u8], deletion: bool, before: Option<&[u8]>) -> u64 {
    let mut front = [0; FRONT];
    front[..8].copy_from_slice(&revision.to_le_bytes());
    let length = key.len() as u16 | if deletion { DELETION } else { 0 };
    front[8..].copy_from_slice(&length.to_le_bytes());
    let (follows, bytes) = match before.map(opened) {
        Some((change, version)) => (Some(change), version.0),
        None => (None, &[][..]),
    };
    let turn = match before.map(opened) {
        _ if deletion => Turn::Went,
        Some((_, version)) if version.lives() => Turn::Stays,
        _ => Turn::Came,
    };
    trail.push(follows, turn, &[&front, key, bytes]) as u64
}

impl Store {
    pub fn new() -> Store {
        Store {
            tables: Default::default(),
            trail: Trail::default(),
            deleted: Table::new(),
            revision: 1,
            compacted: 0,
            freed: 0,
            live: 0,
            live_bytes: 0,
            past_bytes: 0,
            record: Vec::new(),
            moved: 0,
            activity: Default::default(),
        }
    }

    /// A copy-on-write view of the current state.
    pub fn view(&self) -> Store {
        let (tables, trail) = (self.tables.each_ref().map(Table::view), self.trail.view());
        Store { tables, trail, deleted: self.deleted.view(), record: Vec::new(), moved: 0, ..*self }
    }

    /// Bytes that compaction could free: former records, deletions, and the log of changes.
    pub fn history_bytes(&self) -> u64 {
        self.tables[KEYS].bytes() - self.live_bytes + self.past_bytes
    }

    /// Bytes of all versions of all keys, and of leases.
    pub fn bytes(&self) -> u64 {
        let tables = [KEYS, LEASES, ATTACHED].map(|table| self.tables[table].bytes());
        tables.iter().sum::<u64>() + self.past_bytes
    }

    /// The version of `key` at a revision, if the key existed then.
    pub fn at(&self, key: &[u8], revision: u64) -> Option<Version<'_>> {
        let record = self.tables[KEYS].get(key)?;
        self.version_at(record, &mut Moment { at: revision, limit: None }, &mut 0)
    }

    /// Like `at`, for a record of `KEYS`. Adds the number of skipped versions to `steps`.
    #[inline]
    fn version_at<'a>(
        &'a self,
        record: &'a [u8],
        moment: &mut Moment,
        steps: &mut usize,
    ) -> Option<Version<'a>> {
        let (change, version) = opened(record);
        if version.modified() <= moment.at {
            return Some(version).filter(Version::lives);
        }
        let limit =
            *moment.limit.get_or_insert_with(|| self.trail.search(|body| revision_of(body) <= moment.at));
        let superseder = self.trail.back(change, limit, steps);
        self.trail.entry(superseder).and_then(|entry| Change::of(entry).before())
    }

    /// Writes a new version of a key and returns the previous one. The caller must update `ATTACHED`.
    pub fn put(&mut self, revision: Revision, key: &[u8], value: &[u8], lease: u64) -> Option<Before> {
        self.put_as(revision, key, value, lease, None)
    }

    /// Like `put`. For imports, `origin` overrides the create revision and the version number.
    pub fn put_as(
        &mut self,
        (revision, sub): Revision,
        key: &[u8],
        value: &[u8],
        lease: u64,
        origin: Option<(u64, u64)>,
    ) -> Option<Before> {
        let change = self.trail.end();
        let trail = &mut self.trail;
        let (mut before, mut size, mut noted, mut was_deleted) = (None, 0, 0, false);
        self.tables[KEYS].put_over(table_key(key), &mut self.record, |old, record| {
            let former = old.map(|old| opened(old).1).filter(Version::lives);
            let next = former.map_or((revision, 1), |former| (former.create(), former.version() + 1));
            let (create, version) = origin.unwrap_or(next);
            let has_sub = if sub > 0 { HAS_SUB } else { 0 };
            was_deleted = old.is_some() && former.is_none();
            before = former.map(|former| Before { lease: former.lease(), change });
            size = former.map_or(0, |former| key.len() + CHANGE + former.0.len());
            record.clear();
            record.extend_from_slice(&change.to_le_bytes());
            record.extend_from_slice(&head(revision, create, version | has_sub, lease));
            if sub > 0 {
                record.extend_from_slice(&sub.to_le_bytes());
            }
            record.extend_from_slice(value);
            // Write the trail after the record. The record is read again soon, and its stores would otherwise queue behind the
            // trail's cache misses.
            noted = note(trail, revision, key, false, old);
        });
        if was_deleted {
            self.deleted.remove(key);
        }
        self.past_bytes += noted;
        self.moved += noted as usize + self.record.len();
        self.live += u64::from(before.is_none());
        self.activity.puts += 1;
        self.activity.put_bytes += (key.len() + value.len()) as u64;
        self.live_bytes = self.live_bytes + (key.len() + self.record.len()) as u64 - size as u64;
        before
    }

    /// Marks a key as deleted and returns the previous version. Does nothing if the key does not exist.
    pub fn delete(&mut self, revision: u64, key: &[u8]) -> Option<Before> {
        let record = self.tables[KEYS].get(key)?;
        let version = Some(opened(record).1).filter(Version::lives)?;
        let before = Before { lease: version.lease(), change: self.trail.end() };
        self.live -= 1;
        self.activity.deletions += 1;
        self.live_bytes -= (key.len() + record.len()) as u64;
        let noted = note(&mut self.trail, revision, key, true, Some(record));
        self.past_bytes += noted;
        self.moved += noted as usize;
        self.record.clear();
        self.record.extend_from_slice(&before.change.to_le_bytes());
        self.record.extend_from_slice(&head(revision, 0, 0, 0));
        self.tables[KEYS].put(table_key(key), &self.record);
        self.deleted.put(table_key(key), &[]);
        Some(before)
    }

    /// The version in a record of `KEYS`.
    pub fn version_of<'a>(&self, record: &'a [u8]) -> Version<'a> {
        opened(record).1
    }

    /// The version that `put` wrote last.
    pub fn written(&self) -> Version<'_> {
        Version(&self.record[CHANGE..])
    }

    /// The version that a write replaced, unless it has been freed.
    pub fn former(&self, before: Before) -> Option<Version<'_>> {
        self.trail.entry(before.change).and_then(|entry| Change::of(entry).before())
    }

    /// Calls `each` with the change numbers and versions of a key, including deletions, newest first, until it returns false.
    /// With `behind`, starts at the version that this change superseded.
    pub fn versions(&self, key: &[u8], behind: Option<u64>, mut each: impl FnMut(u64, Version<'_>) -> bool) {
        let older = |change: u64| {
            let entry = self.trail.entry(change)?;
            let change = Change::of(entry);
            Some((entry.follows.filter(|_| change.key == key)?, Version(change.before)))
        };
        let mut next = match behind {
            Some(change) => older(change),
            None => self.tables[KEYS].get(key).map(opened),
        };
        while let Some((change, version)) = next
            && each(change, version)
        {
            next = older(change);
        }
    }

    /// The first change of a revision, or of the next one that has any.
    pub fn first_of(&self, revision: u64) -> u64 {
        self.trail.search(|body| revision_of(body) < revision)
    }

    /// The changes from number `from` on, in order.
    pub fn changes(&self, from: u64) -> impl Iterator<Item = (u64, Change<'_>)> {
        self.trail.from(from).map(|entry| (entry.number, Change::of(entry)))
    }

    /// The version that a change wrote, which may be a deletion.
    pub fn made(&self, number: u64, change: &Change<'_>) -> Option<Version<'_>> {
        match self.trail.next(number) {
            Some(next) => self.trail.entry(next).map(|entry| Version(Change::of(entry).before)),
            None => self.tables[KEYS].get(change.key).map(|record| opened(record).1),
        }
    }

    /// Scans a range at a revision in key order, until `each` returns false. Each visited version decrements `visits`. If they
    /// run out, or the scan `pauses` earlier, returns the key at which to continue.
    pub fn scan(
        &self,
        range: (&[u8], &[u8]),
        at: u64,
        visits: &mut usize,
        mut each: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> Next {
        let (from, end) = range;
        if end.is_empty() {
            *visits = visits.saturating_sub(1);
            if let Some(found) = self.at(from, at) {
                each(from, found);
            }
            return None;
        }
        let (mut key, granted) = (Vec::new(), *visits);
        let mut moment = Moment { at, limit: None };
        for (stored_key, record) in self.tables[KEYS].ascend(Bound::Included(from)) {
            if end != [0] && stored_key.order(end).is_ge() {
                return None;
            }
            stored_key.copy_to(&mut key);
            if self.pauses(*visits, granted) {
                if planted::is(Bug::SkipKeyBetweenTurns) {
                    key.push(0);
                }
                return Some(key);
            }
            let mut steps = 1;
            let version = self.version_at(record, &mut moment, &mut steps);
            *visits = visits.saturating_sub(steps);
            if version.is_some_and(|version| !each(&key, version)) {
                return None;
            }
        }
        None
    }

    /// `scan`, or `scan_back`.
    pub fn scan_either(
        &self,
        range: (&[u8], &[u8]),
        back: bool,
        at: u64,
        visits: &mut usize,
        each: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> Next {
        match back {
            true => self.scan_back(range, at, visits, each),
            false => self.scan(range, at, visits, each),
        }
    }

    /// Like `scan`, in descending order. The returned key is the end of the remaining range.
    fn scan_back(
        &self,
        range: (&[u8], &[u8]),
        at: u64,
        visits: &mut usize,
        mut each: impl FnMut(&[u8], Version<'_>) -> bool,
    ) -> Next {
        let (from, end) = range;
        if end.is_empty() {
            return self.scan(range, at, visits, each);
        }
        let (mut key, granted) = (Vec::new(), *visits);
        let mut moment = Moment { at, limit: None };
        let top = if end == [0] { Bound::Unbounded } else { Bound::Excluded(end) };
        for (stored_key, record) in self.tables[KEYS].descend(top) {
            if stored_key.order(from).is_lt() {
                return None;
            }
            stored_key.copy_to(&mut key);
            if self.pauses(*visits, granted) {
                key.push(0); // The end is exclusive, and this key is still unvisited.
                return Some(key);
            }
            let mut steps = 1;
            let version = self.version_at(record, &mut moment, &mut steps);
            *visits = visits.saturating_sub(steps);
            if version.is_some_and(|version| !each(&key, version)) {
                return None;
            }
        }
        None
    }

    /// Counts the keys of a range at a revision. Also returns a continuation key like `scan_either`.
    pub fn count(&self, range: (&[u8], &[u8]), back: bool, at: u64, visits: &mut usize) -> (u64, Next) {
        if let Some(count) = self.count_by_rank(range, at, visits) {
            return (count, None);
        }
        let mut count = 0;
        let next = self.scan_either(range, back, at, visits, |_, _| {
            count += 1;
            true
        });
        (count, next)
    }

    /// Counts the current keys, minus those created since `at`, plus those deleted since.
    fn count_by_rank(&self, (from, end): (&[u8], &[u8]), at: u64, visits: &mut usize) -> Option<u64> {
        if end.is_empty() {
            return None;
        }
        let within_it = |table: &Table| {
            let upto = if end == [0] { table.len() } else { table.rank(end) };
            upto.saturating_sub(table.rank(from))
        };
        let now = within_it(&self.tables[KEYS]) - within_it(&self.deleted);
        let (mut came, mut went, mut steps) = (0, 0, 0);
        for entry in self.trail.turns(self.first_of(at.saturating_add(1))) {
            let change = Change::of(entry);
            steps += 1;
            if steps > TURNS_MAX {
                return None;
            }
            if !within(change.key, from, end) {
                continue;
            }
            went += u64::from(change.deletion);
            came += u64::from(!change.deletion && change.before().is_none());
        }
        *visits = visits.saturating_sub(1 + steps / TURNS_PER_VISIT);
        Some(now + went - came)
    }

    /// Rebuilds `deleted` after the tables and the trail were loaded.
    pub fn find_deleted(&mut self) {
        if let Some(noted) = self.tables[KEYS].take_notes() {
            self.deleted = noted;
            return;
        }
        let expected = self.tables[KEYS].len() - self.live;
        let mut deleted = Table::new();
        for (number, change) in self.changes(self.freed) {
            if deleted.len() == expected {
                break;
            }
            let newest = |record: &[u8]| opened(record).0 == number;
            if change.deletion && self.tables[KEYS].get(change.key).is_some_and(newest) {
                deleted.put(table_key(change.key), &[]);
            }
        }
        self.deleted = deleted;
    }

    /// Whether `deleted` has as many keys as the counters say.
    pub fn counts_agree(&self) -> bool {
        self.deleted.len() + self.live == self.tables[KEYS].len()
    }

    /// Frees the next changes below the revision `below`, and returns true if none remain. Stops after `deletions` deletions.
    /// `weight` other changes count as one deletion, because they need no key lookup. Progress must depend only on the changes: a
    /// replica that has loaded the trail from a snapshot reads blocks that other replicas skip.
    pub fn free(&mut self, deletions: usize, weight: u64, below: u64) -> bool {
        let upto = if planted::is(Bug::FreeReadable) { self.revision } else { below };
        let (mut left, mut through) = (deletions as u64 * weight, false);
        while left > 0 && !through {
            if let Some((count, bytes)) =
                self.trail.pass_over(self.freed, left, |body| revision_of(body) < upto)
            {
                left -= count;
                self.freed += count;
                self.past_bytes -= bytes;
                continue;
            }
            let Some(entry) = self.trail.entry(self.freed) else { break };
            let change = Change::of(entry);
            through = change.revision >= upto;
            if !through {
                let newest = |record: &[u8]| opened(record).0 == entry.number;
                if change.deletion && self.tables[KEYS].get(change.key).is_some_and(newest) {
                    self.tables[KEYS].remove(change.key);
                    self.deleted.remove(change.key);
                }
                left = left.saturating_sub(if change.deletion { weight } else { 1 });
                self.freed += 1;
                self.past_bytes -= entry.bytes as u64;
            }
        }
        self.trail.let_go(self.freed);
        through || self.freed == self.trail.end()
    }
}
