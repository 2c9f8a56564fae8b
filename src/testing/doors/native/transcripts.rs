//! Data-driven tests. Each file in `transcripts` lists client requests with the expected log
//! commands and responses. Running the tests with `TALKS=write` rewrites the expectations. Review
//! the resulting diff like code.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use quorate_api::door::RequestLimits;
use quorate_base::{ConnId, Nanos};
use quorate_client::responses;
use quorate_frames::OpenSession;
use quorate_frames::reply::Reply;
use quorate_kv::ops::{
    self, Delete, EventGroup, Grant, HistoryQuery, Op, Put, Query, Range, Record, flag,
};
use quorate_native::door::wire;
use quorate_native::door::wire::{Hello, RequestKind, ResponseKind};
use quorate_pipeline::message::EdgeOut;

use crate::world::World;

struct ScriptRunner {
    world: World,
    conns: BTreeMap<String, ConnId>,
    sent_ops: BTreeMap<(String, u64), Vec<Op>>,
    is_apply_paused: bool,
}

#[test]
fn transcripts_match_their_expected_output() {
    let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("native/transcripts");
    let mut paths: Vec<_> =
        std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    assert!(paths.len() >= 4);
    for path in paths {
        let text = std::fs::read_to_string(&path).unwrap();
        let mut runner = ScriptRunner {
            world: World::new(RequestLimits::default()),
            conns: BTreeMap::new(),
            sent_ops: BTreeMap::new(),
            is_apply_paused: false,
        };
        let mut actual_text = String::new();
        // Drop the indented result lines and generate them again.
        for line in text.lines().filter(|line| !line.starts_with("  ")) {
            actual_text += line;
            actual_text += "\n";
            if let Some(command) = line.strip_prefix("> ") {
                actual_text += &runner.run(command);
            }
        }
        if std::env::var_os("TALKS").is_some_and(|mode| mode == "write") {
            std::fs::write(&path, actual_text).unwrap();
        } else {
            assert_eq!(actual_text, text, "{} differs; update it with TALKS=write", path.display());
        }
    }
}

impl ScriptRunner {
    fn run(&mut self, command: &str) -> String {
        let words: Vec<&str> = command.split_whitespace().collect();
        match words[..] {
            ["hold"] => self.is_apply_paused = true,
            ["go"] => self.is_apply_paused = false,
            ["wait", ms] => {
                self.world.now = self.world.now.plus(Nanos::from_millis(ms.parse().unwrap()))
            }
            ["unknown", below] => self
                .world
                .send_to_edge(EdgeOut::OutcomesUnknown { below_sequence: below.parse().unwrap() }),
            ["jump", ref args @ ..] => {
                let ops = args.split(|word| *word == ";").map(parse_op).collect();
                self.world.install_snapshot(&ops::Write { ops }.encode());
            }
            ["gone", lease] => {
                self.world.send_to_edge(EdgeOut::Expired(vec![(1, lease.parse().unwrap())]))
            }
            [client, "connects"] => {
                let conn = self.world.connect(self.conns.len() as u32);
                self.conns.insert(client.into(), conn);
            }
            [client, "goes"] => self.world.disconnect(self.conns[client]),
            [client, "raw", hex] => {
                let bytes = hex::decode(hex).unwrap();
                self.world.send_bytes(self.conns[client], &bytes);
            }
            [client, operation, request, ref args @ ..] => {
                self.send_request(client, operation, request.parse().unwrap(), args)
            }
            _ => panic!("unknown command {command:?}"),
        }
        if self.is_apply_paused {
            while self.world.turn() {}
        } else {
            self.world.run_until_idle();
        }
        self.take_output()
    }

    fn send_request(&mut self, client: &str, operation: &str, request: u64, args: &[&str]) {
        let number_arg =
            |index: usize| args.get(index).map_or(0, |word| word.parse::<u64>().unwrap());
        let bytes_arg = |index: usize| args.get(index).map_or(Vec::new(), |word| parse_bytes(word));
        let (kind, body) = match operation {
            "hello" => {
                let hello = Hello {
                    session: number_arg(0),
                    ttl_ms: number_arg(1) as u32,
                    last_seen_revision: number_arg(2),
                };
                (RequestKind::Hello, hello.encode().to_vec())
            }
            "write" => {
                let ops: Vec<Op> = args.split(|word| *word == ";").map(parse_op).collect();
                self.sent_ops.insert((client.into(), request), ops.clone());
                (RequestKind::Write, ops::Write { ops }.encode())
            }
            "get" | "get-local" => {
                let query = Query::Range(Range {
                    key: bytes_arg(0),
                    end: bytes_arg(1),
                    ..Range::default()
                });
                (
                    if operation == "get" { RequestKind::Read } else { RequestKind::ReadLocal },
                    query.encode(),
                )
            }
            "open" => {
                let open =
                    OpenSession { window: number_arg(0) as u16, ttl_ms: number_arg(1) as u32 };
                (RequestKind::OpenSession, open.encode().to_vec())
            }
            "close" => (RequestKind::CloseSession, number_arg(0).to_le_bytes().to_vec()),
            "watch" => {
                let flags = if args.contains(&"before") { flag::PREV_KV } else { 0 };
                let query = HistoryQuery {
                    key: bytes_arg(0),
                    end: bytes_arg(1),
                    revision: number_arg(2),
                    flags,
                    ..HistoryQuery::default()
                };
                (RequestKind::Watch, query.encode())
            }
            "cancel" => (RequestKind::CancelWatch, number_arg(0).to_le_bytes().to_vec()),
            "keep-alive" => (RequestKind::KeepAlive, number_arg(0).to_le_bytes().to_vec()),
            "ping" => (RequestKind::Ping, Vec::new()),
            _ => panic!("unknown operation {operation}"),
        };
        self.world.send_frame(self.conns[client], kind, request, &body);
    }

    fn take_output(&mut self) -> String {
        let mut out = String::new();
        for line in self.world.logged_commands.drain(..) {
            writeln!(out, "  {line}").unwrap();
        }
        for (realm, id) in self.world.keep_alives.drain(..) {
            writeln!(out, "  touch realm {realm} id {id}").unwrap();
        }
        for (name, conn) in self.conns.clone() {
            for (header, body) in self.world.take_frames(conn) {
                let description = self.format_frame(
                    &name,
                    header.request_id,
                    ResponseKind::from_byte(header.kind),
                    &body,
                );
                writeln!(out, "  {name} < {} {description}", header.request_id).unwrap();
            }
            if self.world.net.closed.contains(&conn) {
                self.world.net.closed.retain(|other| *other != conn);
                writeln!(out, "  {name} is hung up on").unwrap();
            }
        }
        out
    }

    fn format_frame(
        &self,
        name: &str,
        request: u64,
        kind: Option<ResponseKind>,
        body: &[u8],
    ) -> String {
        let status_code = || u16::from_le_bytes([body[0], body[1]]);
        match kind {
            Some(ResponseKind::Welcome) => "welcome".into(),
            Some(ResponseKind::Pong) => "pong".into(),
            Some(ResponseKind::Found) => unreachable!("transcripts do not ask for archives"),
            Some(ResponseKind::Error) => {
                format!("error {}: {}", status_code(), String::from_utf8_lossy(&body[2..]))
            }
            Some(ResponseKind::LeaseExpired) => {
                format!("lease {} is gone", wire::decode_u64(body).unwrap())
            }
            Some(ResponseKind::WatchEnded) => {
                format!(
                    "watch ended: code {}, go on from {}",
                    status_code(),
                    wire::decode_u64(&body[8..]).unwrap()
                )
            }
            Some(ResponseKind::Event) => {
                let groups = EventGroup::decode_all(body).map(|group| {
                    let events: Vec<String> =
                        Record::decode_all(group.bytes).map(format_record).collect();
                    format!("revision {}: {}", group.revision, events.join(", "))
                });
                format!("event {}", groups.collect::<Vec<_>>().join("; "))
            }
            Some(ResponseKind::Reply) => match self.sent_ops.get(&(name.to_owned(), request)) {
                Some(ops) => match responses::parse_outcomes(ops, body) {
                    Ok(outcomes) => format!("{outcomes:?}"),
                    Err(error) => format!("{error}"),
                },
                None => {
                    let reply = Reply::decode(&mut &body[..]).unwrap();
                    let records = reply.body.get(16..).unwrap_or_default();
                    let records: Vec<String> =
                        Record::decode_all(records).map(format_record).collect();
                    format!("{:?} revision {} {}", reply.status, reply.revision, records.join(", "))
                }
            },
            None => "something unknown".into(),
        }
    }
}

fn format_record(record: Record<'_>) -> String {
    let key = String::from_utf8_lossy(record.key);
    let value = String::from_utf8_lossy(record.value);
    let prefix = if record.flags & ops::PREV_KV != 0 { "before " } else { "" };
    if record.is_deletion() {
        format!("{prefix}delete {key}")
    } else {
        format!("{prefix}{key}={value}@{}", record.mod_revision)
    }
}

fn parse_bytes(word: &str) -> Vec<u8> {
    match word {
        "-" => Vec::new(),
        "0" => vec![0],
        _ => word.as_bytes().to_vec(),
    }
}

fn parse_op(words: &[&str]) -> Op {
    let parse_number = |word: &str| word.parse::<u64>().unwrap();
    match *words {
        ["put", key, value] => {
            Op::Put(Put { key: parse_bytes(key), value: parse_bytes(value), ..Put::default() })
        }
        ["put", key, value, "lease", lease] => Op::Put(Put {
            key: parse_bytes(key),
            value: parse_bytes(value),
            lease: parse_number(lease),
            flags: 0,
        }),
        ["delete", key] => Op::Delete(Delete { key: parse_bytes(key), ..Delete::default() }),
        ["delete", key, end] => {
            Op::Delete(Delete { key: parse_bytes(key), end: parse_bytes(end), flags: 0 })
        }
        ["grant", lease, ttl_s] => {
            Op::Grant(Grant { lease: parse_number(lease), ttl_s: parse_number(ttl_s) })
        }
        ["revoke", lease] => Op::Revoke { lease: parse_number(lease) },
        ["compact", revision] => Op::Compact { revision: parse_number(revision) },
        _ => panic!("no such operation: {words:?}"),
    }
}
