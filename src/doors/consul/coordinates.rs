//! `/v1/coordinate/`: network coordinates, which estimate round-trip times between nodes. The `near` parameter sorts by them.

use quorate_realms::catalog::ops::Op;
use quorate_realms::catalog::records::Coordinate;
use quorate_realms::catalog::rules::{Access, On};
use quorate_realms::catalog::tables::Place;
use quorate_realms::catalog::topics::{Notice, Topic};
use quorate_realms::catalog::{SERVERS, State};
use serde_json::{Map, Value};

use crate::context::Context;
use crate::json::{Object, put_list};
use crate::lists::Source;
use crate::ops::{Ops, Plan, WriteResult, respond_empty};
use crate::progress::{Progress, ReadResult, ready};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;
use crate::shapes::{self, decode};

/// The number of dimensions that Consul's agents use.
const DIMENSIONS: usize = 8;

/// A Vivaldi coordinate. The height models the latency of the node's access link.
struct Point {
    vec: Vec<f64>,
    error: f64,
    adjustment: f64,
    height: f64,
}

impl Point {
    fn read(coord: &Map<String, Value>) -> Option<Point> {
        let number = |name| shapes::get(coord, name).as_f64().unwrap_or(0.0);
        let vec = shapes::get(coord, "Vec").as_array()?.iter().map(Value::as_f64).collect::<Option<_>>()?;
        let point =
            Point { vec, error: number("Error"), adjustment: number("Adjustment"), height: number("Height") };
        (point.vec.len() == DIMENSIONS).then_some(point)
    }

    fn of(state: &State, node: &str) -> Option<Point> {
        let found = super::records::fields(state.coordinate(node)?.body);
        Point::read(found.get("Coord")?.as_object()?)
    }

    /// The estimated round-trip time in seconds.
    fn distance(&self, other: &Point) -> f64 {
        let squares: f64 = self.vec.iter().zip(&other.vec).map(|(a, b)| (a - b) * (a - b)).sum();
        let plain = squares.sqrt() + self.height + other.height;
        let adjusted = plain + self.adjustment + other.adjustment;
        if adjusted > 0.0 { adjusted } else { plain }
    }

    fn put(&self, out: &mut Vec<u8>) {
        let mut object = Object::begin(out);
        put_list(object.name("Vec"), &self.vec, |out, number| put_float(out, *number));
        put_float(object.name("Error"), self.error);
        put_float(object.name("Adjustment"), self.adjustment);
        put_float(object.name("Height"), self.height);
        object.end();
    }
}

fn put_float(out: &mut Vec<u8>, number: f64) {
    let is_plain = number == 0.0 || (1e-6..1e21).contains(&number.abs());
    out.extend_from_slice(if is_plain { format!("{number}") } else { format!("{number:e}") }.as_bytes());
}

/// The point from which distances are measured.
pub struct Near(Point);

impl Near {
    /// Returns `None` if the node has no coordinate.
    pub fn new(state: &State, node: &str) -> Option<Near> {
        Point::of(state, node).map(Near)
    }

    pub fn distance(&self, state: &State, node: &str) -> f64 {
        Point::of(state, node).map_or(f64::INFINITY, |point| self.0.distance(&point))
    }
}

/// Sorts the list by distance from the node in the `near` parameter. `_agent` means the client's host.
pub fn sort(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    source: &Source<'_>,
    reply: &mut Reply,
) -> Progress {
    let Some(mut node) = request.param("near").filter(|node| !node.is_empty()) else { return Progress::Done };
    if node == "_agent" {
        node = context.host(request, state).name.into();
    }
    let Some(near) = Near::new(state, &node) else { return Progress::Done };
    reply.sort(source, |place| Some((near.distance(state, source.node(place)), 0)))
}

fn block_on(request: &Request, state: &State, reply: &mut Reply) -> Progress {
    reply.block_on(request, state.changed(Topic::Coordinates), &[Notice::Topic(Topic::Coordinates as u8)])
}

fn put(out: &mut Vec<u8>, coordinate: &Coordinate<'_>) {
    let mut object = Object::begin(out);
    object.text("Node", coordinate.node);
    object.fields(coordinate.body);
    object.end();
}

/// Whether the request selects the default network segment, which is the only one.
fn is_selected(request: &Request) -> bool {
    request.param("segment").is_none_or(|segment| segment.is_empty())
}

pub fn nodes(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    ready!(block_on(request, state, reply));
    reply.list(request, &[], &Source::named(state, Place::Coordinates, &[]), |rows, _, record| {
        let found = Coordinate::open(record)
            .filter(|found| is_selected(request) && context.can_read(On::Node, found.node));
        found.iter().for_each(|found| rows.add(|out| put(out, found)));
    })
}

pub fn node(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.name("Missing node name")?;
    context.needs(On::Node, Access::ToRead, state.stored_name(name))?;
    ready!(block_on(request, state, reply));
    match state.coordinate(name).filter(|_| is_selected(request)) {
        Some(found) => put_list(&mut reply.body, [found], |out, found| put(out, &found)),
        None => reply.status = 404,
    }
    Ok(Progress::Done)
}

pub fn datacenters(_: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let mut object = Object::begin(&mut reply.body);
    object.text("Datacenter", context.datacenter());
    object.text("AreaID", "wan");
    let servers = state.instances(SERVERS);
    let all = servers.filter_map(|(node, _)| state.coordinate(node.name));
    put_list(object.name("Coordinates"), all, |out, found| put(out, &found));
    object.end();
    reply.body.insert(0, b'[');
    reply.body.push(b']');
    Ok(Progress::Done)
}

pub fn update(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    put_coordinate(&decode(&request.body)?, ops)?;
    Ok(Plan::Commit(respond_empty))
}

/// Appends the operation that updates a node's coordinate.
pub fn put_coordinate(object: &Map<String, Value>, ops: &mut Ops) -> Result<(), Refused> {
    let node = shapes::text(object, "Node")
        .map_err(|why| Refused::new(400, format!("Request decode failed: {why}")))?;
    let point = shapes::get(object, "Coord").as_object().and_then(Point::read);
    let point = point.ok_or_else(|| Refused::new(500, "incompatible coordinate"))?;
    let mut body = br#""Segment":"","Coord":"#.to_vec();
    point.put(&mut body);
    let body = std::str::from_utf8(&body).expect("JSON is text");
    ops.push(&Op::Locate(Coordinate { node, body, ..Coordinate::default() }));
    Ok(())
}
