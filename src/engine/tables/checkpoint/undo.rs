//! Restores the index in memory after a checkpoint has been abandoned.
//!
//! The index can take half of the memory if its keys are long, so the log must not copy them. It
//! has the whole key only of a removed entry. Changes are undone in reverse order, so a prefix
//! suffices to find any other entry again.

use std::ops::Bound;

use super::index::{RecordEncoder, decode_record};
use crate::table::{Key, SHORT_KEY_BYTES};
use crate::{Table, TableKey};

/// The former entries of the index. The value of each record is a byte that marks a removal,
/// followed by the former value, if there was one.
#[derive(Default)]
pub(super) struct UndoLog {
    /// Each chunk has the changes of one step.
    chunks: Vec<Vec<u8>>,
    last_chunk: RecordEncoder,
    value: Vec<u8>,
}

/// A prefix of `key` that no smaller key in `index` begins with.
pub(super) fn distinguishing_prefix<'k>(index: &Table, key: &'k [u8]) -> &'k [u8] {
    if key.len() <= SHORT_KEY_BYTES {
        return key;
    }

    let previous = index.raw_descend(Bound::Excluded(key)).next();
    let shared_len = previous.map_or(0, |(other, _)| other.common_prefix_len(&Key::new(&[], key)));
    &key[..=shared_len]
}

impl UndoLog {
    /// Records a change. Unless it `is_removal`, `key` may be a `distinguishing_prefix`. `old_value`
    /// is empty if the entry is new.
    pub fn push(&mut self, key: &[u8], is_removal: bool, old_value: &[u8]) {
        self.value.clear();
        self.value.push(is_removal.into());
        self.value.extend_from_slice(old_value);
        self.last_chunk.push(key, &self.value);
    }

    pub fn end_chunk(&mut self) {
        self.chunks.push(self.last_chunk.bytes.clone());
        self.last_chunk.clear();
    }

    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// Undoes the changes of the newest chunk.
    pub fn undo_chunk(&mut self, index: &mut Table) {
        let Some(chunk) = self.chunks.pop() else { return };

        let mut key = Vec::new();
        let mut rest = &chunk[..];
        let records = std::iter::from_fn(|| {
            let (is_removal, old_value) = decode_record(&mut rest, &mut key)?.split_first()?;
            Some((key.clone(), *is_removal != 0, old_value))
        });

        for (mut key, is_removal, old_value) in Vec::from_iter(records).into_iter().rev() {
            if !is_removal {
                let entry = index.raw_ascend(Bound::Included(&key)).next();
                key = entry.expect("the entry was set").0.to_vec();
            }

            if old_value.is_empty() {
                index.raw_remove(&key);
            } else {
                index.raw_put(TableKey::for_index(&key), old_value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::*;

    /// The keys share prefixes of many lengths, and some are prefixes of others.
    fn random_key(rng: &mut Rng) -> Vec<u8> {
        let mut key = Vec::new();
        for _ in 0..rng.between(1, 5) {
            key.extend([*rng.pick(b"ab"); 100]);
        }
        key
    }

    fn change(index: &mut Table, log: &mut UndoLog, key: &[u8], value: Option<u8>) {
        let old_value = index.raw_get(key).unwrap_or_default().to_vec();
        if let Some(value) = value {
            log.push(distinguishing_prefix(index, key), false, &old_value);
            index.raw_put(TableKey::for_index(key), &[value]);
        } else if index.raw_remove(key) {
            log.push(key, true, &old_value);
        }
    }

    #[test]
    fn random_changes_are_undone() {
        let mut rng = Rng::new(1);
        let mut index = Table::for_index();
        let records = |index: &Table| {
            let records = index.raw_ascend(Bound::Unbounded);
            Vec::from_iter(records.map(|(key, value)| (key.to_vec(), value.to_vec())))
        };

        for round in 0..200 {
            let old_records = records(&index);
            let mut log = UndoLog::default();
            for number in 0..30 {
                let value = rng.chance(0.5).then_some(number);
                change(&mut index, &mut log, &random_key(&mut rng), value);
                if number % 10 == 9 {
                    log.end_chunk();
                }
            }

            if round % 2 == 1 {
                (0..3).for_each(|_| log.undo_chunk(&mut index));
                assert!(log.is_empty() && records(&index) == old_records, "round {round}");
            }
        }
    }

    #[test]
    fn the_log_has_no_copy_of_long_keys() {
        let mut index = Table::for_index();
        let mut log = UndoLog::default();
        for number in (0..100).chain(0..100) {
            change(&mut index, &mut log, format!("{number:03}{:5000}", "").as_bytes(), Some(1));
        }
        assert!(log.last_chunk.bytes.len() < 2000);
    }
}
