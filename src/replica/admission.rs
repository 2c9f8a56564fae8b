//! Admission: which messages a replica accepts. Any handler may raise the epoch, and several send data to the caller, so this
//! check comes before all of them.
//!
//! A replica accepts the messages of the members in its log. A node that was down during changes of members, or has just joined,
//! does not know the members that it must elect and follow. Therefore candidates, and leaders that begin to send their log, show
//! the newest configuration in their log. Anyone can forge that, so `claims` verifies it. A removed member has only an older
//! configuration, and is shown the newer one.

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Index, Member, MemberId, Membership, Nanos, NodeId, Role};

use crate::Msg;
use crate::claims::Claims;
use crate::core::{Effect, Replica};

/// An election raises the epoch by one, so no series of elections explains a larger leap.
const EPOCH_LEAP: u64 = 1 << 32;
/// Refusals are logged at most once in this time, with their number.
const LOG_EVERY: Nanos = Nanos(60_000_000_000);

/// The place of a configuration in a log. Of two logs, the one with the later place has the newer configuration.
pub(super) type ConfigPoint = (Epoch, Index);

/// The last configuration that a node has shown: its place, and the node's role in it.
#[derive(Clone, Debug)]
pub(super) struct Shown {
    pub place: ConfigPoint,
    pub role: Option<Role>,
    /// The configuration itself, if the node was a member when it sent it.
    pub config: Option<Membership>,
    /// It does not name this node.
    lacks_me: bool,
}

/// The membership according to other nodes, and the count of refused messages.
#[derive(Clone, Debug, Default)]
pub(super) struct Admission {
    /// The newest configuration that an accepted node has shown: its place, which only grows, and its members.
    newest_shown: (ConfigPoint, Vec<Member>),
    pub claims: Claims,
    removed: bool,
    /// The number of messages refused since the last log line, and the time of that line.
    refused: u64,
    logged_at: Option<Nanos>,
}

impl Admission {
    /// Whether this node was a member and has been removed.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// The index of the newest configuration that another node has shown.
    pub fn newest_shown_at(&self) -> Index {
        self.newest_shown.0.1
    }

    /// Counts a refused message. If a log line is due, returns the number of refusals since the last one.
    fn count_refusal(&mut self, now: Nanos) -> Option<u64> {
        self.refused += 1;
        self.logged_at.is_none_or(|at| now.since(at) >= LOG_EVERY).then(|| {
            self.logged_at = Some(now);
            std::mem::take(&mut self.refused)
        })
    }
}

impl Replica {
    /// Whether this message is accepted from this sender.
    pub(super) fn admits(&mut self, now: Nanos, sender: MemberId, msg: &Msg) -> bool {
        if self.is_refused(sender) {
            return false;
        }
        if planted::is(Bug::HearStrangers) {
            return true;
        }
        if let Some(epoch) =
            msg.epoch().filter(|epoch| epoch.0 > self.promised().0.saturating_add(EPOCH_LEAP))
        {
            let promised = self.promised();
            return self.ignore(now, sender, || {
                format!("its epoch {epoch} is implausibly far ahead of this node's epoch {promised}")
            });
        }
        // A removed member may have the last copy of a lost batch. The batch's hash can be forged, so the operator must trust it.
        let is_repair = matches!(msg, Msg::Have { batch } if self.log.mends(batch));
        if is_repair && (!self.verifies_keys() || self.is_trusted_peer(now, sender)) {
            return true;
        }
        if let Err(why) = self.check_key(now, sender, msg) {
            return self.ignore_unconfirmed(now, sender, why);
        }
        let campaigns = matches!(msg, Msg::PreVote { .. } | Msg::Vote(_));
        let may = |role: Option<Role>| role.is_some_and(|role| role == Role::Voter || !campaigns);
        if matches!(msg, Msg::Membership { .. })
            || may(self.config().role(sender))
            || may(self.role_in_force(sender))
        {
            return true;
        }
        let newest = self.config_place();
        // Messages on behalf of clients are accepted only from the members in this log.
        let is_for_clients = matches!(
            msg,
            Msg::Forward { .. }
                | Msg::Touches { .. }
                | Msg::Gone { .. }
                | Msg::Digest { .. }
                | Msg::Change { .. }
                | Msg::Changed { .. }
                | Msg::AskLeaf { .. }
                | Msg::HaveLeaf { .. }
        );
        if !is_for_clients
            && !planted::is(Bug::DeafToNewMembers)
            && self.admits_new_member(now, sender, msg, may)
        {
            return true;
        }
        if may(self.claimed_role(sender)) {
            let why = "it claims to be a new member, and no known member has confirmed that. If you have added it, restart this \
                       node with its peer address in `trusted-peers`. Otherwise replace the peer secret or revoke its certificate";
            return self.ignore_unconfirmed(now, sender, why);
        }
        if is_repair {
            let why = "it offers a batch that this node has lost, but is not a member. If no member has a copy and you trust it, \
                       restart this node with its peer address in `trusted-peers`";
            return self.ignore_unconfirmed(now, sender, why);
        }
        if campaigns {
            self.show_membership(sender.id);
        }
        let (at, what) = (newest.1, if campaigns { "a voter" } else { "a member" });
        self.ignore(now, sender, || {
            format!("it is not {what} in the configuration at {at}; if it was removed or its disk replaced, stop it")
        })
    }

    /// Whether some configuration in this log names the node, or a newer one that it or a member has shown.
    pub fn may_know(&self, sender: MemberId) -> bool {
        self.claimed_role(sender).is_some()
            || self.confirmed_roles(sender).next().is_some()
            || self.log.configs().iter().any(|(_, config)| config.names(sender))
    }

    /// The nodes to connect to: all peers, and the members by a newer configuration that another node has shown.
    pub fn contacts(&self) -> Vec<&Member> {
        let mut all = self.other_members();
        let (place, members) = &self.admission.newest_shown;
        let is_new = |member: &&Member| {
            *place > self.config_place()
                && member.id != self.options.me
                && !all.iter().any(|old| old.id == member.id)
        };
        let more: Vec<&Member> = members.iter().filter(is_new).collect();
        all.extend(more);
        all
    }

    /// The node's role in the configurations in force before the newest: the newest of these that names it counts.
    pub(super) fn role_in_force(&self, sender: MemberId) -> Option<Role> {
        let since = self.log.config_of(self.commit).0;
        let mut in_force = self.log.configs().iter().rev().skip(1).take_while(|(at, _)| *at >= since);
        in_force.find_map(|(_, config)| config.role(sender))
    }

    /// Counts a refusal, and now and then logs a line for the operator. Returns false.
    fn ignore(&mut self, now: Nanos, sender: MemberId, why: impl FnOnce() -> String) -> bool {
        self.counts.strangers += 1;
        if let Some(count) = self.admission.count_refusal(now) {
            self.out
                .push(Effect::Tell(format!("ignoring node {sender}: {} (messages ignored: {count})", why())));
        }
        false
    }

    /// Like `ignore`, and asks for a confirmation. It logs only if that is overdue, because every new member begins unconfirmed.
    fn ignore_unconfirmed(&mut self, now: Nanos, sender: MemberId, why: &str) -> bool {
        if self.inquire(now) {
            return self.ignore(now, sender, || why.into());
        }
        self.counts.strangers += 1;
        false
    }

    /// Finds out whether this node was a member and has been removed. Either its own log has the committed removal, or most
    /// of the other voters in its configuration say so, since a removed node may never learn that the removal was committed.
    /// Strangers do not count: under `quorate etcd` they could end the process.
    pub(super) fn notice_removal(&mut self) {
        let (me, newest) = (self.member_id(), self.config_place());
        let confirms = |voter: &Member| {
            let sender = MemberId { id: voter.id, incarnation: voter.incarnation };
            self.incarnations.shown(sender).is_some_and(|shown| shown.lacks_me && shown.place >= newest)
        };
        let others: Vec<bool> =
            self.config().voters().filter(|voter| voter.id != me.id).map(confirms).collect();
        let is_decided = !self.config().names(me) && newest.1 <= self.commit
            || 2 * others.iter().filter(|confirms| **confirms).count() > others.len();
        let was_member = || self.log.configs().iter().any(|(_, config)| config.names(me));
        let is_removed = is_decided && (self.admission.removed || was_member());
        if is_removed && !self.admission.removed {
            self.out.push(Effect::Tell(
                "this node has been removed from the cluster, and the members ignore it: stop it. To join again it needs a \
                 new data directory"
                    .into(),
            ));
        }
        self.admission.removed = is_removed;
    }

    /// The place of the newest configuration. For one that the snapshot covers, the snapshot's epoch is used: no log has an
    /// older epoch after it.
    pub(super) fn config_place(&self) -> ConfigPoint {
        let (at, base) = (self.log.config_at(), self.log.base());
        let epoch = if at > base.index { self.log.epoch(at) } else { None };
        (epoch.unwrap_or(base.epoch), at)
    }

    /// Sends the newest configuration. The founding one is not sent: every disk has it, and it is newer than none.
    pub(super) fn show_membership(&mut self, to: NodeId) {
        let (epoch, at) = self.config_place();
        if at.0 > 0 {
            let config = self.config().clone();
            self.send(to, Msg::Membership { epoch, at, config });
        }
    }

    pub(super) fn on_membership(
        &mut self,
        now: Nanos,
        sender: MemberId,
        place: ConfigPoint,
        config: &Membership,
    ) {
        let lacks_me = !config.names(self.member_id());
        let (role, kept) = (config.role(sender), self.is_in_force(sender).then(|| config.clone()));
        self.note_shown(sender, Shown { place, role, config: kept, lacks_me });
        self.notice_removal();
        if place > self.config_place().max(self.admission.newest_shown.0)
            && config.names(sender)
            && (self.confirmed_roles(sender).next().is_some() || self.accepts_claim(now, sender))
        {
            self.admission.newest_shown = (place, config.members().to_vec());
        }
        let me = self.member_id();
        if place > self.config_place()
            && self.config().names(me)
            && !config.names(me)
            && !self.admission.removed
        {
            let at = place.1;
            self.ignore(now, sender, || {
                format!(
                    "its configuration at {at} does not include this node; if this node was removed, stop it"
                )
            });
        }
    }
}
