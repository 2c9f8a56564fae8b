//! Delivers a message from the apply stage to the sessions.

use quorate_api::door::{Outcome, ReadResult};

use super::clients::Clients;
use crate::message::{Outcomes, ReadResponses, Section};

/// A message, and how much of it is delivered. One change may affect thousands of sessions, so
/// delivery can span several turns.
pub enum Delivery {
    Outcomes { message: Outcomes, next_section: usize, delivered: Section },
    Responses { message: ReadResponses, next_item: usize },
}

impl Delivery {
    pub fn of_outcomes(message: Outcomes) -> Delivery {
        Delivery::Outcomes { message, next_section: 0, delivered: Section::default() }
    }

    pub fn of_responses(message: ReadResponses) -> Delivery {
        Delivery::Responses { message, next_item: 0 }
    }

    /// Delivers as much as this turn's work limit allows. Returns true once all is delivered.
    pub fn advance(&mut self, clients: &mut Clients) -> bool {
        match self {
            Delivery::Outcomes { message, next_section, delivered } => {
                while let Some(end) = message.section(*next_section) {
                    if !deliver_section(clients, message, delivered, end) {
                        return false;
                    }
                    *next_section += 1;
                }

                clients.fail_writes_below(message.last_expired + 1);
                true
            }
            Delivery::Responses { message, next_item } => {
                deliver_responses(clients, message, next_item, message.items.len())
            }
        }
    }
}

fn deliver_section(
    clients: &mut Clients,
    message: &Outcomes,
    delivered: &mut Section,
    end: Section,
) -> bool {
    deliver_changes(clients, message, &mut delivered.changes, end.changes)
        && deliver_outcomes(clients, message, &mut delivered.outcomes, end.outcomes)
        && deliver_responses(clients, &message.responses, &mut delivered.responses, end.responses)
}

fn deliver_changes(
    clients: &mut Clients,
    outcomes: &Outcomes,
    index: &mut usize,
    count: usize,
) -> bool {
    let Clients { doors, connections, .. } = clients;
    let items = &outcomes.changes.items[..count];
    while let Some(&(realm, end)) = items.get(*index) {
        if connections.work.is_budget_spent() {
            return false;
        }

        let changes = &outcomes.changes.bytes[start_offset(items, *index)..end as usize];
        if !doors.on_changes(outcomes.index, realm, changes, connections) {
            return false;
        }
        *index += 1;
    }
    true
}

fn deliver_outcomes(
    clients: &mut Clients,
    outcomes: &Outcomes,
    index: &mut usize,
    count: usize,
) -> bool {
    while let Some(&(sequence, end)) = outcomes.items[..count].get(*index) {
        if clients.connections.work.is_budget_spent() {
            return false;
        }

        let reply = &outcomes.replies[start_offset(&outcomes.items, *index)..end as usize];
        let cost = outcomes.costs.get(*index).copied().unwrap_or_default();
        *index += 1;
        if sequence < clients.oldest_write() {
            continue; // A duplicate after a leader change. The client already has its response.
        }

        // The apply stage applies an edge's commands without gaps. If an outcome is missing, the
        // command has expired, or this node has received its effect as part of a peer's checkpoint.
        clients.fail_writes_below(sequence);
        clients.complete_write(sequence, Outcome::Done { index: outcomes.index, reply }, cost);
    }
    true
}

fn deliver_responses(
    clients: &mut Clients,
    responses: &ReadResponses,
    index: &mut usize,
    count: usize,
) -> bool {
    while let Some(&(tag, end)) = responses.items[..count].get(*index) {
        if clients.connections.work.is_budget_spent() {
            return false;
        }

        let bytes = &responses.bytes[start_offset(&responses.items, *index)..end as usize];
        let result = match responses.view(*index) {
            Some(view) => ReadResult::View(view, bytes),
            None if responses.is_exhausted(*index) => ReadResult::Exhausted,
            None => ReadResult::Reply(bytes),
        };
        let cost = responses.costs.get(*index).copied().unwrap_or_default();
        *index += 1;
        clients.complete_metered_read(tag, result, cost);
    }
    true
}

/// Returns an item's start offset. Items store only their end offsets.
fn start_offset<T>(items: &[(T, u32)], index: usize) -> usize {
    let Some(previous) = index.checked_sub(1) else { return 0 };
    let (_, previous_end) = items[previous];
    previous_end as usize
}
