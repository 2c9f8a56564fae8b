//! Compares the members' complete states by digest.

use std::path::{Path, PathBuf};

use quorate_base::PAGE;
use quorate_wal::snapshot::Trailer;

use crate::{Node, TIMEOUT, poll_until, wait_for};

/// Asserts that all `nodes` have the same state, by comparing the digests of their snapshots at a
/// common log index. No client may be writing meanwhile. `step` is used in failure messages.
/// Returns the path of the first node's snapshot.
pub fn assert_equal_states(nodes: &[Node], step: &str) -> PathBuf {
    // Requesting a checkpoint has a useful side effect: the members have to load it at their next
    // start.
    let request_checkpoint =
        || nodes.iter().find_map(|node| node.admin("POST /snapshot")?.json()["index"].as_u64());
    let snapshots = wait_for(&format!("a common index after {step}"), || {
        let min_index = request_checkpoint()?;
        // Wait only briefly before requesting another checkpoint, because a change of leader can
        // lose the request.
        poll_until(TIMEOUT / 20, || {
            let has_checkpoint =
                |node: &Node| node.status()["snapshot"].as_u64() >= Some(min_index);
            if !nodes.iter().all(has_checkpoint) {
                return None;
            }

            let downloads = download_at_once(nodes)?;
            downloads
                .iter()
                .all(|(_, trailer)| trailer.index == downloads[0].1.index)
                .then_some(downloads)
        })
    });
    assert_equal_digests(&snapshots, step);
    snapshots[0].0.clone()
}

pub fn assert_equal_digests(snapshots: &[(PathBuf, Trailer)], step: &str) {
    assert!(snapshots.len() >= 3, "the comparison needs three members");
    let (file, Trailer { index, data_hash, length, .. }) = &snapshots[0];
    for (other_file, other) in snapshots {
        assert_eq!(
            *data_hash, other.data_hash,
            "after {step}, the states in {file:?} and {other_file:?} differ"
        );
    }
    println!(
        "{step}: {} members have digest {data_hash:032x} at batch {index} ({length} bytes)",
        snapshots.len()
    );
}

/// The index can advance ten times a second without any client, for example while a lease runs
/// out. On a busy machine, downloads in sequence would then never have the same index.
fn download_at_once(nodes: &[Node]) -> Option<Vec<(PathBuf, Trailer)>> {
    std::thread::scope(|scope| {
        let threads = Vec::from_iter(nodes.iter().map(|node| scope.spawn(move || download(node))));
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

fn download(node: &Node) -> Option<(PathBuf, Trailer)> {
    let file = node.data.with_extension("saved");
    std::fs::write(&file, node.admin("GET /snapshot")?.body).unwrap();
    trailer(&file).map(|trailer| (file, trailer))
}

/// Decodes the trailer in the last page of a snapshot file. The trailer's `data_hash` is the digest
/// of the state.
pub fn trailer(file: &Path) -> Option<Trailer> {
    Trailer::decode(std::fs::read(file).ok()?.last_chunk::<PAGE>()?).ok()?
}
