//! Random requests of the native protocol.
//!
//! The request kinds come from `RequestKind::from_byte`, which the server uses too. The bodies are
//! built from the server's own types, so a new kind, variant or field causes a compile error until
//! this file generates it.

use quorate_base::Rng;
use quorate_frames::OpenSession;
use quorate_frames::ops::{
    Compare, CompareOp, Delete, Grant, HistoryQuery, Node, Op, Put, Query, Range, Sort, Step,
    Target, Txn, Write, flag,
};
use quorate_frames::reply::{Reply, Status};
use quorate_frames::wire::{self, Hello, ParseResult, RequestKind, ResponseKind};

use crate::{Dictionary, RandomClient, ReceiveError, ResponseCounts};

/// Evaluates the expression of one arm, chosen at random. The patterns only serve to make the
/// compiler check that every variant of the enum has an arm.
macro_rules! any_variant {
    ($rng:expr, $($variant:pat => $value:expr,)+) => {{
        let mut arms = 0..$rng.below([$(stringify!($variant)),+].len() as u64);
        let value = $(if arms.next().is_none() { $value } else)+ { unreachable!() };
        match value {
            $($variant)|+ => value,
        }
    }};
}

/// Once a transaction has this many nodes, further nested transactions are left empty.
const NODES_MAX: usize = 8;

#[derive(Default)]
pub struct NativeClient {
    input: Vec<u8>,
    is_ready: bool,
    /// The request id of the last write. The writes of a session must have consecutive ids.
    last_write_id: u64,
    other_request_count: u64,
    /// The request id of the last `OpenSession`.
    open_request_id: Option<u64>,
    session: u64,
    watch_request_ids: Vec<u64>,
    counts: ResponseCounts,
}

impl NativeClient {
    fn next_request_id(&mut self, kind: RequestKind) -> u64 {
        if kind == RequestKind::Write {
            self.last_write_id += 1;
            return self.last_write_id;
        }
        self.other_request_count += 1;
        wire::REQUEST_MAX - self.other_request_count
    }

    /// Opens a session with the largest window. It covers the writes that follow the reply.
    fn open_session(&mut self, out: &mut Vec<u8>) {
        let request_id = self.next_request_id(RequestKind::OpenSession);
        self.open_request_id = Some(request_id);

        let body = OpenSession { window: u16::MAX, ttl_ms: 60_000 }.encode();
        wire::put_frame(out, RequestKind::OpenSession as u8, request_id, &body);
    }
}

impl RandomClient for NativeClient {
    fn connect(&mut self, rng: &mut Rng) -> Vec<u8> {
        let (session, last_write_id) =
            if rng.chance(0.3) { (self.session, self.last_write_id) } else { (0, 0) };
        *self = NativeClient { session, last_write_id, ..NativeClient::default() };
        let hello = Hello { session, ttl_ms: 5_000, last_seen_revision: rng.below(3) };
        let mut out = Vec::new();
        wire::put_frame(&mut out, RequestKind::Hello as u8, 0, &hello.encode());
        out
    }

    fn is_ready(&self) -> bool {
        self.is_ready
    }

    fn write_call(&mut self, rng: &mut Rng, dict: &Dictionary, out: &mut Vec<u8>) -> String {
        let weighted_kinds: Vec<RequestKind> =
            request_kinds().flat_map(|kind| std::iter::repeat_n(kind, weight(kind))).collect();
        let kind = dict
            .call_index
            .and_then(|index| request_kinds().nth(index))
            .unwrap_or_else(|| *rng.pick(&weighted_kinds));
        if dict.stores_results && kind == RequestKind::Write && self.open_request_id.is_none() {
            self.open_session(out);
        }
        let request_id = self.next_request_id(kind);

        let body = match kind {
            RequestKind::Hello => {
                Hello { session: dict.number(rng), ttl_ms: 0, last_seen_revision: 0 }
                    .encode()
                    .to_vec()
            }
            RequestKind::Write => {
                let mut ops = dict.list(rng, 2, random_op);
                ops.push(random_op(rng, dict));
                Write { ops }.encode()
            }
            RequestKind::Read | RequestKind::ReadLocal => random_query(rng, dict).encode(),
            RequestKind::OpenSession => {
                self.open_request_id = Some(request_id);
                let window = random_number(rng, dict) as u16;
                OpenSession { window, ttl_ms: random_number(rng, dict) as u32 }.encode().to_vec()
            }
            RequestKind::CloseSession if rng.chance(0.5) => self.session.to_le_bytes().to_vec(),
            RequestKind::CloseSession | RequestKind::KeepAlive => {
                dict.number(rng).to_le_bytes().to_vec()
            }
            RequestKind::Watch => {
                self.watch_request_ids.push(request_id);
                random_history(rng, dict).encode()
            }
            RequestKind::CancelWatch => {
                self.watch_request_ids.pop().unwrap_or(0).to_le_bytes().to_vec()
            }
            RequestKind::Ping => dict.text(rng).to_vec(),
        };

        let flags = if request_id.is_multiple_of(2) {
            wire::ARCHIVED | wire::CONFIRMED | wire::PROGRESS
        } else {
            0
        };
        wire::put_flagged_frame(out, kind as u8, flags, request_id, &body);
        format!("{kind:?}")
    }

    fn receive(
        &mut self,
        bytes: &[u8],
        _: &mut Vec<u8>,
        decoded: &mut Vec<u8>,
    ) -> Result<(), ReceiveError> {
        self.input.extend_from_slice(bytes);
        let mut rest = &self.input[..];
        while let ParseResult::Frame(header, mut body) = wire::take_frame(&mut rest, u32::MAX)? {
            decoded.extend_from_slice(body);
            match ResponseKind::from_byte(header.kind)
                .ok_or(ReceiveError::UnknownFrame(header.kind))?
            {
                ResponseKind::Welcome => self.is_ready = true,
                ResponseKind::Reply => {
                    let reply = Reply::decode(&mut body).filter(|reply| reply.status == Status::Ok);
                    self.counts.record(reply.is_some());
                    if self.open_request_id == Some(header.request_id)
                        && let Some(id) = reply.and_then(|reply| reply.body.first_chunk())
                    {
                        self.session = u64::from_le_bytes(*id);
                    }
                }
                ResponseKind::Pong | ResponseKind::Found => self.counts.record(true),
                ResponseKind::Error => self.counts.record(false),
                ResponseKind::WatchEnded => self.counts.record(body.starts_with(&[0, 0])),
                ResponseKind::Event | ResponseKind::LeaseExpired => {}
            }
        }
        self.input.drain(..self.input.len() - rest.len());
        Ok(())
    }

    fn call_names(&self) -> Vec<String> {
        request_kinds().map(|kind| format!("{kind:?}")).collect()
    }

    fn response_counts(&self) -> ResponseCounts {
        self.counts
    }
}

fn request_kinds() -> impl Iterator<Item = RequestKind> {
    (0..=u8::MAX).filter_map(RequestKind::from_byte)
}

fn weight(kind: RequestKind) -> usize {
    match kind {
        RequestKind::Hello => 1, // A second `Hello` closes the connection, so it must be rare.
        RequestKind::Write => 24,
        RequestKind::Read | RequestKind::ReadLocal => 10,
        _ => 4,
    }
}

fn random_number(rng: &mut Rng, dict: &Dictionary) -> u64 {
    match rng.below(8) {
        0 => u64::MAX >> rng.below(64),
        1 | 2 => rng.below(16),
        _ => dict.number(rng),
    }
}

/// Returns a value for an optional field. Most values are 0, which means "not set".
fn random_optional(rng: &mut Rng, dict: &Dictionary) -> u64 {
    if rng.chance(0.15) { random_number(rng, dict) } else { 0 }
}

fn random_flags(rng: &mut Rng) -> u16 {
    if rng.chance(0.5) { 0 } else { (rng.next_u64() & rng.next_u64()) as u16 }
}

/// Returns the start and the end of a random range: all keys, a range without an upper bound, an
/// arbitrary range, a prefix, or a single key.
fn random_bounds(rng: &mut Rng, dict: &Dictionary) -> (Vec<u8>, Vec<u8>) {
    let key = dict.text(rng).to_vec();
    let end = match rng.below(8) {
        0 => return (vec![0], vec![0]),
        1 => vec![0],
        2 => dict.text(rng).to_vec(),
        3 | 4 => [&key[..], &[0xff]].concat(),
        _ => Vec::new(),
    };
    (key, end)
}

fn random_op(rng: &mut Rng, dict: &Dictionary) -> Op {
    any_variant! { rng,
        Op::Put(_) => Op::Put(random_put(rng, dict)),
        Op::Delete(_) => Op::Delete(random_delete(rng, dict)),
        Op::Txn(_) => {
            let mut nodes = Vec::new();
            add_node(rng, dict, &mut nodes);
            Op::Txn(Txn { nodes })
        },
        Op::Grant(_) => Op::Grant(Grant {
            lease: random_optional(rng, dict),
            ttl_s: random_number(rng, dict),
        }),
        Op::Revoke { .. } => Op::Revoke { lease: dict.number(rng) },
        Op::Compact { .. } => Op::Compact { revision: random_number(rng, dict) },
    }
}

fn random_put(rng: &mut Rng, dict: &Dictionary) -> Put {
    let value = if rng.chance(0.2) { Vec::new() } else { dict.payload(rng).to_vec() };
    let lease = if rng.chance(0.3) { dict.number(rng) } else { 0 };
    let key = dict.text(rng).to_vec();
    let flags = if dict.stores_results { flag::PREV_KV } else { random_flags(rng) };
    Put { key, value, lease, flags }
}

fn random_delete(rng: &mut Rng, dict: &Dictionary) -> Delete {
    let (key, end) = random_bounds(rng, dict);
    Delete { key, end, flags: random_flags(rng) }
}

fn random_range(rng: &mut Rng, dict: &Dictionary) -> Range {
    let (key, end) = random_bounds(rng, dict);
    let sort = any_variant! { rng,
        Sort::Key => Sort::Key,
        Sort::Version => Sort::Version,
        Sort::Create => Sort::Create,
        Sort::Mod => Sort::Mod,
        Sort::Value => Sort::Value,
    };
    let [revision, limit, min_mod, max_mod, min_create, max_create] =
        [(); 6].map(|()| random_optional(rng, dict));
    let limit = limit as u32;
    let flags = random_flags(rng);
    Range { key, end, revision, limit, flags, sort, min_mod, max_mod, min_create, max_create }
}

/// Appends a random node of a transaction to `nodes`, followed by the nodes nested in it. Returns
/// the index of the first of them.
fn add_node(rng: &mut Rng, dict: &Dictionary, nodes: &mut Vec<Node>) -> u32 {
    let index = nodes.len();
    nodes.push(Node::default());
    if index < NODES_MAX {
        let [then, otherwise] =
            [(); 2].map(|()| dict.list(rng, 2, |rng, dict| random_step(rng, dict, nodes)));
        nodes[index] = Node { compares: dict.list(rng, 2, random_compare), then, otherwise };
    }
    index as u32
}

fn random_step(rng: &mut Rng, dict: &Dictionary, nodes: &mut Vec<Node>) -> Step {
    any_variant! { rng,
        Step::Put(_) => Step::Put(random_put(rng, dict)),
        Step::Delete(_) => Step::Delete(random_delete(rng, dict)),
        Step::Range(_) => Step::Range(random_range(rng, dict)),
        Step::Node(_) => Step::Node(add_node(rng, dict, nodes)),
    }
}

fn random_compare(rng: &mut Rng, dict: &Dictionary) -> Compare {
    let (key, end) = random_bounds(rng, dict);
    let compare_op = any_variant! { rng,
        CompareOp::Equal => CompareOp::Equal,
        CompareOp::Greater => CompareOp::Greater,
        CompareOp::Less => CompareOp::Less,
        CompareOp::NotEqual => CompareOp::NotEqual,
    };
    let target = any_variant! { rng,
        Target::Version(_) => Target::Version(random_number(rng, dict)),
        Target::Create(_) => Target::Create(random_number(rng, dict)),
        Target::Mod(_) => Target::Mod(random_number(rng, dict)),
        Target::Lease(_) => Target::Lease(random_number(rng, dict)),
        Target::Value(_) => Target::Value(dict.text(rng).to_vec()),
    };
    Compare { key, end, op: compare_op, target }
}

fn random_history(rng: &mut Rng, dict: &Dictionary) -> HistoryQuery {
    let (key, end) = random_bounds(rng, dict);
    let revision = if dict.watches_future {
        dict.future_revision(rng)
    } else if rng.chance(0.5) {
        rng.below(3)
    } else {
        random_number(rng, dict)
    };
    HistoryQuery {
        key,
        end,
        revision,
        sub_revision: random_optional(rng, dict) as u32,
        flags: random_flags(rng),
    }
}

fn random_query(rng: &mut Rng, dict: &Dictionary) -> Query {
    any_variant! { rng,
        Query::Range(_) => Query::Range(random_range(rng, dict)),
        Query::HistoryQuery(_) => Query::HistoryQuery(random_history(rng, dict)),
        Query::Lease { .. } => {
            let from = if rng.chance(0.7) { Vec::new() } else { dict.text(rng).to_vec() };
            Query::Lease { lease: dict.number(rng), keys: rng.chance(0.7), from }
        },
        Query::Leases { .. } => Query::Leases { after: random_optional(rng, dict) },
        Query::Totals => Query::Totals,
    }
}
