//! The event loop's implementation of `Ports`. It turns the stage group's calls into kernel
//! requests, and the kernel's completions into events.
//!
//! The stage group may call its ports while it handles an event. So a handler looks its connection
//! up again after each event that it delivers.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use quorate_base::ports::{CloseReason, Datagrams, Disk, DiskEvent, File, Listener, Net, NetEvent};
use quorate_base::{Block, ConnId, Nanos, SendBuffer};
use quorate_observe::LoopCounters;
use quorate_pipeline::stage_group::{Ports, StageGroup};

use super::disk::Files;
use super::listeners::Listeners;
use super::sockets::{ConnClass, Phase, Socket, SocketTable};
use crate::balancer::{Balancer, NewClient};
use crate::datagrams::DatagramSockets;
use crate::deadlines::DeadlineQueue;
use crate::file_worker::Job;
use crate::kernel::{BufferPool, Completion, Kernel, Request, RequestKind};
use crate::link_monitor::LinkMonitor;
use crate::setup::LoopSetup;
use crate::socket::LINGER;
use crate::{clock, descriptors, socket};

const NO_DATA_DIR: &str = "a loop that uses the disk has a data directory";

/// An event that the loop has generated itself, as opposed to a completion from the kernel.
enum LocalEvent {
    Sent(ConnId, Vec<u8>),
    DialFailed(u64),
    Resumed(ConnId),
    Release(u32),
    Disk(DiskEvent),
}

/// The sockets and files of one event loop.
pub struct LoopPorts {
    /// This field must be first, so that it is dropped before the memory that pending kernel
    /// requests use.
    kernel: Box<dyn Kernel>,
    sockets: SocketTable,
    balancer: Balancer,
    /// `None` if this loop does not use the disk.
    files: Option<Files>,
    listeners: Listeners,
    datagrams: DatagramSockets,
    /// Closing and half-closed connections.
    close_deadlines: DeadlineQueue,
    /// The outgoing connections that are still being established.
    dial_deadlines: DeadlineQueue,
    /// Detects dead connections to other nodes.
    link_monitor: LinkMonitor,
    local_events: VecDeque<LocalEvent>,
    has_closing_send: bool,
    counters: Arc<LoopCounters>,
}

// The calls of the event loop.
impl LoopPorts {
    /// Takes over the sockets of `setup`, and queues the first request for each.
    pub fn new(kernel: Box<dyn Kernel>, setup: LoopSetup) -> io::Result<LoopPorts> {
        let open_files = |dir| Files::new(dir, setup.waker.clone(), setup.counters.clone());
        let files = setup.dir.map(open_files).transpose()?;

        let connections_max = setup.balancer.connections_max();
        setup.counters.connections_max.set(connections_max as u64);

        let mut ports = LoopPorts {
            kernel,
            sockets: SocketTable::new(connections_max),
            balancer: setup.balancer,
            files,
            listeners: Listeners::new(setup.listeners),
            datagrams: DatagramSockets::new(setup.datagrams),
            close_deadlines: DeadlineQueue::new(LINGER),
            dial_deadlines: DeadlineQueue::new(setup.dial_timeout),
            link_monitor: LinkMonitor::default(),
            local_events: VecDeque::new(),
            has_closing_send: false,
            counters: setup.counters,
        };

        ports.listeners.start(&mut *ports.kernel);
        (0..ports.datagrams.len()).for_each(|socket| ports.await_datagrams(socket));
        Ok(ports)
    }

    /// The kernel, with which the loop submits, sleeps and reaps.
    pub fn kernel(&mut self) -> &mut dyn Kernel {
        &mut *self.kernel
    }

    pub fn connection_count(&self) -> usize {
        self.sockets.in_use()
    }

    /// Whether a connection that has not ended has a send in flight.
    pub fn is_sending(&self) -> bool {
        self.sockets.is_sending()
    }

    /// The number of disk reads and writes in flight.
    pub fn pending_disk_ops(&self) -> usize {
        self.files.as_ref().map_or(0, Files::pending_ops)
    }

    /// Whether `deliver_queued_events` has work that no completion will announce.
    pub fn has_local_events(&self) -> bool {
        !self.local_events.is_empty()
    }

    /// Whether a connection was accepted since the last call. The stage group does not notice one
    /// that goes to another edge.
    pub fn take_has_accepted(&mut self) -> bool {
        self.listeners.take_has_accepted()
    }

    /// Whether a connection was closed with a send in flight since the last call. The send's
    /// completion must wake the loop, which then shuts the connection down.
    pub fn take_has_closing_send(&mut self) -> bool {
        std::mem::take(&mut self.has_closing_send)
    }

    pub fn on_completion<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        buffers: &mut BufferPool,
        stage_group: &mut S,
    ) {
        match completion.kind {
            RequestKind::Ignored | RequestKind::Wake => {}
            RequestKind::Accept => self.on_accept(now, completion, stage_group),
            RequestKind::Receive => self.on_receive(now, completion, buffers, stage_group),
            RequestKind::Send => self.on_send(now, completion, stage_group),
            RequestKind::Connect => self.on_connect(now, completion, stage_group),
            RequestKind::Disk => self.on_disk(now, completion, stage_group),
            RequestKind::Datagrams => self.on_datagrams(now, completion, stage_group),
        }
    }

    /// Delivers the events that do not come from the kernel: clients from another edge, the loop's
    /// own events, and the results of the file thread.
    pub fn deliver_queued_events<S: StageGroup>(&mut self, now: Nanos, stage_group: &mut S) {
        for _ in 0..self.balancer.queued_count() {
            let Some(client) = self.balancer.receive() else { break };
            self.add_client(now, client, stage_group);
        }

        for _ in 0..self.local_events.len() {
            let event = self.local_events.pop_front().expect("the queue has this many events");
            self.on_local_event(now, event, stage_group);
        }

        while let Some(event) = self.files.as_mut().and_then(Files::poll_job) {
            stage_group.on_disk(now, event, self);
        }
    }

    /// Passes the queued writes to the kernel.
    pub fn start_writes(&mut self) {
        let Some(files) = &mut self.files else { return };
        let on_failure = |event| self.local_events.push_back(LocalEvent::Disk(event));
        files.start_writes(&mut *self.kernel, on_failure);
    }

    /// Aborts dead peer links and connections that have lingered too long, cancels overdue dials,
    /// and retries failed listeners.
    pub fn run_timers(&mut self, now: Nanos) {
        self.link_monitor.check(now, |conn| self.sockets.open_fd(conn));

        while let Some(conn) = self.close_deadlines.pop_expired(now) {
            if let Some(socket) = self.sockets.open_mut(conn) {
                // The connection is half-closed, so a new request reports its end again.
                socket.ensure_receiving(&mut *self.kernel);
            } else if self.sockets.get(conn).map(Socket::phase) == Some(Phase::Closing) {
                self.mark_dead(conn.slot);
            }
        }

        while let Some(conn) = self.dial_deadlines.pop_expired(now) {
            if let Some(Phase::Dialling(_)) = self.sockets.get(conn).map(Socket::phase) {
                self.kernel.cancel(RequestKind::Connect, conn.slot);
            }
        }

        self.listeners.retry(&mut *self.kernel, now);
    }

    /// Returns the time at which `run_timers` must be called next.
    pub fn next_deadline(&self) -> Nanos {
        self.link_monitor
            .next_check()
            .min(self.close_deadlines.next_deadline())
            .min(self.dial_deadlines.next_deadline())
            .min(self.listeners.next_deadline())
    }
}

impl Ports for LoopPorts {
    fn wall_ms(&self) -> u64 {
        clock::wall_ms()
    }
}

impl Net for LoopPorts {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.send_vectored(conn, buffer.into());
    }

    fn send_vectored(&mut self, conn: ConnId, buffer: SendBuffer) {
        let Some(socket) = self.sockets.open_mut(conn) else { return };
        assert!(!socket.is_sending(), "a send is already in flight");

        if buffer.is_empty() {
            self.local_events.push_back(LocalEvent::Sent(conn, buffer.owned));
        } else {
            socket.start_send(&mut *self.kernel, buffer);
        }
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        let Some(socket) = self.sockets.open_mut(conn) else { return };
        if socket.input.is_paused() == paused {
            return;
        }

        socket.input.set_paused(paused);
        if paused {
            socket.cancel_receive(&mut *self.kernel);
        } else if socket.input.has_held_events() {
            self.local_events.push_back(LocalEvent::Resumed(conn));
        } else {
            socket.ensure_receiving(&mut *self.kernel);
        }
    }

    fn throttle(&mut self, conn: ConnId, paused: bool) {
        let Some(socket) = self.sockets.open_mut(conn) else { return };
        socket.input.deliver_while_paused();
        self.pause(conn, paused);
    }

    fn mark_authenticated(&mut self, conn: ConnId) {
        self.sockets.mark_authenticated(conn);
    }

    fn abort(&mut self, conn: ConnId) {
        if self.sockets.open_mut(conn).is_some() {
            self.mark_dead(conn.slot);
        }
    }

    fn close(&mut self, conn: ConnId) {
        let Some(socket) = self.sockets.open_mut(conn) else { return };
        if socket.input.held_close().is_some() {
            return self.mark_dead(conn.slot);
        }

        socket.begin_close(&mut *self.kernel);
        self.has_closing_send |= socket.is_sending();
        self.close_deadlines.push(clock::now(), conn);
    }

    fn submit(&mut self) {
        self.start_writes();
        self.kernel.submit_queued();
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        let phase = Phase::Dialling(token);
        let fd = socket::new_tcp(to).ok();
        let Some(socket) = fd.and_then(|fd| self.sockets.insert(fd, ConnClass::Peer, phase)) else {
            return self.local_events.push_back(LocalEvent::DialFailed(token));
        };

        socket::set_nodelay(socket.fd());
        socket.start_connect(&mut *self.kernel, to);
        self.dial_deadlines.push(clock::now(), socket.conn());
    }

    fn send_datagrams(&mut self, listener: Listener, datagrams: &Datagrams) {
        // If no socket can be created, the datagrams are dropped, and the request that they carry
        // times out.
        if let Ok(Some(new_socket)) = self.datagrams.send(listener, datagrams) {
            self.await_datagrams(new_socket);
        }
    }
}

impl Disk for LoopPorts {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.files().queue_write(token, file, offset, block);
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        let files = self.files.as_mut().expect(NO_DATA_DIR);
        let on_failure = |event| self.local_events.push_back(LocalEvent::Disk(event));
        files.start_read(&mut *self.kernel, token, file, offset, len, on_failure);
    }

    fn create(&mut self, token: u64, file: File, len: u64) {
        self.files().submit_job(Job::Create { token, file, len });
    }

    fn truncate(&mut self, token: u64, file: File, len: u64) {
        self.files().submit_job(Job::Truncate { token, file, len });
    }

    fn discard(&mut self, token: u64, file: File, offset: u64, len: u64) {
        self.files().submit_job(Job::Discard { token, file, offset, len });
    }

    fn remove(&mut self, token: u64, file: File) {
        self.files().submit_job(Job::Remove { token, file });
    }
}

// The handlers of completions and local events.
impl LoopPorts {
    fn on_local_event<S: StageGroup>(
        &mut self,
        now: Nanos,
        event: LocalEvent,
        stage_group: &mut S,
    ) {
        match event {
            LocalEvent::Sent(conn, buffer) => {
                stage_group.on_net(now, NetEvent::Sent { conn, buffer }, self);
            }
            LocalEvent::DialFailed(token) => {
                let reason = CloseReason::Broken;
                stage_group.on_net(now, NetEvent::DialFailed { token, reason }, self);
            }
            LocalEvent::Resumed(conn) => self.on_resumed(now, conn, stage_group),
            LocalEvent::Release(slot) => self.sockets.release_if_done(slot),
            LocalEvent::Disk(event) => stage_group.on_disk(now, event, self),
        }
    }

    fn files(&mut self) -> &mut Files {
        self.files.as_mut().expect(NO_DATA_DIR)
    }

    fn on_disk<S: StageGroup>(&mut self, now: Nanos, completion: Completion, stage_group: &mut S) {
        let files = self.files.as_mut().expect(NO_DATA_DIR);
        if let Some(finished_op) = files.on_completion(&mut *self.kernel, completion) {
            finished_op.emit_events(|event| stage_group.on_disk(now, event, self));
        }
    }

    fn await_datagrams(&mut self, socket_index: usize) {
        let fd = self.datagrams.fd(socket_index);
        // SAFETY: these sockets stay open for as long as the loop runs.
        unsafe { self.kernel.enqueue(fd, socket_index as u32, Request::Datagrams) };
    }

    fn on_datagrams<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        stage_group: &mut S,
    ) {
        let socket_index = completion.slot as usize;
        let datagrams = self.datagrams.receive(socket_index);
        if !completion.has_more {
            self.await_datagrams(socket_index);
        }

        if !datagrams.is_empty() {
            let listener = self.datagrams.listener(socket_index);
            stage_group.on_net(now, NetEvent::Datagrams { listener, datagrams: &datagrams }, self);
        }
        self.datagrams.recycle(datagrams);
    }

    fn on_accept<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        stage_group: &mut S,
    ) {
        let accepted = self.listeners.on_completion(&mut *self.kernel, now, completion);
        let Some((listener, fd)) = accepted else { return self.counters.accept_errors.add(1) };

        socket::set_nodelay(fd.as_fd());
        // This call fails if the client has disconnected already.
        let Ok(from) = socket::peer_addr(fd.as_fd()) else { return };

        if !descriptors::is_allowed(&fd, listener.into()) {
            self.counters.accepts_rejected.add(1);
        } else if listener == Listener::PEERS {
            self.add_peer(now, fd, from, stage_group);
        } else if let Some(client) = self.balancer.assign(listener, fd, from) {
            self.add_client(now, client, stage_group);
        }
    }

    fn add_client<S: StageGroup>(&mut self, now: Nanos, client: NewClient, stage_group: &mut S) {
        let NewClient { listener, fd, from, reservation } = client;
        socket::limit_unsent(fd.as_fd());

        if let Some(evicted_slot) = self.sockets.evict() {
            self.counters.accepts_rejected.add(1);
            self.on_closed(now, evicted_slot, CloseReason::Broken, stage_group);
        }

        let Some(conn) = self.add_socket(fd, ConnClass::Client) else { return };
        self.sockets.register_client(conn, from.ip(), reservation);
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
        self.link_monitor.watch(conn, self.sockets.slot_mut(conn.slot).fd());

        let listener = Listener::PEERS;
        stage_group.on_net(now, NetEvent::Accepted { conn, listener, from, identity: None }, self);
    }

    /// Aborts the oldest closing peer connection to free a slot. Otherwise unauthenticated peers
    /// could exhaust the peer slots by never closing their side.
    fn abort_oldest_closing_peer(&mut self) {
        let oldest_conn = self
            .close_deadlines
            .iter_from(0)
            .filter_map(|conn| self.sockets.get(conn))
            .find(|socket| socket.phase() == Phase::Closing && socket.class() == ConnClass::Peer)
            .map(Socket::conn);
        if let Some(conn) = oldest_conn {
            self.mark_dead(conn.slot);
        }
    }

    /// Starts receiving on an accepted socket. Closes the socket and returns `None` if its class is
    /// full.
    fn add_socket(&mut self, fd: OwnedFd, class: ConnClass) -> Option<ConnId> {
        let Some(socket) = self.sockets.insert(fd, class, Phase::Open) else {
            self.counters.accepts_rejected.add(1);
            return None;
        };

        self.counters.accepted.add(1);
        socket.ensure_receiving(&mut *self.kernel);
        Some(socket.conn())
    }

    fn on_connect<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        stage_group: &mut S,
    ) {
        let is_connected = completion.result == 0;
        let socket = self.sockets.slot_mut(completion.slot);
        let token = socket.on_connect_ended(is_connected);

        let event = if is_connected {
            let conn = socket.conn();
            self.link_monitor.watch(conn, socket.fd());
            socket.ensure_receiving(&mut *self.kernel);
            NetEvent::Dialled { token, conn, identity: None }
        } else {
            self.sockets.release(completion.slot);
            let is_refused = -completion.result == libc::ECONNREFUSED;
            let reason = if is_refused { CloseReason::Refused } else { CloseReason::Broken };
            NetEvent::DialFailed { token, reason }
        };
        stage_group.on_net(now, event, self);
    }

    fn on_receive<S: StageGroup>(
        &mut self,
        now: Nanos,
        completion: Completion,
        buffers: &mut BufferPool,
        stage_group: &mut S,
    ) {
        let slot = completion.slot;
        let socket = self.sockets.slot_mut(slot);
        let conn = socket.conn();
        if !completion.has_more {
            socket.on_receive_ended();
        }

        if let Some(id) = completion.buffer_id {
            let bytes = buffers.bytes(id, completion.result.max(0) as usize);
            self.counters.bytes_in.add(bytes.len() as u64);
            if socket.on_bytes(bytes) {
                stage_group.on_net(now, NetEvent::Bytes { conn, bytes }, self);
            }
            buffers.release(id);
        }

        match -completion.result {
            0 => {
                if self.sockets.slot_mut(slot).try_defer_end_of_input() {
                    return self.close_deadlines.push(clock::now(), conn);
                }
                self.on_closed(now, slot, CloseReason::Closed, stage_group);
            }
            ..0 | libc::ECANCELED => {}
            libc::ENOBUFS => self.counters.buffer_shortages.add(1),
            code => self.on_closed(now, slot, close_reason(code), stage_group),
        }

        let socket = self.sockets.slot_mut(slot);
        if socket.wants_input() {
            socket.ensure_receiving(&mut *self.kernel);
        } else {
            self.sockets.release_if_done(slot);
        }
    }

    /// Delivers the input that was held during a pause, followed by the close event if the
    /// connection has ended.
    fn on_resumed<S: StageGroup>(&mut self, now: Nanos, conn: ConnId, stage_group: &mut S) {
        let Some(socket) = self.unpaused_socket(conn) else { return };
        let bytes = socket.input.take_bytes();
        if !bytes.is_empty() {
            stage_group.on_net(now, NetEvent::Bytes { conn, bytes: &bytes }, self);
        }

        let Some(socket) = self.unpaused_socket(conn) else { return };
        match socket.input.held_close() {
            Some(reason) => {
                self.mark_dead(conn.slot);
                stage_group.on_net(now, NetEvent::Closed { conn, reason }, self);
            }
            None => self.sockets.slot_mut(conn.slot).ensure_receiving(&mut *self.kernel),
        }
    }

    /// Returns the socket of a resumed connection, unless it has been closed or paused again. The
    /// next resume queues a new event.
    fn unpaused_socket(&mut self, conn: ConnId) -> Option<&mut Socket> {
        self.sockets.open_mut(conn).filter(|socket| !socket.input.is_paused())
    }

    fn on_send<S: StageGroup>(&mut self, now: Nanos, completion: Completion, stage_group: &mut S) {
        let slot = completion.slot;
        let socket = self.sockets.slot_mut(slot);
        if completion.result <= 0 {
            socket.on_send_failed();
            self.on_closed(now, slot, close_reason(-completion.result), stage_group);
            return self.sockets.release_if_done(slot);
        }

        self.counters.bytes_out.add(completion.result as u64);
        socket.on_sent(&mut *self.kernel, completion.result as usize);
        if socket.is_sending() {
            return;
        }

        match socket.phase() {
            Phase::Open => {
                let conn = socket.conn();
                let buffer = socket.take_send_buffer();
                stage_group.on_net(now, NetEvent::Sent { conn, buffer }, self);
            }
            Phase::Closing => socket::shutdown(socket.fd(), libc::SHUT_WR),
            _ => self.sockets.release_if_done(slot),
        }
    }

    /// Handles the end of a connection. Notifies the stage group, unless the group has closed the
    /// connection itself. If input from a pause is still held, the notification is deferred until
    /// that input has been delivered.
    fn on_closed<S: StageGroup>(
        &mut self,
        now: Nanos,
        slot: u32,
        reason: CloseReason,
        stage_group: &mut S,
    ) {
        let socket = self.sockets.slot_mut(slot);
        match socket.phase() {
            Phase::Open => {
                if socket.input.try_hold_close(reason) {
                    return;
                }

                let conn = socket.conn();
                self.mark_dead(slot);
                stage_group.on_net(now, NetEvent::Closed { conn, reason }, self);
            }
            Phase::Closing => self.mark_dead(slot),
            _ => {}
        }
    }

    /// Stops all events for this connection. Its last completion releases the slot, or a local
    /// event if no request is pending.
    fn mark_dead(&mut self, slot: u32) {
        let socket = self.sockets.slot_mut(slot);
        socket.mark_dead();
        if socket.is_done() {
            self.local_events.push_back(LocalEvent::Release(slot));
        }
    }
}

fn close_reason(errno: i32) -> CloseReason {
    socket::close_reason(&io::Error::from_raw_os_error(errno))
}
