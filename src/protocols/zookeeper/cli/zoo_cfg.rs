//! `--zoo-cfg`: reads a ZooKeeper server's configuration.
//!
//! The supported keys are dataDir (and its myid), clientPort, clientPortAddress, server.N (also in
//! dynamicConfigFile), quorumListenOnAllIPs, reconfigEnabled, tickTime, minSessionTimeout,
//! maxSessionTimeout, maxClientCnxns, 4lw.commands.whitelist, jute.maxbuffer, superDigest,
//! superUser, localSessions*, enforce.auth.*, sessionRequireClientSASLAuth, extendedTypesEnabled,
//! enforceQuota, admin.serverPort, admin.serverAddress, secureClientPort, secureClientPortAddress,
//! sslQuorum, ssl.clientAuth, and the PEM stores under ssl.* and ssl.quorum.*. Tuning keys that
//! this server does not need are ignored. All other keys cause a warning.

mod ensemble;
mod environment;

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use ensemble::Ensemble;
use environment::Environment;
use quorate_cli::config_file::{self, ConfigArgs, ConfigFormat, LoadedConfig};
use quorate_server::config::{self, ClientAuth, RawConfig};
use quorate_server::{Registry, detect_topology};
use quorate_tls as tls;
use quorate_zookeeper::ZooKeeper;
use quorate_zookeeper::door::LocalSessionMode;
use quorate_zookeeper::door::{self, FRAME_LIMIT};
use quorate_zookeeper::realm::servers::ServerSpec;

/// Keys that are ignored silently, because quorate manages election timing, file sizes and the
/// purging of old files automatically.
const IGNORED_KEYS: [&str; 16] = [
    "initLimit",
    "syncLimit",
    "electionAlg",
    "electionPortBindRetry",
    "autopurge.snapRetainCount",
    "autopurge.purgeInterval",
    "snapCount",
    "preAllocSize",
    "commitLogCount",
    "standaloneEnabled",
    "version",
    "dataLogDir",
    "admin.enableServer",
    "metricsProvider.className",
    "peerType",
    "fsync.warningthresholdms",
];

/// The content of a `zoo.cfg`.
#[derive(Debug)]
struct ZooConfig {
    /// The settings, converted to arguments of `quorate serve`.
    args: RawConfig,
    /// The ensemble of servers, if the file lists more than one server.
    ensemble: Option<Ensemble>,
    /// Whether SASL authentication is configured. The users are defined in a separate JAAS file.
    has_sasl: bool,
    /// One warning for each key that has no effect.
    warnings: Vec<String>,
}

pub const FLAG_HELP: &str =
    "A ZooKeeper server's configuration, for settings that neither the flags nor --config give";

pub fn format() -> ConfigFormat {
    let flag = clap::Arg::new("zoo_cfg")
        .long("zoo-cfg")
        .value_name("ZOO_CFG")
        .value_parser(clap::value_parser!(PathBuf))
        .display_order(0)
        .help(FLAG_HELP);
    ConfigFormat { flag, load }
}

/// Merges the flags, the quorate configuration file and the `zoo.cfg` at `file`.
///
/// `is_bootstrap` means that the data directory is about to be created. Only then is the cluster id
/// derived from the server list in `zoo.cfg`, because that list may change later.
pub fn load(
    registry: &Registry,
    flags: &ConfigArgs,
    file: &Path,
    is_bootstrap: bool,
) -> Result<LoadedConfig> {
    let ZooConfig { args, ensemble, has_sasl, mut warnings } = read(registry, file)?;
    let mut config = flags.load_with_defaults(registry, args.clone())?;
    if let Some(ensemble) = ensemble {
        warnings.extend(ensemble.apply_to(&mut config, &args.engine, is_bootstrap)?);
    }
    if has_sasl && config.protocols.get::<ZooKeeper>().jaas_file.is_none() {
        let warning =
            "SASL logins are disabled: pass --zk-sasl FILE, the JAAS file of ZooKeeper's server";
        warnings.push(warning.into());
    }

    // Several servers may run on one host, and `zoo.cfg` need not assign the admin port or those of
    // other protocols. A conflict on those default ports is therefore not an error.
    let defaults = RawConfig::new(registry).check(detect_topology())?;
    let other_listeners = defaults.listen.iter().filter(|(id, _)| *id != door::PLAIN_LISTENER);
    config.optional_listeners =
        other_listeners.map(|(_, address)| *address).chain(defaults.admin).collect();

    let warnings = warnings.iter().map(|warning| format!("zoo.cfg: {warning}")).collect();
    Ok(LoadedConfig { config, warnings })
}

fn read(registry: &Registry, file: &Path) -> Result<ZooConfig> {
    let text = config_file::read_text(file, "--zoo-cfg")?;
    let environment =
        Environment { read: &|path| std::fs::read_to_string(path).ok(), resolve: &resolve };
    parse(registry, &text, &environment).with_context(|| file.display().to_string())
}

fn resolve(host: &str, port: u16) -> Option<SocketAddr> {
    (host.trim_start_matches('[').trim_end_matches(']'), port).to_socket_addrs().ok()?.next()
}

fn parse(registry: &Registry, text: &str, environment: &Environment<'_>) -> Result<ZooConfig> {
    let mut static_properties = text.lines().filter_map(parse_property);
    let dynamic_config = match static_properties.find(|(key, _)| *key == "dynamicConfigFile") {
        None => String::new(),
        Some((key, file)) => (environment.read)(Path::new(file))
            .with_context(|| format!("{key}: {file} cannot be read"))?,
    };

    let mut properties = Properties::default();
    for (key, value) in text.lines().chain(dynamic_config.lines()).filter_map(parse_property) {
        // The names of Java system properties may appear with or without the prefix `zookeeper.`.
        properties.set(key.strip_prefix("zookeeper.").unwrap_or(key), value)?;
    }
    properties.into_config(registry, environment)
}

/// The values of a `zoo.cfg`, before those that depend on each other are combined.
#[derive(Default)]
struct Properties {
    /// The keys that map directly to keys of `quorate serve`.
    engine: config::Args,
    zk: door::Args,
    client_port: Port,
    secure_port: Port,
    admin_port: Port,
    sessions: SessionProperties,
    quorum: QuorumProperties,
    has_sasl: bool,
    warnings: Vec<String>,
}

#[derive(Default)]
struct Port {
    /// The host to listen on, or `None` for the wildcard address.
    host: Option<String>,
    number: Option<u16>,
}

#[derive(Default)]
struct SessionProperties {
    tick_ms: Option<u32>,
    min_timeout_ms: Option<u32>,
    max_timeout_ms: Option<u32>,
    has_local_sessions: bool,
    allows_upgrade: bool,
    enforces_auth: bool,
    auth_schemes: Vec<String>,
}

#[derive(Default)]
struct QuorumProperties {
    servers: Vec<ServerSpec>,
    listens_on_all: bool,
    requires_tls: bool,
    tls: tls::TlsOptions,
}

impl Properties {
    fn set(&mut self, key: &str, value: &str) -> Result<()> {
        if key.starts_with("ssl.") && self.set_tls(key, value) {
            return Ok(());
        }

        let Properties { engine, zk, sessions, quorum, .. } = self;
        let number =
            || value.parse::<u32>().map_err(|_| anyhow!("{key}: {value:?} is not a number"));
        let port =
            || value.parse::<u16>().map_err(|_| anyhow!("{key}: {value:?} is not a port number"));
        let list = || value.split(',').map(|item| item.trim().to_owned()).collect();
        let is_true = value == "true";

        match key {
            "dataDir" => engine.data = Some(value.into()),
            "clientPort" => self.client_port.number = Some(port()?),
            "clientPortAddress" => self.client_port.host = Some(value.into()),
            "secureClientPort" => self.secure_port.number = Some(port()?),
            "secureClientPortAddress" => self.secure_port.host = Some(value.into()),
            "admin.serverPort" => self.admin_port.number = Some(port()?),
            "admin.serverAddress" => self.admin_port.host = Some(value.into()),

            "tickTime" => sessions.tick_ms = Some(number()?),
            "minSessionTimeout" => sessions.min_timeout_ms = value.parse().ok(),
            "maxSessionTimeout" => sessions.max_timeout_ms = value.parse().ok(),
            "localSessionsEnabled" => sessions.has_local_sessions = is_true,
            "localSessionsUpgradingEnabled" => sessions.allows_upgrade = is_true,

            "maxClientCnxns" => zk.zk_max_conns_per_address = Some(number()?),
            "4lw.commands.whitelist" => zk.zk_four_letter_words = Some(list()),
            // In ZooKeeper, this key enables znodes with a TTL, which are disabled by default.
            "extendedTypesEnabled" => zk.zk_ttl_nodes = Some(is_true),
            "enforceQuota" => zk.zk_enforce_quota = Some(is_true),
            "jute.maxbuffer" => zk.zk_max_request_bytes = Some(number()?.clamp(1024, FRAME_LIMIT)),

            "DigestAuthenticationProvider.superDigest" => zk.zk_super_digest = Some(value.into()),
            "superUser" => zk.zk_sasl_superuser = Some(value.into()),
            "enforce.auth.enabled" => sessions.enforces_auth = is_true,
            "enforce.auth.schemes" => sessions.auth_schemes = list(),
            "sessionRequireClientSASLAuth" if is_true => {
                zk.zk_required_auth = Some(vec!["sasl".into()])
            }
            _ if key.starts_with("authProvider.")
                && value.ends_with(".SASLAuthenticationProvider") =>
            {
                self.has_sasl = true
            }

            _ if key.starts_with("server.") => quorum.servers.push(ServerSpec::parse(key, value)?),
            "quorumListenOnAllIPs" => quorum.listens_on_all = is_true,
            "sslQuorum" => quorum.requires_tls = is_true,
            "reconfigEnabled" => zk.zk_reconfig = Some(is_true),

            "forceSync" if value == "no" => {
                self.warnings.push("forceSync=no: writes are always synced here".into())
            }
            "forceSync" | "dynamicConfigFile" => {}
            _ if IGNORED_KEYS.contains(&key) => {}
            _ => self.warnings.push(format!("{key}: ignoring this unknown setting")),
        }
        Ok(())
    }

    /// Sets a key that begins with `ssl.`. Returns false if the key is unknown.
    fn set_tls(&mut self, key: &str, value: &str) -> bool {
        match key {
            _ if key.ends_with("Store.location") && !value.ends_with(".pem") => {
                self.warnings.push(format!(
                    "{key}: only PEM files are read here; convert {value}, or pass --tls-cert, \
                     --tls-key and --tls-ca"
                ));
            }
            // The key store is a single file with both the key and its certificates.
            "ssl.keyStore.location" => {
                self.engine.tls_cert = Some(value.into());
                self.engine.tls_key = Some(value.into());
            }
            "ssl.trustStore.location" => self.engine.tls_ca = Some(value.into()),
            "ssl.clientAuth" => {
                let is_required = value.eq_ignore_ascii_case("need");
                self.engine.tls_client_auth =
                    Some(if is_required { ClientAuth::Required } else { ClientAuth::Optional });
            }
            "ssl.quorum.keyStore.location" => {
                self.quorum.tls.cert = value.into();
                self.quorum.tls.key = value.into();
            }
            "ssl.quorum.trustStore.location" => self.quorum.tls.ca = Some(value.into()),
            _ => return key.ends_with("Store.type") && value.eq_ignore_ascii_case("pem"),
        }
        true
    }

    fn into_config(self, registry: &Registry, environment: &Environment<'_>) -> Result<ZooConfig> {
        let Properties { mut engine, mut zk, mut client_port, has_sasl, warnings, .. } = self;
        // Allow ports without TLS on any address, as ZooKeeper does.
        engine.plaintext = Some(true);
        self.sessions.apply_to(&mut zk);

        if let Some(dir) = engine.data.take() {
            engine.node = read_my_id(&dir, environment)?;
            // Use a subdirectory, to stay separate from ZooKeeper's own data.
            engine.data = Some(dir.join("quorate"));
        }
        let ensemble = self.quorum.into_ensemble(engine.node, &mut client_port, environment)?;

        zk.zk = client_port.resolve("clientPortAddress", environment)?.map(config::Listen::At);
        zk.zk_tls = self.secure_port.resolve("secureClientPortAddress", environment)?;
        engine.admin = self.admin_port.resolve("admin.serverAddress", environment)?;

        let mut args = RawConfig::new(registry);
        args.engine = engine;
        *args.protocols.get_mut::<ZooKeeper>() = zk;
        Ok(ZooConfig { args, ensemble, has_sasl, warnings })
    }
}

impl Port {
    /// `key` names the host in an error message.
    fn resolve(&self, key: &str, environment: &Environment<'_>) -> Result<Option<SocketAddr>> {
        let Some(number) = self.number else { return Ok(None) };
        let host = self.host.as_deref().unwrap_or("0.0.0.0");
        (environment.resolve)(host, number).map(Some).with_context(|| format!("{key}: {host}"))
    }
}

impl SessionProperties {
    fn apply_to(self, zk: &mut door::Args) {
        let mode =
            if self.allows_upgrade { LocalSessionMode::Upgrade } else { LocalSessionMode::On };
        zk.zk_local_sessions = self.has_local_sessions.then_some(mode);
        if self.enforces_auth {
            zk.zk_required_auth.get_or_insert(self.auth_schemes);
        }

        let tick_ms = self.tick_ms.unwrap_or(3000);
        let min_timeout_ms = self.min_timeout_ms.unwrap_or(2 * tick_ms);
        let max_timeout_ms = self.max_timeout_ms.unwrap_or(20 * tick_ms);
        zk.zk_timeout_ms = Some(vec![min_timeout_ms, max_timeout_ms]);
    }
}

impl QuorumProperties {
    /// Returns `None` for a single server. If `client_port` is not set, takes it from this server's
    /// line.
    fn into_ensemble(
        self,
        my_id: Option<u8>,
        client_port: &mut Port,
        environment: &Environment<'_>,
    ) -> Result<Option<Ensemble>> {
        if self.servers.len() <= 1 {
            return Ok(None);
        }

        let my_id = my_id
            .context("there are server.N lines, but no myid in dataDir to identify this server")?;
        let own_server = self.servers.iter().find(|server| server.id.0 == my_id);
        if client_port.number.is_none()
            && let Some((host, number)) = own_server.and_then(|server| server.client.clone())
        {
            *client_port = Port { host: Some(host), number: Some(number) };
        }

        let has_tls_files = self.tls.ca.is_some() && !self.tls.cert.as_os_str().is_empty();
        Ok(Some(Ensemble {
            requires_tls: self.requires_tls,
            quorum_tls: has_tls_files.then_some(self.tls),
            ..Ensemble::new(self.servers, my_id, self.listens_on_all, environment)?
        }))
    }
}

fn read_my_id(data_dir: &Path, environment: &Environment<'_>) -> Result<Option<u8>> {
    let Some(text) = (environment.read)(&data_dir.join("myid")) else { return Ok(None) };
    let id = text.trim().parse().ok();
    id.map(Some).with_context(|| format!("{}/myid holds no id from 1 to 255", data_dir.display()))
}

/// Parses a line of a Java properties file into a key and a value. Returns `None` for comments and
/// for lines without `=`.
fn parse_property(line: &str) -> Option<(&str, &str)> {
    let line = line.trim();
    if line.starts_with(['#', '!']) {
        return None;
    }
    let (key, value) = line.split_once('=')?;
    Some((key.trim(), value.trim()))
}

#[cfg(test)]
mod tests;
