//! The test harness, a cluster with instant messages and disks. Random faults are tested by the simulator.

mod admission;
mod basics;
mod data_loss;
mod disks;
mod fetches;
mod keys;
mod lagging;
mod lease;
mod members;
mod reads;
mod stories;
pub(super) mod unknown_slots;

use quorate_base::{ClusterId, Epoch, Incarnation, Index, Member, MemberId, Membership, Nanos, NodeId, Role};
use quorate_journal::message::{Base, HardState, StoreIn};
use quorate_journal::{BatchBuilder, SlotState};

use super::*;

struct Cluster {
    nodes: Vec<Replica>,
    now: Nanos,
    /// Nodes whose messages are dropped in both directions.
    isolated: Vec<NodeId>,
    stalled_disk: Option<NodeId>,
    log_lines: Vec<String>,
    reads: Vec<(NodeId, u64, Option<Index>)>,
    /// The latency of superblock writes.
    superblock_delay: Nanos,
    pending_hard_states: Vec<(Nanos, NodeId, HardState)>,
    /// The batches, from index 1 on, that any node can read back from disk. `fetches` counts those reads.
    disk: Vec<quorate_journal::Batch>,
    fetches: usize,
    /// The node that all others have as their trusted peer.
    trusted_peer: Option<NodeId>,
    /// If set, collects the effects of all nodes.
    trace: Option<Vec<(NodeId, Effect)>>,
}

impl Cluster {
    fn new(count: u8) -> Cluster {
        let mut cluster = Cluster {
            nodes: vec![],
            now: Nanos(0),
            isolated: vec![],
            stalled_disk: None,
            log_lines: vec![],
            reads: vec![],
            superblock_delay: Nanos(0),
            pending_hard_states: vec![],
            disk: vec![],
            fetches: 0,
            trusted_peer: None,
            trace: None,
        };
        cluster.bootstrap(count, &Membership::with_voters(count));
        cluster
    }

    /// Creates nodes 1 to `count` with empty disks, each with its id as its incarnation.
    fn bootstrap(&mut self, count: u8, config: &Membership) {
        self.nodes = (1..=count)
            .map(|id| self.new_replica(NodeId(id), Incarnation(u64::from(id)), config.clone(), count))
            .collect();
    }

    fn new_replica(&self, node_id: NodeId, incarnation: Incarnation, config: Membership, count: u8) -> Replica {
        let options = Options {
            node_id,
            cluster: ClusterId(7),
            timing: Timing::default(),
            window_bytes: 1 << 20,
            window_count: 8,
            unwritten_bytes_max: 1 << 20,
            cache_bytes: 1 << 20,
            max_level: 1,
            seed: u64::from(node_id.0),
        };
        let hard_state = HardState { config, incarnation, ..HardState::default() };
        let recovered = RecoveredState {
            hard_state,
            headers: vec![],
            configs: vec![],
            leftover_snapshots: vec![],
            stateless: false,
        };
        let mut node = Replica::new(options, recovered, self.now);
        if self.trusted_peer.is_none() {
            let members = Membership::with_voters(count); // The cluster records no keys yet.
            node.on_key_report(self.now, KeyReport::Trusted { address: String::new(), key: None, members });
        }
        for peer in (1..=count).map(NodeId).filter(|&peer| peer != node_id) {
            node.on_link_up(self.now, peer);
        }
        node
    }

    /// Carries out effects until there are none left.
    fn run_until_idle(&mut self) {
        assert!((0..10_000).any(|_| !self.step()), "the cluster does not become idle");
    }

    /// Carries out the current effects of all nodes. Returns false if there were none.
    fn step(&mut self) -> bool {
        let mut busy = false;
        for index in 0..self.nodes.len() {
            let node_id = NodeId(index as u8 + 1);
            self.nodes[index].advance_plan(self.now, 0);
            self.nodes[index].flush(self.now);
            let effects: Vec<Effect> = self.nodes[index].poll_effects().collect();
            busy |= !effects.is_empty();
            for effect in effects {
                if let Some(trace) = &mut self.trace {
                    trace.push((node_id, effect.clone()));
                }
                let node = &mut self.nodes[index];
                match effect {
                    Effect::Send { to, msg } if !self.isolated.contains(&node_id) && !self.isolated.contains(&to) => {
                        let mut bytes = Vec::new();
                        msg.encode(&mut bytes);
                        let msg = Msg::decode(&mut &bytes[..]).unwrap().unwrap();
                        let sender = node.member_id();
                        self.nodes[to.0 as usize - 1].on_message(self.now, sender, msg);
                    }
                    Effect::Log(message) | Effect::Alarm(message) => self.log_lines.push(message),
                    Effect::Store(StoreIn::Append { .. }) if self.stalled_disk == Some(node_id) => {}
                    Effect::Store(StoreIn::Append { batch, .. }) => node.on_durable(self.now, batch.index()),
                    Effect::Store(StoreIn::SaveHardState(hard_state)) if self.superblock_delay > Nanos(0) => {
                        self.pending_hard_states.push((self.now.plus(self.superblock_delay), node_id, hard_state));
                    }
                    Effect::Store(StoreIn::SaveHardState(hard_state)) => {
                        node.on_hard_state_saved(self.now, &hard_state)
                    }
                    Effect::Store(StoreIn::Truncate { after, .. }) => node.on_truncated(self.now, after),
                    Effect::Store(StoreIn::Repair { batch }) => {
                        node.on_repaired(self.now, batch.index());
                        node.on_durable(self.now, node.last_index());
                    }
                    Effect::Store(StoreIn::Fetch { request_id, from, .. }) if !self.disk.is_empty() => {
                        self.fetches += 1;
                        node.on_fetched(self.now, request_id, &self.disk[from.0 as usize - 1..]);
                        node.flush(self.now);
                        node.evict(node.last_index());
                    }
                    Effect::ReadReady { id, index } => self.reads.push((node_id, id, Some(index))),
                    Effect::ReadFailed { id } => self.reads.push((node_id, id, None)),
                    Effect::LookUpKeys { members } if !self.isolated.contains(&node_id) => {
                        self.look_up_keys(node_id, members)
                    }
                    Effect::Halt(reason) => panic!("{reason}"),
                    _ => {}
                }
            }
        }
        self.nodes.iter().for_each(|node| assert_eq!(node.check_invariants(), Ok(()), "node {}", node.node_id()));
        busy
    }

    fn run(&mut self, ms: u64) {
        let deadline = self.now.plus(Nanos::from_millis(ms));
        self.run_until_idle();
        while self.now < deadline {
            self.now = self.now.plus(Nanos::from_millis(10));
            let now = self.now;
            for (_, id, hard_state) in
                self.pending_hard_states.extract_if(.., |(done_at, ..)| *done_at <= now).collect::<Vec<_>>()
            {
                self.node(id).on_hard_state_saved(now, &hard_state);
            }
            for node in &mut self.nodes {
                if node.deadline() <= self.now {
                    node.on_tick(self.now);
                }
            }
            self.run_until_idle();
        }
    }

    fn leader(&self) -> NodeId {
        let is_leader = |node: &&Replica| node.leader_epoch().is_some() && !self.isolated.contains(&node.node_id());
        let leaders: Vec<_> = self.nodes.iter().filter(is_leader).map(Replica::node_id).collect();
        assert_eq!(leaders.len(), 1, "exactly one connected node leads");
        leaders[0]
    }

    fn node(&mut self, id: NodeId) -> &mut Replica {
        &mut self.nodes[id.0 as usize - 1]
    }

    /// Restarts node `id` with an empty disk that is formatted for joining.
    fn wipe(&mut self, id: NodeId, incarnation: Incarnation) {
        let count = self.nodes.len() as u8;
        *self.node(id) = self.new_replica(id, incarnation, Membership::default(), count);
        for other in (1..=count).map(NodeId).filter(|&other| other != id) {
            let now = self.now;
            self.node(other).on_link_down(now, id, false);
            self.node(other).on_link_up(now, id);
        }
    }

    fn propose(&mut self, id: NodeId) -> Index {
        self.try_propose(id).unwrap()
    }

    fn try_propose(&mut self, id: NodeId) -> Result<Index, ProposeError> {
        let now = self.now;
        let mut body = BatchBuilder::default();
        body.push(&[0; 64], 1);
        self.node(id).propose(now, 0, body, 0)
    }
}

const NODE_1: MemberId = MemberId { id: NodeId(1), incarnation: Incarnation(1) };

/// Creates a replica with eight batches of epoch 1 and the given damage. Also returns the intact batches.
fn damaged_replica(lost_headers: &[u64], lost_bodies: &[u64]) -> (Replica, Vec<quorate_journal::Batch>) {
    damaged_replica_with_config(Membership::with_voters(3), lost_headers, lost_bodies)
}

fn damaged_replica_with_config(
    config: Membership,
    lost_headers: &[u64],
    lost_bodies: &[u64],
) -> (Replica, Vec<quorate_journal::Batch>) {
    let cluster = ClusterId(7);
    let mut prev = HardState::default().base.chain;
    let mut batches = Vec::new();
    for index in 1..=8 {
        let mut body = BatchBuilder::default();
        body.push(&[index as u8; 64], 1);
        let batch = body.seal(cluster, Epoch(1), Index(index), prev, 0, 0, Nanos(index));
        prev = batch.chain();
        batches.push(batch);
    }
    let incarnation = Incarnation(2);
    let hard_state = HardState { promised: Epoch(1), config, incarnation, ..HardState::default() };
    let headers = batches.iter().map(|batch| {
        let index = batch.index().0;
        let is_header_lost = lost_headers.contains(&index);
        let state = match is_header_lost || lost_bodies.contains(&index) {
            true => SlotState::Unknown { torn: false },
            false => SlotState::Present,
        };
        ((!is_header_lost).then_some(*batch.header()), state)
    });
    let options = Options {
        node_id: NodeId(2),
        cluster,
        timing: Timing::default(),
        window_bytes: 1 << 20,
        window_count: 8,
        unwritten_bytes_max: 1 << 20,
        cache_bytes: 1 << 20,
        max_level: 1,
        seed: 1,
    };
    let recovered = RecoveredState {
        hard_state,
        headers: headers.collect(),
        configs: vec![],
        leftover_snapshots: vec![],
        stateless: false,
    };
    let mut node = Replica::new(options, recovered, Nanos(0));
    node.on_link_up(Nanos(0), NodeId(1));
    (node, batches)
}

fn append_from_leader(node: &mut Replica, batches: &[quorate_journal::Batch]) -> Vec<Effect> {
    let first = batches[0].header();
    let prev = LogPosition { index: first.index.prev(), epoch: Epoch(1), chain: first.prev };
    let batches = batches.to_vec();
    let msg = Msg::Append(Append {
        epoch: Epoch(1),
        read_round: 1,
        prev,
        needs_response: true,
        batches,
        ..Append::default()
    });
    node.on_message(Nanos(1), NODE_1, msg);
    node.poll_effects().collect()
}
