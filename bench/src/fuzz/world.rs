//! The doors of an edge, with a state machine behind them, and a queue in place of the log.

use std::collections::BTreeMap;

use quorate_base::{BootCount, Index, Nanos, NodeId, Origin};
use quorate_doors::{Bounds, Doors, Standing};
use quorate_pipeline::edge::Limits;
use quorate_pipeline::edge::rig::Rig;
use quorate_pipeline::parcel::{EdgeIn, EdgeOut};
use quorate_realms::machine::Machine;
use quorate_realms::{Member, Stamp};

pub fn origin() -> Origin {
    Origin::new(NodeId(1), 0, BootCount(7))
}

pub struct World {
    pub rig: Rig,
    pub machine: Machine,
    index: Index,
    /// The output sent to each connection.
    pub heard: BTreeMap<u32, Vec<u8>>,
}

impl World {
    pub fn new(doors: Doors) -> World {
        let mut rig = Rig::new(origin(), Bounds::default(), Limits::default(), doors, 64);
        let me = Member { node: NodeId(1), votes: true, address: "127.0.0.1:7400".into() };
        let standing = Standing {
            level: u16::MAX,
            leader: Some(me.node),
            me: me.node,
            members: vec![me],
            ..Standing::default()
        };
        rig.from_order.send(EdgeOut::Standing(standing.into()));
        rig.from_order.send(EdgeOut::Serving(true));
        let mut world = World { rig, machine: Machine::new(), index: Index(0), heard: BTreeMap::new() };
        world.settle(); // It serves from here on.
        world
    }

    pub fn bytes(&mut self, slot: u32, bytes: &[u8]) {
        if !self.rig.net.closed.contains(&slot) && !bytes.is_empty() {
            self.rig.bytes(slot, bytes);
        }
    }

    /// Runs log, state and network until there is nothing left to do.
    pub fn settle(&mut self) {
        loop {
            self.rig.now = Nanos(self.rig.now.0 + 1_000_000);
            let turn = self.rig.turn();
            let mut busy = turn.again || turn.deadline <= self.rig.now;
            busy |= self.rig.answer_local(&self.machine);
            while let Some(parcel) = self.rig.order.take() {
                busy = true;
                match parcel {
                    EdgeIn::Intake(intake) => self.run(intake.first, &intake.commands),
                    EdgeIn::Reads(reads) => self.rig.answer(&self.machine, &reads),
                    EdgeIn::Touches(_) | EdgeIn::Change { .. } => {}
                }
            }
            for (slot, bytes) in self.rig.deliver_all() {
                busy = true;
                self.heard.entry(slot).or_default().extend_from_slice(&bytes);
            }
            if !busy {
                return;
            }
        }
    }

    fn run(&mut self, first: u64, commands: &[u8]) {
        self.index = self.index.next();
        let stamp =
            Stamp { index: self.index, wall_ms: self.index.0, ticks: self.rig.now, ..Stamp::default() };
        for parcel in self.rig.apply(&mut self.machine, &stamp, origin(), first, commands) {
            self.rig.from_apply.send(parcel);
        }
    }
}
