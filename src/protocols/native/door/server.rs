//! The native door's configuration and the state that its edges share.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_api::browse::RealmBrowser;
use quorate_api::door::{AnyDoor, ConnectionCounts, Host, ListenAddresses, NodeSettings};
use quorate_api::{Protocol, RealmSpec, core};
use quorate_base::keys::{ConfigError, default_conns_per_address};
use quorate_base::{Origin, keys};
use quorate_kv::Kv;
use quorate_kv::pages::KvBrowser;

use super::sessions::SessionRegistry;
use super::{LISTENER, Native};

keys! {
    /// The native door's flags and configuration keys.
    pub struct Args {
        /// Address to listen on for native clients [default: 127.0.0.1:7411]
        pub native: SocketAddr,
        /// Maximum native connections from one address, 0 for no limit [default: 1000, or no limit
        /// when listening on loopback]
        pub native_max_conns_per_address: u32,
        /// Maximum exactly-once sessions that one address may open at this node, 0 for no limit. At
        /// the limit, a new session replaces the one that has been unused for longest [default:
        /// 10000]
        pub native_max_sessions_per_address: u32,
        /// Whether the leader compacts the history of the native and etcd keys when it nears its
        /// budget [default: true]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub kv_auto_compact: bool,
    }
}

#[derive(Clone, Debug, Default)]
pub struct Config {
    /// The maximum number of connections from one address. 0 means no limit.
    pub per_address_max: u32,
    /// The maximum number of exactly-once sessions per address. 0 means no limit.
    pub sessions_max: u32,
    /// This node's settings for the `kv` realm, which etcd's clients use too.
    pub kv: quorate_kv::Settings,
}

/// The default number of exactly-once sessions per address: a tenth of what the cluster can hold.
const DEFAULT_SESSIONS_MAX: u32 = core::SESSIONS_MAX as u32 / 10;

pub struct Server {
    config: Config,
    connection_counts: Arc<ConnectionCounts>,
    sessions: Arc<SessionRegistry>,
}

impl Protocol for Server {
    type Args = Args;
    type Config = Config;
    type Door = Native;

    fn validate(
        args: &Args,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Config), ConfigError> {
        let address = args.native.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 7411)));
        let per_address_max =
            args.native_max_conns_per_address.unwrap_or_else(|| default_conns_per_address(address));
        let sessions_max = args.native_max_sessions_per_address.unwrap_or(DEFAULT_SESSIONS_MAX);

        let auto_compact_limit =
            args.kv_auto_compact.unwrap_or(true).then_some(node.memory_budget / 8);
        let kv = quorate_kv::Settings { auto_compact_limit, ..Default::default() };
        Ok((vec![(LISTENER, address)], Config { per_address_max, sessions_max, kv }))
    }

    fn realms(config: &Config) -> Vec<RealmSpec> {
        vec![Kv::spec(config.kv)]
    }

    fn browser() -> Option<Box<dyn RealmBrowser>> {
        Some(Box::new(KvBrowser))
    }

    fn open(config: &Config, _: &Host) -> Result<Server, ConfigError> {
        Ok(Server {
            config: config.clone(),
            connection_counts: Arc::default(),
            sessions: Arc::default(),
        })
    }

    fn new_door(&self, _: Origin) -> AnyDoor {
        let door = Native::new(self.connection_counts.clone(), self.config.per_address_max);
        AnyDoor::new(door.limit_sessions(self.sessions.clone(), self.config.sessions_max))
    }
}
