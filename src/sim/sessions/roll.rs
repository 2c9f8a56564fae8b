//! The oracle for ZooKeeper sessions in a cluster (invariants 22 to 25). It tracks which sessions are alive, when servers
//! received their heartbeats, and which nodes are partitioned.

use std::collections::BTreeMap;

use quorate_base::{Epoch, Index, Nanos, NodeId};

use crate::faults::{Fault, Swarm};
use crate::machine::Machine;
use crate::net::VirtualNet;
use crate::oracles::Oracles;

/// The tolerated delay of an expiry without faults. It covers a round of heartbeats and a commit.
const LATE: Nanos = Nanos(1_000_000_000);
/// The time within which a proposal is applied if there are no faults.
const SOON: Nanos = Nanos(300_000_000);
/// After a pause, a node may answer queued requests for this long before it notices a partition.
const WAKING: Nanos = Nanos(200_000_000);

/// A heartbeat: a server received bytes from a session while its link to the leader was healthy.
#[derive(Clone, Copy)]
struct Sign {
    at: Nanos,
    node: NodeId,
    leader: NodeId,
    epoch: Epoch,
    /// How often the node and the leader had been disturbed until then.
    shakes: (u64, u64),
}

#[derive(Default)]
struct Entry {
    /// The session has been seen in a node's state, so its later absence means that it has just ended.
    confirmed: bool,
    /// The client has sent a close request.
    leaves: bool,
    /// When the client sent its last successful handshake.
    greeted: Nanos,
    /// When any server last received bytes from the session.
    heard: Nanos,
    signs: Vec<Sign>,
    /// The cluster time of the session's last handshake in the log. A partitioned server may have delayed it (seed 70).
    shaken: Option<Nanos>,
}

pub struct Roll {
    timeout: Nanos,
    /// The shortest real duration of the timeout when measured by a drifting clock.
    least: Nanos,
    /// When a leader's log was last full.
    full_at: Nanos,
    /// The longest time that a heartbeat takes to reach the leader.
    delay: Nanos,
    patience: Nanos,
    /// The position of the newest state of any node.
    zxid: u64,
    index: Index,
    reigns: BTreeMap<Epoch, (NodeId, Nanos)>,
    sessions: BTreeMap<u64, Entry>,
    /// Ended sessions, each with a zxid by which it had ended.
    pub ends: BTreeMap<u64, i64>,
    /// By node: since when it has not reached a majority.
    alone: BTreeMap<NodeId, Nanos>,
    cuts: u64,
    pub expired: u64,
}

impl Roll {
    pub fn new(timeout: Nanos, swarm: &Swarm) -> Roll {
        let has = |kind| swarm.kinds.contains(&kind);
        let (drifts, loses) = (has(Fault::Drift), swarm.weather.loss > 0.0);
        let least = if drifts { timeout.0 / 10 * 9 } else { timeout.0 };
        Roll {
            timeout,
            full_at: Nanos(0),
            least: Nanos(least - 3_000_000),
            delay: Nanos::from_millis(if loses { 1_300 } else { 100 }),
            patience: Nanos::from_millis(swarm.patience_ms),
            zxid: 0,
            index: Index(0),
            reigns: BTreeMap::new(),
            sessions: BTreeMap::new(),
            ends: BTreeMap::new(),
            alone: BTreeMap::new(),
            cuts: 0,
            expired: 0,
        }
    }

    /// Records a successful handshake that was sent at `greeted`.
    pub fn opened(&mut self, id: u64, greeted: Nanos) {
        if self.ends.contains_key(&id) {
            return;
        }
        let entry = self.sessions.entry(id).or_default();
        entry.greeted = entry.greeted.max(greeted);
        entry.heard = entry.heard.max(greeted);
    }

    pub fn leaves(&mut self, id: u64) {
        if let Some(entry) = self.sessions.get_mut(&id) {
            entry.leaves = true;
        }
    }

    /// Records that `node` has received bytes from this session. `open` means that they came on its current connection.
    pub fn heard(
        &mut self,
        id: u64,
        open: bool,
        node: NodeId,
        now: Nanos,
        machines: &[Machine],
        net: &VirtualNet,
    ) {
        let Some(entry) = self.sessions.get_mut(&id) else { return };
        entry.heard = now;
        let Some(process) = machines[usize::from(node.0) - 1].process.as_ref().filter(|p| open && p.serving)
        else {
            return;
        };
        let replica = process.core.order.replica();
        let (Some(leader), epoch) = (replica.leader(), replica.promised()) else { return };
        let reaches = leader == node || process.core.peers.reaches(leader);
        let slow = |id: NodeId| {
            let machine = &machines[usize::from(id.0) - 1];
            machine.slowness > 1 || machine.paused_until > now
        };
        if reaches && !slow(node) && !slow(leader) && !net.is_held(node, leader) {
            let shakes = (net.shakes(node), net.shakes(leader));
            entry.signs.retain(|sign| now.since(sign.at) < self.timeout);
            entry.signs.push(Sign { at: now, node, leader, epoch, shakes });
        }
    }

    /// Whether a node with the newest state has this session.
    pub fn lives(&self, id: u64, machines: &[Machine]) -> bool {
        let trees =
            machines.iter().filter_map(|machine| Some(machine.process.as_ref()?.core.apply.machine().tree()));
        id != 0 && trees.filter(|tree| tree.zxid() >= self.zxid).any(|tree| tree.has_session(id))
    }

    /// Checks a node after its turn. After the storm, `calm` is the time of the last disturbance.
    pub fn look(
        &mut self,
        machine: &Machine,
        now: Nanos,
        calm: Option<Nanos>,
        oracles: &Oracles,
        net: &VirtualNet,
    ) -> Result<(), String> {
        let Some(process) = &machine.process else { return Ok(()) };
        let (replica, apply) = (process.core.order.replica(), &process.core.apply);
        if replica.is_leader() {
            self.reigns.entry(replica.promised()).or_insert((machine.id, now));
            if process.core.order.is_full() {
                self.full_at = now;
            }
        }
        let tree = apply.machine().tree();
        if tree.zxid() > self.zxid {
            tree.audit().map_err(|why| format!("23: node {}: {why}", machine.id))?;
            let (from, upto) = (self.index.next(), apply.applied().next());
            (self.zxid, self.index) = (tree.zxid(), apply.applied());
            let gone: Vec<u64> = self.sessions.keys().copied().filter(|&id| !tree.has_session(id)).collect();
            for id in gone {
                let entry = self.sessions.remove(&id).expect("just listed");
                self.ends.insert(id, tree.zxid() as i64);
                self.expired += u64::from(!entry.leaves);
                if entry.confirmed && !entry.leaves {
                    let epochs = (from.0..=upto.0).filter_map(|index| oracles.epoch(Index(index))).collect();
                    self.judge_end(id, &entry, epochs, now, net)?;
                }
            }
            self.sessions.values_mut().for_each(|entry| entry.confirmed = true);
        }
        match calm {
            Some(calm) if replica.leads().is_some() => {
                for (&id, entry) in &mut self.sessions {
                    let shaken = tree.handshake_of(id);
                    if std::mem::replace(&mut entry.shaken, shaken) != shaken {
                        entry.heard = now;
                    }
                }
                self.judge_overdue(replica.promised(), calm, now)
            }
            _ => Ok(()),
        }
    }

    /// Invariant 24: a session lasts at least one timeout after the start of the epoch, its last handshake and its last
    /// heartbeat.
    fn judge_end(
        &self,
        id: u64,
        entry: &Entry,
        epochs: Vec<Epoch>,
        now: Nanos,
        net: &VirtualNet,
    ) -> Result<(), String> {
        let reigns: Option<Vec<(NodeId, Nanos)>> =
            epochs.iter().map(|epoch| self.reigns.get(epoch).copied()).collect();
        let early = |what: &str, since: Nanos| {
            let (span, of) = (now.since(since).as_millis(), self.timeout.as_millis());
            Err(format!("24: session {id:x} of {of} ms ends {span} ms after {what}"))
        };
        if let Some((leader, since)) = reigns.into_iter().flatten().min_by_key(|reign| reign.1)
            && now.since(since) < self.least
        {
            return early(&format!("the reign of node {leader} began"), since);
        }
        if now.since(entry.greeted) < self.least {
            return early("its handshake set out", entry.greeted);
        }
        let stands = |sign: &&Sign| {
            let span = now.since(sign.at);
            epochs.iter().all(|epoch| *epoch == sign.epoch)
                && (net.shakes(sign.node), net.shakes(sign.leader)) == sign.shakes
                && span < self.least
                && span > self.delay.plus(SOON)
        };
        match entry.signs.iter().rev().find(stands) {
            Some(sign) => {
                early(&format!("node {} heard it, which reached leader {}", sign.node, sign.leader), sign.at)
            }
            None => Ok(()),
        }
    }

    /// Invariant 24: without faults, no session outlives its timeout by much.
    fn judge_overdue(&self, epoch: Epoch, calm: Nanos, now: Nanos) -> Result<(), String> {
        let Some(&(leader, since)) = self.reigns.get(&epoch) else { return Ok(()) };
        let floor = since.max(calm).max(self.full_at);
        let overdue = |entry: &Entry| now > entry.heard.max(floor).plus(self.timeout).plus(LATE);
        match self.sessions.iter().find(|(_, entry)| entry.confirmed && overdue(entry)) {
            None => Ok(()),
            Some((id, entry)) => Err(format!(
                "24: session {id:x} of {} ms lives {} ms after its last heartbeat, {} ms into the epoch of node {leader}",
                self.timeout.as_millis(),
                now.since(entry.heard).as_millis(),
                now.since(since).as_millis()
            )),
        }
    }

    /// Updates the set of nodes that cannot reach a majority, even through other nodes.
    pub fn watch_links(&mut self, net: &VirtualNet, members: u8, now: Nanos) {
        if self.cuts == net.cuts {
            return;
        }
        self.cuts = net.cuts;
        for node in (1..=members).map(NodeId) {
            let mut near = vec![node];
            let mut next = 0;
            while let Some(&at) = near.get(next) {
                next += 1;
                let open = |other: &NodeId| !(net.is_cut(at, *other) && net.is_cut(*other, at));
                let more: Vec<NodeId> =
                    (1..=members).map(NodeId).filter(|other| !near.contains(other) && open(other)).collect();
                near.extend(more);
            }
            if near.len() * 2 > usize::from(members) {
                self.alone.remove(&node);
            } else {
                self.alone.entry(node).or_insert(now);
            }
        }
    }

    /// Invariant 25: a node that has had time to notice that it cannot reach a majority sends nothing to clients.
    pub fn judge_words(&self, machine: &Machine, now: Nanos) -> Result<(), String> {
        let Some(&since) = self.alone.get(&machine.id) else { return Ok(()) };
        let noticed = Nanos(self.patience.0 * 3).plus(WAKING);
        let span = now.since(since.max(machine.paused_until));
        match machine.slowness == 1 && now.since(since) > noticed && span > WAKING {
            true => Err(format!(
                "25: node {} is cut off for {} ms and speaks to clients",
                machine.id,
                now.since(since).as_millis()
            )),
            false => Ok(()),
        }
    }
}
