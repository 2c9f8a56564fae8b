//! The realm's tables. Add new tables at the end, because snapshots identify tables by number.
//!
//! Names are case-insensitive. Keys hold them in lower case, separated by zero bytes. `records`
//! defines the values.

use quorate_tables::Paged;

/// Maps a key of the KV store to its `StoredEntry`. Only this table and `VALUES` may be evicted.
pub const KEYS: Paged = Paged::at(2);

/// The large values of `KEYS`, from `METER_LEVEL` on. See `quorate_tables::large_values`.
pub const VALUES: Paged = Paged::at(TableId::CheckTexts as usize + 1);

/// The tables that stay in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TableId {
    /// Holds the realm's index and the index of each `Topic` under the key `m`, and the
    /// `AutopilotConfig` under `s`.
    Meta,
    /// Maps the name of a node or service (see `state::topic_key`) to the index of its last change.
    Topics,
    /// Tombstones of deleted keys and prefixes, with the index of the deletion. See `dual_index`.
    Tombstones = KEYS.position() as isize + 1,
    /// Maps a node name to its `Node`.
    Nodes,
    /// Maps (`a`, address, create index) and (`i`, node id) to the node name.
    NodeIndex,
    /// Maps (node, service id) to a `Service`.
    Services,
    /// A set of (service name, node, service id).
    Instances,
    /// Maps (node, check id) to a `Check`.
    Checks,
    /// A set of (node, service id, check id). The service id is empty for a node check.
    ChecksByService,
    /// Maps a session id to its `Session`.
    Sessions,
    /// A set of (node, check id, session id). The session ends with that check, or with the node if
    /// the check id is empty.
    SessionBindings,
    /// A set of (session id, locked key).
    SessionLocks,
    /// The keys that cannot be locked because of a lock delay, each with the cluster time at which
    /// its delay ends. See `dual_index` and `lock_delays`.
    LockDelays,
    /// Maps a node name to its `Coordinate`.
    Coordinates,
    /// Maps a prepared query's id to its `Query`.
    Queries,
    /// Maps (`n`, name), (`t`, template prefix) and (`s`, session id, query id) to the query id.
    QueryIndex,
    /// Maps the index at which an event was fired to its `Event`.
    Events,
    /// Keys with a TTL, with the cluster time of their expiry. See `dual_index`.
    KeyTtls,
    /// The staged operations of a restore in progress. See `restore`.
    RestoreStaging,
    /// Maps (`AclKind`, id) to a `Grant`.
    Grants,
    /// Maps (`AclKind`, name) to the grant's id.
    GrantNames,
    /// The ids of the running heartbeat timers. See `heartbeats`.
    Heartbeats,
    /// A set of (node, server), where the server has reported that it cannot reach the node's host.
    /// See `owners`.
    Suspicions,
    /// Maps (node, check id, field) to a long text of a check, from `METER_LEVEL` on. See
    /// `check_texts`.
    CheckTexts,
}

pub const TABLE_COUNT: usize = VALUES.position() + 1;

/// The maximum size in bytes of a name, such as that of a node or service. `KEY_MAX` is the limit
/// for keys of the KV store.
pub const NAME_MAX: usize = 4 << 10;
pub const KEY_MAX: usize = 16 << 10;

/// Builds a table key from names: in lower case, separated by zero bytes. An empty last name yields
/// the prefix of all keys that start with the other names.
pub fn key(names: &[&str]) -> Vec<u8> {
    let mut key = names.join("\0").into_bytes();
    // Convert only ASCII letters to lower case. Unicode's case rules may differ between releases,
    // and all replicas must agree.
    key.make_ascii_lowercase();
    key
}

/// Whether a name can be part of a key.
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_MAX && !name.contains('\0')
}
