//! The connections (links) to the source cluster. Short calls to a member share one connection.
//! Each stream or HTTP request has its own connection, so that its input can be paused without
//! delaying other calls.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use quorate_api::door::{Budget, Charge};
use quorate_base::Nanos;
use quorate_codecs::client::{GrpcClient, GrpcEvent};

use crate::mover::config::Config;
use crate::mover::error::CallError;
use crate::mover::ms;

pub type LinkId = u64;

/// A response up to this size needs no room in the budget for forwarded requests.
pub const SMALL_RESPONSE_MAX: usize = 4 << 10;
/// The calls whose responses a client can make very large. The mover's own get small responses.
const RELAYED_CALLS: [&str; 4] = ["/Put", "/Txn", "/DeleteRange", "/LeaseTimeToLive"];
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
    /// Whether the call is one of `RELAYED_CALLS`.
    is_relayed: bool,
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
    /// The memory of the partly received responses to `RELAYED_CALLS`.
    response_charge: Charge,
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
    forward_budget: Budget,
    /// See `Config::queue_bytes_max`.
    queue_bytes_max: usize,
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

impl CallInput {
    /// The part of a call's `partial_bytes` that counts against the budget for forwarded requests.
    fn relayed_bytes(&self, partial_bytes: usize) -> usize {
        if self.is_relayed && partial_bytes > SMALL_RESPONSE_MAX { partial_bytes } else { 0 }
    }

    fn total_bytes(&self, partial_bytes: usize) -> usize {
        partial_bytes + self.unread_bytes + self.messages.len() * size_of::<Vec<u8>>()
    }
}

impl Link {
    /// Cancels calls until their input fits into memory. Returns the events that fail them.
    fn limit_input(&mut self, budget: &Budget, queue_bytes_max: usize) -> Vec<GrpcEvent> {
        let mut events = Vec::new();
        loop {
            self.response_charge = budget.charge();
            let bytes = self.sizes(CallInput::relayed_bytes).map(|(bytes, _)| bytes).sum::<usize>();
            if bytes <= queue_bytes_max && self.response_charge.grow_to(bytes) {
                break;
            }

            let Some(event) = self.cancel_largest_call(CallInput::relayed_bytes) else { break };
            events.push(event);
        }

        let bytes = self.sizes(CallInput::total_bytes).map(|(bytes, _)| bytes).sum::<usize>();
        if bytes > 4 * queue_bytes_max {
            events.extend(self.cancel_largest_call(CallInput::total_bytes));
        }
        events
    }

    /// The size and the stream of each gRPC call. `size` gets the bytes of an incomplete message.
    fn sizes(&self, size: fn(&CallInput, usize) -> usize) -> impl Iterator<Item = (usize, u32)> {
        self.calls.iter().filter_map(move |(&stream, input)| {
            let partial_bytes = self.grpc.as_ref()?.buffered_bytes(stream);
            Some((size(&input.borrow(), partial_bytes), stream))
        })
    }

    fn cancel_largest_call(&mut self, size: fn(&CallInput, usize) -> usize) -> Option<GrpcEvent> {
        const RESOURCE_EXHAUSTED: u8 = 8;

        let (_, stream) = self.sizes(size).max()?;
        self.grpc.as_mut()?.cancel(&mut self.out, stream);
        let text = "the response exceeds the memory for a move".into();
        Some(GrpcEvent::Ended(stream, RESOURCE_EXHAUSTED, text))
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
            forward_budget: config.forward_budget.clone(),
            queue_bytes_max: config.queue_bytes_max(),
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
            response_charge: self.forward_budget.charge(),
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
        call.input.borrow_mut().is_relayed =
            RELAYED_CALLS.iter().any(|name| spec.path.ends_with(name));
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

        events.extend(link.limit_input(&self.forward_budget, self.queue_bytes_max));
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

    /// Returns false while a stream or an HTTP request has too much unprocessed input.
    pub fn wants_input(&self, id: LinkId) -> bool {
        let unread_bytes_max = self.queue_bytes_max / 2;
        let has_capacity = |link: &Link| {
            link.calls.values().all(|input| {
                input.borrow().unread_bytes < unread_bytes_max && !input.borrow().is_paused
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
    use crate::mover::config::Endpoint;

    #[test]
    fn a_huge_response_fails_only_its_own_call() {
        check_limit("/etcdserverpb.KV/Txn", Budget::default(), 16 << 20);
        check_limit("/etcdserverpb.Maintenance/Status", Budget::default(), 64 << 20);
    }

    #[test]
    fn a_node_with_little_memory_accepts_only_smaller_responses() {
        check_limit("/etcdserverpb.KV/Txn", Budget::new(1 << 20), 1 << 20);
        check_limit("/etcdserverpb.Lease/LeaseTimeToLive", Budget::new(1 << 20), 1 << 20);
        check_limit("/etcdserverpb.Maintenance/Status", Budget::new(1 << 20), 16 << 20);
    }

    fn check_limit(path: &str, forward_budget: Budget, limit: usize) {
        let servers = vec![Endpoint { address: "etcd".into(), is_tls: false }];
        let config = Config { servers, has_client_cert: false, forward_budget };
        let links = Rc::new(RefCell::new(Links::new(&config)));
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
        assert_eq!(config.forward_budget.used(), 0);
    }
}
