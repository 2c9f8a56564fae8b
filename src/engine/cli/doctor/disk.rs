//! Checks the write latency and the available space of the data directory's disk.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use quorate_base::{BlockMut, PAGE};
use quorate_runtime::probe_direct_flag;
use quorate_server::config::Config;
use quorate_server::disk_space;
use quorate_wal::{DiskSpace, LimitTooSmall, Params};

use super::report::Report;
use crate::table::{format_bytes, format_millis};

/// The number of pages that the latency measurement writes, one after the other.
const WRITE_COUNT: usize = 64;
/// A disk is reported as slow if its median synced write takes longer than this. Every client write
/// waits for such a write on a majority of the disks.
const SLOW_THRESHOLD: Duration = Duration::from_millis(10);
/// A disk that syncs faster than this cannot be making its writes durable.
const PLAUSIBLE_SYNC_MIN: Duration = Duration::from_micros(4);

/// Returns the data directory, or its nearest existing ancestor.
pub fn existing_dir(config: &Config) -> &Path {
    config.data_dir.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."))
}

pub fn check_latency(config: &Config, report: &mut Report) {
    let dir = existing_dir(config);
    let mut latencies = match measure(dir, 1) {
        Ok(latencies) => latencies,
        Err(error) => {
            let message = format!("nothing can be written in {}: {error}", dir.display());
            return report.critical(
                "disk",
                message,
                "Run this as the node's user, and check --data.",
            );
        }
    };
    check_direct_io(dir, report);

    latencies.sort_unstable();
    let median = latencies[WRITE_COUNT / 2];
    report_latency(dir, median, latencies[WRITE_COUNT - 1], report);
    check_concurrent_writes(dir, median, report);
}

fn check_direct_io(dir: &Path, report: &mut Report) {
    if probe_direct_flag(&scratch_path(dir)).is_ok_and(|flag| flag == 0) {
        let message = format!(
            "O_DIRECT is not available in {}, so synced writes go through the page cache",
            dir.display()
        );
        report.warn("direct I/O", message, "They are as durable, but slower. Prefer ext4 or xfs.");
    } else {
        report.ok("direct I/O", "the file system supports O_DIRECT");
    }
}

fn report_latency(dir: &Path, median: Duration, worst: Duration, report: &mut Report) {
    let message = format!(
        "a synced write in {} takes {} ms, the worst of {WRITE_COUNT} took {}",
        dir.display(),
        format_millis(median.as_secs_f64()),
        format_millis(worst.as_secs_f64())
    );

    if median > SLOW_THRESHOLD {
        let remedy =
            "Every write waits that long: use a dedicated disk with power-loss protection.";
        report.warn("disk", message, remedy);
    } else if median < PLAUSIBLE_SYNC_MIN {
        let remedy = "This is a RAM disk, or a disk that confirms writes too early: a power \
            failure may lose data.";
        report.warn("disk", message, remedy);
    } else {
        report.ok("disk", message);
    }
}

/// Compares two concurrent writers with a single one, whose median latency is `single_median`.
fn check_concurrent_writes(dir: &Path, single_median: Duration, report: &mut Report) {
    let Ok(mut latencies) = measure(dir, 2) else { return };
    let (_, median, _) = latencies.select_nth_unstable(WRITE_COUNT / 2);
    let ratio = median.div_duration_f64(single_median);

    let message = format!("beside a second one, a synced write takes {ratio:.1} times as long");
    let remedy = "Each batch makes two writes at once. Use a disk with power-loss protection, \
        which needs no cache flushes.";
    report.advise("concurrent writes", message, ratio > 1.7, remedy);
}

fn scratch_path(dir: &Path) -> PathBuf {
    dir.join(format!("doctor-{}.new", std::process::id()))
}

/// Measures the latency of writes that resemble those of the log: sequential, synced pages in a
/// file that is already filled. `writer_count` threads write at once.
fn measure(dir: &Path, writer_count: usize) -> io::Result<Vec<Duration>> {
    let path = scratch_path(dir);
    let mut options = OpenOptions::new();
    let options = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .custom_flags(probe_direct_flag(&path)? | libc::O_DSYNC);
    let file = options.open(&path).inspect_err(|_| drop(std::fs::remove_file(&path)))?;

    let time_writes = || -> io::Result<Vec<Duration>> {
        file.write_all_at(BlockMut::zeroed(WRITE_COUNT * PAGE).freeze().padded(), 0)?;
        let page = BlockMut::zeroed(PAGE).freeze();
        let timed_write = |index: usize| {
            let started_at = Instant::now();
            file.write_all_at(page.padded(), (index * PAGE) as u64).map(|()| started_at.elapsed())
        };

        std::thread::scope(|scope| {
            let spawn_writer = |first| {
                scope.spawn(move || {
                    Vec::from_iter((first..WRITE_COUNT).step_by(writer_count).map(timed_write))
                })
            };
            let writers = Vec::from_iter((0..writer_count).map(spawn_writer));
            writers
                .into_iter()
                .flat_map(|writer| writer.join().expect("a writer does not panic"))
                .collect()
        })
    };

    let latencies = time_writes();
    std::fs::remove_file(&path)?;
    latencies
}

pub fn check_space(config: &Config, report: &mut Report) {
    let dir = existing_dir(config);
    let (limit, used_bytes) = match disk_space::measure(dir, config.disk_limit) {
        Ok(limit_and_usage) => limit_and_usage,
        Err(error) => {
            return report.critical("space", format!("{}: {error}", dir.display()), "See --data.");
        }
    };

    let remedy = "Give the data directory more space (--disk, or its file system).";
    let summary = format!("{} is limited to {}", dir.display(), format_bytes(limit));
    match DiskSpace::for_new_directory(limit) {
        Err(LimitTooSmall { required_bytes }) => {
            report.critical(
                "space",
                format!("{summary}, but a node needs {}", format_bytes(required_bytes)),
                remedy,
            );
        }
        Ok(disk_space) => {
            let log_bytes = disk_space.params().log_bytes();
            let [used_bytes, log, state] =
                [used_bytes, log_bytes, disk_space::state_limit(dir, limit, &disk_space.params())]
                    .map(format_bytes);
            let message = format!(
                "{summary}, and uses {used_bytes}: up to {log} for the log, and data of up to \
                 {state}"
            );

            if log_bytes < Params::default().log_bytes() / 4 {
                report.info(
                    "space",
                    message,
                    format!("This is enough only for little data. {remedy}"),
                );
            } else {
                report.ok("space", message);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measuring_leaves_nothing_behind() {
        let dir = testkit::temp_dir();
        assert_eq!(measure(dir.path(), 2).unwrap().len(), WRITE_COUNT);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
