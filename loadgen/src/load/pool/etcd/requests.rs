//! etcd-specific requests: leases with client-chosen ids, watches that report keys and revisions,
//! and streamed or paginated lists.

use quorate_codecs::etcd::{
    self as etcd, EventType, KeyValue, LeaseGrantRequest, LeaseId, TxnRequest, WatchCreateRequest,
    WatchRequest,
};

use super::{EtcdClient, ResponseKind, WatchMode, put_range};
use crate::drivers::etcd::txn::{self, ExpectedRevision};
use crate::drivers::headers::HeaderField;
use crate::drivers::protobuf::{bytes_field, number_in, put_field, put_number_always};
use crate::load::pool::{Event, prefix_range};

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

impl EtcdClient {
    /// Encodes a unary request into `message` and returns its method and response kind. A request
    /// that belongs on the watch or keep-alive stream is written to `out` instead, and the result
    /// is `None`.
    pub(super) fn encode_etcd_request(
        &mut self,
        request: EtcdRequest<'_>,
        tag: u32,
        message: &mut Vec<u8>,
        out: &mut Vec<u8>,
    ) -> Option<(HeaderField, ResponseKind)> {
        Some(match request {
            EtcdRequest::Grant { lease, ttl_s } => {
                put_number_always(message, LeaseGrantRequest::TTL, ttl_s);
                put_number_always(message, LeaseGrantRequest::ID, lease);
                (HeaderField::Grant, ResponseKind::GrantedTtl)
            }
            EtcdRequest::Renew(lease) => {
                self.renew(lease, tag, out);
                return None;
            }
            EtcdRequest::Revoke(lease) => {
                put_number_always(message, LeaseId::ID, lease);
                (HeaderField::Revoke, ResponseKind::Plain)
            }
            EtcdRequest::AttachKeys { prefix, first_key_number, count, lease } => {
                for number in first_key_number..first_key_number + count {
                    put_field(
                        message,
                        TxnRequest::SUCCESS,
                        &self.encode_put_op(&format!("{prefix}/{number:010}"), lease),
                    );
                }
                (HeaderField::Txn, ResponseKind::Plain)
            }
            EtcdRequest::Create { key, lease } => {
                let on_success = self.encode_put_op(key, lease);
                txn::encode_cas(
                    message,
                    key.as_bytes(),
                    ExpectedRevision::Modified(0),
                    &on_success,
                    &[],
                );
                (HeaderField::Txn, ResponseKind::Lock)
            }
            EtcdRequest::WatchFrom { prefix: key, revision } => {
                let (start, end) = prefix_range(key);
                let mut create_request = Vec::new();
                put_field(&mut create_request, WatchCreateRequest::KEY, &start);
                put_field(&mut create_request, WatchCreateRequest::RANGE_END, &end);
                put_number_always(
                    &mut create_request,
                    WatchCreateRequest::START_REVISION,
                    revision,
                );
                put_field(message, WatchRequest::CREATE, &create_request);
                self.watch_stream.pending_requests.push_back((tag, WatchMode::Detailed));
                self.send_on_stream(HeaderField::Watch, message, out);
                return None;
            }
            EtcdRequest::ListStream(key) => {
                let (start, end) = prefix_range(key);
                put_range(message, &start, &end, 0, 0, false);
                (HeaderField::RangeStream, ResponseKind::Records { is_streamed: true })
            }
            EtcdRequest::ListPage { prefix: key, start, limit, is_first } => {
                let revision = if is_first { 0 } else { self.page_revision };
                put_range(message, start.as_bytes(), &prefix_range(key).1, limit, revision, false);
                (HeaderField::Range, ResponseKind::Records { is_streamed: false })
            }
        })
    }
}

/// Converts an event of a watch response to `Event::KeyChanged`.
pub(super) fn parse_event(event: &[u8]) -> Event {
    let record = bytes_field(event, etcd::Event::KV);
    let digits = bytes_field(record, KeyValue::KEY)
        .rsplit(|byte| !byte.is_ascii_digit())
        .next()
        .unwrap_or_default();
    let key_number = digits
        .iter()
        .fold(0u64, |acc, digit| acc.wrapping_mul(10).wrapping_add(u64::from(digit - b'0')));
    let is_deleted = number_in(event, etcd::Event::TYPE) == EventType::Delete as u64;
    Event::KeyChanged {
        key_number,
        revision: number_in(record, KeyValue::MOD_REVISION),
        is_deleted,
    }
}
