//! One recorded connection of one copy.

use std::collections::{BTreeSet, VecDeque};
use std::io;

use loadgen_trace::{Bindings, Client, Received, Request};

use crate::drivers::poll::{Interest, Poll, ReadyEvent};
use crate::drivers::socket::{BufferedSocket, FillResult};
use crate::plan::Plan;

/// A replay can have many thousands of connections. The buffers grow on demand.
const BUFFER_BYTES: usize = 4 << 10;

struct Socket {
    inner: BufferedSocket,
    interest: Interest,
    is_connected: bool,
    has_responded: bool,
}

/// A link outlives its socket. After a failure, it continues at the next server.
pub struct Link {
    /// An index into the player's copies.
    pub copy: usize,
    /// Modulo the number of servers, the index of the server to use.
    pub server: usize,
    client: Box<dyn Client>,
    socket: Option<Socket>,
    /// The tags of the requests that are due but unsent, in their recorded order.
    pub queue: VecDeque<u64>,
    pub in_flight: BTreeSet<u64>,
    /// Whether the link ends after its last response.
    pub is_closing: bool,
    /// When the link has last dialled or received something.
    pub active_at: u64,
    /// When the first request of the queue has last had to wait.
    pub blocked_at: u64,
    /// The link does not dial before this time.
    pub retry_at: u64,
    pub is_touched: bool,
}

impl Link {
    pub fn new(plan: &Plan, copy: usize, server: usize) -> Link {
        let protocol = plan.protocol().traced().expect("it is that of the trace");
        Link {
            copy,
            server,
            client: protocol.new_client(&plan.servers().security().login()),
            socket: None,
            queue: VecDeque::new(),
            in_flight: BTreeSet::new(),
            is_closing: false,
            active_at: 0,
            blocked_at: 0,
            retry_at: 0,
            is_touched: false,
        }
    }

    pub fn has_socket(&self) -> bool {
        self.socket.is_some()
    }

    /// Whether the server has sent anything on the present socket.
    pub fn has_responded(&self) -> bool {
        self.socket.as_ref().is_some_and(|socket| socket.has_responded)
    }

    pub fn dial(&mut self, plan: &Plan, now: u64) -> io::Result<()> {
        let address = plan.servers().address_for(self.server);
        let tls = plan.servers().security().tls.as_ref();
        let mut inner = BufferedSocket::connect(address, tls, BUFFER_BYTES)?;
        self.client.connect(&mut inner.out);

        let interest = Interest::default();
        self.socket = Some(Socket { inner, interest, is_connected: false, has_responded: false });
        self.active_at = now;
        Ok(())
    }

    pub fn hang_up(&mut self) {
        self.socket = None;
    }

    /// Returns false if the connection has no room for the request.
    pub fn try_send(&mut self, tag: u64, request: &Request, bindings: &Bindings) -> bool {
        let socket = self.socket.as_mut().filter(|socket| socket.is_connected);
        let Some(Socket { inner, .. }) = socket else { return false };
        if !self.client.prepare(request, &mut inner.out) {
            return false;
        }

        self.client.send(tag, request, bindings, &mut inner.out);
        true
    }

    pub fn flush(&mut self, poll: &Poll, token: usize) -> io::Result<()> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        let is_flushed = socket.is_connected && socket.inner.flush()?;

        let interest = Interest { read: true, write: !is_flushed };
        poll.change(socket.inner.stream(), token, socket.interest, interest)?;
        socket.interest = interest;
        Ok(())
    }

    pub fn on_ready(&mut self, event: ReadyEvent, received: &mut Vec<Received>) -> io::Result<()> {
        let Some(socket) = &mut self.socket else { return Ok(()) };
        if !socket.is_connected && event.is_writable {
            socket.inner.check_connected()?;
            socket.is_connected = true;
        }
        if !event.is_readable {
            return Ok(());
        }

        match socket.inner.fill()? {
            FillResult::Data => {
                let client = &mut self.client;
                let result = socket.inner.decode(|input, out| client.receive(input, out, received));
                socket.has_responded |= result.is_ok();
                result.map_err(io::Error::other)
            }
            FillResult::WouldBlock => Ok(()),
            FillResult::Closed => Err(io::Error::other("the server closed the connection")),
        }
    }

    /// The bytes received and sent since the last call.
    pub fn take_traffic(&mut self) -> (u64, u64) {
        let Some(Socket { inner, .. }) = &mut self.socket else { return (0, 0) };
        (std::mem::take(&mut inner.bytes_in), std::mem::take(&mut inner.bytes_out))
    }
}
