//! An implementation of `Ports` on a glommio executor. Each connection has a reader task, each send
//! has a writer task, and one main task runs the stage group. The main task never awaits inside a
//! call to the stage group.
//!
//! This runtime has less code than the io_uring event loop but is slower, because it copies bytes
//! once more and spawns a task for every request. Even an idle connection holds a receive buffer,
//! and `LoopSetup::buffer_count` has no effect.

mod disk;

use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, IntoRawFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use ::glommio::io::{DmaFile, OpenOptions};
use ::glommio::net::{TcpListener as Listener, TcpStream, UdpSocket};
use ::glommio::{LocalExecutorBuilder, Placement, spawn_local, timer};
use futures_lite::{AsyncRead, AsyncWrite, FutureExt, future};
use quorate_base::ports::{self, CloseReason, Datagrams, DiskEvent, File, Net, NetEvent};
use quorate_base::{ConnId, Nanos};
use quorate_observe::LoopCounters;
use quorate_pipeline::stage_group::{Ports, StageGroup};

use crate::balancer::{Balancer, NewClient, Reservation};
use crate::client_table::{ClientTable, EVICTED_MAX};
use crate::datagrams::DatagramSockets;
use crate::dir::DataDir;
use crate::file_worker::FileWorker;
use crate::link_monitor::LinkMonitor;
use crate::round::{RoundTimer, SHUTDOWN_TIMEOUT};
use crate::setup::{LoopSetup, PEERS_MAX};
use crate::socket::close_reason;
use crate::waker::LoopWaker;
use crate::{clock, descriptors, late_writes, socket};

const RECEIVE_BUFFER_BYTES: usize = 16 << 10;
const LINGER: Duration = Duration::from_nanos(socket::LINGER.0);
const ACCEPT_BACKOFF: Duration = Duration::from_nanos(socket::ACCEPT_BACKOFF.0);

/// The size of the executor's registered buffers for direct I/O.
const IO_MEMORY_BYTES: usize = 1 << 20;

/// An event for the task that runs the stage group.
enum Event {
    Accepted(ports::Listener, TcpStream),
    Dialled(u64, io::Result<TcpStream>),
    Bytes(Rc<Connection>, Vec<u8>),
    Resumed(Rc<Connection>),
    Sent(Rc<Connection>, Vec<u8>, io::Result<()>),
    Closed(Rc<Connection>, CloseReason),
    Disk(DiskEvent),
    /// Datagrams have arrived on the socket with this index.
    Datagrams(usize),
}

#[derive(Default)]
struct EventQueue {
    events: RefCell<VecDeque<Event>>,
    waker: RefCell<Option<Waker>>,
}

impl EventQueue {
    fn push(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// The stage group has closed the connection. Queued output is still sent.
    Closing,
    Dead,
}

struct Connection {
    conn: ConnId,
    stream: RefCell<TcpStream>,
    /// Whether the remote side is another node.
    is_peer: bool,
    reservation: Cell<Option<Reservation>>,
    phase: Cell<Phase>,
    is_paused: Cell<bool>,
    is_sending: Cell<bool>,
    /// Input that arrived during a pause. The reader task is blocked until this buffer is returned.
    paused_input: RefCell<Option<Vec<u8>>>,
    /// The receive buffer on its way back to the reader task, after the stage group has consumed
    /// it.
    returned_buffer: RefCell<Option<Vec<u8>>>,
    reader_waker: RefCell<Option<Waker>>,
}

impl Connection {
    fn shutdown(&self, how: libc::c_int) {
        socket::shutdown(self.borrow_fd(), how);
    }

    fn borrow_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the stream owns the descriptor, is never replaced, and outlives this borrow.
        unsafe { BorrowedFd::borrow_raw(self.stream.borrow().as_raw_fd()) }
    }

    fn return_buffer(&self, buffer: Vec<u8>) {
        *self.returned_buffer.borrow_mut() = Some(buffer);
        if let Some(waker) = self.reader_waker.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Shuts down the write side now, and aborts the connection after `LINGER`. Call this method
    /// once all output is sent.
    fn close_gracefully(self: &Rc<Self>) {
        self.shutdown(libc::SHUT_WR);
        let connection = self.clone();
        spawn_local(async move {
            timer::sleep(LINGER).await;
            connection.phase.set(Phase::Dead);
            connection.shutdown(libc::SHUT_RDWR);
        })
        .detach();
    }
}

/// The state of one executor, which implements `Ports` for its stage group.
struct Executor {
    queue: Rc<EventQueue>,
    datagrams: DatagramSockets,
    /// A reusable buffer for received datagrams.
    received_datagrams: Datagrams,
    connections: HashMap<u32, Rc<Connection>>,
    free_slots: Vec<u32>,
    generation: u32,
    /// Detects dead connections to other nodes.
    link_monitor: LinkMonitor,
    peer_count: usize,
    clients: ClientTable,
    /// The evicted connections whose reader tasks have not ended yet.
    evicted_conns: Vec<ConnId>,
    balancer: Balancer,
    dial_timeout: Duration,
    dir: Option<Arc<DataDir>>,
    file_worker: Option<FileWorker>,
    files: Rc<RefCell<HashMap<File, Rc<DmaFile>>>>,
    disk_pending: Rc<Cell<u64>>,
    counters: Arc<LoopCounters>,
}

/// Runs a stage group on this thread until it finishes.
pub fn run<S: StageGroup>(setup: LoopSetup, stage_group: S) -> io::Result<S> {
    if setup.dir.as_ref().is_some_and(|dir| !dir.uses_direct_io()) {
        return Err(io::Error::other(
            "the runtime glommio needs O_DIRECT; choose io_uring or epoll",
        ));
    }
    let builder = LocalExecutorBuilder::new(Placement::Unbound).io_memory(IO_MEMORY_BYTES);
    let executor = builder.make().map_err(|e| io::Error::other(e.to_string()))?;
    executor.run(run_loop(setup, stage_group))
}

async fn run_loop<S: StageGroup>(setup: LoopSetup, mut stage_group: S) -> io::Result<S> {
    let file_worker = match &setup.dir {
        Some(dir) => Some(FileWorker::start(dir.clone(), setup.waker.clone())?),
        None => None,
    };
    let mut ports = Executor {
        queue: Rc::default(),
        datagrams: DatagramSockets::new(setup.datagrams),
        received_datagrams: Datagrams::default(),
        connections: HashMap::new(),
        free_slots: Vec::new(),
        generation: 0,
        link_monitor: LinkMonitor::default(),
        peer_count: 0,
        clients: ClientTable::new(setup.balancer.connections_max()),
        evicted_conns: Vec::new(),
        balancer: setup.balancer,
        dial_timeout: Duration::from_nanos(setup.dial_timeout.0),
        dir: setup.dir,
        file_worker,
        files: Rc::default(),
        disk_pending: Rc::default(),
        counters: setup.counters,
    };
    for (listener_id, listener) in setup.listeners {
        spawn_local(accept(listener_id, listener, ports.queue.clone())).detach();
    }
    (0..ports.datagrams.len()).for_each(|socket| ports.await_datagrams(socket));
    let waker = setup.waker;
    let mut is_stopping = false;
    let mut round = RoundTimer::default();
    loop {
        if waker.mark_awake() {
            stage_group.on_wake();
        }
        let now = ports.process_events(&mut stage_group);
        round.begin(now);
        if !is_stopping && waker.is_stopping() {
            is_stopping = true;
            stage_group.on_stop(now);
        }
        let turn = round.run_turns(&mut stage_group, &mut ports);
        round.end(&ports.counters, &stage_group);
        if stage_group.is_done() {
            break;
        }
        ports.counters.iterations.add(1);
        ports.counters.connections.set(ports.connections.len() as u64);
        ports.counters.disk_pending.set(ports.disk_pending.get());
        if turn.has_more_work {
            future::yield_now().await;
        } else {
            park(&waker, &ports.queue, turn.deadline.min(ports.link_monitor.next_check())).await;
            ports.counters.sleeps.add(1);
        }
    }
    let deadline = clock::now().plus(SHUTDOWN_TIMEOUT);
    while clock::now() < deadline
        && (ports.disk_pending.get() > 0
            || ports.connections.values().any(|connection| connection.is_sending.get()))
    {
        timer::sleep(Duration::from_millis(1)).await;
        ports.process_events(&mut stage_group);
    }
    Ok(stage_group)
}

/// Waits for an event, a wake-up or the deadline.
async fn park(waker: &Arc<LoopWaker>, queue: &EventQueue, deadline: Nanos) {
    let wake_up = poll_fn(|cx| {
        if !queue.events.borrow().is_empty() {
            return Poll::Ready(());
        }
        waker.set_task_waker(cx.waker().clone());
        if !waker.try_sleep() {
            return Poll::Ready(());
        }
        *queue.waker.borrow_mut() = Some(cx.waker().clone());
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
        while !queue.events.borrow().is_empty() {
            future::yield_now().await;
        }
    }
}

async fn receive(connection: Rc<Connection>, queue: Rc<EventQueue>) {
    let mut buffer = vec![0; RECEIVE_BUFFER_BYTES];
    let reason = loop {
        buffer.resize(RECEIVE_BUFFER_BYTES, 0);
        let result =
            poll_fn(|cx| Pin::new(&mut *connection.stream.borrow_mut()).poll_read(cx, &mut buffer))
                .await;
        match result {
            Ok(0) => break CloseReason::Closed,
            Ok(_) if connection.phase.get() == Phase::Closing => {}
            Ok(len) => {
                buffer.truncate(len);
                queue.push(Event::Bytes(connection.clone(), buffer));
                buffer = poll_fn(|cx| {
                    *connection.reader_waker.borrow_mut() = Some(cx.waker().clone());
                    connection
                        .returned_buffer
                        .borrow_mut()
                        .take()
                        .map_or(Poll::Pending, Poll::Ready)
                })
                .await;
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

impl Executor {
    fn process_events<S: StageGroup>(&mut self, stage_group: &mut S) -> Nanos {
        let now = clock::now();
        let count = self.queue.events.borrow().len();
        for _ in 0..count {
            let event =
                self.queue.events.borrow_mut().pop_front().expect("the queue has this many events");
            self.on_event(now, event, stage_group);
        }
        while let Some(client) = self.balancer.receive() {
            self.add_client(now, client, stage_group);
        }
        while let Some(event) = self.file_worker.as_mut().and_then(FileWorker::poll) {
            stage_group.on_disk(now, event, self);
        }
        let connection = |conn: ConnId| {
            self.connections.get(&conn.slot).filter(|connection| connection.conn == conn)
        };
        self.link_monitor
            .check(now, |conn| connection(conn).map(|connection| connection.borrow_fd()));
        now
    }

    fn on_event<S: StageGroup>(&mut self, now: Nanos, event: Event, stage_group: &mut S) {
        match event {
            Event::Accepted(listener, stream) => {
                let Ok(from) = stream.peer_addr() else { return };
                // SAFETY: the stream owns the descriptor and outlives this borrow.
                let fd = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
                if !descriptors::is_allowed(fd, listener.into()) {
                    self.counters.accepts_rejected.add(1);
                } else if listener != ports::Listener::PEERS {
                    let duplicate = fd
                        .try_clone_to_owned()
                        .ok()
                        .filter(|fd| descriptors::is_allowed(fd, listener.into()));
                    if let Some(client) =
                        duplicate.and_then(|fd| self.balancer.assign(listener, fd, from))
                    {
                        self.add_client(now, client, stage_group);
                    }
                } else if let Some(conn) = self.insert(stream, true) {
                    self.counters.accepted.add(1);
                    stage_group.on_net(
                        now,
                        NetEvent::Accepted { conn, listener, from, identity: None },
                        self,
                    );
                }
            }
            Event::Dialled(token, result) => {
                let reason = result.as_ref().err().map_or(CloseReason::Broken, close_reason);
                let event = match result.ok().and_then(|stream| self.insert(stream, true)) {
                    Some(conn) => NetEvent::Dialled { token, conn, identity: None },
                    None => NetEvent::DialFailed { token, reason },
                };
                stage_group.on_net(now, event, self);
            }
            Event::Bytes(connection, buffer) if connection.phase.get() == Phase::Open => {
                if connection.is_paused.get() {
                    *connection.paused_input.borrow_mut() = Some(buffer);
                    return;
                }
                self.counters.bytes_in.add(buffer.len() as u64);
                stage_group.on_net(
                    now,
                    NetEvent::Bytes { conn: connection.conn, bytes: &buffer },
                    self,
                );
                connection.return_buffer(buffer);
            }
            Event::Bytes(connection, buffer) => connection.return_buffer(buffer),
            Event::Resumed(connection) => {
                let paused_input = connection.paused_input.borrow_mut().take();
                if let Some(buffer) = paused_input {
                    self.on_event(now, Event::Bytes(connection, buffer), stage_group);
                }
            }
            Event::Sent(connection, mut buffer, result) => {
                connection.is_sending.set(false);
                match (connection.phase.get(), result) {
                    (Phase::Open, Ok(())) => {
                        self.counters.bytes_out.add(buffer.len() as u64);
                        buffer.clear();
                        stage_group.on_net(
                            now,
                            NetEvent::Sent { conn: connection.conn, buffer },
                            self,
                        );
                    }
                    // The shutdown ends the reader task, which reports the close.
                    (Phase::Open, Err(_)) => connection.shutdown(libc::SHUT_RDWR),
                    (Phase::Closing, _) => connection.close_gracefully(),
                    (Phase::Dead, _) => {}
                }
            }
            Event::Closed(connection, reason) => {
                let old_phase = connection.phase.replace(Phase::Dead);
                connection.shutdown(libc::SHUT_RDWR);
                connection.reservation.set(None);
                self.connections.remove(&connection.conn.slot);
                self.peer_count -= usize::from(connection.is_peer);
                if let Some(index) =
                    self.evicted_conns.iter().position(|conn| *conn == connection.conn)
                {
                    self.evicted_conns.swap_remove(index);
                } else if !connection.is_peer {
                    self.clients.remove(connection.conn);
                }
                self.free_slots.push(connection.conn.slot);
                if old_phase == Phase::Open {
                    stage_group.on_net(
                        now,
                        NetEvent::Closed { conn: connection.conn, reason },
                        self,
                    );
                }
            }
            Event::Datagrams(socket) => {
                let mut received_datagrams = std::mem::take(&mut self.received_datagrams);
                self.datagrams.receive(socket, &mut received_datagrams);
                if !received_datagrams.is_empty() {
                    let listener_id = self.datagrams.listener(socket);
                    stage_group.on_net(
                        now,
                        NetEvent::Datagrams {
                            listener: listener_id,
                            datagrams: &received_datagrams,
                        },
                        self,
                    );
                }
                received_datagrams.clear();
                self.received_datagrams = received_datagrams;
            }
            Event::Disk(event) => {
                self.disk_pending.set(self.disk_pending.get() - 1);
                stage_group.on_disk(now, event, self);
            }
        }
    }

    fn add_client<S: StageGroup>(&mut self, now: Nanos, client: NewClient, stage_group: &mut S) {
        let NewClient { listener, fd, from, reservation } = client;
        self.evict_if_full(now, stage_group);
        // SAFETY: the descriptor is a connected socket without another owner.
        let Some(conn) = self.insert(unsafe { TcpStream::from_raw_fd(fd.into_raw_fd()) }, false)
        else {
            return;
        };
        self.connections[&conn.slot].reservation.set(Some(reservation));
        self.clients.insert(conn, from.ip());
        self.counters.accepted.add(1);
        stage_group.on_net(now, NetEvent::Accepted { conn, listener, from, identity: None }, self);
    }

    fn await_datagrams(&self, socket: usize) {
        // SAFETY: the socket stays open during the borrow.
        let duplicate =
            unsafe { BorrowedFd::borrow_raw(self.datagrams.fd(socket)) }.try_clone_to_owned();
        if let Ok(duplicate) = duplicate {
            // SAFETY: this descriptor has no other owner.
            let duplicate = unsafe { UdpSocket::from_raw_fd(duplicate.into_raw_fd()) };
            spawn_local(watch_datagrams(socket, duplicate, self.queue.clone())).detach();
        }
    }

    fn client_count(&self) -> usize {
        self.connections.len() - self.peer_count - self.evicted_conns.len()
    }

    /// Evicts a client if the table is full.
    fn evict_if_full<S: StageGroup>(&mut self, now: Nanos, stage_group: &mut S) {
        if self.client_count() < self.balancer.connections_max()
            || self.evicted_conns.len() >= EVICTED_MAX
        {
            return;
        }
        let Some(conn) = self.clients.evict() else { return };
        self.counters.accepts_rejected.add(1);
        self.evicted_conns.push(conn);
        let connection = self.connections[&conn.slot].clone();
        connection.reservation.set(None);
        connection.shutdown(libc::SHUT_RDWR);
        if let Some(buffer) = connection.paused_input.take() {
            connection.return_buffer(buffer);
        }
        if connection.phase.replace(Phase::Dead) == Phase::Open {
            stage_group.on_net(now, NetEvent::Closed { conn, reason: CloseReason::Broken }, self);
        }
    }

    fn insert(&mut self, stream: TcpStream, is_peer: bool) -> Option<ConnId> {
        let (count, max) = match is_peer {
            true => (self.peer_count, PEERS_MAX),
            false => (self.client_count(), self.balancer.connections_max()),
        };
        if count >= max {
            self.counters.accepts_rejected.add(1);
            return None;
        }
        // SAFETY: the stream owns the descriptor and outlives this borrow.
        let fd = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
        socket::set_nodelay(fd);
        if !is_peer {
            socket::limit_unsent(fd);
        }
        let slot = self.free_slots.pop().unwrap_or(self.connections.len() as u32);
        self.generation = self.generation.wrapping_add(1);
        let conn = ConnId { slot, generation: self.generation };
        let connection = Rc::new(Connection {
            conn,
            stream: RefCell::new(stream),
            is_peer,
            reservation: Cell::new(None),
            phase: Cell::new(Phase::Open),
            is_paused: Cell::new(false),
            is_sending: Cell::new(false),
            paused_input: RefCell::default(),
            returned_buffer: RefCell::default(),
            reader_waker: RefCell::default(),
        });
        self.connections.insert(slot, connection.clone());
        if is_peer {
            self.peer_count += 1;
            self.link_monitor.watch(conn, connection.borrow_fd());
        }
        spawn_local(receive(connection, self.queue.clone())).detach();
        Some(conn)
    }

    fn find(&self, conn: ConnId) -> Option<Rc<Connection>> {
        let connection = self.connections.get(&conn.slot)?;
        (connection.conn == conn && connection.phase.get() == Phase::Open)
            .then(|| connection.clone())
    }

    /// Runs a disk operation as a task, and queues its completion.
    fn spawn_disk_op(&self, work: impl Future<Output = DiskEvent> + 'static) {
        self.disk_pending.set(self.disk_pending.get() + 1);
        let queue = self.queue.clone();
        spawn_local(async move { queue.push(Event::Disk(work.await)) }).detach();
    }

    fn open_file(&self, file: File) -> impl Future<Output = io::Result<Rc<DmaFile>>> + use<> {
        let files = self.files.clone();
        let dir = self.dir.clone().expect("a loop that uses the disk has a data directory");
        async move {
            if let Some(handle) = files.borrow().get(&file) {
                return Ok(handle.clone());
            }
            // With `O_DSYNC`, a write completes only when its data is on stable storage.
            let mut options = OpenOptions::new();
            options.read(true).write(true).custom_flags(libc::O_DSYNC);
            let handle = Rc::new(options.dma_open(dir.path().join(file.to_string())).await?);
            // SAFETY: the file stays open during the borrow. The duplicate refers to the same open
            // file description, so the lock that is taken through it lasts until all pending I/O on
            // the file has completed.
            let duplicate =
                unsafe { BorrowedFd::borrow_raw(handle.as_raw_fd()) }.try_clone_to_owned()?;
            late_writes::lock_for_writing(&duplicate.into())?;
            files.borrow_mut().insert(file, handle.clone());
            Ok(handle)
        }
    }
}

impl Net for Executor {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        let Some(connection) = self.find(conn) else { return };
        assert!(!connection.is_sending.replace(true), "a send is already in flight");
        let queue = self.queue.clone();
        spawn_local(async move {
            let mut sent_bytes = 0;
            let result = loop {
                if sent_bytes == buffer.len() {
                    break Ok(());
                }
                let write = poll_fn(|cx| {
                    AsyncWrite::poll_write(
                        Pin::new(&mut *connection.stream.borrow_mut()),
                        cx,
                        &buffer[sent_bytes..],
                    )
                });
                match write.await {
                    Ok(0) => break Err(io::ErrorKind::WriteZero.into()),
                    Ok(n) => sent_bytes += n,
                    Err(e) => break Err(e),
                }
            };
            queue.push(Event::Sent(connection, buffer, result));
        })
        .detach();
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        let Some(connection) = self.find(conn) else { return };
        connection.is_paused.set(paused);
        if !paused && connection.paused_input.borrow().is_some() {
            self.queue.push(Event::Resumed(connection));
        }
    }

    fn mark_authenticated(&mut self, conn: ConnId) {
        self.clients.mark_authenticated(conn);
    }

    fn abort(&mut self, conn: ConnId) {
        self.find(conn).into_iter().for_each(|connection| connection.shutdown(libc::SHUT_RDWR));
        self.close(conn);
    }

    fn close(&mut self, conn: ConnId) {
        let Some(connection) = self.find(conn) else { return };
        connection.phase.set(Phase::Closing);
        let paused_input = connection.paused_input.borrow_mut().take();
        paused_input.into_iter().for_each(|buffer| connection.return_buffer(buffer));
        if !connection.is_sending.get() {
            connection.close_gracefully();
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
