//! Parses a probe's settings from the check's record.

use quorate_base::Nanos;
use quorate_base::checksum::hash64;
use quorate_base::meter::{Exhausted, Meter, Rate};
use serde_json::Value;

use super::http::{HttpProbe, Url, split_host_port, tls_settings};
use super::protocols::Protocol;
use crate::door::definitions::headers_fit;
use crate::door::json::JsonObject;
use crate::door::records::parse_fields;
use crate::door::schema::{parse_duration, string_list, text};
use crate::probe::Endpoint;

/// The timeout of a probe whose check sets none. Scripts use `SCRIPT_TIMEOUT` instead.
const DEFAULT_TIMEOUT: Nanos = Nanos(10_000_000_000);
const SCRIPT_TIMEOUT: Nanos = Nanos(30_000_000_000);
/// The interval at which the servers test whether a host is reachable.
const HOST_INTERVAL: Nanos = Nanos(5_000_000_000);
/// The port at which hosts are probed. The port need not be open, because "connection refused" also
/// proves that the host is up.
const HOST_PORT: u16 = 8500;

/// The work of building a plan, besides parsing its JSON.
const PLAN_COST: usize = 8 << 10;

#[derive(Clone, Debug, Default)]
pub struct ProbePlan {
    pub protocol: Protocol,
    pub rules: ProbeRules,
}

/// The part of a plan that has a fixed size. A `CheckTracker` keeps only this part.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProbeRules {
    pub is_host: bool,
    pub is_alias: bool,
    pub interval: Nanos,
    pub timeout: Nanos,
    /// Whether the client that registered the check may probe the server's loopback addresses. See
    /// `Registrant::is_local`.
    pub is_local: bool,
    /// A hash of the token that registered the check or, if there was no token, of the name of the
    /// check's node. It identifies the client in `ProbeSlots`.
    pub client: u64,
    /// A hash of the probed host and port, or of the script's program. It identifies the target in
    /// `ProbeSlots`.
    pub target: u64,
    /// The number of consecutive successes after which the check becomes passing.
    pub success_threshold: u64,
    /// The number of consecutive failures after which the check has a warning.
    pub warning_threshold: u64,
    /// The number of consecutive failures after which the check becomes critical.
    pub critical_threshold: u64,
}

/// Whether `host` refers to the local machine: `localhost`, a loopback or unspecified address, or
/// an empty name.
fn is_localhost(host: &str) -> bool {
    let address = host.parse::<std::net::IpAddr>();
    host.is_empty()
        || host.eq_ignore_ascii_case("localhost")
        || address
            .is_ok_and(|address| address.to_canonical().is_loopback() || address.is_unspecified())
}

fn parse_headers(object: &JsonObject) -> Vec<(String, String)> {
    // Ignore oversized headers. Checks stored by release 0.3.0 may have headers of any size.
    let header =
        object.get("Header").filter(|header| headers_fit(header)).and_then(Value::as_object);
    let mut headers = Vec::new();
    for (name, values) in header.into_iter().flatten() {
        // Drop internal headers, so that a check cannot impersonate a client agent or another
        // datacenter.
        if name.to_ascii_lowercase().contains("x-quorate-") {
            continue;
        }
        let values = values.as_array().into_iter().flatten().filter_map(Value::as_str);
        headers.extend(values.map(|value| (name.clone(), value.to_owned())));
    }
    // A line break in a header could inject another request.
    headers.retain(|(name, value)| !format!("{name}{value}").contains(['\r', '\n', '\0']));
    headers
}

/// The JSON fields of a probe. A missing or malformed field reads as its zero value.
struct Settings(JsonObject);

impl Settings {
    fn text(&self, name: &str) -> String {
        text(&self.0, name).unwrap_or_default().to_owned()
    }

    fn flag(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|value| *value == true)
    }

    fn duration(&self, name: &str) -> Nanos {
        parse_duration(self.0.get(name).unwrap_or(&Value::Null)).unwrap_or_default()
    }

    fn number(&self, name: &str) -> Option<u64> {
        self.0.get(name).and_then(Value::as_u64)
    }

    /// `address` is that of the check's node. `host_override` returns the host to connect to in
    /// place of a given one, if there is any.
    fn protocol(&self, address: &str, host_override: impl Fn(&str) -> Option<String>) -> Protocol {
        let kind = self.text("Kind");
        let server_name = self.text("TLSServerName");
        let skip_verify = self.flag("TLSSkipVerify");
        let target = match &kind[..] {
            "http" | "tcp" | "udp" | "grpc" | "h2ping" => self.text(&kind.to_ascii_uppercase()),
            "host" => format!("{address}:{HOST_PORT}"),
            _ => String::new(),
        };

        let (host, port) =
            split_host_port(target.split('/').next().unwrap_or_default(), 0).unwrap_or_default();
        let is_tls = kind == "grpc" && self.flag("GRPCUseTLS")
            || kind == "h2ping" && self.flag("H2PingUseTLS");
        let tls = tls_settings(is_tls, &server_name, skip_verify, true);
        let destination = Endpoint {
            host: host_override(&host).unwrap_or(host),
            port,
            is_udp: kind == "udp",
            tls,
        };

        let method = Some(self.text("Method")).filter(|method| !method.is_empty());
        let http = HttpProbe {
            method: method.unwrap_or("GET".into()),
            headers: parse_headers(&self.0),
            body: self.text("Body"),
            disable_redirects: self.flag("DisableRedirects"),
            host_override: Url::parse(&target).and_then(|url| host_override(&url.host)),
            url: target.clone(),
            server_name,
            skip_verify,
            ..HttpProbe::default()
        };

        let args = string_list(&self.0, "Args").ok().flatten().unwrap_or_default();
        let args = args.into_iter().map(Into::into).collect();
        Protocol { kind, target, args, http, destination }
    }
}

impl ProbePlan {
    /// Parses the JSON fields in `probe`. `node` and `address` are the name and address of the
    /// check's node. `is_local_node` is true if that node is this server's.
    pub fn parse(
        probe: &str,
        node: &str,
        address: &str,
        is_local_node: bool,
        meter: &Meter,
    ) -> Result<ProbePlan, Exhausted> {
        let settings = Settings(parse_fields(probe, meter)?);
        meter.charge(PLAN_COST + Rate::PARSE.cost(probe.len() + address.len()));
        let is_local = settings.flag("Local");
        let host_override = |host: &str| {
            (is_localhost(host) && !(is_local && is_local_node)).then(|| address.to_owned())
        };
        let protocol = settings.protocol(address, host_override);
        let Protocol { kind, target, args, destination, .. } = &protocol;
        let endpoint = match Url::parse(target) {
            Some(url) => (host_override(&url.host).unwrap_or(url.host), url.port),
            None => (destination.host.clone(), destination.port),
        };

        let default_timeout = if kind == "script" { SCRIPT_TIMEOUT } else { DEFAULT_TIMEOUT };
        let timeout = Some(settings.duration("Timeout")).filter(|timeout| timeout.0 > 0);
        let warning_threshold = settings.number("FailuresBeforeWarning").filter(|count| *count > 0);
        let critical_threshold = settings.number("FailuresBeforeCritical").unwrap_or(0);

        let rules = ProbeRules {
            is_host: kind == "host",
            is_alias: kind == "alias",
            client: settings.number("Client").unwrap_or_else(|| hash64(node.as_bytes())),
            target: hash64(format!("{endpoint:?} {:?}", args.first()).as_bytes()),
            interval: if kind == "host" { HOST_INTERVAL } else { settings.duration("Interval") },
            timeout: timeout.unwrap_or(default_timeout),
            is_local,
            success_threshold: settings.number("SuccessBeforePassing").unwrap_or(0),
            warning_threshold: warning_threshold.unwrap_or(critical_threshold),
            critical_threshold,
        };
        Ok(ProbePlan { protocol, rules })
    }
}

/// The node and the service that an alias check mirrors. `node` is the alias's own node.
pub fn alias_target(probe: &str, node: &str, meter: &Meter) -> Result<(String, String), Exhausted> {
    let settings = Settings(parse_fields(probe, meter)?);
    let target_node = Some(settings.text("AliasNode")).filter(|name| !name.is_empty());
    Ok((target_node.unwrap_or_else(|| node.into()), settings.text("AliasService")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn localhost_is_the_host_that_registered_the_check() {
        let parse_protocol = |probe: &str, is_local_node| {
            ProbePlan::parse(probe, "n", "10.0.0.7", is_local_node, &Meter::unlimited())
                .unwrap()
                .protocol
        };
        let tcp_host = |target: &str, extra_fields: &str, is_local_node| {
            parse_protocol(
                &format!(r#""Kind":"tcp","TCP":"{target}"{extra_fields}"#),
                is_local_node,
            )
            .destination
            .host
        };
        for target in ["localhost:1", "127.0.0.1:1", "127.1.1.1:1", "[::1]:1", "0.0.0.0:1", ":1"] {
            assert_eq!(tcp_host(target, "", true), "10.0.0.7", "{target}");
            assert_eq!(tcp_host(target, r#","Local":true"#, false), "10.0.0.7", "{target}");
        }
        assert_eq!(tcp_host("localhost:1", r#","Local":true"#, true), "localhost");
        assert_eq!(tcp_host("10.0.0.8:1", "", false), "10.0.0.8");
        let http = parse_protocol(r#""Kind":"http","HTTP":"http://localhost:9/x""#, false).http;
        assert_eq!(http.host_override.as_deref(), Some("10.0.0.7"));
    }

    #[test]
    fn headers_cannot_contain_line_breaks() {
        let probe = r#""Kind":"http","HTTP":"http://a","Header":{"A":["1","2"],"B":["x\r\nC: y"]}"#;
        let headers = ProbePlan::parse(probe, "n", "", false, &Meter::unlimited())
            .unwrap()
            .protocol
            .http
            .headers;
        assert_eq!(headers, [("A".to_string(), "1".to_string()), ("A".into(), "2".into())]);
    }
}
