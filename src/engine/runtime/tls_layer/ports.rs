//! The `Ports` that the wrapped stage group uses.

use std::net::SocketAddr;

use quorate_base::ports::{Datagrams, Disk, File, Listener, Net};
use quorate_base::{Block, ConnId, Nanos, SendBuffer};
use quorate_pipeline::stage_group::Ports;

use super::connection::TlsConn;
use super::state::TlsState;

/// Encrypts the data that the stage group sends on TLS connections, and forwards all other calls.
pub struct TlsPorts<'a, P> {
    now: Nanos,
    ports: &'a mut P,
    tls: Option<&'a mut TlsState>,
}

impl<'a, P> TlsPorts<'a, P> {
    pub fn new(now: Nanos, ports: &'a mut P, tls: Option<&'a mut TlsState>) -> TlsPorts<'a, P> {
        TlsPorts { now, ports, tls }
    }
}

impl<P: Ports> Net for TlsPorts<'_, P> {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.send_vectored(conn, buffer.into());
    }

    fn send_vectored(&mut self, conn: ConnId, buffer: SendBuffer) {
        match self.tls.as_deref_mut().and_then(|tls| tls.get_mut(conn)) {
            Some(tls_conn) => tls_conn.send(buffer, self.ports),
            None => self.ports.send_vectored(conn, buffer),
        }
    }

    fn tls_bytes(&self, conn: ConnId) -> usize {
        self.tls.as_deref().and_then(|tls| tls.get(conn)).map_or(0, TlsConn::memory_bytes)
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        self.ports.pause(conn, paused);
    }

    fn throttle(&mut self, conn: ConnId, paused: bool) {
        self.ports.throttle(conn, paused);
    }

    fn mark_authenticated(&mut self, conn: ConnId) {
        self.ports.mark_authenticated(conn);
    }

    fn abort(&mut self, conn: ConnId) {
        if let Some(tls) = self.tls.as_deref_mut() {
            tls.discard(conn);
        }
        self.ports.abort(conn);
    }

    fn close(&mut self, conn: ConnId) {
        match self.tls.as_deref_mut() {
            Some(tls) => tls.close(self.now, conn, self.ports),
            None => self.ports.close(conn),
        }
    }

    fn submit(&mut self) {
        self.ports.submit();
    }

    fn dial(&mut self, token: u64, address: SocketAddr) {
        self.ports.dial(token, address);
    }

    /// Sends the datagrams unencrypted, because the protocols that use datagrams do not support
    /// encryption.
    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        self.ports.send_datagrams(listener, datagrams);
    }
}

impl<P: Ports> Disk for TlsPorts<'_, P> {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.ports.write(token, file, offset, block);
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.ports.read(token, file, offset, len);
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.ports.create(token, file, len);
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.ports.truncate(token, file, len);
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.ports.discard(token, file, offset, len);
    }

    fn remove(&mut self, token: u64, file: File) {
        self.ports.remove(token, file);
    }
}

impl<P: Ports> Ports for TlsPorts<'_, P> {
    fn wall_ms(&self) -> u64 {
        self.ports.wall_ms()
    }
}
