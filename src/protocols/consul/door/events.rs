//! `/v1/event/`: user events. They are replicated through the log, so all hosts see all events in
//! the same order.

use quorate_base::work;

use crate::codecs::pattern;
use crate::door::json::put_base64;
use crate::door::prelude::*;
use crate::realm::format_uuid;
use crate::realm::records::{Event, Id};

/// The maximum total size in bytes of an event's name, payload and filters. Consul has the same
/// limit.
const EVENT_MAX: usize = 512;
/// The maximum work that one request for the list of events may spend on evaluating their filters,
/// in the unit of `work::TURN_BUDGET`.
const WORK_MAX: usize = 32 * work::TURN_BUDGET;

/// Writes an event as JSON. `lamport_time` is the catalog index at which the event was fired. It is
/// 0 in the response to `fire`, which does not know that index.
fn put_event(out: &mut Vec<u8>, event: &Event<'_>, lamport_time: u64) {
    let mut object = ObjectWriter::begin(out);
    object.text("ID", &event.id.try_into().map(format_uuid).unwrap_or_default());
    object.text("Name", event.name);
    object.raw_fields(event.body);
    object.text("NodeFilter", event.node);
    object.text("ServiceFilter", event.service);
    object.text("TagFilter", event.tag);
    object.number("Version", 1);
    object.number("LTime", lamport_time);
    object.end();
}

/// Validates the request and calls `f` with the event that it describes.
fn with_event<T>(
    request: &Request,
    id: &Id,
    f: impl FnOnce(&Event<'_>) -> T,
) -> Result<T, ApiError> {
    let name = request.required_name("Missing name")?;
    let [node, service, tag] =
        ["node", "service", "tag"].map(|name| request.param(name).unwrap_or_default());

    if !tag.is_empty() && service.is_empty() {
        return Err(bad_request("Cannot provide tag filter without service filter"));
    }

    let size = name.len() + request.body.len() + node.len() + service.len() + tag.len();
    if size > EVENT_MAX {
        let text = format!(
            "error broadcasting event: user event exceeds configured limit of {EVENT_MAX} bytes \
             before encoding"
        );
        return Err(server_error(text));
    }
    for (kind, text) in [("node", &node), ("service", &service), ("tag", &tag)] {
        pattern::compile(text)
            .map_err(|error| server_error(format!("Invalid {kind} filter: {error}")))?;
    }

    let payload = if request.body.is_empty() {
        "null".into()
    } else {
        to_json_text(|out| put_base64(out, &request.body))
    };
    let body = &format!(r#""Payload":{payload}"#);
    let event =
        Event { id, name, node: &node, service: &service, tag: &tag, body, ..Event::default() };
    Ok(f(&event))
}

pub fn fire(request: &Request, _: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let id = ops.new_id;
    with_event(request, &id, |event| ops.push(&Op::FireEvent(*event)))?;
    Ok(WritePlan::Commit(respond_fired))
}

fn respond_fired(
    request: &Request,
    result: &ApplyResult<'_>,
    reply: &mut Reply,
) -> Result<(), ApiError> {
    result.check("")?;
    let id = result.body.last_chunk().copied().unwrap_or_default();
    let _ = with_event(request, &id, |event| put_event(&mut reply.body, event, 0));
    Ok(())
}

/// Whether the event's filters match the client's node and one of that node's services. Adds the
/// work done to `cost`.
fn matches_host(
    event: &Event<'_>,
    request: &Request,
    context: &Context<'_>,
    state: &State,
    cost: &mut usize,
) -> bool {
    if event.node.is_empty() && event.service.is_empty() {
        return true;
    }
    let host = context.host(request, state);
    let is_match =
        |text: &str, value: &str| pattern::compile(text).is_ok_and(|regex| regex.is_match(value));
    let has_tag = |tags: &str| {
        let tags: Vec<String> = serde_json::from_str(tags).unwrap_or_default();
        event.tag.is_empty() || tags.iter().any(|tag| is_match(event.tag, tag))
    };
    is_match(event.node, &host.name)
        && (event.service.is_empty()
            || state.node_services(&host.name).any(|service| {
                *cost += work::RECORD_COST + 8 * (service.id.len() + service.tags.len());
                *cost > WORK_MAX || is_match(event.service, service.id) && has_tag(service.tags)
            }))
}

/// Fills `ListCursor::selected_events`. An event whose filters had to be compiled ends the turn, so
/// that other clients can run.
fn select_events(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.param("name").unwrap_or_default();
    let compile_count_before = pattern::compile_count();
    let Reply { cursor, work: turn_work, .. } = reply;
    for event in state.events().skip(cursor.selected_events.len()) {
        // Count the work for every event, because evaluating its filters takes time even if they
        // reject the event.
        let work_before = cursor.event_work;
        cursor.event_work += work::RECORD_COST
            * if event.node.is_empty() && event.service.is_empty() { 1 } else { 4 };
        let is_selected = (name.is_empty() || name == event.name)
            && context.can_read(Resource::Event, event.name)
            && matches_host(&event, request, context, state, &mut cursor.event_work);
        cursor.selected_events.push(is_selected);
        *turn_work += cursor.event_work - work_before;

        if cursor.event_work > WORK_MAX {
            return Err(server_error(
                "too many events filter on too many services of this node; select events with \
                 ?name",
            ));
        }
        if pattern::compile_count() != compile_count_before {
            *turn_work += work::TURN_BUDGET;
            return Ok(Progress::Continue);
        }
    }
    Ok(Progress::Done)
}

/// Lists recent events. The response's `X-Consul-Index` is derived from the newest event's id and
/// is not monotonic, so a blocking query waits until that index differs from its own.
pub fn list(
    request: &Request,
    context: &Context<'_>,
    state: &State,
    reply: &mut Reply,
) -> ReadResult {
    ready!(select_events(request, context, state, reply)?);
    let events = state.events().zip(&reply.cursor.selected_events);
    let events: Vec<Event<'_>> =
        events.filter_map(|(event, is_selected)| is_selected.then_some(event)).collect();
    let index = events.last().map_or(1, |event| {
        let halves = event.id.as_chunks().0.iter().map(|half| u64::from_be_bytes(*half));
        halves.fold(0, |bits, half| bits ^ half)
    });
    ready!(reply.block_on_unordered(request, index, Topic::Events));
    put_list(&mut reply.body, &events, |out, event| put_event(out, event, event.create));
    Ok(Progress::Done)
}
