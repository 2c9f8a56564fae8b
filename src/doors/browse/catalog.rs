//! Pages for the Consul catalog: services with their instances and checks, and Consul's key-value store.

use std::ops::Bound;

use quorate_realms::catalog::State;
use quorate_realms::catalog::records::{Check, Entry, Node, PASSING, Service};
use quorate_realms::catalog::tables::{Place, key};
use serde_json::{Value, json};

use super::{ROWS, Wish, letters, page, value};

/// The maximum number of instances that are counted for one service.
const COUNTED: usize = 1_000;
/// Each instance repeats the checks of its node, so a page shows only some of them, and only the start of their texts.
const CHECKS_SHOWN: usize = 32;

fn short(text: &str) -> &str {
    &text[..text.floor_char_boundary(256)]
}

pub fn services(catalog: &State, Wish { at, after, .. }: &Wish) -> Value {
    let at = at.to_ascii_lowercase();
    let (mut rows, mut last, mut more) = (Vec::new(), after.clone(), false);
    loop {
        // An instance's key starts with its service's name and a zero byte, so `\x01` skips to the next service.
        let from = if last.is_empty() { at.clone() } else { [&last[..], b"\x01"].concat() };
        let Some((place, _)) = catalog.table(Place::Instances).ascend(Bound::Included(&from)).next() else {
            break;
        };
        let place = place.to_vec();
        let name = place.split(|byte| *byte == 0).next().unwrap_or_default().to_vec();
        if !name.starts_with(&at) {
            break;
        }
        more = rows.len() == ROWS;
        if more {
            break;
        }
        rows.extend(std::str::from_utf8(&name).ok().and_then(|name| service(catalog, name)));
        last = name;
    }
    page(rows, &last, more)
}

fn service(catalog: &State, name: &str) -> Option<Value> {
    let (mut instances, mut failing, mut written) = (0, 0, None);
    for (node, service) in catalog.instances(name).take(COUNTED) {
        written.get_or_insert(service.name);
        instances += 1;
        failing += usize::from(checks(catalog, &node, &service).any(|check| check.status != PASSING));
    }
    Some(
        json!({ "name": written?, "instances": instances, "failing": failing, "more": instances == COUNTED }),
    )
}

/// The checks of a service instance and of its node.
fn checks<'a>(catalog: &'a State, node: &Node<'a>, service: &Service<'a>) -> impl Iterator<Item = Check<'a>> {
    catalog.checks_on(node.name, service.id).chain(catalog.checks_on(node.name, ""))
}

pub fn instances(catalog: &State, Wish { at, after, .. }: &Wish) -> Option<Value> {
    let name = std::str::from_utf8(at).ok()?;
    let start = key(&[name, ""]);
    let from = if after.is_empty() { Bound::Included(&start[..]) } else { Bound::Excluded(&after[..]) };
    let (mut rows, mut last, mut more) = (Vec::new(), Vec::new(), false);
    for (place, _) in catalog.table(Place::Instances).ascend(from) {
        more = place.starts_with(&start) && rows.len() == ROWS;
        if more || !place.starts_with(&start) {
            break;
        }
        last = place.to_vec();
        rows.extend(catalog.instance(&last).map(|(node, service)| {
            let check =
                |check: Check<'_>| json!({ "id": short(check.id), "status": short(check.status), "output": short(check.output) });
            json!({
                "id": service.id,
                "node": node.name,
                "address": node.address,
                "tags": serde_json::from_str::<Value>(service.tags).unwrap_or_default(),
                // `body` holds the fields of a JSON object without the braces.
                "more": serde_json::from_str::<Value>(&format!("{{{}}}", service.body)).unwrap_or_default(),
                "checks": checks(catalog, &node, &service).take(CHECKS_SHOWN).map(check).collect::<Vec<_>>(),
            })
        }));
    }
    Some(page(rows, &last, more))
}

pub fn entries(catalog: &State, Wish { at, after, .. }: &Wish) -> Value {
    let from = if after.is_empty() { at.clone() } else { [after, &b"\0"[..]].concat() };
    let mut found = catalog.entries(at, &from);
    let (mut rows, mut last) = (Vec::new(), Vec::new());
    for (key, entry) in found.by_ref().take(ROWS) {
        rows.push(shown(&key, &entry));
        last = key;
    }
    page(rows, &last, found.next().is_some())
}

pub fn entry(catalog: &State, wish: &Wish) -> Option<Value> {
    let entry = catalog.entry(&wish.at)?;
    let mut one = shown(&wish.at, &entry);
    one["value"] = value(entry.value);
    Some(one)
}

fn shown(key: &[u8], entry: &Entry<'_>) -> Value {
    json!({
        "key": letters(key),
        "created": entry.create,
        "modified": entry.modify,
        "locks": entry.lock,
        "flags": entry.flags.to_string(),
        "session": entry.session.map(hex::encode),
        "length": entry.value.len(),
    })
}
