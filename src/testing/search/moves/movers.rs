//! Runs the movers of the target cluster, and relays their traffic to and from the source cluster.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::meter::Meter;
use quorate_codecs::etcd::WatchResponse;
use quorate_codecs::http2::{frame, parse_frame};
use quorate_codecs::protobuf::fields;
use quorate_etcd::mover::{
    Config, Endpoint, IoRequest, LinkId, Mailbox, MoveCommand, Mover, Services, Spool,
};
use serde_json::Value;

use super::TARGET;
use crate::cluster::simulated::{self, SimCluster, WALL_MS};
use crate::cluster::{Cluster, Conn, INITIAL_NODES, Port};

struct MemorySpool(Vec<u8>);

impl quorate_etcd::bolt::Source for MemorySpool {
    fn length(&self) -> u64 {
        self.0.len() as u64
    }

    fn read(&mut self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        quorate_etcd::bolt::Source::read(&mut &self.0[..], offset, buf)
    }
}

impl Spool for MemorySpool {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

#[derive(Default)]
struct Link {
    conn: Conn,
    is_grpc: bool,
    /// The bytes on their way to the source, each chunk with its arrival time. `inbound` is the
    /// opposite direction, where `None` marks the end of the connection.
    outbound: VecDeque<(Nanos, Vec<u8>)>,
    inbound: VecDeque<(Nanos, Option<Vec<u8>>)>,
    is_ended: bool,
    /// The bytes received from the source that do not yet form a complete HTTP/2 frame.
    partial_frame: Vec<u8>,
}

struct Node {
    mover: Mover,
    mailbox: Arc<Mailbox>,
    deadline: Nanos,
    links: BTreeMap<LinkId, Link>,
}

#[derive(Default)]
pub struct Movers {
    nodes: BTreeMap<u8, Node>,
    /// The links that a mover has closed, or left behind when its node stopped. Their outbound
    /// bytes are still delivered.
    orphaned_links: Vec<Link>,
    pub frozen_node: Option<u8>,
    pub is_disconnected: bool,
    pub delay: Nanos,
    pub should_drop_event: bool,
}

impl Movers {
    pub fn new(cluster: &SimCluster) -> Movers {
        let nodes = (1..=INITIAL_NODES).filter_map(|id| Some((id, Node::new(cluster, id)?)));
        Movers { nodes: nodes.collect(), ..Movers::default() }
    }

    /// Discards the node's mover after the node has stopped or started, and creates a new one if
    /// the node is running.
    pub fn restart(&mut self, id: u8, clusters: &mut [SimCluster; 2]) {
        self.orphaned_links
            .extend(self.nodes.remove(&id).into_iter().flat_map(|node| node.links.into_values()));
        self.nodes.extend(Node::new(&clusters[TARGET], id).map(|node| (id, node)));
    }

    /// Submits the command to each node that considers itself the leader. Returns whether any node
    /// accepted it.
    pub fn send_command(&mut self, command: MoveCommand) -> bool {
        let try_submit = |node: &mut Node| {
            node.mailbox.submit(command, 0).map(|()| node.deadline = Nanos(0)).is_ok()
        };
        self.nodes
            .values_mut()
            .map(try_submit)
            .fold(false, |any_accepted, is_accepted| any_accepted | is_accepted)
    }

    pub fn report_of(&self, id: u8) -> Value {
        self.nodes.get(&id).map(|node| node.mailbox.report()).unwrap_or_default()
    }

    pub fn report(&self) -> Value {
        self.nodes
            .values()
            .map(|node| node.mailbox.report())
            .filter(|report| !report["command"].is_null())
            .collect()
    }

    pub fn step(&mut self, now: Nanos, [source, target]: &mut [SimCluster; 2]) {
        let arrives_at = now.plus(self.delay);
        self.orphaned_links.retain_mut(|link| {
            link.send_due(now, source);
            if link.outbound.is_empty() {
                source.close(link.conn);
            }
            !link.outbound.is_empty()
        });
        for (id, node) in self.nodes.iter_mut().filter(|(id, _)| self.frozen_node != Some(**id)) {
            let mut has_events = target.take_wake(*id);
            node.links.retain(|link_id, link| {
                link.send_due(now, source);
                link.receive(arrives_at, source, &mut self.should_drop_event);
                while let Some((_, bytes)) =
                    link.inbound.front().filter(|(due_at, _)| *due_at <= now)
                {
                    has_events = true;
                    let Some(bytes) = bytes else { break };
                    node.mover.on_bytes(now, *link_id, bytes);
                    link.inbound.pop_front();
                }
                let is_closed = self.is_disconnected
                    || link.inbound.front().is_some_and(|(due_at, _)| *due_at <= now);
                if is_closed {
                    has_events = true;
                    node.mover.on_closed(*link_id, "the connection has ended");
                    source.close(link.conn);
                }
                !is_closed
            });
            if !has_events && node.deadline > now {
                continue;
            }
            let (requests, deadline) = node.mover.turn(now, WALL_MS + now.as_millis());
            node.deadline = deadline;
            target.deliver_mover_messages(*id);
            for request in requests {
                match request {
                    IoRequest::Dial { link, server, is_grpc } => {
                        let conn = source.connect(server as u8 + 1, Port::Etcd);
                        let inbound =
                            self.is_disconnected.then_some((now, None)).into_iter().collect();
                        node.links.insert(link, Link { conn, is_grpc, inbound, ..Link::default() });
                    }
                    IoRequest::Send { link, bytes } if !self.is_disconnected => {
                        node.links
                            .entry(link)
                            .and_modify(|link| link.outbound.push_back((arrives_at, bytes)));
                    }
                    IoRequest::Send { .. } => {}
                    IoRequest::Close { link } => {
                        self.orphaned_links.extend(node.links.remove(&link))
                    }
                }
            }
        }
    }
}

impl Node {
    fn new(cluster: &SimCluster, id: u8) -> Option<Node> {
        let servers = (1..=INITIAL_NODES)
            .map(|id| Endpoint { address: format!("old-{id}:2379"), is_tls: false })
            .collect();
        let create_spool = Box::new(|| Ok(Box::new(MemorySpool(Vec::new())) as Box<dyn Spool>));
        let services = Services {
            user: Some(("root".into(), super::requests::PASSWORD.into())),
            random: simulated::random,
            new_meter: Meter::unlimited,
            create_spool,
        };
        let mailbox = Arc::new(Mailbox::new(|| {}));
        let mover = Mover::new(
            Config { servers, ..Config::default() },
            services,
            cluster.mover_channels(id)?,
            mailbox.clone(),
        );
        Some(Node { mover, mailbox, deadline: Nanos(0), links: BTreeMap::new() })
    }
}

impl Link {
    fn send_due(&mut self, now: Nanos, source: &mut SimCluster) {
        while let Some((_, bytes)) = self.outbound.front().filter(|(due_at, _)| *due_at <= now) {
            source.send(self.conn, bytes);
            self.outbound.pop_front();
        }
    }

    /// Receives from the source, and queues the complete frames for the mover. If
    /// `should_drop_event` is set, drops the next watch response that has events, and clears the
    /// flag.
    fn receive(
        &mut self,
        arrives_at: Nanos,
        source: &mut SimCluster,
        should_drop_event: &mut bool,
    ) {
        let Some(bytes) = source.receive(self.conn) else {
            if !std::mem::replace(&mut self.is_ended, true) {
                self.inbound.push_back((arrives_at, None));
            }
            return;
        };
        self.partial_frame.extend(bytes);
        let mut forwarded_bytes =
            if self.is_grpc { Vec::new() } else { std::mem::take(&mut self.partial_frame) };
        while let Ok(Some(parsed_frame)) = parse_frame(&self.partial_frame) {
            let has_events =
                parsed_frame.kind == frame::DATA && is_event_message(parsed_frame.body);
            let frame = self.partial_frame.drain(..frame::HEADER_BYTES + parsed_frame.body.len());
            if !(has_events && std::mem::take(should_drop_event)) {
                forwarded_bytes.extend(frame);
            }
        }
        if !forwarded_bytes.is_empty() {
            self.inbound.push_back((arrives_at, Some(forwarded_bytes)));
        }
    }
}

/// Whether the body of a frame is exactly one gRPC message with watch events.
fn is_event_message(body: &[u8]) -> bool {
    let Some(([_, length @ ..], message)) = body.split_first_chunk::<5>() else { return false };
    u32::from_be_bytes(*length) as usize == message.len()
        && fields(message).any(|(field, _)| field == WatchResponse::EVENTS)
}
