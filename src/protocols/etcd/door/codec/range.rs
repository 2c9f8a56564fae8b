//! Parses `RangeRequest` and encodes `RangeResponse`.
//!
//! The realm returns records only in key order, so this module sorts them if the client asks for
//! another order.

use quorate_api::door::Consistency;
use quorate_codecs::etcd::{RangeRequest, RangeResponse, SortOrder, SortTarget};
use quorate_codecs::protobuf::{Fields, fields, put_number};
use quorate_codecs::schema::InvalidMessage;
use quorate_kv::ops::{self, KEY_MAX, RangeParams, Record, flag};

use crate::door::codec::grpc::{self, BAD_SORT, EMPTY_KEY, RpcResult, TOO_LARGE, code, rpc_error};
use crate::door::codec::records::put_record;

/// Fails if `reader` stopped at a malformed field.
pub fn check_parsed(reader: &Fields<'_>) -> RpcResult {
    if reader.is_valid() {
        Ok(())
    } else {
        Err(grpc::unmarshal_error(false, InvalidMessage::WireFormat))
    }
}

/// Rejects an empty or overlong key.
pub fn check_key(key: &[u8]) -> RpcResult {
    match key.len() {
        0 => Err(EMPTY_KEY),
        1..=KEY_MAX => Ok(()),
        _ => Err(TOO_LARGE),
    }
}

/// The fields of a `RangeRequest` other than `key` and `range_end`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RangeOptions {
    limit: i64,
    pub revision: i64,
    sort_order: SortOrder,
    sort_target: SortTarget,
    serializable: bool,
    /// Whether the response will be compared with that of the source cluster during a live move.
    /// Clients do not send this field.
    pub is_sampled: bool,
    keys_only: bool,
    pub count_only: bool,
    min_mod: i64,
    max_mod: i64,
    min_create: i64,
    max_create: i64,
}

/// Parses and validates a request. Returns its key, range end and options.
pub fn parse(message: &[u8]) -> RpcResult<(&[u8], &[u8], RangeOptions)> {
    let mut key = &[][..];
    let mut end = &[][..];
    let mut options = RangeOptions::default();
    let mut sort_order = 0;
    let mut sort_target = 0;

    let mut reader = fields(message);
    for (number, value) in &mut reader {
        let is_set = value.number() != 0;
        let integer = value.number() as i64;
        match number {
            RangeRequest::KEY => key = value.bytes(),
            RangeRequest::RANGE_END => end = value.bytes(),
            RangeRequest::LIMIT => options.limit = integer,
            RangeRequest::REVISION => options.revision = integer,
            RangeRequest::SORT_ORDER => sort_order = integer as i32,
            RangeRequest::SORT_TARGET => sort_target = integer as i32,
            RangeRequest::SERIALIZABLE => options.serializable = is_set,
            RangeRequest::KEYS_ONLY => options.keys_only = is_set,
            RangeRequest::COUNT_ONLY => options.count_only = is_set,
            RangeRequest::MIN_MOD_REVISION => options.min_mod = integer,
            RangeRequest::MAX_MOD_REVISION => options.max_mod = integer,
            RangeRequest::MIN_CREATE_REVISION => options.min_create = integer,
            RangeRequest::MAX_CREATE_REVISION => options.max_create = integer,
            _ => {}
        }
    }

    check_parsed(&reader)?;
    check_key(key)?;
    options.sort_order = sort_order.try_into().map_err(|_| BAD_SORT)?;
    options.sort_target = sort_target.try_into().map_err(|_| BAD_SORT)?;
    Ok((key, end, options))
}

impl RangeOptions {
    fn has_filters(&self) -> bool {
        [self.min_mod, self.max_mod, self.min_create, self.max_create] != [0; 4]
    }

    pub fn consistency(&self) -> Consistency {
        if self.serializable { Consistency::Local } else { Consistency::Linearizable }
    }

    /// Fails if `RangeStream` does not support these options.
    pub fn check_streamable(&self) -> RpcResult {
        if self.is_descending() || self.sort_order == SortOrder::Ascend && !self.is_key_order() {
            return Err(rpc_error(
                code::UNIMPLEMENTED,
                "RangeStream does not support custom sort orders",
            ));
        }
        if self.has_filters() {
            return Err(rpc_error(
                code::UNIMPLEMENTED,
                "RangeStream does not support revision filters",
            ));
        }
        Ok(())
    }

    /// The client's limit on the number of records, or `None` if the request has no limit.
    fn limit(&self) -> Option<u32> {
        u32::try_from(self.limit).ok().filter(|limit| *limit > 0)
    }

    /// Converts the options into the parameters of the first query to the realm.
    pub fn range_params(&self) -> RangeParams {
        // The realm can apply the limit if the client wants key order. It can also do so if the
        // request has no sort order and no filters, because etcd then applies the limit before it
        // sorts. Ask for one record beyond the limit, to learn whether the range has more records.
        let can_limit =
            self.is_key_order() || self.sort_order == SortOrder::None && !self.has_filters();
        let limit = self.limit().filter(|_| can_limit).map_or(0, |max| max.saturating_add(1));
        let flags = [
            (flag::COUNT_ONLY, self.count_only),
            (flag::KEYS_ONLY, self.keys_only && self.sort_target != SortTarget::Value),
            (flag::DESCEND, self.is_key_order() && self.is_descending()),
            (flag::COUNT, limit > 0),
        ];
        let lower_bound = |min: i64, max: i64| if max < 0 { u64::MAX } else { min.max(0) as u64 };
        RangeParams {
            revision: self.revision.max(0) as u64,
            limit,
            flags: flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).sum(),
            min_mod: lower_bound(self.min_mod, self.max_mod),
            max_mod: self.max_mod.max(0) as u64,
            min_create: lower_bound(self.min_create, self.max_create),
            max_create: self.max_create.max(0) as u64,
        }
    }

    /// Converts the request into a transaction step, which the realm reads in one piece. Unlike
    /// `range_params`, this function keeps a negative revision, because only 0 means the newest
    /// revision in a transaction.
    pub fn to_txn_step(self, key: &[u8], end: &[u8]) -> ops::Range {
        let revision = self.revision as u64;
        let RangeParams { limit, flags, min_mod, max_mod, min_create, max_create, .. } =
            self.range_params();
        let key = key.to_vec();
        let end = end.to_vec();
        let sort = ops::Sort::Key;
        ops::Range {
            key,
            end,
            revision,
            limit,
            flags,
            sort,
            min_mod,
            max_mod,
            min_create,
            max_create,
        }
    }

    /// Whether the response is sorted by key, in which case the realm returns the records in their
    /// final order.
    pub fn is_key_order(&self) -> bool {
        self.sort_target == SortTarget::Key
    }

    /// The maximum number of records in the response.
    pub fn records_max(&self) -> u64 {
        self.limit().map_or(u64::MAX, u64::from)
    }

    /// Appends the response fields that follow the header.
    pub fn put_response(&self, out: &mut Vec<u8>, records: &[u8], count: u64) {
        let records_max = self.limit().map_or(usize::MAX, |max| max as usize);
        let has_more = if self.is_key_order() {
            let mut decoded_records = Record::decode_all(records);
            decoded_records.by_ref().take(records_max).for_each(|record| self.put_kv(out, &record));
            decoded_records.next().is_some()
        } else {
            let mut decoded_records: Vec<Record<'_>> = Record::decode_all(records).collect();
            decoded_records.sort_by(|a, b| {
                let order = self.sort_key(a).cmp(&self.sort_key(b));
                if self.is_descending() { order.reverse() } else { order }
            });
            decoded_records.iter().take(records_max).for_each(|record| self.put_kv(out, record));
            decoded_records.len() > records_max
        };
        put_number(out, RangeResponse::MORE, u64::from(has_more && !self.count_only));
        put_number(out, RangeResponse::COUNT, count);
    }

    pub fn put_kv(&self, out: &mut Vec<u8>, record: &Record<'_>) {
        let value = if self.keys_only { &[] } else { record.value };
        let lease =
            if !self.keys_only || self.sort_target == SortTarget::Value { record.lease } else { 0 };
        put_record(out, RangeResponse::KVS, &Record { value, lease, ..*record });
    }

    pub fn is_descending(&self) -> bool {
        self.sort_order == SortOrder::Descend
    }

    /// Returns the value by which `record` is sorted. Numeric fields use the first element, and
    /// keys and values use the second.
    ///
    /// `None` stands for an empty value. An empty slice may point to unmapped memory, and glibc's
    /// `memcmp` for AVX-512 is very slow with such a pointer.
    pub fn sort_key<'a>(&self, record: &Record<'a>) -> (u64, Option<&'a [u8]>) {
        match self.sort_target {
            SortTarget::Version => (record.version, None),
            SortTarget::Create => (record.create_revision, None),
            SortTarget::Mod => (record.mod_revision, None),
            SortTarget::Value => (0, Some(record.value).filter(|value| !value.is_empty())),
            _ => (0, Some(record.key)),
        }
    }
}
