//! Reads that wait for a write of their own session. They are answered between that write and the lane's next one, from the state
//! at that point. So a session can send all its requests at once, and still reads its own earlier writes and none of its later
//! ones.

use std::collections::BTreeMap;

use crate::parcel::{ReadItem, Reads};

/// The waiting reads of one edge lane.
#[derive(Debug, Default)]
pub struct ReadsAfter {
    /// By the sequence of the write that they wait for.
    waiting: BTreeMap<u64, Reads>,
    /// The sequence of the lane's last applied write.
    reached: u64,
}

impl ReadsAfter {
    /// Returns the reads that can be answered now; the others wait.
    pub fn sift(&mut self, reads: Reads) -> Reads {
        let reached = self.reached;
        if reads.items.iter().all(|item| item.after <= reached) {
            return reads;
        }
        let Reads { lane, items, queries } = reads;
        let none = || Reads { lane, ..Reads::default() };
        let (mut now, mut start) = (none(), 0);
        for item in items {
            let query = &queries[start..item.end as usize];
            start = item.end as usize;
            let group = match item.after {
                take_ready if take_ready <= reached => &mut now,
                write => self.waiting.entry(write).or_insert_with(none),
            };
            group.queries.extend_from_slice(query);
            group.items.push(ReadItem { end: group.queries.len() as u32, ..item });
        }
        now
    }

    /// This write of the lane and all before it are applied.
    pub fn reach(&mut self, sequence: u64) {
        self.reached = self.reached.max(sequence);
    }

    /// Takes reads whose write is applied.
    pub fn take_ready(&mut self) -> Option<Reads> {
        let first = self.waiting.first_entry()?;
        (*first.key() <= self.reached).then(|| first.remove())
    }

    pub fn is_ready(&self) -> bool {
        self.waiting.first_key_value().is_some_and(|(write, _)| *write <= self.reached)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(items: &[(u64, &str)]) -> Reads {
        let mut reads = Reads::default();
        for (tag, &(after, query)) in (0..).zip(items) {
            reads.queries.extend_from_slice(query.as_bytes());
            reads.items.push(ReadItem {
                tag,
                realm: 1,
                end: reads.queries.len() as u32,
                after,
                ..ReadItem::default()
            });
        }
        reads
    }

    fn shown(reads: &Reads) -> Vec<(u64, &str)> {
        let mut start = 0;
        let one = |item: &ReadItem| {
            let from = std::mem::replace(&mut start, item.end as usize);
            (item.tag, std::str::from_utf8(&reads.queries[from..item.end as usize]).unwrap())
        };
        reads.items.iter().map(one).collect()
    }

    #[test]
    fn each_read_waits_only_for_its_own_write() {
        let mut behind = ReadsAfter::default();
        behind.reach(4);
        let now = behind.sift(reads(&[(0, "a"), (5, "bb"), (4, "c"), (7, "d"), (5, "eee")]));
        assert_eq!(shown(&now), [(0, "a"), (2, "c")]);
        assert!(!behind.is_ready() && behind.take_ready().is_none());
        behind.reach(5);
        assert_eq!(shown(&behind.take_ready().unwrap()), [(1, "bb"), (4, "eee")]);
        assert!(behind.take_ready().is_none());
        behind.reach(9);
        assert_eq!(shown(&behind.take_ready().unwrap()), [(3, "d")]);
        assert_eq!(shown(&behind.sift(reads(&[(8, "f")]))), [(0, "f")]);
    }
}
