//! Converts between recorded requests and etcd's messages.

use quorate_base::prefix_range_end;
use quorate_codecs::etcd::{self as pb, CompareTarget, rpc};
use quorate_codecs::protobuf::{Message, fields, repeated_field};

use super::{Compare, End, Op, Operand, Put, Range, Request, Span, Watch, page_end};
use crate::bindings::Bindings;
use crate::mask::{Masker, Names};
use crate::record::{Field, Name};

/// etcd's default limit is 128 in each of the three lists.
const TXN_FIELDS_MAX: usize = 10_000;

/// Returns `None` if the message is unknown or malformed.
pub fn parse(path: &str, stream: u32, message: &[u8], masker: &Masker) -> Option<Request> {
    let parser = Parser { masker };
    let lease = || parser.lease(pb::LeaseId::decode(message).ok()?.id).or(Some(Name::new()));

    Some(match path {
        _ if path == rpc::RANGE.path => Request::Single(Op::Range(parser.range(message)?)),
        _ if path == rpc::RANGE_STREAM.path => Request::RangeStream(parser.range(message)?),
        _ if path == rpc::PUT.path => Request::Single(parser.put(message)?),
        _ if path == rpc::DELETE_RANGE.path => Request::Single(parser.delete(message)?),
        _ if path == rpc::TXN.path => parser.txn(message)?,
        _ if path == rpc::WATCH.path => parser.watch(stream, message)?,
        _ if path == rpc::COMPACT.path => {
            let request = pb::CompactionRequest::decode(message).ok()?;
            Request::Compact { revision: request.revision, is_physical: request.physical }
        }
        _ if path == rpc::LEASE_GRANT.path => {
            Request::Grant { ttl_s: pb::LeaseGrantRequest::decode(message).ok()?.ttl }
        }
        _ if path == rpc::LEASE_REVOKE.path => Request::Revoke { lease: lease()? },
        _ if path == rpc::LEASE_KEEP_ALIVE.path => Request::KeepAlive { stream, lease: lease()? },
        _ if path == rpc::LEASE_TIME_TO_LIVE.path => {
            let wants_keys = pb::LeaseTimeToLiveRequest::decode(message).ok()?.keys;
            Request::TimeToLive { lease: lease()?, wants_keys }
        }
        _ if path == rpc::LEASE_LEASES.path => Request::Leases,
        _ if path == rpc::STATUS.path => Request::Status,
        _ if path == rpc::MEMBER_LIST.path => Request::Members,
        _ => return None,
    })
}

struct Parser<'a> {
    masker: &'a Masker,
}

impl Parser<'_> {
    fn lease(&self, id: u64) -> Option<Name> {
        (id != 0).then(|| self.masker.id(&id.to_be_bytes()))
    }

    fn span(&self, key: &[u8], range_end: &[u8]) -> Span {
        let mask = |key| self.masker.key(key);
        if range_end.is_empty() {
            return Span { key: mask(key), ..Span::default() };
        }

        let key = if key == [0] { &[] } else { key };
        if range_end == prefix_range_end(key) {
            return Span::prefix(mask(key));
        }

        let prefix =
            key.get(..range_end.len()).filter(|prefix| prefix_range_end(prefix) == range_end);
        let end = match prefix {
            Some(prefix) => End::PrefixOf(mask(prefix)),
            None if range_end == [0] => End::PrefixOf(Name::new()),
            None => End::Key(mask(range_end)),
        };
        match key.strip_suffix(&[0]) {
            Some(last_key) => Span { key: page_end(&mask(last_key)), is_next_page: true, end },
            None => Span { key: mask(key), is_next_page: false, end },
        }
    }

    fn range(&self, message: &[u8]) -> Option<Range> {
        let range = pb::RangeRequest::decode(message).ok()?;
        Some(Range {
            span: self.span(&range.key, &range.range_end),
            limit: range.limit,
            revision: range.revision.cast_signed().max(0) as u64,
            sort_order: range.sort_order,
            sort_target: range.sort_target,
            is_serializable: range.serializable,
            wants_keys_only: range.keys_only,
            wants_count_only: range.count_only,
            revision_bounds: [
                range.min_mod_revision,
                range.max_mod_revision,
                range.min_create_revision,
                range.max_create_revision,
            ],
        })
    }

    fn put(&self, message: &[u8]) -> Option<Op> {
        let put = pb::PutRequest::decode(message).ok()?;
        Some(Op::Put(Put {
            key: self.masker.key(&put.key),
            value: self.masker.value(&put.value),
            lease: self.lease(put.lease),
            wants_previous: put.prev_kv,
            keeps_value: put.ignore_value,
            keeps_lease: put.ignore_lease,
        }))
    }

    fn delete(&self, message: &[u8]) -> Option<Op> {
        let delete = pb::DeleteRangeRequest::decode(message).ok()?;
        let span = self.span(&delete.key, &delete.range_end);
        Some(Op::Delete { span, wants_previous: delete.prev_kv })
    }

    /// Nested transactions count as unknown.
    fn txn(&self, message: &[u8]) -> Option<Request> {
        if fields(message).count() > TXN_FIELDS_MAX {
            return None;
        }

        let op = |op| match fields(op).next()? {
            (pb::RequestOp::RANGE, message) => self.range(message.bytes()).map(Op::Range),
            (pb::RequestOp::PUT, message) => self.put(message.bytes()),
            (pb::RequestOp::DELETE_RANGE, message) => self.delete(message.bytes()),
            _ => None,
        };
        let ops = |field| repeated_field(message, field).map(op).collect::<Option<_>>();
        let compares = repeated_field(message, pb::TxnRequest::COMPARE);

        Some(Request::Txn {
            compares: compares.map(|compare| self.compare(compare)).collect::<Option<_>>()?,
            success: ops(pb::TxnRequest::SUCCESS)?,
            failure: ops(pb::TxnRequest::FAILURE)?,
        })
    }

    fn compare(&self, message: &[u8]) -> Option<Compare> {
        let compare = pb::Compare::decode(message).ok()?;
        let operand = match CompareTarget::try_from(compare.target).ok()? {
            CompareTarget::Version => Operand::Version(compare.version()),
            CompareTarget::Create => Operand::Created(compare.create_revision()),
            CompareTarget::Mod => Operand::Modified(compare.mod_revision()),
            CompareTarget::Value => Operand::Value(self.masker.value(compare.value())),
            CompareTarget::Lease => Operand::Lease(self.lease(compare.lease())),
        };
        let span = self.span(&compare.key, &compare.range_end);
        Some(Compare { span, operator: compare.result, operand })
    }

    fn watch(&self, stream: u32, message: &[u8]) -> Option<Request> {
        let request = pb::WatchRequest::decode(message).ok()?;
        if let Some(cancel) = request.cancel {
            return Some(Request::CancelWatch { stream, watch_id: cancel.watch_id });
        }
        let Some(create) = request.create else {
            return request.progress.map(|_| Request::Progress { stream });
        };

        let watch = Watch {
            span: self.span(&create.key, &create.range_end),
            start_revision: create.start_revision.cast_signed().max(0) as u64,
            wants_progress: create.progress_notify,
            filters: create.filters.into_iter().take(2).collect(),
            wants_previous: create.prev_kv,
            watch_id: create.watch_id,
            allows_fragments: create.fragment,
        };
        Some(Request::Watch { stream, watch })
    }
}

/// Returns the path and the message of any request but `EndStream`.
pub fn encode(request: &Request, bindings: &Bindings) -> (&'static str, Vec<u8>) {
    let encoder = Encoder { bindings };
    let lease_id = |lease| pb::LeaseId { id: encoder.lease(Some(lease)) };
    let watch_message = |request| rpc::WATCH.encode(&request);

    match request {
        Request::Single(Op::Range(range)) => rpc::RANGE.encode(&encoder.range(range)),
        Request::Single(Op::Put(put)) => rpc::PUT.encode(&encoder.put(put)),
        Request::Single(Op::Delete { span, wants_previous }) => {
            rpc::DELETE_RANGE.encode(&encoder.delete(span, *wants_previous))
        }
        Request::RangeStream(range) => rpc::RANGE_STREAM.encode(&encoder.range(range)),
        Request::Txn { compares, success, failure } => rpc::TXN.encode(&pb::TxnRequest {
            compare: compares.iter().map(|compare| encoder.compare(compare)).collect(),
            success: success.iter().map(|op| encoder.op(op)).collect(),
            failure: failure.iter().map(|op| encoder.op(op)).collect(),
        }),
        Request::Compact { revision, is_physical } => rpc::COMPACT.encode(&pb::CompactionRequest {
            revision: bindings.revision(*revision),
            physical: *is_physical,
        }),
        Request::Grant { ttl_s } => {
            rpc::LEASE_GRANT.encode(&pb::LeaseGrantRequest { ttl: *ttl_s, id: 0 })
        }
        Request::Revoke { lease } => rpc::LEASE_REVOKE.encode(&lease_id(lease)),
        Request::KeepAlive { lease, .. } => rpc::LEASE_KEEP_ALIVE.encode(&lease_id(lease)),
        Request::TimeToLive { lease, wants_keys } => rpc::LEASE_TIME_TO_LIVE
            .encode(&pb::LeaseTimeToLiveRequest { id: lease_id(lease).id, keys: *wants_keys }),
        Request::Leases => (rpc::LEASE_LEASES.path, Vec::new()),
        Request::Status | Request::EndStream { .. } => (rpc::STATUS.path, Vec::new()),
        Request::Members => (rpc::MEMBER_LIST.path, Vec::new()),
        Request::Watch { watch, .. } => watch_message(pb::WatchRequest {
            create: Some(encoder.watch(watch)),
            ..Default::default()
        }),
        Request::CancelWatch { watch_id, .. } => watch_message(pb::WatchRequest {
            cancel: Some(pb::WatchCancelRequest { watch_id: *watch_id }),
            ..Default::default()
        }),
        Request::Progress { .. } => watch_message(pb::WatchRequest {
            progress: Some(pb::EmptyRequest {}),
            ..Default::default()
        }),
    }
}

struct Encoder<'a> {
    bindings: &'a Bindings,
}

impl Encoder<'_> {
    fn lease(&self, lease: Option<&Name>) -> u64 {
        let Some(lease) = lease else { return 0 };
        match self.bindings.live_id(lease) {
            Ok(id) => id.first_chunk().map_or(0, |id| u64::from_be_bytes(*id)),
            Err(random_id) => random_id,
        }
    }

    /// Both ends lie within the prefix of the copy.
    fn span(&self, span: &Span) -> (Vec<u8>, Vec<u8>) {
        let live_key = |name| self.bindings.live_key(name);
        let mut key = match span.is_next_page {
            true => {
                let page_end = self.bindings.alias(&span.key).unwrap_or(&span.key);
                [live_key(page_end.get(1..).unwrap_or_default()), vec![0]].concat()
            }
            false => live_key(&span.key),
        };

        let mut end = match &span.end {
            End::None => Vec::new(),
            End::Prefix => prefix_range_end(&key),
            End::PrefixOf(prefix) => prefix_range_end(&live_key(prefix)),
            End::Key(end) => live_key(end),
        };
        if matches!(span.end, End::Key(_)) && end < key {
            std::mem::swap(&mut key, &mut end);
        }
        (if key.is_empty() { vec![0] } else { key }, end)
    }

    fn range(&self, range: &Range) -> pb::RangeRequest {
        let (key, range_end) = self.span(&range.span);
        let [min_mod_revision, max_mod_revision, min_create_revision, max_create_revision] =
            range.revision_bounds.map(|revision| self.bindings.revision(revision));

        pb::RangeRequest {
            key,
            range_end,
            limit: range.limit,
            revision: self.bindings.revision(range.revision),
            sort_order: range.sort_order,
            sort_target: range.sort_target,
            serializable: range.is_serializable,
            keys_only: range.wants_keys_only,
            count_only: range.wants_count_only,
            min_mod_revision,
            max_mod_revision,
            min_create_revision,
            max_create_revision,
        }
    }

    fn put(&self, put: &Put) -> pb::PutRequest {
        pb::PutRequest {
            key: self.bindings.live_key(&put.key),
            value: put.value.filler(),
            lease: self.lease(put.lease.as_ref()),
            prev_kv: put.wants_previous,
            ignore_value: put.keeps_value,
            ignore_lease: put.keeps_lease,
        }
    }

    fn delete(&self, span: &Span, prev_kv: bool) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.span(span);
        pb::DeleteRangeRequest { key, range_end, prev_kv }
    }

    fn op(&self, op: &Op) -> pb::RequestOp {
        let mut message = pb::RequestOp::default();
        match op {
            Op::Range(range) => message.range = Some(self.range(range)),
            Op::Put(put) => message.put = Some(self.put(put)),
            Op::Delete { span, wants_previous } => {
                message.delete_range = Some(self.delete(span, *wants_previous));
            }
        }
        message
    }

    fn compare(&self, Compare { span, operator, operand }: &Compare) -> pb::Compare {
        let (key, range_end) = self.span(span);
        let mut message = pb::Compare { key, range_end, result: *operator, ..Default::default() };
        let position = |field, number| Some(self.bindings.position(&span.key, field, number));

        let target = match operand {
            Operand::Version(version) => {
                let is_absent = *version == 0;
                message.version =
                    Some(if is_absent { 0 } else { self.bindings.counter(&span.key, *version) });
                CompareTarget::Version
            }
            Operand::Created(revision) => {
                message.create_revision = position(Field::Created, *revision);
                CompareTarget::Create
            }
            Operand::Modified(revision) => {
                message.mod_revision = position(Field::Modified, *revision);
                CompareTarget::Mod
            }
            Operand::Value(value) => {
                message.value = Some(value.filler());
                CompareTarget::Value
            }
            Operand::Lease(lease) => {
                message.lease = Some(self.lease(lease.as_ref()));
                CompareTarget::Lease
            }
        };
        pb::Compare { target: target as i32, ..message }
    }

    fn watch(&self, watch: &Watch) -> pb::WatchCreateRequest {
        let (key, range_end) = self.span(&watch.span);
        // A client asks for the revision after the last one that it has seen.
        let start_revision = match watch.start_revision {
            0 => 0,
            start => self.bindings.revision((start - 1).max(1)).saturating_add(1),
        };

        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: watch.wants_progress,
            filters: watch.filters.clone(),
            prev_kv: watch.wants_previous,
            watch_id: watch.watch_id,
            fragment: watch.allows_fragments,
        }
    }
}
