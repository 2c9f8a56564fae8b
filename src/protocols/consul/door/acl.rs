//! `/v1/acl/`: policies, roles and tokens.

use std::collections::BTreeSet;

use quorate_observe::date;
use quorate_tables::access::cursor_from_fn;
use serde_json::{Map, Value, json};

use crate::door::lists::RowWriter;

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
use crate::realm::tables::TableId;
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
pub fn find_record(state: Reader<'_>, kind: AclKind, id: Option<Id>) -> Option<(Id, Grant<'_>)> {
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
pub fn belongs_to_method(
    grant: &Grant<'_>,
    method: &str,
    meter: &Meter,
) -> Result<bool, Exhausted> {
    meter.charge_each(Rate::TRANSFER, method.len());
    Ok(grant.body.contains(&format!(r#""AuthMethod":"{method}""#))
        && parse_fields(grant.body, meter)?.get("AuthMethod").is_some_and(|value| value == method))
}

/// Writes a list with the rows that `render` adds for each ACL record of one kind. Tokens and
/// binding rules are ordered by id, and all others by name.
pub fn list_grants(
    kind: AclKind,
    request: &Request,
    state: Reader<'_>,
    reply: &mut Reply,
    mut render: impl FnMut(&mut RowWriter<'_>, Id, Grant<'_>) -> Result<(), ReadError>,
) -> ReadResult {
    ready!(reply.block_on_topic(request, state, Topic::Grants));

    let is_by_id = matches!(kind, AclKind::Token | AclKind::BindingRule);
    let table = if is_by_id { TableId::Grants } else { TableId::GrantNames };
    let source = ListSource::by_prefix(state, table, vec![kind as u8]);
    reply.list(request, &[], &source, |rows, key, record| {
        let id = if is_by_id { key } else { record }.last_chunk().copied();
        find_record(state, kind, id).map_or(Ok(()), |(id, grant)| render(rows, id, grant))
    })
}

/// Whether a record matches the parameters `policy`, `role`, `authmethod` and `servicename`.
fn matches_params(request: &Request, grant: &Grant<'_>, meter: &Meter) -> Result<bool, Exhausted> {
    let param = |name| request.charged_values(name, meter).next().filter(|text| !text.is_empty());
    let has_link = |name, ids: &[u8]| {
        let is_linked = |id: Id| ids.as_chunks().0.contains(&id);
        param(name).is_none_or(|id| parse_uuid(&id).is_some_and(is_linked))
    };
    if !has_link("policy", grant.policies) || !has_link("role", grant.roles) {
        return Ok(false);
    }
    if let Some(method) = param("authmethod")
        && !belongs_to_method(grant, &method, meter)?
    {
        return Ok(false);
    }

    let Some(service) = param("servicename") else { return Ok(true) };
    let fields = parse_fields(grant.body, meter)?;
    let mut identities = schema::list(&fields, "ServiceIdentities").iter();
    Ok(identities.any(|identity| identity["ServiceName"] == *service))
}

/// Lists policies, roles or tokens.
pub fn list(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let kind = route_kind(request);
    let include_secret = context.can_read_secrets();

    list_grants(kind, request, state, reply, |rows, id, grant| {
        if !matches_params(request, &grant, context.meter)? {
            return Ok(());
        }

        let mut body = String::new();
        if kind == AclKind::Policy {
            // As in Consul, a list of policies omits their rules.
            let mut fields = parse_fields(grant.body, context.meter)?;
            fields.remove("Rules");
            fields.entry("Datacenters").or_insert(Value::Null);
            body = Value::from(fields).to_string();
        }

        let body = if body.is_empty() { grant.body } else { &body[1..body.len() - 1] };
        let names = state.linked_names(&grant)?;
        rows.add(|out| put_record(out, kind, &id, &Grant { body, ..grant }, &names, include_secret))
    })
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
    state: Reader<'_>,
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
        &state.linked_names(&grant)?,
        context.can_read_secrets(),
    );
    if kind == AclKind::Token && request.has_param("expanded") {
        reply.body.pop();
        put_expanded(&mut reply.body, context, state, &grant)?;
    }
    Ok(Progress::Done)
}

/// Appends the extra fields of a token that `?expanded` requests.
fn put_expanded(
    out: &mut Vec<u8>,
    context: &Context<'_>,
    state: Reader<'_>,
    token: &Grant<'_>,
) -> Result<(), ReadError> {
    let mut policy_ids: BTreeSet<&Id> = token.policy_ids().collect();
    for role in token.role_ids().filter_map(|id| state.grant(AclKind::Role, id)) {
        context.meter.try_charge_each(Rate::ITEM, role.policy_ids().count())?;
        policy_ids.extend(role.policy_ids());
    }

    out.extend_from_slice(b",\"ExpandedPolicies\":");
    put_linked_records(out, state, AclKind::Policy, policy_ids.into_iter())?;
    out.extend_from_slice(b",\"ExpandedRoles\":");
    put_linked_records(out, state, AclKind::Role, token.role_ids())?;

    let default_policy = if context.config.acl_mode == AclMode::Allow { "allow" } else { "deny" };
    let extra_fields = json!({
        "NamespaceDefaultPolicyIDs": null,
        "NamespaceDefaultRoleIDs": null,
        "AgentACLDefaultPolicy": default_policy,
        "AgentACLDownPolicy": "extend-cache", "ResolvedByAgent": context.local_name(),
    });
    out.push(b',');
    out.extend_from_slice(&extra_fields.to_string().as_bytes()[1..]);
    Ok(())
}

fn put_linked_records<'i>(
    out: &mut Vec<u8>,
    state: Reader<'_>,
    kind: AclKind,
    mut ids: impl Iterator<Item = &'i Id>,
) -> Result<(), ReadError> {
    let records = cursor_from_fn(|| Ok(ids.find_map(|id| find_record(state, kind, Some(*id)))));
    put_records(out, records, state.meter(), |out, (id, grant)| {
        put_record(out, kind, &id, &grant, &state.linked_names(&grant)?, false);
        Ok(())
    })
}

/// Returns the caller's own token. The route needs no permission.
pub fn read_self(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    ready!(reply.block_on_topic(request, state, Topic::Grants));
    let id = state.grant_id_by_name(AclKind::Token, &request.token);
    let (id, token) =
        find_record(state, AclKind::Token, id).ok_or(ApiError::new(403, ACL_NOT_FOUND))?;
    put_record(&mut reply.body, AclKind::Token, &id, &token, &state.linked_names(&token)?, true);
    Ok(Progress::Done)
}

/// Resolves the links to policies or roles in the JSON field `name`. Each link gives either an id
/// or a name. Returns the ids of the linked records, concatenated and without duplicates.
pub fn resolve_links(
    state: Reader<'_>,
    kind: AclKind,
    object: &JsonObject,
    name: &str,
) -> Result<Vec<u8>, ApiError> {
    let mut ids: Vec<Id> = Vec::new();
    let mut known_ids = BTreeSet::new();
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
        state.meter().check()?;
        if known_ids.insert(linked_id) {
            ids.push(linked_id);
        }
    }
    Ok(ids.concat())
}

/// Parses the JSON body and the id in the path. A request without an id creates a new record.
pub fn parse_request(
    request: &Request,
    kind: AclKind,
    meter: &Meter,
) -> Result<(JsonObject, Option<Id>), ApiError> {
    let title = ["Policy", "Role", "Token"][kind as usize];
    let object = match schema::parse_body(&request.body, meter)? {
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
pub fn put(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let kind = route_kind(request);
    let (fields, id) = parse_request(request, kind, context.meter)?;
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

    let (schema, mut rules, policies) = match kind {
        AclKind::Policy => {
            (schema::POLICY, compile(schema::text(&fields, "Rules")?, context.meter)?, Vec::new())
        }
        _ => {
            let policies = resolve_links(state, AclKind::Policy, &fields, "Policies")?;
            (
                schema::ROLE,
                identity_rules(&fields, "role", context.datacenter(), context.meter)?,
                policies,
            )
        }
    };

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
