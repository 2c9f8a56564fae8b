//! Converts the servers in a `zoo.cfg` into the founding members of a cluster.
//!
//! The server list may be the only thing that the `zoo.cfg` files of an ensemble have in common, so
//! the cluster id is derived from that list. As in ZooKeeper, members do not authenticate each
//! other by default.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, bail};
use quorate_base::checksum::hash128;
use quorate_base::ports::Listener;
use quorate_base::{ClusterId, MEMBERS_MAX, NodeId};
use quorate_server::config::{self, ClientAuth, Config, HostTls};
use quorate_tls as tls;
use quorate_zookeeper::realm::servers::ServerSpec;

use super::environment::Environment;

#[derive(Debug, PartialEq, Eq)]
pub struct Ensemble {
    pub cluster: ClusterId,
    pub members: Vec<(NodeId, String)>,
    /// The members without a vote.
    pub observers: Vec<NodeId>,
    /// The address on which this server listens for its peers.
    pub listen: SocketAddr,
    /// Whether `sslQuorum` is set, which requires TLS between the servers.
    pub requires_tls: bool,
    pub quorum_tls: Option<tls::TlsOptions>,
}

impl Ensemble {
    /// Builds the ensemble from the `server.N` lines, and derives the cluster id from them. `my_id`
    /// is the id from the `myid` file. With `listen_on_all`, this server listens for peers on the
    /// wildcard address.
    pub(super) fn new(
        mut servers: Vec<ServerSpec>,
        my_id: u8,
        listen_on_all: bool,
        environment: &Environment<'_>,
    ) -> Result<Ensemble> {
        servers.sort_by_key(|server| server.id);
        if servers.len() > MEMBERS_MAX {
            bail!("{} servers are named, and there can be {MEMBERS_MAX}", servers.len());
        }

        let own_server = servers.iter_mut().find(|server| server.id == NodeId(my_id));
        let own_server = own_server
            .with_context(|| format!("myid is {my_id}, and there is no line server.{my_id}"))?;
        let listen = if own_server.is_wildcard() || listen_on_all {
            SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), own_server.port)
        } else {
            let address = (environment.resolve)(&own_server.host, own_server.port);
            address.with_context(|| {
                format!(
                    "server.{my_id}: {} has no address; name one that this host can find",
                    own_server.host
                )
            })?
        };

        if own_server.is_wildcard() {
            // The other servers' files list this server under its host name. Replace the wildcard
            // with that name, so that every server derives the same cluster id.
            own_server.host = (environment.read)("/proc/sys/kernel/hostname".as_ref())
                .unwrap_or_default()
                .trim()
                .to_owned();
        }

        let members: Vec<_> = servers.iter().map(|server| (server.id, server.address())).collect();
        let entries: Vec<String> =
            members.iter().map(|(id, address)| format!("{id}={address}")).collect();
        Ok(Ensemble {
            cluster: ClusterId(hash128(entries.join(",").as_bytes()).max(1)),
            members,
            observers: servers
                .iter()
                .filter(|server| !server.is_voter)
                .map(|server| server.id)
                .collect(),
            listen,
            requires_tls: false,
            quorum_tls: None,
        })
    }

    /// Adds the members to `config`, unless the flags or the quorate configuration file already
    /// list members. If `is_bootstrap` is set, also sets the cluster id. `zoo_args` holds the
    /// settings from `zoo.cfg`. Returns a warning if other hosts can reach the peer port without
    /// authentication.
    pub fn apply_to(
        self,
        config: &mut Config,
        zoo_args: &config::Args,
        is_bootstrap: bool,
    ) -> Result<Option<String>> {
        if config.members.is_empty() {
            config.members = self.members;
            config.learners = self.observers;
            if is_bootstrap {
                config.cluster.get_or_insert(self.cluster);
            }
        }

        if config.listen.iter().any(|(listener, _)| *listener == Listener::PEERS) {
            return Ok(None);
        }
        config.listen.push((Listener::PEERS, self.listen));

        // A certificate from `zoo.cfg` is used only for clients. A certificate from the flags or
        // the quorate configuration file also identifies this node to its peers.
        let is_from_zoo_cfg = |(options, _): &mut (tls::TlsOptions, ClientAuth)| {
            Some(&options.cert) == zoo_args.tls_cert.as_ref()
        };
        let clients = config.tls.take_if(is_from_zoo_cfg);
        if config.tls.is_none() {
            if self.requires_tls && self.quorum_tls.is_none() {
                bail!(
                    "sslQuorum: ssl.quorum.keyStore.location and ssl.quorum.trustStore.location \
                     must name PEM files, or pass --tls-cert, --tls-key and --tls-ca"
                );
            }
            let peers = self.quorum_tls.filter(|_| self.requires_tls);
            let (clients, client_auth) = clients.unzip();
            let host_tls = HostTls { clients, client_auth: client_auth.unwrap_or_default(), peers };
            config.host_tls =
                (host_tls.clients.is_some() || host_tls.peers.is_some()).then_some(host_tls);
        }

        let is_authenticated =
            config.tls.is_some() || self.requires_tls || config.peer_secret.is_some();
        let is_exposed = !self.listen.ip().is_loopback() && !is_authenticated;
        Ok(is_exposed.then(|| {
            format!(
                "any client that reaches {} can pose as a member, as at ZooKeeper's own quorum \
                 port; give all members the same --peer-secret FILE, or certificates",
                self.listen
            )
        }))
    }
}
