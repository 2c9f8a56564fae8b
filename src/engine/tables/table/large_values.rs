//! Stores large values apart from their records, so that metadata can change without them.
//!
//! A realm pairs a *record table* with a *value table*. A value above [`INLINE_VALUE_MAX`] bytes
//! goes to the value table, under the key of its record. The record holds a [`LargeValue`] in its
//! place: the value's length and its share of the table's digest. Each large value fills a leaf, so
//! the table can replace or remove it without reading or hashing it.
//!
//! # How a realm adopts this
//!
//! 1. Append a [`Paged`](super::Paged) table to the realm's tables. Return true for it from
//!    `Realm::is_optional_table`, and [`NO_SUMMARY`](crate::checkpoint::NO_SUMMARY) from
//!    `Paging::summary_fn`. Name it in `Paging::value_table`. While the table has never been used,
//!    digests, snapshots and checkpoints omit it, so older releases can still read them.
//! 2. Mark the records that hold a `LargeValue`, with a bit that is zero in all older records.
//!    Decode each record to a [`StoredValue`]. Use [`StoredValue::len`] for sizes that clients see,
//!    and add the value table's `size_bytes` to quotas.
//! 3. Write a value with [`PagedTable::store_value`], and pass `may_split = false` below feature
//!    level 7. Call [`PagedTable::free_value`] whenever a record is removed.
//! 4. To change only the metadata, copy the `StoredValue` to the new record. From level 7, first
//!    pass an inline value through `store_value`, so that an old large record is copied only once.
//! 5. Read the bytes with [`PagedTable::load_value`], and only if the reply or an event needs them.
//!    An outcome must not depend on such a read. Compare with [`PagedTable::value_equals`].
//! 6. In `Paging::request_leaves` and `request_query_leaves`, call `add_key` on the value table's
//!    prefetcher if the resident record has a `LargeValue` that will be loaded. Do the same for a
//!    key that gets its first large value, because the insertion reads the adjacent leaf. Never do
//!    it for other keys: that would load an unrelated value.
//! 7. Include the value table wherever the realm calls `should_pause`, `trim_read_cache` or
//!    `evicted_count`, and in its views.
//! 8. To undo changes, take a `Table::view` of the value table before the first change, and pass it
//!    to `Table::roll_back`. `Paging::may_roll_back` must return true while that view exists.
//!
//! A lost value is reported as the range of its one key. A drop removes the same keys from both
//! tables, and then calls `Paging::on_dropped` once. A realm therefore treats a lost range of
//! either table alike, and no record is ever left without its value.

use quorate_base::checksum::hash64;
use quorate_base::meter::{Meter, Rate};

use super::leaf::Leaf;
use super::page::{self, Key, PAGE_MAX, PageView};
use super::{PagedTable, Table, TableKey, record_hash};
use crate::access::Access;

/// The longest value that stays in its record. This is part of the replicated state's format.
pub const INLINE_VALUE_MAX: usize = 4096;

// A large value must never share its leaf.
const _: () = assert!(INLINE_VALUE_MAX >= PAGE_MAX);

/// What a record holds in place of a large value. It is the same on all members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LargeValue {
    len: u32,
    hash: u128,
}

/// A value as its record holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoredValue<'a> {
    Inline(&'a [u8]),
    Large(LargeValue),
}

impl LargeValue {
    pub const ENCODED_BYTES: usize = 20;

    pub fn to_bytes(self) -> [u8; LargeValue::ENCODED_BYTES] {
        let mut bytes = [0; LargeValue::ENCODED_BYTES];
        bytes[..4].copy_from_slice(&self.len.to_le_bytes());
        bytes[4..].copy_from_slice(&self.hash.to_le_bytes());
        bytes
    }

    /// Returns `None` unless `bytes` has exactly `ENCODED_BYTES` bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<LargeValue> {
        let (len, hash) = bytes.split_first_chunk()?;
        let hash = u128::from_le_bytes(hash.try_into().ok()?);
        Some(LargeValue { len: u32::from_le_bytes(*len), hash })
    }
}

impl<'a> StoredValue<'a> {
    /// Decodes what `append_to` wrote. `is_large` is the record's mark.
    #[inline]
    pub fn decode(bytes: &'a [u8], is_large: bool) -> Option<StoredValue<'a>> {
        if is_large {
            LargeValue::from_bytes(bytes).map(StoredValue::Large)
        } else {
            Some(StoredValue::Inline(bytes))
        }
    }

    #[inline]
    pub fn append_to(self, record: &mut Vec<u8>) {
        match self {
            StoredValue::Inline(bytes) => record.extend_from_slice(bytes),
            StoredValue::Large(value) => record.extend_from_slice(&value.to_bytes()),
        }
    }

    /// The length of the value itself.
    #[inline]
    pub fn len(self) -> usize {
        match self {
            StoredValue::Inline(bytes) => bytes.len(),
            StoredValue::Large(value) => value.len as usize,
        }
    }

    #[inline]
    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// The reference to the value table, if there is one. It does not borrow the record.
    #[inline]
    pub fn large(self) -> Option<LargeValue> {
        match self {
            StoredValue::Inline(_) => None,
            StoredValue::Large(value) => Some(value),
        }
    }
}

impl Default for StoredValue<'_> {
    fn default() -> Self {
        StoredValue::Inline(&[])
    }
}

/// The methods of a value table. `key` is always the key of the record.
impl PagedTable {
    /// Returns what the record must hold for `value`. Frees `old`, the record's previous large
    /// value, without reading it. Unless `may_split` is set, every value stays inline.
    #[inline]
    pub fn store_value<'v>(
        &mut self,
        key: TableKey<'_>,
        value: &'v [u8],
        old: Option<LargeValue>,
        may_split: bool,
        meter: &Meter,
    ) -> StoredValue<'v> {
        if may_split && value.len() > INLINE_VALUE_MAX {
            return StoredValue::Large(self.0.put_large(key, value, old, meter));
        }

        self.free_value(key.0, old, meter);
        StoredValue::Inline(value)
    }

    /// Removes the large value of a record, if it has one, without reading it.
    #[inline]
    pub fn free_value(&mut self, key: &[u8], value: Option<LargeValue>, meter: &Meter) {
        if let Some(value) = value {
            self.0.clear_large(key, value, meter);
            self.0.remove(key, meter);
        }
    }

    /// The bytes of a value.
    #[inline]
    pub fn load_value<'a, A: Access>(
        &'a self,
        key: &[u8],
        value: StoredValue<'a>,
        access: A,
    ) -> Result<&'a [u8], A::Error> {
        match value {
            StoredValue::Inline(bytes) => Ok(bytes),
            StoredValue::Large(_) => {
                Ok(self.get(key, access)?.expect("the value table has each large value"))
            }
        }
    }

    /// Whether a value equals `other`. Reads a large value only if the two hashes are equal,
    /// because a client can construct a collision.
    pub fn value_equals<A: Access>(
        &self,
        key: &[u8],
        value: StoredValue<'_>,
        other: &[u8],
        access: A,
    ) -> Result<bool, A::Error> {
        access.meter().charge_each(Rate::SCAN, other.len().min(value.len()));

        let has_other_hash = |value: LargeValue| value.hash != record_hash(hash64(key), other);
        if value.len() != other.len() || value.large().is_some_and(has_other_hash) {
            return Ok(false);
        }
        Ok(self.load_value(key, value, access)? == other)
    }
}

impl Table {
    fn put_large(
        &mut self,
        key: TableKey<'_>,
        value: &[u8],
        old: Option<LargeValue>,
        meter: &Meter,
    ) -> LargeValue {
        let cleared_hash = old.map_or(0, |old| self.clear_large(key.0, old, meter));
        let other_hashes = self.digest.wrapping_sub(cleared_hash);

        let existed = self.put(key, value, meter);
        assert_eq!(existed, old.is_some(), "a record and its value table disagree");

        let len = u32::try_from(value.len()).expect("a value fits into a command");
        LargeValue { len, hash: self.digest.wrapping_sub(other_hashes) }
    }

    /// Makes a large value empty without reading it. Returns the hash of the empty record.
    fn clear_large(&mut self, key: &[u8], value: LargeValue, meter: &Meter) -> u128 {
        let is_found = match self.find_leaf(key) {
            Leaf::Evicted(leaf_ref) => value.hash as u64 == { leaf_ref.location.checksum },
            Leaf::Spilled(spilled) => spilled.first_key() == key,
            Leaf::Resident(leaf) => PageView(&leaf.page).find(key).is_ok(),
        };
        assert!(is_found, "a record and its value table disagree");

        let pool = &mut self.pool;
        let page = page::pack(&[(Key::from_slice(key), &[])], pool);
        let leaf = self.root.leaf_mut(key, pool.changes.generation, pool);
        if let Leaf::Spilled(spilled) = leaf {
            pool.changes.mark_spilled_dirty(spilled);
        }
        if leaf.resident().is_none() {
            *leaf = pool.paging.with_page(leaf, page.clone());
        }
        *pool.mark_dirty(leaf, false) = page;

        let cleared_hash = record_hash(hash64(key), &[]);
        self.digest = self.digest.wrapping_sub(value.hash).wrapping_add(cleared_hash);
        self.bytes -= u64::from(value.len);

        let key_bytes_before = self.long_key_bytes;
        self.on_value_resized(key, value.len as usize, 0);
        meter.count_unevictable(self.long_key_bytes as i64 - key_bytes_before as i64);
        cleared_hash
    }
}
