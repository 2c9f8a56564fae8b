//! Changes of the members or of the leader that clients ask for. Any node takes such a request; the leader executes it, and the
//! answer returns the same way once the change is committed.

use std::mem;

use quorate_base::{
    Incarnation, Index, Member, MemberChange, Membership, Nanos, NodeId, Role, Seat, Step, Verdict,
};
use quorate_replica::{Msg, Progress, Refusal};

use super::Order;
use super::announced::members;
use crate::parcel::EdgeOut;

/// How long the leader waits for conditions that take only a moment: a learner that reports to be ready may still lack its last
/// batches, and a new voter's vote may not be committed yet.
const MOMENT: Nanos = Nanos(1_000_000_000);

/// The client or the node that waits for the verdict.
#[derive(Clone, Copy, Debug)]
pub(super) enum Requester {
    /// A client of this node: its edge identifies the request by this tag.
    Client { lane: u8, tag: u64 },
    /// A client of another node, which identifies the request by this id.
    Node { node: NodeId, id: u64 },
}

#[derive(Debug)]
pub(super) struct Request {
    by: Requester,
    since: Nanos,
    until: Nanos,
    stage: Stage,
}

/// How far a change has come.
#[derive(Debug)]
enum Stage {
    /// Not begun: there is no leader, or its last proposal is not committed.
    New(MemberChange),
    /// Sent to the leader under this id. `gone`: the member that is to be removed.
    Sent { id: u64, gone: Option<NodeId> },
    /// Its plan is in the log from this index on.
    Planned(Index),
    /// Waits until this node leads.
    HandedTo(NodeId),
}

impl Order {
    pub(super) fn take_change(&mut self, now: Nanos, by: Requester, change: MemberChange) {
        let until = now.plus(self.limits.read_patience);
        self.changes.push(Request { by, since: now, until, stage: Stage::New(change) });
    }

    /// The leader has answered a request.
    pub(super) fn on_changed(&mut self, id: u64, verdict: Verdict) {
        let is_it = |request: &Request| matches!(request.stage, Stage::Sent { id: sent, .. } if sent == id);
        if let Some(at) = self.changes.iter().position(is_it) {
            let request = self.changes.swap_remove(at);
            self.answer_change(request.by, verdict);
        }
    }

    pub(super) fn advance_changes(&mut self, now: Nanos, wall_ms: u64) {
        for mut request in mem::take(&mut self.changes) {
            let verdict = self.advance(now, wall_ms, &mut request.stage);
            let passes = matches!(verdict, Some(Verdict::Lags | Verdict::Busy));
            let verdict = verdict.filter(|_| !passes || now.since(request.since) >= MOMENT);
            match verdict.or((now >= request.until).then_some(Verdict::Unknown)) {
                Some(verdict) => self.answer_change(request.by, verdict),
                None => self.changes.push(request),
            }
        }
    }

    fn answer_change(&mut self, by: Requester, verdict: Verdict) {
        match by {
            Requester::Client { lane, tag } => {
                self.lanes.edges[usize::from(lane)].tx.post(EdgeOut::Changed { tag, verdict })
            }
            Requester::Node { node, id } => self.outbox.push((node, Msg::Changed { id, verdict })),
        }
    }

    /// Takes the next step, if possible. Returns a verdict when the request is finished.
    fn advance(&mut self, now: Nanos, wall_ms: u64, stage: &mut Stage) -> Option<Verdict> {
        match stage {
            Stage::New(change) => match self.replica.leader() {
                Some(leader) if leader == self.replica.me() => match self.begin(now, wall_ms, change) {
                    Ok(next) => *stage = next,
                    Err(verdict) => return verdict,
                },
                Some(leader) if self.announced.is_member() => {
                    let (id, change) = (self.reads.number(), change.clone());
                    // A member's absence proves its removal only if a committed configuration had it before.
                    let (_, committed) = self.replica.log().config_of(self.replica.commit());
                    let gone = match change {
                        MemberChange::Remove { node } => committed.member(node).map(|m| m.id),
                        _ => None,
                    };
                    self.outbox.push((leader, Msg::Change { id, change }));
                    *stage = Stage::Sent { id, gone };
                }
                _ => {}
            },
            // A leader that removes itself may be gone before it answers, and the members no longer accept its messages.
            Stage::Sent { gone: Some(gone), .. } => {
                let replica = &self.replica;
                let (_, decided) = replica.log().config_of(replica.commit());
                return decided.member(*gone).is_none().then_some(Verdict::Done);
            }
            Stage::Sent { .. } => {}
            Stage::Planned(since) => match self.replica.plan_progress(*since) {
                Progress::New => {}
                Progress::Begun | Progress::Done => return Some(Verdict::Done),
                Progress::Replaced => return Some(Verdict::Unknown),
            },
            Stage::HandedTo(heir) if self.replica.leader() == Some(*heir) => return Some(Verdict::Done),
            Stage::HandedTo(_) => {}
        }
        None
    }

    /// Leader: if it will have no vote, it first hands leadership to a node that will. If it removed itself instead, the others
    /// would have to detect that there is no leader.
    fn transfer_if_leaving(&mut self, now: Nanos, to: &[Seat]) -> bool {
        let votes = |id: NodeId| to.iter().any(|seat| seat.node == id && seat.votes);
        let heir = self.replica.best_heir().filter(|heir| !votes(self.replica.me()) && votes(*heir));
        heir.is_some_and(|heir| self.replica.transfer(now, heir).is_ok())
    }

    /// Leader: begins the change, or returns why it cannot. `Err(None)`: it has to try again later.
    fn begin(&mut self, now: Nanos, wall_ms: u64, change: &MemberChange) -> Result<Stage, Option<Verdict>> {
        if let MemberChange::Become { from, to } = change
            && *from == members(self.replica.config())
            && self.transfer_if_leaving(now, to)
        {
            return Err(None); // It is sent on to the next leader.
        }
        let config = self.replica.config();
        let member = change.node().and_then(|node| config.member(node));
        let is_taken = |address: &str| {
            config.members().iter().any(|m| m.address == address && Some(m.id) != change.node())
        };
        let steps = match (change.clone(), member) {
            (MemberChange::Become { from, .. }, _) if from != members(self.replica.config()) => {
                return Err(Some(Verdict::Outdated));
            }
            (MemberChange::Become { to, .. }, _) => match steps_to(config, &to, self.replica.me()) {
                steps if steps.is_empty() => return Err(Some(Verdict::Done)),
                steps => steps,
            },
            (MemberChange::Add { .. }, Some(_)) => return Err(Some(Verdict::Exists)),
            (MemberChange::Add { address, .. }, None) if is_taken(&address) => {
                return Err(Some(Verdict::AddressTaken));
            }
            (MemberChange::Add { node, address, votes }, None) => {
                // A learner that will vote as soon as it has caught up does not count.
                let learns = |member: &Member| {
                    let votes = Step::Voter { id: member.id };
                    member.role == Role::Learner && !config.plan.steps.contains(&votes)
                };
                if !votes && config.members().iter().any(learns) {
                    return Err(Some(Verdict::TooManyLearners));
                }
                let learner = Step::Learner { id: node, incarnation: Incarnation::OPEN, address };
                [Some(learner), votes.then_some(Step::Voter { id: node })].into_iter().flatten().collect()
            }
            (_, None) => return Err(Some(Verdict::NoMember)),
            (MemberChange::Lead { node }, _) if node == self.replica.me() => return Err(Some(Verdict::Done)),
            (MemberChange::Lead { node }, Some(_)) => {
                return match self.replica.transfer(now, node) {
                    Ok(()) => Ok(Stage::HandedTo(node)),
                    Err(_) => Err(Some(Verdict::CannotLead)),
                };
            }
            (MemberChange::Promote { .. }, Some(member)) if member.role == Role::Voter => {
                return Err(Some(Verdict::NotALearner));
            }
            (MemberChange::Promote { node }, Some(_)) => vec![Step::Voter { id: node }],
            (MemberChange::Move { address, .. }, Some(_)) if is_taken(&address) => {
                return Err(Some(Verdict::AddressTaken));
            }
            (MemberChange::Move { node, address }, Some(_)) => vec![Step::Move { id: node, address }],
            (MemberChange::Remove { node }, Some(_)) => vec![Step::Remove { id: node }],
        };
        let waits = !config.plan.steps.is_empty();
        match self.replica.begin_plan(now, wall_ms, steps) {
            Ok(since) => Ok(Stage::Planned(since)),
            Err(Refusal::NotReady) => Err(Some(Verdict::Lags)),
            Err(Refusal::TwoAtOnce | Refusal::TooFewLeft) => Err(Some(Verdict::NotStarted)),
            Err(Refusal::TooMany | Refusal::TooLong) => Err(Some(Verdict::TooMuch)),
            Err(Refusal::Pending) if waits => Err(Some(Verdict::Busy)),
            Err(_) => Err(None),
        }
    }
}

/// Returns the steps from the current members to the wanted ones. New voters join as learners, and members are removed after the
/// new ones have joined; but a member whose address another one takes is removed first.
fn steps_to(config: &Membership, to: &[Seat], me: NodeId) -> Vec<Step> {
    let (mut come, mut votes, mut demoted) = (Vec::new(), Vec::new(), Vec::new());
    for Seat { node: id, votes: shall, address } in to.iter().cloned() {
        let known = config.member(id);
        let is_voter = known.is_some_and(|member| member.role == Role::Voter);
        let moves = known.is_none_or(|member| member.address != address);
        match known {
            Some(_) if moves && id == me => come.push(Step::Move { id, address }),
            // At another address there may be another disk.
            _ if moves => come.push(Step::Learner { id, incarnation: Incarnation::OPEN, address }),
            Some(&Member { incarnation, .. }) if is_voter && !shall => {
                demoted.push(Step::Learner { id, incarnation, address });
            }
            _ => {}
        }
        if shall && (!is_voter || moves && id != me) {
            votes.push(Step::Voter { id });
        }
    }
    let gone = config.members().iter().filter(|member| !to.iter().any(|seat| seat.node == member.id));
    let (first, last): (Vec<_>, Vec<_>) =
        gone.partition(|member| to.iter().any(|seat| seat.address == member.address));
    let remove = |member: &Member| Step::Remove { id: member.id };
    let first = first.into_iter().map(remove);
    first.chain(come).chain(votes).chain(demoted).chain(last.into_iter().map(remove)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seat(node: u8, votes: bool, address: &str) -> Seat {
        Seat { node: NodeId(node), votes, address: address.into() }
    }

    #[test]
    fn newcomers_vote_before_others_leave() {
        let voter = |id, at: &str| Member::new(NodeId(id), Incarnation(id.into()), Role::Voter, at);
        let config = Membership::new(vec![voter(1, "a:1"), voter(2, "b:1"), voter(3, "c:1")]);
        let [one, two, three, four] = [1, 2, 3, 4].map(NodeId);
        let steps = |to: &[Seat]| steps_to(&config, to, one);
        let same = [seat(1, true, "a:1"), seat(2, true, "b:1"), seat(3, true, "c:1")];
        assert_eq!(steps(&same), []);
        let learner =
            |id, incarnation, address: &str| Step::Learner { id, incarnation, address: address.into() };
        assert_eq!(
            steps(&[seat(1, true, "a:1"), seat(2, false, "b:1"), seat(4, true, "d:1")]),
            [
                learner(four, Incarnation::OPEN, "d:1"),
                Step::Voter { id: four },
                learner(two, Incarnation(2), "b:1"),
                Step::Remove { id: three },
            ]
        );
        assert_eq!(
            steps(&[seat(1, true, "z:1"), seat(2, true, "y:1"), seat(4, false, "c:1")]),
            [
                Step::Remove { id: three },
                Step::Move { id: one, address: "z:1".into() },
                learner(two, Incarnation::OPEN, "y:1"),
                learner(four, Incarnation::OPEN, "c:1"),
                Step::Voter { id: two },
            ]
        );
    }
}
