//! The same ports on a glommio executor. A task per connection reads, a task per request writes, and one task drives the station.
//! That task never waits inside a station's call.
//!
//! This runtime is smaller than the ring and slower: bytes are copied once more, and every request is a task. An idle connection
//! has a receive buffer here, and `Setup::buffers` has no effect.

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
use quorate_base::ports::{self, Datagrams, DiskEvent, Ended, File, Net, NetEvent, Turn};
use quorate_base::{ConnId, Nanos};
use quorate_observe::LoopCounters;
use quorate_pipeline::station::{Ports, Station};

use crate::bell::Doorbell;
use crate::client_table::{ClientTable, EVICTED_MAX};
use crate::datagrams::DatagramSockets;
use crate::dir::Dir;
use crate::link_watch::LinkWatch;
use crate::round::Round;
use crate::setup::{PEERS_MAX, Setup};
use crate::slow::Slow;
use crate::{clock, late_writes, socket};

const BUFFER: usize = 16 << 10;
const TURNS: usize = 8;
const LINGER: Duration = Duration::from_secs(2);
const FAREWELL: Duration = Duration::from_millis(500);
const ACCEPT_REST: Duration = Duration::from_millis(100);

/// The executor's registered buffers, for direct files.
const IO_MEMORY: usize = 1 << 20;

/// Events for the task that drives the station.
enum Event {
    Accepted(ports::Listener, TcpStream),
    Dialled(u64, io::Result<TcpStream>),
    Bytes(Rc<Talk>, Vec<u8>),
    Resumed(Rc<Talk>),
    Sent(Rc<Talk>, Vec<u8>, io::Result<()>),
    Ended(Rc<Talk>, Ended),
    Disk(DiskEvent),
    /// Datagrams have arrived at the socket with this number.
    Datagrams(usize),
}

#[derive(Default)]
struct Queue {
    events: RefCell<VecDeque<Event>>,
    waker: RefCell<Option<Waker>>,
}

impl Queue {
    fn push(&self, event: Event) {
        self.events.borrow_mut().push_back(event);
        self.waker.take().into_iter().for_each(Waker::wake);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// Closed by the station; queued bytes are still sent.
    Closing,
    Dead,
}

/// A connection.
struct Talk {
    conn: ConnId,
    stream: RefCell<TcpStream>,
    /// The connection is with another node.
    is_peer: bool,
    phase: Cell<Phase>,
    paused: Cell<bool>,
    sending: Cell<bool>,
    /// Bytes that came during a pause. The reader waits for this buffer.
    held: RefCell<Option<Vec<u8>>>,
    /// Returned to the reader once the station has read its bytes.
    seen: RefCell<Option<Vec<u8>>>,
    reader: RefCell<Option<Waker>>,
}

impl Talk {
    fn shutdown(&self, how: libc::c_int) {
        socket::shutdown(self.borrowed(), how);
    }

    fn borrowed(&self) -> BorrowedFd<'_> {
        // SAFETY: the stream owns the descriptor, is never replaced, and outlives this borrow.
        unsafe { BorrowedFd::borrow_raw(self.stream.borrow().as_raw_fd()) }
    }

    fn give_back(&self, buffer: Vec<u8>) {
        *self.seen.borrow_mut() = Some(buffer);
        if let Some(waker) = self.reader.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Ends a connection that has nothing more to send.
    fn part(self: &Rc<Self>) {
        self.shutdown(libc::SHUT_WR);
        let talk = self.clone();
        spawn_local(async move {
            timer::sleep(LINGER).await;
            talk.phase.set(Phase::Dead);
            talk.shutdown(libc::SHUT_RDWR);
        })
        .detach();
    }
}

/// The ports of a station on this executor.
struct Executor {
    queue: Rc<Queue>,
    datagrams: DatagramSockets,
    /// Datagrams that have just arrived at one of these sockets.
    come: Datagrams,
    talks: HashMap<u32, Rc<Talk>>,
    free: Vec<u32>,
    generation: u32,
    /// Connections with other nodes.
    link_watch: LinkWatch,
    peers: usize,
    clients: ClientTable,
    /// Evicted connections whose readers have not ended yet.
    evicted: Vec<ConnId>,
    connections_max: usize,
    dial_limit: Duration,
    dir: Option<Arc<Dir>>,
    slow: Option<Slow>,
    files: Rc<RefCell<HashMap<File, Rc<DmaFile>>>>,
    disk_pending: Rc<Cell<u64>>,
    counters: Arc<LoopCounters>,
}

/// Runs a station on this thread until it is done.
pub fn run<S: Station>(setup: Setup, station: S) -> io::Result<S> {
    let builder = LocalExecutorBuilder::new(Placement::Unbound).io_memory(IO_MEMORY);
    let executor = builder.make().map_err(|e| io::Error::other(e.to_string()))?;
    executor.run(drive(setup, station))
}

async fn drive<S: Station>(setup: Setup, mut station: S) -> io::Result<S> {
    let slow = match &setup.dir {
        Some(dir) => Some(Slow::start(dir.clone(), setup.bell.clone())?),
        None => None,
    };
    let mut ports = Executor {
        queue: Rc::default(),
        datagrams: DatagramSockets::new(setup.datagrams),
        come: Datagrams::default(),
        talks: HashMap::new(),
        free: Vec::new(),
        generation: 0,
        link_watch: LinkWatch::default(),
        peers: 0,
        clients: ClientTable::new(setup.connections_max),
        evicted: Vec::new(),
        connections_max: setup.connections_max,
        dial_limit: Duration::from_nanos(setup.dial_limit.0),
        dir: setup.dir,
        slow,
        files: Rc::default(),
        disk_pending: Rc::default(),
        counters: setup.counters,
    };
    for (at, listener) in setup.listeners {
        spawn_local(accept(at, listener, ports.queue.clone())).detach();
    }
    (0..ports.datagrams.len()).for_each(|socket| ports.await_datagrams(socket));
    let (bell, mut stopping, mut round) = (setup.bell, false, Round::default());
    loop {
        if bell.wake() {
            station.on_bell();
        }
        let now = ports.take_in(&mut station);
        round.begin(now);
        if !stopping && bell.is_stopping() {
            stopping = true;
            station.on_stop(now);
        }
        let mut turn = Turn::IDLE;
        for _ in 0..TURNS {
            turn = station.turn(now, &mut ports);
            if !turn.again || round.is_over() {
                break;
            }
        }
        round.end(&ports.counters, &station);
        if station.is_done() {
            break;
        }
        ports.counters.rounds.add(1);
        ports.counters.connections.set(ports.talks.len() as u64);
        ports.counters.disk_pending.set(ports.disk_pending.get());
        if turn.again {
            future::yield_now().await;
        } else {
            park(&bell, &ports.queue, turn.deadline.min(ports.link_watch.due())).await;
            ports.counters.parks.add(1);
        }
    }
    let until = clock::now().plus(Nanos(FAREWELL.as_nanos() as u64));
    while clock::now() < until
        && (ports.disk_pending.get() > 0 || ports.talks.values().any(|talk| talk.sending.get()))
    {
        timer::sleep(Duration::from_millis(1)).await;
        ports.take_in(&mut station);
    }
    Ok(station)
}

/// Waits for an event, the doorbell or the deadline.
async fn park(bell: &Arc<Doorbell>, queue: &Queue, deadline: Nanos) {
    let woken = poll_fn(|cx| {
        if !queue.events.borrow().is_empty() {
            return Poll::Ready(());
        }
        bell.set_waker(cx.waker().clone());
        if !bell.sleep() {
            return Poll::Ready(());
        }
        *queue.waker.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    });
    if deadline == Nanos::MAX {
        return woken.await;
    }
    let late = async {
        timer::sleep(Duration::from_nanos(deadline.since(clock::now()).0)).await;
    };
    woken.or(late).await;
}

async fn accept(at: ports::Listener, listener: TcpListener, queue: Rc<Queue>) {
    // SAFETY: the descriptor is a listening socket without another owner.
    let listener = unsafe { Listener::from_raw_fd(listener.into_raw_fd()) };
    loop {
        match listener.accept().await {
            Ok(stream) => queue.push(Event::Accepted(at, stream)),
            Err(_) => timer::sleep(ACCEPT_REST).await, // For example, too many files are open.
        }
    }
}

/// Reports that datagrams have arrived, and waits until they are taken.
async fn peek(number: usize, socket: UdpSocket, queue: Rc<Queue>) {
    loop {
        if socket.peek_from(&mut [0]).await.is_err() {
            timer::sleep(ACCEPT_REST).await;
        }
        queue.push(Event::Datagrams(number));
        while !queue.events.borrow().is_empty() {
            future::yield_now().await;
        }
    }
}

async fn receive(talk: Rc<Talk>, queue: Rc<Queue>) {
    let mut buffer = vec![0; BUFFER];
    let why = loop {
        buffer.resize(BUFFER, 0);
        let read = poll_fn(|cx| Pin::new(&mut *talk.stream.borrow_mut()).poll_read(cx, &mut buffer)).await;
        match read {
            Ok(0) => break Ended::Closed,
            Ok(_) if talk.phase.get() == Phase::Closing => {}
            Ok(len) => {
                buffer.truncate(len);
                queue.push(Event::Bytes(talk.clone(), buffer));
                buffer = poll_fn(|cx| {
                    *talk.reader.borrow_mut() = Some(cx.waker().clone());
                    talk.seen.borrow_mut().take().map_or(Poll::Pending, Poll::Ready)
                })
                .await;
            }
            Err(e) => break reason(&e),
        }
    };
    queue.push(Event::Ended(talk, why));
}

/// A reset or a broken pipe comes from the peer's kernel: the process is gone.
fn reason(why: &io::Error) -> Ended {
    match why.kind() {
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Ended::Closed,
        io::ErrorKind::ConnectionRefused => Ended::Refused,
        _ => Ended::Broken,
    }
}

impl Ports for Executor {
    fn wall_ms(&self) -> u64 {
        clock::wall_ms()
    }
}

impl Executor {
    fn take_in<S: Station>(&mut self, station: &mut S) -> Nanos {
        let now = clock::now();
        let count = self.queue.events.borrow().len();
        for _ in 0..count {
            let event = self.queue.events.borrow_mut().pop_front().expect("counted");
            self.on_event(now, event, station);
        }
        while let Some(event) = self.slow.as_mut().and_then(Slow::poll) {
            station.on_disk(now, event, self);
        }
        let talk = |conn: ConnId| self.talks.get(&conn.slot).filter(|talk| talk.conn == conn);
        self.link_watch.look(now, |conn| talk(conn).map(|talk| talk.borrowed()));
        now
    }

    fn on_event<S: Station>(&mut self, now: Nanos, event: Event, station: &mut S) {
        match event {
            Event::Accepted(at, stream) => {
                let Ok(from) = stream.peer_addr() else { return };
                let is_peer = at == ports::Listener::PEERS;
                if !is_peer {
                    self.make_room(now, station);
                }
                if let Some(conn) = self.insert(stream, is_peer) {
                    if !is_peer {
                        self.clients.insert(conn, from.ip());
                    }
                    self.counters.accepted.add(1);
                    station.on_net(now, NetEvent::Accepted { conn, at, from, by: None }, self);
                }
            }
            Event::Dialled(token, dialled) => {
                let why = dialled.as_ref().err().map_or(Ended::Broken, reason);
                let event = match dialled.ok().and_then(|stream| self.insert(stream, true)) {
                    Some(conn) => NetEvent::Dialled { token, conn, by: None },
                    None => NetEvent::DialFailed { token, why },
                };
                station.on_net(now, event, self);
            }
            Event::Bytes(talk, buffer) if talk.phase.get() == Phase::Open => {
                if talk.paused.get() {
                    *talk.held.borrow_mut() = Some(buffer);
                    return;
                }
                self.counters.bytes_in.add(buffer.len() as u64);
                station.on_net(now, NetEvent::Bytes { conn: talk.conn, bytes: &buffer }, self);
                talk.give_back(buffer);
            }
            Event::Bytes(talk, buffer) => talk.give_back(buffer),
            Event::Resumed(talk) => {
                let held = talk.held.borrow_mut().take();
                if let Some(buffer) = held {
                    self.on_event(now, Event::Bytes(talk, buffer), station);
                }
            }
            Event::Sent(talk, mut buffer, sent) => {
                talk.sending.set(false);
                match (talk.phase.get(), sent) {
                    (Phase::Open, Ok(())) => {
                        self.counters.bytes_out.add(buffer.len() as u64);
                        buffer.clear();
                        station.on_net(now, NetEvent::Sent { conn: talk.conn, buffer }, self);
                    }
                    // The reader then notices the end, and reports it.
                    (Phase::Open, Err(_)) => talk.shutdown(libc::SHUT_RDWR),
                    (Phase::Closing, _) => talk.part(),
                    (Phase::Dead, _) => {}
                }
            }
            Event::Ended(talk, why) => {
                let was = talk.phase.replace(Phase::Dead);
                talk.shutdown(libc::SHUT_RDWR);
                self.talks.remove(&talk.conn.slot);
                self.peers -= usize::from(talk.is_peer);
                if let Some(at) = self.evicted.iter().position(|conn| *conn == talk.conn) {
                    self.evicted.swap_remove(at);
                } else if !talk.is_peer {
                    self.clients.remove(talk.conn);
                }
                self.free.push(talk.conn.slot);
                if was == Phase::Open {
                    station.on_net(now, NetEvent::Ended { conn: talk.conn, why }, self);
                }
            }
            Event::Datagrams(socket) => {
                let mut come = std::mem::take(&mut self.come);
                self.datagrams.receive(socket, &mut come);
                if !come.is_empty() {
                    let at = self.datagrams.name(socket);
                    station.on_net(now, NetEvent::Datagrams { at, all: &come }, self);
                }
                come.clear();
                self.come = come;
            }
            Event::Disk(event) => {
                self.disk_pending.set(self.disk_pending.get() - 1);
                station.on_disk(now, event, self);
            }
        }
    }

    fn await_datagrams(&self, socket: usize) {
        // SAFETY: the socket stays open during the borrow.
        let same = unsafe { BorrowedFd::borrow_raw(self.datagrams.fd(socket)) }.try_clone_to_owned();
        if let Ok(same) = same {
            // SAFETY: this descriptor has no other owner.
            let same = unsafe { UdpSocket::from_raw_fd(same.into_raw_fd()) };
            spawn_local(peek(socket, same, self.queue.clone())).detach();
        }
    }

    fn client_count(&self) -> usize {
        self.talks.len() - self.peers - self.evicted.len()
    }

    /// Evicts a client if the table is full.
    fn make_room<S: Station>(&mut self, now: Nanos, station: &mut S) {
        if self.client_count() < self.connections_max || self.evicted.len() >= EVICTED_MAX {
            return;
        }
        let Some(conn) = self.clients.evict() else { return };
        self.counters.accepts_refused.add(1);
        self.evicted.push(conn);
        let talk = self.talks[&conn.slot].clone();
        talk.shutdown(libc::SHUT_RDWR);
        if let Some(buffer) = talk.held.take() {
            talk.give_back(buffer);
        }
        if talk.phase.replace(Phase::Dead) == Phase::Open {
            station.on_net(now, NetEvent::Ended { conn, why: Ended::Broken }, self);
        }
    }

    fn insert(&mut self, stream: TcpStream, is_peer: bool) -> Option<ConnId> {
        let (count, max) = match is_peer {
            true => (self.peers, PEERS_MAX),
            false => (self.client_count(), self.connections_max),
        };
        if count >= max {
            self.counters.accepts_refused.add(1);
            return None;
        }
        // SAFETY: the stream owns the descriptor and outlives this borrow.
        let fd = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
        socket::no_delay(fd);
        if !is_peer {
            socket::hold_little(fd);
        }
        let slot = self.free.pop().unwrap_or(self.talks.len() as u32);
        self.generation = self.generation.wrapping_add(1);
        let conn = ConnId { slot, generation: self.generation };
        let talk = Rc::new(Talk {
            conn,
            stream: RefCell::new(stream),
            is_peer,
            phase: Cell::new(Phase::Open),
            paused: Cell::new(false),
            sending: Cell::new(false),
            held: RefCell::default(),
            seen: RefCell::default(),
            reader: RefCell::default(),
        });
        self.talks.insert(slot, talk.clone());
        if is_peer {
            self.peers += 1;
            self.link_watch.watch(conn, talk.borrowed());
        }
        spawn_local(receive(talk, self.queue.clone())).detach();
        Some(conn)
    }

    fn find(&self, conn: ConnId) -> Option<Rc<Talk>> {
        let talk = self.talks.get(&conn.slot)?;
        (talk.conn == conn && talk.phase.get() == Phase::Open).then(|| talk.clone())
    }

    /// Runs a disk operation as a task, and queues its completion.
    fn operate(&self, work: impl Future<Output = DiskEvent> + 'static) {
        self.disk_pending.set(self.disk_pending.get() + 1);
        let queue = self.queue.clone();
        spawn_local(async move { queue.push(Event::Disk(work.await)) }).detach();
    }

    fn opener(&self, file: File) -> impl Future<Output = io::Result<Rc<DmaFile>>> + use<> {
        let (files, dir) =
            (self.files.clone(), self.dir.clone().expect("a station with a disk has a directory"));
        async move {
            if let Some(open) = files.borrow().get(&file) {
                return Ok(open.clone());
            }
            // With O_DSYNC a write completes when it is on stable media.
            let mut options = OpenOptions::new();
            options.read(true).write(true).custom_flags(libc::O_DSYNC);
            let open = Rc::new(options.dma_open(dir.path().join(file.to_string())).await?);
            // SAFETY: the file stays open during the borrow. The kernel treats a duplicate as the same open file, so pending
            // requests keep its lock.
            let same = unsafe { BorrowedFd::borrow_raw(open.as_raw_fd()) }.try_clone_to_owned()?;
            late_writes::announce(&same.into())?;
            files.borrow_mut().insert(file, open.clone());
            Ok(open)
        }
    }
}

impl Net for Executor {
    fn send(&mut self, conn: ConnId, buffer: Vec<u8>) {
        let Some(talk) = self.find(conn) else { return };
        assert!(!talk.sending.replace(true), "a second send before the first came back");
        let queue = self.queue.clone();
        spawn_local(async move {
            let mut sent = 0;
            let result = loop {
                if sent == buffer.len() {
                    break Ok(());
                }
                let part = poll_fn(|cx| {
                    AsyncWrite::poll_write(Pin::new(&mut *talk.stream.borrow_mut()), cx, &buffer[sent..])
                });
                match part.await {
                    Ok(0) => break Err(io::ErrorKind::WriteZero.into()),
                    Ok(n) => sent += n,
                    Err(e) => break Err(e),
                }
            };
            queue.push(Event::Sent(talk, buffer, result));
        })
        .detach();
    }

    fn pause(&mut self, conn: ConnId, paused: bool) {
        let Some(talk) = self.find(conn) else { return };
        talk.paused.set(paused);
        if !paused && talk.held.borrow().is_some() {
            self.queue.push(Event::Resumed(talk));
        }
    }

    fn mark_authenticated(&mut self, conn: ConnId) {
        self.clients.mark_authenticated(conn);
    }

    fn abort(&mut self, conn: ConnId) {
        self.find(conn).into_iter().for_each(|talk| talk.shutdown(libc::SHUT_RDWR));
        self.close(conn);
    }

    fn close(&mut self, conn: ConnId) {
        let Some(talk) = self.find(conn) else { return };
        talk.phase.set(Phase::Closing);
        let held = talk.held.borrow_mut().take();
        held.into_iter().for_each(|buffer| talk.give_back(buffer));
        if !talk.sending.get() {
            talk.part();
        }
    }

    fn dial(&mut self, token: u64, to: SocketAddr) {
        let (queue, limit) = (self.queue.clone(), self.dial_limit);
        spawn_local(async move {
            let dialled = TcpStream::connect_timeout(to, limit).await.map_err(io::Error::from);
            queue.push(Event::Dialled(token, dialled));
        })
        .detach();
    }

    fn send_datagrams(&mut self, by: ports::Listener, all: &Datagrams) {
        if let Ok(Some(made)) = self.datagrams.send(by, all) {
            self.await_datagrams(made);
        }
    }
}
