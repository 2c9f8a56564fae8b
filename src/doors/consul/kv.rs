//! `/v1/kv/`: the key-value store.

use quorate_base::span_or_none;
use quorate_realms::catalog::State;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::Entry;
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::topics::{Notice, Topic};

use crate::context::Context;
use crate::json::{Object, put_list, put_text};
use crate::lists::{Source, prefix_end};
use crate::ops::{Applied, Ops, Plan, WriteResult};
use crate::progress::{Progress, ReadResult, ready};
use crate::records::{parse_uuid, put_entry};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;

/// The maximum size of a value in bytes.
pub const VALUE_MAX: usize = 512 << 10;

pub fn get(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let key = request.key();
    if request.has("keys") {
        return names(request, context, state, reply);
    }
    if request.has("recurse") {
        if request.has("since") {
            return changes(request, context, state, reply);
        }
        let (progress, has_keys) = block_on_prefix(request, context, state, reply);
        ready!(progress);
        if !has_keys {
            reply.status = 404;
            return Ok(Progress::Done);
        }
        return reply.list(request, &[], &part(request, state)?, |rows, key, record| {
            let entry = Entry::open(record).filter(|_| can_read(context, key));
            entry.iter().for_each(|entry| rows.add(|out| put_entry(out, key, entry)));
        });
    }
    if key.is_empty() {
        return Err(missing());
    }
    context.needs(On::Key, Access::ToRead, key)?;
    let Some(entry) = state.entry(key) else {
        ready!(reply.block_on_missing(request, state.changed(Topic::Keys), &[Notice::Key(key)]));
        reply.status = 404;
        return Ok(Progress::Done);
    };
    ready!(reply.block_on(request, entry.modify, &[Notice::Key(key)]));
    if request.has("raw") {
        reply.kind = "text/plain";
        reply.header("X-Content-Type-Options", "nosniff");
        reply.header("Content-Security-Policy", "sandbox");
        reply.body.extend_from_slice(entry.value);
        return Ok(Progress::Done);
    }
    put_list(&mut reply.body, [entry], |out, entry| put_entry(out, key, &entry));
    Ok(Progress::Done)
}

fn can_read(context: &Context<'_>, key: &[u8]) -> bool {
    context.can_read(On::Key, key)
}

fn missing() -> Refused {
    Refused::new(400, "Missing key name")
}

/// Sets the index of a prefix read: the last change under the prefix, including deletions. Returns whether any key is visible.
fn block_on_prefix(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> (Progress, bool) {
    let prefix = request.key();
    if request.has("after") || request.has("limit") {
        // A page uses the index of the whole store. Finding the prefix's index would cost as much as listing all its keys.
        let progress = reply.block_on(request, state.changed(Topic::Keys), &[Notice::Tree(prefix)]);
        // With ACLs, status 404 would reveal which prefixes have hidden keys.
        return (
            progress,
            context.by.is_some() || request.has("after") || state.entries(prefix, b"").next().is_some(),
        );
    }
    let look = |key: &[u8], record: &[u8]| Some((Entry::open(record)?.modify, can_read(context, key)));
    let Some((newest, is_seen)) = reply.largest(&Source::keys(state, prefix), look) else {
        return (Progress::Continue, false);
    };
    let index = match newest.max(state.deleted_below(prefix)) {
        _ if prefix.is_empty() => state.changed(Topic::Keys),
        0 => state.changed(Topic::Keys),
        index => index,
    };
    // A query on an empty folder also wakes on changes in sibling folders. Spring Cloud relies on this: it polls its folders in
    // turn, for a minute each, and most of them are empty.
    let around = if newest == 0 { &prefix[..state.shared(prefix)] } else { prefix };
    (reply.block_on(request, index, &[Notice::Tree(around)]), is_seen)
}

/// Selects the keys under the prefix, paged by `after` and `limit`.
fn part<'a>(request: &Request, state: &'a State) -> Result<Source<'a>, Refused> {
    let after = request.param("after").filter(|after| !after.is_empty());
    let from = after.map_or(Vec::new(), |after| match request.param("separator") {
        // `after` names a folder, so skip all keys in it.
        Some(separator) if !separator.is_empty() && after.ends_with(&*separator) => {
            prefix_end(after.as_bytes())
        }
        _ => [after.as_bytes(), &[0]].concat(),
    });
    let limit = request.number("limit")?.filter(|limit| *limit > 0);
    Ok(Source::keys(state, request.key()).part(from, limit))
}

/// Handles `since=INDEX`: lists each key under the prefix that was written or deleted after that index, ordered by last change.
fn changes(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    for part in ["after", "limit"] {
        request.conflict(&["since", part])?; // Paging could skip changes that share the last row's index.
    }
    let (prefix, since) = (request.key(), request.number("since")?.unwrap_or(0));
    if since > 0 && since < state.forgotten() {
        let text = format!(
            "deletions up to index {} are no longer kept: read all keys again, and continue from that response's index",
            state.forgotten()
        );
        return Err(Refused::new(410, text));
    }
    let is_selected =
        |is_tree: bool, key: &[u8]| key.starts_with(prefix) || is_tree && prefix.starts_with(key);
    let deletions = state.deletions(since).filter(|(_, is_tree, key)| is_selected(*is_tree, key));
    // At equal indexes deletions sort first: a key that still exists was written after the deletion.
    reply.sort_also(deletions.map(|(index, is_tree, key)| {
        let record = [&index.to_le_bytes()[..], &[u8::from(is_tree)]].concat();
        ((0.0, index << 1), key, record)
    }));
    let source = Source::keys(state, prefix);
    ready!(reply.sort(&source, |key| {
        let modify = state.entry(key)?.modify;
        (modify > since).then_some((0.0, modify << 1 | 1))
    }));
    let newest = reply.last_rank().map_or(since, |(_, rank)| rank >> 1);
    ready!(reply.block_on(request, newest, &[Notice::Tree(prefix)]));
    // Report the store's latest index, so that the client's next request covers as little history as possible.
    reply.set_index(state.changed(Topic::Keys).max(1));
    reply.list(request, &[], &source, |rows, key, record| {
        if !can_read(context, key) {
            return;
        }
        match (Entry::open(record), record.split_first_chunk()) {
            (Some(entry), _) => rows.add(|out| put_entry(out, key, &entry)),
            (None, Some((index, is_tree))) => rows.add(|out| {
                let mut object = Object::begin(out);
                object.text("Key", &String::from_utf8_lossy(key));
                object.bool("Deleted", true);
                object.bool("Recurse", is_tree == [1]);
                object.number("ModifyIndex", u64::from_le_bytes(*index));
                object.end();
            }),
            _ => {}
        }
    })
}

/// Handles `?keys`. With `separator`, each key is cut after the first separator that follows the prefix.
fn names(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let prefix = request.key();
    let (progress, has_keys) = block_on_prefix(request, context, state, reply);
    ready!(progress);
    if !has_keys && !prefix.is_empty() {
        reply.status = 404;
        return Ok(Progress::Done);
    }
    let separator =
        request.param("separator").or_else(|| request.param("seperator")).unwrap_or_default().into_owned();
    reply.list(request, &[], &part(request, state)?, |rows, mut key, _| {
        if !can_read(context, key) {
            return;
        }
        let mut parts = key[prefix.len()..].windows(separator.len().max(1));
        let end =
            if separator.is_empty() { None } else { parts.position(|part| part == separator.as_bytes()) };
        if let Some(at) = end {
            key = &key[..prefix.len() + at + separator.len()];
            rows.skip_prefix = Some(key.to_vec());
        }
        rows.add(|out| put_text(out, &String::from_utf8_lossy(key)));
    })
}

pub fn put(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    if request.key().is_empty() {
        return Err(missing());
    }
    request.conflict(&["cas", "acquire", "release"])?;
    let flags = request.number("flags")?.unwrap_or(0);
    let cas = request.number("cas")?;
    if request.body.len() > VALUE_MAX {
        return Err(Refused::new(
            413,
            format!(
                "Request body({} bytes) too large, max size: {VALUE_MAX} bytes. See \
             https://developer.hashicorp.com/docs/agent/config/config-files#kv_max_value_size.",
                request.body.len()
            ),
        ));
    }
    let mut entry = Entry { flags, modify: cas.unwrap_or(0), value: &request.body, ..Entry::default() };
    let mut verb = if cas.is_some() { Verb::Cas } else { Verb::Set };
    for (name, locks) in [("acquire", Verb::Lock), ("release", Verb::Unlock)] {
        let Some(session) = request.param(name) else { continue };
        verb = locks;
        // A malformed id becomes one that matches no session. `done` quotes the original in its error.
        entry.session = parse_uuid(&session).or((!session.is_empty()).then_some([0; 16]));
    }
    ops.push(&Op::Key(verb, request.key(), entry));
    if let Some(span) = request.param("ttl").filter(|span| !span.is_empty()) {
        let bad = || Refused::new(400, format!("Invalid ttl {span:?}: expected a duration such as 30s"));
        let span = span_or_none(&span).ok().filter(|span| span.0 > 0).ok_or_else(bad)?;
        ops.push(&Op::Fades(request.key(), span.0));
    }
    Ok(Plan::Commit(if verb == Verb::Set { set } else { done }))
}

pub fn delete(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    request.conflict(&["recurse", "cas"])?;
    let is_tree = request.has("recurse");
    if request.key().is_empty() && !is_tree {
        return Err(missing());
    }
    let cas = request.number("cas")?;
    let verb = match cas {
        Some(_) => Verb::DeleteCas,
        None if is_tree => Verb::DeleteTree,
        None => Verb::Delete,
    };
    ops.push(&Op::Key(verb, request.key(), Entry { modify: cas.unwrap_or(0), ..Entry::default() }));
    Ok(Plan::Commit(if cas.is_some() { done } else { set }))
}

/// An unconditional write responds with `true`.
fn set(_: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    applied.check("raft apply failed: ")?;
    reply.put_bool(true);
    Ok(())
}

fn done(request: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    if let Some((_, why)) = applied.failures().next()
        && why.starts_with("invalid session")
    {
        let session = request.param("acquire").unwrap_or_default();
        return Err(Refused::new(500, format!("raft apply failed: invalid session {session:?}")));
    }
    applied.check("raft apply failed: ")?;
    reply.put_bool(applied.done);
    Ok(())
}
