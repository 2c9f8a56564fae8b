//! Applies a command, and sends its changes and its outcome to the edges.

use std::sync::Arc;

use quorate_base::{Index, work};
use quorate_realms::machine::ApplyResult;
use quorate_realms::{ApplyContext, reject};
use quorate_tables::{Command, Envelope, RealmId};

use super::{Apply, reads};
use crate::message::{ApplyError, EdgeOut};

impl Apply {
    /// Applies one command and collects its changes and its outcome. Returns false if the command
    /// needs another turn.
    pub(super) fn apply_command(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
    ) -> Result<bool, ApplyError> {
        let Envelope { origin, sequence, realm, .. } = command.envelope;
        let edge_index = usize::from(origin.edge_id());
        let is_local = origin.node() == self.node_id
            && origin.boot() == self.boot
            && edge_index < self.outcomes.len();
        // A long command of the tree blocks the reads of this stage. The edges serve local reads
        // from views meanwhile.
        let is_tree = realm == RealmId::Tree as u8;
        if is_tree
            && !self.cursor.is_in_progress
            && self.machine.tree().may_take_long(command)
            && self.has_output_capacity()
        {
            self.send_outcomes(ctx.index);
            self.send_views(|_| true);
            self.has_sent_early = true;
        } else if !self.cursor.is_in_progress {
            self.machine.close_views();
        }
        let is_new =
            match self.machine.unshared_mut().apply(ctx, command, is_local, &mut self.effects)? {
                ApplyResult::Pending => {
                    self.cursor.turn_count += 1;
                    self.longest_command_turns =
                        self.longest_command_turns.max(self.cursor.turn_count + 1);
                    return Ok(false);
                }
                ApplyResult::Done => true,
                // A duplicate of a command that has already produced its outcome.
                ApplyResult::Dropped(_) => false,
            };
        self.machine.close_views();
        self.has_first_command |= is_new && sequence == 1;
        let command_bytes =
            command.payload.len() + self.effects.changes.len() + self.effects.reply.len();
        if command_bytes > self.largest_command.1 {
            self.largest_command = (self.largest_command.0, command_bytes, command.envelope);
        }
        if !self.effects.changes.is_empty() {
            self.changes.bytes.extend_from_slice(&self.effects.changes);
            self.changes.items.push((realm, self.changes.bytes.len() as u32));
        }
        if is_local && is_new {
            let outcomes = &mut self.outcomes[edge_index];
            if reject::is_expired(command) {
                outcomes.last_expired = sequence;
            } else {
                outcomes.replies.extend_from_slice(&self.effects.reply);
                outcomes.items.push((sequence, outcomes.replies.len() as u32));
            }
            match self.applied_sequences.iter_mut().find(|entry| usize::from(entry.0) == edge_index)
            {
                Some(entry) => entry.1 = sequence,
                None => self.applied_sequences.push((edge_index as u8, sequence)),
            }
            self.deferred_reads[edge_index].advance_to(sequence);
            if self.deferred_reads[edge_index].has_ready() {
                self.send_outcomes(ctx.index);
                self.serve_ready_reads(edge_index);
                self.has_sent_early = true;
            }
        }
        Ok(true)
    }

    /// Sends the collected changes and outcomes to the edges, in at most one message per edge. The
    /// edge delivers the changes first.
    pub(super) fn send_outcomes(&mut self, index: Index) {
        self.publish_live_status();
        let changes = Arc::new(std::mem::take(&mut self.changes));
        for ((tx, _), outcomes) in self.channels.edges.iter_mut().zip(&mut self.outcomes) {
            if outcomes.items.is_empty() && outcomes.last_expired == 0 && changes.items.is_empty() {
                continue;
            }
            let item_count = outcomes.items.len();
            let reply_bytes = outcomes.replies.len();
            let mut message = std::mem::take(outcomes);
            message.index = index;
            message.changes = changes.clone();
            tx.send(EdgeOut::Outcomes(message));
            // Preallocate the buffers, because the next message is likely to be about as large as
            // this one.
            outcomes.items.reserve(item_count);
            outcomes.replies.reserve(reply_bytes.min(reads::MESSAGE_BYTES));
        }
    }

    /// The most work that a command of several turns has taken, in the unit of
    /// `quorate_base::work`.
    pub fn longest_command_work(&self) -> usize {
        self.longest_command_turns * work::TURN_BUDGET
    }
}
