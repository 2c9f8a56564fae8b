//! The manifest of a checkpoint: all that is needed to find and to check the rest.
//!
//! ```text
//! number of the next strip | parts | blocks | runs, each a list of homes
//! part   id, 2 bytes | 1 if it has notes | records | bytes | digest u128
//! block  id of the trail | number of its first entry | entries | log index of its last change | home
//! ```
//! Each list begins with its length. Numbers without a type are `varint`s.

use super::{Damaged, Home, PartId};
use crate::varint;

#[derive(Clone, Debug, Default)]
pub struct Manifest {
    pub next_strip: u64,
    /// Sorted by id.
    pub parts: Vec<Part>,
    /// Sorted by trail and number.
    pub blocks: Vec<TrailBlock>,
    pub runs: Vec<Vec<Home>>,
}

#[derive(Clone, Copy, Debug)]
pub struct Part {
    pub id: PartId,
    pub has_notes: bool,
    pub count: u64,
    pub bytes: u64,
    pub digest: u128,
}

/// A block of a trail. It is stored as the ends of its entries, followed by their bytes.
#[derive(Clone, Copy, Debug)]
pub struct TrailBlock {
    pub id: PartId,
    pub first: u64,
    pub entries: u64,
    pub since: u64,
    pub home: Home,
}

impl TrailBlock {
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.id);
        [self.first, self.entries, self.since].into_iter().for_each(|n| varint::write(n, out));
        self.home.write(out);
    }

    pub fn take(input: &mut &[u8]) -> Option<TrailBlock> {
        let (id, first, entries) = (varint::array(input)?, varint::take(input)?, varint::take(input)?);
        Some(TrailBlock { id, first, entries, since: varint::take(input)?, home: Home::take(input)? })
    }
}

impl Manifest {
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        varint::write(self.next_strip, &mut out);
        write_list(&self.parts, &mut out, |part, out| {
            out.extend_from_slice(&part.id);
            [part.has_notes.into(), part.count, part.bytes].into_iter().for_each(|n| varint::write(n, out));
            out.extend_from_slice(&part.digest.to_le_bytes());
        });
        write_list(&self.blocks, &mut out, TrailBlock::write);
        write_list(&self.runs, &mut out, |run, out| write_list(run, out, |home, out| home.write(out)));
        out
    }

    pub fn decode(bytes: &[u8]) -> Result<Manifest, Damaged> {
        Manifest::parse(bytes).ok_or(Damaged::Shape("its manifest is malformed"))
    }

    fn parse(mut bytes: &[u8]) -> Option<Manifest> {
        let input = &mut bytes;
        let next_strip = varint::take(input)?;
        let parts = take_list(input, |input| {
            let (id, has_notes) = (varint::array(input)?, varint::take(input)? == 1);
            let (count, bytes) = (varint::take(input)?, varint::take(input)?);
            Some(Part { id, has_notes, count, bytes, digest: u128::from_le_bytes(varint::array(input)?) })
        })?;
        let blocks = take_list(input, TrailBlock::take)?;
        let runs = take_list(input, |input| take_list(input, Home::take))?;
        let is_valid = input.is_empty() && parts.is_sorted_by(|a, b| a.id < b.id);
        is_valid.then_some(Manifest { next_strip, parts, blocks, runs })
    }

    pub fn pieces(&self) -> impl Iterator<Item = Home> {
        self.runs.iter().flatten().copied()
    }
}

fn write_list<T>(items: &[T], out: &mut Vec<u8>, write: impl Fn(&T, &mut Vec<u8>)) {
    varint::write(items.len() as u64, out);
    items.iter().for_each(|item| write(item, out));
}

fn take_list<T>(input: &mut &[u8], take: impl Fn(&mut &[u8]) -> Option<T>) -> Option<Vec<T>> {
    (0..varint::take(input)?).map(|_| take(input)).collect()
}
