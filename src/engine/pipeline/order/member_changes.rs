//! Handles client requests for membership changes and leadership transfers. Any node accepts a
//! request and forwards it to the leader. The response returns along the same path once the change
//! is committed.

use std::mem;

use quorate_base::{
    ChangeOutcome, Incarnation, Index, Member, MemberChange, MemberInfo, Membership, Nanos, NodeId,
    Role, Step,
};
use quorate_replica::{Msg, PlanProgress, ProposeError};

use super::Order;
use super::announcer::member_infos;
use crate::message::EdgeOut;

/// How long the leader retries a change that fails for a transient reason. For example, a learner
/// that reports being ready may still lack its last batches, or an earlier promotion may not be
/// committed yet.
const TRANSIENT_RETRY_PERIOD: Nanos = Nanos(1_000_000_000);

/// The client or the node that waits for the outcome.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    /// A client of this node. Its edge identifies the request by `tag`.
    Client { edge_id: u8, tag: u64 },
    /// A client of another node. That node identifies the request by `id`.
    Node { node: NodeId, id: u64 },
}

#[derive(Debug)]
pub(super) struct ChangeRequest {
    requester: Requester,
    received_at: Nanos,
    deadline: Nanos,
    state: ChangeState,
}

/// The progress of a change request.
#[derive(Debug)]
enum ChangeState {
    /// Not started, because there is no leader or the leader's last proposal is not committed.
    New(MemberChange),
    /// Forwarded to the leader as request `id`. `removed` is the member to remove, if the change is
    /// a removal.
    Forwarded { id: u64, removed: Option<NodeId> },
    /// The plan for the change was appended to the log at this index.
    Planned(Index),
    /// Waiting for the given node to become the leader.
    TransferringTo(NodeId),
}

impl Order {
    pub(super) fn on_change_request(
        &mut self,
        now: Nanos,
        requester: Requester,
        change: MemberChange,
    ) {
        let deadline = now.plus(self.limits.read_timeout);
        let state = ChangeState::New(change);
        self.change_requests.push(ChangeRequest { requester, received_at: now, deadline, state });
    }

    /// Handles the leader's response to a forwarded request.
    pub(super) fn on_change_response(&mut self, id: u64, outcome: ChangeOutcome) {
        let has_id = |request: &ChangeRequest| matches!(request.state, ChangeState::Forwarded { id: sent_id, .. } if sent_id == id);
        if let Some(index) = self.change_requests.iter().position(has_id) {
            let request = self.change_requests.swap_remove(index);
            self.respond_to_change(request.requester, outcome);
        }
    }

    pub(super) fn advance_changes(&mut self, now: Nanos, wall_ms: u64) {
        for mut request in mem::take(&mut self.change_requests) {
            let outcome = self.advance_change(now, wall_ms, &mut request.state);
            let is_transient =
                matches!(outcome, Some(ChangeOutcome::LearnerNotReady | ChangeOutcome::Busy));
            let outcome = outcome.filter(|_| {
                !is_transient || now.since(request.received_at) >= TRANSIENT_RETRY_PERIOD
            });
            match outcome.or((now >= request.deadline).then_some(ChangeOutcome::Unknown)) {
                Some(outcome) => self.respond_to_change(request.requester, outcome),
                None => self.change_requests.push(request),
            }
        }
    }

    fn respond_to_change(&mut self, requester: Requester, outcome: ChangeOutcome) {
        match requester {
            Requester::Client { edge_id, tag } => self.channels.edges[usize::from(edge_id)]
                .tx
                .send_or_queue(EdgeOut::MemberChangeResult { tag, outcome }),
            Requester::Node { node, id } => {
                self.outbox.push((node, Msg::MemberChangeResult { id, outcome }))
            }
        }
    }

    /// Advances a change request to its next state, if possible. Returns an outcome when the
    /// request is finished.
    fn advance_change(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        state: &mut ChangeState,
    ) -> Option<ChangeOutcome> {
        match state {
            ChangeState::New(change) => match self.replica.leader() {
                Some(leader) if leader == self.replica.node_id() => {
                    match self.begin_change(now, wall_ms, change) {
                        Ok(next) => *state = next,
                        Err(outcome) => return outcome,
                    }
                }
                Some(leader) if self.announced.is_member() => {
                    let id = self.reads.allocate_id();
                    let change = change.clone();
                    // The removal counts as done once the committed configuration lacks the member.
                    // That test is valid only if the committed configuration lists the member now.
                    let (_, committed) = self.replica.log().config_for(self.replica.commit());
                    let removed = match change {
                        MemberChange::Remove { node } => {
                            committed.member(node).map(|member| member.id)
                        }
                        _ => None,
                    };
                    self.outbox.push((leader, Msg::MemberChange { id, change }));
                    *state = ChangeState::Forwarded { id, removed };
                }
                _ => {}
            },
            // Watch the committed configuration instead of waiting for a response. A leader that
            // removes itself may stop before it responds, and the members no longer accept its
            // messages.
            ChangeState::Forwarded { removed: Some(removed), .. } => {
                let (_, committed_config) = self.replica.log().config_for(self.replica.commit());
                return committed_config.member(*removed).is_none().then_some(ChangeOutcome::Done);
            }
            ChangeState::Planned(plan_index) => match self.replica.plan_progress(*plan_index) {
                PlanProgress::New => {}
                PlanProgress::Started | PlanProgress::Done => return Some(ChangeOutcome::Done),
                PlanProgress::Replaced => return Some(ChangeOutcome::Unknown),
            },
            ChangeState::TransferringTo(transferee)
                if self.replica.leader() == Some(*transferee) =>
            {
                return Some(ChangeOutcome::Done);
            }
            ChangeState::Forwarded { .. } | ChangeState::TransferringTo(_) => {}
        }
        None
    }

    /// If this leader is not a voter in `target`, tries to transfer leadership to a node that is a
    /// voter there. Returns whether a transfer has started. If the leader removed itself instead,
    /// the other nodes would first have to detect the missing leader.
    fn transfer_if_leaving(&mut self, now: Nanos, target: &[MemberInfo]) -> bool {
        let will_vote = |id: NodeId| target.iter().any(|info| info.node == id && info.is_voter);
        let is_leaving = !will_vote(self.replica.node_id());
        let transferee = self
            .replica
            .best_transferee()
            .filter(|transferee| is_leaving && will_vote(*transferee));
        transferee
            .is_some_and(|transferee| self.replica.transfer_leadership(now, transferee).is_ok())
    }

    /// Starts the change on the leader. `Err(Some(_))` is the final outcome, and `Err(None)` means
    /// that the caller must retry later.
    fn begin_change(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        change: &MemberChange,
    ) -> Result<ChangeState, Option<ChangeOutcome>> {
        if let MemberChange::Reconfigure { from, to } = change
            && *from == member_infos(self.replica.config())
            && self.transfer_if_leaving(now, to)
        {
            return Err(None); // The retry forwards the request to the new leader.
        }
        let config = self.replica.config();
        let member = change.node().and_then(|node| config.member(node));
        let is_address_taken = |address: &str| {
            config
                .members()
                .iter()
                .any(|other| other.address == address && Some(other.id) != change.node())
        };
        let steps = match (change.clone(), member) {
            (MemberChange::Reconfigure { from, .. }, _)
                if from != member_infos(self.replica.config()) =>
            {
                return Err(Some(ChangeOutcome::Outdated));
            }
            (MemberChange::Reconfigure { to, .. }, _) => {
                match plan_steps(config, &to, self.replica.node_id()) {
                    steps if steps.is_empty() => return Err(Some(ChangeOutcome::Done)),
                    steps => steps,
                }
            }
            (MemberChange::Add { .. }, Some(_)) => return Err(Some(ChangeOutcome::MemberExists)),
            (MemberChange::Add { address, .. }, None) if is_address_taken(&address) => {
                return Err(Some(ChangeOutcome::AddressTaken));
            }
            (MemberChange::Add { node, address, is_voter }, None) => {
                // Only one permanent learner is allowed. A learner whose promotion is already
                // planned does not count.
                let stays_learner = |member: &Member| {
                    member.role == Role::Learner
                        && !config.plan.steps.contains(&Step::Promote { id: member.id })
                };
                if !is_voter && config.members().iter().any(stays_learner) {
                    return Err(Some(ChangeOutcome::TooManyLearners));
                }
                let add_learner =
                    Step::AddLearner { id: node, incarnation: Incarnation::UNKNOWN, address };
                [Some(add_learner), is_voter.then_some(Step::Promote { id: node })]
                    .into_iter()
                    .flatten()
                    .collect()
            }
            (_, None) => return Err(Some(ChangeOutcome::MemberNotFound)),
            (MemberChange::TransferLeadership { node }, _) if node == self.replica.node_id() => {
                return Err(Some(ChangeOutcome::Done));
            }
            (MemberChange::TransferLeadership { node }, Some(_)) => {
                return match self.replica.transfer_leadership(now, node) {
                    Ok(()) => Ok(ChangeState::TransferringTo(node)),
                    Err(_) => Err(Some(ChangeOutcome::CannotLead)),
                };
            }
            (MemberChange::Promote { .. }, Some(member)) if member.role == Role::Voter => {
                return Err(Some(ChangeOutcome::NotALearner));
            }
            (MemberChange::Promote { node }, Some(_)) => vec![Step::Promote { id: node }],
            (MemberChange::UpdateAddress { address, .. }, Some(_))
                if is_address_taken(&address) =>
            {
                return Err(Some(ChangeOutcome::AddressTaken));
            }
            (MemberChange::UpdateAddress { node, address }, Some(_)) => {
                vec![Step::UpdateAddress { id: node, address }]
            }
            (MemberChange::Remove { node }, Some(_)) => vec![Step::Remove { id: node }],
        };
        let has_pending_plan = !config.plan.steps.is_empty();
        match self.replica.begin_plan(now, wall_ms, steps) {
            Ok(plan_index) => Ok(ChangeState::Planned(plan_index)),
            Err(ProposeError::MemberNotReady) => Err(Some(ChangeOutcome::LearnerNotReady)),
            Err(ProposeError::InvalidVoterChange | ProposeError::WouldLoseQuorum) => {
                Err(Some(ChangeOutcome::NotStarted))
            }
            Err(ProposeError::TooManyMembers | ProposeError::TooManySteps) => {
                Err(Some(ChangeOutcome::TooManySteps))
            }
            Err(ProposeError::ChangePending) if has_pending_plan => Err(Some(ChangeOutcome::Busy)),
            Err(_) => Err(None),
        }
    }
}

/// Returns the steps from the current members to `target`. New voters join as learners. Removals
/// come last, except that a member whose address is reused is removed first.
fn plan_steps(config: &Membership, target: &[MemberInfo], node_id: NodeId) -> Vec<Step> {
    let mut additions = Vec::new();
    let mut promotions = Vec::new();
    let mut demotions = Vec::new();
    for MemberInfo { node: id, is_voter: should_vote, address } in target.iter().cloned() {
        let existing_member = config.member(id);
        let is_voter = existing_member.is_some_and(|member| member.role == Role::Voter);
        let has_new_address = existing_member.is_none_or(|member| member.address != address);
        match existing_member {
            Some(_) if has_new_address && id == node_id => {
                additions.push(Step::UpdateAddress { id, address })
            }
            // A new address may mean a new disk, so the member rejoins as a learner.
            _ if has_new_address => {
                additions.push(Step::AddLearner { id, incarnation: Incarnation::UNKNOWN, address })
            }
            Some(&Member { incarnation, .. }) if is_voter && !should_vote => {
                demotions.push(Step::AddLearner { id, incarnation, address });
            }
            _ => {}
        }
        if should_vote && (!is_voter || has_new_address && id != node_id) {
            promotions.push(Step::Promote { id });
        }
    }
    let removed_members =
        config.members().iter().filter(|member| !target.iter().any(|info| info.node == member.id));
    let (early_removals, late_removals): (Vec<_>, Vec<_>) = removed_members
        .partition(|member| target.iter().any(|info| info.address == member.address));
    let remove = |member: &Member| Step::Remove { id: member.id };
    let [early_removals, late_removals] = [early_removals, late_removals]
        .map(|members| Vec::from_iter(members.into_iter().map(remove)));
    [early_removals, additions, promotions, demotions, late_removals].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member_info(node: u8, is_voter: bool, address: &str) -> MemberInfo {
        MemberInfo { node: NodeId(node), is_voter, address: address.into() }
    }

    #[test]
    fn new_voters_are_promoted_before_removals() {
        let voter = |id, address: &str| {
            Member::new(NodeId(id), Incarnation(id.into()), Role::Voter, address)
        };
        let config = Membership::new(vec![voter(1, "a:1"), voter(2, "b:1"), voter(3, "c:1")]);
        let [node1, node2, node3, node4] = [1, 2, 3, 4].map(NodeId);
        let steps = |to: &[MemberInfo]| plan_steps(&config, to, node1);
        let unchanged =
            [member_info(1, true, "a:1"), member_info(2, true, "b:1"), member_info(3, true, "c:1")];
        assert_eq!(steps(&unchanged), []);
        let learner = |id, incarnation, address: &str| Step::AddLearner {
            id,
            incarnation,
            address: address.into(),
        };
        assert_eq!(
            steps(&[
                member_info(1, true, "a:1"),
                member_info(2, false, "b:1"),
                member_info(4, true, "d:1")
            ]),
            [
                learner(node4, Incarnation::UNKNOWN, "d:1"),
                Step::Promote { id: node4 },
                learner(node2, Incarnation(2), "b:1"),
                Step::Remove { id: node3 },
            ]
        );
        assert_eq!(
            steps(&[
                member_info(1, true, "z:1"),
                member_info(2, true, "y:1"),
                member_info(4, false, "c:1")
            ]),
            [
                Step::Remove { id: node3 },
                Step::UpdateAddress { id: node1, address: "z:1".into() },
                learner(node2, Incarnation::UNKNOWN, "y:1"),
                learner(node4, Incarnation::UNKNOWN, "c:1"),
                Step::Promote { id: node2 },
            ]
        );
    }
}
