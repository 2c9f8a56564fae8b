//! `quorate import zookeeper DATADIR [DATALOGDIR]` finds ZooKeeper's snapshots and logs, reads them
//! in the same order as ZooKeeper, and writes the resulting state as the first snapshot of a new
//! cluster.
//!
//! Give every founding member the same files, so that all members start from the same state.
//! Members that join later get that state from the cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use quorate_api::{Machine, Meter};
use quorate_zookeeper::realm::import::log::{LogItem, LogReader};
use quorate_zookeeper::realm::import::{ImportState, snapshot};

use quorate_cli::Registry;
use quorate_cli::config_file::ConfigArgs;
use quorate_cli::import::create_data_dir;

use crate::zoo_cfg;

#[derive(clap::Args)]
pub struct Args {
    /// `dataDir` of the server.
    datadir: PathBuf,
    /// `dataLogDir`, if it differs from `dataDir`.
    datalogdir: Option<PathBuf>,
    /// Whether sessions and their ephemeral nodes are kept, so that clients can resume them, or
    /// dropped.
    #[arg(long, value_enum, default_value = "keep")]
    sessions: SessionPolicy,
    #[command(flatten)]
    overrides: Overrides,
    #[arg(long, help = zoo_cfg::FLAG_HELP)]
    zoo_cfg: Option<PathBuf>,
    #[command(flatten)]
    node: ConfigArgs,
}

#[derive(Clone, Copy, Default, clap::Args)]
pub struct Overrides {
    /// Accept a log without a snapshot before it.
    #[arg(long)]
    trust_empty: bool,
    /// Accept a log in which transactions are missing. Their changes are lost.
    #[arg(long)]
    allow_gaps: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum SessionPolicy {
    Keep,
    Drop,
}

pub fn run(registry: &Registry, args: &Args) -> Result<()> {
    let config = match &args.zoo_cfg {
        Some(file) => zoo_cfg::load(registry, &args.node, file, true)?.config,
        None => args.node.load(registry)?,
    };
    if config.learners.contains(&config.node) {
        bail!(
            "an observer receives everything from the others: make its directory by `quorate \
             format`"
        );
    }

    let log_dir = args.datalogdir.as_deref().unwrap_or(&args.datadir);
    let mut state = read(&args.datadir, log_dir, args.overrides, |line| eprintln!("{line}"))?;
    match args.sessions {
        SessionPolicy::Keep => state.drop_orphans(),
        SessionPolicy::Drop => state.drop_sessions(),
    }

    let nodes = state.nodes.len();
    let sessions = state.sessions.len();
    let zxid = state.zxid;
    let tree = state
        .into_tree(&Meter::unlimited())
        .map_err(|error| anyhow!("{}: {error}", args.datadir.display()))?;
    let realms = registry.protocols.realms();
    let ready_message = create_data_dir(&config, Machine::with_realm(&realms, tree))?;
    println!("{nodes} nodes and {sessions} sessions as of zxid 0x{zxid:x}; {ready_message}");
    Ok(())
}

/// Returns the state that a ZooKeeper server would recover from these directories. Incomplete data
/// that ZooKeeper would skip is skipped too, and reported through `warn`.
pub fn read(
    data_dir: &Path,
    log_dir: &Path,
    overrides: Overrides,
    mut warn: impl FnMut(String),
) -> Result<ImportState> {
    let data_dir = version_dir(data_dir);
    let log_dir = version_dir(log_dir);
    let mut state = match newest_snapshot(&data_dir, &mut warn)? {
        Some(state) => state,
        None if overrides.trust_empty => ImportState::empty(),
        None => bail!(
            "{}: no finished snapshot is there; pass the directory that dataDir names, or \
             --trust-empty if the server never took one",
            data_dir.display()
        ),
    };

    let snapshot_zxid = state.zxid;
    let files = files_by_zxid(&log_dir, "log.")?;
    // Start with the newest log file whose first zxid is at most that of the first transaction
    // after the snapshot.
    let first_index =
        files.iter().rposition(|(zxid, _)| *zxid <= snapshot_zxid.saturating_add(1)).unwrap_or(0);
    for (index, (_, path)) in files.iter().enumerate().skip(first_index) {
        replay(&mut state, path, index + 1 == files.len(), overrides, &mut warn)?;
    }

    if state.digest_matches() == Some(false) {
        warn(format!(
            "the tree's digest at zxid 0x{:x} does not match the log; the server may have reported \
             this too (digest_mismatches_count)",
            state.zxid
        ));
    }
    Ok(state)
}

fn replay(
    state: &mut ImportState,
    path: &Path,
    is_last: bool,
    overrides: Overrides,
    warn: &mut impl FnMut(String),
) -> Result<()> {
    let error_context = || path.display().to_string();
    let bytes = std::fs::read(path).with_context(error_context)?;
    let Some(mut log) = LogReader::open(&bytes).with_context(error_context)? else { return Ok(()) };

    loop {
        let offset = log.offset();
        let location = || format!("{}: offset {offset}", path.display());
        match log.next_item().with_context(error_context)? {
            LogItem::Entry(entry) => {
                // Within a ZooKeeper epoch (the high 32 bits of a zxid), zxids are consecutive and
                // count from 1. A higher zxid than expected therefore means that transactions are
                // missing.
                let expected_zxid = state.zxid.max(entry.zxid >> 32 << 32).saturating_add(1);
                if entry.zxid > expected_zxid {
                    let gap_message = format!(
                        "{}: zxid 0x{:x} follows 0x{:x}",
                        location(),
                        entry.zxid,
                        state.zxid
                    );
                    let gap_message = gap_message + "; the transactions in between are missing";
                    if !overrides.allow_gaps {
                        bail!("{gap_message}; use another server's data, or pass --allow-gaps");
                    }
                    warn(gap_message);
                }
                state.apply(&entry);
            }
            LogItem::End => return Ok(()),
            LogItem::Torn if is_last => {
                warn(format!("{}: the last entry was not finished", location()));
                return Ok(());
            }
            LogItem::Torn => bail!(
                "{}: an entry was not finished, and later files follow; take the data of another \
                 server of the ensemble",
                location()
            ),
        }
    }
}

fn newest_snapshot(data_dir: &Path, warn: &mut impl FnMut(String)) -> Result<Option<ImportState>> {
    for (zxid, path) in files_by_zxid(data_dir, "snapshot.")?.into_iter().rev() {
        if path.extension().is_some_and(|extension| extension == "gz" || extension == "snappy") {
            bail!(
                "{}: compressed snapshots are not supported; unpack it in the same directory, \
                 without its extension",
                path.display()
            );
        }
        let bytes = std::fs::read(&path).with_context(|| path.display().to_string())?;
        if !snapshot::is_complete(&bytes) {
            warn(format!("{}: was not finished; the one before it is read", path.display()));
            continue;
        }
        let state = snapshot::read(&bytes, zxid).map_err(|error| {
            let path = path.display();
            anyhow!(
                "{path}: {error}; take another server's data, or move this file away to start \
                from an older one"
            )
        })?;
        return Ok(Some(state));
    }
    Ok(None)
}

/// Returns `dir/version-2` if it exists, and otherwise `dir`.
fn version_dir(dir: &Path) -> PathBuf {
    let subdir = dir.join("version-2");
    if subdir.is_dir() { subdir } else { dir.to_path_buf() }
}

/// Returns the files in `dir` whose names consist of `prefix` and a hexadecimal zxid, sorted by
/// that zxid.
fn files_by_zxid(dir: &Path, prefix: &str) -> Result<Vec<(i64, PathBuf)>> {
    let entries = std::fs::read_dir(dir).with_context(|| dir.display().to_string())?;
    let mut files = Vec::new();
    for file in entries {
        let file = file.with_context(|| dir.display().to_string())?;
        let name = file.file_name();
        let Some(rest) = name.to_str().and_then(|name| name.strip_prefix(prefix)) else { continue };
        let zxid_text = rest.split('.').next().unwrap_or_default();
        if let Ok(zxid) = i64::from_str_radix(zxid_text, 16) {
            files.push((zxid, file.path()));
        }
    }
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests;
