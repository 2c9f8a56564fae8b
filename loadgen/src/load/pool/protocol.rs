//! The requests and events of the pool's clients, and the trait that each protocol implements.

use std::ops::Range;

use crate::drivers::DecodeError;
use crate::drivers::security::SecurityConfig;

#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// Opens the lease or session that owns ephemeral keys. A ZooKeeper connection already has a
    /// session, so its client sends a ping instead.
    OpenSession,
    /// Renews the lease or session.
    KeepAlive,
    /// Creates a key. An ephemeral key requires a prior `OpenSession`.
    Create {
        key: &'a str,
        is_ephemeral: bool,
    },
    Put(&'a str),
    Delete(&'a str),
    /// Creates an ephemeral key. Fails with `LOCK_HELD` if the key exists.
    Acquire(&'a str),
    /// Reports every change of this key, or only the next change if
    /// `ClientProtocol::HAS_ONE_SHOT_WATCHES` is true.
    Watch(&'a str),
    /// Reports the next change of this key, once.
    WatchOnce(&'a str),
    /// Reports changes of the keys that begin with `key/`, or only the next change if `is_one_shot`
    /// is set.
    WatchPrefix {
        key: &'a str,
        is_one_shot: bool,
    },
    /// Reads a key at `revision`, where 0 means the latest. With `is_stale`, the contacted server
    /// reads its local state.
    Get {
        key: &'a str,
        revision: u64,
        is_stale: bool,
    },
    /// Lists the keys that begin with `prefix/`. ZooKeeper and Consul return all names. The other
    /// protocols return at most `limit` records.
    List {
        prefix: &'a str,
        limit: u32,
        is_stale: bool,
    },
    /// Several operations in one request.
    Multi(&'a [MultiOp<'a>]),
    /// Puts or deletes a key if it is still at `revision`, where 0 means that the key must not
    /// exist. Otherwise fails with `REVISION_MISMATCH` and reports the key's current revision.
    /// ZooKeeper and Consul need a second request for that. A znode's revision is its version plus
    /// one, and deleting a missing znode fails with `NO_NODE`.
    CompareAndSwap {
        key: &'a str,
        revision: u64,
        is_put: bool,
    },
    /// Compares all keys that begin with `prefix/`, and then puts `key`. Only etcd and the native
    /// protocol support this request.
    CheckAllAndPut {
        prefix: &'a str,
        key: &'a str,
    },
    /// Counts the children of the given znode. Only ZooKeeper supports this request.
    Count(&'a str),
    /// Requests that only etcd has.
    Etcd(EtcdRequest<'a>),
    /// Requests that only Consul has.
    Consul(ConsulRequest<'a>),
    /// Ends the session.
    CloseSession,
}

impl<'a> Request<'a> {
    pub fn create(key: &'a str) -> Request<'a> {
        Request::Create { key, is_ephemeral: false }
    }

    pub fn create_ephemeral(key: &'a str) -> Request<'a> {
        Request::Create { key, is_ephemeral: true }
    }

    /// Whether this is a watch that ends after its first event.
    pub fn is_one_shot_watch(&self) -> bool {
        matches!(self, Request::WatchOnce(_) | Request::WatchPrefix { is_one_shot: true, .. })
    }
}

/// An operation within `Request::Multi`.
#[derive(Clone, Copy, Debug)]
pub enum MultiOp<'a> {
    Get(&'a str),
    Create(&'a str),
    Put(&'a str),
    /// Reads at most the given number of records, starting at the given key. ZooKeeper and Consul
    /// read only that key.
    Page(&'a str, u32),
}

/// etcd-specific requests for leases, watches and lists.
#[derive(Clone, Copy, Debug)]
pub enum EtcdRequest<'a> {
    /// Grants a lease with the given id. `Event::Done` reports the granted TTL in seconds.
    Grant {
        lease: u64,
        ttl_s: u64,
    },
    /// Renews a lease. `Event::Done` reports the lease id, with the code `NOT_FOUND` if the lease
    /// has expired.
    Renew(u64),
    Revoke(u64),
    /// Writes `count` keys below `prefix`, numbered from `first_key_number`, and attaches them to
    /// `lease`.
    AttachKeys {
        prefix: &'a str,
        first_key_number: u64,
        count: u64,
        lease: u64,
    },
    /// Creates a key and attaches it to `lease`. Fails if the key exists.
    Create {
        key: &'a str,
        lease: u64,
    },
    /// Reports each change below `prefix` as `Event::KeyChanged`, starting at `revision`. Revision
    /// 0 selects future changes only.
    WatchFrom {
        prefix: &'a str,
        revision: u64,
    },
    /// Streams all records below the given prefix. `Event::Done` reports their number.
    ListStream(&'a str),
    /// Lists at most `limit` records from `start`. The first page reads the latest revision, and
    /// each later page reads the revision that the previous page reported.
    ListPage {
        prefix: &'a str,
        start: &'a str,
        limit: u32,
        is_first: bool,
    },
}

/// Consul-specific requests for services, health checks and sessions.
#[derive(Clone, Copy, Debug)]
pub enum ConsulRequest<'a> {
    /// Adds a service instance on `node` to the catalog. It has `check_count` health checks, all of
    /// which are passing.
    CatalogRegister {
        node: &'a str,
        service: &'a str,
        id: &'a str,
        check_count: usize,
    },
    /// Removes a node from the catalog, with all its services.
    CatalogDeregister(&'a str),
    /// Registers a service instance with the contacted agent. Its health check must be updated at
    /// least every `ttl_s` seconds.
    Register {
        service: &'a str,
        id: &'a str,
        ttl_s: u64,
    },
    Deregister(&'a str),
    /// Sets the health check of the service instance `id` to passing or failing.
    UpdateCheck {
        id: &'a str,
        is_healthy: bool,
    },
    /// Watches the health of a service.
    WatchHealth(&'a str),
    /// Counts the healthy instances of a service, using a stale read.
    CountPassing(&'a str),
    /// Like `Request::OpenSession`, with a TTL in seconds.
    CreateSession(u64),
}

/// Returns the range of the keys that begin with `key/`.
pub fn prefix_range(key: &str) -> Range<Vec<u8>> {
    format!("{key}/").into_bytes()..format!("{key}0").into_bytes()
}

/// The tag of requests whose response is ignored. A tag is a number that the caller chooses, and
/// that `Event::Done` returns.
pub const NO_TAG: u32 = u32::MAX;

/// ZooKeeper's error codes for a missing znode, and for one that already exists.
pub const NO_NODE: i32 = -101;
pub const NODE_EXISTS: i32 = -110;

/// The gRPC status code NOT_FOUND. It is also reported for the renewal of an expired lease.
pub const NOT_FOUND: i32 = 5;

/// The error code of an `Acquire` if another client holds the lock.
pub const LOCK_HELD: i32 = -110;

/// The error code of a `WatchOnce` if the key does not exist. The watch will not report the key's
/// creation.
pub const WATCH_KEY_MISSING: i32 = 404;

/// The error code of a `CompareAndSwap` if the key does not have the expected revision.
pub const REVISION_MISMATCH: i32 = -103;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The handshake is complete, and the client can send requests.
    Ready,
    /// The request that was sent with `tag` has completed. `code` is 0 on success, and `value` is
    /// the numeric result, if any.
    Done { tag: u32, code: i32, value: i64 },
    /// A watched key has changed.
    WatchFired,
    /// An event of an `EtcdRequest::WatchFrom` watch. `key_number` is the numeric suffix of the
    /// key.
    KeyChanged { key_number: u64, revision: u64, is_deleted: bool },
    /// The connection was lost. The pool does not reconnect automatically.
    Disconnected,
}

#[derive(Clone, Debug)]
pub struct ClientSettings {
    pub value: Vec<u8>,
    pub session_ms: u32,
    pub security: SecurityConfig,
}

/// The client side of a protocol for one connection. Unlike `drivers::Driver`, which is built for
/// throughput, it supports sessions, watches and locks.
pub trait ClientProtocol {
    /// Whether a watch must be set again after it has fired.
    const HAS_ONE_SHOT_WATCHES: bool;
    /// Whether the server reports each change separately. If not, one notification may cover
    /// several changes.
    const REPORTS_EVERY_CHANGE: bool;

    fn new(settings: &ClientSettings) -> Self;

    /// The value that the client writes.
    fn value_mut(&mut self) -> &mut Vec<u8>;

    fn handshake(&mut self, out: &mut Vec<u8>);

    fn encode(&mut self, request: Request<'_>, tag: u32, out: &mut Vec<u8>);

    /// Decodes `input` into `events` and returns the number of bytes consumed.
    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> Result<usize, DecodeError>;

    /// Writes a message that keeps the connection alive, and also the client's lease or session if
    /// it has one.
    fn heartbeat(&mut self, _out: &mut Vec<u8>) {}
}

#[cfg(test)]
impl ClientSettings {
    pub fn for_test() -> ClientSettings {
        ClientSettings {
            value: b"v".to_vec(),
            session_ms: 9000,
            security: SecurityConfig::default(),
        }
    }
}
