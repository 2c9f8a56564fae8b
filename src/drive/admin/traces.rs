//! Traces of individual writes at all members, which show where slow writes have waited.
//!
//! Requests over HTTP and between nodes select batches with one of these words: `slowest` (of the last hour), `last`, `minute-N`
//! (counted from 1970) or `batches-N-M`.

use quorate_base::{Index, Nanos};
use quorate_observe::{Step, Trace, Wanted};
use quorate_pipeline::parcel::{Answer, Ask};
use serde_json::{Value, json};

use super::Backend;
use super::others::PATIENCE;

/// The maximum number of batches in one answer.
const SHOWN: usize = 10;

fn wanted(word: &str) -> Option<Wanted> {
    let (kind, numbers) = word.split_once('-').unwrap_or((word, ""));
    match (kind, numbers) {
        ("slowest", "") => Some(Wanted::Slowest),
        ("last", "") => Some(Wanted::Last),
        ("minute", number) => Some(Wanted::Minute(number.parse().ok()?)),
        ("batches", numbers) => {
            let all = numbers.split('-').map(|number| number.parse().ok().map(Index));
            Some(Wanted::Batches(all.collect::<Option<_>>()?))
        }
        _ => None,
    }
}

fn seconds(span: Nanos) -> f64 {
    span.0 as f64 / 1e9
}

fn shown(node: u8, batch: &Trace) -> Value {
    let (step, took) = batch.longest();
    let (step, by) = match step {
        Step::Queue => ("queue", node),
        Step::Disk => ("disk", node),
        Step::Follower(id) => ("follower", id.0),
        Step::Leader => ("leader", node),
        Step::Apply => ("apply", node),
    };
    json!({
        "node": node,
        "leads": batch.leads,
        "batch": batch.index.0,
        "epoch": batch.epoch.0,
        "at_ms": batch.wall_ms,
        "commands": batch.commands,
        "bytes": batch.bytes,
        "waited": seconds(batch.waited),
        "disk": batch.durable.map(seconds),
        "followers": batch.followers().map(|(id, took)| (id.0, seconds(took))).collect::<Vec<_>>(),
        "decided": batch.decided.map(seconds),
        "applied": batch.applied.map(seconds),
        "whole": seconds(batch.whole()),
        "longest": { "step": step, "node": by, "took": seconds(took) },
    })
}

impl Backend {
    /// The traces of this node alone.
    pub async fn own_traces(&self, word: &str) -> Result<Value, String> {
        let wanted = wanted(word).ok_or_else(|| {
            format!("{word:?} is not a selection of batches; use slowest, last, minute-N or batches-N-M")
        })?;
        let node = self.questions.cached_status().await?.node.0;
        match self.questions.ask(Ask::Traces(wanted)).await? {
            Answer::Traces(traces) => {
                Ok(json!({ "traces": traces.iter().map(|batch| shown(node, batch)).collect::<Vec<_>>() }))
            }
            other => Err(format!("expected traces, received {other:?}")),
        }
    }

    /// Returns the leader's trace of each selected batch, joined with the other members' traces of that batch.
    pub async fn traces(&self, word: &str) -> Result<Value, String> {
        let found = self.ask_traces(word).await?;
        let batches = led(found, word == "last");
        let indexes: Vec<String> = batches.iter().map(|batch| batch["batch"].to_string()).collect();
        let seen = match indexes.is_empty() {
            true => Vec::new(),
            false => self.ask_traces(&format!("batches-{}", indexes.join("-"))).await?,
        };
        Ok(json!({ "batches": joined(batches, &seen) }))
    }

    async fn ask_traces(&self, word: &str) -> Result<Vec<Value>, String> {
        let status = self.questions.cached_status().await?;
        let others = status.others();
        let own = self.own_traces(word).await?;
        let mut said = self.others.ask(&others, &format!("trace {word}"), PATIENCE).await;
        said.push(Ok(own));
        let all = said.into_iter().filter_map(Result::ok);
        Ok(all.flat_map(|mut said| said["traces"].as_array_mut().map(std::mem::take)).flatten().collect())
    }
}

/// Only the leaders' traces: the slowest first, or the newest.
fn led(mut found: Vec<Value>, newest: bool) -> Vec<Value> {
    found.retain(|batch| batch["leads"] == true);
    let by = if newest { "batch" } else { "whole" };
    let order = |batch: &Value| batch[by].as_f64().unwrap_or(0.0);
    found.sort_by(|a, b| order(b).total_cmp(&order(a)));
    found.truncate(SHOWN);
    found
}

fn joined(mut batches: Vec<Value>, seen: &[Value]) -> Vec<Value> {
    for batch in &mut batches {
        let same = |other: &&Value| {
            let of_it = ["batch", "epoch"].iter().all(|key| other[key] == batch[key]);
            of_it && other["node"] != batch["node"]
        };
        let others: Vec<Value> = seen.iter().filter(same).cloned().collect();
        batch["members"] = others.into();
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_selectors_are_parsed() {
        assert_eq!(wanted("slowest"), Some(Wanted::Slowest));
        assert_eq!(wanted("minute-29000000"), Some(Wanted::Minute(29_000_000)));
        assert_eq!(wanted("batches-7-9"), Some(Wanted::Batches(vec![Index(7), Index(9)])));
        assert_eq!(
            [wanted("minute-"), wanted("slowest-1"), wanted("batches-7-"), wanted("all")],
            [const { None }; 4]
        );
    }

    #[test]
    fn the_trace_of_the_leader_comes_first_followed_by_the_others() {
        let seen = |node: u8, index: u64, leads: bool, ms: u64| {
            let applied = Some(Nanos::from_millis(ms));
            shown(node, &Trace { index: Index(index), leads, applied, ..Trace::default() })
        };
        let found =
            vec![seen(1, 7, true, 5), seen(2, 7, false, 90), seen(1, 8, true, 40), seen(3, 9, true, 1)];
        let batches = led(found.clone(), false);
        let indexes =
            |all: &[Value]| all.iter().map(|one| one["batch"].as_u64().unwrap()).collect::<Vec<_>>();
        assert_eq!((indexes(&batches), indexes(&led(found.clone(), true))), (vec![8, 7, 9], vec![9, 8, 7]));
        let joined = joined(batches, &found);
        assert_eq!(joined[1]["members"][0]["whole"], 0.09);
        assert_eq!(joined[0]["members"], json!([]));
        assert_eq!(joined[0]["longest"], json!({ "step": "apply", "node": 1, "took": 0.04 }));
    }
}
