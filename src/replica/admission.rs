//! Admission: which messages a replica accepts. It accepts those of members; those of a stranger only if the stranger has
//! shown a newer configuration that names it.
//!
//! Any handler may raise the epoch, and several send data to the caller, so this check comes before all of them. A node that
//! was down during changes of members, or has just joined, does not know the members that it must elect and follow.
//! Therefore candidates, and leaders that begin to send their log, show the newest configuration in their log. A removed
//! member has only an older one, and is shown the newer one.

use quorate_base::planted::{self, Bug};
use quorate_base::{Epoch, Index, Member, MemberId, Membership, Nanos, NodeId, Role};

use crate::Msg;
use crate::core::{Effect, Replica};

/// An election raises the epoch by one, so no series of elections explains a larger leap.
const EPOCH_LEAP: u64 = 1 << 32;
/// Refusals are logged at most once in this time, with their number.
const TELL_EVERY: Nanos = Nanos(60_000_000_000);

/// The place of a configuration in a log. Of two logs, the one with the later place has the newer configuration.
pub(super) type ConfigPoint = (Epoch, Index);

/// The last configuration that a node has shown: its place, and the node's role in it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shown {
    place: ConfigPoint,
    role: Option<Role>,
    /// It does not name this node.
    lacks_me: bool,
}

/// Refused messages since the last log line about them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Unheard {
    count: u64,
    told: Option<Nanos>,
}

impl Replica {
    /// Whether this message is accepted from this sender.
    pub(super) fn hears(&mut self, now: Nanos, voice: MemberId, msg: &Msg) -> bool {
        if self.is_refused(voice) {
            return false;
        }
        if planted::is(Bug::HearStrangers) {
            return true;
        }
        if let Some(epoch) = msg.epoch().filter(|epoch| epoch.0 > self.promised.0.saturating_add(EPOCH_LEAP))
        {
            let promised = self.promised;
            return self.ignore(now, voice, || {
                format!("it speaks of epoch {epoch}, this node has promised {promised}, and no elections explain that")
            });
        }
        let stands = matches!(msg, Msg::PreVote { .. } | Msg::Vote(_));
        let may = |role: Option<Role>| role.is_some_and(|role| role == Role::Voter || !stands);
        if matches!(msg, Msg::Membership { .. })
            || may(self.config().role(voice))
            || may(self.role_in_force(voice))
            // A batch that fits a lost slot proves itself: any sender will do.
            || matches!(msg, Msg::Have { batch } if self.log.mends(batch))
        {
            return true;
        }
        let newest = self.config_place();
        // A stranger can forge the configuration that it shows. That only lets it take part in elections, for the sake of
        // nodes that were down during changes of members. Messages on behalf of clients are accepted from members only.
        let is_for_clients = matches!(
            msg,
            Msg::Forward { .. }
                | Msg::Touches { .. }
                | Msg::Gone { .. }
                | Msg::Digest { .. }
                | Msg::Change { .. }
                | Msg::Changed { .. }
        );
        let shown = self.incarnations.shown(voice).filter(|shown| shown.place > newest && !is_for_clients);
        if may(shown.and_then(|shown| shown.role)) && !planted::is(Bug::DeafToNewMembers) {
            return true;
        }
        if stands {
            self.show_membership(voice.id);
        }
        let (at, what) = (newest.1, if stands { "a voter" } else { "a member" });
        self.ignore(now, voice, || {
            format!("it is not {what} by the configuration at {at}; if it was removed or its disk replaced, stop it")
        })
    }

    /// Whether some configuration in this log names the node, or it has shown a newer one that does.
    pub fn may_know(&self, voice: MemberId) -> bool {
        let newest = self.config_place();
        let shown = self.incarnations.shown(voice).filter(|shown| shown.place > newest);
        shown.is_some_and(|shown| shown.role.is_some())
            || self.log.configs().iter().any(|(_, config)| config.names(voice))
    }

    /// The nodes to connect to: all peers, and the members by a newer configuration that another node has shown.
    pub fn contacts(&self) -> Vec<&Member> {
        let mut all = self.fellows();
        let (place, members) = &self.elsewhere;
        let is_news = |member: &&Member| {
            *place > self.config_place()
                && member.id != self.options.me
                && !all.iter().any(|old| old.id == member.id)
        };
        let more: Vec<&Member> = members.iter().filter(is_news).collect();
        all.extend(more);
        all
    }

    /// The node's role in the configurations in force before the newest: the newest of these that names it counts.
    pub(super) fn role_in_force(&self, voice: MemberId) -> Option<Role> {
        let since = self.log.config_of(self.commit).0;
        let mut in_force = self.log.configs().iter().rev().skip(1).take_while(|(at, _)| *at >= since);
        in_force.find_map(|(_, config)| config.role(voice))
    }

    /// Counts a refusal, and now and then logs a line for the operator. Returns false.
    fn ignore(&mut self, now: Nanos, voice: MemberId, why: impl FnOnce() -> String) -> bool {
        self.counts.strangers += 1;
        self.unheard.count += 1;
        if self.unheard.told.is_none_or(|told| now.since(told) >= TELL_EVERY) {
            let count = std::mem::take(&mut self.unheard.count);
            self.unheard.told = Some(now);
            self.out.push(Effect::Tell(format!(
                "node {voice} is not listened to: {} ({count} such words)",
                why()
            )));
        }
        false
    }

    /// Finds out whether this node was a member and has been removed. Either its own log has the committed removal, or most
    /// of the other voters in its configuration say so, since a removed node may never learn that the removal was committed.
    /// Strangers do not count: under `quorate etcd` they could end the process.
    pub(super) fn notice_removal(&mut self) {
        let (me, newest) = (self.voice(), self.config_place());
        let says = |voter: &Member| {
            let voice = MemberId { id: voter.id, incarnation: voter.incarnation };
            self.incarnations.shown(voice).is_some_and(|shown| shown.lacks_me && shown.place >= newest)
        };
        let others: Vec<bool> = self.config().voters().filter(|voter| voter.id != me.id).map(says).collect();
        let is_decided = !self.config().names(me) && newest.1 <= self.commit
            || 2 * others.iter().filter(|says| **says).count() > others.len();
        let was_member = || self.log.configs().iter().any(|(_, config)| config.names(me));
        let is_removed = is_decided && (self.removed || was_member());
        if is_removed && !self.removed {
            self.out.push(Effect::Tell(
                "this node has been removed from the cluster, and no member listens to it any more: stop it. To join again \
                 it needs a new data directory"
                    .into(),
            ));
        }
        self.removed = is_removed;
    }

    /// The place of the newest configuration. For one that the snapshot covers, the snapshot's epoch is used: no log has an
    /// older epoch after it.
    fn config_place(&self) -> ConfigPoint {
        let (at, base) = (self.log.config_at(), self.log.base());
        let epoch = if at > base.index { self.log.epoch(at) } else { None };
        (epoch.unwrap_or(base.epoch), at)
    }

    /// Sends the newest configuration. The founding one is not sent: every disk has it, and it is newer than none.
    pub(super) fn show_membership(&mut self, to: NodeId) {
        let (epoch, at) = self.config_place();
        if at.0 > 0 {
            let config = self.config().clone();
            self.say(to, Msg::Membership { epoch, at, config });
        }
    }

    pub(super) fn on_membership(
        &mut self,
        now: Nanos,
        voice: MemberId,
        place: ConfigPoint,
        config: &Membership,
    ) {
        let lacks_me = !config.names(self.voice());
        self.note_shown(voice, Shown { place, role: config.role(voice), lacks_me });
        self.notice_removal();
        if place > self.config_place().max(self.elsewhere.0) && config.names(voice) {
            self.elsewhere = (place, config.members().to_vec());
        }
        let me = self.voice();
        if place > self.config_place() && self.config().names(me) && !config.names(me) && !self.removed {
            let at = place.1;
            self.ignore(now, voice, || {
                format!(
                    "by its configuration at {at} this node is no member any more; if it was removed, stop it"
                )
            });
        }
    }
}
