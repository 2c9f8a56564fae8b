//! `/v1/acl/token` and related endpoints, including the ACL bootstrap.

use quorate_base::date;
use quorate_realms::catalog::fields::Fields;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::ops::{Found, Op, Verb};
use quorate_realms::catalog::records::{Grant, Id};
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::topics::Topic;
use quorate_realms::catalog::{NO_TOKEN, State, uuid};
use serde_json::{Value, json};

use crate::acl::{links, parse_request, put, shown};
use crate::config::{Config, Guard};
use crate::context::Context;
use crate::identities::identity_rules;
use crate::json::{put_list, put_value};
use crate::ops::{Applied, Ops, Plan, WriteResult, respond_true};
use crate::policies::{self, MANAGEMENT};
use crate::progress::{Progress, ReadResult};
use crate::records::parse_uuid;
use crate::refusal::{Refused, bad};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, hashed_body};

/// Creates, updates or clones a token.
pub fn put_token(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    if let Some(path) = request.key().strip_suffix(b"/clone") {
        return clone(request, path, context, state, ops);
    }
    let (object, id) = parse_request(request, Kind::Token)?;
    let fields = object.as_object().expect("the value is an object");
    let text = |name| shapes::text(fields, name).map_err(bad);
    let (accessor, secret) = (text("AccessorID")?, text("SecretID")?);
    let old = id.map(|id| {
        state.grant(Kind::Token, &id).ok_or_else(|| bad(format!("Cannot find token {:?}", uuid(&id))))
    });
    let old = old.transpose()?;
    let policies = links(state, Kind::Policy, &object, "Policies")?;
    let roles = links(state, Kind::Role, &object, "Roles")?;
    let rules = identity_rules(fields, "token", context.datacenter()).map_err(bad)?;
    // Only a login sets `AuthMethod`.
    let mut shown_fields = fields.clone();
    let method = old.and_then(|old| super::records::fields(old.body).remove("AuthMethod"));
    shown_fields.insert("AuthMethod".into(), method.unwrap_or_default());
    let body = hashed_body(shapes::TOKEN, &shown_fields.into(), &[&policies, &roles]).map_err(bad)?;
    let grant = Grant { policies: &policies, roles: &roles, rules: &rules, body: &body, ..Grant::default() };
    let ends = match text("ExpirationTime")? {
        "" => 0,
        time => {
            date::read(time).ok_or_else(|| bad(format!("ExpirationTime {time:?} is not a valid date")))?
        }
    };
    let span =
        shapes::nanos(shapes::get(fields, "ExpirationTTL")).ok_or_else(|| bad("invalid ExpirationTTL"))?;
    if let (Some(id), Some(old)) = (id, old) {
        if !secret.is_empty() && secret != old.name {
            return Err(bad("Changing a token's SecretID is not permitted"));
        }
        if span.0 > 0 || ends > 0 && ends != old.ends {
            return Err(bad(format!("Cannot change expiration time of {}", uuid(&id))));
        }
        ops.push(&Op::Grant(Verb::Set, Kind::Token, id, grant));
        return Ok(Plan::Commit(shown));
    }
    if span.0 > 0 && ends > 0 {
        return Err(bad("Token Expiration TTL and Expiration Time cannot both be set"));
    }
    let id = if accessor.is_empty() { ops.fresh } else { chosen("AccessorID", accessor, state)? };
    let secret = match secret {
        "" => context.config.secrets.of(&ops.fresh),
        secret => uuid(&chosen("SecretID", secret, state)?),
    };
    ops.push(&Op::Grant(Verb::Cas, Kind::Token, id, Grant { name: &secret, ends, span: span.0, ..grant }));
    Ok(Plan::Commit(shown))
}

/// Validates an id that the client chose.
fn chosen(what: &str, text: &str, state: &State) -> Result<Id, Refused> {
    let refused = |why: &str| bad(format!("Invalid Token: {what} {why}"));
    let id = parse_uuid(text).ok_or_else(|| refused("- not a valid UUID"))?;
    if id[..15] == [0; 15] {
        return Err(refused("- UUIDs with the prefix \"00000000-0000-0000-0000-0000000000\" are reserved"));
    }
    let is_taken = state.grant(Kind::Token, &id).is_some() || state.grant_named(Kind::Token, text).is_some();
    if is_taken { Err(refused("is already in use")) } else { Ok(id) }
}

fn clone(request: &Request, path: &[u8], context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let id = std::str::from_utf8(path).ok().and_then(parse_uuid);
    let old = id.and_then(|id| state.grant(Kind::Token, &id)).ok_or(Refused::new(403, NO_TOKEN))?;
    let wanted: Value = serde_json::from_slice(&request.body).unwrap_or_default();
    let mut fields = super::records::fields(old.body);
    if fields.contains_key("AuthMethod") {
        return Err(bad("Cannot clone a token created from an auth method"));
    }
    if let Some(about) = wanted["Description"].as_str().filter(|about| !about.is_empty()) {
        fields.insert("Description".into(), about.into());
    }
    let body = hashed_body(shapes::TOKEN, &fields.into(), &[old.policies, old.roles]).map_err(bad)?;
    let name = context.config.secrets.of(&ops.fresh);
    let grant = Grant { name: &name, body: &body, span: 0, ..old };
    ops.push(&Op::Grant(Verb::Cas, Kind::Token, ops.fresh, grant));
    Ok(Plan::Commit(shown))
}

/// Deletes a token, policy or role.
fn delete(kind: Kind, request: &Request, state: &State, ops: &mut Ops) -> WriteResult {
    let word = ["policy", "role", "token"][kind as usize];
    let id = parse_uuid(
        request.name(["Missing policy ID", "Missing role ID", "Missing token ID"][kind as usize])?,
    );
    let old = id.and_then(|id| Some((id, state.grant(kind, &id)?)));
    let (id, old) = old.ok_or_else(|| Refused::new(404, format!("Cannot find {word} to delete")))?;
    if id[..15] == [0; 15] {
        let is_policy = kind == Kind::Policy;
        let which = if is_policy { format!("builtin {} policy", old.name) } else { "anonymous token".into() };
        return Err(bad(format!("Delete operation not permitted on the {which}")));
    }
    if kind == Kind::Token && old.name == request.token {
        return Err(bad("Deletion of the request's authorization token is not permitted"));
    }
    ops.push(&Op::Grant(Verb::Delete, kind, id, Grant::default()));
    Ok(Plan::Commit(respond_true))
}

pub fn delete_token(request: &Request, _: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    delete(Kind::Token, request, state, ops)
}

pub fn delete_policy(request: &Request, _: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    delete(Kind::Policy, request, state, ops)
}

pub fn delete_role(request: &Request, _: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    delete(Kind::Role, request, state, ops)
}

/// Creates a management token. `last` is the index of the previous bootstrap, or 0.
fn first(last: u64, secret: &str, about: &str, ops: &mut Ops) {
    let body = hashed_body(shapes::TOKEN, &json!({ "Description": about }), &[&MANAGEMENT])
        .expect("the fields match the schema");
    let token = Grant { name: secret, policies: &MANAGEMENT, body: &body, ..Grant::default() };
    ops.push(&Op::Bootstrap(last, ops.fresh, token));
}

/// Creates the first management token. This succeeds only once, unless the operator configures the reset index.
pub fn bootstrap(_: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let (last, allowed) = (state.changed(Topic::Bootstrap), context.config.reset);
    if last > 0 && allowed > 0 && last != allowed {
        let text = format!("Invalid bootstrap reset index (specified {allowed}, reset index: {last})");
        return Err(bad(text));
    }
    let last = if last == allowed { last } else { 0 };
    first(last, &context.config.secrets.of(&ops.fresh), "Bootstrap Token (Global Management)", ops);
    Ok(Plan::Commit(bootstrapped))
}

fn bootstrapped(_: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    applied.check("")?;
    if let Some(Found::Grant(kind, id, grant, names)) = Found::take(&mut Fields(applied.body)) {
        put(&mut reply.body, kind, &id, &grant, names, true);
        // Older clients read the secret from `ID`.
        let also = format!("{{\"ID\":\"{}\",", grant.name);
        reply.body.splice(..1, also.into_bytes());
    }
    Ok(())
}

/// If ACLs are enabled, creates the built-in policies and the initial management token where they are missing.
pub fn register(config: &Config, state: &State, ops: &mut Ops) {
    let management = &config.secrets.management;
    if config.guard == Guard::Off {
        return;
    }
    if state.grant_named(Kind::Policy, "global-management").is_none() {
        policies::register(ops);
    }
    if !management.is_empty() && state.grant_named(Kind::Token, management).is_none() {
        first(state.changed(Topic::Bootstrap), management, "Initial Management Token", ops);
    }
}

/// Reports for each permission in the body whether the caller has it.
pub fn authorize(request: &Request, context: &Context<'_>, _: &State, reply: &mut Reply) -> ReadResult {
    let wrong = |why: String| Refused::new(400, format!("Failed to decode request body: {why}"));
    let mut all: Vec<Value> = serde_json::from_slice(&request.body).map_err(|why| wrong(why.to_string()))?;
    if all.len() > 64 {
        return Err(Refused::new(400, "Refusing to process more than 64 authorizations at once"));
    }
    for one in &mut all {
        let on = On::ALL.into_iter().find(|on| *on != On::Nothing && one["Resource"] == on.word());
        let access = if one["Access"] == "write" { Access::ToWrite } else { Access::ToRead };
        let name = one["Segment"].as_str().unwrap_or_default();
        let allows = on.is_some_and(|on| context.needs(on, access, name).is_ok());
        if !one.is_object() {
            return Err(wrong("expected an object".into()));
        }
        one["Allow"] = allows.into();
    }
    put_list(&mut reply.body, &all, put_value);
    Ok(Progress::Done)
}

/// Reports ACL replication as disabled, since each datacenter has its own tokens.
pub fn replication(_: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let never = "0001-01-01T00:00:00Z";
    let status = json!({
        "Enabled": false, "Running": false, "SourceDatacenter": "", "ReplicationType": "", "ReplicatedIndex": 0,
        "ReplicatedRoleIndex": 0, "ReplicatedTokenIndex": 0, "LastSuccess": never, "LastError": never,
        "LastErrorMessage": "",
    });
    put_value(&mut reply.body, &status);
    Ok(Progress::Done)
}
