//! Selects the largest items for one page.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::page::ROWS_MAX;

/// Keeps the `ROWS_MAX` items with the highest score.
#[derive(Clone, Debug)]
pub struct TopN<T>(BinaryHeap<Reverse<(u64, T)>>);

impl<T: Ord> Default for TopN<T> {
    fn default() -> TopN<T> {
        TopN(BinaryHeap::new())
    }
}

impl<T: Ord> TopN<T> {
    pub fn insert(&mut self, score: u64, item: T) {
        if self.0.len() < ROWS_MAX {
            self.0.push(Reverse((score, item)));
        } else if let Some(mut smallest) = self.0.peek_mut()
            && (score, &item) > (smallest.0.0, &smallest.0.1)
        {
            *smallest = Reverse((score, item));
        }
    }

    /// Returns the items with their scores, highest score first.
    pub fn into_rows(self) -> impl Iterator<Item = (u64, T)> {
        self.0.into_sorted_vec().into_iter().map(|Reverse(row)| row)
    }
}
