//! Fetches the whole state of a running cluster into a file, once.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use quorate_journal::snapshot::Trailer;
use rustix::fs::{Advice, fadvise};

use super::standalone;
use crate::tools::http::{self, Door};
use crate::tools::nodes::{self, Nodes};
use crate::tools::private_file;

/// The time limit for more bytes to arrive, and for a node to write its whole state and to read it back.
const PATIENCE: Duration = Duration::from_secs(30);
const WRITTEN: Duration = Duration::from_secs(600);

/// Saves a snapshot in a file that must not exist.
pub fn once(path: &Path, existing: bool, nodes: &Nodes) -> Result<(), String> {
    let at = |why: &dyn std::fmt::Display| format!("{}: {why}", path.display());
    if path.exists() {
        return Err(at(&"it exists; name another file"));
    }
    let part = path.with_added_extension("part");
    let (trailer, from) = pull(&part, existing, nodes)?;
    publish(&part, path).map_err(|e| at(&e))?;
    println!("{}", told(path, &trailer, &from));
    Ok(())
}

pub fn told(path: &Path, trailer: &Trailer, from: &Door) -> String {
    let Trailer { cluster, index, length, .. } = trailer;
    format!("{}: cluster {cluster}, batch {index}, {length} bytes, from {}", path.display(), from.at)
}

/// Makes the cluster take a snapshot, writes it to `part` and checks it. Removes the file if it is incomplete.
pub fn pull(part: &Path, existing: bool, nodes: &Nodes) -> Result<(Trailer, Door), String> {
    let from = if existing { nodes.doors()?.swap_remove(0) } else { take(nodes)? };
    let trailer = fetch(&from, part).and_then(|()| standalone::verify(part)).inspect_err(|_| {
        let _ = std::fs::remove_file(part);
    })?;
    Ok((trailer, from))
}

/// Gives a complete and synced file its final name.
pub fn publish(part: &Path, path: &Path) -> std::io::Result<()> {
    std::fs::rename(part, path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(folder)?.sync_all()
}

/// Puts a mark into the log, and returns the first node whose state has passed it. An older release sends only a snapshot that
/// it has written, so this waits for the snapshot or checkpoint that the mark causes.
fn take(nodes: &Nodes) -> Result<Door, String> {
    // A follower forwards the order to the leader. Older releases do not, so there the leader is asked directly.
    let order = || {
        let asked = nodes::order(&nodes.led()?.door, "POST", "/snapshot");
        asked.or_else(|why| nodes.order("POST", "/snapshot").map(|(_, answer)| answer).map_err(|_| why))
    };
    let wanted = order()?["index"].as_u64().ok_or("the leader runs an older release; pass --existing")?;
    let (begin, mut seen) = (Instant::now(), None);
    loop {
        let said = nodes.ask_all()?;
        let index = said.iter().filter_map(|said| said.number("snapshot")).max();
        if let Some(from) = said.into_iter().find(|said| said.number("snapshot") >= Some(wanted)) {
            return Ok(from.door);
        }
        // If another snapshot was under way, the order was ignored, and is repeated.
        if seen.is_some() && seen != index {
            order()?;
        }
        seen = index;
        if begin.elapsed() > WRITTEN {
            return Err(format!("no node has written its snapshot after {WRITTEN:?}; see the nodes' logs"));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn fetch(door: &Door, part: &Path) -> Result<(), String> {
    let from = door.at;
    let lost = |e: std::io::Error| format!("{from} stopped sending: {e}; try again");
    let at = |e: std::io::Error| format!("{}: {e}", part.display());
    let asked = http::open(door, "GET", "/snapshot", PATIENCE);
    let (code, length, mut body) = asked.map_err(|e| nodes::unreached(from, &e))?;
    if code != 200 {
        let mut text = String::new();
        body.take(64 << 10).read_to_string(&mut text).map_err(lost)?;
        let value: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
        return Err(format!("{from} refuses: {}", value["error"].as_str().unwrap_or(text.trim())));
    }
    let mut out = private_file::create(part).map_err(at)?;
    let (mut piece, mut got) = (vec![0; 256 << 10], 0);
    loop {
        match body.read(&mut piece).map_err(lost)? {
            0 => break,
            n => {
                out.write_all(&piece[..n]).map_err(at)?;
                got += n as u64;
            }
        }
    }
    if length != Some(got) {
        return Err(format!("{from} sent {got} of {} bytes; try again", length.unwrap_or(0)));
    }
    out.sync_all().map_err(at)?;
    // Drops the cached pages, so that the check reads the file from the disk.
    fadvise(&out, 0, None, Advice::DontNeed).map_err(|e| at(e.into()))
}
