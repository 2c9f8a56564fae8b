//! The set of keys that a branch of a transaction may change. It detects keys that are put twice,
//! or both put and deleted.
//!
//! A merge adds the smaller set to the larger one, which keeps the total cost close to linear.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::reply::Status;

/// A single key or a key range, as `(start, end)`. See `ops::in_range` for the special values of
/// `end`.
pub type KeyRange<'a> = (&'a [u8], &'a [u8]);

#[derive(Default)]
pub struct WriteSet<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// The keys that are deleted individually, and not as part of a range.
    deleted_keys: BTreeSet<&'a [u8]>,
    /// The deleted ranges, which do not overlap. Each start maps to its end, or to `None` if the
    /// range has no upper bound.
    deleted_ranges: BTreeMap<&'a [u8], Option<&'a [u8]>>,
}

impl<'a> WriteSet<'a> {
    pub fn put(&mut self, key: &'a [u8]) -> Result<(), Status> {
        match self.is_deleted(key) || !self.puts.insert(key) {
            true => Err(Status::DuplicateKey),
            false => Ok(()),
        }
    }

    pub fn delete(&mut self, range: KeyRange<'a>) -> Result<(), Status> {
        if self.has_put_in(range) {
            return Err(Status::DuplicateKey);
        }
        self.add_deletion(range);
        Ok(())
    }

    /// Adds the keys of both branches of a nested transaction. Fails if either branch puts a key
    /// that this set already puts or deletes. As in etcd, the branches' deletions are not checked
    /// against this set's puts.
    pub fn add_nested(
        &mut self,
        then: WriteSet<'a>,
        otherwise: WriteSet<'a>,
    ) -> Result<(), Status> {
        let has_conflict = |key: &&[u8]| self.puts.contains(*key) || self.is_deleted(key);
        if then.puts.iter().chain(&otherwise.puts).any(has_conflict) {
            return Err(Status::DuplicateKey);
        }
        self.union(then);
        self.union(otherwise);
        Ok(())
    }

    /// Adds the keys of `other`, which belongs to another step of the same branch. Fails if a key
    /// would be put twice, or both put and deleted.
    pub fn try_merge(&mut self, mut other: WriteSet<'a>) -> Result<(), Status> {
        if other.len() > self.len() {
            std::mem::swap(self, &mut other);
        }
        let has_duplicate =
            other.puts.iter().any(|key| self.puts.contains(key) || self.is_deleted(key));
        if has_duplicate || other.deletions().any(|range| self.has_put_in(range)) {
            return Err(Status::DuplicateKey);
        }
        self.add(other);
        Ok(())
    }

    /// Adds the keys of `other`, without a check for conflicts.
    pub fn union(&mut self, mut other: WriteSet<'a>) {
        if other.len() > self.len() {
            std::mem::swap(self, &mut other);
        }
        self.add(other);
    }

    fn len(&self) -> usize {
        self.puts.len() + self.deleted_keys.len() + self.deleted_ranges.len()
    }

    fn add(&mut self, other: WriteSet<'a>) {
        other.deletions().for_each(|range| self.add_deletion(range));
        self.puts.extend(other.puts);
    }

    fn deletions(&self) -> impl Iterator<Item = KeyRange<'a>> {
        let deleted_ranges =
            self.deleted_ranges.iter().map(|(&start, end)| (start, end.unwrap_or(&[0])));
        self.deleted_keys.iter().map(|&key| (key, &[][..])).chain(deleted_ranges)
    }

    fn is_deleted(&self, key: &[u8]) -> bool {
        let preceding_range = self
            .deleted_ranges
            .range::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back();
        self.deleted_keys.contains(key)
            || preceding_range.is_some_and(|(_, end)| end.is_none_or(|end| key < end))
    }

    fn has_put_in(&self, (start, end): KeyRange<'_>) -> bool {
        match end {
            [] => self.puts.contains(start),
            [0] => self
                .puts
                .range::<[u8], _>((Bound::Included(start), Bound::Unbounded))
                .next()
                .is_some(),
            _ => {
                let range = (Bound::Included(start), Bound::Excluded(end));
                start < end && self.puts.range::<[u8], _>(range).next().is_some()
            }
        }
    }

    pub fn add_deletion(&mut self, (mut start, end): KeyRange<'a>) {
        let mut end = match end {
            [] => {
                self.deleted_keys.insert(start);
                return;
            }
            [0] => None,
            _ if end <= start => return, // The range is empty.
            _ => Some(end),
        };
        // Merge the ranges that overlap or adjoin the new one.
        while let Some((&other_start, &other_end)) = self.last_range_up_to(end)
            && other_end.is_none_or(|other_end| other_end >= start)
        {
            self.deleted_ranges.remove(other_start);
            start = start.min(other_start);
            end = end.and_then(|end| other_end.map(|other_end| end.max(other_end)));
        }
        self.deleted_ranges.insert(start, end);
    }

    /// The last deleted range that begins at or before `end`. If `end` is `None`, this is the last
    /// range of all.
    fn last_range_up_to(&self, end: Option<&[u8]>) -> Option<(&&'a [u8], &Option<&'a [u8]>)> {
        let upper_bound = end.map_or(Bound::Unbounded, Bound::Included);
        self.deleted_ranges.range::<[u8], _>((Bound::Unbounded, upper_bound)).next_back()
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::*;
    use crate::ops::in_range;

    /// A simple reference implementation of `WriteSet`, which finds conflicts by comparing all
    /// pairs of operations.
    #[derive(Debug, Default)]
    struct NaiveSet {
        puts: Vec<Vec<u8>>,
        deletes: Vec<(Vec<u8>, Vec<u8>)>,
    }

    impl NaiveSet {
        fn random(keys: &[Vec<u8>], rng: &mut Rng) -> NaiveSet {
            let mut set = NaiveSet::default();
            for _ in 0..rng.below(5) {
                let key = rng.pick(keys).clone();
                let mut step = NaiveSet::default();
                if rng.below(4) < 2 {
                    step.puts.push(key);
                } else {
                    let end = match rng.below(8) {
                        0 => vec![0],
                        1 | 2 => vec![],
                        _ => rng.pick(keys).clone(),
                    };
                    step.deletes.push((key, end));
                }
                if !set.conflicts_with(&step) {
                    set.puts.extend(step.puts);
                    set.deletes.extend(step.deletes);
                }
            }
            set
        }

        fn is_deleted(&self, key: &[u8]) -> bool {
            self.deletes.iter().any(|(start, end)| in_range(key, start, end))
        }

        fn conflicts_with(&self, other: &NaiveSet) -> bool {
            other.puts.iter().any(|key| self.puts.contains(key) || self.is_deleted(key))
                || self.puts.iter().any(|key| other.is_deleted(key))
        }

        fn to_write_set(&self) -> WriteSet<'_> {
            let mut set = WriteSet::default();
            self.deletes.iter().for_each(|(start, end)| set.delete((start, end)).unwrap());
            self.puts.iter().for_each(|key| set.put(key).unwrap());
            set
        }
    }

    #[test]
    fn merging_agrees_with_comparing_all_pairs() {
        let mut rng = Rng::new(3);
        let keys: Vec<Vec<u8>> = (0..12u8).map(|n| vec![b'a' + n / 4, b'a' + n % 4]).collect();
        let mut conflict_count = 0;
        for _ in 0..4_000 {
            let [first, second] = [(); 2].map(|()| NaiveSet::random(&keys, &mut rng));
            let mut merged_set = first.to_write_set();
            let has_conflict = merged_set.try_merge(second.to_write_set()).is_err();
            assert_eq!(has_conflict, first.conflicts_with(&second), "{first:?}, {second:?}");
            conflict_count += u32::from(has_conflict);
            for key in keys.iter().filter(|_| !has_conflict) {
                assert_eq!(
                    merged_set.is_deleted(key),
                    first.is_deleted(key) || second.is_deleted(key)
                );
            }
        }
        assert!((101..3_900).contains(&conflict_count));
    }
}
