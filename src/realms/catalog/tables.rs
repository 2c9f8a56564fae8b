//! The realm's tables. Add new ones at the end, because snapshots identify them by number.
//!
//! Names are case-insensitive. Keys hold them in lower case, separated by zero bytes. `records` defines the values.

/// Identifies a table. Each is described as "key: value".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Place {
    /// `m`: the realm's index, and those of the fixed topics. `s`: the `Setting`.
    Meta,
    /// A named topic (see `topics`): the index of its last change.
    Topics,
    /// A key of the KV store: an `Entry`.
    Keys,
    /// Tombstones of deleted keys and prefixes, with the index of the deletion. See `numbered`.
    Graves,
    /// A node's name: a `Node`.
    Nodes,
    /// `a`, address and create index, or `i` and node id: the node's name.
    NodesBy,
    /// Node, service id: a `Service`.
    Services,
    /// Service name, node, service id: nothing.
    Instances,
    /// Node, check id: a `Check`.
    Checks,
    /// Node, service id or nothing, check id: nothing.
    ChecksOf,
    /// A session's id: a `Session`.
    Sessions,
    /// Node, check id or nothing, then a session's id: nothing. The session ends with that check, or with the node.
    Bound,
    /// A session's id, then a key that it holds: nothing.
    Held,
    /// Keys under a lock delay, with the time at which it ends. See `numbered`.
    Delays,
    /// A node's name: a `Coordinate`.
    Coordinates,
    /// A query's id: a `Query`.
    Queries,
    /// `n` and a name, `t` and a template's prefix, or `s`, a session's id and a query's id: the query's id.
    QueriesBy,
    /// The index at which it was fired: an `Event`.
    Events,
    /// Keys with a TTL, with the cluster time of their expiry. See `numbered`.
    Fading,
    /// See `restore`.
    Staged,
    /// A `grants::Kind`, then an id: a `Grant`.
    Grants,
    /// A `grants::Kind`, then a name: the grant's id.
    GrantNames,
    /// See `beats`.
    Beats,
    /// Node, server: nothing. The server cannot reach that node's host. See `owners`.
    Doubts,
}

pub const PLACES: usize = Place::Doubts as usize + 1;

/// The maximum sizes of a name and of a key, in bytes.
pub const NAME_MAX: usize = 4 << 10;
pub const KEY_MAX: usize = 16 << 10;

/// Builds a composite key. An empty last name yields the prefix of all keys that start with the other names.
pub fn key(names: &[&str]) -> Vec<u8> {
    let mut key = names.join("\0").into_bytes();
    // Fold only ASCII. Unicode's case rules may differ between releases, and all replicas must agree.
    key.make_ascii_lowercase();
    key
}

/// Whether a name can be part of a key.
pub fn is_name(name: &str) -> bool {
    name.len() <= NAME_MAX && !name.contains('\0')
}
