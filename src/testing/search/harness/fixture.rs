//! The protocols of the search, and the configuration and state with which each execution starts.

use std::sync::Arc;

use quorate_api::door::Doors;
use quorate_base::ports::{BlockingDisk, Listener};
use quorate_base::{BootCount, ClusterId, Membership, Nanos, NodeId, Origin};
use quorate_calls::{self as calls, Account, RandomClient};
use quorate_consul::probe::Probe;
use quorate_consul::{dns as consul_dns, door as consul};
use quorate_etcd::door as etcd;
use quorate_kv::ops::{self, AuthOp, Grant, Op, Permission};
use quorate_native::door as native;
use quorate_pipeline::edge::{Edge, EdgeChannels};
use quorate_pipeline::node::CoreStages;
use quorate_wal::Params;
use quorate_zookeeper::door as zk;

use crate::builder::{EdgeBuilder, NodeBuilder, etcd_door, voter};

pub const CLUSTER: ClusterId = ClusterId(1);
pub(crate) const NODE: NodeId = NodeId(1);
/// The node's memory budget: the smallest that `--memory` accepts.
pub const MEMORY_BYTES: usize = 128 << 20;
/// The clients' share of the memory budget, as in the runtime's `budget.rs`.
pub const CLIENT_BYTES: usize = MEMORY_BYTES / 4;

/// The name of the etcd user. Authenticated clients present it in their certificate.
pub const USER: &str = "ann";
/// Consul's management token.
pub const TOKEN: &str = "cost-search-token";
pub const LEASE: u64 = 7;

/// The paths and bodies of requests that create a node, two service instances and a session in the
/// catalog.
pub const CATALOG_REQUESTS: [(&str, &str); 3] = [
    ("catalog/register", r#"{"Node":"a","Address":"127.0.0.2","Service":{"Service":"a"}}"#),
    ("agent/service/register", r#"{"Name":"a"}"#),
    ("session/create", "{}"),
];

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Setup {
    /// Whether etcd's authentication and Consul's ACLs are enabled.
    pub has_auth: bool,
    /// The number of keys with which the node starts, and the protocol in whose realm they are
    /// stored.
    pub keys: Option<(Protocol, usize)>,
    /// The values of the initial keys are padded to this size.
    pub value_bytes: usize,
    /// Whether the node is tuned for the fuzzers: the log has small segments, heartbeats are less
    /// frequent, and turns are not timed.
    pub is_quick: bool,
}

/// A client protocol. The corpus stores the discriminants, so add new variants at the end.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    clap::ValueEnum,
    serde::Serialize,
    serde::Deserialize,
)]
pub enum Protocol {
    Native,
    Zk,
    /// etcd's gRPC calls
    Etcd,
    /// etcd's HTTP/1.1 requests
    Gateway,
    /// Raw HTTP/2 frames on the etcd port
    Http2,
    Consul,
    Dns,
}

impl Protocol {
    pub fn listener(self) -> Listener {
        match self {
            Protocol::Native => native::LISTENER,
            Protocol::Zk => zk::PLAIN_LISTENER,
            Protocol::Etcd | Protocol::Gateway | Protocol::Http2 => etcd::CLIENT_LISTENER,
            Protocol::Consul => consul::LISTENER,
            Protocol::Dns => consul_dns::LISTENER,
        }
    }

    pub fn client(self, is_anonymous: bool) -> Box<dyn RandomClient> {
        let account = if is_anonymous {
            Account::default()
        } else {
            Account { name: USER.into(), secret: TOKEN.into() }
        };
        match self {
            Protocol::Native => Box::new(calls::native::NativeClient::default()),
            Protocol::Zk => Box::new(calls::zk::ZkClient::new(account)),
            Protocol::Etcd => Box::new(calls::etcd::EtcdClient::default()),
            Protocol::Gateway => Box::new(calls::etcd::GatewayClient::default()),
            Protocol::Http2 => Box::new(calls::http2::FrameClient::default()),
            Protocol::Consul => Box::new(calls::consul::ConsulClient::new(account)),
            Protocol::Dns => Box::new(calls::dns::DnsClient::default()),
        }
    }

    /// The protocol through which the state that this protocol reads is written. It differs from
    /// `self` only for DNS.
    pub fn write_protocol(self) -> Protocol {
        match self {
            Protocol::Dns => Protocol::Consul,
            other => other,
        }
    }
}

/// Encodes a PUT request with Consul's management token.
pub fn consul_put(path: &str, body: &str) -> Vec<u8> {
    calls::responses::format_request(
        "PUT",
        &format!("/v1/{path}"),
        &format!("X-Consul-Token: {TOKEN}\r\n"),
        body,
    )
    .into()
}

pub(crate) fn members() -> Membership {
    Membership::new(vec![voter(NODE.0, "127.0.0.1:7400")])
}

/// Formats the disk for a single voter, and builds the core stages with channels for two edges.
pub(crate) fn build_core(
    setup: Setup,
    now: Nanos,
    disk: &mut impl BlockingDisk,
) -> (CoreStages, [EdgeChannels; 2]) {
    let mut params = Params::default();
    if setup.is_quick {
        params = Params {
            segment_bytes: 3 << 20,
            header_slots: 10,
            window_batches: 4,
            segments: 2,
            ..params
        };
    }

    let mut builder = NodeBuilder::new(params);
    let tuning = &mut builder.tuning;
    tuning.order.read_ahead_bytes = MEMORY_BYTES / 64;
    tuning.client_bytes = CLIENT_BYTES;
    tuning.cache_bytes = MEMORY_BYTES / 64;
    // States of this size measure how long a request can hold all writes under the limit that
    // docs/tuning.md recommends.
    if setup.keys.is_some_and(|(_, count)| count >= 1_000_000) {
        tuning.order.work_limits =
            Some(quorate_api::WorkLimits { atomic_records_max: 100_000, ..Default::default() });
    }
    if setup.is_quick {
        tuning.timing.heartbeat = Nanos::from_millis(300);
    }

    builder.format(disk, CLUSTER, &members(), NODE, BootCount(0));
    let (core, channels, _) = builder.open(now, disk).expect("an empty log");
    (core, channels)
}

/// Hooks for a Consul door that cannot read files, reload the configuration or stop the node.
pub(crate) fn consul_hooks(probe: fn(Probe), wall_ms: fn() -> u64) -> consul::ProcessHooks {
    consul::ProcessHooks {
        stop: || (),
        reload: || (),
        probe,
        wall_ms,
        read_file: |_| Err("there are no files".into()),
    }
}

pub(crate) fn build_edge(
    origin: Origin,
    has_auth: bool,
    start_probe: fn(Probe),
    channels: EdgeChannels,
) -> Edge {
    let hooks = consul_hooks(start_probe, || 0);
    let mut consul_config = consul::Config { hooks: Some(hooks), ..consul::Config::default() };
    if has_auth {
        consul_config.acl_mode = "deny".parse().expect("a valid policy");
        consul_config.secrets.management = TOKEN.into();
    }
    let etcd_config = etcd::Config { has_v2: true, ..etcd::Config::default() };
    let zk_config = zk::Config { per_address_max: 0, ..zk::Config::default() };
    let doors = Doors::default()
        .with(native::Native::default())
        .with(zk::Zk::new(origin, zk_config.into(), zk::ServerStats::new(1).into()))
        .with(etcd_door(etcd_config))
        .with(consul::Consul::new(0, consul_config.into()))
        .with(consul_dns::Dns::new(Arc::default(), 7, || 0));
    EdgeBuilder::with_memory(doors, CLIENT_BYTES).build(origin, channels)
}

/// Returns the kind and payload of each command that grants the initial lease or sets up etcd's
/// users. `USER` may read and write the keys from "a" to "z". If `has_auth` is true, the last
/// command enables etcd's authentication.
pub(crate) fn setup_commands(has_auth: bool) -> Vec<(u8, Vec<u8>)> {
    let mut commands = vec![(ops::WRITE, Op::Grant(Grant { lease: LEASE, ttl_s: 60 }).encode())];
    let permission = Some(Permission { key: "a".into(), end: "z".into(), kind: 2 });
    let auth_ops = [
        AuthOp::UserAdd { name: "root".into(), hash: Vec::new() },
        AuthOp::UserGrant { name: "root".into(), role: "root".into() },
        AuthOp::UserAdd { name: USER.into(), hash: Vec::new() },
        AuthOp::RoleAdd { name: "a".into() },
        AuthOp::RoleGrant { name: "a".into(), permission },
        AuthOp::UserGrant { name: USER.into(), role: "a".into() },
    ];
    let enable_op = has_auth.then_some(AuthOp::Enable { secret: [7; 32] });
    commands.extend(auth_ops.into_iter().chain(enable_op).map(|op| (ops::AUTH, op.encode())));
    commands
}
