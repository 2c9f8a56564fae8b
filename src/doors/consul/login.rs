//! `/v1/acl/login` and `/v1/acl/logout`: exchange a JSON Web Token for a token of this cluster, and give it back.

use std::collections::BTreeSet;

use quorate_realms::catalog::grants::Kind;
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::Grant;
use quorate_realms::catalog::{NO_TOKEN, State};
use serde_json::json;

use crate::acl::shown;
use crate::claims::{Binding, Verifier};
use crate::context::Context;
use crate::identities::identity_rules;
use crate::methods::{depend_on, method, of_method};
use crate::ops::{Ops, Plan, WriteResult, respond_true};
use crate::records::fields;
use crate::refusal::{Refused, bad};
use crate::request::Request;
use crate::shapes::{self, decode, hashed_body};

const BODY_MAX: usize = 64 << 10;

pub fn login(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    if request.body.len() > BODY_MAX {
        return Err(Refused::new(413, format!("a login may have {BODY_MAX} bytes")));
    }
    let object = decode(&request.body)?;
    let name = shapes::text(&object, "AuthMethod").map_err(bad)?;
    let method = method(state, name)
        .ok_or_else(|| Refused::new(403, format!("{NO_TOKEN}: auth method {name:?} not found")))?;
    let settings = fields(method.body);
    let now = context.config.world.map_or(0, |world| (world.wall_ms)());
    let bearer = shapes::text(&object, "BearerToken").map_err(bad)?;
    let claims = Verifier::new(&settings).and_then(|verifier| verifier.verify(bearer, now)).map_err(bad)?;

    let (mut services, mut nodes, mut roles) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for (_, rule) in of_method(state, Kind::Binding, name) {
        let rule = fields(rule.body);
        // A restored rule may be one that this server cannot evaluate.
        let Some(rule) = Binding::new(&rule).ok().filter(|rule| rule.selects(&claims)) else { continue };
        let name = rule.name(&claims).map_err(bad)?;
        match rule.kind {
            "service" => services.extend([name]),
            "node" => nodes.extend([name]),
            _ => roles.extend(state.grant_named(Kind::Role, &name)),
        }
    }
    if services.is_empty() && nodes.is_empty() && roles.is_empty() {
        return Err(Refused::new(403, "Permission denied"));
    }
    let meta = shapes::get(&object, "Meta").as_object().filter(|meta| !meta.is_empty());
    let token = json!({
        "Description": format!("token created via login{}", meta.map(|meta| format!(": {}", json!(meta))).unwrap_or_default()),
        "ServiceIdentities": services.iter().map(|name| json!({"ServiceName": name})).collect::<Vec<_>>(),
        "NodeIdentities": nodes.iter().map(|name| json!({"NodeName": name, "Datacenter": context.datacenter()})).collect::<Vec<_>>(),
        "Local": shapes::text(&settings, "TokenLocality") != Ok("global"),
        "AuthMethod": name,
    });
    let rules = identity_rules(token.as_object().expect("it is an object"), "token", context.datacenter())
        .map_err(bad)?;
    let roles: Vec<u8> = roles.into_iter().flatten().collect();
    let body = hashed_body(shapes::TOKEN, &token, &[&roles]).map_err(bad)?;
    let secret = context.config.secrets.of(&ops.fresh);
    let span = shapes::nanos(shapes::get(&settings, "MaxTokenTTL")).unwrap_or_default().0;
    // The bearer token has authorized this, so the realm does not check the caller.
    *ops = Ops::new(ops.fresh, None);
    depend_on(&method, ops);
    let grant = Grant { name: &secret, rules: &rules, roles: &roles, span, body: &body, ..Grant::default() };
    ops.push(&Op::Grant(Verb::Cas, Kind::Token, ops.fresh, grant));
    Ok(Plan::Commit(shown))
}

pub fn logout(request: &Request, _: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let id = state.grant_named(Kind::Token, &request.token).ok_or(Refused::new(403, NO_TOKEN))?;
    if !state.grant(Kind::Token, &id).is_some_and(|token| fields(token.body).contains_key("AuthMethod")) {
        return Err(Refused::new(403, "Permission denied: token wasn't created via login"));
    }
    *ops = Ops::new(ops.fresh, None);
    ops.push(&Op::Grant(Verb::Delete, Kind::Token, id, Grant::default()));
    Ok(Plan::Commit(respond_true))
}
