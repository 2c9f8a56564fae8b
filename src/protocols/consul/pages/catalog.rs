//! Pages for the Consul catalog: services with their instances and checks, and Consul's key-value
//! store.

use std::ops::Bound;

use quorate_api::browse::{
    PageQuery, PageResult, PageSize, ROWS_MAX, page_json, to_latin1, value_json,
};
use quorate_codecs::json::from_slice;
use quorate_tables::access::{Cursor, ReadError};
use serde_json::{Value, json};

use crate::realm::Reader;
use crate::realm::records::{Node, PASSING, Service, StoredEntry};
use crate::realm::tables::{TableId, key};

/// The maximum number of instances that are counted for one service.
const INSTANCES_COUNTED_MAX: usize = 1_000;
/// The maximum number of checks shown per service instance. It is small because the checks of a
/// node appear in each of its instances.
const CHECKS_MAX: usize = 32;

fn truncate(text: &str) -> &str {
    &text[..text.floor_char_boundary(256)]
}

pub fn services(
    catalog: Reader<'_>,
    PageQuery { target, after, .. }: &PageQuery,
) -> Result<Value, ReadError> {
    let target = target.to_ascii_lowercase();
    let mut rows = Vec::new();
    let mut last_key = after.clone();
    let mut has_more = false;
    loop {
        // An instance's key starts with its service's name and a zero byte, so appending `\x01` to
        // the name skips to the next service.
        let start_key =
            if last_key.is_empty() { target.clone() } else { [&last_key[..], b"\x01"].concat() };
        let mut records =
            catalog.scan_from(TableId::Instances, Vec::new(), Bound::Included(&start_key))?;
        let Some((row_key, _)) = records.try_next()? else { break };
        let name = row_key.split(|byte| *byte == 0).next().unwrap_or_default().to_vec();
        has_more = name.starts_with(&target) && rows.len() == ROWS_MAX;
        if has_more || !name.starts_with(&target) {
            break;
        }

        rows.extend(service_row(catalog, &String::from_utf8_lossy(&name))?);
        last_key = name;
    }
    Ok(page_json(rows, &last_key, has_more))
}

fn service_row(catalog: Reader<'_>, name: &str) -> Result<Option<Value>, ReadError> {
    let mut instance_count = 0;
    let mut failing_count = 0;
    let mut display_name = None;

    // The checks of a node are read once for all its instances.
    let mut last_node = "";
    let mut is_node_failing = false;

    let mut instances = catalog.instances(name)?;
    while instance_count < INSTANCES_COUNTED_MAX
        && let Some((node, service)) = instances.try_next()?
    {
        if std::mem::replace(&mut last_node, node.name) != node.name {
            is_node_failing = is_failing(catalog, node.name, "")?;
        }
        display_name.get_or_insert(service.name);
        instance_count += 1;
        failing_count +=
            usize::from(is_node_failing || is_failing(catalog, node.name, service.id)?);
    }

    let has_more = instance_count == INSTANCES_COUNTED_MAX;
    Ok(display_name.map(|name| {
        json!({
            "name": name,
            "instances": instance_count,
            "failing": failing_count,
            "more": has_more,
        })
    }))
}

/// Whether a check of a service instance fails, or one of the node if `service` is empty.
fn is_failing(catalog: Reader<'_>, node: &str, service: &str) -> Result<bool, ReadError> {
    let checks = catalog.service_check_heads(node, service)?;
    Ok(checks.find_item(|check| check.status != PASSING)?.is_some())
}

pub fn instances(catalog: Reader<'_>, PageQuery { target, after, .. }: &PageQuery) -> PageResult {
    let Ok(name) = std::str::from_utf8(target) else { return Ok(None) };
    let prefix = key(&[name, ""]);
    let start_key =
        if after.is_empty() { Bound::Included(&prefix[..]) } else { Bound::Excluded(&after[..]) };
    let mut rows = Vec::new();
    let mut last_key = Vec::new();
    let mut has_more = false;

    let mut records = catalog.scan_from(TableId::Instances, Vec::new(), start_key)?;
    while let Some((row_key, _)) = records.try_next()? {
        has_more = row_key.starts_with(&prefix) && rows.len() == ROWS_MAX;
        if has_more || !row_key.starts_with(&prefix) {
            break;
        }
        last_key = row_key;
        if let Some((node, service)) = catalog.instance(&last_key) {
            rows.push(instance_row(catalog, &node, &service)?);
        }
    }
    Ok(Some(page_json(rows, &last_key, has_more)))
}

fn instance_row(
    catalog: Reader<'_>,
    node: &Node<'_>,
    service: &Service<'_>,
) -> Result<Value, ReadError> {
    let mut checks = Vec::new();
    let mut records = catalog.checks_of(node.name, [service.id, ""].into_iter());
    while checks.len() < CHECKS_MAX
        && let Some(check) = records.try_next()?
    {
        let [id, status, output] = [check.id, check.status, check.output].map(truncate);
        checks.push(json!({ "id": id, "status": status, "output": output }));
    }

    let parse = |text: &str| {
        from_slice::<Value>(text.as_bytes(), catalog.meter()).map(Result::unwrap_or_default)
    };
    Ok(json!({
        "id": service.id,
        "node": node.name,
        "address": node.address,
        "tags": parse(service.tags)?,
        // `body` holds the fields of a JSON object without the braces.
        "more": parse(&format!("{{{}}}", service.body))?,
        "checks": checks,
    }))
}

pub fn entries(
    catalog: Reader<'_>,
    PageQuery { target, after, .. }: &PageQuery,
) -> Result<Value, ReadError> {
    let start_key = if after.is_empty() { target.clone() } else { [after, &b"\0"[..]].concat() };
    let mut entries = catalog.entries(target, &start_key)?;
    let mut rows = Vec::new();
    let mut last_key = Vec::new();
    let mut size = PageSize::default();
    while !size.is_full()
        && let Some((key, entry)) = entries.try_next()?
    {
        size.add_row(&key);
        rows.push(entry_row(&key, &entry));
        last_key = key;
        if catalog.should_pause() {
            break;
        }
    }
    Ok(page_json(rows, &last_key, entries.try_next()?.is_some()))
}

pub fn entry(catalog: Reader<'_>, query: &PageQuery) -> PageResult {
    let Some(entry) = catalog.stored_entry(&query.target)? else { return Ok(None) };
    let mut row = entry_row(&query.target, &entry);
    row["value"] = value_json(catalog.load(&query.target, entry)?.value);
    Ok(Some(row))
}

fn entry_row(key: &[u8], StoredEntry { head: entry, value }: &StoredEntry<'_>) -> Value {
    json!({
        "key": to_latin1(key),
        "created": entry.create,
        "modified": entry.modify,
        "locks": entry.lock_index,
        "flags": entry.flags.to_string(),
        "session": entry.session.map(hex::encode),
        "length": value.len(),
    })
}
