//! The event loop's implementation of `Net`.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};

use quorate_base::ports::{CloseReason, Datagrams, Listener, Net, NetEvent};
use quorate_base::{ConnId, Nanos, SendBuffer};
use quorate_pipeline::stage_group::StageGroup;

use crate::balancer::NewClient;
use crate::event_loop::sockets::{ConnClass, Phase};
use crate::event_loop::{EventLoop, LocalEvent};
use crate::kernel::{BufferPool, Completion, Request, RequestKind};
use crate::socket::{ACCEPT_BACKOFF, LINGER};
use crate::{clock, descriptors, socket};

/// The maximum size of a *small* send. Such a send fits into the socket buffer immediately, unless
/// the receiver has stalled.
const SMALL_SEND_BYTES_MAX: usize = 16 << 10;

impl Net for EventLoop {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.send_vectored(conn, buffer.into());
    }

    fn send_vectored(&mut self, conn: ConnId, buffer: SendBuffer) {
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.get_mut(slot);
        assert!(!socket.is_sending, "a send is already in flight");
        if buffer.is_empty() {
            self.local_events.push_back(LocalEvent::Sent(conn, buffer.owned));
            return;
        }
        let is_small = buffer.len() <= SMALL_SEND_BYTES_MAX;
        socket.send_buffer = buffer;
        socket.sent_bytes = 0;
        socket.is_sending = true;
        self.start_send(slot, is_small);
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.get_mut(slot);
        if socket.is_paused == paused {
            return;
        }
        socket.is_paused = paused;
        if paused {
            self.cancel_receive(slot);
        } else if !socket.paused_input.is_empty() || socket.close_reason.is_some() {
            self.local_events.push_back(LocalEvent::Resumed(conn));
        } else if !socket.is_receiving {
            self.start_receive(slot);
        }
    }

    fn throttle(&mut self, conn: ConnId, paused: bool) {
        let Some(slot) = self.sockets.find(conn) else { return };
        self.sockets.get_mut(slot).delivers_while_paused = true;
        self.pause(conn, paused);
    }

    fn mark_authenticated(&mut self, conn: ConnId) {
        self.sockets.clients.mark_authenticated(conn);
    }

    fn abort(&mut self, conn: ConnId) {
        if let Some(slot) = self.sockets.find(conn) {
            self.mark_dead(slot);
        }
    }

    fn close(&mut self, conn: ConnId) {
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.get_mut(slot);
        if socket.close_reason.is_some() {
            return self.mark_dead(slot);
        }
        socket.phase = Phase::Closing;
        socket.is_paused = false;
        socket.paused_input = Vec::new();
        if socket.is_sending {
            self.has_closing_send = true;
        } else {
            socket::shutdown(socket.borrow_fd(), libc::SHUT_WR);
        }
        if !socket.is_receiving {
            self.start_receive(slot);
        }
        self.close_deadlines.push_back((clock::now().plus(LINGER), conn));
    }

    fn submit(&mut self) {
        self.start_writes();
        self.kernel.submit_queued();
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        let fd = socket::new_tcp(to).ok();
        let Some(slot) =
            fd.and_then(|fd| self.sockets.insert(fd, ConnClass::Peer, Phase::Dialling(token)))
        else {
            return self.local_events.push_back(LocalEvent::DialFailed(token));
        };
        let socket = self.sockets.get_mut(slot);
        socket::set_nodelay(socket.borrow_fd());
        let address = socket.address.insert(Box::new(socket::RawAddr::new(to)));
        let request = Request::Connect { address: &raw const **address };
        socket.pending_ops += 1;
        // SAFETY: the address stays in its box until the slot is released, after the last
        // completion.
        unsafe { self.kernel.enqueue(socket.fd(), slot, request) };
        self.dial_deadlines
            .push_back((clock::now().plus(self.dial_timeout), self.sockets.conn_id(slot)));
    }

    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        // If no socket can be created, the datagrams are dropped, and the request that they carry
        // times out.
        if let Ok(Some(new_socket)) = self.datagrams.send(listener, datagrams) {
            self.await_datagrams(new_socket);
        }
    }
}

impl EventLoop {
    pub(super) fn start_accept(&mut self, listener_index: usize) {
        // SAFETY: listeners stay open for as long as the loop runs.
        unsafe {
            self.kernel.enqueue(
                self.listeners[listener_index].1.as_raw_fd(),
                listener_index as u32,
                Request::Accept,
            )
        };
    }

    pub(super) fn await_datagrams(&mut self, socket_index: usize) {
        // SAFETY: these sockets stay open for as long as the loop runs.
        unsafe {
            self.kernel.enqueue(
                self.datagrams.fd(socket_index),
                socket_index as u32,
                Request::Datagrams,
            )
        };
    }

    pub(super) fn on_datagrams<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        stage_group: &mut S,
    ) {
        let socket_index = completion.slot as usize;
        let mut received_datagrams = std::mem::take(&mut self.received_datagrams);
        self.datagrams.receive(socket_index, &mut received_datagrams);
        if !completion.has_more {
            self.await_datagrams(socket_index);
        }
        if !received_datagrams.is_empty() {
            let listener_id = self.datagrams.listener(socket_index);
            stage_group.on_net(
                now,
                NetEvent::Datagrams { listener: listener_id, datagrams: &received_datagrams },
                self,
            );
        }
        received_datagrams.clear();
        self.received_datagrams = received_datagrams;
    }

    pub(super) fn on_accept<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        stage_group: &mut S,
    ) {
        let listener_index = completion.slot as usize;
        if completion.result < 0 {
            self.counters.accept_errors.add(1);
            let transient_errors = [libc::ECONNABORTED, libc::EINTR, libc::EAGAIN, libc::ENOBUFS];
            if !completion.has_more {
                let backoff = if transient_errors.contains(&-completion.result) {
                    Nanos(0)
                } else {
                    ACCEPT_BACKOFF
                };
                self.accept_retries.push((now.plus(backoff), listener_index));
            }
            return;
        }
        // SAFETY: the kernel has just returned this descriptor, which has no other owner.
        let fd = unsafe { OwnedFd::from_raw_fd(completion.result) };
        if !completion.has_more {
            self.start_accept(listener_index);
        }
        self.has_accepted = true;
        socket::set_nodelay(fd.as_fd());
        // The client has disconnected already.
        let Ok(from) = socket::peer_addr(fd.as_fd()) else { return };
        let listener = self.listeners[listener_index].0;
        if !descriptors::is_allowed(&fd, listener.into()) {
            self.counters.accepts_rejected.add(1);
        } else if listener == Listener::PEERS {
            self.add_peer(now, fd, from, stage_group);
        } else if let Some(client) = self.balancer.assign(listener, fd, from) {
            self.add_client(now, client, stage_group);
        }
    }

    pub(super) fn add_client<S: StageGroup>(
        &mut self,
        now: Nanos,
        client: NewClient,
        stage_group: &mut S,
    ) {
        let NewClient { listener, fd, from, reservation } = client;
        socket::limit_unsent(fd.as_fd());
        if let Some(evicted_slot) = self.sockets.evict() {
            self.counters.accepts_rejected.add(1);
            self.sockets.get_mut(evicted_slot).paused_input = Vec::new();
            self.on_closed(now, evicted_slot, CloseReason::Broken, stage_group);
        }
        let Some(conn) = self.add_socket(fd, ConnClass::Client) else { return };
        self.sockets.get_mut(conn.slot).reservation = Some(reservation);
        self.sockets.clients.insert(conn, from.ip());
        stage_group.on_net(now, NetEvent::Accepted { conn, listener, from, identity: None }, self);
    }

    fn add_peer<S: StageGroup>(
        &mut self,
        now: Nanos,
        fd: OwnedFd,
        from: SocketAddr,
        stage_group: &mut S,
    ) {
        if self.sockets.is_full(ConnClass::Peer) {
            self.abort_oldest_closing_peer();
        }
        let Some(conn) = self.add_socket(fd, ConnClass::Peer) else { return };
        self.link_monitor.watch(conn, self.sockets.get_mut(conn.slot).borrow_fd());
        stage_group.on_net(
            now,
            NetEvent::Accepted { conn, listener: Listener::PEERS, from, identity: None },
            self,
        );
    }

    /// Starts receiving on an accepted socket. Closes the socket and returns `None` if its class is
    /// full.
    fn add_socket(&mut self, fd: OwnedFd, class: ConnClass) -> Option<ConnId> {
        let Some(slot) = self.sockets.insert(fd, class, Phase::Open) else {
            self.counters.accepts_rejected.add(1);
            return None;
        };
        self.counters.accepted.add(1);
        self.start_receive(slot);
        Some(self.sockets.conn_id(slot))
    }

    pub(super) fn on_connect<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        stage_group: &mut S,
    ) {
        let socket = self.sockets.get_mut(completion.slot);
        socket.pending_ops -= 1;
        let Phase::Dialling(token) = socket.phase else {
            unreachable!("only a dialling socket has a connect request")
        };
        if completion.result == 0 {
            socket.phase = Phase::Open;
            let conn = self.sockets.conn_id(completion.slot);
            self.link_monitor.watch(conn, self.sockets.get_mut(completion.slot).borrow_fd());
            self.start_receive(completion.slot);
            stage_group.on_net(now, NetEvent::Dialled { token, conn, identity: None }, self);
        } else {
            self.sockets.release(completion.slot);
            let reason = if -completion.result == libc::ECONNREFUSED {
                CloseReason::Refused
            } else {
                CloseReason::Broken
            };
            stage_group.on_net(now, NetEvent::DialFailed { token, reason }, self);
        }
    }

    fn start_receive(&mut self, slot: u32) {
        let socket = self.sockets.get_mut(slot);
        assert!(!socket.is_receiving);
        socket.is_receiving = true;
        socket.pending_ops += 1;
        // SAFETY: the descriptor stays open until the slot is released, after the last completion.
        unsafe { self.kernel.enqueue(socket.fd(), slot, Request::Receive) };
    }

    fn cancel_receive(&mut self, slot: u32) {
        let socket = self.sockets.get_mut(slot);
        if socket.is_receiving && !socket.is_cancelling {
            socket.is_cancelling = true;
            self.kernel.cancel(RequestKind::Receive, slot);
        }
    }

    pub(super) fn on_receive<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        buffers: &mut BufferPool,
        stage_group: &mut S,
    ) {
        let slot = completion.slot;
        let socket = self.sockets.get_mut(slot);
        if !completion.has_more {
            socket.is_receiving = false;
            socket.is_cancelling = false;
            socket.pending_ops -= 1;
        }
        if let Some(id) = completion.buffer_id {
            let bytes = buffers.bytes(id, completion.result.max(0) as usize);
            self.counters.bytes_in.add(bytes.len() as u64);
            socket.received_bytes += bytes.len() as u64;
            if socket.phase == Phase::Open && !bytes.is_empty() {
                if socket.is_paused && !socket.delivers_while_paused
                    || !socket.paused_input.is_empty()
                {
                    socket.paused_input.extend_from_slice(bytes);
                } else {
                    let conn = self.sockets.conn_id(slot);
                    stage_group.on_net(now, NetEvent::Bytes { conn, bytes }, self);
                }
            }
            buffers.release(id);
        }
        match -completion.result {
            0 if self.sockets.get_mut(slot).defers_end_of_input() => {
                self.sockets.get_mut(slot).is_half_closed = true;
                return self
                    .close_deadlines
                    .push_back((clock::now().plus(LINGER), self.sockets.conn_id(slot)));
            }
            0 => self.on_closed(now, slot, CloseReason::Closed, stage_group),
            ..0 | libc::ECANCELED => {}
            libc::ENOBUFS => self.counters.buffer_shortages.add(1),
            code => self.on_closed(now, slot, close_reason(code), stage_group),
        }
        let socket = self.sockets.get_mut(slot);
        let should_receive = match socket.phase {
            Phase::Open => !socket.is_paused && socket.close_reason.is_none(),
            Phase::Closing => true,
            _ => false,
        };
        if should_receive && !socket.is_receiving {
            self.start_receive(slot);
        } else {
            self.release_if_done(slot);
        }
    }

    /// Delivers the input that was buffered during a pause, followed by the close event if the
    /// connection has ended.
    pub(super) fn on_resumed<S: StageGroup>(
        &mut self,
        now: Nanos,
        conn: ConnId,
        stage_group: &mut S,
    ) {
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.get_mut(slot);
        if socket.is_paused {
            return; // The connection was paused again. The next resume queues a new event.
        }
        let input = std::mem::take(&mut socket.paused_input);
        if !input.is_empty() {
            stage_group.on_net(now, NetEvent::Bytes { conn, bytes: &input }, self);
        }
        let Some(slot) = self.sockets.find(conn) else { return };
        let socket = self.sockets.get_mut(slot);
        match socket.close_reason {
            Some(reason) if !socket.is_paused => {
                self.mark_dead(slot);
                stage_group.on_net(now, NetEvent::Closed { conn, reason }, self);
            }
            None if !socket.is_paused && !socket.is_receiving => self.start_receive(slot),
            _ => {}
        }
    }

    fn start_send(&mut self, slot: u32, is_small: bool) {
        let socket = self.sockets.get_mut(slot);
        socket.pending_ops += 1;
        let request = if socket.send_buffer.is_contiguous() {
            let unsent_bytes = &socket.send_buffer.owned[socket.sent_bytes..];
            Request::Send { buf: unsent_bytes.as_ptr(), len: unsent_bytes.len(), is_small }
        } else {
            let unsent_slices = socket.send_buffer.slices_after(socket.sent_bytes);
            Request::SendVectored {
                message: socket.message.get_or_insert_default().fill(unsent_slices),
            }
        };
        // SAFETY: `send_buffer` and `message` are neither changed nor dropped before the
        // completion: `is_sending` guards them.
        unsafe { self.kernel.enqueue(socket.fd(), slot, request) };
    }

    pub(super) fn on_send<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        stage_group: &mut S,
    ) {
        let slot = completion.slot;
        let socket = self.sockets.get_mut(slot);
        socket.pending_ops -= 1;
        if completion.result <= 0 {
            socket.is_sending = false;
            self.on_closed(now, slot, close_reason(-completion.result), stage_group);
            return self.release_if_done(slot);
        }
        self.counters.bytes_out.add(completion.result as u64);
        socket.sent_bytes += completion.result as usize;
        if socket.sent_bytes < socket.send_buffer.len() && socket.phase != Phase::Dead {
            return self.start_send(slot, false);
        }
        socket.is_sending = false;
        match socket.phase {
            Phase::Open => {
                let mut buffer = std::mem::take(&mut socket.send_buffer).owned;
                buffer.clear();
                let conn = self.sockets.conn_id(slot);
                stage_group.on_net(now, NetEvent::Sent { conn, buffer }, self);
            }
            Phase::Closing => socket::shutdown(socket.borrow_fd(), libc::SHUT_WR),
            _ => self.release_if_done(slot),
        }
    }

    /// Handles the end of a connection. Notifies the stage group, unless the group has closed the
    /// connection itself. If input from a pause is still buffered, the notification is deferred
    /// until that input has been delivered.
    fn on_closed<S: StageGroup>(
        &mut self,
        now: Nanos,
        slot: u32,
        reason: CloseReason,
        stage_group: &mut S,
    ) {
        let socket = self.sockets.get_mut(slot);
        match socket.phase {
            Phase::Open if !socket.paused_input.is_empty() => {
                socket.close_reason.get_or_insert(reason);
            }
            Phase::Open => {
                let conn = self.sockets.conn_id(slot);
                self.mark_dead(slot);
                stage_group.on_net(now, NetEvent::Closed { conn, reason }, self);
            }
            Phase::Closing => self.mark_dead(slot),
            _ => {}
        }
    }

    /// Stops all events for this connection. Shuts down both directions, so that its pending
    /// requests complete immediately.
    fn mark_dead(&mut self, slot: u32) {
        let socket = self.sockets.get_mut(slot);
        socket.phase = Phase::Dead;
        if socket.pending_ops > 0 {
            socket::shutdown(socket.borrow_fd(), libc::SHUT_RDWR);
        } else {
            self.local_events.push_back(LocalEvent::Release(slot));
        }
    }

    pub(super) fn release_if_done(&mut self, slot: u32) {
        let socket = self.sockets.get_mut(slot);
        if socket.phase == Phase::Dead && socket.pending_ops == 0 {
            self.sockets.release(slot);
        }
    }

    /// Aborts the oldest closing peer connection to free a slot. Otherwise unauthenticated peers
    /// could exhaust the peer slots by never closing their side.
    fn abort_oldest_closing_peer(&mut self) {
        let oldest_conn = self.close_deadlines.iter().map(|(_, conn)| *conn).find(|conn| {
            let socket = self.sockets.get_mut(conn.slot);
            let is_closing = socket.generation == conn.generation && socket.phase == Phase::Closing;
            is_closing && socket.class == ConnClass::Peer
        });
        if let Some(conn) = oldest_conn {
            self.mark_dead(conn.slot);
        }
    }

    /// Aborts dead peer links and connections that have lingered too long, cancels overdue dials,
    /// and retries failed listeners.
    pub(super) fn run_timers(&mut self, now: Nanos) {
        self.link_monitor.check(now, |conn| self.sockets.open_fd(conn));
        while let Some(conn) = pop_expired(&mut self.close_deadlines, now) {
            let socket = self.sockets.get_mut(conn.slot);
            if socket.generation == conn.generation && socket.phase == Phase::Closing {
                self.mark_dead(conn.slot);
            } else if socket.generation == conn.generation
                && socket.phase == Phase::Open
                && !socket.is_receiving
            {
                // The connection is half-closed, so this request reports its end again.
                self.start_receive(conn.slot);
            }
        }
        while let Some(conn) = pop_expired(&mut self.dial_deadlines, now) {
            let socket = self.sockets.get_mut(conn.slot);
            if socket.generation == conn.generation && matches!(socket.phase, Phase::Dialling(_)) {
                self.kernel.cancel(RequestKind::Connect, conn.slot);
            }
        }
        while let Some(index) =
            self.accept_retries.iter().position(|&(deadline, _)| deadline <= now)
        {
            let (_, listener_index) = self.accept_retries.swap_remove(index);
            self.start_accept(listener_index);
        }
    }

    /// Returns the time at which `run_timers` must be called next.
    pub(super) fn next_deadline(&self) -> Nanos {
        let deadlines = [&self.close_deadlines, &self.dial_deadlines]
            .into_iter()
            .filter_map(|queue| Some(queue.front()?.0));
        let retry_times = self.accept_retries.iter().map(|(retry_at, _)| *retry_at);
        retry_times.chain(deadlines).fold(self.link_monitor.next_check(), Nanos::min)
    }
}

/// Removes the first connection from `queue` if its deadline has passed.
fn pop_expired(queue: &mut VecDeque<(Nanos, ConnId)>, now: Nanos) -> Option<ConnId> {
    queue.front().filter(|(deadline, _)| *deadline <= now)?;
    queue.pop_front().map(|(_, conn)| conn)
}

fn close_reason(errno: i32) -> CloseReason {
    socket::close_reason(&std::io::Error::from_raw_os_error(errno))
}
