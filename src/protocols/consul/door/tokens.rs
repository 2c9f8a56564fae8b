//! `/v1/acl/token` and related endpoints, including the ACL bootstrap.

use quorate_base::Nanos;
use quorate_observe::date;
use serde_json::{Value, json};

use crate::door::acl::{
    find_record, is_builtin, kind_name, parse_request, put_record, required_id, resolve_links,
    respond_with_record, route_kind,
};
use crate::door::config::{AclMode, Config};
use crate::door::identities::identity_rules;
use crate::door::policies::{self, MANAGEMENT_POLICY_ID};
use crate::door::prelude::*;
use crate::door::records::{parse_fields, parse_uuid};
use crate::door::schema::hashed_body;
use crate::realm::acl::AclKind;
use crate::realm::fields::FieldReader;
use crate::realm::ops::OpResult;
use crate::realm::records::{Grant, Id};
use crate::realm::{ACL_NOT_FOUND, format_uuid};

/// Creates, updates or clones a token.
pub fn put_token(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    if let Some(path) = request.key().strip_suffix(b"/clone") {
        return clone_token(request, path, context, state, ops);
    }

    let (fields, id) = parse_request(request, AclKind::Token, context.meter)?;
    let text = |name| schema::text(&fields, name).map_err(server_error);
    let accessor = text("AccessorID")?;
    let secret = text("SecretID")?;
    let not_found = |id| server_error(format!("Cannot find token {:?}", format_uuid(&id)));
    let old_token =
        id.map(|id| state.grant(AclKind::Token, &id).ok_or_else(|| not_found(id))).transpose()?;

    let policies = resolve_links(state, AclKind::Policy, &fields, "Policies")?;
    let roles = resolve_links(state, AclKind::Role, &fields, "Roles")?;
    let rules = identity_rules(&fields, "token", context.datacenter(), context.meter)?;
    let body = token_body(&fields, old_token, &[&policies, &roles], context.meter)?;
    let grant = Grant {
        policies: &policies,
        roles: &roles,
        rules: &rules,
        body: &body,
        ..Grant::default()
    };

    let expires_ms = match text("ExpirationTime")? {
        "" => 0,
        time => date::parse(time)
            .ok_or_else(|| server_error(format!("ExpirationTime {time:?} is not a valid date")))?,
    };
    let ttl = schema::parse_duration(schema::get(&fields, "ExpirationTTL"))
        .ok_or_else(|| server_error("invalid ExpirationTTL"))?;

    if let (Some(id), Some(old_token)) = (id, old_token) {
        check_update(&id, &old_token, secret, ttl, expires_ms)?;
        ops.push(&Op::Grant(Verb::Set, AclKind::Token, id, grant));
        return Ok(WritePlan::Commit(respond_with_record));
    }

    if ttl.0 > 0 && expires_ms > 0 {
        return Err(server_error("Token Expiration TTL and Expiration Time cannot both be set"));
    }
    let id = if accessor.is_empty() {
        ops.new_id
    } else {
        validate_chosen_id("AccessorID", accessor, state)?
    };
    let secret = match secret {
        "" => context.config.secrets.derive(&ops.new_id),
        secret => format_uuid(&validate_chosen_id("SecretID", secret, state)?),
    };
    let grant = Grant { name: &secret, expires_ms, ttl: ttl.0, ..grant };
    ops.push(&Op::Grant(Verb::Cas, AclKind::Token, id, grant));
    Ok(WritePlan::Commit(respond_with_record))
}

/// Builds a token's stored body. It ignores the client's `AuthMethod` and keeps the stored value,
/// because only a login may set it.
fn token_body(
    fields: &JsonObject,
    old_token: Option<Grant<'_>>,
    links: &[&[u8]],
    meter: &Meter,
) -> Result<String, ApiError> {
    let mut body_fields = fields.clone();
    let method = parse_fields(old_token.unwrap_or_default().body, meter)?.remove("AuthMethod");
    body_fields.insert("AuthMethod".into(), method.unwrap_or_default());
    hashed_body(schema::TOKEN, &body_fields.into(), links).map_err(server_error)
}

/// Rejects an update that would change a token's secret or its expiration time.
fn check_update(
    id: &Id,
    old_token: &Grant<'_>,
    secret: &str,
    ttl: Nanos,
    expires_ms: u64,
) -> Result<(), ApiError> {
    if !secret.is_empty() && secret != old_token.name {
        return Err(server_error("Changing a token's SecretID is not permitted"));
    }
    if ttl.0 > 0 || expires_ms > 0 && expires_ms != old_token.expires_ms {
        return Err(server_error(format!("Cannot change expiration time of {}", format_uuid(id))));
    }
    Ok(())
}

/// Validates an accessor id or a secret that the client has chosen for a new token.
fn validate_chosen_id(field: &str, text: &str, state: Reader<'_>) -> Result<Id, ApiError> {
    let token_error = |error: &str| server_error(format!("Invalid Token: {field} {error}"));
    let id = parse_uuid(text).ok_or_else(|| token_error("- not a valid UUID"))?;
    if is_builtin(&id) {
        return Err(token_error(
            "- UUIDs with the prefix \"00000000-0000-0000-0000-0000000000\" are reserved",
        ));
    }
    let is_taken = state.grant(AclKind::Token, &id).is_some()
        || state.grant_id_by_name(AclKind::Token, text).is_some();
    if is_taken { Err(token_error("is already in use")) } else { Ok(id) }
}

fn clone_token(
    request: &Request,
    path: &[u8],
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let id = std::str::from_utf8(path).ok().and_then(parse_uuid);
    let old_token = id
        .and_then(|id| state.grant(AclKind::Token, &id))
        .ok_or(ApiError::new(403, ACL_NOT_FOUND))?;
    let overrides: Value = schema::parse_body(&request.body, context.meter)?.unwrap_or_default();
    let mut fields = parse_fields(old_token.body, context.meter)?;
    if fields.contains_key("AuthMethod") {
        return Err(server_error("Cannot clone a token created from an auth method"));
    }
    if let Some(description) =
        overrides["Description"].as_str().filter(|description| !description.is_empty())
    {
        fields.insert("Description".into(), description.into());
    }
    let body = hashed_body(schema::TOKEN, &fields.into(), &[old_token.policies, old_token.roles])
        .map_err(server_error)?;
    let name = context.config.secrets.derive(&ops.new_id);
    let grant = Grant { name: &name, body: &body, ttl: 0, ..old_token };
    ops.push(&Op::Grant(Verb::Cas, AclKind::Token, ops.new_id, grant));
    Ok(WritePlan::Commit(respond_with_record))
}

/// Deletes a token, policy or role.
pub fn delete(request: &Request, _: &Context<'_>, state: Reader<'_>, ops: &mut Ops) -> WriteResult {
    let kind = route_kind(request);
    let record = find_record(state, kind, parse_uuid(required_id(request)?));
    let (id, record) = record
        .ok_or_else(|| ApiError::new(404, format!("Cannot find {} to delete", kind_name(kind))))?;
    if is_builtin(&id) {
        let is_policy = kind == AclKind::Policy;
        let target = if is_policy {
            format!("builtin {} policy", record.name)
        } else {
            "anonymous token".into()
        };
        return Err(server_error(format!("Delete operation not permitted on the {target}")));
    }
    if kind == AclKind::Token && record.name == request.token {
        return Err(server_error("Deletion of the request's authorization token is not permitted"));
    }
    ops.push(&Op::Grant(Verb::Delete, kind, id, Grant::default()));
    Ok(WritePlan::Commit(respond_true))
}

/// Appends the operation that creates a management token. `last_index` is the index of the previous
/// bootstrap, or 0 if there was none.
fn push_bootstrap(last_index: u64, secret: &str, description: &str, ops: &mut Ops) {
    let body = hashed_body(
        schema::TOKEN,
        &json!({ "Description": description }),
        &[&MANAGEMENT_POLICY_ID],
    )
    .expect("the fields match the schema");
    let token =
        Grant { name: secret, policies: &MANAGEMENT_POLICY_ID, body: &body, ..Grant::default() };
    ops.push(&Op::Bootstrap(last_index, ops.new_id, token));
}

/// Creates the first management token. The request succeeds only once, unless the operator
/// configures the reset index.
pub fn bootstrap(
    _: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let last_index = state.topic_index(Topic::Bootstrap);
    let reset_index = context.config.bootstrap_reset_index;
    if last_index > 0 && reset_index > 0 && last_index != reset_index {
        let text = format!(
            "Invalid bootstrap reset index (specified {reset_index}, reset index: {last_index})"
        );
        return Err(server_error(text));
    }
    let last_index = if last_index == reset_index { last_index } else { 0 };
    push_bootstrap(
        last_index,
        &context.config.secrets.derive(&ops.new_id),
        "Bootstrap Token (Global Management)",
        ops,
    );
    Ok(WritePlan::Commit(respond_bootstrapped))
}

fn respond_bootstrapped(
    _: &Request,
    result: &ApplyResult<'_>,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    result.check("")?;
    if let Some(OpResult::Grant(kind, id, grant, names)) =
        OpResult::take(&mut FieldReader(result.body))
    {
        put_record(&mut reply.body, kind, &id, &grant, names, true);
        // Older clients read the secret from the `ID` field.
        let legacy_id = format!("{{\"ID\":\"{}\",", grant.name);
        reply.body.splice(..1, legacy_id.into_bytes());
    }
    Ok(())
}

/// If ACLs are enabled, appends the operations that create the built-in policies and the initial
/// management token, unless they already exist.
pub fn register_builtins(config: &Config, state: Reader<'_>, ops: &mut Ops) {
    let management_secret = &config.secrets.management;
    if config.acl_mode == AclMode::Off {
        return;
    }
    if state.grant_id_by_name(AclKind::Policy, "global-management").is_none() {
        policies::register_builtins(ops, state.meter());
    }
    if !management_secret.is_empty()
        && state.grant_id_by_name(AclKind::Token, management_secret).is_none()
    {
        push_bootstrap(
            state.topic_index(Topic::Bootstrap),
            management_secret,
            "Initial Management Token",
            ops,
        );
    }
}

/// Reports for each permission in the body whether the caller has it.
pub fn authorize(
    request: &Request,
    context: &Context<'_>,
    _: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let decode_error =
        |error: String| bad_request(format!("Failed to decode request body: {error}"));
    let mut entries: Vec<Value> = schema::parse_body(&request.body, context.meter)?
        .map_err(|error| decode_error(error.to_string()))?;
    if entries.len() > 64 {
        return Err(bad_request("Refusing to process more than 64 authorizations at once"));
    }
    for entry in &mut entries {
        context.meter.check()?;
        let resource = Resource::ALL.into_iter().find(|resource| {
            *resource != Resource::Public && entry["Resource"] == resource.as_str()
        });
        let access = if entry["Access"] == "write" { Access::ToWrite } else { Access::ToRead };
        let name = entry["Segment"].as_str().unwrap_or_default();
        let is_allowed =
            resource.is_some_and(|resource| context.require(resource, access, name).is_ok());
        if !entry.is_object() {
            return Err(decode_error("expected an object".into()));
        }
        entry["Allow"] = is_allowed.into();
    }
    put_list(&mut reply.body, &entries, put_value);
    Ok(Progress::Done)
}

/// Reports ACL replication as disabled, since each datacenter has its own tokens.
pub fn replication(_: &Request, _: &Context<'_>, reply: &mut Reply) -> ReadResult {
    let zero_time = "0001-01-01T00:00:00Z";
    let status = json!({
        "Enabled": false,
        "Running": false,
        "SourceDatacenter": "",
        "ReplicationType": "",
        "ReplicatedIndex": 0,
        "ReplicatedRoleIndex": 0,
        "ReplicatedTokenIndex": 0,
        "LastSuccess": zero_time,
        "LastError": zero_time,
        "LastErrorMessage": "",
    });
    put_value(&mut reply.body, &status);
    Ok(Progress::Done)
}
