//! `/v1/acl/auth-method` and `/v1/acl/binding-rule`: the records that `login` evaluates.

use quorate_base::sum::hash128;
use quorate_realms::catalog::grants::{Kind, LOGIN_LEVEL};
use quorate_realms::catalog::ops::{Op, Verb};
use quorate_realms::catalog::records::{Grant, Id};
use quorate_realms::catalog::topics::Topic;
use quorate_realms::catalog::{NO_TOKEN, State, uuid};
use serde_json::{Map, Value};

use crate::acl::{block_on, is_of_method, put, shown};
use crate::claims::{Binding, Verifier};
use crate::context::Context;
use crate::json::put_list;
use crate::ops::{Applied, Ops, Plan, WriteResult, respond_true};
use crate::progress::{Progress, ReadResult, ready};
use crate::records::{fields, parse_uuid};
use crate::refusal::{Refused, bad};
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};

/// Any client can make a server parse a method and its rules, so their sizes are limited.
const BODY_MAX: usize = 32 << 10;
const RULES_MAX: usize = 256;
/// The maximum number of tokens that the deletion of a method removes with one command.
const TOKENS_MAX: usize = 4000;

pub fn id_of(method: &str) -> Id {
    hash128(method.as_bytes()).to_be_bytes()
}

pub fn method<'a>(state: &'a State, name: &str) -> Option<Grant<'a>> {
    state.grant(Kind::Method, &id_of(name)).filter(|method| method.name == name)
}

/// The grants of this kind that belong to a method.
pub fn of_method<'a>(state: &'a State, kind: Kind, method: &'a str) -> impl Iterator<Item = (Id, Grant<'a>)> {
    state.grants(kind).filter(move |(_, grant)| is_of_method(grant, method))
}

/// Makes the command fail if the method has changed or gone by the time it is applied.
pub fn depend_on(method: &Grant<'_>, ops: &mut Ops) {
    ops.push(&Op::Grant(
        Verb::CheckIndex,
        Kind::Method,
        id_of(method.name),
        Grant { modify: method.modify, ..Grant::default() },
    ));
}

fn parse(request: &Request, context: &Context<'_>) -> Result<Map<String, Value>, Refused> {
    if context.standing.level < LOGIN_LEVEL {
        return Err(bad("a member runs a release that does not support auth methods; upgrade all of them"));
    }
    if request.body.len() > BODY_MAX {
        return Err(Refused::new(413, format!("an auth method or a binding rule may have {BODY_MAX} bytes")));
    }
    decode(&request.body)
}

pub fn put_method(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let object = parse(request, context)?;
    let text = |name| shapes::text(&object, name).map_err(bad);
    let path = String::from_utf8_lossy(request.key());
    let name = match text("Name")? {
        "" => &*path,
        name if path.is_empty() || name == path => name,
        _ => return Err(Refused::new(400, "AuthMethod Name in URL and payload do not match")),
    };
    let is_plain =
        name.len() <= 128 && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    let span = shapes::nanos(shapes::get(&object, "MaxTokenTTL")).map(|span| span.0 / 1_000_000_000);
    let why = match text("Type")? {
        _ if name.is_empty() => "no Name is set".into(),
        _ if !is_plain => "invalid Name. Only alphanumeric characters, '-' and '_' are allowed".into(),
        "jwt" if !matches!(span, Some(0 | 60..=86_400)) => "MaxTokenTTL must be from 1m0s to 24h0m0s".into(),
        "jwt" => Verifier::new(&object).err().unwrap_or_default(),
        other => format!("the Type {other:?} is not supported; only \"jwt\" is"),
    };
    if !why.is_empty() {
        return Err(bad(format!("Invalid Auth Method: {why}")));
    }
    let body = shapes::body(shapes::METHOD, &object).map_err(bad)?;
    let verb = if method(state, name).is_some() { Verb::Set } else { Verb::Cas };
    ops.push(&Op::Grant(verb, Kind::Method, id_of(name), Grant { name, body: &body, ..Grant::default() }));
    Ok(Plan::Commit(shown))
}

/// Also deletes the method's rules and tokens.
pub fn delete_method(request: &Request, _: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let name = request.name("Missing auth method name")?;
    if method(state, name).is_none() {
        return Ok(Plan::respond("true"));
    }
    // Otherwise the token of a concurrent login would outlive its method.
    ops.push(&Op::Grant(
        Verb::CheckIndex,
        Kind::Token,
        [0; 16],
        Grant { modify: state.changed(Topic::Grants), ..Grant::default() },
    ));
    let mut delete = |kind, id| ops.push(&Op::Grant(Verb::Delete, kind, id, Grant::default()));
    of_method(state, Kind::Binding, name).for_each(|(id, _)| delete(Kind::Binding, id));
    let mut tokens = of_method(state, Kind::Token, name);
    tokens.by_ref().take(TOKENS_MAX).for_each(|(id, _)| delete(Kind::Token, id));
    if tokens.next().is_some() {
        return Ok(Plan::Commit(partly_deleted));
    }
    delete(Kind::Method, id_of(name));
    Ok(Plan::Commit(respond_true))
}

fn partly_deleted(_: &Request, applied: &Applied<'_>, _: &mut Reply) -> Result<(), Refused> {
    applied.check("")?;
    Err(bad(format!(
        "the method's rules and {TOKENS_MAX} of its tokens are deleted; repeat the request to delete the rest"
    )))
}

pub fn put_rule(request: &Request, context: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let mut object = parse(request, context)?;
    let (verb, id) = match String::from_utf8_lossy(request.key()) {
        path if path.is_empty() => (Verb::Cas, ops.fresh),
        path => {
            let old = parse_uuid(&path).and_then(|id| Some((id, state.grant(Kind::Binding, &id)?)));
            let (id, old) = old.ok_or_else(|| bad(format!("cannot find binding rule {path}")))?;
            let of = fields(old.body).remove("AuthMethod").unwrap_or_default();
            if shapes::text(&object, "AuthMethod").is_ok_and(|given| !given.is_empty() && of != given) {
                return Err(bad("the AuthMethod field of an Binding Rule is immutable"));
            }
            object.insert("AuthMethod".into(), of);
            (Verb::Set, id)
        }
    };
    let name = shapes::text(&object, "AuthMethod").map_err(bad)?;
    let of = method(state, name).ok_or_else(|| bad(format!("cannot find auth method with name {name:?}")))?;
    let checked =
        Verifier::new(&fields(of.body)).and_then(|verifier| Binding::new(&object)?.check(&verifier));
    checked.map_err(|why| bad(format!("Invalid Binding Rule: {why}")))?;
    if verb == Verb::Cas && of_method(state, Kind::Binding, name).count() >= RULES_MAX {
        return Err(bad(format!("an auth method may have {RULES_MAX} binding rules")));
    }
    let body = shapes::body(shapes::BINDING, &object).map_err(bad)?;
    depend_on(&of, ops);
    ops.push(&Op::Grant(
        verb,
        Kind::Binding,
        id,
        Grant { name: &uuid(&id), body: &body, ..Grant::default() },
    ));
    Ok(Plan::Commit(shown))
}

pub fn delete_rule(request: &Request, _: &Context<'_>, state: &State, ops: &mut Ops) -> WriteResult {
    let id = parse_uuid(request.name("Missing binding rule ID")?)
        .filter(|id| state.grant(Kind::Binding, id).is_some());
    let Some(id) = id else { return Ok(Plan::respond("true")) };
    ops.push(&Op::Grant(Verb::Delete, Kind::Binding, id, Grant::default()));
    Ok(Plan::Commit(respond_true))
}

fn show(kind: Kind, id: Option<Id>, request: &Request, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    let found = id.and_then(|id| Some((id, state.grant(kind, &id)?)));
    let (id, grant) = found.ok_or(Refused::new(404, NO_TOKEN))?;
    put(&mut reply.body, kind, &id, &grant, &[], false);
    Ok(Progress::Done)
}

pub fn read_method(request: &Request, _: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    show(Kind::Method, Some(id_of(request.name("Missing auth method name")?)), request, state, reply)
}

pub fn read_rule(request: &Request, _: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    show(Kind::Binding, parse_uuid(request.name("Missing binding rule ID")?), request, state, reply)
}

/// The list omits each method's `Config`.
pub fn methods(request: &Request, _: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    let mut all: Vec<_> = state.grants(Kind::Method).collect();
    all.sort_by_key(|(_, method)| method.name);
    put_list(&mut reply.body, all, |out, (id, method)| {
        let body = method.body.split_once(r#","Config":"#).map_or(method.body, |(before, _)| before);
        put(out, Kind::Method, &id, &Grant { body, ..method }, &[], false);
    });
    Ok(Progress::Done)
}

pub fn rules(request: &Request, _: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    let method = request.param("authmethod").unwrap_or_default();
    let all =
        state.grants(Kind::Binding).filter(|(_, rule)| method.is_empty() || is_of_method(rule, &method));
    put_list(&mut reply.body, all, |out, (id, rule)| put(out, Kind::Binding, &id, &rule, &[], false));
    Ok(Progress::Done)
}
