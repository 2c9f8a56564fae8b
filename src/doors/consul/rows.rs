//! The fields that a `?filter` expression may refer to, for each kind of row.

use quorate_wire::filter::Shape::{self, Bool, List, Map, Struct, Text, Texts, Whole};
use quorate_wire::filter::{Fields, Filter};
use serde_json::Value;

use crate::json::put_value;
use crate::progress::{Progress, ReadResult};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;

const ADDRESSES: Shape = Map(&Struct(&[("Address", Text), ("Port", Whole)]));
const WEIGHTS: Shape = Struct(&[("Passing", Whole), ("Warning", Whole)]);

pub const NODE: &Fields = &[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("Meta", Map(&Text)),
];

pub const SERVICE: &Fields = &[
    ("Kind", Text),
    ("ID", Text),
    ("Service", Text),
    ("Tags", Texts),
    ("Address", Text),
    ("TaggedAddresses", ADDRESSES),
    ("Meta", Map(&Text)),
    ("Port", Whole),
    ("SocketPath", Text),
    ("Weights", WEIGHTS),
    ("EnableTagOverride", Bool),
];

pub const CHECK: &Fields = &[
    ("Node", Text),
    ("CheckID", Text),
    ("Name", Text),
    ("Status", Text),
    ("Notes", Text),
    ("Output", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", Texts),
    ("Type", Text),
];

pub const MEMBER: &Fields =
    &[("Name", Text), ("Addr", Text), ("Port", Whole), ("Tags", Map(&Text)), ("Status", Whole)];

/// A row of `/v1/catalog/service/`.
pub const INSTANCE: &Fields = &[
    ("ID", Text),
    ("Node", Text),
    ("Address", Text),
    ("Datacenter", Text),
    ("TaggedAddresses", Map(&Text)),
    ("NodeMeta", Map(&Text)),
    ("ServiceKind", Text),
    ("ServiceID", Text),
    ("ServiceName", Text),
    ("ServiceTags", Texts),
    ("ServiceAddress", Text),
    ("ServiceTaggedAddresses", ADDRESSES),
    ("ServiceWeights", WEIGHTS),
    ("ServiceMeta", Map(&Text)),
    ("ServicePort", Whole),
    ("ServiceSocketPath", Text),
    ("ServiceEnableTagOverride", Bool),
];

/// A row of `/v1/health/service/`.
pub const HEALTH: &Fields = &[("Node", Struct(NODE)), ("Service", Struct(SERVICE)), ("Checks", List(CHECK))];

/// Applies `?filter` to a finished body, which is an array or an object of rows.
pub fn retain(request: &Request, fields: &'static Fields, reply: &mut Reply) -> ReadResult {
    let Some(text) = request.param("filter").filter(|text| !text.is_empty()) else {
        return Ok(Progress::Done);
    };
    let filter = Filter::new(&text, fields).map_err(|why| Refused::new(500, why))?;
    let mut rows = serde_json::from_slice(&reply.body).unwrap_or_default();
    match &mut rows {
        Value::Array(all) => all.retain(|row| filter.fits(row)),
        Value::Object(all) => all.retain(|_, row| filter.fits(row)),
        _ => {}
    }
    reply.body.clear();
    put_value(&mut reply.body, &rows);
    Ok(Progress::Done)
}
