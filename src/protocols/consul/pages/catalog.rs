//! Pages for the Consul catalog: services with their instances and checks, and Consul's key-value
//! store.

use std::ops::Bound;

use quorate_api::browse::{PageQuery, ROWS_MAX, page_json, to_latin1, value_json};
use serde_json::{Value, json};

use crate::realm::State;
use crate::realm::records::{Check, Entry, Node, PASSING, Service};
use crate::realm::tables::{TableId, key};

/// The maximum number of instances that are counted for one service.
const INSTANCES_COUNTED_MAX: usize = 1_000;
/// The maximum number of checks shown per service instance. It is small because the checks of a
/// node appear in each of its instances.
const CHECKS_MAX: usize = 32;

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(256)]
}

pub fn services(catalog: &State, PageQuery { target, after, .. }: &PageQuery) -> Value {
    let target = target.to_ascii_lowercase();
    let mut rows = Vec::new();
    let mut last_key = after.clone();
    let mut has_more = false;
    loop {
        // An instance's key starts with its service's name and a zero byte, so appending `\x01` to
        // the name skips to the next service.
        let start_key =
            if last_key.is_empty() { target.clone() } else { [&last_key[..], b"\x01"].concat() };
        let mut records = catalog.table(TableId::Instances).ascend(Bound::Included(&start_key));
        let Some((row_key, _)) = records.next() else { break };
        let row_key = row_key.to_vec();
        let name = row_key.split(|byte| *byte == 0).next().unwrap_or_default().to_vec();
        has_more = name.starts_with(&target) && rows.len() == ROWS_MAX;
        if has_more || !name.starts_with(&target) {
            break;
        }
        rows.extend(std::str::from_utf8(&name).ok().and_then(|name| service_row(catalog, name)));
        last_key = name;
    }
    page_json(rows, &last_key, has_more)
}

fn service_row(catalog: &State, name: &str) -> Option<Value> {
    let mut instance_count = 0;
    let mut failing_count = 0;
    let mut display_name = None;
    for (node, service) in catalog.instances(name).take(INSTANCES_COUNTED_MAX) {
        display_name.get_or_insert(service.name);
        instance_count += 1;
        failing_count +=
            usize::from(checks(catalog, &node, &service).any(|check| check.status != PASSING));
    }
    let has_more = instance_count == INSTANCES_COUNTED_MAX;
    Some(
        json!({ "name": display_name?, "instances": instance_count, "failing": failing_count, "more": has_more }),
    )
}

/// The checks of a service instance and of its node.
fn checks<'a>(
    catalog: &'a State,
    node: &Node<'a>,
    service: &Service<'a>,
) -> impl Iterator<Item = Check<'a>> {
    catalog.service_checks(node.name, service.id).chain(catalog.service_checks(node.name, ""))
}

pub fn instances(catalog: &State, PageQuery { target, after, .. }: &PageQuery) -> Option<Value> {
    let name = std::str::from_utf8(target).ok()?;
    let prefix = key(&[name, ""]);
    let start_key =
        if after.is_empty() { Bound::Included(&prefix[..]) } else { Bound::Excluded(&after[..]) };
    let mut rows = Vec::new();
    let mut last_key = Vec::new();
    let mut has_more = false;
    for (row_key, _) in catalog.table(TableId::Instances).ascend(start_key) {
        has_more = row_key.starts_with(&prefix) && rows.len() == ROWS_MAX;
        if has_more || !row_key.starts_with(&prefix) {
            break;
        }
        last_key = row_key.to_vec();
        rows.extend(catalog.instance(&last_key).map(|(node, service)| {
            let check_json =
                |check: Check<'_>| json!({ "id": truncate(check.id), "status": truncate(check.status), "output": truncate(check.output) });
            json!({
                "id": service.id,
                "node": node.name,
                "address": node.address,
                "tags": serde_json::from_str::<Value>(service.tags).unwrap_or_default(),
                // `body` holds the fields of a JSON object without the braces.
                "more": serde_json::from_str::<Value>(&format!("{{{}}}", service.body)).unwrap_or_default(),
                "checks": checks(catalog, &node, &service).take(CHECKS_MAX).map(check_json).collect::<Vec<_>>(),
            })
        }));
    }
    Some(page_json(rows, &last_key, has_more))
}

pub fn entries(catalog: &State, PageQuery { target, after, .. }: &PageQuery) -> Value {
    let start_key = if after.is_empty() { target.clone() } else { [after, &b"\0"[..]].concat() };
    let mut entries = catalog.entries(target, &start_key);
    let mut rows = Vec::new();
    let mut last_key = Vec::new();
    for (key, entry) in entries.by_ref().take(ROWS_MAX) {
        rows.push(entry_row(&key, &entry));
        last_key = key;
        if catalog.should_pause() {
            break;
        }
    }
    page_json(rows, &last_key, entries.next().is_some())
}

pub fn entry(catalog: &State, query: &PageQuery) -> Option<Value> {
    let entry = catalog.entry(&query.target)?;
    let mut row = entry_row(&query.target, &entry);
    row["value"] = value_json(entry.value);
    Some(row)
}

fn entry_row(key: &[u8], entry: &Entry<'_>) -> Value {
    json!({
        "key": to_latin1(key),
        "created": entry.create,
        "modified": entry.modify,
        "locks": entry.lock_index,
        "flags": entry.flags.to_string(),
        "session": entry.session.map(hex::encode),
        "length": entry.value.len(),
    })
}
