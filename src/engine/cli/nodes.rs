//! Locates the admin ports of the cluster's nodes, and finds the leader.

use std::io::Read;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_base::host_of;
use quorate_server::admin::json;
use quorate_tls as tls;
use serde_json::Value;

use crate::error::Hint;
use crate::http;

pub use crate::http::AdminEndpoint;

#[derive(Clone, clap::Args)]
pub struct AdminTargets {
    /// Admin addresses of the cluster's nodes [default: 127.0.0.1:7470]
    #[arg(long, value_delimiter = ',', value_name = "ADDRESS:PORT", global = true)]
    admin: Vec<String>,
    /// The cluster.json of a `quorate dev`, from which the admin addresses are read.
    #[arg(long, value_name = "FILE", conflicts_with = "admin", global = true)]
    cluster: Option<PathBuf>,
    #[command(flatten)]
    tls: TlsArgs,
}

#[derive(Clone, clap::Args)]
pub struct TlsArgs {
    /// PEM file with the CA certificates that verify the servers, if they use TLS.
    #[arg(long, value_name = "FILE", global = true)]
    tls_ca: Option<PathBuf>,
    /// PEM file with the client certificate; --tls-key gives its key.
    #[arg(long, value_name = "FILE", requires_all = ["tls_key", "tls_ca"], global = true)]
    tls_cert: Option<PathBuf>,
    #[arg(long, value_name = "FILE", requires = "tls_cert", global = true)]
    tls_key: Option<PathBuf>,
}

/// The paths of the CA certificate and of the optional client certificate and key.
pub type TlsFiles<'a> = (&'a Path, Option<(&'a Path, &'a Path)>);

impl TlsArgs {
    pub fn files(&self) -> Option<TlsFiles<'_>> {
        Some((self.tls_ca.as_deref()?, self.tls_cert.as_deref().zip(self.tls_key.as_deref())))
    }
}

pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for an election, or for an accepted change to take effect.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of a status request to one node.
pub struct NodeStatus {
    pub endpoint: AdminEndpoint,
    pub status: Result<Value>,
}

impl NodeStatus {
    pub fn number(&self, key: &str) -> Option<u64> {
        self.status.as_ref().ok()?[key].as_u64()
    }

    /// Returns the node's epoch if the node reports itself as the leader.
    fn leader_epoch(&self) -> Option<u64> {
        let node = self.number("node")?;
        (self.number("leader") == Some(node)).then(|| self.number("epoch")).flatten()
    }
}

/// Reads each node's address for the listener `door` from the file `cluster.json` that
/// `quorate dev` writes.
pub fn read_cluster_file(file: &Path, door: &str) -> Result<Vec<String>> {
    let read_json = || anyhow::Ok(serde_json::from_str(&std::fs::read_to_string(file)?)?);
    let value: Value = read_json()
        .with_context(|| format!("cannot read {}", file.display()))
        .hint("check --cluster")?;

    let nodes = json::items(&value["nodes"]);
    let addresses: Vec<_> =
        nodes.filter_map(|node| node[door].as_str().map(str::to_owned)).collect();
    ensure!(!addresses.is_empty(), "{} names no {door} port; check --cluster", file.display());
    Ok(addresses)
}

impl AdminTargets {
    pub(crate) fn addresses(&self) -> Result<Vec<String>> {
        match &self.cluster {
            None if self.admin.is_empty() => Ok(vec!["127.0.0.1:7470".to_owned()]),
            None => Ok(self.admin.clone()),
            Some(file) => read_cluster_file(file, "admin"),
        }
    }

    pub fn endpoints(&self) -> Result<Vec<AdminEndpoint>> {
        self.addresses()?.iter().map(|name| self.endpoint(name)).collect()
    }

    /// Resolves an address, and loads the TLS files anew.
    pub(crate) fn endpoint(&self, name: &str) -> Result<AdminEndpoint> {
        let tls = self.tls.files().map(|(ca, client_cert)| tls::client_config(ca, client_cert));
        let tls = tls.transpose()?;

        let address = resolve(name).with_context(|| {
            format!("--admin {name}: unknown host, or not an ADDRESS:PORT such as 127.0.0.1:7470")
        })?;
        Ok(AdminEndpoint { address, host: host_of(name).into(), tls })
    }

    /// Fetches the status of all nodes in parallel, so that a hung node does not delay the others.
    pub fn fetch_statuses(&self) -> Result<Vec<NodeStatus>> {
        let spawn_request = |endpoint: AdminEndpoint| {
            std::thread::spawn(move || NodeStatus { status: fetch_status(&endpoint), endpoint })
        };
        let threads: Vec<_> = self.endpoints()?.into_iter().map(spawn_request).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a request thread panicked")))
            .collect()
    }

    /// Fetches the status of all members from the first node that responds, and moves that node to
    /// the front of the address list. Also appends the admin addresses that the node reports to
    /// that list, as fallbacks for later calls.
    pub fn overview(&mut self) -> Result<Value> {
        let mut addresses_to_try = self.addresses()?;
        let mut failures = Vec::new();

        for (index, endpoint) in self.endpoints()?.iter().enumerate() {
            match fetch_json(endpoint, "/cluster", "members") {
                Ok(cluster) => {
                    addresses_to_try[..=index].rotate_right(1);
                    add_member_addresses(&mut addresses_to_try, &cluster, endpoint.address);
                    self.admin = addresses_to_try;
                    self.cluster = None;
                    return Ok(cluster);
                }
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
        bail!(failures.join("\n"))
    }

    /// Waits for a leader and returns its endpoint and status. If several nodes claim leadership,
    /// picks the node with the highest epoch.
    pub fn leader(&self) -> Result<NodeStatus> {
        self.wait_for_node(|statuses| {
            statuses
                .into_iter()
                .filter(|status| status.leader_epoch().is_some())
                .max_by_key(NodeStatus::leader_epoch)
        })
    }

    /// Waits until some node knows a leader, and returns that node.
    pub fn node_with_leader(&self) -> Result<NodeStatus> {
        self.wait_for_node(|statuses| {
            statuses.into_iter().find(|status| status.number("leader").is_some())
        })
    }

    fn wait_for_node(
        &self,
        choose: impl Fn(Vec<NodeStatus>) -> Option<NodeStatus>,
    ) -> Result<NodeStatus> {
        let started_at = Instant::now();
        loop {
            let statuses = self.fetch_statuses()?;
            let reason = explain_no_leader(&statuses);
            if let Some(status) = choose(statuses) {
                return Ok(status);
            }

            // Waiting does not help if no node responds or the leader's admin address is unknown.
            if started_at.elapsed() > SETTLE_TIMEOUT || !reason.is_transient {
                bail!(reason.text);
            }
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Sends an admin command to the leader. Returns the leader's status and its response.
    pub fn send_to_leader(&self, method: &str, target: &str) -> Result<(NodeStatus, Value)> {
        let leader = self.leader()?;
        let response = send_command(&leader.endpoint, method, target)?;
        Ok((leader, response))
    }

    /// Polls the status of all nodes until `is_done` returns true. After `SETTLE_TIMEOUT`, fails
    /// with an error that names `action`.
    pub fn wait_until(
        &self,
        action: &str,
        is_done: impl Fn(&[NodeStatus]) -> bool,
    ) -> Result<Vec<NodeStatus>> {
        let started_at = Instant::now();
        loop {
            let statuses = self.fetch_statuses()?;
            if is_done(&statuses) {
                return Ok(statuses);
            }

            if started_at.elapsed() > SETTLE_TIMEOUT {
                bail!(
                    "{action} was accepted, but has not taken effect after {SETTLE_TIMEOUT:?}; see \
                     `quorate status`"
                );
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn resolve(name: &str) -> Option<SocketAddr> {
    name.to_socket_addrs().ok()?.next()
}

/// Appends the new admin addresses in `cluster`, the overview that the node at `source` has sent.
pub(crate) fn add_member_addresses(
    addresses: &mut Vec<String>,
    cluster: &Value,
    source: SocketAddr,
) {
    // Another host's loopback address cannot be reached from here.
    let is_reachable =
        |address: SocketAddr| source.ip().is_loopback() || !address.ip().is_loopback();

    let members = json::items(&cluster["members"]);
    for (_, admin) in members.filter_map(|member| member["admin"].as_str()?.split_once("://")) {
        if resolve(admin).is_some_and(is_reachable) && !addresses.iter().any(|name| name == admin) {
            addresses.push(admin.to_owned());
        }
    }
}

/// Sends an admin command to a node and returns the response.
pub fn send_command(endpoint: &AdminEndpoint, method: &str, target: &str) -> Result<Value> {
    let result = http::request(endpoint, method, target, REQUEST_TIMEOUT);
    let (code, body) = result.map_err(|e| unreachable_error(endpoint.address, &e))?;
    match code {
        200 => Ok(serde_json::from_str(&body).unwrap_or_default()),
        _ => Err(rejection_error(endpoint.address, body.as_bytes())),
    }
}

pub fn fetch_status(endpoint: &AdminEndpoint) -> Result<Value> {
    fetch_json(endpoint, "/status", "node")
}

/// Fetches JSON from `path`. The response counts as valid only if it contains the field
/// `required_key`.
pub fn fetch_json(endpoint: &AdminEndpoint, path: &str, required_key: &str) -> Result<Value> {
    let address = endpoint.address;
    let (code, body) = http::request(endpoint, "GET", path, REQUEST_TIMEOUT)
        .map_err(|e| unreachable_error(address, &e))?;

    let value: Option<Value> = serde_json::from_str(&body).ok();
    match (code, value) {
        (200, Some(value)) if !value[required_key].is_null() => Ok(value),
        (404, Some(_)) => {
            bail!(
                "{address} runs an older release, which has no page {path}; name the admin port of \
                 a newer member"
            )
        }
        (_, Some(value)) if value["error"].is_string() => {
            bail!("{address}: {}", json::text(&value["error"]))
        }
        _ => bail!(
            "{address} responds, but it is not a quorate admin port; check --admin (usually port \
             7470)"
        ),
    }
}

/// Reads the reason from the body of a failed request.
pub(crate) fn rejection_error(address: SocketAddr, body: impl Read) -> anyhow::Error {
    let text = std::io::read_to_string(body.take(64 << 10)).unwrap_or_default();
    let value: Value = serde_json::from_str(&text).unwrap_or_default();
    anyhow!("{address} rejected the request: {}", value["error"].as_str().unwrap_or(text.trim()))
}

pub fn unreachable_error(address: SocketAddr, error: &std::io::Error) -> anyhow::Error {
    match error.kind() {
        std::io::ErrorKind::InvalidData => {
            anyhow!("{address}: no TLS: {error}; check --tls-ca and --tls-cert")
        }
        _ => anyhow!(
            "{address} does not respond: {error}; check --admin, whether the node runs, and \
             whether it needs --tls-ca"
        ),
    }
}

struct NoLeaderReason {
    text: String,
    is_transient: bool,
}

/// Explains why none of the nodes in `statuses` is the leader, and whether waiting may help.
fn explain_no_leader(statuses: &[NodeStatus]) -> NoLeaderReason {
    let failures: Vec<String> = statuses
        .iter()
        .filter_map(|status| status.status.as_ref().err())
        .map(|error| format!("{error:#}"))
        .collect();
    if failures.len() == statuses.len() {
        return NoLeaderReason { text: failures.join("\n"), is_transient: false };
    }

    if let Some(leader) = statuses.iter().find_map(|status| status.number("leader")) {
        let is_listed = statuses.iter().any(|status| status.number("node") == Some(leader));
        let text = format!("node {leader} is the leader; name its admin port too, with --admin");
        // Waiting may help in two cases. If the reported leader responded but does not claim
        // leadership, an election is in progress. If a node did not respond, it may be a leader
        // that has just died.
        return NoLeaderReason { text, is_transient: is_listed || !failures.is_empty() };
    }

    let text = format!(
        "there is no leader: {} of {} named nodes respond; a majority of the voters must run and \
         reach each other",
        statuses.len() - failures.len(),
        statuses.len()
    );
    NoLeaderReason { text, is_transient: true }
}
