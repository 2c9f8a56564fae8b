//! The event loop: serves sockets, files and the doorbell of one thread through io_uring or epoll.
//!
//! In each round it takes in completions, runs the station's turns, submits the new requests, and sleeps if there is nothing more
//! to do.

mod disk;
mod net;
mod sockets;

use std::collections::VecDeque;
use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use quorate_base::ports::{Datagrams, DiskEvent, Ended, Listener, NetEvent, Turn};
use quorate_base::{ConnId, Nanos};
use quorate_observe::LoopCounters;
use quorate_pipeline::station::{Ports, Station};
use sockets::{Phase, Sockets};

use crate::bell::Doorbell;
use crate::clock;
use crate::datagrams::DatagramSockets;
use crate::kernel::{Buffers, Done, Kernel, Kind, Open};
use crate::link_watch::LinkWatch;
use crate::round::Round;
use crate::setup::Setup;
use crate::slow::Slow;

/// The maximum number of turns in a row before the loop polls for events.
const TURNS: usize = 8;

/// After this many rounds in a row that brought only keep-alives, the loop lets these gather: thousands of idle clients then cost
/// a few hundred rounds a second. Requests and timers wait for at most `GATHER`.
const QUIET_ROUNDS: u32 = 16;
const GATHER: Nanos = Nanos(4_000_000);
const GATHER_MAX: usize = 64;

/// The time limit for the last sends of a finished station.
const FAREWELL: Nanos = Nanos(500_000_000);

/// An event that did not come from the kernel.
enum Ready {
    Sent(ConnId, Vec<u8>),
    DialFailed(u64),
    Resumed(ConnId),
    Release(u32),
    Disk(DiskEvent),
}

/// The ports of a station on this loop.
pub struct EventLoop {
    /// The first field, so that it is dropped before the memory that the kernel uses.
    kernel: Box<dyn Kernel>,
    sockets: Sockets,
    files: Option<disk::Files>,
    disk_pending: u64,
    listeners: Vec<(Listener, TcpListener)>,
    datagrams: DatagramSockets,
    /// Datagrams that have just arrived at one of these sockets.
    come: Datagrams,
    /// Closed connections, and when they are cut. The delay is always the same, so these are in order.
    lingering: VecDeque<(Nanos, ConnId)>,
    /// Dials, and when they time out; also in order.
    dialling: VecDeque<(Nanos, ConnId)>,
    /// Connections with other nodes.
    link_watch: LinkWatch,
    /// Listeners that failed, and when to try again.
    resting: Vec<(Nanos, usize)>,
    ready: VecDeque<Ready>,
    /// A connection was closed while a send is under way. Its completion must wake the loop, which then ends the connection.
    parting: bool,
    dial_limit: Nanos,
    bell: Arc<Doorbell>,
    counters: Arc<LoopCounters>,
}

impl Ports for EventLoop {
    fn wall_ms(&self) -> u64 {
        clock::wall_ms()
    }
}

/// Runs a station on this thread until it is done.
pub fn run<S: Station>(open: Open, setup: Setup, mut station: S) -> io::Result<S> {
    // In this order, the kernel is dropped before the memory that it uses.
    let (mut buffers, mut this) = EventLoop::new(open, setup)?;
    this.serve(&mut buffers, &mut station);
    this.part(&mut buffers, &mut station);
    Ok(station)
}

impl EventLoop {
    fn new(open: Open, setup: Setup) -> io::Result<(Buffers, EventLoop)> {
        let (buffers, kernel) = open(&setup)?;
        let files = match setup.dir {
            Some(dir) => Some(disk::Files::new(dir.clone(), Slow::start(dir, setup.bell.clone())?)),
            None => None,
        };
        setup.counters.connections_max.set(setup.connections_max as u64);
        let mut this = EventLoop {
            kernel,
            sockets: Sockets::new(setup.connections_max),
            files,
            disk_pending: 0,
            listeners: setup.listeners,
            datagrams: DatagramSockets::new(setup.datagrams),
            come: Datagrams::default(),
            lingering: VecDeque::new(),
            dialling: VecDeque::new(),
            link_watch: LinkWatch::default(),
            resting: Vec::new(),
            ready: VecDeque::new(),
            parting: false,
            dial_limit: setup.dial_limit,
            bell: setup.bell,
            counters: setup.counters,
        };
        (0..this.listeners.len()).for_each(|listener| this.start_accept(listener));
        (0..this.datagrams.len()).for_each(|socket| this.await_datagrams(socket));
        Ok((buffers, this))
    }

    fn serve<S: Station>(&mut self, buffers: &mut Buffers, station: &mut S) {
        let (mut done, mut stopping) = (Vec::new(), false);
        let (mut quiet, mut before, mut round) = (0, Nanos(0), Round::default());
        loop {
            if self.bell.wake() {
                station.on_bell();
            }
            let now = self.take_in(&mut done, buffers, station);
            // If keep-alives are rare, they are answered at once: to let them gather would save nothing.
            let often = now.since(before) < GATHER;
            before = now;
            round.begin(now);
            if !stopping && self.bell.is_stopping() {
                stopping = true;
                station.on_stop(now);
            }
            let mut turn = Turn::IDLE;
            for _ in 0..TURNS {
                turn = station.turn(now, self);
                if !turn.again || round.is_over() {
                    break;
                }
            }
            self.start_writes();
            round.end(&self.counters, station);
            if station.is_done() {
                return;
            }
            self.counters.rounds.add(1);
            self.counters.connections.set(self.sockets.in_use() as u64);
            self.counters.disk_pending.set(self.disk_pending);
            let deadline = turn.deadline.min(self.next_time());
            let idle = !turn.again && self.ready.is_empty();
            quiet = if station.is_quiet() && (often || quiet >= QUIET_ROUNDS) { quiet + 1 } else { 0 };
            if idle && self.bell.sleep() {
                let wait = if deadline == Nanos::MAX { deadline } else { deadline.since(now) };
                if quiet >= QUIET_ROUNDS && self.sockets.in_use() > GATHER_MAX && wait > Nanos(0) {
                    self.kernel.gather(GATHER_MAX, GATHER);
                } else if std::mem::take(&mut self.parting) || station.awaits_sent() {
                    self.kernel.park(wait);
                } else {
                    self.kernel.park_past_prompt(wait);
                }
            } else {
                self.kernel.submit();
            }
        }
    }

    /// Handles all events since the last round. Returns the time of this round.
    fn take_in<S: Station>(&mut self, done: &mut Vec<Done>, buffers: &mut Buffers, station: &mut S) -> Nanos {
        let now = clock::now();
        self.kernel.reap(buffers, done);
        for done in done.drain(..) {
            match done.kind {
                Kind::Ignored | Kind::Bell => {}
                Kind::Accept => self.on_accept(now, done, station),
                Kind::Receive => self.on_receive(now, done, buffers, station),
                Kind::Send => self.on_send(now, done, station),
                Kind::Connect => self.on_connect(now, done, station),
                Kind::Disk => self.on_disk(now, done, station),
                Kind::Datagrams => self.on_datagrams(now, done, station),
            }
        }
        for _ in 0..self.ready.len() {
            match self.ready.pop_front().expect("counted") {
                Ready::Sent(conn, buffer) => station.on_net(now, NetEvent::Sent { conn, buffer }, self),
                Ready::DialFailed(token) => {
                    station.on_net(now, NetEvent::DialFailed { token, why: Ended::Broken }, self);
                }
                Ready::Resumed(conn) => self.on_resumed(now, conn, station),
                Ready::Release(slot) => self.release_if_done(slot),
                Ready::Disk(event) => station.on_disk(now, event, self),
            }
        }
        while let Some(event) = self.files.as_mut().and_then(|files| files.slow.poll()) {
            station.on_disk(now, event, self);
        }
        self.on_time(now);
        now
    }

    /// After the station's end: sends what is queued, within a time limit. Then the kernel releases all memory.
    fn part<S: Station>(&mut self, buffers: &mut Buffers, station: &mut S) {
        let (until, mut done) = (clock::now().plus(FAREWELL), Vec::new());
        loop {
            self.bell.wake();
            self.take_in(&mut done, buffers, station);
            let sending = self.sockets.all().any(|(_, s)| s.sending && s.phase != Phase::Dead);
            let left = until.since(clock::now());
            if left.0 == 0 || !sending && self.disk_pending == 0 {
                break;
            }
            self.start_writes();
            if self.bell.sleep() { self.kernel.park(left) } else { self.kernel.submit() }
        }
        self.kernel.drain();
    }
}
