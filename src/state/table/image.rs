//! The canonical form of a leaf, in which checkpoints store it. It depends only on the records, not on the page's history.
//!
//! ```text
//! records | prefix length | prefix that all keys share | per record: tail length | value length | tail of the key | value
//! ```
//! All numbers are `varint`s.

use quorate_base::sum::hash64;

use super::page::{self, Key, PAGE_MAX, Page, View};
use super::tray::Tray;
use super::{KEY_MAX, content, fetch};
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

    pub fn write(&self, out: &mut Vec<u8>) {
        let (first, last) = (self.first_key(), View(&self.0).key(self.count() - 1));
        let shared = first.shared_with(&last);
        varint::write(self.count() as u64, out);
        varint::write(shared as u64, out);
        first.append_to(out);
        out.truncate(out.len() - (first.len() - shared));
        for (key, value) in self.records() {
            varint::write((key.len() - shared) as u64, out);
            varint::write(value.len() as u64, out);
            key.tail_after(shared, out);
            out.extend_from_slice(value);
        }
    }
}

/// Turns canonical forms into pages. It keeps its buffers from one leaf to the next.
#[derive(Default)]
pub(crate) struct Unpacker {
    tray: Tray,
    key: Vec<u8>,
}

impl Unpacker {
    /// The page and the digest of its records. `None`: the bytes are not a valid leaf.
    pub(super) fn unpack(&mut self, mut bytes: &[u8]) -> Option<(Page, u128)> {
        let input = &mut bytes;
        let (count, shared) = (varint::take(input)?, varint::take(input)?);
        let prefix = varint::bytes(input, shared)?;
        let mut entries = Vec::with_capacity((count as usize).min(PAGE_MAX));
        let (mut digest, mut previous) = (0u128, None);
        for _ in 0..count {
            let (tail, value) = (varint::take(input)?, varint::take(input)?);
            let (tail, value) = (varint::bytes(input, tail)?, varint::bytes(input, value)?);
            let key = Key::of(prefix, tail);
            if key.len() > KEY_MAX || previous.replace(tail).is_some_and(|previous| previous >= tail) {
                return None;
            }
            key.copy_to(&mut self.key);
            digest = digest.wrapping_add(content(hash64(&self.key), value));
            entries.push((key, value));
        }
        let fits = count == 1 || count > 1 && page::packed(&entries) <= PAGE_MAX;
        (fits && input.is_empty()).then(|| (page::pack(&entries, &mut self.tray), digest))
    }
}
