//! Policies, roles, tokens, auth methods and binding rules in a snapshot.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use quorate_base::date;
use quorate_realms::catalog::State;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Grant, Id};
use quorate_wire::msgpack::{Value, put_json, put_map, put_raw};
use serde_json::{Map, Value as Json};

use super::format::{number, text};
use crate::identities::identity_rules;
use crate::ops::Ops;
use crate::policies::compile;
use crate::records::parse_uuid;
use crate::shapes::{self, hashed_body};
use crate::{acl, methods};

/// The seconds from Go's epoch, the year 1, to 1970.
const EPOCH: u64 = 62_135_596_800;

/// Consul's record types, indexed by `Kind`.
const KINDS: [u8; 5] = [19, 23, 17, 27, 25];

pub fn kind(record: u8) -> Option<Kind> {
    Kind::ALL.into_iter().find(|kind| KINDS[*kind as usize] == record)
}

/// Encodes a time in Go's binary format: version, seconds, nanoseconds and the marker for UTC.
fn moment(ms: u64) -> Vec<u8> {
    let (seconds, nanos) = (EPOCH + ms / 1000, (ms % 1000 * 1_000_000) as u32);
    [&[1][..], &seconds.to_be_bytes(), &nanos.to_be_bytes(), &[0xff, 0xff]].concat()
}

/// Decodes a time in Go's binary format to Unix milliseconds.
fn read_moment(bytes: &[u8]) -> Option<u64> {
    let (seconds, rest) = bytes.get(1..)?.split_first_chunk()?;
    let nanos = u32::from_be_bytes(*rest.first_chunk()?);
    Some(u64::from_be_bytes(*seconds).checked_sub(EPOCH)? * 1000 + u64::from(nanos) / 1_000_000)
}

/// Writes a policy, role or token. `place` is its table key: a byte for the kind, then the id.
pub fn put(out: &mut Vec<u8>, state: &State, place: &[u8], grant: &Grant<'_>) {
    let Some((kind, id)) = place.split_first() else { return };
    let id: &Id = id.try_into().unwrap_or(&[0; 16]);
    let kind = Kind::ALL[usize::from(*kind)];
    let mut shown = Vec::new();
    acl::put(&mut shown, kind, id, grant, &state.names_in(grant), true);
    let fields: Map<String, Json> = serde_json::from_slice(&shown).unwrap_or_default();
    out.push(KINDS[kind as usize]);
    put_map(out, fields.len());
    for (name, value) in &fields {
        put_raw(out, name.as_bytes());
        let given = value.as_str().unwrap_or_default();
        match &**name {
            "Hash" => put_raw(out, &STANDARD.decode(given).unwrap_or_default()),
            "CreateTime" | "ExpirationTime" => put_raw(out, &moment(date::read(given).unwrap_or(0))),
            "MaxTokenTTL" => put_json(out, &shapes::nanos(value).unwrap_or_default().0.into()),
            _ => put_json(out, value),
        }
    }
}

/// Appends the operations that restore a policy, role or token. Returns `None` if the record is invalid.
pub fn take(kind: Kind, value: &Value<'_>, datacenter: &str, ops: &mut Ops) -> Option<()> {
    let object = value.to_json();
    let fields = object.as_object()?;
    let of_id = if kind == Kind::Token { "AccessorID" } else { "ID" };
    let id = if kind == Kind::Method {
        methods::id_of(text(&object, "Name"))
    } else {
        parse_uuid(text(&object, of_id))?
    };
    let links = |name: &str| -> Vec<u8> {
        let all = object[name].as_array().into_iter().flatten();
        all.filter_map(|link| parse_uuid(text(link, "ID"))).flatten().collect()
    };
    let (policies, roles) = (links("Policies"), links("Roles"));
    let (shape, name, rules) = match kind {
        Kind::Policy if !acl::applies_in(fields, datacenter).ok()? => {
            (shapes::POLICY, text(&object, "Name"), Ok(Vec::new()))
        }
        Kind::Policy => (shapes::POLICY, text(&object, "Name"), compile(text(&object, "Rules"))),
        Kind::Role => (shapes::ROLE, text(&object, "Name"), identity_rules(fields, "role", datacenter)),
        Kind::Token => {
            (shapes::TOKEN, text(&object, "SecretID"), identity_rules(fields, "token", datacenter))
        }
        Kind::Method => (shapes::METHOD, text(&object, "Name"), Ok(Vec::new())),
        Kind::Binding => (shapes::BINDING, text(&object, "ID"), Ok(Vec::new())),
    };
    let body = match kind {
        Kind::Method | Kind::Binding => shapes::body(shape, fields),
        _ => hashed_body(shape, &object, &[&policies, &roles]),
    };
    let (rules, body) = (rules.ok()?, body.ok()?);
    let ends = read_moment(value.get("ExpirationTime").raw()).unwrap_or(0);
    ops.push(&Op::At(number(&object, "CreateIndex"), number(&object, "ModifyIndex")));
    ops.push(&Op::Grant(
        Verb::Cas,
        kind,
        id,
        Grant {
            name,
            rules: &rules,
            policies: &policies,
            roles: &roles,
            ends,
            body: &body,
            ..Grant::default()
        },
    ));
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_go() {
        let bytes = moment(1_700_000_000_250);
        assert_eq!(bytes[..9], [1, 0, 0, 0, 14, 220, 229, 232, 0]);
        assert_eq!((bytes.len(), read_moment(&bytes)), (15, Some(1_700_000_000_250)));
        assert_eq!(read_moment(&[1, 2]), None);
    }

    #[test]
    fn a_restored_policy_has_rules_only_in_its_datacenters() {
        let policy = serde_json::json!({
            "ID": "11111111-1111-1111-1111-111111111111", "Name": "p", "Rules": "acl = \"write\"", "Datacenters": ["dc2"],
        });
        let mut record = Vec::new();
        put_json(&mut record, &policy);
        let value = Value::take(&mut &record[..]).unwrap().unwrap();
        let [without_rules, with_rules] = ["dc1", "dc2"].map(|datacenter| {
            let mut ops = Ops::bare();
            take(Kind::Policy, &value, datacenter, &mut ops).unwrap();
            ops.payload.len()
        });
        assert!(without_rules < with_rules);
    }
}
