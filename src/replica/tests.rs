//! The test harness: a few replicas whose messages and disks take no time. The simulator tests random faults.

mod basics;
mod disks;
mod fetches;
mod keys;
mod laggards;
mod lease;
mod lost;
mod members;
mod reads;
mod stories;
mod strangers;
pub(super) mod unknown;

use quorate_base::{ClusterId, Epoch, Incarnation, Index, Member, MemberId, Membership, Nanos, NodeId, Role};
use quorate_journal::parcel::{Base, Marks, StoreIn};
use quorate_journal::{Builder, SlotState};

use super::*;

struct Cluster {
    nodes: Vec<Replica>,
    now: Nanos,
    /// Nodes that are cut off, and a node whose disk no longer takes batches.
    cut: Vec<NodeId>,
    stuck: Option<NodeId>,
    logged: Vec<String>,
    reads: Vec<(NodeId, u64, Option<Index>)>,
    /// How long disks take for a promise, and the promises in progress.
    slow: Nanos,
    marking: Vec<(Nanos, NodeId, Marks)>,
    /// Batches, from index 1 on, that nodes with a full cache can read back; and how often they did.
    disk: Vec<quorate_journal::Batch>,
    fetches: usize,
    /// The node that all others have as their trusted peer.
    trusted: Option<NodeId>,
    /// If set, collects the effects of all nodes.
    trace: Option<Vec<(NodeId, Effect)>>,
}

impl Cluster {
    fn new(count: u8) -> Cluster {
        let mut world = Cluster {
            nodes: vec![],
            now: Nanos(0),
            cut: vec![],
            stuck: None,
            logged: vec![],
            reads: vec![],
            slow: Nanos(0),
            marking: vec![],
            disk: vec![],
            fetches: 0,
            trusted: None,
            trace: None,
        };
        world.found(count, &Membership::of_voters(count));
        world
    }

    /// Creates nodes 1 to `count` with empty disks, each with its id as its incarnation.
    fn found(&mut self, count: u8, config: &Membership) {
        self.nodes = (1..=count)
            .map(|id| self.formatted(NodeId(id), Incarnation(u64::from(id)), config.clone(), count))
            .collect();
    }

    fn formatted(&self, me: NodeId, incarnation: Incarnation, config: Membership, count: u8) -> Replica {
        let options = Options {
            me,
            cluster: ClusterId(7),
            timing: Timing::default(),
            window_bytes: 1 << 20,
            window_count: 8,
            owed_bytes: 1 << 20,
            cache_bytes: 1 << 20,
            newest: 1,
            seed: u64::from(me.0),
        };
        let marks = Marks { config, incarnation, ..Marks::default() };
        let found = Found { marks, heads: vec![], configs: vec![], debris: vec![], stateless: false };
        let mut node = Replica::new(options, found, self.now);
        if self.trusted.is_none() {
            let members = Membership::of_voters(count); // The cluster records no keys yet.
            node.on_key_report(self.now, KeyReport::Trusted { address: String::new(), key: None, members });
        }
        for peer in (1..=count).map(NodeId).filter(|&peer| peer != me) {
            node.on_link_up(self.now, peer);
        }
        node
    }

    /// Carries out effects until there are none left.
    fn settle(&mut self) {
        assert!((0..10_000).any(|_| !self.step()), "the cluster does not become idle");
    }

    /// Carries out the current effects of all nodes. Returns false if there were none.
    fn step(&mut self) -> bool {
        let mut busy = false;
        for place in 0..self.nodes.len() {
            let me = NodeId(place as u8 + 1);
            self.nodes[place].advance_plan(self.now, 0);
            self.nodes[place].flush(self.now);
            let effects: Vec<Effect> = self.nodes[place].poll_effects().collect();
            busy |= !effects.is_empty();
            for effect in effects {
                if let Some(trace) = &mut self.trace {
                    trace.push((me, effect.clone()));
                }
                let node = &mut self.nodes[place];
                match effect {
                    Effect::Send { to, msg } if !self.cut.contains(&me) && !self.cut.contains(&to) => {
                        let mut bytes = Vec::new();
                        msg.encode(&mut bytes);
                        let msg = Msg::take(&mut &bytes[..]).unwrap().unwrap();
                        let sender = node.member_id();
                        self.nodes[to.0 as usize - 1].on_message(self.now, sender, msg);
                    }
                    Effect::Tell(what) | Effect::Alarm(what) => self.logged.push(what),
                    Effect::Store(StoreIn::Append { .. }) if self.stuck == Some(me) => {}
                    Effect::Store(StoreIn::Append { batch, .. }) => node.on_durable(self.now, batch.index()),
                    Effect::Store(StoreIn::Mark(marks)) if self.slow > Nanos(0) => {
                        self.marking.push((self.now.plus(self.slow), me, marks));
                    }
                    Effect::Store(StoreIn::Mark(marks)) => node.on_marked(self.now, &marks),
                    Effect::Store(StoreIn::Cut { after, .. }) => node.on_cut_done(self.now, after),
                    Effect::Store(StoreIn::Repair { batch }) => {
                        node.on_repaired(self.now, batch.index());
                        node.on_durable(self.now, node.last());
                    }
                    Effect::Store(StoreIn::Fetch { ticket, from, .. }) if !self.disk.is_empty() => {
                        self.fetches += 1;
                        node.on_fetched(self.now, ticket, &self.disk[from.0 as usize - 1..]);
                        node.flush(self.now);
                        node.evict(node.last());
                    }
                    Effect::ReadReady { id, index } => self.reads.push((me, id, Some(index))),
                    Effect::ReadFailed { id } => self.reads.push((me, id, None)),
                    Effect::LookUpKeys { members } if !self.cut.contains(&me) => self.look_up(me, members),
                    Effect::Halt(why) => panic!("{why}"),
                    _ => {}
                }
            }
        }
        self.nodes.iter().for_each(|node| assert_eq!(node.invariants(), Ok(()), "node {}", node.me()));
        busy
    }

    fn run(&mut self, ms: u64) {
        let until = self.now.plus(Nanos::from_millis(ms));
        self.settle();
        while self.now < until {
            self.now = self.now.plus(Nanos::from_millis(10));
            let now = self.now;
            for (_, id, marks) in self.marking.extract_if(.., |(due, ..)| *due <= now).collect::<Vec<_>>() {
                self.node(id).on_marked(now, &marks);
            }
            for node in &mut self.nodes {
                if node.deadline() <= self.now {
                    node.on_tick(self.now);
                }
            }
            self.settle();
        }
    }

    fn leader(&self) -> NodeId {
        let leads = |node: &&Replica| node.leads().is_some() && !self.cut.contains(&node.me());
        let leaders: Vec<_> = self.nodes.iter().filter(leads).map(Replica::me).collect();
        assert_eq!(leaders.len(), 1, "exactly one connected node leads");
        leaders[0]
    }

    fn node(&mut self, id: NodeId) -> &mut Replica {
        &mut self.nodes[id.0 as usize - 1]
    }

    /// Node `id` returns with an empty disk, formatted to join.
    fn wipe(&mut self, id: NodeId, incarnation: Incarnation) {
        let count = self.nodes.len() as u8;
        *self.node(id) = self.formatted(id, incarnation, Membership::default(), count);
        for other in (1..=count).map(NodeId).filter(|&other| other != id) {
            let now = self.now;
            self.node(other).on_link_down(now, id, false);
            self.node(other).on_link_up(now, id);
        }
    }

    fn propose(&mut self, at: NodeId) -> Index {
        self.try_propose(at).unwrap()
    }

    fn try_propose(&mut self, at: NodeId) -> Result<Index, Refusal> {
        let now = self.now;
        let mut body = Builder::default();
        body.push(&[0; 64], 1);
        self.node(at).propose(now, 0, body, 0)
    }
}

const FIRST: MemberId = MemberId { id: NodeId(1), incarnation: Incarnation(1) };

/// A node whose disk holds eight batches of epoch 1, with damage; also returns these batches intact.
fn damaged(heads_lost: &[u64], bodies_lost: &[u64]) -> (Replica, Vec<quorate_journal::Batch>) {
    damaged_in(Membership::of_voters(3), heads_lost, bodies_lost)
}

fn damaged_in(
    config: Membership,
    heads_lost: &[u64],
    bodies_lost: &[u64],
) -> (Replica, Vec<quorate_journal::Batch>) {
    let cluster = ClusterId(7);
    let mut prev = Marks::default().base.chain;
    let mut batches = Vec::new();
    for index in 1..=8 {
        let mut body = Builder::default();
        body.push(&[index as u8; 64], 1);
        let batch = body.seal(cluster, Epoch(1), Index(index), prev, 0, 0, Nanos(index));
        prev = batch.chain();
        batches.push(batch);
    }
    let incarnation = Incarnation(2);
    let marks = Marks { promised: Epoch(1), config, incarnation, ..Marks::default() };
    let heads = batches.iter().map(|batch| {
        let index = batch.index().0;
        let head_lost = heads_lost.contains(&index);
        let state = match head_lost || bodies_lost.contains(&index) {
            true => SlotState::Unknown { torn: false },
            false => SlotState::Present,
        };
        ((!head_lost).then_some(*batch.head()), state)
    });
    let options = Options {
        me: NodeId(2),
        cluster,
        timing: Timing::default(),
        window_bytes: 1 << 20,
        window_count: 8,
        owed_bytes: 1 << 20,
        cache_bytes: 1 << 20,
        newest: 1,
        seed: 1,
    };
    let found = Found { marks, heads: heads.collect(), configs: vec![], debris: vec![], stateless: false };
    let mut node = Replica::new(options, found, Nanos(0));
    node.on_link_up(Nanos(0), NodeId(1));
    (node, batches)
}

fn append_from_leader(node: &mut Replica, batches: &[quorate_journal::Batch]) -> Vec<Effect> {
    let first = batches[0].head();
    let prev = LogPoint { index: first.index.prev(), epoch: Epoch(1), chain: first.prev };
    let batches = batches.to_vec();
    let msg =
        Msg::Append(Append { epoch: Epoch(1), probe: 1, prev, answer: true, batches, ..Append::default() });
    node.on_message(Nanos(1), FIRST, msg);
    node.poll_effects().collect()
}
