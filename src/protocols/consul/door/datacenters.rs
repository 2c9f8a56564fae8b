//! Remote datacenters, and HTTP calls to their servers. Each call runs on a runtime thread, and the
//! caller polls for the response.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use quorate_api::door::{Budget, Charge};
use quorate_base::Nanos;
use quorate_base::checksum::hash64;
use quorate_codecs::http1::{put_body, put_header};
use quorate_codecs::response::{BodyStatus, HEADERS_MAX, take_head};

use crate::door::error::PLAIN_TEXT;
use crate::door::pool::{Slot, SlotPool};
use crate::probe::{
    AddressPolicy, Endpoint, Event, Probe, ProbeProtocol, ProbeService, Step, TlsOptions,
};

pub const DEFAULT_NAME: &str = "dc1";
/// Marks a request that a server of another datacenter has forwarded.
pub const FORWARDED_HEADER: &str = "X-Quorate-Forwarded";

/// The time limit for connecting. It is also the interval at which a waiting call checks whether
/// its result is still wanted.
const POLL_INTERVAL: Nanos = Nanos(2_000_000_000);
/// The maximum number of calls that one door may run concurrently.
const CALLS_MAX: usize = 1024;
const RESPONSE_MAX: usize = 16 << 20;
const TOO_LARGE_ERROR: &str = "this server has too little memory to forward the response of the \
    remote datacenter; ask for less data, or call that datacenter directly";
/// The bytes of memory that are charged for each byte of a request or response.
const RAW_MEMORY_FACTOR: usize = 2;

#[derive(Clone, Debug)]
pub struct Datacenters {
    pub local_name: String,
    remotes: Vec<Arc<RemoteDatacenter>>,
    pub probe: Option<fn(Probe)>,
    /// Limits the memory for requests and responses. A call fails if they do not fit.
    pub budget: Budget,
    slots: SlotPool<CALLS_MAX>,
}

#[derive(Debug)]
struct RemoteDatacenter {
    name: String,
    servers: Vec<Endpoint>,
    /// The index of the server to try first. The index advances when that server fails.
    preferred_server: AtomicUsize,
}

impl Default for Datacenters {
    fn default() -> Datacenters {
        Datacenters {
            local_name: DEFAULT_NAME.into(),
            remotes: Vec::new(),
            probe: None,
            budget: Budget::default(),
            slots: SlotPool::default(),
        }
    }
}

/// An invalid datacenter name or server address in the settings.
#[derive(Debug, thiserror::Error)]
pub enum ParseError {
    #[error("{0:?} is not a name of letters, digits, - and _")]
    Name(String),
    #[error("{0:?} is neither HOST nor HOST:PORT")]
    Address(String),
    #[error("{0:?} is not NAME=HOST:PORT")]
    Entry(String),
}

/// Validates a datacenter's name, and returns it in lower case.
pub fn parse_name(text: &str) -> Result<String, ParseError> {
    let is_valid = !text.is_empty() && crate::door::schema::has_simple_chars(text);
    is_valid.then(|| text.to_ascii_lowercase()).ok_or_else(|| ParseError::Name(text.into()))
}

/// Splits `HOST`, `HOST:PORT` or `[ADDRESS]:PORT`.
pub fn host_and_port(text: &str, default_port: u16) -> Result<(String, u16), ParseError> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            (host, port.parse().ok())
        }
        _ => (text, Some(default_port)),
    };
    let port = port.filter(|_| !host.is_empty() && !host.contains([' ', '/', '=']));
    Ok((
        host.trim_matches(['[', ']']).into(),
        port.ok_or_else(|| ParseError::Address(text.into()))?,
    ))
}

/// An encoded HTTP request, and the datacenter to which it must be sent.
#[derive(Debug)]
pub struct Call {
    datacenter: Arc<RemoteDatacenter>,
    bytes: Vec<u8>,
}

/// A sequence of calls, which are tried in order until a call returns an acceptable response.
#[derive(Debug)]
pub struct CallPlan {
    pub queue: VecDeque<Call>,
    /// Whether the calls are read-only. Such calls can be retried on another server if a response
    /// is lost.
    pub is_read_only: bool,
    /// How long a server may take to respond.
    pub timeout: Nanos,
    /// If set, a response is accepted only if this function returns true for its body. It runs on
    /// the call's thread, which has no meter, so it may only scan the body.
    pub validator: Option<fn(&[u8]) -> bool>,
}

pub struct RemoteResponse {
    pub status: u16,
    /// The header lines, except those that describe the connection or the body's length.
    pub headers: Vec<u8>,
    pub body: Vec<u8>,
    _charge: Charge,
}

/// A handle to the calls of a running `CallPlan`. Dropping the handle cancels them.
pub struct CallHandle {
    response: Arc<Mutex<Option<RemoteResponse>>>,
    started_at: Nanos,
}

impl CallHandle {
    /// While the calls are still running, returns `Err` with the time at which to poll again.
    /// `Ok(None)` means that no call returned an acceptable response.
    pub fn poll(&self, now: Nanos) -> Result<Option<RemoteResponse>, Nanos> {
        match Arc::weak_count(&self.response) {
            0 => Ok(self.response.lock().expect("no thread panics while holding the lock").take()),
            _ => {
                Err(now.plus(Nanos((now.since(self.started_at).0 / 8).clamp(500_000, 50_000_000))))
            }
        }
    }
}

impl Datacenters {
    /// Parses the list of datacenters. `entries` has one `NAME=ADDRESS` for each server. Entries
    /// for the local datacenter are ignored, so that all datacenters can share one list.
    pub fn new(local_name: Option<&str>, entries: &[String]) -> Result<Datacenters, ParseError> {
        let local_name = parse_name(local_name.unwrap_or(DEFAULT_NAME))?;
        let mut remotes = Vec::<RemoteDatacenter>::new();

        for entry in entries {
            let (datacenter, address) =
                entry.split_once('=').ok_or_else(|| ParseError::Entry(entry.clone()))?;
            let name = parse_name(datacenter)?;
            let https_address = address.strip_prefix("https://");
            let (host, port) = match https_address {
                Some(address) => host_and_port(address, 8501)?,
                None => host_and_port(address.trim_start_matches("http://"), 8500)?,
            };

            let server = Endpoint {
                host,
                port,
                is_udp: false,
                tls: https_address.map(|_| TlsOptions::default()),
            };

            match remotes.iter_mut().find(|remote| remote.name == name) {
                Some(remote) => remote.servers.push(server),
                None if name == local_name => {}
                None => remotes.push(RemoteDatacenter {
                    name,
                    servers: vec![server],
                    preferred_server: 0.into(),
                }),
            }
        }

        Ok(Datacenters {
            local_name,
            remotes: remotes.into_iter().map(Arc::new).collect(),
            ..Datacenters::default()
        })
    }

    /// Lets the calls use the node's threads and memory.
    pub fn attach(&mut self, host: &quorate_api::door::Host) {
        let probes = ProbeService::of(host);
        self.probe = Some(probes.start);
        self.budget = host.forward_budget.clone();
        self.slots.limit = probes.forward_threads;
    }

    /// The names of the remote datacenters, in configuration order.
    pub fn remote_names(&self) -> impl Iterator<Item = &str> {
        self.remotes.iter().map(|remote| &*remote.name)
    }

    /// Builds a request. `request_line` is its method and target. Returns `None` if the datacenter
    /// is unknown.
    pub fn build_call(
        &self,
        name: &str,
        request_line: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Option<Call> {
        let datacenter =
            self.remotes.iter().find(|remote| remote.name.eq_ignore_ascii_case(name))?.clone();
        let mut bytes = format!(
            "{request_line} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n",
            datacenter.name
        )
        .into_bytes();
        put_header(&mut bytes, FORWARDED_HEADER, self.local_name.as_bytes());
        // Skip values with control characters. A token may come from a decoded URL parameter, and a
        // line break in it would inject a header.
        for (name, value) in headers
            .iter()
            .filter(|(_, value)| !value.is_empty() && !value.contains(char::is_control))
        {
            put_header(&mut bytes, name, value.as_bytes());
        }
        put_body(&mut bytes, body);
        Some(Call { datacenter, bytes })
    }

    /// Starts the calls. Each token and each client address may occupy only a share of the
    /// `CALLS_MAX` slots, and all anonymous clients count as one token. Addresses are limited too
    /// because only the remote datacenter can verify a token. If either share is used up, the
    /// handle completes at once without a response.
    pub fn start(&self, calls: CallPlan, token: &str, client_ip: IpAddr, now: Nanos) -> CallHandle {
        let handle = CallHandle { response: Arc::default(), started_at: now };

        let accounts =
            [token, &client_ip.to_canonical().to_string()].map(|name| hash64(name.as_bytes()));
        let request_bytes = calls.queue.iter().map(|call| call.bytes.len()).sum::<usize>();
        let mut request_charge = self.budget.charge();

        if let Some((probe, _slot)) = self.probe.zip(self.slots.try_acquire(accounts))
            && request_charge.grow_to(RAW_MEMORY_FACTOR * request_bytes)
        {
            let response = Arc::downgrade(&handle.response);
            let runner = CallRunner {
                calls,
                server_index: 0,
                failure_count: 0,
                idle_time: None,
                input: Vec::new(),
                charge: self.budget.charge(),
                response,
                _request_charge: request_charge,
                _slot,
            };

            let policy = AddressPolicy { allows_all: true, ..AddressPolicy::default() };
            let on_done = Box::new(|_: &'static str, _: String| {});
            probe(Probe {
                protocol: Box::new(runner),
                timeout: POLL_INTERVAL,
                policy,
                cancel: None,
                on_done,
            });
        }
        handle
    }
}

struct CallRunner {
    calls: CallPlan,
    /// The index of the server that the current call uses.
    server_index: usize,
    failure_count: usize,
    /// How long the call has been waiting for data, counted in whole `POLL_INTERVAL`s. It is `None`
    /// until the request is sent.
    idle_time: Option<Nanos>,
    input: Vec<u8>,
    charge: Charge,
    response: Weak<Mutex<Option<RemoteResponse>>>,
    _request_charge: Charge,
    _slot: Slot,
}

const DONE: Step = Step::Done("", String::new());

impl CallRunner {
    fn connect(&mut self) -> Step {
        let Some(Call { datacenter, .. }) = self.calls.queue.front() else { return DONE };
        if self.failure_count == 0 {
            self.server_index = datacenter.preferred_server.load(Ordering::Relaxed);
        }
        self.idle_time = None;
        self.input = Vec::new();
        drop(self.charge.take());
        Step::Connect(datacenter.servers[self.server_index].clone())
    }

    fn next_server(&mut self) -> Step {
        let server_count = self.calls.queue[0].datacenter.servers.len();
        self.server_index = (self.server_index + 1) % server_count;
        self.failure_count += 1;
        self.calls.queue[0].datacenter.preferred_server.store(self.server_index, Ordering::Relaxed);
        match self.failure_count < server_count
            && (self.calls.is_read_only || self.idle_time.is_none())
        {
            true => self.connect(),
            false => self.next_call(),
        }
    }

    fn next_call(&mut self) -> Step {
        self.calls.queue.pop_front();
        self.failure_count = 0;
        self.connect()
    }

    /// Discards a response that does not fit. If it was to be passed on unchanged, the client gets
    /// the reason instead.
    fn drop_large_response(&mut self, slot: &Mutex<Option<RemoteResponse>>) -> Step {
        if self.calls.validator.is_some() || self.calls.queue.len() > 1 {
            return self.next_call();
        }

        let mut headers = Vec::new();
        put_header(&mut headers, "Content-Type", PLAIN_TEXT.as_bytes());
        let response = RemoteResponse {
            status: 500,
            headers,
            body: TOO_LARGE_ERROR.into(),
            _charge: Budget::default().charge(),
        };

        *slot.lock().expect("no thread panics while holding the lock") = Some(response);
        DONE
    }

    fn parse(&mut self) -> Option<RemoteResponse> {
        let mut input = &self.input[..];
        let mut response = take_head::<HEADERS_MAX>(&mut input).ok()??;
        (response.take_body(&mut input, RESPONSE_MAX).ok()? == BodyStatus::Complete)
            .then_some(())?;
        let mut headers = Vec::new();
        response.headers().put_end_to_end(&mut headers, &[]);
        let status = response.status;
        let body = response.body.into_owned();
        Some(RemoteResponse { status, headers, body, _charge: self.charge.take() })
    }
}

impl ProbeProtocol for CallRunner {
    fn is_long_running(&self) -> bool {
        true
    }

    fn on_event(&mut self, event: Event<'_>) -> Step {
        let Some(slot) = self.response.upgrade() else { return DONE };
        match event {
            Event::Started => self.connect(),
            Event::Connected => {
                self.idle_time = Some(Nanos(0));
                Step::Send(self.calls.queue[0].bytes.clone())
            }
            Event::Received(bytes) => {
                let length = self.input.len() + bytes.len();
                if length > RESPONSE_MAX || !self.charge.grow_to(RAW_MEMORY_FACTOR * length) {
                    return self.drop_large_response(&slot);
                }
                self.input.extend_from_slice(bytes);
                Step::Receive
            }
            Event::TimedOut => {
                let idle_time =
                    *self.idle_time.insert(self.idle_time.unwrap_or_default().plus(POLL_INTERVAL));
                if idle_time < self.calls.timeout { Step::Receive } else { self.next_server() }
            }
            Event::Closed | Event::Failed { .. } | Event::Exited(..) | Event::Response(_) => {
                match self.parse() {
                    None => self.next_server(),
                    Some(response)
                        if self
                            .calls
                            .validator
                            .is_some_and(|validator| !validator(&response.body)) =>
                    {
                        self.next_call()
                    }
                    response => {
                        *slot.lock().expect("no thread panics while holding the lock") = response;
                        DONE
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn respond_at_length(mut probe: Probe) {
        for event in [Event::Started, Event::Connected, Event::Received(&[b'x'; 10_000])] {
            _ = probe.protocol.on_event(event);
        }
    }

    #[test]
    fn a_response_that_does_not_fit_is_reported_as_such() {
        let mut datacenters = Datacenters::new(None, &["dc2=host".into()]).unwrap();
        datacenters.probe = Some(respond_at_length);
        datacenters.budget = Budget::new(10_000);

        let call = datacenters.build_call("dc2", "GET /v1/kv/a", &[], b"").unwrap();
        let queue = [call].into();
        let calls = CallPlan { queue, is_read_only: true, timeout: POLL_INTERVAL, validator: None };
        let handle = datacenters.start(calls, "", IpAddr::from([127, 0, 0, 1]), Nanos(0));

        let response = handle.poll(Nanos(0)).unwrap().unwrap();
        assert_eq!((response.status, &response.body[..]), (500, TOO_LARGE_ERROR.as_bytes()));
        assert_eq!(datacenters.budget.used(), 0);
    }
}
