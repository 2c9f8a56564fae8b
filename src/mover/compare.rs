//! Repeats a sample of client reads on etcd, at the revision at which this node served them, and compares the responses. The
//! counts and the latest mismatches are written to the log, so they survive restarts and leader changes.

use std::collections::VecDeque;

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_realms::kv::move_state::{Comparison, MoveOp};
use quorate_wire::protobuf::{bytes_field, fields, number_in, put_number};
use serde_json::{Value, json};

use crate::shared::{Shared, ms};
use crate::source::{RANGE, header_revision};
use crate::translate::{decode_record, repeated_field};

/// The limits of the sample queue. Excess samples are skipped, because the comparison sends etcd only one read at a time.
const SAMPLES_MAX: usize = 256;
const BYTES_MAX: usize = 16 << 20;
/// How long a sample waits for etcd to reach its revision.
const WAIT_MAX: Nanos = ms(5000);
/// The maximum number of bytes of a key or value in a mismatch report.
const PREVIEW_BYTES_MAX: usize = 256;

#[derive(Default)]
pub struct Samples {
    /// The enqueue time, the request and the local response of each sample.
    queue: VecDeque<(Nanos, Vec<u8>, Vec<u8>)>,
    bytes: usize,
    /// The results that are not in the log yet.
    results: Comparison,
}

impl Samples {
    pub fn add(&mut self, now: Nanos, request: Vec<u8>, response: Vec<u8>) {
        if self.queue.len() >= SAMPLES_MAX || self.bytes >= BYTES_MAX {
            self.results.skipped += 1;
            return;
        }
        self.bytes += request.len() + response.len();
        self.queue.push_back((now, request, response));
    }
}

pub async fn run(shared: &Shared) {
    let compare = async {
        loop {
            let (queued_at, request, local) = shared.wait_for(|| shared.samples.borrow_mut().queue.pop_front()).await;
            let remote = read_from_source(shared, queued_at, &request, header_revision(&local)).await;
            let samples = &mut *shared.samples.borrow_mut();
            samples.bytes -= request.len() + local.len();
            let Some(remote) = remote else {
                samples.results.skipped += 1;
                continue;
            };
            samples.results.reads += 1;
            if let Some(mut mismatch) = find_mismatch(&request, &local, &remote) {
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
    or(compare, record_results).await;
}

/// Returns etcd's response to `request`. Reads at `revision`, unless the request specifies its own revision.
async fn read_from_source(shared: &Shared, queued_at: Nanos, request: &[u8], revision: u64) -> Option<Vec<u8>> {
    let mut request = request.to_vec();
    // Append the revision (field 4) unless the request has a positive one. Appending overrides, because in protobuf the last
    // occurrence of a field wins.
    if fields(&request).filter(|(field, _)| *field == 4).last().is_none_or(|(_, value)| value.number() as i64 <= 0) {
        put_number(&mut request, 4, revision);
    }
    put_number(&mut request, 7, 1); // A serializable read is enough, because the revision is fixed.
    while shared.now().since(queued_at) < WAIT_MAX {
        match shared.call(shared.best_member().ok()?, RANGE, &request).await {
            Err(failure) if failure.contains("future revision") => shared.sleep(ms(20)).await,
            result => return result.ok(),
        }
    }
    None
}

fn preview(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(PREVIEW_BYTES_MAX)].escape_ascii().to_string()
}

/// Describes the first difference between two `RangeResponse`s.
fn find_mismatch(request: &[u8], local: &[u8], remote: &[u8]) -> Option<Value> {
    let [local_kvs, remote_kvs] =
        [local, remote].map(|response| repeated_field(response, 2).map(decode_record).collect::<Vec<_>>());
    let totals = |response| (number_in(response, 3), number_in(response, 4));
    if local_kvs == remote_kvs && totals(local) == totals(remote) {
        return None;
    }
    let index = local_kvs.iter().zip(&remote_kvs).take_while(|(local_kvs, remote_kvs)| local_kvs == remote_kvs).count();
    let describe = |response, records: &[quorate_realms::kv::ops::Record<'_>]| {
        let record = records.get(index).map(|record| {
            json!({
                "key": preview(record.key),
                "value": preview(record.value),
                "create_revision": record.create_revision,
                "mod_revision": record.mod_revision,
                "version": record.version,
                "lease": format!("{:x}", record.lease),
            })
        });
        let (more, count) = totals(response);
        json!({ "revision": header_revision(response), "count": count, "more": more != 0, "record": record })
    };
    Some(json!({
        "key": preview(bytes_field(request, 1)),
        "end": preview(bytes_field(request, 2)),
        "quorate": describe(local, &local_kvs),
        "etcd": describe(remote, &remote_kvs),
    }))
}

#[cfg(test)]
mod tests {
    use quorate_wire::protobuf::{put_bytes, put_message};

    use super::*;
    use crate::source::build_message;

    fn response(revision: u64, values: &[&str]) -> Vec<u8> {
        build_message(|out| {
            put_message(out, 1, |out| put_number(out, 3, revision));
            for (key, value) in (b'a'..).zip(values) {
                put_message(out, 2, |out| {
                    put_bytes(out, 1, &[key]);
                    put_bytes(out, 5, value.as_bytes());
                });
            }
            put_number(out, 4, values.len() as u64);
        })
    }

    #[test]
    fn a_mismatch_shows_the_key_both_responses_and_both_revisions() {
        let (request, local) = (build_message(|out| put_bytes(out, 1, b"a")), response(7, &["same", "new"]));
        assert_eq!(find_mismatch(&request, &local, &response(9, &["same", "new"])), None, "etcd may be further");
        let mismatch = find_mismatch(&request, &local, &response(9, &["same", "old"])).unwrap();
        let side = |name: &str| (mismatch[name]["revision"].as_u64(), mismatch[name]["record"]["value"].as_str());
        assert_eq!([side("quorate"), side("etcd")], [(Some(7), Some("new")), (Some(9), Some("old"))]);
        assert!(find_mismatch(&request, &local, &response(9, &["same"])).unwrap()["etcd"]["record"].is_null());
    }
}
