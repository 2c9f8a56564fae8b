//! Schemas of the API's JSON objects. Input is normalized to its schema once, on arrival. Field names match regardless of case
//! and underscores, and unknown fields are ignored.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_base::{Nanos, span_or_none};
use ring::digest::{Context, SHA256};
use serde_json::{Map, Value};

use crate::json::{Object, put_value};
use crate::refusal::Refused;

pub struct Field {
    name: &'static str,
    kind: Kind,
}

enum Kind {
    Text,
    Number,
    Bool,
    /// A map of strings, or `null`.
    Texts,
    /// An array of strings, or `null`.
    List,
    /// An object with these fields. If it is missing, all fields get their defaults.
    Object(&'static [Field]),
    /// A map of objects with these fields.
    Objects(&'static [Field]),
    /// A duration, given in nanoseconds or as a string such as `10s`. The output is always a string.
    Span,
    /// Any JSON value, with this default.
    Any(&'static str),
    /// A number with this default.
    NumberOr(u64),
    /// A value of the given kind, with a default in JSON.
    Preset(&'static Kind, &'static str),
    /// A value that is omitted if empty.
    OmitEmpty(&'static Kind),
}

use Kind::*;

const fn field(name: &'static str, kind: Kind) -> Field {
    Field { name, kind }
}

/// A node's fields, except `ID`, `Node` and `Address`.
pub const NODE: &[Field] =
    &[field("Datacenter", Text), field("TaggedAddresses", Texts), field("Meta", Texts)];

const ADDRESS: &[Field] = &[field("Address", Text), field("Port", Number)];
const WEIGHTS: &[Field] = &[field("Passing", NumberOr(1)), field("Warning", NumberOr(1))];

/// A service's fields, except `ID`, `Service` and `Tags`.
pub const SERVICE: &[Field] = &[
    field("Kind", OmitEmpty(&Text)),
    field("Address", Text),
    field("TaggedAddresses", OmitEmpty(&Objects(ADDRESS))),
    field("Meta", Texts),
    field("Port", OmitEmpty(&Number)),
    field("SocketPath", OmitEmpty(&Text)),
    field("Weights", Object(WEIGHTS)),
    field("EnableTagOverride", Bool),
    field("Proxy", Any(r#"{"Mode":"","MeshGateway":{},"Expose":{}}"#)),
    field("Connect", Any("{}")),
    field("PeerName", Text),
];

/// A check's fields, except `Node`, `CheckID`, `Status`, `Output` and those of its service.
pub const CHECK: &[Field] = &[
    field("Name", Text),
    field("Notes", Text),
    field("Type", Text),
    field("Interval", Text),
    field("Timeout", Text),
    field("ExposedPort", Number),
    field("Definition", Object(DEFINITION)),
];

/// A policy's fields, except `ID` and `Name`.
pub const POLICY: &[Field] =
    &[field("Description", Text), field("Rules", Text), field("Datacenters", OmitEmpty(&Any("null")))];

/// A role's fields, except `ID`, `Name` and its links.
pub const ROLE: &[Field] = &[
    field("Description", Text),
    field("ServiceIdentities", OmitEmpty(&Any("null"))),
    field("NodeIdentities", OmitEmpty(&Any("null"))),
    field("TemplatedPolicies", OmitEmpty(&Any("null"))),
];

/// A token's fields, except its ids, times and links.
pub const TOKEN: &[Field] = &[
    field("Description", Text),
    field("ServiceIdentities", OmitEmpty(&Any("null"))),
    field("NodeIdentities", OmitEmpty(&Any("null"))),
    field("TemplatedPolicies", OmitEmpty(&Any("null"))),
    field("Local", Bool),
    field("AuthMethod", OmitEmpty(&Text)),
];

/// An auth method's fields, except `Name`.
pub const METHOD: &[Field] = &[
    field("Type", Text),
    field("DisplayName", OmitEmpty(&Text)),
    field("Description", OmitEmpty(&Text)),
    field("MaxTokenTTL", OmitEmpty(&Span)),
    field("TokenLocality", OmitEmpty(&Text)),
    field("Config", Any("null")),
];

/// A binding rule's fields, except `ID`.
pub const BINDING: &[Field] = &[
    field("Description", Text),
    field("AuthMethod", Text),
    field("Selector", Text),
    field("BindType", Text),
    field("BindName", Text),
];

const DEFINITION: &[Field] = &[
    field("Interval", OmitEmpty(&Span)),
    field("Timeout", OmitEmpty(&Span)),
    field("DeregisterCriticalServiceAfter", OmitEmpty(&Span)),
    field("HTTP", OmitEmpty(&Text)),
    field("TLSServerName", OmitEmpty(&Text)),
    field("TLSSkipVerify", OmitEmpty(&Bool)),
    field("Header", OmitEmpty(&Any("{}"))),
    field("Method", OmitEmpty(&Text)),
    field("Body", OmitEmpty(&Text)),
    field("DisableRedirects", OmitEmpty(&Bool)),
    field("TCP", OmitEmpty(&Text)),
    field("UDP", OmitEmpty(&Text)),
    field("H2PING", OmitEmpty(&Text)),
    field("H2PingUseTLS", OmitEmpty(&Bool)),
    field("GRPC", OmitEmpty(&Text)),
    field("GRPCUseTLS", OmitEmpty(&Bool)),
    field("AliasNode", OmitEmpty(&Text)),
    field("AliasService", OmitEmpty(&Text)),
    field("TTL", OmitEmpty(&Span)),
];

/// A prepared query's fields, except `ID` and `Name`.
pub const QUERY: &[Field] = &[
    field("Session", Text),
    field("Token", Text),
    field("Template", Object(TEMPLATE)),
    field("Service", Object(QUESTION)),
    field("DNS", Object(&[field("TTL", Text)])),
];

const TEMPLATE: &[Field] = &[field("Type", Text), field("Regexp", Text), field("RemoveEmptyTags", Bool)];

const QUESTION: &[Field] = &[
    field("Service", Text),
    field("Failover", Object(FAILOVER)),
    field("OnlyPassing", Bool),
    field("IgnoreCheckIDs", List),
    field("Near", Text),
    field("Tags", List),
    field("NodeMeta", Texts),
    field("ServiceMeta", Texts),
    field("Connect", Bool),
    field("Peer", Text),
];

const FAILOVER: &[Field] =
    &[field("NearestN", Number), field("Datacenters", List), field("Targets", Any("null"))];

pub const AUTOPILOT: &[Field] = &[
    field("CleanupDeadServers", Preset(&Bool, "true")),
    field("LastContactThreshold", Preset(&Span, "\"200ms\"")),
    field("MaxTrailingLogs", NumberOr(250)),
    field("MinQuorum", Number),
    field("ServerStabilizationTime", Preset(&Span, "\"10s\"")),
    field("RedundancyZoneTag", Text),
    field("DisableUpgradeMigration", Bool),
    field("UpgradeVersionTag", Text),
];

/// A probe's settings: see `definitions`. The fields `Local` and `Client` are left out, so that clients cannot set them.
pub const PROBE: &[Field] = &[
    field("Kind", Text),
    field("Interval", OmitEmpty(&Span)),
    field("Timeout", OmitEmpty(&Span)),
    field("HTTP", OmitEmpty(&Text)),
    field("Method", OmitEmpty(&Text)),
    field("Header", OmitEmpty(&Any("{}"))),
    field("Body", OmitEmpty(&Text)),
    field("DisableRedirects", OmitEmpty(&Bool)),
    field("TCP", OmitEmpty(&Text)),
    field("UDP", OmitEmpty(&Text)),
    field("GRPC", OmitEmpty(&Text)),
    field("GRPCUseTLS", OmitEmpty(&Bool)),
    field("H2PING", OmitEmpty(&Text)),
    field("H2PingUseTLS", OmitEmpty(&Bool)),
    field("Args", OmitEmpty(&Any("[]"))),
    field("AliasNode", OmitEmpty(&Text)),
    field("AliasService", OmitEmpty(&Text)),
    field("TLSServerName", OmitEmpty(&Text)),
    field("TLSSkipVerify", OmitEmpty(&Bool)),
    field("SuccessBeforePassing", OmitEmpty(&Number)),
    field("FailuresBeforeWarning", OmitEmpty(&Number)),
    field("FailuresBeforeCritical", OmitEmpty(&Number)),
    field("OutputMaxSize", OmitEmpty(&Number)),
];

/// Looks up a field, ignoring case and underscores. Returns `Null` if it is missing.
pub fn get<'a>(object: &'a Map<String, Value>, name: &str) -> &'a Value {
    let is_it = |given: &str| {
        let letters = given.bytes().filter(|byte| *byte != b'_');
        letters.map(|byte| byte.to_ascii_lowercase()).eq(name.bytes().map(|byte| byte.to_ascii_lowercase()))
    };
    object
        .get(name)
        .or_else(|| object.iter().find(|(given, _)| is_it(given)).map(|(_, value)| value))
        .unwrap_or(&Value::Null)
}

/// Reads a string field. A missing field is empty.
pub fn text<'a>(object: &'a Map<String, Value>, name: &str) -> Result<&'a str, String> {
    match get(object, name) {
        Value::Null => Ok(""),
        Value::String(text) => Ok(text),
        other => Err(mismatch(name, other, "string")),
    }
}

/// Reads an optional array of strings.
pub fn texts<'a>(object: &'a Map<String, Value>, name: &str) -> Result<Option<Vec<&'a str>>, String> {
    match get(object, name) {
        Value::Null => Ok(None),
        Value::Array(all) => {
            let each = |one: &'a Value| one.as_str().ok_or_else(|| mismatch(name, one, "string"));
            all.iter().map(each).collect::<Result<_, _>>().map(Some)
        }
        other => Err(mismatch(name, other, "[]string")),
    }
}

fn mismatch(name: &str, value: &Value, wanted: &str) -> String {
    let is = match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    format!("json: cannot unmarshal {is} into Go struct field .{name} of type {wanted}")
}

/// Normalizes an object to a record's body: its fields without the enclosing braces.
pub fn body(shape: &'static [Field], object: &Map<String, Value>) -> Result<String, String> {
    let mut out = Vec::new();
    put(shape, object, &mut out)?;
    out.pop();
    out.remove(0);
    Ok(String::from_utf8(out).expect("JSON is text"))
}

fn put(shape: &'static [Field], object: &Map<String, Value>, out: &mut Vec<u8>) -> Result<(), String> {
    let mut fields = Object::begin(out);
    for Field { name, kind } in shape {
        let value = get(object, name);
        let kind = match kind {
            OmitEmpty(_) if is_empty(value) => continue,
            Preset(_, default) if value.is_null() => {
                fields.raw(name, default);
                continue;
            }
            OmitEmpty(kind) | Preset(kind, _) => kind,
            kind => kind,
        };
        put_kind(name, kind, value, fields.name(name))?;
    }
    fields.end();
    Ok(())
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(all) => all.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(true) => false,
    }
}

fn put_kind(name: &str, kind: &'static Kind, value: &Value, out: &mut Vec<u8>) -> Result<(), String> {
    let (fits, missing, wanted) = match kind {
        Text => (value.is_string(), "\"\"", "string"),
        Bool => (value.is_boolean(), "false", "bool"),
        Number | NumberOr(_) => (value.is_i64() || value.is_u64(), "0", "int"),
        Texts => {
            let fits = value.as_object().is_some_and(|all| all.values().all(Value::is_string));
            (fits, "null", "map[string]string")
        }
        List => {
            let fits = value.as_array().is_some_and(|all| all.iter().all(Value::is_string));
            (fits, "null", "[]string")
        }
        Any(default) => (true, *default, ""),
        Object(_) | Objects(_) => (value.is_object(), "{}", "object"),
        Span => {
            let nanos = nanos(value).ok_or_else(|| mismatch(name, value, "time.Duration"))?;
            super::json::put_text(out, &shown(nanos));
            return Ok(());
        }
        OmitEmpty(_) | Preset(..) => unreachable!("the caller unwraps these kinds"),
    };
    let nothing = Map::new();
    match (kind, value) {
        (NumberOr(default), Value::Null) => out.extend_from_slice(default.to_string().as_bytes()),
        (Object(shape), Value::Null) => put(shape, &nothing, out)?,
        (_, Value::Null) => out.extend_from_slice(missing.as_bytes()),
        _ if !fits => return Err(mismatch(name, value, wanted)),
        (Object(shape), Value::Object(fields)) => put(shape, fields, out)?,
        (Objects(shape), Value::Object(all)) => {
            let mut object = Object::begin(out);
            for (name, one) in all {
                let fields = one.as_object().ok_or_else(|| mismatch(name, one, "object"))?;
                put(shape, fields, object.name(name))?;
            }
            object.end();
        }
        _ => put_value(out, value),
    }
    Ok(())
}

/// Parses a duration from a string or a number of nanoseconds.
pub fn nanos(value: &Value) -> Option<Nanos> {
    match value {
        Value::Null => Some(Nanos(0)),
        Value::String(text) if text.is_empty() => Some(Nanos(0)),
        Value::String(text) => span_or_none(text).ok(),
        Value::Number(number) => number.as_u64().map(Nanos),
        _ => None,
    }
}

/// Formats a duration as Go does.
pub fn shown(Nanos(nanos): Nanos) -> String {
    let fraction = |unit: u64, name: &str| format!("{}{name}", nanos as f64 / unit as f64);
    match nanos {
        0 => "0s".into(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => fraction(1_000, "µs"),
        1_000_000..1_000_000_000 => fraction(1_000_000, "ms"),
        _ => {
            let (minutes, rest) = (nanos / 60_000_000_000, nanos % 60_000_000_000);
            let seconds = format!("{}s", rest as f64 / 1e9);
            match (minutes / 60, minutes % 60) {
                (0, 0) => seconds,
                (0, minutes) => format!("{minutes}m{seconds}"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
            }
        }
    }
}

/// Parses a request body that holds one JSON object.
pub fn decode(body: &[u8]) -> Result<Map<String, Value>, Refused> {
    let bad = |why: String| Refused::new(400, format!("Request decode failed: {why}"));
    if body.trim_ascii().is_empty() {
        return Err(bad("EOF".into()));
    }
    match serde_json::from_slice(body) {
        Ok(Value::Object(object)) => Ok(object),
        Ok(Value::Null) => Ok(Map::new()),
        Ok(_) => Err(bad("json: cannot unmarshal it into an object".into())),
        Err(why) => Err(bad(why.to_string())),
    }
}

/// Builds a record's body and appends a `Hash` field that covers the body and `more`.
pub fn hashed_body(shape: &'static [Field], object: &Value, more: &[&[u8]]) -> Result<String, String> {
    let mut body = body(shape, object.as_object().unwrap_or(&Map::new()))?;
    let mut hash = Context::new(&SHA256);
    hash.update(body.as_bytes());
    more.iter().for_each(|part| hash.update(part));
    body += &format!(",\"Hash\":\"{}\"", STANDARD.encode(hash.finish()));
    Ok(body)
}

/// The body of a node's record. Its size is limited, because responses repeat it for each service of the node.
pub fn node_body(object: &Map<String, Value>) -> Result<String, String> {
    let body = body(NODE, object)?;
    if body.len() > 64 << 10 {
        Err("a node's metadata and addresses may have at most 64 KiB".into())
    } else {
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(shape: &'static [Field], json: &str) -> Result<String, String> {
        body(shape, serde_json::from_str::<Value>(json).unwrap().as_object().unwrap())
    }

    #[test]
    fn missing_fields_get_defaults_and_unknown_fields_are_dropped() {
        assert_eq!(
            of(NODE, r#"{"meta":{"a":"b"},"Foo":1}"#).unwrap(),
            r#""Datacenter":"","TaggedAddresses":null,"Meta":{"a":"b"}"#
        );
        let service =
            of(SERVICE, r#"{"port":8,"enable_tag_override":true,"Weights":{"Passing":3}}"#).unwrap();
        assert!(
            service.contains(r#""Port":8,"Weights":{"Passing":3,"Warning":1},"EnableTagOverride":true"#),
            "{service}"
        );
        assert!(of(SERVICE, r#"{"Port":"x"}"#).unwrap_err().contains("cannot unmarshal string into"));
    }

    #[test]
    fn spans_are_shown_as_go_does_it() {
        let check =
            of(CHECK, r#"{"Definition":{"Interval":"90s","Timeout":1500000000,"TTL":"0s"}}"#).unwrap();
        assert!(check.ends_with(r#""Definition":{"Interval":"1m30s","Timeout":"1.5s"}"#), "{check}");
    }
}
