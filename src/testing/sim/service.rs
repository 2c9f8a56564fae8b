//! Passes the requests of the register realm's clients to the nodes, and returns the responses to
//! the clients.

use anyhow::{Result, bail};
use quorate_api::register::Reply;
use quorate_base::{Nanos, NodeId};
use quorate_pipeline::message::{EdgeOut, Outcomes};

use crate::clients::{InFlight, RequestRef};
use crate::environment::Environment;
use crate::event::Event;
use crate::host::Process;
use crate::phases::Phase;

/// Runs one step of a client. `are_writes_paused` is set while a script forbids writes.
pub fn step_client(env: &mut Environment, client: usize, are_writes_paused: bool) {
    if !env.clients.is_waiting(client) {
        if env.phase() >= Phase::Converging {
            return;
        }
        if let Some(pause_ms) = pause_before_operation(env, are_writes_paused) {
            return env.schedule(Nanos::from_millis(pause_ms), Event::Client(client));
        }
    }

    let now = env.now();
    let members = env.cluster.members();
    let (request, next_step_at) = env.clients.step(now, client, &members);
    if let Some(request) = request {
        let host = &mut env.cluster[request.node];
        let is_accepted = !host.scheduler.is_paused(now)
            && host.process.as_mut().is_some_and(|process| process.submit(&request));
        if !is_accepted {
            env.clients.on_rejected(client, &members);
            return env.schedule(Nanos::from_millis(20), Event::Client(client));
        }
        env.wake(request.node, Nanos(2_000));
    }

    env.timeline.schedule_at(next_step_at, Event::Client(client));
}

/// How many milliseconds an idle client must wait, or `None` if it may start an operation now.
fn pause_before_operation(env: &mut Environment, are_writes_paused: bool) -> Option<u64> {
    let has_enough_acks = match env.phase() {
        Phase::Script => return Some(500),
        Phase::Faults => env.clients.acked_count >= 2 * env.swarm.ops_min,
        _ => env.has_enough_acks(),
    };

    if are_writes_paused {
        return Some(100);
    }
    if env.now() < env.clients.paused_until && env.is_fault_phase() {
        return Some(20);
    }

    // Clients slow down once enough operations have been acknowledged for this phase.
    (has_enough_acks && env.timeline.rng().chance(0.9)).then_some(100)
}

/// Notes which writes have become stale, after a turn of `node`.
pub fn track_stale_writes(env: &mut Environment, node: NodeId, is_idle: bool) {
    let host = &mut env.cluster[node];
    let now = host.clock.local(env.timeline.now());
    let Some(process) = &mut host.process else { return };
    let has_leader = process.replica().leader().is_some();

    for edge in &mut process.in_flight {
        if has_leader {
            edge.stale_writes.on_leader_known();
        } else if is_idle {
            let timeout = env.swarm.proposal_timeout;
            edge.stale_writes.on_idle_without_leader(now, edge.next_sequence, timeout);
        }
    }
}

/// Handles the responses that a node has sent to its virtual edges, which stand in for the edge
/// stages (see `clients`).
pub fn collect_responses(env: &mut Environment, node: NodeId) {
    let Some(process) = &mut env.cluster[node].process else { return };
    let responses = Responses::receive(process);

    let result = responses.check(node).and_then(|()| responses.deliver(env, node));
    env.fail_on_error(result);
}

/// What a node has told its virtual edges in one turn.
#[derive(Default)]
struct Responses {
    completed_requests: Vec<(RequestRef, Option<Reply>)>,
    /// The requests that will never get a response.
    lost_requests: Vec<RequestRef>,
    /// The first write that has an outcome although its edge has not issued it.
    unissued_sequence: Option<u64>,
    /// The last write that was applied although it had expired.
    stale_sequence: Option<u64>,
}

impl Responses {
    fn receive(process: &mut Process) -> Responses {
        let mut responses = Responses::default();
        for (in_flight, channels) in process.in_flight.iter_mut().zip(&mut process.edges) {
            while let Some(message) =
                channels.from_apply.try_recv().or_else(|| channels.from_order.try_recv())
            {
                match message {
                    EdgeOut::Serving(is_serving) => process.is_serving = is_serving,
                    EdgeOut::MemberChangeResult { tag, outcome } => {
                        process.change_results.push((tag, outcome));
                    }
                    message => responses.on_message(in_flight, message),
                }
            }
        }
        responses
    }

    fn on_message(&mut self, in_flight: &mut InFlight, message: EdgeOut) {
        match message {
            EdgeOut::Outcomes(outcomes) => self.on_outcomes(in_flight, &outcomes),
            EdgeOut::ReadResponses(responses) => {
                for (tag, reply) in decode_replies(&responses.items, &responses.bytes) {
                    let request = in_flight.reads.remove(&tag);
                    self.completed_requests.extend(request.map(|request| (request, reply)));
                }
            }
            EdgeOut::ReadsFailed(tags) => {
                let failed_reads = tags.iter().filter_map(|tag| in_flight.reads.remove(tag));
                self.lost_requests.extend(failed_reads);
            }
            EdgeOut::OutcomesUnknown { below_sequence } => {
                let unknown = in_flight.commands.extract_if(..below_sequence, |_, _| true);
                self.lost_requests.extend(unknown.map(|(_, request)| request));
            }
            _ => {}
        }
    }

    fn on_outcomes(&mut self, in_flight: &mut InFlight, outcomes: &Outcomes) {
        for (sequence, reply) in decode_replies(&outcomes.items, &outcomes.replies) {
            if sequence >= in_flight.next_sequence {
                self.unissued_sequence.get_or_insert(sequence);
            }
            let is_applied = matches!(reply, Some(Reply::Done { .. }));
            if is_applied && in_flight.stale_writes.contains(sequence) {
                self.stale_sequence = Some(sequence);
            }

            let request = in_flight.commands.remove(&sequence);
            self.completed_requests.extend(request.map(|request| (request, reply)));
        }

        let expired = in_flight.commands.extract_if(..=outcomes.last_expired, |_, _| true);
        self.lost_requests.extend(expired.map(|(_, request)| request));
    }

    fn check(&self, node: NodeId) -> Result<()> {
        if let Some(sequence) = self.unissued_sequence {
            bail!("11: node {node} has an outcome for write {sequence}, which it never issued");
        }
        if let Some(sequence) = self.stale_sequence {
            bail!("14: node {node} has applied write {sequence}, which had expired");
        }
        Ok(())
    }

    fn deliver(self, env: &mut Environment, node: NodeId) -> Result<()> {
        for (request, reply) in self.completed_requests {
            deliver_reply(env, node, request, reply)?;
        }

        let members = env.cluster.members();
        for request in self.lost_requests {
            if env.clients.on_unknown_outcome(request, &members) {
                env.schedule(Nanos::from_millis(1), Event::Client(request.client));
            }
        }
        Ok(())
    }
}

/// Passes a reply to its client, and schedules the client's next step.
fn deliver_reply(
    env: &mut Environment,
    node: NodeId,
    request: RequestRef,
    reply: Option<Reply>,
) -> Result<()> {
    match reply {
        Some(Reply::Done { previous, revision }) => {
            let boot = env.cluster[node].boot;
            if env.clients.on_reply(env.timeline.now(), request, boot, previous, revision) {
                let think_time_us =
                    env.timeline.rng().between(1, env.clients.options.think_time_us);
                env.schedule(Nanos(1_000 * think_time_us), Event::Client(request.client));
            }
        }
        Some(Reply::DiskFull) => {
            if env.clients.on_disk_full(request) {
                env.stats.rejected_disk_full += 1;
                env.schedule(Nanos::from_millis(5), Event::Client(request.client));
            }
        }
        // An abandoned request was applied after the client's next request.
        Some(Reply::Stale) if !env.clients.is_waiting_for(request) => {}
        _ => bail!("node {node} responded to client {} with {reply:?}", request.client),
    }
    Ok(())
}

/// Decodes consecutive replies. Each item has the id of a request and the offset in `bytes` at
/// which its reply ends.
fn decode_replies(
    items: &[(u64, u32)],
    bytes: &[u8],
) -> impl Iterator<Item = (u64, Option<Reply>)> {
    let mut start = 0;
    items.iter().map(move |&(id, end)| {
        let range = std::mem::replace(&mut start, end as usize)..end as usize;
        (id, Reply::decode(&bytes[range]))
    })
}
