//! A model checker for the production replica. It explores every order of message deliveries, disk
//! flushes, timeouts and crashes within small bounds.
//!
//! The `stateright` crate is unsuitable, because it hashes and compares states as values and has
//! its own actors and network. Here the state is the replica itself, whose timestamps must not
//! distinguish states, and whose writes pass through a disk with pending flushes. A hand-written
//! depth-first search takes less code than an adapter would.
//!
//! Before a state is hashed, each timestamp is reduced to past, recent (within the election
//! timeout) or future. Every violation found is real, but the search is exhaustive only up to this
//! abstraction.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::fmt::Write as _;

use anyhow::{Result, anyhow, bail, ensure};
use quorate_base::{
    Chain, ClusterId, Epoch, Incarnation, Index, Membership, Nanos, NodeId, Role, checksum,
};
use quorate_replica::{Effect, KeyReport, Msg, Options, RecoveredState, Replica, Timing};
use quorate_wal::message::{HardState, WalIn};
use quorate_wal::{Batch, BatchBuilder, SlotState, flag};

/// The size of the cluster, and how often each action may occur along one path of the search.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    pub nodes: u8,
    /// How often an election timeout may fire, whether or not the leader has failed.
    pub timeouts: u8,
    /// How often a leader may send a heartbeat, from which followers also learn the commit index.
    pub heartbeats: u8,
    pub proposals: u8,
    pub crashes: u8,
    /// How often a link may break and lose its messages.
    pub link_breaks: u8,
    /// How often the disk of the highest-numbered member may be replaced by an empty disk. If this
    /// is above zero, that member's election timeout never fires.
    pub wipes: u8,
    /// How often a leader may propose a membership change.
    pub changes: u8,
    /// The search stops after this many states and reports that it was not exhaustive.
    pub max_states: usize,
}

/// The result of a search.
#[derive(Debug)]
pub struct Outcome {
    pub states: usize,
    /// Whether the search has visited every state within the bounds.
    pub is_exhaustive: bool,
    /// The number of states in which a leader has committed in its epoch.
    pub states_with_leader: usize,
    /// The number of states with a committed membership change.
    pub states_with_change: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Deliver {
        from: usize,
        to: usize,
    },
    /// The oldest pending append or truncation of this disk completes.
    Flush(usize),
    SaveHardState(usize),
    Timeout(usize),
    /// This node's clock advances until it no longer considers its leader alive.
    SuspectLeader(usize),
    Heartbeat(usize),
    Propose(usize),
    ChangeMembers(usize),
    Crash {
        node: usize,
        persisted_writes: usize,
    },
    BreakLink {
        a: usize,
        b: usize,
    },
    Wipe,
}

#[derive(Clone)]
struct ModelNode {
    replica: Replica,
    now: Nanos,
    pending_writes: VecDeque<WalIn>,
    pending_hard_states: VecDeque<HardState>,
    log: Vec<Batch>,
    hard_state: HardState,
    suspects_leader: bool,
}

#[derive(Clone)]
struct Model {
    members: Vec<ModelNode>,
    /// The messages in flight on each link, at the index `sender * node count + receiver`.
    links: Vec<VecDeque<Msg>>,
    remaining_actions: Bounds,
    /// The batches that any node has reported as committed.
    committed_chains: BTreeMap<Index, Chain>,
    leaders: BTreeMap<Epoch, NodeId>,
    /// The batches that were on replaced disks, each with its node. Their acknowledgements were
    /// valid when they were sent.
    wiped_batches: Vec<(NodeId, Chain)>,
    /// Whether a disk may be replaced in this search.
    can_wipe: bool,
}

const TIMING: Timing = Timing {
    heartbeat: Nanos(100),
    election_timeout: Nanos(1_000),
    margin_min: None,
    lease: false,
};

fn options(index: usize) -> Options {
    Options {
        node_id: NodeId(index as u8 + 1),
        cluster: ClusterId(7),
        timing: TIMING,
        window_bytes: 1 << 20,
        window_count: 4,
        unwritten_bytes_max: 1 << 20,
        cache_bytes: 1 << 20,
        max_level: 1,
        seed: 1,
    }
}

impl ModelNode {
    /// Starts the node with this index from the contents of its disk, in a cluster that records no
    /// keys.
    fn start(index: usize, hard_state: HardState, log: Vec<Batch>, now: Nanos) -> ModelNode {
        let recovered = RecoveredState {
            hard_state: hard_state.clone(),
            headers: log.iter().map(|batch| (Some(*batch.header()), SlotState::Present)).collect(),
            configs: log.iter().filter(|batch| batch.has_flag(flag::CONFIG)).cloned().collect(),
            ..RecoveredState::default()
        };
        let mut replica = Replica::new(options(index), recovered, now);
        let members = Membership::with_voters(1);
        replica.on_key_report(
            Nanos(0),
            KeyReport::Trusted { address: String::new(), key: None, members },
        );
        let (pending_writes, pending_hard_states) = Default::default();
        ModelNode {
            replica,
            now,
            pending_writes,
            pending_hard_states,
            log,
            hard_state,
            suspects_leader: false,
        }
    }

    /// Restarts the node from its disk. Pending writes are lost.
    fn restart(&mut self, index: usize) {
        let node = ModelNode::start(index, self.hard_state.clone(), self.log.clone(), self.now);
        *self = ModelNode { suspects_leader: self.suspects_leader, ..node };
    }
}

impl Model {
    fn new(bounds: Bounds) -> Model {
        let node_count = usize::from(bounds.nodes);
        let hard_state = |index: usize| HardState {
            config: Membership::with_voters(bounds.nodes),
            incarnation: Incarnation(index as u64 + 1),
            ..HardState::default()
        };
        let start_node = |index| ModelNode::start(index, hard_state(index), Vec::new(), Nanos(1));
        let mut model = Model {
            members: (0..node_count).map(start_node).collect(),
            links: vec![VecDeque::new(); node_count * node_count],
            remaining_actions: bounds,
            committed_chains: BTreeMap::new(),
            leaders: BTreeMap::new(),
            wiped_batches: Vec::new(),
            can_wipe: bounds.wipes > 0,
        };

        for a in 0..node_count {
            for b in (0..node_count).filter(|&b| b != a) {
                model.members[a].replica.on_link_up(Nanos(1), NodeId(b as u8 + 1));
            }
            model.process_effects(a).expect("the initial state is valid");
        }
        model
    }

    fn actions(&self) -> Vec<Action> {
        let node_count = self.members.len();
        let mut actions = Vec::new();
        for (node, member) in self.members.iter().enumerate() {
            if !member.pending_writes.is_empty() {
                actions.push(Action::Flush(node));
            }
            if !member.pending_hard_states.is_empty() {
                actions.push(Action::SaveHardState(node));
            }
            for to in (0..node_count).filter(|&to| !self.links[node * node_count + to].is_empty()) {
                actions.push(Action::Deliver { from: node, to });
            }

            let is_leader = member.replica.is_leader();
            if self.remaining_actions.timeouts > 0 && !(self.can_wipe && node + 1 == node_count) {
                actions.push(Action::Timeout(node));
            }
            if is_leader && self.remaining_actions.heartbeats > 0 {
                actions.push(Action::Heartbeat(node));
            }
            if is_leader && self.remaining_actions.proposals > 0 && member.replica.can_propose() {
                actions.push(Action::Propose(node));
            }
            if is_leader && self.remaining_actions.changes > 0 {
                actions.push(Action::ChangeMembers(node));
            }
            if !is_leader && !member.suspects_leader && member.replica.leader().is_some() {
                actions.push(Action::SuspectLeader(node));
            }
            if self.remaining_actions.crashes > 0 {
                let crash_action = |persisted_writes| Action::Crash { node, persisted_writes };
                actions.extend((0..=member.pending_writes.len()).map(crash_action));
            }
            if self.remaining_actions.wipes > 0 && node + 1 == node_count {
                actions.push(Action::Wipe);
            }
            if self.remaining_actions.link_breaks > 0 {
                actions.extend((node + 1..node_count).map(|b| Action::BreakLink { a: node, b }));
            }
        }
        actions
    }

    fn apply(&mut self, action: Action) -> Result<()> {
        let node_count = self.members.len();
        match action {
            Action::Deliver { from, to } => {
                let msg =
                    self.links[from * node_count + to].pop_front().expect("the action is enabled");
                let from = self.members[from].replica.member_id();
                let member = &mut self.members[to];
                member.replica.on_message(member.now, from, msg);
                self.process_effects(to)
            }
            Action::Flush(node) => self.flush(node),
            Action::SaveHardState(node) => {
                let member = &mut self.members[node];
                member.hard_state =
                    member.pending_hard_states.pop_front().expect("the action is enabled");
                member.replica.on_hard_state_saved(member.now, &member.hard_state);
                self.process_effects(node)
            }
            Action::Timeout(node) => self.time_out(node),
            Action::SuspectLeader(node) => {
                let member = &mut self.members[node];
                member.suspects_leader = true;
                member.now = member.now.plus(TIMING.election_timeout);
                Ok(())
            }
            Action::Heartbeat(node) => {
                self.remaining_actions.heartbeats -= 1;
                let member = &mut self.members[node];
                member.now = member.now.plus(TIMING.heartbeat);
                member.replica.on_tick(member.now);
                self.process_effects(node)
            }
            Action::Propose(node) => self.propose(node),
            Action::ChangeMembers(node) => self.change_members(node),
            Action::Crash { node, persisted_writes } => self.crash(node, persisted_writes),
            Action::Wipe => self.wipe(),
            Action::BreakLink { a, b } => {
                self.remaining_actions.link_breaks -= 1;
                self.break_link(a, b)
            }
        }
    }

    fn flush(&mut self, node: usize) -> Result<()> {
        let member = &mut self.members[node];
        match member.pending_writes.pop_front().expect("the action is enabled") {
            WalIn::Append { batch, .. } => {
                let index = batch.index();
                member.log.push(batch);
                assert_eq!(member.log.len() as u64, index.0, "the model's disk has no gaps");
                member.replica.on_durable(member.now, index);
            }
            WalIn::Truncate { after, .. } => {
                member.log.truncate(after.0 as usize);
                member.replica.on_truncated(member.now, after);
            }
            other => unreachable!("{other:?} is never queued"),
        }
        self.process_effects(node)
    }

    fn time_out(&mut self, node: usize) -> Result<()> {
        self.remaining_actions.timeouts -= 1;
        let member = &mut self.members[node];
        let now = member.now.plus(TIMING.election_timeout).plus(TIMING.election_timeout);
        member.now = now.max(member.replica.deadline());
        member.replica.on_tick(member.now);
        self.process_effects(node)
    }

    fn propose(&mut self, node: usize) -> Result<()> {
        self.remaining_actions.proposals -= 1;
        let member = &mut self.members[node];
        let mut body = BatchBuilder::default();
        body.push(&[self.remaining_actions.proposals; 64], 1);
        member
            .replica
            .propose(member.now, 0, body, 0)
            .map_err(|rejection| anyhow!("{rejection}"))?;
        self.process_effects(node)
    }

    fn change_members(&mut self, node: usize) -> Result<()> {
        let node_count = self.members.len();
        self.remaining_actions.changes -= 1;

        // Toggle the highest-numbered other member between voter and learner, which changes
        // the quorums.
        let other = if node + 1 == node_count { node } else { node_count };
        let other = NodeId(other as u8);
        let config = self.members[node].replica.config();
        let other = config.member(other).expect("members are never removed").clone();
        let role = if other.role == Role::Voter { Role::Learner } else { Role::Voter };

        // Use the incarnation of the member's current disk.
        let incarnation = self.members[usize::from(other.id.0) - 1].replica.incarnation();
        let config = config.with_member(quorate_base::Member { role, incarnation, ..other });
        let member = &mut self.members[node];
        let _ = member.replica.propose_config(member.now, 0, &config);
        self.process_effects(node)
    }

    fn crash(&mut self, node: usize, persisted_writes: usize) -> Result<()> {
        let node_count = self.members.len();
        self.remaining_actions.crashes -= 1;
        let member = &mut self.members[node];
        for request in std::mem::take(&mut member.pending_writes).into_iter().take(persisted_writes)
        {
            match request {
                WalIn::Append { batch, .. } => member.log.push(batch),
                WalIn::Truncate { after, .. } => member.log.truncate(after.0 as usize),
                other => unreachable!("{other:?} is never queued"),
            }
        }

        member.restart(node);
        // Supply the batches that the restarted replica would read from disk.
        member.replica.on_fetched(member.now, 0, &member.log);
        for other in (0..node_count).filter(|&other| other != node) {
            self.break_link(node, other)?;
        }
        self.process_effects(node)
    }

    fn wipe(&mut self) -> Result<()> {
        let node_count = self.members.len();
        self.remaining_actions.wipes -= 1;
        let node = node_count - 1;
        let member = &mut self.members[node];
        let id = NodeId(node as u8 + 1);
        self.wiped_batches.extend(member.log.drain(..).map(|batch| (id, batch.chain())));

        // A disk that is formatted for joining has a new incarnation and no configuration.
        member.hard_state =
            HardState { incarnation: Incarnation(100 + node_count as u64), ..HardState::default() };
        member.restart(node);
        for other in 0..node {
            self.break_link(node, other)?;
        }
        self.process_effects(node)
    }

    fn break_link(&mut self, a: usize, b: usize) -> Result<()> {
        let node_count = self.members.len();
        self.links[a * node_count + b].clear();
        self.links[b * node_count + a].clear();
        for (local, remote) in [(a, b), (b, a)] {
            let member = &mut self.members[local];
            member.replica.on_link_down(member.now, NodeId(remote as u8 + 1), false);
            member.replica.on_link_up(member.now, NodeId(remote as u8 + 1));
            self.process_effects(local)?;
        }
        Ok(())
    }

    /// Carries out a node's effects and checks the invariants.
    fn process_effects(&mut self, node: usize) -> Result<()> {
        let node_count = self.members.len();
        let node_id = NodeId(node as u8 + 1);
        let now = self.members[node].now;
        self.members[node].replica.flush(now);
        let effects: Vec<Effect> = self.members[node].replica.poll_effects().collect();

        for effect in effects {
            let member = &mut self.members[node];
            match effect {
                Effect::Send { to, msg } => {
                    if let Msg::VoteResponse { epoch, .. } = msg {
                        let promised = member.hard_state.promised;
                        ensure!(
                            epoch <= promised,
                            "{node_id} responds in epoch {epoch}, but has saved {promised}"
                        );
                    }
                    self.links[node * node_count + usize::from(to.0) - 1].push_back(msg);
                }
                Effect::Wal(WalIn::SaveHardState(hard_state)) => {
                    member.pending_hard_states.push_back(hard_state)
                }
                Effect::Wal(request @ (WalIn::Append { .. } | WalIn::Truncate { .. })) => {
                    member.pending_writes.push_back(request);
                }
                Effect::Wal(WalIn::Fetch { request_id, from, .. }) => {
                    let batches: Vec<Batch> =
                        member.log.iter().skip(from.0 as usize - 1).cloned().collect();
                    member.replica.on_fetched(member.now, request_id, &batches);
                    self.process_effects(node)?;
                }
                Effect::BecameLeader { epoch } => {
                    if let Some(other) =
                        self.leaders.insert(epoch, node_id).filter(|&other| other != node_id)
                    {
                        bail!("{node_id} and {other} both lead epoch {epoch}");
                    }
                    if !may_lead(&member.replica) {
                        bail!("{node_id} leads epoch {epoch} but is not a voter");
                    }
                }
                Effect::Committed(up_to) => self.check_commit(node, up_to)?,
                Effect::Halt(error) => bail!("{node_id} halts: {error}"),
                _ => {}
            }
        }
        let member = &mut self.members[node];
        member.suspects_leader &= member.replica.leader().is_none();
        member.replica.check_invariants().map_err(|error| anyhow!("{node_id}: {error}"))
    }

    /// Checks that all nodes commit the same batches, and that a leader commits only batches that a
    /// majority has on disk.
    fn check_commit(&mut self, node: usize, up_to: Index) -> Result<()> {
        let replica = &self.members[node].replica;
        let first_uncommitted =
            self.committed_chains.keys().next_back().map_or(Index(1), |last| last.next());
        for index in (1..=up_to.0).map(Index) {
            let Some(chain) = replica.log().chain(index) else { continue };
            if index >= first_uncommitted && replica.is_leader() {
                let has_batch = |id: NodeId| {
                    let log = &self.members[usize::from(id.0) - 1].log;
                    log.get(index.0 as usize - 1).is_some_and(|batch| batch.chain() == chain)
                        || self.wiped_batches.contains(&(id, chain))
                };
                // A later configuration may have committed the batch, so a majority of any
                // configuration is enough.
                let mut configs =
                    replica.log().configs().iter().filter(|(index, _)| *index <= up_to);
                let has_quorum = configs.any(|(_, config)| {
                    config.voters().filter(|voter| has_batch(voter.id)).count() >= config.majority()
                });
                ensure!(has_quorum, "batch {index} is committed, but is not durable on a majority");
            }
            let committed_chain = *self.committed_chains.entry(index).or_insert(chain);
            ensure!(committed_chain == chain, "two different batches are committed at {index}");
        }
        Ok(())
    }

    /// Hashes the state, with timestamps reduced by `normalize`. `text` is a scratch buffer.
    fn fingerprint(&self, text: &mut String) -> u128 {
        text.clear();
        for member in &self.members {
            let start = text.len();
            let _ = write!(text, "{:?}", member.replica);
            normalize(text, start, member.now);
            let HardState { promised, vote, .. } = member.hard_state;
            let _ = write!(text, "{promised:?}{vote:?}{:?}", member.suspects_leader);
            for batch in &member.log {
                let _ = write!(text, "{:x}", batch.chain().0);
            }
            let start = text.len();
            let _ = write!(text, "{:?}{:?}", member.pending_writes, member.pending_hard_states);
            normalize(text, start, Nanos(0));
        }
        let start = text.len();
        let _ =
            write!(text, "{:?}{:?}{:?}", self.links, self.remaining_actions, self.wiped_batches);
        normalize(text, start, Nanos(0));
        checksum::hash128(text.as_bytes())
    }
}

/// Whether the node is a voter, or has lost its vote in a change that is not committed yet.
fn may_lead(replica: &Replica) -> bool {
    let is_change_pending = replica.log().config_index() > replica.commit();
    let configs = replica.log().configs().iter().rev();
    let mut active_configs = configs.take(if is_change_pending { 2 } else { 1 });
    active_configs.any(|(_, config)| config.is_voter(replica.member_id()))
}

/// Rewrites the debug output in `text` from the offset `start` on. Reduces timestamps to past,
/// recent or future, and removes the state of random generators.
fn normalize(text: &mut String, start: usize, now: Nanos) {
    let tail = text.split_off(start);
    let mut rest = tail.as_str();
    while let Some(offset) = [rest.find("Nanos("), rest.find("Rng([")].into_iter().flatten().min() {
        let end = offset + rest[offset..].find(')').expect("Debug closes what it opens");
        text.push_str(&rest[..offset]);
        if let Some(number) = rest[offset..end].strip_prefix("Nanos(") {
            let time = Nanos(number.parse().expect("a time is a number"));
            text.push(match time {
                Nanos(0) => '0',
                _ if time > now => '>',
                _ if now.since(time) < TIMING.election_timeout => '=',
                _ => '<',
            });
        }
        rest = &rest[end + 1..];
    }
    text.push_str(rest);
}

/// Explores all states within the bounds. Stops at the first violation and returns the path to it.
pub fn explore(bounds: Bounds) -> Result<Outcome> {
    let mut seen_states = HashSet::new();
    let mut text = String::new();
    let mut outcome =
        Outcome { states: 0, is_exhaustive: true, states_with_leader: 0, states_with_change: 0 };
    let model = Model::new(bounds);
    seen_states.insert(model.fingerprint(&mut text));
    let actions = model.actions();
    let mut stack = vec![(model, actions)];
    let mut path: Vec<Action> = Vec::new();

    while let Some((model, actions)) = stack.last_mut() {
        let Some(action) = actions.pop() else {
            stack.pop();
            path.pop();
            continue;
        };

        let mut next_model = model.clone();
        path.push(action);
        next_model.apply(action).map_err(|error| anyhow!("{error}; after {path:?}"))?;
        if seen_states.len() < bounds.max_states
            && seen_states.insert(next_model.fingerprint(&mut text))
        {
            outcome.states_with_leader += usize::from(
                next_model.members.iter().any(|member| member.replica.leader_epoch().is_some()),
            );
            outcome.states_with_change += usize::from(next_model.members.iter().any(|member| {
                let index = member.replica.log().config_index();
                index.0 > 0 && index <= member.replica.commit()
            }));
            let actions = next_model.actions();
            stack.push((next_model, actions));
        } else {
            outcome.is_exhaustive &= seen_states.len() < bounds.max_states;
            path.pop();
        }
    }
    outcome.states = seen_states.len();
    Ok(outcome)
}

#[cfg(test)]
mod tests;
