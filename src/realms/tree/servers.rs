//! Parses ZooKeeper's server lines, which appear in `zoo.cfg`, `/zookeeper/config` and `reconfig` requests.
//!
//! The format is `server.ID=HOST:QUORUM:ELECTION[:ROLE][;[CLIENT_HOST:]CLIENT_PORT]`. If `|` separates several addresses, only
//! the first is used. quorate uses the quorum port for elections, too.

use quorate_base::{Member, NodeId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Server {
    pub id: NodeId,
    pub host: String,
    /// The quorum port.
    pub port: u16,
    /// False for an observer.
    pub votes: bool,
    /// The host and port for clients.
    pub client: Option<(String, u16)>,
}

/// The wildcard address.
const ANYWHERE: &str = "0.0.0.0";

impl Server {
    /// Parses one line. `key` is the text before the first `=`, such as `server.5`.
    pub fn read(key: &str, value: &str) -> Result<Server, String> {
        let bad = |what: &str| format!("{key}={value}: {what}");
        let id = key.rsplit('.').next().and_then(|id| id.trim().parse::<u8>().ok()).filter(|id| *id > 0);
        let id = id.map(NodeId).ok_or_else(|| bad("ids go from 1 to 255"))?;
        let (peer, client) = match value.split_once(';') {
            Some((peer, client)) => (peer, Some(client.trim())),
            None => (value, None),
        };
        let first = peer.split('|').next().unwrap_or_default().trim();
        let shape = || bad("expected HOST:PORT:PORT, optionally followed by :participant or :observer");
        let (host, ports) = match first.strip_prefix('[').and_then(|v6| v6.split_once("]:")) {
            Some((host, ports)) => (host, ports),
            None => first.split_once(':').ok_or_else(shape)?,
        };
        let parts: Vec<&str> = ports.split(':').map(str::trim).collect();
        let (ports, votes) = match parts[..] {
            [quorum, election] => ([quorum, election], true),
            [quorum, election, role] if role.eq_ignore_ascii_case("participant") => {
                ([quorum, election], true)
            }
            [quorum, election, role] if role.eq_ignore_ascii_case("observer") => ([quorum, election], false),
            _ => return Err(shape()),
        };
        let [Ok(port), Ok(_)] = ports.map(str::parse::<u16>) else {
            return Err(bad("the ports must be numbers"));
        };
        let client = client.map(|text| {
            let (host, port) = text.rsplit_once(':').unwrap_or((ANYWHERE, text));
            port.parse()
                .map(|port| (host.to_owned(), port))
                .map_err(|_| bad("the client port must be a number"))
        });
        let server = Server { id, host: host.to_owned(), port, votes, client: client.transpose()? };
        match Member::can_be_at(&server.address()) {
            true => Ok(server),
            false => Err(bad("its host is neither a name nor an address")),
        }
    }

    /// The peer address, as `host:port`.
    pub fn address(&self) -> String {
        let Server { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Whether the host is a wildcard address, which in `zoo.cfg` marks the server that owns the file.
    pub fn is_anywhere(&self) -> bool {
        self.host == ANYWHERE || self.host == "::"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_a_server_are_read() {
        let read = |value| Server::read("server.3", value).unwrap();
        let plain = read("zk3:2888:3888");
        assert_eq!(
            (plain.id, plain.address(), plain.votes, &plain.client),
            (NodeId(3), "zk3:2888".into(), true, &None)
        );
        assert!(!read("zk3:2888:3888:observer;2181").votes);
        assert_eq!(read("zk3:2888:3888:participant;2181").client, Some(("0.0.0.0".into(), 2181)));
        assert_eq!(read("zk3:2888:3888;10.0.0.3:2181").client, Some(("10.0.0.3".into(), 2181)));
        let several = read("[fd00::3]:2888:3888|zk3:2889:3889");
        assert_eq!(several.address(), "[fd00::3]:2888");
        assert_eq!(Server::read(" 7", "h:1:2").unwrap().id, NodeId(7), "a reconfig may leave the word out");
        for (key, value) in [
            ("server.0", "h:1:2"),
            ("server.256", "h:1:2"),
            ("server.x", "h:1:2"),
            ("server.1", "h"),
            ("server.1", "h:1"),
            ("server.1", "h:1:2:leader"),
            ("server.1", "h:1:x"),
            ("server.1", "h:1:2;x"),
            ("server.1", "h/h:1:2"),
        ] {
            assert!(Server::read(key, value).is_err(), "{key}={value}");
        }
    }
}
