//! The node-wide part of the Consul door: its settings and the state that all edges share.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use quorate_api::browse::RealmBrowser;
use quorate_api::door::{AnyDoor, Host, ListenAddresses, NodeMetrics, NodeSettings, Worker};
use quorate_api::{Protocol, RealmSpec};
use quorate_base::keys::{ConfigError, Listen, config_error, default_conns_per_address};
use quorate_base::ports::Listener;
use quorate_base::{Origin, keys};

use crate::door::config::{AclMode, Config, ProcessHooks};
use crate::door::consul::Consul;
use crate::door::datacenters::Datacenters;
use crate::door::session::DOOR_ID;
use crate::pages::CatalogBrowser;
use crate::probe::{Cidr, ProbeService};
use crate::realm::Catalog;

pub const LISTENER: Listener = Listener { door: DOOR_ID, index: 0 };
pub const TLS_LISTENER: Listener = Listener { door: DOOR_ID, index: 1 };

keys! {
    /// The settings of the Consul door.
    pub struct Args {
        /// Address of the Consul HTTP API, or off [default: off; 127.0.0.1:8500 and up in
        /// `quorate dev`]
        pub consul: Listen,
        /// Address of the Consul HTTP API over TLS
        pub consul_tls: SocketAddr,
        /// Consul ACLs: `off`, or the default policy `deny` or `allow`, which applies if no rule
        /// matches. Consul's own `default_policy` defaults to `allow` [default: off]
        pub consul_acl: AclMode,
        /// File with the secret of a management token; the token is created if it does not exist
        pub consul_acl_initial_management: PathBuf,
        /// Allow `consul acl bootstrap` once more; pass the reset index from its error message
        pub consul_acl_reset: u64,
        /// The name of this cluster's datacenter; the same on all its servers [default: dc1]
        pub consul_datacenter: String,
        /// The Consul HTTP addresses of other datacenters, as NAME=HOST[:PORT] or
        /// NAME=https://HOST[:PORT], nearest first. Repeat a name for each of its servers [default:
        /// none]
        #[arg(value_delimiter = ',')]
        pub consul_datacenters: Vec<String>,
        /// `each`: every client host is a catalog node. `one`: all hosts except the servers share
        /// one node, for clients behind a load balancer [default: each]
        pub consul_hosts: HostMapping,
        /// Allow script checks that an operator registers from the server's own host [default:
        /// false]
        pub consul_script_checks: bool,
        /// Without ACLs, let clients on the server's own host register checks of its loopback and
        /// link-local addresses without the admin token. This includes remote clients of a proxy on
        /// that host [default: false; true in `quorate dev`]
        pub consul_loopback_checks: bool,
        /// Networks that checks registered from other hosts may probe, such as 10.0.0.0/8,fd00::/8
        /// [default: any but the server's own loopback and link-local addresses]
        pub consul_check_nets: Networks,
        /// Maximum Consul connections from one address, 0 for unlimited [default: 1000, or
        /// unlimited on loopback]
        pub consul_max_conns_per_address: u32,
    }
}

impl Args {
    pub(crate) fn datacenters(&self) -> Result<Datacenters, ConfigError> {
        let remotes = self.consul_datacenters.as_deref().unwrap_or_default();
        Datacenters::new(self.consul_datacenter.as_deref(), remotes)
            .map_err(|error| config_error("consul-datacenters", error.to_string()))
    }
}

/// How client hosts map to catalog nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum HostMapping {
    Each,
    One,
}

#[derive(Clone, Debug, serde::Deserialize)]
#[serde(try_from = "String")]
pub struct Networks(Arc<[Cidr]>);

impl std::str::FromStr for Networks {
    type Err = String;

    fn from_str(text: &str) -> Result<Networks, String> {
        text.split(',').map(|net| net.trim().parse()).collect::<Result<_, _>>().map(Networks)
    }
}

impl TryFrom<String> for Networks {
    type Error = String;

    fn try_from(text: String) -> Result<Networks, String> {
        text.parse()
    }
}

pub struct Server(Arc<Config>);

impl Protocol for Server {
    type Args = Args;
    type Config = Config;
    type Door = Consul;

    fn validate(
        args: &Args,
        node: &NodeSettings<'_>,
    ) -> Result<(ListenAddresses, Config), ConfigError> {
        if args.consul_tls.is_some() && !node.has_tls {
            return Err(config_error("consul-tls", "needs --tls-cert, --tls-key and --tls-ca"));
        }
        let address = args.consul.and_then(Listen::address);
        // Both listeners share one default connection limit. If either listener is reachable from
        // other hosts, that listener's default applies to both.
        let widest_address = address
            .into_iter()
            .chain(args.consul_tls)
            .max_by_key(|address| !address.ip().is_loopback());
        let default_limit = widest_address.map_or(0, default_conns_per_address);
        let dns_address = node.args_of::<crate::dns::Args>().consul_dns.and_then(Listen::address);
        let config = Config {
            address: address.map(|address| address.ip()).filter(|ip| !ip.is_unspecified()),
            datacenters: args.datacenters()?,
            dns_port: dns_address.map_or(0, |address| address.port()),
            single_host_node: args.consul_hosts == Some(HostMapping::One),
            probe_networks: args
                .consul_check_nets
                .clone()
                .map_or_else(Arc::default, |Networks(nets)| nets),
            enable_scripts: args.consul_script_checks.unwrap_or(false),
            loopback_checks: args.consul_loopback_checks.unwrap_or(false),
            acl_mode: args.consul_acl.unwrap_or_default(),
            management_token_file: args.consul_acl_initial_management.clone(),
            bootstrap_reset_index: args.consul_acl_reset.unwrap_or(0),
            per_address_max: args.consul_max_conns_per_address.unwrap_or(default_limit),
            ..Config::default()
        };
        if config.acl_mode == AclMode::Off && config.management_token_file.is_some() {
            return Err(config_error(
                "consul-acl-initial-management",
                "it needs --consul-acl deny, or allow",
            ));
        }
        let plain_listener = address.map(|address| (LISTENER, address));
        Ok((
            plain_listener
                .into_iter()
                .chain(args.consul_tls.map(|address| (TLS_LISTENER, address)))
                .collect(),
            config,
        ))
    }

    fn realms(_: &Config) -> Vec<RealmSpec> {
        vec![Catalog::spec()]
    }

    fn browser() -> Option<Box<dyn RealmBrowser>> {
        Some(Box::new(CatalogBrowser))
    }

    fn accept_admin_token(config: &Config, token: &str) {
        config.secrets.admin.set(token);
    }

    fn open(config: &Config, host: &Host) -> Result<Server, ConfigError> {
        let Host { stop, reload, wall_ms, read_file, .. } = *host;
        let ProbeService { start: probe, check_threads, .. } = ProbeService::of(host);
        let hooks = Some(ProcessHooks { stop, reload, probe, wall_ms, read_file });
        let mut config = Config { seed: (host.random)(), hooks, ..config.clone() };
        config.datacenters.attach(host);
        config.check_threads = check_threads;
        let seed = config.secrets.seed.as_chunks_mut::<8>().0;
        seed.iter_mut().for_each(|word| *word = (host.random)().to_le_bytes());
        if let Some(path) = &config.management_token_file {
            let config_error = |error: String| config_error("consul-acl-initial-management", error);
            let text = String::from_utf8((host.read_file)(path).map_err(config_error)?)
                .unwrap_or_default();
            config.secrets.management = text.trim().into();
            if config.secrets.management.is_empty() {
                let path = path.display();
                return Err(config_error(format!(
                    "{path} is empty or not UTF-8; it must contain a token's secret"
                )));
            }
        }
        if config.acl_mode != AclMode::Off {
            let default_action =
                if config.acl_mode == AclMode::Allow { "allowed" } else { "denied" };
            tracing::info!(
                "Consul ACLs are enabled; requests that match no rule are {default_action}"
            );
        }
        Ok(Server(Arc::new(config)))
    }

    fn new_door(&self, origin: Origin) -> AnyDoor {
        AnyDoor::new(Consul::new(origin.edge_id(), self.0.clone()))
    }

    fn set_node_metrics(&self, metrics: &Arc<NodeMetrics>) {
        let _ = self.0.metrics.set(metrics.clone());
    }

    /// The worker wakes edge 0 when probe results arrive.
    fn workers(&self) -> Vec<Worker> {
        let inbox = self.0.probe_results.clone();
        let work = move || {
            inbox.wait();
            0
        };
        vec![Worker { name: "consul-checks", work: Box::new(work) }]
    }
}
