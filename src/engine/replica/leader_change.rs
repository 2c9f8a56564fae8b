//! Why the leadership has moved. Each leader repeats this in its appends, so every member can tell
//! the operator.

use std::fmt;

use quorate_base::NodeId;

/// What ended the previous leadership. The numbers are part of the peer protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ChangeReason {
    /// An operator has asked for a transfer. Transfers of other releases count as this.
    #[default]
    Requested = 0,
    Silence = 1,
    Exit = 2,
    Removal = 3,
    SlowDisk = 4,
    FullDisk = 5,
    DamagedCheckpoint = 6,
    SlowResponses = 7,
    SlowApply = 8,
    Partition = 9,
}

impl ChangeReason {
    pub(crate) fn from_byte(byte: u8) -> ChangeReason {
        match byte {
            1 => ChangeReason::Silence,
            2 => ChangeReason::Exit,
            3 => ChangeReason::Removal,
            4 => ChangeReason::SlowDisk,
            5 => ChangeReason::FullDisk,
            6 => ChangeReason::DamagedCheckpoint,
            7 => ChangeReason::SlowResponses,
            8 => ChangeReason::SlowApply,
            9 => ChangeReason::Partition,
            _ => ChangeReason::Requested,
        }
    }
}

/// The event that preceded the election of the current leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderChange {
    pub previous_leader: NodeId,
    pub reason: ChangeReason,
}

impl fmt::Display for LeaderChange {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let event = match self.reason {
            ChangeReason::Requested => "was asked to transfer the leadership",
            ChangeReason::Silence => "lost contact with a majority",
            ChangeReason::Exit => "stopped",
            ChangeReason::Removal => "was about to lose its vote",
            ChangeReason::SlowDisk => "had a slow disk",
            ChangeReason::FullDisk => "had a full disk",
            ChangeReason::DamagedCheckpoint => "had a damaged checkpoint",
            ChangeReason::SlowResponses => "had a slow network or too little CPU time",
            ChangeReason::SlowApply => "applied the log too slowly",
            ChangeReason::Partition => "could not reach all members",
        };
        write!(formatter, "node {} {event}", self.previous_leader)
    }
}
