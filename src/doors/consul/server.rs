//! The node-wide part of the Consul door: its settings and the state that all lanes share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_base::keys::{BadConfig, Listen, bad, per_address};
use quorate_base::ports::Listener;
use quorate_base::{Origin, keys};
use quorate_door::probe::Net;
use quorate_door::{Counted, Host, NodeKeys, Numbered, Places, Worker};

use crate::config::{Config, Guard, World};
use crate::datacenters::Datacenters;
use crate::door::Consul;
use crate::session::Session;

pub const LISTENER: Listener = Listener { door: Session::DOOR, nth: 0 };
pub const IN_TLS: Listener = Listener { door: Session::DOOR, nth: 1 };

keys! {
    /// The settings of the Consul door.
    pub struct Args {
        /// Address of the Consul HTTP API, or off [default: off; 127.0.0.1:8500 and up in `quorate dev`]
        pub consul: Listen,
        /// Address of the Consul HTTP API over TLS
        pub consul_tls: SocketAddr,
        /// Consul ACLs: `off`, or the default policy `deny` or `allow`, which applies if no rule matches. Consul's own
        /// `default_policy` defaults to `allow` [default: off]
        pub consul_acl: Guard,
        /// File with the secret of a management token; the token is created if it does not exist
        pub consul_acl_initial_management: PathBuf,
        /// Allow `consul acl bootstrap` once more; pass the reset index from its error message
        pub consul_acl_reset: u64,
        /// The name of this cluster's datacenter; the same on all its servers [default: dc1]
        pub consul_datacenter: String,
        /// The Consul HTTP addresses of other datacenters, as NAME=HOST[:PORT] or NAME=https://HOST[:PORT], nearest first. Repeat a
        /// name for each of its servers [default: none]
        #[arg(value_delimiter = ',')]
        pub consul_datacenters: Vec<String>,
        /// `each`: every client host is a catalog node. `one`: all hosts except the servers share one node, for clients behind a
        /// load balancer [default: each]
        pub consul_hosts: Hosts,
        /// Allow script checks that an operator registers from the server's own host [default: false]
        pub consul_script_checks: bool,
        /// Without ACLs, let clients on the server's own host register checks of its loopback and link-local addresses without the
        /// admin token. This includes remote clients of a proxy on that host [default: false; true in `quorate dev`]
        pub consul_loopback_checks: bool,
        /// Networks that checks registered from other hosts may probe, such as 10.0.0.0/8,fd00::/8 [default: any but the server's
        /// own loopback and link-local addresses]
        pub consul_check_nets: Nets,
        /// Maximum Consul connections from one address, 0 for unlimited [default: 1000, or unlimited on loopback]
        pub consul_per_address: u32,
    }
}

impl Args {
    pub(crate) fn datacenters(&self) -> Result<Datacenters, BadConfig> {
        let others = self.consul_datacenters.as_deref().unwrap_or_default();
        Datacenters::new(self.consul_datacenter.as_deref(), others)
            .map_err(|why| bad("consul-datacenters", why))
    }
}

/// How client hosts map to catalog nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Hosts {
    Each,
    One,
}

#[derive(Clone, Debug, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct Nets(Arc<[Net]>);

impl std::str::FromStr for Nets {
    type Err = String;

    fn from_str(text: &str) -> Result<Nets, String> {
        text.split(',').map(|net| net.trim().parse()).collect::<Result<_, _>>().map(Nets)
    }
}

impl TryFrom<String> for Nets {
    type Error = String;

    fn try_from(text: String) -> Result<Nets, String> {
        text.parse()
    }
}

pub struct Server(Arc<Config>);

impl quorate_door::Server for Server {
    type Args = Args;
    type Config = Config;
    type Door = Consul;

    fn check(args: &Args, node: &NodeKeys<'_>) -> Result<(Places, Config), BadConfig> {
        if args.consul_tls.is_some() && !node.in_tls {
            return Err(bad("consul-tls", "needs --tls-cert, --tls-key and --tls-ca"));
        }
        let at = args.consul.and_then(Listen::at);
        // If any listener is reachable from other hosts, its limit applies to loopback too.
        let most = at.into_iter().chain(args.consul_tls).max_by_key(|at| !at.ip().is_loopback());
        let config = Config {
            address: at.map(|at| at.ip()).filter(|ip| !ip.is_unspecified()),
            datacenters: args.datacenters()?,
            dns_port: node
                .args_of::<crate::dns::Args>()
                .consul_dns
                .and_then(Listen::at)
                .map_or(0, |at| at.port()),
            hosts_are_one: args.consul_hosts == Some(Hosts::One),
            nets: args.consul_check_nets.clone().map_or_else(Arc::default, |Nets(nets)| nets),
            scripts: args.consul_script_checks.unwrap_or(false),
            loopback_checks: args.consul_loopback_checks.unwrap_or(false),
            guard: args.consul_acl.unwrap_or_default(),
            management: args.consul_acl_initial_management.clone(),
            reset: args.consul_acl_reset.unwrap_or(0),
            per_address_max: args.consul_per_address.or(most.map(per_address)).unwrap_or(0),
            ..Config::default()
        };
        if config.guard == Guard::Off && config.management.is_some() {
            return Err(bad("consul-acl-initial-management", "it needs --consul-acl deny, or allow"));
        }
        let plain = at.map(|at| (LISTENER, at));
        Ok((plain.into_iter().chain(args.consul_tls.map(|at| (IN_TLS, at))).collect(), config))
    }

    fn open(config: &Config, host: &Host) -> Result<Server, BadConfig> {
        let world = Some(World {
            stop: host.stop,
            reload: host.reload,
            probe: host.probe,
            wall_ms: host.wall_ms,
            read: host.read,
        });
        let mut config = Config { seed: (host.random)(), world, ..config.clone() };
        config.datacenters.probe = Some(host.probe);
        config.datacenters.budget = host.forwarded.clone();
        let seed = config.secrets.seed.as_chunks_mut::<8>().0;
        seed.iter_mut().for_each(|word| *word = (host.random)().to_le_bytes());
        if let Some(path) = &config.management {
            let refused = |why: String| bad("consul-acl-initial-management", why);
            let text = String::from_utf8((host.read)(path).map_err(refused)?).unwrap_or_default();
            config.secrets.management = text.trim().into();
            if config.secrets.management.is_empty() {
                return Err(refused(format!(
                    "{} is empty or not UTF-8; it must contain a token's secret",
                    path.display()
                )));
            }
        }
        if config.guard != Guard::Off {
            let default = if config.guard == Guard::Allow { "allowed" } else { "denied" };
            tracing::info!("Consul ACLs are enabled; requests that match no rule are {default}");
        }
        Ok(Server(Arc::new(config)))
    }

    fn lane(&self, origin: Origin) -> Consul {
        Consul::new(origin.lane(), self.0.clone())
    }

    fn count(&self, metrics: &Arc<Counted>) {
        let _ = self.0.metrics.set(metrics.clone());
    }

    /// The worker wakes lane 0 when probe results arrive.
    fn worker(&self) -> Option<Worker> {
        let found = self.0.found.clone();
        let work = move || {
            found.wait();
            0
        };
        Some(Worker { name: "consul-checks", work: Box::new(work) })
    }
}
