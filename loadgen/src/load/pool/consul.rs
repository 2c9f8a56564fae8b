//! The pool's Consul client. A watch is an ordinary query that fetches the current
//! `X-Consul-Index`, followed by a blocking query that occupies the connection. A lock is a key
//! that a session acquires.

use std::io::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::{
    ClientProtocol, ClientSettings, Event, LOCK_HELD, MultiOp, Request, WATCH_KEY_MISSING,
};
use crate::drivers::DecodeError;
use crate::drivers::consul::agent::AgentConnection;

/// The TTL of a session in seconds. A connection with a blocking query cannot renew its session, so
/// the TTL must be longer than the run.
const SESSION_TTL_S: u64 = 600;

#[derive(Clone, Debug)]
enum ResponseKind {
    Plain,
    /// Like `Plain`, but status 404 counts as an error.
    Renewal,
    /// The body is a JSON list. `Event::Done` reports its length as `value`.
    Count,
    /// The body contains the id of the new session.
    Session,
    /// The body is `true` or `false`, depending on whether the request succeeded.
    Boolean,
    /// The response provides the `X-Consul-Index` with which a blocking query of the same path
    /// starts.
    InitialQuery {
        path: String,
        is_one_shot: bool,
    },
    BlockingQuery {
        path: String,
        is_one_shot: bool,
    },
}

/// Consul-specific requests for services, health checks and sessions.
#[derive(Clone, Copy, Debug)]
pub enum ConsulRequest<'a> {
    /// Adds a service instance on `node` to the catalog. It has `check_count` health checks, all of
    /// which are passing.
    CatalogRegister {
        node: &'a str,
        service: &'a str,
        id: &'a str,
        check_count: usize,
    },
    /// Removes a node from the catalog, with all its services.
    CatalogDeregister(&'a str),
    /// Registers a service instance with the contacted agent. Its health check must be updated at
    /// least every `ttl_s` seconds.
    Register {
        service: &'a str,
        id: &'a str,
        ttl_s: u64,
    },
    Deregister(&'a str),
    /// Sets the health check of the service instance `id` to passing or failing.
    UpdateCheck {
        id: &'a str,
        is_healthy: bool,
    },
    /// Watches the health of a service.
    WatchHealth(&'a str),
    /// Counts the healthy instances of a service, using a stale read.
    CountPassing(&'a str),
    /// Like `Request::OpenSession`, with a TTL in seconds.
    CreateSession(u64),
}

pub struct ConsulClient {
    value: Vec<u8>,
    session: String,
    agent: AgentConnection<(u32, ResponseKind)>,
}

impl ClientProtocol for ConsulClient {
    const HAS_ONE_SHOT_WATCHES: bool = false;
    const REPORTS_EVERY_CHANGE: bool = false;

    fn new(settings: &ClientSettings) -> ConsulClient {
        let agent = AgentConnection::new(&settings.security);
        ConsulClient { value: settings.value.clone(), session: String::new(), agent }
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.agent.handshake(out);
    }

    fn encode(&mut self, request: Request<'_>, tag: u32, out: &mut Vec<u8>) {
        let get = |path: String| ("GET", path, None, ResponseKind::Plain);
        let put = |path: String, body: Vec<u8>, kind| ("PUT", path, Some(body), kind);
        let watch = |path: String, is_one_shot| {
            ("GET", path.clone(), None, ResponseKind::InitialQuery { path, is_one_shot })
        };
        let put_json = |path: &str, body: Value| {
            put(path.into(), body.to_string().into(), ResponseKind::Plain)
        };
        let (method, path, body, kind) = match request {
            Request::OpenSession => {
                return self.encode(
                    Request::Consul(ConsulRequest::CreateSession(SESSION_TTL_S)),
                    tag,
                    out,
                );
            }
            Request::KeepAlive => {
                put(format!("session/renew/{}", self.session), Vec::new(), ResponseKind::Renewal)
            }
            Request::Create { key, is_ephemeral: true } | Request::Acquire(key) => put(
                format!("kv/{key}?acquire={}", self.session),
                self.value.clone(),
                ResponseKind::Boolean,
            ),
            Request::Create { key, is_ephemeral: false } | Request::Put(key) => {
                // Flip a bit, because writing an unchanged value would not wake blocking queries.
                if let Some(first_byte) = self.value.first_mut() {
                    *first_byte ^= 1;
                }
                put(format!("kv/{key}"), self.value.clone(), ResponseKind::Plain)
            }
            Request::Delete(key) => ("DELETE", format!("kv/{key}"), None, ResponseKind::Plain),
            Request::Watch(key) | Request::WatchOnce(key) => {
                watch(format!("kv/{key}"), matches!(request, Request::WatchOnce(_)))
            }
            Request::WatchPrefix { key, is_one_shot } => {
                watch(format!("kv/{key}/?recurse"), is_one_shot)
            }
            Request::Get { key, is_stale, .. } => {
                get(format!("kv/{key}{}", if is_stale { "?stale" } else { "" }))
            }
            Request::List { prefix, is_stale, .. } => {
                get(format!("kv/{prefix}/?keys{}", if is_stale { "&stale" } else { "" }))
            }
            Request::Multi(ops) => {
                let value = BASE64_STANDARD.encode(&self.value);
                let to_json = |op: &MultiOp<'_>| match *op {
                    MultiOp::Get(key) | MultiOp::Page(key, _) => {
                        json!({ "KV": { "Verb": "get", "Key": key } })
                    }
                    MultiOp::Create(key) | MultiOp::Put(key) => {
                        json!({ "KV": { "Verb": "set", "Key": key, "Value": value } })
                    }
                };
                put_json("txn", ops.iter().map(to_json).collect())
            }
            Request::Consul(request) => match request {
                ConsulRequest::CatalogRegister { node, service, id, check_count } => {
                    let check = |index: usize| {
                        let name = format!("{id}:{index}");
                        json!({ "Name": name, "CheckID": name, "ServiceID": id, "Status": "passing" })
                    };
                    let checks: Vec<Value> = (0..check_count).map(check).collect();
                    let service = json!({ "Service": service, "ID": id, "Port": 80 });
                    let body = json!({ "Node": node, "Address": "10.0.0.1", "Service": service, "Checks": checks });
                    put_json("catalog/register", body)
                }
                ConsulRequest::CatalogDeregister(name) => {
                    put_json("catalog/deregister", json!({ "Node": name }))
                }
                ConsulRequest::Register { service, id, ttl_s } => {
                    let check = json!({ "TTL": format!("{ttl_s}s"), "Status": "passing" });
                    put_json(
                        "agent/service/register",
                        json!({ "Name": service, "ID": id, "Port": 80, "Check": check }),
                    )
                }
                ConsulRequest::Deregister(id) => {
                    put(format!("agent/service/deregister/{id}"), Vec::new(), ResponseKind::Plain)
                }
                ConsulRequest::UpdateCheck { id, is_healthy } => {
                    let verb = if is_healthy { "pass" } else { "fail" };
                    put(
                        format!("agent/check/{verb}/service:{id}"),
                        Vec::new(),
                        ResponseKind::Renewal,
                    )
                }
                ConsulRequest::WatchHealth(service) => {
                    watch(format!("health/service/{service}?passing"), false)
                }
                ConsulRequest::CountPassing(service) => (
                    "GET",
                    format!("health/service/{service}?passing&stale"),
                    None,
                    ResponseKind::Count,
                ),
                ConsulRequest::CreateSession(ttl_s) => {
                    // Set `LockDelay` to 0, so that a lock is free as soon as its session ends.
                    let body = json!({ "TTL": format!("{ttl_s}s"), "Behavior": "delete", "LockDelay": "0s" });
                    put("session/create".into(), body.to_string().into(), ResponseKind::Session)
                }
            },
            // This client does not support these requests. The validation of the plan rejects jobs
            // that need them.
            Request::CompareAndSwap { .. }
            | Request::Count(_)
            | Request::CloseSession
            | Request::Etcd(_) => {
                return;
            }
        };
        let _ = write!(out, "{method} /v1/{path}");
        self.agent.finish_request((tag, kind), body.as_ref().map(Vec::len), out);
        out.extend_from_slice(&body.unwrap_or_default());
    }

    fn decode(
        &mut self,
        input: &[u8],
        out: &mut Vec<u8>,
        events: &mut Vec<Event>,
    ) -> Result<usize, DecodeError> {
        let mut rest = input;
        let was_ready = self.agent.is_ready;
        while let Some(((tag, kind), response)) = self.agent.next_response(&mut rest)? {
            let status = response.status;
            let code = if matches!(status, 200 | 404) { 0 } else { i32::from(status) };
            let parse_index = || {
                let text =
                    std::str::from_utf8(response.header("x-consul-index")).unwrap_or_default();
                text.parse().unwrap_or(0)
            };
            let done = |code| Event::Done { tag, code, value: 0 };
            events.push(match kind {
                ResponseKind::Plain => done(code),
                ResponseKind::Renewal => done(if status == 200 { 0 } else { i32::from(status) }),
                ResponseKind::Count => {
                    let list: Option<Value> = serde_json::from_slice(&response.body).ok();
                    let value = list
                        .and_then(|list| Some(list.as_array()?.len()))
                        .map_or(-1, |count| count as i64);
                    Event::Done { tag, code, value }
                }
                ResponseKind::Session => {
                    let response: Option<Value> = serde_json::from_slice(&response.body).ok();
                    let id = response.as_ref().and_then(|response| response["ID"].as_str());
                    self.session = id.unwrap_or_default().into();
                    done(if self.session.is_empty() { i32::from(status) } else { 0 })
                }
                ResponseKind::Boolean if code == 0 && !response.body.starts_with(b"true") => {
                    done(LOCK_HELD)
                }
                ResponseKind::Boolean => done(code),
                ResponseKind::InitialQuery { path, .. }
                | ResponseKind::BlockingQuery { path, .. }
                    if code != 0 =>
                {
                    return Err(DecodeError(format!("a query of {path} returned status {status}")));
                }
                // A blocking query for a missing key could wait forever, and block all later
                // requests.
                ResponseKind::InitialQuery { path, is_one_shot: true }
                    if status == 404 && !path.contains('?') =>
                {
                    done(WATCH_KEY_MISSING)
                }
                ResponseKind::InitialQuery { path, is_one_shot } => {
                    self.send_blocking_query(tag, path, is_one_shot, parse_index(), out);
                    done(0)
                }
                ResponseKind::BlockingQuery { is_one_shot: true, .. } => Event::WatchFired,
                ResponseKind::BlockingQuery { path, is_one_shot } => {
                    self.send_blocking_query(tag, path, is_one_shot, parse_index(), out);
                    Event::WatchFired
                }
            });
        }
        if !was_ready && self.agent.is_ready {
            events.push(Event::Ready);
        }
        Ok(input.len() - rest.len())
    }
}

impl ConsulClient {
    fn send_blocking_query(
        &mut self,
        tag: u32,
        path: String,
        is_one_shot: bool,
        index: u64,
        out: &mut Vec<u8>,
    ) {
        let separator = if path.contains('?') { '&' } else { '?' };
        let _ = write!(out, "GET /v1/{path}{separator}index={index}&wait=10m");
        self.agent.finish_request(
            (tag, ResponseKind::BlockingQuery { path, is_one_shot }),
            None,
            out,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(status: &str, index: u64, body: &str) -> Vec<u8> {
        let length = body.len();
        format!(
            "HTTP/1.1 {status}\r\nX-Consul-Index: {index}\r\nContent-Length: {length}\r\n\r\n{body}"
        )
        .into_bytes()
    }

    /// Returns a client that has finished its handshake, the bytes that it has sent, and its events
    /// so far.
    fn connect() -> (ConsulClient, Vec<u8>, Vec<Event>) {
        let mut consul = ConsulClient::new(&ClientSettings::for_test());
        let mut out = Vec::new();
        let mut events = Vec::new();
        consul.handshake(&mut out);
        consul
            .decode(&response("200 OK", 0, "\"10.0.0.1:8300\""), &mut out, &mut events)
            .expect("valid");
        (consul, out, events)
    }

    #[test]
    fn a_lock_uses_the_session_and_a_one_shot_watch_blocks_once() {
        let (mut consul, mut out, mut events) = connect();
        consul.encode(Request::OpenSession, 1, &mut out);
        consul
            .decode(&response("200 OK", 1, r#"{"ID":"abc"}"#), &mut out, &mut events)
            .expect("valid");
        out.clear();
        consul.encode(Request::Acquire("a/lock"), 2, &mut out);
        assert!(out.starts_with(b"PUT /v1/kv/a/lock?acquire=abc HTTP/1.1\r\n"), "{out:?}");
        consul.encode(Request::Acquire("a/lock"), 3, &mut out);
        let responses = [response("200 OK", 1, "true"), response("200 OK", 1, "false\n")].concat();
        consul.decode(&responses, &mut out, &mut events).expect("valid");
        consul.encode(Request::WatchOnce("a/lock"), 4, &mut out);
        out.clear();
        consul.decode(&response("200 OK", 77, "[]"), &mut out, &mut events).expect("valid");
        assert!(out.starts_with(b"GET /v1/kv/a/lock?index=77&wait=10m "), "{out:?}");
        out.clear();
        consul.decode(&response("200 OK", 78, "[]"), &mut out, &mut events).expect("valid");
        assert!(out.is_empty(), "no further query is sent");
        let done = |tag, code| Event::Done { tag, code, value: 0 };
        let expected = [
            Event::Ready,
            done(1, 0),
            done(2, 0),
            done(3, LOCK_HELD),
            done(4, 0),
            Event::WatchFired,
        ];
        assert_eq!(events, expected);
    }

    /// A lock contender may watch the lock's key just after its deletion. A blocking query would
    /// then wait forever, and hold up the contender's later requests.
    #[test]
    fn a_one_shot_watch_does_not_block_on_a_missing_key() {
        let (mut consul, mut out, mut events) = connect();
        consul.encode(Request::WatchOnce("a/lock"), 4, &mut out);
        consul.encode(Request::WatchPrefix { key: "a", is_one_shot: true }, 5, &mut out);
        out.clear();
        consul.decode(&response("404 Not Found", 77, ""), &mut out, &mut events).expect("valid");
        assert!(out.is_empty(), "{out:?}");
        consul.decode(&response("404 Not Found", 77, ""), &mut out, &mut events).expect("valid");
        assert!(
            out.starts_with(b"GET /v1/kv/a/?recurse&index=77&wait=10m "),
            "a key may still appear below the prefix"
        );
        let done = |tag, code| Event::Done { tag, code, value: 0 };
        assert_eq!(events, [Event::Ready, done(4, WATCH_KEY_MISSING), done(5, 0)]);
    }
}
