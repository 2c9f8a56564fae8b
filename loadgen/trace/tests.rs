use quorate_base::Rng;
use quorate_codecs::client::GrpcClient;
use quorate_codecs::etcd::{self as pb, rpc};

use crate::file::{self, ReadError};
use crate::fuzz::{self, read_all};
use crate::*;

const PROTOCOLS: [Protocol; 3] = [Protocol::Zk, Protocol::Etcd, Protocol::Consul];

/// Every name, value and credential of the samples contains this word.
const SECRET: &str = "hunter2";

/// The bytes of a client, and those of its server.
type Conversation = (Vec<u8>, Vec<u8>);

fn frame(parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&(body.len() as u32).to_be_bytes()[..], &body].concat()
}

fn zk_sample() -> Conversation {
    let int = |number: i32| number.to_be_bytes();
    let text = |text: &str| frame(&[text.as_bytes()]);
    let acl = [&int(1)[..], &int(31), &text("digest"), &text("hunter2:hunter2")].concat();
    let create = |path, flags| [&text(path)[..], &text(SECRET), &acl, &int(flags)].concat();
    let part = |opcode| [&int(opcode)[..], &[u8::from(opcode < 0)], &int(-1)].concat();
    let reply = |xid, body: &[u8]| frame(&[&int(xid), &7_u64.to_be_bytes(), &int(0), body]);

    let requests = [
        frame(&[&[0; 12], &int(9000), b"hunter2!", &text("hunter2hunter2!!"), &[0]]),
        frame(&[&int(-4), &int(100), &int(0), &text("digest"), &text("hunter2:hunter2")]),
        frame(&[&int(1), &int(1), &create("/hunter2/hunter2-", 2)]),
        frame(&[&int(2), &int(5), &text("/hunter2"), &text(SECRET), &int(3)]),
        frame(&[&int(3), &int(14), &part(1), &create("/../hunter2", 0), &part(-1)]),
        frame(&[&int(4), &int(101), &[0; 8], &int(1), &text("/hunter2"), &[0; 8]]),
        frame(&[&int(5), &int(16), &text("server.hunter2")]),
    ];
    let replies = [
        frame(&[&int(0), &int(9000), b"hunter2!", &text("hunter2hunter2!!"), &[0]]),
        reply(-4, b""),
        reply(1, &text("/hunter2/hunter2-0000000001")),
        reply(-1, &text("/hunter2")),
        reply(2, &[0; 68]),
        reply(3, &[&part(1)[..], &text("/hunter2"), &part(-1)].concat()),
    ];
    (requests.concat(), replies.concat())
}

fn etcd_sample() -> Conversation {
    let key = || Vec::from("/hunter2/hunter2");
    let put = pb::PutRequest { key: key(), value: key(), lease: 5, ..Default::default() };
    let all = pb::DeleteRangeRequest { key: vec![0], range_end: vec![0], prev_kv: false };
    let compare = pb::Compare { key: key(), target: 3, value: Some(key()), ..Default::default() };
    let success = vec![pb::RequestOp { put: Some(put.clone()), ..Default::default() }];
    let create = pb::WatchCreateRequest { key: key(), range_end: vec![0], ..Default::default() };
    let calls = [
        rpc::RANGE.encode(&pb::RangeRequest {
            key: key(),
            range_end: vec![b'z'],
            ..Default::default()
        }),
        rpc::PUT.encode(&put),
        rpc::DELETE_RANGE.encode(&all),
        rpc::TXN.encode(&pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() }),
        rpc::WATCH.encode(&pb::WatchRequest { create: Some(create), ..Default::default() }),
        rpc::AUTHENTICATE
            .encode(&pb::AuthenticateRequest { name: SECRET.into(), password: SECRET.into() }),
    ];

    let mut client = GrpcClient::default();
    client.token = SECRET.into();
    let mut requests = client.connect();
    calls.iter().for_each(|(path, message)| _ = client.call(&mut requests, path, message));

    let kvs = vec![pb::KeyValue { key: key(), value: key(), ..Default::default() }];
    let page = pb::RangeResponse { header: None, kvs, more: true, count: 2 };
    let mut replies = Vec::new();
    client.write_message(
        &mut replies,
        1,
        &quorate_codecs::protobuf::Message::encode_to_vec(&page),
        false,
    );
    replies.extend(b"\0\0\x0f\x01\x05\0\0\0\x01\0\x0bgrpc-status\x010");
    (requests, replies)
}

fn consul_sample() -> Conversation {
    let service = r#"{"Name": "hunter2", "Tags": ["hunter2"], "Meta": {"hunter2": "hunter2"},
        "Address": "hunter2", "Check": {"Args": ["hunter2"], "Notes": "hunter2", "Status": "hunter2"}}"#;
    let txn = r#"[{"KV": {"Verb": "lock", "Key": "hunter2", "Value": "aHVudGVyMg==", "Session": "hunter2"}}]"#;
    let calls = [
        (
            "PUT /v1/session/create",
            r#"{"Name": "hunter2", "TTL": "1m30.5s"}"#,
            r#"{"ID": "hunter2"}"#,
        ),
        ("PUT /v1/kv/../../hunter2?acquire=hunter2&token=hunter2", SECRET, "true"),
        (
            "GET /v1/kv/hunter2?recurse&index=4&wait=3s&dc=hunter2",
            "",
            r#"[{"Key": "hunter2", "ModifyIndex": 5}]"#,
        ),
        ("DELETE /v1/kv/?recurse", "", "true"),
        ("PUT /v1/agent/service/register", service, ""),
        ("PUT /v1/agent/check/pass/service:hunter2?note=hunter2", "", ""),
        ("GET /v1/health/service/hunter2?tag=hunter2&filter=hunter2", "", "[]"),
        ("PUT /v1/txn", txn, r#"{"Results": [{"KV": {"Key": "hunter2", "ModifyIndex": 6}}]}"#),
        ("PUT /v1/acl/token/hunter2", SECRET, SECRET),
    ];

    let message =
        |head: &str, body: &str| format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let request = |(call, body, _): (&str, _, _)| {
        message(&format!("{call} HTTP/1.1\r\nX-Consul-Token: {SECRET}"), body)
    };
    let reply = |(_, _, body)| message("HTTP/1.1 200 OK\r\nX-Consul-Index: 5", body);
    (calls.map(request).concat().into(), calls.map(reply).concat().into())
}

fn sample(protocol: Protocol) -> Conversation {
    match protocol {
        Protocol::Zk => zk_sample(),
        Protocol::Etcd => etcd_sample(),
        Protocol::Consul => consul_sample(),
    }
}

/// Returns the file. The bytes reach the tap in pieces of this length.
fn record(
    protocol: Protocol,
    conversation: &Conversation,
    kept_levels: usize,
    piece_len: usize,
) -> Vec<u8> {
    let mut recording = Recording::new(Masker::new(&[1; 32], kept_levels));
    recording.push(&Event::Start);
    recording.end_block();

    let mut tap = Tap::open(protocol, 0, &mut recording);
    for (direction, bytes) in
        [(Direction::ToServer, &conversation.0), (Direction::ToClient, &conversation.1)]
    {
        bytes.chunks(piece_len).for_each(|piece| tap.feed(direction, piece, &mut recording));
    }
    tap.close(&mut recording);
    recording.push(&Event::End);
    recording.end_block();

    let blocks = std::iter::from_fn(|| recording.take_block()).flat_map(|block| block.encode());
    file::header(protocol).into_iter().chain(blocks).collect()
}

fn requests_of(file: &[u8]) -> Vec<Request> {
    let to_request = |record: Record| match record.event {
        Event::Request { request, .. } => Some(request),
        _ => None,
    };
    read_all(file).unwrap().into_iter().filter_map(to_request).collect()
}

fn kinds_of(requests: &[Request]) -> String {
    Vec::from_iter(requests.iter().map(|request| request.kind().0)).join(" ")
}

/// The records of the file, decompressed.
fn plain_text(file: &[u8]) -> String {
    let encode = |record: &Record| postcard::to_vec(&record.event).unwrap();
    Vec::from_iter(read_all(file).unwrap().iter().flat_map(encode)).escape_ascii().to_string()
}

#[test]
fn the_parsers_find_each_request_however_its_bytes_are_divided() {
    let expected_kinds = [
        "connect other create set-data multi set-watches other",
        "list put delete txn-if watch other",
        "session-create kv-acquire kv-watch kv-delete register check-update health txn-if other",
    ];
    for (protocol, expected) in PROTOCOLS.into_iter().zip(expected_kinds) {
        let file = record(protocol, &sample(protocol), 0, usize::MAX);
        assert_eq!(kinds_of(&requests_of(&file)), expected);
        assert!(
            !read_all(&file)
                .unwrap()
                .iter()
                .any(|record| matches!(record.event, Event::Unparsed { .. }))
        );
        assert_eq!(record(protocol, &sample(protocol), 0, 1), file, "{protocol:?}");
    }
}

#[test]
fn a_trace_has_no_name_value_or_credential() {
    for protocol in PROTOCOLS {
        let text = plain_text(&record(protocol, &sample(protocol), 0, usize::MAX));
        assert!(!text.contains(SECRET), "{text}");

        let text = plain_text(&record(protocol, &sample(protocol), Masker::ALL_LEVELS, usize::MAX));
        assert!(text.contains(SECRET), "the search above could not have found it");
    }
}

/// A second tap reads what the replay sends.
#[test]
fn a_replay_sends_the_same_kinds_of_requests_and_stays_below_its_root() {
    for protocol in PROTOCOLS {
        let mut requests =
            requests_of(&record(protocol, &sample(protocol), Masker::ALL_LEVELS, usize::MAX));
        requests.retain(|request| *request != Request::Other);

        let root = if protocol == Protocol::Zk { "/root" } else { "root" };
        let (mut client, mut out) = (protocol.new_client(&Login::default()), Vec::new());
        client.connect(&mut out);
        for request in &requests {
            client.send(0, request, &Bindings::new(root, 7, 8), &mut out);
        }
        if protocol == Protocol::Consul {
            assert!(!out.escape_ascii().to_string().contains("/../"));
        }

        let replayed =
            requests_of(&record(protocol, &(out, Vec::new()), Masker::ALL_LEVELS, usize::MAX));
        assert_eq!(kinds_of(&replayed), kinds_of(&requests));
        for access in replayed.iter().flat_map(Request::accesses).filter(|access| access.is_key) {
            assert!(
                access.name.starts_with(format!("{root}/7").as_bytes()),
                "{}",
                access.name.escape_ascii()
            );
        }
    }
}

#[test]
fn each_truncation_and_each_changed_byte_is_an_error() {
    let file = record(Protocol::Consul, &consul_sample(), 0, usize::MAX);
    for offset in 0..file.len() {
        let error = read_all(&file[..offset]).expect_err("it is truncated");
        assert!(matches!(error, ReadError::Truncated { .. } | ReadError::NotATrace), "{error}");

        let mut damaged = file.clone();
        damaged[offset] ^= 2;
        assert!(read_all(&damaged).is_err(), "byte {offset}");
    }
}

#[test]
fn a_request_waits_only_for_finished_requests_that_use_its_key() {
    let calls = [
        "PUT /v1/kv/a/b",
        "GET /v1/kv/a/b",
        "GET /v1/kv/a?recurse",
        "GET /v1/kv/a/c",
        "PUT /v1/kv/a/c",
    ];
    let bytes = calls.map(|call| format!("{call} HTTP/1.1\r\n\r\n")).concat().into();
    let requests = requests_of(&record(Protocol::Consul, &(bytes, Vec::new()), 0, usize::MAX));
    let waiting = |dependencies: &Dependencies| {
        Vec::from_iter(requests.iter().map(|request| !dependencies.of(request).is_empty()))
    };

    let mut dependencies = Dependencies::default();
    dependencies.add(1, &requests[0], &Response::default());
    assert_eq!(waiting(&dependencies), [true, true, true, false, false]);

    dependencies.remove(1);
    dependencies.add(2, &requests[2], &Response::default());
    assert_eq!(waiting(&dependencies), [false; 5]);
}

/// The inputs for `fuzz::proxy` and `fuzz::reader` that hold a sample.
fn fuzz_inputs(protocol: Protocol) -> [Vec<u8>; 2] {
    let conversation = sample(protocol);
    let mut traffic = vec![protocol as u8];
    for (direction_bit, bytes) in [(0, &conversation.0), (0x80, &conversation.1)] {
        for piece in bytes.chunks(0x7f) {
            traffic.push(direction_bit | piece.len() as u8);
            traffic.extend(piece);
        }
    }

    let records = read_all(&record(protocol, &conversation, 0, usize::MAX)).unwrap();
    let records =
        records.iter().flat_map(|record| postcard::to_vec(&(0_u64, &record.event)).unwrap());
    [traffic, std::iter::once(protocol as u8).chain(records).collect()]
}

/// `scripts/fuzz` searches much further.
#[test]
fn no_mutation_of_the_samples_causes_a_panic() {
    let mut rng = Rng::new(1);
    for protocol in PROTOCOLS {
        for (input, check) in fuzz_inputs(protocol).into_iter().zip([fuzz::proxy, fuzz::reader]) {
            for _ in 0..300 {
                let mut mutated = input.clone();
                for _ in 0..rng.between(1, 3) {
                    let byte = rng.next_u64() as u8;
                    mutated[rng.between(1, input.len() as u64 - 1) as usize] =
                        *rng.pick(&[0, 0xff, byte]);
                }
                check(&mutated);
            }
        }
    }
}

#[test]
fn no_input_of_the_corpus_causes_a_panic() {
    for (target, check) in ["proxy", "trace"].into_iter().zip([fuzz::proxy, fuzz::reader]) {
        let path = format!("{}/../../tests/fuzz/corpus/{target}.gz", env!("CARGO_MANIFEST_DIR"));
        let lines = flate2::read::GzDecoder::new(std::fs::File::open(path).unwrap());
        for line in std::io::read_to_string(lines).unwrap().lines() {
            check(&hex::decode(line).unwrap());
        }
    }
}

/// The first request of this kind in the conversation.
fn find_request(protocol: Protocol, conversation: &Conversation, kind: &str) -> Request {
    let records = read_all(&record(protocol, conversation, 0, usize::MAX)).unwrap();
    let request = records.into_iter().find_map(|record| match record.event {
        Event::Request { request, .. } if request.kind().0 == kind => Some(request),
        _ => None,
    });
    request.unwrap()
}

/// Otherwise the watch would get an event too many, or one too few.
#[test]
fn a_watch_on_a_range_keeps_its_order_with_the_writes_in_that_range() {
    let find = |kind| find_request(Protocol::Etcd, &etcd_sample(), kind);
    for (first, second) in [("put", "watch"), ("watch", "put")] {
        let mut dependencies = Dependencies::default();
        dependencies.add(1, &find(first), &Response::default());
        assert_eq!(dependencies.of(&find(second)), [1], "{second} after {first}");
    }
}

#[test]
fn the_timeout_of_a_long_poll_follows_the_speed() {
    let poll = find_request(Protocol::Consul, &consul_sample(), "kv-watch");
    let mut out = Vec::new();
    let mut client = Protocol::Consul.new_client(&Login::default());
    client.send(1, &poll, &Bindings::new("root", 0, 1).at_speed(10.0), &mut out);
    assert!(String::from_utf8_lossy(&out).contains("wait=300ms"));
}

#[test]
fn no_request_waits_for_a_long_poll_that_has_timed_out() {
    let poll = find_request(Protocol::Consul, &consul_sample(), "kv-watch");
    let awaited_tags = [false, true].map(|is_negative| {
        let recorded =
            Response { outcome: Outcome { code: 0, is_negative }, ..Response::default() };
        let mut dependencies = Dependencies::default();
        dependencies.add(1, &poll, &recorded);
        dependencies.of(&poll)
    });
    assert_eq!(awaited_tags, [vec![1], vec![]]);
}

#[test]
fn the_memory_of_a_request_includes_its_names() {
    let memory_bytes = |path_count, path_len| {
        let paths = std::array::from_fn(|_| vec![vec![b'a'; path_len]; path_count]);
        Request::Zk(zk::Request::SetWatches { zxid: 0, paths }).memory_bytes()
    };
    assert!(memory_bytes(1, 100_000) > 500_000);
    assert!(memory_bytes(10_000, 1) > 500_000);
}
