//! `/v1/acl/`: policies, roles and tokens.

use quorate_observe::date;
use serde_json::{Map, Value, json};

use crate::door::config::AclMode;
use crate::door::identities::identity_rules;
use crate::door::policies::compile;
use crate::door::prelude::*;
use crate::door::records::{REDACTED, parse_fields, parse_uuid};
use crate::door::schema::hashed_body;
use crate::realm::acl::AclKind;
use crate::realm::fields::FieldReader;
use crate::realm::ops::OpResult;
use crate::realm::records::{Grant, Id};
use crate::realm::{ACL_NOT_FOUND, format_uuid};

pub fn kind_name(kind: AclKind) -> &'static str {
    ["policy", "role", "token"][kind as usize]
}

/// The kind of record that the request's route serves: policies, roles or tokens.
pub fn route_kind(request: &Request) -> AclKind {
    match request.route.path.trim_end_matches('/') {
        "/v1/acl/policy" | "/v1/acl/policies" => AclKind::Policy,
        "/v1/acl/role" | "/v1/acl/roles" => AclKind::Role,
        _ => AclKind::Token,
    }
}

/// Returns the id or name in the path of a request for one policy, role or token. Fails if the path
/// has none.
pub fn required_id(request: &Request) -> Result<&str, ApiError> {
    request.required_name(
        ["Missing policy ID", "Missing role ID", "Missing token ID"][route_kind(request) as usize],
    )
}

/// Looks up an ACL record, and returns it together with its id.
pub fn find_record(state: &State, kind: AclKind, id: Option<Id>) -> Option<(Id, Grant<'_>)> {
    Some((id?, state.grant(kind, &id?)?))
}

/// Whether the id is reserved for a built-in record. Such an id is zero except for its last byte.
pub fn is_builtin(id: &Id) -> bool {
    id[..15] == [0; 15]
}

/// Writes an ACL record as JSON. `linked_names` holds the names of its linked policies and roles,
/// encoded as in `OpResult::Grant`.
pub fn put_record(
    out: &mut Vec<u8>,
    kind: AclKind,
    id: &Id,
    grant: &Grant<'_>,
    linked_names: &[u8],
    include_secret: bool,
) {
    let mut object = ObjectWriter::begin(out);
    let secret = if include_secret { grant.name } else { REDACTED };
    let [id_field, name_field] =
        if kind == AclKind::Token { ["AccessorID", "SecretID"] } else { ["ID", "Name"] };
    if kind != AclKind::AuthMethod {
        object.text(id_field, &format_uuid(id));
    }
    if kind != AclKind::BindingRule {
        object.text(name_field, if kind == AclKind::Token { secret } else { grant.name });
    }

    object.raw_fields(grant.body);
    let mut linked_names = FieldReader(linked_names);
    for (name, ids) in [("Policies", grant.policies), ("Roles", grant.roles)] {
        let pairs =
            ids.as_chunks().0.iter().map(|id| (id, linked_names.text().unwrap_or_default()));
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
    object.end_with_indexes(grant.create, grant.modify);
}

/// Whether a token or a binding rule belongs to this auth method.
pub fn belongs_to_method(grant: &Grant<'_>, method: &str) -> bool {
    grant.body.contains(&format!(r#""AuthMethod":"{method}""#))
        && parse_fields(grant.body).get("AuthMethod").is_some_and(|value| value == method)
}

/// Lists the policies, roles or tokens that match the parameters `policy`, `role`, `authmethod` and
/// `servicename`.
pub fn list(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    let kind = route_kind(request);
    ready!(reply.block_on_topic(request, state, Topic::Grants));

    let param = |name| request.non_empty_param(name);
    let has_link = |name, ids: &[u8]| {
        param(name).is_none_or(|id| {
            ids.as_chunks().0.iter().any(|linked_id| format_uuid(linked_id) == *id)
        })
    };
    let service = param("servicename");
    let matches_filter = |grant: &Grant<'_>| {
        has_link("policy", grant.policies)
            && has_link("role", grant.roles)
            && param("authmethod").is_none_or(|name| belongs_to_method(grant, &name))
            && service.as_deref().is_none_or(|name| {
                let identities =
                    parse_fields(grant.body).remove("ServiceIdentities").unwrap_or_default();
                identities.as_array().is_some_and(|items| {
                    items.iter().any(|identity| identity["ServiceName"] == name)
                })
            })
    };

    let include_secret = context.can_read_secrets();
    let mut records: Vec<_> =
        state.grants(kind).filter(|(_, grant)| matches_filter(grant)).collect();
    if kind != AclKind::Token {
        records.sort_by_key(|(_, grant)| grant.name);
    }

    put_list(&mut reply.body, records, |out, (id, grant)| {
        let mut body = String::new();
        if kind == AclKind::Policy {
            // As in Consul, a list of policies omits their rules.
            let mut fields = parse_fields(grant.body);
            fields.remove("Rules");
            fields.entry("Datacenters").or_insert(Value::Null);
            body = Value::from(fields).to_string();
        }
        let listed_body = if body.is_empty() { grant.body } else { &body[1..body.len() - 1] };
        put_record(
            out,
            kind,
            &id,
            &Grant { body: listed_body, ..grant },
            &state.linked_names(&grant),
            include_secret,
        );
    });
    Ok(Progress::Done)
}

/// Whether a policy takes effect in this datacenter.
pub fn applies_in(policy: &JsonObject, datacenter: &str) -> Result<bool, String> {
    let datacenters = schema::string_list(policy, "Datacenters")?.unwrap_or_default();
    Ok(datacenters.is_empty() || datacenters.contains(&datacenter))
}

/// Returns the policy, role or token that the path selects, by id or by `name/NAME`.
pub fn read(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    let kind = route_kind(request);
    let name = required_id(request)?;
    ready!(reply.block_on_topic(request, state, Topic::Grants));
    let id = match name.strip_prefix("name/").filter(|_| kind != AclKind::Token) {
        Some(name) => state.grant_id_by_name(kind, name),
        None => parse_uuid(name),
    };
    let not_found = || {
        ApiError::new(404, format!("Requested {} does not exist: {ACL_NOT_FOUND}", kind_name(kind)))
    };
    let (id, grant) = find_record(state, kind, id).ok_or_else(not_found)?;
    put_record(
        &mut reply.body,
        kind,
        &id,
        &grant,
        &state.linked_names(&grant),
        context.can_read_secrets(),
    );
    if kind == AclKind::Token && request.has_param("expanded") {
        reply.body.pop();
        put_expanded(&mut reply.body, context, state, &grant);
    }
    Ok(Progress::Done)
}

/// Appends the extra fields of a token that `?expanded` requests.
fn put_expanded(out: &mut Vec<u8>, context: &Context<'_>, state: &State, token: &Grant<'_>) {
    let roles: Vec<_> =
        token.role_ids().filter_map(|id| Some((*id, state.grant(AclKind::Role, id)?))).collect();
    let mut policies: Vec<&Id> = roles.iter().flat_map(|(_, role)| role.policy_ids()).collect();
    policies.extend(token.policy_ids());
    policies.sort_unstable();
    policies.dedup();
    let policies =
        policies.into_iter().filter_map(|id| Some((*id, state.grant(AclKind::Policy, id)?)));
    let put_records = |out: &mut Vec<u8>, kind, records: Vec<(Id, Grant<'_>)>| {
        put_list(out, records, |out, (id, grant)| {
            put_record(out, kind, &id, &grant, &state.linked_names(&grant), false)
        });
    };
    out.extend_from_slice(b",\"ExpandedPolicies\":");
    put_records(out, AclKind::Policy, policies.collect());
    out.extend_from_slice(b",\"ExpandedRoles\":");
    put_records(out, AclKind::Role, roles);

    let default_policy = if context.config.acl_mode == AclMode::Allow { "allow" } else { "deny" };
    let extra_fields = json!({
        "NamespaceDefaultPolicyIDs": null,
        "NamespaceDefaultRoleIDs": null,
        "AgentACLDefaultPolicy": default_policy,
        "AgentACLDownPolicy": "extend-cache", "ResolvedByAgent": context.local_name(),
    });
    out.push(b',');
    out.extend_from_slice(&extra_fields.to_string().as_bytes()[1..]);
}

/// Returns the caller's own token. The route needs no permission.
pub fn read_self(
    request: &Request,
    _: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    ready!(reply.block_on_topic(request, state, Topic::Grants));
    let id = state.grant_id_by_name(AclKind::Token, &request.token);
    let (id, token) =
        find_record(state, AclKind::Token, id).ok_or(ApiError::new(403, ACL_NOT_FOUND))?;
    put_record(&mut reply.body, AclKind::Token, &id, &token, &state.linked_names(&token), true);
    Ok(Progress::Done)
}

/// Resolves the links to policies or roles in the JSON field `name`. Each link gives either an id
/// or a name. Returns the ids of the linked records, concatenated and without duplicates.
pub fn resolve_links(
    state: &State,
    kind: AclKind,
    object: &JsonObject,
    name: &str,
) -> Result<Vec<u8>, ApiError> {
    let mut ids: Vec<Id> = Vec::new();
    let empty_object = Map::new();
    for link in schema::list(object, name) {
        let text = |name| {
            schema::text(link.as_object().unwrap_or(&empty_object), name).map_err(server_error)
        };
        let id = text("ID")?;
        let name = text("Name")?;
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
pub fn parse_request(
    request: &Request,
    kind: AclKind,
) -> Result<(JsonObject, Option<Id>), ApiError> {
    let title = ["Policy", "Role", "Token"][kind as usize];
    let object = match serde_json::from_slice(&request.body) {
        Ok(Value::Object(object)) => object,
        Ok(_) => {
            return Err(bad_request(format!(
                "{title} decoding failed: the body is not a JSON object"
            )));
        }
        Err(error) => return Err(bad_request(format!("{title} decoding failed: {error}"))),
    };

    let id_field = if kind == AclKind::Token { "AccessorID" } else { "ID" };
    let body_id = schema::text(&object, id_field).map_err(server_error)?;
    let path = request.key_text();

    if path.is_empty() {
        if kind != AclKind::Token && !body_id.is_empty() {
            return Err(bad_request(format!(
                "Cannot specify the ID when creating a new {}",
                kind_name(kind)
            )));
        }
        return Ok((object, None));
    }

    if !body_id.is_empty() && body_id != path {
        let label = if kind == AclKind::Token { "Token Accessor" } else { title };
        return Err(bad_request(format!("{label} ID in URL and payload do not match")));
    }
    let id = parse_uuid(&path).ok_or_else(|| server_error(format!("{title} ID invalid UUID")))?;
    Ok((object, Some(id)))
}

/// Responds with the created or updated record.
pub fn respond_with_record(
    _: &Request,
    result: &ApplyResult<'_>,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    result.check("")?;
    match OpResult::take(&mut FieldReader(result.body)) {
        Some(OpResult::Grant(kind, id, grant, names)) if result.succeeded => {
            put_record(&mut reply.body, kind, &id, &grant, names, true);
            Ok(())
        }
        _ => Err(server_error(
            "a concurrent request changed this record or took its name; try again",
        )),
    }
}

fn check_name(kind: AclKind, name: &str) -> Result<(), &'static str> {
    match (kind, name.split_once('/')) {
        (AclKind::Policy, _) if name.len() > 128 => Err("The maximum length is 128 characters"),
        (AclKind::Policy, Some(("" | "builtin", _))) => {
            Err("Names cannot be prefixed with '/' or 'builtin/'")
        }
        (AclKind::Policy, Some((first, second)))
            if has_simple_chars(first) && has_simple_chars(second) =>
        {
            Ok(())
        }
        (_, None) if has_simple_chars(name) && name.len() <= 256 => Ok(()),
        (AclKind::Policy, _) => {
            Err("Only alphanumeric characters, a single '/', '-' and '_' are allowed")
        }
        _ => Err("Only alphanumeric characters, '-' and '_' are allowed, 256 at most"),
    }
}

/// Creates or updates a policy or a role.
pub fn put(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let kind = route_kind(request);
    let (fields, id) = parse_request(request, kind)?;
    let title = if kind == AclKind::Policy { "Policy" } else { "Role" };
    let name = schema::text(&fields, "Name").map_err(server_error)?;
    let not_found =
        |id| server_error(format!("cannot find {} {}", kind_name(kind), format_uuid(&id)));
    let old_record =
        id.map(|id| state.grant(kind, &id).ok_or_else(|| not_found(id))).transpose()?;

    if name.is_empty() {
        return Err(server_error(format!("Invalid {title}: no Name is set")));
    }
    if old_record.is_none_or(|old_record| old_record.name != name) {
        check_name(kind, name)
            .map_err(|error| server_error(format!("Invalid {title}: invalid Name. {error}")))?;
        if state.grant_id_by_name(kind, name).is_some() {
            return Err(server_error(format!(
                "Invalid {title}: A {title} with Name {name:?} already exists"
            )));
        }
    }

    let (schema, rules, policies) = match kind {
        AclKind::Policy => (
            schema::POLICY,
            compile(schema::text(&fields, "Rules").map_err(server_error)?),
            Vec::new(),
        ),
        _ => {
            let policies = resolve_links(state, AclKind::Policy, &fields, "Policies")?;
            (schema::ROLE, identity_rules(&fields, "role", context.datacenter()), policies)
        }
    };

    let mut rules = rules.map_err(server_error)?;
    if !applies_in(&fields, context.datacenter()).map_err(server_error)? {
        rules.clear();
    }
    if id.is_some_and(|id| is_builtin(&id))
        && old_record.is_some_and(|old_record| old_record.rules != rules)
    {
        return Err(server_error(format!(
            "Changing the Rules for the builtin {name} policy is not permitted"
        )));
    }

    let body = hashed_body(schema, &fields.clone().into(), &[name.as_bytes(), &policies])
        .map_err(server_error)?;
    let grant = Grant { name, rules: &rules, policies: &policies, body: &body, ..Grant::default() };
    let verb = if id.is_some() { Verb::Set } else { Verb::Cas };
    ops.push(&Op::Grant(verb, kind, id.unwrap_or(ops.new_id), grant));
    Ok(WritePlan::Commit(respond_with_record))
}
