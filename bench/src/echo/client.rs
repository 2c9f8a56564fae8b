//! The echo client. It keeps `depth` frames outstanding on each connection and records the latency
//! of each frame.

use std::collections::VecDeque;
use std::net::SocketAddr;

use hdrhistogram::Histogram;
use quorate_base::ports::{DiskEvent, NetEvent, Turn};
use quorate_base::{ConnId, Nanos};
use quorate_pipeline::stage_group::{Ports, StageGroup};
use quorate_runtime as runtime;

use super::{HEADER_LEN, SlotTable, take_frames};

pub struct Client {
    server: SocketAddr,
    conn_count: usize,
    has_dialled: bool,
    frame: Vec<u8>,
    depth: usize,
    duration: Nanos,
    end: Nanos,
    connections: SlotTable<Connection>,
    dirty_connections: Vec<ConnId>,
    pub latency_ns: Histogram<u64>,
    pub error: Option<String>,
}

#[derive(Default)]
struct Connection {
    /// The send time and the number of unanswered frames of each write to the socket, oldest first.
    in_flight: VecDeque<(Nanos, u64)>,
    /// The number of frames to send with the next write.
    unsent_frames: u64,
    buffer: Option<Vec<u8>>,
    partial_frame: Vec<u8>,
}

impl Client {
    pub fn new(
        server: SocketAddr,
        conn_count: usize,
        depth: usize,
        body_len: usize,
        duration: Nanos,
    ) -> Client {
        let mut frame = vec![0; HEADER_LEN + body_len];
        frame[..4].copy_from_slice(&(body_len as u32).to_le_bytes());
        Client {
            server,
            conn_count,
            has_dialled: false,
            frame,
            depth,
            duration,
            end: Nanos::MAX,
            connections: SlotTable::default(),
            dirty_connections: Vec::new(),
            latency_ns: Histogram::new_with_bounds(1, 60_000_000_000, 3).expect("3 digits"),
            error: None,
        }
    }
}

impl StageGroup for Client {
    fn on_net<P: Ports>(&mut self, _: Nanos, event: NetEvent<'_>, _: &mut P) {
        match event {
            NetEvent::Dialled { conn, .. } => {
                let connection = Connection {
                    unsent_frames: self.depth as u64,
                    buffer: Some(Vec::new()),
                    ..Connection::default()
                };
                self.connections.insert(conn.slot, connection);
                self.dirty_connections.push(conn);
            }
            NetEvent::Bytes { conn, bytes } => {
                let Some(connection) = self.connections.get_mut(conn.slot) else { return };
                let mut count = take_frames(&mut connection.partial_frame, bytes, |_| {});
                connection.unsent_frames += count;
                let now = runtime::now();
                while count > 0 {
                    let (sent_at, remaining_frames) =
                        connection.in_flight.front_mut().expect("each response has a request");
                    let matched_count = count.min(*remaining_frames);
                    self.latency_ns.saturating_record_n(now.since(*sent_at).0, matched_count);
                    *remaining_frames -= matched_count;
                    count -= matched_count;
                    if *remaining_frames == 0 {
                        connection.in_flight.pop_front();
                    }
                }
                self.dirty_connections.push(conn);
            }
            NetEvent::Sent { conn, buffer } => {
                let Some(connection) = self.connections.get_mut(conn.slot) else { return };
                connection.buffer = Some(buffer);
                self.dirty_connections.push(conn);
            }
            other => self.error = Some(format!("the connection failed: {other:?}")),
        }
    }

    fn on_disk<P: Ports>(&mut self, _: Nanos, _: DiskEvent, _: &mut P) {
        unreachable!("the client has no disk")
    }

    fn turn<P: Ports>(&mut self, now: Nanos, ports: &mut P) -> Turn {
        if !self.has_dialled {
            self.has_dialled = true;
            self.end = now.plus(self.duration);
            (0..self.conn_count as u64).for_each(|token| ports.dial(token, self.server));
        }
        for conn in self.dirty_connections.drain(..) {
            let Some(connection) = self.connections.get_mut(conn.slot) else { continue };
            if connection.unsent_frames == 0 {
                continue;
            }
            let Some(mut buffer) = connection.buffer.take() else { continue };
            (0..connection.unsent_frames).for_each(|_| buffer.extend_from_slice(&self.frame));
            connection.in_flight.push_back((runtime::now(), connection.unsent_frames));
            connection.unsent_frames = 0;
            ports.send(conn, buffer);
        }
        Turn { has_more_work: false, deadline: self.end }
    }

    fn on_wake(&mut self) {}

    fn is_quiet(&mut self) -> bool {
        false
    }

    fn is_blocked_on_send(&self) -> bool {
        true
    }

    fn on_stop(&mut self, now: Nanos) {
        self.end = now;
    }

    fn is_done(&self) -> bool {
        self.error.is_some() || self.has_dialled && runtime::now() >= self.end
    }
}
