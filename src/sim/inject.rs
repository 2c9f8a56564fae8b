//! Injects faults and ends them.

use quorate_base::ports::File;
use quorate_base::{Incarnation, Membership, Nanos, NodeId, PAGE, Role, Step};
use quorate_pipeline::layout::Stage;
use quorate_pipeline::parcel::Ask;
use quorate_replica::Replica;

use crate::faults::Fault;
use crate::net::address;
use crate::phases::Phase;
use crate::schemes::Blow;
use crate::world::{Event, World};

/// A scheduled action that ends or continues a fault.
#[derive(Debug)]
pub enum Undo {
    /// Restores these links.
    Links(Vec<(NodeId, NodeId)>),
    /// Ends `Fault::Reject`: the node accepts connections again.
    Reject,
    /// Partitions this node, with a probability of one half.
    Reach(NodeId),
    Speed(NodeId),
    Disk(NodeId),
    Clock(NodeId),
    /// Toggles the link this many more times.
    Flap(NodeId, NodeId, u32),
    Storm(u32),
    /// Corrupts a snapshot as soon as that is safe. Gives up after this many attempts.
    RotSnapshot(u32),
    /// Requests a transfer of leadership to this node.
    HandBack(NodeId),
    /// The second and third steps of `Fault::Forgetful`. The fields are the leader and the follower that loses contact with it.
    Deafen(NodeId, NodeId),
    Forget(NodeId, NodeId),
    /// Restores a page's old contents, unless the disk has been replaced since.
    Rollback {
        node: NodeId,
        disk: u32,
        file: File,
        page: usize,
        old: Vec<u8>,
    },
}

impl World {
    /// Injects one of this world's faults, chosen at random.
    pub fn inject(&mut self) {
        let fault = *self.dice.pick(&self.swarm.kinds);
        let running: Vec<NodeId> =
            self.machines.iter().filter(|machine| machine.process.is_some()).map(|m| m.id).collect();
        if running.is_empty() {
            return;
        }
        let node = *self.dice.pick(&running);
        let leader = self.leader().unwrap_or(node);
        self.say(|| format!("fault: {fault:?} (node {node}, leader {leader})"));
        self.tally.faults += 1;
        let long = Nanos::from_millis(self.dice.between(1, self.swarm.patience_ms * 6));
        match fault {
            Fault::Crash => self.crash(node, false, false),
            Fault::PowerLoss => self.crash(node, true, false),
            Fault::CrashAll => running.into_iter().for_each(|node| self.crash(node, true, false)),
            Fault::CrashInRecovery => self.crash(node, true, true),
            Fault::Pause => self.pause(node, long),
            Fault::SlowCore => {
                self.net.shake(node);
                self.machine(node).slowness = 100;
                self.schedule(long, Event::Undo(Undo::Speed(node)));
            }
            Fault::Isolate => self.cut_off(&[node], long),
            Fault::IsolateLeader => self.cut_off(&[leader], long),
            Fault::Minority => {
                let count = (running.len().saturating_sub(1)) / 2;
                let mut some = running;
                while some.len() > count {
                    some.swap_remove(self.dice.below(some.len() as u64) as usize);
                }
                self.cut_off(&some, long);
            }
            Fault::Ring => {
                let count = running.len();
                let far = |a: usize, b: usize| a != b && (a + 1) % count != b && (b + 1) % count != a;
                self.cut_where(&running, long, far);
            }
            Fault::Bridge => {
                let middle = self.dice.below(running.len() as u64) as usize;
                self.cut_where(&running, long, |a, b| {
                    a != middle && b != middle && (a < middle) != (b < middle)
                });
            }
            Fault::OneWay => {
                let other = *self.dice.pick(&running);
                self.cut(vec![(node, other)], long);
            }
            Fault::Flap => {
                let other = *self.dice.pick(&running);
                self.undo(Undo::Flap(node, other, 6));
            }
            Fault::Swizzle => self.swizzle(&running, long),
            Fault::CloseLeaderLinks => self.break_links(&[leader]),
            Fault::Reject => {
                self.net.rejects = Some(leader);
                self.break_links(&[leader]);
                self.schedule(long, Event::Undo(Undo::Reject));
            }
            Fault::Storm => self.undo(Undo::Storm(5)),
            Fault::Rot | Fault::BadSector | Fault::Rollback => self.damage(node, fault, long),
            Fault::DeadDisk if self.machine(node).disk.lands_all => {} // The node would lose its snapshot.
            Fault::DeadDisk if self.rotted.is_some_and(|other| other != node) => {}
            Fault::DeadDisk => {
                self.machine(node).disk.habits.dead = true;
                self.schedule(long, Event::Undo(Undo::Disk(node)));
            }
            Fault::FullDisk => {
                self.machine(node).disk.habits.full = true;
                self.schedule(long, Event::Undo(Undo::Disk(node)));
            }
            Fault::SlowDisk => {
                self.machine(node).disk.habits.slowness = 100;
                // In every third world, the disk stays slow until the storm ends.
                if !self.seed.is_multiple_of(3) {
                    self.schedule(long, Event::Undo(Undo::Disk(node)));
                }
            }
            Fault::WallJump => {
                let years = *self.dice.pick(&[-10, -1, 1, 10]);
                let ms = if self.dice.chance(0.5) { years * 31_557_600_000 } else { years * 360_000 };
                self.machine(node).clock.jump(ms);
            }
            Fault::Drift => {
                let (now, rate) = (self.now, self.dice.between(900, 1100));
                self.machine(node).clock.drift(now, rate);
                self.schedule(long, Event::Undo(Undo::Clock(node)));
                self.wake(node, Nanos(0));
            }
            Fault::Transfer => {
                self.ask(leader, Ask::Transfer(None));
                // The leader may be partitioned before it learns the result.
                let soon = Nanos(1000 * self.dice.between(1, 20_000));
                self.schedule(soon, Event::Undo(Undo::Reach(leader)));
            }
            Fault::Snapshot => self.ask(leader, Ask::Snapshot),
            Fault::Members => self.plan_change(),
            Fault::Wipe => self.replace_disk(),
            Fault::RotTail => self.rot_tail(node),
            Fault::RotBoth => self.rot_both(node),
            Fault::RotSnapshot => self.undo(Undo::RotSnapshot(50)),
            Fault::LoneTail => self.lone_tail(leader),
            Fault::AtMoment => self.at_moment(),
            Fault::ShortReigns => self.short_reigns(),
            Fault::LongTail => self.long_tail(leader),
            Fault::TwoReigns => self.two_reigns(leader),
            Fault::Forgetful => self.forgetful(leader),
            Fault::LateWords => self.late_words(node, leader),
            Fault::LateWrite => self.late_write(),
        }
    }

    /// Pauses the node's process, if it has one. A restarted process is not paused.
    pub(super) fn pause(&mut self, node: NodeId, long: Nanos) {
        if self.machine(node).process.is_none() {
            return;
        }
        let until = self.now.plus(long);
        self.net.shake(node);
        let machine = self.machine(node);
        machine.paused_until = until;
        let life = machine.life;
        self.schedule(long, Event::Resume { node, life });
    }

    pub fn is_stormy(&self) -> bool {
        self.phase == Phase::Storm
    }

    pub fn undo(&mut self, undo: Undo) {
        self.net.now = self.now;
        match undo {
            Undo::Links(links) => {
                for (a, b) in links {
                    self.net.set_cut(a, b, false);
                }
            }
            Undo::Reject => self.net.rejects = None,
            Undo::Reach(node) => {
                if self.phase == Phase::Storm && self.dice.chance(0.5) {
                    let long = Nanos::from_millis(self.dice.between(1, 2 * self.swarm.patience_ms));
                    self.cut_off(&[node], long);
                }
            }
            Undo::Speed(node) => self.machine(node).slowness = 1,
            Undo::Disk(node) => {
                let stall = if self.is_stormy() { self.swarm.habits.stall } else { 0.0 };
                let habits = &mut self.machine(node).disk.habits;
                (habits.dead, habits.full, habits.slowness, habits.stall) = (false, false, 1, stall);
                habits.holds = None;
            }
            Undo::Clock(node) => {
                let now = self.now;
                self.machine(node).clock.drift(now, 1000);
                self.wake(node, Nanos(0));
            }
            Undo::Flap(a, b, left) => {
                let cut = left > 0 && self.phase == Phase::Storm && !self.net.is_cut(a, b);
                self.net.set_cut(a, b, cut);
                self.net.set_cut(b, a, cut);
                if left > 0 {
                    let after = Nanos::from_millis(self.dice.between(1, self.swarm.patience_ms));
                    self.schedule(after, Event::Undo(Undo::Flap(a, b, left - 1)));
                }
            }
            Undo::Storm(left) => {
                if self.phase == Phase::Storm && left > 0 {
                    let all: Vec<NodeId> = self.machines.iter().map(|machine| machine.id).collect();
                    self.break_links(&all);
                    let after = Nanos::from_millis(self.dice.between(1, 60));
                    self.schedule(after, Event::Undo(Undo::Storm(left - 1)));
                }
            }
            Undo::RotSnapshot(left) => {
                if self.is_stormy() && left > 0 && !self.rot_snapshot() {
                    let soon = Nanos::from_millis(20);
                    self.schedule(soon, Event::Undo(Undo::RotSnapshot(left - 1)));
                }
            }
            Undo::HandBack(node) if self.is_stormy() => self.hand_back(node),
            Undo::Deafen(leader, other) if self.is_stormy() => self.deafen(leader, other),
            Undo::Forget(leader, other) if self.is_stormy() => self.forget(leader, other),
            Undo::HandBack(_) | Undo::Deafen(..) | Undo::Forget(..) => {}
            Undo::Rollback { node, disk: serial, file, page, old } => {
                let storm = self.phase == Phase::Storm;
                let disk = &mut self.machine(node).disk;
                if storm
                    && disk.serial == serial
                    && disk.may_damage(file, (page * PAGE) as u64, PAGE)
                    && let Some(image) = disk.platter_mut().get_mut(&file)
                    && let Some(place) = image.get_mut(page * PAGE..(page + 1) * PAGE)
                {
                    let changes = *place != old;
                    place.copy_from_slice(&old);
                    disk.misdeeds.flipped += 1;
                    if changes {
                        disk.struck.insert(file);
                        self.say(|| format!("  {file}, page {page} of node {node} has its old bytes again"));
                    }
                }
            }
        }
    }

    /// Prevents torn writes on the other disks while a lost disk is being replaced. They may hold the last copies of a batch, and
    /// no node could determine whether it was acknowledged. With five voters, one more disk may still tear writes.
    fn spare_the_last_copies(&mut self) {
        let blank =
            |node| self.agenda.iter().any(|(other, role)| *other == node && *role == Some(Role::Voter));
        let lost = self.swarm.cursed.filter(|&node| blank(node));
        for machine in &mut self.machines {
            let free = self.swarm.voters > 3 && lost.is_some_and(|lost| machine.id.0 == lost.0 % 5 + 1);
            machine.disk.lands_all = lost.is_some_and(|lost| lost != machine.id) && !free;
        }
    }

    pub fn crash(&mut self, node: NodeId, power: bool, again: bool) {
        self.tally.crashes += 1;
        self.kill(node, power);
        if again {
            let writes = self.dice.below(8) as u32;
            self.machine(node).disk.crash_in = Some(writes);
        }
        let after = Nanos::from_millis(self.dice.between(1, self.swarm.patience_ms * 3));
        self.start_after(node, after);
    }

    // Links.

    pub(super) fn cut(&mut self, links: Vec<(NodeId, NodeId)>, long: Nanos) {
        self.net.now = self.now;
        for &(a, b) in &links {
            self.net.set_cut(a, b, true);
        }
        self.schedule(long, Event::Undo(Undo::Links(links)));
    }

    pub(super) fn cut_off(&mut self, some: &[NodeId], long: Nanos) {
        let all: Vec<NodeId> = self.machines.iter().map(|machine| machine.id).collect();
        let inside = |node: &NodeId| some.contains(node);
        let pairs = all.iter().flat_map(|a| all.iter().map(move |b| (*a, *b)));
        let links = pairs.filter(|(a, b)| inside(a) != inside(b)).collect();
        self.cut(links, long);
    }

    fn cut_where(&mut self, nodes: &[NodeId], long: Nanos, far: impl Fn(usize, usize) -> bool) {
        let mut links = Vec::new();
        for (n, a) in nodes.iter().enumerate() {
            links.extend(nodes.iter().enumerate().filter(|(m, _)| far(n, *m)).map(|(_, b)| (*a, *b)));
        }
        self.cut(links, long);
    }

    /// Stalls every link for a random time.
    fn swizzle(&mut self, nodes: &[NodeId], long: Nanos) {
        for a in nodes {
            for b in nodes.iter().filter(|b| *b != a) {
                let until = self.now.plus(Nanos(self.dice.below(long.0.max(1)) + 1));
                self.net.clog(*a, *b, until);
            }
        }
    }

    /// Resets the connections of these nodes, which keep running.
    fn break_links(&mut self, nodes: &[NodeId]) {
        self.net.now = self.now;
        let all: Vec<NodeId> = self.machines.iter().map(|machine| machine.id).collect();
        for &a in nodes {
            for &b in all.iter().filter(|&&b| b != a) {
                self.net.reset(a, b);
            }
        }
    }

    // Disks.

    /// Corrupts a stored page where the atlas permits it.
    fn damage(&mut self, node: NodeId, fault: Fault, long: Nanos) {
        for _ in 0..20 {
            let disk = &self.machines[usize::from(node.0) - 1].disk;
            let files: Vec<(File, usize)> =
                disk.platter().iter().map(|(file, image)| (*file, image.len() / PAGE)).collect();
            let (file, pages) = *self.dice.pick(&files);
            if pages == 0 {
                continue;
            }
            let page = self.dice.below(pages as u64) as usize;
            if !disk.may_damage(file, (page * PAGE) as u64, PAGE) {
                continue;
            }
            let image = &disk.platter()[&file][page * PAGE..(page + 1) * PAGE];
            if image.iter().all(|&byte| byte == 0) && self.dice.chance(0.9) {
                continue; // Damage to an empty page tests little.
            }
            self.say(|| format!("  {file}, page {page} of node {node}"));
            match fault {
                Fault::Rollback => {
                    let (old, disk) = (image.to_vec(), self.machine(node).disk.serial);
                    let undo = Undo::Rollback { node, disk, file, page, old };
                    return self.schedule(long, Event::Undo(undo));
                }
                Fault::BadSector => self.machine(node).disk.spoil(file, page),
                _ => {
                    let bit = self.dice.below(PAGE as u64 * 8) as usize;
                    self.machine(node).disk.flip(file, (page * PAGE * 8 + bit) as u64 / 8, bit % 8);
                }
            }
            return;
        }
    }

    /// Restarts the `cursed` node with an empty disk and adds it to the cluster again.
    fn replace_disk(&mut self) {
        let Some(node) = self.swarm.cursed else { return };
        if !self.agenda.is_empty() || self.machines[usize::from(node.0) - 1].process.is_none() {
            return; // One at a time.
        }
        if !self.others_are_sound(node) {
            return; // This disk may hold the only copy of data that another node has lost.
        }
        self.tally.crashes += 1;
        self.kill(node, true);
        self.oracles.forget(node);
        self.format(node, Membership::default());
        let after = Nanos::from_millis(self.dice.between(1, 500));
        self.start_after(node, after);
        self.agenda.push_back((node, Some(Role::Learner)));
        self.agenda.push_back((node, Some(Role::Voter)));
        self.spare_the_last_copies();
        if self.dice.chance(0.5) {
            // Force an election, so that the new disk receives vote requests before any configuration names it.
            let soon = Nanos(after.0 + self.dice.below(50_000_000));
            self.schedule(soon, Event::StrikeLeader(Blow::Power));
        }
    }

    /// Whether all other members are running and have lost no data.
    pub(super) fn others_are_sound(&self, node: NodeId) -> bool {
        let mut others = self.machines.iter().filter(|machine| machine.wanted && machine.id != node);
        // All founders are required until they have met. A founder lost before that cannot be replaced by a membership change.
        let met = |replica: &Replica| !replica.config().is_open();
        let sound = |replica: &Replica| {
            let settled = replica.log().config_at() <= replica.commit();
            met(replica) && settled && replica.log().first_missing().is_none() && !replica.is_stateless()
        };
        others.all(|machine| machine.replica().is_some_and(sound))
    }

    // Members.

    pub(super) fn ask(&mut self, node: NodeId, ask: Ask) {
        let Some(process) = &mut self.machine(node).process else { return };
        while process.admin.answers.take().is_some() {}
        if process.admin.asks.room() > 0 {
            process.admin.asks.send((0, ask));
            process.ring(&[Stage::Order]);
            self.wake(node, Nanos(0));
        }
    }

    /// Plans to replace the highest-numbered founder with a new node, or the reverse.
    pub(super) fn plan_change(&mut self) {
        if !self.agenda.is_empty() {
            return;
        }
        let old = NodeId(self.swarm.voters);
        let new = NodeId(self.swarm.voters + 1);
        let (out, into) = if self.machine(old).wanted { (old, new) } else { (new, old) };
        if self.swarm.cursed == Some(out) || self.swarm.cursed == Some(into) {
            return;
        }
        self.oracles.forget(into);
        self.format(into, Membership::default());
        self.machine(into).wanted = true;
        self.start_after(into, Nanos(0));
        if self.dice.chance(0.5) {
            self.on_change();
        }
        self.agenda.push_back((into, Some(Role::Learner)));
        self.agenda.push_back((into, Some(Role::Voter)));
        self.agenda.push_back((out, None));
    }

    /// Sends the pending membership changes to the leader, all at once or one by one, until they are committed.
    pub fn work_on_agenda(&mut self) {
        self.spare_the_last_copies();
        if self.agenda.is_empty() {
            return;
        }
        let Some(leader) = self.leader() else { return };
        let Some(process) = &self.machines[usize::from(leader.0) - 1].process else { return };
        let replica = process.core.order.replica();
        if replica.leads().is_none() || replica.log().config_at() > replica.commit() {
            return;
        }
        let config = replica.config();
        let is_so = |&(node, role): &(NodeId, Option<Role>)| {
            let incarnation = self.machines[usize::from(node.0) - 1].incarnation;
            let member = config.member(node);
            member.map(|member| member.role) == role
                && (role.is_none()
                    || role == Some(Role::Learner) && !self.swarm.has_strangers
                    || member.is_some_and(|member| member.incarnation == incarnation))
        };
        // Several steps may have completed since the last call, so check only each node's last step.
        let all: Vec<(NodeId, Option<Role>)> = self.agenda.iter().copied().collect();
        let is_done = |count: &usize| {
            let head = &all[..*count];
            head.iter().all(|(node, _)| head.iter().rev().find(|item| item.0 == *node).is_some_and(is_so))
        };
        if let Some(done) = (1..=all.len()).rev().find(is_done) {
            for (node, role) in self.agenda.drain(..done).collect::<Vec<_>>() {
                self.say(|| format!("member {node} is now {role:?}"));
                if role.is_none() && !all.iter().any(|(other, role)| *other == node && role.is_some()) {
                    self.machine(node).wanted = false;
                    self.kill(node, false);
                }
            }
            return;
        }
        let step = |&(id, role): &(NodeId, Option<Role>)| match role {
            Some(Role::Learner) => {
                let named = self.swarm.has_strangers;
                let disk = self.machines[usize::from(id.0) - 1].incarnation;
                let incarnation = if named { disk } else { Incarnation::OPEN };
                Step::Learner { id, incarnation, address: address(id).to_string() }
            }
            Some(Role::Voter) => Step::Voter { id },
            None => Step::Remove { id },
        };
        let count = if self.seed.is_multiple_of(2) { 1 } else { all.len() };
        let steps: Vec<Step> = all[..count].iter().map(step).collect();
        // Simulate an operator who repeats the request.
        for _ in 0..if self.dice.chance(0.3) { 2 } else { 1 } {
            self.ask(leader, Ask::Members(steps.clone()));
        }
    }

    // Healing.

    /// Ends all faults. Existing damage remains.
    pub fn calm(&mut self) {
        self.net.now = self.now;
        self.net.heal();
        self.traps.clear();
        let now = self.now;
        for machine in &mut self.machines {
            machine.disk.habits.reform();
            machine.disk.crash_in = None;
            machine.clock.drift(now, 1000);
            machine.slowness = 1;
        }
        let idle: Vec<NodeId> = self
            .machines
            .iter()
            .filter(|machine| machine.wanted && machine.process.is_none())
            .map(|machine| machine.id)
            .collect();
        idle.into_iter().for_each(|node| self.start_after(node, Nanos::from_millis(10)));
    }
}
