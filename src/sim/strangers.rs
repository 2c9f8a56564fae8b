//! Strangers are non-members that connect to the peer ports and pose as members (`--strangers`). Some are former members, and
//! some use a member's id with another incarnation. They send random replica messages with arbitrary epochs. Some have the
//! cluster's secret: see `impostors`.
//!
//! These worlds also partition a voter during several membership changes and need its vote afterwards. The rules that reject
//! strangers must not lock out such a voter.

use std::sync::Arc;

use quorate_base::ports::Net;
use quorate_base::{
    BootCount, Chain, ConnId, Epoch, Incarnation, Index, Member, MemberId, Membership, Nanos, NodeId, Origin,
    Rng, Role,
};
use quorate_journal::parcel::Base;
use quorate_replica::{Append, Hello, LastEntry, LogPoint, LogReport, Msg, SlotReport, Standing, Vote};

use crate::faults::{Fault, Swarm};
use crate::impostors::Talks;
use crate::machine::CLUSTER;
use crate::net::{NetNews, address, stranger};
use crate::phases::Phase;
use crate::schemes::Blow;
use crate::world::{Event, World};

const COUNT: usize = 3;
/// Real elections never reach this epoch. A node that promises it has accepted a stranger's message.
pub const ABSURD: u64 = 1 << 31;

#[derive(Default)]
pub struct Strangers {
    /// Members' disks that were replaced, and members that were removed.
    pub(super) former: Vec<MemberId>,
    pub(super) talks: Talks,
    dials: u64,
    /// Until this time, one voter is partitioned while the membership changes.
    sleeps_until: Nanos,
}

impl Strangers {
    /// Draws a swarm with several voters and membership changes. Three in ten have a cluster secret.
    pub fn swarm(rng: &mut Rng) -> Swarm {
        loop {
            let mut swarm = Swarm::draw(rng);
            if swarm.voters > 1 {
                (swarm.has_strangers, swarm.has_secret) = (true, rng.chance(0.3));
                if !swarm.kinds.contains(&Fault::Members) {
                    swarm.kinds.push(Fault::Members);
                }
                return swarm;
            }
        }
    }
}

impl World {
    /// Creates a world with strangers.
    pub fn with_strangers(seed: u64) -> World {
        let mut rng = Rng::new(seed ^ 0x5712 << 32);
        let swarm = Strangers::swarm(&mut rng);
        let mut world = World::of(seed, swarm, rng);
        for at in 0..COUNT {
            world.net.start(stranger(at));
            world.schedule(Nanos::from_millis(20), Event::Stranger(at));
        }
        world.strangers = Some(Strangers::default());
        world
    }

    /// Records that this disk no longer belongs to a member.
    pub(super) fn note_former(&mut self, voice: MemberId) {
        if let Some(strangers) = self.strangers.as_mut().filter(|_| voice.incarnation != Incarnation::OPEN) {
            strangers.former.push(voice);
        }
    }

    pub(super) fn step_stranger(&mut self, at: usize) {
        self.fall_asleep();
        let (to, me) = (*self.dice.pick(&self.doors()), stranger(at));
        let Some(strangers) = &mut self.strangers else { return };
        strangers.dials += 1;
        let token = strangers.dials;
        self.net.now = self.now;
        self.net.of(me).dial(token << 8 | u64::from(to.0), address(to));
        let ms = if self.phase == Phase::Storm { 20 } else { 200 };
        let pause = Nanos::from_millis(self.dice.between(1, ms));
        self.schedule(pause, Event::Stranger(at));
    }

    pub(super) fn tell_stranger(&mut self, at: usize, news: NetNews) {
        let NetNews::Dialled { token, conn } = news else { return self.hear_node(at, news) };
        let to = NodeId(token as u8);
        let mut bytes = Vec::new();
        let from = self.guise(to);
        let promised =
            self.machines[usize::from(to.0) - 1].replica().map_or(Epoch(0), |node| node.promised());
        let last = self.machines[usize::from(to.0) - 1].replica().map_or(Index(0), |node| node.last());
        let dice = &mut self.dice;
        let standing = Standing { boot: BootCount(dice.next_u64() >> 16), promised, last, newest: 9 };
        let home = dice.chance(0.5).then(|| address(stranger(at)));
        let hello = Hello {
            cluster: CLUSTER,
            from,
            to,
            standing,
            call: token,
            address: home,
            nonce: dice.chance(0.5).then_some([7; 32]),
            signed: None,
        };
        let mut words = Vec::new();
        for _ in 0..dice.between(1, 8) {
            speak(dice, from, promised, last).encode(&mut words);
        }
        if self.dice.chance(0.3) && self.impose(at, conn, hello, &words) {
            return self.hang_up_later(at, conn);
        }
        hello.encode(&mut bytes);
        bytes.extend(words);
        self.say(|| format!("  a stranger greets node {to} as node {from}"));
        self.net.now = self.now;
        let net = &mut self.net.of(stranger(at));
        net.send(conn, bytes);
        self.hang_up_later(at, conn);
    }

    fn hang_up_later(&mut self, at: usize, conn: ConnId) {
        let after = Nanos::from_millis(self.dice.between(1, 50));
        self.schedule(after, Event::HangUp(at, conn));
    }

    pub(super) fn leave_node(&mut self, at: usize, conn: ConnId) {
        self.net.now = self.now;
        self.net.of(stranger(at)).close(conn);
        self.strangers.iter_mut().for_each(|strangers| drop(strangers.talks.remove(&(at, conn))));
    }

    /// Picks the identity that a stranger presents to node `to`. Avoids identities that the node may still consider members,
    /// because it cannot reject those. A lagging node may even learn of a former member's addition later.
    fn guise(&mut self, to: NodeId) -> MemberId {
        let nobody = MemberId { id: NodeId(9), incarnation: Incarnation(self.dice.next_u64()) };
        let other = MemberId { id: NodeId(to.0 % self.swarm.voters + 1), ..nobody };
        let former = self.strangers.as_ref().map_or(&[][..], |strangers| &strangers.former);
        let voice = match self.dice.below(3) {
            0 if !former.is_empty() => *self.dice.pick(former),
            1 => nobody,
            _ => other,
        };
        let replica = self.machines[usize::from(to.0) - 1].replica();
        let newest = self.replicas().map(|(_, _, node)| node.log().config_at()).max();
        let known = replica.is_none_or(|node| node.may_know(voice) || Some(node.log().config_at()) < newest);
        if known { nobody } else { voice }
    }

    /// Partitions a voter, changes the membership repeatedly, and kills the leader when the voter returns.
    fn fall_asleep(&mut self) {
        let Some(strangers) = &self.strangers else { return };
        if self.phase != Phase::Storm || self.swarm.voters < 3 {
            return;
        }
        if self.now < strangers.sleeps_until {
            self.plan_change();
        } else if self.agenda.is_empty() && self.dice.chance(0.01) {
            let long = Nanos::from_millis(self.dice.between(8, 20) * self.swarm.patience_ms);
            self.say(|| "node 1 sleeps through changes of members".into());
            self.cut_off(&[NodeId(1)], long);
            self.schedule(long.plus(Nanos::from_millis(5)), Event::StrikeLeader(Blow::Power));
            let until = self.now.plus(long);
            self.strangers.iter_mut().for_each(|strangers| strangers.sleeps_until = until);
        }
    }
}

/// Draws a random replica message, with plausible or impossible indexes and epochs.
fn speak(dice: &mut Rng, me: MemberId, promised: Epoch, last: Index) -> Msg {
    let epoch = match dice.below(4) {
        0 => promised,
        1 => Epoch(promised.0 + dice.between(1, 3)),
        2 => Epoch(ABSURD + dice.below(ABSURD)),
        _ => Epoch(u64::MAX - dice.below(1 << 62)),
    };
    let index = Index(last.0.saturating_sub(3) + dice.below(6));
    let last_entry = LastEntry { history: epoch, last: Index(last.0 + 1_000) };
    let (probe, granted) = (dice.below(1_000), dice.chance(0.9));
    let ids: Vec<(u8, u64)> = (0..5).map(|_| (dice.below(3) as u8, dice.below(100))).collect();
    match dice.below(18) {
        0 => Msg::PreVote { epoch, last_entry },
        1 => Msg::PreVoted { epoch, granted },
        2 | 3 => Msg::Vote(Vote {
            epoch,
            last_entry,
            resolve: !granted,
            transfer: dice.chance(0.5),
            lost: Some(index),
        }),
        4 => Msg::Voted {
            epoch,
            granted,
            report: LogReport { last_entry, slot: Some((index, SlotReport::Absent)), ..LogReport::default() },
        },
        5 | 6 => Msg::Append(Append {
            epoch,
            probe,
            commit: index,
            prev: LogPoint { index, epoch, chain: Chain(dice.next_u64().into()) },
            recycle: index,
            kept: index,
            answer: granted,
            batches: vec![],
        }),
        7 => Msg::Appended {
            epoch,
            probe,
            received: last,
            durable: last,
            snapshot: last,
            binds: 900,
            capacity: 0,
        },
        8 => Msg::Mismatch { epoch, probe, hint: index, hint_epoch: promised },
        9 => Msg::Offer {
            epoch,
            leads: granted,
            base: Base { index: Index(last.0 + 1_000), epoch, ..Base::default() },
            length: 10_000,
            config: Membership::of_voters(1),
            config_at: Index(1),
        },
        10 => Msg::Ask { index },
        11 => Msg::TakeOver { epoch },
        12 => Msg::Need { epoch, above: Index(0) },
        13 => Msg::Gone { ids },
        14 => Msg::Touches { ids },
        15 => Msg::Digest { index, digest: dice.next_u64().into() },
        16 => Msg::Forward {
            epoch,
            origin: Origin::new(NodeId(1), 0, BootCount(1)),
            first: 1,
            count: 1,
            commands: Arc::new(vec![0; 48]),
        },
        // A removed member still has an old configuration that names it.
        _ => {
            let config = Membership::new(vec![Member::new(me.id, me.incarnation, Role::Voter, "")]);
            Msg::Membership { epoch: Epoch(0), at: Index(0), config }
        }
    }
}
