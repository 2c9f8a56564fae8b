//! The canonical form of a leaf, in which checkpoints store it. It depends only on the records, not
//! on the page's history.
//!
//! ```text
//! records | prefix length | prefix that all keys share
//! per record: tail length | value length | tail of the key | value
//! ```
//! All numbers are `varint`s.
//!
//! A leaf's checksum is the low 64 bits of its records' contribution to the table's digest. The
//! checksums in a checkpoint's index therefore add up to the low half of the digest, and two
//! checkpoints can be compared without reading any leaf.

use quorate_base::checksum::hash64;

use super::leaf::LeafRef;
use super::page::{self, Key, PAGE_MAX, Page, PageView};
use super::page_pool::PagePool;
use super::{KEY_MAX, prefetch_lines, record_hash};
use crate::location::CorruptionError;
use crate::varint;

/// An immutable copy-on-write reference to a leaf's page.
pub(crate) struct LeafImage(pub(super) Page);

impl LeafImage {
    pub(super) fn into_page(self) -> Page {
        self.0
    }

    /// An upper bound on the size of the canonical form.
    pub fn size(&self) -> usize {
        self.0.len()
    }

    /// Prefetches the page, or its beginning if it is large.
    pub fn prefetch(&self) {
        prefetch_lines(self.0[..].as_ptr(), self.size().min(PAGE_MAX).div_ceil(64));
    }

    pub fn count(&self) -> usize {
        PageView(&self.0).count()
    }

    pub fn first_key(&self) -> Key<'_> {
        PageView(&self.0).key(0)
    }

    pub fn records(&self) -> impl Iterator<Item = (Key<'_>, &[u8])> {
        page::entries(PageView(&self.0))
    }

    /// Appends the canonical form and returns the leaf's checksum.
    pub fn encode(&self, out: &mut Vec<u8>) -> u64 {
        let first = self.first_key();
        let last = PageView(&self.0).key(self.count() - 1);
        let prefix_len = first.common_prefix_len(&last);

        varint::encode(self.count() as u64, out);
        varint::encode(prefix_len as u64, out);
        first.append_to(out);
        out.truncate(out.len() - (first.len() - prefix_len));

        let mut checksum = 0u64;
        for (key, value) in self.records() {
            // The end of `out` serves as a buffer for the whole key.
            let end = out.len();
            key.append_to(out);
            checksum = checksum.wrapping_add(record_hash(hash64(&out[end..]), value) as u64);
            out.truncate(end);

            varint::encode((key.len() - prefix_len) as u64, out);
            varint::encode(value.len() as u64, out);
            key.append_suffix(prefix_len, out);
            out.extend_from_slice(value);
        }
        checksum
    }
}

/// The most bytes that precede the end of the first key in the canonical form, besides that key.
pub(super) const HEAD_OVERHEAD_BYTES: usize = 16;

/// Parses the first key from the beginning of a leaf's canonical form.
pub(super) fn parse_first_key(mut head: &[u8]) -> Option<Key<'_>> {
    let input = &mut head;
    let _count = varint::decode(input)?;
    let prefix_len = varint::decode(input)?;
    let prefix = varint::take_bytes(input, prefix_len)?;

    let tail_len = varint::decode(input)?;
    let _value_len = varint::decode(input)?;
    Some(Key::new(prefix, varint::take_bytes(input, tail_len)?))
}

type Records<'a> = Vec<(Key<'a>, &'a [u8])>;

/// Decodes leaves from their canonical form, reusing its buffers.
#[derive(Default)]
pub(crate) struct LeafDecoder {
    pool: PagePool,
    key: Vec<u8>,
}

impl LeafDecoder {
    /// Verifies `bytes` against `leaf_ref` and builds a page from them.
    pub fn decode(
        &mut self,
        leaf_ref: LeafRef,
        bytes: &[u8],
    ) -> Result<LeafImage, CorruptionError> {
        let records = self.verify(leaf_ref, bytes)?;
        Ok(LeafImage(page::pack(&records, &mut self.pool)))
    }

    /// Parses the records in `bytes`, and verifies their count and checksum against `leaf_ref`.
    pub fn verify<'a>(
        &mut self,
        leaf_ref: LeafRef,
        bytes: &'a [u8],
    ) -> Result<Records<'a>, CorruptionError> {
        let is_valid = |(records, checksum): &(Records<'_>, u64)| {
            records.len() == leaf_ref.records as usize
                && *checksum == { leaf_ref.location.checksum }
        };
        match self.parse(bytes).filter(is_valid) {
            Some((records, _)) => Ok(records),
            None => Err(CorruptionError::Checksum { offset: leaf_ref.location.offset }),
        }
    }

    /// Packs sorted records into a page. Returns `None` if `records` is empty or does not fit.
    pub fn pack(&mut self, records: &Records<'_>) -> Option<LeafImage> {
        fits(records).then(|| LeafImage(page::pack(records, &mut self.pool)))
    }

    /// Parses the records and computes their checksum. Returns `None` if the leaf is malformed.
    pub fn parse<'a>(&mut self, mut bytes: &'a [u8]) -> Option<(Records<'a>, u64)> {
        let input = &mut bytes;
        let count = varint::decode(input)?;
        let prefix_len = varint::decode(input)?;
        let prefix = varint::take_bytes(input, prefix_len)?;

        let mut records = Vec::with_capacity((count as usize).min(PAGE_MAX));
        let mut checksum = 0u64;
        let mut previous = None;
        for _ in 0..count {
            let tail_len = varint::decode(input)?;
            let value_len = varint::decode(input)?;
            let tail = varint::take_bytes(input, tail_len)?;
            let value = varint::take_bytes(input, value_len)?;

            let key = Key::new(prefix, tail);
            if key.len() > KEY_MAX
                || previous.replace(tail).is_some_and(|previous| previous >= tail)
            {
                return None;
            }

            key.copy_to(&mut self.key);
            checksum = checksum.wrapping_add(record_hash(hash64(&self.key), value) as u64);
            records.push((key, value));
        }

        (fits(&records) && input.is_empty()).then_some((records, checksum))
    }
}

fn fits(records: &Records<'_>) -> bool {
    records.len() == 1 || records.len() > 1 && page::packed_size(records) <= PAGE_MAX
}
