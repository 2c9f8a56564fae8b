//! The topics that blocking queries wait on. Each topic has the index of its last change. The table shows which changes wake a
//! topic.
//!
//! | topic | key | session | node | service | check |
//! |---|---|---|---|---|---|
//! | `Keys`, and the key itself | x | | | | |
//! | `Sessions` | | x | | | |
//! | `Nodes`, and the node | | | x | x | |
//! | `Services` | | | | x | |
//! | `Checks` | | | | | x |
//! | a service, by name | | | all on the node | x | the check's service, or all on its node |
//! | `NodeDeleted`, `ServiceDeleted` | | | on deletion | on deletion of the last instance | |
//!
//! `Coordinates`, `Queries` and `Events` change with their records.

use super::fields::{FieldReader, FieldWriter};

/// A fixed topic, which covers a whole kind of change instead of one named node or service. Most topics correspond to a table in
/// Consul. Add new topics at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Topic {
    Keys,
    Sessions,
    Nodes,
    Services,
    Checks,
    /// The last deletion of a node.
    NodeDeleted,
    /// The last time that a service lost its last instance.
    ServiceDeleted,
    Coordinates,
    Queries,
    Events,
    /// Tokens, policies and roles.
    Grants,
    /// The last ACL bootstrap.
    Bootstrap,
    /// The assignment of checks to servers, and their probe settings. Only servers follow this topic.
    Probes,
}

pub const TOPIC_COUNT: usize = Topic::Probes as usize + 1;

/// A change notification for the edges. Node and service names are in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Notification<'a> {
    Topic(u8),
    Node(&'a [u8]),
    Service(&'a [u8]),
    Key(&'a [u8]),
    /// All keys with this prefix were deleted.
    Tree(&'a [u8]),
    /// Anything may have changed, as after a restore. All queries must be evaluated again.
    All,
}

impl<'a> Notification<'a> {
    /// The notification for a named topic. See `state::topic_key`.
    pub(super) fn for_named_topic(tag: u8, name: &'a [u8]) -> Notification<'a> {
        if tag == b's' { Notification::Service(name) } else { Notification::Node(name) }
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let (tag, name) = match *self {
            Notification::Topic(topic) => (topic, &[][..]),
            Notification::Node(name) => (0x80, name),
            Notification::Service(name) => (0x81, name),
            Notification::Key(key) => (0x82, key),
            Notification::Tree(prefix) => (0x83, prefix),
            Notification::All => (0x84, &[][..]),
        };
        out.push(tag);
        out.put_bytes(name);
    }

    /// Decodes a command's notifications.
    pub fn decode_all(changes: &'a [u8]) -> impl Iterator<Item = Notification<'a>> {
        let mut fields = FieldReader(changes);
        std::iter::from_fn(move || {
            let (tag, name) = (fields.byte()?, fields.bytes()?);
            Some(match tag {
                0x80 => Notification::Node(name),
                0x81 => Notification::Service(name),
                0x82 => Notification::Key(name),
                0x83 => Notification::Tree(name),
                0x84 => Notification::All,
                topic => Notification::Topic(topic),
            })
        })
    }
}
