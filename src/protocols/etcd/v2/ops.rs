//! The realm's commands, queries and events.
//!
//! Every reply starts with the header that the module `reply` defines, with the realm's index in
//! place of the revision. The body is an `Event`. If `reply_flag::ERROR` is set, the body is
//! instead an etcd error code (u16) and its cause.

/// Kinds of commands.
pub mod kind {
    /// Creates, updates or deletes a node. Payload: `Change`.
    pub const CHANGE: u8 = 1;
    /// Deletes a node whose TTL has expired. Payload: the node's key in the `EXPIRIES` table.
    pub const EXPIRE: u8 = 2;
    /// Only updates the realm's time, so that a following read can report the remaining TTLs.
    pub const CLOCK: u8 = 3;
}

pub mod reply_flag {
    pub const ERROR: u16 = 1;
    /// The result contains a node with a TTL, so the realm needs the current time. The door must
    /// submit a `kind::CLOCK` command and repeat the query with `flag::AFTER_CLOCK`.
    pub const NEEDS_CLOCK: u16 = 2;
}

/// etcd's error codes.
pub mod code {
    pub const NOT_FOUND: u16 = 100;
    pub const TEST_FAILED: u16 = 101;
    pub const NOT_A_FILE: u16 = 102;
    pub const NOT_A_DIRECTORY: u16 = 104;
    pub const EXISTS: u16 = 105;
    pub const READ_ONLY: u16 = 107;
    pub const NOT_EMPTY: u16 = 108;
    pub const INTERNAL: u16 = 300;
    pub const EVENT_INDEX_CLEARED: u16 = 401;
}

/// The action of a request or an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Action {
    Get = 0,
    Create = 1,
    Set = 2,
    Update = 3,
    Delete = 4,
    CompareAndSwap = 5,
    CompareAndDelete = 6,
    Expire = 7,
}

pub const ACTIONS: [(Action, &str); 8] = [
    (Action::Get, "get"),
    (Action::Create, "create"),
    (Action::Set, "set"),
    (Action::Update, "update"),
    (Action::Delete, "delete"),
    (Action::CompareAndSwap, "compareAndSwap"),
    (Action::CompareAndDelete, "compareAndDelete"),
    (Action::Expire, "expire"),
];

impl Action {
    fn from_byte(byte: u8) -> Option<Action> {
        ACTIONS.get(usize::from(byte)).map(|(action, _)| *action)
    }
}

pub mod flag {
    /// Creates a directory, or allows deleting an empty one.
    pub const DIR: u8 = 1;
    pub const RECURSIVE: u8 = 2;
    /// Creates a child of the path, named after the next index.
    pub const IN_ORDER: u8 = 4;
    /// Changes only the TTL and notifies no watchers. The event carries this flag too.
    pub const REFRESH: u8 = 8;
    /// Marks a query that is repeated after a `kind::CLOCK` command, so that the realm's time is
    /// current.
    pub const AFTER_CLOCK: u8 = 16;
}

/// The maximum length of a path. A path starts with a slash and has no trailing slash. The root's
/// path is empty.
pub const PATH_MAX: usize = 16_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    pub action: Action,
    pub flags: u8,
    pub ttl_s: Option<u64>,
    pub path: &'a [u8],
    pub value: &'a [u8],
    /// The modified index that the node must have, or 0 for any. Likewise, `prev_value` is the
    /// required value, or empty for any.
    pub prev_index: u64,
    pub prev_value: &'a [u8],
}

/// Whether a command may make the state larger.
pub fn adds_data(kind: u8, payload: &[u8]) -> bool {
    let change = Change::decode(payload).filter(|_| kind == kind::CHANGE);
    change.is_some_and(|change| !matches!(change.action, Action::Delete | Action::CompareAndDelete))
}

fn read_u64(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("eight bytes"))
}

fn read_u32(bytes: &[u8], offset: usize) -> usize {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes")) as usize
}

impl<'a> Change<'a> {
    /// Appends `action u8, flags u8, zero u16, path length u32, prev_value length u32, ttl_s u64,
    /// prev_index u64, path, prev_value, value`. A `ttl_s` of `u64::MAX` means no TTL.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.action as u8, self.flags, 0, 0]);
        out.extend_from_slice(&(self.path.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.prev_value.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.ttl_s.unwrap_or(u64::MAX).to_le_bytes());
        out.extend_from_slice(&self.prev_index.to_le_bytes());
        [self.path, self.prev_value, self.value]
            .into_iter()
            .for_each(|part| out.extend_from_slice(part));
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Change<'a>> {
        let (header, rest) = bytes.split_first_chunk::<28>()?;
        let (path, rest) = rest.split_at_checked(read_u32(header, 4))?;
        let (prev_value, value) = rest.split_at_checked(read_u32(header, 8))?;
        let ttl_s = Some(read_u64(header, 12)).filter(|ttl| *ttl != u64::MAX);
        let action = Action::from_byte(header[0])?;
        Some(Change {
            action,
            flags: header[1],
            ttl_s,
            path,
            value,
            prev_index: read_u64(header, 20),
            prev_value,
        })
    }
}

/// A read, encoded as `kind u8, flags u8, wait_index u64, live_index u64, path`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Query<'a> {
    pub kind: QueryKind,
    pub flags: u8,
    pub path: &'a [u8],
    /// For `QueryKind::Event`, the lowest index of an event to return. 0 stands for the index of
    /// the next change.
    pub wait_index: u64,
    /// The index at which the watcher began to wait, or 0. From this index on, a recursive watch
    /// skips the events of hidden nodes (see `is_hidden`).
    pub live_index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum QueryKind {
    Node = 0,
    /// The first matching event. The body is empty if no event matches.
    Event = 1,
    /// The request statistics. See `ActionCounts`.
    Stats = 2,
}

impl<'a> Query<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.kind as u8, self.flags]);
        out.extend_from_slice(&self.wait_index.to_le_bytes());
        out.extend_from_slice(&self.live_index.to_le_bytes());
        out.extend_from_slice(self.path);
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Query<'a>> {
        let (header, path) = bytes.split_first_chunk::<18>()?;
        let kind =
            *[QueryKind::Node, QueryKind::Event, QueryKind::Stats].get(usize::from(header[0]))?;
        Some(Query {
            kind,
            flags: header[1],
            path,
            wait_index: read_u64(header, 2),
            live_index: read_u64(header, 10),
        })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum NodeKind {
    File = 0,
    Dir = 1,
    /// A deleted file, which has no value.
    Deleted = 2,
}

/// A node without its path, encoded as `kind u8, created_index u64, modified_index u64, expires_at
/// u64, expires_ms u64, value`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node<'a> {
    pub kind: NodeKind,
    pub created_index: u64,
    pub modified_index: u64,
    /// The cluster time at which the node expires, in nanoseconds, or 0 if it has no TTL.
    pub expires_at: u64,
    /// The time at which the node expires by the leader's wall clock, in milliseconds. Used only
    /// for display.
    pub expires_ms: u64,
    pub value: &'a [u8],
}

impl<'a> Node<'a> {
    /// The size of the encoding without the value.
    pub const HEADER_BYTES: usize = 33;

    pub const ROOT: Node<'static> = Node {
        kind: NodeKind::Dir,
        created_index: 0,
        modified_index: 0,
        expires_at: 0,
        expires_ms: 0,
        value: &[],
    };

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.kind as u8);
        for word in [self.created_index, self.modified_index, self.expires_at, self.expires_ms] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(self.value);
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Node<'a>> {
        let (header, value) = bytes.split_first_chunk::<{ Node::HEADER_BYTES }>()?;
        let kind =
            *[NodeKind::File, NodeKind::Dir, NodeKind::Deleted].get(usize::from(header[0]))?;
        let [created_index, modified_index, expires_at, expires_ms] =
            [1, 9, 17, 25].map(|offset| read_u64(header, offset));
        Some(Node { kind, created_index, modified_index, expires_at, expires_ms, value })
    }

    pub fn with_value(self, value: &[u8]) -> Node<'_> {
        let Node { kind, created_index, modified_index, expires_at, expires_ms, .. } = self;
        Node { kind, created_index, modified_index, expires_at, expires_ms, value }
    }

    pub fn is_dir(&self) -> bool {
        self.kind == NodeKind::Dir
    }
}

/// The result of a request, encoded as `action u8, flags u8, now u64` and a list of nodes. Each
/// node is encoded as `path length u32, node length u32, path, node`. The event of a change lists
/// the new node, and then the previous node if there was one. The event of a `Get` lists the
/// requested node and its descendants.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    pub action: Action,
    pub flags: u8,
    /// The cluster time of the event.
    pub now: u64,
    nodes: &'a [u8],
}

impl<'a> Event<'a> {
    /// The bytes that `put_node` appends besides the path and the value.
    pub const NODE_OVERHEAD_BYTES: usize = 8 + Node::HEADER_BYTES;

    pub fn begin(out: &mut Vec<u8>, action: Action, flags: u8, now: u64) {
        out.extend_from_slice(&[action as u8, flags]);
        out.extend_from_slice(&now.to_le_bytes());
    }

    pub fn put_node(out: &mut Vec<u8>, path: &[u8], node: &Node<'_>) {
        out.extend_from_slice(&(path.len() as u32).to_le_bytes());
        out.extend_from_slice(&((Node::HEADER_BYTES + node.value.len()) as u32).to_le_bytes());
        out.extend_from_slice(path);
        node.encode(out);
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Event<'a>> {
        let (header, nodes) = bytes.split_first_chunk::<10>()?;
        Some(Event {
            action: Action::from_byte(header[0])?,
            flags: header[1],
            now: read_u64(header, 2),
            nodes,
        })
    }

    pub fn nodes(&self) -> impl Iterator<Item = (&'a [u8], Node<'a>)> + use<'a> {
        let mut rest = self.nodes;
        std::iter::from_fn(move || {
            let (header, bytes) = rest.split_first_chunk::<8>()?;
            let (path, bytes) = bytes.split_at_checked(read_u32(header, 0))?;
            let (node, bytes) = bytes.split_at_checked(read_u32(header, 4))?;
            rest = bytes;
            Some((path, Node::decode(node)?))
        })
    }

    /// The index of the change.
    pub fn index(&self) -> u64 {
        self.nodes().next().map_or(0, |(_, node)| node.modified_index)
    }

    /// Whether the event created a node at a path that had none.
    pub fn is_creation(&self) -> bool {
        self.action == Action::Create || self.action == Action::Set && self.nodes().nth(1).is_none()
    }

    /// Whether the event matches a watch on `path`. `is_live` is true if the event happened while
    /// the watcher was waiting.
    pub fn matches_watch(&self, path: &[u8], recursive: bool, is_live: bool) -> bool {
        let mut nodes = self.nodes();
        let Some((event_path, node)) = nodes.next() else { return false };
        let is_dir_deleted =
            matches!(self.action, Action::Delete | Action::Expire) && node.is_dir();
        self.flags & flag::REFRESH == 0
            && (event_path == path
                || recursive
                    && strip_ancestor(event_path, path)
                        .is_some_and(|rest| !is_live || !is_hidden(rest))
                || is_dir_deleted && strip_ancestor(path, event_path).is_some())
    }
}

/// If `path` is a descendant of `ancestor`, returns the rest of it, with the leading slash.
pub fn strip_ancestor<'a>(path: &'a [u8], ancestor: &[u8]) -> Option<&'a [u8]> {
    path.strip_prefix(ancestor).filter(|rest| rest.first() == Some(&b'/'))
}

/// Whether any name in `path` starts with `_`. Such nodes are hidden from listings and from
/// watchers of their ancestors.
pub fn is_hidden(path: &[u8]) -> bool {
    path.windows(2).any(|pair| pair == b"/_")
}
