//! The key ranges that roles grant.
//!
//! Each role's ranges are merged and stored once. A check looks at the roles of its user. Merging
//! them for each user would take memory for every pair of a user and a range.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_api::{Meter, Rate};

use super::{Name, Permission, ROOT};
use crate::realm::ops::ArchivedRange;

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
}

impl RoleRanges {
    pub fn new(permissions: &[Permission]) -> RoleRanges {
        RoleRanges {
            read: merge(permissions.iter().filter(|permission| permission.kind != 1)),
            write: merge(permissions.iter().filter(|permission| permission.kind != 0)),
        }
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

fn merge<'a>(permissions: impl Iterator<Item = &'a Permission>) -> Vec<KeyRange> {
    let mut ranges: Vec<KeyRange> = permissions.map(to_range).collect();
    // Only an import can contain a range that ends before its start.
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

/// What a user may do.
#[derive(Clone, Copy)]
pub struct UserPermissions<'a> {
    pub(super) roles: &'a [Vec<u8>],
    pub(super) role_ranges: &'a BTreeMap<Name, Arc<RoleRanges>>,
}

impl<'a> UserPermissions<'a> {
    pub fn is_root(self) -> bool {
        self.roles.iter().any(|role| role == ROOT)
    }

    pub fn can_read(self, range: &ArchivedRange, meter: &Meter) -> bool {
        self.is_root() || self.covers(Right::Read, (&range.key, &range.end), meter)
    }

    pub fn can_write_some_key(self) -> bool {
        self.is_root() || self.ranges().any(|ranges| !ranges.write.is_empty())
    }

    fn ranges(self) -> impl Iterator<Item = &'a Arc<RoleRanges>> {
        self.roles.iter().filter_map(move |role| self.role_ranges.get(&role[..]))
    }

    /// The greatest end of the ranges that start at or before `key`.
    pub fn reach(self, right: Right, key: &[u8], meter: &Meter) -> Option<End<'a>> {
        meter.charge_each(Rate::RECORD, self.roles.len());
        self.ranges().filter_map(|ranges| ranges.last_end(right, key)).max()
    }

    /// Whether the ranges together contain all of `key..end`. Ignores the role `root`.
    pub fn covers(self, right: Right, (key, end): (&[u8], &[u8]), meter: &Meter) -> bool {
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

            let user = UserPermissions { roles: &roles, role_ranges: &role_ranges };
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
}
