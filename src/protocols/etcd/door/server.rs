//! The node-wide part of the etcd door: its settings and the state that its edges share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, Mutex};

use quorate_api::door::{
    AnyDoor, ConnectionCounts, Host, ListenAddresses, NodeMetrics, NodeSettings, NodeState,
};
use quorate_api::{Protocol, RealmSpec};
use quorate_base::keys::{ConfigError, Listen, Size, config_error, default_conns_per_address};
use quorate_base::{Origin, keys};
use quorate_kv::Kv;
use quorate_kv::activity::Activity;
use quorate_kv::ops::{Retention, StoragePolicy};

use crate::door::config::{CLIENT_LISTENER, Config};
use crate::door::jwt::{Jwt, JwtOptions};
use crate::door::metrics::{self, EdgeMetrics};
use crate::door::state::edge::Etcd;
use crate::mover::{self, MoveConfig};
use crate::pages::Alarms;
use crate::v2::V2;

/// How much history is kept: `budget`, `all`, a time such as 10h, 30m or 5s, or a number of
/// revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct HistoryRetention(pub Retention);

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is invalid; use a time such as 10h, 30m or 5s, a number of revisions, all or budget"
)]
pub struct InvalidRetention(String);

impl FromStr for HistoryRetention {
    type Err = InvalidRetention;

    fn from_str(text: &str) -> Result<HistoryRetention, InvalidRetention> {
        let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
        let unit_ns = match &text[digits.len()..] {
            "h" => Some(3_600_000_000_000),
            "m" => Some(60_000_000_000),
            "s" => Some(1_000_000_000),
            _ => None,
        };
        let number = digits.parse::<u64>().ok().filter(|number| *number > 0);
        let retention = match (text, number, unit_ns) {
            ("budget", ..) => Some(Retention::Budget),
            ("all", ..) => Some(Retention::All),
            (_, Some(number), Some(unit_ns)) => number.checked_mul(unit_ns).map(Retention::Period),
            (_, Some(number), None) if digits == text => Some(Retention::Revisions(number)),
            _ => None,
        };
        retention.map(HistoryRetention).ok_or_else(|| InvalidRetention(text.into()))
    }
}

impl TryFrom<String> for HistoryRetention {
    type Error = InvalidRetention;

    fn try_from(text: String) -> Result<HistoryRetention, InvalidRetention> {
        text.parse()
    }
}

keys! {
    /// The settings of the etcd door.
    pub struct Args {
        /// The address to listen on for etcd clients, or off [default: off; 127.0.0.1:2379 and up
        /// in `quorate dev`]
        pub etcd: Listen,
        /// The maximum size of all versions of all keys, such as 2G, or 0 for no limit. A write
        /// that would exceed it fails and raises the NOSPACE alarm. This flag and --etcd-retention
        /// apply to the whole cluster: the last node started with either one sets both [default: 0]
        pub etcd_quota: Size,
        /// How much history of the keys is kept before the leader compacts it: a time such as 10h,
        /// 30m or 5s, a number of revisions, `all`, or `budget`, which is half a gigabyte [default:
        /// all with a quota, else budget]
        pub etcd_retention: HistoryRetention,
        /// The maximum number of etcd connections from one address, or 0 for no limit [default:
        /// 1000, no limit on loopback]
        pub etcd_max_conns_per_address: u32,
        /// The kind of token that etcd clients receive at login: `simple`, or
        /// `jwt,sign-method=RS256,pub-key=FILE,priv-key=FILE,ttl=5m` [default: simple]
        pub etcd_auth_token: String,
        /// The source system for `quorate move`: etcd. Give every node the same --move-* flags,
        /// because each node connects to the source.
        #[arg(value_name = "SYSTEM")]
        pub move_from: String,
        /// The client URLs of all members of the source cluster.
        #[arg(value_delimiter = ',', value_name = "URL")]
        pub move_servers: Vec<String>,
        /// File with NAME:PASSWORD of a user with the root role, if the source cluster has
        /// authentication enabled.
        pub move_user: PathBuf,
        /// PEM file of the CA certificates for the source cluster.
        pub move_tls_ca: PathBuf,
        /// PEM file of the client certificate for the source cluster.
        pub move_tls_cert: PathBuf,
        /// PEM file of the private key for --move-tls-cert.
        pub move_tls_key: PathBuf,
    }
}

impl Args {
    /// Validates the `move-*` keys. Returns `None` if no move is configured.
    pub fn move_config(&self) -> Result<Option<MoveConfig>, ConfigError> {
        let client_cert = match (&self.move_tls_cert, &self.move_tls_key, &self.move_tls_ca) {
            (None, None, _) => None,
            (Some(cert), Some(key), Some(_)) => Some((cert.clone(), key.clone())),
            _ => {
                let reason = "give it together with move-tls-key and move-tls-ca";
                return Err(config_error("move-tls-cert", reason));
            }
        };

        let source = mover::Config::new(
            self.move_from.as_deref(),
            self.move_servers.as_deref().unwrap_or_default(),
            self.move_tls_ca.is_some(),
            client_cert.is_some(),
        )?;
        Ok(source.map(|source| MoveConfig {
            source,
            user_file: self.move_user.clone(),
            tls_ca: self.move_tls_ca.clone(),
            client_cert,
        }))
    }

    /// Returns the quota and retention that the flags set, or `None` if neither flag is given, so
    /// that the cluster keeps its current settings. With a quota, the default retention keeps the
    /// whole history.
    fn storage_policy(&self) -> Option<StoragePolicy> {
        let quota = self.etcd_quota.map_or(0, |Size(bytes)| bytes);
        let default_retention = if quota > 0 { Retention::All } else { Retention::Budget };
        let retention =
            self.etcd_retention.map_or(default_retention, |HistoryRetention(retention)| retention);
        let is_configured = self.etcd_quota.is_some() || self.etcd_retention.is_some();
        is_configured.then_some(StoragePolicy { quota, retention, member: 0 })
    }
}

fn auth_token_error(error: impl ToString) -> ConfigError {
    config_error("etcd-auth-token", error.to_string())
}

/// Loads the JWT keys.
fn load_jwt(options: &JwtOptions, host: &Host) -> Result<Jwt, ConfigError> {
    let read_key_file = |file: &Option<PathBuf>| {
        file.as_deref().map(host.read_file).transpose().map_err(auth_token_error)
    };
    let public_pem = read_key_file(&options.public_key_path)?;
    let private_pem = read_key_file(&options.private_key_path)?;
    Jwt::new(options, public_pem.as_deref(), private_pem.as_deref(), host.wall_ms)
        .map_err(auth_token_error)
}

pub struct Server {
    config: Arc<Config>,
    connection_counts: Arc<ConnectionCounts>,
    /// The counters of each edge.
    metrics: Mutex<Vec<Arc<EdgeMetrics>>>,
    /// A recent copy of the `kv` realm's operation counts and auth revision, for the metrics page.
    activity: Arc<Mutex<(Activity, u64)>>,
    alarms: Alarms,
}

impl Protocol for Server {
    type Args = Args;
    type Config = Config;
    type Door = Etcd;

    fn validate(
        args: &Args,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Config), ConfigError> {
        let address = args.etcd.and_then(Listen::address);
        let url = address.map(|address| {
            // Clients cannot dial a wildcard address, so advertise the IP of the peer address.
            let ip = node
                .peer
                .filter(|_| address.ip().is_unspecified())
                .map_or(address.ip(), |peer| peer.ip());
            let scheme = if node.has_tls { "https" } else { "http" };
            format!("{scheme}://{}", SocketAddr::from((ip, address.port())))
        });
        let jwt_options = args.etcd_auth_token.as_deref().map_or(Ok(None), JwtOptions::parse);
        let config = Config {
            client_urls: url,
            has_peer_tls: node.has_tls,
            per_address_max: args
                .etcd_max_conns_per_address
                .or(address.map(default_conns_per_address))
                .unwrap_or(0),
            storage_policy: args.storage_policy(),
            jwt_options: jwt_options.map_err(auth_token_error)?,
            move_config: args.move_config()?,
            ..Config::default()
        };
        Ok((address.map(|address| (CLIENT_LISTENER, address)).into_iter().collect(), config))
    }

    /// The native protocol adds the `kv` realm, which this door needs too.
    fn realms(_: &Config) -> Vec<RealmSpec> {
        vec![V2::spec()]
    }

    fn open(config: &Config, host: &Host) -> Result<Server, ConfigError> {
        let mut config = Config { forward_budget: host.forward_budget.clone(), ..config.clone() };
        let jwt = config.jwt_options.as_ref().map(|options| load_jwt(options, host)).transpose();
        config.jwt = jwt?.map(Arc::new);
        config
            .secret
            .as_chunks_mut::<8>()
            .0
            .iter_mut()
            .for_each(|word| *word = (host.random)().to_le_bytes());
        config.metrics_page = Arc::default();
        config.hash_bytes_max = host.forward_budget.limit();
        let (connection_counts, metrics, activity) = Default::default();
        Ok(Server {
            config: Arc::new(config),
            connection_counts,
            metrics,
            activity,
            alarms: Alarms::default(),
        })
    }

    fn new_door(&self, origin: Origin) -> AnyDoor {
        let config = self.config.clone();
        let connection_counts = self.connection_counts.clone();
        let door = Etcd::new(origin.edge_id(), config, connection_counts);
        self.metrics.lock().expect("the lock is not poisoned").push(door.metrics());
        AnyDoor::new(door)
    }

    fn observe(&self, state: &NodeState<'_>) {
        let kv = state.machine.realm::<Kv>();
        self.alarms.observe(kv);
        if self.config.client_urls.is_some() {
            *self.activity.lock().expect("the lock is not poisoned") =
                (*kv.activity(), kv.auth_revision());
        }
        if let Some(mover_channels) = &self.config.mover {
            mover_channels.observe(state);
        }
    }

    fn problems(&self) -> Vec<(String, String)> {
        self.alarms.problems()
    }

    /// Adds the node's metrics to etcd's metrics page, under the names that etcd's dashboards
    /// expect.
    fn set_node_metrics(&self, node: &Arc<NodeMetrics>) {
        let _ = self.config.node_metrics.set(node.clone());
        let node = node.clone();
        let edges = self.metrics.lock().expect("the lock is not poisoned").clone();
        let activity = self.activity.clone();
        self.config.metrics_page.set_callback(move |writer, scrape| {
            let (activity, auth_revision) = *activity.lock().expect("the lock is not poisoned");
            metrics::write_activity(writer, &activity, auth_revision);
            (node.process)(writer);
            metrics::write(writer, &edges);
            metrics::write_node(writer, &node, scrape);
        });
    }
}
