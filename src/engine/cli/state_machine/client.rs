//! A blocking client for the door of a state machine.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_state_machine::wire::{
    self, GREETING, HEADER_BYTES, Header, Kind, REPLY_MAX, REQUEST_MAX, Status,
};
use quorate_tls::{Socket, TlsError};
use rustls::ClientConfig;

/// How long the client waits for a connection, and then for the server's greeting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the client waits for a server that has its request. An election takes less.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
const DEFAULT_RETRY_PERIOD: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Why a request has no reply. A command may have been executed only after `OutcomeUnknown` or
/// `ReplyTooLarge`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The command adds data, and no majority of the members has disk space for it.
    #[error("the command was not executed, because the disks are full")]
    DiskFull,
    /// The query needs more work or memory than the server allows, or the server is too busy.
    #[error("the server has given up on the query; ask for less data, or try again later")]
    TooExpensive,
    #[error("the server is overloaded, and has not executed the request; send fewer requests")]
    Overloaded,
    /// The command or the query has more than `REQUEST_MAX` bytes.
    #[error("the request was not executed, because it has more than {REQUEST_MAX} bytes")]
    TooLarge,
    /// The command was executed, but the server has discarded its reply.
    #[error("the command was executed, but its reply has more than {REPLY_MAX} bytes")]
    ReplyTooLarge,
    /// No server has taken the request within the retry period. The fields describe the last
    /// attempt. It is safe to send the request again.
    #[error("the request was not executed, because no server is available; {server}: {reason}")]
    Unavailable { server: String, reason: String },
    /// The command may have been executed, or may still be. If you send it again, it may be
    /// executed twice.
    #[error("the command may or may not have been executed; {server}: {reason}")]
    OutcomeUnknown { server: String, reason: String },
}

/// A blocking client for a program that was built with `App::state_machine`.
///
/// The client has one connection, and one pending request. Any member can serve it, because members
/// forward commands to their leader. If its server fails or loses the quorum, the client tries the
/// others in turn.
///
/// It repeats a command only if it knows that the command was not executed. Otherwise it returns
/// [`ClientError::OutcomeUnknown`], because a second attempt could make a counter count twice.
pub struct Client {
    servers: Vec<String>,
    /// The index of the server that gets the next request.
    current: usize,
    connection: Option<Connection>,
    tls: Option<Arc<ClientConfig>>,
    retry_period: Duration,
}

impl Client {
    /// Creates a client for the members that listen at `servers`, each given as `HOST:PORT`. It
    /// connects at its first request.
    ///
    /// # Panics
    ///
    /// If `servers` is empty.
    pub fn new(servers: impl IntoIterator<Item = impl ToString>) -> Client {
        let servers: Vec<String> = servers.into_iter().map(|server| server.to_string()).collect();
        assert!(!servers.is_empty(), "a client needs at least one server");

        let retry_period = DEFAULT_RETRY_PERIOD;
        Client { servers, current: 0, connection: None, tls: None, retry_period }
    }

    /// Uses TLS. The PEM file `ca` has the authorities that verify the servers. `identity` names
    /// the PEM files of the client's certificate and of its key.
    pub fn with_tls(self, ca: &Path, identity: Option<(&Path, &Path)>) -> Result<Client, TlsError> {
        let tls = Some(quorate_tls::client_config(ca, identity)?);
        Ok(Client { tls, connection: None, ..self })
    }

    /// Sets for how long a request keeps trying other servers. The default is 15 seconds. An
    /// attempt that has begun may take a few seconds more.
    #[must_use]
    pub fn with_retry_period(self, retry_period: Duration) -> Client {
        Client { retry_period, ..self }
    }

    /// Executes a command, and returns the reply of `StateMachine::apply`. The command is then
    /// durable on a majority of the members.
    pub fn command(&mut self, command: impl AsRef<[u8]>) -> Result<Vec<u8>, ClientError> {
        self.request(Kind::Command, command.as_ref())
    }

    /// Returns the reply of `StateMachine::query`. The query sees every command that was
    /// acknowledged to any client before this call.
    pub fn query(&mut self, query: impl AsRef<[u8]>) -> Result<Vec<u8>, ClientError> {
        self.request(Kind::Query, query.as_ref())
    }

    /// Like `query`, on the server's own state. This is faster, and needs no quorum. The state may
    /// be old, and after a change of servers it may lack this client's own commands.
    pub fn local_query(&mut self, query: impl AsRef<[u8]>) -> Result<Vec<u8>, ClientError> {
        self.request(Kind::LocalQuery, query.as_ref())
    }

    fn request(&mut self, kind: Kind, body: &[u8]) -> Result<Vec<u8>, ClientError> {
        if body.len() > REQUEST_MAX {
            return Err(ClientError::TooLarge);
        }

        let started_at = Instant::now();
        loop {
            match self.attempt(kind, body) {
                Err(ClientError::Unavailable { .. })
                    if started_at.elapsed() < self.retry_period =>
                {
                    std::thread::sleep(RETRY_PAUSE)
                }
                result => return result,
            }
        }
    }

    /// Sends the request to the current server, and moves to the next server if that one fails.
    fn attempt(&mut self, kind: Kind, body: &[u8]) -> Result<Vec<u8>, ClientError> {
        let connection = match self.connect() {
            Ok(connection) => connection,
            Err(error) => return Err(self.on_unavailable(error)),
        };

        match connection.exchange(kind, body) {
            Ok((Status::Done, reply)) => Ok(reply),
            Ok((Status::DiskFull, _)) => Err(ClientError::DiskFull),
            Ok((Status::TooLarge, _)) => Err(ClientError::TooLarge),
            Ok((Status::TooExpensive, _)) => Err(ClientError::TooExpensive),
            Ok((Status::Overloaded, _)) => Err(ClientError::Overloaded),
            Ok((Status::ReplyTooLarge, _)) => Err(ClientError::ReplyTooLarge),
            Ok((Status::NoQuorum, _)) => Err(self.on_unavailable("it has no quorum")),
            Ok((Status::UnknownKind, _)) => {
                Err(self.on_unavailable("it does not know the request"))
            }
            Ok((Status::OutcomeUnknown, _)) => Err(self.on_unknown_outcome("it lost its leader")),
            Err(error) if kind == Kind::Command => Err(self.on_unknown_outcome(error)),
            Err(error) => Err(self.on_unavailable(error)),
        }
    }

    fn connect(&mut self) -> io::Result<&mut Connection> {
        // The server may have died since the last request. A command that was sent to it now would
        // have an unknown outcome.
        let connection = match self.connection.take().filter(Connection::is_idle) {
            Some(connection) => connection,
            None => Connection::open(&self.servers[self.current], self.tls.as_ref())?,
        };
        Ok(self.connection.insert(connection))
    }

    fn on_unavailable(&mut self, reason: impl ToString) -> ClientError {
        ClientError::Unavailable { server: self.leave_server(), reason: reason.to_string() }
    }

    fn on_unknown_outcome(&mut self, reason: impl ToString) -> ClientError {
        ClientError::OutcomeUnknown { server: self.leave_server(), reason: reason.to_string() }
    }

    /// Returns the address of the server that the client has left.
    fn leave_server(&mut self) -> String {
        let server = self.servers[self.current].clone();
        self.connection = None;
        self.current = (self.current + 1) % self.servers.len();
        server
    }
}

/// A connection whose server has sent its greeting.
struct Connection {
    socket: Socket,
    last_id: u64,
}

impl Connection {
    fn open(server: &str, tls: Option<&Arc<ClientConfig>>) -> io::Result<Connection> {
        let stream = dial(server)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;

        let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
        let mut connection = Connection { socket: Socket::new(stream, host, tls)?, last_id: 0 };
        if connection.receive(GREETING.len())? != GREETING {
            return Err(io::Error::other("it speaks another protocol"));
        }

        connection.socket.stream().set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(connection)
    }

    /// Whether the connection is open, and has no unread bytes.
    fn is_idle(&self) -> bool {
        let stream = self.socket.stream();
        let would_block = stream.set_nonblocking(true).is_ok()
            && stream.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock);
        would_block && stream.set_nonblocking(false).is_ok()
    }

    /// Sends a request, and returns the status and the body of its response.
    fn exchange(&mut self, kind: Kind, body: &[u8]) -> io::Result<(Status, Vec<u8>)> {
        self.last_id += 1;
        let mut frame = Vec::new();
        wire::write_request(&mut frame, kind, self.last_id, body);
        self.socket.write_all(&frame)?;
        self.socket.flush()?;

        let header = self.receive(HEADER_BYTES)?;
        let header = Header::decode(header.first_chunk().expect("the header is complete"));
        match Status::from_code(header.code) {
            Some(status) if header.id == self.last_id => {
                Ok((status, self.receive(header.body_len)?))
            }
            _ => Err(io::Error::other("it sent an invalid response")),
        }
    }

    /// Reads exactly `len` bytes. The buffer grows as they arrive, so a wrong length costs nothing.
    fn receive(&mut self, len: usize) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        match (&mut self.socket).take(len as u64).read_to_end(&mut bytes) {
            Ok(count) if count == len => Ok(bytes),
            Ok(_) => Err(io::Error::other("it closed the connection")),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(ErrorKind::TimedOut.into()),
            Err(error) => Err(error),
        }
    }
}

/// Connects to the first address of `server` that accepts.
fn dial(server: &str) -> io::Result<TcpStream> {
    let mut last_error = io::Error::other("the name has no address");
    for address in server.to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, CONNECT_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::sync::mpsc::{Receiver, channel};

    use super::*;

    /// Starts a server that reads one request without a body, reports its kind, and closes the
    /// connection. If `status` is set, it responds first.
    fn start_server(status: Option<Status>) -> (String, Receiver<u8>) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (sender, kinds) = channel();

        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(&GREETING).unwrap();

            let mut header = [0; HEADER_BYTES];
            stream.read_exact(&mut header).unwrap();
            _ = sender.send(header[4]);
            if let Some(status) = status {
                header[4] = status as u8;
                stream.write_all(&header).unwrap();
            }
        });
        (address, kinds)
    }

    #[test]
    fn a_command_with_an_unknown_outcome_is_not_repeated() {
        for status in [None, Some(Status::OutcomeUnknown)] {
            let (failing, _) = start_server(status);
            let (healthy, kinds) = start_server(Some(Status::Done));
            let mut client = Client::new([failing, healthy]);

            assert!(matches!(client.command(""), Err(ClientError::OutcomeUnknown { .. })));
            client.query("").unwrap();
            assert_eq!(kinds.recv(), Ok(Kind::Query as u8));
        }
    }

    #[test]
    fn a_refused_command_and_an_unanswered_query_go_to_the_next_server() {
        for (kind, status) in [(Kind::Command, Some(Status::NoQuorum)), (Kind::Query, None)] {
            let (failing, _) = start_server(status);
            let (healthy, kinds) = start_server(Some(Status::Done));

            Client::new([failing, healthy]).request(kind, b"").unwrap();
            assert_eq!(kinds.recv(), Ok(kind as u8));
        }
    }
}
