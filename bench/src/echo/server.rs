//! The echo server. It sends complete frames back, with at most one write per connection per turn.

use quorate_base::ports::{DiskEvent, NetEvent, Turn};
use quorate_base::{ConnId, Nanos};
use quorate_pipeline::stage_group::{Ports, StageGroup};

use super::{SlotTable, take_frames};

/// The server stops reading from a connection that has more unsent bytes than this.
const OUTPUT_BYTES_MAX: usize = 1 << 20;

#[derive(Default)]
pub struct EchoServer {
    connections: SlotTable<Connection>,
    /// Connections that may have output to send.
    dirty_connections: Vec<ConnId>,
    /// Buffers of completed sends, kept for reuse.
    spare_buffers: Vec<Vec<u8>>,
    pub frame_count: u64,
    is_stopping: bool,
}

#[derive(Default)]
struct Connection {
    /// The complete frames that wait to be sent back.
    out: Vec<u8>,
    /// The beginning of an incomplete frame.
    partial_frame: Vec<u8>,
    is_sending: bool,
    is_paused: bool,
}

impl StageGroup for EchoServer {
    fn on_net<P: Ports>(&mut self, _: Nanos, event: NetEvent<'_>, ports: &mut P) {
        match event {
            NetEvent::Accepted { conn, .. } => {
                self.connections.insert(conn.slot, Connection::default())
            }
            NetEvent::Closed { conn, .. } => self.connections.remove(conn.slot),
            NetEvent::Bytes { conn, bytes } => {
                let Some(connection) = self.connections.get_mut(conn.slot) else { return };
                if connection.out.is_empty() {
                    self.dirty_connections.push(conn);
                    if connection.out.capacity() == 0 {
                        connection.out = self.spare_buffers.pop().unwrap_or_default();
                    }
                }
                let out = &mut connection.out;
                self.frame_count += take_frames(&mut connection.partial_frame, bytes, |frames| {
                    out.extend_from_slice(frames)
                });
                if connection.out.len() > OUTPUT_BYTES_MAX && !connection.is_paused {
                    connection.is_paused = true;
                    ports.pause(conn, true);
                }
            }
            NetEvent::Sent { conn, buffer } => {
                self.spare_buffers.push(buffer);
                let Some(connection) = self.connections.get_mut(conn.slot) else { return };
                connection.is_sending = false;
                if std::mem::take(&mut connection.is_paused) {
                    ports.pause(conn, false);
                }
                if !connection.out.is_empty() {
                    self.dirty_connections.push(conn);
                }
            }
            NetEvent::Dialled { .. } | NetEvent::DialFailed { .. } => {
                unreachable!("the echo server never dials")
            }
            NetEvent::Datagrams { .. } => unreachable!("the echo server has no UDP socket"),
        }
    }

    fn on_disk<P: Ports>(&mut self, _: Nanos, _: DiskEvent, _: &mut P) {
        unreachable!("the echo server has no disk")
    }

    fn turn<P: Ports>(&mut self, _: Nanos, ports: &mut P) -> Turn {
        for conn in self.dirty_connections.drain(..) {
            let Some(connection) = self.connections.get_mut(conn.slot) else { continue };
            if !connection.is_sending && !connection.out.is_empty() {
                connection.is_sending = true;
                ports.send(conn, std::mem::take(&mut connection.out));
            }
        }
        Turn::IDLE
    }

    fn on_wake(&mut self) {}

    fn is_quiet(&mut self) -> bool {
        false
    }

    fn is_blocked_on_send(&self) -> bool {
        true
    }

    fn on_stop(&mut self, _: Nanos) {
        self.is_stopping = true;
    }

    fn is_done(&self) -> bool {
        self.is_stopping
    }
}
