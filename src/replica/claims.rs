//! Verifies a node's claim to be a member that this node does not know yet.
//!
//! This node asks the members that it knows for their configurations. They have proved their keys, so their answers count:
//!
//! - If one of them has a newer configuration with the node and its key, the claim is *confirmed*.
//! - If a majority of the voters has no newer configuration, the claim is false, because every change needs one of them.
//! - Otherwise the known members may all have been replaced, and the new ones may need this node for a majority. After a timeout,
//!   and only while it has no leader, this node votes for the node and follows it. It rejects its requests for data.

use quorate_base::{Epoch, Member, MemberId, Nanos, NodeId, Role};

use crate::Msg;
use crate::core::Replica;

/// The time that the members have for their answers, and the time after which those expire, in election timeouts.
const ANSWER_WITHIN: u64 = 2;
const INQUIRY_LASTS: u64 = 10;

#[derive(Clone, Debug, Default)]
pub(super) struct Claims {
    inquiry: Option<Inquiry>,
    /// The new member that this node has accepted as the leader of this epoch. It stays accepted while this node replays the
    /// configurations before its addition.
    leader: Option<(MemberId, Epoch)>,
}

/// A round of requests for the members' configurations.
#[derive(Clone, Copy, Debug)]
struct Inquiry {
    began_at: Nanos,
    repeat_at: Nanos,
}

impl Replica {
    /// Whether a configuration in force in this log names the node.
    pub(super) fn is_in_force(&self, node: MemberId) -> bool {
        self.config().names(node) || self.role_in_force(node).is_some()
    }

    /// The node's role in a newer configuration that it has shown itself.
    pub(super) fn claimed_role(&self, node: MemberId) -> Option<Role> {
        self.incarnations.shown(node).filter(|shown| shown.place > self.config_place())?.role
    }

    /// The node's roles in the newer configurations that current members have shown.
    pub(super) fn confirmed_roles(&self, node: MemberId) -> impl Iterator<Item = Role> {
        self.incarnations.all_shown().filter_map(move |(by, shown)| {
            let member = shown.config.as_ref()?.member(node.id)?;
            let has_key = member.key.is_none() || member.key == self.incarnations.key(node);
            let counts = shown.place > self.config_place() && self.is_in_force(by);
            (counts && member.is(node.incarnation) && has_key).then_some(member.role)
        })
    }

    /// Whether a newer configuration permits this message. `may` says which roles may send it.
    pub(super) fn admits_new_member(
        &mut self,
        now: Nanos,
        sender: MemberId,
        msg: &Msg,
        may: impl Fn(Option<Role>) -> bool,
    ) -> bool {
        let wants_data =
            matches!(msg, Msg::Ask { .. } | Msg::Need { .. } | Msg::Want { .. } | Msg::Pull { .. });
        let is_admitted = self.confirmed_roles(sender).any(|role| may(Some(role)))
            || may(self.claimed_role(sender)) && self.accepts_claim(now, sender) && !wants_data;
        if is_admitted
            && matches!(msg, Msg::Append(_) | Msg::Offer { leads: true, .. })
            && let Some(epoch) = msg.epoch().filter(|epoch| *epoch >= self.promised())
        {
            self.admission.claims.leader = Some((sender, epoch));
        }
        is_admitted
    }

    /// Asks the members about an unconfirmed claim. Returns whether this node has to accept it without a confirmation.
    pub(super) fn accepts_claim(&mut self, now: Nanos, sender: MemberId) -> bool {
        if self.admission.claims.leader == Some((sender, self.promised())) {
            return true;
        }
        let began_at = self.inquire(now);
        // A joining node knows no keys, so it cannot tell members from others.
        !self.config().has_keys()
            || now.since(began_at).0 >= ANSWER_WITHIN * self.options.timing.patience.0
                && !self.is_leader_alive(now)
                && !self.is_config_current(began_at)
    }

    /// Whether a majority of the voters has reported since then that it has no newer configuration.
    fn is_config_current(&self, since: Nanos) -> bool {
        let agrees = |voter: &&Member| {
            let voter = MemberId { id: voter.id, incarnation: voter.incarnation };
            let shown = self.incarnations.shown(voter).filter(|shown| shown.received_at >= since);
            // A snapshot gives the same configuration a later place.
            voter == self.member_id()
                || shown.is_some_and(|shown| {
                    shown.place <= self.config_place() || shown.config.as_ref() == Some(self.config())
                })
        };
        self.config().voters().filter(agrees).count() >= self.config().majority()
    }

    fn inquiry(&self, now: Nanos) -> Option<Inquiry> {
        let lasts = Nanos(INQUIRY_LASTS * self.options.timing.patience.0);
        self.admission.claims.inquiry.filter(|inquiry| now.since(inquiry.began_at) < lasts)
    }

    /// Requests the members' configurations, at most once per heartbeat. Returns the time at which the inquiry began.
    fn inquire(&mut self, now: Nanos) -> Nanos {
        let Inquiry { began_at, repeat_at } =
            self.inquiry(now).unwrap_or(Inquiry { began_at: now, repeat_at: now });
        if now >= repeat_at {
            let repeat_at = now.plus(self.options.timing.heartbeat);
            self.admission.claims.inquiry = Some(Inquiry { began_at, repeat_at });
            (0..self.peers.len()).for_each(|at| self.send(self.peers[at].id, Msg::AskMembership));
        }
        began_at
    }

    /// Repeats the request of the current inquiry on a new connection.
    pub(super) fn repeat_inquiry(&mut self, now: Nanos, to: NodeId) {
        if self.inquiry(now).is_some() && self.peer(to).is_some() {
            self.send(to, Msg::AskMembership);
        }
    }
}
