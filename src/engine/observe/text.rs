//! The text format of Prometheus, version 0.0.4:
//! <https://prometheus.io/docs/instrumenting/exposition_formats/>.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use crate::buckets::Aggregate;
use crate::{Buckets, Kind, Metric, SharedHistogram};

/// Renders metrics in Prometheus' text format. All samples of one metric appear together, even if
/// they were not added consecutively.
#[derive(Default)]
pub struct MetricsWriter {
    families: Vec<Family>,
    family_indexes: BTreeMap<String, usize>,
}

/// All samples of one metric, and its `HELP` and `TYPE` lines.
struct Family {
    header: String,
    samples: String,
}

impl MetricsWriter {
    pub fn metric(&mut self, prefix: &str, metric: Metric, labels: &[(&str, &str)]) {
        let name = format!("{prefix}_{}", metric.name);
        match metric.kind {
            Kind::Total => self.counter(&name, metric.help, labels, metric.value),
            Kind::Gauge => self.gauge(&name, metric.help, labels, metric.value),
        }
    }

    pub fn counter(&mut self, name: &str, help: &str, labels: &[(&str, &str)], value: u64) {
        self.unprefixed(Kind::Total, &format!("quorate_{name}_total"), help, labels, value);
    }

    pub fn gauge(&mut self, name: &str, help: &str, labels: &[(&str, &str)], value: impl Display) {
        self.unprefixed(Kind::Gauge, &format!("quorate_{name}"), help, labels, value);
    }

    /// Writes a gauge without the `quorate_` prefix, for a metric whose name another system's tools
    /// expect.
    pub fn unprefixed_gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.unprefixed(Kind::Gauge, name, help, &[], value);
    }

    /// Writes a counter or gauge with labels and without the `quorate_` prefix.
    pub fn unprefixed(
        &mut self,
        kind: Kind,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        let kind = if kind == Kind::Total { "counter" } else { "gauge" };
        write_sample(self.family(name, help, kind), name, labels, value);
    }

    /// Writes a histogram without the `quorate_` prefix, for a metric that another system's tools
    /// expect. The bucket bounds are powers of two from 1 ms to about 8 seconds.
    pub fn unprefixed_latency(&mut self, name: &str, help: &str, latency: &SharedHistogram) {
        let bounds_ns = (0..14).map(|shift| 1_000_000 << shift);
        self.cumulative_histogram(name, help, &[], aggregate(latency, bounds_ns));
    }

    /// Writes a histogram named `quorate_{name}_seconds`, with bucket bounds from 64 microseconds
    /// to about 8 seconds.
    pub fn latency(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        latency: &SharedHistogram,
    ) {
        let name = format!("quorate_{name}_seconds");
        let bounds_ns = (6..24).map(|shift| 1_000 << shift);
        self.cumulative_histogram(&name, help, labels, aggregate(latency, bounds_ns));
    }

    /// Writes the sum of several histograms that have the same bounds. Writes nothing if they are
    /// all empty.
    pub fn merged_histogram<'a>(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        histograms: impl Iterator<Item = &'a Buckets> + Clone,
    ) {
        let aggregate = Buckets::aggregate(histograms);
        let (_, count, _) = aggregate;
        if count > 0 {
            self.cumulative_histogram(name, help, labels, aggregate);
        }
    }

    /// Writes the `_bucket`, `_sum` and `_count` samples of a histogram. `name` is used without a
    /// prefix.
    pub fn cumulative_histogram(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        aggregate: Aggregate,
    ) {
        let (bounds, count, sum) = aggregate;
        let family = self.family(name, help, "histogram");

        let bucket = format!("{name}_bucket");
        let bounds = bounds.into_iter().map(|(bound, count)| (bound.to_string(), count));
        for (bound, count) in bounds.chain([("+Inf".into(), count)]) {
            write_sample(family, &bucket, &[labels, &[("le", &bound)]].concat(), count);
        }

        write_sample(family, &format!("{name}_sum"), labels, sum);
        write_sample(family, &format!("{name}_count"), labels, count);
    }

    pub fn finish(self) -> String {
        self.families.into_iter().map(|family| family.header + &family.samples).collect()
    }

    fn family(&mut self, name: &str, help: &str, kind: &str) -> &mut Family {
        let index = *self.family_indexes.entry(name.to_owned()).or_insert(self.families.len());
        if index == self.families.len() {
            let header = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
            self.families.push(Family { header, samples: String::new() });
        }
        &mut self.families[index]
    }
}

/// Sorts the recorded durations into cumulative buckets with these upper bounds.
fn aggregate(latency: &SharedHistogram, bounds_ns: impl Iterator<Item = u64>) -> Aggregate {
    let histogram = latency.read();
    let buckets =
        bounds_ns.map(|bound| (bound as f64 / 1e9, histogram.count_between(0, bound))).collect();
    let sums = histogram
        .iter_recorded()
        .map(|step| step.value_iterated_to() as f64 * step.count_at_value() as f64);
    (buckets, histogram.len(), sums.sum::<f64>() / 1e9)
}

fn write_sample(family: &mut Family, name: &str, labels: &[(&str, &str)], value: impl Display) {
    let out = &mut family.samples;
    out.push_str(name);
    for (n, (key, text)) in labels.iter().enumerate() {
        let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        write!(out, "{}{key}=\"{text}\"", if n == 0 { '{' } else { ',' })
            .expect("writing to a string cannot fail");
    }

    let end = if labels.is_empty() { "" } else { "}" };
    writeln!(out, "{end} {value}").expect("writing to a string cannot fail");
}

#[cfg(test)]
mod tests {
    use quorate_base::Nanos;

    use super::*;
    use crate::Latency;

    #[test]
    fn the_output_is_in_prometheus_text_format() {
        let mut text = MetricsWriter::default();
        let metric = Metric { name: "sleeps", help: "Times.", kind: Kind::Total, value: 3 };
        text.metric("loop", metric, &[("loop", "a\"b")]);
        text.gauge("epoch", "The epoch.", &[], 7);
        text.metric("loop", Metric { value: 4, ..metric }, &[("loop", "c")]);
        let mut latency = Latency::default();
        latency.record_n(Nanos(2_000_000), 10);
        latency.publish(Nanos(1));
        text.latency("write", "Writes.", &[("protocol", "native")], &latency.published());
        let text = text.finish();
        let expected_start = "# HELP quorate_loop_sleeps_total Times.\n# TYPE \
            quorate_loop_sleeps_total counter\n\
            quorate_loop_sleeps_total{loop=\"a\\\"b\"} 3\nquorate_loop_sleeps_total{loop=\"c\"} \
            4\n\
            # HELP quorate_epoch The epoch.\n# TYPE quorate_epoch gauge\nquorate_epoch 7\n\
            # HELP quorate_write_seconds Writes.\n# TYPE quorate_write_seconds histogram\n";
        assert!(text.starts_with(expected_start), "{text}");
        let bucket_name =
            |le: &str| format!("quorate_write_seconds_bucket{{protocol=\"native\",le=\"{le}\"}}");
        for line in [
            bucket_name("0.001024") + " 0",
            bucket_name("0.004096") + " 10",
            bucket_name("+Inf") + " 10",
        ] {
            assert!(text.contains(&line), "{text}");
        }
        assert!(text.ends_with("quorate_write_seconds_count{protocol=\"native\"} 10\n"), "{text}");
        let mut text = MetricsWriter::default();
        text.unprefixed_latency("fsync_seconds", "Syncs.", &latency.published());
        let text = text.finish();
        for line in
            ["{le=\"0.001\"} 0", "{le=\"0.004\"} 10", "{le=\"8.192\"} 10", "{le=\"+Inf\"} 10"]
        {
            assert!(text.contains(&format!("fsync_seconds_bucket{line}\n")), "{text}");
        }
        assert!(
            text.starts_with("# HELP fsync_seconds Syncs.\n# TYPE fsync_seconds histogram\n"),
            "{text}"
        );
    }
}
