//! The connections (links) to the source cluster. Short calls to a member share one connection.
//! Each stream or HTTP request has its own connection, so that its input can be paused without
//! delaying other calls.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use quorate_base::Nanos;
use quorate_codecs::client::{GrpcClient, GrpcEvent};

use crate::mover::config::Config;
use crate::mover::error::CallError;
use crate::mover::ms;

pub type LinkId = u64;

/// The driver stops reading from the connection of a stream or HTTP request while it has this many
/// bytes of unprocessed input.
const UNREAD_BYTES_MAX: usize = 8 << 20;
/// The maximum total size of the partly received responses to writes on one connection. Beyond this
/// size, the call with the largest response fails.
const WRITE_RESPONSES_MAX: usize = 16 << 20;
/// The same limit for the unprocessed input of all calls on one connection.
const INPUT_MAX: usize = 64 << 20;
/// A connection that has been silent for this long is closed when a call on it times out.
const IDLE_TIMEOUT: Nanos = ms(2500);

/// An I/O operation for the driver to perform.
#[derive(Debug)]
pub enum IoRequest {
    /// Connects to the etcd member whose index in `Config::servers` is `server`. `is_grpc` selects
    /// HTTP/2 in the TLS handshake.
    Dial {
        link: LinkId,
        server: usize,
        is_grpc: bool,
    },
    /// Sends the bytes, after waiting for the connection to be established if necessary.
    Send {
        link: LinkId,
        bytes: Vec<u8>,
    },
    Close {
        link: LinkId,
    },
}

#[derive(Default)]
struct CallInput {
    /// Whether the call is a write. A client can make the response to a write very large, so that
    /// response counts against `WRITE_RESPONSES_MAX`.
    is_write: bool,
    messages: VecDeque<Vec<u8>>,
    unread_bytes: usize,
    is_paused: bool,
    result: Option<Result<(), CallError>>,
}

struct Link {
    server: usize,
    /// The gRPC client, or `None` for plain HTTP.
    grpc: Option<GrpcClient>,
    is_ready: bool,
    is_shared: bool,
    last_received_at: Nanos,
    out: Vec<u8>,
    calls: BTreeMap<u32, Rc<RefCell<CallInput>>>,
}

struct Server {
    url: Rc<str>,
    address: String,
    /// The connection for short calls. It may have closed.
    shared_link: Option<LinkId>,
}

pub struct Links {
    servers: Vec<Server>,
    by_id: BTreeMap<LinkId, Link>,
    last_id: LinkId,
    requests: Vec<IoRequest>,
}

/// The parts of a gRPC request.
pub struct CallSpec<'a> {
    pub path: &'a str,
    pub messages: &'a [&'a [u8]],
    pub token: &'a [u8],
    /// The call's timeout, or `None` for a stream, which gets its own connection.
    pub timeout: Option<Nanos>,
}

/// A call in progress. Dropping it cancels the call.
pub struct Call {
    links: Rc<RefCell<Links>>,
    link: LinkId,
    stream: u32,
    pub url: Rc<str>,
    input: Rc<RefCell<CallInput>>,
}

impl Link {
    /// Cancels the call with the most input if all calls together exceed `INPUT_MAX`, or the
    /// largest write if the writes exceed `WRITE_RESPONSES_MAX`. Returns the event that fails that
    /// call.
    fn cancel_largest_call(&mut self) -> Option<GrpcEvent> {
        const RESOURCE_EXHAUSTED: u8 = 8;
        let grpc = self.grpc.as_mut()?;
        let find_largest = |limit: usize, size: &dyn Fn(usize, &CallInput) -> usize| {
            let sizes = self.calls.iter().map(|(stream, input)| {
                (size(grpc.buffered_bytes(*stream), &input.borrow()), *stream)
            });
            if sizes.clone().map(|(bytes, _)| bytes).sum::<usize>() > limit {
                sizes.max()
            } else {
                None
            }
        };

        let (_, stream) = find_largest(WRITE_RESPONSES_MAX, &|partial, input| {
            if input.is_write { partial } else { 0 }
        })
        .or_else(|| {
            find_largest(INPUT_MAX, &|partial, input| {
                partial + input.unread_bytes + input.messages.len() * size_of::<Vec<u8>>()
            })
        })?;

        grpc.cancel(&mut self.out, stream);
        Some(GrpcEvent::Ended(
            stream,
            RESOURCE_EXHAUSTED,
            "the response exceeds the memory for a move".into(),
        ))
    }
}

impl Links {
    pub fn new(config: &Config) -> Links {
        let servers = config.servers.iter().map(|server| Server {
            url: server.url().into(),
            address: server.address.clone(),
            shared_link: None,
        });
        Links {
            servers: servers.collect(),
            by_id: BTreeMap::new(),
            last_id: 0,
            requests: Vec::new(),
        }
    }

    fn dial(&mut self, now: Nanos, server: usize, is_grpc: bool, is_shared: bool) -> LinkId {
        self.last_id += 1;
        let mut grpc = is_grpc.then(GrpcClient::default);
        let out = grpc.as_mut().map(GrpcClient::connect).unwrap_or_default();
        let link = Link {
            server,
            grpc,
            is_ready: false,
            is_shared,
            last_received_at: now,
            out,
            calls: BTreeMap::new(),
        };
        self.by_id.insert(self.last_id, link);
        self.requests.push(IoRequest::Dial { link: self.last_id, server, is_grpc });
        self.last_id
    }

    fn shared_link(&self, server: usize) -> Option<&Link> {
        self.by_id.get(&self.servers[server].shared_link?)
    }

    /// The id of the connection that the short calls to a server share, if it exists. Ids are never
    /// reused.
    pub fn shared_id(&self, server: usize) -> Option<LinkId> {
        self.servers[server].shared_link.filter(|id| self.by_id.contains_key(id))
    }

    /// Whether the server's shared connection is established.
    pub fn is_ready(&self, server: usize) -> bool {
        self.shared_link(server).is_some_and(|link| link.is_ready)
    }

    /// Whether the server's limit on concurrent streams allows another call.
    pub fn has_capacity(&self, server: usize) -> bool {
        self.shared_link(server)
            .and_then(|link| link.grpc.as_ref())
            .is_none_or(GrpcClient::can_start_call)
    }

    pub fn start_call(
        links: &Rc<RefCell<Links>>,
        now: Nanos,
        server: usize,
        spec: &CallSpec<'_>,
    ) -> Call {
        let all_links = &mut *links.borrow_mut();
        let is_shared = spec.timeout.is_some();
        let id = all_links
            .shared_id(server)
            .filter(|_| is_shared)
            .unwrap_or_else(|| all_links.dial(now, server, true, is_shared));
        if is_shared {
            all_links.servers[server].shared_link = Some(id);
        }
        let Some(Link { grpc: Some(grpc), out, .. }) = all_links.by_id.get_mut(&id) else {
            unreachable!("the link was found or created above")
        };
        grpc.authority.clone_from(&all_links.servers[server].address);
        spec.token.clone_into(&mut grpc.token);
        grpc.timeout =
            spec.timeout.map(|duration| format!("{}m", duration.as_millis())).unwrap_or_default();
        grpc.needs_leader = true;
        let stream = grpc.start_call(out, spec.path);
        // Do not half-close a watch, because that would end the watch.
        grpc.send(out, stream, spec.messages, !spec.path.ends_with("/Watch"));
        let call = all_links.register_call(links, id, stream);
        call.input.borrow_mut().is_write =
            ["/Put", "/Txn", "/DeleteRange"].iter().any(|name| spec.path.ends_with(name));
        call
    }

    /// Sends an HTTP/1.1 GET request. The call's messages are fragments of the raw response. The
    /// call ends with an error when the server closes the connection.
    pub fn http_get(links: &Rc<RefCell<Links>>, now: Nanos, server: usize, path: &str) -> Call {
        let all_links = &mut *links.borrow_mut();
        let id = all_links.dial(now, server, false, false);
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n\r\n",
            all_links.servers[server].address
        );
        all_links.requests.push(IoRequest::Send { link: id, bytes: request.into_bytes() });
        all_links.register_call(links, id, 0)
    }

    fn register_call(&mut self, links: &Rc<RefCell<Links>>, id: LinkId, stream: u32) -> Call {
        let link = self.by_id.get_mut(&id).expect("the link was found or created above");
        let input = Rc::default();
        link.calls.insert(stream, Rc::clone(&input));
        Call {
            links: links.clone(),
            link: id,
            stream,
            url: self.servers[link.server].url.clone(),
            input,
        }
    }

    pub fn on_bytes(&mut self, now: Nanos, id: LinkId, bytes: &[u8]) {
        let Some(link) = self.by_id.get_mut(&id) else { return };
        link.last_received_at = now;

        let events = match &mut link.grpc {
            Some(grpc) => grpc.receive(bytes, &mut link.out),
            None => Ok(vec![GrpcEvent::Message(0, bytes.to_vec())]),
        };
        let mut events = match events {
            Ok(events) => events,
            Err(error) => return self.close(id, &error.to_string()),
        };

        events.extend(link.cancel_largest_call());
        for event in events {
            match event {
                GrpcEvent::Ready => link.is_ready = true,
                GrpcEvent::Message(stream, message) => {
                    if let Some(mut input) = link.calls.get(&stream).map(|input| input.borrow_mut())
                    {
                        input.unread_bytes += message.len();
                        input.messages.push_back(message);
                    }
                }
                GrpcEvent::Ended(stream, code, text) => {
                    let error = CallError { url: self.servers[link.server].url.clone(), text };
                    if let Some(input) = link.calls.remove(&stream) {
                        input.borrow_mut().result =
                            Some(if code == 0 { Ok(()) } else { Err(error) });
                    }
                }
            }
        }
    }

    /// Fails all calls of a connection that no longer exists.
    pub fn on_closed(&mut self, id: LinkId, reason: &str) {
        let Some(link) = self.by_id.remove(&id) else { return };
        let error =
            CallError { url: self.servers[link.server].url.clone(), text: reason.to_owned() };
        link.calls.values().for_each(|input| input.borrow_mut().result = Some(Err(error.clone())));
    }

    fn close(&mut self, id: LinkId, reason: &str) {
        self.requests.push(IoRequest::Close { link: id });
        self.on_closed(id, reason);
    }

    /// Closes a server's shared connection if it has received nothing for `IDLE_TIMEOUT`.
    pub fn close_if_silent(&mut self, now: Nanos, server: usize) {
        if self
            .shared_link(server)
            .is_some_and(|link| now.since(link.last_received_at) >= IDLE_TIMEOUT)
            && let Some(id) = self.servers[server].shared_link
        {
            self.close(id, "it does not respond");
        }
    }

    pub fn wants_input(&self, id: LinkId) -> bool {
        let has_capacity = |link: &Link| {
            link.calls.values().all(|input| {
                input.borrow().unread_bytes < UNREAD_BYTES_MAX && !input.borrow().is_paused
            })
        };
        self.by_id.get(&id).is_some_and(|link| link.is_shared || has_capacity(link))
    }

    pub fn take_requests(&mut self) -> Vec<IoRequest> {
        for (id, link) in self.by_id.iter_mut().filter(|(_, link)| !link.out.is_empty()) {
            self.requests.push(IoRequest::Send { link: *id, bytes: std::mem::take(&mut link.out) });
        }
        std::mem::take(&mut self.requests)
    }
}

impl Call {
    /// Polls for the next message. Returns `None` while it is pending, and `Some(Ok(None))` at the
    /// end of the stream.
    pub fn next_message(&self) -> Option<Result<Option<Vec<u8>>, CallError>> {
        let input = &mut *self.input.borrow_mut();
        match input.messages.pop_front() {
            Some(message) => {
                input.unread_bytes -= message.len();
                Some(Ok(Some(message)))
            }
            None => input.result.clone().map(|end| end.map(|()| None)),
        }
    }

    /// While a stream is paused, its messages do not wake the mover.
    pub fn pause_input(&self, is_paused: bool) {
        self.input.borrow_mut().is_paused = is_paused;
    }

    pub fn has_message(&self) -> bool {
        !self.input.borrow().messages.is_empty()
    }

    /// Passes the response of a unary call to `read` without consuming it. Returns `None` until the
    /// call has ended.
    pub fn peek<T>(&self, read: impl FnOnce(&[u8]) -> T) -> Option<Result<T, CallError>> {
        let input = self.input.borrow();
        input
            .result
            .clone()
            .map(|end| end.map(|()| read(input.messages.front().map_or(&[], Vec::as_slice))))
    }

    /// Takes all messages, once the call has ended.
    pub fn take_result(&self) -> Option<Result<Vec<Vec<u8>>, CallError>> {
        let input = &mut *self.input.borrow_mut();
        input.result.clone().map(|end| end.map(|()| input.messages.drain(..).collect()))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        let mut links = self.links.borrow_mut();
        match links.by_id.get_mut(&self.link) {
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
    use quorate_codecs::http2::{frame, put_frame_header};

    use super::*;

    #[test]
    fn a_huge_response_fails_only_its_own_call() {
        check_limit("/etcdserverpb.KV/Txn", WRITE_RESPONSES_MAX);
        check_limit("/etcdserverpb.Maintenance/Status", INPUT_MAX);
    }

    fn check_limit(path: &str, limit: usize) {
        let servers =
            vec![Server { url: "etcd".into(), address: "etcd".into(), shared_link: None }];
        let links = Rc::new(RefCell::new(Links {
            servers,
            by_id: BTreeMap::new(),
            last_id: 0,
            requests: Vec::new(),
        }));
        let request = CallSpec { path, messages: &[b""], token: b"", timeout: Some(ms(1)) };
        let [huge_call, other_call] =
            [(); 2].map(|()| Links::start_call(&links, Nanos(0), 0, &request));
        let mut data = Vec::new();
        put_frame_header(&mut data, frame::SIZE_MAX, frame::DATA, 0, huge_call.stream);
        data.extend([0x7f; frame::SIZE_MAX]);
        for _ in 0..=limit / frame::SIZE_MAX {
            links.borrow_mut().on_bytes(Nanos(0), huge_call.link, &data);
        }
        assert!(matches!(
            (huge_call.take_result(), other_call.take_result()),
            (Some(Err(_)), None)
        ));
    }
}
