//! Converts Consul's keys into a configuration of `quorate serve`, and a list of services and
//! checks to register.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::checksum::hash128;
use quorate_base::keys::{Listen, default_conns_per_address};
use quorate_base::parse_duration;
use quorate_doors::consul::permissions::AclMode;
use quorate_doors::consul::{LISTENER, TLS_LISTENER, datacenters};
use quorate_doors::native;
use quorate_runtime::config::{self, ClientAuth, Config, HostTls};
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

impl Settings {
    /// Converts the settings and validates them as `quorate serve` does. `extra_args` holds the
    /// settings from `-quorate-config`.
    pub fn into_plan(mut self, extra_args: config::Args) -> Result<StartupPlan> {
        let is_ephemeral = self.data_dir.is_empty() && self.is_dev;
        if is_ephemeral {
            let name = format!("quorate-consul-{:016x}", quorate_runtime::random());
            self.data_dir = std::env::temp_dir().join(name).display().to_string();
        }
        if self.data_dir.is_empty() {
            bail!("data_dir cannot be empty");
        }
        let mut args = config::Args::default();
        if !self.members.is_empty() {
            args.node = Some(extra_args.node.map_or_else(|| self.local_member_id(), Ok)?);
            self.members.sort();
            // Hash the sorted member list, so that all founding members independently derive the
            // same cluster id.
            args.cluster =
                Some(format!("{:032x}", hash128(self.members.join("\n").as_bytes()).max(1)));
            args.members = Some(std::mem::take(&mut self.members));
        } else if self.bootstrap_expect > 1 {
            bail!(
                "bootstrap_expect is {}, and servers do not find each other by gossip here: name \
                 all of them on each, with -members 1=ADDRESS:8300,2=ADDRESS:8300 and so on",
                self.bootstrap_expect
            );
        }
        let has_own_tls = extra_args.tls_cert.is_some();
        if let Some(key) =
            self.tls.server_tls_setting.filter(|_| args.members.is_some() && !has_own_tls)
        {
            bail!(
                "{key} is not supported: it would not encrypt the traffic between servers. Issue \
                 each server a certificate with the name node-ID.quorate, and name it in \
                 -quorate-config (tls-cert, tls-key, tls-ca); or remove this key, and authenticate \
                 the servers with -peer-secret"
            );
        }
        let socket_path = self
            .http_addr
            .strip_prefix("unix://")
            .filter(|_| self.http_port > 0)
            .map(PathBuf::from);
        let http = if socket_path.is_some() {
            Listen::Off
        } else {
            self.listen_address(&self.http_addr, self.http_port)?
        };
        let dns = self.listen_address(&self.dns_addr, self.dns_port)?;
        let mut warnings = Vec::new();
        let mut https = self.listen_address(&self.https_addr, self.https_port)?.address();
        // Only warn, because Consul also starts without a certificate and then fails every
        // handshake.
        if let Some(address) = https.take_if(|_| !has_own_tls && !self.tls.has_certificate()) {
            warnings.push(format!(
                "ports.https: nothing listens at {address}, because \
                    tls.defaults.cert_file is missing"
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
        if http == Listen::Off && socket_path.is_none() && !self.definitions.is_empty() {
            bail!(
                "ports.http: this port is needed to register the services and checks of agent \
                 files; enable it"
            );
        }
        if !self.join_addresses.is_empty() {
            warnings.push(
                "retry_join has no effect on a server: there is no gossip; -members names \
                    the servers"
                    .into(),
            );
        }
        if self.allows_local_scripts && !self.allows_scripts {
            warnings.push(
                "enable_local_script_checks has no effect on a server: enable_script_checks allows \
                 all scripts".into(),
            );
        }
        args.log = Some(self.log_level());
        args.data = Some(self.data_dir.into());
        args.peer_secret =
            Some(self.peer_secret_file).filter(|file| !file.is_empty()).map(PathBuf::from);
        args.plaintext = Some(true);
        let consul = &mut args.doors.consul;
        consul.consul = Some(http);
        consul.consul_datacenter = Some(self.datacenter);
        consul.consul_datacenters = Some(self.datacenters).filter(|items| !items.is_empty());
        consul.consul_script_checks = Some(self.allows_scripts);
        let default_limit = https.map(default_conns_per_address).filter(|limit| *limit > 0);
        consul.consul_max_conns_per_address =
            u32::try_from(self.conns_per_address).ok().or(default_limit);
        if has_own_tls {
            consul.consul_tls = https;
            args.tls_client_auth = Some(if self.tls.verifies_clients() {
                ClientAuth::Required
            } else {
                ClientAuth::Optional
            });
        }
        if self.has_acl {
            consul.consul_acl = Some(match &*self.default_policy {
                "allow" => AclMode::Allow,
                "deny" => AclMode::Deny,
                other => bail!("acl.default_policy: {other:?} is neither allow nor deny"),
            });
        }
        let dns_args = &mut args.doors.consul_dns;
        dns_args.consul_dns = Some(dns);
        dns_args.consul_dns_only_passing = Some(self.only_passing);
        dns_args.consul_dns_truncate = Some(self.enable_truncate);
        dns_args.consul_dns_node_ttl = self.node_ttl;
        dns_args.consul_dns_service_ttl = Some(self.service_ttls);
        dns_args.consul_dns_recursors = Some(self.recursors);

        let has_native = extra_args.doors.native.native.is_some();
        let has_admin = extra_args.admin.is_some();
        let mut defaults = config::Args::default();
        defaults.doors.zk.zk = Some(Listen::Off);
        defaults.doors.consul.consul_loopback_checks = Some(self.is_dev);
        let mut config =
            args.or(extra_args).or(defaults).check(quorate_runtime::detect_topology())?;
        // Disable the listeners that were not requested, so that several servers can run on one
        // host without port conflicts.
        config.listen.retain(|(listener, _)| has_native || *listener != native::LISTENER);
        config.admin = config.admin.filter(|_| has_admin);
        config.listen_unix.extend(socket_path.clone().map(|path| (LISTENER, path)));
        if host_tls.is_some() {
            config.listen.extend(https.map(|address| (TLS_LISTENER, address)));
            config.host_tls = host_tls;
        }
        config.doors.consul.name = Some(self.name).filter(|name| !name.is_empty());
        config.doors.consul.node_id = self.id;
        config.doors.consul.node_meta = self.meta;
        config.doors.consul.secrets.default.set(&self.default_token);
        config.doors.consul_dns.token = config.doors.consul.secrets.default.clone();
        let fallback_token = if self.default_token.is_empty() {
            &self.management_token
        } else {
            &self.default_token
        };
        self.definitions.iter_mut().filter(|definition| definition.token.is_empty()).for_each(
            |definition| {
                definition.token.clone_from(fallback_token);
            },
        );
        // Services come first, because a check may refer to a service.
        self.definitions.sort_by_key(|definition| !definition.path.contains("service"));
        let public_http = http.address().filter(|address| !address.ip().is_loopback());
        let public_https =
            https.filter(|address| !address.ip().is_loopback() && !self.tls.verifies_clients());
        if let Some(address) = public_http.or(public_https).filter(|_| !self.has_acl) {
            warnings
                .push(format!("any client that reaches {address} can read and change everything"));
        }
        if self.has_acl {
            config.doors.consul.secrets.management = self.management_token;
        }
        let endpoint = socket_path.map(Endpoint::Unix).or(http.address().map(Endpoint::Tcp));
        Ok(StartupPlan { config, endpoint, definitions: self.definitions, is_ephemeral, warnings })
    }
}

#[cfg(test)]
mod tests;
