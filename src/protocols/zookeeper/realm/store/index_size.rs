//! Estimates the memory of the derived indexes, for the memory quota.

use quorate_api::Meter;

use crate::realm::node::NodeKind;
use crate::realm::quota;

/// The size of an index entry and of a summary, without their paths.
const ENTRY_BYTES: usize = 128;

#[derive(Default)]
pub(super) struct IndexSize(u64);

impl IndexSize {
    pub fn bytes(&self) -> u64 {
        self.0
    }

    pub fn add(&mut self, bytes: usize, meter: &Meter) {
        self.0 += bytes as u64;
        meter.count_unevictable(bytes as i64);
    }

    pub fn remove(&mut self, bytes: usize, meter: &Meter) {
        self.0 = self.0.saturating_sub(bytes as u64);
        meter.count_unevictable(-(bytes as i64));
    }
}

/// The path of an indexed znode is in its index, and in the checkpoint's index as a summary. A long
/// summary also makes the inner nodes of that index grow.
#[inline]
pub(super) fn znode_bytes(path: &[u8], kind: NodeKind) -> usize {
    let is_in_quota = path.strip_prefix(quota::ROOT).is_some_and(|rest| rest.starts_with(b"/"));
    if kind != NodeKind::Persistent || is_in_quota { ENTRY_BYTES + 4 * path.len() } else { 0 }
}
