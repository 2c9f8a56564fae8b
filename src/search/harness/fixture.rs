//! The protocols of the search, and the configuration and state with which each execution starts.

use std::sync::Arc;

use quorate_base::ports::{Listener, Media};
use quorate_base::{
    BootCount, ClusterId, Incarnation, Member, MemberId, Membership, Nanos, NodeId, Origin, Role,
};
use quorate_calls::{self as calls, Account, RandomClient};
use quorate_doors::{Doors, consul, consul_dns, etcd, native, zk};
use quorate_journal::{Expect, Params};
use quorate_pipeline::account::Account as MemoryAccount;
use quorate_pipeline::edge::{Edge, Lanes, Limits};
use quorate_pipeline::node::{Core, Tuning};
use quorate_pipeline::order::OrderLimits;
use quorate_realms::kv::ops::{self, Act, Grant, Op, Permission};

pub const CLUSTER: ClusterId = ClusterId(1);
pub const ME: MemberId = MemberId { id: NodeId(1), incarnation: Incarnation(1) };
/// The node's memory budget: the smallest that `--memory` accepts.
pub const MEMORY: usize = 128 << 20;
/// The clients' part of the budget, as in `drive/budget.rs`.
pub const CLIENT_BYTES: usize = MEMORY / 4;
/// The lowest cost of bcrypt. A server's hashes take 64 times as long.
pub const PASSWORD_COST: u32 = 4;

/// The etcd user that the clients' certificate names.
pub const USER: &str = "ann";
/// Consul's management token.
pub const TOKEN: &str = "cost-search-token";
pub const LEASE: u64 = 7;

/// The paths and bodies of requests that create a node, two service instances and a session in the catalog.
pub const CATALOG: [(&str, &str); 3] = [
    ("catalog/register", r#"{"Node":"a","Address":"127.0.0.2","Service":{"Service":"a"}}"#),
    ("agent/service/register", r#"{"Name":"a"}"#),
    ("session/create", "{}"),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Setup {
    /// Whether etcd's authentication and Consul's ACLs are enabled.
    pub is_guarded: bool,
    /// The node starts with this many keys in the realm of this protocol.
    pub keys: Option<(Protocol, usize)>,
    /// Their values are padded to this size.
    pub value_bytes: usize,
    /// For the fuzzers: the log has small segments, heartbeats are rarer, and turns are not timed.
    pub is_quick: bool,
}

/// The corpus stores these by number, so new ones go at the end.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum, serde::Serialize, serde::Deserialize,
)]
pub enum Protocol {
    Native,
    Zk,
    /// etcd's gRPC calls
    Etcd,
    /// etcd's HTTP/1.1 requests
    Gateway,
    /// Single frames at the etcd port
    Http2,
    Consul,
    Dns,
}

impl Protocol {
    pub fn listener(self) -> Listener {
        match self {
            Protocol::Native => native::LISTENER,
            Protocol::Zk => zk::PLAIN,
            Protocol::Etcd | Protocol::Gateway | Protocol::Http2 => etcd::CALLS,
            Protocol::Consul => consul::LISTENER,
            Protocol::Dns => consul_dns::LISTENER,
        }
    }

    pub fn client(self, is_stranger: bool) -> Box<dyn RandomClient> {
        let account = if is_stranger {
            Account::default()
        } else {
            Account { name: USER.into(), secret: TOKEN.into() }
        };
        match self {
            Protocol::Native => Box::new(calls::native::Native::new(Account::default())),
            Protocol::Zk => Box::new(calls::zk::Zk::new(account)),
            Protocol::Etcd => Box::new(calls::etcd::Grpc::new(Account::default())),
            Protocol::Gateway => Box::new(calls::etcd::Gateway::new(Account::default())),
            Protocol::Http2 => Box::new(calls::http2::Frames::default()),
            Protocol::Consul => Box::new(calls::consul::Consul::new(account)),
            Protocol::Dns => Box::new(calls::dns::Dns::default()),
        }
    }

    /// The protocol that builds the state for this one's requests.
    pub fn writer(self) -> Protocol {
        match self {
            Protocol::Dns => Protocol::Consul,
            other => other,
        }
    }
}

/// A request with Consul's management token.
pub fn consul_put(path: &str, body: &str) -> Vec<u8> {
    calls::responses::request("PUT", &format!("/v1/{path}"), &format!("X-Consul-Token: {TOKEN}\r\n"), body)
        .into()
}

/// Formats the disk for a single voter, and opens it with two edge lanes.
pub(crate) fn core(setup: Setup, now: Nanos, disk: &mut impl Media) -> (Core, [Lanes; 2]) {
    let mut params = Params::default();
    if setup.is_quick {
        params =
            Params { segment_bytes: 3 << 20, header_slots: 10, window_batches: 4, segments: 2, ..params };
    }
    let members = Membership::new(vec![Member::new(ME.id, ME.incarnation, Role::Voter, "127.0.0.1:7400")]);
    quorate_journal::format(disk, CLUSTER, ME, members, BootCount(0), &params).expect("an empty disk");
    let opened = quorate_journal::open(disk, &params, Expect::default(), 0).expect("a formatted disk");
    let order = OrderLimits { feed_bytes: MEMORY / 64, ..OrderLimits::of(&params) };
    let mut tuning =
        Tuning { order, client_bytes: CLIENT_BYTES, cache_bytes: MEMORY / 64, ..Tuning::default() };
    if setup.is_quick {
        tuning.timing.heartbeat = Nanos::from_millis(300);
    }
    let (core, lanes, _) = Core::new(now, opened, disk, &tuning, 2).expect("an empty log");
    (core, lanes.try_into().unwrap_or_else(|_| unreachable!("there are two lanes")))
}

pub(crate) fn edge(origin: Origin, is_guarded: bool, passwords: Arc<etcd::Passwords>, lanes: Lanes) -> Edge {
    // Probes of health checks start, but never finish.
    let world = consul::World {
        stop: || (),
        reload: || (),
        probe: drop,
        wall_ms: || 0,
        read: |_| Err("there are no files".into()),
    };
    let mut catalog = consul::Config { world: Some(world), ..consul::Config::default() };
    if is_guarded {
        catalog.guard = "deny".parse().expect("a valid policy");
        catalog.secrets.management = TOKEN.into();
    }
    let keys = etcd::Config { has_v2: true, ..etcd::Config::default() };
    let tree = zk::Config { per_address_max: 0, ..zk::Config::default() };
    let doors = Doors {
        native: Some(native::Native::default()),
        zk: Some(zk::Zk::new(origin, tree.into(), zk::Board::new(1).into())),
        etcd: Some(etcd::Etcd::new(0, keys.into(), Arc::default(), passwords)),
        consul: Some(consul::Consul::new(0, catalog.into())),
        consul_dns: Some(consul_dns::Dns::new(Arc::default(), 7, || 0)),
        ..Doors::default()
    };
    let account = Arc::new(MemoryAccount::new(CLIENT_BYTES, 1));
    let mut edge = Edge::new(origin, account.bounds(), Limits::default(), doors, lanes);
    edge.charge_to(account, 0);
    edge
}

/// The kinds and payloads of commands that grant a lease and add users. On a guarded node they also enable etcd's authentication,
/// with permission for `USER` to read and write the keys from `a` to `z`.
pub(crate) fn commands(is_guarded: bool) -> Vec<(u8, Vec<u8>)> {
    let mut out = vec![(ops::WRITE, Op::Grant(Grant { lease: LEASE, ttl_s: 60 }).encode())];
    let permission = Some(Permission { key: "a".into(), end: "z".into(), kind: 2 });
    let acts = [
        Act::UserAdd { name: "root".into(), hash: Vec::new() },
        Act::UserGrant { name: "root".into(), role: "root".into() },
        Act::UserAdd { name: USER.into(), hash: Vec::new() },
        Act::RoleAdd { name: "a".into() },
        Act::RoleGrant { name: "a".into(), permission },
        Act::UserGrant { name: USER.into(), role: "a".into() },
    ];
    for act in acts.into_iter().chain(is_guarded.then_some(Act::Enable { secret: [7; 32] })) {
        out.push((ops::AUTH, act.encode()));
    }
    out
}
