//! A crowd: thousands of clients in one thread that hold sessions, watches and keys. It handles sockets, handshakes and
//! heartbeats. A job chooses the requests, and a `Talk` implements the protocol of each connection.

pub mod consul;
pub mod etcd;
pub mod native;
pub mod zk;

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use crate::clock::{Clock, MILLI, SECOND};
use crate::wire::Malformed;
use crate::wire::access::Access;
use crate::wire::pipe::{Filled, Pipe};
use crate::wire::poll::{Poll, Ready};

/// Connections in their handshake at the same time: a server's backlog is short.
const GREETING_MAX: usize = 48;
const BUFFER: usize = 2 << 10;
const SCAN: u64 = 100 * MILLI;

#[derive(Clone, Copy, Debug)]
pub enum Ask<'a> {
    /// Opens the lease or session that ephemeral keys belong to. If the connection has one already: a ping.
    Open,
    /// Renews the lease or session.
    KeepAlive,
    /// Ephemeral keys need `Open` first.
    Make {
        key: &'a str,
        ephemeral: bool,
    },
    Put(&'a str),
    Drop(&'a str),
    /// Creates an ephemeral key that must not exist; `HELD` if it does.
    Acquire(&'a str),
    /// Reports every change of this key, or the next one if `ONE_SHOT`.
    Watch(&'a str),
    /// Reports the next change of this key, once.
    WatchOnce(&'a str),
    /// Reports changes below this key; `once`: only the next one.
    WatchBelow {
        key: &'a str,
        once: bool,
    },
    /// `revision` 0: the newest. `stale`: the contacted server's own state.
    Get {
        key: &'a str,
        revision: u64,
        stale: bool,
    },
    /// Lists what lies below this key: names (zk, Consul) or at most this many records.
    List {
        below: &'a str,
        limit: u32,
        stale: bool,
    },
    /// Several operations in one request.
    All(&'a [Part<'a>]),
    /// Puts or deletes a key if its revision is still this one (0: if it does not exist). Otherwise the code is
    /// `CHANGED`, and the value of the answer is the current revision. etcd and native.
    Guard {
        key: &'a str,
        revision: u64,
        put: bool,
    },
    /// Counts the keys below this one.
    Count(&'a str),
    /// Requests that only etcd has.
    Etcd(etcd::own::Own<'a>),
    /// Requests that only Consul has.
    Consul(consul::Own<'a>),
    /// Ends the session.
    Bye,
}

/// An operation within `Ask::All`.
#[derive(Clone, Copy, Debug)]
pub enum Part<'a> {
    Get(&'a str),
    Make(&'a str),
    Put(&'a str),
    /// At most this many records from this key on. etcd and native.
    Page(&'a str, u32),
}

/// The range of all keys below one.
fn below(key: &str) -> (Vec<u8>, Vec<u8>) {
    (format!("{key}/").into_bytes(), format!("{key}0").into_bytes())
}

/// The tag of requests whose answer is ignored.
pub const NO_TAG: u32 = u32::MAX;

/// Another client holds the lock.
pub const HELD: i32 = -110;
/// `WatchOnce` found no key, and will not report its creation.
pub const UNWATCHED: i32 = 404;
/// Another client has changed the key since.
pub const CHANGED: i32 = -103;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The handshake is done: requests may be sent.
    Ready,
    /// `code` 0: success. `value`: the result, if that is a number.
    Done { tag: u32, code: i32, value: i64 },
    /// A watched key has changed.
    Fired,
    /// A key that is followed has changed: the number at its end, and the revision.
    Told { number: u64, revision: u64, gone: bool },
    /// The connection is lost; it is not opened again.
    Lost,
}

#[derive(Clone, Debug)]
pub struct Settings {
    pub value: Vec<u8>,
    pub session_ms: u32,
    pub access: Access,
}

/// One connection's side of a protocol, for coordination instead of throughput.
pub trait Talk {
    /// Whether a watch must be set again after it has fired.
    const ONE_SHOT: bool;
    /// Whether each change is reported separately; otherwise several may be reported as one.
    const TELLS_ALL: bool;

    fn new(settings: &Settings) -> Self;

    fn hello(&mut self, out: &mut Vec<u8>);

    fn ask(&mut self, ask: Ask<'_>, tag: u32, out: &mut Vec<u8>);

    /// Returns how many bytes it has consumed.
    fn hear(&mut self, input: &[u8], out: &mut Vec<u8>, events: &mut Vec<Event>) -> Result<usize, Malformed>;

    /// Sends a heartbeat, which also renews the lease.
    fn beat(&mut self, out: &mut Vec<u8>);
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Waiting,
    Connecting,
    Greeting,
    Ready,
    Gone,
}

struct Member<T> {
    talk: T,
    pipe: Option<Pipe>,
    state: State,
    server: SocketAddr,
    wants_write: bool,
    last_send: u64,
}

/// An event of a member, and when it came.
#[derive(Clone, Copy, Debug)]
pub struct Heard {
    pub member: usize,
    pub event: Event,
    pub now: u64,
}

pub struct Crowd<T> {
    pub clock: Clock,
    poll: Poll,
    settings: Settings,
    members: Vec<Member<T>>,
    waiting: VecDeque<usize>,
    greeting: usize,
    next_scan: u64,
    ready: Vec<Ready>,
    events: Vec<Event>,
    trouble: Option<String>,
}

impl<T: Talk> Crowd<T> {
    pub fn new(clock: Clock, settings: Settings) -> io::Result<Crowd<T>> {
        Ok(Crowd {
            clock,
            poll: Poll::open()?,
            settings,
            members: Vec::new(),
            waiting: VecDeque::new(),
            greeting: 0,
            next_scan: 0,
            ready: Vec::new(),
            events: Vec::new(),
            trouble: None,
        })
    }

    /// Adds a member. It connects when its turn comes.
    pub fn add(&mut self, server: SocketAddr) -> usize {
        let at = self.members.len();
        self.members.push(Member {
            talk: T::new(&self.settings),
            pipe: None,
            state: State::Waiting,
            server,
            wants_write: false,
            last_send: 0,
        });
        self.waiting.push_back(at);
        at
    }

    /// Gives a member a new connection and a new session.
    pub fn renew(&mut self, at: usize) {
        self.members[at].talk = T::new(&self.settings);
        self.members[at].pipe = None;
        self.members[at].state = State::Waiting;
        self.waiting.push_back(at);
    }

    /// Gives a member a new connection. It keeps its session if the protocol allows that.
    pub fn redial(&mut self, at: usize, server: SocketAddr) {
        self.members[at].server = server;
        self.members[at].pipe = None;
        self.members[at].state = State::Waiting;
        self.waiting.push_back(at);
    }

    pub fn server(&self, at: usize) -> SocketAddr {
        self.members[at].server
    }

    /// Drops a connection without ending its session.
    pub fn cut(&mut self, at: usize) {
        self.leave_greeting(at);
        self.members[at].pipe = None;
        self.members[at].state = State::Gone;
    }

    /// Stops reading from this connection. `Lost`: the server has ended it.
    pub fn stand_still(&mut self, at: usize) {
        if let Some(pipe) = &self.members[at].pipe {
            let _ = self.poll.only_end(pipe.socket(), at);
        }
    }

    /// The time of this member's last send.
    pub fn last_send(&self, at: usize) -> u64 {
        self.members[at].last_send
    }

    pub fn trouble(&mut self) -> String {
        self.trouble.take().unwrap_or_else(|| "no answer".into())
    }

    /// Sends a request. If the member is not connected, the request is dropped.
    pub fn ask(&mut self, at: usize, ask: Ask<'_>, tag: u32) {
        let member = &mut self.members[at];
        if let (Some(pipe), State::Ready) = (&mut member.pipe, member.state) {
            member.talk.ask(ask, tag, &mut pipe.out);
            self.flush(at);
        }
    }

    /// Waits for events, at most until `until`, and appends them.
    pub fn turn(&mut self, until: u64, heard: &mut Vec<Heard>) -> io::Result<()> {
        let now = self.clock.now();
        self.dial(heard);
        if now >= self.next_scan {
            self.next_scan = now + SCAN;
            self.scan(now);
        }
        let wait = until.min(self.next_scan).saturating_sub(self.clock.now());
        self.poll.wait(Some(wait), &mut self.ready)?;
        let mut ready = std::mem::take(&mut self.ready);
        for event in ready.drain(..) {
            self.on_ready(event, heard);
        }
        self.ready = ready;
        Ok(())
    }

    fn dial(&mut self, heard: &mut Vec<Heard>) {
        while self.greeting < GREETING_MAX
            && let Some(at) = self.waiting.pop_front()
        {
            let member = &mut self.members[at];
            let tls = self.settings.access.tls.as_ref();
            let opened = Pipe::connect_sized(member.server, tls, BUFFER).and_then(|pipe| {
                self.poll.add(pipe.socket(), at, true)?;
                Ok(pipe)
            });
            self.greeting += 1;
            member.state = State::Connecting;
            match opened {
                Ok(pipe) => member.pipe = Some(pipe),
                Err(error) => self.lose(at, error.to_string(), heard),
            }
        }
    }

    /// Sends heartbeats, at a third of the time that the server allows.
    fn scan(&mut self, now: u64) {
        let after = u64::from(self.settings.session_ms) * MILLI / 3;
        for at in 0..self.members.len() {
            let member = &mut self.members[at];
            if member.state == State::Ready
                && now.saturating_sub(member.last_send) + SCAN > after.min(8 * SECOND)
                && let Some(pipe) = &mut member.pipe
            {
                member.talk.beat(&mut pipe.out);
                member.last_send = now;
                self.flush(at);
            }
        }
    }

    fn flush(&mut self, at: usize) {
        let member = &mut self.members[at];
        let Some(pipe) = &mut member.pipe else { return };
        member.last_send = self.clock.now();
        // A broken socket is handled by the next read.
        let sent = pipe.flush().unwrap_or(true);
        if sent == member.wants_write {
            member.wants_write = !sent;
            let _ = self.poll.modify(pipe.socket(), at, !sent);
        }
    }

    fn on_ready(&mut self, event: Ready, heard: &mut Vec<Heard>) {
        let at = event.token;
        let member = &mut self.members[at];
        let Some(pipe) = &mut member.pipe else { return };
        if member.state == State::Connecting {
            if let Err(error) = pipe.connected() {
                return self.lose(at, error.to_string(), heard);
            }
            member.talk.hello(&mut pipe.out);
            member.state = State::Greeting;
            member.wants_write = true; // Its socket is registered for writing.
            return self.flush(at);
        }
        if !event.writable && !event.readable {
            return self.lose(at, "the server closed the connection".into(), heard);
        }
        if event.writable && member.wants_write {
            self.flush(at);
        }
        if !event.readable {
            return;
        }
        let Some(pipe) = &mut self.members[at].pipe else { return };
        match pipe.fill() {
            Ok(Filled::Some) => self.hear(at, heard),
            Ok(Filled::Nothing) => {}
            Ok(Filled::Closed) => self.lose(at, "the server closed the connection".into(), heard),
            Err(error) => self.lose(at, error.to_string(), heard),
        }
    }

    fn hear(&mut self, at: usize, heard: &mut Vec<Heard>) {
        let now = self.clock.now();
        let member = &mut self.members[at];
        let Some(pipe) = &mut member.pipe else { return };
        let (input, out) = pipe.both();
        match member.talk.hear(input, out, &mut self.events) {
            Ok(taken) => pipe.consume(taken),
            Err(malformed) => {
                self.events.clear();
                return self.lose(at, malformed.0, heard);
            }
        }
        let answers = pipe.has_output() && !member.wants_write;
        let mut all = std::mem::take(&mut self.events);
        for event in all.drain(..) {
            if matches!(event, Event::Done { tag: NO_TAG, .. }) {
                continue;
            }
            if event == Event::Ready {
                self.leave_greeting(at);
                self.members[at].state = State::Ready;
            }
            heard.push(Heard { member: at, event, now });
        }
        self.events = all;
        if answers {
            self.flush(at);
        }
    }

    fn leave_greeting(&mut self, at: usize) {
        if matches!(self.members[at].state, State::Connecting | State::Greeting) {
            self.greeting -= 1;
        }
    }

    fn lose(&mut self, at: usize, why: String, heard: &mut Vec<Heard>) {
        self.trouble = Some(format!("{}: {why}", self.members[at].server));
        self.cut(at);
        heard.push(Heard { member: at, event: Event::Lost, now: self.clock.now() });
    }
}
