//! The ZooKeeper door's configuration and the state that its lanes share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_base::keys;
use quorate_base::keys::{BadConfig, Listen, bad};
use quorate_base::{Nanos, Origin, Right};
use quorate_door::{Host, NodeKeys, Page, Places, Seen};
use quorate_observe::Text;
use quorate_realms::tree::Settings;
use quorate_realms::tree::acl::Scheme;

use super::sasl::Users;
use super::{Board, Config, FRAME_LIMIT, IN_TLS, Locals, PLAIN, Zk, jaas, pages};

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
        /// Four-letter words that the ZooKeeper door answers, or * for all [default: srvr]
        #[arg(value_delimiter = ',')]
        pub zk_words: Vec<String>,
        /// USER:HASH of the ZooKeeper superuser (ZooKeeper's `superDigest`)
        pub zk_super: String,
        /// JAAS file with the users who may log in to the ZooKeeper door with SASL (DIGEST-MD5). Its section Server has a line
        /// user_NAME="PASSWORD" for each user
        pub zk_sasl: PathBuf,
        /// The SASL user who has all permissions (ZooKeeper's `superUser`)
        pub zk_sasl_super: String,
        /// Require ZooKeeper clients to authenticate with one of these schemes: sasl, digest, x509 or ip (ZooKeeper's
        /// `enforce.auth.schemes`)
        #[arg(value_delimiter = ',', value_name = "SCHEME")]
        pub zk_demand: Vec<String>,
        /// Let ZooKeeper clients with write access to /zookeeper/config change the members (ZooKeeper's `reconfigEnabled`)
        /// [default: no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_reconfig: bool,
        /// Offer ClickHouse the additional operations of ClickHouse Keeper [default: yes]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_keeper: bool,
        /// Keep ZooKeeper sessions on their server instead of in the log. A local session cannot move to another server or create
        /// ephemeral znodes. With `upgrade`, it is replicated when it creates its first one (ZooKeeper's `localSessionsEnabled`
        /// and `localSessionsUpgradingEnabled`) [default: off]
        pub zk_local_sessions: Locals,
        /// Maximum size of a ZooKeeper request in bytes (ZooKeeper's `jute.maxbuffer`) [default: 1048575]
        pub zk_frame: u32,
        /// Maximum ZooKeeper connections from one address, 0 for no limit [default: 60]
        pub zk_per_address: u32,
        /// Let ZooKeeper clients create znodes with a TTL [default: the cluster's setting, initially yes]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_ttl_nodes: bool,
        /// Enforce the hard limits of ZooKeeper quotas [default: the cluster's setting, initially no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub zk_enforce_quota: bool,
    }
}

impl Args {
    fn config(&self, at: Option<SocketAddr>, node: &NodeKeys<'_>) -> Result<Config, BadConfig> {
        let usual = Config::default();
        let timeout_ms = match self.zk_timeout_ms.as_deref() {
            None => usual.timeout_ms,
            Some(&[low, high]) if low >= 1 && low <= high && high <= i32::MAX as u32 => {
                (low as i32, high as i32)
            }
            Some(_) => {
                return Err(bad("zk-timeout-ms", "expected the minimum and the maximum, such as 4000,40000"));
            }
        };
        if self.zk_super.as_ref().is_some_and(|digest| !digest.contains(':')) {
            return Err(bad("zk-super", "expected USER:HASH, as in ZooKeeper's superDigest"));
        }
        let frame_max = self.zk_frame.unwrap_or(usual.frame_max);
        if !(1024..=FRAME_LIMIT).contains(&frame_max) {
            return Err(bad(
                "zk-frame",
                format!("must be from 1024 to {FRAME_LIMIT}, because a request must fit into a batch"),
            ));
        }
        let demanded = self.zk_demand.iter().flatten().map(|name| match name.trim() {
            "sasl" if self.zk_sasl.is_none() => {
                Err(bad("zk-demand", "sasl needs a file of users; set --zk-sasl"))
            }
            name => [Scheme::Sasl, Scheme::Digest, Scheme::X509, Scheme::Ip]
                .into_iter()
                .find(|scheme| scheme.name() == name.as_bytes())
                .ok_or_else(|| {
                    bad("zk-demand", format!("{name:?} is not a scheme; use sasl, digest, x509 or ip"))
                }),
        });
        let demanded = demanded.collect::<Result<_, _>>()?;
        let usual_settings = Settings::default();
        let settings = (self.zk_ttl_nodes.is_some() || self.zk_enforce_quota.is_some()).then(|| Settings {
            ttl_nodes: self.zk_ttl_nodes.unwrap_or(usual_settings.ttl_nodes),
            enforce_quota: self.zk_enforce_quota.unwrap_or(usual_settings.enforce_quota),
        });
        let per_address_max = self.zk_per_address.unwrap_or(usual.per_address_max);
        Ok(Config {
            timeout_ms,
            frame_max,
            per_address_max,
            words: self.zk_words.clone().unwrap_or(usual.words),
            super_digest: self.zk_super.clone(),
            users: self.zk_sasl.clone(),
            sasl_super: self.zk_sasl_super.clone(),
            demanded,
            reconfig: self.zk_reconfig.unwrap_or(false),
            keeper: self.zk_keeper.unwrap_or(usual.keeper),
            locals: self.zk_local_sessions.unwrap_or_default(),
            shown: self.shown(timeout_ms, per_address_max, at, node),
            announced: at.map(|at| at.to_string()),
            settings,
        })
    }

    /// The settings that `conf` prints, with ZooKeeper's names and order.
    fn shown(
        &self,
        timeout_ms: (i32, i32),
        per_address_max: u32,
        at: Option<SocketAddr>,
        node: &NodeKeys<'_>,
    ) -> Vec<(String, String)> {
        let data = node.data.display().to_string();
        let port = |at: Option<SocketAddr>| at.map_or(-1, |at| i32::from(at.port())).to_string();
        let shown = [
            ("clientPort", port(at)),
            ("secureClientPort", port(self.zk_tls)),
            ("dataDir", data.clone()),
            ("dataLogDir", data),
            ("tickTime", (timeout_ms.0 / 2).to_string()),
            ("maxClientCnxns", per_address_max.to_string()),
            ("minSessionTimeout", timeout_ms.0.to_string()),
            ("maxSessionTimeout", timeout_ms.1.to_string()),
            ("clientPortListenBacklog", "-1".into()),
            ("serverId", node.id.0.to_string()),
        ];
        shown.map(|(key, value)| (key.to_string(), value)).to_vec()
    }
}

pub struct Server {
    config: Arc<Config>,
    board: Arc<Board>,
    users: Option<Arc<Users>>,
    proposed_secret: [u8; 32],
}

impl quorate_door::Server for Server {
    type Args = Args;
    type Config = Config;
    type Door = Zk;

    const PAGES: Option<&'static str> = Some("/commands");

    fn check(args: &Args, node: &NodeKeys<'_>) -> Result<(Places, Config), BadConfig> {
        if args.zk_tls.is_some() && !node.in_tls {
            return Err(bad("zk-tls", "needs --tls-cert, --tls-key and --tls-ca"));
        }
        let at = args.zk.unwrap_or(Listen::At(SocketAddr::from(([127, 0, 0, 1], 2181)))).at();
        let plain = at.map(|at| (PLAIN, at));
        let places = plain.into_iter().chain(args.zk_tls.map(|at| (IN_TLS, at))).collect();
        Ok((places, args.config(at, node)?))
    }

    fn open(config: &Config, host: &Host) -> Result<Server, BadConfig> {
        let board = Board::new(host.lanes as u8);
        let now_ms = host.now.0 / 1_000_000;
        board.locals.begin_at((host.random)());
        board.started_ms.set(now_ms);
        board.wall_ms.set((host.wall_ms)().saturating_sub(now_ms));
        let users = config.users.as_ref().map(|file| {
            let text = (host.read)(file).map_err(|why| bad("zk-sasl", why))?;
            let users = jaas::users(&String::from_utf8_lossy(&text));
            let users = users.map_err(|why| bad("zk-sasl", format!("{}: {why}", file.display())))?;
            Ok(Arc::new(Users::new(users, host.random)))
        });
        let mut proposed_secret = [0; 32];
        proposed_secret.as_chunks_mut().0.fill_with(|| (host.random)().to_le_bytes());
        Ok(Server {
            config: Arc::new(config.clone()),
            board: Arc::new(board),
            users: users.transpose()?,
            proposed_secret,
        })
    }

    fn lane(&self, origin: Origin) -> Zk {
        let mut door = Zk::new(origin, self.config.clone(), self.board.clone());
        door.admit(self.users.clone());
        door.propose_secret(self.proposed_secret);
        door
    }

    fn see(&self, seen: &Seen<'_>) {
        self.board.see(seen);
    }

    /// Uses the names of ZooKeeper's metrics provider.
    fn numbers(&self, now: Nanos, text: &mut Text) {
        for (name, value) in pages::numbers(&self.board, now.0 / 1_000_000) {
            if value.is_number() {
                text.foreign(&name, "The ZooKeeper metric of the same name.", value);
            }
        }
    }

    fn page(&self, name: &str) -> (&'static str, Right) {
        // `show` reports an unknown command.
        pages::command_of(name).unwrap_or(("commands", Right::See))
    }

    fn ask(&self, name: &str) -> Option<u64> {
        pages::needs_lists(name).then(|| self.board.lists.ask())
    }

    fn has_answered(&self, asked: u64) -> bool {
        self.board.lists.are_there(asked)
    }

    fn show(&self, name: &str, now: Nanos) -> Page {
        if name.is_empty() {
            return Page { kind: "text/html", body: pages::list() };
        }
        let page = pages::page(name, &self.board, &self.config, now.0 / 1_000_000);
        Page { kind: "application/json", body: format!("{page}\n") }
    }
}
