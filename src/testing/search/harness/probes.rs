//! Plays the remote hosts of probes. A probe is an outgoing health check or a request to another
//! datacenter.

use std::cell::RefCell;
use std::collections::VecDeque;

use quorate_consul::probe::{Event, HttpResponse, Probe, Step};

thread_local! {
    /// The probes that wait for a response, oldest first.
    static PROBES: RefCell<VecDeque<Probe>> = RefCell::default();
}

pub fn start(probe: Probe) {
    PROBES.with_borrow_mut(|probes| probes.push_back(probe));
}

pub fn clear() {
    PROBES.take();
}

pub fn is_waiting() -> bool {
    PROBES.with_borrow(|probes| !probes.is_empty())
}

/// Responds to the oldest probe. Returns false if there is none. The low two bits of `mode` select
/// how the exchange ends, and the other bits select the size of the chunks in which `response`
/// arrives.
pub fn respond(mode: u8, response: &[u8]) -> bool {
    let Some(mut probe) = PROBES.with_borrow_mut(VecDeque::pop_front) else { return false };
    let mut event = Event::Started;
    let mut parts = response.chunks(4096 >> (mode / 4 % 12));
    for _ in 0..response.len() + 100 {
        event = match (probe.protocol.on_event(event), mode % 4) {
            (Step::Done(status, output), _) => {
                (probe.on_done)(status, output);
                break;
            }
            (_, 3) => Event::Failed { reason: "refused".into(), is_reachable: response.is_empty() },
            (Step::Connect(_), _) => Event::Connected,
            (Step::Http(_), code) => Event::Response(HttpResponse {
                status: [200, 302, 307][usize::from(code)],
                reason: "",
                location: str::from_utf8(response).ok(),
                body: response,
            }),
            (Step::Exec(_), code) => Event::Exited(Some(code.into()), response),
            (_, 2) => parts.next().map_or(Event::TimedOut, Event::Received),
            _ => parts.next().map_or(Event::Closed, Event::Received),
        };
    }
    true
}
