//! The types that all modules of the DNS door share: its configuration, lookups and their results.

use std::net::{IpAddr, SocketAddr};

use domain::base::iana::Rcode;
use quorate_realms::catalog::rights::By;

use crate::config::DATACENTER;

/// The configuration of the DNS door.
#[derive(Clone, Debug)]
pub struct Config {
    /// The domain without a trailing dot, such as `consul`.
    pub domain: String,
    pub datacenter: String,
    /// Also omit instances whose status is `warning`.
    pub only_passing: bool,
    /// The TTL of node records, in seconds.
    pub node_ttl: u32,
    /// The TTLs of services, by name. A trailing `*` matches any suffix.
    pub service_ttls: Vec<(String, u32)>,
    /// Set the TC flag on truncated responses, so that clients can retry over TCP.
    pub sets_truncated: bool,
    /// The upstream servers for other domains, tried in turn.
    pub recursors: Vec<SocketAddr>,
    /// The maximum UDP responses per second to one network. 0 means unlimited.
    pub rate: u32,
    /// The token used for all lookups, since DNS queries carry none. `None` if ACLs are off.
    pub by: Option<By>,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            domain: "consul".into(),
            datacenter: DATACENTER.into(),
            only_passing: false,
            node_ttl: 0,
            service_ttls: Vec::new(),
            sets_truncated: false,
            recursors: Vec::new(),
            rate: 0,
            by: None,
        }
    }
}

/// The lookup that a query requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    Service {
        name: String,
        tag: Option<String>,
    },
    Node(String),
    Prepared(String),
    /// A name that encodes an address.
    Address(IpAddr),
    /// A reverse lookup.
    Owner(IpAddr),
    Servers,
    /// A name in our domain that cannot exist.
    Nothing,
    /// A name outside our domain.
    Foreign,
    /// A query that is rejected with this code.
    Refused(Rcode),
}

#[derive(Clone, Debug, Default)]
pub struct Host {
    pub node: String,
    /// An IP address or a host name.
    pub address: String,
    pub meta: Vec<(String, String)>,
}

#[derive(Clone, Debug, Default)]
pub struct Instance {
    pub host: Host,
    /// The service's name.
    pub service: String,
    /// Empty if the instance uses its node's address.
    pub address: String,
    /// The effective address, unless it is a host name.
    pub ip: Option<IpAddr>,
    pub port: u16,
    /// The SRV weight for the instance's current health.
    pub weight: u16,
    pub tags: Vec<String>,
}

impl Instance {
    /// The instance's address, or else its node's.
    pub fn place(&self) -> &str {
        if self.address.is_empty() { &self.host.address } else { &self.address }
    }
}

/// The result of a lookup.
#[derive(Clone, Debug)]
pub enum Found<'a> {
    /// Healthy instances in response order.
    Instances {
        all: Vec<&'a Instance>,
        ttl: u32,
    },
    Node(Host),
    /// The node or service that a reverse lookup found.
    OwnerNode(String),
    OwnerService(String),
    Servers(Vec<&'a Host>),
    Nothing,
}
