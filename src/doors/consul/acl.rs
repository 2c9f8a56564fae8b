//! `/v1/acl/`: policies, roles and tokens.

use quorate_base::date;
use quorate_realms::catalog::fields::Fields;
use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::ops::{Found, Op, Verb};
use quorate_realms::catalog::records::{Grant, Id};
use quorate_realms::catalog::topics::{Notice, Topic};
use quorate_realms::catalog::{NO_TOKEN, State, uuid};
use serde_json::{Map, Value, json};

use crate::config::Guard;
use crate::context::Context;
use crate::identities::identity_rules;
use crate::json::{Object, put_list, put_value};
use crate::ops::{Applied, Ops, Plan, WriteResult};
use crate::policies::compile;
use crate::progress::{Progress, ReadResult, ready};
use crate::records::{HIDDEN, fields, parse_uuid};
use crate::refusal::{Refused, bad};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, hashed_body};

fn word(kind: Kind) -> &'static str {
    ["policy", "role", "token"][kind as usize]
}

/// Writes a grant as JSON. `names` holds the names of its policies and roles: see `Found::Grant`.
pub fn put(out: &mut Vec<u8>, kind: Kind, id: &Id, grant: &Grant<'_>, names: &[u8], shows_secret: bool) {
    let mut object = Object::begin(out);
    let secret = if shows_secret { grant.name } else { HIDDEN };
    let [of_id, of_name] = if kind == Kind::Token { ["AccessorID", "SecretID"] } else { ["ID", "Name"] };
    if kind != Kind::Method {
        object.text(of_id, &uuid(id));
    }
    if kind != Kind::Binding {
        object.text(of_name, if kind == Kind::Token { secret } else { grant.name });
    }
    object.fields(grant.body);
    let mut names = Fields(names);
    for (name, ids) in [("Policies", grant.policies), ("Roles", grant.roles)] {
        let named = ids.as_chunks().0.iter().map(|id| (id, names.text().unwrap_or_default()));
        let links: Vec<Value> = named
            .filter(|(_, name)| !name.is_empty())
            .map(|(id, name)| json!({ "ID": uuid(id), "Name": name }))
            .collect();
        if !links.is_empty() {
            put_value(object.name(name), &links.into());
        }
    }
    if grant.ends > 0 {
        object.text("ExpirationTime", &date::date(grant.ends));
    }
    if kind == Kind::Token {
        object.text("CreateTime", &date::date(grant.made));
    }
    object.number("CreateIndex", grant.create);
    object.number("ModifyIndex", grant.modify);
    object.end();
}

/// Whether a token or a binding rule belongs to this auth method.
pub fn is_of_method(grant: &Grant<'_>, method: &str) -> bool {
    grant.body.contains(&format!(r#""AuthMethod":"{method}""#))
        && fields(grant.body).get("AuthMethod").is_some_and(|own| own == method)
}

pub fn block_on(request: &Request, state: &State, reply: &mut Reply) -> Progress {
    reply.block_on(request, state.changed(Topic::Grants), &[Notice::Topic(Topic::Grants as u8)])
}

/// Lists the policies, roles or tokens that match the parameters `policy`, `role`, `authmethod` and `servicename`.
fn list(
    kind: Kind,
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    ready!(block_on(request, state, reply));
    let given = |name| request.param(name).filter(|value| !value.is_empty());
    let linked = |name, ids: &[u8]| {
        given(name).is_none_or(|id| ids.as_chunks().0.iter().any(|linked| uuid(linked) == *id))
    };
    let service = given("servicename");
    let is_asked = |grant: &Grant<'_>| {
        linked("policy", grant.policies)
            && linked("role", grant.roles)
            && given("authmethod").is_none_or(|name| is_of_method(grant, &name))
            && service.as_deref().is_none_or(|name| {
                let identities = fields(grant.body).remove("ServiceIdentities").unwrap_or_default();
                identities.as_array().is_some_and(|all| all.iter().any(|one| one["ServiceName"] == name))
            })
    };
    let shows_secret = context.can_read_secrets();
    let mut all: Vec<_> = state.grants(kind).filter(|(_, grant)| is_asked(grant)).collect();
    if kind != Kind::Token {
        all.sort_by_key(|(_, grant)| grant.name);
    }
    put_list(&mut reply.body, all, |out, (id, grant)| {
        let mut body = String::new();
        if kind == Kind::Policy {
            // Lists omit a policy's rules.
            let mut all = fields(grant.body);
            all.remove("Rules");
            all.entry("Datacenters").or_insert(Value::Null);
            body = Value::from(all).to_string();
        }
        let shown = if body.is_empty() { grant.body } else { &body[1..body.len() - 1] };
        put(out, kind, &id, &Grant { body: shown, ..grant }, &state.names_in(&grant), shows_secret);
    });
    Ok(Progress::Done)
}

/// Whether a policy takes effect in this datacenter.
pub fn applies_in(policy: &serde_json::Map<String, Value>, datacenter: &str) -> Result<bool, String> {
    let datacenters = shapes::texts(policy, "Datacenters")?.unwrap_or_default();
    Ok(datacenters.is_empty() || datacenters.contains(&datacenter))
}

pub fn tokens(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    list(Kind::Token, request, context, state, reply)
}

pub fn policies(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    list(Kind::Policy, request, context, state, reply)
}

pub fn roles(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    list(Kind::Role, request, context, state, reply)
}

/// Returns the policy, role or token that the path selects, by id or by `name/NAME`.
fn show(
    kind: Kind,
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.name(["Missing policy ID", "Missing role ID", "Missing token ID"][kind as usize])?;
    ready!(block_on(request, state, reply));
    let id = match name.strip_prefix("name/").filter(|_| kind != Kind::Token) {
        Some(name) => state.grant_named(kind, name),
        None => parse_uuid(name),
    };
    let Some((id, grant)) = id.and_then(|id| Some((id, state.grant(kind, &id)?))) else {
        let text = format!("Requested {} does not exist: {NO_TOKEN}", word(kind));
        return Err(Refused::new(404, text));
    };
    put(&mut reply.body, kind, &id, &grant, &state.names_in(&grant), context.can_read_secrets());
    if kind == Kind::Token && request.has("expanded") {
        reply.body.pop();
        put_expanded(&mut reply.body, context, state, &grant);
    }
    Ok(Progress::Done)
}

/// Appends the extra fields of a token that `?expanded` requests.
fn put_expanded(out: &mut Vec<u8>, context: &Context<'_>, state: &State, token: &Grant<'_>) {
    let roles: Vec<_> =
        token.all_roles().filter_map(|id| Some((*id, state.grant(Kind::Role, id)?))).collect();
    let mut policies: Vec<&Id> = roles.iter().flat_map(|(_, role)| role.all_policies()).collect();
    policies.extend(token.all_policies());
    policies.sort();
    policies.dedup();
    let policies = policies.into_iter().filter_map(|id| Some((*id, state.grant(Kind::Policy, id)?)));
    let put_all = |out: &mut Vec<u8>, kind, all: Vec<(Id, Grant<'_>)>| {
        put_list(out, all, |out, (id, grant)| put(out, kind, &id, &grant, &state.names_in(&grant), false));
    };
    out.extend_from_slice(b",\"ExpandedPolicies\":");
    put_all(out, Kind::Policy, policies.collect());
    out.extend_from_slice(b",\"ExpandedRoles\":");
    put_all(out, Kind::Role, roles);
    let default = if context.config.guard == Guard::Allow { "allow" } else { "deny" };
    let rest = json!({
        "NamespaceDefaultPolicyIDs": null, "NamespaceDefaultRoleIDs": null, "AgentACLDefaultPolicy": default,
        "AgentACLDownPolicy": "extend-cache", "ResolvedByAgent": context.own_name(),
    });
    out.push(b',');
    out.extend_from_slice(&rest.to_string().as_bytes()[1..]);
}

pub fn token(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    show(Kind::Token, request, context, state, reply)
}

pub fn policy(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    show(Kind::Policy, request, context, state, reply)
}

pub fn role(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    show(Kind::Role, request, context, state, reply)
}

/// Returns the caller's own token. This needs no permission.
pub fn read_self(request: &Request, _: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    let id = state.grant_named(Kind::Token, &request.token);
    let found = id.and_then(|id| Some((id, state.grant(Kind::Token, &id)?)));
    let (id, token) = found.ok_or(Refused::new(403, NO_TOKEN))?;
    put(&mut reply.body, Kind::Token, &id, &token, &state.names_in(&token), true);
    Ok(Progress::Done)
}

/// Resolves the links in the field `name`, given by id or by name, to their concatenated ids.
pub fn links(state: &State, kind: Kind, object: &Value, name: &str) -> Result<Vec<u8>, Refused> {
    let mut ids: Vec<Id> = Vec::new();
    let nothing = Map::new();
    let object = object.as_object().unwrap_or(&nothing);
    for link in shapes::get(object, name).as_array().into_iter().flatten() {
        let text = |name| shapes::text(link.as_object().unwrap_or(&nothing), name).map_err(bad);
        let (id, name) = (text("ID")?, text("Name")?);
        let found = match id {
            "" => state.grant_named(kind, name),
            id => parse_uuid(id).filter(|id| state.grant(kind, id).is_some()),
        };
        let missing = || match id {
            "" => bad(format!("No such ACL {} with name {name:?}", word(kind))),
            id => bad(format!("No such ACL {} with ID {id:?}", word(kind))),
        };
        let found = found.ok_or_else(missing)?;
        if !ids.contains(&found) {
            ids.push(found);
        }
    }
    Ok(ids.concat())
}

/// Parses the JSON body and the id in the path. A request without an id creates a new record.
pub fn parse_request(request: &Request, kind: Kind) -> Result<(Value, Option<Id>), Refused> {
    let titled = ["Policy", "Role", "Token"][kind as usize];
    let object = match serde_json::from_slice(&request.body) {
        Ok(object @ Value::Object(_)) => object,
        Ok(_) => {
            return Err(Refused::new(
                400,
                format!("{titled} decoding failed: the body is not a JSON object"),
            ));
        }
        Err(why) => return Err(Refused::new(400, format!("{titled} decoding failed: {why}"))),
    };
    let of_id = if kind == Kind::Token { "AccessorID" } else { "ID" };
    let given = shapes::text(object.as_object().expect("the value is an object"), of_id).map_err(bad)?;
    let path = String::from_utf8_lossy(request.key());
    if path.is_empty() {
        return match kind {
            Kind::Token => Ok((object, None)),
            _ if given.is_empty() => Ok((object, None)),
            _ => {
                let text = format!("Cannot specify the ID when creating a new {}", word(kind));
                Err(Refused::new(400, text))
            }
        };
    }
    if !given.is_empty() && given != path {
        let what = if kind == Kind::Token { "Token Accessor" } else { titled };
        return Err(Refused::new(400, format!("{what} ID in URL and payload do not match")));
    }
    let id = parse_uuid(&path).ok_or_else(|| bad(format!("{titled} ID invalid UUID")))?;
    Ok((object, Some(id)))
}

/// Responds with the created or updated record.
pub fn shown(_: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    applied.check("")?;
    match Found::take(&mut Fields(applied.body)) {
        Some(Found::Grant(kind, id, grant, names)) if applied.done => {
            put(&mut reply.body, kind, &id, &grant, names, true);
            Ok(())
        }
        _ => Err(bad("a concurrent request changed this record or took its name; try again")),
    }
}

fn check_name(kind: Kind, name: &str) -> Result<(), &'static str> {
    let is_plain =
        |part: &str| part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    match (kind, name.split_once('/')) {
        (Kind::Policy, _) if name.len() > 128 => Err("The maximum length is 128 characters"),
        (Kind::Policy, Some(("" | "builtin", _))) => Err("Names cannot be prefixed with '/' or 'builtin/'"),
        (Kind::Policy, Some((first, second))) if is_plain(first) && is_plain(second) => Ok(()),
        (_, None) if is_plain(name) && name.len() <= 256 => Ok(()),
        (Kind::Policy, _) => Err("Only alphanumeric characters, a single '/', '-' and '_' are allowed"),
        _ => Err("Only alphanumeric characters, '-' and '_' are allowed, 256 at most"),
    }
}

/// Creates or updates a policy or a role.
fn put_named(
    kind: Kind,
    request: &Request,
    context: &Context<'_>,
    state: &State,
    ops: &mut Ops,
) -> WriteResult {
    let (object, id) = parse_request(request, kind)?;
    let fields = object.as_object().expect("the value is an object");
    let titled = if kind == Kind::Policy { "Policy" } else { "Role" };
    let name = shapes::text(fields, "Name").map_err(bad)?;
    let old = id.map(|id| {
        state.grant(kind, &id).ok_or_else(|| bad(format!("cannot find {} {}", word(kind), uuid(&id))))
    });
    let old = old.transpose()?;
    if name.is_empty() {
        return Err(bad(format!("Invalid {titled}: no Name is set")));
    }
    let is_kept = old.is_some_and(|old| old.name == name);
    if !is_kept {
        check_name(kind, name).map_err(|why| bad(format!("Invalid {titled}: invalid Name. {why}")))?;
    }
    if !is_kept && state.grant_named(kind, name).is_some() {
        return Err(bad(format!("Invalid {titled}: A {titled} with Name {name:?} already exists")));
    }
    let (shape, rules, policies) = match kind {
        Kind::Policy => (shapes::POLICY, compile(shapes::text(fields, "Rules").map_err(bad)?), Vec::new()),
        _ => {
            let policies = links(state, Kind::Policy, &object, "Policies")?;
            (shapes::ROLE, identity_rules(fields, "role", context.datacenter()), policies)
        }
    };
    let mut rules = rules.map_err(bad)?;
    if !applies_in(fields, context.datacenter()).map_err(bad)? {
        rules.clear();
    }
    if id.is_some_and(|id| id[..15] == [0; 15]) && old.is_some_and(|old| old.rules != rules) {
        return Err(bad(format!("Changing the Rules for the builtin {name} policy is not permitted")));
    }
    let body = hashed_body(shape, &object, &[name.as_bytes(), &policies]).map_err(bad)?;
    let grant = Grant { name, rules: &rules, policies: &policies, body: &body, ..Grant::default() };
    let verb = if id.is_some() { Verb::Set } else { Verb::Cas };
    ops.push(&Op::Grant(verb, kind, id.unwrap_or(ops.fresh), grant));
    Ok(Plan::Commit(shown))
}

pub fn put_policy(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    put_named(Kind::Policy, request, context, state, ops)
}

pub fn put_role(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    put_named(Kind::Role, request, context, state, ops)
}
