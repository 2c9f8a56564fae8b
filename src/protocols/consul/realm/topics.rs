//! The topics that blocking queries wait on. Each topic has the index of its last change. The table
//! shows which kinds of change (columns) wake the queries on each topic (rows).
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
//! The topics `Coordinates`, `Queries` and `Events` change whenever a record of that kind does.

use super::fields::{FieldReader, FieldWriter};

/// A topic that covers a whole kind of change, unlike the topics of single nodes and services. Most
/// of these topics correspond to a table in Consul. Add new topics at the end.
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
    /// The assignment of checks to servers, and the probe settings of the checks. Only servers wait
    /// on this topic.
    Probes,
}

pub const TOPIC_COUNT: usize = Topic::Probes as usize + 1;

/// A change notification for the edges. Node and service names are in lower case.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Notification<'a> {
    Topic(u8),
    Node(&'a [u8]),
    Service(&'a [u8]),
    /// Any service may have changed. The queries whose index has not risen keep waiting.
    AnyService,
    Key(&'a [u8]),
    /// All keys with this prefix were deleted.
    Tree(&'a [u8]),
    /// Anything may have changed, for example because of a restore. All blocking queries must be
    /// evaluated again.
    All,
}

impl<'a> Notification<'a> {
    /// The notification for the service (`tag` is `b's'`) or node (`b'n'`) with this name.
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
            Notification::AnyService => (0x85, &[][..]),
        };
        out.push(tag);
        out.put_bytes(name);
    }

    /// Decodes a command's notifications.
    pub fn decode_all(changes: &'a [u8]) -> impl Iterator<Item = Notification<'a>> {
        let mut fields = FieldReader(changes);
        std::iter::from_fn(move || {
            let tag = fields.byte()?;
            let name = fields.bytes()?;
            Some(match tag {
                0x80 => Notification::Node(name),
                0x81 => Notification::Service(name),
                0x82 => Notification::Key(name),
                0x83 => Notification::Tree(name),
                0x84 => Notification::All,
                0x85 => Notification::AnyService,
                topic => Notification::Topic(topic),
            })
        })
    }
}
