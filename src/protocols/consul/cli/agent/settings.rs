//! Converts Consul's keys into a configuration of `quorate serve`, and a list of services and
//! checks to register.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::checksum::hash128;
use quorate_base::keys::{Listen, default_conns_per_address};
use quorate_base::parse_duration;
use quorate_consul::door::permissions::AclMode;
use quorate_consul::door::{LISTENER, TLS_LISTENER, datacenters};
use quorate_consul::{Consul, Dns};
use quorate_server::config::{self, ClientAuth, Config, HostTls, RawConfig};
use quorate_server::{Registry, detect_topology};
use serde_json::{Map, Value};

use super::register::{Definition, Endpoint};
use super::tls::TlsSettings;
use super::values::append_list;

/// The values of Consul's settings, before validation. Start from `Settings::new`, which has
/// Consul's defaults.
#[derive(Default)]
pub struct Settings {
    pub is_server: bool,
    pub is_dev: bool,
    pub data_dir: String,
    pub name: String,
    pub client_addr: String,
    pub bind_addr: String,
    pub advertise_addr: String,
    pub http_port: i64,
    pub https_port: i64,
    pub dns_port: i64,
    pub http_addr: String,
    pub https_addr: String,
    pub dns_addr: String,
    pub recursors: Vec<String>,
    pub tls: TlsSettings,
    /// The expected number of servers.
    pub bootstrap_expect: i64,
    pub raw_log_level: String,
    /// The maximum number of connections from one address, or -1 for the default.
    pub conns_per_address: i64,
    pub allows_scripts: bool,
    pub has_acl: bool,
    pub default_policy: String,
    /// The secret of the initial management token.
    pub management_token: String,
    /// The secret of the token used for requests that carry no token.
    pub default_token: String,
    /// The token for a client agent's own requests.
    pub agent_token: String,
    pub datacenter: String,
    /// The servers of other datacenters, as `NAME=ADDRESS`.
    pub datacenters: Vec<String>,
    pub id: Option<String>,
    pub meta: Map<String, Value>,
    /// The addresses of the servers that a client agent contacts first.
    pub join_addresses: Vec<String>,
    pub allows_local_scripts: bool,
    pub leaves_on_terminate: bool,
    pub skip_leave_on_interrupt: bool,
    pub only_passing: bool,
    pub enable_truncate: bool,
    pub node_ttl: Option<u32>,
    pub service_ttls: Vec<String>,
    pub definitions: Vec<Definition>,
    pub members: Vec<String>,
    /// The path of the file with the members' secret.
    pub peer_secret_file: String,
    /// A file with additional `quorate serve` settings.
    pub extra_config: Option<PathBuf>,
}

fn parse_seconds(value: &Value) -> Result<u32> {
    let duration = parse_duration(value.as_str().context("is not a duration, such as 10s")?)?;
    Ok((duration.0 / 1_000_000_000) as u32)
}

impl Settings {
    pub fn new() -> Settings {
        Settings {
            client_addr: "127.0.0.1".into(),
            http_port: 8500,
            https_port: -1,
            dns_port: 8600,
            raw_log_level: "info".into(),
            conns_per_address: -1,
            default_policy: "allow".into(),
            datacenter: datacenters::DEFAULT_NAME.into(),
            leaves_on_terminate: true,
            ..Settings::default()
        }
    }

    pub fn set_node_ttl(&mut self, value: &Value) -> Result<()> {
        self.node_ttl = Some(parse_seconds(value)?);
        Ok(())
    }

    pub fn set_service_ttl(&mut self, value: &Value) -> Result<()> {
        for (name, ttl) in value.as_object().context("is not an object")? {
            self.service_ttls.push(format!("{name}={}", parse_seconds(ttl)?));
        }
        Ok(())
    }

    pub fn set_node_id(&mut self, value: &Value) -> Result<()> {
        let id = value.as_str().context("is not a string")?.to_ascii_lowercase();
        let is_uuid = id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && id.chars().all(|c| c == '-' || c.is_ascii_hexdigit());
        self.id = is_uuid.then_some(id);
        if is_uuid || value == "" { Ok(()) } else { bail!("is not a UUID") }
    }

    /// Adds node metadata, given as an object or as `KEY:VALUE` from the command line.
    pub fn set_node_meta(&mut self, value: &Value) -> Result<()> {
        if let Some(pair) = value.as_str() {
            let (key, value) = pair.split_once(':').unwrap_or((pair, ""));
            self.meta.insert(key.into(), value.into());
            return Ok(());
        }
        for (key, value) in value.as_object().context("is not an object")? {
            self.meta.insert(
                key.clone(),
                value.as_str().map_or_else(|| value.to_string(), Into::into).into(),
            );
        }
        Ok(())
    }

    /// Adds the servers of other datacenters. In a file, `value` is an object that maps each
    /// datacenter's name to its addresses. On the command line, it has the form `NAME=ADDRESS,...`.
    pub fn add_datacenters(&mut self, value: &Value) -> Result<()> {
        let Some(items) = value.as_object() else {
            return append_list(value, &mut self.datacenters);
        };
        for (name, addresses) in items {
            let mut servers = Vec::new();
            append_list(addresses, &mut servers)?;
            self.datacenters.extend(servers.iter().map(|address| format!("{name}={address}")));
        }
        Ok(())
    }

    pub fn log_level(&self) -> String {
        Some(self.raw_log_level.to_ascii_lowercase())
            .filter(|level| level != "err")
            .unwrap_or("error".into())
    }

    /// Applies the `verify_incoming` key called `name`, which covers both HTTPS clients and
    /// connections between servers.
    pub fn set_verify_incoming(&mut self, name: &'static str, value: &Value) -> Result<()> {
        self.tls.defaults.set_verify_incoming(value)?;
        self.tls.require_server_tls(name, value)
    }

    /// Adds the definition of one service or check, or an array of such definitions.
    pub fn add_definitions(&mut self, value: &Value, is_service: bool) -> Result<()> {
        let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        for body in items {
            let token =
                body.as_object().context("is not an object")?.get("token").and_then(Value::as_str);
            let path =
                if is_service { "/v1/agent/service/register" } else { "/v1/agent/check/register" };
            self.definitions.push(Definition {
                path,
                token: token.unwrap_or_default().into(),
                body: body.clone(),
            });
        }
        Ok(())
    }

    /// Returns the listen address for `port`. A non-empty `address` overrides `client_addr`. A port
    /// of 0 or less disables the listener.
    pub fn listen_address(&self, address: &str, port: i64) -> Result<Listen> {
        if port <= 0 {
            return Ok(Listen::Off);
        }
        let hosts = if address.is_empty() { &self.client_addr } else { address };
        let first_host = hosts.split_whitespace().next().unwrap_or_default();
        let ip = first_host.parse::<IpAddr>();
        let ip = ip.map_err(|_| {
            anyhow!("client_addr: {hosts:?} is not an IP address; templates are not supported")
        })?;
        let port = port.try_into().map_err(|_| anyhow!("ports: {port} is not a port number"))?;
        Ok(Listen::At(SocketAddr::new(ip, port)))
    }

    /// Returns this server's id: that of the member whose host is this server's advertise or bind
    /// address.
    fn local_member_id(&self) -> Result<u8> {
        let own_host =
            if self.advertise_addr.is_empty() { &self.bind_addr } else { &self.advertise_addr };
        let is_own_member = |member: &&String| {
            let host = member.split_once('=').and_then(|(_, address)| address.rsplit_once(':'));
            host.is_some_and(|(host, _)| host.trim_matches(['[', ']']) == own_host)
        };
        let mut own_members = self.members.iter().filter(is_own_member);
        match (own_members.next(), own_members.next()) {
            (Some(member), None) => member.split('=').next().and_then(|id| id.parse().ok()),
            _ => None,
        }
        .context(
            "-members: cannot tell which member this server is; pass its address as \
            -advertise or -bind, or set `node` in -quorate-config",
        )
    }
}

/// Everything needed to start a server.
pub struct StartupPlan {
    pub config: Config,
    /// The endpoint of the plaintext HTTP API, through which `definitions` are registered.
    pub endpoint: Option<Endpoint>,
    pub definitions: Vec<Definition>,
    /// Whether the data directory is removed when the process ends.
    pub is_ephemeral: bool,
    pub warnings: Vec<String>,
}

/// The addresses on which a server listens for Consul's clients.
struct Ports {
    http: Listen,
    /// The path of a Unix socket that takes the place of `http`.
    http_socket: Option<PathBuf>,
    https: Option<SocketAddr>,
    dns: Listen,
    /// The certificate for `https`, unless the node's own applies.
    host_tls: Option<HostTls>,
}

impl Settings {
    /// Converts the settings and validates them as `quorate serve` does. `extra_args` holds the
    /// settings from `-quorate-config`.
    pub fn into_plan(mut self, registry: &Registry, extra_args: RawConfig) -> Result<StartupPlan> {
        let is_ephemeral = self.data_dir.is_empty() && self.is_dev;
        if is_ephemeral {
            let name = format!("quorate-consul-{:016x}", quorate_runtime::random());
            self.data_dir = std::env::temp_dir().join(name).display().to_string();
        }

        let has_own_tls = extra_args.engine.tls_cert.is_some();
        let mut warnings = Vec::new();
        let mut flags = RawConfig::new(registry);
        flags.engine = self.engine_args(&extra_args.engine)?;
        let ports = self.ports(has_own_tls, &mut warnings)?;
        self.warn_about_client_settings(&mut warnings);
        self.set_http_args(&mut flags, &ports, has_own_tls)?;
        self.set_dns_args(&mut flags, &ports);

        let mut defaults = RawConfig::new(registry);
        defaults.protocols.get_mut::<Consul>().consul_loopback_checks = Some(self.is_dev);
        let mut config =
            flags.or(extra_args).or(defaults).check_as_replacement(detect_topology())?;
        self.configure_doors(&mut config);
        warnings.extend(self.exposure_warning(&ports));

        let Ports { http, http_socket, https, host_tls, .. } = ports;
        config.listen_unix.extend(http_socket.clone().map(|path| (LISTENER, path)));
        if host_tls.is_some() {
            config.listen.extend(https.map(|address| (TLS_LISTENER, address)));
            config.host_tls = host_tls;
        }

        let endpoint = http_socket.map(Endpoint::Unix).or(http.address().map(Endpoint::Tcp));
        let definitions = self.into_definitions();
        Ok(StartupPlan { config, endpoint, definitions, is_ephemeral, warnings })
    }

    fn engine_args(&self, extra_args: &config::Args) -> Result<config::Args> {
        if self.data_dir.is_empty() {
            bail!("data_dir cannot be empty");
        }
        let mut args = config::Args {
            log: Some(self.log_level()),
            data: Some(self.data_dir.clone().into()),
            peer_secret: Some(&self.peer_secret_file)
                .filter(|file| !file.is_empty())
                .map(PathBuf::from),
            plaintext: Some(true),
            ..config::Args::default()
        };

        if self.members.is_empty() {
            if self.bootstrap_expect > 1 {
                bail!(
                    "bootstrap_expect is {}, and servers do not find each other by gossip here: \
                     name all of them on each, with -members 1=ADDRESS:8300,2=ADDRESS:8300 and so \
                     on",
                    self.bootstrap_expect
                );
            }
            return Ok(args);
        }

        // Hash the sorted member list, so that all founding members independently derive the same
        // cluster id.
        let mut members = self.members.clone();
        members.sort_unstable();
        args.node = Some(extra_args.node.map_or_else(|| self.local_member_id(), Ok)?);
        args.cluster = Some(format!("{:032x}", hash128(members.join("\n").as_bytes()).max(1)));
        args.members = Some(members);

        if let Some(key) = self.tls.server_tls_setting.filter(|_| extra_args.tls_cert.is_none()) {
            bail!(
                "{key} is not supported: it would not encrypt the traffic between servers. Issue \
                 each server a certificate with the name node-ID.quorate, and name it in \
                 -quorate-config (tls-cert, tls-key, tls-ca); or remove this key, and authenticate \
                 the servers with -peer-secret"
            );
        }
        Ok(args)
    }

    /// `has_own_tls` is set if `-quorate-config` names a certificate.
    fn ports(&self, has_own_tls: bool, warnings: &mut Vec<String>) -> Result<Ports> {
        let http_socket = self.http_addr.strip_prefix("unix://").filter(|_| self.http_port > 0);
        let http = match http_socket {
            Some(_) => Listen::Off,
            None => self.listen_address(&self.http_addr, self.http_port)?,
        };
        let dns = self.listen_address(&self.dns_addr, self.dns_port)?;

        // Only warn, because Consul also starts without a certificate and then fails every
        // handshake.
        let mut https = self.listen_address(&self.https_addr, self.https_port)?.address();
        if let Some(address) = https.take_if(|_| !has_own_tls && !self.tls.has_certificate()) {
            warnings.push(format!(
                "ports.https: nothing listens at {address}, because tls.defaults.cert_file is \
                 missing"
            ));
        }

        // A server uses one certificate for all its ports. Consul's HTTPS certificate therefore
        // applies only if `-quorate-config` names no certificate.
        let host_tls = match https {
            Some(_) if !has_own_tls => {
                Some(HostTls { clients: Some(self.tls.https_options()?), ..HostTls::default() })
            }
            _ => None,
        };

        if http == Listen::Off && http_socket.is_none() && !self.definitions.is_empty() {
            bail!(
                "ports.http: this port is needed to register the services and checks of agent \
                 files; enable it"
            );
        }
        Ok(Ports { http, http_socket: http_socket.map(PathBuf::from), https, dns, host_tls })
    }

    fn warn_about_client_settings(&self, warnings: &mut Vec<String>) {
        if !self.join_addresses.is_empty() {
            let warning = "retry_join has no effect on a server: there is no gossip; -members \
                names the servers";
            warnings.push(warning.into());
        }
        if self.allows_local_scripts && !self.allows_scripts {
            let warning = "enable_local_script_checks has no effect on a server: \
                enable_script_checks allows all scripts";
            warnings.push(warning.into());
        }
    }

    fn set_http_args(&self, flags: &mut RawConfig, ports: &Ports, has_own_tls: bool) -> Result<()> {
        let args = flags.protocols.get_mut::<Consul>();
        args.consul = Some(ports.http);
        args.consul_datacenter = Some(self.datacenter.clone());
        args.consul_datacenters = Some(self.datacenters.clone()).filter(|items| !items.is_empty());
        args.consul_script_checks = Some(self.allows_scripts);

        let default_limit = ports.https.map(default_conns_per_address).filter(|limit| *limit > 0);
        args.consul_max_conns_per_address =
            u32::try_from(self.conns_per_address).ok().or(default_limit);

        if has_own_tls {
            args.consul_tls = ports.https;
            flags.engine.tls_client_auth = Some(match self.tls.verifies_clients() {
                true => ClientAuth::Required,
                false => ClientAuth::Optional,
            });
        }

        if self.has_acl {
            args.consul_acl = Some(match &*self.default_policy {
                "allow" => AclMode::Allow,
                "deny" => AclMode::Deny,
                other => bail!("acl.default_policy: {other:?} is neither allow nor deny"),
            });
        }
        Ok(())
    }

    fn set_dns_args(&self, flags: &mut RawConfig, ports: &Ports) {
        let args = flags.protocols.get_mut::<Dns>();
        args.consul_dns = Some(ports.dns);
        args.consul_dns_only_passing = Some(self.only_passing);
        args.consul_dns_truncate = Some(self.enable_truncate);
        args.consul_dns_node_ttl = self.node_ttl;
        args.consul_dns_service_ttl = Some(self.service_ttls.clone());
        args.consul_dns_recursors = Some(self.recursors.clone());
    }

    /// Applies the settings for which `quorate serve` has no key.
    fn configure_doors(&self, config: &mut Config) {
        let door = config.protocols.get_mut::<Consul>();
        door.name = Some(self.name.clone()).filter(|name| !name.is_empty());
        door.node_id = self.id.clone();
        door.node_meta = self.meta.clone();
        if self.has_acl {
            door.secrets.management = self.management_token.clone();
        }

        door.secrets.default.set(&self.default_token);
        let default_token = door.secrets.default.clone();
        config.protocols.get_mut::<Dns>().token = default_token;
    }

    fn exposure_warning(&self, ports: &Ports) -> Option<String> {
        let is_public = |address: &SocketAddr| !address.ip().is_loopback();
        let http = ports.http.address().filter(is_public);
        let https = ports.https.filter(is_public).filter(|_| !self.tls.verifies_clients());

        let address = http.or(https).filter(|_| !self.has_acl)?;
        Some(format!("any client that reaches {address} can read and change everything"))
    }

    /// Returns the services and checks in the order of their registration, each with a token.
    fn into_definitions(self) -> Vec<Definition> {
        let Settings { mut definitions, default_token, management_token, .. } = self;
        let fallback_token =
            if default_token.is_empty() { management_token } else { default_token };
        for definition in definitions.iter_mut().filter(|definition| definition.token.is_empty()) {
            definition.token.clone_from(&fallback_token);
        }

        // Services come first, because a check may refer to a service.
        definitions.sort_by_key(|definition| !definition.path.contains("service"));
        definitions
    }
}

#[cfg(test)]
mod tests;
