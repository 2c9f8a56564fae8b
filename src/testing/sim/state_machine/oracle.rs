//! Compares the responses of the state machine with each other, and with its final state.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use quorate_api::Machine;
use quorate_base::{Nanos, NodeId};
use quorate_state_machine::wire::{Kind, Status};

use super::tickets::{self, COUNT_QUERY, REALM};

#[derive(Debug)]
pub struct Request {
    /// Unique in the run.
    pub id: u64,
    pub kind: Kind,
    pub sent_at: Nanos,
    /// The lowest number with which the state machine may reply.
    reply_min: u64,
}

/// What the client of a command knows about it.
#[derive(Clone, Copy)]
enum Outcome {
    Unknown,
    Refused,
    Acknowledged { ticket: u64 },
}

#[derive(Default)]
pub struct Oracle {
    last_id: u64,
    /// The highest ticket that any response has shown.
    seen_ticket: u64,
    /// All commands that were sent, by id.
    outcomes: BTreeMap<u64, Outcome>,
}

impl Oracle {
    /// Records a new request. `own_ticket` is the last ticket that its connection has received.
    pub fn begin(&mut self, kind: Kind, now: Nanos, own_ticket: u64) -> Request {
        self.last_id += 1;
        if kind == Kind::Command {
            self.outcomes.insert(self.last_id, Outcome::Unknown);
        }

        let reply_min = match kind {
            Kind::Command => self.seen_ticket + 1,
            Kind::Query => self.seen_ticket,
            Kind::LocalQuery => own_ticket,
        };
        Request { id: self.last_id, kind, sent_at: now, reply_min }
    }

    /// Invariant 12: a request reflects the responses that preceded it.
    pub fn on_response(&mut self, request: &Request, status: Status, body: &[u8]) -> Result<()> {
        let outcome = match status {
            Status::Done => {
                let ticket = tickets::number(body);
                ensure!(ticket >= request.reply_min, "12: {request:?} got the reply {ticket}");
                self.seen_ticket = self.seen_ticket.max(ticket);
                Outcome::Acknowledged { ticket }
            }
            Status::OutcomeUnknown => Outcome::Unknown,
            _ => Outcome::Refused,
        };

        if request.kind == Kind::Command {
            self.outcomes.insert(request.id, outcome);
        }
        Ok(())
    }

    /// Invariants 5 and 11: a member has applied each acknowledged command, no refused one, and
    /// none twice.
    pub fn check_state(&self, node: NodeId, machine: &Machine) -> Result<()> {
        let mut applied_count = 0;
        for (id, outcome) in &self.outcomes {
            let stored = read_number(machine, &id.to_le_bytes());
            applied_count += u64::from(stored > 0);

            let expected = match *outcome {
                Outcome::Unknown => continue,
                Outcome::Refused => 0,
                Outcome::Acknowledged { ticket } => ticket,
            };
            ensure!(
                stored == expected,
                "5: command {id} has ticket {stored} on node {node}, and {expected} at its client"
            );
        }

        let ticket_count = read_number(machine, COUNT_QUERY);
        ensure!(
            ticket_count == applied_count,
            "11: node {node} has issued {ticket_count} tickets for {applied_count} commands"
        );
        Ok(())
    }
}

fn read_number(machine: &Machine, query: &[u8]) -> u64 {
    let mut reply = Vec::new();
    machine.read(REALM, query, &mut reply);
    tickets::number(&reply)
}
