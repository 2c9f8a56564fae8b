//! Runs the stages that share a loop.
//!
//! [`Stages`] borrows the stages and runs one round. The server and the simulator both use it. [`LoopStages`] owns the stages of
//! one thread of the server, and adds the shutdown.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::ports::{DiskEvent, NetEvent, Turn};
use quorate_doors::{Seen, Servers};

use crate::apply::Apply;
use crate::edge::Edge;
use crate::layout::{Endpoint, Loop, Stage};
use crate::node::Core;
use crate::order::Order;
use crate::peer::Peers;
use crate::station::{Ports, Station};
use crate::store::Store;

/// The result of each stage's last turn. Until its deadline a stage is skipped, unless it has new input: a turn with
/// nothing to do costs microseconds of cache misses, and a single write takes four rounds of each node's loop.
#[derive(Clone, Copy, Debug)]
pub struct LastTurns {
    edge: Turn,
    order: Turn,
    store: Turn,
    peers: Turn,
    apply: Turn,
}

impl Default for LastTurns {
    /// Every stage runs in the next round.
    fn default() -> LastTurns {
        let now = Turn { again: true, deadline: Nanos(0) };
        LastTurns { edge: now, order: now, store: now, peers: now, apply: now }
    }
}

/// The stages of one loop, borrowed for one call.
pub struct Stages<'a> {
    pub edge: Option<&'a mut Edge>,
    pub order: Option<&'a mut Order>,
    pub store: Option<&'a mut Store>,
    pub peers: Option<&'a mut Peers>,
    pub apply: Option<&'a mut Apply>,
    pub last_turns: &'a mut LastTurns,
}

impl Stages<'_> {
    /// Keeps only the stages that are in `stages`.
    pub fn of(mut self, stages: &[Stage]) -> Self {
        let has = |stage| stages.contains(&stage);
        self.edge = self.edge.filter(|_| has(Stage::Edge));
        self.order = self.order.filter(|_| has(Stage::Order));
        self.store = self.store.filter(|_| has(Stage::Store));
        self.peers = self.peers.filter(|_| has(Stage::Peer));
        self.apply = self.apply.filter(|_| has(Stage::Apply));
        self
    }

    /// Passes on a network event. Most are for client connections, which the edge recognizes by their slot.
    pub fn on_net<P: Ports>(self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        let is_client =
            event.conn().is_some_and(|conn| self.edge.as_ref().is_some_and(|edge| edge.has(conn)));
        if let Some(peers) = self.peers.filter(|_| !is_client)
            && peers.on_net(now, &event, ports)
        {
            if let NetEvent::Sent { conn, buffer } = event {
                peers.on_sent(conn, buffer);
            }
        } else if let Some(edge) = self.edge {
            edge.on_net(now, event, ports);
        }
    }

    pub fn on_disk<P: Ports>(self, now: Nanos, event: DiskEvent, ports: &mut P) {
        self.store.expect("only the store's loop receives disk events").on_disk(now, event, ports);
    }

    /// Runs one round of the loop: each stage in the order in which a write passes through them. The server, the simulator and
    /// `bench core` all use this function.
    ///
    /// Store and edge run at the end, so that the results of this round go out in the same round. They also run first if they
    /// have input for order: a single operation has to wait for each turn on its way.
    pub fn round<P: Ports>(mut self, now: Nanos, ports: &mut P) -> Turn {
        let is_shared = self.order.is_some();
        let has_edge_news = is_shared && self.edge.as_ref().is_some_and(|edge| edge.has_news());
        if has_edge_news {
            self.turn_edge(now, ports);
        }
        if is_shared && self.store.as_ref().is_some_and(|store| store.has_news()) {
            self.turn_store(now, ports);
        }
        if let Some(order) = &mut self.order
            && (order.has_news() || self.last_turns.order.is_due(now))
        {
            self.last_turns.order = order.turn(now, ports.wall_ms());
        }
        // Messages that other nodes have to act on are sent before this node's own writes and replies; mere notices of the commit
        // point are sent after them.
        let hurry = self.order.as_ref().is_none_or(|order| !order.sent_only_commit_notices());
        if hurry {
            self.turn_peers(now, ports);
        }
        if let Some(apply) = &mut self.apply
            && (apply.has_news() || self.last_turns.apply.is_due(now))
        {
            if self.store.is_some() && apply.has_long_work() {
                // Start the next batches' writes and messages before this node spends time on applying the last ones.
                self.turn_store(now, ports);
                ports.start();
            }
            let apply = self.apply.as_mut().expect("checked above");
            self.last_turns.apply = apply.turn(now);
        }
        self.turn_store(now, ports);
        if !has_edge_news || self.edge.as_ref().is_some_and(|edge| edge.has_news()) {
            self.turn_edge(now, ports);
        }
        if !hurry {
            self.turn_peers(now, ports);
        }
        self.next_turn()
    }

    fn turn_edge<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(edge) = &mut self.edge
            && (edge.has_news() || self.last_turns.edge.is_due(now))
        {
            self.last_turns.edge = edge.turn(now, ports);
        }
    }

    fn turn_store<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(store) = &mut self.store
            && (store.has_news() || self.last_turns.store.is_due(now))
        {
            self.last_turns.store = store.turn(now, ports);
        }
    }

    fn turn_peers<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(peers) = &mut self.peers
            && (peers.has_news() || self.last_turns.peers.is_due(now))
        {
            self.last_turns.peers = peers.turn(now, ports);
        }
    }

    /// Combines the last results of all stages in this loop.
    fn next_turn(&self) -> Turn {
        let LastTurns { edge, order, store, peers, apply } = *self.last_turns;
        let all = [
            self.edge.as_ref().map(|_| edge),
            self.order.as_ref().map(|_| order),
            self.store.as_ref().map(|_| store),
            self.peers.as_ref().map(|_| peers),
            self.apply.as_ref().map(|_| apply),
            Some(Turn { again: self.has_pending_input(), ..Turn::IDLE }),
        ];
        all.into_iter().flatten().fold(Turn::IDLE, Turn::and)
    }

    /// Checked last: a stage that ran early in this round may have received input since.
    fn has_pending_input(&self) -> bool {
        let Stages { order, peers, apply, .. } = self;
        let pending = order.as_ref().is_some_and(|order| order.pending() || order.can_resume_feed())
            || apply.as_ref().is_some_and(|apply| apply.pending())
            || peers.as_ref().is_some_and(|peers| peers.pending());
        pending && order.as_ref().is_none_or(|order| order.halted().is_none())
    }
}

/// How long a loop that is stopping waits for work in progress.
const STOP_TIMEOUT: Nanos = Nanos(1_000_000_000);

/// The stages that run in this loop. Those of other loops are reached through lanes, whose bells wake their loop.
#[derive(Default)]
pub struct LoopStages {
    edge: Option<Edge>,
    order: Option<Order>,
    store: Option<Store>,
    peers: Option<Peers>,
    apply: Option<Apply>,
    last_turns: LastTurns,
    /// Where the loop that has the state publishes the state and the node's standing for the doors.
    doors: Option<Arc<Servers>>,
    /// The deadline of a shutdown in progress.
    stops_by: Option<Nanos>,
    done: bool,
    /// How far the stages were when the drive last asked.
    work: [u64; 4],
}

impl LoopStages {
    /// Moves each stage to the loop that the layout has chosen for it. Returns one entry for each of `loops`.
    pub fn distribute(loops: &[Loop], core: Core, edges: Vec<Edge>, doors: Arc<Servers>) -> Vec<LoopStages> {
        let mut all: Vec<LoopStages> = loops.iter().map(|_| LoopStages::default()).collect();
        for (lane, edge) in edges.into_iter().enumerate() {
            all[Endpoint::Edge(lane).loop_in(loops)].edge = Some(edge);
        }
        let home = |stage| Endpoint::Stage(stage).loop_in(loops);
        all[home(Stage::Order)].order = Some(core.order);
        all[home(Stage::Store)].store = Some(core.store);
        all[home(Stage::Peer)].peers = Some(core.peers);
        all[home(Stage::Apply)].apply = Some(core.apply);
        all[home(Stage::Apply)].doors = Some(doors);
        all
    }

    /// Why the node has to stop, if its order stage is here and has halted.
    pub fn halted(&self) -> Option<&str> {
        self.order.as_ref().and_then(Order::halted)
    }

    fn stages(&mut self) -> Stages<'_> {
        Stages {
            edge: self.edge.as_mut(),
            order: self.order.as_mut(),
            store: self.store.as_mut(),
            peers: self.peers.as_mut(),
            apply: self.apply.as_mut(),
            last_turns: &mut self.last_turns,
        }
    }
}

impl Station for LoopStages {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        self.stages().on_net(now, event, ports);
    }

    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P) {
        self.stages().on_disk(now, event, ports);
    }

    fn on_bell(&mut self) {
        self.last_turns = LastTurns::default();
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        if self.stops_by.is_some() {
            self.last_turns = LastTurns::default(); // While stopping, run every stage in each turn.
        }
        let turn = self.stages().round(now, ports);
        if let (Some(doors), Some(apply)) = (&self.doors, &self.apply) {
            doors.see(&Seen { now, standing: apply.standing(), machine: apply.machine() });
        }
        if let Some(why) = self.halted() {
            tracing::error!("stopping: {why}");
            self.done = true;
        }
        // The order stage hands leadership over first. The other loops keep running until the drive stops them.
        let may_stop = self.order.as_ref().is_none_or(|order| order.is_stopped(now));
        let Some(until) = &mut self.stops_by else { return turn };
        if !may_stop {
            *until = now.plus(STOP_TIMEOUT);
            return turn;
        }
        let until = *until;
        let is_closed = self.store.as_mut().is_none_or(|store| {
            store.close();
            store.is_closed()
        });
        self.done |= is_closed || now >= until;
        Turn { again: !self.done, ..turn }
    }

    fn is_quiet(&mut self) -> bool {
        if self.peers.is_some() && self.order.is_none() {
            return false; // Without `order` it is unknown what the members' messages were.
        }
        let (commit, last) = self.order.as_ref().map_or((0, 0), |order| {
            let replica = order.replica();
            (replica.commit().0, replica.log().last().0)
        });
        let applied = self.apply.as_ref().map_or(0, |apply| apply.applied().0);
        let asked = self.edge.as_ref().map_or(0, Edge::activity);
        let work = [commit, last, applied, asked];
        let waits = self.edge.as_ref().is_some_and(Edge::is_waited_for);
        std::mem::replace(&mut self.work, work) == work && !waits
    }

    fn awaits_sent(&self) -> bool {
        self.edge.as_ref().is_some_and(Edge::awaits_sent)
            || self.peers.as_ref().is_some_and(Peers::awaits_sent)
    }

    fn doing(&self) -> String {
        let apply = self.apply.as_ref().map(Apply::effort);
        let edge = self.edge.as_ref().map(Edge::doing);
        apply.into_iter().chain(edge).collect::<Vec<_>>().join("; ")
    }

    fn on_stop(&mut self, now: Nanos) {
        self.stops_by = Some(now.plus(STOP_TIMEOUT));
        if let Some(order) = &mut self.order {
            order.stop(now);
        }
    }

    fn is_done(&self) -> bool {
        self.done
    }
}
