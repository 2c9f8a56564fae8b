//! Reads the `cluster.json` of servers that already run.

use std::fs;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use serde_json::Value;

use super::leader::Node;
use crate::hosts::{Host, Process, SshArgs, in_parallel};
use crate::types::Protocol;

pub fn resolve(name: &str) -> Result<SocketAddr> {
    let mut addresses =
        name.to_socket_addrs().with_context(|| format!("{name} is not an address (host:port)"))?;
    addresses.next().with_context(|| format!("{name} has no address"))
}

/// Reads a `cluster.json`. Returns the nodes that have an address for the protocol `target`, and
/// the processes of all nodes.
pub fn read_cluster(
    file: &Path,
    target: Protocol,
    ssh: &SshArgs,
) -> Result<(Vec<Node>, Vec<Process>)> {
    let file_name = file.display();
    let text = fs::read_to_string(file)
        .map_err(|error| anyhow!("{file_name}: {error}; is the cluster started?"))?;
    let json: Value =
        serde_json::from_str(&text).with_context(|| format!("{file_name} is not JSON"))?;
    let entries =
        json["nodes"].as_array().with_context(|| format!("{file_name} has no list \"nodes\""))?;

    let connect = |entry: &Value| match entry["host"].as_str() {
        Some(name) => Host::connect(Some(name), ssh),
        None => Ok(Host::local()),
    };
    let mut nodes = Vec::new();
    let mut processes = Vec::new();
    for (entry, host) in entries.iter().zip(in_parallel(entries, connect)) {
        let process = read_process(entry, host?, file);
        processes.extend(process.clone());
        nodes.extend(read_node(entry, target, process)?);
    }

    if nodes.is_empty() {
        bail!("{file_name} has no node with an address for \"{}\"", target.cluster_file_key());
    }
    Ok((nodes, processes))
}

fn read_process(entry: &Value, host: Arc<Host>, file: &Path) -> Option<Process> {
    let pid = entry["pid"].as_u64().filter(|pid| *pid > 0)?;

    // The data of a local server is assumed to be on the disk of the cluster file.
    let default_dir = entry["host"].is_null().then(|| file.into());
    let data_dir = entry["data"].as_str().map(PathBuf::from).or(default_dir);
    Some(Process::existing(host, pid as u32, data_dir))
}

/// Returns `None` if the node has no address for the protocol `target`.
fn read_node(entry: &Value, target: Protocol, process: Option<Process>) -> Result<Option<Node>> {
    let address_of = |key: &str| entry[key].as_str().map(resolve).transpose();
    let Some(address) = address_of(target.cluster_file_key())? else { return Ok(None) };

    Ok(Some(Node {
        id: entry["id"].as_u64().unwrap_or(0),
        process,
        address,
        admin: address_of("admin")?,
        agent: address_of(Protocol::Consul.cluster_file_key())?,
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_file_gives_addresses_and_pids() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join("cluster.json");
        fs::write(
            &file,
            r#"{"nodes":[{"id":1,"pid":11,"zk":"127.0.0.1:2181"},{"id":2,"pid":12}]}"#,
        )
        .expect("write");
        let (nodes, processes) =
            read_cluster(&file, Protocol::Zk, &SshArgs::default()).expect("valid");
        assert_eq!(
            (nodes.len(), Vec::from_iter(processes.iter().map(Process::pid))),
            (1, vec![11, 12])
        );
        fs::write(&file, r#"{"nodes":[{"id":1,"pid":11}]}"#).expect("write");
        assert!(
            read_cluster(&file, Protocol::Zk, &SshArgs::default())
                .unwrap_err()
                .to_string()
                .contains("\"zk\"")
        );
    }
}
