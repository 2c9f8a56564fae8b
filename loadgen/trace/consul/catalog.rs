//! Services and checks, and their JSON.
//!
//! A replay registers each check as one with a TTL, so that no agent runs a script or probes an
//! address for it. All addresses become the loopback address.

use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use crate::bindings::Bindings;
use crate::mask::Masker;
use crate::record::{Name, Value};

const ADDRESS: &str = "127.0.0.1";
/// The TTL of a check that has none.
const LONG_TTL_MS: u64 = 24 * 3_600_000;
/// Consul's limit for a value of the metadata.
const META_BYTES_MAX: usize = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Status {
    Passing,
    Warning,
    #[default]
    Critical,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub id: Name,
    name: Name,
    tags: Vec<Name>,
    /// Stands for the address, the port and the metadata, so that a change stays a change.
    details: Value,
    pub checks: Vec<Check>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Check {
    /// Empty if the agent derives it from the service.
    pub id: Name,
    pub service: Name,
    status: Status,
    pub output: Value,
    ttl_ms: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    pub node: Name,
    pub service: Option<Service>,
    pub checks: Vec<Check>,
}

/// Consul ignores the case of field names, and its agent also their underscores.
pub fn field<'a>(object: &'a Json, name: &str) -> &'a Json {
    let matches = |key: &str| {
        let letters =
            key.bytes().filter(|&byte| byte != b'_').map(|byte| byte.to_ascii_lowercase());
        letters.eq(name.bytes().map(|byte| byte.to_ascii_lowercase()))
    };
    let found = object.as_object().and_then(|object| object.iter().find(|(key, _)| matches(key)));
    found.map_or(&Json::Null, |(_, value)| value)
}

pub fn text<'a>(object: &'a Json, name: &str) -> &'a [u8] {
    field(object, name).as_str().unwrap_or_default().as_bytes()
}

/// The first of these fields that is not empty.
fn first_text<'a>(object: &'a Json, names: &[&str]) -> &'a [u8] {
    names.iter().map(|name| text(object, name)).find(|text| !text.is_empty()).unwrap_or_default()
}

pub fn items(array: &Json) -> impl Iterator<Item = &Json> {
    array.as_array().into_iter().flatten()
}

/// Parses a duration in Go's notation, such as `1m30s`, into milliseconds. It rounds up.
pub fn parse_duration(mut text: &str) -> Option<u64> {
    const UNITS: [(&str, f64); 7] = [
        ("ns", 1e-6),
        ("us", 1e-3),
        ("µs", 1e-3),
        ("ms", 1.0),
        ("s", 1e3),
        ("m", 6e4),
        ("h", 3.6e6),
    ];

    let mut millis = 0.0;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|letter: char| letter.is_alphabetic())?);
        let (unit, factor) = UNITS.iter().find(|(unit, _)| rest.starts_with(unit))?;
        millis += number.parse::<f64>().ok()? * factor;
        text = &rest[unit.len()..];
    }
    Some(millis.ceil() as u64)
}

/// A duration in JSON is a string, or a number of nanoseconds.
pub fn duration_ms(duration: &Json) -> Option<u64> {
    let nanos = duration.as_u64().map(|nanos| nanos.div_ceil(1_000_000));
    nanos.or_else(|| parse_duration(duration.as_str()?))
}

/// An agent names the checks of a service `service:ID`, or `service:ID:N` if there are several.
/// Returns the service's id and that suffix.
pub fn split_check_id(id: &[u8]) -> Option<(&[u8], &[u8])> {
    let rest = id.strip_prefix(b"service:")?;
    Some(rest.split_at(if matches!(rest, [.., b':', b'1'..=b'9']) {
        rest.len() - 2
    } else {
        rest.len()
    }))
}

/// Applies `map` to the part of a name that a client has chosen.
fn map_label(label: &[u8], map: impl Fn(&[u8]) -> Name) -> Name {
    match split_check_id(label) {
        Some((service, suffix)) => [b"service:", &map(service)[..], suffix].concat(),
        None => map(label),
    }
}

/// A service's own id may end like the suffix of a check, so the mask keeps such an end everywhere.
pub fn mask_label(label: &[u8], masker: &Masker) -> Name {
    map_label(label, |label| match label {
        [rest @ .., b':', digit @ b'1'..=b'9'] => {
            [&masker.label(rest)[..], &[b':', *digit]].concat()
        }
        _ => masker.label(label),
    })
}

pub fn live_label(label: &[u8], bindings: &Bindings) -> String {
    String::from_utf8_lossy(&map_label(label, |label| bindings.live_label(label))).into()
}

/// Like `live_label`, for a name that is absent if it is empty.
pub fn optional_label(label: &[u8], bindings: &Bindings) -> String {
    if label.is_empty() { String::new() } else { live_label(label, bindings) }
}

pub fn filler_text(value: Value) -> String {
    String::from_utf8_lossy(&value.filler()).into()
}

impl Status {
    /// Accepts the names of the statuses and of the agent's endpoints.
    pub fn parse(text: &[u8]) -> Status {
        match text {
            b"passing" | b"pass" => Status::Passing,
            b"warning" | b"warn" => Status::Warning,
            _ => Status::Critical,
        }
    }

    pub fn name(self) -> &'static str {
        ["passing", "warning", "critical"][self as usize]
    }
}

impl Service {
    pub fn parse(json: &Json, masker: &Masker) -> Service {
        let details =
            ["Address", "Port", "Meta"].map(|name| field(json, name).to_string()).concat();
        let tags = items(field(json, "Tags")).filter_map(Json::as_str);

        Service {
            id: mask_label(first_text(json, &["ID", "Name", "Service"]), masker),
            name: mask_label(first_text(json, &["Name", "Service"]), masker),
            tags: tags.map(|tag| masker.label(tag.as_bytes())).collect(),
            details: masker.value(details.as_bytes()),
            checks: Check::parse_all(json, &["CheckID"], masker),
        }
    }

    pub fn values(&self) -> impl Iterator<Item = Value> {
        self.checks.iter().map(|check| check.output).chain([self.details])
    }

    /// `name_field` differs between the agent and the catalog.
    fn to_json(&self, name_field: &str, bindings: &Bindings) -> Json {
        let details = filler_text(self.details);
        let meta = details.as_bytes().chunks(META_BYTES_MAX).enumerate();
        let meta = meta.map(|(index, part)| (format!("m{index}"), String::from_utf8_lossy(part)));

        json!({
            "ID": live_label(&self.id, bindings),
            name_field: live_label(&self.name, bindings),
            "Tags": Json::from_iter(self.tags.iter().map(|tag| String::from_utf8_lossy(tag))),
            "Address": ADDRESS,
            "Port": 1,
            "Meta": Json::from_iter(meta),
        })
    }

    pub fn to_agent_json(&self, bindings: &Bindings) -> Json {
        let check_json = |check: &Check| {
            json!({
                "CheckID": optional_label(&check.id, bindings),
                "Status": check.status.name(),
                "TTL": check.ttl(),
            })
        };

        let mut json = self.to_json("Name", bindings);
        json["Checks"] = self.checks.iter().map(check_json).collect();
        json
    }
}

impl Check {
    /// The first of `id_fields` that is present holds the id.
    pub fn parse(json: &Json, id_fields: &[&str], masker: &Masker) -> Check {
        Check {
            id: mask_label(first_text(json, id_fields), masker),
            service: mask_label(text(json, "ServiceID"), masker),
            status: Status::parse(text(json, "Status")),
            output: masker.value(text(json, "Output")),
            ttl_ms: duration_ms(field(json, "TTL")).unwrap_or(0),
        }
    }

    fn parse_all(parent: &Json, id_fields: &[&str], masker: &Masker) -> Vec<Check> {
        let checks = std::iter::once(field(parent, "Check")).chain(items(field(parent, "Checks")));
        let checks =
            checks.filter(|check| check.as_object().is_some_and(|check| !check.is_empty()));
        checks.map(|check| Check::parse(check, id_fields, masker)).collect()
    }

    fn ttl(&self) -> String {
        format!("{}ms", if self.ttl_ms == 0 { LONG_TTL_MS } else { self.ttl_ms })
    }

    fn to_json(&self, id_field: &str, bindings: &Bindings) -> Json {
        json!({
            id_field: live_label(&self.id, bindings),
            "Name": "replayed",
            "ServiceID": optional_label(&self.service, bindings),
            "Status": self.status.name(),
        })
    }

    pub fn to_agent_json(&self, bindings: &Bindings) -> Json {
        let mut json = self.to_json("ID", bindings);
        json["TTL"] = self.ttl().into();
        json
    }
}

impl Registration {
    pub fn parse(json: &Json, masker: &Masker) -> Registration {
        let service = Some(field(json, "Service")).filter(|service| service.is_object());
        Registration {
            node: mask_label(text(json, "Node"), masker),
            service: service.map(|service| Service::parse(service, masker)),
            checks: Check::parse_all(json, &["CheckID", "Name"], masker),
        }
    }

    pub fn to_json(&self, bindings: &Bindings) -> Json {
        let check_json = |check: &Check| {
            let mut json = check.to_json("CheckID", bindings);
            json["Output"] = filler_text(check.output).into();
            json
        };

        json!({
            "Node": live_label(&self.node, bindings),
            "Address": ADDRESS,
            "Service": self.service.as_ref().map(|service| service.to_json("Service", bindings)),
            "Checks": Json::from_iter(self.checks.iter().map(check_json)),
        })
    }
}
