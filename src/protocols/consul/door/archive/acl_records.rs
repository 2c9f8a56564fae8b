//! Converts policies, roles, tokens, auth methods and binding rules to and from the records of a
//! Consul snapshot.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_base::meter::{Exhausted, Meter};
use quorate_observe::date;
use quorate_tables::access::ReadError;
use serde_json::{Map, Value as Json};

use super::format::{number_field, string_field};
use crate::codecs::msgpack::{Value, put_json, put_map_header, put_raw};
use crate::codecs::parse_json;
use crate::door::error::{ApiError, ok_unless_exhausted};
use crate::door::identities::identity_rules;
use crate::door::ops::Ops;
use crate::door::policies::compile;
use crate::door::records::parse_uuid;
use crate::door::schema::{self, hashed_body};
use crate::door::{acl, auth_methods};
use crate::realm::Reader;
use crate::realm::acl::AclKind;
use crate::realm::ops::{Op, Verb};
use crate::realm::records::{Grant, Id};

/// The number of seconds between the start of year 1, from which Go counts time, and the Unix
/// epoch.
const GO_EPOCH_OFFSET_S: u64 = 62_135_596_800;

/// Consul's record types, indexed by `AclKind`.
const RECORD_TYPES: [u8; 5] = [19, 23, 17, 27, 25];

pub fn acl_kind(record_type: u8) -> Option<AclKind> {
    AclKind::ALL.into_iter().find(|kind| RECORD_TYPES[*kind as usize] == record_type)
}

/// Encodes Unix milliseconds in Go's binary time format: a version byte, seconds, nanoseconds and
/// the marker for UTC.
fn encode_go_time(ms: u64) -> Vec<u8> {
    let seconds = GO_EPOCH_OFFSET_S + ms / 1000;
    let nanos = (ms % 1000 * 1_000_000) as u32;
    [&[1][..], &seconds.to_be_bytes(), &nanos.to_be_bytes(), &[0xff, 0xff]].concat()
}

/// Decodes a time in Go's binary format to Unix milliseconds.
fn decode_go_time(bytes: &[u8]) -> Option<u64> {
    let (seconds, rest) = bytes.get(1..)?.split_first_chunk()?;
    let nanos = u32::from_be_bytes(*rest.first_chunk()?);
    let seconds = u64::from_be_bytes(*seconds).checked_sub(GO_EPOCH_OFFSET_S)?;
    Some(seconds.saturating_mul(1000).saturating_add(u64::from(nanos) / 1_000_000))
}

/// Writes an ACL record of any kind in Consul's snapshot format. `key` is the record's key in its
/// table: one byte for the kind, followed by the id.
pub fn export(
    out: &mut Vec<u8>,
    state: Reader<'_>,
    key: &[u8],
    grant: &Grant<'_>,
) -> Result<(), ReadError> {
    let Some((kind, id)) = key.split_first() else { return Ok(()) };
    let id: &Id = id.try_into().unwrap_or(&[0; 16]);
    let kind = AclKind::ALL[usize::from(*kind)];
    let mut json = Vec::new();
    acl::put_record(&mut json, kind, id, grant, &state.linked_names(grant)?, true);
    let fields: Map<String, Json> = parse_json(&json, state.meter())?.unwrap_or_default();
    out.push(RECORD_TYPES[kind as usize]);
    put_map_header(out, fields.len());
    for (name, value) in &fields {
        put_raw(out, name.as_bytes());
        let text = value.as_str().unwrap_or_default();
        match &**name {
            "Hash" => put_raw(out, &STANDARD.decode(text).unwrap_or_default()),
            "CreateTime" | "ExpirationTime" => {
                put_raw(out, &encode_go_time(date::parse(text).unwrap_or(0)))
            }
            "MaxTokenTTL" => {
                put_json(out, &schema::parse_duration(value).unwrap_or_default().0.into())
            }
            _ => put_json(out, value),
        }
    }
    Ok(())
}

/// Appends the operations that restore an ACL record of the given kind. Returns `None` if the
/// record is invalid.
pub fn import(
    kind: AclKind,
    value: &Value<'_>,
    datacenter: &str,
    ops: &mut Ops,
    meter: &Meter,
) -> Result<Option<()>, Exhausted> {
    ok_unless_exhausted(convert(kind, value, datacenter, ops, meter))
}

fn convert(
    kind: AclKind,
    value: &Value<'_>,
    datacenter: &str,
    ops: &mut Ops,
    meter: &Meter,
) -> Result<(), ApiError> {
    let invalid = || ApiError::new(500, "the record is invalid");
    let object = value.to_json();
    let fields = object.as_object().ok_or_else(invalid)?;
    let text = |name| string_field(&object, name);
    let id = match kind {
        AclKind::AuthMethod => auth_methods::method_id(text("Name")),
        AclKind::Token => parse_uuid(text("AccessorID")).ok_or_else(invalid)?,
        _ => parse_uuid(text("ID")).ok_or_else(invalid)?,
    };

    let collect_linked_ids = |name: &str| -> Vec<u8> {
        let items = object[name].as_array().into_iter().flatten();
        items.filter_map(|link| parse_uuid(string_field(link, "ID"))).flatten().collect()
    };
    let policies = collect_linked_ids("Policies");
    let roles = collect_linked_ids("Roles");

    let (schema, name, rules) = match kind {
        AclKind::Policy if !acl::applies_in(fields, datacenter)? => {
            (schema::POLICY, text("Name"), Ok(Vec::new()))
        }
        AclKind::Policy => (schema::POLICY, text("Name"), compile(text("Rules"), meter)),
        AclKind::Role => {
            (schema::ROLE, text("Name"), identity_rules(fields, "role", datacenter, meter))
        }
        AclKind::Token => {
            (schema::TOKEN, text("SecretID"), identity_rules(fields, "token", datacenter, meter))
        }
        AclKind::AuthMethod => (schema::AUTH_METHOD, text("Name"), Ok(Vec::new())),
        AclKind::BindingRule => (schema::BINDING_RULE, text("ID"), Ok(Vec::new())),
    };

    let body = match kind {
        AclKind::AuthMethod | AclKind::BindingRule => schema::normalize(schema, fields),
        _ => hashed_body(schema, &object, &[&policies, &roles]),
    };
    let rules = &rules?;
    let body = &body?;
    let expires_ms = decode_go_time(value.get("ExpirationTime").as_bytes()).unwrap_or(0);

    ops.push(&Op::SetIndexes(
        number_field(&object, "CreateIndex"),
        number_field(&object, "ModifyIndex"),
    ));
    let grant = Grant {
        name,
        rules,
        policies: &policies,
        roles: &roles,
        expires_ms,
        body,
        ..Grant::default()
    };
    ops.push(&Op::Grant(Verb::Cas, kind, id, grant));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_go() {
        let bytes = encode_go_time(1_700_000_000_250);
        assert_eq!(bytes[..9], [1, 0, 0, 0, 14, 220, 229, 232, 0]);
        assert_eq!((bytes.len(), decode_go_time(&bytes)), (15, Some(1_700_000_000_250)));
        assert_eq!(decode_go_time(&[1, 2]), None);
        assert_eq!(decode_go_time(&[0x7f; 15]), Some(u64::MAX));
    }

    #[test]
    fn a_restored_policy_has_rules_only_in_its_datacenters() {
        let policy = serde_json::json!({
            "ID": "11111111-1111-1111-1111-111111111111",
            "Name": "p",
            "Rules": "acl = \"write\"",
            "Datacenters": ["dc2"],
        });
        let mut bytes = Vec::new();
        put_json(&mut bytes, &policy);
        let meter = Meter::unlimited();
        let value = Value::take(&mut &bytes[..], &meter).unwrap().unwrap().unwrap();
        let [without_rules, with_rules] = ["dc1", "dc2"].map(|datacenter| {
            let mut ops = Ops::without_header();
            import(AclKind::Policy, &value, datacenter, &mut ops, &meter).unwrap().unwrap();
            ops.payload.len()
        });
        assert!(without_rules < with_rules);
    }
}
