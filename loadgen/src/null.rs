//! Null servers return constant, valid responses, so that a run against them measures the limits of
//! the client.

mod consul;
pub mod dns;
mod etcd;
mod native;
mod responder;
mod zk;

use std::net::TcpListener;
use std::time::{Duration, Instant};
use std::{io, thread};

use responder::Responder;

use crate::drivers::poll::{Poll, ReadyEvent};
use crate::drivers::socket::{BufferedSocket, DEFAULT_BUFFER_BYTES, FillResult};
use crate::types::Protocol;

#[derive(Clone, Copy, Debug)]
pub struct Stall {
    /// The time from the first operation to the start of the stall.
    pub start_after: Duration,
    pub duration: Duration,
}

/// A stall that has not happened yet.
struct PendingStall {
    stall: Option<Stall>,
    first_op_at: Option<Instant>,
}

impl PendingStall {
    fn on_op(&mut self) {
        self.first_op_at.get_or_insert_with(Instant::now);
    }

    fn time_left(&self) -> Option<Duration> {
        let start_after = self.stall?.start_after;
        Some(start_after.saturating_sub(self.first_op_at?.elapsed()))
    }

    /// Blocks the whole server if the stall is due, as a long garbage collection pause would.
    fn run_if_due(&mut self) {
        if self.time_left() == Some(Duration::ZERO)
            && let Some(stall) = self.stall.take()
        {
            thread::sleep(stall.duration);
        }
    }
}

pub fn serve(
    protocol: Protocol,
    listener: TcpListener,
    value_size: usize,
    stall: Option<Stall>,
) -> io::Result<()> {
    match protocol {
        Protocol::Zk => serve_with::<zk::ZkResponder>(listener, value_size, stall),
        Protocol::Native => serve_with::<native::NativeResponder>(listener, value_size, stall),
        Protocol::Etcd => serve_with::<etcd::EtcdResponder>(listener, value_size, stall),
        Protocol::Consul => serve_with::<consul::ConsulResponder>(listener, value_size, stall),
        Protocol::Nats | Protocol::Frames | Protocol::Map => {
            Err(io::Error::other("this protocol has no null server"))
        }
        Protocol::Dns => Err(io::Error::other("DNS is served over datagrams")),
    }
}

struct Connection<A> {
    socket: BufferedSocket,
    responder: A,
    wants_write: bool,
}

const LISTENER_TOKEN: usize = usize::MAX;

fn serve_with<A: Responder>(
    listener: TcpListener,
    value_size: usize,
    stall: Option<Stall>,
) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let mut poll = Poll::open()?;
    poll.add(&listener, LISTENER_TOKEN, false)?;

    let mut connections: Vec<Option<Connection<A>>> = Vec::new();
    let mut ready_events: Vec<ReadyEvent> = Vec::new();
    let mut stall = PendingStall { stall, first_op_at: None };
    loop {
        poll.wait(stall.time_left().map(|time| time.as_nanos() as u64), &mut ready_events)?;
        stall.run_if_due();

        for event in ready_events.drain(..) {
            if event.token == LISTENER_TOKEN {
                accept(&listener, &poll, &mut connections, value_size)?;
                continue;
            }

            let Some(conn) = connections[event.token].as_mut() else { continue };
            if !handle_event(conn, &poll, event) {
                connections[event.token] = None;
            } else if conn.responder.has_seen_op() {
                stall.on_op();
            }
        }
    }
}

fn accept<A: Responder>(
    listener: &TcpListener,
    poll: &Poll,
    connections: &mut Vec<Option<Connection<A>>>,
    value_size: usize,
) -> io::Result<()> {
    while let Ok((stream, _)) = listener.accept() {
        let socket = BufferedSocket::new(stream, DEFAULT_BUFFER_BYTES)?;
        let token = connections.iter().position(Option::is_none).unwrap_or(connections.len());
        poll.add(socket.stream(), token, false)?;
        let conn = Some(Connection { socket, responder: A::new(value_size), wants_write: false });
        if token == connections.len() { connections.push(conn) } else { connections[token] = conn }
    }
    Ok(())
}

/// Handles a poll event. Returns false if the connection must be closed.
fn handle_event<A: Responder>(conn: &mut Connection<A>, poll: &Poll, event: ReadyEvent) -> bool {
    if event.is_readable {
        match conn.socket.fill() {
            Ok(FillResult::Data) => {
                let (input, out) = conn.socket.buffers();
                let Some(consumed_bytes) = conn.responder.respond(input, out) else { return false };
                conn.socket.consume(consumed_bytes);
            }
            Ok(FillResult::WouldBlock) => {}
            Ok(FillResult::Closed) | Err(_) => return false,
        }
    }

    let Ok(is_flushed) = conn.socket.flush() else { return false };
    if is_flushed != conn.wants_write {
        return true;
    }
    conn.wants_write = !is_flushed;
    poll.modify(conn.socket.stream(), event.token, !is_flushed).is_ok()
}
