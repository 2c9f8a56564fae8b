//! Catalog writes: the operations that a request appends to the log, and their result.

use quorate_door::Write;
use quorate_realms::catalog::fields::Fields;
use quorate_realms::catalog::ops::{self, NOT_DONE, Op, REFUSED, RESULTS_DROPPED};
use quorate_realms::catalog::records::Id;
use quorate_realms::catalog::rights::By;
use quorate_realms::catalog::{LEVEL, NO_TOKEN};
use quorate_realms::reply::{self, Status};
use quorate_state::{PAYLOAD_MAX, RealmId};

use crate::refusal::Refused;
use crate::reply::Reply;
use crate::request::Request;

/// Tokens that identify the outcomes of the door's own writes.
pub const RENEWALS: u64 = 1;
pub const REGISTRATION: u64 = 2;
pub const REFRESH: u64 = 3;
pub const PROBED: u64 = 4;
pub const LEAVE: u64 = 6;

/// The token of the `Maintainer`'s reads.
pub const MAINTAINER: u64 = 5;

/// A list of operations that are applied atomically.
pub struct Ops {
    pub payload: Vec<u8>,
    /// An unused id, for a record that the request creates.
    pub fresh: Id,
    /// The payload stops growing once it exceeds this size. The log then rejects it as a whole.
    limit: usize,
}

impl Ops {
    /// `by` is the caller's token. With `None` the realm checks no permissions.
    pub fn new(fresh: Id, by: Option<By>) -> Ops {
        let mut payload = vec![0];
        By::write(by, &mut payload);
        Ops { payload, fresh, limit: PAYLOAD_MAX }
    }

    /// A list without the command's header.
    pub fn bare() -> Ops {
        Ops { payload: Vec::new(), fresh: [0; 16], limit: usize::MAX }
    }

    pub fn push(&mut self, op: &Op<'_>) {
        if self.payload.len() <= self.limit {
            op.write(&mut self.payload);
        }
    }

    /// Fails if the operations take more than `limit` bytes.
    pub fn check_size(&self, limit: usize) -> Result<(), Refused> {
        if self.payload.len() <= limit {
            return Ok(());
        }
        Err(Refused::new(
            413,
            format!("the request expands to more than {limit} bytes; shorten its names, or split it"),
        ))
    }

    pub fn all(&self) -> impl Iterator<Item = Op<'_>> {
        let mut fields = Fields(&self.payload);
        let _ = ops::take_head(&mut fields);
        std::iter::from_fn(move || Op::take(&mut fields))
    }

    /// Selects transaction semantics: unmet conditions are errors, and the result includes the affected records.
    pub fn report(&mut self) {
        self.payload[0] |= ops::REPORTS;
    }
}

/// The outcome of a write handler: what the session must do with the operations.
#[derive(Debug)]
pub enum Plan {
    /// Commit the operations, then build the response with this function.
    Commit(Finish),
    /// Send this response and commit nothing.
    Respond(Box<Reply>),
    /// Reset this timer on the leader, then run the handler again: see `refreshes`.
    Touch(u64),
    /// Dispatch the request again, to a handler that has the state: see `routes::action`.
    NeedsState,
}

impl Plan {
    /// Resets the timer, or responds if the request has already done so.
    pub fn touch(request: &Request, timer: u64) -> Plan {
        if request.touched == timer { Plan::respond("") } else { Plan::Touch(timer) }
    }

    /// Responds with status 200 and this body.
    pub fn respond(json: &str) -> Plan {
        let mut reply = Reply::default();
        reply.body = json.into();
        Plan::Respond(reply.into())
    }
}

pub type WriteResult = Result<Plan, Refused>;

/// Builds the response once the operations have been applied.
pub type Finish = fn(&Request, &Applied<'_>, &mut Reply) -> Result<(), Refused>;

/// The result of applying the operations.
pub struct Applied<'a> {
    /// All conditions held.
    pub done: bool,
    /// The resulting records. If `refused` is set, the number and error text of each failed operation instead.
    pub body: &'a [u8],
    pub refused: bool,
}

impl<'a> Applied<'a> {
    pub fn open(mut bytes: &'a [u8]) -> Result<Applied<'a>, Refused> {
        let reply = reply::Reply::take(&mut bytes)
            .ok_or_else(|| Refused::new(500, "the catalog returned no result"))?;
        if reply.status != Status::Ok {
            return Err(Refused::new(500, reply.status.to_string()));
        }
        if reply.flags & RESULTS_DROPPED != 0 {
            return Err(Refused::new(
                500,
                "the transaction took effect, but its results are too large to return",
            ));
        }
        let refused = reply.flags & REFUSED != 0;
        let applied = Applied { done: reply.flags & NOT_DONE == 0, body: reply.body, refused };
        let is_unknown = applied.failures().any(|(_, why)| why == NO_TOKEN);
        if is_unknown { Err(Refused::new(403, NO_TOKEN)) } else { Ok(applied) }
    }

    pub fn failures(&self) -> impl Iterator<Item = (u32, &'a str)> {
        let mut fields = Fields(if self.refused { self.body } else { &[] });
        std::iter::from_fn(move || Some((u32::from_le_bytes(fields.array()?), fields.text()?)))
    }

    /// Fails with the first failed operation's error. `before` is the prefix that Consul gives the message.
    pub fn check(&self, before: &str) -> Result<(), Refused> {
        match self.failures().next() {
            Some((_, why)) if why.starts_with("Permission denied") => Err(Refused::new(403, why.to_owned())),
            Some((_, why)) => Err(Refused::new(500, format!("{before}{why}"))),
            None => Ok(()),
        }
    }
}

/// Responds with `true`, whether or not the conditions held.
pub fn respond_true(_: &Request, applied: &Applied<'_>, reply: &mut Reply) -> Result<(), Refused> {
    applied.check("")?;
    reply.put_bool(true);
    Ok(())
}

pub fn respond_empty(_: &Request, applied: &Applied<'_>, _: &mut Reply) -> Result<(), Refused> {
    applied.check("")
}

/// The envelope for a catalog command of this kind.
pub fn write(kind: u8) -> Write {
    Write { realm: RealmId::Catalog, kind, feature: LEVEL, principal: 0, session: 0, request: 0 }
}
