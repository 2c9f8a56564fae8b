//! `/v1/acl/login` exchanges a JSON Web Token for an ACL token, and `/v1/acl/logout` deletes that
//! ACL token.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::door::acl::respond_with_record;
use crate::door::auth_methods::{find_method, grants_of_method, require_unchanged};
use crate::door::claims::{BindingRule, Verifier};
use crate::door::error::ok_unless_exhausted;
use crate::door::identities::identity_rules;
use crate::door::prelude::*;
use crate::door::records::parse_fields;
use crate::door::schema::hashed_body;
use crate::realm::ACL_NOT_FOUND;
use crate::realm::acl::AclKind;
use crate::realm::records::{Grant, Id};

const BODY_MAX: usize = 64 << 10;

/// The identities and roles that the binding rules of an auth method grant to a login.
struct Bindings {
    services: BTreeSet<String>,
    nodes: BTreeSet<String>,
    roles: BTreeSet<Id>,
}

impl Bindings {
    fn find(state: Reader<'_>, method: &str, claims: &Value) -> Result<Bindings, ApiError> {
        let mut services = BTreeSet::new();
        let mut nodes = BTreeSet::new();
        let mut roles = BTreeSet::new();

        let meter = state.meter();
        let mut rules = grants_of_method(state, AclKind::BindingRule, method)?;
        while let Some((_, rule)) = rules.try_next()? {
            let rule = parse_fields(rule.body, meter)?;

            // Skip rules that this server cannot evaluate. A restored snapshot may contain them.
            let Some(rule) = ok_unless_exhausted(BindingRule::new(&rule, meter))? else { continue };
            if !rule.matches(claims, meter)? {
                continue;
            }

            let name = rule.render_name(claims).map_err(server_error)?;
            match rule.kind {
                "service" => services.extend([name]),
                "node" => nodes.extend([name]),
                _ => roles.extend(state.grant_id_by_name(AclKind::Role, &name)),
            }
        }
        Ok(Bindings { services, nodes, roles })
    }
}

pub fn login(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    if request.body.len() > BODY_MAX {
        return Err(ApiError::new(413, format!("a login may have {BODY_MAX} bytes")));
    }

    let object = decode(&request.body, context.meter)?;
    let name = schema::text(&object, "AuthMethod").map_err(server_error)?;
    let method = find_method(state, name).ok_or_else(|| {
        ApiError::new(403, format!("{ACL_NOT_FOUND}: auth method {name:?} not found"))
    })?;

    let method_fields = parse_fields(method.body, context.meter)?;
    let now_ms = context.wall_ms();
    let bearer_token = schema::text(&object, "BearerToken").map_err(server_error)?;
    let claims = Verifier::new(&method_fields)?.verify(bearer_token, now_ms, context.meter)?;

    let Bindings { services, nodes, roles } = Bindings::find(state, name, &claims)?;
    if services.is_empty() && nodes.is_empty() && roles.is_empty() {
        return Err(ApiError::new(403, "Permission denied"));
    }

    let meta = schema::get(&object, "Meta").as_object().filter(|meta| !meta.is_empty());
    let meta_text = meta.map(|meta| format!(": {}", json!(meta))).unwrap_or_default();
    let service_identity = |name| json!({"ServiceName": name});
    let node_identity = |name| json!({"NodeName": name, "Datacenter": context.datacenter()});
    let token = json!({
        "Description": format!("token created via login{meta_text}"),
        "ServiceIdentities": Vec::from_iter(services.iter().map(service_identity)),
        "NodeIdentities": Vec::from_iter(nodes.iter().map(node_identity)),
        "Local": schema::text(&method_fields, "TokenLocality") != Ok("global"),
        "AuthMethod": name,
    });
    let fields = token.as_object().expect("the value is an object");
    let rules = identity_rules(fields, "token", context.datacenter(), context.meter)?;
    let roles: Vec<u8> = roles.into_iter().flatten().collect();
    let body = hashed_body(schema::TOKEN, &token, &[&roles]).map_err(server_error)?;

    let secret = context.config.secrets.derive(&ops.new_id);
    let ttl =
        schema::parse_duration(schema::get(&method_fields, "MaxTokenTTL")).unwrap_or_default().0;
    // Replace `ops` with a list that has no caller, so that the realm checks no permissions. The
    // verified bearer token has already authorized this write.
    *ops = Ops::new(ops.new_id, None);
    require_unchanged(&method, ops);
    let grant =
        Grant { name: &secret, rules: &rules, roles: &roles, ttl, body: &body, ..Grant::default() };
    ops.push(&Op::Grant(Verb::Cas, AclKind::Token, ops.new_id, grant));
    Ok(WritePlan::Commit(respond_with_record))
}

pub fn logout(request: &Request, _: &Context<'_>, state: Reader<'_>, ops: &mut Ops) -> WriteResult {
    let id = state
        .grant_id_by_name(AclKind::Token, &request.token)
        .ok_or(ApiError::new(403, ACL_NOT_FOUND))?;
    let token = state.grant(AclKind::Token, &id).unwrap_or_default();
    if !parse_fields(token.body, state.meter())?.contains_key("AuthMethod") {
        return Err(ApiError::new(403, "Permission denied: token wasn't created via login"));
    }
    *ops = Ops::new(ops.new_id, None);
    ops.push(&Op::Grant(Verb::Delete, AclKind::Token, id, Grant::default()));
    Ok(WritePlan::Commit(respond_true))
}
