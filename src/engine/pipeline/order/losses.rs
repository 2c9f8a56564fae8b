//! Keeps commands that need lost keys out of the log, because they would make all later commands
//! wait.

use std::collections::BTreeSet;

use quorate_base::{Epoch, Nanos};
use quorate_tables::Command;
use quorate_wal::{BatchBuilder, flag};
use quorate_api::loss::{CommandPosition, DropCommand, LostRange};
use quorate_api::level::STORAGE_LEVEL;
use quorate_api::reject;

use super::{Order, Proposal};
use crate::message::{AdminResponse, LossReport};

#[derive(Debug, Default)]
pub(super) struct Losses {
    pub report: LossReport,
    /// The commands of timers that wait for a repair or a drop, each with the epoch in which it is
    /// valid.
    delayed_commands: BTreeSet<(Epoch, Vec<u8>)>,
}

impl Order {
    /// Leader only: queues the commands of clients.
    pub(super) fn admit(&mut self, mut proposal: Proposal) {
        let losses = &self.losses.report.losses;
        if !losses.is_empty()
            && let Some(commands) =
                reject::reject_blocked_commands(&proposal.commands, losses, self.level.current())
        {
            proposal.commands = commands.into();
        }
        self.queue.admit(proposal);
    }

    pub(super) fn queue_timer_commands(&mut self, now: Nanos, count: u32, commands: Vec<u8>) {
        let Losses { report, delayed_commands } = &mut self.losses;
        if !self.replica.is_leader() {
            return;
        }
        if report.losses.is_empty() {
            return self.queue.push_internal(now, count, commands);
        }
        for command in Command::decode_all(&commands) {
            let mut bytes = Vec::new();
            command.envelope.write(command.payload, &mut bytes);
            match report.losses.iter().any(|loss| loss.blocks(&command)) {
                true => _ = delayed_commands.insert((self.replica.promised(), bytes)),
                false => self.queue.push_internal(now, 1, bytes),
            }
        }
    }

    pub(super) fn on_loss_report(&mut self, now: Nanos, report: LossReport) {
        self.losses.report = report;
        for (epoch, command) in std::mem::take(&mut self.losses.delayed_commands) {
            if epoch == self.replica.promised() {
                self.queue_timer_commands(now, 1, command);
            }
        }
    }

    pub(super) fn propose_drop(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        ranges: Vec<LostRange>,
        before: Option<CommandPosition>,
    ) -> AdminResponse {
        if self.replica.is_leader() && !self.replica.all_support_level(STORAGE_LEVEL) {
            return AdminResponse::Rejected(format!(
                "all members must be connected, and support feature level {STORAGE_LEVEL}"
            ));
        }
        let position = before
            .unwrap_or(CommandPosition { index: self.replica.last_index().next(), offset: 0 });
        let Some(command) = (DropCommand { position, ranges }).encode() else {
            return AdminResponse::Rejected(
                "too many ranges are lost; use `quorate salvage`, or restore a backup".into(),
            );
        };
        let mut body = BatchBuilder::default();
        body.push(&command, 1);
        let result = self.replica.propose(now, wall_ms, body, flag::DROP | flag::SNAPSHOT);
        result.map_or_else(
            |error| AdminResponse::Rejected(error.to_string()),
            AdminResponse::ProposedAt,
        )
    }
}
