//! Saves backup snapshots to a directory or pipes them to a command. Each new backup is verified
//! before an old backup is removed.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use quorate_base::{Nanos, parse_duration};
use quorate_observe::date;
use quorate_runtime as runtime;
use quorate_wal::snapshot::Trailer;

use super::save;
use crate::nodes::AdminTargets;

#[derive(clap::Args)]
#[group(skip)]
pub struct BackupArgs {
    /// A folder on this host for backups, instead of FILE. Their names contain cluster, date and
    /// batch. For an object store, use --to-command.
    #[arg(long, value_name = "DIR", conflicts_with = "file")]
    to: Option<PathBuf>,
    /// Instead of a folder, a shell command that gets each backup on its standard input, and a name
    /// for it in QUORATE_BACKUP.
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["file", "to"])]
    to_command: Option<String>,
    /// Make a backup at this interval, such as 1h or 30m, until stopped. A failed backup is retried
    /// soon, from another member if necessary [default: make one backup, and exit]
    #[arg(long, value_name = "SPAN", conflicts_with = "file", value_parser = parse_duration)]
    interval: Option<Nanos>,
    /// Number of this cluster's backups to keep in the folder. The oldest is removed once the new
    /// one has been verified [default: all]
    #[arg(long, value_name = "COUNT", requires = "to")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
}

/// The name of a backup's file until the backup has been verified. If such a file is left over, the
/// next backup replaces it.
const TEMP_FILE: &str = "quorate.part";

/// The minimum and maximum delay before a failed backup is retried.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

impl BackupArgs {
    pub fn run(&self, allow_stale: bool, mut nodes: AdminTargets) -> Result<()> {
        let Some(Nanos(interval)) = self.interval else {
            return self.run_once(allow_stale, &nodes);
        };
        let interval = Duration::from_nanos(interval);

        loop {
            let started_at = Instant::now();
            // Discover the other members' admin addresses for later failover. Errors are ignored
            // here, because the backup reports them.
            let _ = nodes.overview();

            let delay = match self.run_once(allow_stale, &nodes) {
                Ok(()) => interval.saturating_sub(started_at.elapsed()),
                Err(error) => {
                    let retry_delay = (interval / 10).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
                    eprintln!(
                        "quorate: no backup was made, retrying in {retry_delay:?}: {error:#}"
                    );
                    retry_delay
                }
            };
            std::thread::sleep(delay);
        }
    }

    fn run_once(&self, allow_stale: bool, nodes: &AdminTargets) -> Result<()> {
        match (&self.to, &self.to_command) {
            (Some(dir), _) => self.save_to_dir(dir, allow_stale, nodes),
            (None, Some(command)) => {
                // Only this user may read the directory, because it briefly holds all data of the
                // cluster.
                let dir = std::env::temp_dir().join(format!("quorate-{:016x}", runtime::random()));
                let error_context = || format!("cannot use the folder {}", dir.display());
                DirBuilder::new().mode(0o700).create(&dir).with_context(error_context)?;
                let result = pipe_to_command(command, &dir.join(TEMP_FILE), allow_stale, nodes);
                fs::remove_dir_all(&dir).with_context(error_context)?;
                result
            }
            (None, None) => bail!("no destination; name a file, or a folder with --to"),
        }
    }

    fn save_to_dir(&self, dir: &Path, allow_stale: bool, nodes: &AdminTargets) -> Result<()> {
        let error_context = || format!("cannot use the folder {}", dir.display());
        DirBuilder::new().recursive(true).mode(0o700).create(dir).with_context(error_context)?;

        let temp_path = dir.join(TEMP_FILE);
        let (trailer, source) = save::download(&temp_path, allow_stale, nodes)?;
        let path = dir.join(backup_name(&trailer, runtime::wall_ms()));
        save::publish(&temp_path, &path).with_context(error_context)?;
        println!("{}", save::summary(&path, &trailer, &source));

        if let Some(keep) = self.keep {
            for old_backup in expired_backups(dir, &name_prefix(&trailer), keep as usize)
                .with_context(error_context)?
            {
                // A failure here does not affect the new backup.
                if let Err(error) = fs::remove_file(&old_backup) {
                    eprintln!(
                        "quorate: cannot remove an old backup: {}: {error}",
                        old_backup.display()
                    );
                }
            }
        }
        Ok(())
    }
}

fn pipe_to_command(
    command: &str,
    temp_path: &Path,
    allow_stale: bool,
    nodes: &AdminTargets,
) -> Result<()> {
    let (trailer, source) = save::download(temp_path, allow_stale, nodes)?;
    let name = backup_name(&trailer, runtime::wall_ms());

    let input = File::open(temp_path).with_context(|| temp_path.display().to_string())?;
    let mut shell = Command::new("sh");
    let result = shell.args(["-c", command]).env("QUORATE_BACKUP", &name).stdin(input).status();
    let status = result.context("sh")?;
    if !status.success() {
        bail!("`{command}` failed for {name}: {status}");
    }

    println!("{}", save::summary(Path::new(&name), &trailer, &source));
    Ok(())
}

/// Returns the file name prefix of one cluster's backups. The prefix keeps `--keep` from removing
/// the backups of other clusters.
fn name_prefix(trailer: &Trailer) -> String {
    format!("quorate-{}-", &trailer.cluster.to_string()[..8])
}

/// Returns the file name for a backup. The names of one cluster sort chronologically.
fn backup_name(trailer: &Trailer, now_ms: u64) -> String {
    let date: String =
        date::format(now_ms)[..19].chars().filter(char::is_ascii_alphanumeric).collect();
    format!("{}{date}Z-{}.snapshot", name_prefix(trailer), trailer.index)
}

/// Returns the paths of the backups whose names start with `prefix`, except for the newest
/// `keep_count` of them.
fn expired_backups(dir: &Path, prefix: &str, keep_count: usize) -> io::Result<Vec<PathBuf>> {
    let names = fs::read_dir(dir)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut names: Vec<String> =
        names.filter(|name| name.starts_with(prefix) && name.ends_with(".snapshot")).collect();
    names.sort_unstable();
    names.truncate(names.len().saturating_sub(keep_count));
    Ok(names.iter().map(|name| dir.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use quorate_base::{Build, ClusterId, Index};

    use super::*;

    #[test]
    fn only_the_oldest_backups_of_the_same_cluster_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let trailer = |cluster: u128, index: u64| Trailer {
            cluster: ClusterId(cluster << 96),
            index: Index(index),
            length: 0,
            seal_length: 0,
            data_hash: 0,
            seal_hash: 0,
            build: Build::current(),
        };
        let hour_ms = 3_600_000;
        let names =
            [(1, 9, 0), (1, 10, 1), (1, 11, 2), (2, 5, 0)].map(|(cluster, index, hours)| {
                let name =
                    backup_name(&trailer(cluster, index), 1_798_761_599_250 + hours * hour_ms);
                fs::write(dir.path().join(&name), "").unwrap();
                name
            });
        assert_eq!(names[0], "quorate-00000001-20261231T235959Z-9.snapshot");
        fs::write(dir.path().join("quorate-00000001-notes"), "").unwrap();
        let expired_paths = expired_backups(dir.path(), &name_prefix(&trailer(1, 0)), 2).unwrap();
        assert_eq!(expired_paths, [dir.path().join(&names[0])]);
        assert!(expired_backups(dir.path(), &name_prefix(&trailer(1, 0)), 3).unwrap().is_empty());
    }
}
