//! Clients that each send one local read on a new connection. There is one kind for each door that
//! serves reads without a leader. The ZooKeeper door is excluded, because it closes connections
//! while there is no leader.

use anyhow::{Result, anyhow, ensure};
use quorate_base::meter::Meter;
use quorate_base::{Index, NodeId};
use quorate_codecs::client::{GrpcClient, GrpcEvent};
use quorate_codecs::etcd::{RangeRequest, RangeResponse, rpc};
use quorate_codecs::protobuf::Message;
use quorate_codecs::response::take_response;
use quorate_consul::realm::{Catalog, QUERY_STATE};
use quorate_kv::Kv;
use quorate_kv::ops::{Query, Range};
use quorate_native::door::wire;
use quorate_native::door::wire::{Hello, ParseResult, RequestKind, ResponseKind};
use quorate_pipeline::apply::Apply;
use serde_json::Value;

use crate::callers::FIRST_HOST;
use crate::callers::shared::SharedState;
use crate::net::{DNS_CLIENT, FIRST_CONSUL_CLIENT, FIRST_ZK_CLIENT, address, caller_id};
use crate::stats::Stats;

/// The start of the range of keys that the ordinary clients change most often.
const RANGE_START: &[u8] = b"k";
const RANGE_END: &[u8] = b"l";
/// The Consul clients write this key and never delete it.
const CONSUL_KEY: &str = "k0";

/// The node name of a host that registers services and is never deregistered.
fn host_name() -> String {
    format!("ip-{}", address(caller_id(FIRST_HOST)).ip()).replace('.', "-")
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

    /// The door whose reader has this caller index.
    pub fn of_reader(client_id: usize) -> Option<Door> {
        Door::ALL.into_iter().find(|door| door.machine() == caller_id(client_id))
    }

    /// Returns the machine on which this door's reader runs. It is the last one in the range of
    /// client machines of this door.
    pub fn machine(self) -> NodeId {
        caller_id(
            [FIRST_ZK_CLIENT - 1, FIRST_CONSUL_CLIENT - 1, DNS_CLIENT - 1, DNS_CLIENT]
                [self as usize],
        )
    }

    pub fn counter(self, stats: &mut Stats) -> &mut u64 {
        match self {
            Door::Native => &mut stats.leaderless_native_reads,
            Door::Etcd => &mut stats.leaderless_etcd_reads,
            Door::Consul => &mut stats.leaderless_consul_reads,
            Door::Dns => &mut stats.leaderless_dns_reads,
        }
    }
}

/// The parts of a node's state that the readers can observe. No field ever decreases as the log is
/// applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Progress {
    applied: Index,
    revision: u64,
    consul_index: u64,
    has_host: bool,
}

impl Progress {
    /// Whether a node with this state must serve local reads.
    pub fn must_serve(self) -> bool {
        self.applied > Index(0)
    }

    pub fn from_apply(apply: &Apply) -> Progress {
        if apply.applied() == Index(0) {
            return Progress::default();
        }
        let catalog = apply.machine().realm::<Catalog>().view(&[QUERY_STATE]);
        Progress {
            applied: apply.applied(),
            revision: apply.machine().realm::<Kv>().revision(),
            consul_index: catalog
                .read_waiting(&Meter::unlimited())
                .entry(CONSUL_KEY.as_bytes())
                .expect("the state is readable")
                .map_or(0, |entry| entry.modify),
            has_host: catalog.read(&Meter::unlimited()).node(&host_name()).is_some(),
        }
    }
}

pub struct Reader {
    pub door: Door,
    min_progress: Progress,
    input: Vec<u8>,
    grpc: GrpcClient,
}

impl Reader {
    pub fn new(door: Door, min_progress: Progress) -> Reader {
        Reader { door, min_progress, input: Vec::new(), grpc: GrpcClient::default() }
    }

    /// Encodes the handshake and the read request into one buffer.
    pub fn request(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        match self.door {
            Door::Native => {
                wire::put_frame(&mut out, RequestKind::Hello as u8, 0, &Hello::default().encode());
                wire::put_frame(&mut out, RequestKind::ReadLocal as u8, 1, &query().encode());
            }
            Door::Etcd => {
                let key = RANGE_START.into();
                let range_end = RANGE_END.into();
                let request = RangeRequest {
                    key,
                    range_end,
                    serializable: true,
                    count_only: true,
                    ..RangeRequest::default()
                };
                out = self.grpc.connect();
                self.grpc.call(&mut out, rpc::RANGE.path, &request.encode_to_vec());
            }
            Door::Consul => {
                out =
                    format!("GET /v1/kv/{CONSUL_KEY}?stale HTTP/1.1\r\nHost: consul\r\n\r\n").into()
            }
            Door::Dns => {
                // A header with one question.
                let mut message = vec![0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0];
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

    /// Checks the response. Returns `None` until a complete response has arrived, and also for an
    /// error response.
    pub fn receive(&mut self, bytes: &[u8], shared: &mut SharedState) -> Option<Result<()>> {
        self.input.extend_from_slice(bytes);
        match self.door {
            Door::Native => self.check_native(shared),
            Door::Etcd => self.check_etcd(bytes, shared),
            Door::Consul => self.check_consul(shared),
            Door::Dns => self.check_dns(),
        }
    }

    fn check_native(&self, shared: &SharedState) -> Option<Result<()>> {
        let mut rest = &self.input[..];
        while let Ok(ParseResult::Frame(header, body)) = wire::take_frame(&mut rest, u32::MAX) {
            if header.kind == ResponseKind::Reply as u8 {
                let revision =
                    shared.oracle.check_read(&query(), body).map(|(revision, _)| revision);
                let min_revision = self.min_progress.revision;
                return Some(
                    revision
                        .and_then(|revision| check_at_least("revision", revision, min_revision)),
                );
            }
        }
        None
    }

    fn check_etcd(&mut self, bytes: &[u8], shared: &SharedState) -> Option<Result<()>> {
        let mut events = self.grpc.receive(bytes, &mut Vec::new()).ok()?.into_iter();
        let message = events.find_map(|event| {
            if let GrpcEvent::Message(_, message) = event { Some(message) } else { None }
        })?;
        let RangeResponse { header, count, .. } = RangeResponse::decode(&message[..]).ok()?;
        let revision = header.unwrap_or_default().revision;
        let model = &shared.oracle.model;
        if revision > model.revision
            || count != model.records_in(RANGE_START, RANGE_END, revision).len() as u64
        {
            return Some(Err(anyhow!(
                "12: a range counts {count} keys at revision {revision}, unlike the model"
            )));
        }
        Some(check_at_least("revision", revision, self.min_progress.revision))
    }

    fn check_consul(&self, shared: &mut SharedState) -> Option<Result<()>> {
        let response = take_response(&mut &self.input[..], 1 << 20).ok()?;
        let response = response.filter(|response| matches!(response.status, 200 | 404))?;
        let entries: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let index = entries[0]["ModifyIndex"].as_u64().unwrap_or(0);
        let value = entries[0]["Value"].as_str();
        let result = shared.consul.observe(CONSUL_KEY, index, value.unwrap_or_default(), 0);
        Some(result.and_then(|()| check_at_least("index", index, self.min_progress.consul_index)))
    }

    fn check_dns(&self) -> Option<Result<()>> {
        const NO_ERROR: u8 = 0;
        const NO_SUCH_NAME: u8 = 3;
        let header: &[u8; 12] = self.input.get(2..)?.first_chunk()?;
        let code = header[3] & 0xf;
        let record_count = u16::from_be_bytes([header[6], header[7]]);
        matches!(code, NO_ERROR | NO_SUCH_NAME).then(|| {
            check_at_least("address count", record_count.into(), self.min_progress.has_host.into())
        })
    }
}

fn query() -> Query {
    Query::Range(Range { key: RANGE_START.into(), end: RANGE_END.into(), ..Range::default() })
}

fn check_at_least(name: &str, actual: u64, min: u64) -> Result<()> {
    ensure!(actual >= min, "37: a local read shows {name} {actual}, but the node must know {min}");
    Ok(())
}
