//! Reads, claims and removes etcd's keys.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use quorate_codecs::etcd::{KeyValue, LeaseTimeToLiveResponse, RangeResponse};
use quorate_codecs::protobuf::Message;

use super::{End, KEY_FIELDS, Op, Put, Range, Request, Span, page_end};
use crate::mask::Names;
use crate::record::{self, Name, Response, Version};
use crate::state::{Caller, StartingState, check};

/// etcd counts all remaining keys for each page, so small pages cost it more.
const PAGE_LEN_MAX: usize = 2_000;
const FIRST_PAGE_LEN: usize = 16;
/// The server holds a whole page in its memory.
const PAGE_BYTES: usize = 8 << 20;

fn call(caller: &mut dyn Caller, request: Request, action: &str) -> Result<Vec<u8>> {
    Ok(check(caller.call(0, record::Request::Etcd(request))?, &[], action)?.body)
}

fn read(caller: &mut dyn Caller, range: Range) -> Result<RangeResponse> {
    let message = call(caller, Request::Single(Op::Range(range)), "read the keys")?;
    RangeResponse::decode(&message[..]).context("the list of keys is malformed")
}

fn count(caller: &mut dyn Caller, prefix: &str) -> Result<u64> {
    let span = Span::prefix(prefix.into());
    Ok(read(caller, Range { span, wants_count_only: true, ..Range::default() })?.count)
}

pub fn scan(caller: &mut dyn Caller, state: &mut StartingState<'_>) -> Result<()> {
    let mut leases = BTreeMap::new();
    let mut span = Span::prefix(Name::new());
    let mut page_len = FIRST_PAGE_LEN;
    loop {
        let page = read(caller, Range { span, limit: page_len as i64, ..Range::default() })?;
        for record in &page.kvs {
            if record.lease != 0 && !leases.contains_key(&record.lease) {
                leases.insert(record.lease, add_lease(caller, record.lease, state)?);
            }
            add_key(record, leases.get(&record.lease).cloned(), state)?;
        }

        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
        let end = End::PrefixOf(Name::new());
        span = Span { key: page_end(&last.key), is_next_page: true, end };
        page_len = next_page_len(&page.kvs);
    }
}

/// Assumes that the next keys are as large as the largest of this page, and grows gradually.
fn next_page_len(page: &[KeyValue]) -> usize {
    let size_bytes = page.iter().map(|record| record.key.len() + record.value.len()).max();
    (PAGE_BYTES / size_bytes.unwrap_or(0).max(1)).min(2 * page.len()).clamp(1, PAGE_LEN_MAX)
}

/// The lease gets its full time to live, because its client may go on renewing it.
fn add_lease(caller: &mut dyn Caller, id: u64, state: &mut StartingState<'_>) -> Result<Name> {
    let request = Request::TimeToLive { lease: id.to_be_bytes().into(), wants_keys: false };
    let message = call(caller, request, "read a lease")?;
    let lease = LeaseTimeToLiveResponse::decode(&message[..]).context("a lease is malformed")?;

    let name = state.masker().id(&id.to_be_bytes());
    let grant = record::Request::Etcd(Request::Grant { ttl_s: lease.granted_ttl });
    state.add(0, grant, Response { assigned: vec![name.clone()], ..Response::default() })?;
    Ok(name)
}

/// The request also reads the key, so that a replay learns all of its versions.
fn add_key(record: &KeyValue, lease: Option<Name>, state: &mut StartingState<'_>) -> Result<()> {
    let key = state.masker().key(&record.key);
    let value = state.masker().value(&record.value);

    let numbers = [record.mod_revision, record.create_revision, record.version];
    let versions = KEY_FIELDS.iter().zip(numbers).map(|(&(field, _), number)| Version {
        name: key.clone(),
        field,
        order: record.mod_revision,
        number,
    });
    let response = Response {
        revision: record.mod_revision,
        versions: versions.collect(),
        ..Response::default()
    };

    let span = Span { key: key.clone(), ..Span::default() };
    let success = vec![
        Op::Put(Put { key, value, lease, ..Put::default() }),
        Op::Range(Range { span, wants_keys_only: true, ..Range::default() }),
    ];
    let request = Request::Txn { compares: Vec::new(), success, failure: Vec::new() };
    state.add(0, record::Request::Etcd(request), response)
}

pub fn claim(caller: &mut dyn Caller, root: &str) -> Result<bool> {
    Ok(count(caller, &format!("{root}/"))? == 0)
}

/// A user who may not count all keys must assume that there are others.
pub fn has_foreign_keys(caller: &mut dyn Caller) -> bool {
    !matches!((count(caller, ""), count(caller, "loadgen")), (Ok(all), Ok(own)) if all == own)
}

/// The replay's leases expire by themselves.
pub fn remove(caller: &mut dyn Caller, root: &str) -> Result<()> {
    let span = Span::prefix(format!("{root}/").into());
    call(caller, Request::Single(Op::Delete { span, wants_previous: false }), "delete the keys")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_of_large_values_are_short() {
        let page = |len, size| vec![KeyValue { value: vec![0; size], ..KeyValue::default() }; len];
        let pages = [page(16, 100), page(2_000, 100), page(16, 1 << 20)];
        assert_eq!(pages.map(|page| next_page_len(&page)), [32, 2_000, 8]);
    }
}
