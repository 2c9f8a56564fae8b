//! The servers under test, and how the clients reach them.

use std::net::SocketAddr;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::cluster::file::{read_cluster, resolve};
use crate::cluster::leader::{Node, find_leader};
use crate::drivers::security::{Credentials, SecurityConfig};
use crate::hosts::{Host, Process};
use crate::plan::args::TargetArgs;
use crate::types::{Protocol, ServerSelection};

/// The TLS and login settings were loaded for this protocol and these servers. The addresses come
/// from the command line or from `nodes`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Servers {
    #[serde(rename = "target")]
    protocol: Protocol,
    #[serde(rename = "servers")]
    addresses: Vec<SocketAddr>,
    spread: ServerSelection,
    #[serde(skip)]
    nodes: Vec<Node>,
    #[serde(skip)]
    processes: Vec<Process>,
    #[serde(skip)]
    names: Vec<(String, SocketAddr)>,
    #[serde(skip)]
    credentials: Credentials,
    #[serde(skip)]
    security: SecurityConfig,
    /// Results record these two facts in place of `security`, which holds secrets.
    tls: bool,
    authenticated: bool,
}

impl Servers {
    pub(super) fn new(args: &TargetArgs, spread: ServerSelection) -> Result<Servers> {
        let protocol = args.protocol();
        let (nodes, processes) = match &args.cluster {
            Some(file) => read_cluster(file, protocol, &args.ssh)?,
            None => (args.nodes.clone(), known_processes(args)),
        };

        let mut addresses: Vec<_> =
            args.servers.iter().map(|name| resolve(name)).collect::<Result<_>>()?;
        let names = Vec::from_iter(args.servers.iter().cloned().zip(addresses.iter().copied()));
        addresses.extend(nodes.iter().map(|node| node.address));

        let security = SecurityConfig::load(&args.credentials, protocol, &names)?;
        Ok(Servers {
            protocol,
            addresses,
            spread,
            nodes,
            processes,
            names,
            credentials: args.credentials.clone(),
            tls: security.tls.is_some(),
            authenticated: security.user.is_some() || security.token.is_some(),
            security,
        })
    }

    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// The servers that the clients use.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// The server to which a client connects first. The clients are spread evenly.
    pub fn address_for(&self, client: usize) -> SocketAddr {
        self.addresses[client % self.addresses.len()]
    }

    /// The nodes that `--cluster` lists, or that loadgen has started.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Like `nodes`, but makes a node of each address if no nodes are known.
    pub fn all_nodes(&self) -> Vec<Node> {
        if !self.nodes.is_empty() {
            return self.nodes.clone();
        }

        let to_node =
            |(id, &address)| Node { id, process: None, address, admin: None, agent: None };
        (1..).zip(&self.addresses).map(to_node).collect()
    }

    pub fn find_leader(&self) -> Result<Node> {
        find_leader(self.protocol, &self.nodes, &self.security)
    }

    /// The processes whose resource usage is measured.
    pub fn processes(&self) -> &[Process] {
        &self.processes
    }

    /// The servers' names as given on the command line, each with its resolved address.
    pub fn names(&self) -> &[(String, SocketAddr)] {
        &self.names
    }

    /// The TLS and login flags, from which a worker process loads `security` again.
    pub fn credentials(&self) -> &Credentials {
        &self.credentials
    }

    pub fn security(&self) -> &SecurityConfig {
        &self.security
    }

    pub fn uses_tls(&self) -> bool {
        self.tls
    }

    pub(super) fn reload_security(
        &mut self,
        credentials: &Credentials,
        names: &[(String, SocketAddr)],
    ) -> Result<()> {
        self.security = SecurityConfig::load(credentials, self.protocol, names)?;
        Ok(())
    }

    /// Keeps only the address of the leader or those of the followers, if `--spread` asks for that.
    pub(super) fn apply_spread(&mut self) -> Result<()> {
        if self.spread == ServerSelection::All || self.addresses.len() <= 1 {
            return Ok(());
        }

        self.nodes = self.all_nodes();
        let leader = self.find_leader()?.address;
        let wants_leader = self.spread == ServerSelection::Leader;
        self.addresses.retain(|&address| (address == leader) == wants_leader);
        Ok(())
    }

    pub(super) fn set_processes(&mut self, processes: Vec<Process>) {
        self.processes = processes;
    }

    pub(super) fn restrict_to(&mut self, address: SocketAddr) {
        self.addresses = vec![address];
    }

    /// Replaces all servers by one that speaks the same protocol.
    pub(super) fn replace(&mut self, address: SocketAddr, process: Process) {
        self.addresses = vec![address];
        self.processes = vec![process];
        self.nodes.clear();
    }
}

/// The processes that loadgen has started, followed by those of `--pids`.
fn known_processes(args: &TargetArgs) -> Vec<Process> {
    let started = args.nodes.iter().filter_map(|node| node.process.clone());
    let listed = args.pids.iter().map(|pid| Process::existing(Host::local(), *pid, None));
    started.chain(listed).collect()
}
