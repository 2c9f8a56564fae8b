//! The leader's proposal queue, and the copies of unapplied proposals that each node keeps for
//! retries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use quorate_api::{Realms, reject};
use quorate_base::{Nanos, Origin};
use quorate_tables::{Command, ENVELOPE_BYTES, PAYLOAD_MAX};
use quorate_wal::{BATCH_HEADER_BYTES, BATCH_MAX, BatchBuilder};

use super::batch_budget::Backlog;
use crate::message::Proposals;

/// The maximum bytes of commands in one batch.
const BODY_MAX: usize = BATCH_MAX - BATCH_HEADER_BYTES;
const _: () = assert!(ENVELOPE_BYTES + PAYLOAD_MAX == BODY_MAX);

/// Consecutive commands of one origin, which enter the log together.
#[derive(Clone, Debug)]
pub struct Proposal {
    pub origin: Origin,
    /// The sequence number of the first command.
    pub first_sequence: u64,
    pub count: u32,
    pub commands: Arc<Vec<u8>>,
    /// When the proposal reached this node's order stage.
    pub arrived_at: Nanos,
}

impl Proposal {
    /// Whether the bytes decode to exactly `count` commands. The leader must check every proposal
    /// from another node.
    pub fn is_well_formed(&self) -> bool {
        let mut rest = &self.commands[..];
        (0..self.count).all(|_| Command::decode(&mut rest).is_some())
            && rest.is_empty()
            && self.first_sequence < u64::MAX - u64::from(self.count)
    }

    /// The sequence number that follows the last command.
    fn end_sequence(&self) -> u64 {
        self.first_sequence + u64::from(self.count)
    }

    /// Removes the commands before `sequence`.
    fn skip_to(&mut self, sequence: u64) {
        let skipped_count = (sequence - self.first_sequence) as u32;
        let mut rest = &self.commands[..];
        (0..skipped_count).for_each(|_| skip_command(&mut rest));

        self.commands = Arc::new(rest.to_vec());
        self.first_sequence = sequence;
        self.count -= skipped_count;
    }
}

/// The proposals of local clients that are not yet applied, in order per edge. They are resent to
/// every new leader.
#[derive(Debug, Default)]
pub struct UnappliedProposals(BTreeMap<u8, VecDeque<Unapplied>>);

#[derive(Debug)]
struct Unapplied {
    proposal: Proposal,
    /// Whether `expire` has replaced the writes already.
    is_expired: bool,
}

impl UnappliedProposals {
    pub fn push(&mut self, proposal: Proposal) {
        let entries = self.0.entry(proposal.origin.edge_id()).or_default();
        entries.push_back(Unapplied { proposal, is_expired: false });
    }

    /// Drops the proposals of `edge_id` that are fully applied, given `up_to`, the sequence number
    /// of that edge's last applied command.
    pub fn on_applied(&mut self, edge_id: u8, up_to: u64) {
        let Some(proposals) = self.0.get_mut(&edge_id) else { return };
        let is_applied = |entry: &Unapplied| entry.proposal.end_sequence() <= up_to + 1;
        while proposals.front().is_some_and(is_applied) {
            proposals.pop_front();
        }
    }

    /// Replaces the writes that arrived before `cutoff` with entries that have no effect. If a
    /// write is in the log already, it keeps its outcome, because its replacement is then a
    /// duplicate.
    pub fn expire(&mut self, realms: &Realms, cutoff: Nanos) {
        for Unapplied { proposal, is_expired } in self.0.values_mut().flatten() {
            if !*is_expired && proposal.arrived_at < cutoff {
                proposal.commands = Arc::new(realms.expire_commands(&proposal.commands));
                *is_expired = true;
            }
        }
    }

    pub fn to_vec(&self) -> Vec<Proposal> {
        self.0.values().flatten().map(|entry| entry.proposal.clone()).collect()
    }

    pub fn len(&self) -> usize {
        self.0.values().map(VecDeque::len).sum()
    }
}

/// The leader's commands for its next batches. Within an epoch, the commands of each origin pass
/// through the queue in sequence, without gaps or duplicates.
#[derive(Debug, Default)]
pub struct ProposalQueue {
    realms: Realms,
    proposals: VecDeque<Proposal>,
    /// The size of the commands in `proposals`.
    bytes: usize,
    /// The next sequence number expected from each origin in this epoch.
    next_sequence: BTreeMap<Origin, u64>,
}

impl ProposalQueue {
    pub fn new(realms: &Realms) -> ProposalQueue {
        ProposalQueue { realms: realms.clone(), ..ProposalQueue::default() }
    }

    /// The realms, which decide what happens to the commands.
    pub fn realms(&self) -> &Realms {
        &self.realms
    }

    pub fn len(&self) -> usize {
        self.proposals.len()
    }

    pub fn is_empty(&self) -> bool {
        self.proposals.is_empty()
    }

    /// Empties the queue when the leader changes. The origins send their commands again.
    pub fn clear(&mut self) {
        self.proposals.clear();
        self.bytes = 0;
        self.next_sequence.clear();
    }

    /// Queues commands that the leader issues itself, such as expirations. They have no origin and
    /// are not retried.
    pub fn push_internal(&mut self, now: Nanos, count: u32, commands: Vec<u8>) {
        let commands = Arc::new(commands);
        self.push(Proposal {
            origin: Origin(0),
            first_sequence: 0,
            count,
            commands,
            arrived_at: now,
        });
    }

    /// Queues a proposal, skipping commands that were already queued in this epoch.
    pub fn admit(&mut self, mut proposal: Proposal) {
        let next_sequence =
            self.next_sequence.entry(proposal.origin).or_insert(proposal.first_sequence);
        let end = proposal.end_sequence();
        if proposal.first_sequence > *next_sequence || end <= *next_sequence {
            // The proposal is a duplicate, or follows a gap in the sequence numbers. A gap means
            // that the link broke, so the origin will resend everything.
            return;
        }

        if proposal.first_sequence < *next_sequence {
            proposal.skip_to(*next_sequence);
        }
        *next_sequence = end;
        self.push(proposal);
    }

    /// Queues a proposal. A proposal that exceeds the maximum batch size is split into single
    /// commands.
    fn push(&mut self, proposal: Proposal) {
        if proposal.commands.len() <= BODY_MAX {
            self.bytes += proposal.commands.len();
            self.proposals.push_back(proposal);
            return;
        }

        let commands = Command::decode_all(&proposal.commands);
        for (first_sequence, Command { envelope, payload }) in
            (proposal.first_sequence..).zip(commands)
        {
            let mut command = Vec::new();
            let result =
                Command::encode(envelope, &mut command, |out| out.extend_from_slice(payload));
            // Reject a single command that is too large. Only a faulty follower forwards one.
            if result.is_err() {
                reject::write_too_large(envelope, &mut command);
            }

            self.push(Proposal {
                first_sequence,
                count: 1,
                commands: Arc::new(command),
                ..proposal
            });
        }
    }

    /// How long the oldest proposal has waited.
    pub fn oldest_wait(&self, now: Nanos) -> Nanos {
        self.proposals.front().map_or(Nanos(0), |proposal| now.since(proposal.arrived_at))
    }

    /// Returns `None` if the queue is empty.
    pub fn backlog(&self) -> Option<Backlog> {
        Some(Backlog {
            bytes: self.bytes,
            first_arrival: self.proposals.front()?.arrived_at,
            last_arrival: self.proposals.back()?.arrived_at,
        })
    }

    /// Replaces the commands that add data with small rejections, so that many writers cannot delay
    /// a deletion when the log is full.
    pub fn replace_with_rejections(&mut self) {
        self.bytes = self.reject_first(self.proposals.len());
    }

    /// Dequeues the body of the next batch: as many proposals as fit into `max_bytes`, but at least
    /// one. The queue must not be empty. If `rejects_writes` is true, commands that add data are
    /// replaced with rejections.
    pub fn take_body(&mut self, max_bytes: usize, rejects_writes: bool) -> BatchBuilder {
        let mut count = 0;
        let mut body_bytes = 0;
        for proposal in &self.proposals {
            if count > 0 && body_bytes + proposal.commands.len() > max_bytes {
                break;
            }
            count += 1;
            body_bytes += proposal.commands.len();
        }
        self.bytes -= body_bytes;

        // The log counts only the length of a batch, so its buffer must not be far larger.
        if rejects_writes {
            body_bytes = self.reject_first(count);
        }

        let mut body = BatchBuilder::with_capacity(BATCH_HEADER_BYTES + body_bytes);
        for proposal in self.proposals.drain(..count) {
            body.push(&proposal.commands, proposal.count);
        }
        body
    }

    /// Replaces the commands that add data in the first `count` proposals. Returns the new size of
    /// these proposals, and leaves `bytes` to the caller.
    fn reject_first(&mut self, count: usize) -> usize {
        let mut bytes = 0;
        for proposal in self.proposals.range_mut(..count) {
            if let Some(rejections) = self.realms.reject_growing_commands(&proposal.commands) {
                proposal.commands = Arc::new(rejections);
            }
            bytes += proposal.commands.len();
        }
        bytes
    }
}

/// Splits one turn's commands into proposals that each fit in a batch. A proposal never spans
/// batches, and a busy edge can receive more than a batch per turn.
pub fn split_proposals(input: Proposals, max_bytes: usize, arrived_at: Nanos) -> Vec<Proposal> {
    let Proposals { origin, first_sequence, count, commands } = input;
    if commands.len() <= max_bytes {
        let commands = Arc::new(commands);
        return vec![Proposal { origin, first_sequence, count, commands, arrived_at }];
    }

    let mut proposals = Vec::new();
    let mut first_sequence = first_sequence;
    let mut rest = &commands[..];
    while !rest.is_empty() {
        let (count, commands) = take_commands(&mut rest, max_bytes);
        let commands = Arc::new(commands.to_vec());
        proposals.push(Proposal { origin, first_sequence, count, commands, arrived_at });
        first_sequence += u64::from(count);
    }
    proposals
}

/// Consumes as many commands as fit into `max_bytes`, but at least one. Returns their number and
/// their bytes.
fn take_commands<'a>(rest: &mut &'a [u8], max_bytes: usize) -> (u32, &'a [u8]) {
    let start = *rest;
    let mut count = 0;
    while !rest.is_empty() {
        let mut after_command = *rest;
        skip_command(&mut after_command);
        if count > 0 && start.len() - after_command.len() > max_bytes {
            break;
        }

        *rest = after_command;
        count += 1;
    }
    (count, &start[..start.len() - rest.len()])
}

fn skip_command(rest: &mut &[u8]) {
    let command = Command::decode(rest);
    assert!(command.is_some(), "a message has fewer commands than its count");
}

#[cfg(test)]
mod tests {
    use quorate_base::{BootCount, NodeId, Origin};
    use quorate_tables::Envelope;

    use super::*;

    #[test]
    fn a_turn_too_large_for_one_batch_is_split() {
        let origin = Origin::new(NodeId(1), 2, BootCount(7));
        let sizes: Vec<usize> =
            (0..4000).map(|index| if index == 1000 { 900 << 10 } else { index % 1500 }).collect();
        let mut commands = Vec::new();
        for (index, size) in sizes.iter().enumerate() {
            let envelope = Envelope { origin, sequence: 5 + index as u64, ..Envelope::default() };
            envelope.write(&vec![index as u8; *size], &mut commands);
        }
        assert!(commands.len() > BATCH_MAX);
        let input =
            Proposals { origin, first_sequence: 5, count: 4000, commands: commands.clone() };
        let proposals = split_proposals(input, 512 << 10, Nanos(0));
        let mut next_sequence = 5;
        for proposal in &proposals {
            assert!(
                proposal.commands.len() <= 512 << 10 || proposal.count == 1,
                "{}",
                proposal.commands.len()
            );
            assert_eq!((proposal.first_sequence, proposal.origin), (next_sequence, origin));
            assert_eq!(Command::decode_all(&proposal.commands).count(), proposal.count as usize);
            next_sequence += u64::from(proposal.count);
        }
        assert_eq!(next_sequence, 4005);
        assert_eq!(
            proposals.iter().flat_map(|proposal| proposal.commands.to_vec()).collect::<Vec<u8>>(),
            commands
        );
    }

    #[test]
    fn an_old_proposal_is_encoded_only_once() {
        let mut commands = Vec::new();
        Envelope::default().write(&[0], &mut commands);
        let input = Proposals { count: 1, commands, ..Proposals::default() };
        let mut unapplied = UnappliedProposals::default();
        unapplied.push(split_proposals(input, BODY_MAX, Nanos(0)).remove(0));

        let [first, second] = [1, 2].map(|cutoff| {
            unapplied.expire(&Realms::new([quorate_api::register::spec()]), Nanos(cutoff));
            unapplied.to_vec().remove(0).commands
        });
        assert!(Arc::ptr_eq(&first, &second));
    }

    #[test]
    fn a_batch_keeps_no_memory_for_the_writes_that_it_rejects() {
        use quorate_api::register::{self, Registers};

        let mut queue = ProposalQueue::new(&Realms::new([register::spec()]));
        let mut commands = Vec::new();
        let envelope =
            Envelope { realm: Registers::ID, kind: register::WRITE, ..Envelope::default() };
        envelope.write(&vec![0; 1 << 20], &mut commands);
        queue.push_internal(Nanos(0), 1, commands);
        assert_eq!(queue.take_body(BATCH_MAX, true).capacity(), quorate_base::PAGE);
    }

    fn drain(queue: &mut ProposalQueue) -> u32 {
        std::iter::from_fn(|| {
            (!queue.is_empty()).then(|| queue.take_body(512 << 10, false).count())
        })
        .sum()
    }

    /// The leader expires up to 128 znodes at a time. Each command holds a path, so together they
    /// can exceed the size of a batch.
    #[test]
    fn the_leaders_own_commands_are_split() {
        let mut queue = ProposalQueue::new(&Realms::new([quorate_api::register::spec()]));
        let mut commands = Vec::new();
        (0..128).for_each(|_| Envelope::default().write(&[1; 32_000], &mut commands));
        queue.push_internal(Nanos(0), 128, commands);
        assert_eq!(drain(&mut queue), 128);
    }

    /// Checks that the leader rejects an oversized command itself, because a faulty follower may
    /// forward one.
    #[test]
    fn a_forwarded_command_that_no_batch_can_hold_is_rejected() {
        let mut commands = vec![0; ENVELOPE_BYTES + BATCH_MAX];
        commands[..4].copy_from_slice(&(BATCH_MAX as u32).to_le_bytes());
        let mut queue = ProposalQueue::new(&Realms::new([quorate_api::register::spec()]));
        let commands = Arc::new(commands);
        queue.admit(Proposal {
            origin: Origin(1),
            first_sequence: 1,
            count: 1,
            commands,
            arrived_at: Nanos(0),
        });
        assert_eq!(drain(&mut queue), 1);
    }
}
