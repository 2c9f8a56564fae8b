//! Pages for the keys of the native and etcd doors.

use quorate_api::browse::{PageQuery, ROWS_MAX, VISITS_MAX, page_json, to_latin1, value_json};
use serde_json::{Value, json};

use super::kubernetes;
use crate::realm::ReadView;
use crate::realm::ops::{RangeParams, Record};

/// Lists the keys that start with `target`. Unlike in other lists, the cursor `after` is inclusive:
/// it is the first key that the previous page did not cover.
pub fn list(keys: &ReadView, PageQuery { target, after, .. }: &PageQuery) -> Value {
    let start_key = if after.is_empty() { target } else { after };
    let mut rows = Vec::new();
    let mut next_key = None;
    let mut remaining_visits = VISITS_MAX;
    let params = RangeParams { revision: keys.revision(), ..RangeParams::default() };
    let resume_key = keys.scan((start_key, b"\0"), &params, &mut remaining_visits, |record, _| {
        if rows.len() == ROWS_MAX || !record.key.starts_with(target) {
            next_key = Some(record.key.to_vec());
            return false;
        }
        rows.push(record_row(record));
        true
    });
    let next_key = next_key.or(resume_key).filter(|key| key.starts_with(target));
    let mut page = page_json(rows, next_key.as_deref().unwrap_or_default(), next_key.is_some());
    page["revision"] = keys.revision().into();
    page["compacted"] = keys.compacted().into();
    page
}

/// Returns one key with its value, at the current or the requested revision.
pub fn get(keys: &ReadView, query: &PageQuery) -> Option<Value> {
    let revision = keys.resolve_revision(query.revision).ok()?;
    let mut result = None;
    let params = RangeParams { revision, ..RangeParams::default() };
    keys.scan((&query.target, b""), &params, &mut 1, |record, _| {
        let mut row = record_row(record);
        row["value"] = value_json(record.value);
        result = Some(row);
        false
    });
    result
}

/// Lists a key's versions, newest first. The cursor `after` identifies the last version on the
/// previous page by its change number.
pub fn history(keys: &ReadView, PageQuery { target, after, .. }: &PageQuery) -> Option<Value> {
    let cursor =
        if after.is_empty() { None } else { Some(std::str::from_utf8(after).ok()?.parse().ok()?) };
    let mut rows = Vec::new();
    let mut last_change = 0;
    let mut has_more = false;
    keys.for_each_version(target, cursor, |change, revision, record| {
        has_more = rows.len() == ROWS_MAX;
        if has_more {
            return false;
        }
        last_change = change;
        let version =
            record.map(|record| json!({ "version": record.version, "length": record.value.len() }));
        rows.push(json!({ "revision": revision, "put": version }));
        true
    });
    (!rows.is_empty()).then(
        || json!({ "rows": rows, "next": has_more.then(|| last_change.to_string()), "compacted": keys.compacted() }),
    )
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
