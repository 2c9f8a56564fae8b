//! Range tombstones, which delete many keys without visiting them.
//!
//! A tombstone is one change in the history. It *covers* the records in its range that earlier
//! changes wrote. These records stay in the `KEYS` table, where reads of older revisions and
//! watches find them. Once a compaction has passed the tombstone, `COMPACT_STEP` commands remove
//! the records, and then the tombstone.
//!
//! Each tombstone has an *index* of the keys that exist in its range, because they were created
//! after it. Where ranges overlap, only the index of the newest tombstone is valid. Counts and
//! scans use the index, so they need not visit covered records.

mod index;

use std::ops::{Bound, Deref};
use std::sync::{Arc, Mutex};

pub use index::KeyCount;
use quorate_api::{Meter, Rate};
use quorate_base::Nanos;
use quorate_tables::access::{Access, AlwaysOk, Cursor, Required, cursor_from_fn};
use quorate_tables::table::{KeyValue, ScanRange};
use quorate_tables::{Key, PagedTable, Table};

use super::events;
use super::ops::KEY_MAX;
use super::store::{KEYS, META, Store, table_key};
use super::version::{append_tombstone, split_record};

/// While this many tombstones exist, large deletions proceed key by key.
pub const TOMBSTONES_MAX: usize = u128::BITS as usize;

/// One cleanup ends once it has read this many bytes. This is a rule of the replicated state.
const CLEANUP_BYTES_MAX: usize = 2_048_000;

/// A tombstone's key in the `META` table is this byte and its change number (u64 BE). The value is
/// `revision u64 | key count u64 | start length u64 | start | end`.
const TOMBSTONE_TAG: u8 = b'0';
/// An index entry's key in the `META` table is this byte, the tombstone's change number (u64 BE)
/// and the key.
const INDEX_TAG: u8 = b'1';

#[derive(Clone)]
pub struct Tombstone {
    pub change: u64,
    pub revision: u64,
    /// The number of keys that it deleted.
    pub key_count: u64,
    /// The cleanup advances the start.
    pub start: Arc<[u8]>,
    end: Option<Arc<[u8]>>,
    /// Not replicated, and 0 after a restart.
    pub added_at: Nanos,
    pub bookmarks: Arc<Mutex<events::Bookmarks>>,
}

/// The tombstones, oldest first.
#[derive(Default)]
pub struct Tombstones {
    list: Vec<Tombstone>,
    /// Splits the key space at every start and end.
    fragments: Vec<Fragment>,
}

/// The first key of a fragment, and a bit for each tombstone that contains it.
type Fragment = (Arc<[u8]>, u128);

/// Converts a range whose end is not empty.
pub fn scan_range<'a>((from, end): (&'a [u8], &'a [u8])) -> ScanRange<'a> {
    ScanRange { from, end: (end != [0]).then_some(end), reverse: false }
}

/// Cuts off the bytes of a range's start or end that cannot affect its order with any key.
pub fn shorten_bound(bound: &[u8]) -> &[u8] {
    &bound[..bound.len().min(KEY_MAX + 1)]
}

/// The records of a range, without the key at its end.
#[inline]
pub fn records_in<'a, A: Access>(
    table: &'a PagedTable,
    range: ScanRange<'a>,
    access: A,
) -> Result<impl Cursor<Item = KeyValue<'a>, Error = A::Error>, A::Error> {
    let ScanRange { from, end, reverse } = range;
    let mut ascending = None;
    let mut descending = None;
    if reverse {
        let start = end.map_or(Bound::Unbounded, Bound::Excluded);
        descending = Some(table.descend(start, access)?.within(Some(from)));
    } else {
        ascending = Some(table.ascend(Bound::Included(from), access)?.within(end));
    }

    Ok(cursor_from_fn(move || {
        Ok(match (&mut ascending, &mut descending) {
            (Some(records), _) => records
                .try_next()?
                .filter(|(key, _)| end.is_none_or(|end| key.compare(end).is_lt())),
            (_, Some(records)) => records.try_next()?.filter(|(key, _)| key.compare(from).is_ge()),
            (None, None) => None,
        })
    }))
}

fn meta_key(tag: u8, change: u64, key: &[u8]) -> Vec<u8> {
    [&[tag][..], &change.to_be_bytes(), key].concat()
}

impl Tombstone {
    pub fn range(&self) -> ScanRange<'_> {
        ScanRange { from: &self.start, end: self.end.as_deref(), reverse: false }
    }

    pub fn overlaps(&self, range: ScanRange<'_>) -> bool {
        range.end.is_none_or(|end| *self.start < *end)
            && self.end.as_deref().is_none_or(|end| range.from < end)
    }

    fn save(&self, table: &mut Table, meter: &Meter) {
        let header = [self.revision, self.key_count, self.start.len() as u64].map(u64::to_le_bytes);
        let record =
            [header.as_flattened(), &self.start, self.end.as_deref().unwrap_or_default()].concat();
        table.put(table_key(&meta_key(TOMBSTONE_TAG, self.change, &[])), &record, meter);
    }

    fn decode((key, record): (Key<'_>, &[u8])) -> Option<Tombstone> {
        let change = u64::from_be_bytes(*key.to_vec().last_chunk()?);
        let [revision, key_count, start_len] =
            record.as_chunks().0.first_chunk()?.map(u64::from_le_bytes);
        let (start, end) = record[3 * size_of::<u64>()..].split_at_checked(start_len as usize)?;
        let end = (!end.is_empty()).then(|| end.into());
        Some(Tombstone {
            change,
            revision,
            key_count,
            start: start.into(),
            end,
            added_at: Nanos(0),
            bookmarks: Arc::default(),
        })
    }
}

impl Deref for Tombstones {
    type Target = [Tombstone];

    fn deref(&self) -> &[Tombstone] {
        &self.list
    }
}

impl Tombstones {
    fn new(list: Vec<Tombstone>, meter: &Meter) -> Arc<Tombstones> {
        let mut bounds = Vec::new();
        for (position, tombstone) in list.iter().enumerate() {
            bounds.extend(
                tombstone
                    .end
                    .iter()
                    .chain([&tombstone.start])
                    .map(|key| (key.clone(), 1u128 << position)),
            );
        }
        bounds.sort_unstable();
        meter.charge_each(Rate::RECORD, bounds.len());
        meter.charge_each(Rate::STORE, bounds.iter().map(|(key, _)| key.len()).sum());

        let mut fragments = Vec::new();
        let mut mask = 0;
        for group in bounds.chunk_by(|a, b| a.0 == b.0) {
            group.iter().for_each(|(_, bit)| mask ^= bit);
            fragments.push((group[0].0.clone(), mask));
        }
        Arc::new(Tombstones { list, fragments })
    }

    /// Decodes the tombstones of the `META` table.
    pub fn load(table: &Table, access: Required<'_>) -> Option<Arc<Tombstones>> {
        let records = table.scan_prefix([TOMBSTONE_TAG], access).always_ok().into_items();
        let list: Vec<_> = records.map(Tombstone::decode).collect::<Option<_>>()?;
        (list.len() <= TOMBSTONES_MAX).then(|| Tombstones::new(list, access.meter()))
    }

    pub fn get(&self, change: u64) -> Option<&Tombstone> {
        Some(
            &self.list
                [self.list.binary_search_by_key(&change, |tombstone| tombstone.change).ok()?],
        )
    }

    /// The fragments that begin at or before `key`, and the rest.
    fn split_fragments(&self, key: &[u8]) -> (&[Fragment], &[Fragment]) {
        self.fragments.split_at(self.fragments.partition_point(|(start, _)| **start <= *key))
    }

    /// The bits and the end of the fragment that contains `key`.
    fn fragment(&self, key: &[u8]) -> (u128, Option<&[u8]>) {
        let (before, after) = self.split_fragments(key);
        (before.last().map_or(0, |(_, mask)| *mask), after.first().map(|(start, _)| &**start))
    }

    fn newest(&self, mask: u128) -> Option<&Tombstone> {
        Some(&self.list[mask.checked_ilog2()? as usize])
    }

    /// The first tombstone after `change` whose range contains `key`.
    #[inline]
    pub fn covering(&self, key: &[u8], change: u64) -> Option<&Tombstone> {
        self.list.last().filter(|newest| newest.change > change)?;
        let older_count = self.list.partition_point(|tombstone| tombstone.change <= change);
        self.list.get(older_count + (self.fragment(key).0 >> older_count).trailing_zeros() as usize)
    }

    /// Splits a range into fragments, in the order of its scan. Returns each with the newest
    /// tombstone that contains it.
    pub fn split<'a>(
        &'a self,
        range: ScanRange<'a>,
    ) -> Vec<(ScanRange<'a>, Option<&'a Tombstone>)> {
        let (before, after) = self.split_fragments(range.from);
        let inner_count =
            after.partition_point(|(start, _)| range.end.is_none_or(|end| **start < *end));

        let mut parts = Vec::with_capacity(inner_count + 1);
        let mut from = range.from;
        let mut mask = before.last().map_or(0, |(_, mask)| *mask);
        for (start, next_mask) in &after[..inner_count] {
            parts.push((ScanRange { from, end: Some(&start[..]), ..range }, self.newest(mask)));
            from = &start[..];
            mask = *next_mask;
        }
        parts.push((ScanRange { from, ..range }, self.newest(mask)));

        if range.reverse {
            parts.reverse();
        }
        parts
    }
}

impl Store {
    /// Deletes a range, in which `key_count` keys exist.
    pub fn add_tombstone(
        &mut self,
        revision: u64,
        range: ScanRange<'_>,
        key_count: u64,
        now: Nanos,
        meter: &Meter,
    ) {
        let change = self.history.end();
        let start = range.from.into();
        let end = range.end.map(Arc::from);
        let tombstone = Tombstone {
            change,
            revision,
            key_count,
            start,
            end,
            added_at: now,
            bookmarks: Arc::default(),
        };
        tombstone.save(&mut self.tables[META], meter);
        self.tombstones = Tombstones::new([&self.tombstones[..], &[tombstone]].concat(), meter);
        self.change_bytes += append_tombstone(&mut self.history, revision, meter);
        self.live_keys -= key_count;
        self.activity.deletions += key_count;
    }

    /// The average size of a record that is not a deletion.
    pub fn average_record_bytes(&self) -> u64 {
        self.live_bytes / (self.tables[KEYS].len() - self.deleted_key_count()).max(1)
    }

    /// Estimates the part of `live_bytes` that tombstones cover.
    pub fn covered_bytes(&self) -> u64 {
        if self.tombstones.is_empty() {
            0
        } else {
            self.live_bytes - self.live_keys * self.average_record_bytes()
        }
    }

    /// The tombstone that `clean_up` works on.
    pub fn compacted_tombstone(&self) -> Option<&Tombstone> {
        self.tombstones.first().filter(|tombstone| tombstone.change < self.first_unfreed_change)
    }

    /// The first index entry whose tombstone no longer exists.
    fn first_orphan(&self, meter: &Meter) -> Option<Vec<u8>> {
        let (key, _) = self.tables[META]
            .first_from(&[INDEX_TAG], meter)
            .filter(|(key, _)| key.starts_with(&[INDEX_TAG]))?;
        let end = meta_key(
            INDEX_TAG,
            self.tombstones.first().map_or(u64::MAX, |tombstone| tombstone.change),
            &[],
        );
        key.compare(&end).is_lt().then(|| key.to_vec())
    }

    pub fn needs_cleanup(&self, meter: &Meter) -> bool {
        self.compacted_tombstone().is_some() || self.first_orphan(meter).is_some()
    }

    /// Removes up to `max_records` records that a compacted tombstone covers, or that belong to its
    /// index.
    pub fn clean_up(&mut self, max_records: usize, meter: &Meter) {
        let access = self.required(meter);
        let Some(tombstone) = self.compacted_tombstone() else {
            for _ in 0..max_records {
                let Some(key) = self.first_orphan(meter) else { break };
                self.tables[META].remove(&key, meter);
            }
            return;
        };
        let mut covered_keys = Vec::new();
        let mut next_key = None;
        let mut bytes = 0;
        let records = records_in(&self.tables[KEYS], tombstone.range(), access).always_ok();
        for (count, (key, record)) in records.into_items().enumerate() {
            if count == max_records || bytes >= CLEANUP_BYTES_MAX {
                next_key = Some(key.to_vec());
                break;
            }
            let key = key.to_vec();
            let (change, version) = split_record(record);
            bytes += key.len() + record.len();
            if change < tombstone.change {
                covered_keys.push((key, version.lease()));
            }
        }
        for (key, lease) in covered_keys {
            self.purge(&key, meter);
            self.detach(&key, lease, meter);
        }
        let mut list = self.tombstones.to_vec();
        match next_key {
            Some(key) => {
                list[0].start = key.into();
                list[0].save(&mut self.tables[META], meter);
            }
            None => {
                let key = meta_key(TOMBSTONE_TAG, list.remove(0).change, &[]);
                self.tables[META].remove(&key, meter);
            }
        }
        self.tombstones = Tombstones::new(list, meter);
    }

    /// Removes all tombstones from a store that has no keys. `clean_up` then removes their indexes.
    pub fn clear_tombstones(&mut self, meter: &Meter) {
        for tombstone in std::mem::take(&mut self.tombstones).iter() {
            self.tables[META].remove(&meta_key(TOMBSTONE_TAG, tombstone.change, &[]), meter);
        }
    }

    /// Removes a key's record without adding a history entry.
    pub fn purge(&mut self, key: &[u8], meter: &Meter) {
        let access = self.required(meter);
        let record = self.tables[KEYS].get(key, access).always_ok();
        match record.filter(|record| split_record(record).1.is_live()) {
            Some(record) => {
                self.live_keys -= u64::from(self.current_version(key, record).is_some());
                self.live_bytes -= (key.len() + record.len()) as u64;
            }
            None => self.remove_deleted_key(key, meter),
        }
        self.tables[KEYS].remove(key, meter);
    }
}
