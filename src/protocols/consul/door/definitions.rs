//! Parses check definitions. A check is either refreshed by a client within its TTL, or probed by a
//! server.

use quorate_base::Nanos;
use serde_json::Value;

use crate::door::json::JsonObject;
use crate::door::schema::{self, format_duration, parse_duration};

/// The maximum stored size of a check's output, in bytes.
pub const OUTPUT_MAX: usize = 4096;

/// The maximum size of the headers that a check sends, in bytes.
const HEADERS_MAX: usize = 64 << 10;
const HEADER_LINES_MAX: usize = 64;

/// The shortest interval between probes, in nanoseconds.
const INTERVAL_MIN_NS: u64 = 1_000_000_000;
/// The smallest effective value of `DeregisterCriticalServiceAfter`, in nanoseconds. Smaller values
/// other than 0 are raised to it.
const DEREGISTER_AFTER_MIN_NS: u64 = 60_000_000_000;

/// The JSON fields that make a check a probed check, each with the check type that it implies.
const PROBE_FIELDS: &[(&str, &str)] = &[
    ("GRPC", "grpc"),
    ("HTTP", "http"),
    ("TCP", "tcp"),
    ("UDP", "udp"),
    ("H2PING", "h2ping"),
    ("OSService", "os_service"),
    ("DockerContainerID", "docker"),
    ("Args", "script"),
    ("ScriptArgs", "script"),
];

#[derive(Debug, Default, PartialEq, Eq)]
pub struct CheckDefinition {
    /// The check's `Type` in responses.
    pub kind: &'static str,
    pub interval: Nanos,
    pub timeout: Nanos,
    pub ttl: u64,
    pub deregister_after: u64,
    /// The probe's settings as JSON fields, to be stored in `Check::probe`. Empty for TTL, Docker
    /// and OS service checks.
    pub probe: String,
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        _ => false,
    }
}

/// Whether the HTTP headers of a check are within their limits. A header's name counts once for
/// each of its values.
pub fn headers_fit(headers: &Value) -> bool {
    let line_lengths = headers.as_object().into_iter().flatten().flat_map(|(name, values)| {
        values
            .as_array()
            .into_iter()
            .flatten()
            .map(|value| name.len() + value.as_str().map_or(0, str::len) + 4)
    });
    let (count, bytes) = line_lengths.fold((0, 0), |(count, bytes), len| (count + 1, bytes + len));
    count <= HEADER_LINES_MAX && bytes <= HEADERS_MAX
}

/// The client that registers a check.
#[derive(Clone, Copy, Default)]
pub struct Registrant {
    /// Whether the client's checks may probe the server's loopback addresses.
    pub is_local: bool,
    /// A hash of the client's token, if ACLs are enabled.
    pub client: Option<u64>,
}

impl CheckDefinition {
    /// Parses and validates a definition. Errors use Consul's wording where possible.
    pub fn parse(object: &JsonObject) -> Result<CheckDefinition, String> {
        let read_duration_ns = |name| {
            let value = schema::get(object, name);
            parse_duration(value)
                .map(|duration| duration.0)
                .ok_or_else(|| format!("time: invalid duration {value}"))
        };

        let interval = read_duration_ns("Interval")?;
        let timeout = read_duration_ns("Timeout")?;
        let ttl = read_duration_ns("TTL")?;
        let probe = PROBE_FIELDS.iter().find(|(name, _)| is_set(schema::get(object, name)));

        let is_alias =
            ["AliasNode", "AliasService"].iter().any(|name| is_set(schema::get(object, name)));
        let read_number = |name| schema::get(object, name).as_u64().unwrap_or(0);
        let error = match (probe, is_alias) {
            _ if interval > 0 && ttl > 0 => "Interval and TTL cannot both be specified",
            (Some(_), _) if interval == 0 => {
                "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"
            }
            (Some(_), true) => "Interval cannot be set for Alias checks",
            (None, true) if ttl > 0 => "TTL must be not be set for Alias checks",
            (None, false) if ttl == 0 => "TTL must be > 0 for TTL checks",
            _ if read_number("FailuresBeforeWarning") > read_number("FailuresBeforeCritical") => {
                "FailuresBeforeWarning can't be higher than FailuresBeforeCritical"
            }
            _ if !headers_fit(schema::get(object, "Header")) => {
                "Header may have at most 64 KiB and 64 values"
            }
            _ => "",
        };
        if !error.is_empty() {
            return Err(error.into());
        }

        let kind = match (probe, is_alias) {
            (Some((_, kind)), _) => kind,
            (None, true) => "alias",
            (None, false) => "ttl",
        };
        let deregister_after = match read_duration_ns("DeregisterCriticalServiceAfter")? {
            0 => 0,
            delay_ns => delay_ns.max(DEREGISTER_AFTER_MIN_NS),
        };
        Ok(CheckDefinition {
            kind,
            interval: Nanos(interval),
            timeout: Nanos(timeout),
            ttl,
            deregister_after,
            probe: match kind {
                "ttl" | "docker" | "os_service" => String::new(),
                _ => probe_settings(object, kind, interval)?,
            },
        })
    }

    /// Whether the check connects to its target or runs a program. A client agent runs such checks
    /// itself.
    pub fn is_probe(&self) -> bool {
        !self.probe.is_empty() && self.kind != "alias"
    }

    /// Records the registrant in the probe's settings.
    pub fn registered_by(mut self, registrant: Registrant) -> CheckDefinition {
        if let Some(client) = registrant.client.filter(|_| self.is_probe()) {
            self.probe.push_str(&format!(r#","Client":{client}"#));
        }
        if registrant.is_local && !self.probe.is_empty() {
            self.probe.push_str(r#","Local":true"#);
        }
        self
    }

    /// Parses the definition of a check registered through the catalog. A check with an invalid
    /// definition is not probed.
    pub fn from_catalog_check(check: &JsonObject) -> CheckDefinition {
        let definition = schema::get(check, "Definition").as_object();
        definition
            .and_then(|definition| CheckDefinition::parse(definition).ok())
            .unwrap_or_default()
    }
}

/// Normalizes the probe's settings, which the agent and catalog endpoints spell differently.
fn probe_settings(object: &JsonObject, kind: &str, interval: u64) -> Result<String, String> {
    let mut object = object.clone();
    object.insert("Kind".into(), kind.into());
    if interval > 0 {
        object.insert(
            "Interval".into(),
            format_duration(Nanos(interval.max(INTERVAL_MIN_NS))).into(),
        );
    }
    if !is_set(schema::get(&object, "Args")) {
        object.insert("Args".into(), schema::get(&object, "ScriptArgs").clone());
    }
    if schema::get(&object, "H2PingUseTLS").is_null() {
        object.insert("H2PingUseTLS".into(), true.into());
    }
    schema::normalize(schema::PROBE, &object)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(json: &str) -> Result<CheckDefinition, String> {
        CheckDefinition::parse(&serde_json::from_str(json).unwrap())
    }

    #[test]
    fn parses_check_kinds_and_rejects_invalid_definitions() {
        let ttl_check = parse(r#"{"ttl":"10s","deregister_critical_service_after":"5s"}"#).unwrap();
        assert_eq!(
            (ttl_check.kind, ttl_check.ttl, ttl_check.deregister_after),
            ("ttl", 10_000_000_000, 60_000_000_000)
        );
        let http_check =
            parse(r#"{"HTTP":"http://a","Interval":"10ms","Timeout":2000000000,"Local":true}"#)
                .unwrap();
        let probe =
            r#""Kind":"http","Interval":"1s","Timeout":"2s","HTTP":"http://a","H2PingUseTLS":true"#;
        assert_eq!((http_check.kind, &http_check.probe[..]), ("http", probe));
        let docker_check =
            parse(r#"{"DockerContainerID":"x","Args":["a"],"Interval":"1s"}"#).unwrap();
        assert_eq!(
            (docker_check.kind, &docker_check.probe[..]),
            ("docker", ""),
            "Docker checks are not probed"
        );
        for (input, error) in [
            ("{}", "TTL must be > 0"),
            (r#"{"TCP":"a:1"}"#, "Interval must be > 0"),
            (r#"{"TCP":"a:1","Interval":"1s","TTL":"1s"}"#, "cannot both be"),
            (r#"{"AliasService":"a","TTL":"1s"}"#, "TTL must be not be set"),
            (r#"{"TTL":"x"}"#, "invalid duration"),
        ] {
            assert!(parse(input).unwrap_err().contains(error), "{input}");
        }
    }
}
