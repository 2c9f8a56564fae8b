//! The ZooKeeper door's configuration and the state that its edges share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_api::browse::RealmBrowser;
use quorate_api::door::{AnyDoor, Budget, Host, ListenAddresses, NodeSettings, NodeState, Page};
use quorate_api::{Protocol, RealmSpec};
use quorate_base::keys::{ConfigError, Listen, config_error};
use quorate_base::meter::TURN_MEMORY;
use quorate_base::{Nanos, Origin, Permission, keys};
use quorate_observe::MetricsWriter;

use super::sasl::Users;
use super::{
    Config, FRAME_LIMIT, LocalSessionMode, PLAIN_LISTENER, ServerStats, TLS_LISTENER, Zk, jaas,
    pages,
};
use crate::pages::TreeBrowser;
use crate::realm::acl::Scheme;
use crate::realm::{Settings, Tree};

keys! {
    /// The ZooKeeper door's flags and configuration keys.
    pub struct Args {
        /// Address to listen on for ZooKeeper clients, or off [default: 127.0.0.1:2181]
        pub zk: Listen,
        /// Address to listen on for ZooKeeper clients that use TLS; needs --tls-cert.
        pub zk_tls: SocketAddr,
        /// Minimum and maximum ZooKeeper session timeout, in milliseconds [default: 4000,40000]
        #[arg(value_delimiter = ',')]
        pub zk_timeout_ms: Vec<u32>,
        /// ZooKeeper's four-letter words to enable, or * for all [default: srvr]
        #[arg(value_delimiter = ',')]
        pub zk_four_letter_words: Vec<String>,
        /// USER:HASH of the ZooKeeper superuser (ZooKeeper's `superDigest`)
        pub zk_super_digest: String,
        /// JAAS file with the users who may log in to ZooKeeper with SASL (DIGEST-MD5). Its section
        /// Server has a line user_NAME="PASSWORD" for each user
        pub zk_sasl: PathBuf,
        /// The SASL user who has all permissions (ZooKeeper's `superUser`)
        pub zk_sasl_superuser: String,
        /// Require ZooKeeper clients to authenticate with one of these schemes: sasl, digest, x509
        /// or ip (ZooKeeper's `enforce.auth.schemes`)
        #[arg(value_delimiter = ',', value_name = "SCHEME")]
        pub zk_required_auth: Vec<String>,
        /// Let ZooKeeper clients with write access to /zookeeper/config change the members
        /// (ZooKeeper's `reconfigEnabled`) [default: no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_reconfig: bool,
        /// Offer ClickHouse the additional operations of ClickHouse Keeper [default: yes]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_keeper: bool,
        /// Fail a ZooKeeper request with THROTTLEDOP after it has waited a second for its client's
        /// share. Curator does not retry this error, and old clients do not know it [default: no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_throttled_ops: bool,
        /// Keep ZooKeeper sessions on their server instead of in the log. A local session cannot
        /// move to another server or create ephemeral znodes. With `upgrade`, it is replicated when
        /// it creates its first one (ZooKeeper's `localSessionsEnabled` and
        /// `localSessionsUpgradingEnabled`) [default: off]
        pub zk_local_sessions: LocalSessionMode,
        /// Maximum size of a ZooKeeper request in bytes (ZooKeeper's `jute.maxbuffer`) [default:
        /// 1048575]
        pub zk_max_request_bytes: u32,
        /// Maximum ZooKeeper connections from one address, 0 for no limit [default: 60]
        pub zk_max_conns_per_address: u32,
        /// Let ZooKeeper clients create znodes with a TTL [default: the cluster's setting,
        /// initially yes]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_ttl_nodes: bool,
        /// Enforce the hard limits of ZooKeeper quotas [default: the cluster's setting, initially
        /// no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_enforce_quota: bool,
    }
}

impl Args {
    fn config(
        &self,
        address: Option<SocketAddr>,
        node: &NodeSettings<'_>,
    ) -> Result<Config, ConfigError> {
        let defaults = Config::default();
        let timeout_ms = match self.zk_timeout_ms.as_deref() {
            None => defaults.timeout_ms,
            Some(&[low, high]) if low >= 1 && low <= high && high <= i32::MAX as u32 => {
                (low as i32, high as i32)
            }
            Some(_) => {
                return Err(config_error(
                    "zk-timeout-ms",
                    "expected the minimum and the maximum, such as 4000,40000",
                ));
            }
        };
        if self.zk_super_digest.as_ref().is_some_and(|digest| !digest.contains(':')) {
            return Err(config_error(
                "zk-super-digest",
                "expected USER:HASH, as in ZooKeeper's superDigest",
            ));
        }
        let frame_max = self.zk_max_request_bytes.unwrap_or(defaults.frame_max);
        if !(1024..=FRAME_LIMIT).contains(&frame_max) {
            let text = format!(
                "must be from 1024 to {FRAME_LIMIT}, because a request must fit into a batch"
            );
            return Err(config_error("zk-max-request-bytes", text));
        }
        let required_schemes =
            self.zk_required_auth.iter().flatten().map(|name| self.parse_scheme(name.trim()));
        let required_schemes = required_schemes.collect::<Result<_, _>>()?;
        let default_settings = Settings::default();
        let settings =
            (self.zk_ttl_nodes.is_some() || self.zk_enforce_quota.is_some()).then(|| Settings {
                ttl_nodes: self.zk_ttl_nodes.unwrap_or(default_settings.ttl_nodes),
                enforce_quota: self.zk_enforce_quota.unwrap_or(default_settings.enforce_quota),
            });
        let per_address_max = self.zk_max_conns_per_address.unwrap_or(defaults.per_address_max);
        Ok(Config {
            timeout_ms,
            frame_max,
            per_address_max,
            allowed_words: self.zk_four_letter_words.clone().unwrap_or(defaults.allowed_words),
            super_digest: self.zk_super_digest.clone(),
            jaas_file: self.zk_sasl.clone(),
            sasl_super: self.zk_sasl_superuser.clone(),
            required_schemes,
            reconfig: self.zk_reconfig.unwrap_or(false),
            keeper: self.zk_keeper.unwrap_or(defaults.keeper),
            throttled_ops: self.zk_throttled_ops.unwrap_or(defaults.throttled_ops),
            local_sessions: self.zk_local_sessions.unwrap_or_default(),
            conf_entries: self.conf_entries(timeout_ms, per_address_max, address, node),
            advertised_address: address.map(|address| address.to_string()),
            settings,
            reap_interval: defaults.reap_interval,
        })
    }

    fn parse_scheme(&self, name: &str) -> Result<Scheme, ConfigError> {
        let text = match name {
            "sasl" if self.zk_sasl.is_some() => return Ok(Scheme::Sasl),
            "digest" => return Ok(Scheme::Digest),
            "x509" => return Ok(Scheme::X509),
            "ip" => return Ok(Scheme::Ip),
            "sasl" => "sasl needs a file of users; set --zk-sasl".into(),
            _ => format!("{name:?} is not a scheme; use sasl, digest, x509 or ip"),
        };
        Err(config_error("zk-required-auth", text))
    }

    /// The settings that the four-letter word `conf` prints, with ZooKeeper's names and in its
    /// order.
    fn conf_entries(
        &self,
        timeout_ms: (i32, i32),
        per_address_max: u32,
        address: Option<SocketAddr>,
        node: &NodeSettings<'_>,
    ) -> Vec<(String, String)> {
        let data_dir = node.data_dir.display().to_string();
        let format_port = |address: Option<SocketAddr>| {
            address.map_or(-1, |address| i32::from(address.port())).to_string()
        };
        let entries = [
            ("clientPort", format_port(address)),
            ("secureClientPort", format_port(self.zk_tls)),
            ("dataDir", data_dir.clone()),
            ("dataLogDir", data_dir),
            ("tickTime", (timeout_ms.0 / 2).to_string()),
            ("maxClientCnxns", per_address_max.to_string()),
            ("minSessionTimeout", timeout_ms.0.to_string()),
            ("maxSessionTimeout", timeout_ms.1.to_string()),
            ("clientPortListenBacklog", "-1".into()),
            ("serverId", node.id.0.to_string()),
        ];
        entries.map(|(key, value)| (key.to_string(), value)).to_vec()
    }
}

pub struct Server {
    config: Arc<Config>,
    stats: Arc<ServerStats>,
    wake_edges: Arc<dyn Fn() + Send + Sync>,
    users: Option<Arc<Users>>,
    proposed_secret: [u8; 32],
}

impl Protocol for Server {
    type Args = Args;
    type Config = Config;
    type Door = Zk;

    const PAGE_PREFIX: Option<&'static str> = Some("/commands");

    fn validate(
        args: &Args,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Config), ConfigError> {
        if args.zk_tls.is_some() && !node.has_tls {
            return Err(config_error("zk-tls", "needs --tls-cert, --tls-key and --tls-ca"));
        }
        let address =
            args.zk.unwrap_or(Listen::At(SocketAddr::from(([127, 0, 0, 1], 2181)))).address();
        let plain_listener = address.map(|address| (PLAIN_LISTENER, address));
        let addresses = plain_listener
            .into_iter()
            .chain(args.zk_tls.map(|address| (TLS_LISTENER, address)))
            .collect();
        Ok((addresses, args.config(address, node)?))
    }

    fn realms(config: &Config) -> Vec<RealmSpec> {
        vec![Tree::spec(config.reap_interval)]
    }

    fn browser() -> Option<Box<dyn RealmBrowser>> {
        Some(Box::new(TreeBrowser::default()))
    }

    fn open(config: &Config, host: &Host) -> Result<Server, ConfigError> {
        let mut stats = ServerStats::new(host.edge_count as u8);
        // This equals the memory of a read on a worker, which the response must fit into.
        stats.listings.watch_budget = Budget::new(host.forward_budget.limit().max(TURN_MEMORY));
        let now_ms = host.now.as_millis();
        stats.local_sessions.seed_ids((host.random)());
        stats.started_ms.set(now_ms);
        stats.wall_offset_ms.set((host.wall_ms)().saturating_sub(now_ms));
        let users = config.jaas_file.as_ref().map(|file| {
            let text = (host.read_file)(file).map_err(|error| config_error("zk-sasl", error))?;
            let users = jaas::parse_users(&String::from_utf8_lossy(&text));
            let users = users
                .map_err(|error| config_error("zk-sasl", format!("{}: {error}", file.display())))?;
            Ok(Arc::new(Users::new(users, host.random)))
        });
        let mut proposed_secret = [0; 32];
        proposed_secret.as_chunks_mut().0.fill_with(|| (host.random)().to_le_bytes());
        let users = users.transpose()?;
        Ok(Server {
            config: Arc::new(config.clone()),
            stats: Arc::new(stats),
            wake_edges: host.wake_edges.clone(),
            users,
            proposed_secret,
        })
    }

    fn new_door(&self, origin: Origin) -> AnyDoor {
        let mut door = Zk::new(origin, self.config.clone(), self.stats.clone());
        door.wake_edges = self.wake_edges.clone();
        door.set_sasl_users(self.users.clone());
        door.propose_secret(self.proposed_secret);
        AnyDoor::new(door)
    }

    fn observe(&self, state: &NodeState<'_>) {
        self.stats.observe(state);
    }

    /// Writes the numeric values of the `monitor` page under the names that ZooKeeper's metrics
    /// provider uses.
    fn write_metrics(&self, now: Nanos, writer: &mut MetricsWriter) {
        for (name, value) in pages::metrics(&self.stats, now.as_millis()) {
            if value.is_number() {
                writer.unprefixed_gauge(&name, "The ZooKeeper metric of the same name.", value);
            }
        }
    }

    fn page_permission(&self, name: &str) -> (&'static str, Permission) {
        // An unknown command needs only `View`, because its page contains only an error message.
        pages::find_command(name).unwrap_or(("commands", Permission::View))
    }

    fn request_page_data(&self, name: &str) -> Option<u64> {
        pages::needs_listings(name).then(|| self.stats.listings.request())
    }

    fn is_page_ready(&self, request_id: u64) -> bool {
        self.stats.listings.are_ready(request_id)
    }

    fn render_page(&self, name: &str, now: Nanos) -> Page {
        if name.is_empty() {
            return Page { content_type: "text/html", body: pages::index_page() };
        }
        let page = pages::render(name, &self.stats, &self.config, now.as_millis());
        Page { content_type: "application/json", body: format!("{page}\n") }
    }
}
