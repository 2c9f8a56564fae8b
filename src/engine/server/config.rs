//! The node's configuration. [`RawConfig`] holds the values from a file or from flags, and
//! [`Config`] holds the validated result.

mod certificates;
mod permissions;

use std::net::SocketAddr;
use std::path::PathBuf;

pub use certificates::{ClientAuth, HostTls};
use clap::Args as _;
pub use permissions::SharedPermissions;
use quorate_api::door::{NodeSettings, TlsMode, Weights};
use quorate_api::level::BASE_LEVEL;
use quorate_api::{ProtocolArgs, ProtocolConfigs, Protocols};
use quorate_base::keys;
use quorate_base::keys::config_error;
pub use quorate_base::keys::{ConfigError, Listen, Size};
use quorate_base::ports::Listener;
use quorate_base::{ANYBODY, ClusterId, Member, Nanos, NodeId, Permission, Permissions};
pub use quorate_pipeline::layout::Topology;
use quorate_pipeline::layout::{self, LoopSpec, PinPolicy};
use quorate_tls as tls;

use crate::registry::Registry;
use quorate_runtime::budget::{self, BUDGET_MIN};
use quorate_runtime::{HAS_GLOMMIO, NO_GLOMMIO, Runtime};

keys! {
    /// The engine's own keys. Every key of the configuration file is also a flag, which takes
    /// precedence. If neither is given, the default in the key's help applies.
    pub struct Args {
        /// This node's id, 1 to 255, unique in the cluster.
        pub node: u8,
        /// Directory of the log and the checkpoints [default: ./quorate-data]
        pub data: PathBuf,
        /// Size limit of the data directory, including log and checkpoints, such as 20G; writes
        /// that add data are rejected before a majority would exceed it. Temporary files do not
        /// count [default: the space of its file system]
        pub disk: Size,
        /// Memory limit of the process, such as 8G; above it, keys and znodes that were not used
        /// recently are kept on disk only [default: four fifths of the machine's memory, or of the
        /// container's limit]
        pub memory: Size,
        /// The cluster id: 32 random hexadecimal digits, the same on every node. A single-node
        /// cluster generates its own.
        pub cluster: String,
        /// The founding members with their peer addresses, this node among them, as ID=ADDR:PORT or
        /// ID=HOST:PORT. A node that joins lists the current members [default: this node alone]
        #[arg(value_delimiter = ',')]
        pub members: Vec<String>,
        /// Peer addresses of current members, as ADDR:PORT or HOST:PORT. This node asks them for
        /// the keys of members that it does not know, and trusts their responses [default: the
        /// addresses in `members` while this node joins, and none afterwards]
        #[arg(value_delimiter = ',')]
        pub trusted_peers: Vec<String>,
        /// Where this node listens for peers [default: this node's address in `members`]
        pub peer: SocketAddr,
        /// File with the shared secret that authenticates members if peer connections do not use
        /// TLS: at least 16 bytes, the same on every node (`openssl rand -hex 32`). The secret is
        /// never transmitted.
        pub peer_secret: PathBuf,
        /// Also accept members without the secret, while you introduce it one node at a time.
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub peer_secret_optional: bool,
        /// Address of the admin port [default: 127.0.0.1:7470]
        pub admin: SocketAddr,
        /// A client that may view status, metrics and connections at the admin port: a
        /// certificate's subject, in the RFC 2253 form that the admin port prints in a denial, or
        /// `anybody`. Repeat the flag for more subjects [default without any of the three lists: on
        /// loopback all clients are viewers, and other permissions need the file admin-token of the
        /// data directory; elsewhere clients have only /healthz and /readyz]
        #[arg(value_name = "SUBJECT")]
        pub admin_viewers: Vec<String>,
        /// A client that may change members and transfer leadership. This includes --admin-viewers.
        #[arg(value_name = "SUBJECT")]
        pub admin_operators: Vec<String>,
        /// A client that may read all data in snapshots and on the dashboard, regardless of ACLs.
        /// This includes --admin-viewers.
        #[arg(value_name = "SUBJECT")]
        pub admin_readers: Vec<String>,
        /// Whether authorised users can change the cluster from the dashboard [default: only if
        /// permissions are configured, or clients must present a certificate]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub admin_write: bool,
        /// PEM file of this node's certificate, followed by intermediates. Enables TLS for native
        /// clients, the admin port and peer connections. Peers expect the name node-ID.quorate in
        /// the certificate.
        pub tls_cert: PathBuf,
        /// PEM file of the private key for --tls-cert.
        pub tls_key: PathBuf,
        /// PEM file of the authorities that are trusted to issue certificates of clients and peers.
        pub tls_ca: PathBuf,
        /// File of revocation lists, in PEM or DER. Clients and peers with a revoked certificate
        /// are rejected. This file and those of --tls-cert, --tls-key and --tls-ca are reloaded
        /// when they change, and on HUP.
        pub tls_crl: PathBuf,
        /// Whether a client must present a certificate [default: required]
        pub tls_client_auth: ClientAuth,
        /// Allow the client and peer ports to listen on non-loopback addresses without TLS. Any
        /// client that can reach a port may then read and write.
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub plaintext: bool,
        /// Number of CPUs to use [default: those of one NUMA node, within the affinity mask and the
        /// CPU quota]
        pub cores: usize,
        /// Whether event loops are pinned to CPUs of the affinity mask [default: auto]
        pub pin: PinPolicy,
        /// The I/O runtime [default: io_uring, or epoll where io_uring is forbidden]
        pub runtime: Runtime,
        /// Microseconds for which an event loop spins after its last work, before it sleeps. This
        /// saves wake-ups, and needs a CPU for each loop [default: 0]
        pub busy_poll_us: u32,
        /// Whether checkpoints, transfers and other background work slow down while the log is
        /// being written [default: true]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub pace_background_io: bool,
        /// A checkpoint begins after this much log at the latest, which keeps the replay after a
        /// crash short. The log may always grow by the size of the last checkpoint [default: 512M]
        pub max_replay: Size,
        /// Maximum number of keys of a lease, ephemeral znodes of a session, and records that one
        /// request deletes one by one, or 0 for no limit. Other writes wait for such deletions. The
        /// leader's value applies to the whole cluster [default: the cluster's current value, at
        /// first 0]
        pub max_atomic_records: u32,
        /// Maximum client connections of the node [default: as many as the open file limit allows,
        /// up to 50000]
        pub max_connections: usize,
        /// A client's share of a busy node, relative to other clients, from 0.01 to 100. CLIENT is
        /// a name as `quorate top` shows it. Repeat the flag for more clients [default: 1 for all]
        #[arg(value_name = "CLIENT=WEIGHT")]
        pub client_weights: Vec<String>,
        /// Milliseconds between a leader's heartbeats [default: 100]
        pub heartbeat_ms: u64,
        /// The longest time in milliseconds that a follower waits for a heartbeat before it starts
        /// an election [default: 900]
        pub election_timeout_ms: u64,
        /// A majority replaces a leader whose heartbeat is this many milliseconds late. The nodes
        /// raise the margin by themselves on a slow or uneven network. With 0, only the election
        /// timeout applies, and a slow leader does not hand over [default:
        /// $QUORATE_SUSPICION_MARGIN_MS, or else 60]
        pub suspicion_margin_ms: u64,
        /// Serve linearizable reads under a leader lease, without contacting the other members.
        /// This requires that no node's clock runs a third faster than another's, or stops. After a
        /// leader fails, the others wait until its lease expires. Before you switch this off, keep
        /// the node stopped for --election-timeout-ms [default: no]
        pub lease_reads: bool,
        /// Keep the cluster from rising above this feature level, so that all members can return to
        /// an older release: 5 for 0.4.0. It never lowers the level [default: the level rises once
        /// all members support it]
        #[arg(value_name = "LEVEL")]
        pub hold_feature_level: u16,
        /// Exit with status 4 when this node has been removed from the cluster [default: keep
        /// running, and report the removal in the status]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub exit_on_removal: bool,
        /// The log level: error, warn, info, debug or trace [default: info]
        pub log: String,
    }
}

/// The validated configuration, with defaults filled in.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    pub data_dir: PathBuf,
    /// The size limit of the data directory in bytes, or `None` to use the space of its file
    /// system.
    pub disk_limit: Option<u64>,
    /// The memory limit of the process in bytes, or `None` to use `budget::default`.
    pub memory_limit: Option<u64>,
    pub cluster: Option<ClusterId>,
    /// The founding members, each with its peer address as `HOST:PORT`.
    pub members: Vec<(NodeId, String)>,
    /// The non-voting members among `members`.
    pub learners: Vec<NodeId>,
    /// The peer addresses of the nodes that this node trusts to tell it the public keys of other
    /// members.
    pub trusted_peers: Vec<String>,
    pub listen: Vec<(Listener, SocketAddr)>,
    /// The addresses in `listen` that the operator has not requested explicitly. If such a port is
    /// in use, the node starts without that listener.
    pub optional_listeners: Vec<SocketAddr>,
    /// The Unix socket paths on which doors also listen.
    pub listen_unix: Vec<(Listener, PathBuf)>,
    /// The file with the members' shared secret, and whether members without the secret are also
    /// accepted. `None` if no secret is used.
    pub peer_secret: Option<(PathBuf, bool)>,
    pub registry: Registry,
    /// The configuration of each protocol in `registry`.
    pub protocols: ProtocolConfigs,
    /// The address of the admin port, or `None` if it is disabled.
    pub admin: Option<SocketAddr>,
    pub permissions: SharedPermissions,
    /// Whether the dashboard may make changes. If `None`, the setting is derived from
    /// `permissions`.
    pub admin_write: Option<bool>,
    /// The TLS settings, or `None` if TLS is disabled.
    pub tls: Option<(tls::TlsOptions, ClientAuth)>,
    /// etcd-style TLS with host certificates, used instead of `tls`.
    pub host_tls: Option<HostTls>,
    pub loops: Vec<LoopSpec>,
    /// The CPUs for which `loops` was computed.
    pub topology: Topology,
    /// The I/O runtime. If `None`, the node uses io_uring where the kernel allows it, and epoll
    /// otherwise.
    pub runtime: Option<Runtime>,
    pub busy_poll: Nanos,
    pub paces_background_io: bool,
    pub replay_bytes: Option<u64>,
    pub atomic_records_max: Option<u32>,
    /// The maximum number of client connections. If `None`, the number is derived from the open
    /// file limit.
    pub connections_max: Option<usize>,
    pub weights: Weights,
    pub heartbeat: Nanos,
    pub election_timeout: Nanos,
    pub suspicion_margin: Option<Nanos>,
    pub lease_reads: bool,
    pub hold_feature_level: Option<u16>,
    /// Whether the process exits once its node has been removed from the cluster.
    pub exit_on_removal: bool,
    pub log: tracing::Level,
}

impl Config {
    /// Describes the node's threads and the CPUs that it may use.
    pub fn describe_layout(&self) -> String {
        let pinning = if self.loops[0].cpu.is_some() { "" } else { " (not pinned)" };
        format!("{}{pinning}; the process may use {}", layout::describe(&self.loops), self.topology)
    }

    /// Returns the name of a listener, which is also its configuration key.
    pub fn listener_name(&self, listener: Listener) -> &'static str {
        quorate_runtime::key_ring::listener_name(&self.registry.protocols, listener)
    }
}

/// The largest configurable number of client connections.
const CONNECTIONS_MAX: usize = 1 << 20;
const REPLAY_BYTES_MIN: u64 = 16 << 20;
const TIMEOUT_MS_MAX: u64 = 3_600_000;

/// The keys of the engine and of all protocols, before validation.
#[derive(Clone, Debug)]
pub struct RawConfig {
    pub engine: Args,
    pub protocols: ProtocolArgs,
    registry: Registry,
    /// The keys that were read from a file.
    file_keys: Vec<String>,
}

impl RawConfig {
    /// Returns a configuration in which no key is set.
    pub fn new(registry: &Registry) -> RawConfig {
        RawConfig {
            engine: Args::default(),
            protocols: registry.protocols.default_args(),
            registry: registry.clone(),
            file_keys: Vec::new(),
        }
    }

    pub fn from_toml(registry: &Registry, text: &str) -> Result<RawConfig, ConfigError> {
        let file_error = |error: toml::de::Error| config_error("file", error.to_string());
        let engine = toml::from_str(text).map_err(file_error)?;
        let protocols = registry.protocols.args_from_toml(text)?;

        // The engine and the protocols each parse only their own keys, so detect unknown keys by
        // comparing with the flags.
        let table: toml::Table = text.parse().map_err(file_error)?;
        let file_keys: Vec<String> = table.keys().cloned().collect();
        let flags =
            registry.protocols.augment_args(Args::augment_args(clap::Command::new("serve")));
        let is_known = |key: &str| flags.get_arguments().any(|flag| flag.get_long() == Some(key));
        if let Some(key) = file_keys.iter().find(|key| !is_known(key)) {
            let reason =
                format!("unknown field `{key}`; see `quorate serve --help` and docs/upgrading.md");
            return Err(config_error("file", reason));
        }

        Ok(RawConfig { engine, protocols, registry: registry.clone(), file_keys })
    }

    /// Fills each key that is not set with its value from `other`.
    pub fn or(self, other: RawConfig) -> RawConfig {
        RawConfig {
            engine: self.engine.or(other.engine),
            protocols: self.protocols.or(other.protocols),
            registry: self.registry,
            file_keys: [self.file_keys, other.file_keys].concat(),
        }
    }

    /// Like `check`, for a node that takes the place of another server. The ports that are open by
    /// default stay closed unless a file names them, so that several such nodes can share a host.
    pub fn check_as_replacement(mut self, topology: Topology) -> Result<Config, ConfigError> {
        let defaults = RawConfig::new(&self.registry).check(topology.clone())?;
        let mut closed_listeners = Vec::new();
        for (id, _) in &defaults.listen {
            let key = defaults.listener_name(*id);
            if self.file_keys.iter().any(|file_key| file_key == key) {
                continue;
            }

            closed_listeners.push(*id);
            // If the key accepts `off`, set it, so that the protocol does not advertise the port.
            if let Ok(off) = self.registry.protocols.args_from_toml(&format!("{key} = 'off'")) {
                self.protocols = self.protocols.or(off);
            }
        }
        let has_admin = self.engine.admin.is_some();

        let mut config = self.check(topology)?;
        config.listen.retain(|(id, _)| !closed_listeners.contains(id));
        config.admin = config.admin.filter(|_| has_admin);
        Ok(config)
    }

    /// Validates the keys, and fills in the defaults.
    pub fn check(self, topology: Topology) -> Result<Config, ConfigError> {
        let RawConfig { engine: args, protocols: protocol_args, registry, .. } = self;
        let Membership { node, members, trusted_peers, peer, cluster } = args.membership()?;

        let admin = args.admin.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 7470)));
        let tls = args.tls()?;
        let client_auth = tls.as_ref().map(|(_, client_auth)| *client_auth);
        let permissions = args.permissions(admin, client_auth)?;

        let data_dir = args.data_dir()?;
        let memory_limit = args.memory.map(|Size(bytes)| bytes);
        let node_settings = NodeSettings {
            id: node,
            data_dir: &data_dir,
            peer,
            has_tls: tls.is_some(),
            memory_budget: memory_limit.unwrap_or_else(budget::default),
            doors: &protocol_args.per_door(),
        };
        let (mut listen, protocols) = protocol_args.validate(&node_settings)?;
        listen.extend(peer.map(|address| (Listener::PEERS, address)));

        let peer_secret = args.check_peer_secret(peer, tls.is_some())?;
        if !args.plaintext.unwrap_or(false) {
            check_exposure(&registry.protocols, &listen, admin, client_auth)?;
        }

        let cores = args.cores(&topology)?;
        args.check_limits()?;
        let Timing { heartbeat, election_timeout } = args.timing()?;
        args.check_io()?;
        let loops = layout::layout(cores, &topology, args.pin.unwrap_or_default());

        Ok(Config {
            node,
            data_dir,
            disk_limit: args.disk.map(|Size(bytes)| bytes),
            memory_limit,
            cluster,
            members,
            learners: Vec::new(),
            trusted_peers,
            listen,
            optional_listeners: Vec::new(),
            listen_unix: Vec::new(),
            peer_secret,
            registry,
            protocols,
            admin: Some(admin),
            admin_write: args.admin_write,
            permissions: SharedPermissions::new(permissions),
            tls,
            host_tls: None,
            busy_poll: args.busy_poll(&loops, &topology)?,
            paces_background_io: args.pace_background_io.unwrap_or(true),
            replay_bytes: args.max_replay.map(|Size(bytes)| bytes),
            atomic_records_max: args.max_atomic_records,
            loops,
            topology,
            runtime: args.runtime,
            connections_max: args.max_connections,
            weights: args.weights()?,
            heartbeat,
            election_timeout,
            suspicion_margin: args.suspicion_margin()?,
            lease_reads: args.lease_reads.unwrap_or(false),
            hold_feature_level: args.hold_feature_level,
            exit_on_removal: args.exit_on_removal.unwrap_or(false),
            log: args.log_level()?,
        })
    }
}

/// The validated keys that place a node in its cluster.
struct Membership {
    node: NodeId,
    members: Vec<(NodeId, String)>,
    trusted_peers: Vec<String>,
    /// The address on which the node listens for its peers.
    peer: Option<SocketAddr>,
    cluster: Option<ClusterId>,
}

struct Timing {
    heartbeat: Nanos,
    election_timeout: Nanos,
}

impl Args {
    fn membership(&self) -> Result<Membership, ConfigError> {
        let node = NodeId(self.node.unwrap_or(1));
        if node == NodeId(0) {
            return Err(config_error("node", "0 is not a valid id; ids go from 1 to 255"));
        }

        let members = parse_members(self.members.as_deref().unwrap_or_default())?;
        let own_address = members.iter().find(|(id, _)| *id == node).map(|(_, address)| address);
        if !members.is_empty() && own_address.is_none() {
            let reason = format!("node {node} is not among them; add {node}=ADDRESS:PORT");
            return Err(config_error("members", reason));
        }

        let trusted_peers = self.trusted_peers.clone().unwrap_or_default();
        if let Some(text) = trusted_peers.iter().find(|text| !Member::is_valid_address(text)) {
            let reason = format!("{text:?} is not ADDRESS:PORT, such as 10.0.0.2:7400");
            return Err(config_error("trusted-peers", reason));
        }

        let peer = self.peer.or(own_address.and_then(|address| address.parse().ok()));
        if let (Some(name), None) = (own_address, peer) {
            let reason = format!("{name} is not an address to listen on; pass ADDRESS:PORT");
            return Err(config_error("peer", reason));
        }

        let cluster = self.cluster.as_deref().map(parse_cluster_id).transpose()?;
        if members.len() > 1 && cluster.is_none() {
            let reason = "several members need a cluster id of 32 hexadecimal digits, the same on \
                every node; generate one with `openssl rand -hex 16`";
            return Err(config_error("cluster", reason));
        }

        Ok(Membership { node, members, trusted_peers, peer, cluster })
    }

    fn data_dir(&self) -> Result<PathBuf, ConfigError> {
        let path = self.data.clone().unwrap_or_else(|| "./quorate-data".into());
        quorate_base::local_path(path).map_err(|error| config_error("data", error.to_string()))
    }

    /// Validates the `tls-*` settings. The certificate, key and CA files must be given together or
    /// not at all.
    fn tls(&self) -> Result<Option<(tls::TlsOptions, ClientAuth)>, ConfigError> {
        if [&self.tls_cert, &self.tls_key, &self.tls_ca].iter().all(|file| file.is_none()) {
            return match self.tls_crl {
                Some(_) => Err(config_error("tls-crl", "needs --tls-cert, --tls-key and --tls-ca")),
                None => Ok(None),
            };
        }

        let require = |key, file: &Option<PathBuf>| {
            let reason = "is missing; TLS needs a certificate, a key and a CA";
            file.clone().ok_or_else(|| config_error(key, reason))
        };
        let options = tls::TlsOptions {
            cert: require("tls-cert", &self.tls_cert)?,
            key: require("tls-key", &self.tls_key)?,
            ca: Some(require("tls-ca", &self.tls_ca)?),
            crl: self.tls_crl.clone(),
            ..tls::TlsOptions::default()
        };
        Ok(Some((options, self.tls_client_auth.unwrap_or_default())))
    }

    /// Returns the file with the members' shared secret, and whether the secret is optional. Fails
    /// if `address`, the node's peer address, is reachable from other hosts but protected by
    /// neither a secret nor TLS. An attacker could then impersonate a member and destroy the
    /// cluster.
    fn check_peer_secret(
        &self,
        address: Option<SocketAddr>,
        has_tls: bool,
    ) -> Result<Option<(PathBuf, bool)>, ConfigError> {
        if has_tls {
            return Ok(None); // Certificates already authenticate the peers.
        }

        if let Some(address) =
            address.filter(|address| !address.ip().is_loopback() && self.peer_secret.is_none())
        {
            let reason = format!(
                "{address} can be reached from other hosts, and an attacker who poses as a member \
                 there can destroy this cluster; give all members the same secret (`openssl rand \
                 -hex 32 >FILE`, --peer-secret FILE) or certificates (--tls-cert)"
            );
            return Err(config_error("peer-secret", reason));
        }

        Ok(self.peer_secret.clone().map(|file| (file, self.peer_secret_optional.unwrap_or(false))))
    }

    /// Derives the permissions for an admin port that listens on `admin`.
    fn permissions(
        &self,
        admin: SocketAddr,
        tls: Option<ClientAuth>,
    ) -> Result<Permissions, ConfigError> {
        let subjects = [&self.admin_viewers, &self.admin_operators, &self.admin_readers];
        if admin.ip().is_loopback() && subjects.iter().all(|names| names.is_none()) {
            return Ok(Permissions::ByToken { requires_cert: tls == Some(ClientAuth::Required) });
        }

        let permissions = [Permission::View, Permission::Operate, Permission::ReadAll];
        for (permission, names) in permissions.iter().zip(subjects) {
            for name in names.iter().flatten().filter(|name| *name != ANYBODY) {
                check_subject(permission.config_key(), name, tls.is_some())?;
            }
        }

        let [view, operate, read_all] = subjects.map(|names| names.clone().unwrap_or_default());
        Ok(Permissions::Granted { view, operate, read_all })
    }

    /// Validates `busy-poll-us`. A loop that spins on a shared CPU delays the loop that it waits
    /// for.
    fn busy_poll(&self, loops: &[LoopSpec], topology: &Topology) -> Result<Nanos, ConfigError> {
        let time = Nanos(1000 * u64::from(self.busy_poll_us.unwrap_or(0)));
        let loop_count =
            loops.iter().filter(|spec| spec.stages != [layout::Stage::Checkpoint]).count();

        let reason = match self.runtime {
            _ if time == Nanos(0) => return Ok(time),
            Some(Runtime::Glommio) => {
                "the runtime glommio cannot spin; choose io_uring or epoll".into()
            }
            _ if loop_count <= topology.quota.unwrap_or(topology.cpus.len()) => return Ok(time),
            _ => format!(
                "each of the {loop_count} event loops needs its own CPU, but the process may use \
                 {topology}; lower --cores"
            ),
        };
        Err(config_error("busy-poll-us", reason))
    }

    fn cores(&self, topology: &Topology) -> Result<usize, ConfigError> {
        match self.cores.unwrap_or_else(|| topology.default_cores()) {
            0 => Err(config_error("cores", "at least 1; leave it out to use those of the machine")),
            cores => Ok(cores),
        }
    }

    fn check_limits(&self) -> Result<(), ConfigError> {
        if self.max_connections.is_some_and(|count| !(1..=CONNECTIONS_MAX).contains(&count)) {
            return Err(config_error("max-connections", format!("from 1 to {CONNECTIONS_MAX}")));
        }
        if self.memory.is_some_and(|Size(bytes)| bytes < BUDGET_MIN) {
            return Err(config_error("memory", format!("at least {}M", BUDGET_MIN >> 20)));
        }
        if self.hold_feature_level.is_some_and(|level| level < BASE_LEVEL) {
            let reason = format!("at least {BASE_LEVEL}, the level of 0.4.0");
            return Err(config_error("hold-feature-level", reason));
        }
        Ok(())
    }

    fn timing(&self) -> Result<Timing, ConfigError> {
        let check_range = |key, value_ms| match value_ms {
            1..=TIMEOUT_MS_MAX => Ok(value_ms),
            _ => Err(config_error(key, format!("from 1 to {TIMEOUT_MS_MAX}"))),
        };
        let heartbeat_ms = check_range("heartbeat-ms", self.heartbeat_ms.unwrap_or(100))?;
        let timeout_ms =
            check_range("election-timeout-ms", self.election_timeout_ms.unwrap_or(900))?;

        if timeout_ms < 3 * heartbeat_ms {
            let reason = format!(
                "{timeout_ms} is less than three heartbeats of {heartbeat_ms} ms: one late packet \
                 would depose the leader"
            );
            return Err(config_error("election-timeout-ms", reason));
        }

        Ok(Timing {
            heartbeat: Nanos::from_millis(heartbeat_ms),
            election_timeout: Nanos::from_millis(timeout_ms),
        })
    }

    fn suspicion_margin(&self) -> Result<Option<Nanos>, ConfigError> {
        const VARIABLE: &str = "QUORATE_SUSPICION_MARGIN_MS";
        let default_ms = || std::env::var(VARIABLE).map_or(Some(60), |text| text.parse().ok());

        match self.suspicion_margin_ms.or_else(default_ms) {
            Some(0) => Ok(None),
            Some(margin_ms @ ..=TIMEOUT_MS_MAX) => Ok(Some(Nanos::from_millis(margin_ms))),
            _ => {
                let reason = format!("from 0 to {TIMEOUT_MS_MAX}, here and in ${VARIABLE}");
                Err(config_error("suspicion-margin-ms", reason))
            }
        }
    }

    fn check_io(&self) -> Result<(), ConfigError> {
        if self.runtime == Some(Runtime::Glommio) && !HAS_GLOMMIO {
            return Err(config_error("runtime", NO_GLOMMIO));
        }
        if self.max_replay.is_some_and(|Size(bytes)| bytes < REPLAY_BYTES_MIN) {
            let reason = format!("at least {}M", REPLAY_BYTES_MIN >> 20);
            return Err(config_error("max-replay", reason));
        }
        Ok(())
    }

    fn weights(&self) -> Result<Weights, ConfigError> {
        let invalid = |reason: String| config_error("client-weights", reason);
        let mut weights = Weights::default();
        for entry in self.client_weights.iter().flatten() {
            // The subject of a certificate contains `=` too.
            let (client, weight) = entry.rsplit_once('=').ok_or_else(|| {
                invalid(format!("{entry:?} is not CLIENT=WEIGHT, such as \"etcd user batch=0.2\""))
            })?;

            let weight = weight.trim().parse().map_err(invalid)?;
            weights.set(client.trim(), weight).map_err(|error| invalid(error.to_string()))?;
        }
        Ok(weights)
    }

    fn log_level(&self) -> Result<tracing::Level, ConfigError> {
        let name = self.log.as_deref().unwrap_or("info");
        name.parse().map_err(|_| {
            let reason = format!("no level {name:?}; one of error, warn, info, debug, trace");
            config_error("log", reason)
        })
    }
}

/// Validates a certificate's subject, to which the configuration key `key` grants a permission.
fn check_subject(key: &'static str, name: &str, has_tls: bool) -> Result<(), ConfigError> {
    let reason = if !name.contains('=') {
        format!("{name:?} is neither a certificate's subject, such as CN=ann,O=acme, nor {ANYBODY}")
    } else if !has_tls {
        format!("without TLS a client cannot authenticate as {name:?}; only {ANYBODY} can be named")
    } else {
        return Ok(());
    };
    Err(config_error(key, reason))
}

/// Fails if other hosts can reach a port that TLS does not protect. `tls` is `None` if the node has
/// no certificate.
fn check_exposure(
    protocols: &Protocols,
    listen: &[(Listener, SocketAddr)],
    admin: SocketAddr,
    tls: Option<ClientAuth>,
) -> Result<(), ConfigError> {
    // A door with TLS may listen on a public address if it requires client certificates. For the
    // admin port, TLS alone is enough, because by default a client without a certificate has no
    // permissions there.
    let is_protected = |id: Listener| match protocols.listener(id).map(|spec| spec.tls) {
        Some(TlsMode::Off) => false,
        None | Some(TlsMode::EncryptOnly) => tls.is_some(),
        Some(TlsMode::ClientAuth) => tls == Some(ClientAuth::Required),
    };
    let doors = listen.iter().filter(|(id, _)| !is_protected(*id)).map(|(_, address)| *address);
    let mut unprotected = doors.chain(tls.is_none().then_some(admin));

    let Some(address) = unprotected.find(|address| !address.ip().is_loopback()) else {
        return Ok(());
    };
    let reason = format!(
        "{address} can be reached from other hosts, without TLS or by clients without \
         certificates; give --tls-cert, --tls-key and --tls-ca, listen on 127.0.0.1, or pass \
         --plaintext"
    );
    Err(config_error("plaintext", reason))
}

fn parse_members(specs: &[String]) -> Result<Vec<(NodeId, String)>, ConfigError> {
    let mut members = Vec::new();
    for text in specs {
        let member = text.split_once('=').filter(|(_, address)| Member::is_valid_address(address));
        let member = member.and_then(|(id, address)| Some((id.parse().ok()?, address.to_owned())));
        let Some((id @ 1.., address)) = member else {
            let reason = format!("{text:?} is not ID=ADDRESS:PORT, such as 2=10.0.0.2:7400");
            return Err(config_error("members", reason));
        };

        if members.iter().any(|(other, _)| *other == NodeId(id)) {
            return Err(config_error("members", format!("node {id} is listed twice")));
        }
        members.push((NodeId(id), address));
    }

    if members.len() > quorate_base::MEMBERS_MAX {
        return Err(config_error("members", format!("at most {}", quorate_base::MEMBERS_MAX)));
    }
    Ok(members)
}

fn parse_cluster_id(text: &str) -> Result<ClusterId, ConfigError> {
    let id = (text.len() == 32).then(|| u128::from_str_radix(text, 16).ok()).flatten();
    let id = id.filter(|id| *id != 0);
    id.map(ClusterId).ok_or_else(|| {
        config_error("cluster", format!("{text:?} is not 32 hexadecimal digits, or zero"))
    })
}
