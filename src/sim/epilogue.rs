//! Two faults that replication cannot mask: a disk is restored from an old copy, or every copy of one batch is damaged. They are
//! injected after the cluster has come to rest. The nodes must detect and report them instead of guessing.

use std::collections::BTreeSet;

use quorate_base::ports::{File, Media};
use quorate_base::{Index, MemberId, Nanos, NodeId, Role};
use quorate_journal::parcel::Base;
use quorate_journal::{self as journal, BatchHead, Expect, flag};
use quorate_pipeline::checkpoints;
use quorate_replica::Replica;

use crate::disk::Copy;
use crate::machine::{CLUSTER, Machine};
use crate::oracles::root_in;
use crate::phases::Phase;
use crate::world::{Event, World};

/// The leader must reject a restored disk within this time.
const NOTICE_MAX: Nanos = Nanos(5_000_000_000);

#[derive(Debug, Default)]
pub struct Epilogue {
    /// A copy of a disk, taken after the storm: the node, the disk's serial number, the last durable index, and the contents.
    copy: Option<(NodeId, u32, Index, Copy)>,
    /// The copy was taken about halfway through the healing phase.
    is_late: bool,
    /// The member whose disk was restored, and when.
    back: Option<(MemberId, Nanos)>,
    /// The batch of which no intact copy remains. 0 means that all snapshots are damaged instead.
    lost: Index,
    /// The message with which a node reported the loss.
    told: Option<String>,
}

impl Epilogue {
    pub fn hear(&mut self, why: &str) {
        self.told = Some(why.to_owned());
    }
}

impl World {
    /// With three voters, takes a later copy, so that the other nodes' logs still reach back to it. See `bereave`.
    pub(super) fn copy_late(&mut self, served: u64) {
        let wanted = self.swarm.puts_back && self.swarm.voters == 3;
        if wanted && served >= 60 && !self.epilogue.is_late {
            self.epilogue.is_late = true;
            self.copy_a_disk();
        }
    }

    pub(super) fn copy_a_disk(&mut self) {
        if !self.swarm.puts_back {
            return;
        }
        let runs = |node: NodeId| self.machines[usize::from(node.0) - 1].process.as_ref();
        let fit: Vec<NodeId> =
            (1..=self.swarm.voters).map(NodeId).filter(|&node| runs(node).is_some()).collect();
        if fit.is_empty() {
            return;
        }
        let node = *self.dice.pick(&fit);
        let machine = &self.machines[usize::from(node.0) - 1];
        let last = machine.process.as_ref().expect("just seen").core.order.replica().durable();
        self.epilogue.copy = Some((node, machine.disk.serial, last, machine.disk.copy()));
        // Restart the node, so that the cluster sees the boot count that follows the copy's.
        if self.dice.chance(0.5) {
            self.kill(node, false);
            self.start_after(node, Nanos::from_millis(50));
        }
    }

    /// Called when the cluster is at rest. Restores the old disk if possible, and returns whether the run must continue.
    pub(super) fn goes_on(&mut self) -> bool {
        if !self.agenda.is_empty() || self.epilogue.back.is_some() {
            return true;
        }
        let Some((node, serial, last, copy)) = self.epilogue.copy.take() else { return false };
        let Some(leader) = self.leader() else { return true };
        let machine = &self.machines[usize::from(node.0) - 1];
        let Some(process) = &machine.process else { return false };
        let voice = process.core.order.replica().member_id();
        let votes = process.core.order.replica().config().is_voter(voice);
        // The leader must know that this node held more than the copy does, and must be able to lead without it.
        let older = machine.disk.serial == serial && last.0 + 2 < self.oracles.decided().0;
        if votes && older && self.epilogue.is_late && self.bereave(node, last, &copy) {
            return true;
        }
        if node == leader || !votes || !older || self.swarm.cursed.is_some_and(|cursed| cursed != node) {
            return false;
        }
        let heard = self.machines[usize::from(leader.0) - 1].replica().map(|r| r.known_to_hold(voice));
        if heard.is_none_or(|held| held <= last) {
            self.epilogue.copy = Some((node, serial, last, copy)); // Wait until the leader knows of later batches.
            return true;
        }
        self.say(|| format!("an old copy of node {node}'s disk is put back: its log ended at {last}"));
        self.kill(node, true);
        self.oracles.forget(node);
        self.machine(node).disk.put_back(copy);
        self.start_after(node, Nanos::from_millis(50));
        self.tally.disks_put_back += 1;
        match self.dice.chance(0.5) {
            true => self.forget_the_copy(node),
            false => self.epilogue.back = Some((voice, self.now)),
        }
        true
    }

    /// Restarts all other members, so that none remembers the contents of this disk. The node must rejoin, catch up and serve its
    /// clients. This used to fail when it repeated boot counts that the cluster had already seen.
    fn forget_the_copy(&mut self, node: NodeId) {
        let others = self.machines.iter().filter(|machine| machine.wanted && machine.id != node);
        for id in others.map(|machine| machine.id).collect::<Vec<_>>() {
            self.kill(id, false);
            self.start_after(id, Nanos::from_millis(50));
        }
        self.tally.copies_let_in += 1;
        self.enter(Phase::Healing);
        for client in 0..self.clients.len() {
            self.schedule(Nanos::from_millis(100), Event::Client(client));
        }
    }

    /// Cuts the power of all nodes. One restarts with an old disk and therefore a shorter log. The others restart with damaged
    /// base snapshots. Together they still have all data, so the cluster must recover (invariant 32).
    fn bereave(&mut self, node: NodeId, last: Index, copy: &Copy) -> bool {
        let all: Vec<NodeId> = self.machines.iter().filter(|m| m.wanted).map(|m| m.id).collect();
        let others: Vec<(NodeId, Index)> = self
            .replicas()
            .map(|(id, _, replica)| (id, replica.log().base().index))
            .filter(|(id, _)| *id != node)
            .collect();
        let same = self.replicas().all(|(_, _, replica)| replica.log().config_at() <= last);
        if all.len() != 3 || !same || others.iter().any(|(_, base)| base.0 == 0 || *base > last) {
            return false;
        }
        self.say(|| {
            format!("an old copy of node {node}'s disk is put back, and {others:?} lose their snapshots")
        });
        all.iter().for_each(|&id| self.kill(id, true));
        self.oracles.forget(node);
        self.machine(node).disk.put_back(copy.clone());
        for (id, base) in others {
            self.machine(id).disk.flip(File::Snapshot(base), 0, 0);
        }
        all.iter().for_each(|&id| self.start_after(id, Nanos::from_millis(50)));
        self.tally.states_lost += 1;
        self.enter(Phase::Rest);
        true
    }

    /// Invariant 6: a leader must reject a disk that holds less than it has acknowledged. The disk is then replaced.
    pub(super) fn watch_the_copy(&mut self) {
        let Some((voice, since)) = self.epilogue.back else { return };
        let leader = self.leader();
        let replica = leader.and_then(|id| self.machines[usize::from(id.0) - 1].process.as_ref());
        // If the leader has seen a higher boot count, its peer stage rejects the node before the replica hears of it.
        let boot = self.machines[usize::from(voice.id.0) - 1].replica().map(|replica| replica.boot());
        let is_older = |latest| boot.is_some_and(|boot| boot < latest);
        if replica.is_some_and(|process| {
            process.core.order.replica().refuses(voice)
                || process.core.peers.latest_boot(voice).is_some_and(is_older)
        }) {
            let node = voice.id;
            self.say(|| format!("node {node} is refused, and gets a new disk"));
            self.epilogue.back = None;
            self.kill(node, true);
            self.oracles.forget(node);
            self.format(node, quorate_base::Membership::default());
            self.start_after(node, Nanos::from_millis(50));
            self.agenda.push_back((node, Some(Role::Learner)));
            self.agenda.push_back((node, Some(Role::Voter)));
            self.enter(Phase::Rest); // Restart the time limit for catching up.
        } else if self.now.since(since) > NOTICE_MAX {
            self.fail(format!("6: node {} was restored from an old disk and is not rejected", voice.id));
        }
    }

    /// Damages every copy of one batch that no snapshot covers and that all disks record as durable, or else all snapshots.
    /// Returns false if no batch qualifies.
    pub(super) fn lose_all_copies(&mut self) -> bool {
        let nodes: Vec<NodeId> = self.machines.iter().filter(|m| m.wanted).map(|m| m.id).collect();
        let (params, decided) = (self.swarm.params, self.oracles.decided());
        let (mut from, mut upto, mut places) = (Index(0), decided, Vec::new());
        for &node in &nodes {
            let expect = Expect { cluster: Some(CLUSTER), node: Some(node) };
            let disk = &mut self.machine(node).disk;
            let Ok(found) = journal::examine(disk, &params, expect) else { return false };
            // The batch must follow the last membership change. Otherwise the nodes would wait for a former member's copy.
            if !found.report.unknown.is_empty() {
                return false; // The node would have to resolve the unknown slot first.
            }
            let changes = |head: &BatchHead| head.flags & flag::CONFIG != 0;
            let newest = found.log.slots().filter_map(|slot| slot.head).filter(changes).last();
            from = from.max(found.sup.marks.base.index).max(newest.map_or(Index(0), |head| head.index));
            from = from.max(found.snapshots.last().copied().unwrap_or_default()); // A snapshot replaces its batches.
            upto = upto.min(found.report.watermark);
            places.push((node, found.sup.marks.base.index, found.log));
        }
        let all = places.iter().all(|(_, base, _)| base.0 > 0);
        if all && self.dice.chance(0.5) {
            return self.lose_all_snapshots(places.into_iter().map(|(node, base, _)| (node, base)).collect());
        }
        if from >= upto {
            return false;
        }
        let lost = Index(self.dice.between(from.0 + 1, upto.0));
        self.say(|| format!("every copy of batch {lost} is damaged"));
        for (node, _, log) in &places {
            let Some(place) = log.place(lost) else { return false };
            let disk = &mut self.machine(*node).disk;
            disk.flip(File::Segment(place.file), place.body_offset(), 0);
        }
        for node in nodes {
            self.start_after(node, Nanos::from_millis(10));
        }
        self.epilogue.lost = lost;
        self.tally.all_copies_lost += 1;
        true
    }

    /// Damages every snapshot, whether or not it is the base of a log.
    fn lose_all_snapshots(&mut self, bases: Vec<(NodeId, Index)>) -> bool {
        self.say(|| format!("every snapshot is damaged: {bases:?}"));
        for (node, _) in bases {
            let disk = &mut self.machine(node).disk;
            let files: Vec<File> = disk.platter().keys().copied().collect();
            for file in files.into_iter().filter(|file| file.snapshot().is_some()) {
                disk.flip(file, 0, 1); // Bit 0 may be flipped already, and a second flip would repair it.
            }
            self.start_after(node, Nanos::from_millis(10));
        }
        self.epilogue.lost = Index(0);
        self.tally.all_snapshots_lost += 1;
        true
    }

    /// Invariants 5 and 19: no node leads, no node drops the lost batch, and some node reports it.
    pub(super) fn watch_the_doomed(&mut self, too_long: bool) {
        let lost = self.epilogue.lost;
        let name = if lost.0 == 0 { "snapshot".into() } else { format!("batch {lost} ") };
        if let Some(why) = &self.epilogue.told {
            if !why.contains(&name) {
                let why = format!("19: every copy of {name} is damaged, but the report is: {why}");
                return self.fail(why);
            }
            return self.enter(Phase::Over);
        }
        for machine in &self.machines {
            let Some(process) = &machine.process else { continue };
            let replica = process.core.order.replica();
            // A node that is still starting, or has not reached the batch, has not found the damage yet.
            let leads = replica.is_leader() && !replica.is_starting() && process.core.apply.applied() >= lost;
            if leads || replica.last() < lost {
                let (node, last) = (machine.id, replica.last());
                let leads = if leads { "leads" } else { "does not lead" };
                return self.fail(format!(
                    "19: every copy of {name} is damaged; node {node} {leads}, and its log ends at {last}"
                ));
            }
        }
        if too_long {
            self.fail(format!("19: every copy of {name} is damaged, and no node reports it"));
        }
    }

    /// Ends the run if there is no leader and committed data is missing from all disks. For example, one disk has lost a batch,
    /// another has lost the snapshot that covers it, and the third never had either. The run passes only if a node reports the
    /// impasse.
    pub(super) fn ends_unled(&mut self) -> bool {
        if self.leader().is_some() || self.is_all_somewhere() {
            return false;
        }
        let replicas = self.machines.iter().filter_map(|machine| machine.replica());
        if replicas.filter_map(Replica::impasse).next().is_some() {
            self.tally.impasses += 1;
            self.enter(Phase::Over);
        } else {
            let why = self.unrest();
            self.fail(format!("19: committed data is lost and no node can lead, but none reports it: {why}"));
        }
        true
    }

    /// Whether the journals together can recover all committed batches after the newest intact snapshot, or from index 1 if there
    /// is none.
    fn is_all_somewhere(&mut self) -> bool {
        let params = self.swarm.params;
        let (mut from, mut whole) = (Index(0), BTreeSet::new());
        for machine in &mut self.machines {
            let expect = Expect { cluster: Some(CLUSTER), node: Some(machine.id) };
            let Ok(found) = journal::examine(&mut machine.disk, &params, expect) else { continue };
            let base = found.sup.marks.base.index; // Batches up to the base are no longer part of the log.
            let present = found.log.slots().filter(|slot| slot.is_present() && slot.index > base);
            whole.extend(present.map(|slot| slot.index));
            let files: Vec<File> = machine.disk.platter().keys().copied().collect();
            for file in files {
                let Some(index) = file.snapshot() else { continue };
                let disk = &mut machine.disk;
                let is_whole = match root_in(&disk.platter()[&file]) {
                    Some(root) => {
                        let base = Base { index, ..Base::default() };
                        checkpoints::load(base, &root, |file, offset, into| {
                            Media::read(disk, file, offset, into)
                        })
                        .is_ok()
                    }
                    None => journal::snapshot::check_file(disk, CLUSTER, file, |_| {}).is_ok(),
                };
                from = from.max(if is_whole { index } else { from });
            }
        }
        (from.0 + 1..=self.oracles.decided().0).all(|index| whole.contains(&Index(index)))
    }

    /// Whether this node lacks an uncommitted batch that no node can recover. This happens when the only complete copy is
    /// damaged, and any other copies were torn by a power loss.
    pub(super) fn is_dead_end(&self, node: NodeId) -> bool {
        let Some(replica) = self.replica_of(node) else { return false };
        let Some(lost) = replica.log().first_unknown() else { return false };
        // A truncated batch from an older epoch cannot replace the lost one.
        let epoch = replica.log().head(lost).map(|head| head.epoch);
        let tells = |machine: &Machine| match &machine.process {
            None => machine.disk.tells(lost, epoch),
            // Leftovers from an earlier use of a segment do not count.
            Some(process) => process.core.store.log().place(lost).is_some_and(|place| {
                machine.disk.tells_at(File::Segment(place.file), place.page as usize, lost, epoch)
            }),
        };
        lost > self.oracles.decided() && !self.machines.iter().any(tells)
    }
}
