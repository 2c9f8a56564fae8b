//! The configuration of the door, and the state that all edges of a node share.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use quorate_api::door::{ConnectionCounts, NodeMetrics};

use crate::door::datacenters::Datacenters;
use crate::door::inbox::ProbeInbox;
use crate::door::json::JsonObject;
use crate::door::secrets::Secrets;
use crate::probe::{Cidr, Probe};

/// The Consul release that this door is compatible with.
pub const VERSION: &str = "1.14.11";

#[derive(Clone, Debug, Default)]
pub struct Config {
    /// This node's name in the catalog. The default is `node-ID`.
    pub name: Option<String>,
    /// The id of this server's node. The default is derived from the cluster's id.
    pub node_id: Option<String>,
    pub node_meta: JsonObject,
    pub datacenters: Datacenters,
    /// The port of this server's DNS door, or 0. The server reports this port to client agents.
    pub dns_port: u16,
    /// Seeds the generator of ids. Each process has a different seed.
    pub seed: u64,
    pub acl_mode: AclMode,
    /// The reset index that an operator has supplied to permit another ACL bootstrap, or 0.
    pub bootstrap_reset_index: u64,
    /// The file with the secret of the initial management token.
    pub management_token_file: Option<PathBuf>,
    pub secrets: Secrets,
    /// The address that the door listens on, or `None` for a wildcard address.
    pub address: Option<IpAddr>,
    /// Whether all hosts other than the servers share one catalog node.
    pub single_host_node: bool,
    /// Whether script checks are allowed.
    pub enable_scripts: bool,
    /// Whether, while ACLs are off, callers on this host may register checks that probe its
    /// loopback addresses without a token.
    pub loopback_checks: bool,
    /// The networks that remotely registered checks may probe. An empty list adds no restriction.
    pub probe_networks: Arc<[Cidr]>,
    /// Probe results that the `Maintainer` has not processed yet.
    pub probe_results: Arc<ProbeInbox>,
    /// Set when a client asks this server to shut down through `/v1/agent/leave`.
    pub leave_requested: Arc<AtomicBool>,
    pub metrics: Arc<OnceLock<Arc<NodeMetrics>>>,
    /// The maximum number of connections from one address. 0 means unlimited.
    pub per_address_max: u32,
    pub connection_counts: Arc<ConnectionCounts>,
    /// The callbacks into the running process. Without them, no probes run and `/v1/agent/leave`
    /// fails.
    pub hooks: Option<ProcessHooks>,
    /// See `ProbeService::check_threads`.
    pub check_threads: Option<usize>,
}

/// Callbacks for I/O and process control, which the door cannot perform itself.
#[derive(Clone, Copy, Debug)]
pub struct ProcessHooks {
    pub stop: fn(),
    pub reload: fn(),
    pub probe: fn(Probe),
    pub wall_ms: fn() -> u64,
    pub read_file: fn(&Path) -> Result<Vec<u8>, String>,
}

/// Whether ACLs are enabled and, if so, whether a request that matches no rule is denied or
/// allowed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub enum AclMode {
    #[default]
    Off,
    Deny,
    Allow,
}

impl FromStr for AclMode {
    type Err = String;

    fn from_str(text: &str) -> Result<AclMode, String> {
        match text {
            "off" => Ok(AclMode::Off),
            "deny" => Ok(AclMode::Deny),
            "allow" => Ok(AclMode::Allow),
            other => Err(format!("{other:?} is neither off, deny nor allow")),
        }
    }
}

impl TryFrom<String> for AclMode {
    type Error = String;

    fn try_from(text: String) -> Result<AclMode, String> {
        text.parse()
    }
}
