//! The node behind the doors' targets. Unlike the cost search, the fuzzers vary its configuration.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use quorate_base::{MemberChange, Nanos, NodeId, Origin};
use quorate_doors::consul::datacenters::Datacenters;
use quorate_doors::probe::{self, Probe, Step};
use quorate_doors::{Counted, Doors, Seen, consul, consul_dns, etcd, native, zk};
use quorate_pipeline::account::Account;
use quorate_pipeline::edge::{Edge, Limits};
use quorate_pipeline::node::Core;
use quorate_pipeline::parcel::EdgeIn;
use quorate_realms::catalog::rights::{ANONYMOUS, By};
use quorate_realms::kv::ops::{self, Act};
use quorate_realms::tree::Settings;
use quorate_realms::tree::acl::Scheme;
use quorate_state::RealmId;

use super::{Options, Target};
use crate::fixture::{CATALOG, CLUSTER, MEMORY, TOKEN, USER, consul_put};
use crate::{Event, Node, Protocol, Setup};

// The options.
/// Access control is on.
const GUARDED: u8 = 1;
/// Local sessions for ZooKeeper, JSON Web Tokens for etcd, and the default policy `allow` for Consul.
const ALTERNATIVE: u8 = 2;
/// The doors use their optional restrictions.
const STRICT: u8 = 4;
/// Queues and turns are so small that a few requests fill them.
const SMALL: u8 = 8;
/// The state has some keys.
const POPULATED: u8 = 16;
/// The clients that are no strangers have all permissions.
const PRIVILEGED: u8 = 32;
/// The clients' account of memory is small.
const LOW_MEMORY: u8 = 64;
/// The cluster has a learner, which never responds.
const LEARNER: u8 = 128;

pub const RECURSOR: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 53)), 53);
/// The hash of the password `a`.
const HASH: &str = "$2b$04$......................ab4uk7zdS0i/IlhKXBIf8klDpk4gLJu";
const WALL_MS: u64 = 1_800_000_000_000;

thread_local! {
    /// Health checks, and requests to other datacenters, that wait for a response.
    static PROBES: RefCell<VecDeque<Probe>> = RefCell::default();
}

pub struct Server {
    pub node: Node,
    zk_config: Arc<zk::Config>,
    board: Arc<zk::Board>,
}

impl Server {
    pub fn new(target: Target, options: Options) -> Server {
        PROBES.take();
        let (zk_config, board) = (Arc::new(zk_config(options)), Arc::new(zk::Board::new(1)));
        let keys = options.has(POPULATED).then_some((target.protocol(0), 20));
        let setup = Setup { is_quick: true, keys, ..Setup::default() };
        let mut node = Node::with_edge(setup, |core, origin, passwords, lanes| {
            let mut doors = Doors::default();
            match target {
                Target::Zk => doors.zk = Some(zk_door(origin, &zk_config, &board)),
                Target::Consul => {
                    doors.consul = Some(consul_door(options, core));
                    doors.consul_dns = Some(dns_door(options));
                }
                _ => {
                    let limit = if options.has(STRICT) { 2 } else { 0 };
                    doors.native = Some(
                        native::Native::new(Arc::default(), limit).limit_sessions(Arc::default(), limit),
                    );
                    doors.etcd = Some(etcd_door(options, core, passwords));
                }
            }
            let account =
                Arc::new(Account::new(if options.has(LOW_MEMORY) { 1 << 20 } else { MEMORY / 4 }, 1));
            let (mut bounds, mut limits) =
                (account.bounds(), Limits { connections: 256, ..Limits::default() });
            if options.has(SMALL) {
                (bounds.writes, bounds.reads, bounds.touches) = (8, 8, 2);
                (limits.out_high_bytes, limits.stall) = (1024, Nanos::from_millis(5000));
            }
            let mut edge = Edge::new(origin, bounds, limits, doors, lanes);
            edge.charge_to(account, 0);
            edge
        });
        if options.has(SMALL) {
            node.core.apply.set_read_visits(4);
        }
        if matches!(target, Target::Native | Target::Etcd) && options.has(GUARDED) {
            let role = if options.has(PRIVILEGED) { "root" } else { "a" }.into();
            let acts = [
                Act::UserPassword { name: USER.into(), hash: HASH.into() },
                Act::UserGrant { name: USER.into(), role },
                Act::Enable { secret: [7; 32] },
            ];
            node.commit(RealmId::Kv, &acts.map(|act| (ops::AUTH, act.encode())));
        }
        if options.has(LEARNER) {
            let change =
                MemberChange::Add { node: NodeId(2), address: "192.0.2.2:7400".into(), votes: false };
            node.lanes.to_order.send(EdgeIn::Change { tag: 0, change });
            node.play_all([]);
        }
        if target == Target::Consul {
            let bytes = CATALOG.map(|(path, body)| consul_put(path, body)).concat();
            let connect = Event::Connect { slot: 0, protocol: Protocol::Consul, is_stranger: false };
            node.play_all([connect, Event::Bytes { slot: 0, bytes }]);
        }
        Server { node, zk_config, board }
    }

    /// Renders one of ZooKeeper's admin pages.
    pub fn show_page(&mut self, nth: u8) {
        let (apply, now) = (&self.node.core.apply, self.node.ports.now);
        self.board.see(&Seen { now, standing: apply.standing(), machine: apply.machine() });
        let (name, ..) = zk::pages::COMMANDS[usize::from(nth) % zk::pages::COMMANDS.len()];
        if zk::pages::needs_lists(name) {
            self.board.lists.ask();
            self.wake();
        }
        zk::pages::page(name, &self.board, &self.zk_config, now.as_millis());
    }

    /// Plays the remote host of the oldest probe. `mode` selects the size of the response's parts, and the way it ends.
    pub fn respond_to_probe(&mut self, mode: u8, response: &[u8]) {
        let Some(mut probe) = PROBES.with_borrow_mut(VecDeque::pop_front) else { return };
        let (mut event, mut parts) = (probe::Event::Begins, response.chunks(4096 >> (mode / 4 % 12)));
        for _ in 0..response.len() + 100 {
            event = match (probe.talk.go_on(event), mode % 4) {
                (Step::Done(status, output), _) => {
                    (probe.done)(status, output);
                    break;
                }
                (_, 3) => probe::Event::Failed { why: "refused".into(), answers: response.is_empty() },
                (Step::Connect(_), _) => probe::Event::Connected,
                (Step::Run(_), code) => probe::Event::Exited(Some(code.into()), response),
                (_, 2) => parts.next().map_or(probe::Event::Silence, probe::Event::Heard),
                _ => parts.next().map_or(probe::Event::Ended, probe::Event::Heard),
            };
        }
        self.wake();
    }

    fn wake(&mut self) {
        self.node.core.last_turns = Default::default();
        self.node.play_all([Event::Run { millis: 100 }]);
    }
}

fn zk_config(options: Options) -> zk::Config {
    let mut config = zk::Config { words: vec!["*".into()], reconfig: true, ..zk::Config::default() };
    if options.has(PRIVILEGED) {
        config.super_digest = String::from_utf8(zk::auth::digest(format!("{USER}:{TOKEN}").as_bytes())).ok();
        config.sasl_super = Some(USER.into());
        config.announced = Some("127.0.0.1:2181".into());
    }
    if options.has(GUARDED) {
        config.demanded = vec![Scheme::Digest, Scheme::Sasl];
    }
    if options.has(ALTERNATIVE) {
        config.locals = if options.has(STRICT) { zk::Locals::On } else { zk::Locals::Upgrade };
    }
    if options.has(STRICT) {
        config.settings = Some(Settings { ttl_nodes: false, enforce_quota: true });
        (config.words, config.per_address_max, config.reconfig, config.keeper) =
            (Vec::new(), 2, false, false);
    }
    config
}

fn zk_door(origin: Origin, config: &Arc<zk::Config>, board: &Arc<zk::Board>) -> zk::Zk {
    let mut door = zk::Zk::new(origin, config.clone(), board.clone());
    door.admit(Some(zk::sasl::Users::new([(USER.into(), "a".into())].into(), || 0).into()));
    door
}

fn etcd_door(options: Options, core: &Core, passwords: Arc<etcd::Passwords>) -> etcd::Etcd {
    let mut config =
        etcd::Config { has_v2: true, progress: Nanos::from_millis(5000), ..etcd::Config::default() };
    if options.has(ALTERNATIVE) {
        let tokens = etcd::TokenOptions::parse("jwt,sign-method=HS256,priv-key=key")
            .ok()
            .flatten()
            .expect("valid options");
        config.jwt =
            Some(etcd::Jwt::new(&tokens, None, Some(b"key"), || WALL_MS).expect("a valid key").into());
        (config.tokens, config.url) = (Some(tokens), Some("http://127.0.0.1:2379".into()));
    }
    if options.has(STRICT) {
        (config.streams_max, config.per_address_max, config.is_reconfig_strict) = (4, 2, true);
        (config.origins, config.hosts) = (vec!["a".into()], vec!["localhost".into()]);
        config.set_token_ttl(Nanos::from_millis(5000));
    }
    let counted = config.counted.get_or_init(|| counted(core)).clone();
    let door = etcd::Etcd::new(0, config.into(), Arc::default(), passwords.clone());
    let counts = [door.counts()];
    passwords.show(Box::new(move |text, scrape| {
        etcd::metrics::write(text, &counts);
        etcd::metrics::write_node(text, &counted, scrape);
    }));
    door
}

fn counted(core: &Core) -> Arc<Counted> {
    let [_, (_, disk), (_, apply)] = core.order.latencies();
    Arc::new(Counted {
        process: |_| (),
        disk,
        apply,
        trips: core.peers.trips.took(),
        traffic: core.peers.trips.traffic.clone(),
        checkpoints: core.order.volume().checkpoint_times.clone(),
        cluster: CLUSTER,
        totals: Box::new(Default::default),
    })
}

fn start_probe(probe: Probe) {
    PROBES.with_borrow_mut(|all| all.push_back(probe));
}

fn datacenters() -> Datacenters {
    let mut all =
        Datacenters::new(None, &["dc2=192.0.2.2".into(), "dc2=192.0.2.3".into()]).expect("valid addresses");
    all.probe = Some(start_probe);
    all
}

fn consul_door(options: Options, core: &Core) -> consul::Consul {
    let read = |_: &_| Err("there are no files".into());
    let mut config = consul::Config {
        world: Some(consul::World {
            stop: || (),
            reload: || (),
            probe: start_probe,
            wall_ms: || WALL_MS,
            read,
        }),
        datacenters: datacenters(),
        metrics: Arc::new(counted(core).into()),
        scripts: options.has(PRIVILEGED),
        hosts_are_one: options.has(STRICT),
        per_address_max: if options.has(STRICT) { 2 } else { 0 },
        ..consul::Config::default()
    };
    config.secrets.admin.set(TOKEN);
    if options.has(GUARDED) {
        config.guard =
            if options.has(ALTERNATIVE) { "allow" } else { "deny" }.parse().expect("a valid policy");
        config.secrets.management = TOKEN.into();
    }
    consul::Consul::new(0, config.into())
}

fn dns_door(options: Options) -> consul_dns::Dns {
    let is_strict = options.has(STRICT);
    let config = consul_dns::Config {
        datacenters: datacenters(),
        recursors: if is_strict { Vec::new() } else { vec![RECURSOR; 2] },
        service_ttls: vec![("a*".into(), 5)],
        only_passing: is_strict,
        sets_truncated: is_strict,
        rate: if is_strict { 2 } else { 0 },
        by: options.has(GUARDED).then_some(By { token: ANONYMOUS, is_open: options.has(ALTERNATIVE) }),
        ..consul_dns::Config::default()
    };
    consul_dns::Dns::new(config.into(), 7, || WALL_MS)
}
