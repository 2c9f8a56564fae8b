//! The corpus: recordings of expensive inputs that the search has found, and whose defects have
//! since been fixed.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use quorate_harness::fixture::TOKEN;
use quorate_harness::{Event, Protocol};

use super::recording::Recording;

const CORPUS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cost/corpus");

pub fn files() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(CORPUS_DIR).expect("the search runs where its source tree is");
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.sort();
    files
}

pub fn read(path: &Path) -> Result<Recording> {
    let file = std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    Recording::decode(&file).with_context(|| {
        format!("{} is not a recording; use a file that --keep wrote", path.display())
    })
}

/// Converts the corpus for replay on real sockets. Each item holds the name of a listener and all
/// bytes that one connection sent to it. In Consul requests, `consul_token` replaces the recorded
/// token.
pub fn streams(consul_token: &str) -> Vec<(&'static str, Vec<u8>)> {
    let mut streams = Vec::new();
    for path in files() {
        let mut connections = BTreeMap::new();
        for event in read(&path).expect("the corpus is valid").events {
            match event {
                Event::Connect { slot, protocol, .. } => {
                    drop(connections.insert(slot, (protocol, Vec::new())))
                }
                Event::Bytes { slot, bytes } => {
                    connections.entry(slot).and_modify(|(_, stream)| stream.extend(bytes));
                }
                _ => {}
            }
        }
        // Take only a few connections per recording, because further connections repeat the same
        // requests.
        for (protocol, mut bytes) in
            connections.into_values().filter(|(_, bytes)| !bytes.is_empty()).take(8)
        {
            if protocol == Protocol::Consul {
                bytes = String::from_utf8_lossy(&bytes).replace(TOKEN, consul_token).into();
            }
            streams.push((
                quorate_all_protocols::protocols()
                    .listener(protocol.listener())
                    .expect("a door's listener")
                    .name,
                bytes,
            ));
        }
    }
    streams
}
