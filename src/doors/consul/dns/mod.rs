//! Consul's DNS: the same catalog for whoever asks by name, in datagrams and over connections. It is a door of its own, with
//! Consul's HTTP API as its neighbour.
//!
//! | file | owns |
//! |---|---|
//! | `door` | questions on their way: from whom, and what each waits for |
//! | `session` | one connection |
//! | `question` | a message that is one |
//! | `asked` | what a name asks for |
//! | `find` | what the catalog has of it |
//! | `answer` | which records tell it |
//! | `message` | a response under way |
//! | `recursors` | questions about other names, passed on |
//! | `rate` | how much is answered to one network |
//! | `server` | its keys in the configuration |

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
    /// Without a dot at its end: `consul`.
    pub domain: String,
    pub datacenter: String,
    /// Instances with warnings are left out, too.
    pub only_passing: bool,
    /// For how many seconds an answer about a node holds.
    pub node_ttl: u32,
    /// The same of services, by name; a `*` at the end of one stands for any end.
    pub service_ttls: Vec<(String, u32)>,
    /// An answer that was cut says so, and its asker may come again by TCP.
    pub tells_truncation: bool,
    /// Who is asked about other names, one after the other.
    pub recursors: Vec<SocketAddr>,
    /// Datagrams that one network is answered in a second; 0: any number.
    pub rate: u32,
    /// On whose behalf the catalog is read: nobody shows a token here. `None`: access control is off.
    pub by: Option<By>,
}

/// What the catalog is to be asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Asked {
    Service {
        name: String,
        tag: Option<String>,
    },
    Node(String),
    Prepared(String),
    /// A name that is an address itself.
    Address(IpAddr),
    /// Whose address is this?
    Owner(IpAddr),
    Servers,
    /// A name of ours that nothing can have.
    Nothing,
    /// No name of ours.
    Foreign,
    /// No question that is answered here.
    Refused(Rcode),
}

#[derive(Clone, Debug, Default)]
pub struct Host {
    pub node: String,
    /// An IP address, or a host's name.
    pub address: String,
    pub meta: Vec<(String, String)>,
}

#[derive(Clone, Debug, Default)]
pub struct Instance {
    pub host: Host,
    /// Its service's name.
    pub service: String,
    /// Empty: its host's.
    pub address: String,
    /// Of either, if that is no name.
    pub ip: Option<IpAddr>,
    pub port: u16,
    /// For the health that it has.
    pub weight: u16,
    pub tags: Vec<String>,
}

/// What the catalog says.
#[derive(Clone, Debug)]
pub enum Found<'a> {
    /// Healthy instances in the order in which they are to be told.
    Instances {
        all: Vec<&'a Instance>,
        ttl: u32,
    },
    Node(Host),
    /// The address that was asked about is this node's, or this service's.
    OwnerNode(String),
    OwnerService(String),
    Servers(Vec<&'a Host>),
    Nothing,
}
