//! The state of a snapshot that this node fetches from a peer.

use std::collections::BTreeMap;

use quorate_base::{Index, Membership, Nanos, NodeId};
use quorate_wal::message::Base;

use crate::msg::PART_BYTES;

/// The maximum number of parts that are requested but not yet written to disk. Pipelining avoids
/// one round trip per part.
const PARTS_IN_FLIGHT_MAX: u64 = 16;

/// A snapshot that the node `from` has offered, with the configuration that belongs to it.
#[derive(Clone, Debug)]
pub struct SnapshotOffer {
    pub from: NodeId,
    pub base: Base,
    pub config: Membership,
    pub config_index: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Fetching,
    /// All parts have arrived, and the checkpoint stage is writing and verifying the checkpoint's
    /// root file.
    Verifying,
    /// The checkpoint stage is loading the snapshot.
    Loading,
    /// The WAL stage is starting an empty log after the snapshot.
    ResettingLog,
}

/// A snapshot that is being fetched to this disk.
///
/// The parts may arrive in any order. They leave in order, and exactly once. At most
/// `PARTS_IN_FLIGHT_MAX` parts are requested and not yet written.
#[derive(Clone, Debug)]
pub struct SnapshotInstall {
    offer: SnapshotOffer,
    phase: Phase,
    /// The index of the local checkpoint that the delta builds on. `None` until the checkpoint
    /// stage has reported it.
    local_index: Option<Index>,
    /// The parts before this offset have arrived and were passed to the checkpoint stage.
    offset: u64,
    /// The parts before this offset have been requested.
    requested_offset: u64,
    /// The parts that arrived out of order, by offset.
    out_of_order_parts: BTreeMap<u64, Vec<u8>>,
    /// The number of parts that the checkpoint stage has not consumed yet.
    unwritten_part_count: u64,
    progress_at: Nanos,
    /// Whether the sending node has stopped responding. A new offer of the same snapshot resumes
    /// the fetch.
    is_stalled: bool,
}

impl SnapshotInstall {
    pub fn new(now: Nanos, offer: SnapshotOffer) -> SnapshotInstall {
        SnapshotInstall {
            offer,
            phase: Phase::Fetching,
            local_index: None,
            offset: 0,
            requested_offset: 0,
            out_of_order_parts: BTreeMap::new(),
            unwritten_part_count: 0,
            progress_at: now,
            is_stalled: false,
        }
    }

    pub fn offer(&self) -> &SnapshotOffer {
        &self.offer
    }

    pub fn into_offer(self) -> SnapshotOffer {
        self.offer
    }

    pub fn sender(&self) -> NodeId {
        self.offer.from
    }

    pub fn base(&self) -> Base {
        self.offer.base
    }

    pub fn index(&self) -> Index {
        self.offer.base.index
    }

    pub fn phase(&self) -> Phase {
        self.phase
    }

    pub fn set_phase(&mut self, phase: Phase) {
        self.phase = phase;
    }

    /// Whether `offer` is for the delta that is being fetched. The senders must match too, because
    /// each node produces a different delta.
    pub fn matches_offer(&self, offer: &SnapshotOffer) -> bool {
        self.offer.base == offer.base && self.offer.from == offer.from
    }

    /// Continues after a repeated offer. The parts in flight are requested again, since they may be
    /// lost.
    pub fn resume(&mut self, now: Nanos) {
        self.is_stalled = false;
        self.requested_offset = self.offset;
        self.progress_at = now;
    }

    /// Whether the fetch has stalled, because no part has arrived within `timeout`.
    pub fn detect_stall(&mut self, now: Nanos, timeout: Nanos) -> bool {
        if self.phase != Phase::Fetching {
            return false; // Ignore `is_stalled`, because the last part may have arrived late.
        }
        self.is_stalled |= now.since(self.progress_at) > timeout;
        self.is_stalled
    }

    // Parts.

    /// Records that the delta builds on the local checkpoint at `local_index`.
    pub fn on_ready(&mut self, now: Nanos, local_index: Index) {
        self.local_index = Some(local_index);
        self.progress_at = now;
    }

    /// The index of the local checkpoint that the delta builds on, if parts may be requested.
    pub fn fetch_since(&self) -> Option<Index> {
        self.local_index.filter(|_| self.phase == Phase::Fetching)
    }

    /// Returns the offsets of as many further parts as may be in flight, and counts them as
    /// requested.
    pub fn next_requests(&mut self) -> Vec<u64> {
        let mut offsets = Vec::new();
        while self.parts_in_flight() < PARTS_IN_FLIGHT_MAX {
            if !self.out_of_order_parts.contains_key(&self.requested_offset) {
                offsets.push(self.requested_offset);
            }
            self.requested_offset += PART_BYTES as u64;
        }
        offsets
    }

    fn parts_in_flight(&self) -> u64 {
        (self.requested_offset - self.offset) / PART_BYTES as u64 + self.unwritten_part_count
    }

    /// Whether this node has requested the part at `offset` of the snapshot at `index`, and still
    /// needs it.
    pub fn expects_part(&self, from: NodeId, index: Index, offset: u64) -> bool {
        let is_current =
            self.sender() == from && self.index() == index && self.phase == Phase::Fetching;
        let is_requested = (self.offset..self.requested_offset).contains(&offset);
        is_current && is_requested && offset.is_multiple_of(PART_BYTES as u64)
    }

    pub fn insert_part(&mut self, now: Nanos, offset: u64, bytes: Vec<u8>) {
        self.progress_at = now;
        self.out_of_order_parts.insert(offset, bytes);
    }

    /// Removes the next part in order, if it has arrived. It counts as unwritten until
    /// `on_part_written`.
    pub fn next_part(&mut self) -> Option<Vec<u8>> {
        let bytes = self.out_of_order_parts.remove(&self.offset)?;
        self.unwritten_part_count += 1;
        self.offset += PART_BYTES as u64;
        Some(bytes)
    }

    pub fn on_part_written(&mut self) {
        self.unwritten_part_count = self.unwritten_part_count.saturating_sub(1);
    }
}
