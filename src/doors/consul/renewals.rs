//! Batches a lane's session renewals into one command. On an idle lane a renewal is sent at once.

use std::collections::VecDeque;

use quorate_base::{ConnId, Nanos};
use quorate_door::{Cx, Outcome};
use quorate_realms::catalog::fields::Fields;
use quorate_realms::catalog::rights::By;
use quorate_realms::catalog::{ops, records, uuid};
use quorate_realms::reply::{self, Status};

use crate::json::put_list;
use crate::ops::{RENEWALS, write};
use crate::records::put_session;
use crate::refusal::Refused;
use crate::reply::Reply;

/// The minimum interval between commands.
const PAUSE: Nanos = Nanos(40_000_000);
/// The maximum number of renewals in one command.
const BATCH_MAX: usize = 256;

struct Renewal {
    conn: ConnId,
    by: Option<By>,
    id: records::Id,
}

#[derive(Default)]
pub struct Renewals {
    next: Vec<Renewal>,
    /// The renewals of each command in flight, oldest first.
    in_flight: VecDeque<Vec<Renewal>>,
    not_before: Nanos,
}

impl Renewals {
    pub fn push(&mut self, conn: ConnId, by: Option<By>, id: records::Id) {
        self.next.push(Renewal { conn, by, id });
    }

    pub fn due(&self) -> Nanos {
        if self.next.is_empty() { Nanos::MAX } else { self.not_before }
    }

    pub fn write(&mut self, cx: &mut Cx<'_>) {
        let all = self.next.drain(..self.next.len().min(BATCH_MAX)).collect::<Vec<_>>();
        cx.write(&write(ops::RENEW), RENEWALS, |out| {
            for Renewal { by, id, .. } in &all {
                By::write(*by, out);
                out.extend_from_slice(id);
            }
        });
        self.in_flight.push_back(all);
        if self.next.is_empty() {
            self.not_before = cx.now.plus(PAUSE);
        }
    }

    /// Calls `respond` for each renewal of the oldest command. The reply is `None` if the outcome is unknown.
    pub fn on_outcome(&mut self, outcome: Outcome<'_>, mut respond: impl FnMut(ConnId, Option<Reply>)) {
        let all = self.in_flight.pop_front().unwrap_or_default();
        let found = match outcome {
            Outcome::Done { mut reply, .. } => {
                reply::Reply::take(&mut reply).filter(|reply| reply.status == Status::Ok)
            }
            Outcome::Unknown => None,
        };
        let mut fields = Fields(found.map_or(&[], |found| found.body));
        for Renewal { conn, id, .. } in all {
            let response = match fields.byte() {
                Some(1) => records::Session::take(&mut fields).map(|session| {
                    let mut reply = Reply::default();
                    put_list(&mut reply.body, [session], |out, session| put_session(out, &id, &session));
                    reply
                }),
                Some(2) => fields.text().map(|why| {
                    let mut reply = Reply::default();
                    reply.refuse(Refused::new(403, why.to_owned()));
                    reply
                }),
                Some(_) => {
                    let mut reply = Reply::default();
                    reply.refuse(Refused::new(404, format!("Session id '{}' not found", uuid(&id))));
                    Some(reply)
                }
                None => None,
            };
            respond(conn, response);
        }
    }
}
