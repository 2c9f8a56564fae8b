//! Sends requests to etcd so that they take effect in order, with many under way at once.
//!
//! etcd starts a goroutine for each request, and reorders those that it reads together. A fixed pause does not prevent that on a
//! busy host. So each request travels with a trivial call, the *echo*. Its answer shows that etcd has read the request,
//! long before it is committed. If one still comes too early, it and all after it fail, and are sent again as a new *wave*.

use std::collections::VecDeque;

use quorate_base::Nanos;
use quorate_wire::protobuf::{number_in, within};

use crate::hub::{Hub, ms};
use crate::links::Call;
use crate::old::{PATIENCE, TXN, revision_in};
use crate::repeat::Repeated;

/// The most calls under way.
const CALLS_MAX: usize = 256;

pub enum Stop {
    /// etcd has changes that are not this cluster's, or can never accept the next one.
    Foreign(String),
    /// Feeding starts again from etcd's revision.
    Failed(String),
}

impl<T: Into<String>> From<T> for Stop {
    fn from(why: T) -> Stop {
        Stop::Failed(why.into())
    }
}

pub struct Entry {
    repeated: Repeated,
    /// The number of its revisions that etcd has yet to confirm. There are never more calls than that.
    left: usize,
    calls: Vec<Call>,
    sent_at: Nanos,
    wave: u64,
}

impl Entry {
    pub fn new(repeated: Repeated) -> Entry {
        Entry {
            left: repeated.revisions.clone().count(),
            repeated,
            calls: Vec::new(),
            sent_at: Nanos(0),
            wave: 0,
        }
    }

    /// The revision that a call has created, or 0 if it came too early. `None` while it has no answer.
    fn outcome(&self, call: &Call) -> Option<Result<u64, Stop>> {
        let Repeated { revisions, path, .. } = &self.repeated;
        let first = *revisions.start();
        let is_final = ["too large", "too many operations", "duplicate key", "larger than max"];
        Some(
            match call.peek(|response| (*path != TXN || has_succeeded(response), revision_in(response)))? {
                Ok((true, at)) if revisions.contains(&at) => Ok(at),
                Ok((false, at)) if at + 1 < first => Ok(0),
                // A request from before a lost connection may have arrived late. The next proof tells.
                Ok((false, at)) if at >= first => Err(format!("etcd had revision {at} already").into()),
                Ok(_) => Err(Stop::Foreign(format!(
                    "another client has written to etcd, or a lease has expired there, near revision {first}"
                ))),
                Err(failure) if is_final.iter().any(|text| failure.says(text)) => {
                    Err(Stop::Foreign(format!("etcd refuses revision {first}: {}", failure.text)))
                }
                Err(failure) => Err(failure.into()),
            },
        )
    }
}

/// Whether the compares of a transaction have held, or those of one in its chain of alternatives.
fn has_succeeded(response: &[u8]) -> bool {
    let mut txn = response;
    while !txn.is_empty() && number_in(txn, 2) == 0 {
        txn = within(within(txn, 3), 4);
    }
    !txn.is_empty()
}

pub struct Sender<'a> {
    hub: &'a Hub,
    member: usize,
    wave: u64,
    echo: Option<Call>,
}

impl<'a> Sender<'a> {
    pub fn new(hub: &'a Hub, member: usize) -> Sender<'a> {
        Sender { hub, member, wave: 0, echo: None }
    }

    /// Takes the answers, and sends the next request if it may. Returns the bytes of the entries that it has removed.
    pub fn step(&mut self, queue: &mut VecDeque<Entry>) -> Result<usize, Stop> {
        let (mut freed, mut calls) = (0, 0);
        for entry in queue.iter_mut().filter(|entry| !entry.calls.is_empty()) {
            self.take_answers(entry)?;
            calls += entry.calls.len();
        }
        while let Some(entry) = queue.front().filter(|entry| entry.left == 0) {
            freed += entry.repeated.request.len();
            queue.pop_front();
        }
        // An entry of an earlier wave holds up all later ones until its calls have ended.
        let next = queue
            .iter_mut()
            .find(|entry| entry.left > 0 && (entry.calls.is_empty() || entry.wave != self.wave));
        let (hub, member) = (self.hub, self.member);
        if let Some(entry) = next.filter(|entry| entry.calls.is_empty() && calls < CALLS_MAX)
            && self.echo.as_ref().is_none_or(|echo| echo.peek(|_| ()).is_some())
            && hub.work.borrow().fed >= Some(entry.repeated.after)
            && hub.links.borrow().has_room(member)
        {
            let Repeated { path, request, .. } = &entry.repeated;
            let send = |_| hub.begin(member, path, &[request], &hub.token.borrow(), Some(ms(10_000)));
            self.echo = Some(hub.begin(member, "/grpc.health.v1.Health/Check", &[&[]], &[], Some(PATIENCE)));
            (entry.calls, entry.sent_at, entry.wave) =
                ((0..entry.left).map(send).collect(), hub.now(), self.wave);
        }
        Ok(freed)
    }

    fn take_answers(&mut self, entry: &mut Entry) -> Result<(), Stop> {
        for call in std::mem::take(&mut entry.calls) {
            match entry.outcome(&call).transpose()? {
                Some(0) => self.wave = self.wave.max(entry.wave + 1),
                Some(revision) => {
                    entry.left -= 1;
                    let fed = &mut self.hub.work.borrow_mut().fed;
                    *fed = (*fed).max(Some(revision));
                }
                None => {
                    let patience = PATIENCE.plus(Nanos(entry.repeated.request.len() as u64 * 2000));
                    if self.hub.is_past(entry.sent_at.plus(patience)) {
                        return Err(format!("{} does not answer in time", call.url).into());
                    }
                    entry.calls.push(call);
                }
            }
        }
        Ok(())
    }
}
