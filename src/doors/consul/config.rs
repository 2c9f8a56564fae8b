//! The configuration of the door, and the state that all lanes of a node share.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use quorate_door::probe::{Net, Probe};
use quorate_door::{Addresses, Counted};
use serde_json::{Map, Value};

use crate::datacenters::Datacenters;
use crate::inbox::Inbox;
use crate::secrets::Secrets;

/// The Consul release that this door imitates.
pub const VERSION: &str = "1.14.11";

#[derive(Clone, Debug, Default)]
pub struct Config {
    /// This node's name in the catalog. The default is `node-ID`.
    pub name: Option<String>,
    /// The id of this server's node. The default is derived from the cluster's id.
    pub node_id: Option<String>,
    pub node_meta: Map<String, Value>,
    pub datacenters: Datacenters,
    /// The port of this server's DNS door, or 0. Agents ask for it.
    pub dns_port: u16,
    /// Seeds the generator of ids. Each process has a different seed.
    pub seed: u64,
    pub guard: Guard,
    /// The reset index that permits another ACL bootstrap, or 0.
    pub reset: u64,
    /// The file with the secret of the initial management token.
    pub management: Option<PathBuf>,
    pub secrets: Secrets,
    /// The address that the door listens on, unless it is a wildcard.
    pub address: Option<IpAddr>,
    /// All hosts other than the servers share one catalog node.
    pub hosts_are_one: bool,
    /// Checks may run programs.
    pub scripts: bool,
    /// Without ACLs, callers on this host need no token to register checks of its loopback.
    pub loopback_checks: bool,
    /// The networks that remotely registered checks may probe. Empty adds no restriction.
    pub nets: Arc<[Net]>,
    /// Probe results that the `Maintainer` has not processed yet.
    pub found: Arc<Inbox>,
    /// Set when a client requests that this server leave.
    pub leaves: Arc<AtomicBool>,
    pub metrics: Arc<OnceLock<Arc<Counted>>>,
    /// The maximum number of connections from one address. 0 means unlimited.
    pub per_address_max: u32,
    pub addresses: Arc<Addresses>,
    /// Access to the process. Without it, no probes run and the server cannot leave.
    pub world: Option<World>,
}

/// The functions through which the door reaches the process, since it does no I/O itself.
#[derive(Clone, Copy, Debug)]
pub struct World {
    pub stop: fn(),
    pub reload: fn(),
    pub probe: fn(Probe),
    pub wall_ms: fn() -> u64,
    pub read: fn(&Path) -> Result<Vec<u8>, String>,
}

/// Whether ACLs are enabled, and the default policy if no rule matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub enum Guard {
    #[default]
    Off,
    Deny,
    Allow,
}

impl FromStr for Guard {
    type Err = String;

    fn from_str(text: &str) -> Result<Guard, String> {
        match text {
            "off" => Ok(Guard::Off),
            "deny" => Ok(Guard::Deny),
            "allow" => Ok(Guard::Allow),
            other => Err(format!("{other:?} is neither off, deny nor allow")),
        }
    }
}

impl TryFrom<String> for Guard {
    type Error = String;

    fn try_from(text: String) -> Result<Guard, String> {
        text.parse()
    }
}
