//! Consul's DNS interface to the catalog, over UDP and TCP. It is a separate door from the HTTP API. Start with [`Dns`].
//!
//! | module | purpose |
//! |---|---|
//! | `types` | configuration, lookups and their results |
//! | `names` | parses a name into a lookup |
//! | `question` | parses and validates a query |
//! | `find` | runs a lookup on the catalog |
//! | `message`, `answer` | encode a response and choose its records |
//! | `recursors` | forwards queries for other domains |
//! | `rate` | limits responses for each network |
//! | `session` | the state of a TCP connection |
//! | `door` | receives queries and sends responses |
//! | `server` | the settings |

pub mod answer;
mod asked;
mod door;
pub mod find;
mod message;
pub mod question;
mod rate;
mod recursors;
mod server;
mod session;

use std::net::{IpAddr, SocketAddr};

pub use asked::KINDS;
use domain::base::iana::Rcode;
pub use door::Dns;
pub use question::{Question, Unread};
use quorate_base::ports::Listener;
use quorate_door::Numbered;
use quorate_realms::catalog::rights::By;
pub use server::{Args, Server};
pub use session::Session;

pub const LISTENER: Listener = Listener { door: Session::DOOR, nth: 0 };

impl Numbered for Session {
    const DOOR: u32 = 4;
}

/// Which names are ours, and how it is told what they mean.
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
    pub tells_truncation: bool,
    /// The upstream servers for other domains, tried in turn.
    pub recursors: Vec<SocketAddr>,
    /// The maximum UDP responses per second to one network. 0 means unlimited.
    pub rate: u32,
    /// The token used for all lookups, since DNS queries carry none. `None` if ACLs are off.
    pub by: Option<By>,
}

/// The lookup that a query requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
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
