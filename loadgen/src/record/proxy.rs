//! Accepts clients, and connects each to a server through a `Tunnel`.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use loadgen_trace::{Protocol, Recording, Tap};
use rustls::{ServerConfig, ServerConnection};

use super::tunnel::{SERVER, Tunnel};
use super::writer::Writer;
use crate::clock::{Clock, MILLI, SECOND};
use crate::drivers::poll::{Interest, Poll, ReadyEvent};
use crate::drivers::security::TlsConfig;
use crate::drivers::socket::{BufferedSocket, DEFAULT_BUFFER_BYTES};
use crate::load::shared::is_interrupted;

/// The tokens of the listeners begin here. Each tunnel has two tokens below.
const FIRST_LISTENER_TOKEN: usize = usize::MAX / 2;
/// How often the proxy looks for an interrupt, and accepts again after it had no file for a client.
const WAKE_INTERVAL: u64 = 100 * MILLI;
/// A killed recording loses at most the records of this time.
const BLOCK_INTERVAL: u64 = SECOND;
const ACCEPTING: Interest = Interest { read: true, write: false };

pub struct ProxySettings {
    pub protocol: Protocol,
    /// With one listener for each server, each listener stands for its server. A single listener
    /// gives its clients to the servers in turn.
    pub listeners: Vec<TcpListener>,
    pub servers: Vec<SocketAddr>,
    pub listener_tls: Option<Arc<ServerConfig>>,
    pub server_tls: Option<TlsConfig>,
}

/// What has happened to the clients' connections.
#[derive(Default)]
pub struct ProxyReport {
    pub conn_count: u64,
    /// The length of the trace.
    pub time_us: u64,
    /// The connections that ended before they had reached a server, and the last reason.
    pub failure_count: u64,
    pub last_failure: Option<String>,
}

pub struct Proxy<'a> {
    settings: ProxySettings,
    recording: &'a mut Recording,
    poll: Poll,
    listener_interest: Interest,
    tunnels: Vec<Option<Tunnel>>,
    free_slots: Vec<usize>,
    /// A slot is not reused in the turn that has freed it, which may have more of its events.
    freed_slots: Vec<usize>,
    /// The trace begins with the first client, because pointing the clients here takes a while.
    started_at: Option<u64>,
    report: ProxyReport,
}

impl<'a> Proxy<'a> {
    pub fn new(settings: ProxySettings, recording: &'a mut Recording) -> io::Result<Proxy<'a>> {
        settings.listeners.iter().try_for_each(|listener| listener.set_nonblocking(true))?;
        Ok(Proxy {
            settings,
            recording,
            poll: Poll::open()?,
            listener_interest: Interest::default(),
            tunnels: Vec::new(),
            free_slots: Vec::new(),
            freed_slots: Vec::new(),
            started_at: None,
            report: ProxyReport::default(),
        })
    }

    /// Serves the clients until `end` on the clock, or until an interrupt.
    pub fn run(mut self, writer: &mut Writer, clock: Clock, end: u64) -> io::Result<ProxyReport> {
        let mut events = Vec::new();
        let (mut wake_at, mut block_ends_at) = (0, BLOCK_INTERVAL);

        while clock.now() < end && !is_interrupted() {
            let now = clock.now();
            if now >= wake_at {
                wake_at = now + WAKE_INTERVAL;
                self.set_listener_interest(ACCEPTING)?;
            }
            if now >= block_ends_at {
                block_ends_at = now + BLOCK_INTERVAL;
                self.recording.end_block();
            }
            std::iter::from_fn(|| self.recording.take_block())
                .for_each(|block| writer.write(block));

            self.free_slots.append(&mut self.freed_slots);
            self.poll.wait(Some(wake_at.min(end).saturating_sub(now)), &mut events)?;
            for event in events.drain(..) {
                self.set_time(clock.now());
                match event.token.checked_sub(FIRST_LISTENER_TOKEN) {
                    Some(listener) => self.accept(listener)?,
                    None => self.serve(event),
                }
            }
        }

        self.set_time(clock.now());
        self.tunnels.drain(..).flatten().for_each(|tunnel| tunnel.close(self.recording));
        self.recording.end_block();
        std::iter::from_fn(|| self.recording.take_block()).for_each(|block| writer.write(block));
        Ok(self.report)
    }

    fn set_time(&mut self, now: u64) {
        self.report.time_us = (now - *self.started_at.get_or_insert(now)) / 1_000;
        self.recording.set_time(self.report.time_us);
    }

    fn set_listener_interest(&mut self, interest: Interest) -> io::Result<()> {
        for (token, listener) in (FIRST_LISTENER_TOKEN..).zip(&self.settings.listeners) {
            self.poll.change(listener, token, self.listener_interest, interest)?;
        }
        self.listener_interest = interest;
        Ok(())
    }

    fn accept(&mut self, listener: usize) -> io::Result<()> {
        let client = self.settings.listeners[listener].accept();
        let socket = match client.and_then(|(stream, _)| self.wrap(stream)) {
            Ok(socket) => socket,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(error) => {
                self.on_failure(format!("cannot accept a client: {error}"));
                return self.set_listener_interest(Interest::default());
            }
        };

        let ProxySettings { listeners, servers, .. } = &self.settings;
        let server = if listeners.len() > 1 {
            listener
        } else {
            self.report.conn_count as usize % servers.len()
        };
        self.report.conn_count += 1;

        let slot = self.free_slots.pop().unwrap_or(self.tunnels.len());
        self.tunnels.resize_with(self.tunnels.len().max(slot + 1), || None);
        self.tunnels[slot] = Some(Tunnel::new(socket, server));
        self.serve(ReadyEvent { token: 2 * slot, is_readable: false, is_writable: false });
        Ok(())
    }

    fn wrap(&self, stream: TcpStream) -> io::Result<BufferedSocket> {
        let mut socket = BufferedSocket::new(stream, DEFAULT_BUFFER_BYTES)?;
        if let Some(config) = &self.settings.listener_tls {
            let mut session = ServerConnection::new(config.clone()).map_err(io::Error::other)?;
            session.set_buffer_limit(None);
            socket.start_tls(session.into());
        }
        Ok(socket)
    }

    fn on_failure(&mut self, reason: String) {
        self.report.failure_count += 1;
        self.report.last_failure = Some(reason);
    }

    fn serve(&mut self, event: ReadyEvent) {
        let slot = event.token / 2;
        let Some(mut tunnel) = self.tunnels[slot].take() else { return };

        match self.advance(&mut tunnel, event) {
            Ok(true) => return self.tunnels[slot] = Some(tunnel),
            Err(error) if !tunnel.is_established() => self.on_failure(error.to_string()),
            _ => {}
        }
        tunnel.close(self.recording);
        self.freed_slots.push(slot);
    }

    /// Returns false once the tunnel has ended.
    fn advance(&mut self, tunnel: &mut Tunnel, event: ReadyEvent) -> io::Result<bool> {
        let side = event.token % 2;
        match tunnel.connecting_socket().map(BufferedSocket::check_connected) {
            Some(Ok(())) if side == SERVER => {
                let tap = Tap::open(self.settings.protocol, tunnel.server as u16, self.recording);
                tunnel.on_connected(tap);
            }
            Some(Err(error)) => self.try_next_server(tunnel, error)?,
            None if event.is_readable => tunnel.read(side)?,
            _ => {}
        }

        while tunnel.needs_upstream() {
            if let Err(error) = self.dial(tunnel) {
                self.try_next_server(tunnel, error)?;
            }
        }
        let is_open = tunnel.forward(self.recording)?;
        tunnel.register(&self.poll, event.token - side)?;
        Ok(is_open)
    }

    fn dial(&self, tunnel: &mut Tunnel) -> io::Result<()> {
        let tls = self.settings.server_tls.as_ref().map(|tls| match tunnel.alpn_protocol() {
            Some(protocol) => tls.with_alpn(protocol),
            None => tls.clone(),
        });

        let address = self.settings.servers[tunnel.server];
        tunnel.set_upstream(Some(BufferedSocket::connect(
            address,
            tls.as_ref(),
            DEFAULT_BUFFER_BYTES,
        )?));
        Ok(())
    }

    /// Fails if the client has chosen its server, or if no server is left.
    fn try_next_server(&self, tunnel: &mut Tunnel, error: io::Error) -> io::Result<()> {
        let ProxySettings { listeners, servers, .. } = &self.settings;
        tunnel.failure_count += 1;
        if listeners.len() > 1 || tunnel.failure_count == servers.len() {
            return Err(io::Error::other(format!("{}: {error}", servers[tunnel.server])));
        }

        tunnel.server = (tunnel.server + 1) % servers.len();
        tunnel.set_upstream(None);
        Ok(())
    }
}
