//! Converts Consul's settings into the configuration of a client agent.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::meter::Meter;
use quorate_consul::door::datacenters::{self, host_and_port};
use quorate_consul::door::local::Change;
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
        let http = http_address(&settings)?;
        add_warnings(&settings, http, &mut warnings);
        let tls = tls_config(&settings)?;

        // Services come first, because a check may refer to a service.
        settings.definitions.sort_by_key(|definition| !definition.path.contains("service"));
        let allows_scripts = settings.allows_scripts || settings.allows_local_scripts;
        let definitions =
            settings.definitions.iter().map(|item| parse_definition(item, allows_scripts));

        let recursors = settings.recursors.iter().map(|text| parse_recursor(text));
        let servers = settings.join_addresses.iter().map(|text| parse_server(text, tls.is_some()));
        let level_error = |_| anyhow!("log_level: {:?} is not a level", settings.raw_log_level);

        Ok(AgentConfig {
            name: node_name(&settings)?,
            id: settings.id.clone(),
            address: advertised_address(&settings),
            datacenter: datacenters::parse_name(&settings.datacenter).context("datacenter")?,
            http,
            dns: settings.listen_address(&settings.dns_addr, settings.dns_port)?.address(),
            recursors: recursors.collect::<Result<_>>()?,
            servers: servers.collect::<Result<_>>().context("retry_join")?,
            tls,
            has_acl: settings.has_acl,
            allows_scripts: settings.allows_scripts,
            leaves_on_terminate: settings.leaves_on_terminate,
            leaves_on_interrupt: !settings.skip_leave_on_interrupt,
            definitions: definitions.collect::<Result<_>>()?,
            log_level: settings.log_level().parse().map_err(level_error)?,
            warnings,
            data_dir: settings.data_dir.into(),
            meta: settings.meta,
            default_token: settings.default_token,
            agent_token: settings.agent_token,
        })
    }
}

fn http_address(settings: &Settings) -> Result<Option<SocketAddr>> {
    if settings.http_addr.starts_with("unix://") {
        bail!(
            "addresses.http: a client agent cannot listen on a Unix socket; use a loopback address"
        );
    }
    Ok(settings.listen_address(&settings.http_addr, settings.http_port)?.address())
}

fn add_warnings(settings: &Settings, http: Option<SocketAddr>, warnings: &mut Vec<String>) {
    if settings.https_port > 0 {
        warnings.push("ports.https has no effect: a client agent serves only HTTP".into());
    }
    if settings.only_passing || settings.node_ttl.is_some() || !settings.service_ttls.is_empty() {
        warnings.push("dns_config has no effect on a client agent: set it on the servers".into());
    }
    if let Some(address) = http.filter(|address| !address.ip().is_loopback() && !settings.has_acl) {
        warnings.push(format!("any client that reaches {address} can read and change everything"));
    }
}

/// Returns the TLS configuration for connections to the servers, if a key demands TLS.
fn tls_config(settings: &Settings) -> Result<Option<Arc<ClientConfig>>> {
    let Some(key) = settings.tls.server_tls_setting else { return Ok(None) };
    let files = &settings.tls.defaults;
    if files.ca.is_empty() {
        bail!("{key} needs tls.defaults.ca_file");
    }

    let client_cert =
        (!files.cert.is_empty()).then(|| (Path::new(&files.cert), Path::new(&files.key)));
    Ok(Some(quorate_tls::client_config(Path::new(&files.ca), client_cert)?))
}

/// Returns the configured name, or else the host's.
fn node_name(settings: &Settings) -> Result<String> {
    let mut name = settings.name.clone();
    if name.is_empty() {
        let host_name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        name = host_name.trim().to_owned();
    }

    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
        bail!("node_name: {name:?} is not a name of printable ASCII characters");
    }
    Ok(name)
}

fn advertised_address(settings: &Settings) -> String {
    let mut candidates = [&settings.advertise_addr, &settings.bind_addr].into_iter();
    match candidates.find_map(|text| text.parse::<IpAddr>().ok()) {
        Some(ip) if !ip.is_unspecified() => ip.to_string(),
        _ => String::new(),
    }
}

fn parse_recursor(text: &str) -> Result<SocketAddr> {
    let parts = host_and_port(text, 53).ok();
    let address = parts.and_then(|(host, port)| Some(SocketAddr::new(host.parse().ok()?, port)));
    address.with_context(|| format!("recursors: {text:?} is neither ADDRESS nor ADDRESS:PORT"))
}

/// Returns the registration of a service or a check, and its token.
fn parse_definition(definition: &Definition, allows_scripts: bool) -> Result<(Change, String)> {
    let body = definition.body.to_string();
    let error = match Change::parse(definition.path, "", body.as_bytes(), &Meter::unlimited()) {
        Ok(Some(change)) if allows_scripts || !change.has_script() => {
            return Ok((change, definition.token.clone()));
        }
        Ok(_) => "scripts are disabled on this agent; set enable_local_script_checks".to_owned(),
        Err(api_error) => api_error.text.to_string(),
    };
    bail!("the definition of {:?}: {error}", definition.id())
}
