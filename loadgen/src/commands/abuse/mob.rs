//! The crowd: misbehaving connections, all in one thread. Connections that the server ends are replaced at the crowd's
//! pace, so that the load continues on a server that defends itself.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use quorate_base::Rng;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;

use super::Kind;
use super::words::Words;
use crate::clock::{Clock, MILLI, SECOND};
use crate::load::crowd::{Event, Settings, Talk};
use crate::plan::Plan;
use crate::wire::pipe::{Filled, Pipe};
use crate::wire::poll::{Poll, Ready};
use crate::words::Protocol;

const BUFFER: usize = 1 << 10;
/// A thread that is behind its schedule catches up on no more than this.
const BEHIND_MAX: u64 = 100 * MILLI;
/// Open files of this process besides its connections.
const FILES: usize = 100;

#[derive(Clone)]
pub struct Orders {
    pub kind: Kind,
    pub target: Protocol,
    pub servers: Vec<SocketAddr>,
    pub count: usize,
    /// Connections opened a second.
    pub pace: f64,
    pub seed: u64,
    pub settings: Settings,
    pub words: Words,
}

impl Orders {
    pub fn new(kind: Kind, count: usize, pace: f64, plan: &Plan) -> Orders {
        Orders {
            kind,
            target: plan.target,
            servers: plan.servers.clone(),
            count,
            pace,
            seed: plan.seed,
            settings: Settings { value: b"v".to_vec(), session_ms: 30_000, access: plan.access.clone() },
            words: Words::new(plan),
        }
    }
}

/// The crowd's actions and the servers' reactions.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Deeds {
    pub opened: u64,
    /// Connections that could not be opened.
    pub refused: u64,
    /// Connections that the servers ended.
    pub cut: u64,
    pub held_max: usize,
    pub held_at_end: usize,
    /// Requests that were answered, and those of them that were answered with an error.
    pub answers: u64,
    pub errors: u64,
    pub bytes_out: u64,
    pub bytes_in: u64,
}

/// Raises the limit of open files if the connections need that.
pub fn allow_files(connections: usize) -> Result<(), String> {
    let wanted = (connections + FILES) as u64;
    let limit = getrlimit(Resource::Nofile);
    if limit.current.is_none_or(|current| current >= wanted) {
        return Ok(());
    }
    let raised = Rlimit { current: Some(wanted), maximum: limit.maximum.map(|most| most.max(wanted)) };
    setrlimit(Resource::Nofile, raised).map_err(|_| {
        let most = limit.maximum.unwrap_or(0);
        format!("so many connections need {wanted} open files, {most} are allowed: `ulimit -Hn {wanted}`, or lower --crowd")
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Dialling,
    /// Reads what the server sends.
    Open,
    /// Never reads again.
    Deaf,
}

struct Stranger<T> {
    talk: T,
    pipe: Pipe,
    state: State,
    /// Sends a valid handshake first.
    polite: bool,
    /// The request that is sent byte by byte, and how much of it has been sent.
    script: Vec<u8>,
    sent: usize,
}

pub struct Mob<T> {
    orders: Orders,
    clock: Clock,
    poll: Poll,
    rng: Rng,
    places: Vec<Option<Stranger<T>>>,
    vacant: VecDeque<usize>,
    /// The connection that is closed next, for kinds in which each new connection replaces an old one.
    oldest: usize,
    next_dial: u64,
    /// The connection that sends a little more next; each does so once a second.
    drip: usize,
    next_drip: u64,
    dialled: u64,
    heard: Vec<Event>,
    deeds: Deeds,
}

impl<T: Talk> Mob<T> {
    /// Misbehaves until `gone` returns true.
    pub fn stay(orders: Orders, gone: impl Fn() -> bool) -> io::Result<Deeds> {
        let mut mob = Mob::<T> {
            clock: Clock::start(),
            poll: Poll::open()?,
            rng: Rng::new(orders.seed ^ 0x6d6f62),
            places: (0..orders.count).map(|_| None).collect(),
            vacant: (0..orders.count).collect(),
            oldest: 0,
            next_dial: 0,
            drip: 0,
            next_drip: 0,
            dialled: 0,
            heard: Vec::new(),
            deeds: Deeds::default(),
            orders,
        };
        let mut ready: Vec<Ready> = Vec::new();
        while !gone() {
            mob.on_time();
            let until = mob.next_dial.min(mob.next_drip).min(mob.clock.now() + 20 * MILLI);
            mob.poll.wait(Some(until.saturating_sub(mob.clock.now())), &mut ready)?;
            // A slot freed here is not reused before the next turn, so no event reaches the wrong connection.
            ready.drain(..).for_each(|event| mob.on_ready(event));
        }
        mob.deeds.held_at_end = mob.held();
        (0..mob.places.len()).for_each(|at| mob.leave(at));
        Ok(mob.deeds)
    }

    fn held(&self) -> usize {
        self.places.len() - self.vacant.len()
    }

    fn on_time(&mut self) {
        let now = self.clock.now();
        let every = (SECOND as f64 / self.orders.pace) as u64;
        self.next_dial = self.next_dial.max(now.saturating_sub(BEHIND_MAX));
        while self.next_dial <= now {
            self.next_dial += every;
            self.dial();
        }
        if !matches!(self.orders.kind, Kind::Slow | Kind::Deaf) {
            self.next_drip = u64::MAX;
            return;
        }
        self.next_drip = self.next_drip.max(now.saturating_sub(BEHIND_MAX));
        while self.next_drip <= now {
            self.next_drip += SECOND / self.places.len() as u64;
            self.drip = (self.drip + 1) % self.places.len();
            self.say_more(self.drip);
        }
    }

    fn dial(&mut self) {
        let makes_room = matches!(self.orders.kind, Kind::Frames | Kind::Flood);
        if self.vacant.is_empty() && makes_room {
            self.leave(self.oldest);
            self.oldest = (self.oldest + 1) % self.places.len();
        }
        let Some(at) = self.vacant.pop_front() else { return };
        let server = self.orders.servers[self.dialled as usize % self.orders.servers.len()];
        let polite = self.dialled as usize / self.orders.servers.len() % 2 == 1;
        self.dialled += 1;
        let tls = self.orders.settings.access.tls.as_ref();
        let opened = Pipe::connect_sized(server, tls, BUFFER).and_then(|pipe| {
            self.poll.add(pipe.socket(), at, true)?;
            Ok(pipe)
        });
        match opened {
            Ok(pipe) => {
                let talk = T::new(&self.orders.settings);
                let state = State::Dialling;
                self.places[at] = Some(Stranger { talk, pipe, state, polite, script: Vec::new(), sent: 0 });
                self.deeds.held_max = self.deeds.held_max.max(self.held());
            }
            Err(_) => {
                self.deeds.refused += 1;
                self.vacant.push_back(at);
            }
        }
    }

    fn leave(&mut self, at: usize) {
        if let Some(stranger) = self.places[at].take() {
            self.deeds.bytes_out += stranger.pipe.bytes_out;
            self.deeds.bytes_in += stranger.pipe.bytes_in;
            self.vacant.push_back(at);
        }
    }

    fn on_ready(&mut self, event: Ready) {
        let at = event.token;
        let Some(stranger) = &mut self.places[at] else { return };
        match stranger.state {
            State::Dialling if stranger.pipe.connected().is_err() => {
                self.deeds.refused += 1;
                return self.leave(at);
            }
            State::Dialling => return self.begin(at),
            // Only the end of the connection is polled for.
            State::Deaf => {
                self.deeds.cut += 1;
                return self.leave(at);
            }
            State::Open => {}
        }
        if event.writable {
            self.flush(at);
        }
        if event.readable {
            self.hear(at);
        }
    }

    /// Sends the first bytes on an open connection.
    fn begin(&mut self, at: usize) {
        self.deeds.opened += 1;
        let Some(Stranger { talk, pipe, state, polite, script, .. }) = &mut self.places[at] else { return };
        *state = State::Open;
        let words = &self.orders.words;
        match self.orders.kind {
            Kind::Slow => {
                talk.hello(script);
                words.plain(talk, script);
                self.flush(at); // With TLS, its handshake goes first.
            }
            Kind::Idle | Kind::Flood if !*polite => {
                let _ = self.poll.modify(pipe.socket(), at, false);
            }
            Kind::Frames => {
                if *polite {
                    talk.hello(&mut pipe.out);
                }
                words.malformed(talk, &mut self.rng, &mut pipe.out);
                self.flush(at);
            }
            Kind::Idle | Kind::Flood | Kind::Deaf | Kind::Costly => {
                talk.hello(&mut pipe.out);
                self.flush(at);
            }
        }
        if self.orders.kind == Kind::Flood {
            self.leave(at);
        }
    }

    fn flush(&mut self, at: usize) {
        let Some(stranger) = &mut self.places[at] else { return };
        // A broken socket is handled by the next read.
        let sent = stranger.pipe.flush().unwrap_or(true);
        if stranger.state == State::Open {
            let _ = self.poll.modify(stranger.pipe.socket(), at, !sent);
        }
    }

    fn hear(&mut self, at: usize) {
        let Some(stranger) = &mut self.places[at] else { return };
        match stranger.pipe.fill() {
            Ok(Filled::Some) if matches!(self.orders.kind, Kind::Slow | Kind::Frames) => {
                let count = stranger.pipe.both().0.len();
                stranger.pipe.consume(count);
            }
            Ok(Filled::Some) => self.answer(at),
            Ok(Filled::Nothing) => {}
            Ok(Filled::Closed) | Err(_) => {
                self.deeds.cut += 1;
                self.leave(at);
            }
        }
    }

    /// Handles the input, and sends the next request of this kind of crowd.
    fn answer(&mut self, at: usize) {
        let Some(Stranger { talk, pipe, state, .. }) = &mut self.places[at] else { return };
        let (input, out) = pipe.both();
        let Ok(taken) = talk.hear(input, out, &mut self.heard) else {
            self.heard.clear();
            self.deeds.cut += 1;
            return self.leave(at);
        };
        pipe.consume(taken);
        let mut deaf = false;
        for event in self.heard.drain(..) {
            if let Event::Done { code, .. } = event {
                self.deeds.answers += 1;
                self.deeds.errors += u64::from(code != 0);
            }
            match (self.orders.kind, event) {
                (Kind::Deaf, Event::Ready) => {
                    self.orders.words.watch(talk, &mut pipe.out);
                    deaf = true;
                }
                (Kind::Costly, Event::Ready | Event::Done { .. }) => {
                    self.orders.words.costly(talk, self.rng.next_u64(), &mut pipe.out);
                }
                _ => {}
            }
        }
        if deaf {
            *state = State::Deaf;
            let _ = self.poll.only_end(pipe.socket(), at);
        }
        if pipe.has_output() {
            self.flush(at);
        }
    }

    /// Called once a second for each connection: sends one more byte of a slow request, or one more request of a client
    /// that never reads.
    fn say_more(&mut self, at: usize) {
        let Some(Stranger { talk, pipe, state, script, sent, .. }) = &mut self.places[at] else {
            return;
        };
        match (self.orders.kind, *state) {
            (Kind::Slow, State::Open) => {
                if *sent == script.len() {
                    (*sent, *script) = (0, Vec::new());
                    self.orders.words.plain(talk, script);
                }
                pipe.out.push(script[*sent]);
                *sent += 1;
            }
            // No more requests once the server has stopped reading them.
            (Kind::Deaf, State::Deaf) if !pipe.has_output() => self.orders.words.list(talk, &mut pipe.out),
            (Kind::Deaf, State::Deaf) => {}
            _ => return,
        }
        self.flush(at);
    }
}
