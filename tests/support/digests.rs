//! The comparison of the members' whole states.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use quorate_base::PAGE;
use quorate_journal::snapshot::Trailer;
use serde_json::Value;

use super::cluster::{ask, ask_for_bytes};
use super::within;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the JSON body of a response of an admin port, or null.
pub fn admin_json(admin: SocketAddr, method: &str, path: &str) -> Value {
    let response = ask(admin, method, path);
    response.split_once("\r\n\r\n").and_then(|(_, body)| serde_json::from_str(body).ok()).unwrap_or_default()
}

/// Saves a snapshot of each member until all are of the same log index, and compares the digests of the states in these files.
/// No client may be writing.
/// Takes the admin address and the data directory of each member. Returns the file of the first member.
pub fn assert_equal_states(members: &[(SocketAddr, PathBuf)], after: &str) -> PathBuf {
    // The members also write a checkpoint or a snapshot, so that their next start has to load one.
    let request =
        || members.iter().find_map(|(admin, _)| admin_json(*admin, "POST", "/snapshot")["index"].as_u64());
    let snapshots = within(TIMEOUT, || {
        let wanted = request()?;
        // A change of the leader can drop the request.
        within(TIMEOUT / 10, || {
            let all: Vec<_> = members.iter().map(|member| download(member, wanted)).collect::<Option<_>>()?;
            all.iter().all(|(_, trailer)| trailer.index == all[0].1.index).then_some(all)
        })
    });
    let snapshots =
        snapshots.unwrap_or_else(|| panic!("after {after}, the members do not reach a common index"));
    assert_equal_digests(&snapshots, after);
    snapshots[0].0.clone()
}

pub fn assert_equal_digests(snapshots: &[(PathBuf, Trailer)], after: &str) {
    assert!(snapshots.len() >= 3, "the comparison needs three members");
    let (file, Trailer { index, data, length, .. }) = &snapshots[0];
    for (other_file, other) in snapshots {
        assert_eq!(*data, other.data, "after {after}, the states in {file:?} and {other_file:?} differ");
    }
    println!(
        "{after}: {} members have digest {data:032x} at batch {index} ({length} bytes)",
        snapshots.len()
    );
}

fn download((admin, data): &(SocketAddr, PathBuf), saved: u64) -> Option<(PathBuf, Trailer)> {
    admin_json(*admin, "GET", "/status")["snapshot"].as_u64().filter(|index| *index >= saved)?;
    let response = ask_for_bytes(*admin, "GET", "/snapshot");
    let body = response.windows(4).position(|bytes| bytes == b"\r\n\r\n")? + 4;
    let file = data.with_extension("saved");
    std::fs::write(&file, &response[body..]).unwrap();
    trailer(&file).map(|trailer| (file, trailer))
}

/// The last page of a finished snapshot. Its field `data` is the digest of the state.
pub fn trailer(file: &Path) -> Option<Trailer> {
    Trailer::decode(std::fs::read(file).ok()?.last_chunk::<PAGE>()?).ok()?
}
