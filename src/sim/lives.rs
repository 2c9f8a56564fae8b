//! Starts and kills the simulated processes.

use quorate_base::{Member, MemberId, Nanos, NodeId};
use quorate_journal::OpenError;

use crate::phases::Phase;
use crate::world::{Event, World};

impl World {
    /// Sets `trusted-peers` as an operator would: on a member that knows none of the other current members, and on one that has
    /// lost a batch while nobody leads.
    pub(super) fn help_isolated_members(&mut self) {
        let newest = self.replicas().map(|(_, _, node)| node).max_by_key(|node| node.commit());
        let Some(current) = newest.map(|node| node.config().clone()) else { return };
        let has_leader = self.leader().is_some();
        for machine in &mut self.machines {
            let Some(process) = &mut machine.process else { continue };
            let node = process.core.order.replica();
            let others = || current.members().iter().filter(|member| member.id != node.me());
            let is_known = |member: &Member| {
                node.config().names(MemberId { id: member.id, incarnation: member.incarnation })
            };
            if !has_leader && node.log().first_unknown().is_some() {
                process.core.peers.trust(machine.peer_addresses.clone());
            } else if !node.is_joining() && !others().any(is_known) {
                let addresses = others().map(|member| member.address.clone()).collect();
                process.core.peers.trust(addresses);
            }
        }
    }

    pub fn start_after(&mut self, node: NodeId, after: Nanos) {
        let life = self.machine(node).life;
        self.schedule(after, Event::Start { node, life });
    }

    pub(super) fn start(&mut self, node: NodeId) {
        let (now, swarm, seed) = (self.now, self.swarm.clone(), self.dice.next_u64());
        let guests = self.guests.is_some() || self.callers.is_some();
        let newest = self.build_for(node);
        let addresses =
            self.machines.iter().map(|machine| crate::net::address(machine.id).to_string()).collect();
        let machine = self.machine(node);
        (machine.newest, machine.peer_addresses) = (newest, addresses);
        machine.life += 1;
        let lies = machine.disk.misdeeds.misdirected;
        let opened = machine.open(now, &swarm, seed, guests);
        self.say(|| format!("node {node} starts: {opened:?}"));
        match opened {
            Ok(report) => {
                self.tally.recovered(&report);
                self.oracles.restarted(node);
                let machine = &self.machines[usize::from(node.0) - 1];
                let process = machine.process.as_ref().expect("just opened");
                // Skip the check after misdirected I/O, which may have hit a frame that recovery repaired.
                if machine.disk.misdeeds.misdirected == lies
                    && let Err(why) =
                        self.oracles.opened(node, process.core.store.log(), report.watermark, &machine.disk)
                {
                    return self.fail(why);
                }
                self.net.start(node);
                self.witness(node); // Start recording applied batches.
                self.rush_to(node);
                self.wake(node, Nanos(0));
            }
            Err(why) => self.on_refusal(node, why),
        }
    }

    /// Picks the feature level of the build with which a node starts. Operators may try a new release and roll it back until all
    /// nodes have it. Until then, old and new builds must behave alike.
    fn build_for(&mut self, node: NodeId) -> u16 {
        let (old, new) = (self.swarm.level, self.swarm.level + 1);
        let before = self.machines[usize::from(node.0) - 1].newest.clamp(old, new);
        match self.swarm.upgrades {
            false => old,
            true if self.level > old => new,
            true if self.dice.chance(0.5) => old + new - before,
            true => before,
        }
    }

    /// Handles a failure to open the data directory.
    fn on_refusal(&mut self, node: NodeId, why: OpenError) {
        let dead = self.machine(node).disk.habits.dead;
        let again = Nanos::from_millis(self.dice.between(20, 200));
        if self.machine(node).disk.crashed {
            self.tally.crashes_in_recovery += 1;
            self.machine(node).disk.crash(true);
        } else if self.phase == Phase::Doomed && matches!(why, OpenError::Lost { .. }) {
            return self.epilogue.hear(&why.to_string());
        } else if !dead && !matches!(why, OpenError::Disk(_)) {
            return self.fail(format!("node {node} will not start: {why}"));
        }
        self.machine(node).life += 1;
        self.start_after(node, again);
    }

    /// Kills the node's process. With `power`, the machine also loses power.
    pub fn kill(&mut self, node: NodeId, power: bool) {
        let doors = self.doors();
        let machine = &mut self.machines[usize::from(node.0) - 1];
        machine.life += 1;
        machine.backlog.clear();
        machine.wake = Nanos::MAX;
        machine.paused_until = Nanos(0);
        let Some(process) = machine.process.take() else { return };
        machine.disk.now = self.now;
        machine.disk.crash(power);
        self.tally.ended(&process.core);
        let mut free = Vec::new();
        for under_way in &process.under_way {
            for at in under_way.orphans() {
                if self.clients.on_unknown(at, &doors) {
                    free.push(at.client);
                }
            }
        }
        self.net.now = self.now;
        self.net.stop(node, power);
        let now = self.now;
        self.roll().filter(|_| power).into_iter().for_each(|roll| roll.power_lost = now);
        for client in free {
            self.schedule(Nanos::from_millis(1), Event::Client(client));
        }
        self.say(|| format!("node {node} is gone{}", if power { ", with its power" } else { "" }));
    }
}
