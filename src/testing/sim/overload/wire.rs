//! The requests of the load, and their encoding in each protocol.

mod consul;
mod etcd;
mod native;
mod zk;

use std::ops::Range;

use anyhow::Result;
use quorate_base::Nanos;
use quorate_kv::ops::{self, Compare, CompareOp, Node, Op, Put, Query, Step, Target, Txn};

use crate::net::{FIRST_CONSUL_CLIENT, FIRST_ETCD_CLIENT, FIRST_ZK_CLIENT};

/// The timeout of each session, and the TTL of each lease.
pub const TTL: Nanos = Nanos(1_000_000_000);

/// The key of the light clients, and that of the heavy clients.
pub const LIGHT_KEY: &str = "/light";
pub const HEAVY_KEY: &str = "/heavy";
/// The parent of the numbered keys.
const FOLDER: &str = "/d";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Door {
    Native,
    ZooKeeper,
    Etcd,
    Consul,
}

impl Door {
    pub const ALL: [Door; 4] = [Door::Native, Door::ZooKeeper, Door::Etcd, Door::Consul];

    /// The index of the first caller that the nodes connect to this door.
    pub fn first_caller(self) -> usize {
        match self {
            Door::Native => 0,
            Door::ZooKeeper => FIRST_ZK_CLIENT,
            Door::Etcd => FIRST_ETCD_CLIENT,
            Door::Consul => FIRST_CONSUL_CLIENT,
        }
    }

    /// The most writes that the clients put into one transaction.
    pub fn txn_writes_max(self) -> u32 {
        match self {
            Door::Native => 1_000,
            Door::ZooKeeper => 8_000,
            Door::Etcd | Door::Consul => 128,
        }
    }

    /// `lease` must be unique.
    pub fn new_wire(self, lease: u64) -> Box<dyn Wire> {
        match self {
            Door::Native => Box::new(native::NativeWire::new(lease)),
            Door::ZooKeeper => Box::<zk::ZkWire>::default(),
            Door::Etcd => Box::new(etcd::EtcdWire::new(lease)),
            Door::Consul => Box::<consul::ConsulWire>::default(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Creates `LIGHT_KEY`, `HEAVY_KEY` and the parent of the numbered keys.
    Prepare,
    /// Creates these numbered keys in one transaction.
    Create(Range<u32>),
    /// Overwrites these numbered keys in one transaction.
    Update(Range<u32>),
    Put {
        key: &'static str,
        value_bytes: usize,
    },
    /// A read with the protocol's default consistency.
    Get {
        key: &'static str,
    },
    /// Reads all numbered keys.
    List,
    /// A small transaction that visits all numbered keys. Only the doors of `kv` have it.
    Scan,
    /// Opens this many watches of `HEAVY_KEY`. Only etcd has it.
    Watch(u32),
}

/// What a client learns from the bytes that it receives.
#[derive(Debug, PartialEq, Eq)]
pub enum Response {
    /// The connection has its session or lease, and accepts requests.
    Ready,
    /// The request with this id has succeeded.
    Done(u64),
    /// The request with this id has failed, with this message.
    Failed(u64, String),
    /// The session or lease of the connection has ended.
    Expired,
}

/// The client's side of one connection, without I/O. Each method appends to `out` what to send.
pub trait Wire {
    /// Opens a session or a lease, if the protocol has one with a short TTL.
    fn connect(&mut self, out: &mut Vec<u8>) -> Option<Response>;

    /// Encodes the part of a request that is the same each time it is sent.
    fn encode(&self, request: &Request) -> Vec<u8>;

    /// Sends a request, with the bytes from `encode`. Returns its id.
    fn send(&mut self, request: &Request, encoded: &[u8], out: &mut Vec<u8>) -> u64;

    /// Tells the server that the client no longer waits for a request, if the protocol can.
    fn cancel(&mut self, _id: u64, _out: &mut Vec<u8>) {}

    /// Renews the session or lease.
    fn renew(&mut self, _out: &mut Vec<u8>) {}

    fn receive(&mut self, bytes: &[u8], out: &mut Vec<u8>) -> Result<Vec<Response>>;
}

fn numbered_key(number: u32) -> String {
    format!("{FOLDER}/{number:06}")
}

fn put(key: &str, value_bytes: usize) -> Put {
    Put { key: key.into(), value: vec![b'v'; value_bytes], ..Put::default() }
}

/// A request in the terms of the realm `kv`.
enum KvRequest {
    Write(Op),
    Read(Query),
}

impl KvRequest {
    fn new(request: &Request) -> KvRequest {
        let txn = |compares, then| {
            let node = Node { compares, then, ..Node::default() };
            KvRequest::Write(Op::Txn(Txn { nodes: vec![node] }))
        };
        let all_keys = || ops::Range {
            key: format!("{FOLDER}/").into(),
            end: format!("{FOLDER}0").into(),
            ..ops::Range::default()
        };

        match request {
            Request::Prepare => {
                txn(vec![], [LIGHT_KEY, HEAVY_KEY].map(|key| Step::Put(put(key, 0))).into())
            }
            Request::Create(numbers) | Request::Update(numbers) => {
                let step = |number| Step::Put(put(&numbered_key(number), 8));
                txn(vec![], numbers.clone().map(step).collect())
            }
            &Request::Put { key, value_bytes } => KvRequest::Write(Op::Put(put(key, value_bytes))),
            &Request::Get { key } => {
                KvRequest::Read(Query::Range(ops::Range { key: key.into(), ..Default::default() }))
            }
            Request::List => KvRequest::Read(Query::Range(all_keys())),
            Request::Scan => {
                let ops::Range { key, end, .. } = all_keys();
                let scan = Compare { key, end, op: CompareOp::Greater, target: Target::Version(0) };
                txn(vec![scan], vec![Step::Put(put(HEAVY_KEY, 0))])
            }
            Request::Watch(_) => unreachable!("a watch is neither a write nor a read"),
        }
    }
}
