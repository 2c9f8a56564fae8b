//! Makes the servers in a `zoo.cfg` the founders of a cluster.
//!
//! All files of an ensemble name the same servers, and may have nothing else in common. So the cluster's id is derived from that
//! list, and members do not authenticate each other by default, as in ZooKeeper.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use quorate_base::ports::Listener;
use quorate_base::sum::hash128;
use quorate_base::{ClusterId, MEMBERS_MAX, NodeId};
use quorate_drive::config::{self, ByHost, Clients, Config};
use quorate_realms::tree::servers::Server;
use quorate_tls as tls;

use super::Environment;

#[derive(Debug, PartialEq, Eq)]
pub struct Ensemble {
    pub cluster: ClusterId,
    pub members: Vec<(NodeId, String)>,
    /// The members without a vote.
    pub observers: Vec<NodeId>,
    /// Where this server listens for the others.
    pub listen: SocketAddr,
    /// The file demands TLS between the servers, perhaps with this certificate.
    pub in_tls: bool,
    pub papers: Option<tls::Paths>,
}

impl Ensemble {
    /// `me` is the id in `myid`. `anywhere`: this server listens for the others at all addresses of its host.
    pub(super) fn of(
        mut servers: Vec<Server>,
        me: u8,
        anywhere: bool,
        environment: &Environment<'_>,
    ) -> Result<Ensemble, String> {
        servers.sort_by_key(|server| server.id);
        if servers.len() > MEMBERS_MAX {
            return Err(format!("{} servers are named, and there can be {MEMBERS_MAX}", servers.len()));
        }
        let own = servers.iter_mut().find(|server| server.id == NodeId(me));
        let own = own.ok_or_else(|| format!("myid is {me}, and there is no line server.{me}"))?;
        let listen = if own.is_anywhere() || anywhere {
            SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), own.port)
        } else {
            let found = (environment.resolve)(&own.host, own.port);
            found.ok_or_else(|| {
                format!("server.{me}: {} has no address; name one that this host can find", own.host)
            })?
        };
        if own.is_anywhere() {
            // The other servers' files name this host by its host name.
            own.host = (environment.read)("/proc/sys/kernel/hostname".as_ref())
                .unwrap_or_default()
                .trim()
                .to_owned();
        }
        let members: Vec<_> = servers.iter().map(|server| (server.id, server.address())).collect();
        let named: Vec<String> = members.iter().map(|(id, at)| format!("{id}={at}")).collect();
        Ok(Ensemble {
            cluster: ClusterId(hash128(named.join(",").as_bytes()).max(1)),
            members,
            observers: servers.iter().filter(|server| !server.votes).map(|server| server.id).collect(),
            listen,
            in_tls: false,
            papers: None,
        })
    }

    /// Enters the members into the configuration, unless flags or a file of quorate name them, and the cluster's id if the
    /// cluster is `new`. `keys` are the settings from `zoo.cfg`. Returns a warning for the operator.
    pub fn enter(
        self,
        config: &mut Config,
        keys: &config::Args,
        new: bool,
    ) -> Result<Option<String>, String> {
        if config.members.is_empty() {
            (config.members, config.learners) = (self.members, self.observers);
            if new {
                config.cluster.get_or_insert(self.cluster);
            }
        }
        if config.listen.iter().any(|(by, _)| *by == Listener::PEERS) {
            return Ok(None);
        }
        config.listen.push((Listener::PEERS, self.listen));
        // A certificate from `zoo.cfg` is only for clients. One from the flags or quorate's file is also shown to members, and
        // names this node.
        let is_files = |tls: &mut (tls::Paths, Clients)| Some(&tls.0.cert) == keys.tls_cert.as_ref();
        let clients = config.tls.take_if(is_files);
        if config.tls.is_none() {
            if self.in_tls && self.papers.is_none() {
                return Err("sslQuorum: ssl.quorum.keyStore.location and ssl.quorum.trustStore.location must name PEM files, or pass \
                            --tls-cert, --tls-key and --tls-ca"
                    .into());
            }
            let peers = self.papers.filter(|_| self.in_tls);
            let (clients, demands) = clients.unzip();
            let by_host = ByHost { clients, demands: demands.unwrap_or_default(), peers };
            config.by_host = (by_host.clients.is_some() || by_host.peers.is_some()).then_some(by_host);
        }
        let is_proven = config.tls.is_some() || self.in_tls || config.peer_secret.is_some();
        let is_open = !self.listen.ip().is_loopback() && !is_proven;
        Ok(is_open.then(|| {
            format!(
                "any client that reaches {} can pose as a member, as at ZooKeeper's own quorum port; give all members the same \
                 --peer-secret FILE, or certificates",
                self.listen
            )
        }))
    }
}
