//! Null servers return constant, valid responses, so that a run against them measures the limits of
//! the client.

mod consul;
pub mod dns;
mod etcd;
mod native;
mod zk;

use std::io;
use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use crate::drivers::poll::{Poll, ReadyEvent};
use crate::drivers::socket::{BufferedSocket, DEFAULT_BUFFER_BYTES, FillResult};
use crate::types::Protocol;

/// The server's side of a protocol, for one connection.
pub trait Responder {
    fn new(value_size: usize) -> Self;

    /// Appends the responses to the requests in `input`. Returns the number of bytes consumed, or
    /// `None` to close the connection.
    fn respond(&mut self, input: &[u8], out: &mut Vec<u8>) -> Option<usize>;

    /// Whether the connection has received an operation beyond the handshake.
    fn has_seen_op(&self) -> bool;
}

#[derive(Clone, Copy, Debug)]
pub struct Stall {
    /// The time from the first operation to the start of the stall.
    pub start_after: Duration,
    pub duration: Duration,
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
        Protocol::Nats | Protocol::Frames => {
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
    let mut stall = stall.map(|stall| (stall, None::<Instant>));
    loop {
        let timeout = stall.and_then(|(stall, first_op_at)| {
            Some((first_op_at? + stall.start_after).saturating_duration_since(Instant::now()))
        });
        poll.wait(timeout.map(|wait| wait.as_nanos() as u64), &mut ready_events)?;
        if let Some((pending_stall, Some(first_op_at))) = stall
            && first_op_at.elapsed() >= pending_stall.start_after
        {
            // Block the whole server, as a long garbage collection pause would.
            thread::sleep(pending_stall.duration);
            stall = None;
        }
        for event in ready_events.drain(..) {
            if event.token == LISTENER_TOKEN {
                accept(&listener, &poll, &mut connections, value_size)?;
                continue;
            }
            let Some(conn) = connections[event.token].as_mut() else { continue };
            if !handle_event(conn, &poll, event) {
                connections[event.token] = None;
                continue;
            }
            if let Some((_, first_op_at @ None)) = &mut stall
                && conn.responder.has_seen_op()
            {
                *first_op_at = Some(Instant::now());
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
