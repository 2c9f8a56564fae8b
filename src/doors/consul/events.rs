//! `/v1/event/`: user events. They are replicated through the log, so all hosts see all events in the same order.

use quorate_base::work;
use quorate_realms::catalog::ops::Op;
use quorate_realms::catalog::records::{Event, Id};
use quorate_realms::catalog::rules::On;
use quorate_realms::catalog::topics::{Notice, Topic};
use quorate_realms::catalog::{State, uuid};
use quorate_wire::pattern;

use crate::context::Context;
use crate::json::{Object, put_base64, put_list};
use crate::ops::{Applied, Ops, Plan, WriteResult};
use crate::progress::{Progress, ReadResult, ready};
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;

/// The maximum size of an event's name, payload and filters. This is the limit of Consul's gossip.
const EVENT_MAX: usize = 512;
/// The work that one list may spend on the filters of its events.
const WORK_MAX: usize = 32 * work::TURN;

/// `time` is 0 in the response to `fire`, which does not know the event's index.
fn put(out: &mut Vec<u8>, event: &Event<'_>, time: u64) {
    let mut object = Object::begin(out);
    object.text("ID", &event.id.try_into().map(uuid).unwrap_or_default());
    object.text("Name", event.name);
    object.fields(event.body);
    object.text("NodeFilter", event.node);
    object.text("ServiceFilter", event.service);
    object.text("TagFilter", event.tag);
    object.number("Version", 1);
    object.number("LTime", time);
    object.end();
}

/// Validates the request and calls `f` with the event that it describes.
fn with_event<T>(request: &Request, id: &Id, f: impl FnOnce(&Event<'_>) -> T) -> Result<T, Refused> {
    let name = request.name("Missing name")?;
    let [node, service, tag] = ["node", "service", "tag"].map(|name| request.param(name).unwrap_or_default());
    if !tag.is_empty() && service.is_empty() {
        return Err(Refused::new(400, "Cannot provide tag filter without service filter"));
    }
    let size = name.len() + request.body.len() + node.len() + service.len() + tag.len();
    if size > EVENT_MAX {
        let text = format!(
            "error broadcasting event: user event exceeds configured limit of {EVENT_MAX} bytes before encoding"
        );
        return Err(Refused::new(500, text));
    }
    for (kind, text) in [("node", &node), ("service", &service), ("tag", &tag)] {
        pattern::compile(text).map_err(|why| Refused::new(500, format!("Invalid {kind} filter: {why}")))?;
    }
    let mut body = br#""Payload":"#.to_vec();
    match request.body.is_empty() {
        true => body.extend_from_slice(b"null"),
        false => put_base64(&mut body, &request.body),
    }
    let body = std::str::from_utf8(&body).expect("JSON is text");
    let event = Event { id, name, node: &node, service: &service, tag: &tag, body, ..Event::default() };
    Ok(f(&event))
}

pub fn fire(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let id = ops.fresh;
    with_event(request, &id, |event| ops.push(&Op::Fire(*event)))?;
    Ok(Plan::Commit(fired))
}

fn fired(request: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    applied.check("")?;
    let id = applied.body.last_chunk().copied().unwrap_or_default();
    let _ = with_event(request, &id, |event| put(&mut reply.body, event, 0));
    Ok(())
}

/// Whether the event's filters match the client's node and one of that node's services.
fn is_for(
    event: &Event<'_>,
    request: &Request,
    context: &Context<'_>,
    state: &State,
    spent: &mut usize,
) -> bool {
    if event.node.is_empty() && event.service.is_empty() {
        return true;
    }
    let host = context.host(request, state);
    let fits = |text: &str, value: &str| pattern::compile(text).is_ok_and(|found| found.is_match(value));
    let has_tag = |tags: &str| {
        let tags: Vec<String> = serde_json::from_str(tags).unwrap_or_default();
        event.tag.is_empty() || tags.iter().any(|has| fits(event.tag, has))
    };
    fits(event.node, &host.name)
        && (event.service.is_empty()
            || state.services_of(&host.name).any(|one| {
                *spent += work::RECORD + 8 * (one.id.len() + one.tags.len());
                *spent > WORK_MAX || fits(event.service, one.id) && has_tag(one.tags)
            }))
}

/// Compiles one filter of a stored event that this thread has not cached. Returns false if there is none.
pub fn compile_next(state: &State) -> bool {
    let built = pattern::built();
    let filters = state.events().flat_map(|event| [event.node, event.service, event.tag]);
    filters.filter(|text| !text.is_empty()).any(|text| {
        let _ = pattern::compile(text);
        pattern::built() != built
    })
}

/// The index is derived from the newest event's id, so it is not monotonic. A blocking query waits for any other index.
pub fn list(request: &Request, context: &Context<'_>, state: &State, reply: &mut Reply) -> ReadResult {
    let name = request.param("name").unwrap_or_default();
    let is_selected = |event: &Event<'_>| {
        // A filter costs time even if it rejects the event.
        reply.work += work::RECORD * if event.node.is_empty() && event.service.is_empty() { 1 } else { 4 };
        (name.is_empty() || name == event.name)
            && context.can_read(On::Event, event.name)
            && is_for(event, request, context, state, &mut reply.work)
    };
    let all: Vec<Event<'_>> = state.events().filter(is_selected).collect();
    if reply.work > WORK_MAX {
        return Err(Refused::new(
            500,
            "too many events filter on too many services of this node; select events with ?name",
        ));
    }
    let index = all.last().map_or(1, |event| {
        let halves = event.id.as_chunks().0.iter().map(|half| u64::from_be_bytes(*half));
        halves.fold(0, |one, other| one ^ other)
    });
    ready!(reply.block_on_unordered(request, index, &[Notice::Topic(Topic::Events as u8)]));
    put_list(&mut reply.body, &all, |out, event| put(out, event, event.create));
    Ok(Progress::Done)
}
