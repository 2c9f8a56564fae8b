//! Converts etcd's responses into the results of the `kv` model.

use std::rc::Rc;

use anyhow::{Result, anyhow};
use quorate_codecs::etcd::{
    DeleteRangeResponse, KeyValue, PutResponse, RangeResponse, RequestOp, ResponseOp, TxnResponse,
};
use quorate_codecs::protobuf::Message;
use quorate_kv::model::{ModelRecord, OpResult};

pub fn decode<M: Message + Default>(response: &[u8]) -> Result<M> {
    M::decode(response).map_err(|error| anyhow!("12: a response is malformed: {error}"))
}

pub fn to_record(
    KeyValue { key, value, mod_revision, create_revision, version, lease }: KeyValue,
) -> ModelRecord {
    ModelRecord { key, value, mod_revision, create_revision, version, lease }
}

fn to_records(kvs: impl IntoIterator<Item = KeyValue>) -> Vec<Rc<ModelRecord>> {
    kvs.into_iter().map(|kv| Rc::new(to_record(kv))).collect()
}

pub fn range_result(RangeResponse { kvs, more, count, .. }: RangeResponse) -> OpResult {
    OpResult::Range { count, records: to_records(kvs), more, is_complete: true }
}

fn put_result(response: PutResponse) -> OpResult {
    OpResult::Put(to_records(response.prev_kv).pop())
}

fn delete_result(response: DeleteRangeResponse) -> OpResult {
    OpResult::Deleted {
        count: response.deleted,
        records: to_records(response.prev_kvs),
        is_complete: true,
    }
}

fn txn_result(response: TxnResponse) -> OpResult {
    let op_result = |ResponseOp { range, put, delete_range, txn }| {
        range
            .map(range_result)
            .or(put.map(put_result))
            .or(delete_range.map(delete_result))
            .or(txn.map(txn_result))
    };
    OpResult::Txn(
        response.succeeded,
        response.responses.into_iter().filter_map(op_result).collect(),
    )
}

/// Decodes the response to a write. `kind` is the write's field number in a `RequestOp`.
pub fn write_result(kind: u64, response: &[u8]) -> Result<OpResult> {
    match kind {
        RequestOp::PUT => decode(response).map(put_result),
        RequestOp::DELETE_RANGE => decode(response).map(delete_result),
        _ => decode(response).map(txn_result),
    }
}

/// Clears the lease ids, as etcd does in a keys-only range.
pub fn clear_leases(range: &mut OpResult) {
    if let OpResult::Range { records, .. } = range {
        records.iter_mut().for_each(|record| {
            *record = Rc::new(ModelRecord { lease: 0, ..ModelRecord::clone(record) })
        });
    }
}
