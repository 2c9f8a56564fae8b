//! `/v1/event/`: user events. They are replicated through the log, so all hosts see all events in
//! the same order.

use std::collections::BTreeMap;

use crate::codecs::pattern::{self, Pattern};
use crate::door::json::put_base64;
use crate::door::prelude::*;
use crate::door::records::parse_tags;
use crate::realm::format_uuid;
use crate::realm::records::{Event, Id};

/// The maximum total size in bytes of an event's name, payload and filters. Consul has the same
/// limit.
const EVENT_MAX: usize = 512;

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

pub fn fire(request: &Request, context: &Context<'_>, ops: &mut Ops) -> WriteResult {
    let id = ops.new_id;
    with_event(request, &id, |event| ops.push(&Op::FireEvent(*event)))?;

    for kind in ["node", "service", "tag"] {
        if let Some(text) = request.non_empty_param(kind) {
            pattern::compile(&text, context.meter)?
                .map_err(|error| server_error(format!("Invalid {kind} filter: {error}")))?;
        }
    }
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

/// The compiled filters of events. Events often share their filters.
struct Filters<'a> {
    /// An invalid pattern is `None`. An older release may have stored one.
    patterns: BTreeMap<&'a str, Option<Pattern>>,
    size_bytes: usize,
    meter: &'a Meter,
}

impl<'a> Filters<'a> {
    const BYTES_MAX: usize = 8 << 20;

    /// An empty filter matches everything.
    fn is_match(&mut self, filter: &'a str, text: &str) -> Result<bool, Exhausted> {
        if filter.is_empty() {
            return Ok(true);
        }

        if !self.patterns.contains_key(filter) {
            if self.size_bytes > Filters::BYTES_MAX {
                self.patterns.clear();
                self.size_bytes = 0;
            }
            let pattern = pattern::compile(filter, self.meter)?.ok();
            self.size_bytes += pattern.as_ref().map_or(0, Pattern::memory_bytes);
            self.patterns.insert(filter, pattern);
        }

        self.meter.try_charge_each(Rate::RECORD, 1)?;
        self.patterns[filter]
            .as_ref()
            .map_or(Ok(false), |pattern| pattern.is_match(text, self.meter))
    }

    /// Whether the event's filters match the node and one of its services.
    fn match_node(
        &mut self,
        event: &Event<'a>,
        node: &str,
        state: Reader<'_>,
    ) -> Result<bool, ReadError> {
        let is_node_match = self.is_match(event.node, node)?;
        if !is_node_match || event.service.is_empty() {
            return Ok(is_node_match);
        }

        let mut services = state.node_services(node)?;
        while let Some(service) = services.try_next()? {
            if !self.is_match(event.service, service.id)? {
                continue;
            }
            if event.tag.is_empty() {
                return Ok(true);
            }
            for tag in parse_tags(&service, self.meter)? {
                if self.is_match(event.tag, &tag)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// Lists recent events. The response's `X-Consul-Index` is derived from the newest event's id and
/// is not monotonic, so a blocking query waits until that index differs from its own.
pub fn list(
    request: &Request,
    context: &Context<'_>,
    state: Reader<'_>,
    reply: &mut Reply,
) -> ReadResult {
    let name = request.param("name").unwrap_or_default();
    let node = context.host(request, state).name;
    let mut filters = Filters { patterns: BTreeMap::new(), size_bytes: 0, meter: context.meter };

    let mut events = Vec::new();
    for event in state.events()?.into_vec()? {
        context.meter.check()?;
        if (name.is_empty() || name == event.name)
            && context.can_read(Resource::Event, event.name)
            && filters.match_node(&event, &node, state)?
        {
            events.push(event);
        }
    }

    let index = events.last().map_or(1, |event| {
        let halves = event.id.as_chunks().0.iter().map(|half| u64::from_be_bytes(*half));
        halves.fold(0, |bits, half| bits ^ half)
    });
    ready!(reply.block_on_unordered(request, index, Topic::Events));
    put_list(&mut reply.body, &events, |out, event| put_event(out, event, event.create));
    Ok(Progress::Done)
}
