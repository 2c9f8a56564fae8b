//! Parses the key requests of the v2 API: a path, and parameters in the URL and the body.

use quorate_api::{Meter, Rate};

use crate::door::codec::v2_response::{V2Error, code};
use crate::v2::ops::{Action, Change, PATH_MAX, Query, QueryKind, flag};

/// The maximum number of components in a key's path. It bounds the size of a write, because a write
/// creates all missing ancestors of the key and stores each with its full path.
const DEPTH_MAX: usize = 64;

/// The maximum of `ancestor_bytes` for a write that may create a node. The memory quota learns of
/// the ancestors only after they are stored, so those of all writes in flight must fit in memory.
const ANCESTOR_BYTES_MAX: usize = 64 << 10;

/// A parsed key request.
pub enum KeyRequest {
    /// A write. `omits_node` is true if the client has asked for a response without the node.
    Write {
        payload: Vec<u8>,
        omits_node: bool,
        /// The total length of the paths of the directories that the write may create.
        ancestor_bytes: usize,
    },
    Get {
        path: Vec<u8>,
        flags: u8,
        is_quorum_read: bool,
    },
    /// A watch. `wait_index` is the index of the first wanted event, or 0 for the next event.
    Wait {
        path: Vec<u8>,
        flags: u8,
        wait_index: u64,
        is_stream: bool,
    },
}

impl KeyRequest {
    /// Returns the query for the v2 realm, or `None` for a write. For `live_index`, see
    /// `Query::live_index`.
    pub fn query(&self, live_index: u64) -> Option<Query<'_>> {
        Some(match self {
            KeyRequest::Write { .. } => return None,
            KeyRequest::Get { path, flags, .. } => {
                Query { kind: QueryKind::Node, flags: *flags, path, wait_index: 0, live_index: 0 }
            }
            KeyRequest::Wait { path, flags, wait_index, .. } => Query {
                kind: QueryKind::Event,
                flags: *flags,
                path,
                wait_index: *wait_index,
                live_index,
            },
        })
    }
}

/// Decodes percent escapes. In a form, `+` also stands for a space.
fn percent_decode(text: &[u8], is_form: bool) -> Result<Vec<u8>, V2Error> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&byte, tail)) = rest.split_first() {
        rest = tail;
        out.push(match byte {
            b'+' if is_form => b' ',
            b'%' => {
                let hex_digit_at = |index: usize| char::from(*tail.get(index)?).to_digit(16);
                let (Some(high), Some(low)) = (hex_digit_at(0), hex_digit_at(1)) else {
                    let escape = String::from_utf8_lossy(&text[text.len() - tail.len() - 1..]);
                    let escape: String = escape.chars().take(3).collect();
                    return Err(V2Error::new(
                        code::INVALID_FORM,
                        format!("invalid URL escape {escape:?}"),
                    ));
                };
                rest = &tail[2..];
                (high << 4 | low) as u8
            }
            byte => byte,
        });
    }
    Ok(out)
}

/// Decodes and normalises a key's path, resolving empty, `.` and `..` segments.
fn normalize_path(path: &str) -> Result<Vec<u8>, V2Error> {
    let raw_path = percent_decode(path.as_bytes(), false)?;
    let mut names: Vec<&[u8]> = Vec::new();
    for name in raw_path.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => _ = names.pop(),
            name => names.push(name),
        }
    }
    let path: Vec<u8> = names.iter().flat_map(|name| [&b"/"[..], name].concat()).collect();
    if path.len() > PATH_MAX || names.len() > DEPTH_MAX || path.contains(&0) {
        let cause = format!(
            "a path must not exceed {PATH_MAX} bytes or {DEPTH_MAX} levels, or contain a zero byte"
        );
        return Err(V2Error::new(code::INVALID_FORM, cause));
    }
    Ok(path)
}

/// The total length of the paths of the ancestors that `action` may create.
fn ancestor_bytes(action: Action, path: &[u8]) -> Result<usize, V2Error> {
    if !matches!(action, Action::Create | Action::Set) {
        return Ok(0);
    }

    let total_bytes: usize = (0..path.len()).filter(|index| path[*index] == b'/').sum();
    if total_bytes > ANCESTOR_BYTES_MAX {
        let cause =
            format!("the paths of a key's directories must not exceed {ANCESTOR_BYTES_MAX} bytes");
        return Err(V2Error::new(code::INVALID_FORM, cause));
    }
    Ok(total_bytes)
}

/// The names and values of a request's parameters. Those of the body come before those of the URL,
/// and so take precedence.
struct Form(Vec<(Vec<u8>, Vec<u8>)>);

impl Form {
    fn parse(parts: [&[u8]; 2], meter: &Meter) -> Result<Form, V2Error> {
        let pair_count = parts.into_iter().flatten().filter(|byte| **byte == b'&').count();
        meter.try_charge_each(Rate::RECORD, pair_count)?;
        meter.charge_each(Rate::PARSE, parts[0].len() + parts[1].len());

        let mut params = Vec::new();
        let pairs = parts.into_iter().flat_map(|part| part.split(|byte| *byte == b'&'));
        for pair in pairs.filter(|pair| !pair.is_empty()) {
            let end = pair.iter().position(|byte| *byte == b'=').unwrap_or(pair.len());
            let name = &pair[..end];
            let value = pair.get(end + 1..).unwrap_or_default();
            params.push((percent_decode(name, true)?, percent_decode(value, true)?));
        }
        Ok(Form(params))
    }

    fn get(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|(key, _)| key == name.as_bytes()).map(|(_, value)| &value[..])
    }

    fn get_u64(&self, name: &str, code: u16) -> Result<u64, V2Error> {
        let Some(text) = self.get(name) else { return Ok(0) };
        let text =
            std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
        text.and_then(|text| text.parse().ok()).ok_or_else(|| invalid_param(name, code))
    }

    fn get_bool(&self, name: &str) -> Result<Option<bool>, V2Error> {
        match self.get(name) {
            None => Ok(None),
            Some(b"1" | b"t" | b"T" | b"true" | b"TRUE" | b"True") => Ok(Some(true)),
            Some(b"0" | b"f" | b"F" | b"false" | b"FALSE" | b"False") => Ok(Some(false)),
            Some(_) => Err(invalid_param(name, code::INVALID_FIELD)),
        }
    }

    fn is_true(&self, name: &str) -> Result<bool, V2Error> {
        Ok(self.get_bool(name)? == Some(true))
    }
}

fn invalid_param(name: &str, code: u16) -> V2Error {
    // etcd's error text does not put the names `prevExist` and `refresh` in quotes.
    let quote = if matches!(name, "prevExist" | "refresh") { "" } else { "\"" };
    V2Error::new(code, format!("invalid value for {quote}{name}{quote}"))
}

/// Parses a request. The checks run in etcd's order, so that a request with several errors gets the
/// same error as from etcd.
pub fn parse(
    verb: &str,
    path: &str,
    query: &str,
    body: &[u8],
    meter: &Meter,
) -> Result<KeyRequest, V2Error> {
    let has_form = matches!(verb, "PUT" | "POST");
    let form = Form::parse([if has_form { body } else { b"" }, query.as_bytes()], meter)?;
    meter.charge_each(Rate::PARSE, path.len());
    let path = normalize_path(path)?;

    let prev_index = form.get_u64("prevIndex", code::INDEX_NAN)?;
    let wait_index = form.get_u64("waitIndex", code::INDEX_NAN)?;
    let is_recursive = form.is_true("recursive")?;
    form.is_true("sorted")?; // This parameter is only validated, because results are always sorted.
    let is_wait = form.is_true("wait")?;
    let is_dir = form.is_true("dir")?;
    let is_quorum_read = form.is_true("quorum")?;
    let is_stream = form.is_true("stream")?;

    if is_wait && verb != "GET" {
        return Err(V2Error::new(
            code::INVALID_FIELD,
            "\"wait\" can only be used with GET requests",
        ));
    }
    let prev_value = form.get("prevValue");
    if prev_value == Some(b"") {
        return Err(V2Error::new(code::PREV_VALUE_REQUIRED, "\"prevValue\" cannot be empty"));
    }

    let omits_node = form.is_true("noValueOnSuccess")?;
    let has_ttl = form.get("ttl").is_some_and(|ttl| !ttl.is_empty());
    let ttl_s = if has_ttl { Some(form.get_u64("ttl", code::TTL_NAN)?) } else { None };
    let prev_exist = form.get_bool("prevExist")?;
    let is_refresh = form.is_true("refresh")?;
    let value = form.get("value").unwrap_or_default();
    check_refresh(is_refresh, value, ttl_s)?;

    let flag_if = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
    let flags = flag_if(is_dir, flag::DIR) | flag_if(is_recursive, flag::RECURSIVE);
    match verb {
        "GET" if is_wait => return Ok(KeyRequest::Wait { path, flags, wait_index, is_stream }),
        "GET" => return Ok(KeyRequest::Get { path, flags, is_quorum_read }),
        "HEAD" => return Ok(KeyRequest::Get { path, flags, is_quorum_read: false }),
        _ => {}
    }

    let has_condition = prev_index > 0 || prev_value.is_some();
    let refresh_flag = flag_if(is_refresh, flag::REFRESH);
    let (action, action_flags) = choose_action(verb, prev_exist, has_condition, refresh_flag);
    let ancestor_bytes = ancestor_bytes(action, &path)?;

    let flags = flags | action_flags;
    let prev_value = prev_value.unwrap_or_default();
    let mut payload = Vec::new();
    Change { action, flags, ttl_s, path: &path, value, prev_index, prev_value }
        .encode(&mut payload);
    Ok(KeyRequest::Write { payload, omits_node, ancestor_bytes })
}

fn check_refresh(is_refresh: bool, value: &[u8], ttl_s: Option<u64>) -> Result<(), V2Error> {
    if is_refresh && !value.is_empty() {
        return Err(V2Error::new(code::REFRESH_VALUE, "A value was provided on a refresh"));
    }
    if is_refresh && ttl_s.is_none() {
        return Err(V2Error::new(code::REFRESH_TTL_REQUIRED, "No TTL value set"));
    }
    Ok(())
}

/// Returns the action of a write, and the flags that go with it.
fn choose_action(
    verb: &str,
    prev_exist: Option<bool>,
    has_condition: bool,
    refresh_flag: u8,
) -> (Action, u8) {
    match (verb, prev_exist) {
        ("POST", _) => (Action::Create, flag::IN_ORDER),
        ("PUT", Some(false)) => (Action::Create, 0),
        ("PUT", _) if has_condition => (Action::CompareAndSwap, refresh_flag),
        ("PUT", Some(true)) => (Action::Update, refresh_flag),
        ("PUT", None) => (Action::Set, refresh_flag),
        _ if has_condition => (Action::CompareAndDelete, 0),
        _ => (Action::Delete, 0),
    }
}
