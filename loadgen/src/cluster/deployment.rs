//! Starts the nodes of a system on the hosts of an inventory, with empty data directories.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tempfile::TempDir;

use super::leader::Node;
use super::system::{PORTS_PER_NODE, System};
use crate::drivers::security::Credentials;
use crate::hosts::inventory::Inventory;
use crate::hosts::link::last_lines;
use crate::hosts::{Process, Script, in_parallel, quote};
use crate::types::Protocol;

/// `members FORMAT` prints a line for each node, in which `$id`, `$address` and `$port` are
/// replaced.
const PRELUDE: &str = r#"set -e; ulimit -n "$(ulimit -Hn)" || true; mkdir -p "$DATA"; cd "$DATA"
members() { echo "$MEMBERS" | while read -r id address port; do eval "echo \"$1\""; done; }"#;

/// A running cluster. Dropping it kills the nodes and removes their data.
pub struct Deployment {
    pub system: System,
    /// Each node with the first of its ports.
    nodes: Vec<(Process, SocketAddr)>,
    certificates: Option<TempDir>,
    /// The time from the start of the processes until all accepted writes.
    pub startup_time: Duration,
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
    let nodes = (1..)
        .zip(addresses)
        .map(|(id, ip)| (format!("node-{id}"), vec![format!("node-{id}.quorate"), ip.to_string()]));
    for (name, alternative_names) in nodes.chain([("client".into(), vec!["client".into()])]) {
        let mut params = CertificateParams::new(alternative_names)?;
        let key = KeyPair::generate()?;
        params.distinguished_name.push(DnType::CommonName, &name);
        fs::write(
            dir.path().join(format!("{name}.pem")),
            params.signed_by(&key, &authority)?.pem(),
        )?;
        fs::write(dir.path().join(format!("{name}.key")), key.serialize_pem())?;
    }
    Ok(dir)
}

impl Deployment {
    /// Returns before the nodes serve. If there are fewer hosts than nodes, several nodes share a
    /// host.
    pub fn start(system: &System, inventory: &Inventory) -> Result<Deployment> {
        let places = Vec::from_iter((1..=system.nodes).zip(inventory.servers.iter().cycle()).map(
            |(id, (host, ip))| {
                (id, host, SocketAddr::new(*ip, inventory.first_port + (id - 1) * PORTS_PER_NODE))
            },
        ));
        let addresses = Vec::from_iter(places.iter().map(|(.., address)| address.ip()));
        let certificates = system.tls.then(|| issue_certificates(&addresses)).transpose()?;
        let members = Vec::from_iter(
            places
                .iter()
                .map(|(id, _, address)| format!("{id} {} {}", address.ip(), address.port())),
        );
        let cluster_id = random_hex()?;
        let secret = random_hex()?;
        let scripts = in_parallel(&places, |(id, host, address)| {
            let machine_nodes = places
                .iter()
                .filter(|(_, other, _)| other.facts.boot_id == host.facts.boot_id)
                .count();
            let mut env = BTreeMap::from([
                ("PROGRAM", host.upload(&system.program)?),
                (
                    "TLS",
                    certificates
                        .as_ref()
                        .map_or(Ok(String::new()), |dir| host.upload(dir.path()))?,
                ),
                ("DATA", format!("{}/{}-{id}", host.facts.dir, &cluster_id[..8])),
                ("NODE", id.to_string()),
                ("NODES", system.nodes.to_string()),
                ("ADDRESS", address.ip().to_string()),
                ("PORT", address.port().to_string()),
                ("MEMBERS", members.join("\n")),
                ("PROTOCOL", system.protocol.name().into()),
                ("CLUSTER_ID", cluster_id.clone()),
                ("SECRET", secret.clone()),
            ]);
            let shared_cores =
                (machine_nodes > 1).then(|| (host.facts.cores / machine_nodes).max(1).to_string());
            env.insert("SHARED_CORES", shared_cores.unwrap_or_default());
            env.extend(system.env.iter().map(|(name, value)| (name.as_str(), value.clone())));
            let exports = String::from_iter(
                env.iter().map(|(name, value)| format!("export {name}={}\n", quote(value))),
            );
            anyhow::Ok(Script {
                prelude: format!("{exports}{PRELUDE}\n{}", system.functions),
                start: system.start.clone(),
                is_leader: system.is_leader.clone(),
            })
        });
        let mut deployment = Deployment {
            system: system.clone(),
            nodes: Vec::new(),
            certificates,
            startup_time: Duration::ZERO,
        };
        for ((_, host, address), script) in places.into_iter().zip(scripts) {
            deployment.nodes.push((Process::start(host.clone(), script?)?, address));
        }
        Ok(deployment)
    }

    /// The nodes, with their addresses for this protocol.
    pub fn nodes(&self, protocol: Protocol) -> Result<Vec<Node>> {
        let to_node = |(id, (process, first)): (u64, &(Process, SocketAddr))| {
            let address = |key: &str| {
                Some(SocketAddr::new(first.ip(), first.port() + self.system.ports.get(key)?))
            };
            let admin = address("admin");
            let agent = address("consul");
            let process = Some(process.clone());
            Some(Node { id, process, address: address(protocol.cluster_file_key())?, admin, agent })
        };
        let nodes: Option<_> = (1..).zip(&self.nodes).map(to_node).collect();
        nodes.with_context(|| format!("{} has no port for {}", self.system.name, protocol.name()))
    }

    pub fn processes(&self) -> Vec<Process> {
        self.nodes.iter().map(|(process, _)| process.clone()).collect()
    }

    pub fn add_certificates(&self, credentials: &mut Credentials) {
        if let Some(dir) = &self.certificates {
            [credentials.tls_ca, credentials.tls_cert, credentials.tls_key] =
                ["ca.pem", "client.pem", "client.key"].map(|name| Some(dir.path().join(name)));
        }
    }

    pub fn version(&self) -> Option<String> {
        self.nodes[0].0.run(self.system.version.as_ref()?).ok()
    }

    /// The end of each node's output.
    pub fn logs(&self) -> Vec<String> {
        in_parallel(&self.nodes, |(process, _)| {
            process.run("tail -c 16384 log").unwrap_or_else(|error| format!("{error:#}"))
        })
    }

    pub fn check_running(&self) -> Result<()> {
        for (index, (process, _)) in self.nodes.iter().enumerate() {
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
        in_parallel(&self.nodes, |(process, _)| process.stop());
        // Wait for the disk, so that the removal does not disturb the next measurement.
        in_parallel(&self.nodes, |(process, _)| {
            process.run(r#"cd ..; rm -rf "$DATA"; sync -f ."#).ok()
        });
    }
}
