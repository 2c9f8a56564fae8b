//! The parsers of the Consul door, and the importer for Consul snapshots. The generators corrupt
//! real requests, filters, ACL rules and snapshots.

use std::io::{Read, Write};
use std::sync::LazyLock;

use quorate_base::Rng;
use quorate_base::meter::{CancelFlag, Meter, TURN_MEMORY};
use quorate_codecs::http1::{EMPTY_HEADERS, ParseResult, RequestReader};
use quorate_consul::codecs::filter::{FieldType, Fields, Filter};
use quorate_consul::codecs::hcl;
use quorate_consul::door::archive::{ArchiveReader, Importer};
use quorate_consul::realm::restore::CatalogImporter;
use serde_json::Value;

use super::{corrupt, edge_case_u64};

/// Requests captured from Consul's CLI, its Go client, curl and Python, one per line. CRLF is
/// escaped as `\r\n`.
const REQUESTS: &str = include_str!("captured/consul.txt");

/// The head and the body of each captured request. The headers that determine the body length are
/// removed.
static PARSED_REQUESTS: LazyLock<Vec<(String, &str)>> = LazyLock::new(|| {
    let parts = REQUESTS.lines().map(|line| line.split_once(r"\r\n\r\n").expect("a head ends"));
    let should_keep =
        |line: &&str| !line.starts_with("Content-Length") && !line.starts_with("Transfer-");
    let build_head = |head: &str| {
        head.split(r"\r\n").filter(should_keep).flat_map(|line| [line, "\r\n"]).collect()
    };
    parts.map(|(raw_head, body)| (build_head(raw_head), body)).collect()
});

/// JSON values, some of them malformed, that normal clients do not send.
const UNUSUAL_VALUES: [&str; 12] = [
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

/// Appends a randomly mutated captured request to `out`. The head usually stays intact, and the
/// body usually remains JSON.
fn put_request(rng: &mut Rng, out: &mut Vec<u8>) {
    let (head, body) = rng.pick(&PARSED_REQUESTS);
    let mut head = head.clone().into_bytes();
    let mut body = body.as_bytes().to_vec();
    for _ in 0..rng.below(3) {
        let colons: Vec<usize> = (0..body.len()).filter(|offset| body[*offset] == b':').collect();
        if !colons.is_empty() {
            let start = *rng.pick(&colons) + 1;
            let end = body[start..]
                .iter()
                .position(|byte| b",}]".contains(byte))
                .map_or(body.len(), |offset| start + offset);
            body.splice(start..end, rng.pick(&UNUSUAL_VALUES).bytes());
        }
    }
    if rng.chance(0.2) {
        corrupt(rng, &mut body);
    }
    if rng.chance(0.2) {
        corrupt(rng, &mut head);
    }
    out.extend_from_slice(&head);
    if rng.chance(0.3) {
        out.extend_from_slice(b"Transfer-Encoding: chunked\r\n\r\n");
        for chunk in body.chunks(rng.between(1, 200) as usize) {
            out.extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
        }
        out.extend_from_slice(b"0\r\n\r\n");
    } else {
        let length = if rng.chance(0.95) { body.len() as u64 } else { edge_case_u64(rng) };
        out.extend_from_slice(format!("Content-Length: {length}\r\n\r\n").as_bytes());
        out.extend_from_slice(&body);
    }
}

/// Parses the requests in `stream`, which reaches the parser in chunks of at most `chunk_len`
/// bytes.
fn parse_requests(stream: &[u8], chunk_len: usize) -> Vec<String> {
    const BODY_MAX: usize = 2000;
    let mut reader = RequestReader::default();
    let mut requests = Vec::new();
    let mut out = Vec::new();
    let mut start = 0;
    let mut end = chunk_len.min(stream.len());
    loop {
        let mut input = &stream[start..end];
        let mut headers = EMPTY_HEADERS;
        match reader.take(&mut input, &mut headers, BODY_MAX, &mut out) {
            ParseResult::Complete(request) => {
                assert!(request.body.len() <= BODY_MAX);
                requests.push(format!("{} {} {:?}", request.method, request.target, request.body));
                start = end - input.len();
            }
            ParseResult::Incomplete(needed_bytes) => {
                assert!(
                    needed_bytes > input.len(),
                    "the parser waits for bytes that it already has"
                );
                if end == stream.len() {
                    return requests;
                }
                end = (end + chunk_len).min(stream.len());
            }
            ParseResult::Invalid(status, _) => {
                requests.push(status.to_string());
                return requests;
            }
        }
    }
}

pub fn generate_requests(rng: &mut Rng) -> Vec<u8> {
    let mut stream = Vec::new();
    (0..rng.between(1, 4)).for_each(|_| put_request(rng, &mut stream));
    stream
}

/// Checks that the parser returns the same requests however the input is split into chunks. The
/// argument selects their size.
pub fn check_requests(argument: u8, stream: &[u8]) -> bool {
    let requests = parse_requests(stream, stream.len().max(1));
    assert_eq!(requests, parse_requests(stream, 1 + usize::from(argument)));
    requests.last().is_some_and(|last_request| last_request.len() > 3)
}

const FILTERS: &[&str] = &[
    r#"Service.Tags contains "eu" and not Meta.canary is empty"#,
    r#"Node == "a" or (Checks.Status != passing and Service.Port == 80)"#,
    r#""x" in Service.Tags or Meta["a-b"] matches "^v[0-9]+$""#,
    r#"Service.Meta is not empty and Service.Connect == false"#,
    "Checks.Output not contains `no route` and \"k\" not in Meta",
];

const FILTER_FIELDS: &Fields = &[
    ("Node", FieldType::Text),
    ("Meta", FieldType::Map(&FieldType::Text)),
    (
        "Service",
        FieldType::Struct(&[
            ("Tags", FieldType::StringList),
            ("Port", FieldType::Integer),
            ("Connect", FieldType::Bool),
            ("Meta", FieldType::Map(&FieldType::Text)),
        ]),
    ),
    ("Checks", FieldType::List(&[("Status", FieldType::Text), ("Output", FieldType::Text)])),
];

pub fn generate_filter(rng: &mut Rng) -> Vec<u8> {
    let mut text = rng.pick(FILTERS).as_bytes().to_vec();
    if rng.chance(0.3) {
        let words: Vec<&str> = FILTERS.iter().flat_map(|filter| filter.split(' ')).collect();
        text = (0..rng.below(12))
            .flat_map(|_| [rng.pick(&words), " "].concat().into_bytes())
            .collect();
    }
    if rng.chance(0.7) {
        corrupt(rng, &mut text);
    }
    text
}

/// Checks that, for every filter that parses, each row matches either the filter or its negation,
/// but not both.
pub fn check_filter(_: u8, text: &[u8]) -> bool {
    static ROWS: LazyLock<Vec<Value>> = LazyLock::new(|| {
        let rows = [
            r#"{"Node":"a","Meta":{"canary":"1","a-b":"v1"},
                "Service":{"Tags":["eu","x"],"Port":80,"Meta":{}}}"#,
            r#"{"Node":"b","Service":{"Connect":true},
                "Checks":[{"Status":"passing"},{"Output":"no route"}]}"#,
            "{}",
        ];
        rows.iter().map(|row| serde_json::from_str(row).expect("a row")).collect()
    });

    let text = String::from_utf8_lossy(text);
    let meter = Meter::for_job(TURN_MEMORY, CancelFlag::default());
    let Ok(Ok(filter)) = Filter::new(&text, FILTER_FIELDS, &meter) else { return false };
    // The negation of a filter that is nested this deeply may exceed the parser's limit.
    if text.matches('(').count() + text.matches("not").count() > 40 {
        return true;
    }

    let meter = Meter::unlimited();
    let negated_filter = Filter::new(&format!("not ({text})"), FILTER_FIELDS, &meter)
        .expect("the meter has no limit")
        .expect("the negation of a filter is valid");
    assert!(
        ROWS.iter().all(|row| filter.matches(row, &meter) != negated_filter.matches(row, &meter)),
        "{text}"
    );
    true
}

/// ACL policies and agent configuration files, modelled on Consul's manual.
const RULES: &[&str] = &[
    "key_prefix \"app/\" { policy = \"write\" }\nservice \"web\" {\n  policy = \"read\"\n  \
     intentions = \"deny\"\n}\nacl = \"read\"",
    "# An agent.\nports { http = 8500, dns = -1 }\nservice { name = \"web\", tags = [\"a\", \
     \"b\",], weight = 0.5 }\nservice { id = \"b\" }",
    "node_prefix \"\" { policy = \"read\" } note = <<-END\n    two\n      lines\n    END\nhex = \
     0x1f // so\nacl { tokens { agent = \"\\u00e9\" } }",
    "{\"service\": {\"name\": \"web\", \"checks\": [{\"http\": \"http://x\", \"interval\": \
     \"10s\"}]}}",
];

pub fn generate_rules(rng: &mut Rng) -> Vec<u8> {
    let mut text = rng.pick(RULES).as_bytes().to_vec();
    corrupt(rng, &mut text);
    text
}

/// Checks that HCL text that parses yields the same value after it has been converted to JSON and
/// parsed again.
pub fn check_rules(_: u8, text: &[u8]) -> bool {
    let text = String::from_utf8_lossy(text);
    let meter = Meter::unlimited();
    let Ok(Ok(value)) = hcl::parse(&text, &meter) else { return false };
    let json = serde_json::to_string(&value).expect("it can be written");
    let Ok(Ok(reparsed)) = hcl::parse(&json, &meter) else { panic!("{json} does not parse") };
    let (value, reparsed) = (Value::Object(value), Value::Object(reparsed));
    assert!(is_nearly_equal(&value, &reparsed), "{text} gives {value}, but then {reparsed}");
    true
}

/// Compares two values. serde_json may get the last bits of a float wrong when it parses one.
fn is_nearly_equal(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_nearly_equal(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            a.keys().eq(b.keys()) && a.values().zip(b.values()).all(|(a, b)| is_nearly_equal(a, b))
        }
        _ if a.is_f64() && b.is_f64() => {
            let bits = |value: &Value| value.as_f64().map_or(0, f64::to_bits);
            bits(a).abs_diff(bits(b)) <= 4
        }
        _ => a == b,
    }
}

/// A file written by `consul snapshot save`.
const SNAPSHOT: &[u8] = include_bytes!("captured/consul.snap");

pub fn generate_tar(rng: &mut Rng) -> Vec<u8> {
    let mut tar_bytes = Vec::new();
    flate2::read::GzDecoder::new(SNAPSHOT).read_to_end(&mut tar_bytes).expect("an archive");
    corrupt(rng, &mut tar_bytes);
    tar_bytes
}

/// Like `check_archive`, but adds a valid gzip layer, so that damage reaches the contents.
pub fn check_tar(argument: u8, tar_bytes: &[u8]) -> bool {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
    encoder.write_all(tar_bytes).expect("writing to a vector cannot fail");
    check_archive(argument, &encoder.finish().expect("writing to a vector cannot fail"))
}

pub fn generate_archive(rng: &mut Rng) -> Vec<u8> {
    let mut archive = SNAPSHOT.to_vec();
    corrupt(rng, &mut archive);
    archive
}

/// Checks that the importer never panics. The argument selects the size of the chunks in which the
/// archive arrives.
pub fn check_archive(argument: u8, archive: &[u8]) -> bool {
    let mut reader = ArchiveReader::new(Importer::new("dc1", vec!["node-1".into()], false, true));
    let meter = Meter::for_job(TURN_MEMORY, CancelFlag::default());
    let mut catalog_importer = CatalogImporter::default();
    for chunk in archive.chunks(1 + 31 * usize::from(argument)) {
        let result = reader.feed(chunk, &meter);
        reader
            .importer
            .take_chunk(1)
            .into_iter()
            .for_each(|ops| catalog_importer.add_slice(&ops, &meter));
        if result.is_err() {
            break;
        }
    }

    let is_valid = reader.verify(&meter).is_ok();
    // Finish the import even if a checksum is wrong, because the importer must not rely on
    // checksums to avoid a panic.
    drop(catalog_importer.finish(reader.importer.last_index, &meter));
    is_valid
}
