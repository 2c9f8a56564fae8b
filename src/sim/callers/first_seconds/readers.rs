//! One local read on a new connection, for each door that answers without a leader. The ZooKeeper door does not: it closes
//! connections until it has one.

use quorate_base::{Index, NodeId};
use quorate_doors::native::wire::{self, Ask, Front, Hello, Say};
use quorate_pipeline::apply::Apply;
use quorate_realms::catalog::STATE;
use quorate_realms::kv::ops::{Query, Range};
use quorate_wire::client::{Grpc, Heard};
use quorate_wire::protobuf::{number_in, put_bytes, put_number, within};
use quorate_wire::response::take_response;
use serde_json::Value;

use crate::callers::HOSTS;
use crate::callers::caller::Common;
use crate::callers::judge::Verdict;
use crate::net::{CONSULS, KEEPERS, RESOLVER, address, caller};
use crate::tally::Tally;

/// The range of keys that the ordinary clients change most often.
const FROM: &[u8] = b"k";
const END: &[u8] = b"l";
/// The Consul clients write this key and never delete it.
const CONSUL_KEY: &str = "k0";

/// The catalog's name for a host that registers services and never leaves.
fn host_name() -> String {
    format!("ip-{}", address(caller(HOSTS)).ip()).replace('.', "-")
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Door {
    Native,
    Etcd,
    Consul,
    Dns,
}

impl Door {
    pub const ALL: [Door; 4] = [Door::Native, Door::Etcd, Door::Consul, Door::Dns];

    /// The last of the machines whose connections arrive at this door.
    pub fn machine(self) -> NodeId {
        caller([KEEPERS - 1, CONSULS - 1, RESOLVER - 1, RESOLVER][self as usize])
    }

    pub fn counter(self, tally: &mut Tally) -> &mut u64 {
        match self {
            Door::Native => &mut tally.leaderless_native,
            Door::Etcd => &mut tally.leaderless_etcd,
            Door::Consul => &mut tally.leaderless_consul,
            Door::Dns => &mut tally.leaderless_dns,
        }
    }
}

/// The age of a state, as the readers can see it. No field ever decreases along the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Progress {
    applied: Index,
    level: u16,
    revision: u64,
    consul_index: u64,
    has_host: bool,
}

impl Progress {
    /// Whether a node with this state must answer. The etcd door is closed until the cluster has agreed on its feature level.
    pub fn opens(self, door: Door) -> bool {
        self.applied > Index(0) && (door != Door::Etcd || self.level >= quorate_doors::etcd::LEVEL)
    }

    pub fn of(apply: &Apply) -> Progress {
        if apply.applied() == Index(0) {
            return Progress::default();
        }
        let catalog = apply.machine().catalog(&[STATE]);
        Progress {
            applied: apply.applied(),
            level: apply.machine().core().level(),
            revision: apply.machine().kv().revision(),
            consul_index: catalog.entry(CONSUL_KEY.as_bytes()).map_or(0, |entry| entry.modify),
            has_host: catalog.node(&host_name()).is_some(),
        }
    }
}

pub struct Reader {
    pub door: Door,
    floor: Progress,
    input: Vec<u8>,
    grpc: Grpc,
}

impl Reader {
    pub fn new(door: Door, floor: Progress) -> Reader {
        Reader { door, floor, input: Vec::new(), grpc: Grpc::default() }
    }

    /// The greeting and the read, in one piece.
    pub fn request(&mut self) -> Vec<u8> {
        let (mut out, mut message) = (Vec::new(), Vec::new());
        match self.door {
            Door::Native => {
                wire::put_frame(&mut out, Ask::Hello as u8, 0, &Hello::default().encode());
                wire::put_frame(&mut out, Ask::ReadLocal as u8, 1, &query().encode());
            }
            Door::Etcd => {
                put_bytes(&mut message, 1, FROM);
                put_bytes(&mut message, 2, END);
                put_number(&mut message, 7, 1); // serializable
                put_number(&mut message, 9, 1); // count_only
                out = self.grpc.connect();
                self.grpc.call(&mut out, "/etcdserverpb.KV/Range", &message);
            }
            Door::Consul => {
                out = format!("GET /v1/kv/{CONSUL_KEY}?stale HTTP/1.1\r\nHost: consul\r\n\r\n").into()
            }
            Door::Dns => {
                message.extend([0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0]); // A header with one question.
                for label in [&host_name(), "node", "consul", ""] {
                    message.push(label.len() as u8);
                    message.extend(label.bytes());
                }
                message.extend([0, 1, 0, 1]); // Type A, class IN.
                out = [&(message.len() as u16).to_be_bytes()[..], &message].concat();
            }
        }
        out
    }

    /// Checks the answer. Returns `None` until a complete answer has arrived; an error response is not an answer.
    pub fn receive(&mut self, bytes: &[u8], common: &mut Common) -> Option<Verdict> {
        self.input.extend_from_slice(bytes);
        match self.door {
            Door::Native => self.check_native(common),
            Door::Etcd => self.check_etcd(bytes, common),
            Door::Consul => self.check_consul(common),
            Door::Dns => self.check_dns(),
        }
    }

    fn check_native(&self, common: &Common) -> Option<Verdict> {
        let mut rest = &self.input[..];
        while let Ok(Front::Frame(head, body)) = wire::take_frame(&mut rest, u32::MAX) {
            if head.kind == Say::Reply as u8 {
                let checked = common.judge.judge_read(&query(), body);
                return Some(
                    checked.and_then(|(revision, _)| at_least("revision", revision, self.floor.revision)),
                );
            }
        }
        None
    }

    fn check_etcd(&mut self, bytes: &[u8], common: &Common) -> Option<Verdict> {
        let mut events = self.grpc.hear(bytes, &mut Vec::new()).ok()?.into_iter();
        let message = events
            .find_map(|event| if let Heard::Message(_, message) = event { Some(message) } else { None })?;
        let (revision, count) = (number_in(within(&message, 1), 3), number_in(&message, 4));
        let model = &common.judge.model;
        if revision > model.revision || count != model.span(FROM, END, revision).len() as u64 {
            return Some(Err(format!(
                "12: a range counts {count} keys at revision {revision}, which contradicts the log"
            )));
        }
        Some(at_least("revision", revision, self.floor.revision))
    }

    fn check_consul(&self, common: &mut Common) -> Option<Verdict> {
        let response = take_response(&mut &self.input[..], 1 << 20).ok()?;
        let response = response.filter(|response| matches!(response.status, 200 | 404))?;
        let entries: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let (index, value) = (entries[0]["ModifyIndex"].as_u64().unwrap_or(0), entries[0]["Value"].as_str());
        let checked = common.consul.show(CONSUL_KEY, index, value.unwrap_or_default(), 0);
        Some(checked.and_then(|()| at_least("index", index, self.floor.consul_index)))
    }

    fn check_dns(&self) -> Option<Verdict> {
        const NO_ERROR: u8 = 0;
        const NO_SUCH_NAME: u8 = 3;
        let header: &[u8; 12] = self.input.get(2..)?.first_chunk()?;
        let (code, records) = (header[3] & 0xf, u16::from_be_bytes([header[6], header[7]]));
        matches!(code, NO_ERROR | NO_SUCH_NAME)
            .then(|| at_least("address count", records.into(), self.floor.has_host.into()))
    }
}

fn query() -> Query {
    Query::Range(Range { key: FROM.into(), end: END.into(), ..Range::default() })
}

fn at_least(what: &str, shown: u64, floor: u64) -> Verdict {
    if shown < floor {
        return Err(format!("37: a local read shows {what} {shown}, but the node must know {floor}"));
    }
    Ok(())
}
