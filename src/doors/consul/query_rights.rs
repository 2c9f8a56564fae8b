//! Permissions on prepared queries. As in Consul, rules apply to a query's name. An unnamed query is omitted from lists but can
//! be read by id. A query's token is shown only to callers who may write ACLs.

use quorate_base::planted::{self, Bug};
use quorate_realms::catalog::records::{Id, Query};
use quorate_realms::catalog::rules::{Access, On};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::records::{HIDDEN, fields, put_plain};
use crate::refusal::Refused;
use crate::shapes;

/// The name that ACL rules apply to. A template may have an empty name, which matches all names.
fn named<'a>(query: &Query<'a>) -> Option<&'a str> {
    (!query.name.is_empty() || query.is_template == 1).then_some(query.name)
}

/// Whether the caller sees the query in lists.
pub fn is_listed(context: &Context<'_>, query: &Query<'_>) -> bool {
    context.can_read_secrets() || named(query).is_some_and(|name| context.can_read(On::Query, name))
}

/// `by_id`: the caller knows the query's id, which is enough for a query without a name.
pub fn check_read(context: &Context<'_>, query: &Query<'_>, by_id: bool) -> Result<(), Refused> {
    match named(query) {
        _ if context.can_read_secrets() => Ok(()),
        Some(name) => context.needs(On::Query, Access::ToRead, name),
        None if by_id => Ok(()),
        None => context.needs(On::Acl, Access::ToWrite, ""),
    }
}

/// Rejects a change before any work is done for it. The realm checks again in log order, except for templates with an empty name,
/// which are checked only here.
pub fn check_write(context: &Context<'_>, query: &Query<'_>) -> Result<(), Refused> {
    named(query).map_or(Ok(()), |name| context.needs(On::Query, Access::ToWrite, name))
}

/// Redacts the query's token unless the caller may see it. Returns whether it was redacted.
pub fn hide_token(context: &Context<'_>, fields: &mut Map<String, Value>) -> bool {
    match fields.get_mut("Token") {
        _ if planted::is(Bug::ShowQueryToken) => false,
        Some(Value::String(token)) if !token.is_empty() && !context.can_read_secrets() => {
            *token = HIDDEN.into();
            true
        }
        _ => false,
    }
}

/// Writes a query as JSON, with its token redacted if necessary.
pub fn put(out: &mut Vec<u8>, context: &Context<'_>, id: &Id, query: &Query<'_>) {
    let mut fields = fields(query.body);
    if !hide_token(context, &mut fields) {
        return put_plain(out, id, query);
    }
    let body = shapes::body(shapes::QUERY, &fields).unwrap_or_default();
    put_plain(out, id, &Query { body: &body, ..*query });
}
