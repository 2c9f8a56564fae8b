//! Appends to the stream, and cuts it into strips.

use std::collections::VecDeque;

use quorate_base::{Block, BlockMut};

use super::Home;
use super::ledger::Usage;

pub(super) struct Appender {
    pub usage: Usage,
    /// The number of the strip that is being filled.
    pub next_strip: u64,
    strip: BlockMut,
    /// Strips that the caller has yet to take, with their numbers.
    pub full: VecDeque<(u64, Block)>,
}

impl Appender {
    pub fn new(usage: Usage, next_strip: u64) -> Appender {
        Appender { usage, next_strip, strip: BlockMut::with_capacity(0), full: VecDeque::new() }
    }

    pub fn append(&mut self, bytes: &[u8], check: u64) -> Home {
        let size = self.usage.strip_bytes as usize;
        let at = self.next_strip * size as u64 + self.strip.len() as u64;
        let mut rest = bytes;
        while !rest.is_empty() {
            if self.strip.is_empty() {
                self.strip = BlockMut::with_capacity(size);
                self.usage.strips.push((self.next_strip, 0));
            }
            let (part, more) = rest.split_at(rest.len().min(size - self.strip.len()));
            self.strip.extend(part);
            self.usage.strips.last_mut().expect("added above").1 += part.len() as u64;
            rest = more;
            if self.strip.len() == size {
                self.close_strip();
            }
        }
        Home { at, len: bytes.len() as u32, check }
    }

    /// Fills the rest of the current strip with zeros.
    pub fn close_strip(&mut self) {
        if !self.strip.is_empty() {
            self.strip.grow(self.usage.strip_bytes as usize - self.strip.len());
            let strip = std::mem::replace(&mut self.strip, BlockMut::with_capacity(0));
            self.full.push_back((self.next_strip, strip.freeze()));
            self.next_strip += 1;
        }
    }

    /// The numbers of the strips that are in use. Forgets the others.
    pub fn used_strips(&mut self) -> Vec<u64> {
        self.usage.strips.retain(|(_, used)| *used > 0);
        self.usage.strips.iter().map(|strip| strip.0).collect()
    }
}
