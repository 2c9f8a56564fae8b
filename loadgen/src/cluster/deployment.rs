//! Starts the nodes of a system on the hosts of an inventory, with empty data directories.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::leader::Node;
use super::system::{PORTS_PER_NODE, System};
use crate::drivers::security::Credentials;
use crate::hosts::agent::Request;
use crate::hosts::inventory::Inventory;
use crate::hosts::link::last_lines;
use crate::hosts::storage::Storage;
use crate::hosts::{Host, Process, Script, in_parallel, quote};
use crate::types::Protocol;

/// `members FORMAT` prints a line for each node, in which `$id`, `$address` and `$port` are
/// replaced.
const PRELUDE: &str = r#"set -e; ulimit -n "$(ulimit -Hn)" || true; mkdir -p "$DATA"; cd "$DATA"
members() { echo "$MEMBERS" | while read -r id address port; do eval "echo \"$1\""; done; }"#;

/// A running cluster. Dropping it kills the nodes and removes their data.
pub struct Deployment {
    pub system: System,
    nodes: Vec<RunningNode>,
    certificates: Option<TempDir>,
    /// The time from the start of the processes until all accepted writes.
    pub startup_time: Duration,
}

struct RunningNode {
    process: Process,
    /// The node's address, with the first of its ports.
    address: SocketAddr,
}

impl RunningNode {
    fn address_at(&self, port_offset: u16) -> SocketAddr {
        SocketAddr::new(self.address.ip(), self.address.port() + port_offset)
    }
}

/// Where a node will run.
struct Place<'a> {
    id: u16,
    host: &'a Arc<Host>,
    address: SocketAddr,
}

/// What the scripts of all nodes of a new cluster have in common.
struct Layout<'a> {
    system: &'a System,
    places: Vec<Place<'a>>,
    certificates: Option<TempDir>,
    storage: Storage,
    cluster_id: String,
    secret: String,
}

impl<'a> Layout<'a> {
    fn new(system: &'a System, inventory: &'a Inventory) -> Result<Layout<'a>> {
        let mut places = Vec::new();
        for (id, (host, ip)) in (1..=system.nodes).zip(inventory.servers.iter().cycle()) {
            let port = inventory.first_port + (id - 1) * PORTS_PER_NODE;
            places.push(Place { id, host, address: SocketAddr::new(*ip, port) });
        }

        let ips = Vec::from_iter(places.iter().map(|place| place.address.ip()));
        let certificates = system.tls.then(|| issue_certificates(&ips)).transpose()?;
        Ok(Layout {
            system,
            places,
            certificates,
            storage: inventory.storage,
            cluster_id: random_hex()?,
            secret: random_hex()?,
        })
    }

    /// Copies the program and the certificates to a node's host, and returns the node's script.
    fn prepare(&self, place: &Place<'_>) -> Result<Script> {
        let System { env, functions, start, is_leader, .. } = self.system;
        let data_root: String = match self.storage {
            Storage::Memory => place.host.call(Request::MemoryDir)?,
            Storage::Volume => place.host.call(Request::VolumeDir(place.id))?,
            Storage::Disk | Storage::Limited(_) => place.host.facts.dir.clone(),
        };

        let mut variables = self.variables(place, &data_root)?;
        variables.extend(env.iter().map(|(name, value)| (name.as_str(), value.clone())));

        let export = |(name, value): (&str, String)| format!("export {name}={}\n", quote(&value));
        let exports = String::from_iter(variables.into_iter().map(export));
        let prelude = format!("{exports}{PRELUDE}\n{functions}");
        Ok(Script {
            prelude,
            start: start.clone(),
            is_leader: is_leader.clone(),
            data_root: data_root.into(),
            storage: self.storage,
        })
    }

    fn variables(
        &self,
        &Place { id, host, address }: &Place<'_>,
        data_root: &str,
    ) -> Result<BTreeMap<&str, String>> {
        let program = host.upload(&self.system.program)?;
        let tls_dir = self.certificates.as_ref().map(|dir| host.upload(dir.path())).transpose()?;
        let member = |Place { id, address, .. }: &Place<'_>| {
            format!("{id} {} {}", address.ip(), address.port())
        };

        Ok(BTreeMap::from([
            ("PROGRAM", program),
            ("TLS", tls_dir.unwrap_or_default()),
            ("DATA", format!("{data_root}/{}-{id}", &self.cluster_id[..8])),
            ("NODE", id.to_string()),
            ("NODES", self.system.nodes.to_string()),
            ("ADDRESS", address.ip().to_string()),
            ("PORT", address.port().to_string()),
            ("MEMBERS", Vec::from_iter(self.places.iter().map(member)).join("\n")),
            ("PROTOCOL", self.system.protocol.name().into()),
            ("CLUSTER_ID", self.cluster_id.clone()),
            ("SECRET", self.secret.clone()),
            ("SHARED_CORES", self.shared_cores(host).unwrap_or_default()),
        ]))
    }

    /// Each node's share of the cores, if several nodes run on the machine of `host`.
    fn shared_cores(&self, host: &Host) -> Option<String> {
        let is_on_machine = |place: &&Place<'_>| place.host.facts.boot_id == host.facts.boot_id;
        let node_count = self.places.iter().filter(is_on_machine).count();
        (node_count > 1).then(|| (host.facts.cores / node_count).max(1).to_string())
    }
}

/// Reads a program on this machine into new pages of memory. Without this step, two copies of one
/// file have differed by 3 to 5 % in CPU time, over all runs of a comparison.
fn reload_into_page_cache(program: &Path) -> io::Result<()> {
    let mut file = File::open(program)?;
    file.sync_data()?; // The kernel keeps dirty pages.
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
    io::copy(&mut file, &mut io::sink()).map(drop)
}

fn random_hex() -> Result<String> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(hex::encode(bytes))
}

/// Writes `ca.pem`, and a `.pem` and a `.key` file for `client` and for each `node-N`.
fn issue_certificates(addresses: &[IpAddr]) -> Result<TempDir> {
    let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o700);
    let dir = tempfile::Builder::new().permissions(owner_only).tempdir()?;

    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(params, KeyPair::generate()?)?;
    fs::write(dir.path().join("ca.pem"), authority.pem())?;

    let issue = |name: &str, alternative_names: Vec<String>| {
        let mut params = CertificateParams::new(alternative_names)?;
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &authority)?;

        fs::write(dir.path().join(format!("{name}.pem")), certificate.pem())?;
        fs::write(dir.path().join(format!("{name}.key")), key.serialize_pem())?;
        anyhow::Ok(())
    };
    for (id, ip) in (1..).zip(addresses) {
        issue(&format!("node-{id}"), vec![format!("node-{id}.quorate"), ip.to_string()])?;
    }
    issue("client", vec!["client".into()])?;
    Ok(dir)
}

impl Deployment {
    /// Returns before the nodes serve. If there are fewer hosts than nodes, several nodes share a
    /// host.
    pub fn start(system: &System, inventory: &Inventory) -> Result<Deployment> {
        // Without this step, the run is still valid.
        let _ = reload_into_page_cache(&system.program);

        let layout = Layout::new(system, inventory)?;
        let scripts = in_parallel(&layout.places, |place| layout.prepare(place));

        // If a node cannot start, dropping this value stops the others.
        let mut deployment = Deployment {
            system: system.clone(),
            nodes: Vec::new(),
            certificates: layout.certificates,
            startup_time: Duration::ZERO,
        };
        for (Place { host, address, .. }, script) in layout.places.into_iter().zip(scripts) {
            let process = Process::start(host.clone(), script?)?;
            deployment.nodes.push(RunningNode { process, address });
        }
        Ok(deployment)
    }

    /// The nodes, with their addresses for this protocol.
    pub fn nodes(&self, protocol: Protocol) -> Result<Vec<Node>> {
        let to_node = |(id, node): (u64, &RunningNode)| {
            let address = |key: &str| Some(node.address_at(*self.system.ports.get(key)?));
            Some(Node {
                id,
                process: Some(node.process.clone()),
                address: address(protocol.cluster_file_key())?,
                admin: address("admin"),
                agent: address("consul"),
            })
        };

        let nodes: Option<_> = (1..).zip(&self.nodes).map(to_node).collect();
        nodes.with_context(|| format!("{} has no port for {}", self.system.name, protocol.name()))
    }

    /// The contents of a `cluster.json` for this cluster.
    pub fn describe(&self) -> Result<Value> {
        let mut entries = Vec::new();
        for (id, node) in (1..).zip(&self.nodes) {
            let data_dir = node.process.run("pwd")?;
            let mut entry = json!({ "id": id, "pid": node.process.pid(), "data": data_dir });
            for (key, port_offset) in &self.system.ports {
                entry[key] = json!(node.address_at(*port_offset));
            }
            entries.push(entry);
        }
        Ok(json!({ "nodes": entries }))
    }

    pub fn processes(&self) -> Vec<Process> {
        self.nodes.iter().map(|node| node.process.clone()).collect()
    }

    pub fn add_certificates(&self, credentials: &mut Credentials) {
        if let Some(dir) = &self.certificates {
            [credentials.tls_ca, credentials.tls_cert, credentials.tls_key] =
                ["ca.pem", "client.pem", "client.key"].map(|name| Some(dir.path().join(name)));
        }
    }

    pub fn version(&self) -> Option<String> {
        self.nodes[0].process.run(self.system.version.as_ref()?).ok()
    }

    /// The end of each node's output.
    pub fn logs(&self) -> Vec<String> {
        in_parallel(&self.nodes, |RunningNode { process, .. }| {
            process.run("tail -c 16384 log").unwrap_or_else(|error| format!("{error:#}"))
        })
    }

    pub fn check_running(&self) -> Result<()> {
        for (index, RunningNode { process, .. }) in self.nodes.iter().enumerate() {
            let id = index + 1;
            let name = &self.system.name;
            let host = &process.host.name;
            ensure!(
                process.is_running(),
                "node {id} of {name} on {host} has exited: {}",
                last_lines(&self.logs()[index])
            );
        }
        Ok(())
    }
}

impl Drop for Deployment {
    fn drop(&mut self) {
        in_parallel(&self.nodes, |RunningNode { process, .. }| process.stop());
        // Wait for the disk, so that the removal does not disturb the next measurement.
        in_parallel(&self.nodes, |RunningNode { process, .. }| {
            process.run(r#"cd ..; rm -rf "$DATA"; sync -f ."#).ok()
        });
    }
}
