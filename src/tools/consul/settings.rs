//! Converts Consul's keys into a configuration of `quorate serve`, and a list of services and checks to register.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use quorate_base::keys::{Listen, per_address};
use quorate_base::span;
use quorate_base::sum::hash128;
use quorate_doors::consul::{IN_TLS, LISTENER, datacenters};
use quorate_doors::native;
use quorate_drive::config::{self, ByHost, Clients, Config};
use serde_json::{Map, Value};

use super::register::{Definition, Place};
use super::tls::Tls;

/// The values as given; empty or `None` if left out.
pub struct Settings {
    pub is_server: bool,
    pub is_dev: bool,
    pub data: String,
    pub name: String,
    pub client: String,
    pub bind: String,
    pub advertise: String,
    pub http: i64,
    pub https: i64,
    pub dns: i64,
    pub http_at: String,
    pub https_at: String,
    pub dns_at: String,
    pub recursors: Vec<String>,
    pub tls: Tls,
    /// The expected number of servers.
    pub servers: i64,
    pub log: String,
    /// The maximum number of connections from one address; -1: the default.
    pub per_address: i64,
    pub scripts: bool,
    pub has_acl: bool,
    pub policy: String,
    /// Secrets of two tokens: the management token, and the default for requests that have none.
    pub management: String,
    pub token: String,
    /// The token of a client agent's own calls.
    pub agent_token: String,
    pub datacenter: String,
    /// The servers of other datacenters, as `NAME=ADDRESS`.
    pub datacenters: Vec<String>,
    pub id: Option<String>,
    pub meta: Map<String, Value>,
    /// The servers that a client agent knows at first.
    pub join: Vec<String>,
    pub local_scripts: bool,
    pub leaves_on_terminate: bool,
    pub stays_on_interrupt: bool,
    pub only_passing: bool,
    pub truncates: bool,
    pub node_ttl: Option<u32>,
    pub service_ttls: Vec<String>,
    pub definitions: Vec<Definition>,
    pub members: Vec<String>,
    /// The path of the file with the members' secret.
    pub secret: String,
    /// A file with more keys of `quorate serve`.
    pub more: Option<PathBuf>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            is_server: false,
            is_dev: false,
            data: String::new(),
            name: String::new(),
            client: "127.0.0.1".into(),
            bind: String::new(),
            advertise: String::new(),
            http: 8500,
            https: -1,
            dns: 8600,
            http_at: String::new(),
            https_at: String::new(),
            dns_at: String::new(),
            recursors: Vec::new(),
            tls: Tls::default(),
            servers: 0,
            log: "info".into(),
            per_address: -1,
            scripts: false,
            has_acl: false,
            policy: "allow".into(),
            management: String::new(),
            token: String::new(),
            agent_token: String::new(),
            datacenter: datacenters::DEFAULT.into(),
            datacenters: Vec::new(),
            id: None,
            meta: Map::new(),
            join: Vec::new(),
            local_scripts: false,
            leaves_on_terminate: true,
            stays_on_interrupt: false,
            only_passing: false,
            truncates: false,
            node_ttl: None,
            service_ttls: Vec::new(),
            definitions: Vec::new(),
            members: Vec::new(),
            secret: String::new(),
            more: None,
        }
    }
}

type Set = Result<(), String>;

pub fn text(value: &Value, place: &mut String) -> Set {
    *place = value.as_str().ok_or("is not a string")?.into();
    Ok(())
}

pub fn switch(value: &Value, place: &mut bool) -> Set {
    let raw = value.as_bool().or_else(|| value.as_str()?.parse().ok());
    *place = raw.ok_or("is neither true nor false")?;
    Ok(())
}

pub fn number(value: &Value, place: &mut i64) -> Set {
    let raw = value.as_i64().or_else(|| value.as_str()?.parse().ok());
    *place = raw.ok_or("is not a number")?;
    Ok(())
}

pub fn port(value: &Value, place: &mut i64) -> Set {
    number(value, place)?;
    if *place <= i64::from(u16::MAX) { Ok(()) } else { Err("is not a port".into()) }
}

/// On the command line the values are separated by commas.
pub fn list(value: &Value, place: &mut Vec<String>) -> Set {
    let all = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
    for one in all {
        let one = one.as_str().ok_or("is not a list of strings")?;
        place.extend(one.split(',').map(|one| one.trim().to_owned()));
    }
    Ok(())
}

fn seconds(value: &Value) -> Result<u32, String> {
    let span = span(value.as_str().ok_or("is not a duration, such as 10s")?)?;
    Ok((span.0 / 1_000_000_000) as u32)
}

impl Settings {
    pub fn node_ttl(&mut self, value: &Value) -> Set {
        self.node_ttl = Some(seconds(value)?);
        Ok(())
    }

    pub fn service_ttl(&mut self, value: &Value) -> Set {
        for (name, ttl) in value.as_object().ok_or("is not an object")? {
            self.service_ttls.push(format!("{name}={}", seconds(ttl)?));
        }
        Ok(())
    }

    pub fn node_id(&mut self, value: &Value) -> Set {
        let id = value.as_str().ok_or("is not a string")?.to_ascii_lowercase();
        let is_uuid = id.split('-').map(str::len).eq([8, 4, 4, 4, 12])
            && id.chars().all(|c| c == '-' || c.is_ascii_hexdigit());
        self.id = is_uuid.then_some(id);
        if is_uuid || value == "" { Ok(()) } else { Err("is not a UUID".into()) }
    }

    /// Takes an object, or `KEY:VALUE` from the command line.
    pub fn node_meta(&mut self, value: &Value) -> Set {
        if let Some(pair) = value.as_str() {
            let (key, value) = pair.split_once(':').unwrap_or((pair, ""));
            self.meta.insert(key.into(), value.into());
            return Ok(());
        }
        for (key, value) in value.as_object().ok_or("is not an object")? {
            self.meta
                .insert(key.clone(), value.as_str().map_or_else(|| value.to_string(), Into::into).into());
        }
        Ok(())
    }

    /// Takes an object with the addresses for each name, or `NAME=ADDRESS,...` from the command line.
    pub fn datacenters(&mut self, value: &Value) -> Set {
        let Some(all) = value.as_object() else { return list(value, &mut self.datacenters) };
        for (name, addresses) in all {
            let mut own = Vec::new();
            list(addresses, &mut own)?;
            self.datacenters.extend(own.iter().map(|address| format!("{name}={address}")));
        }
        Ok(())
    }

    pub fn log_level(&self) -> String {
        Some(self.log.to_ascii_lowercase()).filter(|level| level != "err").unwrap_or("error".into())
    }

    /// Verifies the certificates of clients and of servers.
    pub fn verify_all(&mut self, name: &'static str, value: &Value) -> Set {
        self.tls.usual.verify(value)?;
        self.tls.guard_servers(name, value)
    }

    /// Adds one service or check, or a list of them.
    pub fn define(&mut self, value: &Value, is_service: bool) -> Set {
        let all = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
        for body in all {
            let token = body.as_object().ok_or("is not an object")?.get("token").and_then(Value::as_str);
            let path = if is_service { "/v1/agent/service/register" } else { "/v1/agent/check/register" };
            self.definitions.push(Definition {
                path,
                token: token.unwrap_or_default().into(),
                body: body.clone(),
            });
        }
        Ok(())
    }

    /// `own` is an address for this port only.
    pub fn place(&self, own: &str, port: i64) -> Result<Listen, String> {
        if port <= 0 {
            return Ok(Listen::Off);
        }
        let raw = if own.is_empty() { &self.client } else { own };
        let first = raw.split_whitespace().next().unwrap_or_default();
        let ip = first.parse::<IpAddr>();
        let ip = ip
            .map_err(|_| format!("client_addr: {raw:?} is not an IP address; templates are not supported"))?;
        Ok(Listen::At(SocketAddr::new(ip, port as u16)))
    }

    /// The id of this server among the members, found by its address.
    fn own_id(&self) -> Result<u8, String> {
        let own = if self.advertise.is_empty() { &self.bind } else { &self.advertise };
        let is_own = |member: &&String| {
            let host = member.split_once('=').and_then(|(_, at)| at.rsplit_once(':'));
            host.is_some_and(|(host, _)| host.trim_matches(['[', ']']) == own)
        };
        let mut all = self.members.iter().filter(is_own);
        match (all.next(), all.next()) {
            (Some(one), None) => one.split('=').next().and_then(|id| id.parse().ok()),
            _ => None,
        }
        .ok_or_else(|| {
            "-members: cannot tell which member this server is; pass its address as -advertise or -bind, or set `node` in \
             -quorate-config"
                .into()
        })
    }
}

/// All that is needed to start a server.
pub struct Plan {
    pub config: Config,
    /// The address for Consul's clients.
    pub at: Option<Place>,
    pub definitions: Vec<Definition>,
    /// The data directory is removed when the process ends.
    pub forgets: bool,
    pub warnings: Vec<String>,
}

impl Settings {
    /// Checks the settings like `quorate serve`. `more` are the keys of an additional file.
    pub fn plan(mut self, more: config::Args, cores: usize) -> Result<Plan, String> {
        let forgets = self.data.is_empty() && self.is_dev;
        if forgets {
            let name = format!("quorate-consul-{:016x}", quorate_drive::random());
            self.data = std::env::temp_dir().join(name).display().to_string();
        }
        if self.data.is_empty() {
            return Err("data_dir cannot be empty".into());
        }
        let mut keys = config::Args::default();
        if !self.members.is_empty() {
            keys.node = Some(more.node.map_or_else(|| self.own_id(), Ok)?);
            self.members.sort();
            // All founders derive the same id independently.
            keys.cluster = Some(format!("{:032x}", hash128(self.members.join("\n").as_bytes()).max(1)));
            keys.members = Some(std::mem::take(&mut self.members));
        } else if self.servers > 1 {
            return Err(format!(
                "bootstrap_expect is {}, and servers do not find each other by gossip here: name all of them on each, with \
                 -members 1=ADDRESS:8300,2=ADDRESS:8300 and so on",
                self.servers
            ));
        }
        let has_own_tls = more.tls_cert.is_some();
        if let Some(key) = self.tls.guards_servers.filter(|_| keys.members.is_some() && !has_own_tls) {
            return Err(format!(
                "{key} is refused: it would not encrypt the traffic between servers. Issue each server a certificate with the \
                 name node-ID.quorate, and name it in -quorate-config (tls-cert, tls-key, tls-ca); or remove this key, and \
                 authenticate the servers with -peer-secret"
            ));
        }
        let socket = self.http_at.strip_prefix("unix://").filter(|_| self.http > 0).map(PathBuf::from);
        let http = if socket.is_some() { Listen::Off } else { self.place(&self.http_at, self.http)? };
        let (dns, mut warnings) = (self.place(&self.dns_at, self.dns)?, Vec::new());
        let mut https = self.place(&self.https_at, self.https)?.at();
        // Consul starts in this case, and fails every handshake.
        if let Some(at) = https.take_if(|_| !has_own_tls && !self.tls.has_certificate()) {
            warnings.push(format!(
                "ports.https: nothing listens at {at}, because tls.defaults.cert_file is missing"
            ));
        }
        // A server uses one certificate for all its ports.
        let by_host = match https {
            Some(_) if !has_own_tls => Some(ByHost { clients: Some(self.tls.paths()?), ..ByHost::default() }),
            _ => None,
        };
        if http == Listen::Off && socket.is_none() && !self.definitions.is_empty() {
            return Err(
                "ports.http: this port is needed to register the services and checks of agent files; enable it".into()
            );
        }
        if !self.join.is_empty() {
            warnings.push(
                "retry_join has no effect on a server: there is no gossip; -members names the servers".into(),
            );
        }
        if self.local_scripts && !self.scripts {
            warnings.push("enable_local_script_checks has no effect on a server: enable_script_checks allows all scripts".into());
        }
        keys.log = Some(self.log_level());
        keys.data = Some(self.data.into());
        keys.peer_secret = Some(self.secret).filter(|file| !file.is_empty()).map(PathBuf::from);
        keys.plaintext = Some(true);
        let consul = &mut keys.doors.consul;
        consul.consul = Some(http);
        consul.consul_datacenter = Some(self.datacenter);
        consul.consul_datacenters = Some(self.datacenters).filter(|all| !all.is_empty());
        consul.consul_script_checks = Some(self.scripts);
        let usual = https.map(per_address).filter(|most| *most > 0);
        consul.consul_per_address = u32::try_from(self.per_address).ok().or(usual);
        if has_own_tls {
            consul.consul_tls = https;
            keys.tls_clients =
                Some(if self.tls.verifies_clients() { Clients::Required } else { Clients::Optional });
        }
        let consul = &mut keys.doors.consul;
        if self.has_acl {
            consul.consul_acl =
                Some(self.policy.parse().map_err(|why| format!("acl.default_policy: {why}"))?);
        }
        let names = &mut keys.doors.consul_dns;
        names.consul_dns = Some(dns);
        names.consul_dns_only_passing = Some(self.only_passing);
        names.consul_dns_truncate = Some(self.truncates);
        names.consul_dns_node_ttl = self.node_ttl;
        names.consul_dns_service_ttl = Some(self.service_ttls);
        names.consul_dns_recursors = Some(self.recursors);

        let (has_native, has_admin) = (more.doors.native.native.is_some(), more.admin.is_some());
        let mut usual = config::Args::default();
        usual.doors.zk.zk = Some(Listen::Off);
        usual.doors.consul.consul_loopback_checks = Some(self.is_dev);
        let mut config = keys.or(more).or(usual).check(cores).map_err(|why| why.to_string())?;
        // Doors that were not requested do not listen: several Consul servers may run on one host.
        config.listen.retain(|(by, _)| has_native || *by != native::LISTENER);
        config.admin = config.admin.filter(|_| has_admin);
        config.listen_unix.extend(socket.clone().map(|path| (LISTENER, path)));
        if by_host.is_some() {
            config.listen.extend(https.map(|at| (IN_TLS, at)));
            config.by_host = by_host;
        }
        config.doors.consul.name = Some(self.name).filter(|name| !name.is_empty());
        (config.doors.consul.node_id, config.doors.consul.node_meta) = (self.id, self.meta);
        config.doors.consul.secrets.default.set(&self.token);
        config.doors.consul_dns.token = config.doors.consul.secrets.default.clone();
        let usual_token = if self.token.is_empty() { &self.management } else { &self.token };
        self.definitions.iter_mut().filter(|one| one.token.is_empty()).for_each(|one| {
            one.token.clone_from(usual_token);
        });
        // Services come first, since a check may refer to one.
        self.definitions.sort_by_key(|one| !one.path.contains("service"));
        let in_clear = http.at().filter(|at| !at.ip().is_loopback() && !self.has_acl);
        let by_anybody =
            https.filter(|at| !at.ip().is_loopback() && !self.has_acl && !self.tls.verifies_clients());
        let open = in_clear.or(by_anybody);
        warnings
            .extend(open.map(|at| format!("any client that reaches {at} can read and change everything")));
        if self.has_acl {
            config.doors.consul.secrets.management = self.management;
        }
        Ok(Plan {
            config,
            at: socket.map(Place::Unix).or(http.at().map(Place::Tcp)),
            definitions: self.definitions,
            forgets,
            warnings,
        })
    }
}

#[cfg(test)]
mod tests;
