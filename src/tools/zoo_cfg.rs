//! `--zoo-cfg`: reads a ZooKeeper server's configuration.
//!
//! Mapped: dataDir (and its myid), clientPort, clientPortAddress, server.N (in dynamicConfigFile, too), quorumListenOnAllIPs,
//! reconfigEnabled, tickTime, minSessionTimeout, maxSessionTimeout, maxClientCnxns, 4lw.commands.whitelist, jute.maxbuffer,
//! superDigest, superUser, localSessions*, enforce.auth.* and sessionRequireClientSASLAuth, extendedTypesEnabled, enforceQuota,
//! admin.serverPort and admin.serverAddress, secureClientPort and secureClientPortAddress, sslQuorum, and of ssl.* and
//! ssl.quorum.* the stores that are PEM files and clientAuth. Keys for tuning that this server does not need are ignored; all
//! others cause a warning.

mod ensemble;

use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

use ensemble::Ensemble;
use quorate_doors::native;
use quorate_doors::zk::Locals;
use quorate_drive::config::{self, Clients, Config};
use quorate_realms::tree::servers::Server;
use quorate_tls as tls;

use crate::tools::serve;

/// This server manages these by itself: timing of elections, sizes of its files, purging.
const PASSED_OVER: [&str; 16] = [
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
struct Zoo {
    /// Its settings as arguments of `quorate serve`.
    args: config::Args,
    /// The servers, if it names several.
    ensemble: Option<Ensemble>,
    /// Clients log in by SASL. The users are in another file.
    has_sasl: bool,
    /// A line for each key without an effect.
    warnings: Vec<String>,
}

/// Merges flags, a file of quorate and perhaps ZooKeeper's. Returns the checked configuration, and warnings for the operator.
/// `founds`: the node's directory is about to be made. Later it knows its cluster by itself, regardless of the servers that
/// `zoo.cfg` names by then.
pub fn checked(
    zoo_cfg: Option<&Path>,
    file: Option<&Path>,
    keys: config::Args,
    founds: bool,
) -> Result<(Config, Vec<String>), String> {
    let Some(zoo_cfg) = zoo_cfg else {
        return serve::checked(file, keys, config::Args::default()).map(|config| (config, Vec::new()));
    };
    let Zoo { args, ensemble, has_sasl, mut warnings } = read(zoo_cfg)?;
    let mut config = serve::checked(file, keys, args.clone())?;
    if let Some(ensemble) = ensemble {
        warnings.extend(ensemble.enter(&mut config, &args, founds)?);
    }
    if has_sasl && config.doors.zk.users.is_none() {
        warnings.push(
            "SASL logins are disabled: pass --zk-sasl FILE, the JAAS file of ZooKeeper's server".into(),
        );
    }
    // Several ZooKeeper servers may run on one host, and their files have no ports for these doors. So a taken port is no error.
    let usual = config::Args::default().check(1).map_err(|why| why.to_string())?;
    let native = usual.listen.iter().filter(|(by, _)| *by == native::LISTENER).map(|(_, at)| *at);
    config.unasked = native.chain(usual.admin).collect();
    Ok((config, warnings))
}

/// Access to the files and hosts that a `zoo.cfg` refers to.
struct Environment<'a> {
    read: &'a dyn Fn(&Path) -> Option<String>,
    resolve: &'a dyn Fn(&str, u16) -> Option<SocketAddr>,
}

fn read(file: &Path) -> Result<Zoo, String> {
    let at = |why: String| format!("{}: {why}", file.display());
    let text =
        std::fs::read_to_string(file).map_err(|e| at(format!("cannot be read: {e}; check --zoo-cfg")))?;
    let environment = Environment { read: &|path| std::fs::read_to_string(path).ok(), resolve: &resolve };
    map(&text, &environment).map_err(at)
}

fn resolve(host: &str, port: u16) -> Option<SocketAddr> {
    (host.trim_start_matches('[').trim_end_matches(']'), port).to_socket_addrs().ok()?.next()
}

fn map(text: &str, environment: &Environment<'_>) -> Result<Zoo, String> {
    let resolve = environment.resolve;
    // Like ZooKeeper, this allows ports without TLS.
    let mut args = config::Args { plaintext: Some(true), ..config::Args::default() };
    let zk = &mut args.doors.zk;
    let mut warnings = Vec::new();
    let (mut tick, mut shortest, mut longest) = (3000u32, None, None);
    let (mut client_port, mut client_address) = (None, "0.0.0.0".to_string());
    let (mut admin_port, mut admin_address) = (None, "0.0.0.0".to_string());
    let (mut secure_port, mut secure_address) = (None, "0.0.0.0".to_string());
    let (mut servers, mut anywhere, mut in_tls) = (Vec::new(), false, false);
    let mut papers: Option<tls::Paths> = None;
    let (mut demands, mut demanded) = (false, Vec::new());
    let (mut has_locals, mut upgrades, mut has_sasl) = (false, false, false);
    let dynamic = match text.lines().filter_map(pair).find(|(key, _)| *key == "dynamicConfigFile") {
        None => String::new(),
        Some((key, file)) => {
            (environment.read)(Path::new(file)).ok_or_else(|| format!("{key}: {file} cannot be read"))?
        }
    };
    for (key, value) in text.lines().chain(dynamic.lines()).filter_map(pair) {
        // The file may have Java properties with or without this prefix.
        let key = key.strip_prefix("zookeeper.").unwrap_or(key);
        let number = || value.parse::<u32>().map_err(|_| format!("{key}: {value:?} is not a number"));
        match key {
            "dataDir" => args.data = Some(PathBuf::from(value)),
            "clientPort" => client_port = Some(number()? as u16),
            "clientPortAddress" => client_address = value.to_string(),
            "tickTime" => tick = number()?,
            "minSessionTimeout" => shortest = value.parse().ok(),
            "maxSessionTimeout" => longest = value.parse().ok(),
            "maxClientCnxns" => zk.zk_per_address = Some(number()?),
            "4lw.commands.whitelist" => {
                zk.zk_words = Some(value.split(',').map(|word| word.trim().to_string()).collect());
            }
            // The default of ZooKeeper is off.
            "extendedTypesEnabled" => zk.zk_ttl_nodes = Some(value == "true"),
            "enforceQuota" => zk.zk_enforce_quota = Some(value == "true"),
            "jute.maxbuffer" => zk.zk_frame = Some(number()?.clamp(1024, quorate_doors::zk::FRAME_LIMIT)),
            "DigestAuthenticationProvider.superDigest" => zk.zk_super = Some(value.to_string()),
            "secureClientPort" => secure_port = Some(number()? as u16),
            "secureClientPortAddress" => secure_address = value.to_string(),
            _ if key.starts_with("ssl.") && key.ends_with("Store.location") && !value.ends_with(".pem") => {
                warnings.push(format!(
                    "{key}: only PEM files are read here; convert {value}, or pass --tls-cert, --tls-key and --tls-ca"
                ));
            }
            // One file contains the key and its certificates.
            "ssl.keyStore.location" => {
                (args.tls_cert, args.tls_key) = (Some(value.into()), Some(value.into()));
            }
            "ssl.trustStore.location" => args.tls_ca = Some(value.into()),
            "ssl.clientAuth" => {
                let must = value.eq_ignore_ascii_case("need");
                args.tls_clients = Some(if must { Clients::Required } else { Clients::Optional });
            }
            "ssl.quorum.keyStore.location" => {
                let papers = papers.get_or_insert_with(tls::Paths::default);
                (papers.cert, papers.key) = (value.into(), value.into());
            }
            "ssl.quorum.trustStore.location" => {
                papers.get_or_insert_with(tls::Paths::default).ca = Some(value.into());
            }
            _ if key.starts_with("ssl.")
                && key.ends_with("Store.type")
                && value.eq_ignore_ascii_case("pem") => {}
            "admin.serverPort" => admin_port = Some(number()? as u16),
            "admin.serverAddress" => admin_address = value.to_string(),
            _ if key.starts_with("server.") => servers.push(Server::read(key, value)?),
            "dynamicConfigFile" => {}
            "quorumListenOnAllIPs" => anywhere = value == "true",
            "enforce.auth.enabled" => demands = value == "true",
            "enforce.auth.schemes" => demanded = value.split(',').map(|one| one.trim().to_string()).collect(),
            "sessionRequireClientSASLAuth" if value == "true" => {
                zk.zk_demand = Some(vec!["sasl".to_string()]);
            }
            "localSessionsEnabled" => has_locals = value == "true",
            "localSessionsUpgradingEnabled" => upgrades = value == "true",
            "superUser" => zk.zk_sasl_super = Some(value.to_string()),
            _ if key.starts_with("authProvider.") && value.ends_with(".SASLAuthenticationProvider") => {
                has_sasl = true;
            }
            "sslQuorum" => in_tls = value == "true",
            "reconfigEnabled" => zk.zk_reconfig = Some(value == "true"),
            "forceSync" if value == "no" => {
                warnings.push("forceSync=no: writes are always synced here".to_string());
            }
            "forceSync" => {}
            _ if PASSED_OVER.contains(&key) => {}
            _ => warnings.push(format!("{key}: ignoring this unknown setting")),
        }
    }
    zk.zk_local_sessions = has_locals.then_some(if upgrades { Locals::Upgrade } else { Locals::On });
    if demands {
        zk.zk_demand.get_or_insert(demanded);
    }
    zk.zk_timeout_ms = Some(vec![shortest.unwrap_or(2 * tick), longest.unwrap_or(20 * tick)]);
    if let Some(dir) = &args.data {
        if let Some(id) = (environment.read)(&dir.join("myid")) {
            let id =
                id.trim().parse().map_err(|_| format!("{}/myid holds no id from 1 to 255", dir.display()))?;
            args.node = Some(id);
        }
        // In a separate directory, apart from ZooKeeper's own data.
        args.data = Some(dir.join("quorate"));
    }
    let mut ensemble = None;
    if servers.len() > 1 {
        let me =
            args.node.ok_or("there are server.N lines, but no myid in dataDir to identify this server")?;
        let own = servers.iter().find(|server| server.id.0 == me);
        if let (None, Some((host, port))) = (client_port, own.and_then(|own| own.client.clone())) {
            (client_port, client_address) = (Some(port), host);
        }
        let papers = papers.filter(|papers| papers.ca.is_some() && !papers.cert.as_os_str().is_empty());
        ensemble = Some(Ensemble { in_tls, papers, ..Ensemble::of(servers, me, anywhere, environment)? });
    }
    if let Some(port) = client_port {
        let at =
            resolve(&client_address, port).ok_or_else(|| format!("clientPortAddress: {client_address}"))?;
        zk.zk = Some(config::Listen::At(at));
    }
    if let Some(port) = secure_port {
        let at = resolve(&secure_address, port)
            .ok_or_else(|| format!("secureClientPortAddress: {secure_address}"))?;
        zk.zk_tls = Some(at);
    }
    if let Some(port) = admin_port {
        let at =
            resolve(&admin_address, port).ok_or_else(|| format!("admin.serverAddress: {admin_address}"))?;
        args.admin = Some(at);
    }
    Ok(Zoo { args, ensemble, has_sasl, warnings })
}

/// Parses a line of a properties file. `None` for comments and blank lines.
fn pair(line: &str) -> Option<(&str, &str)> {
    let line = line.trim();
    if line.starts_with(['#', '!']) {
        return None;
    }
    let (key, value) = line.split_once('=')?;
    Some((key.trim(), value.trim()))
}

#[cfg(test)]
mod tests;
