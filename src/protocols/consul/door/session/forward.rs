//! Forwards requests to the servers of remote datacenters.

use quorate_api::door::Cx;
use quorate_base::Nanos;
use quorate_base::meter::Rate;
use quorate_codecs::http1::{put_body, put_status};

use super::{Forwarded, Pending, Session};
use crate::door::datacenters::{CallPlan, Datacenters};
use crate::door::edge::EdgeState;
use crate::door::error::{bad_request, server_error};
use crate::door::progress::Progress;
use crate::door::request::{Request, Via};
use crate::door::schema;

/// The timeout of a forwarded request, excluding the wait of a blocking query. It exceeds the 7 s
/// for which the remote server holds a request while it has no leader.
const FORWARD_TIMEOUT: Nanos = Nanos(10_000_000_000);

/// The remote datacenter that the request is addressed to, if any.
pub fn destination(cx: &Cx<'_>, request: &Request, datacenters: &Datacenters) -> Option<String> {
    let is_registration =
        matches!(request.route.path, "/v1/catalog/register" | "/v1/catalog/deregister");
    let from_body = || {
        schema::find_text(&request.body, "Datacenter", cx.meter()).filter(|name| !name.is_empty())
    };
    let has_remotes = datacenters.remote_names().next().is_some();
    let datacenter = (is_registration && has_remotes)
        .then(from_body)
        .flatten()
        .or_else(|| Some(request.param("dc")?.into()))?;
    let is_local =
        datacenter.is_empty() || datacenter.eq_ignore_ascii_case(&datacenters.local_name);
    (!is_local && !request.route.path.starts_with("/v1/agent/")).then_some(datacenter)
}

impl Session {
    pub(super) fn forward(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        request: Box<Request>,
        datacenter: &str,
    ) {
        if self.upload.is_some() {
            return self
                .reject(cx, &bad_request("restore a snapshot at a server of its own datacenter"));
        }

        let headers = [
            ("X-Consul-Token", &*request.token),
            ("Accept-Encoding", if request.accepts_gzip { "gzip" } else { "" }),
        ];
        let call = edge.config.datacenters.build_call(
            datacenter,
            &request.request_line(),
            &headers,
            &request.body,
        );
        // A request is forwarded only once, so misconfigured datacenter addresses cannot cause a
        // forwarding loop.
        let Some(call) = call.filter(|_| request.via != Via::Datacenter) else {
            return self.reject(cx, &server_error("No path to datacenter"));
        };

        let wait_ns = request
            .wait_timeout()
            .ok()
            .filter(|_| request.index > 0)
            .map_or(0, |wait| wait.0 + wait.0 / 16);
        let is_read_only = request.route.method == "GET";
        let timeout = FORWARD_TIMEOUT.plus(Nanos(wait_ns));
        let calls = CallPlan { queue: [call].into(), is_read_only, timeout, validator: None };
        let reply = server_error("Remote DC has no server currently reachable").into();
        self.finish(edge, cx, request, reply, Ok(Progress::Forward(calls.into())));
    }

    pub(super) fn await_forwarded(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        forwarded: Box<Forwarded>,
    ) {
        let Forwarded { handle, request, fallback } = &*forwarded;
        match handle.poll(cx.now) {
            Err(next_poll) => {
                cx.set_alarm(next_poll);
                self.pending = Pending::Forwarded(forwarded);
            }
            Ok(None) => self.respond(cx, request, fallback, &mut edge.compressor),
            Ok(Some(remote_response)) => {
                let mut response = Vec::new();
                put_status(&mut response, remote_response.status);
                response.extend_from_slice(&remote_response.headers);
                put_body(&mut response, &remote_response.body);
                cx.meter().charge_each(Rate::SCAN, response.len());
                self.send_shared(cx, response.into(), 0);
            }
        }
    }
}
