//! Converts Consul's settings into the configuration of a client agent.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use quorate_doors::consul::datacenters::{self, host_and_port};
use quorate_doors::consul::local::Change;
use rustls::ClientConfig;
use serde_json::{Map, Value};

use super::super::register::Definition;
use super::super::settings::Settings;

/// Consul's gossip port. Existing configuration files may name it in `retry_join`. The agent then
/// connects to the default HTTP or HTTPS port instead.
const GOSSIP_PORT: u16 = 8301;

pub struct AgentConfig {
    pub data_dir: PathBuf,
    pub name: String,
    pub id: Option<String>,
    /// The advertised address. If the address is empty, the servers use the source address of the
    /// agent's connection.
    pub address: String,
    pub meta: Map<String, Value>,
    pub datacenter: String,
    pub http: Option<SocketAddr>,
    pub dns: Option<SocketAddr>,
    pub recursors: Vec<SocketAddr>,
    /// The host and the HTTP port of each configured server.
    pub servers: Vec<(String, u16)>,
    pub tls: Option<Arc<ClientConfig>>,
    pub has_acl: bool,
    pub default_token: String,
    pub agent_token: String,
    /// Whether clients may register script checks.
    pub allows_scripts: bool,
    pub leaves_on_terminate: bool,
    pub leaves_on_interrupt: bool,
    /// The services and checks defined in the configuration files, each with its token.
    pub definitions: Vec<(Change, String)>,
    pub log_level: tracing::Level,
    pub warnings: Vec<String>,
}

/// Parses a server's address, as given in `retry_join` or to `consul join`, into a host and a port.
pub fn parse_server(text: &str, has_tls: bool) -> Result<(String, u16)> {
    let default_port = if has_tls { 8501 } else { 8500 };
    let (host, port) = host_and_port(text, default_port)
        .map_err(|error| anyhow!("{error}; cloud auto-join is not supported"))?;
    Ok((host, if port == GOSSIP_PORT { default_port } else { port }))
}

impl AgentConfig {
    pub fn from_settings(mut settings: Settings, mut warnings: Vec<String>) -> Result<AgentConfig> {
        if settings.data_dir.is_empty() {
            bail!("data_dir cannot be empty");
        }
        if settings.http_addr.starts_with("unix://") {
            bail!(
                "addresses.http: a client agent cannot listen on a Unix socket; use a loopback \
                 address"
            );
        }
        if settings.https_port > 0 {
            warnings.push("ports.https has no effect: a client agent serves only HTTP".into());
        }
        if settings.only_passing || settings.node_ttl.is_some() || !settings.service_ttls.is_empty()
        {
            warnings
                .push("dns_config has no effect on a client agent: set it on the servers".into());
        }
        let http = settings.listen_address(&settings.http_addr, settings.http_port)?.address();
        if let Some(address) =
            http.filter(|address| !address.ip().is_loopback() && !settings.has_acl)
        {
            warnings
                .push(format!("any client that reaches {address} can read and change everything"));
        }
        let tls = settings.tls.server_tls_setting.map(|key| {
            let files = &settings.tls.defaults;
            if files.ca.is_empty() {
                bail!("{key} needs tls.defaults.ca_file");
            }
            let client_cert =
                (!files.cert.is_empty()).then(|| (Path::new(&files.cert), Path::new(&files.key)));
            Ok(quorate_tls::client_config(Path::new(&files.ca), client_cert)?)
        });
        let tls = tls.transpose()?;
        let servers = settings
            .join_addresses
            .iter()
            .map(|text| parse_server(text, tls.is_some()).context("retry_join"));
        let parse_recursor = |text: &String| {
            let addr = host_and_port(text, 53)
                .ok()
                .and_then(|(host, port)| Some(SocketAddr::new(host.parse().ok()?, port)));
            addr.with_context(|| format!("recursors: {text:?} is neither ADDRESS nor ADDRESS:PORT"))
        };
        let allows_scripts = settings.allows_scripts || settings.allows_local_scripts;
        let parse_definition = |definition: &Definition| {
            let definition_error =
                |error: &str| anyhow!("the definition of {:?}: {error}", definition.id());
            match Change::parse(definition.path, "", definition.body.to_string().as_bytes()) {
                Ok(Some(change)) if allows_scripts || !change.has_script() => {
                    Ok((change, definition.token.clone()))
                }
                Ok(_) => Err(definition_error(
                    "scripts are disabled on this agent; set enable_local_script_checks",
                )),
                Err(api_error) => Err(definition_error(&api_error.text)),
            }
        };
        settings.definitions.sort_by_key(|definition| !definition.path.contains("service"));
        let address = [&settings.advertise_addr, &settings.bind_addr]
            .into_iter()
            .find_map(|text| text.parse::<IpAddr>().ok());
        let name = match &*settings.name {
            "" => std::fs::read_to_string("/proc/sys/kernel/hostname")
                .unwrap_or_default()
                .trim()
                .to_owned(),
            name => name.to_owned(),
        };
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            bail!("node_name: {name:?} is not a name of printable ASCII characters");
        }
        let level_error = |_| anyhow!("log_level: {:?} is not a level", settings.raw_log_level);
        Ok(AgentConfig {
            name,
            id: settings.id.clone(),
            address: address
                .filter(|ip| !ip.is_unspecified())
                .map(|ip| ip.to_string())
                .unwrap_or_default(),
            datacenter: datacenters::parse_name(&settings.datacenter).context("datacenter")?,
            http,
            dns: settings.listen_address(&settings.dns_addr, settings.dns_port)?.address(),
            recursors: settings.recursors.iter().map(parse_recursor).collect::<Result<_, _>>()?,
            servers: servers.collect::<Result<_, _>>()?,
            tls,
            has_acl: settings.has_acl,
            allows_scripts: settings.allows_scripts,
            leaves_on_terminate: settings.leaves_on_terminate,
            leaves_on_interrupt: !settings.skip_leave_on_interrupt,
            definitions: settings
                .definitions
                .iter()
                .map(parse_definition)
                .collect::<Result<_, _>>()?,
            log_level: settings.log_level().parse().map_err(level_error)?,
            warnings,
            data_dir: settings.data_dir.into(),
            meta: settings.meta,
            default_token: settings.default_token,
            agent_token: settings.agent_token,
        })
    }
}
