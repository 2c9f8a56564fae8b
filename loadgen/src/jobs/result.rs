//! The result of a job, as JSON and as text.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::load::record::hex_histogram;
use crate::plan::Plan;
use crate::results::metrics::Metrics;
use crate::results::text::format_reasons;

#[derive(Serialize, Deserialize)]
pub struct JobResult {
    pub metrics: Metrics,
    #[serde(with = "hex_histogram")]
    pub latency: Histogram<u64>,
    pub problems: Vec<String>,
}

impl JobResult {
    /// Returns the result and its plan as the JSON object that is printed and stored.
    pub fn to_json(&self, plan: &Plan) -> Value {
        let mut metrics = Metrics::from_latency(&self.latency);
        metrics.set("job", json!(plan.job()));
        metrics.set("clients", plan.clients().count());
        metrics.extend(self.metrics.clone());
        metrics.set("invalid", json!([]));
        metrics.set("partial", json!(self.problems));
        metrics.set("plan", json!(plan));
        metrics.into()
    }

    /// Formats the result with one metric per line.
    pub fn to_text(&self, plan: &Plan) -> String {
        let mut text = format!(
            "{:?}, {}, {} clients on {} server(s)\n",
            plan.protocol(),
            plan.workload().unwrap_or_default(),
            plan.clients().count(),
            plan.servers().addresses().len()
        );

        let json = self.to_json(plan);
        let fields = json.as_object().into_iter().flatten();
        for (name, value) in fields.clone().filter(|(_, value)| value.is_number()) {
            text += &format!("{name:<28} {value:>14}\n");
        }

        for (name, op_stats) in fields.filter(|(_, value)| value["samples"].is_number()) {
            let [rate, p50, p99, errors] = ["ops_per_s", "p50_us", "p99_us", "errors"]
                .map(|field| op_stats[field].as_f64().unwrap_or(0.0));
            text += &format!(
                "{name:<18} {rate:>10.0} ops/s  p50 {p50:>8.0} us  p99 {p99:>8.0} us  {errors} \
                 errors\n"
            );
        }
        text + &format_reasons("PARTIAL", &self.problems)
    }
}

/// Sorts `values` and returns their median, or 0 if there are none.
pub fn median(values: &mut [u64]) -> u64 {
    values.sort_unstable();
    values.get(values.len() / 2).copied().unwrap_or(0)
}
