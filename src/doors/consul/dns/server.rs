//! The node-wide part of the DNS door: its settings and the state that all lanes share.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use quorate_base::keys::{BadConfig, Listen, bad};
use quorate_base::{Origin, keys};
use quorate_door::{Host, NodeKeys, Places};
use quorate_realms::catalog::rights::{ANONYMOUS, By};

use super::door::Dns;
use super::session::LISTENER;
use super::types::Config;
use crate::config::Guard;

keys! {
    /// The settings of the DNS door.
    pub struct Args {
        /// Address of Consul DNS (UDP and TCP), or off [default: off; 127.0.0.1:8600 and up in `quorate dev`]
        pub consul_dns: Listen,
        /// Omit instances with warnings as well as critical ones [default: no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub consul_dns_only_passing: bool,
        /// TTL of node records in seconds [default: 0]
        pub consul_dns_node_ttl: u32,
        /// TTL of service records, as NAME=SECONDS; `web*` matches all names that start with `web` [default: 0]
        #[arg(value_delimiter = ',')]
        pub consul_dns_service_ttl: Vec<String>,
        /// Set the truncation flag if a response does not fit in a datagram, so that clients retry over TCP [default: no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub consul_dns_truncate: bool,
        /// Upstream servers for all other domains, tried in turn, as ADDRESS or ADDRESS:PORT [default: none]
        #[arg(value_delimiter = ',')]
        pub consul_dns_recursors: Vec<String>,
        /// Maximum UDP responses per second to one network (a /24, or a /56 for IPv6); further queries must use TCP. 0 for
        /// unlimited [default: 0]
        pub consul_dns_rate: u32,
    }
}

pub struct Server {
    config: Arc<Config>,
    random: fn() -> u64,
    wall_ms: fn() -> u64,
}

impl quorate_door::Server for Server {
    type Args = Args;
    type Config = Config;
    type Door = Dns;

    fn check(args: &Args, node: &NodeKeys<'_>) -> Result<(Places, Config), BadConfig> {
        let ttl = |text: &String| {
            let parsed =
                text.split_once('=').and_then(|(name, ttl)| Some((name.to_owned(), ttl.parse().ok()?)));
            parsed.ok_or_else(|| {
                bad(
                    "consul-dns-service-ttl",
                    format!("{text:?} is not NAME=SECONDS, such as web=30 or db*=5"),
                )
            })
        };
        let recursor = |text: &String| {
            let at = text.parse::<SocketAddr>().ok();
            at.or_else(|| Some(SocketAddr::new(text.parse::<IpAddr>().ok()?, 53))).ok_or_else(|| {
                bad(
                    "consul-dns-recursors",
                    format!("{text:?} is neither ADDRESS nor ADDRESS:PORT, such as 1.1.1.1"),
                )
            })
        };
        let datacenters = node.args_of::<crate::server::Args>().datacenters()?;
        let config = Config {
            datacenter: datacenters.own.clone(),
            datacenters,
            only_passing: args.consul_dns_only_passing.unwrap_or(false),
            node_ttl: args.consul_dns_node_ttl.unwrap_or(0),
            service_ttls: args.consul_dns_service_ttl.iter().flatten().map(ttl).collect::<Result<_, _>>()?,
            sets_truncated: args.consul_dns_truncate.unwrap_or(false),
            recursors: args.consul_dns_recursors.iter().flatten().map(recursor).collect::<Result<_, _>>()?,
            rate: args.consul_dns_rate.unwrap_or(0),
            by: match node.args_of::<crate::server::Args>().consul_acl.unwrap_or_default() {
                Guard::Off => None,
                guard => Some(By { token: ANONYMOUS, is_open: guard == Guard::Allow }),
            },
            ..Config::default()
        };
        let at = args.consul_dns.and_then(Listen::at);
        Ok((at.map(|at| (LISTENER, at)).into_iter().collect(), config))
    }

    fn open(config: &Config, host: &Host) -> Result<Server, BadConfig> {
        let mut config = config.clone();
        config.datacenters.probe = Some(host.probe);
        config.datacenters.budget = host.forwarded.clone();
        Ok(Server { config: Arc::new(config), random: host.random, wall_ms: host.wall_ms })
    }

    fn lane(&self, _: Origin) -> Dns {
        let secret = [(); 4].map(|()| (self.random)().to_le_bytes());
        Dns::new(self.config.clone(), (self.random)(), self.wall_ms).with_secret(secret.as_flattened())
    }
}
