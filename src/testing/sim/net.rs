//! A virtual network. A connection behaves like TCP: it delivers bytes in order and without loss
//! until it breaks. The links between machines can delay or stall traffic, reset connections, or be
//! cut in one or both directions.
//!
//! A cut link holds back the bytes sent over it. If it stays cut, each side of a connection times
//! out on its own, and the bytes in flight are lost. Messages are duplicated or reordered only when
//! a sender reconnects and retransmits.

mod addresses;
mod client_socket;
mod datagrams;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

pub use addresses::{
    DNS_CLIENT, FIRST_CONSUL_CLIENT, FIRST_ETCD_CLIENT, FIRST_ZK_CLIENT, STATE_MACHINE_CLIENTS,
    address, as_caller, as_outsider, as_session_client, caller_id, node_at, outsider_id,
    session_client_id,
};
pub use client_socket::{ClientSocket, DialState, SocketEvent};
use quorate_base::ports::{CloseReason, Datagrams, Listener, Net};
use quorate_base::{ConnId, Nanos, NodeId, Rng};

use crate::random::exponential;

/// The links' delays and fault rates. All probabilities are per buffer sent.
#[derive(Clone, Debug)]
pub struct NetOptions {
    pub delay_min_us: u64,
    /// The mean of an exponentially distributed delay that is added to the minimum.
    pub delay_mean_us: u64,
    /// The probability of packet loss, which stalls the connection for a retransmission timeout of
    /// 200 to 1000 ms.
    pub loss_chance: f64,
    /// The probability of a connection reset.
    pub reset_chance: f64,
    /// The probability of a bit flip that TCP's checksum does not detect.
    pub bit_flip_chance: f64,
    /// The rate of each connection in each direction, or `None` if bytes take no time.
    pub bytes_per_us: Option<u64>,
}

impl Default for NetOptions {
    fn default() -> Self {
        NetOptions {
            delay_min_us: 20,
            delay_mean_us: 100,
            loss_chance: 0.0,
            reset_chance: 0.0,
            bit_flip_chance: 0.0,
            bytes_per_us: None,
        }
    }
}

/// A scheduled network event. `pair_id` identifies a connection, which is a pair of endpoints.
/// `side` is 0 for the end that dialled, and 1 for the end that accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetTask {
    /// The first buffer in flight to `side` arrives.
    Arrive {
        pair_id: u64,
        side: usize,
    },
    /// The buffer that `side` sent has left its machine.
    SendComplete {
        pair_id: u64,
        side: usize,
    },
    /// `side` learns that the connection has ended.
    Disconnected {
        pair_id: u64,
        side: usize,
        reason: CloseReason,
    },
    /// `side` times out if the link has stayed cut since its generation was `cut_generation`.
    Timeout {
        pair_id: u64,
        side: usize,
        cut_generation: u64,
    },
    /// A connection request arrives. `boot` identifies the process that dialled.
    Syn {
        from: NodeId,
        token: u64,
        to: SocketAddr,
        boot: u64,
    },
    /// The side that dialled learns that the connection is established.
    SynAck {
        pair_id: u64,
        token: u64,
    },
    DialFailed {
        from: NodeId,
        token: u64,
        reason: CloseReason,
        boot: u64,
    },
    Datagram(u64),
}

/// An event for a node. Like `ports::NetEvent`, but owns its bytes.
#[derive(Debug)]
pub enum OwnedNetEvent {
    Accepted { conn: ConnId, from: SocketAddr },
    Dialled { token: u64, conn: ConnId },
    DialFailed { token: u64, reason: CloseReason },
    Bytes { conn: ConnId, bytes: Vec<u8> },
    Sent { conn: ConnId, buffer: Vec<u8> },
    Closed { conn: ConnId, reason: CloseReason },
    Datagrams { listener: Listener, datagrams: Datagrams },
}

/// One end of a connection.
#[derive(Debug)]
struct Endpoint {
    node: NodeId,
    conn: ConnId,
    /// Buffers in flight to this end, each with its earliest arrival time.
    inbound: VecDeque<(Nanos, Vec<u8>)>,
    /// The buffer of the send in progress, which is returned on completion.
    send_buffer: Option<Vec<u8>>,
    is_paused: bool,
    is_open: bool,
    /// Whether this end was closed gracefully. The other end then sees the close after the last
    /// byte.
    is_closing: bool,
    /// Whether the connection was reset. Bytes in flight and later sends are then lost, and a
    /// `Disconnected` task is scheduled.
    is_broken: bool,
    /// Whether an `Arrive` task is already scheduled for this end.
    is_arrival_scheduled: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Link {
    is_cut: bool,
    /// The link delays all bytes until this time.
    stalled_until: Nanos,
    /// The time that all bytes take on this link, besides the usual delay.
    delay: Nanos,
    /// Counts how often the link was cut or restored, so that the timeout of an earlier cut does
    /// not end a connection.
    generation: u64,
}

#[derive(Debug, Default)]
struct Host {
    is_up: bool,
    /// Whether the machine has power. If so, it refuses connections while no process listens,
    /// instead of staying silent.
    has_power: bool,
    boot: u64,
    /// The current generation of each connection slot.
    generations: Vec<u32>,
    free_slots: Vec<u32>,
}

#[derive(Default)]
pub struct VirtualNet {
    connections: BTreeMap<u64, [Endpoint; 2]>,
    ends_by_conn: BTreeMap<(NodeId, ConnId), (u64, usize)>,
    links: BTreeMap<(NodeId, NodeId), Link>,
    hosts: BTreeMap<NodeId, Host>,
    /// The datagrams in flight, by id.
    datagrams: BTreeMap<u64, datagrams::Datagram>,
    /// The node that refuses all new connections although it is running.
    pub refusing_node: Option<NodeId>,
    last_id: u64,
    rng: Rng,
    pub options: NetOptions,
    /// How often a link has been cut or restored.
    pub link_change_count: u64,
    /// The number of disturbances (such as restarts, pauses and link faults) per machine.
    disturbance_counts: BTreeMap<NodeId, u64>,
    /// The time of the latest disturbance on any machine.
    pub disturbed_at: Nanos,
    pub now: Nanos,
    /// The number of sends of all machines, and their bytes.
    sent: (usize, usize),
    pub outbox: Vec<(Nanos, NetTask)>,
}

/// If more than this many bytes are in flight to one end, a further send to that end completes only
/// after its delivery.
const WINDOW_BYTES: usize = 256 << 10;

/// The timeout of a connection attempt.
const DIAL_TIMEOUT: Nanos = Nanos(1_000_000_000);

impl VirtualNet {
    pub fn new(rng: Rng) -> VirtualNet {
        VirtualNet { rng, ..VirtualNet::default() }
    }

    /// Records a disturbance: an event, such as a restart, a pause or a link fault, that delays
    /// this machine or its traffic.
    pub fn record_disturbance(&mut self, node: NodeId) {
        *self.disturbance_counts.entry(node).or_default() += 1;
        self.disturbed_at = self.now;
    }

    pub fn disturbances(&self, node: NodeId) -> u64 {
        self.disturbance_counts.get(&node).copied().unwrap_or(0)
    }

    /// Whether the link is cut or stalled in either direction.
    pub fn is_blocked(&self, a: NodeId, b: NodeId) -> bool {
        let is_blocked = |link: &Link| link.is_cut || link.stalled_until > self.now;
        [(a, b), (b, a)].iter().any(|direction| self.links.get(direction).is_some_and(is_blocked))
    }

    /// Returns the index of the session client at the other end of a node's connection, and whether
    /// that end is still open.
    pub fn session_client_of(&self, node: NodeId, conn: ConnId) -> Option<(usize, bool)> {
        let &(pair_id, side) = self.ends_by_conn.get(&(node, conn))?;
        let remote_end = &self.connections.get(&pair_id)?[1 - side];
        as_session_client(remote_end.node).map(|index| (index, remote_end.is_open))
    }

    /// The sender, the receiver, the arrival time and the bytes of each buffer in flight.
    pub fn in_flight(&self) -> impl Iterator<Item = (NodeId, NodeId, Nanos, &[u8])> {
        let directions = self.connections.values().flat_map(|[a, b]| [(a, b), (b, a)]);
        directions.flat_map(|(from, to)| {
            to.inbound.iter().map(|(due_at, bytes)| (from.node, to.node, *due_at, &bytes[..]))
        })
    }

    /// The sockets of one node.
    pub fn for_node(&mut self, node: NodeId) -> NodeNet<'_> {
        NodeNet { net: self, node }
    }

    /// Marks the node's process as running and listening.
    pub fn start(&mut self, node: NodeId) {
        self.record_disturbance(node);
        let host = self.hosts.entry(node).or_default();
        host.is_up = true;
        host.has_power = true;
        host.boot += 1;
    }

    /// Closes the sockets of a dead process. If `is_power_loss` is set, the other ends notice that
    /// only through a timeout.
    pub fn stop(&mut self, node: NodeId, is_power_loss: bool) {
        self.record_disturbance(node);
        let host = self.hosts.entry(node).or_default();
        host.is_up = false;
        host.has_power = !is_power_loss;

        let node_ends: Vec<(u64, usize)> = self
            .ends_by_conn
            .iter()
            .filter(|((owner, _), _)| *owner == node)
            .map(|(_, &end_id)| end_id)
            .collect();
        for (pair_id, side) in node_ends {
            self.release(pair_id, side);
            if !self.connections.contains_key(&pair_id) {
                continue; // The other end was already closed.
            }
            if is_power_loss {
                let timeout = self.random_timeout(pair_id, 1 - side);
                self.schedule_disconnect(pair_id, 1 - side, CloseReason::Broken, timeout);
            } else {
                // The kernel closes the socket. Buffered bytes may or may not be delivered.
                if self.rng.chance(0.5) {
                    self.end_mut(pair_id, 1 - side).inbound.clear();
                }
                self.end_mut(pair_id, side).is_closing = true;
                self.propagate_close(pair_id, side);
            }
        }
    }

    /// Cuts or restores the link in one direction.
    pub fn set_cut(&mut self, from: NodeId, to: NodeId, is_cut: bool) {
        let link = self.links.entry((from, to)).or_default();
        if link.is_cut == is_cut {
            return;
        }

        link.is_cut = is_cut;
        self.link_change_count += 1;
        link.generation += 1;
        let cut_generation = link.generation;
        self.record_disturbance(from);
        self.record_disturbance(to);

        for (pair_id, side) in self.ends_between(from, to) {
            if is_cut {
                // Both sides eventually time out, because nothing that they send is acknowledged.
                for side in 0..2 {
                    let due_at = self.now.plus(self.random_timeout(pair_id, side));
                    self.outbox.push((due_at, NetTask::Timeout { pair_id, side, cut_generation }));
                }
            } else {
                self.schedule_arrival(pair_id, side);
            }
        }
    }

    pub fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.links.get(&(from, to)).is_some_and(|link| link.is_cut)
    }

    /// Delays delivery on the link until the given time.
    pub fn stall(&mut self, from: NodeId, to: NodeId, until: Nanos) {
        self.links.entry((from, to)).or_default().stalled_until = until;
        self.record_disturbance(from);
        self.record_disturbance(to);
    }

    pub fn set_delay(&mut self, from: NodeId, to: NodeId, delay: Nanos) {
        self.links.entry((from, to)).or_default().delay = delay;
    }

    pub fn clear_delays(&mut self) {
        self.links.values_mut().for_each(|link| link.delay = Nanos(0));
    }

    /// Restores all links and turns off network faults.
    pub fn heal(&mut self) {
        let links: Vec<(NodeId, NodeId)> = self.links.keys().copied().collect();
        for (from, to) in links {
            self.set_cut(from, to, false);
            self.stall(from, to, Nanos(0));
        }
        self.clear_delays();
        self.options.loss_chance = 0.0;
        self.options.reset_chance = 0.0;
        self.options.bit_flip_chance = 0.0;
    }

    /// Resets all connections between two nodes and drops the bytes in flight.
    pub fn reset(&mut self, a: NodeId, b: NodeId) {
        for (pair_id, _) in self.ends_between(a, b) {
            self.break_pair(pair_id);
        }
    }

    fn break_pair(&mut self, pair_id: u64) {
        for side in 0..2 {
            let end = self.end_mut(pair_id, side);
            end.inbound.clear();
            end.is_broken = true;
            let node = end.node;
            self.record_disturbance(node);
            let delay = self.random_delay();
            self.schedule_disconnect(pair_id, side, CloseReason::Broken, delay);
        }
    }

    /// For each connection between `from` and `to`, its id and the side that belongs to `to`.
    fn ends_between(&self, from: NodeId, to: NodeId) -> Vec<(u64, usize)> {
        let is_between = |pair: &[Endpoint; 2], side: usize| {
            pair[side].node == to && pair[1 - side].node == from
        };
        self.connections
            .iter()
            .flat_map(|(&id, pair)| {
                (0..2).filter(move |&side| is_between(pair, side)).map(move |side| (id, side))
            })
            .collect()
    }

    fn end_mut(&mut self, pair_id: u64, side: usize) -> &mut Endpoint {
        &mut self.connections.get_mut(&pair_id).expect("the caller found this pair")[side]
    }

    fn random_delay(&mut self) -> Nanos {
        Nanos(
            1000 * (self.options.delay_min_us
                + exponential(&mut self.rng, self.options.delay_mean_us)),
        )
    }

    /// How long this side waits on a silent connection before it times out. Between nodes, the side
    /// that dialled notices sooner because it usually has data in flight. The other side relies on
    /// keepalives.
    fn random_timeout(&mut self, pair_id: u64, side: usize) -> Nanos {
        let is_client =
            |end: &Endpoint| as_session_client(end.node).or(as_caller(end.node)).is_some();
        let (min_ms, max_ms) = match side {
            _ if self.connections[&pair_id].iter().any(is_client) => (800, 4000),
            0 => (1200, 2500),
            _ => (2200, 6500),
        };
        Nanos::from_millis(self.rng.between(min_ms, max_ms))
    }

    fn schedule_disconnect(
        &mut self,
        pair_id: u64,
        side: usize,
        reason: CloseReason,
        delay: Nanos,
    ) {
        self.outbox.push((self.now.plus(delay), NetTask::Disconnected { pair_id, side, reason }));
    }

    /// Frees this end of the connection.
    fn release(&mut self, pair_id: u64, side: usize) {
        let end = &mut self.connections.get_mut(&pair_id).expect("the connection exists")[side];
        if !end.is_open {
            return;
        }
        end.is_open = false;
        end.inbound.clear();
        let node = end.node;
        let conn = end.conn;
        self.ends_by_conn.remove(&(node, conn));

        let host = self.hosts.get_mut(&node).expect("a connection has a host");
        host.generations[conn.slot as usize] += 1;
        host.free_slots.push(conn.slot);
        if self.connections[&pair_id].iter().all(|end| !end.is_open) {
            self.connections.remove(&pair_id);
        }
    }

    fn new_conn(&mut self, node: NodeId) -> ConnId {
        let host = self.hosts.get_mut(&node).expect("the node is running");
        let slot = host.free_slots.pop().unwrap_or_else(|| {
            host.generations.push(0);
            host.generations.len() as u32 - 1
        });
        ConnId { slot, generation: host.generations[slot as usize] }
    }

    /// Notifies the other end once `side` has closed and all its bytes have been delivered.
    fn propagate_close(&mut self, pair_id: u64, side: usize) {
        let Some(ends) = self.connections.get(&pair_id) else { return };
        if ends[side].is_closing && ends[1 - side].is_open && ends[1 - side].inbound.is_empty() {
            let delay = self.random_delay();
            self.schedule_disconnect(pair_id, 1 - side, CloseReason::Closed, delay);
        }
    }

    fn schedule_arrival(&mut self, pair_id: u64, side: usize) {
        let now = self.now;
        let Some(ends) = self.connections.get_mut(&pair_id) else { return };
        let from = ends[1 - side].node;
        let to = ends[side].node;
        let link = self.links.get(&(from, to)).copied().unwrap_or_default();
        let end = &mut ends[side];
        if end.is_arrival_scheduled || end.is_paused || !end.is_open || link.is_cut {
            return; // This function runs again when the connection resumes or the link is restored.
        }
        let Some((due_at, _)) = end.inbound.front() else { return };
        end.is_arrival_scheduled = true;
        self.outbox
            .push((now.max(*due_at).max(link.stalled_until), NetTask::Arrive { pair_id, side }));
    }

    /// Handles a scheduled event. Returns the event to deliver to a node, if any.
    pub fn run_task(&mut self, task: NetTask) -> Option<(NodeId, OwnedNetEvent)> {
        match task {
            NetTask::Arrive { pair_id, side } => self.arrive(pair_id, side),
            NetTask::SendComplete { pair_id, side } => {
                let end = &mut self.connections.get_mut(&pair_id)?[side];
                let mut buffer = end.send_buffer.take()?;
                buffer.clear();
                end.is_open.then_some((end.node, OwnedNetEvent::Sent { conn: end.conn, buffer }))
            }
            NetTask::Disconnected { pair_id, side, reason } => {
                let end = &self.connections.get(&pair_id)?[side];
                if !end.is_open {
                    return None;
                }
                let event = (end.node, OwnedNetEvent::Closed { conn: end.conn, reason });
                self.release(pair_id, side);
                Some(event)
            }
            NetTask::Timeout { pair_id, side, cut_generation } => {
                self.time_out(pair_id, side, cut_generation)
            }
            NetTask::Datagram(id) => self.deliver_datagram(id),
            NetTask::Syn { from, token, to, boot } => self.handle_syn(from, token, to, boot),
            NetTask::SynAck { pair_id, token } => {
                let end = &self.connections.get(&pair_id)?[0];
                let event = (end.node, OwnedNetEvent::Dialled { token, conn: end.conn });
                end.is_open.then_some(event)
            }
            NetTask::DialFailed { from, token, reason, boot } => {
                let host = self.hosts.get(&from)?;
                (host.is_up && host.boot == boot)
                    .then_some((from, OwnedNetEvent::DialFailed { token, reason }))
            }
        }
    }

    /// Ends a connection whose link has stayed cut. The other side notices that later.
    fn time_out(
        &mut self,
        pair_id: u64,
        side: usize,
        cut_generation: u64,
    ) -> Option<(NodeId, OwnedNetEvent)> {
        let ends = self.connections.get(&pair_id)?;
        let a = ends[side].node;
        let b = ends[1 - side].node;
        let is_still_cut = [(a, b), (b, a)].iter().any(|direction| {
            self.links
                .get(direction)
                .is_some_and(|link| link.is_cut && link.generation == cut_generation)
        });
        if !is_still_cut || !ends[side].is_open {
            return None;
        }

        self.record_disturbance(a);
        self.record_disturbance(b);
        self.end_mut(pair_id, 1 - side).inbound.clear();
        let timeout = self.random_timeout(pair_id, 1 - side);
        self.schedule_disconnect(pair_id, 1 - side, CloseReason::Broken, timeout);

        self.run_task(NetTask::Disconnected { pair_id, side, reason: CloseReason::Broken })
    }

    fn arrive(&mut self, pair_id: u64, side: usize) -> Option<(NodeId, OwnedNetEvent)> {
        let now = self.now;
        let bit_flip_chance = self.options.bit_flip_chance;
        let ends = self.connections.get_mut(&pair_id)?;
        let from = ends[1 - side].node;
        let to = ends[side].node;
        let link = self.links.get(&(from, to)).copied().unwrap_or_default();

        // Client protocols have no checksums, so the bits of client traffic are never flipped. The
        // buffers of session clients are also never split.
        let is_session_client = as_session_client(from).or(as_session_client(to)).is_some();
        let is_client_traffic = is_session_client || as_caller(from).or(as_caller(to)).is_some();
        let end = &mut ends[side];
        end.is_arrival_scheduled = false;
        if !end.is_open || end.is_paused || link.is_cut || link.stalled_until > now {
            self.schedule_arrival(pair_id, side);
            return None;
        }

        let (due_at, mut bytes) = end.inbound.pop_front()?;
        // A read may return only part of a sent buffer.
        if bytes.len() > 1 && self.rng.chance(0.05) && !is_session_client {
            let rest = bytes.split_off(self.rng.between(1, bytes.len() as u64 - 1) as usize);
            end.inbound.push_front((due_at, rest));
        }
        if self.rng.chance(bit_flip_chance) && !is_client_traffic {
            let bit = self.rng.below(bytes.len() as u64 * 8) as usize;
            bytes[bit / 8] ^= 1 << (bit % 8);
        }

        let event = (end.node, OwnedNetEvent::Bytes { conn: end.conn, bytes });
        self.schedule_arrival(pair_id, side);
        self.propagate_close(pair_id, 1 - side);
        Some(event)
    }

    fn handle_syn(
        &mut self,
        from: NodeId,
        token: u64,
        to: SocketAddr,
        boot: u64,
    ) -> Option<(NodeId, OwnedNetEvent)> {
        if !self.hosts.get(&from).is_some_and(|host| host.is_up && host.boot == boot) {
            return None;
        }

        let target = node_at(to)?;
        let is_reachable = !self.is_cut(from, target) && !self.is_cut(target, from);
        let (is_up, has_power) =
            self.hosts.get(&target).map_or((false, false), |host| (host.is_up, host.has_power));
        if !is_reachable || !has_power {
            let timeout_at = self.now.plus(DIAL_TIMEOUT);
            self.outbox.push((
                timeout_at,
                NetTask::DialFailed { from, token, reason: CloseReason::Broken, boot },
            ));
            return None;
        }

        let reply_at = self.now.plus(self.random_delay());
        if !is_up || self.refusing_node == Some(target) {
            self.outbox.push((
                reply_at,
                NetTask::DialFailed { from, token, reason: CloseReason::Refused, boot },
            ));
            return None;
        }

        self.last_id += 1;
        let pair_id = self.last_id;
        let ends = [from, target].map(|node| Endpoint {
            node,
            conn: self.new_conn(node),
            inbound: VecDeque::new(),
            send_buffer: None,
            is_paused: false,
            is_open: true,
            is_closing: false,
            is_broken: false,
            is_arrival_scheduled: false,
        });
        for (side, end) in ends.iter().enumerate() {
            self.ends_by_conn.insert((end.node, end.conn), (pair_id, side));
        }

        let conn = ends[1].conn;
        self.connections.insert(pair_id, ends);
        self.outbox.push((reply_at, NetTask::SynAck { pair_id, token }));
        Some((target, OwnedNetEvent::Accepted { conn, from: address(from) }))
    }
}

/// One node's view of the network.
pub struct NodeNet<'a> {
    net: &'a mut VirtualNet,
    node: NodeId,
}

impl NodeNet<'_> {
    pub fn is_paused(&self, conn: ConnId) -> bool {
        let end = self.net.ends_by_conn.get(&(self.node, conn));
        end.is_some_and(|(pair_id, side)| self.net.connections[pair_id][*side].is_paused)
    }

    /// The number of sends of all machines so far, and their bytes.
    pub fn sent(&self) -> (usize, usize) {
        self.net.sent
    }
}

impl Net for NodeNet<'_> {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        let Some(&(pair_id, side)) = self.net.ends_by_conn.get(&(self.node, conn)) else { return };
        let delay = self.net.random_delay();
        let is_lost = self.net.rng.chance(self.net.options.loss_chance);
        let is_reset = self.net.rng.chance(self.net.options.reset_chance);
        let stall =
            if is_lost { Nanos::from_millis(self.net.rng.between(200, 1000)) } else { Nanos(0) };

        let rate = self.net.options.bytes_per_us;
        let transfer_time = Nanos(rate.map_or(0, |rate| 1000 * buffer.len() as u64 / rate));
        self.net.sent.0 += 1;
        self.net.sent.1 += buffer.len();

        let now = self.net.now;
        let ends = self
            .net
            .connections
            .get_mut(&pair_id)
            .expect("`ends_by_conn` lists only existing connections");
        let local_end = &mut ends[side];
        assert!(
            local_end.send_buffer.is_none(),
            "{}: a second send before the first has completed",
            self.node
        );
        assert!(!buffer.is_empty(), "{}: an empty send", self.node);
        let bytes = buffer.clone();
        local_end.send_buffer = Some(buffer);

        let remote_end = &mut ends[1 - side];
        if !remote_end.is_open || remote_end.is_broken {
            return; // The event that ends the connection is already scheduled.
        }
        let link = self.net.links.get(&(self.node, remote_end.node)).copied().unwrap_or_default();
        let delay = delay.plus(link.delay);
        let earliest_arrival = remote_end.inbound.back().map_or(now, |(due_at, _)| *due_at);
        let due_at = earliest_arrival.max(now.plus(delay).plus(stall)).plus(transfer_time);
        let queued_bytes: usize = remote_end.inbound.iter().map(|(_, bytes)| bytes.len()).sum();
        remote_end.inbound.push_back((due_at, bytes));

        // If the window is full, the send completes only after delivery.
        let sent_at =
            if queued_bytes > WINDOW_BYTES { due_at.plus(delay) } else { now.plus(Nanos(2_000)) };
        self.net.outbox.push((sent_at, NetTask::SendComplete { pair_id, side }));

        if is_reset {
            self.net.break_pair(pair_id);
        } else {
            self.net.schedule_arrival(pair_id, 1 - side);
        }
    }

    fn pause(&mut self, conn: ConnId, is_paused: bool) {
        let Some(&(pair_id, side)) = self.net.ends_by_conn.get(&(self.node, conn)) else { return };
        self.net.end_mut(pair_id, side).is_paused = is_paused;
        self.net.schedule_arrival(pair_id, side);
    }

    fn close(&mut self, conn: ConnId) {
        let Some(&(pair_id, side)) = self.net.ends_by_conn.get(&(self.node, conn)) else { return };
        self.net.end_mut(pair_id, side).is_closing = true;
        self.net.propagate_close(pair_id, side);
        self.net.release(pair_id, side);
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        let boot = self.net.hosts.get(&self.node).map_or(0, |host| host.boot);
        let due_at = self.net.now.plus(self.net.random_delay());
        self.net.outbox.push((due_at, NetTask::Syn { from: self.node, token, to, boot }));
    }

    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        self.net.send_datagrams(self.node, listener, datagrams);
    }
}

#[cfg(test)]
mod tests;
