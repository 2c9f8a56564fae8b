//! The slotted page of a leaf, which packs sorted records into one allocation.
//!
//! ```text
//!  0 count u16 | 2 prefix length u16 | 4 heap u32 | 8 dead u32 | 12 zero u32
//! 16 prefix that all keys of the page share
//!    slots, 8 bytes per record in key order: hint u32 | offset u16 | tail length u16
//!    gap
//!    heap, growing downwards from the end: per record value length u16 | tail of the key | value
//! ```
//! A key's *tail* is its remainder after the prefix, and its *hint* is the first four bytes of the
//! tail. Thanks to the hints, a search usually reads only the slots and one record. The header
//! field `heap` is the size of the heap, and `dead` counts the heap bytes that belong to no record.
//! Offsets count from the end of the page, so a page can grow by copying two ranges. A page with
//! a single record may exceed `PAGE_MAX` bytes. That record has offset 0 and starts right after its
//! slot. A value length of 65535 means that the value extends to the end of the page. A page of the
//! checkpoint index may also exceed `PAGE_MAX` if its keys have a long prefix in common.

use std::cmp::Ordering;

use triomphe::Arc;

use super::page_pool::{PagePool, make_mut};
use super::record_hash;

/// A copy-on-write page, shared between the live table and its views.
pub(super) type Page = quorate_base::SharedBytes;

/// The maximum size of a page with several records, which is 4 KiB including `ALLOC_OVERHEAD`.
/// Pages of 8 KiB were no faster to read, 10 % slower to write, and caused longer stalls when
/// copied.
pub(crate) const PAGE_MAX: usize = 4096 - ALLOC_OVERHEAD;
/// A page with several records may exceed `PAGE_MAX / 2` only if their average size is at most this
/// many bytes. A checkpoint writes whole pages, so changing one 1 KB record would otherwise write
/// three times its size.
const LARGE_RECORD_BYTES: usize = 512;
/// A page with fewer live bytes than this is merged with a neighbour, if possible.
pub(super) const PAGE_MERGE_THRESHOLD: usize = PAGE_MAX / 4;
/// The overhead of allocator and reference count for each page.
pub(super) const ALLOC_OVERHEAD: usize = 32;
/// The size of a page, including its overhead, is a multiple of this step.
pub(super) const SIZE_STEP: usize = 512;
/// In an index, this many records may share a long prefix even if their tails exceed `PAGE_MAX`.
const LONG_TAILS_MAX: usize = 8;
/// Offsets in a page have 16 bits.
const LONG_TAIL_BYTES_MAX: usize = 48 << 10;
const HEADER_BYTES: usize = 16;
const SLOT_BYTES: usize = 8;
/// The size of the value length field, which precedes the key's tail.
const LEN_BYTES: usize = 2;
/// The sentinel length of a value that extends to the end of the page.
const LEN_TO_END: u16 = u16::MAX;

/// A key in the table, borrowed from its page in two parts.
#[derive(Clone, Copy)]
pub struct Key<'a> {
    prefix: &'a [u8],
    tail: &'a [u8],
}

impl<'a> Key<'a> {
    pub(super) fn from_slice(key: &'a [u8]) -> Key<'a> {
        Key { prefix: &[], tail: key }
    }

    pub(crate) fn new(prefix: &'a [u8], tail: &'a [u8]) -> Key<'a> {
        Key { prefix, tail }
    }

    pub fn len(&self) -> usize {
        self.prefix.len() + self.tail.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The page's shared prefix and this key's tail.
    pub fn parts(&self) -> (&'a [u8], &'a [u8]) {
        (self.prefix, self.tail)
    }

    pub fn append_to(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self.prefix);
        out.extend_from_slice(self.tail);
    }

    /// Replaces the content of `out` with this key.
    pub fn copy_to(&self, out: &mut Vec<u8>) {
        out.clear();
        self.append_to(out);
    }

    pub fn to_vec(&self) -> Vec<u8> {
        [self.prefix, self.tail].concat()
    }

    pub fn compare(&self, other: &[u8]) -> Ordering {
        match other.split_at_checked(self.prefix.len()) {
            Some((head, rest)) => self.prefix.cmp(head).then_with(|| self.tail.cmp(rest)),
            None => match self.prefix[..other.len()].cmp(other) {
                Ordering::Equal => Ordering::Greater, // `other` is a proper prefix of this key.
                unequal => unequal,
            },
        }
    }

    pub fn starts_with(&self, prefix: &[u8]) -> bool {
        if prefix.len() <= self.prefix.len() {
            return self.prefix.starts_with(prefix);
        }
        let (head, rest) = prefix.split_at(self.prefix.len());
        self.prefix == head && self.tail.starts_with(rest)
    }

    /// Appends the key without its first `skip` bytes.
    pub(super) fn append_suffix(&self, skip: usize, out: &mut Vec<u8>) {
        if skip <= self.prefix.len() {
            out.extend_from_slice(&self.prefix[skip..]);
            out.extend_from_slice(self.tail);
        } else {
            out.extend_from_slice(&self.tail[skip - self.prefix.len()..]);
        }
    }

    /// The key without its first `skip` bytes, up to the end of one of its two parts.
    fn part_from(&self, skip: usize) -> &'a [u8] {
        match skip.checked_sub(self.prefix.len()) {
            Some(skip) => &self.tail[skip..],
            None => &self.prefix[skip..],
        }
    }

    pub(crate) fn common_prefix_len(&self, other: &Key<'_>) -> usize {
        let mut len = 0;
        loop {
            let equal_len = common_prefix_len(self.part_from(len), other.part_from(len));
            if equal_len == 0 {
                return len;
            }
            len += equal_len;
        }
    }

    /// Appends the first `len` bytes of the key.
    fn append_prefix(&self, len: usize, out: &mut Vec<u8>) {
        let head_len = len.min(self.prefix.len());
        out.extend_from_slice(&self.prefix[..head_len]);
        out.extend_from_slice(&self.tail[..len - head_len]);
    }
}

/// The length of the prefix that two keys share.
#[inline]
pub fn common_prefix_len(left: &[u8], right: &[u8]) -> usize {
    let (left_words, _) = left.as_chunks::<8>();
    let (right_words, _) = right.as_chunks::<8>();
    let equal_len = 8 * left_words.iter().zip(right_words).take_while(|(a, b)| a == b).count();

    let rest = left[equal_len..].iter().zip(&right[equal_len..]);
    equal_len + rest.take_while(|(a, b)| a == b).count()
}

impl PartialEq<[u8]> for Key<'_> {
    #[inline(always)]
    fn eq(&self, other: &[u8]) -> bool {
        self.len() == other.len() && self.compare(other) == Ordering::Equal
    }
}

/// Read access to a page.
#[derive(Clone, Copy)]
pub(super) struct PageView<'a>(pub &'a [u8]);

#[inline]
fn u16_at(bytes: &[u8], offset: usize) -> u16 {
    u16::from_le_bytes([bytes[offset], bytes[offset + 1]])
}

#[inline]
fn u32_at(bytes: &[u8], offset: usize) -> usize {
    u32::from_le_bytes([bytes[offset], bytes[offset + 1], bytes[offset + 2], bytes[offset + 3]])
        as usize
}

/// Records that `len` more bytes of the page's heap belong to no record.
#[inline]
fn add_dead_bytes(bytes: &mut [u8], len: usize) {
    set_u32(bytes, 8, u32_at(bytes, 8) + len);
}

#[inline]
fn set_u16(bytes: &mut [u8], offset: usize, value: usize) {
    debug_assert!(value <= usize::from(u16::MAX));
    bytes[offset..offset + 2].copy_from_slice(&(value as u16).to_le_bytes());
}

#[inline]
fn set_u32(bytes: &mut [u8], offset: usize, value: usize) {
    bytes[offset..offset + 4].copy_from_slice(&(value as u32).to_le_bytes());
}

#[inline]
fn key_hint(tail: &[u8]) -> u32 {
    if let Some(bytes) = tail.first_chunk::<4>() {
        return u32::from_be_bytes(*bytes);
    }
    (0..).zip(tail).fold(0, |hint, (index, &byte)| hint | u32::from(byte) << (24 - 8 * index))
}

#[inline]
fn slot_hint(slot: &[u8; SLOT_BYTES]) -> u32 {
    u32::from_le_bytes([slot[0], slot[1], slot[2], slot[3]])
}

/// Where a record is in its page.
struct RecordHead<'a> {
    /// The offset of the record's value length.
    start: usize,
    tail: &'a [u8],
}

impl<'a> PageView<'a> {
    #[inline]
    pub fn size_bytes(&self) -> usize {
        self.0.len()
    }

    #[inline]
    pub fn count(&self) -> usize {
        usize::from(u16_at(self.0, 0))
    }

    #[inline(always)]
    fn prefix(&self) -> &'a [u8] {
        &self.0[HEADER_BYTES..HEADER_BYTES + usize::from(u16_at(self.0, 2))]
    }

    #[inline]
    fn heap_bytes(&self) -> usize {
        u32_at(self.0, 4)
    }

    #[inline]
    fn dead_bytes(&self) -> usize {
        u32_at(self.0, 8)
    }

    #[inline]
    fn slots_offset(&self) -> usize {
        HEADER_BYTES + usize::from(u16_at(self.0, 2))
    }

    #[inline(always)]
    fn slots(&self) -> &'a [[u8; SLOT_BYTES]] {
        let start = self.slots_offset();
        self.0[start..start + SLOT_BYTES * self.count()].as_chunks::<SLOT_BYTES>().0
    }

    /// The bytes in use, excluding the free space between slots and heap, and the heap bytes that
    /// belong to no record.
    pub fn live_bytes(&self) -> usize {
        self.slots_offset() + SLOT_BYTES * self.count() + self.heap_bytes() - self.dead_bytes()
    }

    #[inline]
    fn free_bytes(&self) -> usize {
        self.0.len() - self.slots_offset() - SLOT_BYTES * self.count() - self.heap_bytes()
    }

    #[inline(always)]
    fn record(&self, slot: &[u8; SLOT_BYTES]) -> RecordHead<'a> {
        let offset = usize::from(u16::from_le_bytes([slot[4], slot[5]]));
        let len = usize::from(u16::from_le_bytes([slot[6], slot[7]]));
        let start =
            if offset == 0 { self.slots_offset() + SLOT_BYTES } else { self.0.len() - offset };
        RecordHead { start, tail: &self.0[start + LEN_BYTES..start + LEN_BYTES + len] }
    }

    #[inline(always)]
    pub fn key(&self, index: usize) -> Key<'a> {
        Key { prefix: self.prefix(), tail: self.record(&self.slots()[index]).tail }
    }

    /// The start and end of the value in the page.
    #[inline(always)]
    pub fn value_range(&self, index: usize) -> (usize, usize) {
        let RecordHead { start, tail } = self.record(&self.slots()[index]);
        let from = start + LEN_BYTES + tail.len();
        match u16_at(self.0, start) {
            LEN_TO_END => (from, self.0.len()),
            len => (from, from + usize::from(len)),
        }
    }

    #[inline(always)]
    pub fn value(&self, index: usize) -> &'a [u8] {
        let (from, to) = self.value_range(index);
        &self.0[from..to]
    }

    /// Touches the second to fourth cache lines of the page, which usually hold the slots. The CPU
    /// then fetches them in parallel with the header, instead of after it.
    #[inline]
    fn prefetch(&self) {
        let line = |offset: usize| self.0.get(offset).copied().unwrap_or(0);
        std::hint::black_box(line(64) ^ line(128) ^ line(192));
    }

    /// Returns the index and offset of the first record that `find` would compare with `key`. Uses
    /// only the four-byte key hints in the slots.
    pub fn candidate_slot(&self, key: &[u8]) -> Option<(usize, usize)> {
        let hint = key_hint(key.strip_prefix(self.prefix())?);
        let slots = self.slots();
        // The slots were prefetched, so a binary search is faster than the scan in `find`.
        let low = slots.partition_point(|slot| slot_hint(slot) < hint);
        slots.get(low).map(|slot| (low, self.record(slot).start))
    }

    /// Returns `Ok` with the index of `key`, or `Err` with the index at which to insert it.
    #[inline]
    pub fn find(&self, key: &[u8]) -> Result<usize, usize> {
        self.prefetch();
        let prefix = self.prefix();
        let Some(tail) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.count() });
        };

        let slots = self.slots();
        let hint = key_hint(tail);
        // Unlike a binary search, a linear scan fetches all slots in parallel and has no branches
        // to mispredict.
        let low = slots.iter().map(|slot| usize::from(slot_hint(slot) < hint)).sum::<usize>();

        match &slots[low..] {
            [first, rest @ ..] if slot_hint(first) == hint => {
                match tail.cmp(self.record(first).tail) {
                    Ordering::Equal => return Ok(low),
                    Ordering::Less => return Err(low),
                    Ordering::Greater => {}
                }

                // Binary-search the remaining keys with the same hint.
                let equal_hint_count = rest.partition_point(|slot| slot_hint(slot) == hint);
                let found = rest[..equal_hint_count]
                    .binary_search_by(|slot| self.record(slot).tail.cmp(tail));
                found.map(|i| low + 1 + i).map_err(|i| low + 1 + i)
            }
            _ => Err(low),
        }
    }
}

/// The parameters and results of a `put`.
pub(super) struct Put<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// The hash and length of the record's old value, if there was one.
    pub replaced: Option<(u128, usize)>,
    pub key_hash: u64,
    pub pool: &'a mut PagePool,
}

/// The new right siblings created by a split, each with its separator.
pub(super) type Split = Vec<(Vec<u8>, Page)>;

pub(super) fn empty() -> Page {
    Arc::from([0u8; HEADER_BYTES].as_slice())
}

/// Writes a record at the `position` that `find` returned.
pub(super) fn put(page: &mut Page, position: Result<usize, usize>, put: &mut Put<'_>) -> Split {
    match position {
        Ok(index) => put_existing(page, index, put),
        Err(index) => put_new(page, index, put),
    }
}

/// Overwrites the value at `index` in place if the new value is not longer. Otherwise moves the
/// record into the page's free space, or repacks the page if that space is too small.
#[inline(always)]
fn put_existing(page: &mut Page, index: usize, put: &mut Put<'_>) -> Split {
    let view = PageView(page);
    let (from, to) = view.value_range(index);
    let old_len = to - from;
    put.replaced = Some((record_hash(put.key_hash, &page[from..to]), old_len));
    let fills_page = view.count() == 1 && old_len >= usize::from(LEN_TO_END);

    if old_len == put.value.len() {
        make_mut(page)[from..to].copy_from_slice(put.value);
        return Split::new();
    }

    let tail_len = view.key(index).tail.len();
    if !fills_page && put.value.len() < old_len {
        let bytes = make_mut(page);
        bytes[from..from + put.value.len()].copy_from_slice(put.value);
        set_u16(bytes, from - tail_len - LEN_BYTES, put.value.len());
        add_dead_bytes(bytes, old_len - put.value.len());
        trim(page, put.pool);
        return Split::new();
    }

    if !fills_page
        && LEN_BYTES + tail_len + put.value.len() <= view.free_bytes()
        && view.live_bytes() + put.value.len() <= PAGE_MAX
    {
        let bytes = make_mut(page);
        let offset = append(bytes, from - tail_len..from, put.value);
        set_u16(bytes, slot_offset(bytes, index) + 4, offset);
        add_dead_bytes(bytes, LEN_BYTES + tail_len + old_len);
        return Split::new();
    }

    rebuild(page, index, true, put)
}

/// Inserts a record into the page's free space if its key has the page's prefix, and otherwise
/// repacks the page.
#[inline(always)]
fn put_new(page: &mut Page, index: usize, put: &mut Put<'_>) -> Split {
    let view = PageView(page);
    if put.key.starts_with(view.prefix()) && view.count() > 0 {
        let tail = &put.key[view.prefix().len()..];
        let needed_bytes = SLOT_BYTES + LEN_BYTES + tail.len() + put.value.len();

        if fits(view.live_bytes() + needed_bytes, view.count() + 1) {
            if needed_bytes > view.free_bytes() && view.dead_bytes() == 0 {
                grow(page, needed_bytes, put.pool);
            }
            if needed_bytes <= PageView(page).free_bytes() {
                insert(make_mut(page), index, tail, put.value);
                return Split::new();
            }
        }
    }

    rebuild(page, index, false, put)
}

/// Removes the record at `index`. The page may become empty.
pub(super) fn remove(page: &mut Page, index: usize, pool: &mut PagePool) {
    let view = PageView(page);
    let count = view.count();
    if count == 1 {
        *page = empty();
        return;
    }

    let (from, to) = view.value_range(index);
    let size = LEN_BYTES + view.key(index).tail.len() + (to - from);

    let bytes = make_mut(page);
    let slot = slot_offset(bytes, index);
    let end = slot_offset(bytes, count);
    bytes.copy_within(slot + SLOT_BYTES..end, slot);
    set_u16(bytes, 0, count - 1);

    add_dead_bytes(bytes, size);
    trim(page, pool);
}

/// Merges two adjacent pages. Returns `None` if the result would be too full, which can happen when
/// the common prefix shrinks.
pub(super) fn merge(left: &Page, right: &Page, pool: &mut PagePool) -> Option<Page> {
    let entries: Vec<_> = entries(PageView(left)).chain(entries(PageView(right))).collect();
    (packed_size(&entries) <= PAGE_MAX * 3 / 4).then(|| pack(&entries, pool))
}

/// All records of a page.
pub(super) fn entries<'a>(view: PageView<'a>) -> impl Iterator<Item = (Key<'a>, &'a [u8])> {
    (0..view.count()).map(move |index| (view.key(index), view.value(index)))
}

#[inline]
fn slot_offset(bytes: &[u8], index: usize) -> usize {
    HEADER_BYTES + usize::from(u16_at(bytes, 2)) + SLOT_BYTES * index
}

/// Adds a record at the front of the heap, copying the key's tail from the range `tail` of the
/// page. Returns the record's offset.
fn append(bytes: &mut [u8], tail: std::ops::Range<usize>, value: &[u8]) -> usize {
    let len = tail.len();
    let offset = u32_at(bytes, 4) + LEN_BYTES + len + value.len();
    let start = bytes.len() - offset;

    set_u16(bytes, start, value.len());
    bytes.copy_within(tail, start + LEN_BYTES);
    bytes[start + LEN_BYTES + len..start + LEN_BYTES + len + value.len()].copy_from_slice(value);
    set_u32(bytes, 4, offset);
    offset
}

/// Writes a new record into the free space between slots and heap, which must be large enough.
fn insert(bytes: &mut [u8], index: usize, tail: &[u8], value: &[u8]) {
    let count = usize::from(u16_at(bytes, 0));
    let offset = u32_at(bytes, 4) + LEN_BYTES + tail.len() + value.len();
    let start = bytes.len() - offset;

    set_u16(bytes, start, value.len());
    let (key, rest) = bytes[start + LEN_BYTES..].split_at_mut(tail.len());
    key.copy_from_slice(tail);
    rest[..value.len()].copy_from_slice(value);
    set_u32(bytes, 4, offset);

    let slot = slot_offset(bytes, index);
    let end = slot_offset(bytes, count);
    bytes.copy_within(slot..end, slot + SLOT_BYTES);
    set_slot(bytes, slot, tail, offset);
    set_u16(bytes, 0, count + 1);
}

#[inline]
fn set_slot(bytes: &mut [u8], slot: usize, tail: &[u8], offset: usize) {
    bytes[slot..slot + 4].copy_from_slice(&key_hint(tail).to_le_bytes());
    set_u16(bytes, slot + 4, offset);
    set_u16(bytes, slot + 6, tail.len());
}

/// Whether `count` records with a total size of `bytes` may share one page.
#[inline]
pub(super) fn fits(bytes: usize, count: usize) -> bool {
    count == 1 || bytes <= PAGE_MAX.min((count * LARGE_RECORD_BYTES).max(PAGE_MAX / 2))
}

/// Like `fits`, where `bytes` omit a prefix of `free_bytes` (see `PagePool::free_prefix_bytes`).
/// Each page stores that prefix twice, with its separator. So a few long tails share a page, too.
#[inline]
pub(super) fn fits_after_prefix(bytes: usize, count: usize, free_bytes: usize) -> bool {
    let tail_bytes_max = (LONG_TAILS_MAX * free_bytes).min(LONG_TAIL_BYTES_MAX);
    fits(bytes, count) || count <= LONG_TAILS_MAX && bytes <= tail_bytes_max
}

/// The size to allocate for `needed_bytes` bytes, rounded up to the allocator's next size class.
#[inline]
fn size_class(needed_bytes: usize) -> usize {
    let step = if needed_bytes + ALLOC_OVERHEAD <= SIZE_STEP { SIZE_STEP / 4 } else { SIZE_STEP };
    (needed_bytes + ALLOC_OVERHEAD).next_multiple_of(step) - ALLOC_OVERHEAD
}

/// Moves a page to a larger allocation, with room for another `needed_bytes`. The page must have no
/// dead bytes. The slots stay at the start and the heap moves to the new end.
fn grow(page: &mut Page, needed_bytes: usize, pool: &mut PagePool) {
    let view = PageView(page);
    let front_len = slot_offset(page, view.count());
    let heap_bytes = view.heap_bytes();
    if view.count() == 1 && view.record(&view.slots()[0]).start == front_len {
        return; // A page with a single record has a different layout.
    }

    let mut larger_page = pool.allocate(size_class(view.live_bytes() + needed_bytes).min(PAGE_MAX));
    let bytes = Arc::get_mut(&mut larger_page).expect("the page is not shared");
    let from = page.len() - heap_bytes;
    let to = bytes.len() - heap_bytes;
    bytes[..front_len].copy_from_slice(&page[..front_len]);
    bytes[to..].copy_from_slice(&page[from..]);

    replace(page, larger_page, pool);
}

/// Repacks a page that is less than half full.
fn trim(page: &mut Page, pool: &mut PagePool) {
    let view = PageView(page);
    if page.len() > 512 && view.live_bytes() < page.len() / 2 {
        let new_page = pack(&entries(view).collect::<Vec<_>>(), pool);
        replace(page, new_page, pool);
    }
}

/// The slow path of `put`. Repacks the page with the new record, splitting it if necessary.
fn rebuild(page: &mut Page, index: usize, is_replace: bool, put: &mut Put<'_>) -> Split {
    let mut entries: Vec<_> = entries(PageView(page)).collect();
    let new_entry = (Key::from_slice(put.key), put.value);
    let is_append = !is_replace && index == entries.len();
    if is_replace {
        entries[index] = new_entry;
    } else {
        entries.insert(index, new_entry);
    }

    if can_share_page(&entries, put.pool) {
        let new_page = pack(&entries, put.pool);
        replace(page, new_page, put.pool);
        return Split::new();
    }

    // If keys are inserted in ascending order, leave the left page full.
    if is_append {
        let right = pack(&entries[index..], put.pool);
        return vec![(separator_before(&entries, index), right)];
    }

    let mut start = fitting_count(&entries, put.pool);
    let left = pack(&entries[..start], put.pool);
    let mut pages = Split::new();
    while start < entries.len() {
        let rest = &entries[start..];
        let count = fitting_count(rest, put.pool);
        pages.push((separator_before(&entries, start), pack(&rest[..count], put.pool)));
        start += count;
    }

    replace(page, left, put.pool);
    pages
}

/// Replaces the page of a changed leaf.
fn replace(page: &mut Page, new_page: Page, pool: &mut PagePool) {
    pool.changes.count_resize(page.len(), new_page.len());
    pool.recycle(std::mem::replace(page, new_page));
}

/// Whether these records may share one page. `entries` must not be empty.
fn can_share_page(entries: &[(Key<'_>, &[u8])], pool: &PagePool) -> bool {
    let prefix_len = || entries[0].0.common_prefix_len(&entries[entries.len() - 1].0);
    let free_bytes = pool.free_prefix_bytes(prefix_len);
    fits_after_prefix(packed_size(entries) - free_bytes, entries.len(), free_bytes)
}

/// The shortest separator between the record at `index` and the record before it.
#[inline]
fn separator_before(entries: &[(Key<'_>, &[u8])], index: usize) -> Vec<u8> {
    let (left, _) = &entries[index - 1];
    let (right, _) = &entries[index];
    shortest_separator(left, right)
}

/// The number of leading records that go into the next page of a split.
fn fitting_count(entries: &[(Key<'_>, &[u8])], pool: &PagePool) -> usize {
    let mut count = entries.len();
    if !can_share_page(entries, pool) {
        count = split_point(entries);
    }

    // The first half may still be too large: one dissimilar key shortens the common prefix, so
    // every stored tail gets longer.
    while !can_share_page(&entries[..count], pool) {
        count /= 2;
    }
    count
}

/// Returns the index that splits two or more records into halves of about equal size. Neither half
/// is empty.
fn split_point(entries: &[(Key<'_>, &[u8])]) -> usize {
    let record_size =
        |(key, value): &(Key<'_>, &[u8])| SLOT_BYTES + LEN_BYTES + key.len() + value.len();
    let total_bytes: usize = entries.iter().map(record_size).sum();

    let mut running_bytes = 0;
    for (index, entry) in entries.iter().enumerate() {
        let next = running_bytes + record_size(entry);
        if next * 2 > total_bytes {
            // Choose the side for the record that straddles the middle, so that a large record gets
            // its own page.
            let split = if total_bytes - next > running_bytes { index + 1 } else { index };
            let split = if next > PAGE_MAX && index > 0 { index } else { split };
            return split.clamp(1, entries.len() - 1);
        }
        running_bytes = next;
    }
    entries.len() - 1
}

/// The bytes that a page needs for these records.
pub(super) fn packed_size(entries: &[(Key<'_>, &[u8])]) -> usize {
    let (Some((first, _)), Some((last, _))) = (entries.first(), entries.last()) else {
        return HEADER_BYTES;
    };

    let prefix_len = if entries.len() == 1 { first.len() } else { first.common_prefix_len(last) };
    let bytes: usize =
        entries.iter().map(|(key, value)| key.len() - prefix_len + value.len()).sum();
    HEADER_BYTES + prefix_len + entries.len() * (SLOT_BYTES + LEN_BYTES) + bytes
}

/// Packs these records into a page. Two or more records must satisfy `can_share_page`.
pub(super) fn pack(entries: &[(Key<'_>, &[u8])], pool: &mut PagePool) -> Page {
    let (Some((first, first_value)), Some((last, _))) = (entries.first(), entries.last()) else {
        return empty();
    };

    let needed_bytes = packed_size(entries);
    let is_oversized = entries.len() == 1 && needed_bytes > PAGE_MAX;
    let size = match entries.len() {
        _ if needed_bytes > PAGE_MAX => needed_bytes,
        // A large record rarely gets a neighbour, so its page needs no spare capacity.
        1 if needed_bytes > LARGE_RECORD_BYTES => needed_bytes.next_multiple_of(16),
        _ => size_class(needed_bytes).min(PAGE_MAX),
    };

    let prefix_len = if entries.len() == 1 { first.len() } else { first.common_prefix_len(last) };
    let scratch = &mut pool.scratch;
    scratch.clear();
    scratch.resize(HEADER_BYTES, 0);
    set_u16(scratch, 0, entries.len());
    set_u16(scratch, 2, prefix_len);

    first.append_prefix(prefix_len, scratch);
    let front_len = scratch.len();
    scratch.resize(front_len + SLOT_BYTES * entries.len(), 0);

    if is_oversized {
        // The zeroed slot already encodes offset 0 and an empty tail.
        let value_len = u16::try_from(first_value.len()).unwrap_or(LEN_TO_END);
        scratch.extend_from_slice(&value_len.to_le_bytes());
        scratch.extend_from_slice(first_value);
        set_u32(scratch, 4, LEN_BYTES + first_value.len());
    } else {
        let heap_bytes = needed_bytes - front_len - SLOT_BYTES * entries.len();
        scratch.resize(size - heap_bytes, 0);
        set_u32(scratch, 4, heap_bytes);
        pack_heap(entries, prefix_len, front_len, size, scratch);
    }

    debug_assert_eq!(scratch.len(), size);
    pool.finish()
}

/// Appends the heap of a page of `size` bytes, last record first, and fills the slots that begin at
/// `slots_offset`.
#[inline(always)]
fn pack_heap(
    entries: &[(Key<'_>, &[u8])],
    prefix_len: usize,
    slots_offset: usize,
    size: usize,
    page: &mut Vec<u8>,
) {
    for (index, (key, value)) in entries.iter().enumerate().rev() {
        let start = page.len();
        page.extend_from_slice(&(value.len() as u16).to_le_bytes());
        key.append_suffix(prefix_len, page);
        let tail_end = page.len();
        page.extend_from_slice(value);

        let slot = slots_offset + SLOT_BYTES * index;
        let hint = key_hint(&page[start + LEN_BYTES..tail_end]);
        page[slot..slot + 4].copy_from_slice(&hint.to_le_bytes());
        set_u16(page, slot + 4, size - start);
        set_u16(page, slot + 6, tail_end - start - LEN_BYTES);
    }
}

/// The shortest separator that is greater than `left` and not greater than `right`.
pub(super) fn shortest_separator(left: &Key<'_>, right: &Key<'_>) -> Vec<u8> {
    let len = left.common_prefix_len(right) + 1;
    let mut separator = Vec::with_capacity(len);
    right.append_prefix(len.min(right.len()), &mut separator);
    separator
}
