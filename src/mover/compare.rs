//! Sends a sample of the clients' reads to etcd, at the revision at which this node has answered them, and compares the answers.
//! The counts and the newest differences go into the log, so they survive restarts and changes of the leader.

use std::collections::VecDeque;

use futures_lite::future::or;
use quorate_base::Nanos;
use quorate_realms::kv::source::{Comparison, Move};
use quorate_wire::protobuf::{fields, number_in, put_number, within};
use serde_json::{Value, json};

use crate::hub::{Hub, ms};
use crate::old::{RANGE, revision_in};
use crate::translate::{record, repeated};

/// The limits on samples that wait. Further ones are skipped, so the comparison never burdens etcd with more than one read.
const SAMPLES_MAX: usize = 256;
const BYTES_MAX: usize = 16 << 20;
/// How long a sample waits for etcd to reach its revision.
const WAIT_MAX: Nanos = ms(5000);
/// The number of bytes of a key or a value that a difference shows.
const SHOWN_MAX: usize = 256;

#[derive(Default)]
pub struct Samples {
    waiting: VecDeque<(Nanos, Vec<u8>, Vec<u8>)>,
    bytes: usize,
    /// The results that are not in the log yet.
    results: Comparison,
}

impl Samples {
    pub fn add(&mut self, now: Nanos, request: Vec<u8>, response: Vec<u8>) {
        if self.waiting.len() >= SAMPLES_MAX || self.bytes >= BYTES_MAX {
            self.results.skipped += 1;
            return;
        }
        self.bytes += request.len() + response.len();
        self.waiting.push_back((now, request, response));
    }
}

pub async fn run(hub: &Hub) {
    let compare = async {
        loop {
            let (since, request, ours) = hub.find(|| hub.samples.borrow_mut().waiting.pop_front()).await;
            let theirs = ask(hub, since, &request, revision_in(&ours)).await;
            let samples = &mut *hub.samples.borrow_mut();
            samples.bytes -= request.len() + ours.len();
            let Some(theirs) = theirs else {
                samples.results.skipped += 1;
                continue;
            };
            samples.results.reads += 1;
            if let Some(mut difference) = difference(&request, &ours, &theirs) {
                difference["wall_ms"] = hub.wall_ms.get().into();
                samples.results.differing += 1;
                samples.results.differences.truncate(4);
                samples.results.differences.push(difference.to_string());
            }
        }
    };
    let record = async {
        loop {
            hub.until(|| hub.samples.borrow().results != Comparison::default()).await;
            hub.sleep(ms(2000)).await;
            let results = std::mem::take(&mut hub.samples.borrow_mut().results);
            hub.propose_blindly(&Move::Compared(results));
        }
    };
    or(compare, record).await;
}

/// etcd's answer to the request at this revision, unless the request names one itself.
async fn ask(hub: &Hub, since: Nanos, request: &[u8], revision: u64) -> Option<Vec<u8>> {
    let mut request = request.to_vec();
    // The last value of a field counts.
    if fields(&request)
        .filter(|(field, _)| *field == 4)
        .last()
        .is_none_or(|(_, named)| named.number() as i64 <= 0)
    {
        put_number(&mut request, 4, revision);
    }
    put_number(&mut request, 7, 1); // Serializable: the revision decides what is read.
    while hub.now().since(since) < WAIT_MAX {
        match hub.call(hub.best().ok()?, RANGE, &request).await {
            Err(failure) if failure.says("future revision") => hub.sleep(ms(20)).await,
            result => return result.ok(),
        }
    }
    None
}

fn shown(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(SHOWN_MAX)].escape_ascii().to_string()
}

/// Describes the first difference between two `RangeResponse`s.
fn difference(request: &[u8], ours: &[u8], theirs: &[u8]) -> Option<Value> {
    let [own, other] = [ours, theirs].map(|response| repeated(response, 2).map(record).collect::<Vec<_>>());
    let totals = |response| (number_in(response, 3), number_in(response, 4));
    if own == other && totals(ours) == totals(theirs) {
        return None;
    }
    let at = own.iter().zip(&other).take_while(|(own, other)| own == other).count();
    let answer = |response, records: &[quorate_realms::kv::ops::Record<'_>]| {
        let record = records.get(at).map(|record| {
            json!({
                "key": shown(record.key),
                "value": shown(record.value),
                "create_revision": record.create,
                "mod_revision": record.modified,
                "version": record.version,
                "lease": format!("{:x}", record.lease),
            })
        });
        let (more, count) = totals(response);
        json!({ "revision": revision_in(response), "count": count, "more": more != 0, "record": record })
    };
    Some(json!({
        "key": shown(within(request, 1)),
        "end": shown(within(request, 2)),
        "quorate": answer(ours, &own),
        "etcd": answer(theirs, &other),
    }))
}

#[cfg(test)]
mod tests {
    use quorate_wire::protobuf::{put_bytes, put_message};

    use super::*;
    use crate::old::message;

    fn response(revision: u64, values: &[&str]) -> Vec<u8> {
        message(|out| {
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
    fn a_difference_names_the_key_both_answers_and_both_revisions() {
        let (request, ours) = (message(|out| put_bytes(out, 1, b"a")), response(7, &["same", "new"]));
        assert_eq!(difference(&request, &ours, &response(9, &["same", "new"])), None, "etcd may be further");
        let found = difference(&request, &ours, &response(9, &["same", "old"])).unwrap();
        let side = |name: &str| (found[name]["revision"].as_u64(), found[name]["record"]["value"].as_str());
        assert_eq!([side("quorate"), side("etcd")], [(Some(7), Some("new")), (Some(9), Some("old"))]);
        assert!(difference(&request, &ours, &response(9, &["same"])).unwrap()["etcd"]["record"].is_null());
    }
}
