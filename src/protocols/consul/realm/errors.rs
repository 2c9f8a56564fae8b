//! Error texts. Most use Consul's exact wording, because clients match on it.

use super::ops::{Op, Verb};
use super::permissions::ANONYMOUS;
use super::records::{Entry, Id};
use super::rules::{Access, Resource};

/// The error text of a failed operation, in Consul's wording.
pub(super) type OpError = String;

/// Formats an id as a UUID.
pub fn format_uuid(id: &Id) -> String {
    let hex = |range: std::ops::Range<usize>| hex::encode(&id[range]);
    [hex(0..4), hex(4..6), hex(6..8), hex(8..10), hex(10..16)].join("-")
}

/// Quotes a key like Go's `%q`.
pub(super) fn quoted(key: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(key))
}

pub const ACL_NOT_FOUND: &str = "ACL not found";

pub(super) fn permission_denied(
    token: Id,
    resource: Resource,
    access: Access,
    name: &[u8],
) -> String {
    let caller = match token {
        ANONYMOUS => "anonymous token".into(),
        id => format!("token with AccessorID '{}'", format_uuid(&id)),
    };
    let verb = if access == Access::ToRead { "read" } else { "write" };
    let name = if name.is_empty() { String::new() } else { format!(" on {}", quoted(name)) };
    let hint = ". The anonymous token is used implicitly when a request does not specify a token.";
    let hint = if token == ANONYMOUS { hint } else { "" };
    format!(
        "Permission denied: {caller} lacks permission '{}:{verb}'{name}{hint}",
        resource.as_str()
    )
}

pub(super) fn invalid_session(id: &Id) -> String {
    format!("invalid session \"{}\"", format_uuid(id))
}

pub(super) fn check_session(
    key: &[u8],
    entry: Option<Entry<'_>>,
    session: Option<Id>,
) -> Result<(), String> {
    let key = quoted(key);
    let Some(entry) = entry else {
        return Err(format!("failed to check session, key {key} doesn't exist"));
    };
    if entry.session == session {
        return Ok(());
    }
    let [actual_session, expected_session] =
        [entry.session, session].map(|id| id.as_ref().map(format_uuid).unwrap_or_default());
    Err(format!(
        "failed session check for key {key}, current session {actual_session:?} != \
         {expected_session:?}"
    ))
}

pub(super) fn check_index(key: &[u8], entry: Option<Entry<'_>>, index: u64) -> Result<(), String> {
    let key = quoted(key);
    let Some(entry) = entry else {
        return Err(format!("failed to check index, key {key} doesn't exist"));
    };
    if entry.modify == index {
        return Ok(());
    }
    Err(format!(
        "failed index check for key {key}, current modify index {} != {index}",
        entry.modify
    ))
}

/// Returns the error text for an operation whose condition did not hold in a transaction. Outside a
/// transaction, the client gets `false` instead of an error.
pub(super) fn condition_failed(op: &Op<'_>) -> String {
    let action_name = |verb: &Verb| if *verb == Verb::DeleteCas { "delete" } else { "set" };
    match op {
        Op::Key(Verb::Lock, key, _) => {
            format!("failed to lock key {}, lock is already held", quoted(key))
        }
        Op::Key(Verb::Unlock, key, _) => {
            format!(
                "failed to unlock key {}, lock isn't held, or is held by another session",
                quoted(key)
            )
        }
        Op::Key(verb, key, _) => {
            format!("failed to {} key {}, index is stale", action_name(verb), quoted(key))
        }
        Op::Node(verb, node) => {
            format!("failed to {} node {:?}, index is stale", action_name(verb), node.name)
        }
        Op::Service(verb, node, service) => {
            format!(
                "failed to {} service {:?} on node {node:?}, index is stale",
                action_name(verb),
                service.id
            )
        }
        Op::Check(verb, node, check) => {
            format!(
                "failed to {} check {:?} on node {node:?}, index is stale",
                action_name(verb),
                check.id
            )
        }
        _ => "its condition does not hold".into(),
    }
}
