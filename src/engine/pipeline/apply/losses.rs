//! Tracks the ranges of which no member has an intact copy, and drops them at the position that an
//! operator's command names.
//!
//! Local damage never decides the outcome of a committed command. A command that requests a lost
//! leaf waits for it. A command that meets one unexpectedly restarts the node, and the next process
//! waits just before that command.

use quorate_base::Nanos;
use quorate_realms::loss::{CommandPosition, DropCommand};
use quorate_tables::Command;
use quorate_tables::checkpoint::IndexedLeaf;

use super::Apply;
use crate::message::{ApplyError, ApplyOut, LossReport};

/// Writes to the adjacent leaves can change a lost range, so it is computed again at this interval.
const REPORT_INTERVAL: Nanos = Nanos(100_000_000);
/// The pause after a drop has met another unreadable leaf.
const DROP_RETRY_INTERVAL: Nanos = Nanos(1_000_000_000);
/// Lets the response to the operator leave before a drop restarts the node.
const RESTART_DELAY: Nanos = Nanos(500_000_000);

#[derive(Default)]
pub(super) struct Losses {
    /// `None` until the storage stage has examined the damage that the load of this state has
    /// found.
    leaves: Option<Vec<IndexedLeaf>>,
    report: LossReport,
    next_report_at: Nanos,
    /// The command during which the previous process has restarted.
    pub interrupted_command: Option<CommandPosition>,
    /// The committed drops that have not taken effect.
    pub drops: Vec<DropCommand>,
    next_drop_at: Nanos,
    restart_at: Option<Nanos>,
    /// Whether the last call of `may_apply_next` has returned false.
    pub is_holding: bool,
}

impl Losses {
    /// How many of these commands the order stage will delay. They must not keep other timers from
    /// firing.
    pub fn blocked_count(&self, commands: &[u8]) -> usize {
        Command::decode_all(commands)
            .filter(|command| self.report.losses.iter().any(|loss| loss.blocks(command)))
            .count()
    }

    #[inline]
    pub fn affects_commands(&self) -> bool {
        !self.drops.is_empty() || self.interrupted_command.is_some()
    }
}

impl Apply {
    pub(super) fn position(&self) -> CommandPosition {
        CommandPosition { index: self.applied.next(), offset: self.cursor.offset as u64 }
    }

    pub(super) fn set_lost_leaves(&mut self, leaves: Option<Vec<IndexedLeaf>>) {
        self.paging.set_lost_offsets(leaves.iter().flatten().map(IndexedLeaf::offset).collect());
        self.losses.leaves = leaves;
        self.losses.next_report_at = Nanos(0);
        self.report_losses();
    }

    pub(super) fn report_losses(&mut self) {
        let blocked_command =
            (self.losses.is_holding || self.paging.awaits_lost_leaf()).then(|| self.position());
        let Losses { leaves, report, next_report_at, .. } = &mut self.losses;
        if self.now < *next_report_at && blocked_command == report.blocked_command {
            return;
        }
        *next_report_at = self.now.plus(REPORT_INTERVAL);
        let ranges = Vec::from_iter(
            leaves
                .iter()
                .flatten()
                .filter_map(|leaf| self.machine.lost_range(leaf))
                .chain(self.machine.lost_history()),
        );
        let losses = ranges
            .iter()
            .map(|range| self.machine.describe_loss(range.clone(), &report.losses))
            .collect();
        let new_report = LossReport { losses, blocked_command };
        if new_report == *report {
            return;
        }
        for range in ranges
            .iter()
            .filter(|range| report.losses.iter().all(|loss| loss.range.checksum != range.checksum))
        {
            tracing::error!(
                "alarm: {range} are lost, because no member has an intact copy; see `quorate lost`"
            );
        }
        report.clone_from(&new_report);
        self.checkpoint_config.volume.checkpoints.lost_ranges.set(ranges.len() as u64);
        self.checkpoint_config.volume.damage().lost_ranges = ranges;
        self.notify_order(ApplyOut::Losses(new_report));
    }

    /// Executes the drops that precede the next command. Returns false if that command must wait.
    #[cold]
    pub(super) fn may_apply_next(&mut self) -> Result<bool, ApplyError> {
        let position = self.position();
        let are_drops_done = self.execute_drops()?;
        let Losses { leaves, interrupted_command, is_holding, .. } = &mut self.losses;
        let is_intact =
            leaves.as_ref().is_some_and(Vec::is_empty) && self.machine.lost_history().is_none();
        interrupted_command
            .take_if(|command| *command < position || *command == position && is_intact);
        *is_holding = !are_drops_done || *interrupted_command == Some(position);
        Ok(!*is_holding)
    }

    fn execute_drops(&mut self) -> Result<bool, ApplyError> {
        let position = self.position();
        let drops = &mut self.losses.drops;
        drops
            .iter_mut()
            .for_each(|drop| drop.ranges.retain(|range| self.machine.needs_drop(range)));
        drops.retain(|drop| !drop.ranges.is_empty());
        if let Some(drop) = drops.iter().find(|drop| drop.position < position) {
            return Err(ApplyError::MissedDrop {
                index: drop.position.index,
                range: drop.ranges[0].clone().into(),
            });
        }
        let ranges = Vec::from_iter(
            drops
                .iter()
                .filter(|drop| drop.position == position)
                .flat_map(|drop| drop.ranges.clone()),
        );
        if ranges.is_empty() || self.now < self.losses.next_drop_at {
            return Ok(ranges.is_empty());
        }
        if self.cursor.is_in_progress {
            // Members pause a command at different records, so all must begin it again.
            let restart_at = *self.losses.restart_at.get_or_insert(self.now.plus(RESTART_DELAY));
            return if self.now < restart_at {
                Ok(false)
            } else {
                Err(self.restart(Some(position)))
            };
        }
        if let Err(error) = self.machine.drop_ranges(&ranges) {
            tracing::warn!("the lost keys cannot be dropped yet: {error}");
            self.losses.next_drop_at = self.now.plus(DROP_RETRY_INTERVAL);
            return Ok(false);
        }
        ranges.iter().for_each(
            |range| tracing::warn!(index = %position.index, "an operator has dropped {range}"),
        );
        self.losses.next_report_at = Nanos(0);
        self.measure_state();
        Ok(true)
    }

    /// Restarts the node if the state needs this block. The next process tries its other
    /// checkpoints before it reports a loss.
    pub(super) fn on_history_block_lost(&mut self, first_entry: u64) {
        let history = self.machine.history();
        if self.is_serving()
            && history.evicted_run_len(first_entry).is_some()
            && history.last_lost_block().is_none()
        {
            self.halt(self.restart(None));
        }
    }

    /// Restarts the node. If that returns, the stage must halt with the returned error.
    pub(super) fn restart(&self, command: Option<CommandPosition>) -> ApplyError {
        self.checkpoint_config
            .reader
            .iter()
            .for_each(|reader| reader.restart(&ApplyError::DamagedLeaf.to_string(), command));
        ApplyError::DamagedLeaf
    }
}
