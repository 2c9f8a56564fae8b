//! Keeps commands away from lost keys, and drops these keys when an operator decides so.

use quorate_base::Index;
pub use quorate_base::ports::CommandPosition;
pub use quorate_tables::loss::*;
use quorate_tables::{Command, Envelope, RealmId};

use crate::core;

/// A realm adds this number to its revision in `Paging::end_drop`. Commands that are replayed
/// without the lost records may take fewer revisions than they did at first, and clients must not
/// see a revision twice.
pub const REVISION_JUMP: u64 = 1_000_000_000;

/// A lost range, with what the leader needs to recognize the commands that would wait for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub range: LostRange,
    /// The range and the adjacent leaves. A scan that ends in one of those may request the lost
    /// leaf.
    pub neighbourhood: KeyRange,
    /// The leases or sessions whose end would need the range.
    pub owners: Vec<u64>,
    /// Whether the realm's own cleanup, such as a compaction, may need the range.
    pub blocks_cleanup: bool,
}

/// The command that drops lost ranges. It has two effects. The records disappear just before the
/// command at `position`, which may be an earlier one that waits for them. At its own place in the
/// log, it makes watchers read the state again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DropCommand {
    pub position: CommandPosition,
    pub ranges: Vec<LostRange>,
}

impl DropCommand {
    /// Returns `None` if the command is too large.
    pub fn encode(&self) -> Option<Vec<u8>> {
        let envelope = Envelope { realm: RealmId::CORE, kind: core::DROP, ..Envelope::default() };
        let write_payload = |out: &mut Vec<u8>| {
            out.extend_from_slice(&self.position.index.0.to_le_bytes());
            out.extend_from_slice(&self.position.offset.to_le_bytes());
            self.ranges.iter().for_each(|range| range.encode(out));
        };

        let mut command = Vec::new();
        Command::encode(envelope, &mut command, write_payload).ok()?;
        Some(command)
    }

    /// Returns `None` for any other command.
    #[inline(always)]
    pub fn decode(command: &Command<'_>) -> Option<DropCommand> {
        if command.envelope.realm != RealmId::CORE || command.envelope.kind != core::DROP {
            return None;
        }
        DropCommand::decode_payload(command.payload)
    }

    #[cold]
    fn decode_payload(payload: &[u8]) -> Option<DropCommand> {
        let (index, rest) = payload.split_first_chunk()?;
        let (offset, mut rest) = rest.split_first_chunk()?;
        let position = CommandPosition {
            index: Index(u64::from_le_bytes(*index)),
            offset: u64::from_le_bytes(*offset),
        };
        let ranges = std::iter::from_fn(|| LostRange::decode(&mut rest)).collect();
        Some(DropCommand { position, ranges })
    }
}
