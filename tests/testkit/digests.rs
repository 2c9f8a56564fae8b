//! Compares the members' complete states by digest.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_base::PAGE;
use quorate_journal::snapshot::Trailer;
use serde_json::Value;

use super::cluster::{request, request_bytes};
use super::poll_until;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the JSON body of a response of an admin port, or null.
pub fn admin_json(admin: SocketAddr, method: &str, path: &str) -> Value {
    let response = request(admin, method, path);
    response.split_once("\r\n\r\n").and_then(|(_, body)| serde_json::from_str(body).ok()).unwrap_or_default()
}

/// Downloads a snapshot from each member until all have the same log index, and compares their digests. No client may be writing.
/// `members` holds each member's admin address and data directory. Returns the first member's snapshot file.
pub fn assert_equal_states(members: &[(SocketAddr, PathBuf)], step: &str) -> PathBuf {
    // The members also write a checkpoint or a snapshot, so that their next start has to load one.
    let request = || members.iter().find_map(|(admin, _)| admin_json(*admin, "POST", "/snapshot")["index"].as_u64());
    let snapshots = poll_until(TIMEOUT, || {
        let min_index = request()?;
        // Wait only briefly and then repeat the request, because a change of the leader can drop it.
        poll_until(TIMEOUT / 10, || {
            let downloads: Vec<_> = members.iter().map(|member| download(member, min_index)).collect::<Option<_>>()?;
            downloads.iter().all(|(_, trailer)| trailer.index == downloads[0].1.index).then_some(downloads)
        })
    });
    let snapshots = snapshots.unwrap_or_else(|| panic!("after {step}, the members do not reach a common index"));
    assert_equal_digests(&snapshots, step);
    snapshots[0].0.clone()
}

pub fn assert_equal_digests(snapshots: &[(PathBuf, Trailer)], step: &str) {
    assert!(snapshots.len() >= 3, "the comparison needs three members");
    let (file, Trailer { index, data_hash, length, .. }) = &snapshots[0];
    for (other_file, other) in snapshots {
        assert_eq!(*data_hash, other.data_hash, "after {step}, the states in {file:?} and {other_file:?} differ");
    }
    println!("{step}: {} members have digest {data_hash:032x} at batch {index} ({length} bytes)", snapshots.len());
}

fn download((admin, data): &(SocketAddr, PathBuf), min_index: u64) -> Option<(PathBuf, Trailer)> {
    admin_json(*admin, "GET", "/status")["snapshot"].as_u64().filter(|index| *index >= min_index)?;
    let response = request_bytes(*admin, "GET", "/snapshot");
    let body_start = response.windows(4).position(|bytes| bytes == b"\r\n\r\n")? + 4;
    let file = data.with_extension("saved");
    std::fs::write(&file, &response[body_start..]).unwrap();
    trailer(&file).map(|trailer| (file, trailer))
}

/// Decodes the trailer in the last page of a complete snapshot. Its `data_hash` is the digest of the state.
pub fn trailer(file: &Path) -> Option<Trailer> {
    Trailer::decode(std::fs::read(file).ok()?.last_chunk::<PAGE>()?).ok()?
}
