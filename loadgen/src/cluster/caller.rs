//! A blocking client for the work around a trace, such as reading the starting state.

use std::net::SocketAddr;

use anyhow::{Result, anyhow, bail, ensure};
use loadgen_trace::{Bindings, Caller, Client, Received, Reply, Request};

use crate::clock::{SECOND, monotonic_now};
use crate::cluster::detect;
use crate::drivers::poll::Poll;
use crate::drivers::security::SecurityConfig;
use crate::drivers::socket::{BufferedSocket, DEFAULT_BUFFER_BYTES, FillResult};
use crate::types::Protocol;

/// How long a server may take for its first bytes, and for later ones.
const CONNECT_TIMEOUT: u64 = 5 * SECOND;
const TIMEOUT: u64 = 60 * SECOND;

pub struct BlockingCaller<'a> {
    protocol: Protocol,
    servers: &'a [SocketAddr],
    security: &'a SecurityConfig,
    conns: Vec<Option<Connection>>,
}

impl<'a> BlockingCaller<'a> {
    /// It must be possible to record the protocol.
    pub fn new(
        protocol: Protocol,
        servers: &'a [SocketAddr],
        security: &'a SecurityConfig,
    ) -> BlockingCaller<'a> {
        BlockingCaller {
            protocol,
            servers,
            security,
            conns: servers.iter().map(|_| None).collect(),
        }
    }

    fn connect(&self, address: SocketAddr) -> Result<Connection> {
        let poll = Poll::open()?;
        let tls = self.security.tls.as_ref();
        let mut socket =
            BufferedSocket::connect(address, tls, DEFAULT_BUFFER_BYTES)?.register(&poll, 0)?;

        let protocol = self.protocol.traced().expect("the caller has checked it");
        let mut client = protocol.new_client(&self.security.login());
        client.connect(&mut socket.out);
        Ok(Connection { poll, socket, client, has_responded: false })
    }
}

impl Caller for BlockingCaller<'_> {
    fn server_count(&self) -> usize {
        self.servers.len()
    }

    fn call_all(&mut self, server: usize, requests: &[Request]) -> Result<Vec<Reply>> {
        let address = self.servers[server];
        let conn = self.conns[server].take().map_or_else(|| self.connect(address), Ok);
        let result = conn.and_then(|mut conn| Ok((conn.call_all(requests)?, conn)));

        let (replies, conn) = result.map_err(|error| {
            let text = format!("{address}: {error:#}");
            anyhow!(detect::explain(text, address, self.protocol, self.security.tls.is_some()))
        })?;
        self.conns[server] = Some(conn);
        Ok(replies)
    }
}

struct Connection {
    poll: Poll,
    socket: BufferedSocket,
    client: Box<dyn Client>,
    has_responded: bool,
}

impl Connection {
    fn call_all(&mut self, requests: &[Request]) -> Result<Vec<Reply>> {
        let bindings = Bindings::identity();
        let mut unsent = (0..).zip(requests).peekable();
        let mut replies = Vec::new();

        while replies.len() < requests.len() {
            while let Some((tag, request)) =
                unsent.next_if(|(_, request)| self.client.prepare(request, &mut self.socket.out))
            {
                self.client.send(tag, request, &bindings, &mut self.socket.out);
            }

            for received in self.exchange()? {
                if let Received::Reply(tag, reply) = received {
                    replies.push((tag, reply));
                }
            }
        }

        replies.sort_by_key(|(tag, _)| *tag);
        Ok(replies.into_iter().map(|(_, reply)| reply).collect())
    }

    /// Sends the output, and waits for input.
    fn exchange(&mut self) -> Result<Vec<Received>> {
        let deadline = monotonic_now() + if self.has_responded { TIMEOUT } else { CONNECT_TIMEOUT };
        loop {
            let is_flushed = self.socket.flush()?;
            self.poll.modify(self.socket.stream(), 0, !is_flushed)?;
            self.poll.wait(Some(deadline.saturating_sub(monotonic_now())), &mut Vec::new())?;

            match self.socket.fill()? {
                FillResult::Data => break,
                FillResult::WouldBlock => ensure!(monotonic_now() < deadline, "no response"),
                FillResult::Closed => bail!("the server closed the connection"),
            }
        }

        let mut received = Vec::new();
        self.socket.decode(|input, out| self.client.receive(input, out, &mut received))?;
        self.has_responded = true;
        Ok(received)
    }
}
