//! Sorts the summaries of changes within a limit on memory. It keeps sorted runs with delta
//! encoding, at about ten bytes for each change.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use quorate_codecs::protobuf::{put_varint, take_varint};

const RUN_LEN_MAX: usize = 16 << 10;

/// The position of a change. The fields are compared in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortKey {
    pub revision: u64,
    /// The argument `order` of `HashKv::add`.
    pub order: SerialNumber,
    pub sub_revision: u32,
}

/// The low half of a number. Two of them compare correctly if they differ by less than 2^31, as the
/// changes of one revision do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SerialNumber(pub u32);

impl Ord for SerialNumber {
    fn cmp(&self, other: &SerialNumber) -> Ordering {
        (self.0.wrapping_sub(other.0) as i32).cmp(&0)
    }
}

impl PartialOrd for SerialNumber {
    fn partial_cmp(&self, other: &SerialNumber) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Summary {
    pub key: SortKey,
    pub value_crc: u32,
    pub value_len_and_flags: u32,
}

impl Summary {
    fn encode_after(&self, previous: &Summary, out: &mut Vec<u8>) {
        let SortKey { revision, order, sub_revision } = self.key;
        put_varint(out, revision - previous.key.revision);
        for number in
            [order.0.wrapping_sub(previous.key.order.0), sub_revision, self.value_len_and_flags]
        {
            put_varint(out, number.into());
        }
        out.extend_from_slice(&self.value_crc.to_le_bytes());
    }

    fn decode_next(&self, input: &mut &[u8]) -> Option<Summary> {
        let revision = self.key.revision + take_varint(input)?;
        let order = SerialNumber(self.key.order.0.wrapping_add(take_varint(input)? as u32));
        let sub_revision = take_varint(input)? as u32;
        let value_len_and_flags = take_varint(input)? as u32;
        let value_crc = u32::from_le_bytes(input.split_off(..4)?.try_into().ok()?);
        let key = SortKey { revision, order, sub_revision };
        Some(Summary { key, value_crc, value_len_and_flags })
    }
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Run {
    first: Summary,
    /// The other summaries begin at this offset of `bytes`.
    offset: usize,
    bytes: Box<[u8]>,
}

impl Run {
    fn new(mut summaries: impl Iterator<Item = Summary>) -> Option<Run> {
        let first = summaries.next()?;
        let mut bytes = Vec::new();
        let mut previous = first;
        summaries.for_each(|next| {
            next.encode_after(&std::mem::replace(&mut previous, next), &mut bytes)
        });
        Some(Run { first, offset: 0, bytes: bytes[..].into() })
    }

    fn iter(&self) -> impl Iterator<Item = Summary> {
        let mut input = &self.bytes[self.offset..];
        std::iter::successors(Some(self.first), move |previous| previous.decode_next(&mut input))
    }
}

#[derive(Debug, Default)]
pub struct Sorter {
    unsorted: Vec<Summary>,
    runs: BinaryHeap<Reverse<Run>>,
    memory_bytes_max: usize,
    /// This pass covers the changes from `start` up to `end`.
    start: SortKey,
    end: Option<SortKey>,
}

impl Sorter {
    pub fn new(memory_bytes_max: usize) -> Sorter {
        Sorter { memory_bytes_max, ..Sorter::default() }
    }

    pub fn memory_bytes(&self) -> usize {
        self.unsorted.capacity() * size_of::<Summary>()
            + self.runs.iter().map(|run| run.0.bytes.len()).sum::<usize>()
    }

    pub fn covers(&self, key: SortKey) -> bool {
        key >= self.start && self.end.is_none_or(|end| key < end)
    }

    pub fn push(&mut self, summary: Summary) {
        self.unsorted.push(summary);
        let run_len = (self.memory_bytes_max / 16 / size_of::<Summary>()).clamp(8, RUN_LEN_MAX);
        if self.unsorted.len() == run_len {
            self.finish_run();
            if self.memory_bytes() > self.memory_bytes_max {
                self.shorten_pass(run_len / 8);
            }
        }
    }

    fn finish_run(&mut self) {
        self.unsorted.sort_unstable();
        self.runs.extend(Run::new(self.unsorted.drain(..)).map(Reverse));
    }

    /// Leaves about the last quarter of the summaries to the next pass.
    fn shorten_pass(&mut self, sample_interval: usize) {
        let mut samples: Vec<Summary> =
            self.runs.iter().flat_map(|run| run.0.iter()).step_by(sample_interval).collect();
        samples.sort_unstable();
        let end = *self.end.insert(samples[samples.len() / 4 * 3].key);
        let shorten = |run: Reverse<Run>| {
            Run::new(run.0.iter().take_while(|summary| summary.key < end)).map(Reverse)
        };
        self.runs = self.runs.drain().filter_map(shorten).collect();
    }

    pub fn pop(&mut self) -> Option<Summary> {
        if !self.unsorted.is_empty() {
            self.finish_run();
        }
        let mut run = self.runs.peek_mut()?;
        let first = run.0.first;
        let mut input = &run.0.bytes[run.0.offset..];
        match first.decode_next(&mut input) {
            Some(next) => (run.0.offset, run.0.first) = (run.0.bytes.len() - input.len(), next),
            None => drop(PeekMut::pop(run)),
        }
        Some(first)
    }

    /// Returns false if the last pass has covered all remaining changes.
    pub fn begin_next_pass(&mut self) -> bool {
        self.end.take().map(|end| self.start = end).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_order_is_sorted_within_the_memory() {
        const COUNT: u32 = 10_000;
        let summary = |number: u32| {
            let key = SortKey {
                revision: u64::from(1 + number / 2),
                order: SerialNumber(number.wrapping_sub(77)),
                sub_revision: number % 2,
            };
            Summary { key, value_crc: !number, value_len_and_flags: 4_000 }
        };
        for (stride, bytes_max, passes_max) in
            [(7_919, 120_000, 1), (7_919, 20_000, 10), (1, 20_000, 10), (COUNT - 1, 20_000, 10)]
        {
            let mut sorter = Sorter::new(bytes_max);
            let mut sorted = Vec::new();
            for _ in 0..passes_max {
                for summary in (0..COUNT).map(|number| summary(number * stride % COUNT)) {
                    if sorter.covers(summary.key) {
                        sorter.push(summary);
                    }
                    assert!(sorter.memory_bytes() <= bytes_max);
                }
                sorted.extend(std::iter::from_fn(|| sorter.pop()));
                if !sorter.begin_next_pass() {
                    break;
                }
            }
            assert!(sorted.into_iter().eq((0..COUNT).map(summary)), "{stride}, {bytes_max}");
        }
    }
}
