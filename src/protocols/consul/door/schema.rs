//! Schemas of the API's JSON objects. Input is normalized to its schema once, when it arrives.
//! Field names are matched without regard to case and underscores, and unknown fields are ignored.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_base::meter::{Exhausted, Meter, Rate};
use quorate_base::{Nanos, parse_duration_or_zero};
use quorate_codecs::json::count_items;
use ring::digest::{Context, SHA256};
use serde::Deserializer;
use serde::de::{DeserializeOwned, IgnoredAny, MapAccess, Visitor};
use serde_json::{Map, Value};

use crate::codecs::parse_json;
use crate::door::error::{ApiError, decode_error};
use crate::door::json::{JsonObject, ObjectWriter, put_text, put_value};

/// The most JSON values in a record's body, and the most tags of a service. The restore of a
/// snapshot parses a node and a service at once, and must succeed with the smallest memory budget.
pub const RECORD_ITEMS_MAX: usize = 32_768;

pub struct Field {
    name: &'static str,
    kind: FieldType,
}

enum FieldType {
    Text,
    Number,
    Bool,
    /// A map of strings, or `null`.
    StringMap,
    /// An array of strings, or `null`.
    List,
    /// An object with these fields. If it is missing, all fields get their defaults.
    Object(&'static [Field]),
    /// A map of objects with these fields.
    ObjectMap(&'static [Field]),
    /// A duration, given in nanoseconds or as a string such as `10s`. The output is always a
    /// string.
    Duration,
    /// Any JSON value. The string is the JSON that is used if the field is missing.
    Any(&'static str),
    /// A number. The given value is used if the field is missing.
    NumberOr(u64),
    /// A value of the given type. The string is the JSON that is used if the field is missing.
    WithDefault(&'static FieldType, &'static str),
    /// A value of the given type, which is left out of the output if it is empty, zero or false.
    OmitEmpty(&'static FieldType),
}

use FieldType::*;

const fn field(name: &'static str, kind: FieldType) -> Field {
    Field { name, kind }
}

/// A node's fields, except `ID`, `Node` and `Address`.
pub const NODE: &[Field] =
    &[field("Datacenter", Text), field("TaggedAddresses", StringMap), field("Meta", StringMap)];

const ADDRESS: &[Field] = &[field("Address", Text), field("Port", Number)];
const WEIGHTS: &[Field] = &[field("Passing", NumberOr(1)), field("Warning", NumberOr(1))];

/// A service's fields, except `ID`, `Service` and `Tags`.
pub const SERVICE: &[Field] = &[
    field("Kind", OmitEmpty(&Text)),
    field("Address", Text),
    field("TaggedAddresses", OmitEmpty(&ObjectMap(ADDRESS))),
    field("Meta", StringMap),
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
pub const POLICY: &[Field] = &[
    field("Description", Text),
    field("Rules", Text),
    field("Datacenters", OmitEmpty(&Any("null"))),
];

/// A role's fields, except `ID`, `Name` and its links to policies.
pub const ROLE: &[Field] = &[
    field("Description", Text),
    field("ServiceIdentities", OmitEmpty(&Any("null"))),
    field("NodeIdentities", OmitEmpty(&Any("null"))),
    field("TemplatedPolicies", OmitEmpty(&Any("null"))),
];

/// A token's fields, except its ids, its times and its links to policies and roles.
pub const TOKEN: &[Field] = &[
    field("Description", Text),
    field("ServiceIdentities", OmitEmpty(&Any("null"))),
    field("NodeIdentities", OmitEmpty(&Any("null"))),
    field("TemplatedPolicies", OmitEmpty(&Any("null"))),
    field("Local", Bool),
    field("AuthMethod", OmitEmpty(&Text)),
];

/// An auth method's fields, except `Name`.
pub const AUTH_METHOD: &[Field] = &[
    field("Type", Text),
    field("DisplayName", OmitEmpty(&Text)),
    field("Description", OmitEmpty(&Text)),
    field("MaxTokenTTL", OmitEmpty(&Duration)),
    field("TokenLocality", OmitEmpty(&Text)),
    field("Config", Any("null")),
];

/// A binding rule's fields, except `ID`.
pub const BINDING_RULE: &[Field] = &[
    field("Description", Text),
    field("AuthMethod", Text),
    field("Selector", Text),
    field("BindType", Text),
    field("BindName", Text),
];

const DEFINITION: &[Field] = &[
    field("Interval", OmitEmpty(&Duration)),
    field("Timeout", OmitEmpty(&Duration)),
    field("DeregisterCriticalServiceAfter", OmitEmpty(&Duration)),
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
    field("TTL", OmitEmpty(&Duration)),
];

/// A prepared query's fields, except `ID` and `Name`.
pub const QUERY: &[Field] = &[
    field("Session", Text),
    field("Token", Text),
    field("Template", Object(TEMPLATE)),
    field("Service", Object(SERVICE_QUERY)),
    field("DNS", Object(&[field("TTL", Text)])),
];

const TEMPLATE: &[Field] =
    &[field("Type", Text), field("Regexp", Text), field("RemoveEmptyTags", Bool)];

const SERVICE_QUERY: &[Field] = &[
    field("Service", Text),
    field("Failover", Object(FAILOVER)),
    field("OnlyPassing", Bool),
    field("IgnoreCheckIDs", List),
    field("Near", Text),
    field("Tags", List),
    field("NodeMeta", StringMap),
    field("ServiceMeta", StringMap),
    field("Connect", Bool),
    field("Peer", Text),
];

const FAILOVER: &[Field] =
    &[field("NearestN", Number), field("Datacenters", List), field("Targets", Any("null"))];

pub const AUTOPILOT: &[Field] = &[
    field("CleanupDeadServers", WithDefault(&Bool, "true")),
    field("LastContactThreshold", WithDefault(&Duration, "\"200ms\"")),
    field("MaxTrailingLogs", NumberOr(250)),
    field("MinQuorum", Number),
    field("ServerStabilizationTime", WithDefault(&Duration, "\"10s\"")),
    field("RedundancyZoneTag", Text),
    field("DisableUpgradeMigration", Bool),
    field("UpgradeVersionTag", Text),
];

/// The settings of a probe, as `CheckDefinition` stores them. The stored fields `Local` and
/// `Client` are not in this schema, so that clients cannot set them.
pub const PROBE: &[Field] = &[
    field("Kind", Text),
    field("Interval", OmitEmpty(&Duration)),
    field("Timeout", OmitEmpty(&Duration)),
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

fn is_name(key: &str, name: &str) -> bool {
    let letters = key.bytes().filter(|byte| *byte != b'_');
    letters
        .map(|byte| byte.to_ascii_lowercase())
        .eq(name.bytes().map(|byte| byte.to_ascii_lowercase()))
}

/// Reads one string field of an encoded object, without building the others.
pub fn find_text(json: &[u8], name: &str, meter: &Meter) -> Option<String> {
    struct Finder<'a>(&'a str);

    impl<'de> Visitor<'de> for Finder<'_> {
        type Value = Option<String>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Option<String>, A::Error> {
            let mut text = None;
            while let Some(key) = map.next_key::<String>()? {
                match is_name(&key, self.0) {
                    true => text = map.next_value()?,
                    false => _ = map.next_value::<IgnoredAny>()?,
                }
            }
            Ok(text)
        }
    }

    meter.charge_each(Rate::PARSE, json.len());
    serde_json::Deserializer::from_slice(json).deserialize_map(Finder(name)).ok()?
}

/// Looks up a field, ignoring case and underscores. Returns `Null` if the field is missing.
pub fn get<'a>(object: &'a JsonObject, name: &str) -> &'a Value {
    let find_inexact = || object.iter().find(|(key, _)| is_name(key, name)).map(|(_, value)| value);
    object.get(name).or_else(find_inexact).unwrap_or(&Value::Null)
}

/// Reads a string field. Returns an empty string if the field is missing.
pub fn text<'a>(object: &'a JsonObject, name: &str) -> Result<&'a str, String> {
    match get(object, name) {
        Value::Null => Ok(""),
        Value::String(text) => Ok(text),
        other => Err(type_error(name, other, "string")),
    }
}

/// Reads an array field. Returns an empty slice if the field is missing or has another type.
pub fn list<'a>(object: &'a JsonObject, name: &str) -> &'a [Value] {
    get(object, name).as_array().map_or(&[], Vec::as_slice)
}

/// The checks of a registration, from its fields `Check` and `Checks`.
pub fn checks(registration: &JsonObject) -> impl Iterator<Item = &JsonObject> {
    std::iter::once(get(registration, "Check"))
        .chain(list(registration, "Checks"))
        .filter_map(Value::as_object)
}

/// The elements of an array. Any other value counts as an array with one element.
pub fn as_list(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

/// Whether `name` contains only ASCII letters, digits, `-` and `_`.
pub fn has_simple_chars(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Reads an optional array of strings.
pub fn string_list<'a>(object: &'a JsonObject, name: &str) -> Result<Option<Vec<&'a str>>, String> {
    match get(object, name) {
        Value::Null => Ok(None),
        Value::Array(items) => {
            let as_str =
                |item: &'a Value| item.as_str().ok_or_else(|| type_error(name, item, "string"));
            items.iter().map(as_str).collect::<Result<_, _>>().map(Some)
        }
        other => Err(type_error(name, other, "[]string")),
    }
}

fn type_error(name: &str, value: &Value, expected: &str) -> String {
    let actual = match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    };
    format!("json: cannot unmarshal {actual} into Go struct field .{name} of type {expected}")
}

/// Normalizes an object according to `schema`. Returns its fields without the enclosing braces,
/// which is the form of a record's `body`.
pub fn normalize(schema: &'static [Field], object: &JsonObject) -> Result<String, String> {
    let mut out = Vec::new();
    put_object(schema, object, &mut out)?;
    if count_items(&out) > RECORD_ITEMS_MAX {
        return Err(format!("a record may have at most {RECORD_ITEMS_MAX} names and values"));
    }

    out.pop();
    out.remove(0);
    Ok(String::from_utf8(out).expect("JSON is text"))
}

/// Like `normalize`, for an object that `json!` has built.
pub fn normalize_value(schema: &'static [Field], value: &Value) -> Result<String, String> {
    normalize(schema, value.as_object().unwrap_or(&Map::new()))
}

fn put_object(
    schema: &'static [Field],
    object: &JsonObject,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let mut fields = ObjectWriter::begin(out);
    for Field { name, kind } in schema {
        let value = get(object, name);
        let kind = match kind {
            OmitEmpty(_) if is_empty(value) => continue,
            WithDefault(_, default) if value.is_null() => {
                fields.raw(name, default);
                continue;
            }
            OmitEmpty(kind) | WithDefault(kind, _) => kind,
            kind => kind,
        };
        put_field(name, kind, value, fields.field(name))?;
    }
    fields.end();
    Ok(())
}

fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => true,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty() || text == "0s",
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        Value::Bool(true) => false,
    }
}

fn put_field(
    name: &str,
    kind: &'static FieldType,
    value: &Value,
    out: &mut Vec<u8>,
) -> Result<(), String> {
    let (has_expected_type, zero_value, expected) = match kind {
        Text => (value.is_string(), "\"\"", "string"),
        Bool => (value.is_boolean(), "false", "bool"),
        Number | NumberOr(_) => (value.is_i64() || value.is_u64(), "0", "int"),
        StringMap => {
            let has_expected_type =
                value.as_object().is_some_and(|items| items.values().all(Value::is_string));
            (has_expected_type, "null", "map[string]string")
        }
        List => {
            let has_expected_type =
                value.as_array().is_some_and(|items| items.iter().all(Value::is_string));
            (has_expected_type, "null", "[]string")
        }
        Any(default) => (true, *default, ""),
        Object(_) | ObjectMap(_) => (value.is_object(), "{}", "object"),
        Duration => {
            let nanos =
                parse_duration(value).ok_or_else(|| type_error(name, value, "time.Duration"))?;
            put_text(out, &format_duration(nanos));
            return Ok(());
        }
        OmitEmpty(_) | WithDefault(..) => unreachable!("the caller unwraps these kinds"),
    };

    let empty_object = Map::new();
    match (kind, value) {
        (NumberOr(default), Value::Null) => out.extend_from_slice(default.to_string().as_bytes()),
        (Object(schema), Value::Null) => put_object(schema, &empty_object, out)?,
        (_, Value::Null) => out.extend_from_slice(zero_value.as_bytes()),
        _ if !has_expected_type => return Err(type_error(name, value, expected)),
        (Object(schema), Value::Object(fields)) => put_object(schema, fields, out)?,
        (ObjectMap(schema), Value::Object(items)) => {
            let mut object = ObjectWriter::begin(out);
            for (name, item) in items {
                let fields = item.as_object().ok_or_else(|| type_error(name, item, "object"))?;
                put_object(schema, fields, object.field(name))?;
            }
            object.end();
        }
        _ => put_value(out, value),
    }
    Ok(())
}

/// Parses a duration from a string or a number of nanoseconds.
pub fn parse_duration(value: &Value) -> Option<Nanos> {
    match value {
        Value::Null => Some(Nanos(0)),
        Value::String(text) if text.is_empty() => Some(Nanos(0)),
        Value::String(text) => parse_duration_text(text),
        Value::Number(number) => number.as_u64().map(Nanos),
        _ => None,
    }
}

/// Parses a duration such as `1m30s`. A long text is invalid, because its terms are slow to parse.
pub fn parse_duration_text(text: &str) -> Option<Nanos> {
    const TEXT_MAX: usize = 256;

    if text.len() > TEXT_MAX { None } else { parse_duration_or_zero(text).ok() }
}

/// Formats a duration as Go does.
pub fn format_duration(Nanos(nanos): Nanos) -> String {
    let format_fraction = |unit: u64, name: &str| format!("{}{name}", nanos as f64 / unit as f64);
    match nanos {
        0 => "0s".into(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format_fraction(1_000, "µs"),
        1_000_000..1_000_000_000 => format_fraction(1_000_000, "ms"),
        _ => {
            let minutes = nanos / 60_000_000_000;
            let rest = nanos % 60_000_000_000;
            let seconds = format!("{}s", rest as f64 / 1e9);
            match (minutes / 60, minutes % 60) {
                (0, 0) => seconds,
                (0, minutes) => format!("{minutes}m{seconds}"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
            }
        }
    }
}

/// Parses a request's body, and charges the passes that copy and normalize it.
pub fn parse_body<T: DeserializeOwned>(
    body: &[u8],
    meter: &Meter,
) -> Result<serde_json::Result<T>, Exhausted> {
    const FURTHER_PASSES: usize = 3;

    let work_before = meter.work();
    let result = parse_json(body, meter)?;
    meter.try_charge(FURTHER_PASSES * (meter.work() - work_before))?;
    Ok(result)
}

/// Parses a request body that holds one JSON object.
pub fn decode(body: &[u8], meter: &Meter) -> Result<JsonObject, ApiError> {
    if body.trim_ascii().is_empty() {
        return Err(decode_error("EOF"));
    }
    match parse_body(body, meter)? {
        Ok(Value::Object(object)) => Ok(object),
        Ok(Value::Null) => Ok(Map::new()),
        Ok(_) => Err(decode_error("json: cannot unmarshal it into an object")),
        Err(error) => Err(decode_error(error)),
    }
}

/// Builds a record's body and appends a `Hash` field that covers the body and `extra_parts`.
pub fn hashed_body(
    schema: &'static [Field],
    object: &Value,
    extra_parts: &[&[u8]],
) -> Result<String, String> {
    let mut body = normalize_value(schema, object)?;
    let mut hash = Context::new(&SHA256);
    hash.update(body.as_bytes());
    extra_parts.iter().for_each(|part| hash.update(part));
    body += &format!(",\"Hash\":\"{}\"", STANDARD.encode(hash.finish()));
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalize_json(schema: &'static [Field], json: &str) -> Result<String, String> {
        normalize(schema, &serde_json::from_str(json).unwrap())
    }

    #[test]
    fn missing_fields_get_defaults_and_unknown_fields_are_dropped() {
        let node = normalize_json(NODE, r#"{"meta":{"a":"b"},"Foo":1}"#).unwrap();
        assert_eq!(node, r#""Datacenter":"","TaggedAddresses":null,"Meta":{"a":"b"}"#);
        let service = normalize_json(
            SERVICE,
            r#"{"port":8,"enable_tag_override":true,"Weights":{"Passing":3}}"#,
        )
        .unwrap();
        let expected = r#""Port":8,"Weights":{"Passing":3,"Warning":1},"EnableTagOverride":true"#;
        assert!(service.contains(expected), "{service}");
        assert!(
            normalize_json(SERVICE, r#"{"Port":"x"}"#)
                .unwrap_err()
                .contains("cannot unmarshal string into")
        );
    }

    #[test]
    fn durations_are_formatted_like_go() {
        let check = normalize_json(
            CHECK,
            r#"{"Definition":{"Interval":"90s","Timeout":1500000000,"TTL":"0s"}}"#,
        )
        .unwrap();
        assert!(
            check.ends_with(r#""Definition":{"Interval":"1m30s","Timeout":"1.5s"}"#),
            "{check}"
        );
    }

    #[test]
    fn a_duration_of_very_many_terms_is_invalid() {
        assert_eq!(parse_duration_text(&"1ns".repeat(10)), Some(Nanos(10)));
        assert_eq!(parse_duration_text(&"1ns".repeat(1000)), None);
    }
}
