//! Questions about names that are not ours, asked of other servers: so many at a time, and each for so long.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

use domain::base::iana::{Rcode, Rtype};
use domain::base::{Message, MessageBuilder, Name};
use quorate_base::ports::{Ends, Listener};
use quorate_base::{ConnId, Nanos, Rng};
use quorate_door::{Cx, Numbered};

use super::answer::Alias;
use super::question::DATAGRAM_MAX;
use super::{Question, Session};

/// Under way at a time, over one lane.
const WAITING_MAX: usize = 1024;
/// For each server that is asked.
const PATIENCE: Nanos = Nanos(2_000_000_000);

/// Who is to have an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum To {
    Datagram(Ends),
    Connection(ConnId),
}

pub struct Waiting {
    pub question: Question,
    pub to: To,
    /// The host whose addresses its answer lacks. `None`: the question is about another's name.
    pub alias: Option<Alias>,
    /// What the servers are asked.
    asks: Vec<u8>,
    /// So many of them have been asked in vain.
    failed: usize,
    /// The one that is asked now.
    server: usize,
    until: Nanos,
}

impl Waiting {
    pub fn new(question: Question, to: To, alias: Option<Alias>) -> Box<Waiting> {
        let asks = match (&alias, to) {
            (Some(alias), _) => in_full(&alias.name, &question),
            (None, To::Connection(_)) => in_full(&question.name, &question),
            (None, To::Datagram(_)) => question.bytes().to_vec(),
        };
        Box::new(Waiting { question, to, alias, asks, failed: 0, server: 0, until: Nanos(0) })
    }
}

/// A question whose answer may be as long as a datagram can be.
fn in_full(name: &Name<Vec<u8>>, of: &Question) -> Vec<u8> {
    let mut builder = MessageBuilder::new_vec().question();
    builder.header_mut().set_rd(true);
    // Many servers do not tell all that they have.
    let rtype = if of.rtype == Rtype::ANY { Rtype::A } else { of.rtype };
    builder.push((name, rtype, of.class)).expect("memory takes all");
    let mut builder = builder.additional();
    let said = builder.opt(|options| {
        options.set_udp_payload_size(DATAGRAM_MAX);
        Ok(())
    });
    said.expect("memory takes all");
    builder.finish()
}

#[derive(Default)]
pub struct Recursors {
    /// By the numbers that their questions go out under.
    waiting: BTreeMap<u16, Box<Waiting>>,
    /// When each has waited long enough. All have the same time, so these are in order.
    due: VecDeque<(Nanos, u16)>,
    /// The server that has answered last is asked first.
    first: usize,
}

impl Recursors {
    /// Asks the next server. It comes back if none is left, or too many questions are under way.
    pub fn ask(
        &mut self,
        cx: &mut Cx<'_>,
        whom: &[SocketAddr],
        chance: &mut Rng,
        mut waiting: Box<Waiting>,
    ) -> Result<(), Box<Waiting>> {
        if waiting.failed >= whom.len() || self.waiting.len() >= WAITING_MAX {
            return Err(waiting);
        }
        waiting.server = (self.first + waiting.failed) % whom.len();
        let server = whom[waiting.server];
        // Nobody else can guess the number, nor the port: an answer that has both right is no forgery.
        let id = loop {
            let id = chance.next_u64() as u16;
            if !self.waiting.contains_key(&id) {
                break id;
            }
        };
        cx.send_datagram(Listener::to_ask(Session::DOOR, server.ip()), server, |out| {
            out.extend_from_slice(&id.to_be_bytes());
            out.extend_from_slice(&waiting.asks[2..]);
        });
        waiting.until = cx.now.plus(PATIENCE);
        self.due.push_back((waiting.until, id));
        self.waiting.insert(id, waiting);
        Ok(())
    }

    /// Whose answer this is, and whether it is one: else another server may know. `None`: nobody's.
    pub fn on_answer(
        &mut self,
        from: SocketAddr,
        bytes: &[u8],
        whom: &[SocketAddr],
    ) -> Option<(Box<Waiting>, bool)> {
        let message = Message::from_octets(bytes).ok()?;
        let id = message.header().id();
        let waiting = self.waiting.get(&id)?;
        let is_his = message.header().qr()
            && whom.get(waiting.server) == Some(&from)
            && message.sole_question().ok()?
                == Message::from_octets(&waiting.asks).ok()?.sole_question().ok()?;
        let mut waiting = if is_his { self.waiting.remove(&id)? } else { return None };
        let is_answer = [Rcode::NOERROR, Rcode::NXDOMAIN].contains(&message.header().rcode());
        if is_answer {
            self.first = waiting.server;
        }
        waiting.failed += usize::from(!is_answer);
        Some((waiting, is_answer))
    }

    /// One that has waited long enough for a server.
    pub fn overdue(&mut self, now: Nanos) -> Option<Box<Waiting>> {
        while let Some(&(due, id)) = self.due.front().filter(|(due, _)| *due <= now) {
            self.due.pop_front();
            if self.waiting.get(&id).is_some_and(|waiting| waiting.until == due) {
                let mut waiting = self.waiting.remove(&id)?;
                waiting.failed += 1;
                return Some(waiting);
            }
        }
        None
    }

    pub fn deadline(&self) -> Nanos {
        self.due.front().map_or(Nanos::MAX, |(due, _)| *due)
    }
}
