//! The test harness: a cluster whose messages arrive and whose writes complete instantly. Random
//! faults are left to the simulator.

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
mod suspicion;
mod unknown_slots;

use quorate_base::{
    ClusterId, Epoch, Incarnation, Index, Member, MemberId, Membership, Nanos, NodeId, Role, Step,
};
use quorate_wal::message::{Base, HardState, WalIn};
use quorate_wal::{Batch, BatchBuilder, BatchHeader, SlotState};

use crate::*;

const CLUSTER: ClusterId = ClusterId(7);
const NODE_1: MemberId = member_id(1);

#[derive(Default)]
struct Cluster {
    nodes: Vec<Replica>,
    now: Nanos,
    /// See `Timing::margin_min`. The failure detector is off by default.
    margin_min: Option<Nanos>,
    /// The directions in which messages are dropped.
    cut_links: Vec<(NodeId, NodeId)>,
    /// Nodes whose messages are dropped in both directions.
    isolated_nodes: Vec<NodeId>,
    stalled_disk: Option<NodeId>,
    log_lines: Vec<String>,
    reads: Vec<(NodeId, u64, Option<Index>)>,
    /// The latency of superblock writes.
    superblock_delay: Nanos,
    pending_hard_states: Vec<(Nanos, NodeId, HardState)>,
    /// The batches, from index 1 on, that any node gets when it reads its log from disk.
    disk: Vec<Batch>,
    /// The number of reads from `disk`.
    fetch_count: usize,
    /// The node that responds at the trusted peer address of every node.
    trusted_peer: Option<NodeId>,
    /// If set, collects the effects of all nodes, each with the id of its node.
    trace: Option<Vec<(NodeId, Effect)>>,
}

impl Cluster {
    fn new(count: u8) -> Cluster {
        let mut cluster = Cluster::default();
        cluster.bootstrap(count, &Membership::with_voters(count));
        cluster
    }

    /// Creates a cluster and runs it until it has elected a leader.
    fn with_leader(count: u8) -> (Cluster, NodeId) {
        let mut cluster = Cluster::new(count);
        cluster.run(3_000);
        let leader = cluster.leader();
        (cluster, leader)
    }

    /// Creates nodes 1 to `count` with empty disks, each with its id as its incarnation.
    fn bootstrap(&mut self, count: u8, config: &Membership) {
        let new_node =
            |id| self.new_replica(NodeId(id), member_id(id).incarnation, config.clone(), count);
        self.nodes = (1..=count).map(new_node).collect();
    }

    fn new_replica(
        &self,
        node_id: NodeId,
        incarnation: Incarnation,
        config: Membership,
        count: u8,
    ) -> Replica {
        let hard_state = HardState { config, incarnation, ..HardState::default() };
        let recovered = RecoveredState { hard_state, ..RecoveredState::default() };
        let mut options = options(node_id);
        options.timing.margin_min = self.margin_min;
        let mut node = Replica::new(options, recovered, self.now);
        if self.trusted_peer.is_none() {
            let members = Membership::with_voters(count); // The cluster records no keys yet.
            node.on_key_report(
                self.now,
                KeyReport::Trusted { address: String::new(), key: None, members },
            );
        }
        other_nodes(count, node_id).for_each(|peer| node.on_link_up(self.now, peer));
        node
    }

    /// Carries out effects until there are none left.
    fn run_until_idle(&mut self) {
        assert!((0..10_000).any(|_| !self.step()), "the cluster does not become idle");
    }

    /// Carries out the current effects of all nodes. Returns false if there were none.
    fn step(&mut self) -> bool {
        let mut has_effects = false;
        for index in 0..self.nodes.len() {
            let node_id = NodeId(index as u8 + 1);
            self.nodes[index].advance_plan(self.now, 0);
            self.nodes[index].flush(self.now);
            let effects: Vec<Effect> = self.nodes[index].poll_effects().collect();
            has_effects |= !effects.is_empty();
            for effect in effects {
                if let Some(trace) = &mut self.trace {
                    trace.push((node_id, effect.clone()));
                }
                let node = &mut self.nodes[index];
                match effect {
                    Effect::Send { to, msg }
                        if !self.isolated_nodes.contains(&node_id)
                            && !self.isolated_nodes.contains(&to)
                            && !self.cut_links.contains(&(node_id, to)) =>
                    {
                        let mut bytes = Vec::new();
                        msg.encode(&mut bytes);
                        let msg = Msg::decode(&mut &bytes[..]).unwrap().unwrap();
                        let sender = node.member_id();
                        self.nodes[to.0 as usize - 1].on_message(self.now, sender, msg);
                    }
                    Effect::Log(message) | Effect::Alarm(message) => self.log_lines.push(message),
                    Effect::Wal(WalIn::Append { .. }) if self.stalled_disk == Some(node_id) => {}
                    Effect::Wal(WalIn::Append { batch, .. }) => {
                        node.on_durable(self.now, batch.index())
                    }
                    Effect::Wal(WalIn::SaveHardState(hard_state))
                        if self.superblock_delay > Nanos(0) =>
                    {
                        self.pending_hard_states.push((
                            self.now.plus(self.superblock_delay),
                            node_id,
                            hard_state,
                        ));
                    }
                    Effect::Wal(WalIn::SaveHardState(hard_state)) => {
                        node.on_hard_state_saved(self.now, &hard_state)
                    }
                    Effect::Wal(WalIn::Truncate { after, .. }) => {
                        node.on_truncated(self.now, after)
                    }
                    Effect::Wal(WalIn::Repair { batch }) => {
                        node.on_repaired(self.now, batch.index());
                        node.on_durable(self.now, node.last_index());
                    }
                    Effect::Wal(WalIn::Fetch { request_id, from, .. }) if !self.disk.is_empty() => {
                        self.fetch_count += 1;
                        node.on_fetched(self.now, request_id, &self.disk[from.0 as usize - 1..]);
                        node.flush(self.now);
                        node.evict(node.last_index());
                    }
                    Effect::ReadReady { id, index } => self.reads.push((node_id, id, Some(index))),
                    Effect::ReadFailed { id } => self.reads.push((node_id, id, None)),
                    Effect::LookUpKeys { members } if !self.isolated_nodes.contains(&node_id) => {
                        self.look_up_keys(node_id, members)
                    }
                    Effect::Halt(reason) => panic!("{reason}"),
                    _ => {}
                }
            }
        }
        self.nodes.iter().for_each(|node| {
            assert_eq!(node.check_invariants(), Ok(()), "node {}", node.node_id())
        });
        has_effects
    }

    fn run(&mut self, ms: u64) {
        let deadline = self.now.plus(Nanos::from_millis(ms));
        self.run_until_idle();
        while self.now < deadline {
            self.now = self.now.plus(Nanos::from_millis(10));
            let now = self.now;
            for (_, id, hard_state) in
                self.pending_hard_states.extract_if(.., |(done_at, ..)| *done_at <= now)
            {
                self.nodes[id.0 as usize - 1].on_hard_state_saved(now, &hard_state);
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
        let is_leader = |node: &&Replica| {
            node.leader_epoch().is_some() && !self.isolated_nodes.contains(&node.node_id())
        };
        let leaders: Vec<_> = self.nodes.iter().filter(is_leader).map(Replica::node_id).collect();
        assert_eq!(leaders.len(), 1, "exactly one connected node leads");
        leaders[0]
    }

    fn node(&mut self, id: NodeId) -> &mut Replica {
        &mut self.nodes[id.0 as usize - 1]
    }

    fn node_and_time(&mut self, id: NodeId) -> (&mut Replica, Nanos) {
        (&mut self.nodes[id.0 as usize - 1], self.now)
    }

    /// Restarts node `id` with an empty disk that is formatted for joining.
    fn wipe(&mut self, id: NodeId, incarnation: Incarnation) {
        let node_count = self.nodes.len() as u8;
        *self.node(id) = self.new_replica(id, incarnation, Membership::default(), node_count);
        other_nodes(node_count, id).for_each(|other| self.reconnect(other, id));
    }

    /// Closes and reopens the connection from node `from` to node `to`.
    fn reconnect(&mut self, from: NodeId, to: NodeId) {
        let (node, now) = self.node_and_time(from);
        node.on_link_down(now, to, false);
        node.on_link_up(now, to);
    }

    /// Makes `observer` notice that the port of `dead_node` refuses connections.
    fn report_exit(&mut self, observer: NodeId, dead_node: NodeId) {
        let (node, now) = self.node_and_time(observer);
        node.on_link_down(now, dead_node, true);
    }

    /// Simulates the exit of node `id` in a cluster of three: isolates the node, and reports its
    /// exit to the other two.
    fn kill(&mut self, id: NodeId) {
        self.isolated_nodes = vec![id];
        other_nodes(3, id).for_each(|other| self.report_exit(other, id));
    }

    fn begin_plan(&mut self, leader: NodeId, steps: &[Step]) -> Result<Index, ProposeError> {
        let (node, now) = self.node_and_time(leader);
        node.begin_plan(now, 0, steps.to_vec())
    }

    fn propose_config(
        &mut self,
        leader: NodeId,
        config: &Membership,
    ) -> Result<Index, ProposeError> {
        let (node, now) = self.node_and_time(leader);
        node.propose_config(now, 0, config)
    }

    fn transfer_leadership(
        &mut self,
        leader: NodeId,
        transferee: NodeId,
    ) -> Result<(), ProposeError> {
        let (node, now) = self.node_and_time(leader);
        node.transfer_leadership(now, transferee, ChangeReason::Requested)
    }

    fn read(&mut self, id: NodeId, read_id: u64) {
        let (node, now) = self.node_and_time(id);
        node.read(now, read_id);
    }

    /// Makes each of these nodes save a snapshot at `index`.
    fn save_snapshot(&mut self, ids: &[NodeId], index: u64) {
        for &id in ids {
            let (node, now) = self.node_and_time(id);
            node.on_snapshot_saved(now, base_at(node, index));
        }
    }

    #[track_caller]
    fn assert_logged(&self, text: &str) {
        assert!(self.log_lines.iter().any(|line| line.contains(text)), "{:?}", self.log_lines);
    }

    /// Asserts that all nodes have the same log and the same commit index.
    #[track_caller]
    fn assert_converged(&self) {
        let log_ends: Vec<_> = self
            .nodes
            .iter()
            .map(|node| (node.commit(), node.log().chain(node.last_index())))
            .collect();
        assert!(log_ends.iter().all(|end| *end == log_ends[0]), "{log_ends:?}");
    }

    fn propose(&mut self, id: NodeId) -> Index {
        self.try_propose(id).unwrap()
    }

    fn try_propose(&mut self, id: NodeId) -> Result<Index, ProposeError> {
        let (node, now) = self.node_and_time(id);
        node.propose(now, 0, batch_body(0), 0)
    }
}

/// The member id of node `id`, whose incarnation equals its id, as in `Membership::with_voters`.
const fn member_id(id: u8) -> MemberId {
    MemberId { id: NodeId(id), incarnation: Incarnation(id as u64) }
}

fn member(id: u8, role: Role) -> Member {
    Member::new(NodeId(id), member_id(id).incarnation, role, "")
}

/// The nodes 1 to `count`, except for `id`.
fn other_nodes(count: u8, id: NodeId) -> impl Iterator<Item = NodeId> {
    (1..=count).map(NodeId).filter(move |&other| other != id)
}

/// The two nodes that follow `leader` in a cluster of three.
fn followers_of(leader: NodeId) -> [NodeId; 2] {
    [leader.0 % 3 + 1, (leader.0 + 1) % 3 + 1].map(NodeId)
}

fn options(node_id: NodeId) -> Options {
    Options {
        node_id,
        cluster: CLUSTER,
        timing: Timing { margin_min: None, ..Timing::default() },
        window_bytes: 1 << 20,
        window_count: 8,
        unwritten_bytes_max: 1 << 20,
        cache_bytes: 1 << 20,
        max_level: 1,
        seed: u64::from(node_id.0),
    }
}

fn batch_body(byte: u8) -> BatchBuilder {
    let mut body = BatchBuilder::default();
    body.push(&[byte; 64], 1);
    body
}

/// The first `count` batches of epoch 1.
pub(crate) fn batch_chain(count: u64) -> Vec<Batch> {
    let mut prev = Base::default().chain;
    let seal_next = |index| {
        let batch =
            batch_body(index as u8).seal(CLUSTER, Epoch(1), Index(index), prev, 0, 0, Nanos(index));
        prev = batch.chain();
        batch
    };
    (1..=count).map(seal_next).collect()
}

fn base_at(node: &Replica, index: u64) -> Base {
    Base::from_header(node.log().header(Index(index)).expect("the batch is in the log"))
}

/// A snapshot at index 12, which is beyond the log of a `damaged_replica`.
fn base_beyond_log() -> Base {
    Base { index: Index(12), ..Base::from_header(batch_chain(8)[7].header()) }
}

fn intact_slots(batches: &[Batch]) -> Vec<(Option<BatchHeader>, SlotState)> {
    batches.iter().map(|batch| (Some(*batch.header()), SlotState::Present)).collect()
}

/// The recovered state of node `id` in a cluster of `voter_count` voters. The node has promised
/// epoch 1, and its log has the slots in `headers`.
fn recovered_state(
    id: u8,
    voter_count: u8,
    headers: Vec<(Option<BatchHeader>, SlotState)>,
) -> RecoveredState {
    let config = Membership::with_voters(voter_count);
    let incarnation = member_id(id).incarnation;
    let hard_state = HardState { promised: Epoch(1), config, incarnation, ..HardState::default() };
    RecoveredState { hard_state, headers, ..RecoveredState::default() }
}

/// Starts node `id` from a recovered state, and connects it to the other nodes 1 to `count`.
fn restart(id: u8, count: u8, recovered: RecoveredState) -> Replica {
    let mut node = Replica::new(options(NodeId(id)), recovered, Nanos(0));
    other_nodes(count, NodeId(id)).for_each(|peer| node.on_link_up(Nanos(0), peer));
    node
}

/// Creates node 2 of 3 with eight batches of epoch 1. The batches at the indexes in `lost_headers`
/// are lost entirely, and those in `lost_bodies` keep only their header. Also returns the intact
/// batches.
fn damaged_replica(lost_headers: &[u64], lost_bodies: &[u64]) -> (Replica, Vec<Batch>) {
    damaged_replica_with_config(Membership::with_voters(3), lost_headers, lost_bodies)
}

fn damaged_replica_with_config(
    config: Membership,
    lost_headers: &[u64],
    lost_bodies: &[u64],
) -> (Replica, Vec<Batch>) {
    let batches = batch_chain(8);
    let mut recovered = recovered_state(2, 3, intact_slots(&batches));
    recovered.hard_state.config = config;
    for (index, (header, state)) in (1..).zip(&mut recovered.headers) {
        if lost_headers.contains(&index) {
            *header = None;
        }
        if header.is_none() || lost_bodies.contains(&index) {
            *state = SlotState::Unknown { torn: false };
        }
    }
    let mut node = Replica::new(Options { seed: 1, ..options(NodeId(2)) }, recovered, Nanos(0));
    node.on_link_up(Nanos(0), NodeId(1));
    (node, batches)
}

/// Builds an append from the leader of epoch 1. Its batches follow `prev`.
fn append_after(prev: &Batch, batches: &[Batch]) -> Msg {
    let prev = LogPosition { index: prev.index(), epoch: Epoch(1), chain: prev.chain() };
    let batches = batches.to_vec();
    Msg::Append(Append {
        epoch: Epoch(1),
        read_round: 1,
        prev,
        needs_response: true,
        batches,
        ..Append::default()
    })
}

/// Delivers `batches` from node 1, and returns the effects. They must be a slice of
/// `batch_chain(8)` without its first batch.
fn append_from_leader(node: &mut Replica, batches: &[Batch]) -> Vec<Effect> {
    let prev = batch_chain(batches[0].index().0 - 1).pop().expect("the batch has a predecessor");
    node.on_message(Nanos(1), NODE_1, append_after(&prev, batches));
    node.poll_effects().collect()
}

/// Builds a response that acknowledges the log up to `index` as received and durable.
fn append_response(epoch: Epoch, read_round: u64, index: Index) -> Msg {
    let snapshot = Index(0);
    Msg::AppendResponse {
        epoch,
        read_round,
        received: index,
        durable: index,
        snapshot,
        lease_ms: 0,
        capacity: 0,
        has_clients: true,
    }
}

fn vote_request(epoch: Epoch, last_entry: LastEntry, is_transfer: bool) -> Msg {
    Msg::Vote(Vote { epoch, last_entry, is_resolve_only: false, is_transfer, lost_index: None })
}

/// Builds a snapshot offer from the leader of epoch 1, with the initial configuration of three
/// voters.
fn snapshot_offer(base: Base) -> Msg {
    let epoch = Epoch(1);
    let config = Membership::with_voters(3);
    Msg::SnapshotOffer {
        epoch,
        is_leader: true,
        base,
        length: DELTA_LENGTH,
        config,
        config_index: Index(0),
    }
}

/// Completes the fetch, the verification and the loading of an offered snapshot.
fn finish_install(node: &mut Replica, now: Nanos, base: Base) {
    node.on_delta_received();
    assert!(node.on_fetched_snapshot(now, base.index, true));
    node.on_snapshot_loaded(now, base);
}

fn sent_messages(node: &mut Replica) -> Vec<Msg> {
    let as_message = |effect| match effect {
        Effect::Send { msg, .. } => Some(msg),
        _ => None,
    };
    node.poll_effects().filter_map(as_message).collect()
}
