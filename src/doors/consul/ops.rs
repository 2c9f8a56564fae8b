//! Catalog writes: the operations that a request appends to the log, and their result.

use quorate_realms::catalog::NO_TOKEN;
use quorate_realms::catalog::fields::Fields;
use quorate_realms::catalog::ops::{self, NOT_DONE, Op, REFUSED};
use quorate_realms::catalog::records::Id;
use quorate_realms::catalog::rights::By;
use quorate_realms::reply::{self, Status};

use super::reply::{Refused, Reply};
use super::request::Asked;

/// A list of operations that are applied atomically.
pub struct Ops {
    pub payload: Vec<u8>,
    /// An unused id, for a record that the request creates.
    pub fresh: Id,
}

impl Ops {
    /// `by` is the caller's token. With `None` the realm checks no permissions.
    pub fn new(fresh: Id, by: Option<By>) -> Ops {
        let mut payload = vec![0];
        By::write(by, &mut payload);
        Ops { payload, fresh }
    }

    /// A list without the command's header.
    pub fn bare() -> Ops {
        Ops { payload: Vec::new(), fresh: [0; 16] }
    }

    pub fn push(&mut self, op: &Op<'_>) {
        op.write(&mut self.payload);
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

/// Builds the response once the operations have been applied.
pub type Finish = fn(&Asked, &Written<'_>, &mut Reply) -> Result<(), Refused>;

/// The result of applying the operations.
pub struct Written<'a> {
    /// All conditions held.
    pub done: bool,
    /// The resulting records. If `refused` is set, the number and error text of each failed operation instead.
    pub body: &'a [u8],
    pub refused: bool,
}

impl<'a> Written<'a> {
    pub fn open(mut bytes: &'a [u8]) -> Result<Written<'a>, Refused> {
        let reply =
            reply::Reply::take(&mut bytes).ok_or_else(|| Refused::new(500, "the state gave no answer"))?;
        if reply.status != Status::Ok {
            return Err(Refused::new(500, reply.status.to_string()));
        }
        let refused = reply.flags & REFUSED != 0;
        let written = Written { done: reply.flags & NOT_DONE == 0, body: reply.body, refused };
        let is_unknown = written.failures().any(|(_, why)| why == NO_TOKEN);
        if is_unknown { Err(Refused::new(403, NO_TOKEN)) } else { Ok(written) }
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
pub fn say_true(_: &Asked, written: &Written<'_>, reply: &mut Reply) -> Result<(), Refused> {
    written.check("")?;
    reply.say(true);
    Ok(())
}

pub fn say_nothing(_: &Asked, written: &Written<'_>, _: &mut Reply) -> Result<(), Refused> {
    written.check("")
}
