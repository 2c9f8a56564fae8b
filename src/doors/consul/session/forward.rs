//! Passes requests for other datacenters on to their servers.

use quorate_base::Nanos;
use quorate_door::Cx;
use quorate_wire::http1::{put_body, put_status};

use super::dispatch::{JSON_BYTE, PARSED_MAX};
use super::{Pending, Session};
use crate::datacenters::{Calls, Datacenters, Ticket};
use crate::lane::Lane;
use crate::progress::Progress;
use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::{Request, Via};
use crate::shapes;

/// How long a server may take, apart from the wait of a blocking query. It holds a request for 7 s while it has no leader.
const PATIENCE: Nanos = Nanos(10_000_000_000);

/// The other datacenter that the request names, if any.
pub fn destination(cx: &mut Cx<'_>, request: &Request, datacenters: &Datacenters) -> Option<String> {
    let is_registration = matches!(request.route.path, "/v1/catalog/register" | "/v1/catalog/deregister");
    let in_body = || {
        cx.spend(request.body.len() * JSON_BYTE);
        if crate::json::parsed_size(&request.body) > PARSED_MAX {
            return None; // The handler rejects it.
        }
        let object = shapes::decode(&request.body).ok()?;
        shapes::text(&object, "Datacenter").ok().filter(|name| !name.is_empty()).map(str::to_owned)
    };
    let has_others = datacenters.others().next().is_some();
    let named = (is_registration && has_others)
        .then(in_body)
        .flatten()
        .or_else(|| Some(request.param("dc")?.into()))?;
    let is_own = named.is_empty() || named.eq_ignore_ascii_case(&datacenters.own);
    (!is_own && !request.route.path.starts_with("/v1/agent/")).then_some(named)
}

impl Session {
    pub(super) fn forward(&mut self, lane: &mut Lane, cx: &mut Cx<'_>, request: Box<Request>, to: &str) {
        if self.upload.is_some() {
            return self
                .refuse(cx, &Refused::new(400, "restore a snapshot at a server of its own datacenter"));
        }
        let headers = [
            ("X-Consul-Token", &*request.token),
            ("Accept-Encoding", if request.accepts_gzip { "gzip" } else { "" }),
        ];
        let call = lane.config.datacenters.call(to, &request.line(), &headers, &request.body);
        // A request is forwarded only once, so wrong addresses cannot form a loop.
        let Some(call) = call.filter(|_| request.via != Via::Datacenter) else {
            return self.refuse(cx, &Refused::new(500, "No path to datacenter"));
        };
        let wait = request.wait().ok().filter(|_| request.index > 0).map_or(0, |wait| wait.0 + wait.0 / 16);
        let are_reads = request.route.method == "GET";
        let calls =
            Calls { all: [call].into(), are_reads, patience: PATIENCE.plus(Nanos(wait)), accepts: None };
        let mut reply = Reply::default();
        reply.refuse(Refused::new(500, "Remote DC has no server currently reachable"));
        self.finish(lane, cx, request, reply, Ok(Progress::Forward(calls.into())));
    }

    pub(super) fn await_forwarded(
        &mut self,
        lane: &mut Lane,
        cx: &mut Cx<'_>,
        waiting: Box<(Ticket, Request, Reply)>,
    ) {
        let (ticket, request, reply) = &*waiting;
        match ticket.poll(cx.now) {
            Err(again) => {
                cx.alarm(again);
                self.pending = Pending::Forwarded(waiting);
            }
            Ok(None) => self.respond(cx, request, reply, &mut lane.press),
            Ok(Some(answer)) => {
                let mut response = Vec::new();
                put_status(&mut response, answer.status);
                response.extend_from_slice(&answer.headers);
                put_body(&mut response, &answer.body);
                cx.spend(response.len() / 16);
                self.copy(cx, response.into(), 0);
            }
        }
    }
}
