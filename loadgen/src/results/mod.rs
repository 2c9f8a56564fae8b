//! A run's folder: `result.json`, histogram logs that HdrHistogram's own tools open, percentile texts for
//! plotting, one line per second. Files are written once and never edited.

pub mod output;
pub mod plain;
pub mod report;

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hdrhistogram::Histogram;
use hdrhistogram::serialization::{Deserializer, Serializer, V2DeflateSerializer};
use serde_json::Value;

use crate::cluster::procfs::Usage;
use crate::load::packed::Packed;
use crate::load::run::Measured;
use crate::plan::Plan;
use crate::results::plain::Plain;

/// Called before anything is measured: creates the folder, and checks that it has no results and can be written to.
pub fn claim(dir: &Path) -> Result<(), String> {
    let name = dir.display();
    if dir.join("result.json").exists() {
        return Err(format!("{name} holds a result already, and results are never edited; pass another"));
    }
    let probe = dir.join(".probe");
    let take = || {
        fs::create_dir_all(dir)?;
        fs::write(&probe, [b'x'; 4096])?;
        fs::remove_file(&probe)
    };
    take().map_err(|error| {
        let _ = fs::remove_file(&probe);
        format!("{name}: {error}; nothing was measured, pass another --results")
    })
}

/// Writes the last file of a folder, atomically: a folder that has it is complete. The file can be published as it is.
fn seal(dir: &Path, result: &Value) -> io::Result<()> {
    let part = dir.join(".result.json");
    let result = Plain::here().json(result);
    let written = fs::write(&part, serde_json::to_string_pretty(&result)? + "\n");
    let sealed = written.and_then(|()| fs::rename(&part, dir.join("result.json")));
    sealed.inspect_err(|_| {
        let _ = fs::remove_file(&part);
    })
}

/// The latencies, from the intended start, of several seconds together.
pub fn latency_of<'a>(seconds: impl Iterator<Item = &'a Packed>) -> Histogram<u64> {
    let mut whole = crate::load::record::histogram();
    for packed in seconds {
        for bytes in [&packed.read, &packed.write] {
            if let Ok(part) = Deserializer::new().deserialize(&mut &bytes[..]) {
                whole.add::<&Histogram<u64>>(&part).expect("same bounds");
            }
        }
    }
    whole
}

pub fn write(dir: &Path, plan: &Plan, measured: &Measured, result: &Value) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    fs::write(dir.join("series.csv"), series(measured))?;
    let total = &measured.total;
    type Choose = fn(&Packed) -> &Vec<u8>;
    let lanes: [(&str, &Histogram<u64>, Choose); 4] = [
        ("lat-read", &total.read.latency, |packed| &packed.read),
        ("lat-read.service", &total.read.service, |packed| &packed.read_service),
        ("lat-write", &total.write.latency, |packed| &packed.write),
        ("lat-write.service", &total.write.service, |packed| &packed.write_service),
    ];
    for (name, histogram, choose) in lanes {
        if histogram.is_empty() {
            continue;
        }
        let intervals = measured.packed.iter().map(|(second, packed)| (*second, choose(packed).as_slice()));
        fs::write(dir.join(format!("{name}.hlog")), log(intervals, plan)?)?;
        fs::write(dir.join(format!("{name}.hgrm")), percentiles(histogram))?;
    }
    if let Some(ceiling) = &measured.ceiling {
        fs::write(dir.join("null-server.json"), serde_json::to_string_pretty(ceiling)? + "\n")?;
    }
    seal(dir, result)
}

/// Writes the folder of a ladder. Each of its steps has a folder below it.
pub fn write_ladder(dir: &Path, result: &Value) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    seal(dir, result)
}

/// Writes the folder of a job: its figures, and the distribution of its latencies.
pub fn write_job(dir: &Path, result: &Value, latency: &Histogram<u64>) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    if !latency.is_empty() {
        fs::write(dir.join("lat-job.hgrm"), percentiles(latency))?;
    }
    seal(dir, result)
}

fn series(measured: &Measured) -> String {
    let mut text =
        "second,ops,errors,p50_us,p99_us,max_us,server_cpu_us,server_rss_kb,server_disk_bytes,flushes,loopback_bytes,stolen_us\n"
            .to_string();
    let mut before = measured.servers.iter().fold(Usage::default(), |mut sum, (_, before, _)| {
        sum.cpu_us += before.cpu_us;
        sum.disk_write_bytes += before.disk_write_bytes;
        sum
    });
    let seconds = measured.series.iter().zip(&measured.server_series).zip(&measured.machine_series);
    for ((second, usage), machine) in seconds {
        let _ = writeln!(
            text,
            "{},{},{},{:.1},{:.1},{:.1},{},{},{},{},{},{}",
            second.nth,
            second.ops,
            second.errors,
            second.p50 as f64 / 1e3,
            second.p99 as f64 / 1e3,
            second.max as f64 / 1e3,
            usage.cpu_us.saturating_sub(before.cpu_us),
            usage.rss_kb,
            usage.disk_write_bytes.saturating_sub(before.disk_write_bytes),
            machine.disk_flushes,
            machine.loopback_bytes,
            machine.stolen_us
        );
        before = *usage;
    }
    text
}

/// HdrHistogram's log, version 1.3: nanoseconds, one line per second; the last has what ended after the window.
fn log<'a>(intervals: impl Iterator<Item = (u64, &'a [u8])>, plan: &Plan) -> io::Result<Vec<u8>> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0.0, |since| since.as_secs_f64());
    let start = now - plan.secs as f64;
    let mut text = format!(
        "#[Nanoseconds from {} start]\n#[Histogram log format version 1.3]\n\
         #[StartTime: {start:.3} (seconds since epoch)]\n\
         \"StartTimestamp\",\"Interval_Length\",\"Interval_Max\",\"Interval_Compressed_Histogram\"\n",
        if plan.is_open() { "intended" } else { "actual" }
    );
    let mut serializer = V2DeflateSerializer::new();
    for (second, packed) in intervals.filter(|(_, packed)| !packed.is_empty()) {
        let histogram: Histogram<u64> = Deserializer::new()
            .deserialize(&mut &packed[..])
            .map_err(|error| io::Error::other(error.to_string()))?;
        let mut bytes = Vec::new();
        serializer.serialize(&histogram, &mut bytes).map_err(|error| io::Error::other(error.to_string()))?;
        let _ = writeln!(
            text,
            "{second}.000,1.000,{:.3},{}",
            histogram.max() as f64 / 1e6,
            BASE64_STANDARD.encode(&bytes)
        );
    }
    Ok(text.into_bytes())
}

/// The percentile spectrum in milliseconds, as HdrHistogram's plotter reads it.
fn percentiles(histogram: &Histogram<u64>) -> String {
    let mut text =
        format!("{:>12} {:>14} {:>10} {:>14}\n\n", "Value", "Percentile", "TotalCount", "1/(1-Percentile)");
    let mut count = 0;
    for step in histogram.iter_quantiles(5) {
        count += step.count_since_last_iteration();
        let quantile = step.quantile();
        let value = step.value_iterated_to() as f64 / 1e6;
        let rest = if quantile < 1.0 { format!("{:.2}", 1.0 / (1.0 - quantile)) } else { "inf".into() };
        let _ = writeln!(text, "{value:>12.3} {quantile:>14.12} {count:>10} {rest:>14}");
    }
    let _ = writeln!(
        text,
        "#[Mean    = {:>12.3}, StdDeviation   = {:>12.3}]\n#[Max     = {:>12.3}, Total count    = {:>12}]\n\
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
    use crate::load::record::Tally;

    #[test]
    fn the_histogram_library_can_read_the_log() {
        let mut tally = Tally::default();
        for nanos in [90_000, 100_000, 5_000_000] {
            tally.write.latency.saturating_record(nanos);
        }
        let packed = Packed::of(&tally);
        let plan = crate::plan::tests::plan("").expect("valid");
        let text =
            log([(0, &packed.write[..]), (1, &[][..]), (2, &packed.write[..])].into_iter(), &plan).unwrap();
        let intervals: Vec<_> = IntervalLogIterator::new(&text)
            .filter_map(|entry| match entry.expect("it parses") {
                LogEntry::Interval(interval) => Some((interval.start_timestamp().as_secs(), interval.max())),
                _ => None,
            })
            .collect();
        assert_eq!(intervals.iter().map(|(start, _)| *start).collect::<Vec<_>>(), [0, 2]);
        assert!((5.0..5.01).contains(&intervals[0].1));
    }

    #[test]
    fn the_spectrum_ends_at_the_maximum() {
        let mut histogram = crate::load::record::histogram();
        (1..=1000).for_each(|nth| histogram.saturating_record(nth * 10_000));
        let text = percentiles(&histogram);
        let last = text.lines().rfind(|line| !line.starts_with('#')).expect("a line");
        assert!(last.trim_start().starts_with("10.0") && last.ends_with("inf"), "{last}");
    }
}
