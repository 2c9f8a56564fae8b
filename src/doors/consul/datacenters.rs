//! The other datacenters, and HTTP calls to their servers. Each call runs on a thread of the drive, and its caller polls for the
//! answer.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use quorate_base::Nanos;
use quorate_base::sum::hash64;
use quorate_door::probe::{Event, Place, Probe, Reach, Step, Talk, Tls};
use quorate_door::{Budget, Charge};
use quorate_wire::http1::{put_body, put_header};
use quorate_wire::response::{Body, HEADERS_MAX, take_head};
use serde_json::Value;

use crate::pool::{Pool, Slot};

pub const DEFAULT: &str = "dc1";
/// Marks a request that a server of another datacenter has forwarded.
pub const FORWARDED: &str = "X-Quorate-Forwarded";

/// The time limit for connecting, and the interval at which a call checks whether its caller still waits.
const STEP: Nanos = Nanos(2_000_000_000);
/// The maximum number of calls of one door that run at once.
const CALLS_MAX: usize = 1024;
const RESPONSE_MAX: usize = 16 << 20;
/// The memory for each byte of a response while it is parsed. The value for JSON is an estimate.
const COPIES: usize = 2;
const JSON_COPIES: usize = 16;

#[derive(Clone, Debug)]
pub struct Datacenters {
    pub own: String,
    others: Vec<Arc<Other>>,
    pub probe: Option<fn(Probe)>,
    /// The memory for responses. A call fails if its response does not fit.
    pub budget: Budget,
    running: Pool<CALLS_MAX>,
}

#[derive(Debug)]
struct Other {
    name: String,
    servers: Vec<Place>,
    /// The server that has answered last. It is tried first.
    first: AtomicUsize,
}

impl Default for Datacenters {
    fn default() -> Datacenters {
        Datacenters {
            own: DEFAULT.into(),
            others: Vec::new(),
            probe: None,
            budget: Budget::default(),
            running: Pool::default(),
        }
    }
}

/// Validates a datacenter's name, and returns it in lower case.
pub fn name(text: &str) -> Result<String, String> {
    let is_plain =
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    is_plain
        .then(|| text.to_ascii_lowercase())
        .ok_or_else(|| format!("{text:?} is not a name of letters, digits, - and _"))
}

/// Splits `HOST`, `HOST:PORT` or `[ADDRESS]:PORT`.
pub fn host_and_port(text: &str, usual: u16) -> Result<(String, u16), String> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => (host, port.parse().ok()),
        _ => (text, Some(usual)),
    };
    let port = port.filter(|_| !host.is_empty() && !host.contains([' ', '/', '=']));
    Ok((
        host.trim_matches(['[', ']']).into(),
        port.ok_or_else(|| format!("{text:?} is neither HOST nor HOST:PORT"))?,
    ))
}

/// A request for one datacenter.
#[derive(Debug)]
pub struct Call {
    to: Arc<Other>,
    bytes: Vec<u8>,
}

/// Calls to try in turn, until one has an acceptable answer.
#[derive(Debug)]
pub struct Calls {
    pub all: VecDeque<Call>,
    /// The calls change nothing, so another server may get them if an answer is lost.
    pub are_reads: bool,
    /// How long a server may take to answer.
    pub patience: Nanos,
    /// If set, the body is parsed as JSON. The answer is acceptable only if this function approves it.
    pub accepts: Option<fn(&Value) -> bool>,
}

pub struct Answer {
    pub status: u16,
    /// The header lines, except those that describe the connection or the body's length.
    pub headers: Vec<u8>,
    pub body: Vec<u8>,
    pub json: Value,
    _charge: Charge,
}

/// The caller's side of running calls. Dropping it cancels them.
pub struct Ticket {
    answer: Arc<Mutex<Option<Answer>>>,
    since: Nanos,
}

impl Ticket {
    /// Returns `Err` with the time of the next poll while the calls run. `Ok(None)` means that there is no acceptable answer.
    pub fn poll(&self, now: Nanos) -> Result<Option<Answer>, Nanos> {
        match Arc::weak_count(&self.answer) {
            0 => Ok(self.answer.lock().expect("no thread panics while holding the lock").take()),
            _ => Err(now.plus(Nanos((now.since(self.since).0 / 8).clamp(500_000, 50_000_000)))),
        }
    }
}

impl Datacenters {
    /// `others` has an entry `NAME=ADDRESS` for each server. Entries for the own datacenter are ignored, so that all can share one list.
    pub fn new(own: Option<&str>, others: &[String]) -> Result<Datacenters, String> {
        let (own, mut all) = (name(own.unwrap_or(DEFAULT))?, Vec::<Other>::new());
        for entry in others {
            let (to, address) =
                entry.split_once('=').ok_or_else(|| format!("{entry:?} is not NAME=HOST:PORT"))?;
            let (name, secure) = (name(to)?, address.strip_prefix("https://"));
            let (host, port) = match secure {
                Some(address) => host_and_port(address, 8501)?,
                None => host_and_port(address.trim_start_matches("http://"), 8500)?,
            };
            let server = Place { host, port, is_udp: false, tls: secure.map(|_| Tls::default()) };
            match all.iter_mut().find(|other| other.name == name) {
                Some(other) => other.servers.push(server),
                None if name == own => {}
                None => all.push(Other { name, servers: vec![server], first: AtomicUsize::new(0) }),
            }
        }
        Ok(Datacenters { own, others: all.into_iter().map(Arc::new).collect(), ..Datacenters::default() })
    }

    /// The names of the other datacenters, nearest first.
    pub fn others(&self) -> impl Iterator<Item = &str> {
        self.others.iter().map(|other| &*other.name)
    }

    /// Builds a request. `line` is its method and target. Returns `None` if the datacenter is unknown.
    pub fn call(&self, to: &str, line: &str, headers: &[(&str, &str)], body: &[u8]) -> Option<Call> {
        let to = self.others.iter().find(|other| other.name.eq_ignore_ascii_case(to))?.clone();
        let mut bytes = format!("{line} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n", to.name).into_bytes();
        put_header(&mut bytes, FORWARDED, self.own.as_bytes());
        // A token may come from a decoded parameter, so it could contain a line break.
        for (name, value) in
            headers.iter().filter(|(_, value)| !value.is_empty() && !value.contains(char::is_control))
        {
            put_header(&mut bytes, name, value.as_bytes());
        }
        put_body(&mut bytes, body);
        Some(Call { to, bytes })
    }

    /// If the client has used its share of the slots, the ticket ends at once without an answer. All clients without a token have
    /// one share together. Only the other datacenter can verify a token, so the client's address has a share too.
    pub fn start(&self, calls: Calls, token: &str, from: IpAddr, now: Nanos) -> Ticket {
        let ticket = Ticket { answer: Arc::default(), since: now };
        let accounts = [token, &from.to_canonical().to_string()].map(|name| hash64(name.as_bytes()));
        if let Some((probe, _running)) = self.probe.zip(self.running.take(accounts)) {
            let answer = Arc::downgrade(&ticket.answer);
            let talk = Caller {
                calls,
                server: 0,
                failed: 0,
                waited: None,
                inbox: Vec::new(),
                charge: self.budget.charge(),
                answer,
                _running,
            };
            let reach = Reach { is_local: true, ..Reach::default() };
            probe(Probe {
                talk: Box::new(talk),
                timeout: STEP,
                reach,
                cancel: None,
                done: Box::new(|_, _| {}),
            });
        }
        ticket
    }
}

struct Caller {
    calls: Calls,
    /// The current call's server, and the number of its servers that have failed.
    server: usize,
    failed: usize,
    /// For how long the server has been silent. `None` until the request is sent.
    waited: Option<Nanos>,
    inbox: Vec<u8>,
    charge: Charge,
    answer: Weak<Mutex<Option<Answer>>>,
    _running: Slot,
}

const DONE: Step = Step::Done("", String::new());

impl Caller {
    fn connect(&mut self) -> Step {
        let Some(Call { to, .. }) = self.calls.all.front() else { return DONE };
        if self.failed == 0 {
            self.server = to.first.load(Ordering::Relaxed);
        }
        (self.waited, self.inbox) = (None, Vec::new());
        drop(self.charge.take());
        Step::Connect(to.servers[self.server].clone())
    }

    fn next_server(&mut self) -> Step {
        let count = self.calls.all[0].to.servers.len();
        (self.server, self.failed) = ((self.server + 1) % count, self.failed + 1);
        self.calls.all[0].to.first.store(self.server, Ordering::Relaxed);
        match self.failed < count && (self.calls.are_reads || self.waited.is_none()) {
            true => self.connect(),
            false => self.next_call(),
        }
    }

    fn next_call(&mut self) -> Step {
        self.calls.all.pop_front();
        self.failed = 0;
        self.connect()
    }

    fn parse(&mut self) -> Option<Answer> {
        let mut input = &self.inbox[..];
        let mut response = take_head::<HEADERS_MAX>(&mut input).ok()??;
        (response.take_body(&mut input, RESPONSE_MAX).ok()? == Body::Complete).then_some(())?;
        let mut headers = Vec::new();
        response.headers().put_end_to_end(&mut headers, &[]);
        let json =
            self.calls.accepts.and_then(|_| serde_json::from_slice(&response.body).ok()).unwrap_or_default();
        Some(Answer {
            status: response.status,
            headers,
            body: response.body.into_owned(),
            json,
            _charge: self.charge.take(),
        })
    }
}

impl Talk for Caller {
    fn is_long(&self) -> bool {
        true
    }

    fn go_on(&mut self, event: Event<'_>) -> Step {
        let Some(slot) = self.answer.upgrade() else { return DONE };
        match event {
            Event::Begins => self.connect(),
            Event::Connected => {
                self.waited = Some(Nanos(0));
                Step::Say(self.calls.all[0].bytes.clone())
            }
            Event::Heard(bytes) => {
                let copies = if self.calls.accepts.is_some() { JSON_COPIES } else { COPIES };
                if self.inbox.len() > RESPONSE_MAX
                    || !self.charge.grow_to(copies * (self.inbox.len() + bytes.len()))
                {
                    return self.next_call();
                }
                self.inbox.extend_from_slice(bytes);
                Step::Listen
            }
            Event::Silence => {
                let waited = *self.waited.insert(self.waited.unwrap_or_default().plus(STEP));
                if waited < self.calls.patience { Step::Listen } else { self.next_server() }
            }
            Event::Ended | Event::Failed { .. } | Event::Exited(..) => match self.parse() {
                None => self.next_server(),
                Some(answer) if self.calls.accepts.is_some_and(|accepts| !accepts(&answer.json)) => {
                    self.next_call()
                }
                answer => {
                    *slot.lock().expect("no thread panics while holding the lock") = answer;
                    DONE
                }
            },
        }
    }
}
