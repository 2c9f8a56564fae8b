//! The node-wide part of the DNS door: its settings and the state that all edges share.

use std::net::SocketAddr;
use std::sync::Arc;

use quorate_api::Protocol;
use quorate_api::door::{AnyDoor, Host, ListenAddresses, NodeSettings};
use quorate_base::keys::{ConfigError, Listen, config_error};
use quorate_base::{Origin, keys};

use super::door::Dns;
use super::rate::RateLimiter;
use super::session::LISTENER;
use super::types::Config;
use crate::door::config::AclMode;
use crate::realm::permissions::{ANONYMOUS, Caller};

keys! {
    /// The settings of the DNS door.
    pub struct Args {
        /// Address of Consul DNS (UDP and TCP), or off [default: off; 127.0.0.1:8600 and up in
        /// `quorate dev`]
        pub consul_dns: Listen,
        /// Omit instances with warnings as well as critical ones [default: no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub consul_dns_only_passing: bool,
        /// TTL of node records in seconds [default: 0]
        pub consul_dns_node_ttl: u32,
        /// TTL of service records, as NAME=SECONDS; `web*` matches all names that start with `web`
        /// [default: 0]
        #[arg(value_delimiter = ',')]
        pub consul_dns_service_ttl: Vec<String>,
        /// Set the truncation flag if a response does not fit in a datagram, so that clients retry
        /// over TCP [default: no]
        #[arg(num_args = 0..=1, default_missing_value = "true")]
        pub consul_dns_truncate: bool,
        /// Upstream servers for all other domains, tried in turn, as ADDRESS or ADDRESS:PORT
        /// [default: none]
        #[arg(value_delimiter = ',')]
        pub consul_dns_recursors: Vec<String>,
        /// Maximum UDP responses per second to one network (a /24, or a /56 for IPv6); further
        /// queries must use TCP. 0 for unlimited [default: 0]
        pub consul_dns_rate_limit: u32,
    }
}

pub struct Server {
    config: Arc<Config>,
    rate_limiter: Arc<RateLimiter>,
    random: fn() -> u64,
    wall_ms: fn() -> u64,
}

impl Protocol for Server {
    type Args = Args;
    type Config = Config;
    type Door = Dns;

    fn validate(
        args: &Args,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Config), ConfigError> {
        let parse_service_ttl = |text: &String| {
            let entry = text
                .split_once('=')
                .and_then(|(name, ttl)| Some((name.to_owned(), ttl.parse().ok()?)));
            let message = format!("{text:?} is not NAME=SECONDS, such as web=30 or db*=5");
            entry.ok_or_else(|| config_error("consul-dns-service-ttl", message))
        };
        let parse_recursor = |text: &String| {
            let address = text
                .parse::<SocketAddr>()
                .or_else(|_| text.parse().map(|ip| SocketAddr::new(ip, 53)));
            let message = format!("{text:?} is neither ADDRESS nor ADDRESS:PORT, such as 1.1.1.1");
            address.map_err(|_| config_error("consul-dns-recursors", message))
        };
        let datacenters = node.args_of::<crate::door::server::Args>().datacenters()?;
        let config = Config {
            datacenter: datacenters.local_name.clone(),
            datacenters,
            only_passing: args.consul_dns_only_passing.unwrap_or(false),
            node_ttl: args.consul_dns_node_ttl.unwrap_or(0),
            service_ttls: args
                .consul_dns_service_ttl
                .iter()
                .flatten()
                .map(parse_service_ttl)
                .collect::<Result<_, _>>()?,
            enable_truncate: args.consul_dns_truncate.unwrap_or(false),
            recursors: args
                .consul_dns_recursors
                .iter()
                .flatten()
                .map(parse_recursor)
                .collect::<Result<_, _>>()?,
            rate_limit: args.consul_dns_rate_limit.unwrap_or(0),
            caller: match node.args_of::<crate::door::server::Args>().consul_acl.unwrap_or_default()
            {
                AclMode::Off => None,
                acl_mode => {
                    Some(Caller { token: ANONYMOUS, default_allow: acl_mode == AclMode::Allow })
                }
            },
            ..Config::default()
        };
        let address = args.consul_dns.and_then(Listen::address);
        Ok((address.map(|address| (LISTENER, address)).into_iter().collect(), config))
    }

    fn open(config: &Config, host: &Host) -> Result<Server, ConfigError> {
        let mut config = config.clone();
        config.datacenters.attach(host);
        Ok(Server {
            config: Arc::new(config),
            rate_limiter: Arc::default(),
            random: host.random,
            wall_ms: host.wall_ms,
        })
    }

    fn new_door(&self, _: Origin) -> AnyDoor {
        let secret = [(); 4].map(|()| (self.random)().to_le_bytes());
        let door = Dns::new(self.config.clone(), (self.random)(), self.wall_ms)
            .with_secret(secret.as_flattened())
            .with_rate_limiter(self.rate_limiter.clone());
        AnyDoor::new(door)
    }
}
