//! Simulated clients of the register realm. Each client runs one operation at a time and records
//! the operation's start, end and result. A missing response counts as an unknown outcome, never as
//! a failure.
//!
//! These clients use no door. Instead, *virtual edges* stand in for the edge stage: they stamp each
//! command with an origin and a sequence number, and put it directly into a node's channels. When a
//! node dies, the outcomes of its pending requests become unknown.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, bail, ensure};
use quorate_base::{BootCount, Nanos, NodeId, Origin, Rng};
use quorate_checker::{Operation, RegisterOp, Reply};

use crate::stale_writes::StaleWrites;

/// A request from a client to a node.
#[derive(Clone, Copy, Debug)]
pub struct Request {
    pub client: usize,
    /// Distinguishes a late response to an abandoned request from the response to the current one.
    pub request_id: u64,
    pub node: NodeId,
    pub register: u32,
    pub op: RegisterOp,
    /// Whether the read is served from the node's local state, which may be stale.
    pub is_local: bool,
    /// The write's number in the client's session, used to detect retries. 0 if the request is
    /// never retried.
    pub sequence: u64,
}

impl Request {
    fn reference(&self) -> RequestRef {
        RequestRef { client: self.client, request_id: self.request_id }
    }
}

/// Identifies a client and one of its requests.
#[derive(Clone, Copy, Debug)]
pub struct RequestRef {
    pub client: usize,
    pub request_id: u64,
}

/// A local read and its result. The read need not be linearizable, but must not show an older state
/// than the previous read from the same process.
#[derive(Clone, Copy, Debug)]
pub struct LocalRead {
    pub node: NodeId,
    pub boot: u64,
    pub register: u32,
    pub value: u64,
    pub revision: u64,
}

#[derive(Clone, Copy, Debug)]
enum State {
    Idle,
    /// A request is pending. `operation` is its position in the history, or `None` for a local
    /// read.
    Waiting {
        operation: Option<usize>,
        request: Request,
        deadline: Nanos,
    },
    /// The outcome is unknown. The client will retry the request on a randomly chosen node.
    Retrying {
        operation: Option<usize>,
        request: Request,
    },
}

struct Client {
    state: State,
    /// The node that gets the next request. The client keeps using a node as long as that node
    /// responds.
    node: NodeId,
    /// The sequence number of the client's last write.
    sequence: u64,
}

/// The workload parameters of the clients in one world.
#[derive(Default)]
pub struct ClientOptions {
    pub count: usize,
    pub register_count: u32,
    pub read_chance: f64,
    pub swap_chance: f64,
    pub local_read_chance: f64,
    /// The longest pause between operations.
    pub think_time_us: u64,
    pub timeout: Nanos,
    /// The probability that a write with an unknown outcome is retried. If it is above 0, every
    /// write carries its client's session, so that the server can detect retries.
    pub retry_chance: f64,
}

impl ClientOptions {
    /// Draws the parameters, including the number of clients if `count` is `None`.
    pub fn random(rng: &mut Rng, count: Option<usize>) -> ClientOptions {
        ClientOptions {
            count: count.unwrap_or_else(|| rng.between(4, 24) as usize),
            register_count: rng.between(1, 6) as u32,
            read_chance: 0.1 + 0.6 * rng.next_f64(),
            swap_chance: rng.next_f64(),
            local_read_chance: 0.3 * rng.next_f64(),
            think_time_us: 1 << rng.between(2, 14),
            timeout: Nanos::from_millis(rng.between(200, 2_000)),
            retry_chance: if rng.chance(0.5) { rng.next_f64() } else { 0.0 },
        }
    }
}

#[derive(Default)]
pub struct Clients {
    clients: Vec<Client>,
    pub options: ClientOptions,
    /// In the fault phase, clients start no operations before this time.
    pub paused_until: Nanos,
    rng: Rng,
    next_value: u64,
    last_request_id: u64,
    /// The positions in `history` of the operations that were sent more than once.
    retried_ops: BTreeSet<usize>,
    /// The values of rejected writes.
    rejected_values: BTreeSet<u64>,
    /// The last value that any client saw in each register. Compare-and-swap operations use it as
    /// their expected value, so that some of them succeed.
    seen_values: Vec<u64>,
    pub history: Vec<Operation>,
    pub local_reads: Vec<LocalRead>,
    /// The number of operations that received a response.
    pub acked_count: u64,
    /// The number of operations whose outcome stayed unknown.
    pub unknown_count: u64,
    /// The number of write retries.
    pub retry_count: u64,
}

impl Clients {
    pub fn new(mut rng: Rng, options: ClientOptions, nodes: &[NodeId]) -> Clients {
        let clients = (0..options.count)
            .map(|_| Client { state: State::Idle, node: *rng.pick(nodes), sequence: 0 })
            .collect();
        Clients {
            clients,
            seen_values: vec![0; options.register_count as usize],
            options,
            rng,
            ..Clients::default()
        }
    }

    pub fn len(&self) -> usize {
        self.clients.len()
    }

    /// Runs one step of a client, which sends a request, keeps waiting or times out. Returns the
    /// request, if any, and the time of the next step.
    pub fn step(
        &mut self,
        now: Nanos,
        client: usize,
        nodes: &[NodeId],
    ) -> (Option<Request>, Nanos) {
        let think_time = Nanos(1_000 * self.rng.between(1, self.options.think_time_us.max(1)));
        let (operation, request) = match self.clients[client].state {
            State::Waiting { deadline, .. } if now < deadline => return (None, deadline),
            State::Waiting { .. } => {
                self.abandon_request(client, nodes);
                return (None, now.plus(think_time));
            }
            State::Retrying { operation, request } => {
                self.last_request_id += 1;
                self.retry_count += 1;
                (
                    operation,
                    Request {
                        request_id: self.last_request_id,
                        node: self.clients[client].node,
                        ..request
                    },
                )
            }
            State::Idle => {
                let request = self.random_request(client);
                ((!request.is_local).then(|| self.record_operation(now, &request)), request)
            }
        };

        let deadline = now.plus(self.options.timeout);
        self.clients[client].state = State::Waiting { operation, request, deadline };
        (Some(request), deadline)
    }

    /// Adds an unfinished operation to the history, and returns its position.
    fn record_operation(&mut self, now: Nanos, request: &Request) -> usize {
        let client = request.client as u32;
        let register = request.register;
        self.history.push(Operation {
            client,
            register,
            request: request.op,
            start: now.0,
            end: None,
            reply: None,
        });
        self.history.len() - 1
    }

    fn random_request(&mut self, client: usize) -> Request {
        let register = self.rng.below(u64::from(self.options.register_count)) as u32;
        self.last_request_id += 1;
        let request_id = self.last_request_id;
        let node = self.clients[client].node;

        if self.rng.chance(self.options.read_chance) {
            let is_local = self.rng.chance(self.options.local_read_chance);
            return Request {
                client,
                request_id,
                node,
                register,
                op: RegisterOp::Read,
                is_local,
                sequence: 0,
            };
        }

        self.next_value += 1;
        let to = self.next_value;
        let op = match self.rng.chance(self.options.swap_chance) {
            true => RegisterOp::CompareAndSwap { from: self.seen_values[register as usize], to },
            false => RegisterOp::Write(to),
        };
        let sequence =
            if self.options.retry_chance > 0.0 { self.clients[client].sequence + 1 } else { 0 };
        self.clients[client].sequence = sequence;
        Request { client, request_id, node, register, op, is_local: false, sequence }
    }

    /// Stops waiting for a response. The client either retries the request, or leaves the operation
    /// unfinished in the history.
    fn abandon_request(&mut self, client: usize, nodes: &[NodeId]) {
        let State::Waiting { operation, request, .. } = self.clients[client].state else { return };
        self.switch_node(client, nodes);
        if request.sequence > 0 && self.rng.chance(self.options.retry_chance) {
            self.retried_ops.extend(operation);
            self.clients[client].state = State::Retrying { operation, request };
        } else {
            self.unknown_count += u64::from(operation.is_some());
        }
    }

    fn switch_node(&mut self, client: usize, nodes: &[NodeId]) {
        self.clients[client].state = State::Idle;
        self.clients[client].node = *self.rng.pick(nodes);
    }

    /// Makes the client idle if it is waiting for the request `target`. Returns the operation's
    /// position in the history, and the request.
    fn complete_request(&mut self, target: RequestRef) -> Option<(Option<usize>, Request)> {
        let state = &mut self.clients[target.client].state;
        match *state {
            State::Waiting { operation, request, .. }
                if request.request_id == target.request_id =>
            {
                *state = State::Idle;
                Some((operation, request))
            }
            _ => None,
        }
    }

    /// Records a response with the register's previous value and the new revision. Returns false if
    /// the request was abandoned.
    pub fn on_reply(
        &mut self,
        now: Nanos,
        target: RequestRef,
        boot: u64,
        previous: u64,
        revision: u64,
    ) -> bool {
        let Some((operation, request)) = self.complete_request(target) else { return false };
        self.seen_values[request.register as usize] = match request.op {
            RegisterOp::Write(to) => to,
            RegisterOp::CompareAndSwap { from, to } if from == previous => to,
            _ => previous,
        };

        match operation {
            Some(operation) => {
                self.history[operation].end = Some(now.0);
                self.history[operation].reply = Some(Reply { previous: Some(previous), revision });
                self.acked_count += 1;
            }
            None => {
                let node = request.node;
                let register = request.register;
                let value = previous;
                self.local_reads.push(LocalRead { node, boot, register, value, revision });
            }
        }
        true
    }

    /// Records that a write was rejected because no majority has disk space. Returns false if the
    /// request was abandoned.
    pub fn on_disk_full(&mut self, target: RequestRef) -> bool {
        let Some((_, request)) = self.complete_request(target) else { return false };
        if let RegisterOp::Write(to) | RegisterOp::CompareAndSwap { to, .. } = request.op {
            self.rejected_values.insert(to);
        }
        true
    }

    /// Checks that no client has read the value of a rejected write.
    pub fn check_rejected_writes(&self) -> Result<()> {
        let seen_values = self.history.iter().filter_map(|op| op.reply?.previous);
        for value in seen_values.chain(self.local_reads.iter().map(|read| read.value)) {
            ensure!(
                !self.rejected_values.contains(&value),
                "a read returned {value}, whose write was rejected"
            );
        }
        Ok(())
    }

    /// Handles an accepted request whose response will never arrive. Returns true if the client was
    /// waiting for that response.
    pub fn on_unknown_outcome(&mut self, target: RequestRef, nodes: &[NodeId]) -> bool {
        if !self.is_waiting_for(target) {
            return false;
        }
        self.abandon_request(target.client, nodes);
        true
    }

    /// Handles a request that the node did not accept, and that therefore had no effect.
    pub fn on_rejected(&mut self, client: usize, nodes: &[NodeId]) {
        let State::Waiting { operation, request, .. } = self.clients[client].state else { return };
        self.switch_node(client, nodes);

        match operation {
            // This was a retry, and the outcome of the earlier attempt is still unknown.
            Some(operation) if self.retried_ops.contains(&operation) => {
                self.clients[client].state =
                    State::Retrying { operation: Some(operation), request };
            }
            Some(operation) => {
                assert_eq!(
                    operation + 1,
                    self.history.len(),
                    "only a request that was just sent is rejected"
                );
                self.history.pop();
            }
            None => {}
        }
    }

    /// Whether the client still waits for this request.
    pub fn is_waiting_for(&self, target: RequestRef) -> bool {
        let state = self.clients[target.client].state;
        matches!(state, State::Waiting { request, .. } if request.request_id == target.request_id)
    }

    /// Whether this client has a pending operation.
    pub fn is_waiting(&self, client: usize) -> bool {
        !matches!(self.clients[client].state, State::Idle)
    }

    /// Checks that local reads return written values, and that their revisions never decrease
    /// within one process.
    pub fn check_local_reads(&self) -> Result<()> {
        let mut last_revisions: BTreeMap<(NodeId, u64), u64> = BTreeMap::new();
        let writes = self.history.iter().filter_map(|op| match op.request {
            RegisterOp::Write(to) | RegisterOp::CompareAndSwap { to, .. } => Some((to, op)),
            RegisterOp::Read => None,
        });
        let writes: BTreeMap<u64, &Operation> = writes.collect();

        for read in &self.local_reads {
            let previous_revision = last_revisions.entry((read.node, read.boot)).or_default();
            ensure!(
                read.revision >= *previous_revision,
                "a local read went back in time: revision {previous_revision}, then {read:?}"
            );
            *previous_revision = read.revision;

            if read.value == 0 {
                continue;
            }
            let write = writes
                .get(&read.value)
                .with_context(|| format!("a read shows an unwritten value: {read:?}"))?;
            let is_future_write = write.reply.is_some_and(|reply| reply.revision > read.revision);
            if write.register != read.register || is_future_write {
                bail!("a local read shows another register or a later write: {read:?}, {write:?}");
            }
        }
        Ok(())
    }
}

/// The pending requests of one virtual edge, which stands in for an edge stage of one server
/// process.
#[derive(Debug, Default)]
pub struct InFlight {
    pub origin: Origin,
    /// The sequence number of the next command.
    pub next_sequence: u64,
    pub commands: BTreeMap<u64, RequestRef>,
    pub reads: BTreeMap<u64, RequestRef>,
    next_tag: u64,
    pub stale_writes: StaleWrites,
}

impl InFlight {
    pub fn new(node: NodeId, edge_id: u8, boot: BootCount) -> InFlight {
        InFlight {
            origin: Origin::new(node, edge_id, boot),
            next_sequence: 1,
            next_tag: 1,
            ..InFlight::default()
        }
    }

    /// Records a read, and returns its tag.
    pub fn begin_read(&mut self, request: &Request) -> u64 {
        let tag = self.next_tag;
        self.next_tag += 1;
        self.reads.insert(tag, request.reference());
        tag
    }

    /// Records a write, and returns its sequence number.
    pub fn begin_write(&mut self, request: &Request) -> u64 {
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.commands.insert(sequence, request.reference());
        sequence
    }

    /// All pending requests. They get no response if the process dies.
    pub fn pending_requests(&self) -> impl Iterator<Item = RequestRef> {
        self.commands.values().chain(self.reads.values()).copied()
    }
}
