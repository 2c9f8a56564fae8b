//! URLs in etcd's flags: a scheme that says whether the port uses TLS, a host and a port.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_base::host_of;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Url {
    pub is_tls: bool,
    pub is_unix: bool,
    /// HOST:PORT, with an IPv6 address in brackets; or the path of a Unix socket.
    pub place: String,
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_unix { "unix" } else { "http" };
        write!(f, "{scheme}{}://{}", if self.is_tls { "s" } else { "" }, self.place)
    }
}

impl std::str::FromStr for Url {
    type Err = String;

    fn from_str(text: &str) -> Result<Url, String> {
        let (scheme, place) = text.split_once("://").ok_or_else(|| format!("{text:?} is not a URL"))?;
        let is_tls = match scheme {
            "http" => false,
            "https" => true,
            "unix" | "unixs" if !place.is_empty() => {
                return Ok(Url { is_tls: scheme == "unixs", is_unix: true, place: place.to_owned() });
            }
            _ => return Err(format!("{text}: its scheme is none of http, https, unix and unixs")),
        };
        let place = place.strip_suffix('/').unwrap_or(place);
        let is_whole = place.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok() && !place.contains('/')
        });
        if !is_whole {
            return Err(format!("{text} is not of the form http://HOST:PORT"));
        }
        Ok(Url { is_tls, is_unix: false, place: place.to_owned() })
    }
}

impl Url {
    pub fn host(&self) -> &str {
        host_of(&self.place)
    }

    /// The address to listen at. As in etcd, the host must be an IP address or localhost.
    pub fn bind(&self) -> Result<SocketAddr, String> {
        let port = self
            .place
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok())
            .expect("it was read with one");
        let ip = match self.host() {
            "localhost" => IpAddr::V4(Ipv4Addr::LOCALHOST),
            host => host.parse().map_err(|_| format!("expected IP in URL for binding ({self})"))?,
        };
        Ok(SocketAddr::new(ip, port))
    }
}

/// Parses a list with commas, and removes duplicates.
pub fn set(text: &str, into: &mut Option<Vec<Url>>) -> Result<(), String> {
    let mut urls: Vec<Url> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let url = part.parse()?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    *into = Some(urls);
    Ok(())
}

/// Parses `NAME=URL,NAME=URL`, sorted by name, so that every node assigns the same ids. A member with several URLs appears
/// several times.
pub fn members(text: &str) -> Result<Vec<(String, Vec<Url>)>, String> {
    let mut all: Vec<(String, Vec<Url>)> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, url) = part
            .split_once('=')
            .filter(|(name, _)| !name.is_empty())
            .ok_or_else(|| format!("{part:?} is not NAME=URL"))?;
        let url = url.parse()?;
        match all.iter_mut().find(|(known, _)| known == name) {
            Some((_, urls)) => urls.push(url),
            None => all.push((name.to_owned(), vec![url])),
        }
    }
    all.sort_by(|(a, _), (b, _)| a.cmp(b));
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_gives_the_address_and_whether_to_use_tls() {
        let url: Url = "https://[::1]:2379/".parse().unwrap();
        assert_eq!((url.is_tls, url.host(), url.to_string()), (true, "::1", "https://[::1]:2379".into()));
        assert_eq!(url.bind(), Ok("[::1]:2379".parse().unwrap()));
        let named: Url = "http://localhost:1".parse().unwrap();
        assert_eq!(named.bind(), Ok("127.0.0.1:1".parse().unwrap()));
        assert!("http://a.example:1".parse::<Url>().unwrap().bind().unwrap_err().contains("expected IP"));
        for bad in ["a:1", "http://a", "http://:1", "ftp://a:1", "unix://", "http://a:1/b", "http://a:x"] {
            assert!(bad.parse::<Url>().is_err(), "{bad}");
        }
    }

    #[test]
    fn founder_ids_do_not_depend_on_the_order_of_the_list() {
        let one = members("b=http://b:1,a=http://a:1,b=http://b:2").unwrap();
        let names: Vec<_> = one.iter().map(|(name, urls)| (&name[..], urls.len())).collect();
        assert_eq!(names, [("a", 1), ("b", 2)]);
        assert!(members("http://b:1").is_err() && members("=http://b:1").is_err());
    }
}
