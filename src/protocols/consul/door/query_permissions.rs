//! Permissions on prepared queries. As in Consul, rules apply to a query's name. An unnamed query
//! is omitted from lists but can be read by id. A query's token is shown only to callers who may
//! write ACLs.

use quorate_base::meter::Exhausted;
use serde_json::Value;

use crate::door::context::Context;
use crate::door::error::ApiError;
use crate::door::json::JsonObject;
use crate::door::records::{REDACTED, parse_fields, put_query};
use crate::door::schema;
use crate::realm::records::{Id, Query};
use crate::realm::rules::{Access, Resource};

/// Returns the name that ACL rules apply to, or `None` for an unnamed query. A template's empty
/// name counts as a name, because it matches all names.
fn acl_name<'a>(query: &Query<'a>) -> Option<&'a str> {
    (!query.name.is_empty() || query.is_template == 1).then_some(query.name)
}

/// Whether the caller may see the query in the response to `GET /v1/query`.
pub fn is_listed(context: &Context<'_>, query: &Query<'_>) -> bool {
    context.can_read_secrets()
        || acl_name(query).is_some_and(|name| context.can_read(Resource::Query, name))
}

/// Checks that the caller may read the query. `by_id` is true for a lookup by id, which needs no
/// permission if the query is unnamed.
pub fn check_read(context: &Context<'_>, query: &Query<'_>, by_id: bool) -> Result<(), ApiError> {
    match acl_name(query) {
        _ if context.can_read_secrets() => Ok(()),
        Some(name) => context.require(Resource::Query, Access::ToRead, name),
        None if by_id => Ok(()),
        None => context.require(Resource::Acl, Access::ToWrite, ""),
    }
}

/// Checks that the caller may change the query, before any work is done for the change. The realm
/// checks again in log order, except for templates with an empty name, which are checked only here.
pub fn check_write(context: &Context<'_>, query: &Query<'_>) -> Result<(), ApiError> {
    acl_name(query).map_or(Ok(()), |name| context.require(Resource::Query, Access::ToWrite, name))
}

/// Redacts the query's token unless the caller may see it. Returns whether it was redacted.
pub fn redact_token(context: &Context<'_>, fields: &mut JsonObject) -> bool {
    match fields.get_mut("Token") {
        Some(Value::String(token)) if !token.is_empty() && !context.can_read_secrets() => {
            *token = REDACTED.into();
            true
        }
        _ => false,
    }
}

/// Writes a query as JSON, with its token redacted if necessary.
pub fn put_redacted(
    out: &mut Vec<u8>,
    context: &Context<'_>,
    id: &Id,
    query: &Query<'_>,
) -> Result<(), Exhausted> {
    let mut fields = parse_fields(query.body, context.meter)?;
    let redacted_body = redact_token(context, &mut fields)
        .then(|| schema::normalize(schema::QUERY, &fields).unwrap_or_default());

    put_query(out, id, &Query { body: redacted_body.as_deref().unwrap_or(query.body), ..*query });
    Ok(())
}
