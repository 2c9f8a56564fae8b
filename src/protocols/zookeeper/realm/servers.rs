//! Parses ZooKeeper's server lines, which appear in `zoo.cfg`, `/zookeeper/config` and `reconfig`
//! requests.
//!
//! The format is `server.ID=HOST:QUORUM:ELECTION[:ROLE][;[CLIENT_HOST:]CLIENT_PORT]`. If `|`
//! separates several addresses, only the first is used. quorate uses the quorum port for elections,
//! too.

use quorate_base::{Member, NodeId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerSpec {
    pub id: NodeId,
    pub host: String,
    /// The quorum port.
    pub port: u16,
    /// False for an observer.
    pub is_voter: bool,
    /// The host and port at which the server accepts clients, if the line gives them.
    pub client: Option<(String, u16)>,
}

/// The error for a server line that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("{line}: {reason}")]
pub struct InvalidServer {
    line: String,
    reason: &'static str,
}

const WILDCARD_HOST: &str = "0.0.0.0";

impl ServerSpec {
    /// Parses one line. `key` is the text before the first `=`, such as `server.5`.
    pub fn parse(key: &str, value: &str) -> Result<ServerSpec, InvalidServer> {
        let invalid_line_error = |reason| InvalidServer { line: format!("{key}={value}"), reason };
        let id =
            key.rsplit('.').next().and_then(|id| id.trim().parse::<u8>().ok()).filter(|id| *id > 0);
        let id = id.map(NodeId).ok_or_else(|| invalid_line_error("ids go from 1 to 255"))?;
        let (peer, client) = value
            .split_once(';')
            .map_or((value, None), |(peer, client)| (peer, Some(client.trim())));
        let first_address = peer.split('|').next().unwrap_or_default().trim();
        let format_error = || {
            invalid_line_error(
                "expected HOST:PORT:PORT, optionally followed by :participant or :observer",
            )
        };
        let (host, ports) = match first_address.strip_prefix('[').and_then(|v6| v6.split_once("]:"))
        {
            Some((host, ports)) => (host, ports),
            None => first_address.split_once(':').ok_or_else(format_error)?,
        };
        let parts: Vec<&str> = ports.split(':').map(str::trim).collect();
        let (ports, is_voter) = match parts[..] {
            [quorum, election] => ([quorum, election], true),
            [quorum, election, role] if role.eq_ignore_ascii_case("participant") => {
                ([quorum, election], true)
            }
            [quorum, election, role] if role.eq_ignore_ascii_case("observer") => {
                ([quorum, election], false)
            }
            _ => return Err(format_error()),
        };
        let [Ok(port), Ok(_)] = ports.map(str::parse::<u16>) else {
            return Err(invalid_line_error("the ports must be numbers"));
        };
        let client = client.map(|text| {
            let (host, port) = text.rsplit_once(':').unwrap_or((WILDCARD_HOST, text));
            port.parse()
                .map(|port| (host.to_owned(), port))
                .map_err(|_| invalid_line_error("the client port must be a number"))
        });
        let server =
            ServerSpec { id, host: host.to_owned(), port, is_voter, client: client.transpose()? };
        match Member::is_valid_address(&server.address()) {
            true => Ok(server),
            false => Err(invalid_line_error("its host is neither a name nor an address")),
        }
    }

    /// The peer address, as `host:port`.
    pub fn address(&self) -> String {
        let ServerSpec { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Whether the host is a wildcard address. In a `zoo.cfg`, such an address marks the line of
    /// the server that the file belongs to.
    pub fn is_wildcard(&self) -> bool {
        self.host == WILDCARD_HOST || self.host == "::"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_a_server_are_read() {
        let parse = |value| ServerSpec::parse("server.3", value).unwrap();
        let server = parse("zk3:2888:3888");
        assert_eq!((server.id, server.address()), (NodeId(3), "zk3:2888".into()));
        assert!(server.is_voter && server.client.is_none());
        assert!(!parse("zk3:2888:3888:observer;2181").is_voter);
        assert_eq!(parse("zk3:2888:3888:participant;2181").client, Some(("0.0.0.0".into(), 2181)));
        assert_eq!(parse("zk3:2888:3888;10.0.0.3:2181").client, Some(("10.0.0.3".into(), 2181)));
        let multi_address = parse("[fd00::3]:2888:3888|zk3:2889:3889");
        assert_eq!(multi_address.address(), "[fd00::3]:2888");
        assert_eq!(
            ServerSpec::parse(" 7", "h:1:2").unwrap().id,
            NodeId(7),
            "a reconfig may leave the word out"
        );
        for key in ["server.0", "server.256", "server.x"] {
            assert!(ServerSpec::parse(key, "h:1:2").is_err(), "{key}");
        }
        for value in ["h", "h:1", "h:1:2:leader", "h:1:x", "h:1:2;x", "h/h:1:2"] {
            assert!(ServerSpec::parse("server.1", value).is_err(), "{value}");
        }
    }
}
