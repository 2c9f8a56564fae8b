//! One loop's share of a node: an edge, the core, or a part of either. `layout` says which.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::ports::{DiskEvent, NetEvent, Turn};
use quorate_doors::{Seen, Servers};

use crate::apply::Apply;
use crate::edge::Edge;
use crate::order::Order;
use crate::peer::Peers;
use crate::stages::{Rests, Stages};
use crate::station::{Ports, Station};
use crate::store::Store;

/// How long a loop that is told to stop waits for work in progress.
const FAREWELL: Nanos = Nanos(1_000_000_000);

/// The stages that run in this loop. Those of other loops are reached through lanes, whose bells wake their loop.
#[derive(Default)]
pub struct Share {
    pub edge: Option<Edge>,
    pub order: Option<Order>,
    pub store: Option<Store>,
    pub peers: Option<Peers>,
    pub apply: Option<Apply>,
    pub rests: Rests,
    /// Where the loop that has the state publishes the state and the node's standing for the doors.
    pub doors: Option<Arc<Servers>>,
    /// Set when the loop is told to stop: it ends by then.
    stops_by: Option<Nanos>,
    done: bool,
    /// How far the stages were when the drive last asked.
    work: [u64; 4],
}

impl Share {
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
            rests: &mut self.rests,
        }
    }
}

impl Station for Share {
    fn on_net<P: Ports>(&mut self, now: Nanos, event: NetEvent<'_>, ports: &mut P) {
        self.stages().on_net(now, event, ports);
    }

    fn on_disk<P: Ports>(&mut self, now: Nanos, event: DiskEvent, ports: &mut P) {
        self.stages().on_disk(now, event, ports);
    }

    fn on_bell(&mut self) {
        self.rests = Rests::default();
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        if self.stops_by.is_some() {
            self.rests = Rests::default(); // While stopping, run every stage in each turn.
        }
        let turn = self.stages().round(now, ports);
        if let (Some(doors), Some(apply)) = (&self.doors, &self.apply) {
            doors.see(&Seen { now, standing: apply.standing(), machine: apply.machine() });
        }
        if let Some(why) = self.halted() {
            tracing::error!("stopping: {why}");
            self.done = true;
        }
        // The order stage hands leadership over first; the other loops keep running until they are told to stop.
        let may_stop = self.order.as_ref().is_none_or(|order| order.is_stopped(now));
        let Some(until) = self.stops_by.filter(|_| may_stop) else { return turn };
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
        let asked = self.edge.as_ref().map_or(0, Edge::busyness);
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
        self.stops_by = Some(now.plus(FAREWELL));
        if let Some(order) = &mut self.order {
            order.stop(now);
        }
    }

    fn is_done(&self) -> bool {
        self.done
    }
}
