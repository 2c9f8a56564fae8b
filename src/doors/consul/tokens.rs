//! `/v1/acl/token` and related endpoints, including the ACL bootstrap.

use quorate_base::date;
use quorate_realms::catalog::fields::Fields;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::ops::{Found, Op, Verb};
use quorate_realms::catalog::records::{Grant, Id};
use quorate_realms::catalog::topics::Topic;
use quorate_realms::catalog::{NO_TOKEN, State, uuid};
use serde_json::{Value, json};

use super::acl::{asked_for, bad, hashed, links, put, shown};
use super::identities::of_identities;
use super::json::{put_list, put_value};
use super::ops::{Finish, Ops, Written, say_true};
use super::policies::{self, MANAGEMENT};
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;
use super::rights::{Access, Guard, On};
use super::{Config, Scene, sessions, shapes};

/// Creates, updates or clones a token.
pub fn put_token(asked: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    if let Some(path) = asked.key().strip_suffix(b"/clone") {
        return clone(asked, path, scene, state, ops);
    }
    let (object, id) = asked_for(asked, Kind::Token)?;
    let fields = object.as_object().expect("it is one");
    let text = |name| shapes::text(fields, name).map_err(bad);
    let (accessor, secret) = (text("AccessorID")?, text("SecretID")?);
    let old = id.map(|id| {
        state.grant(Kind::Token, &id).ok_or_else(|| bad(format!("Cannot find token {:?}", uuid(&id))))
    });
    let old = old.transpose()?;
    let policies = links(state, Kind::Policy, &object, "Policies")?;
    let roles = links(state, Kind::Role, &object, "Roles")?;
    let rules = of_identities(fields, "token").map_err(bad)?;
    let body = hashed(shapes::TOKEN, &object, &[&policies, &roles]).map_err(bad)?;
    let grant = Grant { policies: &policies, roles: &roles, rules: &rules, body: &body, ..Grant::default() };
    let ends = match text("ExpirationTime")? {
        "" => 0,
        time => date::read(time).ok_or_else(|| bad(format!("ExpirationTime {time:?} is no date")))?,
    };
    let span =
        shapes::nanos(shapes::get(fields, "ExpirationTTL")).ok_or_else(|| bad("invalid ExpirationTTL"))?;
    if let (Some(id), Some(old)) = (id, old) {
        if !secret.is_empty() && secret != old.name {
            return Err(bad("Changing a token's SecretID is not permitted").into());
        }
        if span.0 > 0 || ends > 0 && ends != old.ends {
            return Err(bad(format!("Cannot change expiration time of {}", uuid(&id))).into());
        }
        ops.push(&Op::Grant(Verb::Set, Kind::Token, id, grant));
        return Ok(shown);
    }
    if span.0 > 0 && ends > 0 {
        return Err(bad("Token Expiration TTL and Expiration Time cannot both be set").into());
    }
    let id = if accessor.is_empty() { ops.fresh } else { chosen("AccessorID", accessor, state)? };
    let secret = match secret {
        "" => scene.config.secrets.of(&ops.fresh),
        secret => uuid(&chosen("SecretID", secret, state)?),
    };
    ops.push(&Op::Grant(Verb::Cas, Kind::Token, id, Grant { name: &secret, ends, span: span.0, ..grant }));
    Ok(shown)
}

/// Validates an id that the client chose.
fn chosen(what: &str, text: &str, state: &State) -> Result<Id, Refused> {
    let refused = |why: &str| bad(format!("Invalid Token: {what} {why}"));
    let id = sessions::parse(text).ok_or_else(|| refused("- not a valid UUID"))?;
    if id[..15] == [0; 15] {
        return Err(refused("- UUIDs with the prefix \"00000000-0000-0000-0000-0000000000\" are reserved"));
    }
    let is_taken = state.grant(Kind::Token, &id).is_some() || state.grant_named(Kind::Token, text).is_some();
    if is_taken { Err(refused("is already in use")) } else { Ok(id) }
}

fn clone(
    asked: &Asked,
    path: &[u8],
    scene: &Scene<'_>,
    state: &State,
    ops: &mut Ops,
) -> Result<Finish, Stopped> {
    let id = std::str::from_utf8(path).ok().and_then(sessions::parse);
    let old = id.and_then(|id| state.grant(Kind::Token, &id)).ok_or(Refused::new(403, NO_TOKEN))?;
    let wanted: Value = serde_json::from_slice(&asked.body).unwrap_or_default();
    let mut fields = super::records::fields(old.body);
    if let Some(about) = wanted["Description"].as_str().filter(|about| !about.is_empty()) {
        fields.insert("Description".into(), about.into());
    }
    let body = hashed(shapes::TOKEN, &fields.into(), &[old.policies, old.roles]).map_err(bad)?;
    let name = scene.config.secrets.of(&ops.fresh);
    let grant = Grant { name: &name, body: &body, span: 0, ..old };
    ops.push(&Op::Grant(Verb::Cas, Kind::Token, ops.fresh, grant));
    Ok(shown)
}

/// Deletes a token, policy or role.
fn delete(kind: Kind, asked: &Asked, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    let word = ["policy", "role", "token"][kind as usize];
    let id = sessions::parse(
        asked.name(["Missing policy ID", "Missing role ID", "Missing token ID"][kind as usize])?,
    );
    let old = id.and_then(|id| Some((id, state.grant(kind, &id)?)));
    let (id, old) = old.ok_or_else(|| Refused::new(404, format!("Cannot find {word} to delete")))?;
    if id[..15] == [0; 15] {
        let is_policy = kind == Kind::Policy;
        let which = if is_policy { format!("builtin {} policy", old.name) } else { "anonymous token".into() };
        return Err(bad(format!("Delete operation not permitted on the {which}")).into());
    }
    if kind == Kind::Token && old.name == asked.token {
        return Err(bad("Deletion of the request's authorization token is not permitted").into());
    }
    ops.push(&Op::Grant(Verb::Delete, kind, id, Grant::default()));
    Ok(say_true)
}

pub fn delete_token(asked: &Asked, _: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    delete(Kind::Token, asked, state, ops)
}

pub fn delete_policy(asked: &Asked, _: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    delete(Kind::Policy, asked, state, ops)
}

pub fn delete_role(asked: &Asked, _: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    delete(Kind::Role, asked, state, ops)
}

/// Creates a management token. `last` is the index of the previous bootstrap, or 0.
fn first(last: u64, secret: &str, about: &str, ops: &mut Ops) {
    let body = hashed(shapes::TOKEN, &json!({ "Description": about }), &[&MANAGEMENT]).expect("it fits");
    let token = Grant { name: secret, policies: &MANAGEMENT, body: &body, ..Grant::default() };
    ops.push(&Op::Bootstrap(last, ops.fresh, token));
}

/// Creates the first management token. This succeeds only once, unless the operator configures the reset index.
pub fn bootstrap(_: &Asked, scene: &Scene<'_>, state: &State, ops: &mut Ops) -> Result<Finish, Stopped> {
    let (last, allowed) = (state.changed(Topic::Bootstrap), scene.config.reset);
    if last > 0 && allowed > 0 && last != allowed {
        let text = format!("Invalid bootstrap reset index (specified {allowed}, reset index: {last})");
        return Err(bad(text).into());
    }
    let last = if last == allowed { last } else { 0 };
    first(last, &scene.config.secrets.of(&ops.fresh), "Bootstrap Token (Global Management)", ops);
    Ok(bootstrapped)
}

fn bootstrapped(_: &Asked, written: &Written<'_>, reply: &mut Reply) -> Result<(), Refused> {
    written.check("")?;
    if let Some(Found::Grant(kind, id, grant, names)) = Found::take(&mut Fields(written.body)) {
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
pub fn authorize(asked: &Asked, scene: &Scene<'_>, _: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let wrong = |why: String| Refused::new(400, format!("Failed to decode request body: {why}"));
    let mut all: Vec<Value> = serde_json::from_slice(&asked.body).map_err(|why| wrong(why.to_string()))?;
    if all.len() > 64 {
        return Err(Refused::new(400, "Refusing to process more than 64 authorizations at once").into());
    }
    for one in &mut all {
        let on = On::ALL.into_iter().find(|on| *on != On::Nothing && one["Resource"] == on.word());
        let access = if one["Access"] == "write" { Access::ToWrite } else { Access::ToRead };
        let name = one["Segment"].as_str().unwrap_or_default();
        let allows = on.is_some_and(|on| scene.needs(on, access, name).is_ok());
        if !one.is_object() {
            return Err(wrong("an object is wanted".into()).into());
        }
        one["Allow"] = allows.into();
    }
    put_list(&mut reply.body, &all, put_value);
    Ok(())
}

/// Reports ACL replication as disabled, since there is only one datacenter.
pub fn replication(_: &Asked, _: &Scene<'_>, reply: &mut Reply) -> Result<(), Stopped> {
    let never = "0001-01-01T00:00:00Z";
    let status = json!({
        "Enabled": false, "Running": false, "SourceDatacenter": "", "ReplicationType": "", "ReplicatedIndex": 0,
        "ReplicatedRoleIndex": 0, "ReplicatedTokenIndex": 0, "LastSuccess": never, "LastError": never,
        "LastErrorMessage": "",
    });
    put_value(&mut reply.body, &status);
    Ok(())
}

/// Lists auth methods or binding rules, of which there are none.
pub fn none(_: &Asked, _: &Scene<'_>, reply: &mut Reply) -> Result<(), Stopped> {
    reply.body.extend_from_slice(b"[]");
    Ok(())
}

pub fn missing(_: &Asked, _: &Scene<'_>, reply: &mut Reply) -> Result<(), Stopped> {
    reply.status = 404;
    Ok(())
}

pub fn no_methods(_: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    let text = "this server has no auth methods, and so no login: make a token with PUT /v1/acl/token";
    Err(Refused::new(400, text).into())
}

pub fn logout(_: &Asked, _: &Scene<'_>, _: &mut Reply) -> Result<(), Stopped> {
    Err(Refused::new(403, "Permission denied: token wasn't created via login").into())
}
