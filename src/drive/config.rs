//! The configuration: `Args` as given in a file or as flags, and `Config` after all checks. This module reads no files.

mod certificates;

use std::net::SocketAddr;
use std::path::PathBuf;

pub use certificates::{ByHost, Clients};
use clap::Args as _;
use quorate_base::keys;
use quorate_base::keys::bad;
pub use quorate_base::keys::{BadConfig, Listen, Size};
use quorate_base::ports::Listener;
use quorate_base::{ANYBODY, ClusterId, Member, Nanos, NodeId, Right, Rights};
use quorate_doors::{self as doors, NodeKeys, Tls, listener};
use quorate_pipeline::layout::{self, Loop, Pin};
use quorate_tls as tls;

use crate::mover;

/// The I/O runtime of the event loops.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// An event loop on io_uring.
    Ring,
    /// The same event loop on epoll and threads, for where io_uring is forbidden.
    Poll,
    /// A glommio executor, in builds with the Cargo feature `glommio`.
    Glommio,
}

/// Below this level members have no keys, and most of the etcd and Consul doors do not work.
const HOLD_LEAST: u16 = 2;

pub(crate) const NO_GLOMMIO: &str =
    "this build has no glommio; choose `ring`, or build with `--features glommio`";

keys! {
    /// Every key of the file is also a flag, and a flag wins. If neither is given, the default in the key's help applies.
    pub struct Args {
        /// This node's id, 1 to 255, unique in the cluster.
        pub node: u8,
        /// Directory of the log and the snapshots [default: ./quorate-data]
        pub data: PathBuf,
        /// Space that the data directory may take, log and snapshots together, such as 20G; writes that add data are refused
        /// before a majority would need more [default: the space of its file system]
        pub disk: Size,
        /// Memory that the process may take, such as 8G; keys and znodes that were not used lately stay on disk beyond that
        /// [default: four fifths of the machine's memory, or of the container's limit]
        pub memory: Size,
        /// The cluster's name: 32 hexadecimal digits, drawn at random once and the same on every node. A cluster of one node
        /// draws its own.
        pub cluster: String,
        /// The founding members with their peer addresses, this node among them, as ID=ADDR:PORT or ID=HOST:PORT. A node that
        /// joins lists the current members [default: this node alone]
        #[arg(value_delimiter = ',')]
        pub members: Vec<String>,
        /// Peer addresses of current members, as ADDR:PORT or HOST:PORT. This node asks them for the keys of members that it does
        /// not know, and believes them [default: the addresses in `members` while this node joins, and none afterwards]
        #[arg(value_delimiter = ',')]
        pub trusted_peers: Vec<String>,
        /// Where this node listens for peers [default: this node's address in `members`]
        pub peer: SocketAddr,
        /// File with the cluster's secret, by which members authenticate each other where their links do not use TLS: 16 bytes or
        /// more, the same on every node (`openssl rand -hex 32`). It is never sent.
        pub peer_secret: PathBuf,
        /// Also accept members without the secret, while you introduce it one node at a time.
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub peer_secret_optional: bool,
        /// Where the admin door listens [default: 127.0.0.1:7470]
        pub admin: SocketAddr,
        /// A client that may see status, metrics and connections at the admin door: a certificate's subject, as `openssl x509
        /// -noout -subject -nameopt RFC2253` prints it, or `anybody`. Repeat the flag for more subjects [default without any
        /// --may-* flag: on loopback all clients may see, and the other rights need the file admin-token of the data directory;
        /// elsewhere clients have only /healthz and /readyz]
        #[arg(value_name = "SUBJECT")]
        pub may_see: Vec<String>,
        /// A client that may change members and transfer leadership. This includes --may-see.
        #[arg(value_name = "SUBJECT")]
        pub may_operate: Vec<String>,
        /// A client that may read all data in snapshots and on the dashboard, regardless of ACLs. This includes --may-see.
        #[arg(value_name = "SUBJECT")]
        pub may_read_all: Vec<String>,
        /// Whether authorised users can change the cluster from the dashboard [default: only if rights are configured, or clients
        /// must present a certificate]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub admin_write: bool,
        /// PEM file of this node's certificate, followed by intermediates. With it the native and admin doors and the links
        /// between peers use TLS. Peers look for the name node-ID.quorate in it.
        pub tls_cert: PathBuf,
        /// PEM file of its private key.
        pub tls_key: PathBuf,
        /// PEM file of the authorities that are trusted to issue certificates of clients and peers.
        pub tls_ca: PathBuf,
        /// File of revocation lists, in PEM or DER: clients and peers with a revoked certificate are refused. This file and the
        /// three before it are read again when they change, and on HUP.
        pub tls_crl: PathBuf,
        /// Whether a client must show a certificate [default: required]
        pub tls_clients: Clients,
        /// Allow doors and peers off loopback without TLS: all clients that reach a port may then read and write.
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub plaintext: bool,
        /// Cores to use [default: all of the machine]
        pub cores: usize,
        /// Whether loops are pinned to cores [default: auto, if each loop has its own core]
        pub pin: Pin,
        /// The I/O runtime [default: ring, or poll where io_uring is forbidden]
        pub runtime: Runtime,
        /// Whether the leader compacts the native realm's history when it nears its budget [default: true]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub kv_compacts: bool,
        /// Client connections per loop [default: as many as the limit of open files allows, up to 50000]
        pub connections: usize,
        /// Milliseconds between a leader's heartbeats [default: 100]
        pub heartbeat_ms: u64,
        /// The election timeout: milliseconds without a leader until an election [default: 900]
        pub patience_ms: u64,
        /// Serve linearizable reads by the leader's clock, without asking the other members. This requires that no node's clock
        /// runs a third faster than another's, or stops. After a leader fails, the others wait until its lease expires. Before
        /// you switch this off, keep the node stopped for --patience-ms [default: no]
        pub lease_reads: bool,
        /// Keep the cluster from rising above this feature level, so that all members can return to an older release: 2 for
        /// 0.2.1. It never lowers the level [default: the level rises once all members support it]
        #[arg(value_name = "LEVEL")]
        pub hold_feature_level: u16,
        /// The system that `quorate move` follows: etcd. Give every node the same --move-* flags, because each talks to it.
        #[arg(value_name = "SYSTEM")]
        pub move_from: String,
        /// The client URLs of all its members.
        #[arg(value_delimiter = ',', value_name = "URL")]
        pub move_servers: Vec<String>,
        /// File with NAME:PASSWORD of one of its users with the role root, if it has authentication on.
        pub move_user: PathBuf,
        /// PEM file of the authorities of its certificates.
        pub move_tls_ca: PathBuf,
        /// PEM file of a client certificate for it.
        pub move_tls_cert: PathBuf,
        /// PEM file of that certificate's private key.
        pub move_tls_key: PathBuf,
        /// The log level: error, warn, info, debug or trace [default: info]
        pub log: String,
    }
    with doors: doors::Args
}

/// The checked and complete configuration.
#[derive(Clone, Debug)]
pub struct Config {
    pub node: NodeId,
    pub data: PathBuf,
    /// Bytes that the data directory may take; `None`: the space of its file system.
    pub disk: Option<u64>,
    /// Bytes that the process may take; `None`: `budget::default`.
    pub memory: Option<u64>,
    pub cluster: Option<ClusterId>,
    /// With their peer addresses: host name or IP address, and port.
    pub members: Vec<(NodeId, String)>,
    /// Those of them that have no vote.
    pub learners: Vec<NodeId>,
    /// Peer addresses whose nodes may confirm the keys of members.
    pub trusted_peers: Vec<String>,
    pub listen: Vec<(Listener, SocketAddr)>,
    /// The addresses of doors, including the admin door, that are enabled only by default. If such a port is in use, the node
    /// starts without that door.
    pub unasked: Vec<SocketAddr>,
    /// Doors that also listen at Unix sockets.
    pub listen_unix: Vec<(Listener, PathBuf)>,
    /// File of the secret between members, and whether members without it are accepted, too. `None`: there is no secret.
    pub peer_secret: Option<(PathBuf, bool)>,
    pub doors: doors::Configs,
    /// `None`: the node has no admin door.
    pub admin: Option<SocketAddr>,
    pub rights: Rights,
    /// Whether the dashboard may change anything; `None`: that depends on the rights.
    pub admin_write: Option<bool>,
    /// `None`: without TLS.
    pub tls: Option<(tls::Paths, Clients)>,
    /// Certificates that name hosts, used instead of `tls`.
    pub by_host: Option<ByHost>,
    pub loops: Vec<Loop>,
    /// `None`: the ring if the kernel allows it, else `Poll`.
    pub runtime: Option<Runtime>,
    /// `None`: as many as the limit of open files allows, up to a bound.
    pub connections_max: Option<usize>,
    pub kv_compacts: bool,
    pub heartbeat: Nanos,
    pub patience: Nanos,
    pub lease_reads: bool,
    pub hold_feature_level: Option<u16>,
    /// The process ends once its node has been removed from the cluster.
    pub ends_when_removed: bool,
    /// `None`: the node is not configured for a move.
    pub moves: Option<mover::Keys>,
    pub log: tracing::Level,
}

/// The highest limit of connections that can be configured for a loop.
const CONNECTIONS_MAX: usize = 1 << 20;

impl Args {
    pub fn from_toml(text: &str) -> Result<Args, BadConfig> {
        let wrong = |why: toml::de::Error| bad("file", why.to_string());
        let own: Args = toml::from_str(text).map_err(wrong)?;
        let doors = doors::Args::from_toml(text)?;
        // Each group has read its own keys. A key without a matching flag is unknown.
        let flags = Args::augment_args(clap::Command::new("serve"));
        let is_known = |key: &String| flags.get_arguments().any(|flag| flag.get_long() == Some(key));
        match text.parse::<toml::Table>().map_err(wrong)?.keys().find(|key| !is_known(key)) {
            Some(key) => Err(bad("file", format!("unknown field `{key}`; see `quorate serve --help`"))),
            None => Ok(Args { doors, ..own }),
        }
    }

    /// A peer that impersonates a member can destroy the cluster, so members must authenticate each other outside loopback.
    fn secret_of_peers(
        &self,
        at: Option<SocketAddr>,
        tls: bool,
    ) -> Result<Option<(PathBuf, bool)>, BadConfig> {
        match (&self.peer_secret, at) {
            _ if tls => Ok(None), // Certificates are stronger.
            (Some(file), _) => Ok(Some((file.clone(), self.peer_secret_optional.unwrap_or(false)))),
            (None, Some(at)) if !at.ip().is_loopback() => Err(bad(
                "peer-secret",
                format!(
                    "{at} can be reached from other hosts, and an attacker who poses as a member there can destroy this \
                     cluster; give all members the same secret (`openssl rand -hex 32 >FILE`, --peer-secret FILE) or \
                     certificates (--tls-cert)"
                ),
            )),
            (None, _) => Ok(None),
        }
    }

    /// Checks the keys of a move.
    pub fn moves(&self) -> Result<Option<mover::Keys>, BadConfig> {
        let own = match (self.move_tls_cert.clone(), self.move_tls_key.clone(), &self.move_tls_ca) {
            (None, None, _) => None,
            (Some(cert), Some(key), Some(_)) => Some((cert, key)),
            _ => return Err(bad("move-tls-cert", "give it together with move-tls-key and move-tls-ca")),
        };
        let (servers, tls) = (self.move_servers.as_deref().unwrap_or_default(), self.move_tls_ca.clone());
        let old = quorate_mover::Config::new(self.move_from.as_deref(), servers, tls.is_some())?;
        Ok(old.map(|old| mover::Keys { old, user: self.move_user.clone(), tls: tls.map(|ca| (ca, own)) }))
    }

    /// The rights at an admin door at this address.
    fn rights(&self, admin: SocketAddr, tls: Option<Clients>) -> Result<Rights, BadConfig> {
        let given = [&self.may_see, &self.may_operate, &self.may_read_all];
        if admin.ip().is_loopback() && given.iter().all(|names| names.is_none()) {
            return Ok(Rights::ByToken { certified: tls == Some(Clients::Required) });
        }
        for (right, names) in [Right::See, Right::Operate, Right::ReadAll].iter().zip(given) {
            for name in names.iter().flatten().filter(|name| *name != ANYBODY) {
                if !name.contains('=') {
                    let why = format!(
                        "{name:?} is neither a certificate's subject, such as CN=ann,O=acme, nor {ANYBODY}"
                    );
                    return Err(bad(right.key(), why));
                }
                if tls.is_none() {
                    let why = format!(
                        "without TLS a client cannot authenticate as {name:?}; only {ANYBODY} can be named"
                    );
                    return Err(bad(right.key(), why));
                }
            }
        }
        let [see, operate, read_all] = given.map(|names| names.clone().unwrap_or_default());
        Ok(Rights::Given { see, operate, read_all })
    }

    /// Checks all that can be checked without access to the machine, which has `online` cores.
    pub fn check(self, online: usize) -> Result<Config, BadConfig> {
        let node = self.node.unwrap_or(1);
        if node == 0 {
            return Err(bad("node", "0 is not a valid id; ids go from 1 to 255"));
        }
        let members = members(self.members.as_deref().unwrap_or_default())?;
        let own = members.iter().find(|(id, _)| id.0 == node).map(|(_, at)| at);
        if !members.is_empty() && own.is_none() {
            return Err(bad("members", format!("node {node} is not among them; add {node}=ADDRESS:PORT")));
        }
        let trusted_peers = self.trusted_peers.clone().unwrap_or_default();
        if let Some(text) = trusted_peers.iter().find(|at| !quorate_base::Member::can_be_at(at)) {
            return Err(bad("trusted-peers", format!("{text:?} is not ADDRESS:PORT, such as 10.0.0.2:7400")));
        }
        let peer = self.peer.or(own.and_then(|at| at.parse().ok()));
        if let (Some(name), None) = (own, peer) {
            return Err(bad("peer", format!("{name} is not an address to listen on; pass ADDRESS:PORT")));
        }
        let cluster = self.cluster.as_deref().map(cluster).transpose()?;
        if members.len() > 1 && cluster.is_none() {
            return Err(bad(
                "cluster",
                "several members need a cluster name of 32 hexadecimal digits, the same on every node; generate one with \
                 `openssl rand -hex 16`",
            ));
        }
        let admin = self.admin.unwrap_or(SocketAddr::from(([127, 0, 0, 1], 7470)));
        let tls = self.tls()?;
        let rights = self.rights(admin, tls.as_ref().map(|(_, clients)| *clients))?;
        let data = self.data.clone().unwrap_or_else(|| "./quorate-data".into());
        let about = NodeKeys {
            id: NodeId(node),
            data: &data,
            peer,
            in_tls: tls.is_some(),
            doors: &self.doors.each(),
        };
        let (mut listen, doors) = self.doors.check(&about)?;
        listen.extend(peer.map(|at| (Listener::PEERS, at)));
        let peer_secret = self.secret_of_peers(peer, tls.is_some())?;
        if !self.plaintext.unwrap_or(false) {
            // Doors with TLS may be reachable from other hosts if clients must show a certificate. The admin door may be in any
            // case: there a client without one has no rights.
            let proven = matches!(tls, Some((_, Clients::Required)));
            let safe = |at: &Listener| match listener(*at).map(|spec| spec.tls) {
                Some(Tls::Off) => false,
                None | Some(Tls::Secrecy) => tls.is_some(),
                Some(Tls::Identity) => proven,
            };
            let exposed = listen.iter().filter(|(listener, _)| !safe(listener)).map(|(_, at)| at);
            let open = exposed.chain(tls.is_none().then_some(&admin)).find(|at| !at.ip().is_loopback());
            if let Some(open) = open {
                return Err(bad(
                    "plaintext",
                    format!(
                        "{open} can be reached from other hosts, without TLS or by clients without certificates; give \
                         --tls-cert, --tls-key and --tls-ca, listen on 127.0.0.1, or pass --plaintext"
                    ),
                ));
            }
        }
        let cores = self.cores.unwrap_or(online);
        if cores == 0 {
            return Err(bad("cores", "at least 1; leave it out to use those of the machine"));
        }
        if self.connections.is_some_and(|count| !(1..=CONNECTIONS_MAX).contains(&count)) {
            return Err(bad("connections", format!("from 1 to {CONNECTIONS_MAX}")));
        }
        if self.memory.is_some_and(|Size(bytes)| bytes < crate::budget::LEAST) {
            return Err(bad("memory", format!("at least {}M", crate::budget::LEAST >> 20)));
        }
        if self.hold_feature_level.is_some_and(|level| level < HOLD_LEAST) {
            return Err(bad("hold-feature-level", format!("at least {HOLD_LEAST}, the level of 0.2.1")));
        }
        let heartbeat = self.heartbeat_ms.unwrap_or(100);
        let patience = self.patience_ms.unwrap_or(900);
        if heartbeat == 0 || patience < 3 * heartbeat {
            return Err(bad(
                "patience-ms",
                format!(
                    "{patience} is less than three heartbeats of {heartbeat} ms: one late packet would depose the leader"
                ),
            ));
        }
        let log = self.log.as_deref().unwrap_or("info");
        Ok(Config {
            node: NodeId(node),
            data,
            disk: self.disk.map(|Size(bytes)| bytes),
            memory: self.memory.map(|Size(bytes)| bytes),
            cluster,
            members,
            learners: Vec::new(),
            trusted_peers,
            listen,
            unasked: Vec::new(),
            listen_unix: Vec::new(),
            peer_secret,
            doors,
            admin: Some(admin),
            admin_write: self.admin_write,
            rights,
            tls,
            by_host: None,
            loops: layout::layout(cores, online, self.pin.unwrap_or_default()),
            runtime: match self.runtime {
                Some(Runtime::Glommio) if !cfg!(feature = "glommio") => {
                    return Err(bad("runtime", NO_GLOMMIO));
                }
                runtime => runtime,
            },
            connections_max: self.connections,
            kv_compacts: self.kv_compacts.unwrap_or(true),
            heartbeat: Nanos::from_millis(heartbeat),
            patience: Nanos::from_millis(patience),
            lease_reads: self.lease_reads.unwrap_or(false),
            hold_feature_level: self.hold_feature_level,
            ends_when_removed: false,
            moves: self.moves()?,
            log: log.parse().map_err(|_| {
                bad("log", format!("no level {log:?}; one of error, warn, info, debug, trace"))
            })?,
        })
    }
}

fn members(typed: &[String]) -> Result<Vec<(NodeId, String)>, BadConfig> {
    let mut all = Vec::new();
    for text in typed {
        let parsed = text.split_once('=').and_then(|(id, at)| {
            Some((id.parse().ok()?, Some(at).filter(|at| Member::can_be_at(at))?.to_owned()))
        });
        let Some((id @ 1.., at)) = parsed else {
            return Err(bad("members", format!("{text:?} is not ID=ADDRESS:PORT, such as 2=10.0.0.2:7400")));
        };
        if all.iter().any(|(other, _)| *other == NodeId(id)) {
            return Err(bad("members", format!("node {id} is listed twice")));
        }
        all.push((NodeId(id), at));
    }
    if all.len() > quorate_base::MEMBERS_MAX {
        return Err(bad("members", format!("at most {}", quorate_base::MEMBERS_MAX)));
    }
    Ok(all)
}

fn cluster(text: &str) -> Result<ClusterId, BadConfig> {
    let id = (text.len() == 32).then(|| u128::from_str_radix(text, 16).ok()).flatten();
    let id = id.filter(|id| *id != 0);
    id.map(ClusterId).ok_or_else(|| bad("cluster", format!("{text:?} is not 32 hexadecimal digits, or zero")))
}

#[cfg(test)]
mod tests;
