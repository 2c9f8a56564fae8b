//! Converts etcd's flags into a `quorate serve` configuration, and into the list of members that a
//! joining node queries.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::checksum::hash128;
use quorate_base::ports::Listener;
use quorate_base::{ClusterId, MEMBERS_MAX, Nanos, NodeId, parse_duration};
use quorate_etcd::{Etcd, door as etcd};
use quorate_kv::ops::{Retention, StoragePolicy};
use quorate_server::config::{self, Config, HostTls, RawConfig};
use quorate_server::{Registry, detect_topology};
use quorate_tls::{self as tls, AllowedNames};

use crate::serve::urls::{self, Url};

/// Certificate settings, for clients or for peers.
#[derive(Debug, Default)]
pub struct TlsSettings {
    pub cert: Option<PathBuf>,
    pub key: Option<PathBuf>,
    pub ca: Option<PathBuf>,
    pub crl: Option<PathBuf>,
    /// Whether the remote end must present a certificate.
    pub requires_cert: bool,
    /// If not empty, a certificate must have one of these common names. `allowed_hosts` restricts
    /// host names in the same way.
    pub allowed_names: Vec<String>,
    pub allowed_hosts: Vec<String>,
    /// Whether to generate a self-signed certificate if no certificate file is configured.
    pub auto_tls: bool,
}

/// The values of etcd's flags, before validation. Start from `Settings::new`, which has etcd's
/// defaults.
#[derive(Debug, Default)]
pub struct Settings {
    pub name: String,
    pub data_dir: Option<PathBuf>,
    pub listen_clients: Option<Vec<Url>>,
    pub listen_http: Option<Vec<Url>>,
    pub listen_peers: Option<Vec<Url>>,
    pub listen_metrics: Option<Vec<Url>>,
    pub advertise_clients: Option<Vec<Url>>,
    pub advertise_peers: Option<Vec<Url>>,
    pub initial_cluster: Option<String>,
    pub is_joining: bool,
    pub cluster_token: String,
    pub client_tls: TlsSettings,
    pub peer_tls: TlsSettings,
    pub tls13_only: bool,
    /// The validity period of self-signed certificates.
    pub cert_validity_years: u32,
    /// The CORS origins that may use the HTTP/JSON gateway. An empty list allows all origins.
    pub cors_origins: Vec<String>,
    /// The host names that requests without TLS may use. An empty list allows all hosts.
    pub allowed_hosts: Vec<String>,
    pub progress_interval: Option<Nanos>,
    /// The storage quota for keys in bytes, or 0 for no limit.
    pub quota: u64,
    /// How much history automatic compaction keeps: a number of revisions, a number of hours or a
    /// duration. `0` keeps all history.
    pub retention: String,
    pub keeps_revisions: bool,
    pub has_v2: bool,
    pub token_ttl_s: Option<u64>,
    pub streams_max: Option<u64>,
    pub force_new_cluster: bool,
    pub is_reconfig_strict: bool,
    /// The flags that map directly to `quorate serve` settings.
    pub args: config::Args,
    pub etcd_args: etcd::Args,
    /// A file with additional `quorate serve` settings.
    pub extra_config: Option<PathBuf>,
}

impl Settings {
    pub fn new() -> Settings {
        Settings {
            name: "default".into(),
            cluster_token: "etcd-cluster".into(),
            cert_validity_years: 1,
            quota: 2 << 30,
            retention: "0".into(),
            is_reconfig_strict: true,
            ..Settings::default()
        }
    }

    fn retention_policy(&self) -> Result<Retention> {
        let number = self.retention.parse::<u64>().ok();
        let retention_error =
            |reason: String| anyhow!("--auto-compaction-retention={}: {reason}", self.retention);
        match (number, self.keeps_revisions) {
            (Some(0), _) => Ok(Retention::All),
            (Some(revisions), true) => Ok(Retention::Revisions(revisions)),
            (None, true) => Err(retention_error("is not a number of revisions".to_owned())),
            (Some(hours), false) => Ok(Retention::Period(hours.saturating_mul(3_600_000_000_000))),
            (None, false) => {
                let period = parse_duration(&self.retention)
                    .map_err(|reason| retention_error(reason.to_string()))?;
                Ok(Retention::Period(period.0))
            }
        }
    }
}

/// Everything needed to start a node.
pub struct StartupPlan {
    pub config: Config,
    /// Whether the node joins an existing cluster.
    pub is_joining: bool,
    /// The peer URLs of the other members.
    pub peer_urls: Vec<Url>,
    /// Whether `--force-new-cluster` was given. The module `force_new_cluster` describes its
    /// effect.
    pub force_new_cluster: bool,
    /// The URL at which other members connect to this node. It also identifies the node in the list
    /// of members.
    pub own_url: Url,
    /// The self-signed certificates to generate if they are missing.
    pub certs_to_generate: Vec<CertRequest>,
    pub warnings: Vec<String>,
}

/// The file paths, the host names and the validity in years of a self-signed certificate.
type CertRequest = (tls::TlsOptions, Vec<String>, u32);

fn urls_or_default(urls: &Option<Vec<Url>>, port: u16) -> Vec<Url> {
    urls.clone().unwrap_or_else(|| {
        vec![Url { is_tls: false, is_unix: false, address: format!("localhost:{port}") }]
    })
}

impl TlsSettings {
    /// Whether any setting requires the remote side's certificate to be verified.
    fn needs_verification(&self) -> bool {
        self.requires_cert
            || self.crl.is_some()
            || !self.allowed_names.is_empty()
            || !self.allowed_hosts.is_empty()
    }

    /// Returns the TLS options for `url`. `prefix` is the prefix of the flags' names in error
    /// messages: empty or `peer-`.
    fn tls_options(&self, url: &Url, prefix: &str, tls13_only: bool) -> Result<tls::TlsOptions> {
        let missing_flag_error =
            |flag: &str| format!("--{prefix}{flag} is missing: {url} uses TLS");
        let cert = self.cert.clone().with_context(|| missing_flag_error("cert-file"))?;
        let key = self.key.clone().with_context(|| missing_flag_error("key-file"))?;
        if self.ca.is_none() && (self.needs_verification() || !prefix.is_empty()) {
            bail!(
                "--{prefix}trusted-ca-file is missing: it is needed to verify certificates at {url}"
            );
        }
        let allowed_names = match (self.allowed_names.is_empty(), self.allowed_hosts.is_empty()) {
            (true, true) => AllowedNames::Any,
            (false, true) => AllowedNames::CommonNames(self.allowed_names.clone()),
            (true, false) => AllowedNames::Hosts(self.allowed_hosts.clone()),
            (false, false) => bail!(
                "--{prefix}cert-allowed-cn and --{prefix}cert-allowed-hostname exclude each other"
            ),
        };
        let ca = self.ca.clone();
        let crl = self.crl.clone();
        Ok(tls::TlsOptions { cert, key, ca, crl, tls13_only, allowed_names })
    }

    /// Like `tls_options`, for a self-signed certificate. No CA is involved, so flags that require
    /// certificate verification are an error.
    fn self_signed_options(
        &self,
        dir: PathBuf,
        prefix: &str,
        tls13_only: bool,
    ) -> Result<tls::TlsOptions> {
        if self.needs_verification() {
            bail!(
                "--{prefix}auto-tls does not request certificates, but other flags restrict access \
                 by certificate; give --{prefix}cert-file, --{prefix}key-file and \
                 --{prefix}trusted-ca-file"
            );
        }
        let cert = dir.join("cert.pem");
        let key = dir.join("key.pem");
        Ok(tls::TlsOptions { cert, key, tls13_only, ..tls::TlsOptions::default() })
    }
}

/// The members in `--initial-cluster`, which include this node.
struct Founders {
    /// The name and the peer URLs of each member. Its position determines its node id.
    members: Vec<(String, Vec<Url>)>,
    own_index: usize,
    own_url: Url,
}

impl Founders {
    fn apply_to(&self, config: &mut Config, cluster_token: &str) {
        let to_member =
            |((_, urls), id): (&(String, Vec<Url>), u8)| (NodeId(id), urls[0].address.clone());
        config.node = NodeId(self.own_index as u8 + 1);
        config.members = self.members.iter().zip(1..).map(to_member).collect();
        config.cluster = Some(cluster_id(cluster_token, &self.members));
    }

    fn other_urls(&self) -> Vec<Url> {
        let others = self.members.iter().enumerate().filter(|(index, _)| *index != self.own_index);
        others.flat_map(|(_, (_, urls))| urls.clone()).collect()
    }
}

/// The addresses on which a node listens.
#[derive(Default)]
struct Listeners {
    tcp: Vec<(Listener, SocketAddr)>,
    unix: Vec<(Listener, PathBuf)>,
}

impl Listeners {
    fn add(&mut self, urls: &[Url], plain_door: Listener, tls_door: Listener) -> Result<()> {
        for url in urls {
            let door = if url.is_tls { tls_door } else { plain_door };
            match url.is_unix {
                true => self.unix.push((door, url.address.clone().into())),
                false => self.tcp.push((door, url.bind_address()?)),
            }
        }
        Ok(())
    }

    /// Returns a peer address that other hosts can reach.
    fn public_peer_address(&self) -> Option<SocketAddr> {
        let peers = self.tcp.iter().filter(|(listener, _)| *listener == Listener::PEERS);
        peers.map(|(_, address)| *address).find(|address| !address.ip().is_loopback())
    }
}

/// Whom a port serves.
#[derive(Clone, Copy)]
enum Side {
    Clients,
    Peers,
}

impl Settings {
    /// Converts the settings and validates them by the rules of both etcd and `quorate serve`.
    /// `extra_args` holds the settings from `--quorate-config`.
    pub fn into_plan(self, registry: &Registry, extra_args: RawConfig) -> Result<StartupPlan> {
        if self.listen_clients.is_some() && self.advertise_clients.is_none() {
            bail!(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly"
            );
        }
        let retention = self.retention_policy()?;
        let founders = self.founders()?;
        let listeners = self.listeners(&founders)?;

        let data_dir =
            self.data_dir.clone().unwrap_or_else(|| format!("{}.etcd", self.name).into());
        let mut certs_to_generate = Vec::new();
        let clients = self.tls_options(Side::Clients, &data_dir, &mut certs_to_generate)?;
        let peers = self.tls_options(Side::Peers, &data_dir, &mut certs_to_generate)?;

        let is_authenticated = peers.as_ref().is_some_and(|options| options.ca.is_some())
            || extra_args.engine.peer_secret.is_some();
        let exposed_address = listeners.public_peer_address().filter(|_| !is_authenticated);
        let warnings = Vec::from_iter(exposed_address.map(exposure_warning));

        let mut config = self.base_config(registry, extra_args)?;
        founders.apply_to(&mut config, &self.cluster_token);
        config.data_dir = data_dir;
        config.exit_on_removal = true;
        config.listen.extend(listeners.tcp);
        config.listen_unix = listeners.unix;
        let has_tls = clients.is_some() || peers.is_some();
        config.host_tls = has_tls.then_some(HostTls { clients, peers, ..HostTls::default() });
        self.configure_door(config.protocols.get_mut::<Etcd>(), &founders.own_url, retention);

        Ok(StartupPlan {
            config,
            is_joining: self.is_joining,
            force_new_cluster: self.force_new_cluster,
            peer_urls: founders.other_urls(),
            own_url: founders.own_url,
            certs_to_generate,
            warnings,
        })
    }

    fn founders(&self) -> Result<Founders> {
        let name = &self.name;
        let own_url = urls_or_default(&self.advertise_peers, 2380).into_iter().next();
        let own_url = own_url.context("--initial-advertise-peer-urls is empty")?;
        let text = self.initial_cluster.clone().unwrap_or_else(|| format!("{name}={own_url}"));
        let members = urls::parse_members(&text).context("--initial-cluster")?;

        let Some(own_index) = members.iter().position(|(other, _)| other == name) else {
            bail!("couldn't find local name {name:?} in the initial cluster configuration: {text}");
        };
        let (_, own_urls) = &members[own_index];
        if !own_urls.contains(&own_url) {
            bail!(
                "--initial-cluster has {name}={}, and --initial-advertise-peer-urls has {own_url}",
                own_urls[0]
            );
        }

        if members.len() > MEMBERS_MAX {
            let count = members.len();
            bail!("--initial-cluster names {count} members, and there can be {MEMBERS_MAX}");
        }
        Ok(Founders { members, own_index, own_url })
    }

    fn client_urls(&self) -> Vec<Url> {
        let mut urls = urls_or_default(&self.listen_clients, 2379);
        urls.extend(self.listen_http.iter().flatten().cloned());
        urls
    }

    fn metrics_urls(&self) -> &[Url] {
        self.listen_metrics.as_deref().unwrap_or_default()
    }

    fn listeners(&self, founders: &Founders) -> Result<Listeners> {
        let mut listeners = Listeners::default();
        listeners.add(&self.client_urls(), etcd::CLIENT_PLAIN_LISTENER, etcd::CLIENT_LISTENER)?;
        listeners.add(self.metrics_urls(), etcd::METRICS_PLAIN_LISTENER, etcd::METRICS_LISTENER)?;

        let peer_urls = urls_or_default(&self.listen_peers, 2380);
        let founder_urls = founders.members.iter().flat_map(|(_, urls)| urls);
        if let Some(url) = peer_urls.iter().chain(founder_urls).find(|url| url.is_unix) {
            bail!("{url}: members cannot use Unix sockets among each other; use http or https");
        }
        listeners.add(&peer_urls, Listener::PEERS, Listener::PEERS)?;

        let own_url = &founders.own_url;
        if peer_urls.iter().any(|url| url.is_tls != own_url.is_tls) {
            let url = &peer_urls[0];
            bail!("--listen-peer-urls has {url}, but this node is advertised as {own_url}");
        }
        Ok(listeners)
    }

    /// Returns the TLS options of one side, or `None` if none of its URLs uses TLS. Adds to
    /// `requests` if the certificate is self-signed.
    fn tls_options(
        &self,
        side: Side,
        data_dir: &Path,
        requests: &mut Vec<CertRequest>,
    ) -> Result<Option<tls::TlsOptions>> {
        let (settings, prefix, dir) = match side {
            Side::Clients => (&self.client_tls, "", "client"),
            Side::Peers => (&self.peer_tls, "peer-", "peer"),
        };
        let urls = match side {
            Side::Clients => [&self.client_urls()[..], self.metrics_urls()].concat(),
            Side::Peers => urls_or_default(&self.listen_peers, 2380),
        };
        let Some(tls_url) = urls.iter().find(|url| url.is_tls) else { return Ok(None) };
        if !settings.auto_tls || settings.cert.is_some() {
            return settings.tls_options(tls_url, prefix, self.tls13_only).map(Some);
        }

        let advertised_urls = match side {
            Side::Clients => urls_or_default(&self.advertise_clients, 2379),
            Side::Peers => urls_or_default(&self.advertise_peers, 2380),
        };
        let mut hosts: Vec<String> =
            urls.iter().chain(&advertised_urls).map(|url| url.host().to_owned()).collect();
        hosts.sort_unstable();
        hosts.dedup();

        let dir = data_dir.join("fixtures").join(dir);
        let options = settings.self_signed_options(dir, prefix, self.tls13_only)?;
        requests.push((options.clone(), hosts, self.cert_validity_years));
        Ok(Some(options))
    }

    /// Validates the keys of `quorate serve` that the flags and `extra_args` set.
    fn base_config(&self, registry: &Registry, extra_args: RawConfig) -> Result<Config> {
        let mut flags = RawConfig::new(registry);
        flags.engine = self.args.clone();
        *flags.protocols.get_mut::<Etcd>() = self.etcd_args.clone();

        // etcd compacts only on request, or as its own flags say.
        let defaults = RawConfig::from_toml(registry, "kv-auto-compact = false")?;
        Ok(flags.or(extra_args).or(defaults).check_as_replacement(detect_topology())?)
    }

    fn configure_door(&self, door: &mut etcd::Config, own_url: &Url, retention: Retention) {
        let client_urls = urls_or_default(&self.advertise_clients, 2379);
        door.client_urls = Some(Vec::from_iter(client_urls.iter().map(Url::to_string)).join(","));
        door.name = Some(self.name.clone());
        door.has_peer_tls = own_url.is_tls;
        door.is_reconfig_strict = self.is_reconfig_strict;

        let ttl_s = self.token_ttl_s.filter(|ttl_s| *ttl_s > 0).unwrap_or(300);
        door.set_token_ttl(Nanos(ttl_s.saturating_mul(1_000_000_000)));
        door.cors_origins = self.cors_origins.clone();
        door.allowed_hosts = self.allowed_hosts.clone();

        if let Some(limit @ 1..) = self.streams_max {
            door.streams_max = limit.min(door.streams_max as u64) as usize;
        }
        door.has_v2 = self.has_v2;
        door.storage_policy.get_or_insert(StoragePolicy {
            quota: self.quota,
            retention,
            member: 0,
        });
        door.progress_interval = self.progress_interval.unwrap_or(door.progress_interval);
    }
}

fn exposure_warning(address: SocketAddr) -> String {
    format!(
        "with these flags, members need no certificate at {address}: any client that reaches it \
         can pose as a member; use https with --peer-trusted-ca-file, or give all members a \
         peer-secret by --quorate-config"
    )
}

/// Hashes the cluster token and the member list, so that all founding members independently derive
/// the same cluster id.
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
