//! etcd's requests.

mod calls;
mod client;
mod observer;
pub(crate) mod state;
mod wire;

pub(crate) use client::EtcdClient;
pub(crate) use observer::EtcdObserver;
use quorate_codecs::etcd::{
    DeleteRangeResponse, KeyValue, LeaseGrantResponse, LeaseKeepAliveResponse, RangeResponse,
    RangeStreamResponse, TxnResponse, header_revision,
};
use quorate_codecs::protobuf::{bytes_field, fields, number_in, repeated_field};
use serde::{Deserialize, Serialize};

use crate::client::Reply;
use crate::mask::Names;
use crate::record::{Access, AccessKind, Class, Field, Name, Response, Value, Version};

/// All of gRPC's codes are failures, except invalid argument, not found, already exists, failed
/// precondition and out of range.
pub(crate) fn is_failure(code: i32) -> bool {
    !matches!(code, 0 | 3 | 5 | 6 | 9 | 11)
}

/// A `stream` is the recorded id of an HTTP/2 stream that carries many requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    Single(Op),
    RangeStream(Range),
    Txn {
        compares: Vec<Compare>,
        success: Vec<Op>,
        failure: Vec<Op>,
    },
    Compact {
        revision: u64,
        is_physical: bool,
    },
    Grant {
        ttl_s: u64,
    },
    Revoke {
        lease: Name,
    },
    TimeToLive {
        lease: Name,
        wants_keys: bool,
    },
    Leases,
    Status,
    Members,
    KeepAlive {
        stream: u32,
        lease: Name,
    },
    Watch {
        stream: u32,
        watch: Watch,
    },
    /// Servers number the watches of a stream in order, so the id needs no translation.
    CancelWatch {
        stream: u32,
        watch_id: i64,
    },
    Progress {
        stream: u32,
    },
    EndStream {
        stream: u32,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    Range(Range),
    Put(Put),
    Delete { span: Span, wants_previous: bool },
}

/// One key, or a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// With `is_next_page`, the last key of the previous page, as `page_end` returns it.
    key: Name,
    is_next_page: bool,
    end: End,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
enum End {
    #[default]
    None,
    /// The span covers the keys that begin with its key.
    Prefix,
    /// It ends after the keys that begin with this name.
    PrefixOf(Name),
    /// It ends before this key.
    Key(Name),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Range {
    span: Span,
    limit: i64,
    revision: u64,
    sort_order: i32,
    sort_target: i32,
    is_serializable: bool,
    wants_keys_only: bool,
    wants_count_only: bool,
    /// The least and the greatest revision of the last write, and of the creation.
    revision_bounds: [u64; 4],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Put {
    key: Name,
    value: Value,
    lease: Option<Name>,
    wants_previous: bool,
    keeps_value: bool,
    keeps_lease: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    span: Span,
    /// etcd's `CompareResult`.
    operator: i32,
    operand: Operand,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Operand {
    Version(u64),
    Created(u64),
    Modified(u64),
    Value(Value),
    Lease(Option<Name>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    span: Span,
    start_revision: u64,
    wants_progress: bool,
    filters: Vec<i32>,
    wants_previous: bool,
    watch_id: i64,
    allows_fragments: bool,
}

/// Hashes do not keep the order of keys, so a replayed page ends at another key than the recorded
/// one. This name stands for the end of a page, and differs from that of any key.
fn page_end(key: &[u8]) -> Name {
    [b"\0", key].concat()
}

impl Span {
    fn prefix(key: Name) -> Span {
        Span { key, is_next_page: false, end: End::Prefix }
    }

    /// The key, or a prefix of all keys of the span.
    fn scope(&self) -> &[u8] {
        match &self.end {
            End::None | End::Prefix => &self.key,
            End::PrefixOf(prefix) => prefix,
            End::Key(end) => {
                let common_len = self.key.iter().zip(end).take_while(|(a, b)| a == b).count();
                let slash = end[..common_len].iter().rposition(|&byte| byte == b'/');
                &end[..slash.unwrap_or(0)]
            }
        }
    }

    fn add_read<'a>(&'a self, accesses: &mut Vec<Access<'a>>) {
        let kind = if self.end == End::None { AccessKind::Read } else { AccessKind::List };
        accesses.push(Access::key(kind, self.scope()));
        if self.is_next_page {
            accesses.push(Access::other(AccessKind::Needs, &self.key));
        }
    }
}

impl Op {
    fn add_accesses<'a>(&'a self, accesses: &mut Vec<Access<'a>>) {
        match self {
            Op::Range(range) => range.span.add_read(accesses),
            Op::Put(Put { key, value, lease, .. }) => {
                accesses.push(Access::key(AccessKind::Write(Some(*value)), key));
                accesses.extend(lease.iter().map(|lease| Access::other(AccessKind::Read, lease)));
            }
            Op::Delete { span, .. } => {
                accesses.push(Access::key(AccessKind::Write(None), span.scope()));
                accesses.push(Access::other(AccessKind::List, span.scope()));
            }
        }
    }

    /// Adds the versions that the response to this operation shows. Returns whether it found a key.
    fn interpret(&self, message: &[u8], response: &mut Response) -> bool {
        let order = response.revision;
        let mut add = |name: &Name, field, number| {
            response.versions.push(Version { name: name.clone(), field, order, number });
        };

        match self {
            Op::Put(put) => {
                add(&put.key, Field::Modified, order);
                true
            }
            Op::Delete { span, .. } => {
                if span.end == End::None {
                    KEY_FIELDS.iter().for_each(|&(field, _)| add(&span.key, field, 0));
                }
                number_in(message, DeleteRangeResponse::DELETED) > 0
            }
            Op::Range(Range { span, revision, .. }) => {
                let record = bytes_field(message, RangeResponse::KVS);
                if span.end == End::None && *revision == 0 && !record.is_empty() {
                    for (field, number) in KEY_FIELDS {
                        add(&span.key, field, number_in(record, number));
                    }
                }
                number_in(message, RangeResponse::COUNT) > 0
            }
        }
    }
}

const KEY_FIELDS: [(Field, u64); 3] = [
    (Field::Modified, KeyValue::MOD_REVISION),
    (Field::Created, KeyValue::CREATE_REVISION),
    (Field::Counter, KeyValue::VERSION),
];

impl Request {
    pub(crate) fn kind(&self) -> (&'static str, Class) {
        match self {
            Request::Single(Op::Range(range)) if range.span.end == End::None => {
                ("get", Class::Read)
            }
            Request::Single(Op::Range(range)) if range.wants_count_only => ("count", Class::Read),
            Request::Single(Op::Range(_)) | Request::RangeStream(_) => ("list", Class::Read),
            Request::Single(Op::Put(_)) => ("put", Class::Write),
            Request::Single(Op::Delete { .. }) => ("delete", Class::Write),
            Request::Txn { .. } if self.ops().all(|op| matches!(op, Op::Range(_))) => {
                ("txn-read", Class::Read)
            }
            Request::Txn { compares, .. } if compares.is_empty() => ("txn", Class::Write),
            Request::Txn { .. } => ("txn-if", Class::ConditionalWrite),
            Request::Compact { .. } => ("compact", Class::Write),
            Request::Grant { .. } => ("lease-grant", Class::Write),
            Request::Revoke { .. } => ("lease-revoke", Class::Write),
            Request::TimeToLive { .. } | Request::Leases => ("lease-info", Class::Read),
            Request::Status | Request::Members => ("status", Class::Read),
            Request::KeepAlive { .. } => ("lease-renew", Class::Read),
            Request::Watch { .. } => ("watch", Class::Read),
            Request::CancelWatch { .. } => ("watch-cancel", Class::OneWay),
            Request::Progress { .. } => ("watch-progress", Class::OneWay),
            Request::EndStream { .. } => ("end-stream", Class::OneWay),
        }
    }

    fn ops(&self) -> impl Iterator<Item = &Op> {
        let (first, second): (&[Op], &[Op]) = match self {
            Request::Single(op) => (std::slice::from_ref(op), &[]),
            Request::Txn { success, failure, .. } => (success, failure),
            _ => (&[], &[]),
        };
        first.iter().chain(second)
    }

    pub(crate) fn values(&self) -> Vec<Value> {
        let mut values = Vec::new();
        for op in self.ops() {
            if let Op::Put(put) = op {
                values.push(put.value);
            }
        }
        if let Request::Txn { compares, .. } = self {
            values.extend(compares.iter().filter_map(|compare| match compare.operand {
                Operand::Value(value) => Some(value),
                _ => None,
            }));
        }
        values
    }

    pub(crate) fn add_accesses<'a>(&'a self, accesses: &mut Vec<Access<'a>>) {
        self.ops().for_each(|op| op.add_accesses(accesses));
        match self {
            Request::RangeStream(range) => range.span.add_read(accesses),
            Request::Txn { compares, .. } => {
                compares.iter().for_each(|compare| compare.span.add_read(accesses));
                accesses.push(Access::AFTER_SESSION_ENDS);
            }
            Request::Revoke { lease } => {
                accesses.push(Access::other(AccessKind::Write(None), lease));
                accesses.push(Access::ENDS_SESSION);
            }
            Request::TimeToLive { lease, .. } | Request::KeepAlive { lease, .. } => {
                accesses.push(Access::other(AccessKind::Read, lease));
            }
            Request::Watch { watch, .. } => {
                accesses.push(Access::key(AccessKind::Watch, watch.span.scope()));
                if watch.span.end != End::None {
                    accesses.push(Access::other(AccessKind::WatchBelow, watch.span.scope()));
                }
            }
            _ => {}
        }
    }

    pub(crate) fn interpret(&self, reply: &Reply, names: &dyn Names, response: &mut Response) {
        let message = match self {
            Request::RangeStream(_) => {
                bytes_field(&reply.body, RangeStreamResponse::RANGE_RESPONSE)
            }
            _ => &reply.body,
        };
        if reply.code != 0 || message.is_empty() {
            return;
        }
        response.revision = header_revision(message);

        let is_positive = match self {
            Request::Single(op) => {
                if matches!(op, Op::Range(_)) && number_in(message, RangeResponse::MORE) != 0 {
                    let last =
                        repeated_field(message, RangeResponse::KVS).last().unwrap_or_default();
                    response.assigned.push(page_end(&names.key(bytes_field(last, KeyValue::KEY))));
                }
                op.interpret(message, response)
            }
            Request::Txn { success, failure, .. } => {
                let has_succeeded = number_in(message, TxnResponse::SUCCEEDED) != 0;
                let ops = if has_succeeded { success } else { failure };
                for (op, result) in ops.iter().zip(repeated_field(message, TxnResponse::RESPONSES))
                {
                    op.interpret(
                        fields(result).next().map_or(&[], |(_, one)| one.bytes()),
                        response,
                    );
                }
                has_succeeded
            }
            Request::Grant { .. } => {
                let lease = number_in(message, LeaseGrantResponse::ID);
                response.assigned.push(names.id(&lease.to_be_bytes()));
                true
            }
            Request::KeepAlive { .. } | Request::TimeToLive { .. } => {
                number_in(message, LeaseKeepAliveResponse::TTL).cast_signed() > 0
            }
            _ => true,
        };
        response.outcome.is_negative = !is_positive;
    }
}
