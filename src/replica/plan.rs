//! Changes of several members: a plan, whose steps are part of the configuration. Each entry carries out the first step and
//! contains the rest, so any leader can continue when the entry is committed.

use quorate_base::{
    Incarnation, Index, MEMBERS_MAX, Member, Membership, Nanos, NodeId, Plan, Role, STEPS_MAX, Step,
};

use crate::Refusal;
use crate::core::Replica;

/// The members after a step. `last_contact` returns the current incarnation of a node.
fn after(
    before: &Membership,
    step: &Step,
    last_contact: impl Fn(NodeId) -> Option<Incarnation>,
) -> Result<Membership, Refusal> {
    Ok(match step {
        Step::Learner { id, incarnation, address } => {
            if before.member(*id).is_none() && before.members().len() == MEMBERS_MAX {
                return Err(Refusal::TooMany);
            }
            let same = |old: &&Member| *incarnation != Incarnation::OPEN && old.incarnation == *incarnation;
            let key = before.member(*id).filter(same).and_then(|old| old.key);
            before.with(Member { key, ..Member::new(*id, *incarnation, Role::Learner, address.clone()) })
        }
        Step::Voter { id } => {
            let member = before.member(*id).ok_or(Refusal::NotReady)?;
            let incarnation = last_contact(*id).ok_or(Refusal::NotReady)?;
            let incarnation = if member.is(incarnation) { incarnation } else { member.incarnation };
            before.with(Member { incarnation, role: Role::Voter, ..member.clone() })
        }
        Step::Remove { id } => before.without(*id),
        Step::Move { id, address } => {
            let member = before.member(*id).ok_or(Refusal::NotReady)?;
            before.with(Member { address: address.clone(), ..member.clone() })
        }
    })
}

/// The progress of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// No step is committed.
    New,
    /// The first step is committed.
    Begun,
    /// Its last step is committed.
    Done,
    /// Another plan has replaced it, or it was lost with the log of its leader.
    Replaced,
}

impl Replica {
    /// Begins a plan by proposing its first step. Returns the index of that entry, which identifies the plan.
    pub fn begin_plan(&mut self, now: Nanos, wall_ms: u64, steps: Vec<Step>) -> Result<Index, Refusal> {
        let planned = &self.config().plan.steps;
        // A plan whose joining nodes never arrive can be ended by a plan that removes them; nodes that it was to remove
        // afterwards stay.
        let goes = |id| steps.contains(&Step::Remove { id });
        let is_void = planned.first().is_some_and(|first| goes(first.id()))
            && planned.iter().all(|step| goes(step.id()) || matches!(step, Step::Remove { .. }));
        if !planned.is_empty() && !steps.is_empty() && !is_void {
            return Err(Refusal::Pending);
        }
        if steps.len() > STEPS_MAX {
            return Err(Refusal::TooLong);
        }
        // Check that all steps are possible, except whether a learner will catch up, which cannot be known yet.
        let (mut config, mut is_known) = (self.config().clone(), true);
        for step in &steps {
            let next = after(&config, step, |_| Some(Incarnation(u64::MAX)))?;
            if !next.follows(&config) {
                return Err(Refusal::TwoAtOnce);
            }
            // After a removal, enough of the remaining voters must answer.
            is_known &= !matches!(step, Step::Voter { .. });
            if is_known && matches!(step, Step::Remove { .. }) && !self.has_active_quorum(now, &next) {
                return Err(Refusal::TooFewLeft);
            }
            config = next;
        }
        let since = self.last().next();
        let plan = Plan::new(since, steps);
        let config = self.next_config(plan)?;
        self.propose_config(now, wall_ms, &config)
    }

    /// Continues the leader's plan. First the incarnations of the founders are recorded, as soon as all are known. Then each
    /// step is proposed once the previous one is committed and the step is possible. When no step is left, members' keys are
    /// recorded.
    pub fn advance_plan(&mut self, now: Nanos, wall_ms: u64) {
        if self.leads().is_none() || self.log().config_at() > self.commit() || !self.may_propose() {
            return;
        }
        if self.config().is_open() {
            let named = self.named();
            if !named.is_open() {
                let _ = self.propose_config(now, wall_ms, &named);
            }
        } else if !self.config().plan.steps.is_empty()
            && let Ok(config) = self.next_config(self.config().plan.clone())
        {
            let _ = self.propose_config(now, wall_ms, &config);
        } else if self.config().plan.steps.is_empty() && self.lacks_keys() || self.lacks_own_key() {
            let config = self.with_keys(self.config().clone(), true);
            let _ = self.propose_config(now, wall_ms, &config);
        }
    }

    /// The configuration with the founders' incarnations, as far as they are known.
    fn named(&self) -> Membership {
        let mut config = self.config().clone();
        for member in self.config().voters().filter(|member| member.incarnation == Incarnation::OPEN) {
            if let Some(incarnation) = self.incarnation_of(member.id) {
                config = config.with(Member { incarnation, ..member.clone() });
            }
        }
        config
    }

    /// The configuration after the first step of a plan, with the remaining steps.
    fn next_config(&self, mut plan: Plan) -> Result<Membership, Refusal> {
        let mut config = self.config().clone();
        if !plan.steps.is_empty() {
            let step = plan.steps.remove(0);
            if matches!(step, Step::Voter { id } if !self.is_caught_up(id)) {
                return Err(Refusal::NotReady);
            }
            config = after(&config, &step, |id| self.incarnation_of(id))?;
        }
        config.plan = plan;
        Ok(self.with_keys(config, false))
    }

    /// The progress of this plan, according to what is committed here.
    pub fn plan_progress(&self, since: Index) -> Progress {
        let commit = self.commit();
        let decided =
            || self.log().configs().iter().filter(|(at, _)| *at <= commit).map(|(_, config)| &config.plan);
        if decided().any(|plan| plan.since == since && plan.steps.is_empty()) {
            return Progress::Done;
        }
        let known = self.log().configs().iter().any(|(_, config)| config.plan.since == since);
        let over = decided().any(|plan| plan.since > since) || (commit >= since && !known);
        if over {
            Progress::Replaced
        } else if commit >= since {
            Progress::Begun
        } else {
            Progress::New
        }
    }
}
