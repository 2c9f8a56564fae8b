//! Converts etcd's flags into a configuration of `quorate serve`, and the members to ask when a node joins.

use std::path::{Path, PathBuf};

use quorate_base::ports::Listener;
use quorate_base::sum::hash128;
use quorate_base::{ClusterId, MEMBERS_MAX, Nanos, NodeId, span};
use quorate_doors::{etcd, native};
use quorate_drive::config::{self, ByHost, Config, Listen};
use quorate_realms::kv::ops::{Allowance, Keep};
use quorate_tls::{self as tls, Names};

use crate::tools::etcd::urls::{self, Url};

/// Certificate settings, for clients or for peers.
#[derive(Debug, Default)]
pub struct Files {
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub ca: Option<PathBuf>,
    pub crl: Option<PathBuf>,
    /// Certificates are required.
    pub demands: bool,
    /// A certificate must have one of these common names, or one of these hosts.
    pub names: Vec<String>,
    pub hosts: Vec<String>,
    /// Without files, a self-signed certificate is made.
    pub is_made: bool,
}

/// The values as given; `None` if left out.
#[derive(Debug)]
pub struct Settings {
    pub name: String,
    pub data: Option<PathBuf>,
    pub listen_clients: Option<Vec<Url>>,
    pub listen_http: Option<Vec<Url>>,
    pub listen_peers: Option<Vec<Url>>,
    pub listen_metrics: Option<Vec<Url>>,
    pub advertise_clients: Option<Vec<Url>>,
    pub advertise_peers: Option<Vec<Url>>,
    pub cluster: Option<String>,
    pub joins: bool,
    pub token: String,
    pub clients: Files,
    pub peers: Files,
    pub is_strict: bool,
    /// The validity of certificates that are made here.
    pub years: u32,
    /// Web pages that may use the gateway, and the host names under which it may be addressed without TLS; empty: all.
    pub origins: Vec<String>,
    pub hosts: Vec<String>,
    pub progress: Option<Nanos>,
    /// The maximum space that keys may take; 0: no limit.
    pub quota: u64,
    /// The history to keep: a number of revisions or of hours, or a duration; `0`: all.
    pub retention: String,
    pub keeps_revisions: bool,
    pub has_v2: bool,
    pub token_ttl_s: Option<u64>,
    pub streams_max: Option<u64>,
    pub forces: bool,
    pub is_reconfig_strict: bool,
    /// Settings that are also keys of `quorate serve`.
    pub keys: config::Args,
    /// A file with more such keys.
    pub more: Option<PathBuf>,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            name: "default".into(),
            data: None,
            listen_clients: None,
            listen_http: None,
            listen_peers: None,
            listen_metrics: None,
            advertise_clients: None,
            advertise_peers: None,
            cluster: None,
            joins: false,
            token: "etcd-cluster".into(),
            clients: Files::default(),
            peers: Files::default(),
            is_strict: false,
            years: 1,
            origins: Vec::new(),
            hosts: Vec::new(),
            progress: None,
            quota: QUOTA,
            retention: "0".into(),
            keeps_revisions: false,
            has_v2: false,
            token_ttl_s: None,
            streams_max: None,
            forces: false,
            is_reconfig_strict: true,
            keys: config::Args::default(),
            more: None,
        }
    }
}

type Set = Result<(), String>;

/// The default of etcd.
const QUOTA: u64 = 2 << 30;

/// Setters for the table of flags.
impl Settings {
    pub fn text(&mut self, value: &str, place: fn(&mut Settings) -> &mut String) -> Set {
        *place(self) = value.to_owned();
        Ok(())
    }

    pub fn some(&mut self, value: &str, place: fn(&mut Settings) -> &mut Option<String>) -> Set {
        *place(self) = Some(value.to_owned());
        Ok(())
    }

    pub fn path(&mut self, value: &str, place: fn(&mut Settings) -> &mut Option<PathBuf>) -> Set {
        *place(self) = Some(value.into());
        Ok(())
    }

    /// Separated by commas; `*` means all.
    pub fn list(&mut self, value: &str, place: fn(&mut Settings) -> &mut Vec<String>) -> Set {
        let all = value.split(',').map(str::trim).filter(|one| !one.is_empty()).map(str::to_owned);
        *place(self) = all.collect();
        if place(self).iter().any(|one| one == "*") {
            place(self).clear();
        }
        Ok(())
    }

    pub fn switch(&mut self, value: &str, place: fn(&mut Settings) -> &mut bool) -> Set {
        *place(self) = value == "true";
        Ok(())
    }

    pub fn number(&mut self, value: &str, place: fn(&mut Settings) -> &mut Option<u64>) -> Set {
        *place(self) = Some(value.parse().map_err(|_| "is not a number".to_owned())?);
        Ok(())
    }
}

impl Settings {
    fn keep(&self) -> Result<Keep, String> {
        let number = self.retention.parse::<u64>().ok();
        let why = |why| format!("--auto-compaction-retention={}: {why}", self.retention);
        match (number, self.keeps_revisions) {
            (Some(0), _) => Ok(Keep::All),
            (Some(revisions), true) => Ok(Keep::Revisions(revisions)),
            (None, true) => Err(why("is not a number of revisions".into())),
            (Some(hours), false) => Ok(Keep::Span(hours.saturating_mul(3_600_000_000_000))),
            (None, false) => span(&self.retention).map(|span| Keep::Span(span.0)).map_err(why),
        }
    }
}

/// All that is needed to start a node.
pub struct Plan {
    pub config: Config,
    /// The node joins an existing cluster. These are the URLs of the other members.
    pub joins: bool,
    pub others: Vec<Url>,
    /// See `force`.
    pub forces: bool,
    /// The URL at which members dial this node. It identifies the node in the list of members.
    pub own: Url,
    /// Certificates to make unless they exist: the files, the hosts and the validity in years.
    pub made: Vec<(tls::Paths, Vec<String>, u32)>,
    pub warnings: Vec<String>,
}

fn default(urls: Option<Vec<Url>>, port: u16) -> Vec<Url> {
    urls.unwrap_or_else(|| vec![Url { is_tls: false, is_unix: false, place: format!("localhost:{port}") }])
}

impl Files {
    /// `None`: none of these URLs uses TLS.
    fn paths(&self, urls: &[&Url], prefix: &str, is_strict: bool) -> Result<Option<tls::Paths>, String> {
        let Some(url) = urls.iter().find(|url| url.is_tls) else { return Ok(None) };
        let lacks = |what: &str| format!("--{prefix}{what} is missing: {url} uses TLS");
        let cert = self.cert.clone().ok_or_else(|| lacks("cert-file"))?;
        let key = self.key.clone().ok_or_else(|| lacks("key-file"))?;
        let proves = self.demands || self.crl.is_some() || !self.names.is_empty() || !self.hosts.is_empty();
        if self.ca.is_none() && (proves || !prefix.is_empty()) {
            return Err(format!(
                "--{prefix}trusted-ca-file is missing: it is needed to verify certificates at {url}"
            ));
        }
        let names = match (self.names.is_empty(), self.hosts.is_empty()) {
            (true, true) => Names::Any,
            (false, true) => Names::Common(self.names.clone()),
            (true, false) => Names::Hosts(self.hosts.clone()),
            (false, false) => {
                return Err(format!(
                    "--{prefix}cert-allowed-cn and --{prefix}cert-allowed-hostname exclude each other"
                ));
            }
        };
        let (ca, crl) = (self.ca.clone(), self.crl.clone());
        Ok(Some(tls::Paths { cert, key, ca, crl, is_strict, names }))
    }

    /// The same for a self-signed certificate. Others cannot verify it, so it excludes all flags that verify certificates.
    fn made(
        &self,
        urls: &[&Url],
        dir: &Path,
        prefix: &str,
        is_strict: bool,
    ) -> Result<Option<tls::Paths>, String> {
        if !urls.iter().any(|url| url.is_tls) {
            return Ok(None);
        }
        if self.demands || self.crl.is_some() || !self.names.is_empty() || !self.hosts.is_empty() {
            return Err(format!(
                "--{prefix}auto-tls does not request certificates, but other flags restrict access by certificate; give \
                 --{prefix}cert-file, --{prefix}key-file and --{prefix}trusted-ca-file"
            ));
        }
        let (cert, key) = (dir.join("cert.pem"), dir.join("key.pem"));
        Ok(Some(tls::Paths { cert, key, is_strict, ..tls::Paths::default() }))
    }
}

impl Settings {
    /// Checks the settings like etcd, and like `quorate serve`. `more` are the keys of an additional file.
    pub fn plan(self, more: config::Args, cores: usize) -> Result<Plan, String> {
        if self.listen_clients.is_some() && self.advertise_clients.is_none() {
            return Err(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly".into()
            );
        }
        let allowance = Allowance { quota: self.quota, keep: self.keep()?, member: 0 };
        let mut warnings = Vec::new();
        let advertised = default(self.advertise_peers, 2380);
        let own = advertised.first().ok_or("--initial-advertise-peer-urls is empty")?.clone();
        let cluster = self.cluster.unwrap_or_else(|| format!("{}={own}", self.name));
        let founders = urls::members(&cluster).map_err(|why| format!("--initial-cluster: {why}"))?;
        let place = founders.iter().position(|(name, _)| *name == self.name).ok_or_else(|| {
            format!(
                "couldn't find local name {:?} in the initial cluster configuration: {cluster}",
                self.name
            )
        })?;
        if !founders[place].1.contains(&own) {
            return Err(format!(
                "--initial-cluster has {}={}, and --initial-advertise-peer-urls has {own}",
                self.name, founders[place].1[0]
            ));
        }
        if founders.len() > MEMBERS_MAX {
            return Err(format!(
                "--initial-cluster names {} members, and there can be {MEMBERS_MAX}",
                founders.len()
            ));
        }

        let peers = default(self.listen_peers, 2380);
        let mut clients = default(self.listen_clients, 2379);
        clients.extend(self.listen_http.unwrap_or_default());
        let metrics = self.listen_metrics.unwrap_or_default();
        let (mut listen, mut unix) = (Vec::new(), Vec::new());
        for (urls, doors) in
            [(&clients, [etcd::CALLS_CLEAR, etcd::CALLS]), (&metrics, [etcd::PAGES_CLEAR, etcd::PAGES])]
        {
            for url in urls {
                match (doors[usize::from(url.is_tls)], url.is_unix) {
                    (door, true) => unix.push((door, url.place.clone().into())),
                    (door, false) => listen.push((door, url.bind()?)),
                }
            }
        }
        if let Some(url) =
            peers.iter().chain(founders.iter().flat_map(|founder| &founder.1)).find(|url| url.is_unix)
        {
            return Err(format!(
                "{url}: members cannot use Unix sockets among each other; use http or https"
            ));
        }
        for url in &peers {
            listen.push((Listener::PEERS, url.bind()?));
        }
        if peers.iter().any(|url| url.is_tls != own.is_tls) {
            return Err(format!("--listen-peer-urls has {}, but this node is advertised as {own}", peers[0]));
        }
        let data = self.data.unwrap_or_else(|| format!("{}.etcd", self.name).into());
        let mut made = Vec::new();
        let mut paths = |files: &Files, urls: Vec<&Url>, advertised: &[Url], prefix: &str, dir: &str| {
            if !files.is_made || files.cert.is_some() {
                return files.paths(&urls, prefix, self.is_strict);
            }
            let paths = files.made(&urls, &data.join("fixtures").join(dir), prefix, self.is_strict)?;
            let mut hosts: Vec<String> =
                urls.into_iter().chain(advertised).map(|url| url.host().to_owned()).collect();
            hosts.sort();
            hosts.dedup();
            made.extend(paths.clone().map(|paths| (paths, hosts, self.years)));
            Ok(paths)
        };
        let advertised_clients = default(self.advertise_clients, 2379);
        let doors = clients.iter().chain(&metrics).collect();
        let by_host = ByHost {
            clients: paths(&self.clients, doors, &advertised_clients, "", "client")?,
            peers: paths(&self.peers, peers.iter().collect(), &advertised, "peer-", "peer")?,
            ..ByHost::default()
        };
        let is_proven =
            by_host.peers.as_ref().is_some_and(|paths| paths.ca.is_some()) || more.peer_secret.is_some();
        let open = listen.iter().find(|(by, at)| *by == Listener::PEERS && !at.ip().is_loopback());
        if let Some((_, at)) = open.filter(|_| !is_proven) {
            warnings.push(format!(
                "with these flags, members need no certificate at {at}: any client that reaches it can pose as a member; use \
                 https with --peer-trusted-ca-file, or give all members a peer-secret by --quorate-config"
            ));
        }

        let (has_native, has_admin) = (more.doors.native.native.is_some(), more.admin.is_some());
        let mut usual = config::Args { kv_compacts: Some(false), ..config::Args::default() };
        usual.doors.zk.zk = Some(Listen::Off);
        let mut config = self.keys.or(more).or(usual).check(cores).map_err(|why| why.to_string())?;
        config.node = NodeId(place as u8 + 1);
        config.data = data;
        config.members =
            founders.iter().zip(1..).map(|((_, urls), id)| (NodeId(id), urls[0].place.clone())).collect();
        config.ends_when_removed = true;
        config.cluster = Some(cluster_id(&self.token, &founders));
        // Doors that were not requested do not listen: several etcd servers may run on one host.
        config.listen.retain(|(by, _)| has_native || *by != native::LISTENER);
        config.listen.extend(listen);
        config.listen_unix = unix;
        let ttl_s = self.token_ttl_s.filter(|ttl_s| *ttl_s > 0).unwrap_or(300);
        config.doors.etcd.set_token_ttl(Nanos(ttl_s.saturating_mul(1_000_000_000)));
        config.doors.etcd.is_reconfig_strict = self.is_reconfig_strict;
        let streams = &mut config.doors.etcd.streams_max;
        *streams = self
            .streams_max
            .filter(|most| *most > 0)
            .map_or(*streams, |most| most.min(*streams as u64) as usize);
        config.admin = config.admin.filter(|_| has_admin);
        config.by_host = (by_host.clients.is_some() || by_host.peers.is_some()).then_some(by_host);
        config.doors.etcd.url =
            Some(advertised_clients.iter().map(Url::to_string).collect::<Vec<_>>().join(","));
        config.doors.etcd.name = Some(self.name);
        config.doors.etcd.has_v2 = self.has_v2;
        config.doors.etcd.peers_in_tls = own.is_tls;
        (config.doors.etcd.origins, config.doors.etcd.hosts) = (self.origins, self.hosts);
        config.doors.etcd.allowance = config.doors.etcd.allowance.or(Some(allowance));
        config.doors.etcd.progress = self.progress.unwrap_or(config.doors.etcd.progress);
        let others = founders.iter().enumerate().filter(|(at, _)| *at != place);
        let others = others.flat_map(|(_, (_, urls))| urls.clone()).collect();
        Ok(Plan { config, joins: self.joins, forces: self.forces, others, own, made, warnings })
    }
}

/// All founders derive the same id independently.
fn cluster_id(token: &str, founders: &[(String, Vec<Url>)]) -> ClusterId {
    let mut text = format!("{token}\n");
    for (name, urls) in founders {
        let urls: Vec<String> = urls.iter().map(Url::to_string).collect();
        text += &format!("{name}={}\n", urls.join(","));
    }
    ClusterId(hash128(text.as_bytes()).max(1))
}

#[cfg(test)]
mod tests;
