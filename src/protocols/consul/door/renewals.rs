//! Batches an edge's renewals of Consul sessions into one command. After a quiet period, a renewal
//! is sent immediately.

use std::collections::VecDeque;

use quorate_api::door::{Cx, Outcome};
use quorate_base::{ConnId, Nanos};
use quorate_frames::reply::Status;

use crate::door::error::ApiError;
use crate::door::json::put_list;
use crate::door::ops::{TOKEN_RENEWALS, catalog_header};
use crate::door::records::put_session;
use crate::door::reply::Reply;
use crate::realm::fields::FieldReader;
use crate::realm::permissions::Caller;
use crate::realm::{format_uuid, ops, records};

/// The minimum interval between two renewal commands, unless renewals are left over from a full
/// batch.
const BATCH_INTERVAL: Nanos = Nanos(40_000_000);
/// The maximum number of renewals in one command.
const BATCH_MAX: usize = 256;

struct Renewal {
    conn: ConnId,
    caller: Option<Caller>,
    id: records::Id,
}

#[derive(Default)]
pub struct RenewalBatcher {
    next_batch: Vec<Renewal>,
    /// The renewals of each command in flight, oldest first.
    in_flight: VecDeque<Vec<Renewal>>,
    not_before: Nanos,
}

impl RenewalBatcher {
    pub fn push(&mut self, conn: ConnId, caller: Option<Caller>, id: records::Id) {
        self.next_batch.push(Renewal { conn, caller, id });
    }

    pub fn deadline(&self) -> Nanos {
        if self.next_batch.is_empty() { Nanos::MAX } else { self.not_before }
    }

    pub fn flush(&mut self, cx: &mut Cx<'_>) {
        let batch =
            self.next_batch.drain(..self.next_batch.len().min(BATCH_MAX)).collect::<Vec<_>>();
        cx.write(&catalog_header(ops::RENEW), TOKEN_RENEWALS, |out| {
            for Renewal { caller, id, .. } in &batch {
                Caller::write(*caller, out);
                out.extend_from_slice(id);
            }
        });
        self.in_flight.push_back(batch);
        if self.next_batch.is_empty() {
            self.not_before = cx.now.plus(BATCH_INTERVAL);
        }
    }

    /// Calls `respond` for each renewal of the oldest command. The reply is `None` if the outcome
    /// is unknown.
    pub fn on_outcome(
        &mut self,
        outcome: Outcome<'_>,
        mut respond: impl FnMut(ConnId, Option<Reply>),
    ) {
        let batch = self.in_flight.pop_front().unwrap_or_default();
        let result = outcome
            .reply()
            .and_then(quorate_frames::reply::Reply::parse)
            .filter(|reply| reply.status == Status::Ok);
        let mut fields = FieldReader(result.map_or(&[], |result| result.body));

        for Renewal { conn, id, .. } in batch {
            // In the realm's reply, each renewal starts with a byte: 1 for renewed, 2 for denied,
            // and any other value for not found.
            let response = match fields.byte() {
                Some(1) => records::Session::take(&mut fields).map(|session| {
                    let mut reply = Reply::default();
                    put_list(&mut reply.body, [session], |out, session| {
                        put_session(out, &id, &session)
                    });
                    reply
                }),
                Some(2) => fields.text().map(|error| ApiError::new(403, error.to_owned()).into()),
                Some(_) => Some(
                    ApiError::new(404, format!("Session id '{}' not found", format_uuid(&id)))
                        .into(),
                ),
                None => None,
            };
            respond(conn, response);
        }
    }
}
