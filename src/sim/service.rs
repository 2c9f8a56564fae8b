//! Passes the register clients' requests to the nodes, and the responses back.

use quorate_base::{Nanos, NodeId};
use quorate_pipeline::message::EdgeOut;
use quorate_realms::register::Reply;

use crate::clients::RequestRef;
use crate::phases::{OPS_MIN, Phase};
use crate::world::{Event, World};

impl World {
    /// Handles the messages that a node has sent to its virtual edges.
    pub(super) fn collect_responses(&mut self, node: NodeId) {
        let now = self.now;
        let machine = &mut self.machines[usize::from(node.0) - 1];
        let boot = machine.boot;
        let Some(process) = &mut machine.process else { return };
        let mut completed: Vec<(RequestRef, Option<Reply>)> = Vec::new();
        let mut lost_requests: Vec<RequestRef> = Vec::new();
        let mut unissued_sequence = None;
        for (in_flight, channels) in process.in_flight.iter_mut().zip(&mut process.edges) {
            while let Some(message) = channels.from_apply.try_recv().or_else(|| channels.from_order.try_recv()) {
                match message {
                    EdgeOut::Outcomes(outcomes) => {
                        let mut start = 0;
                        for (sequence, end) in outcomes.items {
                            let bytes = &outcomes.replies[start..end as usize];
                            start = end as usize;
                            unissued_sequence =
                                unissued_sequence.or((sequence >= in_flight.next_sequence).then_some(sequence));
                            completed.extend(
                                in_flight
                                    .commands
                                    .remove(&sequence)
                                    .map(|request_ref| (request_ref, Reply::decode(bytes))),
                            );
                        }
                    }
                    EdgeOut::ReadResponses(responses) => {
                        let mut start = 0;
                        for (tag, end) in responses.items {
                            let bytes = &responses.bytes[start..end as usize];
                            start = end as usize;
                            completed.extend(
                                in_flight.reads.remove(&tag).map(|request_ref| (request_ref, Reply::decode(bytes))),
                            );
                        }
                    }
                    EdgeOut::ReadsFailed(tags) => {
                        lost_requests.extend(tags.iter().filter_map(|tag| in_flight.reads.remove(tag)));
                    }
                    EdgeOut::OutcomesUnknown { below_sequence } => {
                        let remaining = in_flight.commands.split_off(&below_sequence);
                        lost_requests.extend(std::mem::replace(&mut in_flight.commands, remaining).into_values());
                    }
                    EdgeOut::Serving(serving) => process.serving = serving,
                    EdgeOut::MemberChangeResult { tag, verdict } => process.change_results.push((tag, verdict)),
                    _ => {}
                }
            }
        }
        if let Some(sequence) = unissued_sequence {
            return self
                .fail(format!("11: node {node} has an outcome for write {sequence}, which it has never issued"));
        }
        for (request_ref, outcome) in completed {
            if outcome == Some(Reply::Stale) && !self.clients.is_waiting_for(request_ref) {
                continue; // An abandoned request was applied after the client's next one.
            }
            if outcome == Some(Reply::DiskFull) {
                if self.clients.on_disk_full(request_ref) {
                    self.stats.rejected_disk_full += 1;
                    self.schedule(Nanos::from_millis(5), Event::Client(request_ref.client));
                }
                continue;
            }
            let Some(Reply::Done { previous, revision }) = outcome else {
                return self.fail(format!("node {node} responded to client {} with {outcome:?}", request_ref.client));
            };
            if self.clients.on_reply(now, request_ref, boot, previous, revision) {
                let remaining = Nanos(1_000 * self.rng.between(1, self.clients.options.think_time_us));
                self.schedule(remaining, Event::Client(request_ref.client));
            }
        }
        let endpoints = self.endpoints();
        for request_ref in lost_requests {
            if self.clients.on_unknown(request_ref, &endpoints) {
                self.schedule(Nanos::from_millis(1), Event::Client(request_ref.client));
            }
        }
    }

    pub(super) fn step_client(&mut self, client: usize) {
        if self.phase >= Phase::Converging && !self.clients.is_waiting(client) {
            return;
        }
        if self.are_writes_paused() && !self.clients.is_waiting(client) {
            return self.schedule(Nanos::from_millis(100), Event::Client(client));
        }
        if self.now < self.quiet_until && self.is_fault_phase() && !self.clients.is_waiting(client) {
            return self.schedule(Nanos::from_millis(20), Event::Client(client));
        }
        let has_enough_acks = match self.phase {
            Phase::Faults => self.clients.acked >= 2 * OPS_MIN,
            _ => self.has_enough_acks(),
        };
        if has_enough_acks && !self.clients.is_waiting(client) && self.rng.chance(0.9) {
            // Clients slow down once the run has enough responses.
            return self.schedule(Nanos::from_millis(100), Event::Client(client));
        }
        let endpoints = self.endpoints();
        let (request, next_step_at) = self.clients.step(self.now, client, &endpoints);
        if let Some(request) = request {
            let now = self.now;
            let machine = self.machine(request.node);
            let is_submitted =
                machine.paused_until <= now && machine.process.as_mut().is_some_and(|process| process.submit(&request));
            if is_submitted {
                self.wake(request.node, Nanos(2_000));
            } else {
                self.clients.on_rejected(client, &endpoints);
                return self.schedule(Nanos::from_millis(20), Event::Client(client));
            }
        }
        self.schedule(Nanos(next_step_at.0.saturating_sub(self.now.0)), Event::Client(client));
    }
}
