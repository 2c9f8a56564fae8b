//! Converts etcd's flags into a `quorate serve` configuration, and into the list of members that a
//! joining node queries.

use std::path::PathBuf;

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::checksum::hash128;
use quorate_base::ports::Listener;
use quorate_base::{ClusterId, MEMBERS_MAX, Nanos, NodeId, parse_duration};
use quorate_doors::{etcd, native};
use quorate_kv::ops::{Retention, StoragePolicy};
use quorate_runtime::config::{self, Config, HostTls, Listen};
use quorate_tls::{self as tls, AllowedNames};

use crate::tools::etcd::urls::{self, Url};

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
    /// The self-signed certificates to generate if they are missing. Each entry holds the file
    /// paths, the host names and the validity in years.
    pub certs_to_generate: Vec<(tls::TlsOptions, Vec<String>, u32)>,
    pub warnings: Vec<String>,
}

fn urls_or_default(urls: Option<Vec<Url>>, port: u16) -> Vec<Url> {
    urls.unwrap_or_else(|| {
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

impl Settings {
    /// Converts the settings and validates them by the rules of both etcd and `quorate serve`.
    /// `extra_args` holds the settings from `--quorate-config`.
    pub fn into_plan(self, extra_args: config::Args) -> Result<StartupPlan> {
        if self.listen_clients.is_some() && self.advertise_clients.is_none() {
            bail!(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly"
            );
        }
        let storage_policy =
            StoragePolicy { quota: self.quota, retention: self.retention_policy()?, member: 0 };
        let mut warnings = Vec::new();
        let advertised_peers = urls_or_default(self.advertise_peers, 2380);
        let own_url =
            advertised_peers.first().context("--initial-advertise-peer-urls is empty")?.clone();
        let initial_cluster =
            self.initial_cluster.unwrap_or_else(|| format!("{}={own_url}", self.name));
        let founders = urls::parse_members(&initial_cluster).context("--initial-cluster")?;
        let own_index =
            founders.iter().position(|(name, _)| *name == self.name).with_context(|| {
                format!(
                    "couldn't find local name {:?} in the initial cluster configuration: \
                {initial_cluster}",
                    self.name
                )
            })?;
        let (name, own_urls) = &founders[own_index];
        if !own_urls.contains(&own_url) {
            bail!(
                "--initial-cluster has {name}={}, and --initial-advertise-peer-urls has {own_url}",
                own_urls[0]
            );
        }
        if founders.len() > MEMBERS_MAX {
            bail!(
                "--initial-cluster names {} members, and there can be {MEMBERS_MAX}",
                founders.len()
            );
        }

        let listen_peer_urls = urls_or_default(self.listen_peers, 2380);
        let mut client_urls = urls_or_default(self.listen_clients, 2379);
        client_urls.extend(self.listen_http.unwrap_or_default());
        let metrics_urls = self.listen_metrics.unwrap_or_default();
        let mut listen = Vec::new();
        let mut listen_unix = Vec::new();
        for (urls, doors) in [
            (&client_urls, [etcd::CLIENT_PLAIN_LISTENER, etcd::CLIENT_LISTENER]),
            (&metrics_urls, [etcd::METRICS_PLAIN_LISTENER, etcd::METRICS_LISTENER]),
        ] {
            for url in urls {
                match (doors[usize::from(url.is_tls)], url.is_unix) {
                    (door, true) => listen_unix.push((door, url.address.clone().into())),
                    (door, false) => listen.push((door, url.bind_address()?)),
                }
            }
        }
        let founder_urls = founders.iter().flat_map(|(_, urls)| urls);
        if let Some(url) = listen_peer_urls.iter().chain(founder_urls).find(|url| url.is_unix) {
            bail!("{url}: members cannot use Unix sockets among each other; use http or https");
        }
        for url in &listen_peer_urls {
            listen.push((Listener::PEERS, url.bind_address()?));
        }
        if listen_peer_urls.iter().any(|url| url.is_tls != own_url.is_tls) {
            bail!(
                "--listen-peer-urls has {}, but this node is advertised as {own_url}",
                listen_peer_urls[0]
            );
        }
        let data_dir = self.data_dir.unwrap_or_else(|| format!("{}.etcd", self.name).into());
        let mut certs_to_generate = Vec::new();
        let mut tls_options = |settings: &TlsSettings,
                               urls: Vec<&Url>,
                               advertised: &[Url],
                               prefix: &str,
                               dir: &str| {
            let Some(tls_url) = urls.iter().find(|url| url.is_tls) else { return Ok(None) };
            if !settings.auto_tls || settings.cert.is_some() {
                return settings.tls_options(tls_url, prefix, self.tls13_only).map(Some);
            }
            let options = settings.self_signed_options(
                data_dir.join("fixtures").join(dir),
                prefix,
                self.tls13_only,
            )?;
            let mut hosts: Vec<String> =
                urls.into_iter().chain(advertised).map(|url| url.host().to_owned()).collect();
            hosts.sort();
            hosts.dedup();
            certs_to_generate.push((options.clone(), hosts, self.cert_validity_years));
            Ok(Some(options))
        };
        let advertised_clients = urls_or_default(self.advertise_clients, 2379);
        let client_listen_urls = client_urls.iter().chain(&metrics_urls).collect();
        let host_tls = HostTls {
            clients: tls_options(
                &self.client_tls,
                client_listen_urls,
                &advertised_clients,
                "",
                "client",
            )?,
            peers: tls_options(
                &self.peer_tls,
                listen_peer_urls.iter().collect(),
                &advertised_peers,
                "peer-",
                "peer",
            )?,
            ..HostTls::default()
        };
        let is_authenticated = host_tls.peers.as_ref().is_some_and(|options| options.ca.is_some())
            || extra_args.peer_secret.is_some();
        let public_listener = listen.iter().find(|(listener, address)| {
            *listener == Listener::PEERS && !address.ip().is_loopback()
        });
        if let Some((_, address)) = public_listener.filter(|_| !is_authenticated) {
            warnings.push(format!(
                "with these flags, members need no certificate at {address}: any client that \
                 reaches it can pose as a member; use https with --peer-trusted-ca-file, or give \
                 all members a peer-secret by --quorate-config"
            ));
        }

        let has_native = extra_args.doors.native.native.is_some();
        let has_admin = extra_args.admin.is_some();
        let mut defaults = config::Args { kv_auto_compact: Some(false), ..config::Args::default() };
        defaults.doors.zk.zk = Some(Listen::Off);
        let mut config =
            self.args.or(extra_args).or(defaults).check(quorate_runtime::detect_topology())?;
        config.node = NodeId(own_index as u8 + 1);
        config.data_dir = data_dir;
        config.members = founders
            .iter()
            .zip(1..)
            .map(|((_, urls), id)| (NodeId(id), urls[0].address.clone()))
            .collect();
        config.exit_on_removal = true;
        config.cluster = Some(cluster_id(&self.cluster_token, &founders));
        // Disable the listeners that were not requested, so that several servers can run on one
        // host without port conflicts.
        config.listen.retain(|(listener, _)| has_native || *listener != native::LISTENER);
        config.listen.extend(listen);
        config.listen_unix = listen_unix;
        config.admin = config.admin.filter(|_| has_admin);
        config.host_tls =
            (host_tls.clients.is_some() || host_tls.peers.is_some()).then_some(host_tls);
        let door = &mut config.doors.etcd;
        let ttl_s = self.token_ttl_s.filter(|ttl_s| *ttl_s > 0).unwrap_or(300);
        door.set_token_ttl(Nanos(ttl_s.saturating_mul(1_000_000_000)));
        door.is_reconfig_strict = self.is_reconfig_strict;
        if let Some(limit @ 1..) = self.streams_max {
            door.streams_max = limit.min(door.streams_max as u64) as usize;
        }
        door.client_urls =
            Some(advertised_clients.iter().map(Url::to_string).collect::<Vec<_>>().join(","));
        door.name = Some(self.name);
        door.has_v2 = self.has_v2;
        door.has_peer_tls = own_url.is_tls;
        door.cors_origins = self.cors_origins;
        door.allowed_hosts = self.allowed_hosts;
        door.storage_policy.get_or_insert(storage_policy);
        door.progress_interval = self.progress_interval.unwrap_or(door.progress_interval);
        let peer_urls = founders.iter().enumerate().filter(|(index, _)| *index != own_index);
        let peer_urls = peer_urls.flat_map(|(_, (_, urls))| urls.clone()).collect();
        let Settings { is_joining, force_new_cluster, .. } = self;
        Ok(StartupPlan {
            config,
            is_joining,
            force_new_cluster,
            peer_urls,
            own_url,
            certs_to_generate,
            warnings,
        })
    }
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
