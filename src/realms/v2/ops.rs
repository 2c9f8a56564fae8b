//! The realm's commands, queries and events.
//!
//! Every reply has the header from `realms::reply`, with the index in place of the revision. The body is an event or, with
//! `reply_flag::REFUSED`, an etcd error code (u16) and its cause.

/// Kinds of commands.
pub mod kind {
    /// Payload: `Change`.
    pub const CHANGE: u8 = 1;
    /// Expires a node. Payload: its key in the table of expiries.
    pub const EXPIRE: u8 = 2;
    /// Only updates the realm's time, so that a following read can report the remaining TTLs.
    pub const CLOCK: u8 = 3;
}

pub mod reply_flag {
    pub const REFUSED: u16 = 1;
    /// The result has a node with a TTL. Retry with `flag::TIMED` after a `kind::CLOCK`.
    pub const WHEN: u16 = 2;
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
    pub const CLEARED: u16 = 401;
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
    Swap = 5,
    CompareAndDelete = 6,
    Expire = 7,
}

pub const ACTIONS: [(Action, &str); 8] = [
    (Action::Get, "get"),
    (Action::Create, "create"),
    (Action::Set, "set"),
    (Action::Update, "update"),
    (Action::Delete, "delete"),
    (Action::Swap, "compareAndSwap"),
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
    /// Marks a query that follows a `kind::CLOCK`.
    pub const TIMED: u8 = 16;
}

/// The maximum length of a path. A path starts with a slash and does not end with one. The root's path is empty.
pub const PATH_MAX: usize = 16_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    pub action: Action,
    pub flags: u8,
    pub ttl_s: Option<u64>,
    pub path: &'a [u8],
    pub value: &'a [u8],
    /// The expected index and value. 0 and an empty value match anything.
    pub old_index: u64,
    pub old_value: &'a [u8],
}

/// Whether a command may make the state larger.
pub fn adds(kind: u8, payload: &[u8]) -> bool {
    let change = Change::decode(payload).filter(|_| kind == kind::CHANGE);
    change.is_some_and(|change| !matches!(change.action, Action::Delete | Action::CompareAndDelete))
}

fn word(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

fn half(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes")) as usize
}

impl<'a> Change<'a> {
    /// `action u8, flags u8, zero u16, path length u32, old value's length u32, ttl_s u64, old_index u64, path, old value,
    /// value`. A `ttl_s` of `u64::MAX` means no TTL.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.action as u8, self.flags, 0, 0]);
        out.extend_from_slice(&(self.path.len() as u32).to_le_bytes());
        out.extend_from_slice(&(self.old_value.len() as u32).to_le_bytes());
        out.extend_from_slice(&self.ttl_s.unwrap_or(u64::MAX).to_le_bytes());
        out.extend_from_slice(&self.old_index.to_le_bytes());
        [self.path, self.old_value, self.value].into_iter().for_each(|part| out.extend_from_slice(part));
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Change<'a>> {
        let (head, rest) = bytes.split_first_chunk::<28>()?;
        let (path, rest) = rest.split_at_checked(half(head, 4))?;
        let (old_value, value) = rest.split_at_checked(half(head, 8))?;
        let ttl_s = Some(word(head, 12)).filter(|ttl| *ttl != u64::MAX);
        let action = Action::from_byte(head[0])?;
        Some(Change { action, flags: head[1], ttl_s, path, value, old_index: word(head, 20), old_value })
    }
}

/// A read: `which u8, flags u8, since u64, live u64, path`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Query<'a> {
    pub which: Which,
    pub flags: u8,
    pub path: &'a [u8],
    /// For events, the first index to return. 0 means the next index.
    pub since: u64,
    /// The index at which the watcher began to wait. From there on, events of hidden nodes are omitted.
    pub live: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Which {
    Node = 0,
    /// The first matching event. The body is empty if there is none.
    Event = 1,
    /// The request statistics: see `Counts`.
    Counts = 2,
}

impl<'a> Query<'a> {
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&[self.which as u8, self.flags]);
        out.extend_from_slice(&self.since.to_le_bytes());
        out.extend_from_slice(&self.live.to_le_bytes());
        out.extend_from_slice(self.path);
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Query<'a>> {
        let (head, path) = bytes.split_first_chunk::<18>()?;
        let which = [Which::Node, Which::Event, Which::Counts].into_iter().find(|w| *w as u8 == head[0])?;
        Some(Query { which, flags: head[1], path, since: word(head, 2), live: word(head, 10) })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Shape {
    File = 0,
    Dir = 1,
    /// A deleted file, which has no value.
    Gone = 2,
}

/// A node without its path: `shape u8, created u64, modified u64, until u64, expires_ms u64, value`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node<'a> {
    pub shape: Shape,
    pub created: u64,
    pub modified: u64,
    /// The expiry in cluster time, or 0 without a TTL.
    pub until: u64,
    /// The expiry by the leader's wall clock, for display.
    pub expires_ms: u64,
    pub value: &'a [u8],
}

impl<'a> Node<'a> {
    pub const ROOT: Node<'static> =
        Node { shape: Shape::Dir, created: 0, modified: 0, until: 0, expires_ms: 0, value: &[] };

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.push(self.shape as u8);
        for word in [self.created, self.modified, self.until, self.expires_ms] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        out.extend_from_slice(self.value);
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Node<'a>> {
        let (head, value) = bytes.split_first_chunk::<33>()?;
        let shape = [Shape::File, Shape::Dir, Shape::Gone].into_iter().find(|s| *s as u8 == head[0])?;
        let [created, modified, until, expires_ms] = [1, 9, 17, 25].map(|at| word(head, at));
        Some(Node { shape, created, modified, until, expires_ms, value })
    }

    pub fn is_dir(&self) -> bool {
        self.shape == Shape::Dir
    }
}

/// `action u8, flags u8, now u64`, then nodes, each as `path length u32, node's length u32, path, node`. A change has the new
/// node and the previous one, if any. `Get` has the requested node and its descendants.
#[derive(Clone, Copy, Debug)]
pub struct Event<'a> {
    pub action: Action,
    pub flags: u8,
    /// The cluster time of the event.
    pub now: u64,
    nodes: &'a [u8],
}

impl<'a> Event<'a> {
    pub fn begin(out: &mut Vec<u8>, action: Action, flags: u8, now: u64) {
        out.extend_from_slice(&[action as u8, flags]);
        out.extend_from_slice(&now.to_le_bytes());
    }

    pub fn put(out: &mut Vec<u8>, path: &[u8], node: &Node<'_>) {
        out.extend_from_slice(&(path.len() as u32).to_le_bytes());
        out.extend_from_slice(&(node.value.len() as u32 + 33).to_le_bytes());
        out.extend_from_slice(path);
        node.encode(out);
    }

    pub fn decode(bytes: &'a [u8]) -> Option<Event<'a>> {
        let (head, nodes) = bytes.split_first_chunk::<10>()?;
        Some(Event { action: Action::from_byte(head[0])?, flags: head[1], now: word(head, 2), nodes })
    }

    pub fn nodes(&self) -> impl Iterator<Item = (&'a [u8], Node<'a>)> + use<'a> {
        let mut rest = self.nodes;
        std::iter::from_fn(move || {
            let (head, bytes) = rest.split_first_chunk::<8>()?;
            let (path, bytes) = bytes.split_at_checked(half(head, 0))?;
            let (node, bytes) = bytes.split_at_checked(half(head, 4))?;
            rest = bytes;
            Some((path, Node::decode(node)?))
        })
    }

    /// The index of the change.
    pub fn index(&self) -> u64 {
        self.nodes().next().map_or(0, |(_, node)| node.modified)
    }

    /// Whether the node did not exist before.
    pub fn has_created(&self) -> bool {
        self.action == Action::Create || self.action == Action::Set && self.nodes().nth(1).is_none()
    }

    /// Whether the event matches a watch on `path`. `is_live` is true if it happened while the watcher was waiting.
    pub fn concerns(&self, path: &[u8], recursive: bool, is_live: bool) -> bool {
        let mut nodes = self.nodes();
        let Some((at, node)) = nodes.next() else { return false };
        let is_end = matches!(self.action, Action::Delete | Action::Expire) && node.is_dir();
        self.flags & flag::REFRESH == 0
            && (at == path
                || recursive && below(at, path).is_some_and(|rest| !is_live || !is_hidden(rest))
                || is_end && below(path, at).is_some())
    }
}

/// If `path` is a descendant of `above`, returns the rest of it, with the leading slash.
pub fn below<'a>(path: &'a [u8], above: &[u8]) -> Option<&'a [u8]> {
    path.strip_prefix(above).filter(|rest| rest.first() == Some(&b'/'))
}

/// Names that start with `_` are hidden from listings and from watchers of their ancestors.
pub fn is_hidden(path: &[u8]) -> bool {
    path.windows(2).any(|two| two == b"/_")
}
