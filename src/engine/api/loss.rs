//! Keeps commands away from lost keys, and drops these keys when an operator decides so.

use quorate_base::Index;
pub use quorate_base::ports::CommandPosition;
pub use quorate_tables::loss::*;
pub use quorate_tables::table::OnDamage;
use quorate_tables::{Command, Envelope, RealmId};

use crate::level::STORAGE_LEVEL;
use crate::{catalog, core, kv, tree};

/// A drop adds this number to the revision. Commands that are replayed without the lost records may
/// take fewer revisions than they did at first, and clients must not see a revision twice.
pub(crate) const REVISION_JUMP: u64 = 1_000_000_000;

/// A lost range, with what the leader needs to recognize the commands that would wait for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub range: LostRange,
    /// The range and the adjacent leaves. A scan that ends in one of those may request the lost
    /// leaf.
    pub(crate) neighbourhood: KeyRange,
    /// The leases or sessions whose end would need the range.
    pub(crate) owners: Vec<u64>,
    /// Whether a compaction, or the expiry of Consul's keys, may need the range.
    pub(crate) blocks_cleanup: bool,
}

impl Loss {
    /// Whether the command is likely to need this range. Correctness does not depend on the answer,
    /// because a committed command waits for all records that it needs.
    pub fn blocks(&self, command: &Command<'_>) -> bool {
        match RealmId::from_byte(command.envelope.realm) {
            _ if command.envelope.realm != self.range.table[0]
                || command.envelope.rejected_replies > 0 =>
            {
                false
            }
            Some(RealmId::Kv) => kv::loss::blocks(self, command),
            Some(RealmId::Tree) => tree::loss::blocks(self, command),
            Some(RealmId::Catalog) => catalog::paging::blocks(self, command),
            _ => false,
        }
    }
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
        let envelope = Envelope {
            realm: RealmId::Core as u8,
            kind: core::DROP,
            feature: STORAGE_LEVEL,
            ..Envelope::default()
        };
        let mut command = Vec::new();
        let result = Command::encode(envelope, &mut command, |out| {
            out.extend_from_slice(
                [self.position.index.0, self.position.offset].map(u64::to_le_bytes).as_flattened(),
            );
            self.ranges.iter().for_each(|range| range.encode(out));
        });
        result.is_ok().then_some(command)
    }

    /// Returns `None` for any other command.
    #[inline]
    pub fn decode(command: &Command<'_>) -> Option<DropCommand> {
        if (command.envelope.realm, command.envelope.kind) != (RealmId::Core as u8, core::DROP) {
            return None;
        }
        let (index, rest) = command.payload.split_first_chunk()?;
        let (offset, mut rest) = rest.split_first_chunk()?;
        let position = CommandPosition {
            index: Index(u64::from_le_bytes(*index)),
            offset: u64::from_le_bytes(*offset),
        };
        Some(DropCommand {
            position,
            ranges: std::iter::from_fn(|| LostRange::decode(&mut rest)).collect(),
        })
    }
}
