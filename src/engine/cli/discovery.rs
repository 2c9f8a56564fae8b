//! Queries the peer ports of members for the cluster id and the membership, which a node needs in
//! order to join.

use std::io;
use std::net::ToSocketAddrs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use quorate_base::{ClusterId, Membership, NodeId, host_of};
use quorate_pipeline::peer::{MemberList, PeerQuery, Secrets};
use quorate_server::QueryTarget;
use quorate_server::config::Config;
use rustls::ClientConfig;

const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

pub type MembersResult = io::Result<(ClusterId, Membership)>;

/// Queries each address for the membership. The queries run in parallel, so that a hung member does
/// not delay the others.
pub fn query_members<'p>(
    config: &Config,
    tls: Option<&Arc<ClientConfig>>,
    addresses: impl Iterator<Item = &'p str>,
) -> Result<Vec<MembersResult>> {
    let secrets = quorate_server::load_secrets(config)?;
    let spawn_query = |address: &str| {
        let address = address.to_owned();
        let tls = tls.cloned();
        let secrets = secrets.clone();
        std::thread::spawn(move || query_member(&address, tls.as_ref(), secrets.as_ref()))
    };

    let threads: Vec<_> = addresses.map(spawn_query).collect();
    threads
        .into_iter()
        .map(|thread| thread.join().map_err(|_| anyhow!("a request thread panicked")))
        .collect()
}

fn query_member(
    address: &str,
    tls: Option<&Arc<ClientConfig>>,
    secrets: Option<&Secrets>,
) -> MembersResult {
    let socket_addr = address.to_socket_addrs()?.min_by_key(std::net::SocketAddr::is_ipv6);
    let socket_addr = socket_addr.ok_or_else(|| io::Error::other("it has no address"))?;

    let target = QueryTarget {
        address: socket_addr,
        host: host_of(address),
        tls,
        secrets,
        node: NodeId(0),
        key: None,
    };

    let response = quorate_server::query_peer(&target, &PeerQuery::Members, QUERY_TIMEOUT)?;
    MemberList::decode(&response).map_err(io::Error::other)
}

/// Fetches the cluster id from the other members.
pub fn discover_cluster_id(config: &Config) -> Result<ClusterId> {
    let peer_addresses = || {
        config
            .members
            .iter()
            .filter(|(id, _)| *id != config.node)
            .map(|(_, address)| address.as_str())
    };

    if config.tls.is_some() || peer_addresses().next().is_none() {
        bail!(
            "cluster: a joining node needs the cluster id; `quorate status --json` of a member \
             shows it"
        );
    }

    let mut errors = Vec::new();
    for (address, response) in peer_addresses().zip(query_members(config, None, peer_addresses())?)
    {
        match response {
            Ok((cluster, _)) => return Ok(cluster),
            Err(error) => errors.push(format!("{address}: {error}")),
        }
    }
    bail!("cluster: no member returned the cluster id, so pass --cluster: {}", errors.join("; "))
}
