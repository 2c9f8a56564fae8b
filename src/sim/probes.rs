//! Simulates the network probes of Consul health checks, in place of `drive/probes.rs`. A host responds unless its link is cut. A
//! service's port accepts connections unless the simulated host has closed it.

use std::cell::RefCell;

use quorate_base::{Nanos, NodeId};
use quorate_doors::probe::{Event as Word, Place, Probe, Reach, Step};

use crate::callers::{HOST_PORT, PATIENCE};
use crate::net::as_caller;
use crate::phases::Phase;
use crate::world::{Event, World};

thread_local! {
    /// The probes that the current node has started in this turn.
    static BEGUN: RefCell<Vec<Probe>> = const { RefCell::new(Vec::new()) };
}

/// Queues a probe. The door calls this through a function pointer and has no access to the world.
pub fn begin(probe: Probe) {
    BEGUN.with_borrow_mut(|all| all.push(probe));
}

/// A probe that is waiting to connect.
#[derive(Debug)]
pub struct Knock {
    probe: Probe,
    place: Place,
}

impl World {
    /// Schedules the probes that a node has started in its turn.
    pub(super) fn begin_probes(&mut self, node: NodeId) {
        for mut probe in BEGUN.take() {
            let Step::Connect(place) = probe.talk.go_on(Word::Begins) else {
                self.fail("O: a probe that does not connect".into());
                continue;
            };
            let now = self.now;
            if let Some(Err(why)) = self.roll().map(|roll| roll.probe(node, &place, now)) {
                self.fail(why);
            }
            // Some probes take so long that another server owns the check when they finish.
            let is_slow = self.phase == Phase::Storm && self.rng.chance(0.1);
            let most = if is_slow { PATIENCE.0 * 2 } else { 20_000_000 };
            let (life, after) = (self.machine(node).life, Nanos(self.rng.between(100_000, most)));
            self.schedule(after, Event::Knock { node, life, knock: Box::new(Knock { probe, place }) });
        }
    }

    /// Completes a probe's connection attempt and reports the result.
    pub(super) fn knock(&mut self, node: NodeId, Knock { mut probe, place }: Knock) {
        let mut step = match self.refusal(node, &place, &probe.reach) {
            None => probe.talk.go_on(Word::Connected),
            Some((why, answers)) => probe.talk.go_on(Word::Failed { why: why.into(), answers }),
        };
        while !matches!(step, Step::Done(..)) {
            step = probe.talk.go_on(Word::Silence);
        }
        if let Step::Done(status, output) = step {
            self.say(|| format!("  node {node} finds {}:{} {status}", place.host, place.port));
            (probe.done)(status, output);
            self.wake(node, Nanos(0));
        }
    }

    /// If the connection fails, returns the error and whether the host responded.
    fn refusal(&mut self, by: NodeId, place: &Place, reach: &Reach) -> Option<(&'static str, bool)> {
        let to = place.host.parse().ok().filter(|to| reach.allows(*to));
        let Some(std::net::IpAddr::V4(to)) = to else { return Some(("no way there", false)) };
        let host = NodeId(to.octets()[3]);
        if self.net.is_cut(by, host) || self.net.is_cut(host, by) {
            return Some(("i/o timeout", false));
        }
        let is_shut = self.roll().is_some_and(|roll| roll.shut.contains(&place.port));
        let is_open = as_caller(host).is_some() && place.port != HOST_PORT && !is_shut;
        (!is_open).then_some(("connect: connection refused", true))
    }
}
