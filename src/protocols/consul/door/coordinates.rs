//! `/v1/coordinate/`: network coordinates, which estimate round-trip times between nodes. The
//! `near` parameter sorts by them.

use serde_json::Value;

use crate::door::cursor::Rank;
use crate::door::prelude::*;
use crate::realm::SERVER_SERVICE;
use crate::realm::records::Coordinate;
use crate::realm::tables::TableId;

/// The number of dimensions of the coordinates that Consul's agents compute.
const DIMENSIONS: usize = 8;

/// A Vivaldi coordinate. The height models the latency of the node's access link.
pub struct Point {
    vec: Vec<f64>,
    error: f64,
    adjustment: f64,
    height: f64,
}

impl Point {
    fn parse(coord: &JsonObject) -> Option<Point> {
        let read_number = |name| schema::get(coord, name).as_f64().unwrap_or(0.0);
        let vec = schema::get(coord, "Vec")
            .as_array()?
            .iter()
            .map(Value::as_f64)
            .collect::<Option<_>>()?;
        let point = Point {
            vec,
            error: read_number("Error"),
            adjustment: read_number("Adjustment"),
            height: read_number("Height"),
        };
        (point.vec.len() == DIMENSIONS).then_some(point)
    }

    /// The coordinate of a node, or `None` if the catalog has no coordinate for it.
    pub fn for_node(state: Reader<'_>, node: &str) -> Result<Option<Point>, Exhausted> {
        let Some(coordinate) = state.coordinate(node) else { return Ok(None) };
        let fields = crate::door::records::parse_fields(coordinate.body, state.meter())?;
        Ok(fields.get("Coord").and_then(Value::as_object).and_then(Point::parse))
    }

    /// The estimated round-trip time to a node in seconds. The result is infinite if the node has
    /// no coordinate.
    pub fn distance(&self, state: Reader<'_>, node: &str) -> Result<f64, Exhausted> {
        let Some(other) = Point::for_node(state, node)? else { return Ok(f64::INFINITY) };
        let sum_of_squares: f64 =
            self.vec.iter().zip(&other.vec).map(|(a, b)| (a - b) * (a - b)).sum();
        let raw_distance = sum_of_squares.sqrt() + self.height + other.height;
        let adjusted_distance = raw_distance + self.adjustment + other.adjustment;
        Ok(if adjusted_distance > 0.0 { adjusted_distance } else { raw_distance })
    }

    fn write_json(&self, out: &mut Vec<u8>) {
        let mut object = ObjectWriter::begin(out);
        put_list(object.field("Vec"), &self.vec, |out, number| put_float(out, *number));
        put_float(object.field("Error"), self.error);
        put_float(object.field("Adjustment"), self.adjustment);
        put_float(object.field("Height"), self.height);
        object.end();
    }
}

fn put_float(out: &mut Vec<u8>, number: f64) {
    let is_decimal = number == 0.0 || (1e-6..1e21).contains(&number.abs());
    out.extend_from_slice(
        if is_decimal { format!("{number}") } else { format!("{number:e}") }.as_bytes(),
    );
}

/// Sorts the rows of the response by their node's distance from the node named in `?near`. The name
/// `_agent` stands for the client's host.
pub fn sort_by_distance(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    source: &ListSource<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let Some(mut node) = request.non_empty_param("near") else { return Ok(Progress::Done) };
    if node == "_agent" {
        node = context.host(request, state).name.into();
    }
    let Some(origin) = Point::for_node(state, &node)? else { return Ok(Progress::Done) };
    Ok(reply.sort(source, |key, _| {
        Ok(Some(Rank { distance: origin.distance(state, source.node_name(key))?, order: 0 }))
    })?)
}

fn write_json(out: &mut Vec<u8>, coordinate: &Coordinate<'_>) {
    let mut object = ObjectWriter::begin(out);
    object.text("Node", coordinate.node);
    object.raw_fields(coordinate.body);
    object.end();
}

/// Whether the request selects the default network segment. This server has no other segments.
fn is_default_segment(request: &Request) -> bool {
    request.param("segment").is_none_or(|segment| segment.is_empty())
}

pub fn nodes(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    ready!(reply.block_on_topic(request, state, Topic::Coordinates));
    let is_selected = is_default_segment(request);
    reply.list(
        request,
        &[],
        &ListSource::by_names(state, TableId::Coordinates, &[]),
        |rows, _, record| {
            let coordinate = Coordinate::open(record).filter(|coordinate| {
                is_selected && context.can_read(Resource::Node, coordinate.node)
            });
            coordinate.map_or(Ok(()), |coordinate| rows.add(|out| write_json(out, &coordinate)))
        },
    )
}

pub fn node(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.required_name("Missing node name")?;
    context.require(Resource::Node, Access::ToRead, state.stored_name(name))?;
    ready!(reply.block_on_topic(request, state, Topic::Coordinates));
    match state.coordinate(name).filter(|_| is_default_segment(request)) {
        Some(coordinate) => {
            put_list(&mut reply.body, [coordinate], |out, coordinate| write_json(out, &coordinate))
        }
        None => reply.status = 404,
    }
    Ok(Progress::Done)
}

pub fn datacenters(
    _: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let mut object = ObjectWriter::begin(&mut reply.body);
    object.text("Datacenter", context.datacenter());
    object.text("AreaID", "wan");
    let servers = state.instances(SERVER_SERVICE)?;
    let coordinates = servers.filter_map_items(|(node, _)| state.coordinate(node.name));
    put_records(object.field("Coordinates"), coordinates, context.meter, |out, coordinate| {
        write_json(out, &coordinate);
        Ok(())
    })?;
    object.end();
    reply.body.insert(0, b'[');
    reply.body.push(b']');
    Ok(Progress::Done)
}

pub fn update(request: &Request, context: &Context<'_>, ops: &mut Ops) -> WriteResult {
    put_coordinate(&decode(&request.body, context.meter)?, ops)?;
    Ok(WritePlan::Commit(respond_empty))
}

/// Appends the operation that updates a node's coordinate.
pub fn put_coordinate(object: &JsonObject, ops: &mut Ops) -> Result<(), ApiError> {
    let node = schema::text(object, "Node").map_err(decode_error)?;
    let point = schema::get(object, "Coord").as_object().and_then(Point::parse);
    let point = point.ok_or_else(|| server_error("incompatible coordinate"))?;
    let body = &format!(r#""Segment":"","Coord":{}"#, to_json_text(|out| point.write_json(out)));
    ops.push(&Op::SetCoordinate(Coordinate { node, body, ..Coordinate::default() }));
    Ok(())
}
