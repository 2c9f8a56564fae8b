//! The configuration and constants of the etcd door.

use std::sync::{Arc, OnceLock};

use quorate_api::door::NodeMetrics;
use quorate_base::ports::Listener;
use quorate_base::{Nanos, host_of};
use quorate_kv::ops::StoragePolicy;

use crate::door::jwt::{Jwt, JwtOptions};
use crate::door::metrics::MetricsPage;
use crate::door::state::users::IdleTokens;
use crate::exchange::MoverChannels;
use crate::mover::MoveConfig;

/// This door's id, which must be unique among all doors.
pub const DOOR_ID: u32 = 2;

/// The listener for client calls, which uses TLS if TLS is configured.
pub const CLIENT_LISTENER: Listener = Listener { door: DOOR_ID, index: 0 };
/// The listener for client calls that never uses TLS.
pub const CLIENT_PLAIN_LISTENER: Listener = Listener { door: DOOR_ID, index: 1 };
/// The listener that serves only health checks and metrics. It uses TLS if TLS is configured.
pub const METRICS_LISTENER: Listener = Listener { door: DOOR_ID, index: 2 };
/// The listener for health checks and metrics that never uses TLS.
pub const METRICS_PLAIN_LISTENER: Listener = Listener { door: DOOR_ID, index: 3 };

/// The etcd release that this door imitates.
pub const VERSION: &str = "3.7.3";

/// The cluster version as etcd reports it: [`VERSION`] with patch level 0.
pub fn cluster_version() -> String {
    let (minor_version, _) = VERSION.rsplit_once('.').expect("the version has three parts");
    format!("{minor_version}.0")
}

#[derive(Clone, Debug)]
pub struct Config {
    /// The client URLs of this node, separated by commas.
    pub client_urls: Option<String>,
    /// The member name of this node. If it is `None`, the name is `node-` followed by the node's
    /// id.
    pub name: Option<String>,
    /// Whether peer URLs use `https`.
    pub has_peer_tls: bool,
    /// A random key, new in each process. It becomes the cluster's key for signing tokens if
    /// authentication is enabled through this node.
    pub secret: [u8; 32],
    /// The JWT settings. Without them, the cluster issues what etcd calls simple tokens, which are
    /// opaque to clients.
    pub jwt_options: Option<JwtOptions>,
    /// The signer and verifier built from `jwt_options`.
    pub jwt: Option<Arc<Jwt>>,
    /// The tracker that expires unused simple tokens. With `None`, simple tokens last for a day.
    pub idle_tokens: Option<Arc<IdleTokens>>,
    /// The maximum number of concurrent calls per connection.
    pub streams_max: usize,
    /// The bcrypt cost. Each increment doubles the time that hashing a password takes.
    pub password_cost: u32,
    /// The maximum number of connections from one address, or 0 for no limit.
    pub per_address_max: u32,
    /// Whether to serve the v2 API, which has no authentication.
    pub has_v2: bool,
    /// The interval between progress notifications of an idle watch.
    pub progress_interval: Nanos,
    /// The storage quota and history retention that this node proposes at startup. The proposal
    /// that is applied last holds for the whole cluster.
    pub storage_policy: Option<StoragePolicy>,
    /// The origins allowed by CORS. An empty list allows all origins.
    pub cors_origins: Vec<String>,
    /// The `Host` names accepted over HTTP without TLS, as a defence against DNS rebinding
    /// (CVE-2018-5702). An empty list accepts all names.
    pub allowed_hosts: Vec<String>,
    /// Whether to reject a membership change that would leave no majority of members with stable
    /// connections (etcd's `--strict-reconfig-check`).
    pub is_reconfig_strict: bool,
    /// The node's metrics, which show which links to peers are up. They are set once the pipeline
    /// has started.
    pub node_metrics: Arc<OnceLock<Arc<NodeMetrics>>>,
    /// The settings for a live move from etcd, if one is configured.
    pub move_config: Option<MoveConfig>,
    /// The channels to the node's mover, if a move is configured.
    pub mover: Option<Arc<MoverChannels>>,
    /// The memory limit for requests that this node forwards to the source cluster during a move.
    pub forward_budget: quorate_api::door::Budget,
    pub metrics_page: Arc<MetricsPage>,
    /// The memory that a hash may use.
    pub hash_bytes_max: usize,
    /// Whether a `HashPermit` exists.
    pub is_hashing: Arc<std::sync::atomic::AtomicBool>,
}

impl Config {
    /// Makes simple tokens expire after they have been unused for `ttl`.
    pub fn set_token_ttl(&mut self, ttl: Nanos) {
        self.idle_tokens = Some(Arc::new(IdleTokens::new(ttl)));
    }

    pub(crate) fn peer_scheme(&self) -> &'static str {
        if self.has_peer_tls { "https" } else { "http" }
    }

    /// Whether a request without TLS may have `host` in its `Host` header.
    pub(crate) fn allows_host(&self, host: &str) -> bool {
        self.allowed_hosts.is_empty()
            || self.allowed_hosts.iter().any(|allowed_host| allowed_host == host_of(host))
    }

    /// The value of `Access-Control-Allow-Origin` for a request from `origin`. The value is empty
    /// if the origin is not allowed.
    pub(crate) fn cors_origin(&self, origin: Option<String>) -> String {
        if self.cors_origins.is_empty() {
            return "*".into();
        }
        origin.filter(|origin| self.cors_origins.contains(origin)).unwrap_or_default()
    }
}

impl Default for Config {
    fn default() -> Config {
        Config {
            client_urls: None,
            name: None,
            has_peer_tls: false,
            secret: [7; 32],
            jwt_options: None,
            jwt: None,
            idle_tokens: None,
            streams_max: quorate_codecs::server::STREAMS_MAX,
            password_cost: 10, // etcd's default: about 50 ms for a hash.
            per_address_max: 0,
            has_v2: false,
            progress_interval: Nanos::from_millis(600_000),
            storage_policy: None,
            cors_origins: Vec::new(),
            allowed_hosts: Vec::new(),
            is_reconfig_strict: false,
            node_metrics: Arc::default(),
            move_config: None,
            mover: None,
            forward_budget: Default::default(),
            metrics_page: Arc::default(),
            hash_bytes_max: 8 << 20,
            is_hashing: Arc::default(),
        }
    }
}
