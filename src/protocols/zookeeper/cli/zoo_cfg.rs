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

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use ensemble::Ensemble;
use quorate_doors::native;
use quorate_doors::zk::LocalSessionMode;
use quorate_runtime::config::{self, ClientAuth, Config};
use quorate_tls as tls;
use quorate_zookeeper::realm::servers::ServerSpec;

use crate::tools::config_file::{self, ConfigArgs};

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
    args: config::Args,
    /// The ensemble of servers, if the file lists more than one server.
    ensemble: Option<Ensemble>,
    /// Whether SASL authentication is configured. The users are defined in a separate JAAS file.
    has_sasl: bool,
    /// One warning for each key that has no effect.
    warnings: Vec<String>,
}

/// The flags of a command that also accepts ZooKeeper's configuration file.
#[derive(clap::Args)]
pub struct ZooCfgArgs {
    /// A ZooKeeper server's configuration, for settings that neither the flags nor --config give.
    #[arg(long)]
    zoo_cfg: Option<PathBuf>,
    #[command(flatten)]
    pub base: ConfigArgs,
}

impl ZooCfgArgs {
    /// Merges the flags, the quorate configuration file and an optional `zoo.cfg`. Returns the
    /// validated configuration and warnings for the operator.
    ///
    /// `is_bootstrap` means that the data directory is about to be created. Only then is the
    /// cluster id derived from the server list in `zoo.cfg`, because that list may change later.
    pub fn load(&self, is_bootstrap: bool) -> Result<(Config, Vec<String>)> {
        let Some(zoo_cfg) = &self.zoo_cfg else { return Ok((self.base.load()?, Vec::new())) };
        let ZooConfig { args, ensemble, has_sasl, mut warnings } = read(zoo_cfg)?;
        let mut config = self.base.load_with_defaults(args.clone())?;
        if let Some(ensemble) = ensemble {
            warnings.extend(ensemble.apply_to(&mut config, &args, is_bootstrap)?);
        }
        if has_sasl && config.doors.zk.jaas_file.is_none() {
            warnings.push(
                "SASL logins are disabled: pass --zk-sasl FILE, the JAAS file of \
                ZooKeeper's server"
                    .into(),
            );
        }
        // Several servers may run on one host, and `zoo.cfg` need not assign native or admin ports.
        // A conflict on those default ports is therefore not an error.
        let defaults = config::Args::default().check(quorate_runtime::detect_topology())?;
        let native_addresses = defaults
            .listen
            .iter()
            .filter(|(listener, _)| *listener == native::LISTENER)
            .map(|(_, address)| *address);
        config.optional_listeners = native_addresses.chain(defaults.admin).collect();
        Ok((config, warnings))
    }
}

/// The functions that read the files and resolve the host names that a `zoo.cfg` refers to. Tests
/// replace them.
struct Environment<'a> {
    read: &'a dyn Fn(&Path) -> Option<String>,
    resolve: &'a dyn Fn(&str, u16) -> Option<SocketAddr>,
}

fn read(file: &Path) -> Result<ZooConfig> {
    let text = config_file::read_text(file, "--zoo-cfg")?;
    let environment =
        Environment { read: &|path| std::fs::read_to_string(path).ok(), resolve: &resolve };
    parse(&text, &environment).with_context(|| file.display().to_string())
}

fn resolve(host: &str, port: u16) -> Option<SocketAddr> {
    (host.trim_start_matches('[').trim_end_matches(']'), port).to_socket_addrs().ok()?.next()
}

fn parse(text: &str, environment: &Environment<'_>) -> Result<ZooConfig> {
    // Allow ports without TLS on any address, as ZooKeeper does.
    let mut args = config::Args { plaintext: Some(true), ..config::Args::default() };
    let zk = &mut args.doors.zk;
    let mut warnings = Vec::new();
    let mut tick_ms = 3000u32;
    let mut min_timeout_ms = None;
    let mut max_timeout_ms = None;
    let mut client_port = None;
    let mut client_address = "0.0.0.0".to_string();
    let mut admin_port = None;
    let mut admin_address = "0.0.0.0".to_string();
    let mut secure_port = None;
    let mut secure_address = "0.0.0.0".to_string();
    let mut servers = Vec::new();
    let mut listen_on_all = false;
    let mut requires_tls = false;
    let mut quorum_tls: Option<tls::TlsOptions> = None;
    let mut enforces_auth = false;
    let mut auth_schemes = Vec::new();
    let mut has_local_sessions = false;
    let mut allows_upgrade = false;
    let mut has_sasl = false;
    let dynamic_config = match text
        .lines()
        .filter_map(parse_property)
        .find(|(key, _)| *key == "dynamicConfigFile")
    {
        None => String::new(),
        Some((key, file)) => (environment.read)(Path::new(file))
            .with_context(|| format!("{key}: {file} cannot be read"))?,
    };
    for (key, value) in text.lines().chain(dynamic_config.lines()).filter_map(parse_property) {
        // The names of Java system properties may appear with or without the prefix `zookeeper.`.
        let key = key.strip_prefix("zookeeper.").unwrap_or(key);
        let parse_number =
            || value.parse::<u32>().map_err(|_| anyhow!("{key}: {value:?} is not a number"));
        let parse_port =
            || value.parse::<u16>().map_err(|_| anyhow!("{key}: {value:?} is not a port number"));
        match key {
            "dataDir" => args.data = Some(PathBuf::from(value)),
            "clientPort" => client_port = Some(parse_port()?),
            "clientPortAddress" => client_address = value.to_string(),
            "tickTime" => tick_ms = parse_number()?,
            "minSessionTimeout" => min_timeout_ms = value.parse().ok(),
            "maxSessionTimeout" => max_timeout_ms = value.parse().ok(),
            "maxClientCnxns" => zk.zk_max_conns_per_address = Some(parse_number()?),
            "4lw.commands.whitelist" => {
                zk.zk_four_letter_words =
                    Some(value.split(',').map(|word| word.trim().to_string()).collect());
            }
            // In ZooKeeper, this key enables znodes with a TTL, which are disabled by default.
            "extendedTypesEnabled" => zk.zk_ttl_nodes = Some(value == "true"),
            "enforceQuota" => zk.zk_enforce_quota = Some(value == "true"),
            "jute.maxbuffer" => {
                zk.zk_max_request_bytes =
                    Some(parse_number()?.clamp(1024, quorate_doors::zk::FRAME_LIMIT))
            }
            "DigestAuthenticationProvider.superDigest" => {
                zk.zk_super_digest = Some(value.to_string())
            }
            "secureClientPort" => secure_port = Some(parse_port()?),
            "secureClientPortAddress" => secure_address = value.to_string(),
            _ if key.starts_with("ssl.")
                && key.ends_with("Store.location")
                && !value.ends_with(".pem") =>
            {
                warnings.push(format!(
                    "{key}: only PEM files are read here; convert {value}, or pass --tls-cert, \
                     --tls-key and --tls-ca"
                ));
            }
            // The key store is a single file with both the key and its certificates.
            "ssl.keyStore.location" => {
                args.tls_cert = Some(value.into());
                args.tls_key = Some(value.into());
            }
            "ssl.trustStore.location" => args.tls_ca = Some(value.into()),
            "ssl.clientAuth" => {
                let is_required = value.eq_ignore_ascii_case("need");
                args.tls_client_auth =
                    Some(if is_required { ClientAuth::Required } else { ClientAuth::Optional });
            }
            "ssl.quorum.keyStore.location" => {
                let quorum_tls = quorum_tls.get_or_insert_with(tls::TlsOptions::default);
                quorum_tls.cert = value.into();
                quorum_tls.key = value.into();
            }
            "ssl.quorum.trustStore.location" => {
                quorum_tls.get_or_insert_with(tls::TlsOptions::default).ca = Some(value.into());
            }
            _ if key.starts_with("ssl.")
                && key.ends_with("Store.type")
                && value.eq_ignore_ascii_case("pem") => {}
            "admin.serverPort" => admin_port = Some(parse_port()?),
            "admin.serverAddress" => admin_address = value.to_string(),
            _ if key.starts_with("server.") => servers.push(ServerSpec::parse(key, value)?),
            "dynamicConfigFile" => {}
            "quorumListenOnAllIPs" => listen_on_all = value == "true",
            "enforce.auth.enabled" => enforces_auth = value == "true",
            "enforce.auth.schemes" => {
                auth_schemes = value.split(',').map(|scheme| scheme.trim().to_string()).collect()
            }
            "sessionRequireClientSASLAuth" if value == "true" => {
                zk.zk_required_auth = Some(vec!["sasl".into()])
            }
            "localSessionsEnabled" => has_local_sessions = value == "true",
            "localSessionsUpgradingEnabled" => allows_upgrade = value == "true",
            "superUser" => zk.zk_sasl_superuser = Some(value.to_string()),
            _ if key.starts_with("authProvider.")
                && value.ends_with(".SASLAuthenticationProvider") =>
            {
                has_sasl = true
            }
            "sslQuorum" => requires_tls = value == "true",
            "reconfigEnabled" => zk.zk_reconfig = Some(value == "true"),
            "forceSync" if value == "no" => {
                warnings.push("forceSync=no: writes are always synced here".into())
            }
            "forceSync" => {}
            _ if IGNORED_KEYS.contains(&key) => {}
            _ => warnings.push(format!("{key}: ignoring this unknown setting")),
        }
    }
    zk.zk_local_sessions = has_local_sessions.then_some(if allows_upgrade {
        LocalSessionMode::Upgrade
    } else {
        LocalSessionMode::On
    });
    if enforces_auth {
        zk.zk_required_auth.get_or_insert(auth_schemes);
    }
    zk.zk_timeout_ms =
        Some(vec![min_timeout_ms.unwrap_or(2 * tick_ms), max_timeout_ms.unwrap_or(20 * tick_ms)]);
    if let Some(dir) = &args.data {
        if let Some(id) = (environment.read)(&dir.join("myid")) {
            let id = id
                .trim()
                .parse()
                .map_err(|_| anyhow!("{}/myid holds no id from 1 to 255", dir.display()))?;
            args.node = Some(id);
        }
        // Use a subdirectory, to stay separate from ZooKeeper's own data.
        args.data = Some(dir.join("quorate"));
    }
    let mut ensemble = None;
    if servers.len() > 1 {
        let my_id = args
            .node
            .context("there are server.N lines, but no myid in dataDir to identify this server")?;
        let own_server = servers.iter().find(|server| server.id.0 == my_id);
        if let (None, Some((host, port))) =
            (client_port, own_server.and_then(|own_server| own_server.client.clone()))
        {
            client_port = Some(port);
            client_address = host;
        }
        let quorum_tls = quorum_tls.filter(|quorum_tls| {
            quorum_tls.ca.is_some() && !quorum_tls.cert.as_os_str().is_empty()
        });
        ensemble = Some(Ensemble {
            requires_tls,
            quorum_tls,
            ..Ensemble::new(servers, my_id, listen_on_all, environment)?
        });
    }
    let resolve = |key: &str, host: &str, port: Option<u16>| {
        port.map(|port| (environment.resolve)(host, port).with_context(|| format!("{key}: {host}")))
            .transpose()
    };
    zk.zk = resolve("clientPortAddress", &client_address, client_port)?.map(config::Listen::At);
    zk.zk_tls = resolve("secureClientPortAddress", &secure_address, secure_port)?;
    args.admin = resolve("admin.serverAddress", &admin_address, admin_port)?;
    Ok(ZooConfig { args, ensemble, has_sasl, warnings })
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
