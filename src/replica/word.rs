//! What a voter says of its log when it is asked for its vote.

use quorate_base::Index;

use crate::LastEntry;

/// The state of the log of a voter that has promised an epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Word {
    pub last_entry: LastEntry,
    /// Its first unknown slot.
    pub unsure: Option<Index>,
    /// That slot is above everything that its disk is known to have held.
    pub torn: bool,
    /// The snapshot under its log is damaged.
    pub stateless: bool,
    /// What it has of the slot that it was asked about. Builds up to 0.2 do not send this.
    pub asked: Option<(Index, Copied)>,
}

impl Word {
    /// Whether it has its whole log and the state under it.
    pub fn is_sound(&self) -> bool {
        self.unsure.is_none() && !self.stateless
    }

    /// What it has of one slot. It accepts nothing older than the epoch that it has promised, so what it lacks now, it
    /// will always lack. It knows the end of its log even if it has lost batches below.
    pub fn of(&self, lost: Index) -> Option<Copied> {
        Some(match (self.unsure, self.asked) {
            _ if self.last_entry.last < lost => Copied::Absent,
            (_, Some((index, copied))) if index == lost => copied,
            (Some(unsure), _) if unsure < lost => return None,
            (Some(unsure), _) if unsure == lost && self.torn => Copied::Torn,
            (Some(unsure), _) if unsure == lost => Copied::Spoilt,
            _ => Copied::Held,
        })
    }
}

/// What a log has of a batch that another node has lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copied {
    /// Certainly nothing, now and later.
    Absent = 1,
    /// It has lost the content, too, perhaps only by power loss.
    Torn = 2,
    /// It has lost the content, too, certainly by damage.
    Spoilt = 3,
    /// It has a batch there.
    Held = 4,
}

impl Copied {
    pub fn from_byte(byte: u8) -> Option<Copied> {
        [Copied::Absent, Copied::Torn, Copied::Spoilt, Copied::Held].into_iter().find(|it| *it as u8 == byte)
    }
}
