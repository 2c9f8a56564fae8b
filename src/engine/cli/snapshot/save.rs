//! Downloads a snapshot of a running cluster to a file.

use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_wal::snapshot::Trailer;
use rustix::fs::{Advice, fadvise};

use super::standalone;
use crate::http::{self, AdminEndpoint};
use crate::nodes::{self, AdminTargets};
use crate::private_file;

/// How long a node may take to write its snapshot, or to send the next bytes. It reads its whole
/// state before it sends the first.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns the name under which the output file `path` is written until it is complete. Fails if
/// `path` exists.
pub fn temp_path_for(path: &Path) -> Result<PathBuf> {
    ensure!(!path.exists(), "{}: the file already exists; name another one", path.display());
    Ok(path.with_added_extension("part"))
}

/// Saves a snapshot in a file that must not exist.
pub fn save_to_file(path: &Path, allow_stale: bool, nodes: &AdminTargets) -> Result<()> {
    let temp_path = temp_path_for(path)?;
    let (trailer, source) = download(&temp_path, allow_stale, nodes)?;
    publish(&temp_path, path).with_context(|| format!("cannot write {}", path.display()))?;
    println!("{}", summary(path, &trailer, &source));
    Ok(())
}

pub fn summary(path: &Path, trailer: &Trailer, source: &AdminEndpoint) -> String {
    let Trailer { cluster, index, length, .. } = trailer;
    format!(
        "{}: cluster {cluster}, batch {index}, {length} bytes, from {}",
        path.display(),
        source.address
    )
}

/// Downloads a snapshot to `temp_path` and verifies it. Unless `allow_stale` is set, the cluster
/// first takes a new snapshot. Returns the file's trailer and the node that sent it. Removes the
/// file on failure.
pub fn download(
    temp_path: &Path,
    allow_stale: bool,
    nodes: &AdminTargets,
) -> Result<(Trailer, AdminEndpoint)> {
    let source =
        if allow_stale { nodes.endpoints()?.swap_remove(0) } else { trigger_snapshot(nodes)? };
    let trailer = fetch(&source, temp_path).and_then(|()| standalone::verify(temp_path));
    Ok((trailer.inspect_err(|_| drop(std::fs::remove_file(temp_path)))?, source))
}

/// Atomically renames a complete, synced file to its final name, and syncs the directory.
pub fn publish(temp_path: &Path, path: &Path) -> std::io::Result<()> {
    std::fs::rename(temp_path, path)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(dir)?.sync_all()
}

/// Asks the leader to append a snapshot marker to the log. Waits for a node that has a snapshot or
/// checkpoint at or after that marker, and returns its endpoint. The wait is needed because an
/// older release can send only a snapshot that it has already written.
fn trigger_snapshot(nodes: &AdminTargets) -> Result<AdminEndpoint> {
    // A follower forwards the request to the leader. Followers of older releases do not forward it,
    // so fall back to contacting the leader directly.
    let request_snapshot = || {
        let result = nodes::send_command(&nodes.node_with_leader()?.endpoint, "POST", "/snapshot");
        result.or_else(|error| {
            nodes
                .send_to_leader("POST", "/snapshot")
                .map(|(_, response)| response)
                .map_err(|_| error)
        })
    };
    let target_index = request_snapshot()?["index"]
        .as_u64()
        .context("the leader runs an older release; pass --stale")?;

    let started_at = Instant::now();
    let mut previous_index = None;
    loop {
        let statuses = nodes.fetch_statuses()?;
        let index = statuses.iter().filter_map(|status| status.number("snapshot")).max();
        if let Some(source) =
            statuses.into_iter().find(|status| status.number("snapshot") >= Some(target_index))
        {
            return Ok(source.endpoint);
        }

        // An earlier snapshot has just finished. The node ignored the request while that snapshot
        // was in progress, so repeat the request.
        if previous_index.is_some() && previous_index != index {
            request_snapshot()?;
        }
        previous_index = index;

        if started_at.elapsed() > SNAPSHOT_TIMEOUT {
            bail!(
                "no node has written its snapshot after {SNAPSHOT_TIMEOUT:?}; see the nodes' logs"
            );
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn fetch(endpoint: &AdminEndpoint, temp_path: &Path) -> Result<()> {
    let source = endpoint.address;
    let read_error = |e: std::io::Error| anyhow!("{source} stopped sending: {e}; try again");
    let error_context = || format!("cannot write {}", temp_path.display());

    let result = http::open(endpoint, "GET", "/snapshot", SNAPSHOT_TIMEOUT);
    let (code, mut body) = result.map_err(|e| nodes::unreachable_error(source, &e))?;
    if code != 200 {
        return Err(nodes::rejection_error(source, body));
    }

    let mut out = private_file::create(temp_path).with_context(error_context)?;
    let mut buf = vec![0; 256 << 10];
    while let length @ 1.. = body.read(&mut buf).map_err(read_error)? {
        out.write_all(&buf[..length]).with_context(error_context)?;
    }
    out.sync_all().with_context(error_context)?;
    // Drop the file from the page cache, so that the verification reads it from the disk.
    fadvise(&out, 0, None, Advice::DontNeed).with_context(error_context)
}
