//! The node that the fuzz targets for the doors run against. Unlike the cost search, the fuzzers
//! vary its configuration.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use quorate_api::door::{Doors, NodeMetrics, NodeState};
use quorate_base::{MemberChange, Nanos, NodeId, Origin};
use quorate_consul::door::datacenters::Datacenters;
use quorate_consul::realm::permissions::{ANONYMOUS, Caller};
use quorate_consul::{dns as consul_dns, door as consul};
use quorate_etcd::door as etcd;
use quorate_kv::Kv;
use quorate_kv::ops::{self, AuthOp};
use quorate_native::door as native;
use quorate_pipeline::edge::{Edge, EdgeChannels};
use quorate_pipeline::message::EdgeIn;
use quorate_pipeline::node::CoreStages;
use quorate_zookeeper::door as zk;
use quorate_zookeeper::realm::Settings;
use quorate_zookeeper::realm::acl::Scheme;

use super::{Options, Target};
use crate::builder::{EdgeBuilder, PASSWORD_COST};
use crate::fixture::{
    CATALOG_REQUESTS, CLIENT_BYTES, CLUSTER, TOKEN, USER, consul_hooks, consul_put,
};
use crate::{Event, Node, Protocol, Setup, probes};

// The following constants are the bits of `Options`.
/// Access control is on.
const AUTH_ENABLED: u8 = 1;
/// ZooKeeper uses local sessions, etcd uses JSON Web Tokens, and Consul uses the default policy
/// `allow`.
const ALTERNATIVE_MODES: u8 = 2;
/// The doors enable their optional restrictions, such as connection limits and quotas.
const STRICT: u8 = 4;
/// Queues and turns are so small that a few requests fill them.
const SMALL_LIMITS: u8 = 8;
/// The node starts with about 20 keys.
const POPULATED: u8 = 16;
/// The authenticated clients have all permissions.
const PRIVILEGED: u8 = 32;
/// The node has only 1 MiB of memory for its clients.
const LOW_MEMORY: u8 = 64;
/// The cluster has a learner, which never responds.
const LEARNER: u8 = 128;

pub const RECURSOR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 53)), 53);
/// The bcrypt hash of the password `a`.
const PASSWORD_HASH: &str = "$2b$04$......................ab4uk7zdS0i/IlhKXBIf8klDpk4gLJu";
const WALL_MS: u64 = 1_800_000_000_000;

pub struct Server {
    pub node: Node,
    zk_config: Arc<zk::Config>,
    stats: Arc<zk::ServerStats>,
}

impl Server {
    pub fn new(target: Target, options: Options) -> Server {
        probes::clear();
        let zk_config = Arc::new(zk_config(options));
        let stats = Arc::new(zk::ServerStats::new(1));
        let keys = options.has(POPULATED).then_some((target.protocol(0), 20));
        let setup = Setup { is_quick: true, keys, ..Setup::default() };
        let mut node = Node::with_edge(setup, |core, origin, channels| {
            let mut doors = Doors::default();
            match target {
                Target::Zk => doors.insert(zk_door(origin, &zk_config, &stats)),
                Target::Consul => {
                    doors.insert(consul_door(options, core));
                    doors.insert(dns_door(options));
                }
                _ => {
                    let limit = if options.has(STRICT) { 2 } else { 0 };
                    doors.insert(
                        native::Native::new(Arc::default(), limit)
                            .limit_sessions(Arc::default(), limit),
                    );
                    doors.insert(etcd_door(options, core));
                }
            }
            new_edge(options, origin, doors, channels)
        });

        prepare(&mut node, target, options);
        Server { node, zk_config, stats }
    }

    /// Renders one of ZooKeeper's admin pages.
    pub fn render_page(&mut self, index: u8) {
        let apply = &self.node.core.apply;
        let now = self.node.ports.now;
        self.stats.observe(&NodeState {
            now,
            cluster_view: apply.cluster_view(),
            machine: apply.machine(),
        });
        let (name, ..) = zk::pages::COMMANDS[usize::from(index) % zk::pages::COMMANDS.len()];
        if zk::pages::needs_listings(name) {
            self.stats.listings.request();
            self.wake();
        }
        zk::pages::render(name, &self.stats, &self.zk_config, now.as_millis());
    }

    /// See `probes::respond`.
    pub fn respond_to_probe(&mut self, mode: u8, response: &[u8]) {
        if probes::respond(mode, response) {
            self.wake();
        }
    }

    fn wake(&mut self) {
        self.node.core.last_turns = Default::default();
        self.node.play_all([Event::Run { millis: 100 }]);
    }
}

fn new_edge(options: Options, origin: Origin, doors: Doors, channels: EdgeChannels) -> Edge {
    let client_bytes = if options.has(LOW_MEMORY) { 1 << 20 } else { CLIENT_BYTES };
    let mut builder = EdgeBuilder::with_memory(doors, client_bytes);
    builder.limits.connections_max = 256;
    if options.has(SMALL_LIMITS) {
        builder.request_limits.writes = 8;
        builder.request_limits.reads = 8;
        builder.request_limits.keep_alives = 2;
        builder.limits.output_high_water_bytes = 1024;
        builder.limits.stall_timeout = Nanos::from_millis(5000);
    }
    builder.build(origin, channels)
}

/// Gives a new node the settings, users, members and records that the options ask for.
fn prepare(node: &mut Node, target: Target, options: Options) {
    if options.has(SMALL_LIMITS) {
        node.core.apply.set_read_budget(4);
    }

    if matches!(target, Target::Native | Target::Etcd) && options.has(AUTH_ENABLED) {
        let role = if options.has(PRIVILEGED) { "root" } else { "a" }.into();
        let auth_ops = [
            AuthOp::UserChangePassword { name: USER.into(), hash: PASSWORD_HASH.into() },
            AuthOp::UserGrant { name: USER.into(), role },
            AuthOp::Enable { secret: [7; 32] },
        ];
        node.commit(Kv::ID, &auth_ops.map(|op| (ops::AUTH, op.encode())));
    }

    if options.has(LEARNER) {
        let change = MemberChange::Add {
            node: NodeId(2),
            address: "192.0.2.2:7400".into(),
            is_voter: false,
        };
        node.channels.to_order.send(EdgeIn::MemberChange { tag: 0, change });
        node.play_all([]);
    }

    if target == Target::Consul {
        let bytes = CATALOG_REQUESTS.map(|(path, body)| consul_put(path, body)).concat();
        let connect = Event::Connect { slot: 0, protocol: Protocol::Consul, is_anonymous: false };
        node.play_all([connect, Event::Bytes { slot: 0, bytes }]);
    }
}

fn zk_config(options: Options) -> zk::Config {
    let mut config =
        zk::Config { allowed_words: vec!["*".into()], reconfig: true, ..zk::Config::default() };
    if options.has(PRIVILEGED) {
        config.super_digest =
            String::from_utf8(zk::auth::digest(format!("{USER}:{TOKEN}").as_bytes())).ok();
        config.sasl_super = Some(USER.into());
        config.advertised_address = Some("127.0.0.1:2181".into());
    }
    if options.has(AUTH_ENABLED) {
        config.required_schemes = vec![Scheme::Digest, Scheme::Sasl];
    }
    if options.has(ALTERNATIVE_MODES) {
        config.local_sessions = if options.has(STRICT) {
            zk::LocalSessionMode::On
        } else {
            zk::LocalSessionMode::Upgrade
        };
    }
    if options.has(STRICT) {
        config.settings = Some(Settings { ttl_nodes: false, enforce_quota: true });
        config = zk::Config {
            allowed_words: Vec::new(),
            per_address_max: 2,
            reconfig: false,
            keeper: false,
            ..config
        };
    }
    config
}

fn zk_door(origin: Origin, config: &Arc<zk::Config>, stats: &Arc<zk::ServerStats>) -> zk::Zk {
    let mut door = zk::Zk::new(origin, config.clone(), stats.clone());
    door.set_sasl_users(Some(
        zk::sasl::Users::new([(USER.into(), "a".into())].into(), || 0).into(),
    ));
    door
}

fn etcd_door(options: Options, core: &CoreStages) -> etcd::Etcd {
    let mut config = etcd::Config {
        has_v2: true,
        password_cost: PASSWORD_COST,
        progress_interval: Nanos::from_millis(5000),
        ..etcd::Config::default()
    };
    if options.has(ALTERNATIVE_MODES) {
        let jwt_options = etcd::JwtOptions::parse("jwt,sign-method=HS256,priv-key=key")
            .ok()
            .flatten()
            .expect("valid options");
        config.jwt = Some(
            etcd::Jwt::new(&jwt_options, None, Some(b"key"), || WALL_MS)
                .expect("a valid key")
                .into(),
        );
        config.jwt_options = Some(jwt_options);
        config.client_urls = Some("http://127.0.0.1:2379".into());
    }
    if options.has(STRICT) {
        config.streams_max = 4;
        config.per_address_max = 2;
        config.is_reconfig_strict = true;
        config.cors_origins = vec!["a".into()];
        config.allowed_hosts = vec!["localhost".into()];
        config.set_token_ttl(Nanos::from_millis(5000));
    }
    let metrics = config.node_metrics.get_or_init(|| node_metrics(core)).clone();
    let page = config.metrics_page.clone();
    let door = etcd::Etcd::new(0, config.into(), Arc::default());
    let door_metrics = [door.metrics()];
    page.set_callback(move |text, scrape| {
        etcd::metrics::write(text, &door_metrics);
        etcd::metrics::write_node(text, &metrics, scrape);
    });
    door
}

fn node_metrics(core: &CoreStages) -> Arc<NodeMetrics> {
    let [_, (_, disk), (_, apply)] = core.order.latencies();
    Arc::new(NodeMetrics {
        process: |_| (),
        disk_latency: disk,
        apply_latency: apply,
        round_trips: core.peers.round_trips(),
        traffic: core.peers.traffic(),
        checkpoints: core.order.volume().checkpoint_times.clone(),
        cluster: CLUSTER,
        totals: Box::new(Default::default),
    })
}

fn datacenters() -> Datacenters {
    let mut datacenters = Datacenters::new(None, &["dc2=192.0.2.2".into(), "dc2=192.0.2.3".into()])
        .expect("valid addresses");
    datacenters.probe = Some(probes::start);
    datacenters
}

fn consul_door(options: Options, core: &CoreStages) -> consul::Consul {
    let mut config = consul::Config {
        hooks: Some(consul_hooks(probes::start, || WALL_MS)),
        datacenters: datacenters(),
        metrics: Arc::new(node_metrics(core).into()),
        enable_scripts: options.has(PRIVILEGED),
        single_host_node: options.has(STRICT),
        per_address_max: if options.has(STRICT) { 2 } else { 0 },
        ..consul::Config::default()
    };
    config.secrets.admin.set(TOKEN);
    if options.has(AUTH_ENABLED) {
        config.acl_mode = if options.has(ALTERNATIVE_MODES) { "allow" } else { "deny" }
            .parse()
            .expect("a valid policy");
        config.secrets.management = TOKEN.into();
    }
    consul::Consul::new(0, config.into())
}

fn dns_door(options: Options) -> consul_dns::Dns {
    let is_strict = options.has(STRICT);
    let caller = Caller { token: ANONYMOUS, default_allow: options.has(ALTERNATIVE_MODES) };
    let config = consul_dns::Config {
        datacenters: datacenters(),
        recursors: if is_strict { Vec::new() } else { vec![RECURSOR; 2] },
        service_ttls: vec![("a*".into(), 5)],
        only_passing: is_strict,
        enable_truncate: is_strict,
        rate_limit: if is_strict { 2 } else { 0 },
        caller: options.has(AUTH_ENABLED).then_some(caller),
        ..consul_dns::Config::default()
    };
    consul_dns::Dns::new(config.into(), 7, || WALL_MS)
}
