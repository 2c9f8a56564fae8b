//! The set of keys that a branch of a transaction may change. It detects keys that are put twice, or both put and deleted.
//! Merging the smaller set into the larger keeps the cost close to linear.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use crate::reply::Status;

/// A key, or a range of them, as requests name them: see `ops::within`.
pub type Span<'a> = (&'a [u8], &'a [u8]);

#[derive(Default)]
pub struct Touched<'a> {
    puts: BTreeSet<&'a [u8]>,
    /// Single deleted keys.
    points: BTreeSet<&'a [u8]>,
    /// Disjoint deleted ranges, from their start to their optional end.
    ranges: BTreeMap<&'a [u8], Option<&'a [u8]>>,
}

impl<'a> Touched<'a> {
    pub fn put(&mut self, key: &'a [u8]) -> Result<(), Status> {
        match self.deletes(key) || !self.puts.insert(key) {
            true => Err(Status::DuplicateKey),
            false => Ok(()),
        }
    }

    pub fn delete(&mut self, span: Span<'a>) -> Result<(), Status> {
        if self.puts_within(span) {
            return Err(Status::DuplicateKey);
        }
        self.add_deletion(span);
        Ok(())
    }

    /// Adds both branches of a nested transaction, by etcd's rule.
    pub fn nest(&mut self, then: Touched<'a>, otherwise: Touched<'a>) -> Result<(), Status> {
        let clashes = |key: &&&'a [u8]| self.puts.contains(**key) || self.deletes(key);
        let mut elsewhere = otherwise.puts.iter().filter(|key| !then.puts.contains(**key));
        if then.puts.iter().find(clashes).or(elsewhere.find(clashes)).is_some() {
            return Err(Status::DuplicateKey);
        }
        self.add(then);
        self.add(otherwise);
        Ok(())
    }

    /// Adds the keys of another step of the same branch. Fails on a conflict.
    pub fn join(&mut self, mut other: Touched<'a>) -> Result<(), Status> {
        if other.len() > self.len() {
            std::mem::swap(self, &mut other);
        }
        let twice = other.puts.iter().any(|key| self.puts.contains(key) || self.deletes(key));
        if twice || other.deletions().any(|span| self.puts_within(span)) {
            return Err(Status::DuplicateKey);
        }
        self.add(other);
        Ok(())
    }

    /// Adds the keys of the alternative branch, which cannot conflict.
    pub fn or(&mut self, mut other: Touched<'a>) {
        if other.len() > self.len() {
            std::mem::swap(self, &mut other);
        }
        self.add(other);
    }

    fn len(&self) -> usize {
        self.puts.len() + self.points.len() + self.ranges.len()
    }

    fn add(&mut self, other: Touched<'a>) {
        other.deletions().for_each(|span| self.add_deletion(span));
        self.puts.extend(other.puts);
    }

    fn deletions(&self) -> impl Iterator<Item = Span<'a>> {
        let ranges = self.ranges.iter().map(|(&from, end)| (from, end.unwrap_or(&[0])));
        self.points.iter().map(|&key| (key, &[][..])).chain(ranges)
    }

    fn deletes(&self, key: &[u8]) -> bool {
        let before = self.ranges.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        self.points.contains(key) || before.is_some_and(|(_, end)| end.is_none_or(|end| key < end))
    }

    fn puts_within(&self, (from, end): Span<'_>) -> bool {
        match end {
            [] => self.puts.contains(from),
            [0] => self.puts.range::<[u8], _>((Bound::Included(from), Bound::Unbounded)).next().is_some(),
            _ => {
                let range = (Bound::Included(from), Bound::Excluded(end));
                from < end && self.puts.range::<[u8], _>(range).next().is_some()
            }
        }
    }

    pub fn add_deletion(&mut self, (mut from, end): Span<'a>) {
        let mut end = match end {
            [] => {
                self.points.insert(from);
                return;
            }
            [0] => None,
            _ if end <= from => return, // An empty range.
            _ => Some(end),
        };
        // Merge the ranges that overlap or adjoin the new one.
        while let Some((&other, &its_end)) = self.last_met(end)
            && its_end.is_none_or(|its_end| its_end >= from)
        {
            self.ranges.remove(other);
            from = from.min(other);
            end = end.and_then(|end| its_end.map(|its_end| end.max(its_end)));
        }
        self.ranges.insert(from, end);
    }

    /// The last range that begins no later than `end`.
    fn last_met(&self, end: Option<&[u8]>) -> Option<(&&'a [u8], &Option<&'a [u8]>)> {
        let upto = end.map_or(Bound::Unbounded, Bound::Included);
        self.ranges.range::<[u8], _>((Bound::Unbounded, upto)).next_back()
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::Rng;

    use super::*;
    use crate::ops::within;

    /// A reference implementation that compares every pair.
    #[derive(Clone, Default)]
    struct Slow {
        puts: Vec<Vec<u8>>,
        deletes: Vec<(Vec<u8>, Vec<u8>)>,
    }

    impl Slow {
        fn clashes(&self, other: &Slow) -> bool {
            let deleted =
                |key: &Vec<u8>, by: &Slow| by.deletes.iter().any(|(from, end)| within(key, from, end));
            other.puts.iter().any(|key| self.puts.contains(key) || deleted(key, self))
                || self.puts.iter().any(|key| deleted(key, other))
        }
    }

    #[test]
    fn joining_agrees_with_comparing_all_pairs() {
        let mut rng = Rng::new(3);
        let keys: Vec<Vec<u8>> = (0..12u8).map(|n| vec![b'a' + n / 4, b'a' + n % 4]).collect();
        let (mut clashes, mut fits) = (0, 0);
        for _ in 0..4_000 {
            let mut draw = || {
                let (mut fast, mut slow) = (Touched::default(), Slow::default());
                for _ in 0..rng.below(5) {
                    let key = rng.pick(&keys);
                    let mut one = Slow::default();
                    match rng.below(4) {
                        0 | 1 => one.puts.push(key.clone()),
                        _ => {
                            let end = match rng.below(8) {
                                0 => vec![0],
                                1 | 2 => vec![],
                                _ => rng.pick(&keys).clone(),
                            };
                            one.deletes.push((key.clone(), end));
                        }
                    }
                    if !slow.clashes(&one) {
                        slow.puts.extend(one.puts);
                        slow.deletes.extend(one.deletes);
                    }
                }
                (slow, std::mem::take(&mut fast))
            };
            let ((one, mut left), (two, mut right)) = (draw(), draw());
            let (one, two) = (&one, &two);
            for (slow, fast) in [(one, &mut left), (two, &mut right)] {
                slow.deletes.iter().for_each(|(from, end)| fast.delete((from, end)).unwrap());
                slow.puts.iter().for_each(|key| fast.put(key).unwrap());
            }
            let joined = left.join(right);
            assert_eq!(
                joined.is_err(),
                one.clashes(two),
                "{:?} {:?}, {:?} {:?}",
                one.puts,
                one.deletes,
                two.puts,
                two.deletes
            );
            *(if joined.is_err() { &mut clashes } else { &mut fits }) += 1;
            if joined.is_ok() {
                for key in &keys {
                    let deleted =
                        one.deletes.iter().chain(&two.deletes).any(|(from, end)| within(key, from, end));
                    assert_eq!(left.deletes(key), deleted);
                }
            }
        }
        assert!(clashes > 100 && fits > 100);
    }
}
