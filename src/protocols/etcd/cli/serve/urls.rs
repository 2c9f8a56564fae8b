//! URLs in etcd's flags. Each URL has a host, a port, and a scheme that determines whether TLS is
//! used.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, anyhow, bail};
use quorate_base::host_of;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub is_tls: bool,
    pub is_unix: bool,
    /// Either `HOST:PORT`, with an IPv6 host in brackets, or the path of a Unix socket.
    pub address: String,
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_unix { "unix" } else { "http" };
        write!(f, "{scheme}{}://{}", if self.is_tls { "s" } else { "" }, self.address)
    }
}

impl std::str::FromStr for Url {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Url> {
        let (scheme, address) =
            text.split_once("://").with_context(|| format!("{text:?} is not a URL"))?;
        let is_tls = match scheme {
            "http" => false,
            "https" => true,
            "unix" | "unixs" if !address.is_empty() => {
                return Ok(Url {
                    is_tls: scheme == "unixs",
                    is_unix: true,
                    address: address.to_owned(),
                });
            }
            _ => bail!("{text}: its scheme is none of http, https, unix and unixs"),
        };
        let address = address.strip_suffix('/').unwrap_or(address);
        let is_valid = address.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok() && !address.contains('/')
        });
        if !is_valid {
            bail!("{text} is not of the form http://HOST:PORT");
        }
        Ok(Url { is_tls, is_unix: false, address: address.to_owned() })
    }
}

impl Url {
    pub fn host(&self) -> &str {
        host_of(&self.address)
    }

    /// Returns the address to listen on. As in etcd, the host must be an IP address or `localhost`.
    pub fn bind_address(&self) -> Result<SocketAddr> {
        let port = self
            .address
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok())
            .expect("the parser requires a port");
        let ip = match self.host() {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            host => host.parse().map_err(|_| anyhow!("expected IP in URL for binding ({self})"))?,
        };
        Ok(SocketAddr::new(ip, port))
    }
}

/// Parses a comma-separated list of URLs and removes duplicates.
pub fn parse_list(text: &str, target: &mut Option<Vec<Url>>) -> Result<()> {
    let mut urls: Vec<Url> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let url = part.parse()?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    *target = Some(urls);
    Ok(())
}

/// Parses `NAME=URL,NAME=URL`, where a name may repeat to give a member several URLs. The result is
/// sorted by name, so that every node assigns the same ids.
pub fn parse_members(text: &str) -> Result<Vec<(String, Vec<Url>)>> {
    let mut members: Vec<(String, Vec<Url>)> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let pair = part.split_once('=').filter(|(name, _)| !name.is_empty());
        let (name, url) = pair.with_context(|| format!("{part:?} is not NAME=URL"))?;
        let url = url.parse()?;
        match members.iter_mut().find(|(known_name, _)| known_name == name) {
            Some((_, urls)) => urls.push(url),
            None => members.push((name.to_owned(), vec![url])),
        }
    }
    members.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_gives_the_address_and_whether_to_use_tls() {
        let url: Url = "https://[::1]:2379/".parse().unwrap();
        assert_eq!(
            (url.is_tls, url.host(), url.to_string()),
            (true, "::1", "https://[::1]:2379".into())
        );
        assert_eq!(url.bind_address().unwrap(), "[::1]:2379".parse::<SocketAddr>().unwrap());
        let localhost: Url = "http://localhost:1".parse().unwrap();
        assert_eq!(localhost.bind_address().unwrap(), "127.0.0.1:1".parse::<SocketAddr>().unwrap());
        let named_host: Url = "http://a.example:1".parse().unwrap();
        assert!(named_host.bind_address().unwrap_err().to_string().contains("expected IP"));
        for invalid_url in
            ["a:1", "http://a", "http://:1", "ftp://a:1", "unix://", "http://a:1/b", "http://a:x"]
        {
            assert!(invalid_url.parse::<Url>().is_err(), "{invalid_url}");
        }
    }

    #[test]
    fn founder_ids_do_not_depend_on_the_order_of_the_list() {
        let members = parse_members("b=http://b:1,a=http://a:1,b=http://b:2").unwrap();
        let names: Vec<_> = members.iter().map(|(name, urls)| (&name[..], urls.len())).collect();
        assert_eq!(names, [("a", 1), ("b", 2)]);
        assert!(parse_members("http://b:1").is_err() && parse_members("=http://b:1").is_err());
    }
}
