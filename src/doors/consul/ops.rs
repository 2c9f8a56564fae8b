//! What a request does to the catalog, as it goes into the log, and what is said when it is done.

use quorate_realms::catalog::NO_TOKEN;
use quorate_realms::catalog::fields::Fields;
use quorate_realms::catalog::ops::{self, NOT_DONE, Op, REFUSED};
use quorate_realms::catalog::records::Id;
use quorate_realms::catalog::rights::By;
use quorate_realms::reply::{self, Status};

use super::reply::{Refused, Reply};
use super::request::Asked;

/// Operations: all are done, or none.
pub struct Ops {
    pub payload: Vec<u8>,
    /// A name that nothing has yet.
    pub fresh: Id,
}

impl Ops {
    /// `by`: on whose behalf; `None`: the node's own.
    pub fn new(fresh: Id, by: Option<By>) -> Ops {
        let mut payload = vec![0];
        By::write(by, &mut payload);
        Ops { payload, fresh }
    }

    /// Without what stands in front of a command's operations.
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

    /// Conditions that do not hold are failures, and the reply tells what was found.
    pub fn report(&mut self) {
        self.payload[0] |= ops::REPORTS;
    }
}

/// Makes the answer of what has become of the operations.
pub type Finish = fn(&Asked, &Written<'_>, &mut Reply) -> Result<(), Refused>;

/// What has become of them.
pub struct Written<'a> {
    /// All conditions held.
    pub done: bool,
    /// What was found, or, where they were refused, why: each operation's number, and a text.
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

    /// Why the first operation failed that did, behind what Consul says in front of it.
    pub fn check(&self, before: &str) -> Result<(), Refused> {
        match self.failures().next() {
            Some((_, why)) if why.starts_with("Permission denied") => Err(Refused::new(403, why.to_owned())),
            Some((_, why)) => Err(Refused::new(500, format!("{before}{why}"))),
            None => Ok(()),
        }
    }
}

/// `true`, whatever the conditions were.
pub fn say_true(_: &Asked, written: &Written<'_>, reply: &mut Reply) -> Result<(), Refused> {
    written.check("")?;
    reply.say(true);
    Ok(())
}

pub fn say_nothing(_: &Asked, written: &Written<'_>, _: &mut Reply) -> Result<(), Refused> {
    written.check("")
}
