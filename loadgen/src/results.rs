//! Writes the results directory of a run: `result.json`, HdrHistogram logs, percentile tables for
//! plotting, and a per-second time series. Files are written once and never edited.

pub mod flaw;
pub mod metrics;
pub mod output;
pub mod problems;
pub mod redact;
pub mod report;
pub mod text;
pub mod verdict;

use std::fmt::Write as _;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};
use std::{fs, io};

use anyhow::{Result, anyhow, bail};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::{Deserializer, Serializer, V2DeflateSerializer};
use serde_json::Value;

use crate::load::measurement::Measurement;
use crate::load::packed::PackedHistograms;
use crate::load::usage::SecondUsage;
use crate::plan::Plan;
use crate::results::redact::PathRedactor;

/// Creates the results directory before the run, and checks that it is writable and holds no
/// result.
pub fn prepare_dir(dir: &Path) -> Result<()> {
    let dir_name = dir.display();
    if dir.join("result.json").exists() {
        bail!("{dir_name} already contains a result; pass another --results");
    }

    let probe_path = dir.join(".probe");
    let check_writable = || {
        fs::create_dir_all(dir)?;
        fs::write(&probe_path, [b'x'; 4096])?;
        fs::remove_file(&probe_path)
    };
    check_writable().map_err(|error| {
        let _ = fs::remove_file(&probe_path);
        anyhow!("{dir_name}: {error}; nothing was measured, pass another --results")
    })
}

/// Atomically writes `result.json`, with local paths redacted for publication. Callers write this
/// file last, so its presence marks the directory as complete.
pub fn write_result(dir: &Path, result: &Value) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let temp_path = dir.join(".result.json");
    let result = PathRedactor::from_env().redact_json(result);

    let write_result = fs::write(&temp_path, serde_json::to_string_pretty(&result)? + "\n");
    let rename_result = write_result.and_then(|()| fs::rename(&temp_path, dir.join("result.json")));
    rename_result.inspect_err(|_| {
        let _ = fs::remove_file(&temp_path);
    })
}

pub fn write(dir: &Path, plan: &Plan, measurement: &Measurement, result: &Value) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join("series.csv"), series_csv(measurement))?;

    let total = measurement.ops.total();
    type Selector = fn(&PackedHistograms) -> &Vec<u8>;
    let outputs: [(&str, &Histogram<u64>, Selector); 4] = [
        ("lat-read", &total.read.latency, |packed| &packed.read_latency),
        ("lat-read.service", &total.read.service_time, |packed| &packed.read_service_time),
        ("lat-write", &total.write.latency, |packed| &packed.write_latency),
        ("lat-write.service", &total.write.service_time, |packed| &packed.write_service_time),
    ];
    for (name, histogram, select) in outputs {
        if histogram.is_empty() {
            continue;
        }
        let seconds = measurement.ops.histograms().iter();
        let intervals = seconds.map(|(second, packed)| (*second, select(packed).as_slice()));
        fs::write(dir.join(format!("{name}.hlog")), histogram_log(intervals, plan)?)?;
        fs::write(dir.join(format!("{name}.hgrm")), format_percentiles(histogram))?;
    }

    if let Some(ceiling) = &measurement.ceiling {
        fs::write(dir.join("null-server.json"), serde_json::to_string_pretty(ceiling)? + "\n")?;
    }
    write_result(dir, result)
}

/// Writes a job's metrics and its latency distribution.
pub fn write_job(dir: &Path, result: &Value, latency: &Histogram<u64>) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    if !latency.is_empty() {
        fs::write(dir.join("lat-job.hgrm"), format_percentiles(latency))?;
    }
    write_result(dir, result)
}

fn series_csv(measurement: &Measurement) -> String {
    let mut text = "second,ops,errors,p50_us,p99_us,max_us,server_cpu_us,server_rss_kb,\
         server_disk_bytes,flushes,loopback_bytes,stolen_us\n"
        .to_string();

    let mut previous_usage = measurement.usage.at_start();
    let seconds = measurement.ops.seconds().iter().zip(measurement.usage.seconds());
    for (second, SecondUsage { servers: usage, machines: machine }) in seconds {
        let _ = writeln!(
            text,
            "{},{},{},{:.1},{:.1},{:.1},{},{},{},{},{},{}",
            second.index,
            second.ops,
            second.errors,
            second.p50_ns as f64 / 1e3,
            second.p99_ns as f64 / 1e3,
            second.max_ns as f64 / 1e3,
            usage.cpu_us.saturating_sub(previous_usage.cpu_us),
            usage.rss_kb,
            usage.disk_write_bytes.saturating_sub(previous_usage.disk_write_bytes),
            machine.disk_flushes,
            machine.loopback_bytes,
            machine.stolen_us
        );
        previous_usage = *usage;
    }
    text
}

/// Formats an HdrHistogram interval log (version 1.3) in nanoseconds, with one line per second. The
/// last line holds the operations that finished after the window.
fn histogram_log<'a>(
    intervals: impl Iterator<Item = (u64, &'a [u8])>,
    plan: &Plan,
) -> io::Result<Vec<u8>> {
    let now =
        SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |elapsed| elapsed.as_secs_f64());
    let start = now - plan.schedule().secs() as f64;
    let mut text = format!(
        "#[Nanoseconds from {} start]\n#[Histogram log format version 1.3]\n\
         #[StartTime: {start:.3} (seconds since epoch)]\n\
         \"StartTimestamp\",\"Interval_Length\",\"Interval_Max\",\
         \"Interval_Compressed_Histogram\"\n",
        if plan.schedule().is_open_loop() { "intended" } else { "actual" }
    );

    let mut serializer = V2DeflateSerializer::new();
    for (second, packed) in intervals.filter(|(_, packed)| !packed.is_empty()) {
        let histogram: Histogram<u64> = Deserializer::new()
            .deserialize(&mut &packed[..])
            .map_err(|error| io::Error::other(error.to_string()))?;
        let mut bytes = Vec::new();
        serializer
            .serialize(&histogram, &mut bytes)
            .map_err(|error| io::Error::other(error.to_string()))?;

        let max_ms = histogram.max() as f64 / 1e6;
        let _ = writeln!(text, "{second}.000,1.000,{max_ms:.3},{}", BASE64_STANDARD.encode(&bytes));
    }
    Ok(text.into_bytes())
}

/// Formats the percentile distribution in milliseconds, for HdrHistogram's plotter.
fn format_percentiles(histogram: &Histogram<u64>) -> String {
    let mut text = format!(
        "{:>12} {:>14} {:>10} {:>14}\n\n",
        "Value", "Percentile", "TotalCount", "1/(1-Percentile)"
    );

    let mut count = 0;
    for step in histogram.iter_quantiles(5) {
        count += step.count_since_last_iteration();
        let quantile = step.quantile();
        let value = step.value_iterated_to() as f64 / 1e6;
        let inverse_tail_fraction =
            if quantile < 1.0 { format!("{:.2}", 1.0 / (1.0 - quantile)) } else { "inf".into() };
        let _ = writeln!(
            text,
            "{value:>12.3} {quantile:>14.12} {count:>10} {inverse_tail_fraction:>14}"
        );
    }

    let _ = writeln!(
        text,
        "#[Mean    = {:>12.3}, StdDeviation   = {:>12.3}]\n#[Max     = {:>12.3}, Total count    = \
         {:>12}]\n\
         #[Buckets = {:>12}, SubBuckets     = {:>12}]",
        histogram.mean() / 1e6,
        histogram.stdev() / 1e6,
        histogram.max() as f64 / 1e6,
        histogram.len(),
        histogram.buckets(),
        2048
    );
    text
}

#[cfg(test)]
mod tests {
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;
    use crate::load::record::Stats;

    #[test]
    fn the_histogram_library_can_read_the_log() {
        let mut stats = Stats::default();
        for nanos in [90_000, 100_000, 5_000_000] {
            stats.write.latency.saturating_record(nanos);
        }
        let packed = PackedHistograms::from_stats(&stats);
        let plan = crate::plan::tests::plan("").expect("valid");
        let text = histogram_log(
            [(0, &packed.write_latency[..]), (1, &[][..]), (2, &packed.write_latency[..])]
                .into_iter(),
            &plan,
        )
        .unwrap();
        let intervals: Vec<_> = IntervalLogIterator::new(&text)
            .filter_map(|entry| match entry.expect("it parses") {
                LogEntry::Interval(interval) => {
                    Some((interval.start_timestamp().as_secs(), interval.max()))
                }
                _ => None,
            })
            .collect();
        assert_eq!(intervals.iter().map(|(start, _)| *start).collect::<Vec<_>>(), [0, 2]);
        assert!((5.0..5.01).contains(&intervals[0].1));
    }

    #[test]
    fn the_percentile_table_ends_at_the_maximum() {
        let mut histogram = crate::load::record::histogram();
        (1..=1000).for_each(|index| histogram.saturating_record(index * 10_000));
        let text = format_percentiles(&histogram);
        let last_line = text.lines().rfind(|line| !line.starts_with('#')).expect("a line");
        assert!(
            last_line.trim_start().starts_with("10.0") && last_line.ends_with("inf"),
            "{last_line}"
        );
    }
}
