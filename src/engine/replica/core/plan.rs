//! Multi-step membership changes. A *plan* is stored in the configuration. Each configuration entry
//! applies one step and carries the remaining steps, so any later leader can continue the plan.

use quorate_base::{
    Incarnation, Index, MEMBERS_MAX, Member, Membership, Nanos, NodeId, Plan, Role, STEPS_MAX, Step,
};

use super::Replica;
use crate::error::ProposeError;

/// Returns the configuration after `step`. `incarnation_of` returns the current incarnation of a
/// node.
fn apply_step(
    config: &Membership,
    step: &Step,
    incarnation_of: impl Fn(NodeId) -> Option<Incarnation>,
) -> Result<Membership, ProposeError> {
    Ok(match step {
        Step::AddLearner { id, incarnation, address } => {
            if config.member(*id).is_none() && config.members().len() == MEMBERS_MAX {
                return Err(ProposeError::TooManyMembers);
            }

            let is_same_incarnation = |old: &&Member| {
                *incarnation != Incarnation::UNKNOWN && old.incarnation == *incarnation
            };
            let key = config.member(*id).filter(is_same_incarnation).and_then(|old| old.key);
            let learner = Member::new(*id, *incarnation, Role::Learner, address.clone());
            config.with_member(Member { key, ..learner })
        }
        Step::Promote { id } => {
            let member = config.member(*id).ok_or(ProposeError::MemberNotReady)?;
            let incarnation = incarnation_of(*id).ok_or(ProposeError::MemberNotReady)?;
            let incarnation =
                if member.has_incarnation(incarnation) { incarnation } else { member.incarnation };
            config.with_member(Member { incarnation, role: Role::Voter, ..member.clone() })
        }
        Step::Remove { id } => config.without_member(*id),
        Step::UpdateAddress { id, address } => {
            let member = config.member(*id).ok_or(ProposeError::MemberNotReady)?;
            config.with_member(Member { address: address.clone(), ..member.clone() })
        }
    })
}

/// Whether a new plan with these `steps` cancels a plan with `pending_steps`. It does if it removes
/// the nodes that the pending plan adds, for example because they never start. The removals that
/// the pending plan still contains are then dropped.
fn cancels_plan(steps: &[Step], pending_steps: &[Step]) -> bool {
    let is_undone = |step: &Step| steps.contains(&Step::Remove { id: step.id() });
    pending_steps.first().is_some_and(is_undone)
        && pending_steps.iter().all(|step| is_undone(step) || matches!(step, Step::Remove { .. }))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlanProgress {
    /// No step is committed.
    New,
    /// The first step is committed.
    Started,
    /// The last step is committed.
    Done,
    /// Another plan has replaced this plan, or a new leader has truncated this plan's first entry.
    Replaced,
}

impl Replica {
    /// Begins a plan by proposing its first step. Returns the index of that entry, which identifies
    /// the plan.
    pub fn begin_plan(
        &mut self,
        now: Nanos,
        wall_ms: u64,
        steps: Vec<Step>,
    ) -> Result<Index, ProposeError> {
        let pending_steps = &self.config().plan.steps;
        if !pending_steps.is_empty() && !steps.is_empty() && !cancels_plan(&steps, pending_steps) {
            return Err(ProposeError::ChangePending);
        }
        // The id 0 marks local requests. A member with that id would receive the batches that are
        // read from disk for the apply stage.
        if steps.iter().any(|step| matches!(step, Step::AddLearner { id: NodeId(0), .. })) {
            return Err(ProposeError::InvalidVoterChange);
        }
        if steps.len() > STEPS_MAX {
            return Err(ProposeError::TooManySteps);
        }
        self.check_steps(now, &steps)?;

        let plan = Plan::new(self.last_index().next(), steps);
        let config = self.next_config(plan)?;
        self.propose_config(now, wall_ms, &config)
    }

    /// Checks that all steps are possible, except whether a learner will catch up, which cannot be
    /// known yet.
    fn check_steps(&self, now: Nanos, steps: &[Step]) -> Result<(), ProposeError> {
        let mut config = self.config().clone();
        let mut can_check_quorum = true;

        for step in steps {
            let next_config = apply_step(&config, step, |_| Some(Incarnation(u64::MAX)))?;
            if !next_config.can_follow(&config) {
                return Err(ProposeError::InvalidVoterChange);
            }

            // A removal must leave a quorum of responsive voters. That cannot be checked in advance
            // if a promotion comes first.
            can_check_quorum &= !matches!(step, Step::Promote { .. });
            if can_check_quorum
                && matches!(step, Step::Remove { .. })
                && !self.has_active_quorum(now, &next_config)
            {
                return Err(ProposeError::WouldLoseQuorum);
            }
            config = next_config;
        }
        Ok(())
    }

    /// Continues the leader's plan. First it records the incarnations of the founding members, as
    /// soon as all of them are known. Then it proposes each step once the previous one is committed
    /// and the step is possible. When no step is left, it records the members' keys.
    pub fn advance_plan(&mut self, now: Nanos, wall_ms: u64) {
        if self.leader_epoch().is_none()
            || self.log().config_index() > self.commit()
            || !self.can_propose()
        {
            return;
        }

        if self.config().has_unknown_incarnations() {
            let config = self.config_with_incarnations();
            if !config.has_unknown_incarnations() {
                let _ = self.propose_config(now, wall_ms, &config);
            }
        } else if !self.config().plan.steps.is_empty()
            && let Ok(config) = self.next_config(self.config().plan.clone())
        {
            let _ = self.propose_config(now, wall_ms, &config);
        } else if self.config().plan.steps.is_empty() && self.has_unrecorded_keys()
            || self.is_own_key_unrecorded()
        {
            let config = self.with_keys(self.config().clone(), true);
            let _ = self.propose_config(now, wall_ms, &config);
        }
    }

    /// Returns the configuration with all known incarnations of the founders filled in.
    fn config_with_incarnations(&self) -> Membership {
        let mut config = self.config().clone();
        for member in
            self.config().voters().filter(|member| member.incarnation == Incarnation::UNKNOWN)
        {
            if let Some(incarnation) = self.incarnation_of(member.id) {
                config = config.with_member(Member { incarnation, ..member.clone() });
            }
        }
        config
    }

    /// The configuration after the first step of a plan, with the remaining steps.
    fn next_config(&self, mut plan: Plan) -> Result<Membership, ProposeError> {
        let mut config = self.config().clone();
        if !plan.steps.is_empty() {
            let step = plan.steps.remove(0);
            if matches!(step, Step::Promote { id } if !self.is_caught_up(id)) {
                return Err(ProposeError::MemberNotReady);
            }
            config = apply_step(&config, &step, |id| self.incarnation_of(id))?;
        }

        config.plan = plan;
        Ok(self.with_keys(config, false))
    }

    /// The progress of the plan that started at `start_index`, according to the local commit index.
    pub fn plan_progress(&self, start_index: Index) -> PlanProgress {
        let commit = self.commit();
        let committed_plans = || {
            let entries = self.log.configs().iter().filter(|(index, _)| *index <= commit);
            entries.map(|(_, config)| &config.plan)
        };
        if committed_plans().any(|plan| plan.start_index == start_index && plan.steps.is_empty()) {
            return PlanProgress::Done;
        }

        let is_in_log = self.log.any_config(|config| config.plan.start_index == start_index);
        let is_replaced = committed_plans().any(|plan| plan.start_index > start_index)
            || (commit >= start_index && !is_in_log);
        if is_replaced {
            PlanProgress::Replaced
        } else if commit >= start_index {
            PlanProgress::Started
        } else {
            PlanProgress::New
        }
    }
}
