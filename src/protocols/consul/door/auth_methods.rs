//! `/v1/acl/auth-method` and `/v1/acl/binding-rule`: the ACL records that decide who may log in and
//! which permissions they get.

use quorate_base::checksum::hash128;

use crate::door::acl::{
    belongs_to_method, find_record, list_grants, put_record, respond_with_record,
};
use crate::door::claims::{BindingRule, Verifier};
use crate::door::prelude::*;
use crate::door::records::{parse_fields, parse_uuid};
use crate::realm::acl::AclKind;
use crate::realm::records::{Grant, Id};
use crate::realm::{ACL_NOT_FOUND, format_uuid};

/// The maximum size in bytes of an auth method or a binding rule. Any client can make a server
/// parse these records by attempting a login.
const BODY_MAX: usize = 32 << 10;
/// The maximum number of tokens that one request to delete an auth method removes.
const TOKENS_MAX: usize = 4000;

pub fn method_id(method: &str) -> Id {
    hash128(method.as_bytes()).to_be_bytes()
}

pub fn find_method<'a>(state: Reader<'a>, name: &str) -> Option<Grant<'a>> {
    state.grant(AclKind::AuthMethod, &method_id(name)).filter(|method| method.name == name)
}

/// The tokens or binding rules that belong to an auth method.
pub fn grants_of_method<'a>(
    state: Reader<'a>,
    kind: AclKind,
    method: &'a str,
) -> Result<impl Cursor<Item = (Id, Grant<'a>), Error = ReadError>, ReadError> {
    Ok(state.grants(kind)?.try_filter_map(move |(id, grant)| {
        Ok(belongs_to_method(&grant, method, state.meter())?.then_some((id, grant)))
    }))
}

/// Makes the command fail if the auth method is changed or deleted before the command is applied.
pub fn require_unchanged(method: &Grant<'_>, ops: &mut Ops) {
    let expected = Grant { modify: method.modify, ..Grant::default() };
    ops.push(&Op::Grant(Verb::CheckIndex, AclKind::AuthMethod, method_id(method.name), expected));
}

fn parse_body(request: &Request, meter: &Meter) -> Result<JsonObject, ApiError> {
    if request.body.len() > BODY_MAX {
        return Err(ApiError::new(
            413,
            format!("an auth method or a binding rule may have {BODY_MAX} bytes"),
        ));
    }
    decode(&request.body, meter)
}

pub fn put_method(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let object = parse_body(request, state.meter())?;
    let text = |name| schema::text(&object, name).map_err(server_error);
    let path = request.key_text();
    let name = match text("Name")? {
        "" => &*path,
        name if path.is_empty() || name == path => name,
        _ => return Err(bad_request("AuthMethod Name in URL and payload do not match")),
    };

    let is_valid_name = name.len() <= 128 && has_simple_chars(name);
    let ttl_s = schema::parse_duration(schema::get(&object, "MaxTokenTTL"))
        .map(|ttl| ttl.0 / 1_000_000_000);
    let error = match text("Type")? {
        _ if name.is_empty() => "no Name is set".into(),
        _ if !is_valid_name => {
            "invalid Name. Only alphanumeric characters, '-' and '_' are allowed".into()
        }
        "jwt" if !matches!(ttl_s, Some(0 | 60..=86_400)) => {
            "MaxTokenTTL must be from 1m0s to 24h0m0s".into()
        }
        "jwt" => Verifier::new(&object).err().unwrap_or_default(),
        other => format!("the Type {other:?} is not supported; only \"jwt\" is"),
    };
    if !error.is_empty() {
        return Err(server_error(format!("Invalid Auth Method: {error}")));
    }

    let body = schema::normalize(schema::AUTH_METHOD, &object).map_err(server_error)?;
    let verb = if find_method(state, name).is_some() { Verb::Set } else { Verb::Cas };
    ops.push(&Op::Grant(
        verb,
        AclKind::AuthMethod,
        method_id(name),
        Grant { name, body: &body, ..Grant::default() },
    ));
    Ok(WritePlan::Commit(respond_with_record))
}

/// Deletes an auth method with its binding rules and tokens.
pub fn delete_method(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let name = request.required_name("Missing auth method name")?;
    if find_method(state, name).is_none() {
        return Ok(WritePlan::respond("true"));
    }
    // Require that no ACL record has changed. Otherwise the token of a concurrent login would
    // outlive its auth method.
    let expected = Grant { modify: state.topic_index(Topic::Grants), ..Grant::default() };
    ops.push(&Op::Grant(Verb::CheckIndex, AclKind::Token, [0; 16], expected));
    let mut push_delete = |kind, id| ops.push(&Op::Grant(Verb::Delete, kind, id, Grant::default()));
    for (id, _) in grants_of_method(state, AclKind::BindingRule, name)?.into_vec()? {
        push_delete(AclKind::BindingRule, id);
    }

    let mut tokens = grants_of_method(state, AclKind::Token, name)?;
    for _ in 0..TOKENS_MAX {
        let Some((id, _)) = tokens.try_next()? else { break };
        push_delete(AclKind::Token, id);
    }
    if tokens.try_next()?.is_some() {
        return Ok(WritePlan::Commit(respond_partly_deleted));
    }
    push_delete(AclKind::AuthMethod, method_id(name));
    Ok(WritePlan::Commit(respond_true))
}

fn respond_partly_deleted(
    _: &Request,
    result: &ApplyResult<'_>,
    _: &mut Reply,
) -> Result<(), ApiError> {
    result.check("")?;
    Err(server_error(format!(
        "the method's rules and {TOKENS_MAX} of its tokens are deleted; repeat the request to \
         delete the rest"
    )))
}

pub fn put_rule(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let mut object = parse_body(request, state.meter())?;
    let (verb, id) = match request.key_text() {
        path if path.is_empty() => (Verb::Cas, ops.new_id),
        path => {
            let old_rule = find_record(state, AclKind::BindingRule, parse_uuid(&path));
            let (id, old_rule) =
                old_rule.ok_or_else(|| server_error(format!("cannot find binding rule {path}")))?;
            let auth_method = parse_fields(old_rule.body, state.meter())?
                .remove("AuthMethod")
                .unwrap_or_default();
            if schema::text(&object, "AuthMethod")
                .is_ok_and(|name| !name.is_empty() && auth_method != name)
            {
                return Err(server_error("the AuthMethod field of an Binding Rule is immutable"));
            }
            object.insert("AuthMethod".into(), auth_method);
            (Verb::Set, id)
        }
    };

    let name = schema::text(&object, "AuthMethod").map_err(server_error)?;
    let auth_method = find_method(state, name)
        .ok_or_else(|| server_error(format!("cannot find auth method with name {name:?}")))?;
    let verifier = Verifier::new(&parse_fields(auth_method.body, state.meter())?);
    let validate = || Ok(BindingRule::new(&object, state.meter())?.validate(&verifier?)?);
    validate().map_err(|error: ApiError| error.with_prefix("Invalid Binding Rule: "))?;

    let body = schema::normalize(schema::BINDING_RULE, &object).map_err(server_error)?;
    require_unchanged(&auth_method, ops);
    let name = &format_uuid(&id);
    ops.push(&Op::Grant(
        verb,
        AclKind::BindingRule,
        id,
        Grant { name, body: &body, ..Grant::default() },
    ));
    Ok(WritePlan::Commit(respond_with_record))
}

pub fn delete_rule(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    ops: &mut Ops,
) -> WriteResult {
    let id = parse_uuid(request.required_name("Missing binding rule ID")?);
    let Some((id, _)) = find_record(state, AclKind::BindingRule, id) else {
        return Ok(WritePlan::respond("true"));
    };
    ops.push(&Op::Grant(Verb::Delete, AclKind::BindingRule, id, Grant::default()));
    Ok(WritePlan::Commit(respond_true))
}

fn read_record(
    kind: AclKind,
    id: Option<Id>,
    request: &Request,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    ready!(reply.block_on_topic(request, state, Topic::Grants));
    let (id, grant) = find_record(state, kind, id).ok_or(ApiError::new(404, ACL_NOT_FOUND))?;
    put_record(&mut reply.body, kind, &id, &grant, &[], false);
    Ok(Progress::Done)
}

pub fn read_method(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let id = method_id(request.required_name("Missing auth method name")?);
    read_record(AclKind::AuthMethod, Some(id), request, state, reply)
}

pub fn read_rule(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let id = parse_uuid(request.required_name("Missing binding rule ID")?);
    read_record(AclKind::BindingRule, id, request, state, reply)
}

/// Lists the auth methods, without their `Config`.
pub fn list_methods(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    list_grants(AclKind::AuthMethod, request, state, reply, |rows, id, method| {
        let body = method.body.split_once(r#","Config":"#).map_or(method.body, |(head, _)| head);
        let method = Grant { body, ..method };
        rows.add(|out| put_record(out, AclKind::AuthMethod, &id, &method, &[], false))
    })
}

pub fn list_rules(
    request: &Request,
    _: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let method = request.param("authmethod").unwrap_or_default();
    list_grants(AclKind::BindingRule, request, state, reply, |rows, id, rule| {
        if !method.is_empty() && !belongs_to_method(&rule, &method, state.meter())? {
            return Ok(());
        }
        rows.add(|out| put_record(out, AclKind::BindingRule, &id, &rule, &[], false))
    })
}
