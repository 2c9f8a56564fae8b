//! A realm's keys in a form that is common to all protocols. The commands that look into an
//! archive use it on a replayed state. A running node does not use it.

use quorate_base::meter::Meter;
use quorate_tables::access::ReadError;
use quorate_tables::{Command, RealmId};

use crate::machine::Machine;

/// One key, or all keys under a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Selection<'a> {
    Key(&'a [u8]),
    Prefix(&'a [u8]),
}

/// What a restore writes to a key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// `None` only for a znode whose data is null.
    pub value: Option<Vec<u8>>,
    /// What the protocol stores beside the value, such as an ACL, in its own encoding.
    pub metadata: Vec<u8>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub key: Vec<u8>,
    pub content: Content,
    /// Differs after each change of the key.
    pub stamp: [u64; 2],
    /// Why the key cannot be restored, such as `lease 1f`.
    pub owner: Option<String>,
    /// Arguments for the creation of the key that cannot change later, in the protocol's encoding.
    pub creation: Vec<u8>,
}

#[allow(unused_variables, reason = "the default methods ignore their arguments")]
pub trait Keyspace: Sync {
    fn realm(&self) -> RealmId;

    /// Returns the selected keys, in any order.
    fn read(
        &self,
        machine: &Machine,
        selection: Selection<'_>,
        meter: &Meter,
    ) -> Result<Vec<Entry>, ReadError>;

    /// Makes the realm write `Effects::changes` from now on.
    fn enable_changes(&self, machine: &Machine) {}

    /// Returns the keys that a command may have changed. `changes` is its `Effects::changes`.
    fn touched<'a>(&self, command: &Command<'a>, changes: &'a [u8]) -> Vec<Selection<'a>>;

    /// Says who sent a command, as far as the log tells.
    fn author(&self, machine: &Machine, command: &Command<'_>, meter: &Meter) -> Option<String>;

    /// Whether `Selection::Prefix(prefix)` includes the key.
    fn is_under(&self, key: &[u8], prefix: &[u8]) -> bool {
        key.starts_with(prefix)
    }

    /// Checks a prefix that an operator has typed. Returns the form for `Selection::Prefix`.
    fn parse_prefix<'a>(&self, prefix: &'a [u8]) -> Result<&'a [u8], &'static str> {
        Ok(prefix)
    }

    /// The key that must exist before this one can be created.
    fn parent<'a>(&self, key: &'a [u8]) -> Option<&'a [u8]> {
        None
    }

    /// Formats `Content::metadata`, without secrets.
    fn describe_metadata(&self, metadata: &[u8]) -> Option<String> {
        None
    }
}
