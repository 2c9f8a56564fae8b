//! Parses check definitions. Either a client refreshes a check within its TTL, or a server probes it.

use quorate_base::Nanos;
use serde_json::{Map, Value};

use crate::host::Host;
use crate::shapes::{self, nanos, shown};

/// The maximum stored size of a check's output, in bytes.
pub const OUTPUT_MAX: usize = 4096;

/// The maximum size of the headers that a check sends, in bytes.
const HEADERS_MAX: usize = 64 << 10;

/// The shortest interval between probes, in nanoseconds.
const INTERVAL_MIN: u64 = 1_000_000_000;
/// The minimum of `DeregisterCriticalServiceAfter`, in nanoseconds.
const GRACE_MIN: u64 = 60_000_000_000;

/// The fields that define a probed check, each with the resulting check type.
const PROBES: &[(&str, &str)] = &[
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
pub struct Definition {
    /// The check's `Type` in responses.
    pub kind: &'static str,
    pub interval: Nanos,
    pub timeout: Nanos,
    pub ttl: u64,
    pub grace: u64,
    /// The value for `Check::probe`.
    pub probe: String,
}

fn is_set(value: &Value) -> bool {
    match value {
        Value::String(text) => !text.is_empty(),
        Value::Array(all) => !all.is_empty(),
        _ => false,
    }
}

/// Whether a check's headers are small enough. A name counts once for each of its values.
pub fn headers_fit(headers: &Value) -> bool {
    let bytes = headers.as_object().into_iter().flatten().flat_map(|(name, values)| {
        values
            .as_array()
            .into_iter()
            .flatten()
            .map(|value| name.len() + value.as_str().map_or(0, str::len) + 4)
    });
    bytes.sum::<usize>() <= HEADERS_MAX
}

/// The client that registers a check.
#[derive(Clone, Copy, Default)]
pub struct Registrant {
    /// Its checks may probe the server's loopback.
    pub is_local: bool,
    /// A hash that identifies its token, if ACLs are on.
    pub client: Option<u64>,
}

impl Registrant {
    /// The same client, for a check of this host.
    pub fn on(mut self, host: &Host) -> Registrant {
        self.is_local &= host.is_here;
        self
    }
}

impl Definition {
    /// Parses and validates a definition. Errors use Consul's wording where possible.
    pub fn read(object: &Map<String, Value>) -> Result<Definition, String> {
        let span = |name| {
            let value = shapes::get(object, name);
            nanos(value).map(|span| span.0).ok_or_else(|| format!("time: invalid duration {value}"))
        };
        let (interval, timeout, ttl) = (span("Interval")?, span("Timeout")?, span("TTL")?);
        let probe = PROBES.iter().find(|(name, _)| is_set(shapes::get(object, name)));
        let is_alias = ["AliasNode", "AliasService"].iter().any(|name| is_set(shapes::get(object, name)));
        let number = |name| shapes::get(object, name).as_u64().unwrap_or(0);
        let why = match (probe, is_alias) {
            _ if interval > 0 && ttl > 0 => "Interval and TTL cannot both be specified",
            (Some(_), _) if interval == 0 => {
                "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or OSService checks"
            }
            (Some(_), true) => "Interval cannot be set for Alias checks",
            (None, true) if ttl > 0 => "TTL must be not be set for Alias checks",
            (None, false) if ttl == 0 => "TTL must be > 0 for TTL checks",
            _ if number("FailuresBeforeWarning") > number("FailuresBeforeCritical") => {
                "FailuresBeforeWarning can't be higher than FailuresBeforeCritical"
            }
            _ if !headers_fit(shapes::get(object, "Header")) => "Header may have at most 64 KiB",
            _ => "",
        };
        if !why.is_empty() {
            return Err(why.into());
        }
        let kind = match (probe, is_alias) {
            (Some((_, kind)), _) => kind,
            (None, true) => "alias",
            (None, false) => "ttl",
        };
        let grace = span("DeregisterCriticalServiceAfter")?;
        Ok(Definition {
            kind,
            interval: Nanos(interval),
            timeout: Nanos(timeout),
            ttl,
            grace: if grace == 0 { 0 } else { grace.max(GRACE_MIN) },
            probe: match kind {
                "ttl" | "docker" | "os_service" => String::new(),
                _ => probe_of(object, kind, interval)?,
            },
        })
    }

    /// Whether the check connects to its target or runs a program. A client agent does that for its own checks.
    pub fn is_probe(&self) -> bool {
        !self.probe.is_empty() && self.kind != "alias"
    }

    /// Records the registrant in the probe's settings.
    pub fn registered_by(mut self, by: Registrant) -> Definition {
        if let Some(client) = by.client.filter(|_| self.is_probe()) {
            self.probe.push_str(&format!(r#","Client":{client}"#));
        }
        if by.is_local && !self.probe.is_empty() {
            self.probe.push_str(r#","Local":true"#);
        }
        self
    }

    /// Parses the definition of a check registered through the catalog. Without a valid one, clients set the status themselves.
    pub fn of_catalog(check: &Map<String, Value>) -> Definition {
        let definition = shapes::get(check, "Definition").as_object();
        definition.and_then(|definition| Definition::read(definition).ok()).unwrap_or_default()
    }
}

/// Normalizes the probe's settings, which the agent and catalog endpoints spell differently.
fn probe_of(object: &Map<String, Value>, kind: &str, interval: u64) -> Result<String, String> {
    let mut object = object.clone();
    object.insert("Kind".into(), kind.into());
    if interval > 0 {
        object.insert("Interval".into(), shown(Nanos(interval.max(INTERVAL_MIN))).into());
    }
    if !is_set(shapes::get(&object, "Args")) {
        object.insert("Args".into(), shapes::get(&object, "ScriptArgs").clone());
    }
    if shapes::get(&object, "H2PingUseTLS").is_null() {
        object.insert("H2PingUseTLS".into(), true.into());
    }
    shapes::body(shapes::PROBE, &object)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(json: &str) -> Result<Definition, String> {
        Definition::read(serde_json::from_str::<Value>(json).unwrap().as_object().unwrap())
    }

    #[test]
    fn definitions_are_told_apart_and_bad_ones_refused() {
        let ttl = read(r#"{"ttl":"10s","deregister_critical_service_after":"5s"}"#).unwrap();
        assert_eq!((ttl.kind, ttl.ttl, ttl.grace), ("ttl", 10_000_000_000, 60_000_000_000));
        let http =
            read(r#"{"HTTP":"http://a","Interval":"10ms","Timeout":2000000000,"Local":true}"#).unwrap();
        let probe = r#""Kind":"http","Interval":"1s","Timeout":"2s","HTTP":"http://a","H2PingUseTLS":true"#;
        assert_eq!((http.kind, &http.probe[..]), ("http", probe));
        let docker = read(r#"{"DockerContainerID":"x","Args":["a"],"Interval":"1s"}"#).unwrap();
        assert_eq!((docker.kind, &docker.probe[..]), ("docker", ""), "Docker checks are not probed");
        for (bad, why) in [
            ("{}", "TTL must be > 0"),
            (r#"{"TCP":"a:1"}"#, "Interval must be > 0"),
            (r#"{"TCP":"a:1","Interval":"1s","TTL":"1s"}"#, "cannot both be"),
            (r#"{"AliasService":"a","TTL":"1s"}"#, "TTL must be not be set"),
            (r#"{"TTL":"x"}"#, "invalid duration"),
        ] {
            assert!(read(bad).unwrap_err().contains(why), "{bad}");
        }
    }
}
