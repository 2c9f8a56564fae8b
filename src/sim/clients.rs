//! Simulated clients of the register realm. Each runs one operation at a time and records its start, end and result. A missing
//! response counts as an unknown outcome, never as a failure.
//!
//! These clients use no door. Virtual edges stamp their commands with an origin and a sequence number and put them directly into
//! a node's lanes. When a node dies, the outcomes of its pending requests become unknown.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::{BootCount, Nanos, NodeId, Origin, Rng};
use quorate_checker::{Ask, Operation, Reply};

/// A request from a client to a node.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub client: usize,
    /// Distinguishes a late response to an abandoned request from the response to the current one.
    pub ticket: u64,
    pub node: NodeId,
    pub register: u32,
    pub ask: Ask,
    /// Reads the node's own state, which may be stale.
    pub local: bool,
    /// The write's number in the client's session, used to detect retries. 0 if the request is never retried.
    pub number: u64,
}

/// Identifies a client and one of its requests.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    pub client: usize,
    pub ticket: u64,
}

/// A local read and its result. It need not be linearizable, but must not be older than the same process's previous read.
#[derive(Clone, Copy, Debug)]
pub struct LocalRead {
    pub node: NodeId,
    pub life: u64,
    pub register: u32,
    pub value: u64,
    pub revision: u64,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Idle,
    Waiting {
        operation: Option<usize>,
        request: Request,
        until: Nanos,
    },
    /// The outcome is unknown. The client will retry the request on a randomly chosen node.
    Again {
        operation: Option<usize>,
        request: Request,
    },
}

struct Client {
    state: State,
    /// The target of the next request. The client keeps using a node as long as it responds.
    node: NodeId,
    /// The number of the client's last write.
    number: u64,
}

/// How clients behave in one world.
#[derive(Clone, Debug)]
pub struct Manners {
    pub count: usize,
    pub registers: u32,
    pub reads: f64,
    pub swaps: f64,
    pub local: f64,
    /// The longest pause between operations.
    pub rest_us: u64,
    pub timeout: Nanos,
    /// Probability that a write with an unknown outcome is retried. If above 0, writes carry their client's session.
    pub resends: f64,
}

pub struct Clients {
    list: Vec<Client>,
    pub manners: Manners,
    rng: Rng,
    next_value: u64,
    tickets: u64,
    /// Operations that were sent more than once.
    again: BTreeSet<usize>,
    /// The values of rejected writes.
    refused: BTreeSet<u64>,
    /// The last value that any client saw in each register. Swaps expect this value, so that some of them succeed.
    seen: Vec<u64>,
    pub history: Vec<Operation>,
    pub locals: Vec<LocalRead>,
    /// Operations answered.
    pub acked: u64,
    pub unknown: u64,
    /// Writes retried.
    pub resent: u64,
}

impl Clients {
    pub fn new(mut rng: Rng, manners: Manners, nodes: &[NodeId]) -> Clients {
        let list = (0..manners.count)
            .map(|_| Client { state: State::Idle, node: *rng.pick(nodes), number: 0 })
            .collect();
        Clients {
            list,
            again: BTreeSet::new(),
            refused: BTreeSet::new(),
            seen: vec![0; manners.registers as usize],
            manners,
            rng,
            next_value: 0,
            tickets: 0,
            history: Vec::new(),
            locals: Vec::new(),
            acked: 0,
            unknown: 0,
            resent: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.list.len()
    }

    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    /// Runs one step of a client, which sends a request, keeps waiting or times out. Returns the request, if any, and the time of
    /// the next step.
    pub fn step(&mut self, now: Nanos, client: usize, nodes: &[NodeId]) -> (Option<Request>, Nanos) {
        let rest = Nanos(1_000 * self.rng.between(1, self.manners.rest_us.max(1)));
        if let State::Waiting { until, .. } = self.list[client].state {
            if now < until {
                return (None, until);
            }
            self.give_up(client, nodes);
            return (None, now.plus(rest));
        }
        if let State::Again { operation, request } = self.list[client].state {
            self.tickets += 1;
            self.resent += 1;
            let request = Request { ticket: self.tickets, node: self.list[client].node, ..request };
            let until = now.plus(self.manners.timeout);
            self.list[client].state = State::Waiting { operation, request, until };
            return (Some(request), until);
        }
        let request = self.think(client);
        let operation = (!request.local).then(|| {
            self.history.push(Operation {
                client: client as u32,
                register: request.register,
                ask: request.ask,
                start: now.0,
                end: None,
                reply: None,
            });
            self.history.len() - 1
        });
        let until = now.plus(self.manners.timeout);
        self.list[client].state = State::Waiting { operation, request, until };
        (Some(request), until)
    }

    fn think(&mut self, client: usize) -> Request {
        let register = self.rng.below(u64::from(self.manners.registers)) as u32;
        self.tickets += 1;
        let ticket = self.tickets;
        let node = self.list[client].node;
        if self.rng.chance(self.manners.reads) {
            let local = self.rng.chance(self.manners.local);
            return Request { client, ticket, node, register, ask: Ask::Read, local, number: 0 };
        }
        self.next_value += 1;
        let to = self.next_value;
        let ask = match self.rng.chance(self.manners.swaps) {
            true => Ask::Swap { from: self.seen[register as usize], to },
            false => Ask::Write(to),
        };
        let number = match self.manners.resends > 0.0 {
            true => self.list[client].number + 1,
            false => 0,
        };
        self.list[client].number = number;
        Request { client, ticket, node, register, ask, local: false, number }
    }

    /// Stops waiting for a response. The client either retries, or leaves the operation in the history without an end.
    fn give_up(&mut self, client: usize, nodes: &[NodeId]) {
        let State::Waiting { operation, request, .. } = self.list[client].state else { return };
        self.leave(client, nodes);
        if request.number > 0 && self.rng.chance(self.manners.resends) {
            self.again.extend(operation);
            self.list[client].state = State::Again { operation, request };
        } else {
            self.unknown += u64::from(operation.is_some());
        }
    }

    fn leave(&mut self, client: usize, nodes: &[NodeId]) {
        self.list[client].state = State::Idle;
        self.list[client].node = *self.rng.pick(nodes);
    }

    /// Records a response: the register's previous value and the new revision. Returns false if the client no longer waits for
    /// it.
    pub fn on_reply(&mut self, now: Nanos, at: Ticket, life: u64, before: u64, revision: u64) -> bool {
        let State::Waiting { operation, request, .. } = self.list[at.client].state else { return false };
        if request.ticket != at.ticket {
            return false;
        }
        self.list[at.client].state = State::Idle;
        self.seen[request.register as usize] = match request.ask {
            Ask::Write(to) => to,
            Ask::Swap { from, to } if from == before => to,
            _ => before,
        };
        match operation {
            Some(operation) => {
                self.history[operation].end = Some(now.0);
                self.history[operation].reply = Some(Reply { before: Some(before), revision });
                self.acked += 1;
            }
            None => {
                let (node, register, value) = (request.node, request.register, before);
                self.locals.push(LocalRead { node, life, register, value, revision });
            }
        }
        true
    }

    /// Records that a write was rejected for good because no majority has disk space. Returns false if the client no longer waits
    /// for it.
    pub fn on_full(&mut self, at: Ticket) -> bool {
        let State::Waiting { request, .. } = self.list[at.client].state else { return false };
        if request.ticket != at.ticket {
            return false;
        }
        if let Ask::Write(to) | Ask::Swap { to, .. } = request.ask {
            self.refused.insert(to);
        }
        self.list[at.client].state = State::Idle;
        true
    }

    /// Checks that no client has read the value of a rejected write.
    pub fn judge_refused(&self) -> Result<(), String> {
        let seen = self.history.iter().filter_map(|op| op.reply?.before);
        let seen = seen.chain(self.locals.iter().map(|read| read.value));
        match seen.into_iter().find(|value| self.refused.contains(value)) {
            Some(value) => Err(format!("value {value} was refused for want of disk space, and is read")),
            None => Ok(()),
        }
    }

    /// Handles a request that the node accepted but will never answer. Returns true if the client was waiting for it.
    pub fn on_unknown(&mut self, at: Ticket, nodes: &[NodeId]) -> bool {
        if !self.waits_for(at) {
            return false;
        }
        self.give_up(at.client, nodes);
        true
    }

    /// Handles a request that the node did not accept, and that therefore had no effect.
    pub fn on_refused(&mut self, client: usize, nodes: &[NodeId]) {
        let State::Waiting { operation, request, .. } = self.list[client].state else { return };
        self.leave(client, nodes);
        match operation {
            // This was a retry, and the outcome of the earlier attempt is still unknown.
            Some(operation) if self.again.contains(&operation) => {
                self.list[client].state = State::Again { operation: Some(operation), request };
            }
            Some(operation) => {
                assert_eq!(operation + 1, self.history.len(), "refused at once, or not at all");
                self.history.pop();
            }
            None => {}
        }
    }

    /// Whether the client still waits for this request.
    pub fn waits_for(&self, at: Ticket) -> bool {
        matches!(self.list[at.client].state, State::Waiting { request, .. } if request.ticket == at.ticket)
    }

    /// Whether this client has a pending operation.
    pub fn waits(&self, client: usize) -> bool {
        !matches!(self.list[client].state, State::Idle)
    }

    /// Checks that local reads return written values, and that their revisions never decrease within one process.
    pub fn judge_locals(&self) -> Result<(), String> {
        let mut last: BTreeMap<(NodeId, u64), u64> = BTreeMap::new();
        let writes: BTreeMap<u64, &Operation> = self
            .history
            .iter()
            .filter_map(|op| match op.ask {
                Ask::Write(to) | Ask::Swap { to, .. } => Some((to, op)),
                Ask::Read => None,
            })
            .collect();
        for read in &self.locals {
            let before = last.entry((read.node, read.life)).or_default();
            if read.revision < *before {
                return Err(format!("a local read went back in time: revision {before}, then {read:?}"));
            }
            *before = read.revision;
            if read.value == 0 {
                continue;
            }
            let Some(write) = writes.get(&read.value) else {
                return Err(format!("a local read shows an unwritten value: {read:?}"));
            };
            let ahead = write.reply.is_some_and(|reply| reply.revision > read.revision);
            if write.register != read.register || ahead {
                return Err(format!(
                    "a local read shows another register or a later write: {read:?}, {write:?}"
                ));
            }
        }
        Ok(())
    }
}

/// The pending requests of one virtual edge in one process.
#[derive(Debug)]
pub struct UnderWay {
    pub origin: Origin,
    pub lane: u8,
    /// Sequence of the next command.
    pub next: u64,
    pub commands: BTreeMap<u64, Ticket>,
    pub reads: BTreeMap<u64, Ticket>,
    pub next_tag: u64,
}

impl UnderWay {
    pub fn new(node: NodeId, lane: u8, life: BootCount) -> UnderWay {
        UnderWay {
            origin: Origin::new(node, lane, life),
            lane,
            next: 1,
            commands: BTreeMap::new(),
            reads: BTreeMap::new(),
            next_tag: 1,
        }
    }

    /// All pending requests. They get no response if the process dies.
    pub fn orphans(&self) -> Vec<Ticket> {
        self.commands.values().chain(self.reads.values()).copied().collect()
    }
}
