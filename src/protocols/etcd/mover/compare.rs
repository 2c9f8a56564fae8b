//! Repeats a sample of client reads on etcd, at the revision at which this node served them, and
//! compares the responses. The counts and the latest mismatches are written to the log, so they
//! survive restarts and leader changes.

use std::collections::VecDeque;

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_codecs::etcd::{RangeRequest, RangeResponse, header_revision, rpc};
use quorate_codecs::protobuf::Message;
use quorate_codecs::schema::decode_untrusted;
use quorate_kv::move_state::{Comparison, MoveOp};
use serde_json::{Value, json};

use crate::mover::ms;
use crate::mover::shared::Shared;

/// The maximum number of queued samples. The queue can fill up because the mover repeats only one
/// read at a time on etcd. Further samples are then skipped.
const SAMPLES_MAX: usize = 256;
/// How long a sample waits for etcd to reach its revision.
const WAIT_MAX: Nanos = ms(5000);
/// The maximum number of bytes of a key or value in a mismatch report.
const PREVIEW_BYTES_MAX: usize = 256;

pub struct Samples {
    /// The enqueue time, the request and the local response of each sample.
    queue: VecDeque<(Nanos, Vec<u8>, Vec<u8>)>,
    queued_bytes: usize,
    bytes_max: usize,
    /// The results that are not in the log yet.
    results: Comparison,
}

impl Samples {
    pub fn new(bytes_max: usize) -> Samples {
        let results = Comparison::default();
        Samples { queue: VecDeque::new(), queued_bytes: 0, bytes_max, results }
    }

    pub fn add(&mut self, now: Nanos, request: Vec<u8>, response: Vec<u8>) {
        if self.queue.len() >= SAMPLES_MAX || self.queued_bytes >= self.bytes_max {
            self.results.skipped += 1;
            return;
        }
        self.queued_bytes += request.len() + response.len();
        self.queue.push_back((now, request, response));
    }
}

pub async fn run(shared: &Shared) {
    let compare_samples = async {
        loop {
            let (queued_at, request, local_response) =
                shared.wait_for(|| shared.samples.borrow_mut().queue.pop_front()).await;
            let outcome = compare_sample(shared, queued_at, &request, &local_response).await;
            let samples = &mut *shared.samples.borrow_mut();
            samples.queued_bytes -= request.len() + local_response.len();
            let Some(mismatch) = outcome else {
                samples.results.skipped += 1;
                continue;
            };

            samples.results.reads += 1;
            if let Some(mut mismatch) = mismatch {
                mismatch["wall_ms"] = shared.wall_ms.get().into();
                samples.results.mismatches += 1;
                samples.results.differences.truncate(4);
                samples.results.differences.push(mismatch.to_string());
            }
        }
    };

    let record_results = async {
        loop {
            shared.wait_until(|| shared.samples.borrow().results != Comparison::default()).await;
            shared.sleep(ms(2000)).await;
            let results = std::mem::take(&mut shared.samples.borrow_mut().results);
            shared.propose_detached(&MoveOp::Compared(results));
        }
    };
    or(compare_samples, record_results).await;
}

/// Repeats a read on etcd, and compares the responses. Returns `None` if the sample must be
/// skipped, `Some(None)` if the responses match, and otherwise a description of the mismatch.
async fn compare_sample(
    shared: &Shared,
    queued_at: Nanos,
    request: &[u8],
    local_response: &[u8],
) -> Option<Option<Value>> {
    let mut request: RangeRequest = decode_untrusted(request, &shared.new_meter()).ok()?;
    if request.revision as i64 <= 0 {
        request.revision = header_revision(local_response);
    }
    // The revision is fixed, so any member that has reached it may respond.
    request.serializable = true;
    while shared.now().since(queued_at) < WAIT_MAX {
        match shared.call(shared.best_member().ok()?, rpc::RANGE, &request).await {
            Err(error) if error.contains("future revision") => shared.sleep(ms(20)).await,
            etcd_response => {
                return Some(find_mismatch(
                    &request,
                    &RangeResponse::decode(local_response).ok()?,
                    &etcd_response.ok()?,
                ));
            }
        }
    }
    None
}

fn preview(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(PREVIEW_BYTES_MAX)].escape_ascii().to_string()
}

/// Describes the first difference between two responses.
fn find_mismatch(
    request: &RangeRequest,
    local_response: &RangeResponse,
    etcd_response: &RangeResponse,
) -> Option<Value> {
    if (&local_response.kvs, local_response.more, local_response.count)
        == (&etcd_response.kvs, etcd_response.more, etcd_response.count)
    {
        return None;
    }

    let index = local_response
        .kvs
        .iter()
        .zip(&etcd_response.kvs)
        .take_while(|(local_kv, etcd_kv)| local_kv == etcd_kv)
        .count();
    let describe = |response: &RangeResponse| {
        let record = response.kvs.get(index).map(|record| {
            json!({
                "key": preview(&record.key),
                "value": preview(&record.value),
                "create_revision": record.create_revision,
                "mod_revision": record.mod_revision,
                "version": record.version,
                "lease": format!("{:x}", record.lease),
            })
        });
        let revision = response.header.unwrap_or_default().revision;
        json!({
            "revision": revision,
            "count": response.count,
            "more": response.more,
            "record": record,
        })
    };

    Some(json!({
        "key": preview(&request.key),
        "end": preview(&request.range_end),
        "quorate": describe(local_response),
        "etcd": describe(etcd_response),
    }))
}

#[cfg(test)]
mod tests {
    use quorate_codecs::etcd::{KeyValue, ResponseHeader};

    use super::*;

    fn response(revision: u64, values: &[&str]) -> RangeResponse {
        let kvs = (b'a'..).zip(values).map(|(key, &value)| KeyValue {
            key: vec![key],
            value: value.into(),
            ..KeyValue::default()
        });
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        RangeResponse { header, kvs: kvs.collect(), more: false, count: values.len() as u64 }
    }

    #[test]
    fn a_mismatch_shows_the_key_both_responses_and_both_revisions() {
        let request = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        let local_response = response(7, &["same", "new"]);
        assert_eq!(
            find_mismatch(&request, &local_response, &response(9, &["same", "new"])),
            None,
            "etcd may be ahead"
        );
        let mismatch =
            find_mismatch(&request, &local_response, &response(9, &["same", "old"])).unwrap();
        let revision_and_value = |name: &str| {
            (mismatch[name]["revision"].as_u64(), mismatch[name]["record"]["value"].as_str())
        };
        assert_eq!(
            [revision_and_value("quorate"), revision_and_value("etcd")],
            [(Some(7), Some("new")), (Some(9), Some("old"))]
        );
        let mismatch = find_mismatch(&request, &local_response, &response(9, &["same"])).unwrap();
        assert!(mismatch["etcd"]["record"].is_null());
    }
}
