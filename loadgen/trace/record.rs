//! The content of a trace. The order of the fields and variants is a part of the file format.

use serde::{Deserialize, Serialize};

use crate::client::Reply;
use crate::mask::Names;
use crate::{consul, etcd, zk};

/// The memory of a replayed request and of each name in it, apart from names and values.
const REQUEST_BYTES: u64 = 1 << 10;
const ACCESS_BYTES: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Protocol {
    Zk,
    Etcd,
    Consul,
}

impl Protocol {
    /// The protocol's name as a value of loadgen's `--target`.
    pub fn name(self) -> &'static str {
        match self {
            Protocol::Zk => "zk",
            Protocol::Etcd => "etcd",
            Protocol::Consul => "consul",
        }
    }

    /// Whether this code means that the server has failed or refused to serve the request. Other
    /// codes, such as "not found", are answers.
    pub fn is_failure(self, code: i32) -> bool {
        match self {
            Protocol::Zk => zk::is_failure(code),
            Protocol::Etcd => etcd::is_failure(code),
            Protocol::Consul => consul::is_failure(code),
        }
    }
}

/// A key, a path, the name of a service or the id of a session, as `Masker` has replaced it.
pub type Name = Vec<u8>;

/// What a trace keeps of a value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Value {
    pub len: u32,
    /// A keyed hash. Equal values have equal tags, so comparisons of values have the same result in
    /// a replay.
    pub tag: u16,
}

impl Value {
    /// Returns letters that stand in for the value.
    pub fn filler(self) -> Vec<u8> {
        let mut rng = quorate_base::Rng::new(self.tag.into());
        let mut letters = Vec::with_capacity(self.len as usize + 8);
        while letters.len() < self.len as usize {
            let word = rng.below(u64::MAX) & 0x0f0f_0f0f_0f0f_0f0f;
            letters.extend((word + u64::from_ne_bytes([b'a'; 8])).to_le_bytes());
        }

        letters.truncate(self.len as usize);
        letters
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The time since `Event::Start`. It never decreases.
    pub time_us: u64,
    pub event: Event,
}

/// `R` is `&Request` while a trace is written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event<R = Request> {
    /// The records before this one create the starting state. The recorded traffic follows.
    Start,
    /// A client has connected to the server with this index.
    Open {
        conn: u32,
        server: u16,
    },
    Close {
        conn: u32,
    },
    Request {
        conn: u32,
        id: u64,
        request: R,
    },
    /// `None` if the client or the connection went away before the response.
    Response {
        id: u64,
        response: Option<Response>,
    },
    /// Watch events have reached a client.
    Notified {
        count: u32,
    },
    /// The rest of a connection is in another protocol, and has passed through unrecorded.
    Unparsed {
        conn: u32,
    },
    /// Records are missing here, because the disk was slow or full.
    Dropped {
        count: u64,
    },
    End,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Zk(zk::Request),
    Etcd(etcd::Request),
    Consul(consul::Request),
    /// A login, an administrative request, or one that the parser does not know.
    Other,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    Read,
    Write,
    /// A write that depends on a version, or on the absence of its key.
    ConditionalWrite,
    /// The server delays its response until something changes, so it has no meaningful latency.
    LongPoll,
    /// No response belongs to the request.
    OneWay,
    /// A replay leaves the request out.
    Skipped,
}

impl Class {
    /// Whether such requests count in rates and latencies.
    pub fn is_timed(self) -> bool {
        self == Class::Read || self.is_write()
    }

    pub fn is_write(self) -> bool {
        matches!(self, Class::Write | Class::ConditionalWrite)
    }
}

/// How a request uses a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessKind {
    Read,
    /// Reads what is below the name.
    List,
    Watch,
    /// A write below the name is an event for the watch only if it comes later.
    WatchBelow,
    Write(Option<Value>),
    /// Creates a key whose name the server completes.
    Append(Option<Value>),
    /// Relies on an earlier write of the name, such as the creation of a parent or a lease.
    Needs,
    /// Uses a version that only an earlier read can have returned.
    Compare,
}

#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    pub kind: AccessKind,
    pub name: &'a [u8],
    /// Whether the name is a key or a path. Otherwise it is an id, or a name in Consul's catalog.
    pub is_key: bool,
}

impl<'a> Access<'a> {
    /// The end of any session or lease writes this name, because it may delete keys and release
    /// locks.
    const SESSIONS: &'static [u8] = b"\0sessions";
    pub(crate) const ENDS_SESSION: Access<'static> =
        Access { kind: AccessKind::Append(None), name: b"\0sessions/", is_key: false };
    pub(crate) const AFTER_SESSION_ENDS: Access<'static> =
        Access { kind: AccessKind::List, name: Access::SESSIONS, is_key: false };

    pub(crate) fn key(kind: AccessKind, name: &'a [u8]) -> Access<'a> {
        Access { kind, name, is_key: true }
    }

    pub(crate) fn other(kind: AccessKind, name: &'a [u8]) -> Access<'a> {
        Access { kind, name, is_key: false }
    }
}

impl Request {
    /// `None` for `Request::Other`.
    pub fn protocol(&self) -> Option<Protocol> {
        match self {
            Request::Zk(_) => Some(Protocol::Zk),
            Request::Etcd(_) => Some(Protocol::Etcd),
            Request::Consul(_) => Some(Protocol::Consul),
            Request::Other => None,
        }
    }

    /// The name under which reports list the request, and its class.
    pub fn kind(&self) -> (&'static str, Class) {
        match self {
            Request::Zk(request) => request.kind(),
            Request::Etcd(request) => request.kind(),
            Request::Consul(request) => request.kind(),
            Request::Other => ("other", Class::Skipped),
        }
    }

    pub fn class(&self) -> Class {
        self.kind().1
    }

    /// Whether the request affects the keys of all clients, even in a replay.
    pub fn is_global(&self) -> bool {
        matches!(self, Request::Etcd(etcd::Request::Compact { .. }))
    }

    pub fn accesses(&self) -> Vec<Access<'_>> {
        let mut accesses = Vec::new();
        match self {
            Request::Zk(request) => request.add_accesses(&mut accesses),
            Request::Etcd(request) => request.add_accesses(&mut accesses),
            Request::Consul(request) => request.add_accesses(&mut accesses),
            Request::Other => {}
        }
        accesses
    }

    /// The size of the values that a replay must generate for the request.
    pub fn value_bytes(&self) -> u64 {
        let len = |value: Value| u64::from(value.len);
        match self {
            Request::Zk(request) => request.values().map(len).sum(),
            Request::Etcd(request) => request.values().into_iter().map(len).sum(),
            Request::Consul(request) => request.values().into_iter().map(len).sum(),
            Request::Other => 0,
        }
    }

    /// About how much memory a replay needs until the response, with the encoded request.
    pub fn memory_bytes(&self) -> u64 {
        let names = self.accesses().into_iter().map(|access| ACCESS_BYTES + access.name.len());
        REQUEST_BYTES + self.value_bytes() + names.sum::<usize>() as u64
    }

    /// Extracts what a trace keeps from the reply to this request.
    pub fn interpret(&self, reply: &Reply, names: &dyn Names) -> Response {
        let mut response = Response {
            outcome: Outcome { code: reply.code, is_negative: false },
            size_bytes: reply.size_bytes as u64,
            ..Response::default()
        };

        match self {
            Request::Zk(request) => request.interpret(reply, names, &mut response),
            Request::Etcd(request) => request.interpret(reply, names, &mut response),
            Request::Consul(request) => request.interpret(reply, names, &mut response),
            Request::Other => {}
        }
        response
    }
}

/// A replayed request must have the same outcome as the recorded one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// ZooKeeper's error, gRPC's status or HTTP's status. Success is 0 in all protocols.
    pub code: i32,
    /// Whether a condition was false, nothing was found, or a long poll timed out, although the code is 0.
    pub is_negative: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Response {
    pub outcome: Outcome,
    pub size_bytes: u64,
    /// etcd's revision or ZooKeeper's zxid, or 0.
    pub(crate) revision: u64,
    pub(crate) versions: Vec<Version>,
    /// The names that the server has chosen: sequential znodes, sessions, leases and page ends.
    pub(crate) assigned: Vec<Name>,
}

/// The version that a key had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Version {
    pub name: Name,
    pub field: Field,
    /// A later observation has a higher order.
    pub order: u64,
    pub number: u64,
}

#[derive(Clone, Copy, Debug, Hash, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Field {
    /// Counts the writes of one key.
    Counter,
    /// The position in the server's history at which the key was last written, or 0.
    Modified,
    Created,
    /// The index of the result of a query to this endpoint of Consul.
    Query(u8),
}
