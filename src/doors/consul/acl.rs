//! `/v1/acl/`: policies, roles and tokens.

use quorate_realms::catalog::acl::AclKind;
use quorate_realms::catalog::fields::FieldReader;
use quorate_realms::catalog::ops::{Op, OpResult, Verb};
use quorate_realms::catalog::records::{Grant, Id};
use quorate_realms::catalog::topics::{Notification, Topic};
use quorate_realms::catalog::{ACL_NOT_FOUND, State, format_uuid};
use quorate_wire::date;
use serde_json::{Map, Value, json};

use crate::config::AclMode;
use crate::context::Context;
use crate::error::{ApiError, server_error};
use crate::identities::identity_rules;
use crate::json::{ObjectWriter, put_list, put_value};
use crate::ops::{ApplyResult, Ops, WritePlan, WriteResult};
use crate::policies::compile;
use crate::progress::{Progress, ReadResult, ready};
use crate::records::{REDACTED, parse_fields, parse_uuid};
use crate::reply::Reply;
use crate::request::Request;
use crate::schema::{self, hashed_body};

fn kind_name(kind: AclKind) -> &'static str {
    ["policy", "role", "token"][kind as usize]
}

/// Writes an ACL record as JSON. `names` holds the names of its linked policies and roles, encoded as in `OpResult::Grant`.
pub fn put_record(out: &mut Vec<u8>, kind: AclKind, id: &Id, grant: &Grant<'_>, names: &[u8], include_secret: bool) {
    let mut object = ObjectWriter::begin(out);
    let secret = if include_secret { grant.name } else { REDACTED };
    let [id_field, name_field] = if kind == AclKind::Token { ["AccessorID", "SecretID"] } else { ["ID", "Name"] };
    if kind != AclKind::AuthMethod {
        object.text(id_field, &format_uuid(id));
    }
    if kind != AclKind::BindingRule {
        object.text(name_field, if kind == AclKind::Token { secret } else { grant.name });
    }
    object.fields(grant.body);
    let mut names = FieldReader(names);
    for (name, ids) in [("Policies", grant.policies), ("Roles", grant.roles)] {
        let pairs = ids.as_chunks().0.iter().map(|id| (id, names.text().unwrap_or_default()));
        let links: Vec<Value> = pairs
            .filter(|(_, name)| !name.is_empty())
            .map(|(id, name)| json!({ "ID": format_uuid(id), "Name": name }))
            .collect();
        if !links.is_empty() {
            put_value(object.field(name), &links.into());
        }
    }
    if grant.expires_ms > 0 {
        object.text("ExpirationTime", &date::format(grant.expires_ms));
    }
    if kind == AclKind::Token {
        object.text("CreateTime", &date::format(grant.created_ms));
    }
    object.number("CreateIndex", grant.create);
    object.number("ModifyIndex", grant.modify);
    object.end();
}

/// Whether a token or a binding rule belongs to this auth method.
pub fn belongs_to_method(grant: &Grant<'_>, method: &str) -> bool {
    grant.body.contains(&format!(r#""AuthMethod":"{method}""#))
        && parse_fields(grant.body).get("AuthMethod").is_some_and(|value| value == method)
}

pub fn block_on(request: &Request, state: &State, reply: &mut Reply) -> Progress {
    reply.block_on(request, state.topic_index(Topic::Grants), &[Notification::Topic(Topic::Grants as u8)])
}

/// Lists the policies, roles or tokens that match the parameters `policy`, `role`, `authmethod` and `servicename`.
fn list(kind: AclKind, request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    let param = |name| request.param(name).filter(|value| !value.is_empty());
    let has_link = |name, ids: &[u8]| {
        param(name).is_none_or(|id| ids.as_chunks().0.iter().any(|linked_id| format_uuid(linked_id) == *id))
    };
    let service = param("servicename");
    let matches_filter = |grant: &Grant<'_>| {
        has_link("policy", grant.policies)
            && has_link("role", grant.roles)
            && param("authmethod").is_none_or(|name| belongs_to_method(grant, &name))
            && service.as_deref().is_none_or(|name| {
                let identities = parse_fields(grant.body).remove("ServiceIdentities").unwrap_or_default();
                identities.as_array().is_some_and(|items| items.iter().any(|identity| identity["ServiceName"] == name))
            })
    };
    let include_secret = context.can_read_secrets();
    let mut items: Vec<_> = state.grants(kind).filter(|(_, grant)| matches_filter(grant)).collect();
    if kind != AclKind::Token {
        items.sort_by_key(|(_, grant)| grant.name);
    }
    put_list(&mut reply.body, items, |out, (id, grant)| {
        let mut body = String::new();
        if kind == AclKind::Policy {
            // Lists omit a policy's rules.
            let mut fields = parse_fields(grant.body);
            fields.remove("Rules");
            fields.entry("Datacenters").or_insert(Value::Null);
            body = Value::from(fields).to_string();
        }
        let listed_body = if body.is_empty() { grant.body } else { &body[1..body.len() - 1] };
        put_record(out, kind, &id, &Grant { body: listed_body, ..grant }, &state.linked_names(&grant), include_secret);
    });
    Ok(Progress::Done)
}

/// Whether a policy takes effect in this datacenter.
pub fn applies_in(policy: &serde_json::Map<String, Value>, datacenter: &str) -> Result<bool, String> {
    let datacenters = schema::string_list(policy, "Datacenters")?.unwrap_or_default();
    Ok(datacenters.is_empty() || datacenters.contains(&datacenter))
}

pub fn list_tokens(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    list(AclKind::Token, request, context, state, reply)
}

pub fn list_policies(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    list(AclKind::Policy, request, context, state, reply)
}

pub fn list_roles(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    list(AclKind::Role, request, context, state, reply)
}

/// Returns the policy, role or token that the path selects, by id or by `name/NAME`.
fn read_record(
    kind: AclKind,
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.required_name(["Missing policy ID", "Missing role ID", "Missing token ID"][kind as usize])?;
    ready!(block_on(request, state, reply));
    let id = match name.strip_prefix("name/").filter(|_| kind != AclKind::Token) {
        Some(name) => state.grant_id_by_name(kind, name),
        None => parse_uuid(name),
    };
    let Some((id, grant)) = id.and_then(|id| Some((id, state.grant(kind, &id)?))) else {
        let text = format!("Requested {} does not exist: {ACL_NOT_FOUND}", kind_name(kind));
        return Err(ApiError::new(404, text));
    };
    put_record(&mut reply.body, kind, &id, &grant, &state.linked_names(&grant), context.can_read_secrets());
    if kind == AclKind::Token && request.has_param("expanded") {
        reply.body.pop();
        put_expanded(&mut reply.body, context, state, &grant);
    }
    Ok(Progress::Done)
}

/// Appends the extra fields of a token that `?expanded` requests.
fn put_expanded(out: &mut Vec<u8>, context: &Context<'_>, state: &State, token: &Grant<'_>) {
    let roles: Vec<_> = token.role_ids().filter_map(|id| Some((*id, state.grant(AclKind::Role, id)?))).collect();
    let mut policies: Vec<&Id> = roles.iter().flat_map(|(_, role)| role.policy_ids()).collect();
    policies.extend(token.policy_ids());
    policies.sort();
    policies.dedup();
    let policies = policies.into_iter().filter_map(|id| Some((*id, state.grant(AclKind::Policy, id)?)));
    let put_all = |out: &mut Vec<u8>, kind, items: Vec<(Id, Grant<'_>)>| {
        put_list(out, items, |out, (id, grant)| put_record(out, kind, &id, &grant, &state.linked_names(&grant), false));
    };
    out.extend_from_slice(b",\"ExpandedPolicies\":");
    put_all(out, AclKind::Policy, policies.collect());
    out.extend_from_slice(b",\"ExpandedRoles\":");
    put_all(out, AclKind::Role, roles);
    let default = if context.config.acl_mode == AclMode::Allow { "allow" } else { "deny" };
    let extra_fields = json!({
        "NamespaceDefaultPolicyIDs": null, "NamespaceDefaultRoleIDs": null, "AgentACLDefaultPolicy": default,
        "AgentACLDownPolicy": "extend-cache", "ResolvedByAgent": context.local_name(),
    });
    out.push(b',');
    out.extend_from_slice(&extra_fields.to_string().as_bytes()[1..]);
}

pub fn read_token(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    read_record(AclKind::Token, request, context, state, reply)
}

pub fn read_policy(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    read_record(AclKind::Policy, request, context, state, reply)
}

pub fn read_role(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    read_record(AclKind::Role, request, context, state, reply)
}

/// Returns the caller's own token. This needs no permission.
pub fn read_self(request: &Request, _: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    let id = state.grant_id_by_name(AclKind::Token, &request.token);
    let entry = id.and_then(|id| Some((id, state.grant(AclKind::Token, &id)?)));
    let (id, token) = entry.ok_or(ApiError::new(403, ACL_NOT_FOUND))?;
    put_record(&mut reply.body, AclKind::Token, &id, &token, &state.linked_names(&token), true);
    Ok(Progress::Done)
}

/// Resolves the policy or role links in the JSON field `name`. Each link has an id or a name. Returns the concatenated ids.
pub fn resolve_links(state: &State, kind: AclKind, object: &Value, name: &str) -> Result<Vec<u8>, ApiError> {
    let mut ids: Vec<Id> = Vec::new();
    let empty = Map::new();
    let object = object.as_object().unwrap_or(&empty);
    for link in schema::get(object, name).as_array().into_iter().flatten() {
        let text = |name| schema::text(link.as_object().unwrap_or(&empty), name).map_err(server_error);
        let (id, name) = (text("ID")?, text("Name")?);
        let linked_id = match id {
            "" => state.grant_id_by_name(kind, name),
            id => parse_uuid(id).filter(|id| state.grant(kind, id).is_some()),
        };
        let not_found = || match id {
            "" => server_error(format!("No such ACL {} with name {name:?}", kind_name(kind))),
            id => server_error(format!("No such ACL {} with ID {id:?}", kind_name(kind))),
        };
        let linked_id = linked_id.ok_or_else(not_found)?;
        if !ids.contains(&linked_id) {
            ids.push(linked_id);
        }
    }
    Ok(ids.concat())
}

/// Parses the JSON body and the id in the path. A request without an id creates a new record.
pub fn parse_request(request: &Request, kind: AclKind) -> Result<(Value, Option<Id>), ApiError> {
    let title = ["Policy", "Role", "Token"][kind as usize];
    let object = match serde_json::from_slice(&request.body) {
        Ok(object @ Value::Object(_)) => object,
        Ok(_) => {
            return Err(ApiError::new(400, format!("{title} decoding failed: the body is not a JSON object")));
        }
        Err(error) => return Err(ApiError::new(400, format!("{title} decoding failed: {error}"))),
    };
    let id_field = if kind == AclKind::Token { "AccessorID" } else { "ID" };
    let body_id = schema::text(object.as_object().expect("the value is an object"), id_field).map_err(server_error)?;
    let path = String::from_utf8_lossy(request.key());
    if path.is_empty() {
        return match kind {
            AclKind::Token => Ok((object, None)),
            _ if body_id.is_empty() => Ok((object, None)),
            _ => {
                let text = format!("Cannot specify the ID when creating a new {}", kind_name(kind));
                Err(ApiError::new(400, text))
            }
        };
    }
    if !body_id.is_empty() && body_id != path {
        let label = if kind == AclKind::Token { "Token Accessor" } else { title };
        return Err(ApiError::new(400, format!("{label} ID in URL and payload do not match")));
    }
    let id = parse_uuid(&path).ok_or_else(|| server_error(format!("{title} ID invalid UUID")))?;
    Ok((object, Some(id)))
}

/// Responds with the created or updated record.
pub fn respond_with_record(_: &Request, applied: &ApplyResult<'_>, reply: &mut Reply) -> Result<(), ApiError> {
    applied.check("")?;
    match OpResult::take(&mut FieldReader(applied.body)) {
        Some(OpResult::Grant(kind, id, grant, names)) if applied.succeeded => {
            put_record(&mut reply.body, kind, &id, &grant, names, true);
            Ok(())
        }
        _ => Err(server_error("a concurrent request changed this record or took its name; try again")),
    }
}

fn check_name(kind: AclKind, name: &str) -> Result<(), &'static str> {
    let is_valid = |part: &str| part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    match (kind, name.split_once('/')) {
        (AclKind::Policy, _) if name.len() > 128 => Err("The maximum length is 128 characters"),
        (AclKind::Policy, Some(("" | "builtin", _))) => Err("Names cannot be prefixed with '/' or 'builtin/'"),
        (AclKind::Policy, Some((first, second))) if is_valid(first) && is_valid(second) => Ok(()),
        (_, None) if is_valid(name) && name.len() <= 256 => Ok(()),
        (AclKind::Policy, _) => Err("Only alphanumeric characters, a single '/', '-' and '_' are allowed"),
        _ => Err("Only alphanumeric characters, '-' and '_' are allowed, 256 at most"),
    }
}

/// Creates or updates a policy or a role.
fn put_policy_or_role(
    kind: AclKind,
    request: &Request,
    context: &Context<'_>,
    state: &State,
    ops: &mut Ops,
) -> WriteResult {
    let (object, id) = parse_request(request, kind)?;
    let fields = object.as_object().expect("the value is an object");
    let title = if kind == AclKind::Policy { "Policy" } else { "Role" };
    let name = schema::text(fields, "Name").map_err(server_error)?;
    let old = id.map(|id| {
        state
            .grant(kind, &id)
            .ok_or_else(|| server_error(format!("cannot find {} {}", kind_name(kind), format_uuid(&id))))
    });
    let old = old.transpose()?;
    if name.is_empty() {
        return Err(server_error(format!("Invalid {title}: no Name is set")));
    }
    let is_same_name = old.is_some_and(|old| old.name == name);
    if !is_same_name {
        check_name(kind, name).map_err(|error| server_error(format!("Invalid {title}: invalid Name. {error}")))?;
    }
    if !is_same_name && state.grant_id_by_name(kind, name).is_some() {
        return Err(server_error(format!("Invalid {title}: A {title} with Name {name:?} already exists")));
    }
    let (schema, rules, policies) = match kind {
        AclKind::Policy => (schema::POLICY, compile(schema::text(fields, "Rules").map_err(server_error)?), Vec::new()),
        _ => {
            let policies = resolve_links(state, AclKind::Policy, &object, "Policies")?;
            (schema::ROLE, identity_rules(fields, "role", context.datacenter()), policies)
        }
    };
    let mut rules = rules.map_err(server_error)?;
    if !applies_in(fields, context.datacenter()).map_err(server_error)? {
        rules.clear();
    }
    // The ids of built-in records are zero except for the last byte.
    if id.is_some_and(|id| id[..15] == [0; 15]) && old.is_some_and(|old| old.rules != rules) {
        return Err(server_error(format!("Changing the Rules for the builtin {name} policy is not permitted")));
    }
    let body = hashed_body(schema, &object, &[name.as_bytes(), &policies]).map_err(server_error)?;
    let grant = Grant { name, rules: &rules, policies: &policies, body: &body, ..Grant::default() };
    let verb = if id.is_some() { Verb::Set } else { Verb::Cas };
    ops.push(&Op::Grant(verb, kind, id.unwrap_or(ops.new_id), grant));
    Ok(WritePlan::Commit(respond_with_record))
}

pub fn put_policy(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    put_policy_or_role(AclKind::Policy, request, context, state, ops)
}

pub fn put_role(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    put_policy_or_role(AclKind::Role, request, context, state, ops)
}
