//! A fuzzing harness that connects one edge and its doors to a state machine. A queue replaces the log.

use std::collections::BTreeMap;

use quorate_base::{BootCount, Index, Nanos, NodeId, Origin};
use quorate_doors::{ClusterView, Doors, RequestLimits};
use quorate_pipeline::edge::ConnectionLimits;
use quorate_pipeline::edge::harness::EdgeHarness;
use quorate_pipeline::message::{EdgeIn, EdgeOut};
use quorate_realms::machine::Machine;
use quorate_realms::{ApplyContext, Member};

pub fn origin() -> Origin {
    Origin::new(NodeId(1), 0, BootCount(7))
}

pub struct World {
    pub harness: EdgeHarness,
    pub machine: Machine,
    index: Index,
    /// The output sent to each connection.
    pub output: BTreeMap<u32, Vec<u8>>,
}

impl World {
    pub fn new(doors: Doors) -> World {
        let mut harness = EdgeHarness::new(origin(), RequestLimits::default(), ConnectionLimits::default(), doors, 64);
        let local_member = Member { node: NodeId(1), is_voter: true, address: "127.0.0.1:7400".into() };
        let cluster_view = ClusterView {
            level: u16::MAX,
            leader: Some(local_member.node),
            node_id: local_member.node,
            members: vec![local_member],
            ..ClusterView::default()
        };
        harness.from_order.send(EdgeOut::ClusterView(cluster_view.into()));
        harness.from_order.send(EdgeOut::Serving(true));
        let mut world = World { harness, machine: Machine::new(), index: Index(0), output: BTreeMap::new() };
        world.run_until_idle(); // The edge is serving after this call.
        world
    }

    pub fn send_bytes(&mut self, slot: u32, bytes: &[u8]) {
        if !self.harness.net.closed.contains(&slot) && !bytes.is_empty() {
            self.harness.receive(slot, bytes);
        }
    }

    /// Runs the edge, the state machine and the network until no work is left.
    pub fn run_until_idle(&mut self) {
        loop {
            self.harness.now = Nanos(self.harness.now.0 + 1_000_000);
            let turn = self.harness.turn();
            let mut busy = turn.has_more_work || turn.deadline <= self.harness.now;
            busy |= self.harness.serve_local_reads(&self.machine);
            while let Some(message) = self.harness.order.try_recv() {
                busy = true;
                match message {
                    EdgeIn::Proposals(proposals) => self.apply_commands(proposals.first_sequence, &proposals.commands),
                    EdgeIn::Reads(reads) => self.harness.serve_reads(&self.machine, &reads),
                    EdgeIn::KeepAlives(_) | EdgeIn::MemberChange { .. } => {}
                }
            }
            for (slot, bytes) in self.harness.deliver_all() {
                busy = true;
                self.output.entry(slot).or_default().extend_from_slice(&bytes);
            }
            if !busy {
                return;
            }
        }
    }

    fn apply_commands(&mut self, first_sequence: u64, commands: &[u8]) {
        self.index = self.index.next();
        let ctx = ApplyContext {
            index: self.index,
            wall_ms: self.index.0,
            ticks: self.harness.now,
            ..ApplyContext::default()
        };
        for message in self.harness.apply(&mut self.machine, &ctx, origin(), first_sequence, commands) {
            self.harness.from_apply.send(message);
        }
    }
}
