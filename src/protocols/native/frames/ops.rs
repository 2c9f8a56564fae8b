//! The requests of the `kv` realm, and the layout of its replies.
//!
//! **Requests** are rkyv archives without alignment, because they may begin at any byte of a
//! buffer. The payload of a `WRITE` command is a `Write`, and a query is a `Query`. An archive is
//! validated each time it is opened.
//!
//! **Replies** have a fixed layout, so that a stored record can be copied into them. A `WRITE`
//! command gets one reply (see `reply`) for each of its operations, concatenated. A query gets one
//! reply. The bodies are:
//!
//! ```text
//! Put         records: the previous version, if requested and present
//! Delete      deleted u64 | records: the previous versions, if requested
//! Range       count u64 | records u32 | next u32 | records
//!             | continuation key (`next` bytes; empty if complete)
//! Txn         flags bit 0: it succeeded | one reply per executed step, nested ones likewise
//! Grant       lease u64 | ttl_s u64
//! Revoke      deleted u64
//! Compact     nothing
//! History     next revision u64 | next sub u32 | zero u32 | groups
//! Lease       lease u64 | granted_s u64 | left_ms u64 | keys u32 | next u32
//!             | records without values | next key
//! Leases      count u64 | leases u64 each (with the flag `PARTIAL`, continue after the last lease)
//! Totals      compacted u64 | keys u64 | history bytes u64 | budget u64 | leases u64
//!             | bytes of the keys u64 | bytes of all versions u64 | quota u64 | downgrade u64
//!             | alarms: kind u64, member u64 each
//! ```
//! A record is one version of a key. Its size is always a multiple of 8 bytes:
//! ```text
//! 0 mod u64 | 8 create u64 | 16 version u64 | 24 lease u64
//! 32 key length u16 | 34 flags u16 | 36 value length u32 | 40 key | value | zeros
//! ```
//! **Changes** are sent to watchers and returned by `HistoryQuery`. They consist of one group of
//! events per revision, in order:
//! ```text
//! 0 revision u64 | 8 events u32 | 12 length u32: of all events | events
//! ```
//! A group larger than `GROUP_BYTES` omits its events and has the count `EVENTS_OMITTED`. Watchers
//! then fetch the events with `HistoryQuery`. An event is a record. In a deletion, the version,
//! create revision and lease are zero and the value is empty. If the next record has the flag
//! `PREV_KV`, it holds the version that the event replaced.

use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use super::fast_path;
pub use super::fast_path::{RangeParams, write_put, write_range};
pub use super::records::{EventGroup, PREV_KV, RECORD_HEADER_BYTES, RangeResult, Record};

/// The command kind for key operations, and the only kind that clients may encode themselves.
/// Payload: a `Write`.
pub const WRITE: u8 = 1;
/// The command that ends a lease whose timer has expired on the leader. Payload: lease u64. From
/// feature level 2 on, the time of the last renewal follows as a u64, and the command has no effect
/// if the lease has been renewed since then.
pub const EXPIRE: u8 = 2;
/// The command that frees the next part of the history that a compaction has made obsolete. It has
/// no payload.
pub const COMPACT_STEP: u8 = 3;
/// The command that sets the size limit of the history. Payload: the limit in bytes, as a u64.
pub const SET_BUDGET: u8 = 4;
/// The command that renews leases. Payload: pairs of lease u64 and user u64. The reply's body has a
/// u64 for each lease: its TTL in seconds, 0 if it does not exist, or `DENIED` if the user may not
/// renew it.
pub const RENEW: u8 = 5;
pub const DENIED: u64 = u64::MAX;
/// The command that changes users, roles or permissions. Payload: an `AuthOp`.
pub const AUTH: u8 = 6;
/// The command that changes alarms, the storage policy or the state of a downgrade. Payload: a
/// `MaintenanceOp`.
pub const MAINTAIN: u8 = 7;
/// The command for a common kind of transaction: one put that depends on one comparison. Payload: a
/// `GuardedPut`. The reply is the same as for `WRITE`.
pub const UPDATE: u8 = 8;
/// The command for one put without options. Payload: a `PlainPut`. The
/// reply is the same as for `WRITE`.
pub const PUT: u8 = 10;

/// The first byte of a query that requests a *read view*: a handle through which a door can read
/// all keys at one revision, instead of an encoded reply. If a `Query::Range` follows, the user
/// needs read permission for that range. Otherwise the user must be root.
pub const READ_VIEW: u8 = 0xf1;

/// If `query` requests a read view, returns the bytes after `READ_VIEW`. The first byte alone does
/// not decide this, because an ordinary query begins with its key, which may begin with the same
/// byte. The remaining bytes must therefore be empty or a valid query. That rules out an ordinary
/// query, which becomes invalid when its first byte is removed.
#[inline]
pub fn strip_view_prefix(query: &[u8]) -> Option<&[u8]> {
    query.strip_prefix(&[READ_VIEW]).filter(|rest| rest.is_empty() || Query::open(rest).is_some())
}

/// The maximum length of a key, in bytes.
pub const KEY_MAX: usize = 16_000;
/// The maximum number of compares in a transaction, and of operations in each of its branches. As
/// in etcd, a nested transaction may use only what its parent leaves of this limit.
pub const TXN_MAX: usize = 128;
/// The maximum total number of compares and operations in the transactions of one command. It
/// bounds the time that validation takes, which cannot be split across turns.
pub const TXN_STEPS_MAX: usize = 2048;
/// The maximum total size of one revision's events that is pushed to watchers. For a larger
/// revision, they must fetch the events.
pub const GROUP_BYTES: usize = 1 << 20;
/// The event count of a group whose events were omitted.
pub const EVENTS_OMITTED: u32 = u32::MAX;
/// The maximum TTL of a lease, in seconds.
pub const TTL_S_MAX: u64 = 9_000_000_000;
/// The minimum TTL of a lease, in seconds. The server raises a shorter TTL to this value.
pub const TTL_S_MIN: u64 = 2;

/// Flags of `Put`, `Delete` and `Range`.
pub mod flag {
    /// Return the versions that the operation replaces or deletes.
    pub const PREV_KV: u16 = 1;
    /// Keep the old value; the key must exist.
    pub const KEEP_VALUE: u16 = 2;
    /// Keep the old lease; the key must exist.
    pub const KEEP_LEASE: u16 = 4;
    /// Omit the values.
    pub const KEYS_ONLY: u16 = 8;
    /// Return only the number of keys.
    pub const COUNT_ONLY: u16 = 16;
    /// Sort in descending order.
    pub const DESCEND: u16 = 32;
    /// Count all keys in the range, including those beyond the limit.
    pub const COUNT: u16 = 64;
}

/// Flags of replies.
pub mod reply_flag {
    /// All of the transaction's compares were true.
    pub const SUCCEEDED: u16 = 1;
    /// The range has more keys than the limit allowed to be returned.
    pub const MORE: u16 = 2;
    /// The reply, including its count, covers only part of the range. To get the rest, query again
    /// from the returned key at this reply's revision.
    pub const PARTIAL: u16 = 4;
}

/// The payload of a `WRITE` command. Each operation is atomic and has its own revision.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Write {
    pub ops: Vec<Op>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum Op {
    Put(Put),
    Delete(Delete),
    Txn(Txn),
    Grant(Grant),
    Revoke { lease: u64 },
    Compact { revision: u64 },
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Put {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    /// The id of the key's lease, or 0 for none.
    pub lease: u64,
    pub flags: u16,
}

/// A put that borrows its bytes from an archive, a command or a client's request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PutRef<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    pub lease: u64,
    pub flags: u16,
}

impl ArchivedPut {
    #[inline]
    pub fn as_put_ref(&self) -> PutRef<'_> {
        let lease = self.lease.to_native();
        let flags = self.flags.to_native();
        PutRef { key: &self.key, value: &self.value, lease, flags }
    }
}

/// Deletes the keys in `key..end`. An empty `end` selects only `key`. An `end` of one zero byte
/// means no upper bound.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Delete {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
    pub flags: u16,
}

/// Reads the keys in `key..end`, where `end` has the same meaning as in `Delete`. With the default
/// values of the other fields, it reads the newest revision without a limit or filters.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Range {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
    pub revision: u64,
    pub limit: u32,
    pub flags: u16,
    pub sort: Sort,
    pub min_mod: u64,
    pub max_mod: u64,
    pub min_create: u64,
    pub max_create: u64,
}

impl ArchivedRange {
    /// Whether this reads the current version of a single key, without options.
    #[inline(always)]
    pub fn is_get(&self) -> bool {
        let has_no_options = self.revision == 0 && self.limit == 0 && self.flags == 0;
        self.end.is_empty()
            && self.sort == ArchivedSort::Key
            && has_no_options
            && !self.has_filters()
    }
}

/// The sort order of a range. With an order other than `Key`, each `PARTIAL` reply is sorted
/// separately, and the client must merge them.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
#[rkyv(derive(Clone, Copy, PartialEq, Eq))]
pub enum Sort {
    #[default]
    Key,
    Version,
    Create,
    Mod,
    Value,
}

/// A transaction. `nodes[0]` is the top level, and the other nodes are nested transactions. A
/// `Step::Node` may refer only to a node that comes later in `nodes`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Txn {
    pub nodes: Vec<Node>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Node {
    pub compares: Vec<Compare>,
    /// The steps to run if all compares hold.
    pub then: Vec<Step>,
    pub otherwise: Vec<Step>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum Step {
    Put(Put),
    Delete(Delete),
    Range(Range),
    /// Runs the nested transaction at this index in `Txn::nodes`.
    Node(u32),
}

/// A condition that must hold for every key in `key..end`. If no such key exists, versions,
/// revisions and the lease compare as 0, and any comparison of the value is false.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct Compare {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
    pub op: CompareOp,
    pub target: Target,
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
#[rkyv(derive(Clone, Copy, PartialEq, Eq))]
pub enum CompareOp {
    Equal,
    Greater,
    Less,
    NotEqual,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum Target {
    Version(u64),
    Create(u64),
    Mod(u64),
    Lease(u64),
    Value(Vec<u8>),
}

/// Grants a lease. If `lease` is 0, the server chooses the id.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Grant {
    pub lease: u64,
    pub ttl_s: u64,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum Query {
    /// Reads the keys in a range.
    Range(Range),
    /// Reads the past changes to the keys in a range.
    HistoryQuery(HistoryQuery),
    /// Reads the state of a lease. If `keys` is true, the reply also lists the lease's keys,
    /// beginning at the key `from`.
    Lease { lease: u64, keys: bool, from: Vec<u8> },
    /// Lists the leases whose ids are greater than `after`.
    Leases { after: u64 },
    /// Reads the store's revision and size statistics.
    Totals,
}

/// Requests the events of a range since a revision. Watchers that lag behind use it to catch up.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct HistoryQuery {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
    /// The first revision to return. 0 means the revision after the current one.
    pub revision: u64,
    /// The number of events of `revision` to skip. It is nonzero only when continuing a revision
    /// that had too many events for one reply.
    pub sub_revision: u32,
    /// Either `flag::PREV_KV` or 0.
    pub flags: u16,
}

impl Write {
    pub fn encode(&self) -> Vec<u8> {
        rkyv::to_bytes::<Failure>(self).expect("an archive in memory").into_vec()
    }

    pub fn decode(payload: &[u8]) -> Option<Write> {
        rkyv::deserialize::<Write, Failure>(Write::open(payload)?).ok()
    }

    /// Validates `payload` and returns it as an archived write, without copying. Returns `None` if
    /// it is invalid.
    pub fn open(payload: &[u8]) -> Option<&ArchivedWrite> {
        fast_path::access_plain_puts(payload)
            .or_else(|| rkyv::access::<ArchivedWrite, Failure>(payload).ok())
    }
}

/// The operations of a write.
#[derive(Clone, Copy)]
pub enum WriteOps<'a> {
    Validated(&'a [ArchivedOp]),
    /// A payload whose operations are validated one by one, as they are needed. This spares a write
    /// that takes many turns a full validation in each of them.
    Lazy(&'a [u8]),
}

impl<'a> WriteOps<'a> {
    /// Returns `None` beyond the last operation, and for an invalid one. All operations of a write
    /// that `Write::open` accepts are valid.
    #[inline]
    pub fn get(self, index: usize) -> Option<&'a ArchivedOp> {
        match self {
            WriteOps::Validated(ops) => ops.get(index),
            WriteOps::Lazy(payload) => {
                let (first_offset, _) =
                    fast_path::locate_ops(payload).filter(|&(_, count)| index < count)?;
                let offset =
                    first_offset.checked_add(index.checked_mul(size_of::<ArchivedOp>())?)?;
                rkyv::api::high::access_pos::<ArchivedOp, Failure>(payload, offset).ok()
            }
        }
    }

    #[inline]
    pub fn count(self) -> usize {
        match self {
            WriteOps::Validated(ops) => ops.len(),
            WriteOps::Lazy(payload) => fast_path::locate_ops(payload).map_or(0, |(_, count)| count),
        }
    }
}

impl HistoryQuery {
    pub fn encode(&self) -> Vec<u8> {
        rkyv::to_bytes::<Failure>(self).expect("an archive in memory").into_vec()
    }
}

impl Op {
    /// Encodes the payload of a command that contains only this operation.
    pub fn encode(self) -> Vec<u8> {
        Write { ops: vec![self] }.encode()
    }
}

impl Query {
    pub fn encode(&self) -> Vec<u8> {
        rkyv::to_bytes::<Failure>(self).expect("an archive in memory").into_vec()
    }

    /// Validates `query` and returns it as an archived query, without copying. Returns `None` if it
    /// is invalid.
    #[inline]
    pub fn open(query: &[u8]) -> Option<&ArchivedQuery> {
        fast_path::access_plain_range(query).or_else(|| Query::validate(query))
    }

    #[inline(never)]
    fn validate(query: &[u8]) -> Option<&ArchivedQuery> {
        rkyv::access::<ArchivedQuery, Failure>(query).ok()
    }
}

/// If the command can add data, returns the number of replies that it expects, so that a rejection
/// for lack of space can contain one for each operation. Returns 0 if the command cannot add data,
/// and so need not be rejected.
pub fn no_space_reply_count(kind: u8, payload: &[u8]) -> u32 {
    if kind == UPDATE || kind == PUT {
        return 1;
    }
    let Some(write) = Write::open(payload).filter(|_| kind == WRITE) else { return 0 };
    let has_put =
        |steps: &[ArchivedStep]| steps.iter().any(|step| matches!(step, ArchivedStep::Put(_)));
    let adds_data = |op: &ArchivedOp| match op {
        ArchivedOp::Put(_) | ArchivedOp::Grant(_) => true,
        ArchivedOp::Txn(txn) => {
            txn.nodes.iter().any(|node| has_put(&node.then) || has_put(&node.otherwise))
        }
        ArchivedOp::Delete(_) | ArchivedOp::Revoke { .. } | ArchivedOp::Compact { .. } => false,
    };
    if write.ops.iter().any(adds_data) { write.ops.len() as u32 } else { 0 }
}

/// Whether `key` is in the range from `start` to `end`. As in etcd, an empty `end` selects only
/// `start`, and a single zero byte means no upper bound.
pub fn in_range(key: &[u8], start: &[u8], end: &[u8]) -> bool {
    match end {
        [] => key == start,
        [0] => key >= start,
        _ => key >= start && key < end,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::Status;

    fn put(key: &str) -> Step {
        Step::Put(Put { key: key.into(), ..Put::default() })
    }

    fn delete(key: &str, end: &str) -> Step {
        Step::Delete(Delete { key: key.into(), end: end.into(), flags: 0 })
    }

    fn check(nodes: Vec<Node>) -> Result<(), Status> {
        Write::open(&Op::Txn(Txn { nodes }).encode()).unwrap().check()
    }

    fn check_for_etcd(nodes: Vec<Node>) -> Result<(), Status> {
        Write::open(&Op::Txn(Txn { nodes }).encode()).unwrap().check_for_etcd()
    }

    fn node(then: Vec<Step>, otherwise: Vec<Step>) -> Node {
        Node { compares: Vec::new(), then, otherwise }
    }

    #[test]
    fn requests_are_read_at_any_alignment_and_always_validated() {
        let write = Write {
            ops: vec![Op::Put(Put { key: b"k".into(), value: b"v".into(), lease: 3, flags: 1 })],
        };
        let bytes = write.encode();
        for shift in 0..16 {
            let shifted_bytes = [vec![0; shift], bytes.clone()].concat();
            let archived = Write::open(&shifted_bytes[shift..]).unwrap();
            assert!(archived.check().is_ok());
            let ArchivedOp::Put(put) = &archived.ops[0] else { panic!("another operation") };
            assert_eq!(
                (put.key.as_slice(), put.value.as_slice(), put.lease.to_native()),
                (&b"k"[..], &b"v"[..], 3)
            );
        }
        // Truncated and corrupted archives must not cause a panic.
        for offset in 0..bytes.len() {
            let mut corrupted_bytes = bytes.clone();
            corrupted_bytes[offset] ^= 0x80;
            let _ = [&bytes[..offset], &corrupted_bytes]
                .map(|bytes| Write::open(bytes).map(ArchivedWrite::check));
        }
    }

    #[test]
    fn a_transaction_changes_a_key_once() {
        assert_eq!(check(vec![node(vec![put("a"), put("b")], vec![put("a")])]), Ok(()));
        assert_eq!(check(vec![node(vec![put("a"), put("a")], vec![])]), Err(Status::DuplicateKey));
        assert_eq!(
            check(vec![node(vec![put("b"), delete("a", "c")], vec![])]),
            Err(Status::DuplicateKey)
        );
        let unbounded_delete = vec![node(vec![delete("a", "\0"), put("b")], vec![])];
        assert_eq!(
            (check(unbounded_delete.clone()), check_for_etcd(unbounded_delete)),
            (Err(Status::DuplicateKey), Ok(()))
        );
        assert_eq!(
            check(vec![node(vec![delete("a", "c"), delete("b", ""), put("c")], vec![])]),
            Ok(())
        );
        // Both branches of a nested transaction may put the same key, but neither may put a key
        // that the enclosing branch also puts.
        let inner_node = node(vec![put("x")], vec![put("x")]);
        assert_eq!(
            check(vec![node(vec![Step::Node(1), put("y")], vec![]), inner_node.clone()]),
            Ok(())
        );
        let conflicting_nodes = vec![node(vec![Step::Node(1), put("x")], vec![]), inner_node];
        assert_eq!(check(conflicting_nodes), Err(Status::DuplicateKey));
        // etcd lets a nested transaction delete a key that an earlier nested transaction has put,
        // but not the reverse.
        let put_node = node(vec![put("x")], vec![]);
        let delete_node = node(vec![delete("x", "")], vec![]);
        let nest_both = |first: &Node, second: &Node| {
            vec![node(vec![Step::Node(1), Step::Node(2)], vec![]), first.clone(), second.clone()]
        };
        assert_eq!(check(nest_both(&put_node, &delete_node)), Err(Status::DuplicateKey));
        assert_eq!(check_for_etcd(nest_both(&put_node, &delete_node)), Ok(()));
        assert_eq!(check_for_etcd(nest_both(&delete_node, &put_node)), Err(Status::DuplicateKey));
    }

    #[test]
    fn nodes_form_a_tree_of_bounded_width() {
        assert_eq!(check(vec![]), Err(Status::Malformed));
        assert_eq!(check(vec![node(vec![Step::Node(0)], vec![])]), Err(Status::Malformed));
        assert_eq!(check(vec![node(vec![Step::Node(9)], vec![])]), Err(Status::Malformed));
        assert_eq!(check(vec![node(vec![], vec![]), node(vec![], vec![])]), Err(Status::Malformed));
        let steps: Vec<Step> = (0..129).map(|n| put(&n.to_string())).collect();
        assert_eq!(check(vec![node(steps[..128].to_vec(), vec![])]), Ok(()));
        assert_eq!(check(vec![node(steps, vec![])]), Err(Status::TooManyOps));
        assert_eq!(check(vec![node(vec![put("")], vec![])]), Err(Status::KeyLength));
    }

    /// Regression test: checking a 0.9 MB request with 20,000 nested puts for duplicate keys used
    /// to take half a second on every node. `TXN_STEPS_MAX` now rejects such a request.
    #[test]
    fn the_largest_transaction_is_checked_quickly() {
        let txn_with_puts = |count: usize| {
            let mut nodes = vec![node(vec![], vec![])];
            for first in (0..count).step_by(60) {
                let next = Step::Node(nodes.len() as u32);
                nodes[0].then.push(next);
                let puts = (first..first + 60).map(|n| put(&format!("{n:06}")));
                nodes.push(node(puts.collect(), vec![]));
            }
            nodes
        };
        assert_eq!(check(txn_with_puts(1_980)), Ok(()));
        assert_eq!(check(txn_with_puts(2_040)), Err(Status::TooManyOps));
    }

    #[test]
    fn the_operations_of_a_write_can_be_validated_one_by_one() {
        let node = Node { then: vec![put("a"), delete("b", "c")], ..Node::default() };
        let ops = vec![Op::Put(Put::default()), Op::Txn(Txn { nodes: vec![node] })];
        let mut payload = Write { ops: ops.clone() }.encode();
        let decode = |payload: &[u8], index| {
            let op = WriteOps::Lazy(payload).get(index)?;
            rkyv::deserialize::<Op, Failure>(op).ok()
        };

        assert_eq!(WriteOps::Lazy(&payload).count(), 2);
        (0..3).for_each(|index| assert_eq!(decode(&payload, index).as_ref(), ops.get(index)));

        let (tag_offset, _) = fast_path::locate_ops(&payload).unwrap();
        payload[tag_offset] = u8::MAX;
        assert_eq!(decode(&payload, 0), None);
        assert_eq!(decode(&payload, 1).as_ref(), ops.get(1));
    }
}
