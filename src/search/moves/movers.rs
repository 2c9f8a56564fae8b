//! Drives the movers of the new cluster, and carries their bytes to the old one.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_mover::{Config, Desk, LinkId, Mover, Order, Request, Server, Services, Spool};
use quorate_wire::http2::{frame, take_frame};
use quorate_wire::protobuf::fields;
use serde_json::Value;

use super::NEW;
use crate::cluster::simulated::{self, Simulated, WALL_MS};
use crate::cluster::{Cluster, Conn, FOUNDERS, Port};

struct Memory(Vec<u8>);

impl quorate_bolt::Source for Memory {
    fn length(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&mut self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        quorate_bolt::Source::read(&mut &self.0[..], offset, into)
    }
}

impl Spool for Memory {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

#[derive(Default)]
struct Link {
    conn: Conn,
    is_grpc: bool,
    /// Bytes on their way in each direction, with the time of their arrival. `None` is the end of the connection.
    up: VecDeque<(Nanos, Vec<u8>)>,
    down: VecDeque<(Nanos, Option<Vec<u8>>)>,
    is_ended: bool,
    /// The beginning of a frame from the old cluster.
    partial: Vec<u8>,
}

struct Node {
    mover: Mover,
    desk: Arc<Desk>,
    deadline: Nanos,
    links: BTreeMap<LinkId, Link>,
}

#[derive(Default)]
pub struct Movers {
    nodes: BTreeMap<u8, Node>,
    /// Connections that their mover has left. Their last bytes still arrive.
    orphans: Vec<Link>,
    pub frozen: Option<u8>,
    pub is_cut: bool,
    pub delay: Nanos,
    pub drops_event: bool,
}

impl Movers {
    pub fn new(cluster: &Simulated) -> Movers {
        let nodes = (1..=FOUNDERS).filter_map(|id| Some((id, Node::new(cluster, id)?)));
        Movers { nodes: nodes.collect(), ..Movers::default() }
    }

    /// Replaces a node's mover after its process has ended or begun.
    pub fn restart(&mut self, id: u8, sides: &mut [Simulated; 2]) {
        self.orphans.extend(self.nodes.remove(&id).into_iter().flat_map(|node| node.links.into_values()));
        self.nodes.extend(Node::new(&sides[NEW], id).map(|node| (id, node)));
    }

    /// Gives the order to each node that believes that it leads. Returns whether one has accepted it.
    pub fn order(&mut self, order: Order) -> bool {
        let accepts = |node: &mut Node| node.desk.order(order, 0).map(|()| node.deadline = Nanos(0)).is_ok();
        self.nodes.values_mut().map(accepts).fold(false, |any, one| any | one)
    }

    pub fn report(&self) -> Value {
        self.nodes
            .values()
            .map(|node| node.desk.report())
            .filter(|report| !report["order"].is_null())
            .collect()
    }

    pub fn step(&mut self, now: Nanos, [old, new]: &mut [Simulated; 2]) {
        let arrival = now.plus(self.delay);
        self.orphans.retain_mut(|link| {
            link.send_due(now, old);
            if link.up.is_empty() {
                old.close(link.conn);
            }
            !link.up.is_empty()
        });
        for (id, node) in self.nodes.iter_mut().filter(|(id, _)| self.frozen != Some(**id)) {
            let mut has_news = new.take_wake(*id);
            node.links.retain(|link_id, link| {
                link.send_due(now, old);
                link.receive(arrival, old, &mut self.drops_event);
                while let Some((_, bytes)) = link.down.front().filter(|(due, _)| *due <= now) {
                    has_news = true;
                    let Some(bytes) = bytes else { break };
                    node.mover.on_bytes(now, *link_id, bytes);
                    link.down.pop_front();
                }
                let is_over = self.is_cut || link.down.front().is_some_and(|(due, _)| *due <= now);
                if is_over {
                    has_news = true;
                    node.mover.on_ended(*link_id, "the connection has ended");
                    old.close(link.conn);
                }
                !is_over
            });
            if !has_news && node.deadline > now {
                continue;
            }
            let requests;
            (requests, node.deadline) = node.mover.turn(now, WALL_MS + now.as_millis());
            new.deliver_mail(*id);
            for request in requests {
                match request {
                    Request::Dial { link, server, is_grpc } => {
                        let conn = old.connect(server as u8 + 1, Port::Etcd);
                        node.links.insert(link, Link { conn, is_grpc, ..Link::default() });
                    }
                    Request::Send { link, bytes } if !self.is_cut => {
                        node.links
                            .get_mut(&link)
                            .into_iter()
                            .for_each(|link| link.up.push_back((arrival, bytes.clone())));
                    }
                    Request::Send { .. } => {}
                    Request::Close { link } => self.orphans.extend(node.links.remove(&link)),
                }
            }
        }
    }
}

impl Node {
    fn new(cluster: &Simulated, id: u8) -> Option<Node> {
        let servers =
            (1..=FOUNDERS).map(|id| Server { address: format!("old-{id}:2379"), is_tls: false }).collect();
        let spool = Box::new(|| Ok(Box::new(Memory(Vec::new())) as Box<dyn Spool>));
        let (services, desk) =
            (Services { user: None, random: simulated::random, spool }, Arc::new(Desk::new(|| {})));
        let mover = Mover::new(Config { servers }, services, cluster.exchange(id)?, desk.clone());
        Some(Node { mover, desk, deadline: Nanos(0), links: BTreeMap::new() })
    }
}

impl Link {
    fn send_due(&mut self, now: Nanos, old: &mut Simulated) {
        while let Some((_, bytes)) = self.up.front().filter(|(due, _)| *due <= now) {
            old.send(self.conn, bytes);
            self.up.pop_front();
        }
    }

    /// Takes whole frames from the old cluster. With `drops_event`, loses one that is a complete response with events.
    fn receive(&mut self, arrival: Nanos, old: &mut Simulated, drops_event: &mut bool) {
        let Some(bytes) = old.receive(self.conn) else {
            if !std::mem::replace(&mut self.is_ended, true) {
                self.down.push_back((arrival, None));
            }
            return;
        };
        self.partial.extend(bytes);
        let mut passed = if self.is_grpc { Vec::new() } else { std::mem::take(&mut self.partial) };
        while let Ok(Some(found)) = take_frame(&self.partial) {
            let whole = found
                .body
                .split_first_chunk::<5>()
                .filter(|([_, length @ ..], rest)| u32::from_be_bytes(*length) as usize == rest.len());
            let has_events = found.kind == frame::DATA
                && whole.is_some_and(|(_, message)| fields(message).any(|(field, _)| field == 11));
            let frame = self.partial.drain(..frame::HEAD + found.body.len());
            if !(has_events && std::mem::take(drops_event)) {
                passed.extend(frame);
            }
        }
        if !passed.is_empty() {
            self.down.push_back((arrival, Some(passed)));
        }
    }
}
