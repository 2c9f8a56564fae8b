//! Random requests of the native protocol.
//!
//! The request kinds come from `Ask::from_byte`, which the server uses too. The bodies are the server's own types, so a new
//! kind, variant or field does not compile until this file draws it.

use quorate_base::Rng;
use quorate_protocol::Open;
use quorate_protocol::ops::{
    Compare, Delete, Grant, History, Must, Node, Op, Put, Query, Range, Sort, Step, Target, Txn, Write,
};
use quorate_protocol::reply::{Reply, Status};
use quorate_protocol::wire::{self, Ask, Front, Hello, Say};

use crate::{Account, Answers, RandomClient, Words};

/// Evaluates one arm at random. The compiler checks that the patterns cover the enum.
macro_rules! any_variant {
    ($rng:expr, $($variant:pat => $value:expr,)+) => {{
        let mut arms = 0..$rng.below([$(stringify!($variant)),+].len() as u64);
        let drawn = $(if arms.next().is_none() { $value } else)+ { unreachable!() };
        match drawn {
            $($variant)|+ => drawn,
        }
    }};
}

/// A transaction stops nesting when it has this many nodes.
const NODES_MAX: usize = 8;

#[derive(Default)]
pub struct Native {
    input: Vec<u8>,
    is_ready: bool,
    /// The last request number of a write. Writes in a session must be numbered without gaps.
    writes: u64,
    others: u64,
    /// The request number of the last `OpenSession`.
    opening: Option<u64>,
    session: u64,
    watches: Vec<u64>,
    answers: Answers,
}

impl Native {
    /// The native protocol has no credentials, so the account is not used.
    pub fn new(_: Account) -> Native {
        Native::default()
    }

    fn next_request(&mut self, kind: Ask) -> u64 {
        if kind == Ask::Write {
            self.writes += 1;
            return self.writes;
        }
        self.others += 1;
        wire::REQUEST_MAX - self.others
    }
}

impl RandomClient for Native {
    fn connect(&mut self, rng: &mut Rng) -> Vec<u8> {
        let (session, writes) = if rng.chance(0.3) { (self.session, self.writes) } else { (0, 0) };
        *self = Native { session, writes, ..Native::default() };
        let hello = Hello { session, ttl_ms: 5_000, seen: rng.below(3) };
        let mut out = Vec::new();
        wire::put_frame(&mut out, Ask::Hello as u8, 0, &hello.encode());
        out
    }

    fn is_ready(&self) -> bool {
        self.is_ready
    }

    fn call(&mut self, rng: &mut Rng, words: &Words, out: &mut Vec<u8>) -> String {
        let weighted: Vec<Ask> = kinds().flat_map(|kind| std::iter::repeat_n(kind, weight(kind))).collect();
        let kind = words.call.and_then(|nth| kinds().nth(nth)).unwrap_or_else(|| *rng.pick(&weighted));
        let request = self.next_request(kind);
        let body = match kind {
            Ask::Hello => Hello { session: words.number(rng), ttl_ms: 0, seen: 0 }.encode().to_vec(),
            Ask::Write => {
                let mut ops = words.list(rng, 2, op);
                ops.push(op(rng, words));
                Write { ops }.encode()
            }
            Ask::Read | Ask::ReadLocal => query(rng, words).encode(),
            Ask::OpenSession => {
                self.opening = Some(request);
                Open { window: number(rng, words) as u16, ttl_ms: number(rng, words) as u32 }
                    .encode()
                    .to_vec()
            }
            Ask::CloseSession if rng.chance(0.5) => self.session.to_le_bytes().to_vec(),
            Ask::CloseSession | Ask::KeepAlive => words.number(rng).to_le_bytes().to_vec(),
            Ask::Watch => {
                self.watches.push(request);
                history(rng, words).encode()
            }
            Ask::CancelWatch => self.watches.pop().unwrap_or(0).to_le_bytes().to_vec(),
            Ask::Ping => words.text(rng).to_vec(),
        };
        wire::put_frame(out, kind as u8, request, &body);
        format!("{kind:?}")
    }

    fn hear(&mut self, bytes: &[u8], _: &mut Vec<u8>, told: &mut Vec<u8>) -> Result<(), String> {
        self.input.extend_from_slice(bytes);
        let mut rest = &self.input[..];
        while let Front::Frame(head, mut body) =
            wire::take_frame(&mut rest, u32::MAX).map_err(|why| why.to_string())?
        {
            told.extend_from_slice(body);
            match Say::from_byte(head.kind).ok_or("the server sent a frame of an unknown kind")? {
                Say::Welcome => self.is_ready = true,
                Say::Reply => {
                    let reply = Reply::take(&mut body).filter(|reply| reply.status == Status::Ok);
                    self.answers.count(reply.is_some());
                    if self.opening == Some(head.request)
                        && let Some(id) = reply.and_then(|reply| reply.body.first_chunk())
                    {
                        self.session = u64::from_le_bytes(*id);
                    }
                }
                Say::Pong => self.answers.count(true),
                Say::Error => self.answers.count(false),
                Say::WatchEnded => self.answers.count(body.starts_with(&[0, 0])),
                Say::Event | Say::LeaseGone => {}
            }
        }
        self.input.drain(..self.input.len() - rest.len());
        Ok(())
    }

    fn names(&self) -> Vec<String> {
        kinds().map(|kind| format!("{kind:?}")).collect()
    }

    fn answers(&self) -> Answers {
        self.answers
    }
}

fn kinds() -> impl Iterator<Item = Ask> {
    (0..=u8::MAX).filter_map(Ask::from_byte)
}

fn weight(kind: Ask) -> usize {
    match kind {
        Ask::Hello => 1, // A second greeting closes the connection.
        Ask::Write => 24,
        Ask::Read | Ask::ReadLocal => 10,
        _ => 4,
    }
}

fn number(rng: &mut Rng, words: &Words) -> u64 {
    match rng.below(8) {
        0 => u64::MAX >> rng.below(64),
        1 | 2 => rng.below(16),
        _ => words.number(rng),
    }
}

/// Mostly zero, which stands for "not set".
fn optional(rng: &mut Rng, words: &Words) -> u64 {
    if rng.chance(0.15) { number(rng, words) } else { 0 }
}

fn flags(rng: &mut Rng) -> u16 {
    if rng.chance(0.5) { 0 } else { (rng.next_u64() & rng.next_u64()) as u16 }
}

/// Returns the start and the end of a range: all keys, an open range, any range, a prefix, or one key.
fn bounds(rng: &mut Rng, words: &Words) -> (Vec<u8>, Vec<u8>) {
    let key = words.text(rng).to_vec();
    let end = match rng.below(8) {
        0 => return (vec![0], vec![0]),
        1 => vec![0],
        2 => words.text(rng).to_vec(),
        3 | 4 => [&key[..], &[0xff]].concat(),
        _ => Vec::new(),
    };
    (key, end)
}

fn op(rng: &mut Rng, words: &Words) -> Op {
    any_variant! { rng,
        Op::Put(_) => Op::Put(put(rng, words)),
        Op::Delete(_) => Op::Delete(delete(rng, words)),
        Op::Txn(_) => {
            let mut nodes = Vec::new();
            add_node(rng, words, &mut nodes);
            Op::Txn(Txn { nodes })
        },
        Op::Grant(_) => Op::Grant(Grant { lease: optional(rng, words), ttl_s: number(rng, words) }),
        Op::Revoke { .. } => Op::Revoke { lease: words.number(rng) },
        Op::Compact { .. } => Op::Compact { revision: number(rng, words) },
    }
}

fn put(rng: &mut Rng, words: &Words) -> Put {
    let value = if rng.chance(0.2) { Vec::new() } else { words.text(rng).to_vec() };
    let lease = if rng.chance(0.3) { words.number(rng) } else { 0 };
    Put { key: words.text(rng).to_vec(), value, lease, flags: flags(rng) }
}

fn delete(rng: &mut Rng, words: &Words) -> Delete {
    let (key, end) = bounds(rng, words);
    Delete { key, end, flags: flags(rng) }
}

fn range(rng: &mut Rng, words: &Words) -> Range {
    let (key, end) = bounds(rng, words);
    let sort = any_variant! { rng,
        Sort::Key => Sort::Key,
        Sort::Version => Sort::Version,
        Sort::Create => Sort::Create,
        Sort::Mod => Sort::Mod,
        Sort::Value => Sort::Value,
    };
    let [revision, limit, min_mod, max_mod, min_create, max_create] = [(); 6].map(|()| optional(rng, words));
    let (limit, flags) = (limit as u32, flags(rng));
    Range { key, end, revision, limit, flags, sort, min_mod, max_mod, min_create, max_create }
}

/// Appends a node of a transaction, followed by its nested nodes. Returns its index.
fn add_node(rng: &mut Rng, words: &Words, nodes: &mut Vec<Node>) -> u32 {
    let index = nodes.len();
    nodes.push(Node::default());
    if index < NODES_MAX {
        let [then, otherwise] = [(); 2].map(|()| words.list(rng, 2, |rng, words| step(rng, words, nodes)));
        nodes[index] = Node { compares: words.list(rng, 2, compare), then, otherwise };
    }
    index as u32
}

fn step(rng: &mut Rng, words: &Words, nodes: &mut Vec<Node>) -> Step {
    any_variant! { rng,
        Step::Put(_) => Step::Put(put(rng, words)),
        Step::Delete(_) => Step::Delete(delete(rng, words)),
        Step::Range(_) => Step::Range(range(rng, words)),
        Step::Node(_) => Step::Node(add_node(rng, words, nodes)),
    }
}

fn compare(rng: &mut Rng, words: &Words) -> Compare {
    let (key, end) = bounds(rng, words);
    let must_be = any_variant! { rng,
        Must::Equal => Must::Equal,
        Must::Greater => Must::Greater,
        Must::Less => Must::Less,
        Must::NotEqual => Must::NotEqual,
    };
    let target = any_variant! { rng,
        Target::Version(_) => Target::Version(number(rng, words)),
        Target::Create(_) => Target::Create(number(rng, words)),
        Target::Mod(_) => Target::Mod(number(rng, words)),
        Target::Lease(_) => Target::Lease(number(rng, words)),
        Target::Value(_) => Target::Value(words.text(rng).to_vec()),
    };
    Compare { key, end, must_be, target }
}

fn history(rng: &mut Rng, words: &Words) -> History {
    let (key, end) = bounds(rng, words);
    let revision = if rng.chance(0.5) { rng.below(3) } else { number(rng, words) };
    History { key, end, revision, sub: optional(rng, words) as u32, flags: flags(rng) }
}

fn query(rng: &mut Rng, words: &Words) -> Query {
    any_variant! { rng,
        Query::Range(_) => Query::Range(range(rng, words)),
        Query::History(_) => Query::History(history(rng, words)),
        Query::Lease { .. } => {
            let from = if rng.chance(0.7) { Vec::new() } else { words.text(rng).to_vec() };
            Query::Lease { lease: words.number(rng), keys: rng.chance(0.7), from }
        },
        Query::Leases { .. } => Query::Leases { after: optional(rng, words) },
        Query::Totals => Query::Totals,
    }
}
