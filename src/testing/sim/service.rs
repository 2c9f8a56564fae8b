//! Passes the requests of the register realm's clients to the nodes, and returns the responses to
//! the clients.

use quorate_base::{Nanos, NodeId};
use quorate_pipeline::message::EdgeOut;
use quorate_api::register::Reply;

use crate::clients::RequestRef;
use crate::phases::Phase;
use crate::world::{Event, World};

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

impl World {
    /// Notes which writes have become stale, after a turn of `node`.
    pub(super) fn track_stale_writes(&mut self, node: NodeId, is_idle: bool) {
        let machine = &mut self.machines[node];
        let now = machine.clock.local(self.now);
        let Some(process) = &mut machine.process else { return };
        let has_leader = process.replica().leader().is_some();

        for edge in &mut process.in_flight {
            if has_leader {
                edge.stale_writes.on_leader_known();
            } else if is_idle {
                edge.stale_writes.on_idle_without_leader(
                    now,
                    edge.next_sequence,
                    self.swarm.proposal_timeout,
                );
            }
        }
    }

    /// Handles the responses that a node has sent to its virtual edges, which stand in for the edge
    /// stages (see `clients`).
    pub(super) fn collect_responses(&mut self, node: NodeId) {
        let now = self.now;
        let machine = &mut self.machines[node];
        let boot = machine.boot;
        let Some(process) = &mut machine.process else { return };

        let mut completed_requests: Vec<(RequestRef, Option<Reply>)> = Vec::new();
        let mut lost_requests: Vec<RequestRef> = Vec::new();
        let mut unissued_sequence = None;
        let mut stale_sequence = None;
        for (in_flight, channels) in process.in_flight.iter_mut().zip(&mut process.edges) {
            while let Some(message) =
                channels.from_apply.try_recv().or_else(|| channels.from_order.try_recv())
            {
                match message {
                    EdgeOut::Outcomes(outcomes) => {
                        for (sequence, reply) in decode_replies(&outcomes.items, &outcomes.replies)
                        {
                            let is_unissued = sequence >= in_flight.next_sequence;
                            unissued_sequence =
                                unissued_sequence.or(is_unissued.then_some(sequence));
                            if matches!(reply, Some(Reply::Done { .. }))
                                && in_flight.stale_writes.contains(sequence)
                            {
                                stale_sequence = Some(sequence);
                            }
                            completed_requests.extend(
                                in_flight
                                    .commands
                                    .remove(&sequence)
                                    .map(|request| (request, reply)),
                            );
                        }
                        let expired =
                            in_flight.commands.extract_if(..=outcomes.last_expired, |_, _| true);
                        lost_requests.extend(expired.map(|(_, request)| request));
                    }
                    EdgeOut::ReadResponses(responses) => {
                        for (tag, reply) in decode_replies(&responses.items, &responses.bytes) {
                            completed_requests.extend(
                                in_flight.reads.remove(&tag).map(|request| (request, reply)),
                            );
                        }
                    }
                    EdgeOut::ReadsFailed(tags) => {
                        lost_requests
                            .extend(tags.iter().filter_map(|tag| in_flight.reads.remove(tag)));
                    }
                    EdgeOut::OutcomesUnknown { below_sequence } => {
                        let remaining_commands = in_flight.commands.split_off(&below_sequence);
                        lost_requests.extend(
                            std::mem::replace(&mut in_flight.commands, remaining_commands)
                                .into_values(),
                        );
                    }
                    EdgeOut::Serving(is_serving) => process.is_serving = is_serving,
                    EdgeOut::MemberChangeResult { tag, outcome } => {
                        process.change_results.push((tag, outcome))
                    }
                    _ => {}
                }
            }
        }

        if let Some(sequence) = unissued_sequence {
            return self.fail(format!(
                "11: node {node} has an outcome for write {sequence}, which it never issued"
            ));
        }
        if let Some(sequence) = stale_sequence {
            return self
                .fail(format!("14: node {node} has applied write {sequence}, which had expired"));
        }

        for (request_ref, outcome) in completed_requests {
            if outcome == Some(Reply::Stale) && !self.clients.is_waiting_for(request_ref) {
                continue; // An abandoned request was applied after the client's next request.
            }
            if outcome == Some(Reply::DiskFull) {
                if self.clients.on_disk_full(request_ref) {
                    self.stats.rejected_disk_full += 1;
                    self.schedule(Nanos::from_millis(5), Event::Client(request_ref.client));
                }
                continue;
            }
            let Some(Reply::Done { previous, revision }) = outcome else {
                return self.fail(format!(
                    "node {node} responded to client {} with {outcome:?}",
                    request_ref.client
                ));
            };
            if self.clients.on_reply(now, request_ref, boot, previous, revision) {
                let think_time =
                    Nanos(1_000 * self.rng.between(1, self.clients.options.think_time_us));
                self.schedule(think_time, Event::Client(request_ref.client));
            }
        }

        let member_nodes = self.machines.members();
        for request_ref in lost_requests {
            if self.clients.on_unknown_outcome(request_ref, &member_nodes) {
                self.schedule(Nanos::from_millis(1), Event::Client(request_ref.client));
            }
        }
    }

    pub(super) fn step_client(&mut self, client: usize) {
        if !self.clients.is_waiting(client) {
            let has_enough_acks = match self.phase {
                Phase::Faults => self.clients.acked_count >= 2 * self.swarm.ops_min,
                Phase::Healing => self.has_enough_acks(),
                Phase::Script => {
                    return self.schedule(Nanos::from_millis(500), Event::Client(client));
                }
                _ => return,
            };
            if self.are_writes_paused() {
                return self.schedule(Nanos::from_millis(100), Event::Client(client));
            }
            if self.now < self.clients_paused_until && self.is_fault_phase() {
                return self.schedule(Nanos::from_millis(20), Event::Client(client));
            }
            // Clients slow down once enough operations have been acknowledged for this phase.
            if has_enough_acks && self.rng.chance(0.9) {
                return self.schedule(Nanos::from_millis(100), Event::Client(client));
            }
        }
        let member_nodes = self.machines.members();
        let (request, next_step_at) = self.clients.step(self.now, client, &member_nodes);
        if let Some(request) = request {
            let machine = &mut self.machines[request.node];
            if machine.paused_until > self.now
                || !machine.process.as_mut().is_some_and(|process| process.submit(&request))
            {
                self.clients.on_rejected(client, &member_nodes);
                return self.schedule(Nanos::from_millis(20), Event::Client(client));
            }
            self.wake(request.node, Nanos(2_000));
        }
        self.schedule(Nanos(next_step_at.0.saturating_sub(self.now.0)), Event::Client(client));
    }
}
