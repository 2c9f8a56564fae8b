//! The list of a node's realms.

use std::fmt;
use std::sync::Arc;

use quorate_tables::loss::{KeyStyle, LostRange};
use quorate_tables::{Command, RealmId};

use crate::loss::Loss;
use crate::realm::Realm;
use crate::reject::{self, Reason};

/// Describes a realm to the stages that have no access to its state. Start with [`RealmSpec::new`],
/// and override the fields that differ.
pub struct RealmSpec {
    pub id: RealmId,
    pub name: &'static str,
    /// Creates the empty realm, with this node's settings. The engine calls it at startup, and for
    /// each checkpoint that it loads.
    pub new: Box<dyn Fn() -> Box<dyn Realm> + Send + Sync>,

    /// Whether the sessions in the realm's commands are those of the core realm, which then stores
    /// the replies and returns them for retries. Only one realm of a list may set this.
    pub is_exactly_once: bool,
    /// The user in whose name the engine issues commands and queries, such as those of timers.
    pub internal_user: u32,

    /// The number of error replies with which the leader rejects a command while the disks are
    /// full. It is 0 for a command that adds no data, and is therefore never rejected.
    pub rejection_count: fn(&Command<'_>) -> u32,
    /// What a command adds to the memory. `MemoryQuota` rejects commands by this class.
    pub added_data: fn(&Command<'_>) -> AddedData,
    /// Whether a node may drop a command of this kind when it has waited too long for a leader.
    /// Such a command could overwrite what its client has since written through another member.
    /// The commands that a node issues for its own purposes are not repeated, so they must not
    /// expire.
    pub can_expire: fn(u8) -> bool,

    /// Whether a `CurrentView` can usually serve a query. `None` if the realm has no such view.
    pub is_short_query: Option<fn(&[u8]) -> bool>,

    /// Whether a command is likely to need a lost range. Correctness does not depend on the answer,
    /// because a committed command waits for all records that it needs.
    pub is_blocked_by: fn(&Command<'_>, &Loss) -> bool,
    /// The number of error replies with which the leader rejects a blocked command.
    pub reply_count: fn(&Command<'_>) -> u32,
    /// How messages show the keys of a lost range.
    pub key_style: KeyStyle,
}

/// The data that a command can add to the memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddedData {
    /// Next to nothing stays in memory, however often the command is repeated. Even a client above
    /// its quota may send it.
    Negligible,
    /// All of it can be evicted, and no key exceeds `RealmSpec::SHORT_KEY_MAX`. A client within its
    /// quota may send the command even if the node has no memory for other data.
    Evictable,
    Unevictable,
}

impl AddedData {
    pub fn evictable_if(is_evictable: bool) -> AddedData {
        if is_evictable { AddedData::Evictable } else { AddedData::Unevictable }
    }
}

impl RealmSpec {
    /// Keys up to this length leave little in memory when their leaves are evicted.
    pub const SHORT_KEY_MAX: usize = 256;

    /// Describes a realm whose commands all add data, and may all expire.
    pub fn new<R: Realm>(
        id: RealmId,
        name: &'static str,
        new: impl Fn() -> R + Send + Sync + 'static,
    ) -> RealmSpec {
        RealmSpec {
            id,
            name,
            new: Box::new(move || Box::new(new())),
            is_exactly_once: false,
            internal_user: 0,
            rejection_count: |_| 1,
            added_data: |_| AddedData::Unevictable,
            can_expire: |_| true,
            is_short_query: None,
            is_blocked_by: |_, _| false,
            reply_count: |_| 1,
            key_style: KeyStyle::default(),
        }
    }
}

/// The realms of a node, other than the core realm. All members of a cluster need the same list,
/// because a command of an unknown realm halts a node. Clones share the list.
#[derive(Clone, Default)]
pub struct Realms {
    /// Indexed by realm id.
    specs: Arc<[Option<RealmSpec>]>,
}

impl Realms {
    /// # Panics
    ///
    /// If an id is taken, or if several realms are exactly-once realms.
    pub fn new(specs: impl IntoIterator<Item = RealmSpec>) -> Realms {
        let mut table: Vec<Option<RealmSpec>> = Vec::new();
        for spec in specs {
            let index = spec.id.index();
            table.resize_with(table.len().max(index + 1), || None);

            let is_free = spec.id != RealmId::CORE && table[index].is_none();
            assert!(is_free, "the id {} of the realm `{}` is taken", spec.id, spec.name);
            table[index] = Some(spec);
        }

        let realms = Realms { specs: table.into() };
        let exactly_once_count = realms.iter().filter(|spec| spec.is_exactly_once).count();
        assert!(exactly_once_count <= 1, "only one realm can use the sessions of the core realm");
        realms
    }

    #[inline]
    pub fn get(&self, id: RealmId) -> Option<&RealmSpec> {
        self.specs.get(id.index())?.as_ref()
    }

    /// The realms, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = &RealmSpec> {
        self.specs.iter().flatten()
    }

    /// Whether the edges can serve any queries of this realm.
    #[inline]
    pub fn has_current_view(&self, id: RealmId) -> bool {
        self.get(id).is_some_and(|spec| spec.is_short_query.is_some())
    }

    /// See `RealmSpec::is_short_query`.
    pub fn is_short_query(&self, id: RealmId, query: &[u8]) -> bool {
        let is_short = self.get(id).and_then(|spec| spec.is_short_query);
        is_short.is_some_and(|is_short| is_short(query))
    }

    /// Sets `LostRange::style`, which the encoding of a range omits.
    pub fn set_style(&self, range: &mut LostRange) {
        if let Some(spec) = self.get(range.realm()) {
            range.style = spec.key_style;
        }
    }

    /// Whether the command is likely to need one of the lost ranges.
    pub fn is_blocked(&self, command: &Command<'_>, losses: &[Loss]) -> bool {
        let Some(spec) = self.spec_unless_rejected(command) else { return false };
        let blocks =
            |loss: &Loss| loss.range.realm() == spec.id && (spec.is_blocked_by)(command, loss);
        losses.iter().any(blocks)
    }

    /// Replaces each command that adds data with a rejection. Returns `None` if no command adds
    /// data.
    pub fn reject_growing_commands(&self, commands: &[u8]) -> Option<Vec<u8>> {
        reject::replace_commands(commands, Reason::DiskFull, |command| {
            self.spec_unless_rejected(command).map_or(0, |spec| (spec.rejection_count)(command))
        })
    }

    /// Replaces each command that needs lost keys with a rejection. Returns `None` if there is no
    /// such command.
    pub fn reject_blocked_commands(&self, commands: &[u8], losses: &[Loss]) -> Option<Vec<u8>> {
        reject::replace_commands(commands, Reason::Lost, |command| {
            match self.get(command.envelope.realm) {
                Some(spec) if self.is_blocked(command, losses) => (spec.reply_count)(command),
                _ => 0,
            }
        })
    }

    /// Replaces each command that can expire with an entry that has no effect.
    pub fn expire_commands(&self, commands: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        for Command { envelope, payload } in Command::decode_all(commands) {
            match self.get(envelope.realm) {
                Some(spec) if (spec.can_expire)(envelope.kind) => {
                    reject::write_expired(envelope, &mut out)
                }
                _ => envelope.write(payload, &mut out),
            }
        }
        out
    }

    fn spec_unless_rejected(&self, command: &Command<'_>) -> Option<&RealmSpec> {
        self.get(command.envelope.realm).filter(|_| !reject::is_rejection(command))
    }
}

impl fmt::Debug for Realms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|spec| (spec.id, spec.name))).finish()
    }
}
