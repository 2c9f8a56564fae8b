//! The index of a checkpoint has one entry per leaf, keyed by the table id and the leaf's first
//! key.
//!
//! On disk the index is a list of sorted *runs*. The first run holds all entries, and each later
//! run holds the changes of one checkpoint. A run is stored in chunks that can be decoded
//! independently.
//!
//! ```text
//! record  bytes shared with the previous key | length of the rest | value length
//!         | rest of the key | value
//! value   location | number of records | log index of the last change | summaries, as records
//! ```
//! The value of a removed leaf is empty.
//!
//! On disk, the first summary of a leaf has its whole key. In memory, it shares a long prefix with
//! the leaf's first key instead. Otherwise the deletion of a long key would double its entry.

use std::borrow::Cow;

use super::{CorruptionError, Location, PartId, SummaryFn};
use crate::table::{LeafImage, LeafRef, common_prefix_len};
use crate::varint;

pub const MALFORMED: CorruptionError = CorruptionError::Malformed("its index is malformed");

/// The target size of a chunk of the index. A chunk ends as soon as it has reached this size.
pub const CHUNK_BYTES: usize = 64 << 10;

/// In memory, a summary shares a prefix of at least this length with its leaf's first key.
const SHARED_BYTES_MIN: usize = 128;

/// The number of entries that an entry counts as, in a step that handles a fixed number of them.
#[inline]
pub fn entry_weight(key_len: usize, value_len: usize) -> usize {
    1 + (key_len + value_len) / 256
}

/// The index entry of one leaf.
pub struct Entry<'a> {
    pub leaf_ref: LeafRef,
    /// The key range from this entry to the next entry has not changed after this log index.
    pub modified_index: u64,
    /// The encoded summaries of the leaf's records. See `SummaryFn`.
    pub summaries: &'a [u8],
}

impl<'a> Entry<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        self.leaf_ref.location.encode(out);
        varint::encode(self.leaf_ref.records.into(), out);
        varint::encode(self.modified_index, out);
        out.extend_from_slice(self.summaries);
    }

    pub fn to_vec(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(32 + self.summaries.len());
        self.encode(&mut value);
        value
    }

    #[inline]
    pub fn decode(mut value: &'a [u8]) -> Option<Entry<'a>> {
        let location = Location::decode(&mut value)?;
        let records = u32::try_from(varint::decode(&mut value)?).ok()?;
        let modified_index = varint::decode(&mut value)?;
        Some(Entry { leaf_ref: LeafRef { location, records }, modified_index, summaries: value })
    }

    /// Like `decode`, but for an entry that was already validated. Panics if it is malformed.
    #[inline]
    pub fn decode_trusted(value: &'a [u8]) -> Entry<'a> {
        Entry::decode(value).expect("the entry was checked when it was read")
    }
}

/// Converts an encoded entry to its form in memory, unless it already has that form.
#[inline]
pub fn shorten_summaries<'a>(index_key: &[u8], value: &'a [u8]) -> Cow<'a, [u8]> {
    recode_first_summary(index_key, value, |shared_len| shared_len >= SHARED_BYTES_MIN)
}

/// Converts an encoded entry to its form on disk.
#[inline]
pub fn expand_summaries<'a>(index_key: &[u8], value: &'a [u8]) -> Cow<'a, [u8]> {
    recode_first_summary(index_key, value, |_| false)
}

/// `should_share` gets the length of the prefix that the summary has in common with the first key.
fn recode_first_summary<'a>(
    index_key: &[u8],
    value: &'a [u8],
    should_share: fn(usize) -> bool,
) -> Cow<'a, [u8]> {
    let first_key = index_key.get(size_of::<PartId>()..).unwrap_or_default();
    let recode = || {
        let entry = Entry::decode(value).filter(|entry| !entry.summaries.is_empty())?;
        let mut later_summaries = entry.summaries;
        let mut key = first_key.to_vec();
        let summary = decode_record(&mut later_summaries, &mut key)?;

        let mut encoder = RecordEncoder::default();
        if should_share(common_prefix_len(first_key, &key)) {
            encoder.last_key = first_key.to_vec();
        }
        encoder.push(&key, summary);
        encoder.bytes.extend_from_slice(later_summaries);
        Some(Entry { summaries: &encoder.bytes, ..entry }.to_vec())
    };

    let new_value = if first_key.len() < SHARED_BYTES_MIN { None } else { recode() };
    new_value.map_or(Cow::Borrowed(value), Cow::Owned)
}

/// Encodes records in key order, with prefix compression of the keys.
#[derive(Default)]
pub struct RecordEncoder {
    pub bytes: Vec<u8>,
    pub last_key: Vec<u8>,
}

impl RecordEncoder {
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.last_key.clear();
    }

    /// Replaces the encoder's contents with the record summaries (see `SummaryFn`) of the leaf
    /// `image`. Also sets `key` to the leaf's key in the index.
    pub fn summarize_leaf(
        &mut self,
        id: PartId,
        image: &LeafImage,
        summary_fn: Option<SummaryFn>,
        key: &mut Vec<u8>,
    ) {
        self.clear();
        if let Some(summary_fn) = summary_fn {
            for (record_key, value) in image.records() {
                if let Some(length) = summary_fn(record_key, value) {
                    record_key.copy_to(key);
                    self.push(key, &value[..length]);
                }
            }
        }

        key.clear();
        key.extend_from_slice(&id);
        image.first_key().append_to(key);
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let shared_len = common_prefix_len(&self.last_key, key);
        for number in [shared_len, key.len() - shared_len, value.len()] {
            varint::encode(number as u64, &mut self.bytes);
        }
        self.bytes.extend_from_slice(&key[shared_len..]);
        self.bytes.extend_from_slice(value);

        self.last_key.truncate(shared_len);
        self.last_key.extend_from_slice(&key[shared_len..]);
    }
}

/// Decodes the next record and returns its value. `key` must hold the previous key and is updated
/// in place.
#[inline(always)]
pub fn decode_record<'a>(input: &mut &'a [u8], key: &mut Vec<u8>) -> Option<&'a [u8]> {
    let shared_len = varint::decode(input)?;
    let suffix_len = varint::decode(input)?;
    let value_len = varint::decode(input)?;

    key.truncate(usize::try_from(shared_len).ok().filter(|shared_len| *shared_len <= key.len())?);
    key.extend_from_slice(varint::take_bytes(input, suffix_len)?);
    varint::take_bytes(input, value_len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_summary_is_short_in_memory_and_whole_on_disk() {
        let key = |last_byte| [&[b'k'; 5000][..], &[last_byte]].concat();
        let index_key = [&[1, 0][..], &key(1)].concat();
        let mut summaries = RecordEncoder::default();
        summaries.push(&key(2), b"first");
        summaries.push(&key(3), b"second");

        let location = Location { offset: 7, len: 9, checksum: 11 };
        let leaf_ref = LeafRef { location, records: 3 };
        let on_disk = Entry { leaf_ref, modified_index: 5, summaries: &summaries.bytes }.to_vec();
        let in_memory = shorten_summaries(&index_key, &on_disk);

        assert!(in_memory.len() < 100);
        assert_eq!(shorten_summaries(&index_key, &in_memory), in_memory);
        assert_eq!(expand_summaries(&index_key, &in_memory), on_disk);
        assert!(shorten_summaries(&index_key, &[]).is_empty());
    }
}
