//! Checks the speed of the data directory's disk, and its space.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_base::{BlockMut, PAGE};
use quorate_drive::config::Config;
use quorate_drive::room;
use quorate_journal::{Params, Room, TooSmall};

use super::Report;
use crate::tools::table::{bytes, millis};

/// The number of pages to write, one after the other.
const WRITES: usize = 64;
/// Each client write waits for a synced write on a majority of disks. Above this time, the disk dominates the latency.
const SLOW: Duration = Duration::from_millis(10);
/// A disk that syncs faster than this cannot be making its writes durable.
const UNREAL: Duration = Duration::from_micros(4);

/// The data directory, or the folder in which it will be made.
fn place(config: &Config) -> &Path {
    config.data.ancestors().find(|path| path.is_dir()).unwrap_or(Path::new("."))
}

pub fn latency(config: &Config, report: &mut Report) {
    let dir = place(config);
    let mut took = match measure(dir) {
        Ok(took) => took,
        Err(why) if why.raw_os_error() == Some(libc::EINVAL) => {
            let what = format!("the file system of {} does not support direct writes", dir.display());
            return report.bad("disk", what, "Put the data directory on ext4, xfs or btrfs.");
        }
        Err(why) => {
            let what = format!("nothing can be written in {}: {why}", dir.display());
            return report.bad("disk", what, "Run this as the node's user, and check --data.");
        }
    };
    took.sort_unstable();
    let (median, worst) = (took[WRITES / 2], took[WRITES - 1]);
    let said = format!(
        "a synced write in {} takes {} ms, the worst of {WRITES} took {}",
        dir.display(),
        millis(median.as_secs_f64()),
        millis(worst.as_secs_f64())
    );
    if median > SLOW {
        let remedy = "Every write waits that long: use a dedicated disk with power-loss protection.";
        report.warn("disk", said, remedy);
    } else if median < UNREAL {
        let remedy =
            "This is a RAM disk, or a disk that confirms writes too early: a power failure may lose data.";
        report.warn("disk", said, remedy);
    } else {
        report.good("disk", said);
    }
}

/// Writes like the log: page by page into a file that was filled before, each synced.
fn measure(dir: &Path) -> io::Result<Vec<Duration>> {
    // Files with this ending are removed when a server starts, in case this process dies before it removes the file.
    let path = dir.join(format!("doctor-{}.new", std::process::id()));
    let mut options = OpenOptions::new();
    let options =
        options.write(true).create_new(true).mode(0o600).custom_flags(libc::O_DIRECT | libc::O_DSYNC);
    let file = options.open(&path).inspect_err(|_| drop(std::fs::remove_file(&path)))?;
    let write = || -> io::Result<Vec<Duration>> {
        file.write_all_at(BlockMut::zeroed(WRITES * PAGE).freeze().padded(), 0)?;
        let page = BlockMut::zeroed(PAGE).freeze();
        let one = |nth: usize| {
            let begun = Instant::now();
            file.write_all_at(page.padded(), (nth * PAGE) as u64).map(|()| begun.elapsed())
        };
        (0..WRITES).map(one).collect()
    };
    let took = write();
    std::fs::remove_file(&path)?;
    took
}

pub fn space(config: &Config, report: &mut Report) {
    let dir = place(config);
    let (bound, taken) = match room::measure(dir, config.disk) {
        Ok(measured) => measured,
        Err(why) => return report.bad("space", format!("{}: {why}", dir.display()), "See --data."),
    };
    let remedy = "Give the data directory more space (--disk, or its file system).";
    match Room::of_new(bound) {
        Err(TooSmall { needs }) => {
            let what = format!(
                "{} is limited to {}, but a node needs {}",
                dir.display(),
                bytes(bound),
                bytes(needs)
            );
            report.bad("space", what, remedy);
        }
        Ok(room) => {
            let log = room.params().log_bytes();
            let said = format!(
                "{} is limited to {}, and uses {}: up to {} for the log, and data of up to {}",
                dir.display(),
                bytes(bound),
                bytes(taken),
                bytes(log),
                bytes(room.state())
            );
            if log < Params::default().log_bytes() / 4 {
                report.note("space", said, format!("This is enough only for little data. {remedy}"));
            } else {
                report.good("space", said);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measuring_leaves_nothing_behind() {
        let dir = tempfile::tempdir_in(concat!(env!("CARGO_MANIFEST_DIR"), "/target")).unwrap();
        assert_eq!(measure(dir.path()).unwrap().len(), WRITES);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
