//! Selects the largest items for one page.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::ROWS;

/// Keeps the `ROWS` items with the highest cost.
#[derive(Clone, Debug)]
pub struct Top<T>(BinaryHeap<Reverse<(u64, T)>>);

impl<T: Ord> Default for Top<T> {
    fn default() -> Top<T> {
        Top(BinaryHeap::new())
    }
}

impl<T: Ord> Top<T> {
    pub fn offer(&mut self, cost: u64, one: T) {
        if self.0.len() < ROWS {
            self.0.push(Reverse((cost, one)));
        } else if let Some(mut least) = self.0.peek_mut()
            && (cost, &one) > (least.0.0, &least.0.1)
        {
            *least = Reverse((cost, one));
        }
    }

    /// The items in order of decreasing cost.
    pub fn into_rows(self) -> impl Iterator<Item = (u64, T)> {
        self.0.into_sorted_vec().into_iter().map(|Reverse(row)| row)
    }
}
