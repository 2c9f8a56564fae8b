//! The links between the entries of a trail that follow each other, with shortcuts.
//!
//! For every entry this stores, as distances, the entry that it follows, the entry that follows it, and an earlier
//! entry of the same chain to jump to. The jumps form a skew-binary list: their lengths in a chain are 1, 1, 3, 1, 1,
//! 3, 7, ..., so that any entry in a chain of n is reached in about 2 log2 n steps, and the jump of a new entry is
//! computed from two earlier ones. Linking an entry touches several others, which may be anywhere in memory. So entries
//! are linked later, many at a time, and the processor can fetch their memory at once.

use std::collections::VecDeque;
use std::ops::Range;

use crate::table::fetch;

/// Entries in a chunk. A list of chunks can grow without copying their content.
const CHUNK: usize = 4096;
/// The maximum number of entries that wait to be linked.
pub(super) const LATE: u64 = 256;
/// Bits of a jump's distance: 134 million entries. Longer jumps are not stored.
const FAR: u32 = 27;

#[derive(Default)]
pub(super) struct Links {
    chunks: VecDeque<Box<[Link; CHUNK]>>,
    /// The number of the first chunk: that of its first entry, divided by `CHUNK`.
    front: u64,
    first: u64,
    end: u64,
    /// Entries before this one are linked.
    linked: u64,
}

/// Distances; 0 means none.
#[derive(Clone, Copy, Default)]
struct Link {
    /// `u32::MAX`: so far back that the entry has certainly been dropped.
    back: u32,
    next: u32,
    /// The rank in the upper bits, the distance in the lower ones. A jump of rank r skips 2^r - 1 entries of the chain.
    jump: u32,
}

impl Link {
    fn rank(self) -> u32 {
        self.jump >> FAR
    }

    fn back_from(self, number: u64) -> Option<u64> {
        number.checked_sub(u64::from(self.back)).filter(|_| self.back > 0)
    }

    fn jump_from(self, number: u64) -> Option<u64> {
        let distance = u64::from(self.jump & ((1 << FAR) - 1));
        number.checked_sub(distance).filter(|_| distance > 0)
    }

    fn set_jump(&mut self, rank: u32, distance: u64) {
        if distance < 1 << FAR && rank < 1 << (u32::BITS - FAR) {
            self.jump = rank << FAR | distance as u32;
        }
    }
}

impl Links {
    fn place(&self, number: u64) -> (usize, usize) {
        ((number / CHUNK as u64 - self.front) as usize, (number % CHUNK as u64) as usize)
    }

    fn at(&self, number: u64) -> Link {
        let (chunk, at) = self.place(number);
        self.chunks[chunk][at]
    }

    fn at_mut(&mut self, number: u64) -> &mut Link {
        let (chunk, at) = self.place(number);
        &mut self.chunks[chunk][at]
    }

    /// Entries are added in order; the first may have any number.
    pub fn push(&mut self, number: u64, back: u64) {
        if self.chunks.is_empty() {
            (self.front, self.first, self.linked) = (number / CHUNK as u64, number, number);
        }
        if self.place(number).0 == self.chunks.len() {
            self.chunks.push_back(Box::new([Link::default(); CHUNK]));
        }
        *self.at_mut(number) = Link { back: u32::try_from(back).unwrap_or(u32::MAX), ..Link::default() };
        self.end = number + 1;
        if self.end - self.linked >= LATE {
            self.link_late();
        }
    }

    fn link_late(&mut self) {
        let late = self.linked.max(self.first)..self.end;
        self.foresee(late.clone());
        for number in late {
            let mut link = self.at(number);
            let Some(back) = link.back_from(number).filter(|back| *back >= self.first) else { continue };
            let before = self.at(back);
            // Entries in the trail are in memory, so there are fewer than 2^32: those would take a hundred gigabytes.
            self.at_mut(back).next = (number - back) as u32;
            link.set_jump(1, number - back);
            if let Some(over) = before.jump_from(back).filter(|over| *over >= self.first) {
                let other = self.at(over);
                if other.rank() == before.rank()
                    && let Some(to) = other.jump_from(over)
                {
                    link.set_jump(before.rank() + 1, number - to);
                }
            }
            self.at_mut(number).jump = link.jump;
        }
        self.linked = self.end;
    }

    /// Prefetches the memory that linking these entries will touch: the previous entry of each chain, then the target of that
    /// entry's jump.
    fn foresee(&self, numbers: Range<u64>) {
        let is_kept = |number: &u64| *number >= self.first;
        let touch = |number| {
            let (chunk, at) = self.place(number);
            fetch((&raw const self.chunks[chunk][at]).cast());
        };
        let backs = numbers.filter_map(|number| self.at(number).back_from(number)).filter(is_kept);
        backs.clone().for_each(touch);
        backs.filter_map(|back| self.at(back).jump_from(back)).filter(is_kept).for_each(touch);
    }

    pub fn let_go(&mut self, below: u64) {
        self.first = self.first.max(below);
        while self.front < below / CHUNK as u64 && self.chunks.len() > 1 {
            self.chunks.pop_front();
            self.front += 1;
        }
    }

    pub fn next(&self, number: u64) -> Option<u64> {
        let next = self.at(number).next;
        if next > 0 {
            return Some(number + u64::from(next));
        }
        (self.linked.max(number + 1)..self.end).find(|late| self.at(*late).back_from(*late) == Some(number))
    }

    pub fn back(&self, mut number: u64, limit: u64, steps: &mut usize) -> u64 {
        let limit = limit.max(self.first);
        let on = |to: Option<u64>| to.filter(|to| *to >= limit);
        loop {
            let link = self.at(number);
            match on(link.jump_from(number)).or_else(|| on(link.back_from(number))) {
                Some(to) => number = to,
                None => return number,
            }
            *steps += 1;
        }
    }
}
