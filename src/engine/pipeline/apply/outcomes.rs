//! Runs commands, and sends their changes and their outcomes to the edges.

use std::mem::{replace, take};
use std::sync::Arc;

use quorate_api::{ApplyContext, ApplyResult, Effects, HaltError, Machine, reject};
use quorate_base::meter::{Cost, Meter, Rate};
use quorate_base::{BootCount, Index, NodeId, Origin, work};
use quorate_tables::{Command, Envelope};

use super::context::Context;
use super::memory_use::CachedMemoryUse;
use super::queries::MESSAGE_BYTES;
use crate::message::{ApplyOut, Changes, EdgeOut, Outcomes, ReadResponses, Section};

/// Changes up to this size are never discarded.
const CHANGE_BYTES_MIN: u64 = 1 << 20;

/// The output of the commands that were applied since the last message to the edges. Every edge
/// gets all changes, but only the outcomes of its own commands.
pub(super) struct OutcomeCollector {
    node_id: NodeId,
    boot: BootCount,
    /// The output of the last command.
    effects: Effects,
    /// The meter of the unfinished command, or of the next one.
    meter: Meter,
    /// The work and the output of that command that earlier turns have counted.
    counted_work: usize,
    counted_bytes: usize,
    /// The work of all commands since the last call of `take_work`.
    work: usize,
    changes: Changes,
    /// Indexed by edge id.
    outcomes: Vec<Outcomes>,
    /// For each edge, the last sequence number applied since the previous report to the order
    /// stage.
    applied_sequences: Vec<(u8, u64)>,
    memory_use: CachedMemoryUse,
    has_first_command: bool,
    /// Whether the unfinished command has lost some of its changes.
    has_lost_changes: bool,
}

impl OutcomeCollector {
    pub fn new(node_id: NodeId, boot: BootCount, edge_count: usize) -> OutcomeCollector {
        OutcomeCollector {
            node_id,
            boot,
            effects: Effects::default(),
            meter: Meter::for_command(),
            counted_work: 0,
            counted_bytes: 0,
            work: 0,
            changes: Changes::default(),
            outcomes: (0..edge_count).map(|_| Outcomes::default()).collect(),
            applied_sequences: Vec::new(),
            memory_use: CachedMemoryUse::default(),
            has_first_command: false,
            has_lost_changes: false,
        }
    }

    /// Whether the origin is an edge of this process.
    #[inline]
    fn is_local(&self, origin: Origin) -> bool {
        origin.node() == self.node_id
            && origin.boot() == self.boot
            && usize::from(origin.edge_id()) < self.outcomes.len()
    }

    /// Runs one turn of a command. After its last turn, call `collect`.
    #[inline(always)]
    pub fn run(
        &mut self,
        machine: &mut Machine,
        ctx: &ApplyContext,
        command: &Command<'_>,
    ) -> Result<ApplyResult, HaltError> {
        let has_waiter = self.is_local(command.envelope.origin);
        self.meter.begin_turn(work::TURN_BUDGET);
        let result = machine.apply(ctx, command, has_waiter, &mut self.effects, &self.meter)?;

        let bytes = command.payload.len() + self.last_command_bytes();
        let new_bytes = bytes.saturating_sub(replace(&mut self.counted_bytes, bytes));
        self.meter.charge_each(Rate::TRANSFER, new_bytes);
        self.meter.charge(work::COMMAND_COST.saturating_sub(self.meter.work()));
        self.work += self.meter.work() - replace(&mut self.counted_work, self.meter.work());

        if result == ApplyResult::Pending {
            // The preparation of the next turn needs a slice, too.
            self.meter.begin_turn(work::TURN_BUDGET);
        }
        Ok(result)
    }

    /// The meter for the work that prepares the next turn of a command.
    #[inline]
    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    /// Makes the unfinished command pay for the eviction between two of its turns.
    pub fn charge_paging(&mut self, work: usize) {
        self.meter.charge(work);
        self.meter.begin_turn(work::TURN_BUDGET);
    }

    /// Whether the commands since the last call of `take_work` have used up the stage's slice.
    #[inline]
    pub fn should_yield(&self) -> bool {
        self.work >= work::TURN_BUDGET
    }

    pub fn take_work(&mut self) -> usize {
        take(&mut self.work)
    }

    /// Prepares the meter for the next command, and returns the cost of the last one.
    #[inline]
    pub fn end_command(&mut self) -> Cost {
        self.counted_work = 0;
        self.counted_bytes = 0;
        self.has_lost_changes = false;

        let cost = self.meter.cost();
        self.meter = Meter::for_command();
        cost
    }

    /// Makes the unfinished command discard its changes if they are large and memory is short.
    pub fn limit_changes(&mut self, cx: &mut Context) {
        let limits = &cx.config.limits;
        let bytes_max = (limits.memory_budget / 16).max(CHANGE_BYTES_MIN);
        let is_too_large = self.effects.changes.len() as u64 > bytes_max
            && (self.has_lost_changes || cx.config.is_memory_short());

        if is_too_large && cx.machine.unshared_mut().discard_changes(&mut self.effects) {
            self.effects.changes.shrink_to_fit();
            self.has_lost_changes = true;
        }
    }

    /// If the command that has just ended has lost changes, tells the edges that the state has
    /// changed without events. Its earlier turn has sent all other output, and this turn has
    /// checked for free slots. So the notice can go out at once, ahead of the command's outcome.
    #[inline]
    pub fn report_lost_changes(&mut self, cx: &mut Context) {
        if self.has_lost_changes {
            self.send_loss_notice(cx);
        }
    }

    #[cold]
    fn send_loss_notice(&mut self, cx: &mut Context) {
        tracing::warn!(
            "the events of a command do not fit into memory, so the clients that watch must \
             read the state again; divide large deletions, or raise --memory"
        );
        self.effects.changes.clear();
        for edge_id in cx.edges.ids() {
            cx.edges.send(edge_id, EdgeOut::OutcomesUnknown { below_sequence: 0 });
        }
    }

    /// Keeps the output of the command that has just ended. Returns the id of the edge that waits
    /// for its outcome, if there is one.
    #[inline(always)]
    pub fn collect(&mut self, command: &Command<'_>, is_new: bool) -> Option<u8> {
        let Envelope { origin, sequence, realm, .. } = command.envelope;
        self.has_first_command |= is_new && sequence == 1;
        let cost = self.end_command();
        self.memory_use.on_command(cost);

        if !self.effects.changes.is_empty() {
            append(&mut self.changes.bytes, &mut self.effects.changes);
            self.changes.items.push((realm, self.changes.bytes.len() as u32));
        }
        if !is_new || !self.is_local(origin) {
            return None;
        }

        let edge_id = origin.edge_id();
        let outcomes = &mut self.outcomes[usize::from(edge_id)];
        if reject::is_expired(command) {
            outcomes.last_expired = sequence;
        } else {
            append(&mut outcomes.replies, &mut self.effects.reply);
            outcomes.items.push((sequence, outcomes.replies.len() as u32));
            outcomes.costs.push(cost);
        }

        match self.applied_sequences.iter_mut().find(|(id, _)| *id == edge_id) {
            Some((_, last_sequence)) => *last_sequence = sequence,
            None => self.applied_sequences.push((edge_id, sequence)),
        }
        Some(edge_id)
    }

    /// Moves `responses` into the message to an edge, behind the outcome that `collect` has just
    /// kept. Returns false if they need a message of their own.
    pub fn try_add_responses(&mut self, edge_id: u8, responses: &mut ReadResponses) -> bool {
        let message = &mut self.outcomes[usize::from(edge_id)];
        let is_too_large = message.responses.bytes.len() + responses.bytes.len() > MESSAGE_BYTES;
        // The edge reports expired commands last, but these reads must follow them.
        if is_too_large || message.last_expired > 0 {
            return false;
        }

        message.responses.append(responses);
        message.sections.push(Section {
            changes: self.changes.items.len(),
            outcomes: message.items.len(),
            responses: message.responses.items.len(),
        });
        true
    }

    /// The size of the last command's output.
    #[inline]
    pub fn last_command_bytes(&self) -> usize {
        self.effects.changes.len() + self.effects.reply.len()
    }

    /// Whether an origin's first command was applied since the last call. Such a command indicates
    /// a newly started node.
    pub fn take_first_command(&mut self) -> bool {
        take(&mut self.has_first_command)
    }

    /// Sends the collected changes and outcomes to the edges, in at most one message per edge. The
    /// edge delivers the changes first.
    pub fn send(&mut self, cx: &mut Context, index: Index) {
        cx.publish_live_status();
        if !cx.batches.is_within_command() {
            self.effects.free_large_buffers();
        }

        let changes = Arc::new(take(&mut self.changes));
        for (edge_id, outcomes) in cx.edges.ids().zip(&mut self.outcomes) {
            if outcomes.items.is_empty() && outcomes.last_expired == 0 && changes.items.is_empty() {
                continue;
            }

            let has_commands = !outcomes.items.is_empty() || outcomes.last_expired > 0;
            let mut message = replace(outcomes, preallocate_like(outcomes));
            message.index = index;
            message.memory_use = has_commands.then(|| self.memory_use.get(cx));
            message.changes = changes.clone();
            cx.edges.send(edge_id, EdgeOut::Outcomes(message));
        }
    }

    /// Counts the commands of an edge as applied if a loaded checkpoint includes them. Returns the
    /// sequence number of the last one.
    pub fn skip_applied(&mut self, machine: &Machine, edge_id: u8) -> u64 {
        let origin = Origin::new(self.node_id, edge_id, self.boot);
        let last_sequence = machine.core().applied_sequence(origin);
        self.applied_sequences.push((edge_id, last_sequence));
        last_sequence
    }

    /// Reports the applied index, and the sequence numbers applied since the last report, to the
    /// order stage.
    pub fn report_applied(&mut self, cx: &mut Context) {
        let index = cx.batches.applied();
        let state_size = cx.machine.update_size_estimate();
        let applied_sequences = take(&mut self.applied_sequences);
        cx.order.report(ApplyOut::Applied { index, applied_sequences, state_size });
    }
}

/// Creates an empty message. It is likely to become about as large as the `last` one.
fn preallocate_like(last: &Outcomes) -> Outcomes {
    let mut next = Outcomes::default();
    next.items.reserve(last.items.len());
    next.costs.reserve(last.items.len());
    next.replies.reserve(last.replies.len().min(MESSAGE_BYTES));

    next.sections.reserve(last.sections.len());
    next.responses.items.reserve(last.responses.items.len());
    next.responses.costs.reserve(last.responses.items.len());
    next.responses.bytes.reserve(last.responses.bytes.len());
    next
}

/// Appends a command's output to a message. Moves a large buffer instead, if possible.
#[inline]
fn append(message: &mut Vec<u8>, output: &mut Vec<u8>) {
    if output.len() > Effects::KEPT_BYTES_MAX && message.is_empty() {
        *message = take(output);
    } else {
        message.extend_from_slice(output);
    }
}
