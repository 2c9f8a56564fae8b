//! Parses key requests: a path, and parameters in the URL and the body.

use quorate_realms::v2::ops::{Action, Change, PATH_MAX, Query, Which, flag};

use crate::codec::v2_response::V2Error;

/// A write creates the missing ancestors of its path, and each stores its own whole path.
const DEPTH_MAX: usize = 64;

/// A parsed key request.
pub enum KeyRequest {
    /// A write. With `is_terse`, the response omits the node.
    Change {
        payload: Vec<u8>,
        is_terse: bool,
    },
    Node {
        path: Vec<u8>,
        flags: u8,
        has_quorum: bool,
    },
    /// A watch. `since` is the index of the first wanted event, or 0 for the next event.
    Wait {
        path: Vec<u8>,
        flags: u8,
        since: u64,
        is_stream: bool,
    },
}

impl KeyRequest {
    /// The realm's query for this request, or `None` for a write.
    pub fn query(&self, live: u64) -> Option<Query<'_>> {
        Some(match self {
            KeyRequest::Change { .. } => return None,
            KeyRequest::Node { path, flags, .. } => {
                Query { which: Which::Node, flags: *flags, path, since: 0, live: 0 }
            }
            KeyRequest::Wait { path, flags, since, .. } => {
                Query { which: Which::Event, flags: *flags, path, since: *since, live }
            }
        })
    }
}

/// Decodes percent escapes. In a form, `+` also stands for a space.
fn decode(text: &[u8], is_form: bool) -> Result<Vec<u8>, V2Error> {
    let (mut out, mut rest) = (Vec::with_capacity(text.len()), text);
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        out.push(match byte {
            b'+' if is_form => b' ',
            b'%' => {
                let digits = after.get(..2).and_then(|two| std::str::from_utf8(two).ok());
                let byte = digits.filter(|two| two.bytes().all(|digit| digit.is_ascii_hexdigit()));
                let Some(byte) = byte.and_then(|two| u8::from_str_radix(two, 16).ok()) else {
                    let shown = String::from_utf8_lossy(&text[text.len() - after.len() - 1..]);
                    let shown: String = shown.chars().take(3).collect();
                    return Err(V2Error::new(210, format!("invalid URL escape {shown:?}")));
                };
                rest = &after[2..];
                byte
            }
            byte => byte,
        });
    }
    Ok(out)
}

/// Decodes and normalises a key's path, resolving empty, `.` and `..` segments.
fn clean(path: &str) -> Result<Vec<u8>, V2Error> {
    let decoded = decode(path.as_bytes(), false)?;
    let mut names: Vec<&[u8]> = Vec::new();
    for name in decoded.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            b".." => _ = names.pop(),
            name => names.push(name),
        }
    }
    let path: Vec<u8> = names.iter().flat_map(|name| [&b"/"[..], name].concat()).collect();
    if path.len() > PATH_MAX || names.len() > DEPTH_MAX || path.contains(&0) {
        return Err(V2Error::new(
            210,
            format!("a path must not exceed {PATH_MAX} bytes or {DEPTH_MAX} levels, or contain a zero byte"),
        ));
    }
    Ok(path)
}

/// The parameters in order of precedence: those of the body, then those of the URL.
struct Form(Vec<(Vec<u8>, Vec<u8>)>);

impl Form {
    fn parse(parts: [&[u8]; 2]) -> Result<Form, V2Error> {
        let mut all = Vec::new();
        for pair in parts.into_iter().flat_map(|part| part.split(|byte| *byte == b'&')) {
            if pair.is_empty() {
                continue;
            }
            let end = pair.iter().position(|byte| *byte == b'=').unwrap_or(pair.len());
            all.push((decode(&pair[..end], true)?, decode(pair.get(end + 1..).unwrap_or_default(), true)?));
        }
        Ok(Form(all))
    }

    fn get(&self, name: &str) -> Option<&[u8]> {
        self.0.iter().find(|(known, _)| known == name.as_bytes()).map(|(_, value)| &value[..])
    }

    fn number(&self, name: &str, code: u16) -> Result<u64, V2Error> {
        let Some(text) = self.get(name) else { return Ok(0) };
        let text = std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
        text.and_then(|text| text.parse().ok()).ok_or_else(|| wrong(name, code))
    }

    fn maybe(&self, name: &str) -> Result<Option<bool>, V2Error> {
        match self.get(name) {
            None => Ok(None),
            Some(b"1" | b"t" | b"T" | b"true" | b"TRUE" | b"True") => Ok(Some(true)),
            Some(b"0" | b"f" | b"F" | b"false" | b"FALSE" | b"False") => Ok(Some(false)),
            Some(_) => Err(wrong(name, 209)),
        }
    }

    fn is(&self, name: &str) -> Result<bool, V2Error> {
        Ok(self.maybe(name)? == Some(true))
    }
}

fn wrong(name: &str, code: u16) -> V2Error {
    // etcd names these two parameters without quotes.
    let quote = if matches!(name, "prevExist" | "refresh") { "" } else { "\"" };
    V2Error::new(code, format!("invalid value for {quote}{name}{quote}"))
}

/// Parses a request. The checks run in etcd's order, so that the first error is the same.
pub fn parse(verb: &str, path: &str, query: &str, body: &[u8]) -> Result<KeyRequest, V2Error> {
    let has_form = matches!(verb, "PUT" | "POST");
    let form = Form::parse([if has_form { body } else { b"" }, query.as_bytes()])?;
    let path = clean(path)?;
    let (old_index, since) = (form.number("prevIndex", 203)?, form.number("waitIndex", 203)?);
    let is_recursive = form.is("recursive")?;
    form.is("sorted")?; // Results are always sorted.
    let (waits, is_dir) = (form.is("wait")?, form.is("dir")?);
    let (has_quorum, is_stream) = (form.is("quorum")?, form.is("stream")?);
    if waits && verb != "GET" {
        return Err(V2Error::new(209, "\"wait\" can only be used with GET requests"));
    }
    let old_value = form.get("prevValue");
    if old_value == Some(b"") {
        return Err(V2Error::new(201, "\"prevValue\" cannot be empty"));
    }
    let is_terse = form.is("noValueOnSuccess")?;
    let has_ttl = form.get("ttl").is_some_and(|ttl| !ttl.is_empty());
    let ttl_s = if has_ttl { Some(form.number("ttl", 202)?) } else { None };
    let (exists, refreshes) = (form.maybe("prevExist")?, form.is("refresh")?);
    let value = form.get("value").unwrap_or_default();
    if refreshes && !value.is_empty() {
        return Err(V2Error::new(211, "A value was provided on a refresh"));
    }
    if refreshes && ttl_s.is_none() {
        return Err(V2Error::new(212, "No TTL value set"));
    }

    let given = |is_given: bool, flag: u8| if is_given { flag } else { 0 };
    let flags = given(is_dir, flag::DIR) | given(is_recursive, flag::RECURSIVE);
    let compares = old_index > 0 || old_value.is_some();
    let (action, flags) = match (verb, exists) {
        ("GET" | "HEAD", _) if waits => return Ok(KeyRequest::Wait { path, flags, since, is_stream }),
        ("GET" | "HEAD", _) => {
            return Ok(KeyRequest::Node { path, flags, has_quorum: has_quorum && verb == "GET" });
        }
        ("POST", _) => (Action::Create, flags | flag::IN_ORDER),
        ("PUT", Some(false)) => (Action::Create, flags),
        ("PUT", Some(true)) if !compares => (Action::Update, flags | given(refreshes, flag::REFRESH)),
        ("PUT", _) if compares => (Action::Swap, flags | given(refreshes, flag::REFRESH)),
        ("PUT", _) => (Action::Set, flags | given(refreshes, flag::REFRESH)),
        _ if compares => (Action::CompareAndDelete, flags),
        _ => (Action::Delete, flags),
    };
    let old_value = old_value.unwrap_or_default();
    let mut payload = Vec::new();
    Change { action, flags, ttl_s, path: &path, value, old_index, old_value }.encode(&mut payload);
    Ok(KeyRequest::Change { payload, is_terse })
}
