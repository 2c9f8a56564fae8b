//! Forwards requests to the source etcd cluster while that cluster is the primary of a live move.
//! The door passes the requests to the mover and delivers their results as if they came from the
//! realm, so the services need no code for a move.

use quorate_api::Rate;
use quorate_api::door::{Consistency, Cx, Outcome, ReadResult, SessionAccess, WriteHeader};
use quorate_base::Index;
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::move_state::{ForwardedRequest, MOVE, QUERY};
use quorate_kv::ops::{self, INTERNAL_USER};

use crate::door::realm::{TOKEN_MOVER, kv_command, request_full_view};
use crate::door::state::edge::Etcd;
use crate::door::state::relays::Caller;
use crate::door::state::session::Session;
use crate::exchange::{RelayResult, ToEdge, ToMover};

impl Etcd {
    /// Forwards the request to the mover if `reply` has the status `Moved`. Returns true if the
    /// request was forwarded; its result arrives later.
    #[inline]
    pub(crate) fn try_forward(&mut self, caller: Caller, mut reply: &[u8]) -> bool {
        reply.starts_with(&(Status::Moved as u16).to_le_bytes())
            && Reply::decode(&mut reply)
                .is_some_and(|reply| self.relays.forward(caller, reply.body))
    }

    /// Sends the mover the read view that it has requested, or tells it that the read has failed.
    pub(crate) fn respond_to_mover(&self, id: u32, response: ReadResult<'_>) {
        self.relays.send(match response.view() {
            Some(view) => ToMover::ReadView { id, view },
            None => ToMover::Outcome { id, reply: None },
        });
    }

    pub(crate) fn serve_mover(&mut self, sessions: &mut impl SessionAccess<Session>) {
        while self.relays.has_messages() && sessions.meter().take_step() {
            match self.relays.next_message() {
                Some(ToEdge::RelayResult { request_id, result }) => {
                    if let Some((caller, request)) = self.relays.take(request_id)
                        && let Some(request) = ForwardedRequest::parse(&request)
                    {
                        self.deliver(caller, &request, &result, sessions);
                    }
                }
                Some(ToEdge::Write { id, payload }) => sessions.with_door_context(|cx| {
                    cx.write(&kv_command(MOVE), TOKEN_MOVER | u64::from(id), |out| {
                        out.extend_from_slice(&payload)
                    });
                    cx.meter().charge_each(Rate::STORE, payload.len());
                }),
                Some(ToEdge::ReadView { id }) => sessions.with_door_context(|cx| {
                    cx.user = INTERNAL_USER;
                    request_full_view(cx, TOKEN_MOVER | u64::from(id));
                }),
                None => break,
            }
        }
    }

    /// Passes the mover's result to the caller, or issues the request again if the mover has not
    /// executed it.
    fn deliver(
        &mut self,
        caller: Caller,
        request: &ForwardedRequest<'_>,
        result: &RelayResult,
        sessions: &mut impl SessionAccess<Session>,
    ) {
        let Caller { conn, token } = caller;
        let outcome = match result {
            RelayResult::Reply(reply) => Outcome::Done { index: Index(0), reply },
            RelayResult::Unknown => Outcome::Unknown,
            RelayResult::Retry | RelayResult::CaughtUp => {
                let consistency = if *result == RelayResult::CaughtUp {
                    Consistency::Local
                } else {
                    Consistency::Linearizable
                };
                match conn {
                    Some(conn) => {
                        _ = sessions
                            .with_session(conn, |_, cx| reissue(cx, token, request, consistency))
                    }
                    None if request.kind == ops::RENEW => self.renewals.requeue(token),
                    None => {
                        sessions.with_door_context(|cx| reissue(cx, token, request, consistency))
                    }
                }
                return;
            }
        };

        let Some(conn) = conn else { return self.on_internal_result(token, outcome, sessions) };
        sessions.with_session(conn, |session, cx| match outcome {
            _ if request.kind != QUERY => session.on_outcome(self, cx, token, outcome),
            Outcome::Done { reply, .. } => {
                session.on_read_result(self, cx, token, ReadResult::Reply(reply))
            }
            Outcome::Unknown => session.on_read_result(self, cx, token, ReadResult::Unconfirmed),
        });
    }
}

fn reissue(cx: &mut Cx<'_>, token: u64, request: &ForwardedRequest<'_>, consistency: Consistency) {
    let write_payload = |out: &mut Vec<u8>| out.extend_from_slice(request.payload);
    cx.user = request.user;
    match request.kind {
        QUERY => cx.read(Kv::ID, consistency, token, write_payload),
        kind => {
            _ = cx.write(
                &WriteHeader { principal: request.user, ..kv_command(kind) },
                token,
                write_payload,
            )
        }
    }
}
