//! Parses a probe's settings from the check's record.

use quorate_base::Nanos;
use quorate_base::sum::hash64;
use quorate_door::probe::Place;
use serde_json::{Map, Value};

use super::http::{Http, Url, split, tls};
use super::protocols::Protocol;
use crate::definitions::headers_fit;
use crate::records::fields;
use crate::shapes::{nanos, text, texts};

/// Defaults for settings that a check omits.
const TIMEOUT: Nanos = Nanos(10_000_000_000);
const SCRIPT_TIMEOUT: Nanos = Nanos(30_000_000_000);
const HOST_INTERVAL: Nanos = Nanos(5_000_000_000);
/// The port at which hosts are probed. It need not be open, since a refusal also proves that the host is up.
const HOST_PORT: u16 = 8500;

#[derive(Clone, Debug, Default)]
pub struct Plan {
    pub protocol: Protocol,
    pub interval: Nanos,
    pub timeout: Nanos,
    /// See `Registrant::is_local`.
    pub is_local: bool,
    /// A hash of the token that registered the check, or else of the name of its node.
    pub client: u64,
    /// A hash of the host and port that it probes, or of its program.
    pub target: u64,
    /// The number of consecutive results needed to change to passing, warning and critical.
    pub successes: u64,
    pub warnings: u64,
    pub failures: u64,
    /// The node and service that an alias check mirrors.
    pub alias: Option<(String, String)>,
}

/// Whether `host` is `localhost` or an equivalent.
fn is_localhost(host: &str) -> bool {
    let address = host.parse::<std::net::IpAddr>();
    host.is_empty()
        || host.eq_ignore_ascii_case("localhost")
        || address.is_ok_and(|address| address.to_canonical().is_loopback() || address.is_unspecified())
}

fn headers(object: &Map<String, Value>) -> Vec<(String, String)> {
    // Release 0.3.0 has stored checks with headers of any size.
    let all =
        object.get("Header").filter(|all| headers_fit(all)).and_then(Value::as_object).into_iter().flatten();
    let each = |(name, values): (&String, &Value)| {
        let values = values.as_array().cloned().unwrap_or_default();
        values
            .into_iter()
            .filter_map(|value| Some((name.clone(), value.as_str()?.into())))
            .collect::<Vec<_>>()
    };
    // A line break in a header could inject another request.
    let is_one_line =
        |(name, value): &(String, String)| !format!("{name}{value}").contains(['\r', '\n', '\0']);
    // A check must not pass for a client agent or another datacenter.
    let all = all.filter(|(name, _)| !name.to_ascii_lowercase().contains("x-quorate-"));
    all.flat_map(each).filter(is_one_line).collect()
}

impl Plan {
    /// `address` is the address of the check's node. `is_own` is true if that node is this server's.
    pub fn read(probe: &str, node: &str, address: &str, is_own: bool) -> Plan {
        let object = fields(probe);
        let string = |name| text(&object, name).unwrap_or_default().to_owned();
        let flag = |name| object.get(name).is_some_and(|value| *value == true);
        let span = |name| nanos(object.get(name).unwrap_or(&Value::Null)).unwrap_or_default();
        let number = |name| object.get(name).and_then(Value::as_u64).unwrap_or(0);
        let (kind, is_local) = (string("Kind"), flag("Local"));
        let instead = |host: &str| (is_localhost(host) && !(is_local && is_own)).then(|| address.to_owned());
        let place = |target: &str, is_udp| {
            let (host, port) = split(target.split('/').next().unwrap_or_default(), 0).unwrap_or_default();
            Place { host: instead(&host).unwrap_or(host), port, is_udp, tls: None }
        };
        let (name, trusts_all) = (string("TLSServerName"), flag("TLSSkipVerify"));
        let target = match &kind[..] {
            "http" => string("HTTP"),
            "tcp" => string("TCP"),
            "udp" => string("UDP"),
            "grpc" => string("GRPC"),
            "h2ping" => string("H2PING"),
            "host" => format!("{address}:{HOST_PORT}"),
            _ => String::new(),
        };
        let mut place = place(&target, kind == "udp");
        let is_tls = kind == "grpc" && flag("GRPCUseTLS") || kind == "h2ping" && flag("H2PingUseTLS");
        place.tls = tls(is_tls, &name, trusts_all, true);
        let method = Some(string("Method")).filter(|method| !method.is_empty());
        let http = Http {
            method: method.unwrap_or("GET".into()),
            headers: headers(&object),
            body: string("Body"),
            stays: flag("DisableRedirects"),
            instead: Url::parse(&target).and_then(|url| instead(&url.host)),
            url: target.clone(),
            name,
            trusts_all,
            ..Http::default()
        };
        let args = texts(&object, "Args").ok().flatten().unwrap_or_default();
        let default = if kind == "script" { SCRIPT_TIMEOUT } else { TIMEOUT };
        let timeout = Some(span("Timeout")).filter(|timeout| timeout.0 > 0).unwrap_or(default);
        let alias = (kind == "alias").then(|| {
            let of = string("AliasNode");
            (if of.is_empty() { node.into() } else { of }, string("AliasService"))
        });
        let (warnings, failures) = (number("FailuresBeforeWarning"), number("FailuresBeforeCritical"));
        let endpoint = match Url::parse(&target) {
            Some(url) => (instead(&url.host).unwrap_or(url.host), url.port),
            None => (place.host.clone(), place.port),
        };
        Plan {
            client: object.get("Client").and_then(Value::as_u64).unwrap_or_else(|| hash64(node.as_bytes())),
            target: hash64(format!("{endpoint:?} {:?}", args.first()).as_bytes()),
            interval: if kind == "host" { HOST_INTERVAL } else { span("Interval") },
            timeout,
            is_local,
            successes: number("SuccessBeforePassing"),
            warnings: if warnings == 0 { failures } else { warnings },
            failures,
            alias,
            protocol: Protocol {
                args: args.into_iter().map(Into::into).collect(),
                kind,
                target,
                http,
                place,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn localhost_is_the_host_that_registered_the_check() {
        let plan = |probe: &str, is_own| Plan::read(probe, "n", "10.0.0.7", is_own).protocol;
        let tcp = |target: &str, more: &str, is_own| {
            plan(&format!(r#""Kind":"tcp","TCP":"{target}"{more}"#), is_own).place.host
        };
        for target in ["localhost:1", "127.0.0.1:1", "127.1.1.1:1", "[::1]:1", "0.0.0.0:1", ":1"] {
            assert_eq!(tcp(target, "", true), "10.0.0.7", "{target}");
            assert_eq!(tcp(target, r#","Local":true"#, false), "10.0.0.7", "{target}");
        }
        assert_eq!(tcp("localhost:1", r#","Local":true"#, true), "localhost");
        assert_eq!(tcp("10.0.0.8:1", "", false), "10.0.0.8");
        let http = plan(r#""Kind":"http","HTTP":"http://localhost:9/x""#, false).http;
        assert_eq!(http.instead.as_deref(), Some("10.0.0.7"));
    }

    #[test]
    fn headers_cannot_contain_line_breaks() {
        let probe = r#""Kind":"http","HTTP":"http://a","Header":{"A":["1","2"],"B":["x\r\nC: y"]}"#;
        let all = Plan::read(probe, "n", "", false).protocol.http.headers;
        assert_eq!(all, [("A".to_string(), "1".to_string()), ("A".into(), "2".into())]);
    }
}
