//! Backups: snapshots in a folder, or passed to a command. Each is read back before an old one is removed.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_base::{Nanos, date, span};
use quorate_drive as drive;
use quorate_journal::snapshot::Trailer;

use super::save;
use crate::tools::nodes::Nodes;

#[derive(clap::Args)]
#[group(skip)]
pub struct BackupArgs {
    /// A folder for backups, instead of FILE. Their names contain cluster, date and batch.
    #[arg(long, value_name = "DIR", conflicts_with = "file")]
    to: Option<PathBuf>,
    /// Instead of a folder, a shell command that gets each backup on its standard input, and a name for it in QUORATE_BACKUP.
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["file", "to"])]
    to_command: Option<String>,
    /// Make a backup at this interval, such as 1h or 30m, until this process is ended. A failed one is tried again soon, from
    /// another member if necessary [default: make one backup, and exit]
    #[arg(long, value_name = "SPAN", conflicts_with = "file", value_parser = span)]
    every: Option<Nanos>,
    /// Number of backups of this cluster to keep in the folder: the oldest is removed once the new one has been read back
    /// [default: all]
    #[arg(long, value_name = "COUNT", requires = "to", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
}

/// The name of a backup until it has been checked. The next backup overwrites what a dead process has left.
const PART: &str = "quorate.part";

/// The shortest and the longest pause before another try.
const AGAIN: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

impl BackupArgs {
    pub fn run(&self, existing: bool, mut nodes: Nodes) -> Result<(), String> {
        let Some(Nanos(every)) = self.every else { return self.make(existing, &nodes) };
        let every = Duration::from_nanos(every);
        loop {
            let begun = Instant::now();
            // Finds the other members' doors while one answers. The backup reports any error.
            let _ = nodes.overview();
            let wait = match self.make(existing, &nodes) {
                Ok(()) => every.saturating_sub(begun.elapsed()),
                Err(why) => {
                    let again = (every / 10).clamp(AGAIN.0, AGAIN.1);
                    eprintln!("quorate: no backup was made, retrying in {again:?}: {why}");
                    again
                }
            };
            std::thread::sleep(wait);
        }
    }

    fn make(&self, existing: bool, nodes: &Nodes) -> Result<(), String> {
        match (&self.to, &self.to_command) {
            (Some(folder), _) => self.keep_in(folder, existing, nodes),
            (None, Some(command)) => {
                // Only this user may read the folder: it contains all data of the cluster for a moment.
                let folder = std::env::temp_dir().join(format!("quorate-{:016x}", drive::random()));
                let at = |why: io::Error| format!("{}: {why}", folder.display());
                DirBuilder::new().mode(0o700).create(&folder).map_err(at)?;
                let done = hand_over(command, &folder.join(PART), existing, nodes);
                fs::remove_dir_all(&folder).map_err(at)?;
                done
            }
            (None, None) => Err("no destination; name a file, or a folder with --to".into()),
        }
    }

    fn keep_in(&self, folder: &Path, existing: bool, nodes: &Nodes) -> Result<(), String> {
        let at = |why: io::Error| format!("{}: {why}", folder.display());
        DirBuilder::new().recursive(true).mode(0o700).create(folder).map_err(at)?;
        let part = folder.join(PART);
        let (trailer, from) = save::pull(&part, existing, nodes)?;
        let path = folder.join(name(&trailer, drive::wall_ms()));
        save::publish(&part, &path).map_err(at)?;
        println!("{}", save::told(&path, &trailer, &from));
        if let Some(keep) = self.keep {
            for old in surplus(folder, &family(&trailer), keep as usize).map_err(at)? {
                // A failure here does not affect the new backup.
                if let Err(why) = fs::remove_file(&old) {
                    eprintln!("quorate: cannot remove an old backup: {}: {why}", old.display());
                }
            }
        }
        Ok(())
    }
}

fn hand_over(command: &str, part: &Path, existing: bool, nodes: &Nodes) -> Result<(), String> {
    let (trailer, from) = save::pull(part, existing, nodes)?;
    let name = name(&trailer, drive::wall_ms());
    let input = File::open(part).map_err(|why| format!("{}: {why}", part.display()))?;
    let mut shell = Command::new("sh");
    let ended = shell.args(["-c", command]).env("QUORATE_BACKUP", &name).stdin(input).status();
    match ended.map_err(|why| format!("sh: {why}"))? {
        status if status.success() => {
            println!("{}", save::told(Path::new(&name), &trailer, &from));
            Ok(())
        }
        status => Err(format!("`{command}` failed for {name}: {status}")),
    }
}

/// The beginning of the names of one cluster's backups. Those of other clusters must not be removed.
fn family(trailer: &Trailer) -> String {
    format!("quorate-{}-", &trailer.cluster.to_string()[..8])
}

/// The names sort by date.
fn name(trailer: &Trailer, now_ms: u64) -> String {
    let date: String = date(now_ms)[..19].chars().filter(char::is_ascii_alphanumeric).collect();
    format!("{}{date}Z-{}.snapshot", family(trailer), trailer.index)
}

/// Returns all backups of a family except the newest `keep`.
fn surplus(folder: &Path, family: &str, keep: usize) -> io::Result<Vec<PathBuf>> {
    let names = fs::read_dir(folder)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut names: Vec<String> =
        names.filter(|name| name.starts_with(family) && name.ends_with(".snapshot")).collect();
    names.sort_unstable();
    names.truncate(names.len().saturating_sub(keep));
    Ok(names.iter().map(|name| folder.join(name)).collect())
}

#[cfg(test)]
mod tests {
    use quorate_base::{Build, ClusterId, Index};

    use super::*;

    #[test]
    fn only_the_oldest_backups_of_the_same_cluster_are_removed() {
        let folder = tempfile::tempdir().unwrap();
        let of = |cluster: u128, index: u64| Trailer {
            cluster: ClusterId(cluster << 96),
            index: Index(index),
            length: 0,
            seal_length: 0,
            data: 0,
            seal: 0,
            build: Build::this(),
        };
        let hour = 3_600_000;
        let all = [(1, 9, 0), (1, 10, 1), (1, 11, 2), (2, 5, 0)].map(|(cluster, index, hours)| {
            let name = name(&of(cluster, index), 1_798_761_599_250 + hours * hour);
            fs::write(folder.path().join(&name), "").unwrap();
            name
        });
        assert_eq!(all[0], "quorate-00000001-20261231T235959Z-9.snapshot");
        fs::write(folder.path().join("quorate-00000001-notes"), "").unwrap();
        let gone = surplus(folder.path(), &family(&of(1, 0)), 2).unwrap();
        assert_eq!(gone, [folder.path().join(&all[0])]);
        assert!(surplus(folder.path(), &family(&of(1, 0)), 3).unwrap().is_empty());
    }
}
