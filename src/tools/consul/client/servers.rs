//! The servers that an agent knows. It uses one of them until that one fails.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use quorate_doors::consul::local::{AGENT, NO_LEADER};
use quorate_wire::http1::{put_body, put_header};
use rustls::ClientConfig;

use super::link::{GivesUp, Link, Whole, is_over};
use super::{Plan, lock};

/// The maximum number of idle connections to one server.
const IDLE_MAX: usize = 16;
/// The limits on the attempts of one request: their number, and the time before it returns to a server that has failed.
const ATTEMPTS_MAX: usize = 16;
const RETRY_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Server {
    pub host: String,
    pub port: u16,
    /// Its DNS port, or 0 while that is unknown.
    pub dns: AtomicU16,
    /// It has shown that it belongs to another datacenter.
    pub is_foreign: AtomicBool,
    /// How often it has been abandoned. Requests that wait for it give up when this changes.
    failures: AtomicU64,
    idle: Mutex<Vec<Link>>,
    /// The connection for probes and heartbeats. Clients cannot take it, so it works even if they exhaust the server's limit.
    own: Mutex<Vec<Link>>,
}

/// A request, ready to be sent.
pub struct Request {
    bytes: Vec<u8>,
    /// Repeating it does no harm.
    pub is_repeatable: bool,
    pub is_endless: bool,
}

/// A response, with its connection if more chunks of the body will follow.
pub type Response = (Whole, Option<Link>);

pub enum Failure {
    /// No server has executed the request, or it does not matter if one has.
    Unreachable,
    /// A server may have executed it.
    Unknown(io::Error),
}

pub struct Servers {
    /// In the order in which they are tried.
    all: Mutex<Vec<Arc<Server>>>,
    /// The last probes have reached no server, so requests fail at once.
    pub are_gone: AtomicBool,
    node: String,
    tls: Option<(Arc<ClientConfig>, String)>,
}

impl Servers {
    pub fn new(plan: &Plan) -> Servers {
        // Consul's server certificates have this name.
        let tls = plan.tls.clone().map(|config| (config, format!("server.{}.consul", plan.datacenter)));
        let servers = Servers { all: Mutex::default(), are_gone: false.into(), node: plan.name.clone(), tls };
        plan.servers.iter().for_each(|(host, port)| drop(servers.add(host, *port)));
        // The agents of a cluster spread over its servers.
        lock(&servers.all).sort_by_cached_key(|_| quorate_drive::random());
        servers
    }

    pub fn add(&self, host: &str, port: u16) -> Arc<Server> {
        let mut all = lock(&self.all);
        let known = all.iter().find(|server| (&*server.host, server.port) == (host, port)).cloned();
        known.unwrap_or_else(|| {
            all.push(Arc::new(Server { host: host.into(), port, ..Server::default() }));
            all[all.len() - 1].clone()
        })
    }

    pub fn in_order(&self) -> Vec<Arc<Server>> {
        lock(&self.all).clone()
    }

    /// Makes this server the last choice.
    fn postpone(&self, server: &Arc<Server>) {
        lock(&self.all).sort_by_key(|other| Arc::ptr_eq(other, server));
        lock(&server.idle).clear();
    }

    /// Also interrupts the requests that wait for it.
    pub fn abandon(&self, server: &Arc<Server>) {
        self.postpone(server);
        server.failures.fetch_add(1, Relaxed);
    }

    /// `line` is the method and the target, and `headers` has whole lines.
    pub fn request(&self, line: &str, headers: &[u8], token: &str, body: &[u8]) -> Request {
        let mut bytes = format!("{line} HTTP/1.1\r\nHost: consul\r\n").into_bytes();
        put_header(&mut bytes, AGENT, self.node.as_bytes());
        if !token.is_empty() {
            // A token may come from a decoded parameter, so it could contain a line break.
            put_header(&mut bytes, "X-Consul-Token", token.replace(char::is_control, "?").as_bytes());
        }
        bytes.extend_from_slice(headers);
        put_body(&mut bytes, body);
        Request { bytes, is_repeatable: true, is_endless: false }
    }

    /// Sends a request to one server. The flag of an error says whether the server may have received it.
    fn ask_one(
        &self,
        server: &Server,
        pool: &Mutex<Vec<Link>>,
        request: &Request,
        gives_up: GivesUp<'_>,
    ) -> Result<Response, (io::Error, bool)> {
        let failures = server.failures.load(Relaxed);
        let idle = std::iter::from_fn(|| lock(pool).pop()).find(|link| !is_over(link.stream(), true));
        let mut link = idle
            .map_or_else(|| Link::dial(&server.host, server.port, self.tls.as_ref()), Ok)
            .map_err(|why| (why, false))?;
        let gives_up = || gives_up() || server.failures.load(Relaxed) != failures;
        let (whole, has_more) =
            link.exchange(&request.bytes, request.is_endless, &gives_up).map_err(|why| (why, true))?;
        if has_more {
            return Ok((whole, Some(link)));
        }
        let mut idle = lock(pool);
        if idle.len() < IDLE_MAX {
            idle.push(link);
        }
        Ok((whole, None))
    }

    /// Sends a request of the agent's own to this server.
    pub fn ask_within(&self, server: &Server, request: &Request, patience: Duration) -> io::Result<Whole> {
        let end = Instant::now() + patience;
        self.ask_one(server, &server.own, request, &|| Instant::now() > end)
            .map(|(whole, _)| whole)
            .map_err(|(why, _)| why)
    }

    /// Sends a request to the current server, and to the others if that is safe.
    pub fn ask(&self, request: &Request, gives_up: GivesUp<'_>) -> Result<Response, Failure> {
        let mut tried: Vec<(Arc<Server>, Instant)> = Vec::new();
        for _ in (0..ATTEMPTS_MAX).take_while(|_| !self.are_gone.load(Relaxed)) {
            // A blocking query may outlast the failure and the return of every server.
            tried.retain(|(_, at)| at.elapsed() < RETRY_AFTER);
            let is_open = |server: &Arc<Server>| {
                !server.is_foreign.load(Relaxed) && !tried.iter().any(|(other, _)| Arc::ptr_eq(server, other))
            };
            let Some(server) = self.in_order().into_iter().find(is_open) else { break };
            let failures = server.failures.load(Relaxed);
            match self.ask_one(&server, &server.idle, request, gives_up) {
                // The others still have a leader if this server has been abandoned meanwhile.
                Ok((whole, _)) if whole.says(NO_LEADER) && server.failures.load(Relaxed) != failures => {}
                Ok(response) => return Ok(response),
                Err((why, true)) if !request.is_repeatable || gives_up() => {
                    return Err(Failure::Unknown(why));
                }
                Err((_, true)) => {}
                Err((_, false)) => self.postpone(&server),
            }
            tried.push((server, Instant::now()));
        }
        Err(Failure::Unreachable)
    }

    /// Like `ask`, for a request of the agent's own.
    pub fn call(&self, line: &str, token: &str, body: &[u8]) -> Option<Whole> {
        let end = Instant::now() + Duration::from_secs(10);
        self.ask(&self.request(line, &[], token, body), &|| Instant::now() > end).ok().map(|(whole, _)| whole)
    }
}
