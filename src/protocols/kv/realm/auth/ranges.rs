//! The key ranges that roles grant.
//!
//! Each role's ranges are merged and stored once. A check looks at the roles of its user. Merging
//! them for each user would take memory for every pair of a user and a range, so only an operation
//! with many lookups does that, and it frees the result.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::{Meter, Rate};

use super::{Name, Permission, ROOT};
use crate::realm::ops::ArchivedRange;

/// Copying and merging a range costs about as much as this many lookups in a role.
const LOOKUPS_PER_RANGE: usize = 4;
/// Copying this many bytes costs as much as one lookup.
const BYTES_PER_LOOKUP: usize = 256;
/// The estimated memory of a permission and of its two ranges, without their keys.
const PERMISSION_BYTES: usize = 256;
/// A single key is in its permission, and is both bounds of both ranges.
const KEY_COPIES: usize = 5;

/// A half-open range of keys. An end of `None` means no upper bound.
type KeyRange = (Vec<u8>, Option<Vec<u8>>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    Read,
    Write,
}

/// The exclusive end of a range of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum End<'a> {
    At(&'a [u8]),
    Unbounded,
}

/// The ranges of one role. They are sorted, and neither overlap nor adjoin.
pub struct RoleRanges {
    read: Vec<KeyRange>,
    write: Vec<KeyRange>,
    /// The cost of merging these ranges with others, in lookups.
    merge_cost: usize,
    /// Whether a permission ends before its start. Only an import can contain one.
    has_inverted_range: bool,
    /// The estimated memory of the role's permissions and of these ranges.
    pub(super) size_bytes: usize,
}

impl RoleRanges {
    pub fn new(permissions: &[Permission]) -> RoleRanges {
        let ranges_except = |kind: u8| {
            merge(permissions.iter().filter(|permission| permission.kind != kind).map(to_range))
        };
        let size_of_permission = |Permission { key, end, .. }: &Permission| {
            PERMISSION_BYTES + KEY_COPIES * (key.len() + end.len())
        };

        RoleRanges {
            has_inverted_range: permissions.iter().any(is_inverted),
            size_bytes: permissions.iter().map(size_of_permission).sum(),
            ..RoleRanges::from_merged(ranges_except(1), ranges_except(0))
        }
    }

    fn from_merged(read: Vec<KeyRange>, write: Vec<KeyRange>) -> RoleRanges {
        let cost_of = |(start, end): &KeyRange| {
            LOOKUPS_PER_RANGE + (start.len() + end.as_ref().map_or(0, Vec::len)) / BYTES_PER_LOOKUP
        };
        let merge_cost = read.iter().chain(&write).map(cost_of).sum();
        RoleRanges { read, write, merge_cost, has_inverted_range: false, size_bytes: 0 }
    }

    /// The end of the last range that starts at or before `key`.
    fn last_end(&self, right: Right, key: &[u8]) -> Option<End<'_>> {
        let ranges = if right == Right::Read { &self.read } else { &self.write };
        let count = ranges.partition_point(|(start, _)| **start <= *key);
        let (_, end) = ranges[..count].last()?;
        Some(to_end(end))
    }
}

fn to_end(end: &Option<Vec<u8>>) -> End<'_> {
    end.as_deref().map_or(End::Unbounded, End::At)
}

fn to_range(Permission { key, end, .. }: &Permission) -> KeyRange {
    let end = match &end[..] {
        [] => Some([&key[..], &[0]].concat()),
        [0] => None,
        end => Some(end.to_vec()),
    };
    (key.clone(), end)
}

fn is_inverted(Permission { key, end, .. }: &Permission) -> bool {
    !matches!(end[..], [] | [0]) && end < key
}

fn merge(ranges: impl Iterator<Item = KeyRange>) -> Vec<KeyRange> {
    let mut ranges: Vec<KeyRange> = ranges.collect();
    ranges.retain(|(start, end)| End::At(start) <= to_end(end));
    ranges.sort();

    ranges.dedup_by(|(next_start, next_end), (_, end)| {
        let is_connected = End::At(next_start) <= to_end(end);
        if is_connected && to_end(next_end) > to_end(end) {
            *end = next_end.take();
        }
        is_connected
    });
    ranges
}

/// Adds a range by the rule of the levels below `METER_LEVEL`. An inverted range is kept, and hides
/// the rest of a range that contains its start.
fn insert_by_old_rule(ranges: &mut Vec<KeyRange>, (mut start, mut end): KeyRange, meter: &Meter) {
    meter.charge(Rate::RECORD.cost(1) + Rate::ITEM.cost(ranges.len()));

    ranges.retain(|(other_start, other_end)| {
        let is_disjoint =
            to_end(other_end) < End::At(&start) || End::At(other_start) > to_end(&end);
        if !is_disjoint && *other_start < start {
            start.clone_from(other_start);
        }
        if !is_disjoint && to_end(other_end) > to_end(&end) {
            end.clone_from(other_end);
        }
        is_disjoint
    });

    let index = ranges.partition_point(|(other_start, _)| *other_start < start);
    ranges.insert(index, (start, end));
}

/// What a user may do. All checks of one operation should share this value.
pub struct UserPermissions<'a> {
    pub(super) roles: &'a [Vec<u8>],
    role_ranges: &'a BTreeMap<Name, Arc<RoleRanges>>,
    lookup_count: Cell<usize>,
    /// The ranges of all roles. They are merged once the lookups have cost as much as a merge.
    merged: OnceCell<RoleRanges>,
}

impl<'a> UserPermissions<'a> {
    pub(super) fn new(
        roles: &'a [Vec<u8>],
        role_ranges: &'a BTreeMap<Name, Arc<RoleRanges>>,
    ) -> UserPermissions<'a> {
        UserPermissions { roles, role_ranges, lookup_count: Cell::new(0), merged: OnceCell::new() }
    }

    pub(super) fn has_inverted_range(&self) -> bool {
        self.ranges().any(|ranges| ranges.has_inverted_range)
    }

    /// Makes all checks follow `insert_by_old_rule`. Pass the permissions of all roles, in order.
    pub(super) fn use_old_rule<'p>(
        &mut self,
        permissions: impl Iterator<Item = &'p Permission>,
        meter: &Meter,
    ) {
        let mut read = Vec::new();
        let mut write = Vec::new();
        for permission in permissions {
            if permission.kind != 1 {
                insert_by_old_rule(&mut read, to_range(permission), meter);
            }
            if permission.kind != 0 {
                insert_by_old_rule(&mut write, to_range(permission), meter);
            }
        }
        self.merged = OnceCell::from(RoleRanges::from_merged(read, write));
    }

    pub fn is_root(&self) -> bool {
        self.roles.iter().any(|role| role == ROOT)
    }

    pub fn can_read(self, range: &ArchivedRange, meter: &Meter) -> bool {
        self.is_root() || self.covers(Right::Read, (&range.key, &range.end), meter)
    }

    pub fn can_write_some_key(self) -> bool {
        self.is_root() || self.ranges().any(|ranges| !ranges.write.is_empty())
    }

    fn ranges(&self) -> impl Iterator<Item = &'a Arc<RoleRanges>> {
        let role_ranges = self.role_ranges;
        self.roles.iter().filter_map(move |role| role_ranges.get(&role[..]))
    }

    /// The greatest end of the ranges that start at or before `key`.
    pub fn reach(&self, right: Right, key: &[u8], meter: &Meter) -> Option<End<'_>> {
        if let Some(merged) = self.merged.get() {
            meter.charge_each(Rate::RECORD, 1);
            return merged.last_end(right, key);
        }

        let mut reach: Option<End<'_>> = None;
        let mut merge_cost = 0;
        for ranges in self.ranges() {
            reach = reach.max(ranges.last_end(right, key));
            merge_cost += ranges.merge_cost;
        }
        meter.charge_each(Rate::RECORD, self.roles.len());
        self.lookup_count.set(self.lookup_count.get() + self.roles.len());

        if self.roles.len() > 1 && self.lookup_count.get() > merge_cost {
            meter.charge_each(Rate::RECORD, merge_cost);
            self.merged.get_or_init(|| self.merge_roles());
        }
        reach
    }

    fn merge_roles(&self) -> RoleRanges {
        let read = merge(self.ranges().flat_map(|ranges| ranges.read.iter().cloned()));
        let write = merge(self.ranges().flat_map(|ranges| ranges.write.iter().cloned()));
        RoleRanges::from_merged(read, write)
    }

    /// Whether the ranges together contain all of `key..end`. Ignores the role `root`.
    pub fn covers(&self, right: Right, (key, end): (&[u8], &[u8]), meter: &Meter) -> bool {
        let mut from = key;
        while let Some(reach) = self.reach(right, from, meter) {
            let End::At(reach) = reach else { return true };
            let is_covered = match end {
                [] => key < reach,
                [0] => false,
                end => end <= reach,
            };
            if is_covered || reach <= from {
                return is_covered;
            }
            from = reach;
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks with one role that has all ranges, and with one role for each range.
    fn can_read(key: &str, end: &str, granted: &[(&str, &str)]) -> bool {
        let to_permission =
            |&(key, end): &(&str, &str)| Permission { key: key.into(), end: end.into(), kind: 0 };
        let permissions: Vec<Permission> = granted.iter().map(to_permission).collect();

        let [together, apart] = [usize::MAX, 1].map(|ranges_per_role| {
            let mut roles = Vec::new();
            let mut role_ranges = BTreeMap::new();
            for (number, chunk) in (0u8..).zip(permissions.chunks(ranges_per_role)) {
                roles.push(vec![number]);
                role_ranges.insert(Name::from([number]), Arc::new(RoleRanges::new(chunk)));
            }

            let user = UserPermissions::new(&roles, &role_ranges);
            user.covers(Right::Read, (key.as_bytes(), end.as_bytes()), &Meter::unlimited())
        });
        assert_eq!(together, apart, "{key:?}..{end:?}");
        together
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let ranges = [("a", "c"), ("x", ""), ("c", "e"), ("m", "\0"), ("b", "bb")];
        for (key, end) in [("a", ""), ("b", "d"), ("a", "e"), ("m", "\0"), ("z", "zz")] {
            assert!(can_read(key, end, &ranges), "{key:?}..{end:?}");
        }
        for (key, end) in [("a", "f"), ("e", ""), ("a", "\0")] {
            assert!(!can_read(key, end, &ranges), "{key:?}..{end:?}");
        }

        let single_key = &ranges[1..2];
        assert!(can_read("x", "", single_key));
        assert!(!can_read("x", "y", single_key) && !can_read("x", "\0", single_key));
        assert!(!can_read("a", "", &[]));
    }

    #[test]
    fn many_checks_across_many_roles_cost_their_sum() {
        let key = |number: u16| number.to_be_bytes().to_vec();
        let roles: Vec<Vec<u8>> = (0..1_000).map(key).collect();
        let mut role_ranges = BTreeMap::new();
        for number in 0..1_000 {
            let permission = Permission { key: key(number), end: key(number + 1), kind: 0 };
            role_ranges.insert(Name::from(key(number)), Arc::new(RoleRanges::new(&[permission])));
        }

        let meter = Meter::unlimited();
        let user = UserPermissions::new(&roles, &role_ranges);
        for _ in 0..100 {
            assert!(user.covers(Right::Read, (&key(0), &key(1_000)), &meter));
            assert!(!user.covers(Right::Read, (&key(0), &key(1_001)), &meter));
            assert!(!user.covers(Right::Write, (&key(0), &[]), &meter));
        }
        assert!(meter.work() < Rate::RECORD.cost(20_000), "{}", meter.work());
    }
}
