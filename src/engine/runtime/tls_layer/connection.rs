//! The TLS session of one connection, and its buffers.

use std::io::{Read, Write};
use std::net::SocketAddr;

use quorate_api::door::{Budget, Charge};
use quorate_base::ports::{CloseReason, Listener, Net, NetEvent};
use quorate_base::{ConnId, SendBuffer};
use quorate_tls::{self as tls, TrustStore};
use rustls::Connection;

/// The estimated memory of an idle TLS session: its keys, its smallest input buffer, and a spare
/// output buffer.
const SESSION_BYTES: usize = 12 << 10;
/// The capacity of the largest output buffer that a client's connection keeps for reuse between
/// sends.
const SPARE_BYTES_MAX: usize = 2 << 10;
/// The maximum amount of input that rustls buffers.
const INPUT_BYTES_MAX: usize = 64 << 10;
/// A closing connection may finish sending up to this many bytes, even if the memory budget is
/// exhausted.
const SMALL_OUTPUT_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnState {
    /// An inbound handshake is in progress. The stage group has not seen the connection yet.
    Accepted {
        listener: Listener,
        from: SocketAddr,
    },
    Dialled {
        token: u64,
    },
    Open,
    /// The stage group has closed the connection, and the remaining output is being sent.
    Closing,
}

impl ConnState {
    pub fn is_handshaking(self) -> bool {
        !matches!(self, ConnState::Open | ConnState::Closing)
    }

    /// Returns the event that reports the end of a connection in this state, or `None` if the stage
    /// group expects no events for it.
    pub fn end_event(self, conn: ConnId, reason: CloseReason) -> Option<NetEvent<'static>> {
        match self {
            ConnState::Open => Some(NetEvent::Closed { conn, reason }),
            // The peer accepted the TCP connection, so its process is alive and the reason must not
            // be `Refused`.
            ConnState::Dialled { token } => {
                Some(NetEvent::DialFailed { token, reason: CloseReason::Broken })
            }
            ConnState::Accepted { .. } | ConnState::Closing => None,
        }
    }
}

/// A connection has at most one send of ciphertext in flight. Output of the session waits in the
/// session until that send has completed.
pub struct TlsConn {
    conn: ConnId,
    session: Connection,
    state: ConnState,
    /// Whether the remote end is a member or claims to be one: this node opened the connection, or
    /// accepted it on the peer port.
    is_peer: bool,
    /// The plaintext buffer of the stage group's current send. Its content has already been copied
    /// into `session`. The buffer is returned to the stage group once the ciphertext has been sent.
    pending_buffer: Option<Vec<u8>>,
    /// Whether the send in flight includes the end of `pending_buffer`.
    is_pending_buffer_in_flight: bool,
    is_sending: bool,
    /// The ciphertext buffer, kept for reuse between sends.
    spare_buffer: Vec<u8>,
    /// The number of ciphertext bytes received since the last complete plaintext, and the peak of
    /// that number. The layer needs both to estimate the size of the input buffer of rustls, which
    /// rustls does not report.
    incomplete_bytes: usize,
    incomplete_bytes_peak: usize,
    /// The memory charged to the budget. Set only for a client that is handshaking or closing.
    charge: Option<Charge>,
}

impl TlsConn {
    pub fn new(conn: ConnId, mut session: Connection, state: ConnState) -> TlsConn {
        session.set_buffer_limit(None); // The stage group limits its own output.
        let is_peer = matches!(
            state,
            ConnState::Dialled { .. } | ConnState::Accepted { listener: Listener::PEERS, .. }
        );

        TlsConn {
            conn,
            session,
            state,
            is_peer,
            pending_buffer: None,
            is_pending_buffer_in_flight: false,
            is_sending: false,
            spare_buffer: Vec::new(),
            incomplete_bytes: 0,
            incomplete_bytes_peak: 0,
            charge: None,
        }
    }

    pub fn conn(&self) -> ConnId {
        self.conn
    }

    pub fn state(&self) -> ConnState {
        self.state
    }

    pub fn is_peer(&self) -> bool {
        self.is_peer
    }

    pub fn is_sending(&self) -> bool {
        self.is_sending
    }

    /// Passes a prefix of `bytes` to the session, and advances `bytes`. Returns whether a client's
    /// input buffer has grown, or the reason why the connection must be closed.
    pub fn receive(&mut self, bytes: &mut &[u8]) -> Result<bool, String> {
        let read_bytes = match self.session.read_tls(bytes) {
            // The session consumes no input after TLS's `close_notify` alert. Close the connection,
            // or the caller would offer the same bytes forever.
            Ok(0) => return Err("it sent data after it had closed the TLS session".into()),
            Ok(read_bytes) => read_bytes,
            Err(_) => return Err("the TLS receive buffer is full".into()),
        };
        let io_state = self.session.process_new_packets().map_err(|e| tls::describe_error(&e))?;

        let has_plaintext = io_state.plaintext_bytes_to_read() > 0;
        self.incomplete_bytes = if has_plaintext { 0 } else { self.incomplete_bytes + read_bytes };

        let has_grown = self.incomplete_bytes > self.incomplete_bytes_peak;
        self.incomplete_bytes_peak = self.incomplete_bytes_peak.max(self.incomplete_bytes);
        Ok(has_grown && !self.is_peer)
    }

    /// Whether the handshake has completed, and the connection waits for `open`.
    pub fn is_handshake_done(&self) -> bool {
        self.state.is_handshaking() && !self.session.is_handshaking()
    }

    /// Ends the handshake. Returns the event that announces the connection to the stage group,
    /// which names an identity only if the certificate `is_verified`.
    pub fn open(&mut self, is_verified: bool) -> NetEvent<'static> {
        let identity = tls::identity(self.session.peer_certificates().filter(|_| is_verified));
        let old_state = std::mem::replace(&mut self.state, ConnState::Open);
        self.charge = None;
        self.incomplete_bytes = 0;

        let conn = self.conn;
        match old_state {
            ConnState::Accepted { listener, from } => {
                NetEvent::Accepted { conn, listener, from, identity }
            }
            ConnState::Dialled { token } => NetEvent::Dialled { token, conn, identity },
            ConnState::Open | ConnState::Closing => unreachable!("a handshake completes only once"),
        }
    }

    /// Appends the decrypted input to `plaintext`.
    pub fn read_plaintext(&mut self, plaintext: &mut Vec<u8>) {
        // The read stops at `WouldBlock` or at a `close_notify` alert. The alert needs no handling,
        // because a socket close follows it.
        let _ = self.session.reader().read_to_end(plaintext);
    }

    /// Encrypts and sends a buffer of the stage group.
    pub fn send(&mut self, buffer: SendBuffer, net: &mut impl Net) {
        assert!(self.pending_buffer.is_none(), "a send is already in flight");
        for slice in buffer.slices_after(0) {
            self.session.writer().write_all(slice).expect("the session has no buffer limit");
        }

        self.pending_buffer = Some(buffer.owned);
        self.flush(net);
    }

    /// Sends the session's output, unless a send is already in flight.
    pub fn flush(&mut self, net: &mut impl Net) {
        let has_output = self.session.wants_write() || self.pending_buffer.is_some();
        if self.is_sending || !has_output {
            return;
        }

        let mut ciphertext = std::mem::take(&mut self.spare_buffer);
        ciphertext.clear();
        if let Some(plaintext) = &self.pending_buffer {
            // Reserve extra space for the header and the tag that TLS adds to each record of up to
            // 16 KiB.
            ciphertext.reserve_exact(plaintext.len() + plaintext.len() / 512 + 64);
        }
        while self.session.wants_write() {
            self.session.write_tls(&mut ciphertext).expect("writing to a vector cannot fail");
        }

        self.is_sending = true;
        self.is_pending_buffer_in_flight = self.pending_buffer.is_some();
        net.send(self.conn, ciphertext);
    }

    /// Handles the completion of a send. Returns the stage group's buffer if all of it has been
    /// sent.
    pub fn on_sent(&mut self, ciphertext: Vec<u8>) -> Option<Vec<u8>> {
        self.is_sending = false;
        if self.is_peer || ciphertext.capacity() <= SPARE_BYTES_MAX {
            self.spare_buffer = ciphertext;
        }

        let is_complete = std::mem::take(&mut self.is_pending_buffer_in_flight);
        self.pending_buffer.take_if(|_| is_complete)
    }

    /// Sends the alert `close_notify`. Returns true if the connection is now `Closing`, and false
    /// if the caller must close the socket at once.
    pub fn begin_close(&mut self, budget: &Budget, net: &mut impl Net) -> bool {
        self.session.send_close_notify();
        self.flush(net);

        let is_small = self.pending_buffer.as_ref().map_or(0, Vec::len) <= SMALL_OUTPUT_BYTES_MAX;
        let may_finish = self.is_sending && (self.charge_to(budget) || is_small);
        if may_finish {
            self.state = ConnState::Closing;
        }
        may_finish
    }

    /// Whether this is an open connection to a peer whose certificate `trust` lists as revoked.
    pub fn is_revoked_peer(&self, trust: &TrustStore) -> bool {
        self.is_peer
            && self.state == ConnState::Open
            && self.session.peer_certificates().is_some_and(|chain| trust.is_revoked(chain))
    }

    /// Estimates the memory of this session. Buffered input is counted twice, because the input
    /// buffer grows by doubling.
    pub fn memory_bytes(&self) -> usize {
        SESSION_BYTES + INPUT_BYTES_MAX.min(2 * self.incomplete_bytes_peak)
    }

    pub fn is_charged(&self) -> bool {
        self.charge.is_some()
    }

    /// Charges the memory of this session and of its output to `budget`. Returns false if that
    /// memory does not fit. A peer connection is never charged, because peers have separate limits.
    pub fn charge_to(&mut self, budget: &Budget) -> bool {
        let output_bytes =
            self.pending_buffer.as_ref().map_or(0, |buffer| buffer.capacity() + buffer.len());
        let bytes = self.memory_bytes() + output_bytes;
        self.is_peer || self.charge.get_or_insert_with(|| budget.charge()).grow_to(bytes)
    }
}
