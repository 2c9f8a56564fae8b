//! Types for ids and quantities, so that they cannot be mixed up.

use std::fmt;

macro_rules! define_number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

/// Implements the given formatting traits for `$name`, so that it prints as `$digits` hexadecimal
/// digits.
macro_rules! format_as_hex {
    ($name:ident, $digits:literal, $($format:ident),*) => {$(
        impl fmt::$format for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:0digits$x}", self.0, digits = $digits)
            }
        }
    )*};
}

define_number!(
    /// The id of a node, from 1 to 255. Zero means no node.
    NodeId(u8)
);
define_number!(
    /// The term of one leader. An epoch has at most one leader, which is elected after a majority
    /// has durably promised the epoch.
    Epoch(u64)
);
define_number!(
    /// The position of a batch in the log. The first batch is 1; 0 stands for the empty log.
    Index(u64)
);
define_number!(
    /// Identifies one opening of a data directory, and increases with every opening. The count
    /// starts at the wall-clock time at which the directory was formatted, in milliseconds, so
    /// successive disks of one node use different counts. The node persists the new count before it
    /// sends any message.
    BootCount(u64)
);
define_number!(
    /// A duration or a reading of the monotonic clock, in nanoseconds. The clock's origin is
    /// arbitrary.
    Nanos(u64)
);

/// A random id that a data directory gets when it is formatted. A replacement disk is a new
/// incarnation of the same node. The new incarnation does not know the promises on the lost disk,
/// so it must not inherit that disk's vote.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// Stands for a member's incarnation until the real one is recorded. It matches any incarnation
    /// of the node.
    pub const UNKNOWN: Incarnation = Incarnation(0);
}

format_as_hex!(Incarnation, 16, Debug, Display);

/// Identifies one incarnation of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberId {
    pub id: NodeId,
    pub incarnation: Incarnation,
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.id, self.incarnation)
    }
}

/// The truncated SHA-256 hash of a data directory's public key. The superblock has only 16 bytes
/// per member, too few for the whole key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Fingerprint(pub [u8; 16]);

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

/// Identifies a connection within one event loop. The generation distinguishes successive
/// connections in the same slot, so a stale id never matches a new connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnId {
    pub slot: u32,
    pub generation: u32,
}

/// A random id that a cluster gets when it is created. Nodes reject disks and peers with a
/// different id.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterId(pub u128);

/// The hash of a batch together with its predecessor's hash. A chain hash therefore identifies the
/// whole log up to that batch.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Chain(pub u128);

format_as_hex!(ClusterId, 32, Debug, Display);
format_as_hex!(Chain, 32, Debug);

impl Index {
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// The previous index, saturating at 0.
    pub fn prev(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

impl Nanos {
    pub const MAX: Nanos = Nanos(u64::MAX);

    pub fn from_millis(ms: u64) -> Nanos {
        Nanos(ms * 1_000_000)
    }

    pub fn as_millis(self) -> u64 {
        self.0 / 1_000_000
    }

    /// The time needed to transfer `bytes` at the given rate. Uses 128-bit arithmetic to avoid
    /// overflow.
    pub fn for_bytes(bytes: u64, bytes_per_second: u64) -> Nanos {
        Nanos((u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second)) as u64)
    }

    /// Returns `self + duration`, saturating on overflow.
    pub fn plus(self, duration: Nanos) -> Nanos {
        Nanos(self.0.saturating_add(duration.0))
    }

    /// The time since `earlier`; zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Nanos) -> Nanos {
        Nanos(self.0.saturating_sub(earlier.0))
    }
}

impl BootCount {
    /// The number of low bits of a boot count that are random.
    const RANDOM_BITS: u32 = 20;

    /// Returns the next boot count, with incremented high bits and random low bits. Without the
    /// random bits, a directory restored from an old copy would repeat boot counts, and the cluster
    /// would mistake its new commands for duplicates.
    pub fn next(self, random: u64) -> BootCount {
        let high_bits = (self.0 >> BootCount::RANDOM_BITS) + 1;
        BootCount(high_bits << BootCount::RANDOM_BITS | random >> (64 - BootCount::RANDOM_BITS))
    }
}

/// The source of a command, packed as node id (8 bits), edge id (8 bits) and boot count (48 bits).
/// Each origin numbers its commands without gaps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Origin(pub u64);

impl Origin {
    pub fn new(node: NodeId, edge_id: u8, boot: BootCount) -> Origin {
        assert!(boot.0 < 1 << 48, "boot counts never reach 2^48");
        Origin(u64::from(node.0) << 56 | u64::from(edge_id) << 48 | boot.0)
    }

    pub fn node(self) -> NodeId {
        NodeId((self.0 >> 56) as u8)
    }

    pub fn edge_id(self) -> u8 {
        (self.0 >> 48) as u8
    }

    pub fn boot(self) -> BootCount {
        BootCount(self.0 & ((1 << 48) - 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boot_counts_grow_and_stay_unique_after_restore() {
        let initial_count = BootCount(1_780_000_000_000);
        let [first, second] = [3 << 60, 5 << 60].map(|random| initial_count.next(random));
        assert!(first > initial_count && second > initial_count && first != second);
        assert!(first.next(0) > second && second.next(0) > first);
        // The 48 bits of a boot count last for eight years at one restart per second.
        assert!((1 << 48) - first.0 > (8 * 365 * 86_400) << BootCount::RANDOM_BITS);
    }

    #[test]
    fn origin_keeps_its_parts() {
        let origin = Origin::new(NodeId(3), 9, BootCount(77));
        assert_eq!((origin.node(), origin.edge_id(), origin.boot()), (NodeId(3), 9, BootCount(77)));
    }

    #[test]
    fn for_bytes_does_not_overflow() {
        assert_eq!(Nanos::for_bytes(1 << 40, 256 << 20), Nanos::from_millis(4_096_000));
    }
}
