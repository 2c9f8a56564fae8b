//! Who may see and change prepared queries, by Consul's rules: rights on a query are rights on its name. A query without a name
//! is left out of lists and can be read by its id. Its token is shown only to callers who may write ACLs.

use quorate_realms::catalog::records::{Id, Query};
use serde_json::{Map, Value};

use super::Scene;
use super::acl::HIDDEN;
use super::queries::put_plain;
use super::records::fields;
use super::reply::Refused;
use super::rights::{Access, On};
use super::shapes;

/// The name that rights are asked for. A template may have an empty one: it answers for all names.
fn named<'a>(query: &Query<'a>) -> Option<&'a str> {
    (!query.name.is_empty() || query.is_template == 1).then_some(query.name)
}

/// Whether lists show it.
pub fn is_listed(scene: &Scene<'_>, query: &Query<'_>) -> bool {
    scene.sees_secrets() || named(query).is_some_and(|name| scene.sees(On::Query, name))
}

/// `by_id`: the caller knows the query's id, which is enough for a query without a name.
pub fn check_read(scene: &Scene<'_>, query: &Query<'_>, by_id: bool) -> Result<(), Refused> {
    match named(query) {
        _ if scene.sees_secrets() => Ok(()),
        Some(name) => scene.needs(On::Query, Access::ToRead, name),
        None if by_id => Ok(()),
        None => scene.needs(On::Acl, Access::ToWrite, ""),
    }
}

/// The realm judges changes again, in the order of the log. Here they are judged before any work is done for them, and so are
/// templates with an empty name, which the realm lets pass.
pub fn check_write(scene: &Scene<'_>, query: &Query<'_>) -> Result<(), Refused> {
    named(query).map_or(Ok(()), |name| scene.needs(On::Query, Access::ToWrite, name))
}

/// Hides the token among a query's fields from callers without the right to see it. True: there was one.
pub fn hide_token(scene: &Scene<'_>, fields: &mut Map<String, Value>) -> bool {
    match fields.get_mut("Token") {
        Some(Value::String(token)) if !token.is_empty() && !scene.sees_secrets() => {
            *token = HIDDEN.into();
            true
        }
        _ => false,
    }
}

/// A query as the caller may see it.
pub fn put(out: &mut Vec<u8>, scene: &Scene<'_>, id: &Id, query: &Query<'_>) {
    let mut fields = fields(query.body);
    if !hide_token(scene, &mut fields) {
        return put_plain(out, id, query);
    }
    let body = shapes::body(shapes::QUERY, &fields).unwrap_or_default();
    put_plain(out, id, &Query { body: &body, ..*query });
}
