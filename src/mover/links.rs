//! The connections to the old cluster. Short calls to a member share one. A stream or a page has its own, which can be paused.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use quorate_base::Nanos;
use quorate_wire::client::{Grpc, Heard};

use crate::config::Config;
use crate::hub::ms;

pub type LinkId = u64;

/// A connection with this much unprocessed input is not read.
const UNREAD_MAX: usize = 8 << 20;
/// The bytes of incomplete responses to writes on one connection. Beyond that, the call with the largest one fails.
const RESULTS_MAX: usize = 16 << 20;
/// A connection that has been silent for this long is closed when a call on it times out.
const SILENCE_MAX: Nanos = ms(2500);

/// What the driver has to do.
#[derive(Debug)]
pub enum Request {
    /// Connects to the server with this index in the configuration. `is_grpc` selects HTTP/2 in the TLS handshake.
    Dial {
        link: LinkId,
        server: usize,
        is_grpc: bool,
    },
    /// Sends the bytes as soon as the connection is made.
    Send {
        link: LinkId,
        bytes: Vec<u8>,
    },
    Close {
        link: LinkId,
    },
}

/// Why a call has failed.
#[derive(Clone, Debug)]
pub struct Failure {
    pub url: Rc<str>,
    /// The server's message, or a description of the broken connection.
    pub text: String,
}

impl From<Failure> for String {
    fn from(failure: Failure) -> String {
        format!("{}: {}", failure.url, failure.text)
    }
}

#[derive(Default)]
struct Input {
    /// The call is a write, so a client may have chosen the size of its response.
    is_write: bool,
    messages: VecDeque<Vec<u8>>,
    bytes: usize,
    end: Option<Result<(), Failure>>,
}

struct Link {
    server: usize,
    /// `None` for plain HTTP.
    grpc: Option<Grpc>,
    is_ready: bool,
    is_shared: bool,
    heard_at: Nanos,
    out: Vec<u8>,
    calls: BTreeMap<u32, Rc<RefCell<Input>>>,
}

pub struct Links {
    /// The URL and the address of each server, and its shared connection.
    servers: Vec<(Rc<str>, String, Option<LinkId>)>,
    all: BTreeMap<LinkId, Link>,
    last: LinkId,
    requests: Vec<Request>,
}

/// The parts of a gRPC request.
pub struct Asked<'a> {
    pub path: &'a str,
    pub messages: &'a [&'a [u8]],
    pub token: &'a [u8],
    /// `None` makes it a stream, with a connection of its own.
    pub timeout: Option<Nanos>,
}

/// A call in progress. Dropping it cancels the call.
pub struct Call {
    links: Rc<RefCell<Links>>,
    link: LinkId,
    stream: u32,
    pub url: Rc<str>,
    input: Rc<RefCell<Input>>,
}

impl Link {
    /// Enforces `RESULTS_MAX`.
    fn cancel_largest_write(&mut self) -> Option<Heard> {
        const RESOURCE_EXHAUSTED: u8 = 8;
        let grpc = self.grpc.as_mut()?;
        let writes = self.calls.iter().filter(|(_, input)| input.borrow().is_write);
        let sizes = writes.map(|(stream, _)| (grpc.buffered(*stream), *stream));
        if sizes.clone().map(|(bytes, _)| bytes).sum::<usize>() <= RESULTS_MAX {
            return None;
        }
        let (_, stream) = sizes.max()?;
        grpc.cancel(&mut self.out, stream);
        Some(Heard::Ended(stream, RESOURCE_EXHAUSTED, "the response exceeds the memory for relays".into()))
    }
}

impl Links {
    pub fn new(config: &Config) -> Links {
        let servers = config.servers.iter().map(|server| (server.url().into(), server.address.clone(), None));
        Links { servers: servers.collect(), all: BTreeMap::new(), last: 0, requests: Vec::new() }
    }

    fn dial(&mut self, now: Nanos, server: usize, is_grpc: bool, is_shared: bool) -> LinkId {
        self.last += 1;
        let mut grpc = is_grpc.then(Grpc::default);
        let out = grpc.as_mut().map(Grpc::connect).unwrap_or_default();
        let link =
            Link { server, grpc, is_ready: false, is_shared, heard_at: now, out, calls: BTreeMap::new() };
        self.all.insert(self.last, link);
        self.requests.push(Request::Dial { link: self.last, server, is_grpc });
        self.last
    }

    fn shared(&self, server: usize) -> Option<&Link> {
        self.all.get(&self.servers[server].2?)
    }

    /// The id of the server's shared connection. No later connection has the same id.
    pub fn shared_id(&self, server: usize) -> Option<LinkId> {
        self.servers[server].2.filter(|id| self.all.contains_key(id))
    }

    /// Whether the server's shared connection is established.
    pub fn is_ready(&self, server: usize) -> bool {
        self.shared(server).is_some_and(|link| link.is_ready)
    }

    /// Whether the server's limit on calls leaves room for another.
    pub fn has_room(&self, server: usize) -> bool {
        self.shared(server).and_then(|link| link.grpc.as_ref()).is_none_or(Grpc::may_begin)
    }

    pub fn begin(links: &Rc<RefCell<Links>>, now: Nanos, server: usize, asked: &Asked<'_>) -> Call {
        let this = &mut *links.borrow_mut();
        let is_shared = asked.timeout.is_some();
        let known = this.servers[server].2.filter(|link| is_shared && this.all.contains_key(link));
        let id = known.unwrap_or_else(|| this.dial(now, server, true, is_shared));
        if is_shared {
            this.servers[server].2 = Some(id);
        }
        let Some(Link { grpc: Some(grpc), out, .. }) = this.all.get_mut(&id) else {
            unreachable!("it was just found")
        };
        grpc.authority.clone_from(&this.servers[server].1);
        asked.token.clone_into(&mut grpc.token);
        grpc.timeout = asked.timeout.map(|span| format!("{}m", span.as_millis())).unwrap_or_default();
        grpc.needs_leader = true;
        let stream = grpc.begin(out, asked.path);
        grpc.send(out, stream, asked.messages, !asked.path.ends_with("/Watch")); // A watch ends with its request stream.
        let call = this.attach(links, id, stream);
        call.input.borrow_mut().is_write =
            ["/Put", "/Txn", "/DeleteRange"].iter().any(|name| asked.path.ends_with(name));
        call
    }

    /// Requests a page over HTTP/1.1. The messages are pieces of the response, and the call fails when the server closes.
    pub fn get(links: &Rc<RefCell<Links>>, now: Nanos, server: usize, path: &str) -> Call {
        let this = &mut *links.borrow_mut();
        let id = this.dial(now, server, false, false);
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n", this.servers[server].1);
        this.requests.push(Request::Send { link: id, bytes: request.into_bytes() });
        this.attach(links, id, 0)
    }

    fn attach(&mut self, links: &Rc<RefCell<Links>>, id: LinkId, stream: u32) -> Call {
        let (link, input) = (self.all.get_mut(&id).expect("it was just found"), Rc::default());
        link.calls.insert(stream, Rc::clone(&input));
        Call { links: links.clone(), link: id, stream, url: self.servers[link.server].0.clone(), input }
    }

    pub fn on_bytes(&mut self, now: Nanos, id: LinkId, bytes: &[u8]) {
        let Some(link) = self.all.get_mut(&id) else { return };
        link.heard_at = now;
        let heard = match &mut link.grpc {
            Some(grpc) => grpc.hear(bytes, &mut link.out),
            None => Ok(vec![Heard::Message(0, bytes.to_vec())]),
        };
        let mut heard = match heard {
            Ok(heard) => heard,
            Err(why) => return self.close(id, &why),
        };
        heard.extend(link.cancel_largest_write());
        for heard in heard {
            match heard {
                Heard::Ready => link.is_ready = true,
                Heard::Message(stream, message) => {
                    if let Some(mut input) = link.calls.get(&stream).map(|input| input.borrow_mut()) {
                        input.bytes += message.len();
                        input.messages.push_back(message);
                    }
                }
                Heard::Ended(stream, code, text) => {
                    let failure = Failure { url: self.servers[link.server].0.clone(), text };
                    if let Some(input) = link.calls.remove(&stream) {
                        input.borrow_mut().end = Some(if code == 0 { Ok(()) } else { Err(failure) });
                    }
                }
            }
        }
    }

    /// Fails all calls of a connection that no longer exists.
    pub fn end(&mut self, id: LinkId, why: &str) {
        let Some(link) = self.all.remove(&id) else { return };
        let failure = Failure { url: self.servers[link.server].0.clone(), text: why.to_owned() };
        link.calls.values().for_each(|input| input.borrow_mut().end = Some(Err(failure.clone())));
    }

    fn close(&mut self, id: LinkId, why: &str) {
        self.requests.push(Request::Close { link: id });
        self.end(id, why);
    }

    /// Closes a server's shared connection if it seems dead.
    pub fn close_if_silent(&mut self, now: Nanos, server: usize) {
        if self.shared(server).is_some_and(|link| now.since(link.heard_at) >= SILENCE_MAX)
            && let Some(id) = self.servers[server].2
        {
            self.close(id, "it does not answer");
        }
    }

    pub fn wants_input(&self, id: LinkId) -> bool {
        let has_room = |link: &Link| link.calls.values().all(|input| input.borrow().bytes < UNREAD_MAX);
        self.all.get(&id).is_some_and(|link| link.is_shared || has_room(link))
    }

    pub fn take_requests(&mut self) -> Vec<Request> {
        for (id, link) in self.all.iter_mut().filter(|(_, link)| !link.out.is_empty()) {
            self.requests.push(Request::Send { link: *id, bytes: std::mem::take(&mut link.out) });
        }
        std::mem::take(&mut self.requests)
    }
}

impl Call {
    /// The next message, or `Ok(None)` at the end. `None` while neither has arrived.
    pub fn next(&self) -> Option<Result<Option<Vec<u8>>, Failure>> {
        let input = &mut *self.input.borrow_mut();
        match input.messages.pop_front() {
            Some(message) => {
                input.bytes -= message.len();
                Some(Ok(Some(message)))
            }
            None => input.end.clone().map(|end| end.map(|()| None)),
        }
    }

    pub fn has_message(&self) -> bool {
        !self.input.borrow().messages.is_empty()
    }

    /// Passes the response of a unary call to `read`, once the call has ended.
    pub fn peek<T>(&self, read: impl FnOnce(&[u8]) -> T) -> Option<Result<T, Failure>> {
        let input = self.input.borrow();
        input.end.clone().map(|end| end.map(|()| read(input.messages.front().map_or(&[], Vec::as_slice))))
    }

    /// Takes all messages, once the call has ended.
    pub fn result(&self) -> Option<Result<Vec<Vec<u8>>, Failure>> {
        let input = &mut *self.input.borrow_mut();
        input.end.clone().map(|end| end.map(|()| input.messages.drain(..).collect()))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut links = self.links.borrow_mut();
        match links.all.get_mut(&self.link) {
            Some(Link { is_shared: true, grpc: Some(grpc), out, calls, .. }) => {
                calls.remove(&self.stream);
                grpc.cancel(out, self.stream);
            }
            Some(_) => links.close(self.link, ""),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_wire::http2::{frame, put_head};

    use super::*;

    #[test]
    fn a_huge_response_to_a_write_fails_only_its_own_call() {
        let servers = vec![("old".into(), "old".into(), None)];
        let links =
            Rc::new(RefCell::new(Links { servers, all: BTreeMap::new(), last: 0, requests: Vec::new() }));
        let asked =
            Asked { path: "/etcdserverpb.KV/Txn", messages: &[b""], token: b"", timeout: Some(ms(1)) };
        let [huge, other] = [(); 2].map(|()| Links::begin(&links, Nanos(0), 0, &asked));
        let mut data = Vec::new();
        put_head(&mut data, frame::SIZE_MAX, frame::DATA, 0, huge.stream);
        data.extend([0x7f; frame::SIZE_MAX]);
        (0..=RESULTS_MAX / frame::SIZE_MAX)
            .for_each(|_| links.borrow_mut().on_bytes(Nanos(0), huge.link, &data));
        assert!(matches!((huge.result(), other.result()), (Some(Err(_)), None)));
    }
}
