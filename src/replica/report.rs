//! A voter's report on its log, which is part of its response to a candidate.

use quorate_base::Index;

use crate::LastEntry;

/// The state of the log of a voter that has promised an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogReport {
    pub last_entry: LastEntry,
    /// Its first unknown slot.
    pub first_unknown: Option<Index>,
    /// That slot is above everything that its disk is known to have held.
    pub torn: bool,
    /// The snapshot under its log is damaged.
    pub stateless: bool,
    /// The state of the slot that the candidate has lost. Builds up to 0.2 do not send this.
    pub slot: Option<(Index, SlotReport)>,
}

impl LogReport {
    /// Whether it has its whole log and the state under it.
    pub fn is_sound(&self) -> bool {
        self.first_unknown.is_none() && !self.stateless
    }

    /// The state of one slot. The voter accepts no batches from leaders before its promised epoch, so an absent batch stays
    /// absent. The voter knows the end of its log even if it has lost batches below.
    pub fn of(&self, lost: Index) -> Option<SlotReport> {
        Some(match (self.first_unknown, self.slot) {
            _ if self.last_entry.last < lost => SlotReport::Absent,
            (_, Some((index, copied))) if index == lost => copied,
            (Some(first_unknown), _) if first_unknown < lost => return None,
            (Some(first_unknown), _) if first_unknown == lost && self.torn => SlotReport::Torn,
            (Some(first_unknown), _) if first_unknown == lost => SlotReport::Damaged,
            _ => SlotReport::Held,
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
    Held = 4,
}

impl SlotReport {
    pub fn from_byte(byte: u8) -> Option<SlotReport> {
        [SlotReport::Absent, SlotReport::Torn, SlotReport::Damaged, SlotReport::Held]
            .into_iter()
            .find(|it| *it as u8 == byte)
    }
}
