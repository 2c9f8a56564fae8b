//! The index of a checkpoint: an entry for each leaf, by the id of its table and its first key.
//!
//! On disk the index is a list of sorted *runs*. The first holds all entries, and each later one the changes of one checkpoint.
//! A run is stored in pieces that can be decoded alone.
//!
//! ```text
//! record  bytes shared with the previous key | length of the rest | value length | rest of the key | value
//! value   home | number of records | log index of its last change | notes, as records;  empty if the leaf is gone
//! ```

use super::{Damaged, Home, Note, PartId};
use crate::table::{Away, Image};
use crate::varint;

pub const MALFORMED: Damaged = Damaged::Shape("its index is malformed");

/// A piece of a run ends with the record that reaches this size.
pub const PIECE: usize = 64 << 10;

/// The value of a record of the index.
pub struct Entry<'a> {
    pub away: Away,
    /// The records from this entry's key to the next one's have not changed after this log index.
    pub since: u64,
    pub notes: &'a [u8],
}

impl<'a> Entry<'a> {
    pub fn write(&self, out: &mut Vec<u8>) {
        self.away.home.write(out);
        varint::write(self.away.records.into(), out);
        varint::write(self.since, out);
        out.extend_from_slice(self.notes);
    }

    pub fn to_vec(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(32 + self.notes.len());
        self.write(&mut value);
        value
    }

    #[inline]
    pub fn open(mut value: &'a [u8]) -> Option<Entry<'a>> {
        let home = Home::take(&mut value)?;
        let records = u32::try_from(varint::take(&mut value)?).ok()?;
        Some(Entry { away: Away { home, records }, since: varint::take(&mut value)?, notes: value })
    }

    /// Like `open`, for an entry that was checked before.
    #[inline]
    pub fn of(value: &'a [u8]) -> Entry<'a> {
        Entry::open(value).expect("the entry was checked when it was read")
    }
}

/// The length of the prefix that two keys share.
#[inline]
pub fn shared(one: &[u8], other: &[u8]) -> usize {
    let words = one.as_chunks::<8>().0.iter().zip(other.as_chunks::<8>().0);
    let equal = 8 * words.take_while(|(a, b)| a == b).count();
    equal + one[equal..].iter().zip(&other[equal..]).take_while(|(a, b)| a == b).count()
}

/// Encodes records in key order.
#[derive(Default)]
pub struct Packer {
    pub bytes: Vec<u8>,
    /// The last key.
    pub key: Vec<u8>,
}

impl Packer {
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.key.clear();
    }

    /// Replaces the records by the notes of this leaf, and `key` by the leaf's key in the index.
    pub fn describe(&mut self, id: PartId, image: &Image, note: Option<Note>, key: &mut Vec<u8>) {
        self.clear();
        if let Some(note) = note {
            for (noted, value) in image.records() {
                if let Some(length) = note(noted, value) {
                    noted.copy_to(key);
                    self.push(key, &value[..length]);
                }
            }
        }
        key.clear();
        key.extend_from_slice(&id);
        image.first_key().append_to(key);
    }

    pub fn push(&mut self, key: &[u8], value: &[u8]) {
        let shared = shared(&self.key, key);
        for number in [shared, key.len() - shared, value.len()] {
            varint::write(number as u64, &mut self.bytes);
        }
        self.bytes.extend_from_slice(&key[shared..]);
        self.bytes.extend_from_slice(value);
        self.key.truncate(shared);
        self.key.extend_from_slice(&key[shared..]);
    }
}

/// Decodes the next record. `key` holds the previous key, and then this one. Returns the value.
#[inline(always)]
pub fn unpack<'a>(input: &mut &'a [u8], key: &mut Vec<u8>) -> Option<&'a [u8]> {
    let (shared, rest, value) = (varint::take(input)?, varint::take(input)?, varint::take(input)?);
    key.truncate(usize::try_from(shared).ok().filter(|shared| *shared <= key.len())?);
    key.extend_from_slice(varint::bytes(input, rest)?);
    varint::bytes(input, value)
}
