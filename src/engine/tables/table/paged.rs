//! A realm's handle to a table whose leaves may be on disk only.

use std::ops::{Bound, Index, IndexMut};

use quorate_base::meter::Meter;

use super::page::Page;
use super::{Ascend, Descend, KeyValue, LeafPrefetcher, PrefetchSet, ScanRange, Table, TableKey};
use crate::access::{Access, Required};

/// The position of an evictable table among the tables of its realm. Indexing the tables with it
/// yields a [`PagedTable`], so a realm that declares the position with this type cannot forget that
/// reads may fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Paged(usize);

impl Paged {
    pub const fn at(position: usize) -> Paged {
        Paged(position)
    }

    pub const fn position(self) -> usize {
        self.0
    }
}

impl Index<Paged> for [Table] {
    type Output = PagedTable;

    #[inline]
    fn index(&self, paged: Paged) -> &PagedTable {
        self[paged.0].as_paged()
    }
}

impl IndexMut<Paged> for [Table] {
    #[inline]
    fn index_mut(&mut self, paged: Paged) -> &mut PagedTable {
        let table: *mut Table = &mut self[paged.0];
        // SAFETY: `PagedTable` is a transparent wrapper, and the result keeps the borrow of `self`.
        unsafe { &mut *table.cast() }
    }
}

impl Table {
    /// This table, for code that reads both kinds of tables.
    #[inline]
    pub fn as_paged(&self) -> &PagedTable {
        // SAFETY: `PagedTable` is a transparent wrapper, and the result keeps the borrow of `self`.
        unsafe { &*std::ptr::from_ref(self).cast() }
    }
}

/// A [`Table`] whose reads take an [`Access`] and return a `Result`. Otherwise each method does
/// the same as the table's method of that name.
#[repr(transparent)]
pub struct PagedTable(pub(super) Table);

/// Reads that may need the disk.
impl PagedTable {
    #[inline]
    pub fn get<A: Access>(&self, key: &[u8], access: A) -> Result<Option<&[u8]>, A::Error> {
        self.0.try_get(key, access)
    }

    #[inline]
    pub fn first_from<A: Access>(
        &self,
        key: &[u8],
        access: A,
    ) -> Result<Option<KeyValue<'_>>, A::Error> {
        self.0.try_first_from(key, access)
    }

    pub fn count_range<A: Access>(
        &self,
        from: &[u8],
        end: Option<&[u8]>,
        access: A,
    ) -> Result<u64, A::Error> {
        self.0.try_count_range(from, end, access)
    }

    pub fn count_prefix<A: Access>(&self, prefix: &[u8], access: A) -> Result<u64, A::Error> {
        self.0.try_count_range(prefix, super::prefix_end(prefix).as_deref(), access)
    }

    #[inline]
    pub fn ascend<A: Access>(
        &self,
        from: Bound<&[u8]>,
        access: A,
    ) -> Result<Ascend<'_, A>, A::Error> {
        Ascend::new(&self.0, from, access)
    }

    #[inline]
    pub fn descend<A: Access>(
        &self,
        from: Bound<&[u8]>,
        access: A,
    ) -> Result<Descend<'_, A>, A::Error> {
        Descend::new(&self.0, from, access)
    }

    pub fn for_each_record<A: Access>(
        &self,
        access: A,
        visit: impl FnMut(&[u8], &[u8]),
    ) -> Result<(), A::Error> {
        self.0.try_for_each_record(access, visit)
    }
}

/// Methods for commands. A write reads its leaf with `Required` access.
impl PagedTable {
    /// The access with which a command reads this table, and the rest of its realm.
    #[inline]
    pub fn required<'m>(&mut self, meter: &'m Meter) -> Required<'m> {
        Required(meter)
    }

    #[inline]
    pub fn put<'k>(&mut self, key: impl Into<TableKey<'k>>, value: &[u8], meter: &Meter) -> bool {
        self.0.put(key, value, meter)
    }

    #[inline]
    pub fn put_with(
        &mut self,
        key: TableKey<'_>,
        value: &mut Vec<u8>,
        meter: &Meter,
        build: impl FnOnce(Option<&[u8]>, &mut Vec<u8>),
    ) {
        self.0.put_with(key, value, meter, build)
    }

    #[inline]
    pub fn remove(&mut self, key: &[u8], meter: &Meter) -> bool {
        self.0.remove(key, meter)
    }
}

/// Methods that cannot fail.
impl PagedTable {
    #[inline]
    pub fn len(&self) -> u64 {
        self.0.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub fn size_bytes(&self) -> u64 {
        self.0.size_bytes()
    }

    #[inline]
    pub fn evicted_count(&self) -> u64 {
        self.0.evicted_count()
    }

    #[inline]
    pub fn cached_pages(&self) -> usize {
        self.0.cached_pages()
    }

    #[inline]
    pub fn should_pause(&self) -> bool {
        self.0.should_pause()
    }

    #[inline]
    pub fn trim_read_cache(&mut self) -> bool {
        self.0.trim_read_cache()
    }

    #[inline]
    pub fn clear_read_cache(&mut self) {
        self.0.clear_read_cache()
    }

    #[inline]
    pub fn take_summaries(&mut self) -> Option<Table> {
        self.0.take_summaries()
    }

    #[inline]
    pub fn get_resident(&self, key: &[u8], meter: &Meter) -> Option<(Option<&[u8]>, &Page)> {
        self.0.get_resident(key, meter)
    }

    #[inline]
    pub fn should_prefetch(&self) -> bool {
        self.0.should_prefetch()
    }

    #[inline]
    pub fn prefetch_paths(&mut self, keys: &[impl AsRef<[u8]>]) {
        self.0.prefetch_paths(keys)
    }

    #[inline]
    pub fn prefetcher<'a>(&'a self, requests: &'a mut PrefetchSet) -> LeafPrefetcher<'a> {
        self.0.prefetcher(requests)
    }

    #[inline]
    pub fn visit_limit(&self, max: usize) -> usize {
        self.0.visit_limit(max)
    }

    #[inline]
    pub fn record_limit(&self, range: ScanRange<'_>, max_records: usize) -> Option<usize> {
        self.0.record_limit(range, max_records)
    }

    #[must_use]
    #[inline]
    pub fn cache_key(&self, key: &[u8], meter: &Meter) -> bool {
        self.0.cache_key(key, meter)
    }

    #[must_use]
    #[inline]
    pub fn cache_range(&self, range: ScanRange<'_>, max_records: usize, meter: &Meter) -> bool {
        self.0.cache_range(range, max_records, meter)
    }
}
