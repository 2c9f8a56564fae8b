//! Converts Consul's keys into the settings of a client agent.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use quorate_doors::consul::datacenters::{self, host_and_port};
use quorate_doors::consul::local::Change;
use rustls::ClientConfig;
use serde_json::{Map, Value};

use super::super::register::Definition;
use super::super::settings::Settings;

/// Consul's gossip port, which old files name in `retry_join`.
const GOSSIP_PORT: u16 = 8301;

pub struct Plan {
    pub data: PathBuf,
    pub name: String,
    pub id: Option<String>,
    /// Empty lets the servers use the address that the agent calls from.
    pub address: String,
    pub meta: Map<String, Value>,
    pub datacenter: String,
    pub http: Option<SocketAddr>,
    pub dns: Option<SocketAddr>,
    pub recursors: Vec<SocketAddr>,
    /// The HTTP addresses of servers.
    pub servers: Vec<(String, u16)>,
    pub tls: Option<Arc<ClientConfig>>,
    pub has_acl: bool,
    pub default_token: String,
    pub agent_token: String,
    /// Clients may register script checks.
    pub scripts: bool,
    pub leaves_on_terminate: bool,
    pub leaves_on_interrupt: bool,
    /// The registrations of the files, with their tokens.
    pub definitions: Vec<(Change, String)>,
    pub log: tracing::Level,
    pub warnings: Vec<String>,
}

/// Parses a server's address in `retry_join` or `consul join`.
pub fn server(text: &str, has_tls: bool) -> Result<(String, u16), String> {
    let usual = if has_tls { 8501 } else { 8500 };
    let (host, port) =
        host_and_port(text, usual).map_err(|why| format!("{why}; cloud auto-join is not supported"))?;
    Ok((host, if port == GOSSIP_PORT { usual } else { port }))
}

impl Plan {
    pub fn of(mut settings: Settings, mut warnings: Vec<String>) -> Result<Plan, String> {
        if settings.data.is_empty() {
            return Err("data_dir cannot be empty".into());
        }
        if settings.http_at.starts_with("unix://") {
            return Err(
                "addresses.http: a client agent cannot listen on a Unix socket; use a loopback address"
                    .into(),
            );
        }
        if settings.https > 0 {
            warnings.push("ports.https has no effect: a client agent serves only HTTP".into());
        }
        if settings.only_passing || settings.node_ttl.is_some() || !settings.service_ttls.is_empty() {
            warnings.push("dns_config has no effect on a client agent: set it on the servers".into());
        }
        let http = settings.place(&settings.http_at, settings.http)?.at();
        let open = http.filter(|at| !at.ip().is_loopback() && !settings.has_acl);
        warnings
            .extend(open.map(|at| format!("any client that reaches {at} can read and change everything")));
        let tls = settings.tls.guards_servers.map(|key| {
            let files = &settings.tls.usual;
            if files.ca.is_empty() {
                return Err(format!("{key} needs tls.defaults.ca_file"));
            }
            let own = (!files.cert.is_empty()).then(|| (Path::new(&files.cert), Path::new(&files.key)));
            quorate_tls::client(Path::new(&files.ca), own).map_err(|why| why.to_string())
        });
        let tls = tls.transpose()?;
        let servers = settings
            .join
            .iter()
            .map(|text| server(text, tls.is_some()).map_err(|why| format!("retry_join: {why}")));
        let recursor = |text: &String| {
            let at = host_and_port(text, 53)
                .ok()
                .and_then(|(host, port)| Some(SocketAddr::new(host.parse().ok()?, port)));
            at.ok_or_else(|| format!("recursors: {text:?} is neither ADDRESS nor ADDRESS:PORT"))
        };
        let allows_scripts = settings.scripts || settings.local_scripts;
        let define = |definition: &Definition| {
            let wrong = |why: &str| format!("the definition of {:?}: {why}", definition.id());
            match Change::read(definition.path, "", definition.body.to_string().as_bytes()) {
                Ok(Some(change)) if allows_scripts || !change.has_script() => {
                    Ok((change, definition.token.clone()))
                }
                Ok(_) => Err(wrong("scripts are disabled on this agent; set enable_local_script_checks")),
                Err(refused) => Err(wrong(&refused.text)),
            }
        };
        settings.definitions.sort_by_key(|one| !one.path.contains("service"));
        let address =
            [&settings.advertise, &settings.bind].into_iter().find_map(|text| text.parse::<IpAddr>().ok());
        let name = match &*settings.name {
            "" => std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default().trim().to_owned(),
            name => name.to_owned(),
        };
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!("node_name: {name:?} is not a name of printable ASCII characters"));
        }
        Ok(Plan {
            name,
            id: settings.id.clone(),
            address: address.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string()).unwrap_or_default(),
            datacenter: datacenters::name(&settings.datacenter)
                .map_err(|why| format!("datacenter: {why}"))?,
            http,
            dns: settings.place(&settings.dns_at, settings.dns)?.at(),
            recursors: settings.recursors.iter().map(recursor).collect::<Result<_, _>>()?,
            servers: servers.collect::<Result<_, _>>()?,
            tls,
            has_acl: settings.has_acl,
            scripts: settings.scripts,
            leaves_on_terminate: settings.leaves_on_terminate,
            leaves_on_interrupt: !settings.stays_on_interrupt,
            definitions: settings.definitions.iter().map(define).collect::<Result<_, _>>()?,
            log: settings
                .log_level()
                .parse()
                .map_err(|_| format!("log_level: {:?} is not a level", settings.log))?,
            warnings,
            data: settings.data.into(),
            meta: settings.meta,
            default_token: settings.token,
            agent_token: settings.agent_token,
        })
    }
}
