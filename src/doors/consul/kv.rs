//! `/v1/kv/`: the key-value store.

use quorate_base::span_or_none;
use quorate_realms::catalog::State;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::Entry;
use quorate_realms::catalog::topics::{Notice, Topic};

use super::json::{Object, put_list, put_text};
use super::lists::{Source, behind};
use super::ops::{Finish, Ops, Written};
use super::records::put_entry;
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;
use super::rights::{Access, On};
use super::{Scene, sessions};

/// The maximum size of a value in bytes.
pub const VALUE_MAX: usize = 512 << 10;

pub fn get(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let key = asked.key();
    if asked.has("keys") {
        return names(asked, scene, state, reply);
    }
    if asked.has("recurse") {
        if asked.has("since") {
            return changes(asked, scene, state, reply);
        }
        if !since_below(asked, scene, state, reply)? {
            reply.status = 404;
            return Ok(());
        }
        return reply.list(asked, &[], &part(asked, state)?, |rows, key, record| {
            let entry = Entry::open(record).filter(|_| sees(scene, key));
            entry.iter().for_each(|entry| rows.add(|out| put_entry(out, key, entry)));
        });
    }
    if key.is_empty() {
        return Err(missing());
    }
    scene.needs(On::Key, Access::ToRead, key)?;
    let Some(entry) = state.entry(key) else {
        reply.since_missing(asked, state.changed(Topic::Keys), &[Notice::Key(key)])?;
        reply.status = 404;
        return Ok(());
    };
    reply.since(asked, entry.modify, &[Notice::Key(key)])?;
    if asked.has("raw") {
        reply.kind = "text/plain";
        reply.header("X-Content-Type-Options", "nosniff");
        reply.header("Content-Security-Policy", "sandbox");
        reply.body.extend_from_slice(entry.value);
        return Ok(());
    }
    put_list(&mut reply.body, [entry], |out, entry| put_entry(out, key, &entry));
    Ok(())
}

fn sees(scene: &Scene<'_>, key: &[u8]) -> bool {
    scene.sees(On::Key, key)
}

fn missing() -> Stopped {
    Refused::new(400, "Missing key name").into()
}

/// Sets the index of a prefix read: the last change under the prefix, including deletions. Returns whether any key is visible.
fn since_below(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<bool, Stopped> {
    let prefix = asked.key();
    if asked.has("after") || asked.has("limit") {
        // A page uses the index of the whole store. Finding the prefix's index would cost as much as listing all its keys.
        reply.since(asked, state.changed(Topic::Keys), &[Notice::Tree(prefix)])?;
        return Ok(asked.has("after") || state.entries(prefix, b"").next().is_some());
    }
    let look = |key: &[u8], record: &[u8]| Some((Entry::open(record)?.modify, sees(scene, key)));
    let (newest, is_seen) = reply.largest(&Source::keys(state, prefix), look)?;
    let index = match newest.max(state.deleted_below(prefix)) {
        _ if prefix.is_empty() => state.changed(Topic::Keys),
        0 => state.changed(Topic::Keys),
        index => index,
    };
    // A query on an empty folder also wakes on changes in sibling folders. Spring Cloud relies on this: it polls its folders in
    // turn, for a minute each, and most of them are empty.
    let around = if newest == 0 { &prefix[..state.shared(prefix)] } else { prefix };
    reply.since(asked, index, &[Notice::Tree(around)])?;
    Ok(is_seen)
}

/// Selects the keys under the prefix, paged by `after` and `limit`.
fn part<'a>(asked: &Asked, state: &'a State) -> Result<Source<'a>, Stopped> {
    let after = asked.param("after").filter(|after| !after.is_empty());
    let from = after.map_or(Vec::new(), |after| match asked.param("separator") {
        // `after` names a folder, so skip all keys in it.
        Some(separator) if !separator.is_empty() && after.ends_with(&*separator) => behind(after.as_bytes()),
        _ => [after.as_bytes(), &[0]].concat(),
    });
    let limit = asked.number("limit")?.filter(|limit| *limit > 0);
    Ok(Source::keys(state, asked.key()).part(from, limit))
}

/// Handles `since=INDEX`: lists each key under the prefix that was written or deleted after that index, ordered by last change.
fn changes(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    for part in ["after", "limit"] {
        asked.conflict(&["since", part])?; // Paging could skip changes that share the last row's index.
    }
    let (prefix, since) = (asked.key(), asked.number("since")?.unwrap_or(0));
    if since > 0 && since < state.forgotten() {
        let text = format!(
            "deletions up to index {} are forgotten: read all keys again, and go on from the index of that answer",
            state.forgotten()
        );
        return Err(Refused::new(410, text).into());
    }
    let is_meant = |is_tree: bool, key: &[u8]| key.starts_with(prefix) || is_tree && prefix.starts_with(key);
    let deletions = state.deletions(since).filter(|(_, is_tree, key)| is_meant(*is_tree, key));
    // At equal indexes deletions sort first: a key that still exists was written after the deletion.
    reply.sort_also(deletions.map(|(index, is_tree, key)| {
        let record = [&index.to_le_bytes()[..], &[u8::from(is_tree)]].concat();
        ((0.0, index << 1), key, record)
    }));
    let source = Source::keys(state, prefix);
    reply.sort(&source, |key| {
        let modify = state.entry(key)?.modify;
        (modify > since).then_some((0.0, modify << 1 | 1))
    })?;
    let newest = reply.last_rank().map_or(since, |(_, rank)| rank >> 1);
    reply.since(asked, newest, &[Notice::Tree(prefix)])?;
    // Report the store's latest index, so that the client's next request covers as little history as possible.
    reply.shows(state.changed(Topic::Keys).max(1));
    reply.list(asked, &[], &source, |rows, key, record| {
        if !sees(scene, key) {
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
fn names(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let prefix = asked.key();
    if !since_below(asked, scene, state, reply)? && !prefix.is_empty() {
        reply.status = 404;
        return Ok(());
    }
    let separator =
        asked.param("separator").or_else(|| asked.param("seperator")).unwrap_or_default().into_owned();
    reply.list(asked, &[], &part(asked, state)?, |rows, mut key, _| {
        if !sees(scene, key) {
            return;
        }
        let mut parts = key[prefix.len()..].windows(separator.len().max(1));
        let end =
            if separator.is_empty() { None } else { parts.position(|part| part == separator.as_bytes()) };
        if let Some(at) = end {
            key = &key[..prefix.len() + at + separator.len()];
            rows.passes_over = Some(key.to_vec());
        }
        rows.add(|out| put_text(out, &String::from_utf8_lossy(key)));
    })
}

pub fn put(asked: &Asked, _: &Scene<'_>, ops: &mut Ops) -> Result<Finish, Stopped> {
    if asked.key().is_empty() {
        return Err(missing());
    }
    asked.conflict(&["cas", "acquire", "release"])?;
    let flags = asked.number("flags")?.unwrap_or(0);
    let cas = asked.number("cas")?;
    if asked.body.len() > VALUE_MAX {
        return Err(Refused::new(
            413,
            format!(
                "Request body({} bytes) too large, max size: {VALUE_MAX} bytes. See \
             https://developer.hashicorp.com/docs/agent/config/config-files#kv_max_value_size.",
                asked.body.len()
            ),
        )
        .into());
    }
    let mut entry = Entry { flags, modify: cas.unwrap_or(0), value: &asked.body, ..Entry::default() };
    let mut verb = if cas.is_some() { Verb::Cas } else { Verb::Set };
    for (name, locks) in [("acquire", Verb::Lock), ("release", Verb::Unlock)] {
        let Some(session) = asked.param(name) else { continue };
        verb = locks;
        // A malformed id becomes one that matches no session. `done` quotes the original in its error.
        entry.session = sessions::parse(&session).or((!session.is_empty()).then_some([0; 16]));
    }
    ops.push(&Op::Key(verb, asked.key(), entry));
    if let Some(span) = asked.param("ttl").filter(|span| !span.is_empty()) {
        let bad = || Refused::new(400, format!("Invalid ttl {span:?}: it is a time such as 30s"));
        let span = span_or_none(&span).ok().filter(|span| span.0 > 0).ok_or_else(bad)?;
        ops.push(&Op::Fades(asked.key(), span.0));
    }
    Ok(if verb == Verb::Set { set } else { done })
}

pub fn delete(asked: &Asked, _: &Scene<'_>, ops: &mut Ops) -> Result<Finish, Stopped> {
    asked.conflict(&["recurse", "cas"])?;
    let is_tree = asked.has("recurse");
    if asked.key().is_empty() && !is_tree {
        return Err(missing());
    }
    let cas = asked.number("cas")?;
    let verb = match cas {
        Some(_) => Verb::DeleteCas,
        None if is_tree => Verb::DeleteTree,
        None => Verb::Delete,
    };
    ops.push(&Op::Key(verb, asked.key(), Entry { modify: cas.unwrap_or(0), ..Entry::default() }));
    Ok(if cas.is_some() { done } else { set })
}

/// An unconditional write responds with `true`.
fn set(_: &Asked, written: &Written<'_>, reply: &mut Reply) -> Result<(), Refused> {
    written.check("raft apply failed: ")?;
    reply.say(true);
    Ok(())
}

fn done(asked: &Asked, written: &Written<'_>, reply: &mut Reply) -> Result<(), Refused> {
    if let Some((_, why)) = written.failures().next()
        && why.starts_with("invalid session")
    {
        let session = asked.param("acquire").unwrap_or_default();
        return Err(Refused::new(500, format!("raft apply failed: invalid session {session:?}")));
    }
    written.check("raft apply failed: ")?;
    reply.say(written.done);
    Ok(())
}
