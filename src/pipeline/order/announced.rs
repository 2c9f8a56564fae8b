//! The values that the order stage has last sent to the other stages.

use std::mem::replace;
use std::sync::Arc;

use quorate_base::{Epoch, Index, Membership, Nanos, NodeId, Role, Step};
use quorate_replica::{ConfigVersion, Replica};

use crate::parcel::{Member, Standing};

/// The shortest interval between two commit points that are sent to the store.
const COMMIT_EVERY: Nanos = Nanos(100_000_000);

/// Ensures that each change is announced once. The `update_*` methods record a value and return whether to announce it.
#[derive(Debug, Default)]
pub struct Announced {
    /// For the doors, with the inputs that it was made from: leader, epoch, feature level and configurations.
    standing: Arc<Standing>,
    inputs: Option<(Option<NodeId>, Epoch, u16, Option<ConfigVersion>)>,
    /// For the edges.
    serving: bool,
    /// For the peer stage: the configurations, and whether the newest names this node's disk.
    config: Option<ConfigVersion>,
    is_member: bool,
    /// For the store: the commit point, and when it was sent.
    commit: (Index, Nanos),
    /// Apply knows the index from which it may answer local reads.
    local_reads: bool,
}

impl Announced {
    /// `commit` is the commit point that was recovered from the disk.
    pub fn new(commit: Index) -> Announced {
        Announced { commit: (commit, Nanos(0)), local_reads: commit.0 > 0, ..Announced::default() }
    }

    pub fn standing(&self) -> &Standing {
        &self.standing
    }

    pub fn is_serving(&self) -> bool {
        self.serving
    }

    pub fn is_member(&self) -> bool {
        self.is_member
    }

    /// Returns true at most once: if apply does not know yet when it may answer local reads.
    pub fn open_local_reads(&mut self) -> bool {
        !replace(&mut self.local_reads, true)
    }

    pub fn update_serving(&mut self, serving: bool) -> bool {
        replace(&mut self.serving, serving) != serving
    }

    pub fn update_config(&mut self, config: Option<ConfigVersion>) -> bool {
        replace(&mut self.config, config) != config
    }

    /// Returns true if this node has just become a member.
    pub fn update_membership(&mut self, is_member: bool) -> bool {
        !replace(&mut self.is_member, is_member) && is_member
    }

    pub fn update_commit(&mut self, now: Nanos, commit: Index) -> bool {
        let is_due = commit > self.commit.0 && now.since(self.commit.1) >= COMMIT_EVERY;
        if is_due {
            self.commit = (commit, now);
        }
        is_due
    }

    /// Refreshes the shared gauges. Returns a new standing if any other value has changed.
    pub fn update_standing(&mut self, replica: &Replica, level: u16) -> Option<Arc<Standing>> {
        let pulse = &self.standing.pulse;
        pulse.heard.set(replica.last_contact().0);
        pulse.followers.set(replica.peers_up() as u64);
        let (leader, epoch) = (replica.leader(), replica.promised());
        let inputs = Some((leader, epoch, level, self.config));
        if self.inputs == inputs {
            return None;
        }
        self.inputs = inputs;
        self.standing = Arc::new(Standing {
            cluster: replica.cluster(),
            me: replica.me(),
            leader,
            epoch,
            level,
            members: members(replica.config()),
            pulse: pulse.clone(),
        });
        Some(self.standing.clone())
    }
}

/// The members as clients see them. A learner that will vote as soon as it has caught up is shown as a voter.
pub fn members(config: &Membership) -> Vec<Member> {
    let planned = &config.plan.steps;
    let member = |member: &quorate_base::Member| Member {
        node: member.id,
        votes: member.role == Role::Voter || planned.contains(&Step::Voter { id: member.id }),
        address: member.address.clone(),
    };
    config.members().iter().map(member).collect()
}
