//! A connection to one server: sends bytes and receives frames, with deadlines.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_frames::ops::Query;
use quorate_frames::wire::{
    self, ErrorCode, Header, Hello, ParseResult, RequestKind, ResponseKind, Welcome,
};
use quorate_tls::Socket;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ClientConfig;

use crate::config::deadline_after;

pub(super) struct Connection {
    socket: Socket,
    output: Vec<u8>,
    /// The number of bytes at the start of `output` that have been sent.
    sent_bytes: usize,
    /// Whether the last flush has left output behind, because the server was not reading.
    pub(super) is_blocked: bool,
    /// The frame of a ping. It is encoded once, so that a ping allocates nothing.
    ping: Vec<u8>,
    input: Vec<u8>,
    /// The number of bytes at the start of `input` that have been received. The rest is free space.
    received_bytes: usize,
    /// The number of bytes at the start of `input` that have been parsed.
    parsed_bytes: usize,
    last_body_len: usize,
    /// When the server last sent anything.
    pub(super) last_received: Instant,
    /// The maximum size of a request body that the server accepts.
    pub(super) body_max: usize,
    pub(super) busy_poll: Duration,
}

/// The request id of pings.
pub(super) const PING_ID: u64 = wire::REQUEST_MAX - 2;

/// Once this many bytes of output are buffered, they are sent without waiting for `flush`. It is
/// also the size of a socket read, unless a large frame is incomplete.
const FLUSH_BYTES: usize = 64 << 10;

/// The start of an incomplete frame moves to the front of the receive buffer if it has at most this
/// many bytes.
const MOVED_BYTES_MAX: usize = 1 << 10;
/// Limits the memory that the header of a frame can make the client allocate.
const READ_BYTES_MAX: usize = 4 << 20;

/// How long a socket write may block before the client reads input and checks the server's health.
/// The server stops reading requests while its replies are unread, so blocking indefinitely could
/// deadlock.
const WRITE_TIMEOUT: Duration = Duration::from_millis(1);

impl Connection {
    /// Connects and performs the handshake. `hello` carries the exactly-once session to resume, if
    /// any, and the newest revision that the client has seen.
    pub(super) fn connect(
        server: &str,
        tls: Option<&Arc<ClientConfig>>,
        hello: Hello,
        timeout: Duration,
    ) -> io::Result<Connection> {
        let deadline = deadline_after(timeout);
        let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
        let mut last_error =
            io::Error::new(ErrorKind::NotFound, format!("{server} does not resolve to an address"));
        for address in server.to_socket_addrs()? {
            match TcpStream::connect_timeout(&address, timeout) {
                Ok(stream) => {
                    return Connection::handshake(Socket::new(stream, host, tls)?, hello, deadline);
                }
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    fn new(socket: Socket) -> io::Result<Connection> {
        socket.stream().set_nodelay(true)?;
        socket.stream().set_write_timeout(Some(WRITE_TIMEOUT))?;
        let mut ping = Vec::new();
        wire::put_flagged_frame(
            &mut ping,
            RequestKind::Read as u8,
            wire::PROGRESS,
            PING_ID,
            &Query::Totals.encode(),
        );
        Ok(Connection {
            socket,
            output: vec![],
            sent_bytes: 0,
            is_blocked: false,
            ping,
            input: vec![],
            received_bytes: 0,
            parsed_bytes: 0,
            last_body_len: 0,
            last_received: Instant::now(),
            body_max: 0,
            busy_poll: Duration::ZERO,
        })
    }

    fn handshake(socket: Socket, hello: Hello, deadline: Instant) -> io::Result<Connection> {
        let mut conn = Connection::new(socket)?;
        conn.buffer_frame(RequestKind::Hello, 0, &hello.encode());
        let header = conn.await_frame(deadline, "the handshake timed out")?;

        let body = conn.last_body();
        if header.kind == ResponseKind::Error as u8
            && let Some(error_code) =
                body.first_chunk().and_then(|code| ErrorCode::from_code(u16::from_le_bytes(*code)))
        {
            return Err(io::Error::new(ErrorKind::ConnectionRefused, error_code));
        }
        let welcome = Welcome::decode(body)
            .filter(|_| header.kind == ResponseKind::Welcome as u8)
            .ok_or_else(|| invalid_data("the handshake failed: is this quorate's native port?"))?;
        conn.body_max = welcome.body_max as usize;
        Ok(conn)
    }

    /// Pings the server of a new connection, and waits for the response.
    pub(super) fn confirm_quorum(&mut self, timeout: Duration) -> io::Result<()> {
        const FAILURE: &str = "the server has no quorum";
        self.buffer_ping();
        let header = self.await_frame(deadline_after(timeout), FAILURE)?;
        if header.kind == ResponseKind::Reply as u8 {
            Ok(())
        } else {
            Err(io::Error::other(FAILURE))
        }
    }

    /// Sends the buffered output, and waits for the next frame.
    fn await_frame(
        &mut self,
        deadline: Instant,
        timeout_message: &'static str,
    ) -> io::Result<Header> {
        loop {
            self.flush()?;
            if let Some((header, _)) = self.next_frame()? {
                return Ok(header);
            }
            if !self.receive(deadline)? {
                return Err(io::Error::new(ErrorKind::TimedOut, timeout_message));
            }
        }
    }

    pub(super) fn stream(&self) -> &TcpStream {
        self.socket.stream()
    }

    pub(super) fn has_output(&self) -> bool {
        self.is_blocked || !self.output.is_empty()
    }

    /// Whether a frame waits to be parsed, or the socket has unread bytes.
    pub(super) fn has_input(&self) -> bool {
        let mut unparsed = &self.input[self.parsed_bytes..self.received_bytes];
        matches!(wire::take_frame(&mut unparsed, u32::MAX), Ok(ParseResult::Frame(..)))
            || poll(&mut [PollFd::new(self.stream(), PollFlags::IN)], Some(&Timespec::default()))
                != Ok(0)
    }

    /// Buffers an encoded frame until the next `flush`.
    pub(super) fn buffer(&mut self, frame: &[u8]) {
        self.output.extend_from_slice(frame);
    }

    pub(super) fn buffer_frame(&mut self, kind: RequestKind, request_id: u64, body: &[u8]) {
        wire::put_frame(&mut self.output, kind as u8, request_id, body);
    }

    pub(super) fn buffer_ping(&mut self) {
        self.output.extend_from_slice(&self.ping);
    }

    /// Like `buffer`, but flushes once the buffer reaches `FLUSH_BYTES`.
    pub(super) fn write_frame(&mut self, frame: &[u8]) -> io::Result<()> {
        self.buffer(frame);
        if self.output.len() >= FLUSH_BYTES && !self.is_blocked { self.flush() } else { Ok(()) }
    }

    /// Sends as much output as the server accepts. `is_blocked` then says whether some is left.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let result = self.send_output();
        self.is_blocked = result.as_ref().is_err_and(is_retryable);
        if self.is_blocked {
            return Ok(());
        }

        self.sent_bytes = 0;
        self.output.clear();
        self.output.shrink_to(READ_BYTES_MAX);
        result
    }

    fn send_output(&mut self) -> io::Result<()> {
        while self.sent_bytes < self.output.len() {
            match self.socket.write(&self.output[self.sent_bytes..])? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => self.sent_bytes += count,
            }
        }
        self.socket.flush_tls()
    }

    /// Waits for input. Returns false if no input arrives before the deadline.
    pub(super) fn receive(&mut self, deadline: Instant) -> io::Result<bool> {
        let end = self.prepare_input();
        let spin_time = self.busy_poll.min(deadline.saturating_duration_since(Instant::now()));
        spin(&mut [PollFd::new(self.socket.stream(), PollFlags::IN)], spin_time);
        loop {
            let remaining_time =
                deadline.saturating_duration_since(Instant::now()).max(Duration::from_micros(50));
            self.socket.stream().set_read_timeout(Some(remaining_time))?;
            match self.socket.read(&mut self.input[self.received_bytes..end]) {
                Ok(0) => return Err(ErrorKind::UnexpectedEof.into()),
                Ok(count) => {
                    self.received_bytes += count;
                    self.last_received = Instant::now();
                    return Ok(true);
                }
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if is_retryable(&error) => return Ok(false),
                Err(error) => return Err(error),
            }
        }
    }

    /// Makes room for the next socket read, and returns the offset at which that read must end.
    fn prepare_input(&mut self) -> usize {
        let unparsed = self.parsed_bytes..self.received_bytes;
        let read_len = match wire::take_frame(&mut &self.input[unparsed.clone()], u32::MAX) {
            // Complete a large frame in place, and read nothing beyond it. The buffer is then empty
            // once that frame is parsed. With TLS, such a read could leave decrypted bytes behind,
            // for which no poll of the socket would return.
            Ok(ParseResult::Incomplete(len))
                if unparsed.len() > MOVED_BYTES_MAX && matches!(self.socket, Socket::Plain(_)) =>
            {
                (len - unparsed.len()).min(READ_BYTES_MAX)
            }
            _ if unparsed.start == 0 => FLUSH_BYTES,
            _ => {
                self.parsed_bytes = 0;
                self.received_bytes = unparsed.len();
                self.input.copy_within(unparsed, 0);
                FLUSH_BYTES
            }
        };
        self.last_body_len = 0;
        self.input.resize(self.input.len().max(self.received_bytes + read_len), 0);
        self.received_bytes + read_len
    }

    /// The body of the frame that `next_frame` has just returned.
    pub(super) fn last_body(&self) -> &[u8] {
        &self.input[self.parsed_bytes - self.last_body_len..self.parsed_bytes]
    }

    /// Returns the next frame from the input received so far, or `None` if no frame is complete.
    /// Does not wait.
    pub(super) fn next_frame(&mut self) -> io::Result<Option<(Header, &[u8])>> {
        let mut rest = &self.input[self.parsed_bytes..self.received_bytes];
        match wire::take_frame(&mut rest, u32::MAX) {
            Ok(ParseResult::Incomplete(_)) => Ok(None),
            Ok(ParseResult::Frame(header, body)) => {
                self.parsed_bytes = self.received_bytes - rest.len();
                self.last_body_len = body.len();
                Ok(Some((header, body)))
            }
            Err(_) => Err(invalid_data("the frame has an unsupported version")),
        }
    }
}

/// Polls without sleeping, until a descriptor is ready or `time` has passed.
pub(super) fn spin(descriptors: &mut [PollFd<'_>], time: Duration) {
    let started_at = Instant::now();
    while !time.is_zero()
        && started_at.elapsed() < time
        && poll(descriptors, Some(&Timespec::default())) == Ok(0)
    {}
}

fn is_retryable(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}

fn invalid_data(message: &'static str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_returns_if_the_server_stops_reading() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        // Close the listener eventually, so that the test fails instead of hanging if the flush
        // blocks.
        std::thread::spawn(move || {
            std::thread::sleep(Duration::from_secs(10));
            drop(listener);
        });
        let socket = Socket::new(stream, "localhost", None).unwrap();
        let mut conn = Connection::new(socket).unwrap();
        conn.output = vec![0; 64 << 20];
        conn.flush().unwrap();
        assert!(conn.is_blocked && conn.has_output());
    }
}
