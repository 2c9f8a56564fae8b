//! The stages that share a loop, and the order in which they run. With few cores all stages share one loop; with more cores
//! `layout` gives some of them loops of their own, which are connected by lanes with bells.

use quorate_base::Nanos;
use quorate_base::ports::{DiskEvent, NetEvent, Turn};

use crate::apply::Apply;
use crate::edge::Edge;
use crate::layout::Stage;
use crate::order::Order;
use crate::peer::Peers;
use crate::station::Ports;
use crate::store::Store;

/// What each stage returned from its last turn. Until its deadline a stage is skipped, unless it has new input: a turn with
/// nothing to do costs microseconds of cache misses, and a single write takes four rounds of each node's loop.
#[derive(Clone, Copy, Debug)]
pub struct Rests {
    edge: Turn,
    order: Turn,
    store: Turn,
    peers: Turn,
    apply: Turn,
}

impl Default for Rests {
    /// Every stage runs in the next round.
    fn default() -> Rests {
        let now = Turn { again: true, deadline: Nanos(0) };
        Rests { edge: now, order: now, store: now, peers: now, apply: now }
    }
}

/// Borrowed for one call.
pub struct Stages<'a> {
    pub edge: Option<&'a mut Edge>,
    pub order: Option<&'a mut Order>,
    pub store: Option<&'a mut Store>,
    pub peers: Option<&'a mut Peers>,
    pub apply: Option<&'a mut Apply>,
    pub rests: &'a mut Rests,
}

impl Stages<'_> {
    /// Keeps only the stages that are in `places`.
    pub fn of(mut self, places: &[Stage]) -> Self {
        let has = |place| places.contains(&place);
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
        self.store.expect("only its loop is given a directory").on_disk(now, event, ports);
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
            && (order.has_news() || self.rests.order.is_due(now))
        {
            self.rests.order = order.turn(now, ports.wall_ms());
        }
        // Messages that other nodes have to act on are sent before this node's own writes and replies; mere notices of the commit
        // point are sent after them.
        let hurry = self.order.as_ref().is_none_or(|order| !order.says_only_news());
        if hurry {
            self.turn_peers(now, ports);
        }
        if let Some(apply) = &mut self.apply
            && (apply.has_news() || self.rests.apply.is_due(now))
        {
            if self.store.is_some() && apply.has_long_work() {
                // Start the next batches' writes and messages before this node spends time on applying the last ones.
                self.turn_store(now, ports);
                ports.start();
            }
            let apply = self.apply.as_mut().expect("just seen");
            self.rests.apply = apply.turn(now);
        }
        self.turn_store(now, ports);
        if !has_edge_news || self.edge.as_ref().is_some_and(|edge| edge.has_news()) {
            self.turn_edge(now, ports);
        }
        if !hurry {
            self.turn_peers(now, ports);
        }
        self.rest()
    }

    fn turn_edge<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(edge) = &mut self.edge
            && (edge.has_news() || self.rests.edge.is_due(now))
        {
            self.rests.edge = edge.turn(now, ports);
        }
    }

    fn turn_store<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(store) = &mut self.store
            && (store.has_news() || self.rests.store.is_due(now))
        {
            self.rests.store = store.turn(now, ports);
        }
    }

    fn turn_peers<P: Ports>(&mut self, now: Nanos, ports: &mut P) {
        if let Some(peers) = &mut self.peers
            && (peers.has_news() || self.rests.peers.is_due(now))
        {
            self.rests.peers = peers.turn(now, ports);
        }
    }

    /// Combines the last results of all stages in this loop.
    fn rest(&self) -> Turn {
        let Rests { edge, order, store, peers, apply } = *self.rests;
        let all = [
            self.edge.as_ref().map(|_| edge),
            self.order.as_ref().map(|_| order),
            self.store.as_ref().map(|_| store),
            self.peers.as_ref().map(|_| peers),
            self.apply.as_ref().map(|_| apply),
            Some(Turn { again: self.is_wanted(), ..Turn::IDLE }),
        ];
        all.into_iter().flatten().fold(Turn::IDLE, Turn::and)
    }

    /// Checked last: a stage that ran early in this round may have received input since.
    fn is_wanted(&self) -> bool {
        let Stages { order, peers, apply, .. } = self;
        let pending = order.as_ref().is_some_and(|order| order.pending() || order.hears_apply())
            || apply.as_ref().is_some_and(|apply| apply.pending())
            || peers.as_ref().is_some_and(|peers| peers.pending());
        pending && order.as_ref().is_none_or(|order| order.halted().is_none())
    }
}
