//! Who a client is, and how operators see its name.

use std::net::IpAddr;

use quorate_observe::source_prefix;

use super::label::escape;

/// A longer name is shortened, and gets a part of its hash.
const NAME_BYTES_MAX: usize = 128;

/// A user or token that a door has verified. A name that the client merely claims is no `User`,
/// because the client could use it to charge somebody else.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct User {
    /// Tells the users of one kind apart. It must not be a secret.
    id: [u8; 16],
    /// How operators know such users: a protocol's name, followed by `user` or `token`.
    kind: &'static str,
}

impl User {
    #[inline]
    pub fn new(kind: &'static str, id: u128) -> User {
        User { id: id.to_le_bytes(), kind }
    }

    /// For a user that has only a name. This computes a hash, so call it once for each login.
    pub fn named(kind: &'static str, name: &[u8]) -> User {
        User { id: fingerprint(name), kind }
    }
}

/// Identifies a client on one edge.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientId {
    /// The node itself, for work that no single client has caused.
    Node,
    /// All clients whose accounts were evicted.
    Others,
    Address(IpAddr),
    /// The sender of datagrams. Anybody can forge a source address, so datagrams never share an
    /// account with connections.
    Datagrams(IpAddr),
    /// The hash of a verified certificate's subject.
    Certificate([u8; 16]),
    User(User),
}

impl ClientId {
    pub(super) fn address(address: IpAddr) -> ClientId {
        ClientId::Address(network_of(address))
    }

    pub(super) fn datagrams(address: IpAddr) -> ClientId {
        ClientId::Datagrams(network_of(address))
    }

    pub(super) fn certificate(subject: &str) -> ClientId {
        ClientId::Certificate(fingerprint(subject.as_bytes()))
    }

    /// The kind of the client, as reports show it.
    pub fn kind(&self) -> &'static str {
        match self {
            ClientId::Node => "node",
            ClientId::Others => "others",
            ClientId::Address(_) => "address",
            ClientId::Datagrams(_) => "udp",
            ClientId::Certificate(_) => "certificate",
            ClientId::User(_) => "user",
        }
    }

    /// The client's name in reports. `given_name` is the name of a user or a certificate's subject.
    /// It follows a fixed word, so it cannot imitate a client of another kind.
    pub(super) fn display_name(&self, given_name: &[u8]) -> String {
        match self {
            ClientId::Node => "(the server)".into(),
            ClientId::Others => "(other clients)".into(),
            ClientId::Address(network) => format_network(*network),
            ClientId::Datagrams(network) => format!("udp {}", format_network(*network)),
            ClientId::Certificate(_) => format!("certificate {}", shorten(given_name)),
            ClientId::User(user) => format!("{} {}", user.kind, shorten(given_name)),
        }
    }
}

/// One host can use all addresses of an IPv6 /64 network, so they count as one client.
fn network_of(address: IpAddr) -> IpAddr {
    if address.is_loopback() { address } else { source_prefix(address) }
}

fn format_network(network: IpAddr) -> String {
    if network.is_ipv6() && !network.is_loopback() {
        return format!("{network}/64");
    }
    network.to_string()
}

/// The hash is SHA-256, so a client cannot choose a name that collides with that of another.
fn fingerprint(name: &[u8]) -> [u8; 16] {
    let digest = ring::digest::digest(&ring::digest::SHA256, name);
    *digest.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

/// Reports join the accounts of all edges by name, so a shortened name must stay unique.
fn shorten(name: &[u8]) -> String {
    if name.len() <= NAME_BYTES_MAX {
        return escape(name);
    }

    let hash = u128::from_be_bytes(fingerprint(name)) >> 64;
    format!("{}...{hash:016x}", escape(&name[..NAME_BYTES_MAX]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ipv6_network_is_one_client() {
        for (address, expected) in [
            ("10.0.0.7", "10.0.0.7"),
            ("::ffff:10.0.0.7", "10.0.0.7"),
            ("2001:db8:0:1:aaaa::5", "2001:db8:0:1::/64"),
            ("::1", "::1"),
        ] {
            assert_eq!(ClientId::address(address.parse().unwrap()).display_name(b""), expected);
        }
    }

    #[test]
    fn long_names_stay_short_and_distinct() {
        let name_of = |suffix: &str| {
            let subject = "x".repeat(10_000) + suffix;
            ClientId::certificate(&subject).display_name(subject.as_bytes())
        };
        assert_ne!(name_of("a"), name_of("b"));
        assert!(name_of("a").len() < 2 * NAME_BYTES_MAX);
    }
}
