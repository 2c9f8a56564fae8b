//! A ZooKeeper session on a blocking socket.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::clock::{Clock, MILLI};
use crate::wire::zk::session::{PING, XID_PING};

const PING_REPLY_LEN: usize = 20;
const FRAME_MAX: usize = 1 << 20;

pub struct Client {
    socket: TcpStream,
    pending_pings: usize,
}

fn connect_request(timeout_ms: i32) -> Vec<u8> {
    let mut out = Vec::with_capacity(49);
    out.extend_from_slice(&45i32.to_be_bytes());
    out.extend_from_slice(&[0; 12]);
    out.extend_from_slice(&timeout_ms.to_be_bytes());
    out.extend_from_slice(&[0; 8]);
    out.extend_from_slice(&16i32.to_be_bytes());
    out.extend_from_slice(&[0; 17]);
    out
}

/// Opens `count` sessions across `servers`, with `batch_size` handshakes in flight at a time.
pub fn open_sessions(
    servers: &[SocketAddr],
    count: usize,
    timeout_ms: i32,
    batch_size: usize,
) -> io::Result<Vec<Client>> {
    let mut clients: Vec<Client> = Vec::with_capacity(count);
    let (clock, mut next) = (Clock::start(), 0);
    let ping_interval = timeout_ms as u64 * MILLI / 3;
    let mut next_ping_round = ping_interval;
    while clients.len() < count {
        let start = clients.len();
        for n in start..count.min(start + batch_size) {
            clients.push(Client::dial(servers[n % servers.len()], timeout_ms)?);
        }
        clients[start..].iter_mut().try_for_each(Client::finish_handshake)?;
        // The first sessions must be kept alive until the last one is open.
        if clock.now() > next_ping_round {
            (next_ping_round, next) = (clock.now() + ping_interval, 0);
        }
        let end = clients.len().min(next + 2 * batch_size);
        for client in clients.get_mut(next..end).into_iter().flatten().filter(|_| next_ping_round > ping_interval) {
            client.read_ping_replies()?;
            client.ping()?;
        }
        next = end;
    }
    Ok(clients)
}

impl Client {
    fn dial(server: SocketAddr, timeout_ms: i32) -> io::Result<Client> {
        let with_server = |e: io::Error| io::Error::new(e.kind(), format!("{server}: {e}"));
        let mut socket = TcpStream::connect(server).map_err(with_server)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(Duration::from_secs(60)))?;
        socket.write_all(&connect_request(timeout_ms)).map_err(with_server)?;
        Ok(Client { socket, pending_pings: 0 })
    }

    fn finish_handshake(&mut self) -> io::Result<()> {
        let body = self.read_frame()?;
        if i32::from_be_bytes(body[4..8].try_into().expect("four bytes")) <= 0 {
            return Err(io::Error::other("the server refused a new session"));
        }
        Ok(())
    }

    fn read_frame(&mut self) -> io::Result<Vec<u8>> {
        let mut header = [0; 4];
        self.socket.read_exact(&mut header)?;
        let length = u32::from_be_bytes(header) as usize;
        if length > FRAME_MAX {
            return Err(io::Error::other(format!("a frame of {length} bytes exceeds the limit")));
        }
        let mut body = vec![0; length];
        self.socket.read_exact(&mut body)?;
        if body.len() < 16 {
            return Err(io::Error::other("a frame is shorter than its header"));
        }
        Ok(body)
    }

    pub fn ping(&mut self) -> io::Result<()> {
        let mut out = [0; 12];
        out[..4].copy_from_slice(&8u32.to_be_bytes());
        out[4..8].copy_from_slice(&XID_PING.to_be_bytes());
        out[8..].copy_from_slice(&PING.to_be_bytes());
        self.pending_pings += 1;
        self.socket.write_all(&out)
    }

    /// Reads the replies to all outstanding pings, and returns their number.
    pub fn read_ping_replies(&mut self) -> io::Result<u64> {
        let mut bytes = [0; PING_REPLY_LEN * 4];
        let mut replies = 0;
        while self.pending_pings > 0 {
            let len = PING_REPLY_LEN * self.pending_pings.min(4);
            self.socket.read_exact(&mut bytes[..len])?;
            self.pending_pings -= len / PING_REPLY_LEN;
            replies += (len / PING_REPLY_LEN) as u64;
        }
        Ok(replies)
    }
}
