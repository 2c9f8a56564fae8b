//! The text format of Prometheus, version 0.0.4:
//! <https://prometheus.io/docs/instrumenting/exposition_formats/>.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use hdrhistogram::Histogram;

use crate::{Buckets, Kind, Number, Published};

/// Metrics as text. Samples of one name are grouped, even if they are added separately.
#[derive(Default)]
pub struct Text {
    families: Vec<Family>,
    places: BTreeMap<String, usize>,
}

/// All samples of one name, with their help and type.
struct Family {
    head: String,
    samples: String,
}

impl Text {
    pub fn number(&mut self, prefix: &str, number: Number, labels: &[(&str, &str)]) {
        match number.kind {
            Kind::Total => {
                let name = format!("quorate_{prefix}_{}_total", number.name);
                let family = self.family(&name, number.help, "counter");
                sample(family, &name, labels, number.value);
            }
            Kind::Gauge => {
                self.gauge(&format!("{prefix}_{}", number.name), number.help, labels, number.value)
            }
        }
    }

    pub fn gauge(&mut self, name: &str, help: &str, labels: &[(&str, &str)], value: impl Display) {
        let name = format!("quorate_{name}");
        sample(self.family(&name, help, "gauge"), &name, labels, value);
    }

    /// A gauge without our prefix, under the name that another system's tools expect.
    pub fn foreign(&mut self, name: &str, help: &str, value: impl Display) {
        self.named(Kind::Gauge, name, help, &[], value);
    }

    /// The same with labels, for either kind.
    pub fn named(
        &mut self,
        kind: Kind,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        let kind = if kind == Kind::Total { "counter" } else { "gauge" };
        sample(self.family(name, help, kind), name, labels, value);
    }

    /// A histogram with the bounds that etcd's tools expect: from a millisecond to eight seconds.
    pub fn buckets(&mut self, name: &str, help: &str, latency: &Published) {
        self.histogram(name, help, &[], (0..14).map(|shift| 1_000_000 << shift), latency);
    }

    /// A histogram of quorate's own: from 64 microseconds to eight seconds.
    pub fn latency(&mut self, name: &str, help: &str, labels: &[(&str, &str)], latency: &Published) {
        let name = format!("quorate_{name}_seconds");
        self.histogram(&name, help, labels, (6..24).map(|shift| 1_000 << shift), latency);
    }

    /// Writes a histogram in seconds: for each bound (in nanoseconds), the number of durations up to it.
    fn histogram(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        bounds: impl Iterator<Item = u64>,
        latency: &Published,
    ) {
        let (histogram, family) = (latency.read(), self.family(name, help, "histogram"));
        let bucket = format!("{name}_bucket");
        for bound in bounds {
            let le = (bound as f64 / 1e9).to_string();
            let count = histogram.count_between(0, bound);
            sample(family, &bucket, &[labels, &[("le", &le)]].concat(), count);
        }
        sample(family, &bucket, &[labels, &[("le", "+Inf")]].concat(), histogram.len());
        sample(family, &format!("{name}_sum"), labels, sum(&histogram));
        sample(family, &format!("{name}_count"), labels, histogram.len());
    }

    /// Writes several histograms with the same fixed bounds as one. Writes nothing if nothing was recorded.
    pub fn bounded<'a>(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        all: impl Iterator<Item = &'a Buckets> + Clone,
    ) {
        let read = Buckets::read(all);
        if read.1 > 0 {
            self.cumulative(name, help, labels, read);
        }
    }

    /// Writes a histogram from its bounds with their cumulative counts, its total count and its sum.
    pub fn cumulative(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        (bounds, count, sum): (Vec<(f64, u64)>, u64, f64),
    ) {
        let (family, bucket) = (self.family(name, help, "histogram"), format!("{name}_bucket"));
        let bounds = bounds.into_iter().map(|(bound, count)| (bound.to_string(), count));
        for (bound, count) in bounds.chain([("+Inf".into(), count)]) {
            sample(family, &bucket, &[labels, &[("le", &bound)]].concat(), count);
        }
        sample(family, &format!("{name}_sum"), labels, sum);
        sample(family, &format!("{name}_count"), labels, count);
    }

    pub fn finish(self) -> String {
        self.families.into_iter().map(|family| family.head + &family.samples).collect()
    }

    fn family(&mut self, name: &str, help: &str, kind: &str) -> &mut Family {
        let place = *self.places.entry(name.to_owned()).or_insert(self.families.len());
        if place == self.families.len() {
            let head = format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
            self.families.push(Family { head, samples: String::new() });
        }
        &mut self.families[place]
    }
}

/// The sum of all durations in seconds.
fn sum(histogram: &Histogram<u64>) -> f64 {
    let all = histogram.iter_recorded();
    all.map(|v| v.value_iterated_to() as f64 * v.count_at_value() as f64).sum::<f64>() / 1e9
}

fn sample(family: &mut Family, name: &str, labels: &[(&str, &str)], value: impl Display) {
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
        let mut text = Text::default();
        let number = Number { name: "parks", help: "Times.", kind: Kind::Total, value: 3 };
        text.number("loop", number, &[("loop", "a\"b")]);
        text.gauge("epoch", "Reign.", &[], 7);
        text.number("loop", Number { value: 4, ..number }, &[("loop", "c")]);
        let mut latency = Latency::default();
        latency.record_n(Nanos(2_000_000), 10);
        latency.publish(Nanos(1));
        text.latency("write", "Writes.", &[("door", "zk")], &latency.published());
        let text = text.finish();
        let wanted = "# HELP quorate_loop_parks_total Times.\n# TYPE quorate_loop_parks_total counter\n\
                      quorate_loop_parks_total{loop=\"a\\\"b\"} 3\nquorate_loop_parks_total{loop=\"c\"} 4\n\
                      # HELP quorate_epoch Reign.\n# TYPE quorate_epoch gauge\nquorate_epoch 7\n\
                      # HELP quorate_write_seconds Writes.\n# TYPE quorate_write_seconds histogram\n";
        assert!(text.starts_with(wanted), "{text}");
        let within = |le: &str| format!("quorate_write_seconds_bucket{{door=\"zk\",le=\"{le}\"}}");
        for line in [within("0.001024") + " 0", within("0.004096") + " 10", within("+Inf") + " 10"] {
            assert!(text.contains(&line), "{text}");
        }
        assert!(text.ends_with("quorate_write_seconds_count{door=\"zk\"} 10\n"), "{text}");
        let mut text = Text::default();
        text.buckets("fsync_seconds", "Syncs.", &latency.published());
        let text = text.finish();
        for line in ["{le=\"0.001\"} 0", "{le=\"0.004\"} 10", "{le=\"8.192\"} 10", "{le=\"+Inf\"} 10"] {
            assert!(text.contains(&format!("fsync_seconds_bucket{line}\n")), "{text}");
        }
        assert!(text.starts_with("# HELP fsync_seconds Syncs.\n# TYPE fsync_seconds histogram\n"), "{text}");
    }
}
