//! Simulates ZooKeeper clients against real edges and state machines, over an ideal log.
//!
//! There is no consensus here: the log is one list, which each node applies at its own pace. The seed decides which node lags, is
//! partitioned, leads or installs a snapshot, which connection breaks, and where its client reconnects. The module
//! `cluster_clients` runs the same clients against a full cluster. These invariants are checked (the numbers refer to
//! `README.md`):
//!
//! - Every ephemeral znode has a live session, and a live session is never reported as expired (22, 23).
//! - A session expires no earlier than one timeout after its last contact with a server, and not much later (24).
//! - A partitioned node sends no responses (25).
//! - Each watch event arrives once, before any response that shows the change, even across reconnects (26).
//! - A client never sees an older state than before, on any server (13).

mod client;
pub(super) mod cluster_clients;
mod driver;
mod node;
mod oracle;

use std::collections::BTreeMap;

use driver::ClientDriver;
use node::Node;
use quorate_base::{Nanos, Origin, Rng};
use quorate_realms::machine::{ApplyResult, Machine};
use quorate_realms::tree::ops::kind;
use quorate_realms::{ApplyContext, Effects};
use quorate_state::{Command, Envelope, RealmId};

const NODES: usize = 3;
const CLIENTS: usize = 8;
const TIMEOUT_MS: i32 = 1_000;
const STEP: Nanos = Nanos(1_000_000);
/// The number of steps with faults. The same number of steps without faults follows.
const FAULT_STEPS: u64 = 12_000;
/// The tolerated delay of an expiry, which covers proposing and committing it.
const EXPIRY_TOLERANCE: Nanos = Nanos(100_000_000);

/// A deliberate bug that an oracle must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    None,
    /// Outcomes reach the edge before the changes that they caused.
    RepliesFirst,
    /// Some changes never reach the edge.
    ChangeLost,
    /// A write is applied before reads that were sent earlier.
    ReadsLate,
    /// The edge is not notified when a snapshot replaces the state.
    SnapshotNotSignaled,
    /// A partitioned node keeps serving clients.
    PartitionIgnored,
    /// The leader's session clock runs ahead.
    EarlyExpiry,
    /// Session heartbeats from followers do not reach the leader.
    TouchesLost,
}

/// Commands of one origin that are committed together.
pub struct Entry {
    ctx: ApplyContext,
    commands: Vec<u8>,
    first_sequence: u64,
    origin: Origin,
}

/// Session heartbeats in flight to the leader: the arrival time, the sending node, and the sessions.
type Touch = (Nanos, usize, Vec<(u8, u64)>);

pub struct World {
    rng: Rng,
    bug: PlantedBug,
    now: Nanos,
    log: Vec<Entry>,
    nodes: Vec<Node>,
    clients: Vec<ClientDriver>,
    /// The reference state machine, which has applied the whole log.
    reference: Machine,
    leader: usize,
    leader_since: Nanos,
    /// When a serving node last received bytes from each session.
    last_contact: BTreeMap<u64, Nanos>,
    touches: Vec<Touch>,
    pub stats: SessionStats,
}

/// Counts events, so that tests can check that a run has covered them.
#[derive(Clone, Copy, Debug, Default)]
pub struct SessionStats {
    pub replies: u64,
    pub events: u64,
    pub missed_events: u64,
    pub reconnects: u64,
    pub expired: u64,
    pub snapshot_installs: u64,
    pub partitions: u64,
    pub leaders: u64,
}

pub type Verdict = Result<(), String>;

/// Runs one seed. An error describes the violated invariant and gives the time.
pub fn run(seed: u64, bug: PlantedBug) -> Result<SessionStats, String> {
    let mut world = World::new(seed, bug);
    let with_context = |world: &World, error: String| format!("seed {seed} at {} ms: {error}", world.now.as_millis());
    for _ in 0..FAULT_STEPS {
        world.inject();
        world.step().map_err(|error| with_context(&world, error))?;
    }
    world.heal();
    for _ in 0..FAULT_STEPS {
        world.step().map_err(|error| with_context(&world, error))?;
    }
    world.check_final_state().map_err(|error| with_context(&world, error))?;
    Ok(world.stats)
}

impl World {
    fn new(seed: u64, bug: PlantedBug) -> World {
        let mut rng = Rng::new(seed);
        let mut world = World {
            bug,
            now: Nanos(STEP.0),
            log: Vec::new(),
            nodes: (0..NODES).map(|index| Node::new(index, 1)).collect(),
            clients: (0..CLIENTS).map(|index| ClientDriver::new(index, rng.fork())).collect(),
            reference: Machine::new(),
            leader: 0,
            leader_since: Nanos(0),
            last_contact: BTreeMap::new(),
            touches: Vec::new(),
            stats: SessionStats::default(),
            rng,
        };
        world.make_leader(0);
        world
    }

    fn make_leader(&mut self, index: usize) {
        while self.nodes[index].applied < self.log.len() {
            self.nodes[index].turn(self.now);
            self.nodes[index].apply_next(&self.log, self.bug, &mut self.rng);
        }
        self.leader = index;
        self.leader_since = self.now;
        self.touches.clear();
        self.nodes[index].machine.on_become_leader(self.now);
        self.stats.leaders += 1;
    }

    fn inject(&mut self) {
        let index = self.rng.below(NODES as u64) as usize;
        if self.rng.chance(0.002) {
            let partitioned = !self.nodes[index].partitioned;
            if !partitioned || self.nodes.iter().filter(|node| node.partitioned).count() == 0 {
                self.set_partitioned(index, partitioned);
            }
        }
        if self.rng.chance(0.0008) && !self.nodes[index].partitioned {
            self.make_leader(index);
        }
        if self.rng.chance(0.006) && self.nodes[index].applied < self.log.len() && index != self.leader {
            self.nodes[index].install_snapshot(&mut self.reference, self.log.len(), self.bug);
            self.stats.snapshot_installs += 1;
        }
        let paused_until = self.nodes[index].paused_until;
        if self.rng.chance(0.003) && self.now.since(paused_until) > Nanos::from_millis(300) {
            let lag = self.rng.below(300);
            self.nodes[index].paused_until = self.now.plus(Nanos::from_millis(lag));
        }
    }

    fn set_partitioned(&mut self, index: usize, partitioned: bool) {
        self.nodes[index].set_partitioned(partitioned, self.now, self.bug);
        self.stats.partitions += u64::from(partitioned);
        if partitioned && index == self.leader {
            let other = (index + 1 + self.rng.below(NODES as u64 - 1) as usize) % NODES;
            self.make_leader(other);
        }
    }

    /// Ends all faults. From now on, clients only keep their sessions alive.
    fn heal(&mut self) {
        for index in 0..NODES {
            self.nodes[index].paused_until = Nanos(0);
            if self.nodes[index].partitioned {
                self.set_partitioned(index, false);
            }
        }
        self.clients.iter_mut().for_each(ClientDriver::stop_requests);
    }

    fn step(&mut self) -> Verdict {
        self.now = self.now.plus(STEP);
        for index in 0..CLIENTS {
            let endpoints: Vec<usize> = (0..NODES).filter(|&node| self.rng.chance(0.9) || node == 0).collect();
            let client = &mut self.clients[index];
            client.step(self.now, &mut self.nodes, &endpoints, &mut self.last_contact, &mut self.stats);
        }
        for index in 0..NODES {
            self.turn(index)?;
        }
        self.deliver_touches();
        self.expire()?;
        for index in 0..CLIENTS {
            let Some((node, slot)) = self.clients[index].connection else { continue };
            let (bytes, closed) = self.nodes[node].take_output(slot);
            if self.nodes[node].should_know_of_partition(self.now) && !bytes.is_empty() {
                return Err(format!("node {node} is cut off and speaks to client {index}"));
            }
            let reference = &self.reference;
            let is_alive = |session: u64| reference.tree().has_session(session);
            self.clients[index].receive(&bytes, closed, self.now, is_alive, &mut self.stats)?;
        }
        Ok(())
    }

    fn turn(&mut self, index: usize) -> Verdict {
        let node = &mut self.nodes[index];
        if node.paused_until > self.now {
            return Ok(());
        }
        node.turn(self.now);
        let is_connected = !node.partitioned;
        if is_connected {
            for proposals in std::mem::take(&mut node.pending_proposals) {
                // A leader change can append commands twice. The state machines drop the duplicates.
                let is_duplicated = self.rng.chance(0.02);
                for _ in 0..=usize::from(is_duplicated) {
                    self.commit(proposals.origin, proposals.first_sequence, proposals.commands.clone());
                }
            }
        }
        let node = &mut self.nodes[index];
        let delay = Nanos::from_millis(self.rng.below(20));
        for ids in std::mem::take(&mut node.pending_touches) {
            if is_connected && !(self.bug == PlantedBug::TouchesLost && index != self.leader) {
                self.touches.push((self.now.plus(delay), index, ids));
            }
        }
        let apply_count = match self.rng.chance(0.8) {
            true => self.rng.below(4) as usize,
            false => 0,
        };
        if is_connected {
            for _ in 0..apply_count {
                self.nodes[index].apply_next(&self.log, self.bug, &mut self.rng);
            }
        }
        let log_len = self.log.len();
        self.nodes[index].serve_reads(is_connected, log_len);
        Ok(())
    }

    /// Appends commands to the log and applies them to the reference state.
    fn commit(&mut self, origin: Origin, first_sequence: u64, commands: Vec<u8>) {
        let ctx = ApplyContext {
            index: quorate_base::Index(self.log.len() as u64 + 1),
            wall_ms: 1_700_000_000_000 + self.now.as_millis(),
            ticks: self.now,
            ..ApplyContext::default()
        };
        for command in Command::decode_all(&commands) {
            let mut effects = Effects::new(true);
            let mut result = self.reference.apply(&ctx, &command, true, &mut effects);
            while result == Ok(ApplyResult::Pending) {
                result = self.reference.apply(&ctx, &command, true, &mut effects);
            }
            assert!(matches!(result, Ok(ApplyResult::Done | ApplyResult::Dropped(_))), "{result:?}");
            // A handshake in the log counts as a heartbeat.
            let id = match command.envelope.kind {
                kind::OPEN_SESSION => effects.reply.get(12..20),
                kind::ATTACH_SESSION => command.payload.get(..8),
                _ => None,
            };
            if let Some(id) = id.and_then(|id| id.try_into().ok()) {
                self.last_contact.insert(u64::from_be_bytes(id), self.now);
            }
        }
        self.log.push(Entry { ctx, commands, first_sequence, origin });
    }

    fn deliver_touches(&mut self) {
        let (now, leader) = (self.now, self.leader);
        let (arrived, pending): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.touches).into_iter().partition(|touch| touch.0 <= now);
        self.touches = pending;
        for (_, from, mut ids) in arrived {
            ids.retain(|&(realm, id)| !self.nodes[leader].machine.keep_alive(realm, id, now));
            if ids.is_empty() || self.nodes[from].partitioned {
                continue;
            }
            // A lagging leader may not know these sessions yet, so it retries later.
            match self.nodes[leader].applied == self.log.len() {
                true => self.nodes[from].notify_expired(ids),
                false => self.touches.push((now, from, ids)),
            }
        }
    }

    /// Runs the leader's session timers and checks each expiry against the session's last contact with a server.
    fn expire(&mut self) -> Verdict {
        let leader = &mut self.nodes[self.leader];
        if leader.paused_until > self.now || leader.applied < self.log.len() {
            return Ok(());
        }
        let clock_skew = if self.bug == PlantedBug::EarlyExpiry { Nanos::from_millis(500) } else { Nanos(0) };
        let mut commands = Vec::new();
        leader.machine.poll_due_commands(self.now.plus(clock_skew), 16, &mut commands);
        if commands.is_empty() {
            return Ok(());
        }
        let timeout = Nanos::from_millis(TIMEOUT_MS as u64);
        for command in Command::decode_all(&commands) {
            let Envelope { realm, .. } = command.envelope;
            let (true, Ok(id)) = (realm == RealmId::Tree as u8, command.payload.try_into()) else { continue };
            let id = u64::from_be_bytes(id);
            let last_contact = self.last_contact.get(&id).copied().unwrap_or(Nanos(0));
            if self.now.since(last_contact) < timeout {
                let elapsed_ms = self.now.since(last_contact).as_millis();
                return Err(format!("session {id:x} expires {elapsed_ms} ms after its last contact"));
            }
            let deadline = last_contact.max(self.leader_since).plus(timeout);
            // Allow for a leader that was paused.
            if self.now.since(deadline) > EXPIRY_TOLERANCE.plus(Nanos::from_millis(320)) {
                return Err(format!("session {id:x} expires {} ms late", self.now.since(deadline).as_millis()));
            }
            self.stats.expired += 1;
        }
        self.commit(Origin::default(), 0, commands);
        self.reference.tree().check_invariants()
    }

    /// Checks at the end of the run that no znode has changed without firing its watches.
    fn check_final_state(&self) -> Verdict {
        self.reference.tree().check_invariants()?;
        for ClientDriver { client, .. } in &self.clients {
            for (path, watch_zxid) in client.pending_watches() {
                let current_zxid = self.reference.tree().mzxid(path.as_bytes());
                if current_zxid != Some(watch_zxid) {
                    return Err(format!(
                        "client {}'s watch of {path} was set at zxid {watch_zxid}, the node is at {current_zxid:?}, and no event came",
                        client.index
                    ));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_invariants_hold() {
        let mut total = SessionStats::default();
        for seed in 1..=12 {
            let stats = run(seed, PlantedBug::None).unwrap();
            total.replies += stats.replies;
            total.events += stats.events;
            total.missed_events += stats.missed_events;
            total.reconnects += stats.reconnects;
            total.expired += stats.expired;
            total.snapshot_installs += stats.snapshot_installs;
            total.partitions += stats.partitions;
        }
        assert!(total.replies > 20_000 && total.events > 1_000 && total.reconnects > 200, "{total:?}");
        assert!(
            total.missed_events > 20 && total.expired > 20 && total.snapshot_installs > 20 && total.partitions > 50,
            "{total:?}"
        );
    }

    #[test]
    fn every_planted_bug_is_detected() {
        let bugs = [
            (PlantedBug::RepliesFirst, "before its event"),
            (PlantedBug::ChangeLost, ""),
            (PlantedBug::ReadsLate, ""),
            (PlantedBug::SnapshotNotSignaled, ""),
            (PlantedBug::PartitionIgnored, "is cut off and speaks"),
            (PlantedBug::EarlyExpiry, "after its last contact"),
            (PlantedBug::TouchesLost, "after its last contact"),
        ];
        for (bug, expected) in bugs {
            let failure = (1..=12).find_map(|seed| run(seed, bug).err());
            let error = failure.unwrap_or_else(|| panic!("{bug:?} is not found"));
            assert!(error.contains(expected), "{bug:?}: {error}");
        }
    }
}
