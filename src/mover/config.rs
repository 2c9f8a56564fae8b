//! Names the old system.

use quorate_base::Member;
use quorate_base::keys::{BadConfig, bad};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    /// `HOST:PORT`.
    pub address: String,
    pub is_tls: bool,
}

#[derive(Clone, Debug, Default)]
pub struct Config {
    pub servers: Vec<Server>,
}

impl Server {
    /// Parses a client URL. Without a scheme, `is_tls` decides.
    pub fn parse(url: &str, is_tls: bool) -> Result<Server, String> {
        let (is_tls, address) = match url.trim().trim_end_matches('/').split_once("://") {
            Some(("http", address)) => (false, address),
            Some(("https", address)) => (true, address),
            Some(_) => (false, ""),
            None => (is_tls, url.trim()),
        };
        match Member::can_be_at(address) {
            true => Ok(Server { address: address.to_owned(), is_tls }),
            false => Err(format!("{url:?} is not a client URL such as http://10.0.0.1:2379")),
        }
    }

    pub fn url(&self) -> String {
        format!("{}://{}", if self.is_tls { "https" } else { "http" }, self.address)
    }
}

impl Config {
    /// Checks the keys `move-from` and `move-servers`. `has_tls`: the key `move-tls-ca` is given.
    pub fn new(from: Option<&str>, servers: &[String], has_tls: bool) -> Result<Option<Config>, BadConfig> {
        match (from, servers) {
            (None, []) => return Ok(None),
            (Some("etcd"), []) => {
                return Err(bad("move-servers", "name the client URLs of all etcd members"));
            }
            (Some("etcd"), _) => {}
            _ => {
                return Err(bad(
                    "move-from",
                    "only \"etcd\" can be followed; for other systems use `quorate import`",
                ));
            }
        }
        let servers: Result<Vec<_>, _> = servers.iter().map(|url| Server::parse(url, has_tls)).collect();
        let servers = servers.map_err(|why| bad("move-servers", why))?;
        if !has_tls && servers.iter().any(|server| server.is_tls) {
            return Err(bad(
                "move-tls-ca",
                "name the authority of etcd's certificates, because a URL uses https",
            ));
        }
        Ok(Some(Config { servers }))
    }
}
