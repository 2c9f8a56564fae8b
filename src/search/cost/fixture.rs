//! The protocols of the search, and the configuration and state with which each execution starts.

use std::sync::Arc;

use quorate_base::Origin;
use quorate_base::ports::Listener;
use quorate_calls::{self as calls, Account, RandomClient};
use quorate_doors::{Doors, consul, consul_dns, etcd, native, zk};
use quorate_realms::core;
use quorate_realms::kv::ops::{self, Act, Grant, Op, Permission};
use quorate_realms::machine::NEWEST;
use quorate_state::{Envelope, RealmId};

/// The etcd user that every connection's certificate names.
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

/// The corpus stores these by number, so new ones go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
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

    pub fn client(self) -> Box<dyn RandomClient> {
        let account = Account { name: USER.into(), secret: TOKEN.into() };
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

pub fn doors(origin: Origin, is_guarded: bool) -> Doors {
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
        catalog.guard = "allow".parse().expect("a valid policy");
        catalog.secrets.management = TOKEN.into();
    }
    let keys = etcd::Config { has_v2: true, ..etcd::Config::default() };
    // No thread hashes passwords here, so calls that need a hash time out.
    let passwords = Arc::new(etcd::Passwords::new(4, 1));
    let tree = zk::Config { per_address_max: 0, ..zk::Config::default() };
    Doors {
        native: Some(native::Native::default()),
        zk: Some(zk::Zk::new(origin, tree.into(), zk::Board::new(1).into())),
        etcd: Some(etcd::Etcd::new(0, keys.into(), Arc::default(), passwords)),
        consul: Some(consul::Consul::new(0, catalog.into())),
        consul_dns: Some(consul_dns::Dns::new(Arc::default(), 7, || 0)),
        ..Doors::default()
    }
}

/// Commands that raise the feature level and grant a lease. On a guarded node they also enable etcd's authentication, with
/// permission for `USER` to read and write the keys from `a` to `z`.
pub fn commands(is_guarded: bool) -> Vec<u8> {
    let mut out = Vec::new();
    let mut push = |realm: RealmId, kind, payload: &[u8]| {
        Envelope { realm: realm as u8, kind, ..Envelope::default() }.write(payload, &mut out);
    };
    push(RealmId::Core, core::RAISE, &NEWEST.to_le_bytes());
    push(RealmId::Kv, ops::WRITE, &Op::Grant(Grant { lease: LEASE, ttl_s: 60 }).encode());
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
        push(RealmId::Kv, ops::AUTH, &act.encode());
    }
    out
}
