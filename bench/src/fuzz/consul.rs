//! Input of the Consul door and the import: requests, filters, rules, names and snapshots of real clients and servers,
//! damaged.

use std::io::{Read, Write};
use std::sync::{Arc, OnceLock};

use quorate_base::Rng;
use quorate_base::ports::{Datagrams, Ended, NetEvent};
use quorate_doors::consul::archive::{Importer, Reader};
use quorate_doors::consul::{Config, Consul, LISTENER};
use quorate_doors::{Doors, consul_dns};
use quorate_pipeline::edge::rig::conn;
use quorate_realms::catalog::restore::Import;
use quorate_wire::filter::{Fields, Filter, Shape};
use quorate_wire::hcl;
use quorate_wire::http1::{EMPTY_HEADERS, Front, Requests};
use quorate_wire::response::{Body, HEADERS_MAX, take_head};
use serde_json::Value;

use super::world::World;
use super::{number, spoil};

/// Requests of Consul's command line, its Go client, curl and Python: one in each line, with `\r\n` as these four
/// characters.
const REQUESTS: &str = include_str!("captured/consul.txt");

/// The head of each request, without the headers that give the length of the body, and the body.
fn requests() -> &'static Vec<(String, &'static str)> {
    static REQUESTS_READ: OnceLock<Vec<(String, &str)>> = OnceLock::new();
    REQUESTS_READ.get_or_init(|| {
        let parts = REQUESTS.lines().map(|line| line.split_once(r"\r\n\r\n").expect("a head ends"));
        let is_kept = |line: &&str| !line.starts_with("Content-Length") && !line.starts_with("Transfer-");
        let head = |head: &str| head.split(r"\r\n").filter(is_kept).flat_map(|line| [line, "\r\n"]).collect();
        parts.map(|(before, body)| (head(before), body)).collect()
    })
}

/// Values that clients do not send.
const STRANGE: [&str; 12] = [
    "null",
    "-1",
    "1e400",
    "{}",
    "[]",
    "[[[[[[",
    "\"\\u0000\"",
    "18446744073709551616",
    "true",
    "\"-9h\"",
    "\"\"",
    "{\"a\":{\"a\":1}}",
];

/// Writes a captured request, mostly intact, with a body that mostly still is JSON.
fn put_request(rng: &mut Rng, out: &mut Vec<u8>) {
    let (head, body) = rng.pick(requests());
    let (mut head, mut body) = (head.clone().into_bytes(), body.as_bytes().to_vec());
    for _ in 0..rng.below(3) {
        let places: Vec<usize> = (0..body.len()).filter(|at| body[*at] == b':').collect();
        if !places.is_empty() {
            let from = *rng.pick(&places) + 1;
            let end =
                body[from..].iter().position(|byte| b",}]".contains(byte)).map_or(body.len(), |at| from + at);
            body.splice(from..end, rng.pick(&STRANGE).bytes());
        }
    }
    if rng.chance(0.2) {
        spoil(rng, &mut body);
    }
    if rng.chance(0.2) {
        spoil(rng, &mut head);
    }
    out.extend_from_slice(&head);
    if rng.chance(0.3) {
        out.extend_from_slice(b"Transfer-Encoding: chunked\r\n\r\n");
        for part in body.chunks(rng.between(1, 200) as usize) {
            out.extend([format!("{:x}\r\n", part.len()).as_bytes(), part, b"\r\n"].concat());
        }
        out.extend_from_slice(b"0\r\n\r\n");
    } else {
        let length = if rng.chance(0.95) { body.len() as u64 } else { number(rng) };
        out.extend_from_slice(format!("Content-Length: {length}\r\n\r\n").as_bytes());
        out.extend_from_slice(&body);
    }
}

/// The requests read from a connection's bytes, if these come in pieces of at most `piece`.
fn taken(stream: &[u8], piece: usize) -> Vec<String> {
    const BODY_MAX: usize = 2000;
    let (mut requests, mut said, mut out) = (Requests::default(), Vec::new(), Vec::new());
    let (mut start, mut end) = (0, piece.min(stream.len()));
    loop {
        let (mut input, mut headers) = (&stream[start..end], EMPTY_HEADERS);
        match requests.take(&mut input, &mut headers, BODY_MAX, &mut out) {
            Front::Whole(request) => {
                assert!(request.body.len() <= BODY_MAX);
                said.push(format!("{} {} {:?}", request.method, request.target, request.body));
                start = end - input.len();
            }
            Front::Need(bytes) => {
                assert!(bytes > input.len(), "it asks for what is there");
                if end == stream.len() {
                    return said;
                }
                end = (end + piece).min(stream.len());
            }
            Front::Bad(status, _) => {
                said.push(status.to_string());
                return said;
            }
        }
    }
}

/// The same requests are read, however their bytes are cut.
pub fn heads(rng: &mut Rng) -> bool {
    let mut stream = Vec::new();
    (0..rng.between(1, 4)).for_each(|_| put_request(rng, &mut stream));
    let said = taken(&stream, stream.len().max(1));
    assert_eq!(said, taken(&stream, rng.between(1, 300) as usize));
    said.last().is_some_and(|last| last.len() > 3)
}

fn doors() -> Doors {
    let mut config = Config { guard: "allow".parse().expect("a word that it knows"), ..Config::default() };
    config.secrets.management = "root".into();
    let names = consul_dns::Dns::new(Arc::default(), 7, || 0);
    Doors { consul: Some(Consul::new(0, config.into())), consul_dns: Some(names), ..Doors::default() }
}

/// The statuses of all responses. Each response must be complete.
fn statuses(mut heard: &[u8]) -> Vec<u16> {
    let mut all = Vec::new();
    while !heard.is_empty() {
        let Ok(Some(mut response)) = take_head::<HEADERS_MAX>(&mut heard) else {
            panic!("no response: {}", heard.escape_ascii())
        };
        if response.status == 100 {
            continue;
        }
        assert!(response.headers().body().is_some(), "the framing is ambiguous");
        match response.take_body(&mut heard, 1 << 30).expect("a valid body") {
            Body::Complete => {}
            Body::Partial => panic!("the body is incomplete"),
            Body::UntilClose => heard = &[], // A response to HTTP/1.0.
        }
        all.push(response.status);
    }
    all
}

/// Sends a request on the first connection, with the management token.
fn ask(world: &mut World, request: &str, body: &str) -> Vec<u16> {
    let length = body.len();
    let head = format!("{request} HTTP/1.1\r\nX-Consul-Token: root\r\nContent-Length: {length}\r\n\r\n");
    world.bytes(0, format!("{head}{body}").as_bytes());
    world.settle();
    statuses(&world.heard.remove(&0).unwrap_or_default())
}

/// One connection sends damaged requests in pieces of any size; the other must be served as usual.
pub fn session(rng: &mut Rng) -> bool {
    let mut world = World::new(doors());
    let mut stream = Vec::new();
    (0..rng.between(1, 6)).for_each(|_| put_request(rng, &mut stream));
    [0, 1].into_iter().for_each(|slot| world.rig.connect(conn(slot), LISTENER));
    let mut at = 0;
    while at < stream.len() {
        let end = (at + rng.between(1, 600) as usize).min(stream.len());
        world.bytes(1, &stream[at..end]);
        at = end;
        if rng.chance(0.3) {
            world.settle();
        }
    }
    world.settle();
    let said = statuses(&world.heard.remove(&1).unwrap_or_default());
    for (request, body) in [("PUT /v1/kv/mine", "1"), ("GET /v1/kv/mine?raw", "")] {
        assert_eq!(ask(&mut world, request, body), [200], "the other is served");
    }
    for slot in [0, 1] {
        if !world.rig.net.closed.contains(&slot) {
            world.rig.end(slot, Ended::Closed);
        }
    }
    world.settle();
    said.last() == Some(&200)
}

const FILTERS: &[&str] = &[
    r#"Service.Tags contains "eu" and not Meta.canary is empty"#,
    r#"Node == "a" or (Checks.Status != passing and Service.Port == 80)"#,
    r#""x" in Service.Tags or Meta["a-b"] matches "^v[0-9]+$""#,
    r#"Service.Meta is not empty and Service.Connect == false"#,
    "Checks.Output not contains `no route` and \"k\" not in Meta",
];

const FIELDS: &Fields = &[
    ("Node", Shape::Text),
    ("Meta", Shape::Map(&Shape::Text)),
    (
        "Service",
        Shape::Struct(&[
            ("Tags", Shape::Texts),
            ("Port", Shape::Whole),
            ("Connect", Shape::Bool),
            ("Meta", Shape::Map(&Shape::Text)),
        ]),
    ),
    ("Checks", Shape::List(&[("Status", Shape::Text), ("Output", Shape::Text)])),
];

/// If a filter is accepted, each row matches either the filter or its negation.
pub fn filter(rng: &mut Rng) -> bool {
    static ROWS: OnceLock<Vec<Value>> = OnceLock::new();
    let rows = ROWS.get_or_init(|| {
        let rows = [
            r#"{"Node":"a","Meta":{"canary":"1","a-b":"v1"},"Service":{"Tags":["eu","x"],"Port":80,"Meta":{}}}"#,
            r#"{"Node":"b","Service":{"Connect":true},"Checks":[{"Status":"passing"},{"Output":"no route"}]}"#,
            "{}",
        ];
        rows.iter().map(|row| serde_json::from_str(row).expect("a row")).collect()
    });
    let mut text = rng.pick(FILTERS).as_bytes().to_vec();
    if rng.chance(0.3) {
        let words: Vec<&str> = FILTERS.iter().flat_map(|filter| filter.split(' ')).collect();
        text = (0..rng.below(12)).flat_map(|_| [rng.pick(&words), " "].concat().into_bytes()).collect();
    }
    if rng.chance(0.7) {
        spoil(rng, &mut text);
    }
    let text = String::from_utf8_lossy(&text);
    let Ok(filter) = Filter::new(&text, FIELDS) else { return false };
    let opposite = Filter::new(&format!("not ({text})"), FIELDS).expect("the opposite of a filter is one");
    assert!(rows.iter().all(|row| filter.fits(row) != opposite.fits(row)), "{text}");
    true
}

/// Policies and agent files, as in Consul's manual.
const RULES: &[&str] = &[
    "key_prefix \"app/\" { policy = \"write\" }\nservice \"web\" {\n  policy = \"read\"\n  intentions = \"deny\"\n}\nacl = \"read\"",
    "# An agent.\nports { http = 8500, dns = -1 }\nservice { name = \"web\", tags = [\"a\", \"b\",], weight = 0.5 }\nservice { id = \"b\" }",
    "node_prefix \"\" { policy = \"read\" } note = <<-END\n    two\n      lines\n    END\nhex = 0x1f // so\nacl { tokens { agent = \"\\u00e9\" } }",
    "{\"service\": {\"name\": \"web\", \"checks\": [{\"http\": \"http://x\", \"interval\": \"10s\"}]}}",
];

/// Rules that are accepted mean the same when they are written as JSON.
pub fn rules(rng: &mut Rng) -> bool {
    let mut text = rng.pick(RULES).as_bytes().to_vec();
    spoil(rng, &mut text);
    let text = String::from_utf8_lossy(&text);
    let Ok(found) = hcl::parse(&text) else { return false };
    let json = serde_json::to_string(&found).expect("it can be written");
    assert_eq!(hcl::parse(&json), Ok(found), "{text}");
    true
}

/// Questions of dig and of glibc, in hexadecimal.
const QUESTIONS: &str = include_str!("captured/dns.txt");

/// A datagram gets one answer at most, which fits its sender's limit and has the id of the question.
pub fn names(rng: &mut Rng) -> bool {
    let lines: Vec<&str> = QUESTIONS.lines().collect();
    let mut world = World::new(doors());
    let web = r#"{"Name":"web","Tags":["eu"],"Port":80}"#;
    world.rig.connect(conn(0), LISTENER);
    assert_eq!(ask(&mut world, "PUT /v1/agent/service/register", web), [200]);
    let mut is_answered = |_| {
        let mut question: Vec<u8> = hex::decode(rng.pick(&lines)).expect("hex");
        spoil(rng, &mut question);
        let (mut all, from) = (Datagrams::default(), std::net::SocketAddr::from(([10, 0, 0, 1], 53)));
        all.push(from, |out| out.extend_from_slice(&question));
        let event = NetEvent::Datagrams { at: consul_dns::LISTENER, all: &all };
        world.rig.edge.on_net(world.rig.now, event, &mut world.rig.net);
        world.settle();
        let answers = std::mem::take(&mut world.rig.net.datagrams);
        assert!(answers.len() <= 1);
        answers.first().is_some_and(|(_, to, answer)| {
            assert!(*to == from && answer[..2] == question[..2] && answer[2] & 0x80 != 0);
            assert!(answer.len() <= 512 || question.len() > 12 && answer.len() <= 4096);
            answer[3] & 0xf == 0
        })
    };
    (0..20).filter(|nth| is_answered(*nth)).count() > 10
}

/// A file written by `consul snapshot save`.
const SNAPSHOT: &[u8] = include_bytes!("captured/consul.snap");

/// The import must accept any archive or return an error. Most rounds damage the contents but pack them correctly.
pub fn snapshot(rng: &mut Rng) -> bool {
    static UNPACKED: OnceLock<Vec<u8>> = OnceLock::new();
    let unpacked = UNPACKED.get_or_init(|| {
        let mut text = Vec::new();
        flate2::read::GzDecoder::new(SNAPSHOT).read_to_end(&mut text).expect("an archive");
        text
    });
    let mut archive = SNAPSHOT.to_vec();
    if rng.chance(0.8) {
        let mut text = unpacked.clone();
        spoil(rng, &mut text);
        let mut packer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
        packer.write_all(&text).expect("memory takes it");
        archive = packer.finish().expect("memory takes it");
    } else {
        spoil(rng, &mut archive);
    }
    let (mut reader, mut import) =
        (Reader::new(Importer::new("dc1", vec!["node-1".into()], false, true)), Import::default());
    for part in archive.chunks(rng.between(1, 8000) as usize) {
        let taken = reader.take(part);
        reader.importer.chunk(1).into_iter().for_each(|ops| import.take(&ops));
        if taken.is_err() {
            break;
        }
    }
    let is_sound = reader.check().is_ok();
    // Also for archives with wrong checksums: the import must be safe without them.
    drop(import.finish(reader.importer.last_index));
    is_sound
}
