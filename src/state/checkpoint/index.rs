//! The index of a checkpoint: an entry for each leaf, by the id of its table and its first key.
//!
//! On disk the index is a list of sorted *runs*. The first holds all entries, and each later one the changes of one checkpoint.
//! A run is stored in pieces that can be decoded alone.
//!
//! ```text
//! record  bytes shared with the previous key | length of the rest | value length | rest of the key | value
//! value   home | number of records | notes, as records;  empty if the leaf is gone
//! ```

use std::collections::VecDeque;
use std::ops::Range;

use quorate_base::Block;

use super::{Damaged, Home};
use crate::varint;

pub const MALFORMED: Damaged = Damaged::Shape("its index is malformed");

/// The value of a record of the index.
pub struct Entry<'a> {
    pub home: Home,
    pub records: u32,
    pub notes: &'a [u8],
}

impl<'a> Entry<'a> {
    pub fn write(&self, out: &mut Vec<u8>) {
        self.home.write(out);
        varint::write(self.records.into(), out);
        out.extend_from_slice(self.notes);
    }

    #[inline]
    pub fn open(mut value: &'a [u8]) -> Option<Entry<'a>> {
        let home = Home::take(&mut value)?;
        let records = u32::try_from(varint::take(&mut value)?).ok()?;
        Some(Entry { home, records, notes: value })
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

/// A position in a run.
struct Cursor {
    pieces: VecDeque<Block>,
    key: Vec<u8>,
    /// The current value in the first piece. The next record follows it.
    value: Range<usize>,
}

impl Cursor {
    /// Returns false at the end of the run.
    #[inline]
    fn advance(&mut self) -> Result<bool, Damaged> {
        if self.pieces.front().is_some_and(|piece| piece.len() == self.value.end) {
            self.pieces.pop_front();
            self.value = 0..0;
        }
        let Some(piece) = self.pieces.front() else { return Ok(false) };
        let mut rest = &piece[self.value.end..];
        let value = unpack(&mut rest, &mut self.key).ok_or(MALFORMED)?;
        let end = piece.len() - rest.len();
        self.value = end - value.len()..end;
        Ok(true)
    }
}

/// Merges runs. Of several records with one key, that of the newest run counts.
pub struct Merge {
    /// The oldest run first.
    cursors: Vec<Cursor>,
    /// The cursors that are not at their end, with the next one to take last.
    order: Vec<usize>,
    last: Vec<u8>,
}

impl Merge {
    pub fn new(runs: Vec<VecDeque<Block>>) -> Result<Merge, Damaged> {
        let cursors = runs.into_iter().map(|pieces| Cursor { pieces, key: Vec::new(), value: 0..0 });
        let mut merge = Merge { cursors: cursors.collect(), order: Vec::new(), last: Vec::new() };
        for run in 0..merge.cursors.len() {
            merge.advance(run)?;
        }
        Ok(merge)
    }

    /// Passes on the entries among the next `count` records. Returns true at the end.
    pub fn run(
        &mut self,
        count: usize,
        mut each: impl FnMut(&[u8], &[u8]) -> Result<(), Damaged>,
    ) -> Result<bool, Damaged> {
        for _ in 0..count {
            let Some(run) = self.order.pop() else { break };
            let Cursor { pieces, key, value } = &self.cursors[run];
            match key.cmp(&self.last) {
                std::cmp::Ordering::Less => return Err(MALFORMED),
                std::cmp::Ordering::Equal => {}
                std::cmp::Ordering::Greater => {
                    self.last.clone_from(key);
                    if !value.is_empty() {
                        each(key, &pieces[0][value.clone()])?;
                    }
                }
            }
            self.advance(run)?;
        }
        Ok(self.order.is_empty())
    }

    #[inline]
    fn advance(&mut self, run: usize) -> Result<(), Damaged> {
        if self.cursors[run].advance()? {
            let key = &self.cursors[run].key;
            let is_later = |&other: &usize| self.cursors[other].key.cmp(key).then(run.cmp(&other)).is_gt();
            // Most records are in the first run, so the same cursor is usually next again.
            match self.order.last().is_none_or(is_later) {
                true => self.order.push(run),
                false => self.order.insert(self.order.partition_point(is_later), run),
            }
        }
        Ok(())
    }
}
