//! Error texts. Most use Consul's exact wording, because clients match on it.

use super::ops::{Op, Verb};
use super::records::{Entry, Id};
use super::rights::ANONYMOUS;
use super::rules::{Access, On};

/// Formats an id as a UUID.
pub fn uuid(id: &Id) -> String {
    let hex = |range: std::ops::Range<usize>| hex::encode(&id[range]);
    [hex(0..4), hex(4..6), hex(6..8), hex(8..10), hex(10..16)].join("-")
}

/// Quotes a key like Go's `%q`.
fn quoted(key: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(key))
}

pub const NO_TOKEN: &str = "ACL not found";

pub(super) fn lacks(token: Id, on: On, access: Access, name: &[u8]) -> String {
    let who = match token {
        ANONYMOUS => "anonymous token".into(),
        id => format!("token with AccessorID '{}'", uuid(&id)),
    };
    let verb = if access == Access::ToRead { "read" } else { "write" };
    let name = if name.is_empty() { String::new() } else { format!(" on {}", quoted(name)) };
    let hint = ". The anonymous token is used implicitly when a request does not specify a token.";
    let hint = if token == ANONYMOUS { hint } else { "" };
    format!("Permission denied: {who} lacks permission '{}:{verb}'{name}{hint}", on.word())
}

pub(super) fn key_too_long() -> String {
    format!("a key has at most {} bytes", super::tables::KEY_MAX)
}

pub(super) fn invalid_session(id: &Id) -> String {
    format!("invalid session \"{}\"", uuid(id))
}

pub(super) fn lock_delay(key: &[u8]) -> String {
    format!("failed to lock key {} due to lock delay", quoted(key))
}

pub(super) fn no_key(key: &[u8]) -> String {
    format!("key {} doesn't exist", quoted(key))
}

pub(super) fn key_exists(key: &[u8]) -> String {
    format!("key {} exists", quoted(key))
}

pub(super) fn tree_too_large(most: usize) -> String {
    format!(
        "a transaction that writes reads at most {most} keys with one operation; read them in one of their own"
    )
}

pub(super) fn check_session(key: &[u8], old: Option<Entry<'_>>, session: Option<Id>) -> Result<(), String> {
    let key = quoted(key);
    let Some(old) = old else { return Err(format!("failed to check session, key {key} doesn't exist")) };
    if old.session == session {
        return Ok(());
    }
    let [is, wanted] = [old.session, session].map(|id| id.as_ref().map(uuid).unwrap_or_default());
    Err(format!("failed session check for key {key}, current session {is:?} != {wanted:?}"))
}

pub(super) fn check_index(key: &[u8], old: Option<Entry<'_>>, index: u64) -> Result<(), String> {
    let key = quoted(key);
    let Some(old) = old else { return Err(format!("failed to check index, key {key} doesn't exist")) };
    if old.modify == index {
        return Ok(());
    }
    Err(format!("failed index check for key {key}, current modify index {} != {index}", old.modify))
}

/// A transaction's error for an unmet condition. Outside a transaction the response would be `false`.
pub(super) fn stale(op: &Op<'_>) -> String {
    let verb = |verb: &Verb| if *verb == Verb::DeleteCas { "delete" } else { "set" };
    match op {
        Op::Key(Verb::Lock, key, _) => format!("failed to lock key {}, lock is already held", quoted(key)),
        Op::Key(Verb::Unlock, key, _) => {
            format!("failed to unlock key {}, lock isn't held, or is held by another session", quoted(key))
        }
        Op::Key(of, key, _) => format!("failed to {} key {}, index is stale", verb(of), quoted(key)),
        Op::Node(of, node) => format!("failed to {} node {:?}, index is stale", verb(of), node.name),
        Op::Service(of, node, service) => {
            format!("failed to {} service {:?} on node {node:?}, index is stale", verb(of), service.id)
        }
        Op::Check(of, node, check) => {
            format!("failed to {} check {:?} on node {node:?}, index is stale", verb(of), check.id)
        }
        _ => "its condition does not hold".into(),
    }
}
