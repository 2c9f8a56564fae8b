//! Tracks the ranges of which no member has an intact copy, and drops them at the position that an
//! operator's command names.
//!
//! Local damage never decides the outcome of a committed command. A command that requests a lost
//! leaf waits for it. A command that meets one unexpectedly restarts the node, and the next process
//! waits just before that command.

use quorate_api::Machine;
use quorate_api::loss::{CommandPosition, DropCommand, Loss, LostRange};
use quorate_base::Nanos;
use quorate_tables::checkpoint::IndexedLeaf;

use super::checkpoints::Checkpoints;
use super::context::Context;
use super::paging::Paging;
use crate::message::{ApplyError, ApplyOut, LossReport};

/// Writes to the adjacent leaves can change a lost range, so it is computed again at this interval.
const REPORT_INTERVAL: Nanos = Nanos(100_000_000);
/// The pause after a drop has met another unreadable leaf.
const DROP_RETRY_INTERVAL: Nanos = Nanos(1_000_000_000);
/// Lets the response to the operator leave before a drop restarts the node.
const RESTART_DELAY: Nanos = Nanos(500_000_000);

/// The lost ranges, and the commands that must wait because of them. A drop takes effect at the
/// same position in the log on all members.
#[derive(Default)]
pub(super) struct Losses {
    /// `None` until the checkpoint stage has examined the damage that the load of this state has
    /// found.
    leaves: Option<Vec<IndexedLeaf>>,
    /// What the order stage knows.
    report: LossReport,
    next_report_at: Nanos,
    /// The command during which the previous process has restarted.
    interrupted_command: Option<CommandPosition>,
    /// The committed drops that have not taken effect.
    drops: Vec<DropCommand>,
    next_drop_at: Nanos,
    restart_at: Option<Nanos>,
    /// Whether the last call of `may_apply_next` has returned false.
    is_holding: bool,
}

impl Losses {
    // Reporting.

    /// The losses as of the last report.
    pub fn current(&self) -> &[Loss] {
        &self.report.losses
    }

    pub fn set_leaves(&mut self, leaves: Option<Vec<IndexedLeaf>>) {
        self.leaves = leaves;
        self.next_report_at = Nanos(0);
    }

    /// Tells the order stage and the operator if the losses have changed.
    pub fn report(&mut self, cx: &mut Context, paging: &Paging) {
        let is_blocked = self.is_holding || paging.awaits_lost_leaf();
        let blocked_command = is_blocked.then(|| cx.batches.position());
        if cx.now < self.next_report_at && blocked_command == self.report.blocked_command {
            return;
        }
        self.next_report_at = cx.now.plus(REPORT_INTERVAL);

        let ranges = self.lost_ranges(&cx.machine);
        let describe = |range: &LostRange| cx.machine.describe_loss(range.clone(), self.current());
        let report = LossReport { losses: ranges.iter().map(describe).collect(), blocked_command };
        if report == self.report {
            return;
        }

        self.log_new_ranges(&ranges);
        self.report.clone_from(&report);
        cx.config.volume.checkpoints.lost_ranges.set(ranges.len() as u64);
        cx.config.volume.damage().lost_ranges = ranges;
        cx.order.notify(ApplyOut::Losses(report));
    }

    fn lost_ranges(&self, machine: &Machine) -> Vec<LostRange> {
        let leaves = self.leaves.iter().flatten();
        leaves.filter_map(|leaf| machine.lost_range(leaf)).chain(machine.lost_history()).collect()
    }

    fn log_new_ranges(&self, ranges: &[LostRange]) {
        for range in ranges {
            if self.current().iter().all(|loss| loss.range.checksum != range.checksum) {
                tracing::error!(
                    "alarm: {range} are lost, because no member has an intact copy; see `quorate \
                     lost`"
                );
            }
        }
    }

    // Holding commands back.

    pub fn set_interrupted_command(&mut self, position: Option<CommandPosition>) {
        self.interrupted_command = position;
    }

    pub fn is_holding(&self) -> bool {
        self.is_holding
    }

    /// Whether `may_apply_next` must be called before each command.
    #[inline]
    pub fn affects_commands(&self) -> bool {
        self.has_drops() || self.interrupted_command.is_some()
    }

    /// Executes the drops that precede the next command. Returns false if that command must wait.
    #[cold]
    pub fn may_apply_next(
        &mut self,
        cx: &mut Context,
        checkpoints: &mut Checkpoints,
    ) -> Result<bool, ApplyError> {
        let position = cx.batches.position();
        let ranges = self.due_ranges(&cx.machine, position)?;
        let are_drops_done = ranges.is_empty() || self.try_drop(cx, checkpoints, &ranges)?;

        let is_intact =
            self.leaves.as_ref().is_some_and(Vec::is_empty) && cx.machine.lost_history().is_none();
        self.interrupted_command
            .take_if(|command| *command < position || *command == position && is_intact);

        self.is_holding = !are_drops_done || self.interrupted_command == Some(position);
        Ok(!self.is_holding)
    }

    // Drops.

    pub fn on_drop(&mut self, cx: &Context, mut command: DropCommand) {
        command.ranges.iter_mut().for_each(|range| cx.machine.specs().set_style(range));
        self.drops.push(command);
    }

    #[inline]
    pub fn has_drops(&self) -> bool {
        !self.drops.is_empty()
    }

    /// The ranges that must be dropped before the command at `position`. Forgets the drops that
    /// have taken effect.
    fn due_ranges(
        &mut self,
        machine: &Machine,
        position: CommandPosition,
    ) -> Result<Vec<LostRange>, ApplyError> {
        for drop in &mut self.drops {
            drop.ranges.retain(|range| machine.needs_drop(range));
        }
        self.drops.retain(|drop| !drop.ranges.is_empty());

        if let Some(missed) = self.drops.iter().find(|drop| drop.position < position) {
            let range = missed.ranges[0].clone().into();
            return Err(ApplyError::MissedDrop { index: missed.position.index, range });
        }

        let due_drops = self.drops.iter().filter(|drop| drop.position == position);
        Ok(due_drops.flat_map(|drop| drop.ranges.clone()).collect())
    }

    /// Drops these ranges. Returns false if that is not possible yet.
    fn try_drop(
        &mut self,
        cx: &mut Context,
        checkpoints: &mut Checkpoints,
        ranges: &[LostRange],
    ) -> Result<bool, ApplyError> {
        let position = cx.batches.position();
        if cx.now < self.next_drop_at {
            return Ok(false);
        }

        if cx.batches.is_within_command() {
            // Members pause a command at different records, so all must begin it again.
            let restart_at = *self.restart_at.get_or_insert(cx.now.plus(RESTART_DELAY));
            return if cx.now < restart_at { Ok(false) } else { Err(cx.restart(Some(position))) };
        }

        if let Err(error) = cx.machine.drop_ranges(ranges) {
            tracing::warn!("the lost keys cannot be dropped yet: {error}");
            self.next_drop_at = cx.now.plus(DROP_RETRY_INTERVAL);
            return Ok(false);
        }

        cx.batches.on_dropped();
        for range in ranges {
            tracing::warn!(index = %position.index, "an operator has dropped {range}");
        }
        self.next_report_at = Nanos(0);
        checkpoints.measure(cx);
        Ok(true)
    }
}

/// Restarts the node if the state needs the block that begins with this entry. The next process
/// tries its other checkpoints before it reports a loss.
pub(super) fn on_history_block_lost(cx: &mut Context, first_entry: u64) {
    let history = cx.machine.history();
    if cx.is_serving()
        && history.evicted_run_len(first_entry).is_some()
        && history.last_lost_block().is_none()
    {
        cx.restart_or_halt();
    }
}
