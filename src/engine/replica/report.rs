//! A voter's report on its log, which is part of its response to a candidate.

use quorate_base::{Epoch, Index};

/// The last entry of a node's log. Elections compare `epoch` first, then `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LastEntry {
    pub epoch: Epoch,
    pub index: Index,
}

/// The state of the log of a voter that has promised an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    pub last_entry: LastEntry,
    /// The voter's first unknown slot.
    pub first_unknown: Option<Index>,
    /// Whether `first_unknown` may be a torn write, because it lies above the index that the disk
    /// had recorded as durable.
    pub is_torn: bool,
    /// Whether the voter's base snapshot is damaged.
    pub is_stateless: bool,
    /// The index of the batch that the candidate has lost, and the state of the voter's copy of it.
    pub slot: Option<(Index, SlotReport)>,
}

impl LogReport {
    /// Whether the voter has its complete log and the state at the log's base.
    pub fn is_intact(&self) -> bool {
        self.first_unknown.is_none() && !self.is_stateless
    }

    /// Whether the voter would be intact once a leader has sent it the batches after `base`.
    pub fn is_intact_up_to(&self, base: Index) -> bool {
        !self.is_stateless
            && self.last_entry.index >= base
            && self.first_unknown.is_none_or(|lost_index| lost_index > base)
    }

    /// The state of the voter's slot at `lost_index`, or `None` if the report does not determine
    /// it. The voter rejects leaders of earlier epochs, so an absent batch stays absent. The voter
    /// knows the end of its log even if it has lost earlier batches.
    pub fn slot_report(&self, lost_index: Index) -> Option<SlotReport> {
        Some(match (self.first_unknown, self.slot) {
            _ if self.last_entry.index < lost_index => SlotReport::Absent,
            (_, Some((index, slot_report))) if index == lost_index => slot_report,
            (Some(first_unknown), _) if first_unknown < lost_index => return None,
            (Some(first_unknown), _) if first_unknown == lost_index && self.is_torn => {
                SlotReport::Torn
            }
            (Some(first_unknown), _) if first_unknown == lost_index => SlotReport::Damaged,
            _ => SlotReport::Present,
        })
    }
}

/// The state of a voter's copy of a batch that another node has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotReport {
    /// The voter has no copy, and will never have one.
    Absent = 1,
    /// The copy is unreadable, perhaps only because a power loss interrupted its write.
    Torn = 2,
    /// The copy was damaged after it was written.
    Damaged = 3,
    /// The voter has a batch in that slot.
    Present = 4,
}

impl SlotReport {
    pub fn from_byte(byte: u8) -> Option<SlotReport> {
        [SlotReport::Absent, SlotReport::Torn, SlotReport::Damaged, SlotReport::Present]
            .into_iter()
            .find(|report| *report as u8 == byte)
    }
}
