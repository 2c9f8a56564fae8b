//! `/v1/health/`: checks, and service instances with their checks.

use quorate_base::planted::{self, Bug};
use quorate_realms::catalog::State;
use quorate_realms::catalog::records::{Check, Node, Service};
use quorate_realms::catalog::tables::{Place, key};
use quorate_realms::catalog::topics::{Notice, Topic};

use super::catalog::{has_meta, has_tags};
use super::json::{Object, put_list};
use super::lists::{Rows, Source};
use super::records::{put_check, put_node, put_service};
use super::reply::{Refused, Reply, Stopped};
use super::request::Asked;
use super::{Scene, coordinates, rows};

/// Adds a row for the check, if the caller may read its node and its service.
fn add_check(rows: &mut Rows<'_>, scene: &Scene<'_>, state: &State, node: &str, check: &Check<'_>) {
    let service = state.service(node, check.service).unwrap_or_default();
    if scene.sees_both(node, service.name) {
        rows.add(|out| put_check(out, node, check, &service));
    }
}

fn since(asked: &Asked, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    reply.since(asked, state.changed(Topic::Checks), &[Notice::Topic(Topic::Checks as u8)])
}

pub fn node(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let name = asked.name("Missing node name")?;
    since(asked, state, reply)?;
    let node = state.node(name).map_or(name, |node| node.name);
    reply.list(asked, rows::CHECK, &Source::named(state, Place::Checks, &[name]), |rows, _, record| {
        Check::open(record).iter().for_each(|check| add_check(rows, scene, state, node, check));
    })
}

pub fn checks(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let name = asked.name("Missing service name")?;
    since(asked, state, reply)?;
    let source = Source::named(state, Place::Instances, &[name]);
    coordinates::sort(asked, scene, state, &source, reply)?;
    reply.list(asked, rows::CHECK, &source, |rows, place, _| {
        if let Some((node, service)) = state.instance(place).filter(|(node, _)| has_meta(asked, node)) {
            let all = state.checks_on(node.name, service.id);
            all.for_each(|check| add_check(rows, scene, state, node.name, &check));
        }
    })
}

pub fn state(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let status = asked.name("Missing check state")?;
    since(asked, state, reply)?;
    let source = Source::named(state, Place::Checks, &[]);
    coordinates::sort(asked, scene, state, &source, reply)?;
    reply.list(asked, rows::CHECK, &source, |rows, place, record| {
        let node = place.split(|byte| *byte == 0).next().and_then(|name| std::str::from_utf8(name).ok());
        if let Some(check) = Check::open(record).filter(|check| status == "any" || check.status == status)
            && let Some(node) = node.and_then(|name| state.node(name)).filter(|node| has_meta(asked, node))
        {
            add_check(rows, scene, state, node.name, &check);
        }
    })
}

pub fn service(asked: &Asked, scene: &Scene<'_>, state: &State, reply: &mut Reply) -> Result<(), Stopped> {
    let name = asked.name("Missing service name")?;
    let changed = match planted::is(Bug::IndexByRows) {
        true => state.instances(name).map(|(_, service)| service.modify).max().unwrap_or(0),
        false => state.health_changed(name),
    };
    reply.since(asked, changed, &[Notice::Service(&key(&[name]))])?;
    let only_passing = match asked.param("passing").as_deref() {
        None | Some("0" | "f" | "F" | "false" | "FALSE" | "False") => false,
        Some("" | "1" | "t" | "T" | "true" | "TRUE" | "True") => true,
        Some(_) => return Err(Refused::looked("Invalid value for ?passing").into()),
    };
    let source = Source::named(state, Place::Instances, &[name]);
    coordinates::sort(asked, scene, state, &source, reply)?;
    reply.list(asked, rows::HEALTH, &source, |rows, place, _| {
        let instance = state.instance(place);
        let fits = |(node, service): &(Node<'_>, Service<'_>)| {
            has_meta(asked, node)
                && has_tags(asked, service)
                && scene.sees_both(node.name, service.name)
                && (!only_passing
                    || of_instance(state, node.name, service.id).all(|check| check.status == "passing"))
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
    put_list(object.name("Checks"), of_instance(state, node.name, service.id), |out, check| {
        let service = if check.service.is_empty() { &Service::default() } else { service };
        put_check(out, node.name, &check, service);
    });
    object.end();
}

/// The checks that determine an instance's health: its node's and its own.
pub fn of_instance<'a>(
    state: &'a State,
    node: &str,
    service: &str,
) -> impl Iterator<Item = Check<'a>> + use<'a> {
    state.checks_on(node, "").chain(state.checks_on(node, service))
}
