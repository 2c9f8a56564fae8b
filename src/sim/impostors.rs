//! Removed members that still have the cluster's secret (`--strangers`). They forward admin orders signed with the keys of their
//! old disks, impersonate current members, and show forged configurations.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{ConnId, Epoch, Incarnation, Index, Member, MemberId, Membership, NodeId, Role};
use quorate_pipeline::lane::{Rx, Tx, lane};
use quorate_pipeline::peer::{Asked, DOUBT, Desk, DirKey, Proofs, Question, Secrets, take_answer};
use quorate_realms::machine::LIMITS_LEVEL;
use quorate_replica::{Hello, Msg, Replica};

use crate::machine::Machine;
use crate::net::{NetNews, stranger};
use crate::world::World;

/// The state of a connection that an impostor has opened.
pub struct Talk {
    with: NodeId,
    proofs: Proofs,
    about: About,
    heard: Vec<u8>,
    /// The bytes to send next. `is_free` is set when the previous send has completed.
    next: Vec<u8>,
    is_free: bool,
}

enum About {
    Order(Question),
    /// Impersonates a member with this greeting, and sends these messages after authentication.
    Call(Box<Hello>, Vec<u8>),
}

pub type Talks = BTreeMap<(usize, ConnId), Talk>;

/// Receives forwarded orders in place of the node's admin door.
pub struct Counter {
    asked: Rx<(ConnId, Asked)>,
    _said: Tx<(ConnId, Vec<u8>)>,
}

impl Counter {
    pub fn open() -> (Counter, Desk) {
        let ((to_here, asked), (_said, said)) = (lane(64), lane(1));
        (Counter { asked, _said }, Desk { asked: to_here, said })
    }
}

/// The cluster secret that all members share.
pub fn secrets() -> Secrets {
    Secrets::new(b"the secret of this world", false).expect("it is long enough")
}

/// The directory key of the disk with this incarnation.
pub fn dir_key(disk: MemberId) -> Arc<DirKey> {
    let mut seed = [disk.id.0; DirKey::SEED];
    seed[..8].copy_from_slice(&disk.incarnation.0.to_le_bytes());
    Arc::new(DirKey::from_seed(&seed))
}

impl World {
    /// Picks a removed member, if there is one.
    fn former(&mut self) -> Option<MemberId> {
        let former = self.strangers.as_ref().map_or(&[][..], |strangers| &strangers.former);
        if former.is_empty() { None } else { Some(*self.dice.pick(former)) }
    }

    /// Picks another member whose key is in the committed configuration of node `to`.
    fn keyed_member(&mut self, to: NodeId) -> Option<MemberId> {
        let replica = self.machines[usize::from(to.0) - 1].replica()?;
        let members = replica.log().config_of(replica.commit()).1.members().iter();
        let keyed = members.filter(|member| member.key.is_some() && member.id != to);
        let all: Vec<MemberId> =
            keyed.map(|member| MemberId { id: member.id, incarnation: member.incarnation }).collect();
        if all.is_empty() { None } else { Some(*self.dice.pick(&all)) }
    }

    /// Makes up a new voter, or takes the place of a learner that has no recorded key. Returns it with the message that claims its
    /// membership. The target may be joining or partitioned. Only an old build, or a member without keys, prevents the attempt.
    fn forge_membership(&mut self, to: NodeId, disk: MemberId) -> Option<(MemberId, Vec<u8>)> {
        let target = self.machines[usize::from(to.0) - 1].replica()?;
        let has_keys = |node: &Replica| node.log().config_of(node.commit()).1.has_keys();
        let reports_keys = |machine: &Machine| match machine.replica() {
            Some(node) => node.is_joining() || has_keys(node),
            None => !machine.wanted,
        };
        let is_protected = match target.is_joining() {
            true => target.verifies_keys() && self.machines.iter().all(reports_keys),
            false => has_keys(target) && target.level >= LIMITS_LEVEL,
        };
        let is_open = |member: &&Member| member.incarnation == Incarnation::OPEN && member.id != disk.id;
        let id = target.config().members().iter().find(is_open).map_or(NodeId(9), |member| member.id);
        let me = is_protected.then(|| MemberId { id, incarnation: Incarnation(self.dice.next_u64()) })?;
        let config = Membership::new(vec![Member::new(me.id, me.incarnation, Role::Voter, "")]);
        let mut claim = Vec::new();
        Msg::Membership { epoch: Epoch(1 << 20), at: Index(1 << 40), config }.encode(&mut claim);
        Some((me, claim))
    }

    /// Forwards an order or impersonates a member. Returns false if no suitable identity exists.
    pub(super) fn impose(&mut self, at: usize, conn: ConnId, hello: Hello, words: &[u8]) -> bool {
        let Some(disk) = self.former() else { return false };
        let salt = std::array::from_fn(|_| self.dice.next_u64() as u8);
        let mut proofs = Proofs::new(Some(dir_key(disk)), salt);
        proofs.secrets = self.swarm.has_secret.then(secrets);
        let with = hello.to;
        let mut next = Vec::new();
        let about = if self.dice.chance(0.5) {
            // The order includes the real sender for `judge_orders`.
            let page = format!("order DELETE /member/{} {} {}", hello.to, disk.id, disk.incarnation.0);
            let question = Question::Page(page);
            next = question.encode();
            About::Order(question)
        } else {
            let member =
                self.keyed_member(with).filter(|member| *member != disk).map(|member| (member, Vec::new()));
            let Some((member, claim)) = self.forge_membership(with, disk).or(member) else { return false };
            let words = [&claim, words].concat();
            let hello = proofs.sign(Hello { from: member, ..hello });
            hello.encode(&mut next);
            if proofs.secrets.is_none() {
                next.extend_from_slice(&words);
            }
            About::Call(Box::new(hello), words)
        };
        let talk = Talk { with, proofs, about, heard: Vec::new(), next, is_free: true };
        let Some(strangers) = &mut self.strangers else { return false };
        strangers.talks.insert((at, conn), talk);
        self.go_on_talking(at, conn);
        true
    }

    fn go_on_talking(&mut self, at: usize, conn: ConnId) {
        let strangers = self.strangers.as_mut();
        let Some(talk) = strangers.and_then(|strangers| strangers.talks.get_mut(&(at, conn))) else { return };
        if talk.is_free && !talk.next.is_empty() {
            talk.is_free = false;
            self.net.now = self.now;
            self.net.of(stranger(at)).send(conn, std::mem::take(&mut talk.next));
        }
    }

    pub(super) fn hear_node(&mut self, at: usize, news: NetNews) {
        let Some(strangers) = &mut self.strangers else { return };
        let conn = match news {
            NetNews::Bytes { conn, bytes } => {
                let Some(talk) = strangers.talks.get_mut(&(at, conn)) else { return };
                talk.heard.extend_from_slice(&bytes);
                talk.answer(&mut self.tally.orders_refused);
                conn
            }
            NetNews::Sent { conn, .. } => {
                strangers.talks.get_mut(&(at, conn)).into_iter().for_each(|talk| talk.is_free = true);
                conn
            }
            NetNews::Ended { conn, .. } => {
                strangers.talks.remove(&(at, conn));
                return;
            }
            _ => return,
        };
        self.go_on_talking(at, conn);
    }

    /// Checks the orders that a node has accepted. In these worlds they all come from impostors. A node may accept one only if
    /// its log still lists the sender's disk as a member, or if no keys are recorded yet.
    pub(super) fn judge_orders(&mut self, node: NodeId) {
        let Some(process) = &mut self.machines[usize::from(node.0) - 1].process else { return };
        let Some(counter) = &mut process.counter else { return };
        while let Some((_, Asked { by, page, .. })) = counter.asked.take() {
            let mut numbers = page.rsplit(' ').map(|word| word.parse::<u64>().unwrap_or(0));
            let incarnation = Incarnation(numbers.next().unwrap_or(0));
            let disk = MemberId { id: NodeId(numbers.next().unwrap_or(0) as u8), incarnation };
            let log = process.core.order.replica().log();
            let is_member = log.configs().iter().any(|(_, config)| config.names(disk));
            let has_keys = log.config_of(process.core.order.replica().commit()).1.has_keys();
            if has_keys && !is_member || by.is_some_and(|by| by != disk.id) {
                return self
                    .fail(format!("node {node} takes an order of {disk}, for one of node {by:?}: {page}"));
            }
        }
    }
}

impl Talk {
    fn answer(&mut self, refused: &mut u64) {
        match &self.about {
            About::Order(question) => {
                if let Some(doubt) = self.heard.strip_prefix(DOUBT).and_then(|doubt| doubt.first_chunk()) {
                    let Proofs { secrets, key, .. } = &self.proofs;
                    self.next = question.show(self.with, doubt, secrets.as_ref(), key.as_deref());
                    self.heard.clear();
                } else if let Ok(Some(answer)) = take_answer(&self.heard) {
                    *refused += u64::from(answer.starts_with(b"{\"error\""));
                }
            }
            About::Call(hello, words) => {
                if let Ok(Some((answer, _))) = self.proofs.answer(hello, &self.heard) {
                    self.next = [&answer[..], words].concat();
                    self.heard.clear();
                }
            }
        }
    }
}
