//! The configuration of the source cluster.

use std::path::{Path, PathBuf};

use quorate_api::door::Budget;
use quorate_base::Member;
use quorate_base::keys::{ConfigError, config_error};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The address as `HOST:PORT`.
    pub address: String,
    pub is_tls: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Config {
    pub servers: Vec<Endpoint>,
    /// Whether the mover presents a certificate. If so, etcd probably authenticates its clients by
    /// theirs.
    pub has_client_cert: bool,
    /// The node's memory for forwarded requests. The large responses to them count against it too.
    pub forward_budget: Budget,
}

/// The validated configuration of a move: the source cluster, and the files with the credentials.
#[derive(Clone, Debug)]
pub struct MoveConfig {
    pub source: Config,
    pub user_file: Option<PathBuf>,
    pub tls_ca: Option<PathBuf>,
    /// The paths of the client certificate and of its key.
    pub client_cert: Option<(PathBuf, PathBuf)>,
}

impl MoveConfig {
    /// Returns the paths of the CA certificate and of the optional client certificate and key.
    pub fn tls_files(&self) -> Option<(&Path, Option<(&Path, &Path)>)> {
        let client_cert = self.client_cert.as_ref().map(|(cert, key)| (&**cert, &**key));
        Some((self.tls_ca.as_deref()?, client_cert))
    }
}

impl Endpoint {
    /// Parses a client URL. `is_tls` tells whether a URL without a scheme uses TLS.
    fn parse(url: &str, is_tls: bool) -> Result<Endpoint, ConfigError> {
        let (is_tls, address) = match url.trim().trim_end_matches('/').split_once("://") {
            Some(("http", address)) => (false, address),
            Some(("https", address)) => (true, address),
            Some(_) => (false, ""),
            None => (is_tls, url.trim()),
        };
        if !Member::is_valid_address(address) {
            let text = format!("{url:?} is not a client URL such as http://10.0.0.1:2379");
            return Err(config_error("move-servers", text));
        }
        Ok(Endpoint { address: address.to_owned(), is_tls })
    }

    pub fn url(&self) -> String {
        format!("{}://{}", if self.is_tls { "https" } else { "http" }, self.address)
    }
}

impl Config {
    /// Validates the configuration keys `move-from` and `move-servers`. `has_tls` is true if
    /// `move-tls-ca` is set.
    pub fn new(
        source_kind: Option<&str>,
        servers: &[String],
        has_tls: bool,
        has_client_cert: bool,
    ) -> Result<Option<Config>, ConfigError> {
        match (source_kind, servers) {
            (None, []) => return Ok(None),
            (Some("etcd"), []) => {
                return Err(config_error(
                    "move-servers",
                    "name the client URLs of all etcd members",
                ));
            }
            (Some("etcd"), _) => {}
            _ => {
                let text = "only \"etcd\" can be followed; for other systems use `quorate import`";
                return Err(config_error("move-from", text));
            }
        }
        let servers = servers
            .iter()
            .map(|url| Endpoint::parse(url, has_tls))
            .collect::<Result<Vec<_>, _>>()?;
        if !has_tls && servers.iter().any(|server| server.is_tls) {
            return Err(config_error(
                "move-tls-ca",
                "name the CA of etcd's certificates, because a URL uses https",
            ));
        }
        Ok(Some(Config { servers, has_client_cert, forward_budget: Budget::default() }))
    }

    /// The size that each of the mover's queues may reach.
    pub(super) fn queue_bytes_max(&self) -> usize {
        self.forward_budget.limit().clamp(4 << 20, 16 << 20)
    }
}
