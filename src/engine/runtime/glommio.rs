//! An implementation of `Ports` on a glommio executor. Each connection has a reader task, each send
//! has a writer task, and one main task runs the stage group. The main task never awaits inside a
//! call to the stage group.
//!
//! This runtime has less code than the io_uring event loop but is slower, because it copies bytes
//! once more and spawns a task for every request. Even an idle connection holds a receive buffer,
//! and `LoopSetup::buffer_count` has no effect.

mod connection;
mod connection_table;
mod disk;
mod events;

use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd};
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use ::glommio::net::{TcpListener as Listener, TcpStream, UdpSocket};
use ::glommio::{LocalExecutorBuilder, Placement, spawn_local, timer};
use futures_lite::{FutureExt, future};
use quorate_base::ports::{self, CloseReason, Datagrams, Disk, File, Net, NetEvent};
use quorate_base::{Block, ConnId, Nanos};
use quorate_observe::LoopCounters;
use quorate_pipeline::stage_group::{Ports, StageGroup};

use self::connection::{Connection, Phase, Remote};
use self::connection_table::ConnectionTable;
use self::disk::Files;
use self::events::{Event, EventQueue};
use crate::balancer::{Balancer, NewClient};
use crate::datagrams::DatagramSockets;
use crate::file_worker::Job;
use crate::round::{RoundTimer, SHUTDOWN_TIMEOUT};
use crate::setup::LoopSetup;
use crate::socket::close_reason;
use crate::waker::LoopWaker;
use crate::{clock, descriptors, socket};

const RECEIVE_BUFFER_BYTES: usize = 16 << 10;
const ACCEPT_BACKOFF: Duration = Duration::from_nanos(socket::ACCEPT_BACKOFF.0);

/// The size of the executor's registered buffers for direct I/O.
const IO_MEMORY_BYTES: usize = 1 << 20;

/// Runs a stage group on this thread until it finishes.
pub fn run<S: StageGroup>(setup: LoopSetup, mut stage_group: S) -> io::Result<S> {
    if setup.dir.as_ref().is_some_and(|dir| !dir.uses_direct_io()) {
        let message = "the runtime glommio needs O_DIRECT; choose io_uring or epoll";
        return Err(io::Error::other(message));
    }

    let builder = LocalExecutorBuilder::new(Placement::Unbound).io_memory(IO_MEMORY_BYTES);
    let local_executor = builder.make().map_err(|e| io::Error::other(e.to_string()))?;
    local_executor.run(async move {
        let mut executor = Executor::start(setup)?;
        executor.serve(&mut stage_group).await;
        executor.shut_down(&mut stage_group).await;
        Ok(stage_group)
    })
}

/// The state of one executor, which implements `Ports` for its stage group.
struct Executor {
    queue: Rc<EventQueue>,
    datagrams: DatagramSockets,
    connections: ConnectionTable,
    balancer: Balancer,
    dial_timeout: Duration,
    /// `None` if this loop does not use the disk.
    files: Option<Files>,
    waker: Arc<LoopWaker>,
    counters: Arc<LoopCounters>,
}

impl Executor {
    /// Takes over the sockets of `setup`, and spawns a task for each.
    fn start(setup: LoopSetup) -> io::Result<Executor> {
        let queue = Rc::new(EventQueue::default());
        let open_files =
            |dir| Files::new(dir, queue.clone(), setup.waker.clone(), setup.counters.clone());
        let files = setup.dir.map(open_files).transpose()?;

        let executor = Executor {
            queue,
            datagrams: DatagramSockets::new(setup.datagrams),
            connections: ConnectionTable::new(setup.balancer.connections_max()),
            balancer: setup.balancer,
            dial_timeout: Duration::from_nanos(setup.dial_timeout.0),
            files,
            waker: setup.waker,
            counters: setup.counters,
        };

        for (listener_id, listener) in setup.listeners {
            spawn_local(accept(listener_id, listener, executor.queue.clone())).detach();
        }
        (0..executor.datagrams.len()).for_each(|socket| executor.await_datagrams(socket));
        Ok(executor)
    }

    async fn serve<S: StageGroup>(&mut self, stage_group: &mut S) {
        let mut is_stopping = false;
        let mut round = RoundTimer::default();
        loop {
            if self.waker.mark_awake() {
                stage_group.on_wake();
            }
            let now = self.process_events(stage_group);

            round.begin(now);
            if !is_stopping && self.waker.is_stopping() {
                is_stopping = true;
                stage_group.on_stop(now);
            }
            let turn = round.run_turns(stage_group, self);
            round.end(&self.counters, stage_group);
            if stage_group.is_done() {
                return;
            }

            self.counters.iterations.add(1);
            self.counters.connections.set(self.connections.len() as u64);
            self.counters.disk_pending.set(self.pending_disk_ops());

            if turn.has_more_work {
                future::yield_now().await;
            } else {
                self.park(turn.deadline.min(self.connections.next_link_check())).await;
                self.counters.sleeps.add(1);
            }
        }
    }

    /// Waits for an event, a wake-up or the deadline.
    async fn park(&self, deadline: Nanos) {
        let wake_up = poll_fn(|cx| {
            if !self.queue.is_empty() {
                return Poll::Ready(());
            }

            self.waker.set_task_waker(cx.waker().clone());
            if !self.waker.try_sleep() {
                return Poll::Ready(());
            }
            self.queue.set_waker(cx.waker().clone());
            Poll::Pending
        });
        if deadline == Nanos::MAX {
            return wake_up.await;
        }

        let timeout = async {
            timer::sleep(Duration::from_nanos(deadline.since(clock::now()).0)).await;
        };
        wake_up.or(timeout).await;
    }

    /// Waits up to `SHUTDOWN_TIMEOUT` for pending sends and disk operations.
    async fn shut_down<S: StageGroup>(&mut self, stage_group: &mut S) {
        let deadline = clock::now().plus(SHUTDOWN_TIMEOUT);
        while clock::now() < deadline
            && (self.pending_disk_ops() > 0 || self.connections.is_sending())
        {
            timer::sleep(Duration::from_millis(1)).await;
            self.process_events(stage_group);
        }
    }

    fn pending_disk_ops(&self) -> u64 {
        self.files.as_ref().map_or(0, Files::pending_ops)
    }

    fn files(&mut self) -> &mut Files {
        self.files.as_mut().expect("a loop that uses the disk has a data directory")
    }

    /// Handles all events since the last round. Returns the time of this round.
    fn process_events<S: StageGroup>(&mut self, stage_group: &mut S) -> Nanos {
        let now = clock::now();

        for _ in 0..self.queue.len() {
            let event = self.queue.pop().expect("the queue has this many events");
            self.on_event(now, event, stage_group);
        }
        while let Some(client) = self.balancer.receive() {
            self.add_client(now, client, stage_group);
        }
        while let Some(event) = self.files.as_mut().and_then(Files::poll_job) {
            stage_group.on_disk(now, event, self);
        }

        self.connections.check_links(now);
        now
    }

    fn on_event<S: StageGroup>(&mut self, now: Nanos, event: Event, stage_group: &mut S) {
        match event {
            Event::Accepted(listener, stream) => self.on_accept(now, listener, stream, stage_group),
            Event::Dialled(token, result) => self.on_dialled(now, token, result, stage_group),
            Event::Bytes(connection, buffer) => {
                self.on_bytes(now, &connection, buffer, stage_group)
            }
            Event::Resumed(connection) => {
                if let Some(buffer) = connection.take_held_input() {
                    self.on_bytes(now, &connection, buffer, stage_group);
                }
            }
            Event::Sent(connection, buffer, result) => {
                self.on_sent(now, &connection, buffer, result, stage_group);
            }
            Event::Closed(connection, reason) => {
                self.on_closed(now, &connection, reason, stage_group);
            }
            Event::Datagrams(socket) => self.on_datagrams(now, socket, stage_group),
            Event::Disk(event) => {
                self.files().on_op_finished();
                stage_group.on_disk(now, event, self);
            }
        }
    }

    fn on_accept<S: StageGroup>(
        &mut self,
        now: Nanos,
        listener: ports::Listener,
        stream: TcpStream,
        stage_group: &mut S,
    ) {
        let Ok(from) = stream.peer_addr() else { return };
        // SAFETY: the stream owns the descriptor and outlives this borrow.
        let fd = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
        if !descriptors::is_allowed(fd, listener.into()) {
            return self.counters.accepts_rejected.add(1);
        }

        if listener == ports::Listener::PEERS {
            let Some(conn) = self.add_connection(stream, Remote::Peer) else { return };
            self.counters.accepted.add(1);
            let event = NetEvent::Accepted { conn, listener, from, identity: None };
            return stage_group.on_net(now, event, self);
        }

        // The stream cannot move to another thread, so the balancer gets a duplicate.
        let Ok(duplicate) = fd.try_clone_to_owned() else { return };
        if descriptors::is_allowed(&duplicate, listener.into())
            && let Some(client) = self.balancer.assign(listener, duplicate, from)
        {
            self.add_client(now, client, stage_group);
        }
    }

    fn add_client<S: StageGroup>(&mut self, now: Nanos, client: NewClient, stage_group: &mut S) {
        let NewClient { listener, fd, from, reservation } = client;
        self.evict_if_full(now, stage_group);

        // SAFETY: the descriptor is a connected socket without another owner.
        let stream = unsafe { TcpStream::from_raw_fd(fd.into_raw_fd()) };
        let Some(conn) = self.add_connection(stream, Remote::Client) else { return };
        self.connections.register_client(conn, from.ip(), reservation);

        self.counters.accepted.add(1);
        stage_group.on_net(now, NetEvent::Accepted { conn, listener, from, identity: None }, self);
    }

    /// Evicts a client if the table is full.
    fn evict_if_full<S: StageGroup>(&mut self, now: Nanos, stage_group: &mut S) {
        let Some(connection) = self.connections.evict() else { return };
        self.counters.accepts_rejected.add(1);

        let was_open = connection.mark_dead();
        connection.discard_held_input();
        if was_open {
            let event = NetEvent::Closed { conn: connection.id(), reason: CloseReason::Broken };
            stage_group.on_net(now, event, self);
        }
    }

    /// Spawns the reader task of a new connection. Closes the stream and returns `None` if the
    /// table is full.
    fn add_connection(&mut self, stream: TcpStream, remote: Remote) -> Option<ConnId> {
        let Some(connection) = self.connections.insert(stream, remote) else {
            self.counters.accepts_rejected.add(1);
            return None;
        };

        let conn = connection.id();
        spawn_local(receive(connection, self.queue.clone())).detach();
        Some(conn)
    }

    fn on_dialled<S: StageGroup>(
        &mut self,
        now: Nanos,
        token: u64,
        result: io::Result<TcpStream>,
        stage_group: &mut S,
    ) {
        let event = match result.map(|stream| self.add_connection(stream, Remote::Peer)) {
            Ok(Some(conn)) => NetEvent::Dialled { token, conn, identity: None },
            Ok(None) => NetEvent::DialFailed { token, reason: CloseReason::Broken },
            Err(error) => NetEvent::DialFailed { token, reason: close_reason(&error) },
        };
        stage_group.on_net(now, event, self);
    }

    fn on_bytes<S: StageGroup>(
        &mut self,
        now: Nanos,
        connection: &Connection,
        buffer: Vec<u8>,
        stage_group: &mut S,
    ) {
        if connection.phase() != Phase::Open {
            return connection.return_buffer(buffer);
        }
        if connection.is_paused() {
            return connection.hold_input(buffer);
        }

        self.counters.bytes_in.add(buffer.len() as u64);
        stage_group.on_net(now, NetEvent::Bytes { conn: connection.id(), bytes: &buffer }, self);
        connection.return_buffer(buffer);
    }

    fn on_sent<S: StageGroup>(
        &mut self,
        now: Nanos,
        connection: &Rc<Connection>,
        mut buffer: Vec<u8>,
        result: io::Result<()>,
        stage_group: &mut S,
    ) {
        connection.end_send();

        match (connection.phase(), result) {
            (Phase::Open, Ok(())) => {
                self.counters.bytes_out.add(buffer.len() as u64);
                buffer.clear();
                stage_group.on_net(now, NetEvent::Sent { conn: connection.id(), buffer }, self);
            }
            // The shutdown ends the reader task, which reports the close.
            (Phase::Open, Err(_)) => connection.shutdown(libc::SHUT_RDWR),
            (Phase::Closing, _) => connection.close_gracefully(),
            (Phase::Dead, _) => {}
        }
    }

    fn on_closed<S: StageGroup>(
        &mut self,
        now: Nanos,
        connection: &Connection,
        reason: CloseReason,
        stage_group: &mut S,
    ) {
        let was_open = connection.mark_dead();
        self.connections.remove(connection);
        if was_open {
            stage_group.on_net(now, NetEvent::Closed { conn: connection.id(), reason }, self);
        }
    }

    fn await_datagrams(&self, socket: usize) {
        // SAFETY: the socket stays open during the borrow.
        let fd = unsafe { BorrowedFd::borrow_raw(self.datagrams.fd(socket)) };
        let Ok(duplicate) = fd.try_clone_to_owned() else { return };

        // SAFETY: this descriptor has no other owner.
        let duplicate = unsafe { UdpSocket::from_raw_fd(duplicate.into_raw_fd()) };
        spawn_local(watch_datagrams(socket, duplicate, self.queue.clone())).detach();
    }

    fn on_datagrams<S: StageGroup>(&mut self, now: Nanos, socket: usize, stage_group: &mut S) {
        let datagrams = self.datagrams.receive(socket);
        if !datagrams.is_empty() {
            let listener = self.datagrams.listener(socket);
            stage_group.on_net(now, NetEvent::Datagrams { listener, datagrams: &datagrams }, self);
        }
        self.datagrams.recycle(datagrams);
    }
}

async fn accept(listener_id: ports::Listener, listener: TcpListener, queue: Rc<EventQueue>) {
    // SAFETY: the descriptor is a listening socket without another owner.
    let listener = unsafe { Listener::from_raw_fd(listener.into_raw_fd()) };
    loop {
        match listener.accept().await {
            Ok(stream) => queue.push(Event::Accepted(listener_id, stream)),
            Err(_) => timer::sleep(ACCEPT_BACKOFF).await, // For example, too many files are open.
        }
    }
}

/// Queues an event whenever the socket has datagrams. After each event, waits until the main task
/// has emptied the queue.
async fn watch_datagrams(index: usize, socket: UdpSocket, queue: Rc<EventQueue>) {
    loop {
        if socket.peek_from(&mut [0]).await.is_err() {
            timer::sleep(ACCEPT_BACKOFF).await;
        }

        queue.push(Event::Datagrams(index));
        while !queue.is_empty() {
            future::yield_now().await;
        }
    }
}

/// The reader task of a connection. It lends its only buffer to the main task with each event.
async fn receive(connection: Rc<Connection>, queue: Rc<EventQueue>) {
    let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
    let reason = loop {
        buffer.resize(RECEIVE_BUFFER_BYTES, 0);
        match connection.read(&mut buffer).await {
            Ok(0) => break CloseReason::Closed,
            Ok(_) if connection.phase() == Phase::Closing => {}
            Ok(len) => {
                buffer.truncate(len);
                queue.push(Event::Bytes(connection.clone(), buffer));
                buffer = connection.wait_for_buffer().await;
            }
            Err(e) => break close_reason(&e),
        }
    };

    queue.push(Event::Closed(connection, reason));
}

impl Ports for Executor {
    fn wall_ms(&self) -> u64 {
        clock::wall_ms()
    }
}

impl Net for Executor {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        let Some(connection) = self.connections.find_open(conn) else { return };
        connection.begin_send();

        let queue = self.queue.clone();
        spawn_local(async move {
            let result = connection.write_all(&buffer).await;
            queue.push(Event::Sent(connection, buffer, result));
        })
        .detach();
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        let Some(connection) = self.connections.find_open(conn) else { return };
        connection.set_paused(paused);
        if !paused && connection.has_held_input() {
            self.queue.push(Event::Resumed(connection));
        }
    }

    fn mark_authenticated(&mut self, conn: ConnId) {
        self.connections.mark_authenticated(conn);
    }

    fn abort(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.find_open(conn) {
            connection.shutdown(libc::SHUT_RDWR);
            connection.begin_close();
        }
    }

    fn close(&mut self, conn: ConnId) {
        if let Some(connection) = self.connections.find_open(conn) {
            connection.begin_close();
        }
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        let queue = self.queue.clone();
        let timeout = self.dial_timeout;
        spawn_local(async move {
            let result = TcpStream::connect_timeout(to, timeout).await.map_err(io::Error::from);
            queue.push(Event::Dialled(token, result));
        })
        .detach();
    }

    fn send_datagrams(&mut self, listener: ports::Listener, datagrams: &Datagrams) {
        if let Ok(Some(new_socket)) = self.datagrams.send(listener, datagrams) {
            self.await_datagrams(new_socket);
        }
    }
}

impl Disk for Executor {
    fn write(&mut self, token: u64, file: File, offset: u64, block: Block) {
        self.files().start_write(token, file, offset, block);
    }

    fn read(&mut self, token: u64, file: File, offset: u64, len: usize) {
        self.files().start_read(token, file, offset, len);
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
