//! `/v1/health/`: checks, and service instances with their checks.

use quorate_base::planted::{self, Bug};
use quorate_realms::catalog::State;
use quorate_realms::catalog::records::{Check, Node, Service};
use quorate_realms::catalog::tables::{Place, key};
use quorate_realms::catalog::topics::{Notice, Topic};

use crate::catalog::{has_meta, has_tags};
use crate::context::Context;
use crate::json::{Object, put_list};
use crate::lists::{Rows, Source};
use crate::progress::{Progress, ReadResult, ready};
use crate::records::{put_check, put_node, put_service};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;
use crate::{coordinates, rows};

/// Adds a row for the check, if the caller may read its node and its service.
fn add_check(rows: &mut Rows<'_>, context: &Context<'_>, state: &State, node: &str, check: &Check<'_>) {
    let service = state.service(node, check.service).unwrap_or_default();
    if context.can_read_instance(node, service.name) {
        rows.add(|out| put_check(out, node, check, &service));
    }
}

fn block_on(request: &Request, state: &State, reply: &mut Reply) -> Progress {
    reply.block_on(request, state.changed(Topic::Checks), &[Notice::Topic(Topic::Checks as u8)])
}

pub fn node(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.name("Missing node name")?;
    ready!(block_on(request, state, reply));
    let node = state.node(name).map_or(name, |node| node.name);
    reply.list(request, rows::CHECK, &Source::named(state, Place::Checks, &[name]), |rows, _, record| {
        Check::open(record).iter().for_each(|check| add_check(rows, context, state, node, check));
    })
}

pub fn checks(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.name("Missing service name")?;
    ready!(block_on(request, state, reply));
    let source = Source::named(state, Place::Instances, &[name]);
    ready!(coordinates::sort(request, context, state, &source, reply));
    reply.list(request, rows::CHECK, &source, |rows, place, _| {
        if let Some((node, service)) = state.instance(place).filter(|(node, _)| has_meta(request, node)) {
            let all = shown_checks(node.name, &service, state.checks_on(node.name, service.id));
            all.for_each(|check| add_check(rows, context, state, node.name, &check));
        }
    })
}

pub fn state(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let status = request.name("Missing check state")?;
    ready!(block_on(request, state, reply));
    let source = Source::named(state, Place::Checks, &[]);
    ready!(coordinates::sort(request, context, state, &source, reply));
    reply.list(request, rows::CHECK, &source, |rows, place, record| {
        let node = place.split(|byte| *byte == 0).next().and_then(|name| std::str::from_utf8(name).ok());
        if let Some(check) = Check::open(record).filter(|check| status == "any" || check.status == status)
            && let Some(node) = node.and_then(|name| state.node(name)).filter(|node| has_meta(request, node))
        {
            add_check(rows, context, state, node.name, &check);
        }
    })
}

pub fn service(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.name("Missing service name")?;
    let changed = match planted::is(Bug::IndexByRows) {
        true => state.instances(name).map(|(_, service)| service.modify).max().unwrap_or(0),
        false => state.health_changed(name),
    };
    ready!(reply.block_on(request, changed, &[Notice::Service(&key(&[name]))]));
    let only_passing = match request.param("passing").as_deref() {
        None | Some("0" | "f" | "F" | "false" | "FALSE" | "False") => false,
        Some("" | "1" | "t" | "T" | "true" | "TRUE" | "True") => true,
        Some(_) => return Err(Refused::after_read("Invalid value for ?passing")),
    };
    let source = Source::named(state, Place::Instances, &[name]);
    ready!(coordinates::sort(request, context, state, &source, reply));
    reply.list(request, rows::HEALTH, &source, |rows, place, _| {
        let instance = state.instance(place);
        let fits = |(node, service): &(Node<'_>, Service<'_>)| {
            has_meta(request, node)
                && has_tags(request, service)
                && context.can_read_instance(node.name, service.name)
                && (!only_passing
                    || instance_checks(state, node.name, service.id).all(|check| check.status == "passing"))
        };
        if let Some((node, service)) = instance.filter(fits) {
            rows.add(|out| put_health(out, state, &node, &service));
        }
    })
}

/// Writes an instance with its node and all checks that determine its health.
pub fn put_health(out: &mut Vec<u8>, state: &State, node: &Node<'_>, service: &Service<'_>) {
    let mut object = Object::begin(out);
    put_node(object.name("Node"), node);
    put_service(object.name("Service"), service);
    put_list(
        object.name("Checks"),
        shown_checks(node.name, service, instance_checks(state, node.name, service.id)),
        |out, check| {
            let service = if check.service.is_empty() { &Service::default() } else { service };
            put_check(out, node.name, &check, service);
        },
    );
    object.end();
}

/// Limits the checks in an instance's row, which is built in one turn. Each check repeats the service's tags. Beyond 1 MiB, the
/// row has only the first check with each bad status, so that clients still derive the right health.
pub fn shown_checks<'a>(
    node: &str,
    service: &Service<'_>,
    all: impl Iterator<Item = Check<'a>>,
) -> impl Iterator<Item = Check<'a>> {
    let repeated = node.len() + service.id.len() + service.name.len() + service.tags.len();
    let (mut bytes, mut has_warning, mut has_critical) = (0, false, false);
    all.filter(move |check| {
        bytes += repeated + check.id.len() + check.status.len() + check.output.len() + check.body.len();
        let is_first = match check.status {
            "warning" => !std::mem::replace(&mut has_warning, true),
            "critical" => !std::mem::replace(&mut has_critical, true),
            _ => false,
        };
        bytes <= 1 << 20 || is_first
    })
}

/// The checks that determine an instance's health: its node's and its own.
pub fn instance_checks<'a>(
    state: &'a State,
    node: &str,
    service: &str,
) -> impl Iterator<Item = Check<'a>> + use<'a> {
    state.checks_on(node, "").chain(state.checks_on(node, service))
}
