//! What servers ask of other hosts for the checks that are theirs: here the simulator plays the part of `drive/probes.rs`.
//! Hosts answer as long as no link is cut; a port of theirs answers unless its owner has shut it.

use std::cell::RefCell;

use quorate_base::{Nanos, NodeId};
use quorate_doors::probe::{Event as Word, Place, Probe, Reach, Step};

use crate::callers::{HOST_PORT, PATIENCE};
use crate::net::as_caller;
use crate::phases::Phase;
use crate::world::{Event, World};

thread_local! {
    /// Begun by the node whose turn it is.
    static BEGUN: RefCell<Vec<Probe>> = const { RefCell::new(Vec::new()) };
}

/// The door has this function, and nothing of the world.
pub fn begin(probe: Probe) {
    BEGUN.with_borrow_mut(|all| all.push(probe));
}

/// A conversation that has got to where it connects.
#[derive(Debug)]
pub struct Knock {
    probe: Probe,
    place: Place,
}

impl World {
    /// After each turn of a node.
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
            // Some take so long that their check has another owner when they are done.
            let is_slow = self.phase == Phase::Storm && self.rng.chance(0.1);
            let most = if is_slow { PATIENCE.0 * 2 } else { 20_000_000 };
            let (life, after) = (self.machine(node).life, Nanos(self.rng.between(100_000, most)));
            self.schedule(after, Event::Knock { node, life, knock: Box::new(Knock { probe, place }) });
        }
    }

    /// Whoever is there answers, or nobody.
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

    /// Why nobody lets it in, and whether somebody says so.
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
