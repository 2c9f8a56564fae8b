//! The configuration and constants of the etcd door.

use std::sync::{Arc, OnceLock};

use quorate_base::ports::Listener;
use quorate_base::{Nanos, host_of};
use quorate_door::Counted;
use quorate_door::exchange::Exchange;
use quorate_realms::kv::ops::Allowance;

use crate::jwt::{Jwt, Options as TokenOptions};
use crate::state::users::IdleTokens;

/// The number of this door. It must differ from that of every other door.
pub const DOOR: u32 = 2;

/// The listeners for client calls. The second one never uses TLS.
pub const CALLS: Listener = Listener { door: DOOR, nth: 0 };
pub const CALLS_CLEAR: Listener = Listener { door: DOOR, nth: 1 };
/// The listeners that serve only probes and metrics. The second one never uses TLS.
pub const PAGES: Listener = Listener { door: DOOR, nth: 2 };
pub const PAGES_CLEAR: Listener = Listener { door: DOOR, nth: 3 };

/// The feature level that this door needs. Below it, some members could not apply its commands.
pub const LEVEL: u16 = 2;

/// The etcd release that this door imitates.
pub const VERSION: &str = "3.7.3";

/// The cluster version as etcd reports it: [`VERSION`] with patch level 0.
pub fn minor() -> String {
    let (minor, _) = VERSION.rsplit_once('.').expect("a release has three numbers");
    format!("{minor}.0")
}

#[derive(Clone, Debug)]
pub struct Config {
    /// The client URLs of this node, separated by commas.
    pub url: Option<String>,
    /// The member name of this node. `None` stands for `node-ID`.
    pub name: Option<String>,
    /// Whether members' URLs begin with `https`.
    pub peers_in_tls: bool,
    /// The key that signs tokens if this node enables authentication. Each process draws a new one.
    pub secret: [u8; 32],
    /// The JWT settings. With `None`, the cluster issues simple tokens.
    pub tokens: Option<TokenOptions>,
    /// The signer and verifier built from `tokens`.
    pub jwt: Option<Arc<Jwt>>,
    /// With `None`, simple tokens last for a day.
    pub idle_tokens: Option<Arc<IdleTokens>>,
    /// The most concurrent calls on a connection.
    pub streams_max: usize,
    /// The bcrypt cost. Each increment doubles the time of a hash.
    pub password_cost: u32,
    /// The maximum number of connections from one address, or 0 for no limit.
    pub per_address_max: u32,
    /// Whether to serve the v2 API, which has no authentication.
    pub has_v2: bool,
    /// The interval between progress notifications of an idle watch.
    pub progress: Nanos,
    /// The quota and history retention that this node proposes at startup. The latest proposal holds for the whole cluster.
    pub allowance: Option<Allowance>,
    /// The origins allowed by CORS. An empty list allows all.
    pub origins: Vec<String>,
    /// The `Host` names accepted over HTTP without TLS, as a defence against DNS rebinding (CVE-2018-5702). An empty list accepts
    /// all.
    pub hosts: Vec<String>,
    /// Whether to refuse a change of the members that leaves no majority of steady links (`--strict-reconfig-check`).
    pub is_reconfig_strict: bool,
    /// The node's counters, set once the pipeline has started. They show which links are up.
    pub counted: Arc<OnceLock<Arc<Counted>>>,
    /// The way to the node's mover, if it is configured for a move.
    pub exchange: Option<Arc<Exchange>>,
    /// The memory for relayed requests.
    pub forwarded: quorate_door::Budget,
}

impl Config {
    /// A simple token ends when it has not been used for this long.
    pub fn set_token_ttl(&mut self, ttl: Nanos) {
        self.idle_tokens = Some(Arc::new(IdleTokens::new(ttl)));
    }

    pub(crate) fn peer_scheme(&self) -> &'static str {
        if self.peers_in_tls { "https" } else { "http" }
    }

    /// Whether this `Host` is accepted without TLS.
    pub(crate) fn allows_host(&self, host: &str) -> bool {
        self.hosts.is_empty() || self.hosts.iter().any(|known| known == host_of(host))
    }

    /// The value of `Access-Control-Allow-Origin` for a request from `origin`. Empty if the origin is not allowed.
    pub(crate) fn allowed(&self, origin: Option<String>) -> String {
        if self.origins.is_empty() {
            return "*".into();
        }
        origin.filter(|origin| self.origins.contains(origin)).unwrap_or_default()
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            url: None,
            name: None,
            peers_in_tls: false,
            secret: [7; 32],
            tokens: None,
            jwt: None,
            idle_tokens: None,
            streams_max: quorate_wire::server::STREAMS_MAX,
            password_cost: 10, // etcd's default: about 50 ms for a hash.
            per_address_max: 0,
            has_v2: false,
            progress: Nanos::from_millis(600_000),
            allowance: None,
            origins: Vec::new(),
            hosts: Vec::new(),
            is_reconfig_strict: false,
            counted: Arc::default(),
            exchange: None,
            forwarded: Default::default(),
        }
    }
}
