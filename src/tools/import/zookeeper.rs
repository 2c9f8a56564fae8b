//! `quorate import zookeeper DATADIR [DATALOGDIR]`: finds the files, reads them in the same order as ZooKeeper, and writes the
//! resulting state as the first snapshot of a new cluster.
//!
//! Give every founding member the same files, so that all start from the same state. Members that join later get it from the
//! others.

use std::path::{Path, PathBuf};

use quorate_base::Index;
use quorate_drive as drive;
use quorate_drive::config;
use quorate_realms::Machine;
use quorate_realms::tree::import::log::{Log, Next};
use quorate_realms::tree::import::{Damaged, State, snapshot};

use crate::tools::import::Chunks;
use crate::tools::zoo_cfg;

#[derive(clap::Args)]
pub struct Args {
    /// `dataDir` of the server.
    datadir: PathBuf,
    /// `dataLogDir`, if it differs from `dataDir`.
    datalogdir: Option<PathBuf>,
    /// Whether sessions and their ephemeral nodes are kept, so that clients can resume them, or dropped.
    #[arg(long, value_enum, default_value = "keep")]
    sessions: Sessions,
    #[command(flatten)]
    overrides: Overrides,
    /// The node's configuration file.
    #[arg(long)]
    config: Option<PathBuf>,
    /// The server's configuration, for settings that neither the flags nor --config give.
    #[arg(long)]
    zoo_cfg: Option<PathBuf>,
    #[command(flatten)]
    keys: config::Args,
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
pub enum Sessions {
    Keep,
    Drop,
}

pub fn run(args: Args) -> Result<(), String> {
    let (config, _) = zoo_cfg::checked(args.zoo_cfg.as_deref(), args.config.as_deref(), args.keys, true)?;
    if config.learners.contains(&config.node) {
        return Err(
            "an observer receives everything from the others: make its directory by `quorate format`".into(),
        );
    }
    if config.members.len() > 1 && config.cluster.is_none() {
        return Err("cluster: every founding member needs the same name; pass --cluster".into());
    }
    let logs = args.datalogdir.as_deref().unwrap_or(&args.datadir);
    let mut state = read(&args.datadir, logs, args.overrides, |line| eprintln!("{line}"))?;
    match args.sessions {
        Sessions::Keep => state.drop_orphans(),
        Sessions::Drop => state.drop_sessions(),
    }
    let (nodes, sessions, zxid) = (state.nodes.len(), state.sessions.len(), state.zxid);
    let tree = state.into_tree().map_err(|why| format!("{}: {why}", args.datadir.display()))?;
    let view = Machine::with_tree(tree).freeze(Index(1));
    let cluster = drive::import(&config, Chunks(view)).map_err(|e| e.to_string())?;
    println!(
        "{nodes} nodes and {sessions} sessions as of zxid 0x{zxid:x}; node {} of cluster {cluster} can start in {}",
        config.node,
        config.data.display()
    );
    Ok(())
}

/// Returns the state with which a ZooKeeper server would start. `warn` gets a line for each part that is skipped, as by that
/// server.
pub fn read(
    data: &Path,
    logs: &Path,
    overrides: Overrides,
    mut warn: impl FnMut(String),
) -> Result<State, String> {
    let (data, logs) = (inner(data), inner(logs));
    let mut state = match newest_snapshot(&data, &mut warn)? {
        Some(state) => state,
        None if overrides.trust_empty => State::empty(),
        None => {
            return Err(format!(
                "{}: no finished snapshot is there; pass the directory that dataDir names, or --trust-empty if \
                 the server never took one",
                data.display()
            ));
        }
    };
    let start = state.zxid;
    let files = numbered(&logs, "log.")?;
    // The log continues in the last file that begins at or below the snapshot's end.
    let first = files.iter().rposition(|(zxid, _)| *zxid <= start.saturating_add(1)).unwrap_or(0);
    for (nth, (_, path)) in files.iter().enumerate().skip(first) {
        replay(&mut state, path, nth + 1 == files.len(), overrides, &mut warn)?;
    }
    if state.digest_holds() == Some(false) {
        warn(format!(
            "the tree's digest at zxid 0x{:x} does not match the log; the server may have reported this too \
             (digest_mismatches_count)",
            state.zxid
        ));
    }
    Ok(state)
}

fn replay(
    state: &mut State,
    path: &Path,
    last: bool,
    overrides: Overrides,
    warn: &mut impl FnMut(String),
) -> Result<(), String> {
    let at = |why: Damaged| format!("{}: {why}", path.display());
    let bytes = std::fs::read(path).map_err(|e| format!("{}: {e}", path.display()))?;
    let Some(mut log) = Log::open(&bytes).map_err(at)? else { return Ok(()) };
    loop {
        let offset = log.offset();
        match log.step().map_err(at)? {
            Next::Entry(entry) => {
                // Zxids are consecutive within an epoch, and each epoch counts from 1.
                let expected = state.zxid.max(entry.zxid >> 32 << 32).saturating_add(1);
                if entry.zxid > expected {
                    let gap = format!(
                        "{}: offset {offset}: zxid 0x{:x} follows 0x{:x}; the transactions in between are missing",
                        path.display(),
                        entry.zxid,
                        state.zxid
                    );
                    if !overrides.allow_gaps {
                        return Err(format!("{gap}; use another server's data, or pass --allow-gaps"));
                    }
                    warn(gap);
                }
                state.apply(&entry);
            }
            Next::End => return Ok(()),
            Next::Torn if last => {
                warn(format!("{}: offset {offset}: the last entry was not finished", path.display()));
                return Ok(());
            }
            Next::Torn => {
                return Err(format!(
                    "{}: offset {offset}: an entry was not finished, and later files follow; take the data of \
                     another server of the ensemble",
                    path.display()
                ));
            }
        }
    }
}

fn newest_snapshot(data: &Path, warn: &mut impl FnMut(String)) -> Result<Option<State>, String> {
    for (zxid, path) in numbered(data, "snapshot.")?.into_iter().rev() {
        if path.extension().is_some_and(|end| end == "gz" || end == "snappy") {
            return Err(format!(
                "{}: compressed snapshots are not supported; unpack it in the same directory, without its extension",
                path.display()
            ));
        }
        let bytes = std::fs::read(&path).map_err(|e| format!("{}: {e}", path.display()))?;
        if !snapshot::is_finished(&bytes) {
            warn(format!("{}: was not finished; the one before it is read", path.display()));
            continue;
        }
        let state = snapshot::read(&bytes, zxid).map_err(|why| {
            let path = path.display();
            format!(
                "{path}: {why}; take another server's data, or move this file away to start from an older one"
            )
        })?;
        return Ok(Some(state));
    }
    Ok(None)
}

/// Returns `dataDir/version-2`, or the given directory if that is it.
fn inner(dir: &Path) -> PathBuf {
    let below = dir.join("version-2");
    if below.is_dir() { below } else { dir.to_path_buf() }
}

/// Files whose name is the prefix and a zxid in hexadecimal, ordered by zxid.
fn numbered(dir: &Path, prefix: &str) -> Result<Vec<(i64, PathBuf)>, String> {
    let listed = std::fs::read_dir(dir).map_err(|e| format!("{}: {e}", dir.display()))?;
    let mut found = Vec::new();
    for file in listed {
        let file = file.map_err(|e| format!("{}: {e}", dir.display()))?;
        let name = file.file_name();
        let Some(rest) = name.to_str().and_then(|name| name.strip_prefix(prefix)) else { continue };
        let number = rest.split('.').next().unwrap_or_default();
        if let Ok(zxid) = i64::from_str_radix(number, 16) {
            found.push((zxid, file.path()));
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests;
