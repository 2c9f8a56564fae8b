//! Merges the runs of an index, while their pieces are still being read.

use std::collections::VecDeque;
use std::ops::Range;

use quorate_base::sum::hash64;

use super::index::{MALFORMED, unpack};
use super::{Damaged, Home, Read, Tag};

/// The pieces of a run that are read ahead of the merge, if it must not hold all of them.
pub const AHEAD: usize = 4;

pub enum Next {
    /// `Runs::entry` returns it.
    Entry,
    /// A piece has not arrived yet.
    Wait,
    End,
}

/// A position in a run.
#[derive(Clone)]
struct Cursor {
    homes: Vec<Home>,
    /// The number of pieces that were decoded completely.
    done: usize,
    /// The following pieces, as far as they were requested.
    pieces: VecDeque<Option<std::sync::Arc<[u8]>>>,
    key: Vec<u8>,
    /// The current value in the first piece. The next record follows it.
    value: Range<usize>,
}

impl Cursor {
    #[inline]
    fn advance(&mut self) -> Result<Next, Damaged> {
        if matches!(self.pieces.front(), Some(Some(piece)) if piece.len() == self.value.end) {
            self.pieces.pop_front();
            (self.done, self.value) = (self.done + 1, 0..0);
        }
        let Some(Some(piece)) = self.pieces.front() else {
            return Ok(if self.done == self.homes.len() { Next::End } else { Next::Wait });
        };
        let mut rest = &piece[self.value.end..];
        let value = unpack(&mut rest, &mut self.key).ok_or(MALFORMED)?;
        let end = piece.len() - rest.len();
        self.value = end - value.len()..end;
        Ok(Next::Entry)
    }
}

/// Of several records with one key, that of the newest run counts.
#[derive(Clone)]
pub struct Runs {
    /// The oldest run first.
    cursors: Vec<Cursor>,
    /// The cursors that are at a record, with the next one to take last.
    order: Vec<usize>,
    /// The cursors whose record was taken. After `Next::Entry`, that is only the entry's.
    taken: Vec<usize>,
    last: Vec<u8>,
}

impl Runs {
    pub fn new(runs: &[Vec<Home>]) -> Runs {
        let cursor = |homes: &Vec<Home>| Cursor {
            homes: homes.clone(),
            done: 0,
            pieces: VecDeque::new(),
            key: Vec::new(),
            value: 0..0,
        };
        let cursors = runs.iter().map(cursor).collect();
        Runs { cursors, order: Vec::new(), taken: (0..runs.len()).collect(), last: Vec::new() }
    }

    /// The next piece to read, so that each run has up to `ahead` pieces.
    pub fn next_read(&mut self, ahead: usize) -> Option<Read> {
        self.cursors.iter_mut().enumerate().find_map(|(run, cursor)| {
            let nth = cursor.done + cursor.pieces.len();
            let home = *cursor.homes.get(nth).filter(|_| cursor.pieces.len() < ahead)?;
            cursor.pieces.push_back(None);
            Some(home.read(Tag::Piece(run, nth)))
        })
    }

    pub fn take(&mut self, run: usize, nth: usize, bytes: &[u8]) -> Result<(), Damaged> {
        let cursor = &mut self.cursors[run];
        cursor.homes[nth].compare(hash64(bytes))?;
        cursor.pieces[nth - cursor.done] = Some(bytes.into());
        Ok(())
    }

    /// Moves to the next entry.
    #[inline]
    pub fn advance(&mut self) -> Result<Next, Damaged> {
        loop {
            while let Some(&run) = self.taken.last() {
                match self.cursors[run].advance()? {
                    Next::Wait => return Ok(Next::Wait),
                    Next::End => {}
                    Next::Entry => self.insert(run),
                }
                self.taken.pop();
            }
            let Some(run) = self.order.pop() else { return Ok(Next::End) };
            self.taken.push(run);
            let Cursor { key, value, .. } = &self.cursors[run];
            match key.cmp(&self.last) {
                std::cmp::Ordering::Less => return Err(MALFORMED),
                std::cmp::Ordering::Equal => {}
                std::cmp::Ordering::Greater => {
                    self.last.clone_from(key);
                    if !value.is_empty() {
                        return Ok(Next::Entry);
                    }
                }
            }
        }
    }

    /// The key and the value at which `advance` has stopped.
    #[inline]
    pub fn entry(&self) -> (&[u8], &[u8]) {
        let Cursor { pieces, key, value, .. } = &self.cursors[self.taken[0]];
        (key, &pieces[0].as_ref().expect("the entry was decoded from it")[value.clone()])
    }

    #[inline]
    fn insert(&mut self, run: usize) {
        let key = &self.cursors[run].key;
        let is_later = |&other: &usize| self.cursors[other].key.cmp(key).then(run.cmp(&other)).is_gt();
        // Most records are in the first run, so the same cursor is usually next again.
        match self.order.last().is_none_or(is_later) {
            true => self.order.push(run),
            false => self.order.insert(self.order.partition_point(is_later), run),
        }
    }
}
