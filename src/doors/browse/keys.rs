//! Pages for the keys of the native and etcd doors.

use quorate_realms::kv::Picture;
use quorate_realms::kv::ops::{Bounds, Record};
use serde_json::{Value, json};

use super::{ROWS, Wish, kubernetes, letters, page, value};

/// The maximum number of records that one page may scan, including deleted keys that are not compacted yet.
const VISITS: usize = 100_000;

pub fn list(keys: &Picture, Wish { at, after, .. }: &Wish) -> Value {
    // Start right after the last key of the previous page.
    let from = if after.is_empty() { at.clone() } else { [after, &b"\0"[..]].concat() };
    let (mut rows, mut last, mut more) = (Vec::new(), Vec::new(), false);
    let (mut visits, bounds) = (VISITS, Bounds { revision: keys.revision(), ..Bounds::default() });
    let stopped = keys.scan((&from, b"\0"), &bounds, &mut visits, |record, _| {
        let is_below = record.key.starts_with(at);
        more = is_below && rows.len() == ROWS;
        if is_below && !more {
            rows.push(shown(record));
            last = record.key.to_vec();
        }
        is_below && !more
    });
    if let Some(next) = stopped {
        (last, more) = (next, true);
    }
    let mut page = page(rows, &last, more);
    page["revision"] = keys.revision().into();
    page["compacted"] = keys.compacted().into();
    page
}

/// One key, at the current or the requested revision.
pub fn one(keys: &Picture, wish: &Wish) -> Option<Value> {
    let revision = keys.readable(wish.revision).ok()?;
    let (mut found, bounds) = (None, Bounds { revision, ..Bounds::default() });
    keys.scan((&wish.at, b""), &bounds, &mut 1, |record, _| {
        let mut one = shown(record);
        one["value"] = value(record.value);
        found = Some(one);
        false
    });
    found
}

/// A key's versions, newest first. `after` is the number of the last change on the previous page.
pub fn history(keys: &Picture, Wish { at, after, .. }: &Wish) -> Option<Value> {
    let behind = if after.is_empty() { None } else { Some(std::str::from_utf8(after).ok()?.parse().ok()?) };
    let (mut rows, mut last, mut more) = (Vec::new(), 0, false);
    keys.past(at, behind, |change, revision, record| {
        more = rows.len() == ROWS;
        if more {
            return false;
        }
        last = change;
        let version = record.map(|record| json!({ "version": record.version, "length": record.value.len() }));
        rows.push(json!({ "revision": revision, "put": version }));
        true
    });
    (!rows.is_empty()).then(
        || json!({ "rows": rows, "next": more.then(|| last.to_string()), "compacted": keys.compacted() }),
    )
}

fn shown(record: &Record<'_>) -> Value {
    json!({
        "key": letters(record.key),
        "created": record.create,
        "modified": record.modified,
        "version": record.version,
        "lease": (record.lease != 0).then(|| format!("{:x}", record.lease)),
        "length": record.value.len(),
        "object": kubernetes::object(record.value),
    })
}
