//! The canonical form of a leaf, in which checkpoints store it. It depends only on the records, not on the page's history.
//!
//! ```text
//! records | prefix length | prefix that all keys share | per record: tail length | value length | tail of the key | value
//! ```
//! All numbers are `varint`s.
//!
//! A leaf's *check* is the low half of its records' contribution to the table's digest. So the checks in the index add up to the
//! digest, and a checkpoint can be compared with a peer's without reading any leaf.

use quorate_base::planted::{self, Bug};
use quorate_base::sum::hash64;

use super::leaf::Away;
use super::page::{self, Key, PAGE_MAX, Page, View};
use super::tray::Tray;
use super::{KEY_MAX, content, fetch};
use crate::checkpoint::Damaged;
use crate::varint;

/// The records of a leaf at one moment. It shares the page with the table until the table changes it.
pub(crate) struct Image(pub(super) Page);

impl Image {
    /// At least the size of the canonical form.
    pub fn size(&self) -> usize {
        self.0.len()
    }

    /// Prefetches the page, or its beginning if it is large.
    pub fn prefetch(&self) {
        (0..self.size().min(PAGE_MAX)).step_by(64).for_each(|at| fetch(self.0.as_ptr().wrapping_add(at)));
    }

    pub fn count(&self) -> usize {
        View(&self.0).count()
    }

    pub fn first_key(&self) -> Key<'_> {
        View(&self.0).key(0)
    }

    pub fn records(&self) -> impl Iterator<Item = (Key<'_>, &[u8])> {
        page::entries(View(&self.0))
    }

    /// Appends the canonical form, and returns the leaf's check.
    pub fn write(&self, out: &mut Vec<u8>) -> u64 {
        let (first, last) = (self.first_key(), View(&self.0).key(self.count() - 1));
        let shared = first.shared_with(&last);
        varint::write(self.count() as u64, out);
        varint::write(shared as u64, out);
        first.append_to(out);
        out.truncate(out.len() - (first.len() - shared));
        let mut check = 0u64;
        for (key, value) in self.records() {
            let end = out.len();
            key.append_to(out);
            check = check.wrapping_add(content(hash64(&out[end..]), value) as u64);
            out.truncate(end);
            varint::write((key.len() - shared) as u64, out);
            varint::write(value.len() as u64, out);
            key.tail_after(shared, out);
            out.extend_from_slice(value);
        }
        check
    }
}

type Records<'a> = Vec<(Key<'a>, &'a [u8])>;

/// Turns canonical forms into pages. It keeps its buffers from one leaf to the next.
#[derive(Default)]
pub(crate) struct Unpacker {
    tray: Tray,
    key: Vec<u8>,
}

impl Unpacker {
    /// Makes a page of the bytes of a leaf, if they match its entry in the index.
    pub fn unpack(&mut self, away: Away, bytes: &[u8]) -> Result<Image, Damaged> {
        let records = self.check(away, bytes)?;
        Ok(Image(page::pack(&records, &mut self.tray)))
    }

    /// Returns the records of a leaf, if they match its entry in the index.
    pub fn check<'a>(&mut self, away: Away, bytes: &'a [u8]) -> Result<Records<'a>, Damaged> {
        let is_trusted = planted::is(Bug::SkipLeafCheck);
        let is_right = |(records, check): &(Records<'_>, u64)| {
            (records.len() == away.records as usize && *check == { away.home.check }) || is_trusted
        };
        Ok(self.parse(bytes).filter(is_right).ok_or(Damaged::Check { at: away.home.at })?.0)
    }

    /// Makes a page of records in key order. `None`: there are none, or they do not fit.
    pub fn pack(&mut self, records: &Records<'_>) -> Option<Image> {
        fits(records).then(|| Image(page::pack(records, &mut self.tray)))
    }

    /// The records and their check. `None`: the bytes are not a valid leaf.
    pub fn parse<'a>(&mut self, mut bytes: &'a [u8]) -> Option<(Records<'a>, u64)> {
        let input = &mut bytes;
        let (count, shared) = (varint::take(input)?, varint::take(input)?);
        let prefix = varint::bytes(input, shared)?;
        let mut records = Vec::with_capacity((count as usize).min(PAGE_MAX));
        let (mut check, mut previous) = (0u64, None);
        for _ in 0..count {
            let (tail, value) = (varint::take(input)?, varint::take(input)?);
            let (tail, value) = (varint::bytes(input, tail)?, varint::bytes(input, value)?);
            let key = Key::of(prefix, tail);
            if key.len() > KEY_MAX || previous.replace(tail).is_some_and(|previous| previous >= tail) {
                return None;
            }
            key.copy_to(&mut self.key);
            check = check.wrapping_add(content(hash64(&self.key), value) as u64);
            records.push((key, value));
        }
        (fits(&records) && input.is_empty()).then_some((records, check))
    }
}

fn fits(records: &Records<'_>) -> bool {
    records.len() == 1 || records.len() > 1 && page::packed(records) <= PAGE_MAX
}
