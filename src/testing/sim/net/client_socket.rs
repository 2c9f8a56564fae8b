//! The socket of a simulated client, which has at most one connection at a time.

use quorate_base::ports::Net;
use quorate_base::{ConnId, Nanos, NodeId};

use super::{OwnedNetEvent, VirtualNet, address};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DialState {
    #[default]
    Disconnected,
    /// The dial with this token is pending.
    Dialling(u64),
    Connected(ConnId),
}

/// An event that the client's protocol must handle.
pub enum SocketEvent {
    Connected,
    Received(Vec<u8>),
    Closed,
}

#[derive(Default)]
pub struct ClientSocket {
    machine: NodeId,
    pub state: DialState,
    /// The bytes that wait for the send in progress to complete.
    outbox: Vec<u8>,
    is_sending: bool,
    dial_count: u64,
    /// When the client last dialled. The client needs its own timeout for a dial, because a server
    /// that dies while it accepts the connection never responds.
    pub dialled_at: Nanos,
}

impl ClientSocket {
    pub fn new(machine: NodeId) -> ClientSocket {
        ClientSocket { machine, ..ClientSocket::default() }
    }

    /// A socket that shares its machine with others. Its dial tokens follow `last_token`.
    pub fn with_tokens(machine: NodeId, last_token: u64) -> ClientSocket {
        ClientSocket { dial_count: last_token, ..ClientSocket::new(machine) }
    }

    pub fn dial(&mut self, net: &mut VirtualNet, node: NodeId) {
        self.dial_count += 1;
        self.dialled_at = net.now;
        self.state = DialState::Dialling(self.dial_count);
        net.for_node(self.machine).dial(self.dial_count, address(node));
    }

    /// Queues `bytes`, and sends the queue unless a send is in progress.
    pub fn send(&mut self, net: &mut VirtualNet, bytes: &[u8]) {
        self.outbox.extend_from_slice(bytes);
        if let DialState::Connected(conn) = self.state
            && !self.is_sending
            && !self.outbox.is_empty()
        {
            self.is_sending = true;
            net.for_node(self.machine).send(conn, std::mem::take(&mut self.outbox));
        }
    }

    pub fn close(&mut self, net: &mut VirtualNet) {
        if let DialState::Connected(conn) = self.state {
            net.for_node(self.machine).close(conn);
        }
        self.reset();
    }

    fn reset(&mut self) {
        self.state = DialState::Disconnected;
        self.is_sending = false;
        self.outbox.clear();
    }

    /// Handles a network event. Ignores the events of earlier connections.
    pub fn on_event(&mut self, net: &mut VirtualNet, event: OwnedNetEvent) -> Option<SocketEvent> {
        match event {
            OwnedNetEvent::Dialled { token, conn } if self.state == DialState::Dialling(token) => {
                self.state = DialState::Connected(conn);
                return Some(SocketEvent::Connected);
            }
            OwnedNetEvent::Dialled { conn, .. } => net.for_node(self.machine).close(conn),
            OwnedNetEvent::DialFailed { token, .. } if self.state == DialState::Dialling(token) => {
                self.reset()
            }
            OwnedNetEvent::Sent { conn, .. } if self.state == DialState::Connected(conn) => {
                self.is_sending = false;
                self.send(net, &[]);
            }
            OwnedNetEvent::Bytes { conn, bytes } if self.state == DialState::Connected(conn) => {
                return Some(SocketEvent::Received(bytes));
            }
            OwnedNetEvent::Closed { conn, .. } if self.state == DialState::Connected(conn) => {
                self.reset();
                return Some(SocketEvent::Closed);
            }
            _ => {}
        }
        None
    }
}
