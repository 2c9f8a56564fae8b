//! A ZooKeeper session on a blocking socket.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::clock::{Clock, MILLI};
use crate::drivers::security::SecurityConfig;
use crate::drivers::zk::session::{PING, Session, XID_PING, i32_at};

const PING_REPLY_LEN: usize = 20;
const FRAME_MAX: usize = 1 << 20;
/// The number of sessions whose handshakes run concurrently.
const CONNECT_BATCH_SIZE: usize = 256;

pub struct Client {
    socket: TcpStream,
    pending_pings: usize,
}

/// Opens `count` sessions, spread evenly over `servers`.
pub fn open_sessions(
    servers: &[SocketAddr],
    count: usize,
    timeout_ms: i32,
) -> io::Result<Vec<Client>> {
    let mut connect_request = Vec::new();
    Session::new(&SecurityConfig::default(), timeout_ms).handshake(&mut connect_request);
    let mut clients: Vec<Client> = Vec::with_capacity(count);
    let clock = Clock::start();
    let mut next_to_ping = 0;
    let ping_interval = timeout_ms as u64 * MILLI / 3;
    let mut next_ping_round = ping_interval;
    while clients.len() < count {
        let start = clients.len();
        for index in start..count.min(start + CONNECT_BATCH_SIZE) {
            clients.push(Client::dial(servers[index % servers.len()], &connect_request)?);
        }
        clients[start..].iter_mut().try_for_each(Client::finish_handshake)?;
        // Opening all sessions may take longer than the session timeout, so ping the open sessions
        // in the meantime.
        if clock.now() > next_ping_round {
            next_ping_round = clock.now() + ping_interval;
            next_to_ping = 0;
        }
        let end = clients.len().min(next_to_ping + 2 * CONNECT_BATCH_SIZE);
        for client in
            clients[next_to_ping..end].iter_mut().filter(|_| next_ping_round > ping_interval)
        {
            client.read_ping_replies()?;
            client.ping()?;
        }
        next_to_ping = end;
    }
    Ok(clients)
}

impl Client {
    fn dial(server: SocketAddr, connect_request: &[u8]) -> io::Result<Client> {
        let with_server =
            |error: io::Error| io::Error::new(error.kind(), format!("{server}: {error}"));
        let mut socket = TcpStream::connect(server).map_err(with_server)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        socket.write_all(connect_request).map_err(with_server)?;
        Ok(Client { socket, pending_pings: 0 })
    }

    fn finish_handshake(&mut self) -> io::Result<()> {
        let granted_timeout_ms = i32_at(&self.read_frame()?, 4);
        if granted_timeout_ms <= 0 {
            return Err(io::Error::other("the server refused a new session"));
        }
        Ok(())
    }

    fn read_frame(&mut self) -> io::Result<Vec<u8>> {
        let mut header = [0; 4];
        self.socket.read_exact(&mut header)?;
        let length = u32::from_be_bytes(header) as usize;
        if !(16..=FRAME_MAX).contains(&length) {
            return Err(io::Error::other(format!("a frame has the invalid length {length}")));
        }
        let mut body = vec![0; length];
        self.socket.read_exact(&mut body)?;
        Ok(body)
    }

    pub fn ping(&mut self) -> io::Result<()> {
        self.pending_pings += 1;
        self.socket.write_all([8, XID_PING, PING].map(i32::to_be_bytes).as_flattened())
    }

    /// Reads the replies to all outstanding pings, and returns their number.
    pub fn read_ping_replies(&mut self) -> io::Result<u64> {
        for _ in 0..self.pending_pings {
            self.socket.read_exact(&mut [0; PING_REPLY_LEN])?;
        }
        Ok(std::mem::take(&mut self.pending_pings) as u64)
    }
}
