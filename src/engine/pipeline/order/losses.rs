//! Keeps commands that need lost keys out of the log, because they would make all later commands
//! wait.

use std::collections::BTreeSet;

use quorate_api::Realms;
use quorate_api::level::BASE_LEVEL;
use quorate_api::loss::{CommandPosition, DropCommand, LostRange};
use quorate_base::{Epoch, Nanos};
use quorate_replica::Replica;
use quorate_tables::Command;
use quorate_wal::{BatchBuilder, flag};

use super::queue::{Proposal, ProposalQueue};
use crate::message::{AdminResponse, LossReport};

/// The ranges that no member has. A client's command that needs one is rejected, and a timer's
/// command is delayed until the next report.
#[derive(Debug, Default)]
pub struct Losses {
    report: LossReport,
    /// The commands of timers that wait for a repair or a drop, each with the epoch in which it is
    /// valid.
    delayed_commands: BTreeSet<(Epoch, Vec<u8>)>,
}

impl Losses {
    pub fn report(&self) -> &LossReport {
        &self.report
    }

    pub fn includes_history(&self) -> bool {
        self.report.losses.iter().any(|loss| loss.range.is_history())
    }

    /// Replaces the commands that need lost keys with rejections.
    pub fn reject_blocked(&self, proposal: &mut Proposal, realms: &Realms) {
        let losses = &self.report.losses;
        if !losses.is_empty()
            && let Some(commands) = realms.reject_blocked_commands(&proposal.commands, losses)
        {
            proposal.commands = commands.into();
        }
    }

    pub fn queue_timer_commands(
        &mut self,
        now: Nanos,
        count: u32,
        commands: Vec<u8>,
        replica: &Replica,
        queue: &mut ProposalQueue,
    ) {
        if !replica.is_leader() {
            return;
        }
        if self.report.losses.is_empty() {
            queue.push_internal(now, count, commands);
            return;
        }

        for command in Command::decode_all(&commands) {
            let mut bytes = Vec::new();
            command.envelope.write(command.payload, &mut bytes);

            if queue.realms().is_blocked(&command, &self.report.losses) {
                self.delayed_commands.insert((replica.promised(), bytes));
            } else {
                queue.push_internal(now, 1, bytes);
            }
        }
    }

    /// Replaces the report, and tries the delayed commands again.
    pub fn on_report(
        &mut self,
        now: Nanos,
        report: LossReport,
        replica: &Replica,
        queue: &mut ProposalQueue,
    ) {
        self.report = report;
        for (epoch, command) in std::mem::take(&mut self.delayed_commands) {
            if epoch == replica.promised() {
                self.queue_timer_commands(now, 1, command, replica, queue);
            }
        }
    }
}

/// Handles an operator's request to drop lost ranges. See `AdminRequest::Drop`.
pub fn propose_drop(
    now: Nanos,
    wall_ms: u64,
    ranges: Vec<LostRange>,
    before: Option<CommandPosition>,
    replica: &mut Replica,
) -> AdminResponse {
    if replica.is_leader() && !replica.all_support_level(BASE_LEVEL) {
        return AdminResponse::Rejected("all members must be connected".into());
    }

    let end_of_log = CommandPosition { index: replica.last_index().next(), offset: 0 };
    let position = before.unwrap_or(end_of_log);
    let Some(command) = (DropCommand { position, ranges }).encode() else {
        return AdminResponse::Rejected(
            "too many ranges are lost; use `quorate salvage`, or restore a backup".into(),
        );
    };

    let mut body = BatchBuilder::default();
    body.push(&command, 1);
    match replica.propose(now, wall_ms, body, flag::DROP | flag::SNAPSHOT) {
        Ok(index) => AdminResponse::ProposedAt(index),
        Err(error) => AdminResponse::Rejected(error.to_string()),
    }
}
