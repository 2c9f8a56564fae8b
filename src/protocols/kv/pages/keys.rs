//! Pages for the keys of the native and etcd doors.

use quorate_api::browse::{
    PageQuery, PageResult, PageSize, ROWS_MAX, page_json, to_latin1, value_json,
};
use quorate_api::{Meter, ReadError};
use serde_json::{Value, json};

use super::{kubernetes, scan_prefix};
use crate::realm::ReadView;
use crate::realm::ops::{RangeParams, Record};

/// Lists the keys that start with `target`. Unlike in other lists, the cursor `after` is inclusive:
/// it is the first key that the previous page did not cover.
pub fn list(
    keys: &ReadView,
    PageQuery { target, after, .. }: &PageQuery,
    meter: &Meter,
) -> Result<Value, ReadError> {
    let start_key = if after.is_empty() { target } else { after };
    let mut rows = Vec::new();
    let mut size = PageSize::default();
    let mut next_key = None;

    let resume_key = scan_prefix(keys, target, start_key, meter, |record| {
        if size.is_full() {
            next_key = Some(record.key.to_vec());
            return false;
        }
        size.add_row(record.key);
        rows.push(record_row(record));
        true
    })?;

    let next_key = next_key.or(resume_key);
    let mut page = page_json(rows, next_key.as_deref().unwrap_or_default(), next_key.is_some());
    page["revision"] = keys.revision().into();
    page["compacted"] = keys.compacted().into();
    Ok(page)
}

/// Returns one key with its value, at the current or the requested revision.
pub fn get(keys: &ReadView, query: &PageQuery, meter: &Meter) -> PageResult {
    let Ok(revision) = keys.resolve_revision(query.revision) else { return Ok(None) };
    let mut result = None;
    let params = RangeParams { revision, ..RangeParams::default() };
    keys.scan((&query.target, b""), &params, meter, |record, _| {
        let mut row = record_row(record);
        row["value"] = value_json(record.value);
        result = Some(row);
        false
    })?;
    Ok(result)
}

/// Lists a key's versions, newest first. The cursor `after` identifies the last version on the
/// previous page by its change number.
pub fn history(
    keys: &ReadView,
    PageQuery { target, after, .. }: &PageQuery,
    meter: &Meter,
) -> PageResult {
    let cursor = std::str::from_utf8(after).ok().and_then(|text| text.parse().ok());
    if cursor.is_none() && !after.is_empty() {
        return Ok(None);
    }

    let mut rows = Vec::new();
    let mut last_change = 0;
    let mut has_more = false;

    keys.for_each_version(target, cursor, meter, |change, revision, record| {
        has_more = rows.len() == ROWS_MAX;
        if has_more {
            return false;
        }
        last_change = change;
        let version =
            record.map(|record| json!({ "version": record.version, "length": record.value.len() }));
        rows.push(json!({ "revision": revision, "put": version }));
        true
    })?;

    let next = has_more.then(|| last_change.to_string());
    let compacted = keys.compacted();
    Ok((!rows.is_empty()).then(|| json!({ "rows": rows, "next": next, "compacted": compacted })))
}

fn record_row(record: &Record<'_>) -> Value {
    json!({
        "key": to_latin1(record.key),
        "created": record.create_revision,
        "modified": record.mod_revision,
        "version": record.version,
        "lease": (record.lease != 0).then(|| format!("{:x}", record.lease)),
        "length": record.value.len(),
        "object": kubernetes::describe_object(record.value),
    })
}
