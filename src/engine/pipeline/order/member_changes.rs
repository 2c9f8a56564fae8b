//! Handles client requests for membership changes and leadership transfers. Any node accepts a
//! request and forwards it to the leader. The response returns along the same path once the change
//! is committed. An operator's request from the admin port is not forwarded.

use std::mem;

use quorate_base::{
    ChangeOutcome, Incarnation, Index, Member, MemberChange, MemberInfo, Membership, Nanos, NodeId,
    Role, Step,
};
use quorate_replica::{ChangeReason, Msg, PlanProgress, ProposeError, Replica};

use super::announcer::member_infos;
use super::channels::Channels;
use super::reads::RequestIds;
use crate::message::{AdminResponse, EdgeOut};

/// How long the leader retries a change that fails for a transient reason. For example, a learner
/// that reports being ready may still lack its last batches, or an earlier promotion may not be
/// committed yet.
const TRANSIENT_RETRY_PERIOD: Nanos = Nanos(1_000_000_000);

/// The client or the node that waits for the outcome.
#[derive(Clone, Copy, Debug)]
pub enum Requester {
    /// A client of this node. Its edge identifies the request by `tag`.
    Client { edge_id: u8, tag: u64 },
    /// A client of another node. That node identifies the request by `id`.
    Node { node: NodeId, id: u64 },
}

impl Requester {
    fn respond(self, outcome: ChangeOutcome, channels: &mut Channels) {
        match self {
            Requester::Client { edge_id, tag } => {
                channels.send_to_edge(edge_id, EdgeOut::MemberChangeResult { tag, outcome });
            }
            Requester::Node { node, id } => {
                channels.send_to_node(node, Msg::MemberChangeResult { id, outcome });
            }
        }
    }
}

#[derive(Debug)]
struct ChangeRequest {
    requester: Requester,
    received_at: Nanos,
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

/// The result of one attempt to advance a request.
enum Progress {
    /// Nothing has changed, so try again later.
    Waiting,
    Advanced(ChangeState),
    Finished(ChangeOutcome),
}

/// An admin request that waits for the last step of a membership plan to commit.
#[derive(Debug)]
struct PlanWaiter {
    request_id: u64,
    plan_index: Index,
}

/// The pending requests to change the members or the leader. Each gets exactly one response, and a
/// client's request gets it within the timeout.
#[derive(Debug)]
pub struct MemberChanges {
    requests: Vec<ChangeRequest>,
    plan_waiters: Vec<PlanWaiter>,
    timeout: Nanos,
}

impl MemberChanges {
    pub fn new(timeout: Nanos) -> MemberChanges {
        MemberChanges { requests: Vec::new(), plan_waiters: Vec::new(), timeout }
    }

    /// Whether a client waits for an outcome.
    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub fn on_request(&mut self, now: Nanos, requester: Requester, change: MemberChange) {
        let state = ChangeState::New(change);
        self.requests.push(ChangeRequest { requester, received_at: now, state });
    }

    /// Handles the leader's response to a forwarded request.
    pub fn on_response(&mut self, id: u64, outcome: ChangeOutcome, channels: &mut Channels) {
        let has_id = |request: &ChangeRequest| match request.state {
            ChangeState::Forwarded { id: sent_id, .. } => sent_id == id,
            _ => false,
        };
        if let Some(index) = self.requests.iter().position(has_id) {
            let request = self.requests.swap_remove(index);
            request.requester.respond(outcome, channels);
        }
    }

    /// Advances each client's request to its next state, if possible, and responds to those that
    /// are finished. Only a member forwards requests.
    pub fn advance(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        is_member: bool,
        ids: &mut RequestIds,
        replica: &mut Replica,
        channels: &mut Channels,
    ) {
        for mut request in mem::take(&mut self.requests) {
            let progress = match (&request.state, replica.leader()) {
                (ChangeState::New(change), Some(leader)) if leader == replica.node_id() => {
                    begin_change(now, wall_ms, change, replica)
                }
                (ChangeState::New(change), Some(leader)) if is_member => {
                    forward_change(change, leader, ids.allocate(), replica, channels)
                }
                (state, _) => state.outcome(replica).map_or(Progress::Waiting, Progress::Finished),
            };

            match request.update(now, progress, self.timeout) {
                Some(outcome) => request.requester.respond(outcome, channels),
                None => self.requests.push(request),
            }
        }
    }

    /// Starts an operator's plan. Unless this fails, `respond_to_plan_waiters` sends the response.
    pub fn begin_plan(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        request_id: u64,
        steps: Vec<Step>,
        replica: &mut Replica,
    ) -> Result<(), ProposeError> {
        let plan_index = replica.begin_plan(now, wall_ms, steps)?;
        self.plan_waiters.push(PlanWaiter { request_id, plan_index });
        Ok(())
    }

    /// Responds to the admin requests whose membership plans have completed or been replaced.
    pub fn respond_to_plan_waiters(&mut self, replica: &Replica, channels: &mut Channels) {
        self.plan_waiters.retain(|waiter| {
            if !channels.can_respond_to_admin() {
                return true;
            }

            let response = match replica.plan_progress(waiter.plan_index) {
                PlanProgress::New | PlanProgress::Started => return true,
                PlanProgress::Done => AdminResponse::Done,
                PlanProgress::Replaced => AdminResponse::Rejected(
                    "the plan was abandoned, or lost in a leader change; /status shows the current \
                     members"
                        .into(),
                ),
            };
            channels.respond_to_admin(waiter.request_id, response);
            false
        });
    }
}

impl ChangeRequest {
    /// Records `progress`. Returns the outcome if the request is finished or has timed out.
    fn update(&mut self, now: Nanos, progress: Progress, timeout: Nanos) -> Option<ChangeOutcome> {
        let can_retry = now.since(self.received_at) < TRANSIENT_RETRY_PERIOD;
        match progress {
            Progress::Waiting => {}
            Progress::Advanced(state) => self.state = state,
            Progress::Finished(ChangeOutcome::LearnerNotReady | ChangeOutcome::Busy)
                if can_retry => {}
            Progress::Finished(outcome) => return Some(outcome),
        }

        (now >= self.received_at.plus(timeout)).then_some(ChangeOutcome::Unknown)
    }
}

impl ChangeState {
    /// The outcome of a change that has begun, if the replica shows it already.
    fn outcome(&self, replica: &Replica) -> Option<ChangeOutcome> {
        match *self {
            ChangeState::New(_) | ChangeState::Forwarded { removed: None, .. } => None,
            // Watch the committed configuration instead of waiting for a response. A leader that
            // removes itself may stop before it responds, and the members no longer accept its
            // messages.
            ChangeState::Forwarded { removed: Some(removed), .. } => {
                committed_config(replica).member(removed).is_none().then_some(ChangeOutcome::Done)
            }
            ChangeState::Planned(plan_index) => match replica.plan_progress(plan_index) {
                PlanProgress::New => None,
                PlanProgress::Started | PlanProgress::Done => Some(ChangeOutcome::Done),
                PlanProgress::Replaced => Some(ChangeOutcome::Unknown),
            },
            ChangeState::TransferringTo(transferee) => {
                (replica.leader() == Some(transferee)).then_some(ChangeOutcome::Done)
            }
        }
    }
}

fn committed_config(replica: &Replica) -> &Membership {
    let (_, config) = replica.log().config_for(replica.commit());
    config
}

/// Handles an operator's request for another leader. Without `to`, chooses the best follower.
pub fn transfer_leadership(now: Nanos, to: Option<NodeId>, replica: &mut Replica) -> AdminResponse {
    let Some(transferee) = to.or_else(|| replica.best_transferee()) else {
        return AdminResponse::Rejected("no follower is ready to become the leader".into());
    };

    match replica.transfer_leadership(now, transferee, ChangeReason::Requested) {
        Ok(()) => AdminResponse::Done,
        Err(error) => AdminResponse::Rejected(error.to_string()),
    }
}

fn forward_change(
    change: &MemberChange,
    leader: NodeId,
    id: u64,
    replica: &Replica,
    channels: &mut Channels,
) -> Progress {
    // The removal counts as done once the committed configuration lacks the member. That test is
    // valid only if the committed configuration lists the member now.
    let removed = match *change {
        MemberChange::Remove { node } => committed_config(replica).member(node).map(|_| node),
        _ => None,
    };

    channels.send_to_node(leader, Msg::MemberChange { id, change: change.clone() });
    Progress::Advanced(ChangeState::Forwarded { id, removed })
}

/// Starts the change on the leader.
fn begin_change(
    now: Nanos,
    wall_ms: u64,
    change: &MemberChange,
    replica: &mut Replica,
) -> Progress {
    let config = replica.config();
    let steps = match change {
        MemberChange::TransferLeadership { node } => return begin_transfer(now, *node, replica),
        MemberChange::Reconfigure { from, .. } if *from != member_infos(config) => {
            Err(ChangeOutcome::Outdated)
        }
        MemberChange::Reconfigure { to, .. } => {
            if transfer_if_leaving(now, to, replica) {
                return Progress::Waiting; // The retry forwards the request to the new leader.
            }
            Ok(plan_steps(replica.config(), to, replica.node_id()))
        }
        MemberChange::Add { node, address, is_voter } => {
            plan_addition(config, *node, address, *is_voter)
        }
        MemberChange::Promote { node } => plan_promotion(config, *node),
        MemberChange::UpdateAddress { node, address } => plan_new_address(config, *node, address),
        MemberChange::Remove { node } => {
            find_member(config, *node).map(|_| vec![Step::Remove { id: *node }])
        }
    };

    match steps {
        Ok(steps) if steps.is_empty() => Progress::Finished(ChangeOutcome::Done),
        Ok(steps) => propose_steps(now, wall_ms, steps, replica),
        Err(outcome) => Progress::Finished(outcome),
    }
}

fn begin_transfer(now: Nanos, node: NodeId, replica: &mut Replica) -> Progress {
    if let Err(outcome) = find_member(replica.config(), node) {
        return Progress::Finished(outcome);
    }
    if node == replica.node_id() {
        return Progress::Finished(ChangeOutcome::Done);
    }

    match replica.transfer_leadership(now, node, ChangeReason::Requested) {
        Ok(()) => Progress::Advanced(ChangeState::TransferringTo(node)),
        Err(_) => Progress::Finished(ChangeOutcome::CannotLead),
    }
}

/// If this leader is not a voter in `target`, tries to transfer leadership to a node that is a
/// voter there. Returns whether a transfer has started. If the leader removed itself instead, the
/// other nodes would first have to detect the missing leader.
fn transfer_if_leaving(now: Nanos, target: &[MemberInfo], replica: &mut Replica) -> bool {
    let will_vote = |id: NodeId| target.iter().any(|info| info.node == id && info.is_voter);
    if will_vote(replica.node_id()) {
        return false;
    }

    let transferee = replica.best_transferee().filter(|transferee| will_vote(*transferee));
    transferee.is_some_and(|id| replica.transfer_leadership(now, id, ChangeReason::Removal).is_ok())
}

fn propose_steps(now: Nanos, wall_ms: u64, steps: Vec<Step>, replica: &mut Replica) -> Progress {
    let has_pending_plan = !replica.config().plan.steps.is_empty();
    let error = match replica.begin_plan(now, wall_ms, steps) {
        Ok(plan_index) => return Progress::Advanced(ChangeState::Planned(plan_index)),
        Err(error) => error,
    };

    Progress::Finished(match error {
        ProposeError::MemberNotReady => ChangeOutcome::LearnerNotReady,
        ProposeError::InvalidVoterChange | ProposeError::WouldLoseQuorum => {
            ChangeOutcome::NotStarted
        }
        ProposeError::TooManyMembers | ProposeError::TooManySteps => ChangeOutcome::TooManySteps,
        ProposeError::ChangePending if has_pending_plan => ChangeOutcome::Busy,
        _ => return Progress::Waiting,
    })
}

/// The steps of a change, or the reason why it is rejected.
type Steps = Result<Vec<Step>, ChangeOutcome>;

fn plan_addition(config: &Membership, id: NodeId, address: &str, is_voter: bool) -> Steps {
    if config.member(id).is_some() {
        return Err(ChangeOutcome::MemberExists);
    }
    check_address(config, id, address)?;

    // Only one permanent learner is allowed. A learner whose promotion is already planned does not
    // count.
    let stays_learner = |member: &Member| {
        member.role == Role::Learner
            && !config.plan.steps.contains(&Step::Promote { id: member.id })
    };
    if !is_voter && config.members().iter().any(stays_learner) {
        return Err(ChangeOutcome::TooManyLearners);
    }

    let address = address.to_owned();
    let mut steps = vec![Step::AddLearner { id, incarnation: Incarnation::UNKNOWN, address }];
    if is_voter {
        steps.push(Step::Promote { id });
    }
    Ok(steps)
}

fn plan_promotion(config: &Membership, id: NodeId) -> Steps {
    if find_member(config, id)?.role == Role::Voter {
        return Err(ChangeOutcome::NotALearner);
    }
    Ok(vec![Step::Promote { id }])
}

fn plan_new_address(config: &Membership, id: NodeId, address: &str) -> Steps {
    find_member(config, id)?;
    check_address(config, id, address)?;
    Ok(vec![Step::UpdateAddress { id, address: address.to_owned() }])
}

fn find_member(config: &Membership, id: NodeId) -> Result<&Member, ChangeOutcome> {
    config.member(id).ok_or(ChangeOutcome::MemberNotFound)
}

/// Fails if a member other than `id` has this address.
fn check_address(config: &Membership, id: NodeId, address: &str) -> Result<(), ChangeOutcome> {
    let is_taken = config.members().iter().any(|other| other.address == address && other.id != id);
    if is_taken { Err(ChangeOutcome::AddressTaken) } else { Ok(()) }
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

    let mut early_removals = Vec::new();
    let mut late_removals = Vec::new();
    for member in config.members() {
        if target.iter().any(|info| info.node == member.id) {
            continue;
        }
        let is_address_reused = target.iter().any(|info| info.address == member.address);
        let removals = if is_address_reused { &mut early_removals } else { &mut late_removals };
        removals.push(Step::Remove { id: member.id });
    }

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
