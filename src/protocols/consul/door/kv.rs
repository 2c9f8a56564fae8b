//! `/v1/kv/`: the key-value store.

use quorate_base::parse_duration_or_zero;

use crate::door::cursor::Rank;
use crate::door::lists::RowWriter;
use crate::door::lists::prefix_end;
use crate::door::prelude::*;

use crate::door::records::{parse_uuid, put_entry};
use crate::realm::records::{Entry, StoredEntry};

/// The maximum size of a value in bytes.
pub const VALUE_MAX: usize = 512 << 10;

pub fn get(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let key = request.key();
    if request.has_param("keys") {
        return list_keys(request, context, state, reply);
    }

    if request.has_param("recurse") {
        if request.has_param("since") {
            return list_changes(request, context, state, reply);
        }
        let (progress, has_keys) = block_on_prefix(request, context, state, reply)?;
        ready!(progress);
        if !has_keys {
            reply.status = 404;
            return Ok(Progress::Done);
        }
        return reply.list(request, &[], &page_source(request, state)?, |rows, key, record| {
            let entry = StoredEntry::open(record).filter(|_| context.can_read(Resource::Key, key));
            entry.map_or(Ok(()), |entry| add_entry(rows, state, key, entry))
        });
    }

    if key.is_empty() {
        return Err(missing_key_error());
    }
    context.require(Resource::Key, Access::ToRead, key)?;
    let Some(entry) = state.stored_entry(key)? else {
        ready!(reply.block_on_missing(request, state, Topic::Keys, Notification::Key(key)));
        reply.status = 404;
        return Ok(Progress::Done);
    };
    ready!(reply.block_on(request, entry.head.modify, &[Notification::Key(key)]));
    let entry = state.load(key, entry)?;

    if request.has_param("raw") {
        reply.content_type = "text/plain";
        reply.add_header("X-Content-Type-Options", "nosniff");
        reply.add_header("Content-Security-Policy", "sandbox");
        reply.body.extend_from_slice(entry.value);
        return Ok(Progress::Done);
    }
    put_list(&mut reply.body, [entry], |out, entry| put_entry(out, key, &entry));
    Ok(Progress::Done)
}

fn add_entry<'a>(
    rows: &mut RowWriter<'_>,
    state: Reader<'a>,
    key: &[u8],
    entry: StoredEntry<'a>,
) -> Result<(), ReadError> {
    let entry = state.load(key, entry)?;
    rows.add(|out| put_entry(out, key, &entry))
}

fn missing_key_error() -> ApiError {
    bad_request("Missing key name")
}

/// Sets the response's index to that of the last change under the requested prefix, including
/// deletions. Returns whether a blocking query must wait, and whether the prefix counts as having
/// keys.
fn block_on_prefix(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> Result<(Progress, bool), ReadError> {
    if reply.has_started() {
        return Ok((Progress::Done, true));
    }

    let prefix = request.key();
    if request.has_param("after") || request.has_param("limit") {
        // A paginated request uses the index of the whole store. Finding the prefix's index would
        // cost as much as listing all its keys.
        let progress =
            reply.block_on(request, state.topic_index(Topic::Keys), &[Notification::Tree(prefix)]);
        // With ACLs, always report that keys exist. Otherwise status 404 would reveal which
        // prefixes have hidden keys.
        let has_keys = context.caller.is_some()
            || request.has_param("after")
            || state.first_key(prefix)?.is_some();
        return Ok((progress, has_keys));
    }

    let inspect = |key: &[u8], record: &[u8]| {
        Some((Entry::open(record)?.modify, context.can_read(Resource::Key, key)))
    };
    let Some((last_index, has_visible_key)) =
        reply.scan_max_index(&ListSource::keys(state, prefix), inspect)?
    else {
        return Ok((Progress::Continue, false));
    };

    // Deleting an enclosing tree leaves no key under the prefix, so any key there is newer than
    // that deletion.
    let newest_index =
        if last_index == 0 { state.enclosing_tombstone_index(prefix)? } else { last_index };
    let index = match newest_index.max(state.tombstone_index(prefix)?) {
        _ if prefix.is_empty() => state.topic_index(Topic::Keys),
        0 => state.topic_index(Topic::Keys),
        index => index,
    };

    // A query on an empty folder also wakes on changes in sibling folders. Spring Cloud relies on
    // this behaviour: it blocks on each of its folders in turn for a minute, and most of them are
    // empty.
    let watch_prefix =
        if last_index == 0 { &prefix[..state.longest_shared_prefix(prefix)?] } else { prefix };
    Ok((reply.block_on(request, index, &[Notification::Tree(watch_prefix)]), has_visible_key))
}

/// Selects the keys under the requested prefix, restricted to the page that `?after` and `?limit`
/// describe.
fn page_source<'a>(request: &Request, state: Reader<'a>) -> Result<ListSource<'a>, ApiError> {
    let after = request.non_empty_param("after");
    let start_key = after.map_or(Vec::new(), |after| match request.param("separator") {
        // `after` is a folder, so skip all keys in it.
        Some(separator) if !separator.is_empty() && after.ends_with(&*separator) => {
            prefix_end(after.as_bytes())
        }
        _ => [after.as_bytes(), &[0]].concat(),
    });
    let limit = request.number_param("limit")?.filter(|limit| *limit > 0);
    Ok(ListSource::keys(state, request.key()).page(start_key, limit))
}

/// Handles `since=INDEX`: lists each key under the prefix that was written or deleted after that
/// index, ordered by last change.
fn list_changes(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    for param in ["after", "limit"] {
        // Paging could skip changes that share the last row's index.
        request.check_exclusive(&["since", param])?;
    }

    let prefix = request.key();
    let since = request.number_param("since")?.unwrap_or(0);
    if since > 0 && since < state.reaped_index() {
        let text = format!(
            "deletions up to index {} are no longer kept: read all keys again, and continue from \
             that response's index",
            state.reaped_index()
        );
        return Err(ApiError::new(410, text));
    }

    let is_selected =
        |is_tree: bool, key: &[u8]| key.starts_with(prefix) || is_tree && prefix.starts_with(key);
    if reply.is_first_step() {
        let deletions = state.deletions(since)?;
        let mut deletions = deletions.filter_items(|(_, is_tree, key)| is_selected(*is_tree, key));
        while let Some((index, is_tree, key)) = deletions.try_next()? {
            // At equal indexes, deletions sort before writes, because a key that still exists was
            // written after the deletion.
            let rank = Rank { distance: 0.0, order: index << 1 };
            let record = [&index.to_le_bytes()[..], &[u8::from(is_tree)]].concat();
            reply.add_extra_row(rank, key, record, context.meter)?;
        }
    }

    let source = ListSource::keys(state, prefix);
    ready!(reply.sort(&source, |_, record| {
        let modify_index = Entry::open(record).map_or(0, |entry| entry.modify);
        Ok((modify_index > since).then_some(Rank { distance: 0.0, order: modify_index << 1 | 1 }))
    })?);

    let last_index = reply.last_rank().map_or(since, |rank| rank.order >> 1);
    ready!(reply.block_on(request, last_index, &[Notification::Tree(prefix)]));
    // Report the store's latest index, so that the client's next request covers as little history
    // as possible.
    reply.set_index(state.topic_index(Topic::Keys).max(1));

    reply.list(request, &[], &source, |rows, key, record| {
        if !context.can_read(Resource::Key, key) {
            return Ok(());
        }
        match (StoredEntry::open(record), record.split_first_chunk()) {
            (Some(entry), _) => add_entry(rows, state, key, entry),
            (None, Some((index, is_tree))) => rows.add(|out| {
                let mut object = ObjectWriter::begin(out);
                object.text("Key", &String::from_utf8_lossy(key));
                object.bool("Deleted", true);
                object.bool("Recurse", is_tree == [1]);
                object.number("ModifyIndex", u64::from_le_bytes(*index));
                object.end();
            }),
            _ => Ok(()),
        }
    })
}

/// Handles `?keys`, which lists key names without values. With `?separator`, each key is cut off
/// after the first separator that follows the prefix.
fn list_keys(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let prefix = request.key();
    let (progress, has_keys) = block_on_prefix(request, context, state, reply)?;
    ready!(progress);
    if !has_keys && !prefix.is_empty() {
        reply.status = 404;
        return Ok(Progress::Done);
    }

    let separator = request
        .param("separator")
        .or_else(|| request.param("seperator"))
        .unwrap_or_default()
        .into_owned();
    reply.list(request, &[], &page_source(request, state)?, |rows, mut key, _| {
        if !context.can_read(Resource::Key, key) {
            return Ok(());
        }

        context.meter.try_charge(key.len() * (4 + Rate::SCAN.cost(separator.len())))?;
        let mut parts = key[prefix.len()..].windows(separator.len().max(1));
        let end = if separator.is_empty() {
            None
        } else {
            parts.position(|part| part == separator.as_bytes())
        };
        if let Some(offset) = end {
            key = &key[..prefix.len() + offset + separator.len()];
            rows.skip_prefix = Some(key.to_vec());
        }
        rows.add(|out| put_text(out, &String::from_utf8_lossy(key)))
    })
}

pub fn put(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    if request.key().is_empty() {
        return Err(missing_key_error());
    }
    request.check_exclusive(&["cas", "acquire", "release"])?;
    let flags = request.number_param("flags")?.unwrap_or(0);
    let cas = request.number_param("cas")?;

    if request.body.len() > VALUE_MAX {
        let text = format!(
            "Request body({} bytes) too large, max size: {VALUE_MAX} bytes. See \
             https://developer.hashicorp.com/docs/agent/config/config-files#kv_max_value_size.",
            request.body.len()
        );
        return Err(ApiError::new(413, text));
    }

    let mut entry =
        Entry { flags, modify: cas.unwrap_or(0), value: &request.body, ..Entry::default() };
    let mut verb = if cas.is_some() { Verb::Cas } else { Verb::Set };
    for (name, lock_verb) in [("acquire", Verb::Lock), ("release", Verb::Unlock)] {
        let Some(session) = request.param(name) else { continue };
        verb = lock_verb;
        // A malformed id is replaced by an id that matches no session. `respond_conditional` quotes
        // the original id in its error.
        entry.session = parse_uuid(&session).or((!session.is_empty()).then_some([0; 16]));
    }
    ops.push(&Op::Key(verb, request.key(), entry));

    if let Some(ttl) = request.non_empty_param("ttl") {
        let invalid_ttl =
            || bad_request(format!("Invalid ttl {ttl:?}: expected a duration such as 30s"));
        let ttl =
            parse_duration_or_zero(&ttl).ok().filter(|ttl| ttl.0 > 0).ok_or_else(invalid_ttl)?;
        ops.push(&Op::SetKeyTtl(request.key(), ttl.0));
    }

    Ok(WritePlan::Commit(if verb == Verb::Set {
        respond_unconditional
    } else {
        respond_conditional
    }))
}

pub fn delete(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    request.check_exclusive(&["recurse", "cas"])?;
    let is_tree = request.has_param("recurse");
    if request.key().is_empty() && !is_tree {
        return Err(missing_key_error());
    }
    let cas = request.number_param("cas")?;
    let verb = match cas {
        Some(_) => Verb::DeleteCas,
        None if is_tree => Verb::DeleteTree,
        None => Verb::Delete,
    };
    ops.push(&Op::Key(verb, request.key(), Entry { modify: cas.unwrap_or(0), ..Entry::default() }));
    Ok(WritePlan::Commit(if cas.is_some() { respond_conditional } else { respond_unconditional }))
}

/// Responds to a write that has no condition. The response is `true` unless the write failed.
fn respond_unconditional(
    _: &Request,
    result: &ApplyResult<'_>,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    result.check("raft apply failed: ")?;
    reply.put_bool(true);
    Ok(())
}

fn respond_conditional(
    request: &Request,
    result: &ApplyResult<'_>,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    if let Some((_, error)) = result.failures().next()
        && error.starts_with("invalid session")
    {
        let session = request.param("acquire").unwrap_or_default();
        return Err(server_error(format!("raft apply failed: invalid session {session:?}")));
    }
    result.check("raft apply failed: ")?;
    reply.put_bool(result.succeeded);
    Ok(())
}
