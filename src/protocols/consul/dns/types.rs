//! The types that all modules of the DNS door share: its configuration, lookups and their results.

use std::net::{IpAddr, SocketAddr};

use domain::base::iana::Rcode;
use serde_json::Value;

use crate::door::datacenters::{self, Datacenters};
use crate::door::secrets::SharedToken;
use crate::realm::permissions::Caller;

/// The configuration of the DNS door.
#[derive(Clone, Debug)]
pub struct Config {
    /// The domain without a trailing dot, such as `consul`.
    pub domain: String,
    /// The datacenter that the names in a response belong to.
    pub datacenter: String,
    pub datacenters: Datacenters,
    /// Whether to omit instances whose status is `warning`, in addition to critical ones.
    pub only_passing: bool,
    /// The TTL of node records, in seconds.
    pub node_ttl: u32,
    /// The TTLs of services in seconds, by service name. A trailing `*` in a name matches any
    /// suffix.
    pub service_ttls: Vec<(String, u32)>,
    /// Whether to set the TC flag on truncated responses, so that clients can retry over TCP.
    pub enable_truncate: bool,
    /// The upstream servers for other domains, tried in turn.
    pub recursors: Vec<SocketAddr>,
    /// The maximum number of UDP responses per second to one network. 0 means unlimited.
    pub rate_limit: u32,
    /// The identity with which lookups run if no token applies, or `None` if ACLs are off.
    pub caller: Option<Caller>,
    /// The ACL token for all lookups, because a DNS query cannot carry a token. If empty, the
    /// anonymous token applies.
    pub token: SharedToken,
}

impl Default for Config {
    fn default() -> Config {
        Config {
            domain: "consul".into(),
            datacenter: datacenters::DEFAULT_NAME.into(),
            datacenters: Datacenters::default(),
            only_passing: false,
            node_ttl: 0,
            service_ttls: Vec::new(),
            enable_truncate: false,
            recursors: Vec::new(),
            rate_limit: 0,
            caller: None,
            token: SharedToken::default(),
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
    PreparedQuery(String),
    /// A lookup of a service, a node or a prepared query in the named remote datacenter.
    Remote(String, Box<Lookup>),
    /// A name of the form `HEX.addr`, which encodes this IP address.
    Address(IpAddr),
    /// A reverse lookup, which asks for the name that belongs to this IP address.
    Reverse(IpAddr),
    Servers,
    /// A name in this server's domain that cannot exist.
    NonExistent,
    /// A name outside this server's domain.
    External,
    /// A query that is rejected with this code.
    Rejected(Rcode),
}

#[derive(Clone, Debug, Default)]
pub struct Host {
    pub node: String,
    /// An IP address or a host name.
    pub address: String,
    /// The node's metadata, shared by all of its instances.
    pub meta: std::sync::Arc<[(String, String)]>,
}

#[derive(Clone, Debug, Default)]
pub struct Instance {
    pub host: Host,
    /// The service's name.
    pub service: String,
    /// The instance's own address. It is empty if the instance uses its node's address.
    pub address: String,
    /// The effective address as an IP address. `None` if the address is a host name.
    pub ip: Option<IpAddr>,
    pub port: u16,
    /// The SRV weight for the instance's current health.
    pub weight: u16,
    pub tags: Vec<String>,
}

impl Host {
    pub fn new(node: &str, address: &str, meta: &Value) -> Host {
        let pairs = meta.as_object().into_iter().flatten();
        let meta = pairs.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
        Host { node: node.into(), address: address.into(), meta: meta.collect() }
    }
}

impl Instance {
    /// Builds an instance from the JSON fields of its service, leaving `tags` empty. `has_warning`
    /// selects the weight for an instance with a check in the `warning` state.
    pub fn new(host: Host, service: &str, fields: &Value, has_warning: bool) -> Instance {
        let to_u16 = |value: &Value| value.as_u64().and_then(|number| u16::try_from(number).ok());
        let address = fields["Address"].as_str().unwrap_or("");
        Instance {
            service: service.into(),
            address: address.into(),
            ip: if address.is_empty() { &host.address } else { address }.parse().ok(),
            port: to_u16(&fields["Port"]).unwrap_or(0),
            weight: to_u16(&fields["Weights"][if has_warning { "Warning" } else { "Passing" }])
                .unwrap_or(1),
            tags: Vec::new(),
            host,
        }
    }

    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|candidate| candidate.eq_ignore_ascii_case(tag))
    }

    /// The instance's own address if it has one, and otherwise its node's address.
    pub fn effective_address(&self) -> &str {
        if self.address.is_empty() { &self.host.address } else { &self.address }
    }
}

/// The result of a lookup.
#[derive(Clone, Debug)]
pub enum LookupResult<'a> {
    /// The healthy instances, in the order in which the response lists them.
    Instances {
        instances: Vec<&'a Instance>,
        ttl: u32,
    },
    Node(Host),
    /// The name of the node that a reverse lookup found.
    ReverseNode(String),
    /// The name of the service that a reverse lookup found.
    ReverseService(String),
    Servers(Vec<&'a Host>),
    NotFound,
}
