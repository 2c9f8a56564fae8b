//! The pool's Consul client. A watch is an ordinary query that fetches the current
//! `X-Consul-Index`, followed by a blocking query that occupies the connection. A lock is a key
//! that a session acquires.

use std::io::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use quorate_codecs::response::Response;
use serde_json::{Value, json};

use super::protocol::{
    ClientProtocol, ClientSettings, ConsulRequest, Event, LOCK_HELD, MultiOp, REVISION_MISMATCH,
    Request, WATCH_KEY_MISSING,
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
    /// The response to a transaction that changes this key if it has the expected index.
    CompareAndSwap(String),
    /// The key after a conflict.
    Conflict,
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

/// An HTTP request, and how to read its response. `path` follows `/v1/`.
struct Call {
    method: &'static str,
    path: String,
    body: Option<Vec<u8>>,
    kind: ResponseKind,
}

impl Call {
    fn get(path: String, kind: ResponseKind) -> Call {
        Call { method: "GET", path, body: None, kind }
    }

    fn put(path: String, body: Vec<u8>, kind: ResponseKind) -> Call {
        Call { method: "PUT", path, body: Some(body), kind }
    }

    fn put_json(path: &str, body: Value) -> Call {
        Call::put(path.into(), body.to_string().into(), ResponseKind::Plain)
    }

    fn watch(path: String, is_one_shot: bool) -> Call {
        Call::get(path.clone(), ResponseKind::InitialQuery { path, is_one_shot })
    }

    fn for_consul_request(request: ConsulRequest<'_>) -> Call {
        match request {
            ConsulRequest::CatalogRegister { node, service, id, check_count } => {
                Call::put_json("catalog/register", catalog_entry(node, service, id, check_count))
            }
            ConsulRequest::CatalogDeregister(name) => {
                Call::put_json("catalog/deregister", json!({ "Node": name }))
            }
            ConsulRequest::Register { service, id, ttl_s } => {
                let check = json!({ "TTL": format!("{ttl_s}s"), "Status": "passing" });
                let body = json!({ "Name": service, "ID": id, "Port": 80, "Check": check });
                Call::put_json("agent/service/register", body)
            }
            ConsulRequest::Deregister(id) => {
                Call::put(format!("agent/service/deregister/{id}"), Vec::new(), ResponseKind::Plain)
            }
            ConsulRequest::UpdateCheck { id, is_healthy } => {
                let verb = if is_healthy { "pass" } else { "fail" };
                let path = format!("agent/check/{verb}/service:{id}");
                Call::put(path, Vec::new(), ResponseKind::Renewal)
            }
            ConsulRequest::WatchHealth(service) => {
                Call::watch(format!("health/service/{service}?passing"), false)
            }
            ConsulRequest::CountPassing(service) => {
                Call::get(format!("health/service/{service}?passing&stale"), ResponseKind::Count)
            }
            ConsulRequest::CreateSession(ttl_s) => {
                // Set `LockDelay` to 0, so that a lock is free as soon as its session ends.
                let ttl = format!("{ttl_s}s");
                let body = json!({ "TTL": ttl, "Behavior": "delete", "LockDelay": "0s" });
                Call { kind: ResponseKind::Session, ..Call::put_json("session/create", body) }
            }
        }
    }
}

fn catalog_entry(node: &str, service: &str, id: &str, check_count: usize) -> Value {
    let check = |index: usize| {
        let name = format!("{id}:{index}");
        json!({ "Name": name, "CheckID": name, "ServiceID": id, "Status": "passing" })
    };
    json!({
        "Node": node,
        "Address": "10.0.0.1",
        "Service": { "Service": service, "ID": id, "Port": 80 },
        "Checks": Vec::from_iter((0..check_count).map(check)),
    })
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

    fn value_mut(&mut self) -> &mut Vec<u8> {
        &mut self.value
    }

    fn handshake(&mut self, out: &mut Vec<u8>) {
        self.agent.handshake(out);
    }

    fn encode(&mut self, request: Request<'_>, tag: u32, out: &mut Vec<u8>) {
        let Some(Call { method, path, body, kind }) = self.call_for(request) else { return };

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
            match kind {
                // The response to a conflict does not contain the current index.
                ResponseKind::CompareAndSwap(key) if response.status == 409 => {
                    let _ = write!(out, "GET /v1/kv/{key}");
                    self.agent.finish_request((tag, ResponseKind::Conflict), None, out);
                }
                _ => events.push(self.on_response(tag, kind, &response, out)?),
            }
        }

        if !was_ready && self.agent.is_ready {
            events.push(Event::Ready);
        }
        Ok(input.len() - rest.len())
    }
}

impl ConsulClient {
    fn call_for(&mut self, request: Request<'_>) -> Option<Call> {
        Some(match request {
            Request::OpenSession => {
                Call::for_consul_request(ConsulRequest::CreateSession(SESSION_TTL_S))
            }
            Request::KeepAlive => {
                let path = format!("session/renew/{}", self.session);
                Call::put(path, Vec::new(), ResponseKind::Renewal)
            }
            Request::Create { key, is_ephemeral: true } | Request::Acquire(key) => {
                let path = format!("kv/{key}?acquire={}", self.session);
                Call::put(path, self.value.clone(), ResponseKind::Boolean)
            }
            Request::Create { key, is_ephemeral: false } | Request::Put(key) => {
                Call::put(format!("kv/{key}"), self.next_value(), ResponseKind::Plain)
            }
            Request::Delete(key) => {
                let path = format!("kv/{key}");
                Call { method: "DELETE", path, body: None, kind: ResponseKind::Plain }
            }
            Request::Watch(key) => Call::watch(format!("kv/{key}"), false),
            Request::WatchOnce(key) => Call::watch(format!("kv/{key}"), true),
            Request::WatchPrefix { key, is_one_shot } => {
                Call::watch(format!("kv/{key}/?recurse"), is_one_shot)
            }
            Request::Get { key, is_stale, .. } => {
                let query = if is_stale { "?stale" } else { "" };
                Call::get(format!("kv/{key}{query}"), ResponseKind::Plain)
            }
            Request::List { prefix, is_stale, .. } => {
                let query = if is_stale { "?keys&stale" } else { "?keys" };
                Call::get(format!("kv/{prefix}/{query}"), ResponseKind::Plain)
            }
            Request::Multi(ops) => Call::put_json("txn", self.txn_body(ops)),
            Request::CompareAndSwap { key, revision, is_put } => {
                let mut op = json!({ "Verb": "delete-cas", "Key": key, "Index": revision });
                if is_put {
                    op["Verb"] = "cas".into();
                    op["Value"] = BASE64_STANDARD.encode(&self.value).into();
                }
                let kind = ResponseKind::CompareAndSwap(key.into());
                Call { kind, ..Call::put_json("txn", json!([{ "KV": op }])) }
            }
            Request::Consul(request) => Call::for_consul_request(request),
            // This client does not support these requests. The validation of the plan rejects jobs
            // that need them.
            Request::CheckAllAndPut { .. }
            | Request::Count(_)
            | Request::CloseSession
            | Request::Etcd(_) => return None,
        })
    }

    /// Flips a bit of the value, because writing an unchanged value would not wake blocking
    /// queries.
    fn next_value(&mut self) -> Vec<u8> {
        if let Some(first_byte) = self.value.first_mut() {
            *first_byte ^= 1;
        }
        self.value.clone()
    }

    fn txn_body(&self, ops: &[MultiOp<'_>]) -> Value {
        let value = BASE64_STANDARD.encode(&self.value);
        let to_json = |op: &MultiOp<'_>| match *op {
            MultiOp::Get(key) | MultiOp::Page(key, _) => {
                json!({ "KV": { "Verb": "get", "Key": key } })
            }
            MultiOp::Create(key) | MultiOp::Put(key) => {
                json!({ "KV": { "Verb": "set", "Key": key, "Value": value } })
            }
        };
        ops.iter().map(to_json).collect()
    }

    fn on_response(
        &mut self,
        tag: u32,
        kind: ResponseKind,
        response: &Response<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Event, DecodeError> {
        let status = i32::from(response.status);
        let code = if matches!(status, 200 | 404) { 0 } else { status };
        let done = |code| Event::Done { tag, code, value: 0 };
        let json_body = || serde_json::from_slice::<Value>(&response.body).unwrap_or_default();

        Ok(match kind {
            ResponseKind::Plain => done(code),
            ResponseKind::Renewal => done(if status == 200 { 0 } else { status }),
            ResponseKind::Count => {
                let value = json_body().as_array().map_or(-1, |list| list.len() as i64);
                Event::Done { tag, code, value }
            }
            ResponseKind::Session => {
                self.session = json_body()["ID"].as_str().unwrap_or_default().into();
                done(if self.session.is_empty() { status } else { 0 })
            }
            ResponseKind::Boolean if code == 0 && !response.body.starts_with(b"true") => {
                done(LOCK_HELD)
            }
            ResponseKind::Boolean => done(code),
            ResponseKind::CompareAndSwap(_) => {
                let value = json_body()["Results"][0]["KV"]["ModifyIndex"].as_i64().unwrap_or(0);
                Event::Done { tag, code, value }
            }
            ResponseKind::Conflict if code == 0 => {
                let value = json_body()[0]["ModifyIndex"].as_i64().unwrap_or(0);
                Event::Done { tag, code: REVISION_MISMATCH, value }
            }
            ResponseKind::Conflict => done(code),
            ResponseKind::InitialQuery { path, .. } | ResponseKind::BlockingQuery { path, .. }
                if code != 0 =>
            {
                return Err(DecodeError(format!("a query of {path} returned status {status}")));
            }
            // A blocking query for a missing key could wait forever, and block all later requests.
            ResponseKind::InitialQuery { path, is_one_shot: true }
                if status == 404 && !path.contains('?') =>
            {
                done(WATCH_KEY_MISSING)
            }
            ResponseKind::InitialQuery { path, is_one_shot } => {
                self.send_blocking_query(tag, path, is_one_shot, response, out);
                done(0)
            }
            ResponseKind::BlockingQuery { is_one_shot: true, .. } => Event::WatchFired,
            ResponseKind::BlockingQuery { path, is_one_shot } => {
                self.send_blocking_query(tag, path, is_one_shot, response, out);
                Event::WatchFired
            }
        })
    }

    /// Sends a query that waits for a change after the state that `previous` has shown.
    fn send_blocking_query(
        &mut self,
        tag: u32,
        path: String,
        is_one_shot: bool,
        previous: &Response<'_>,
        out: &mut Vec<u8>,
    ) {
        let index = std::str::from_utf8(previous.header("x-consul-index")).unwrap_or_default();
        let index: u64 = index.parse().unwrap_or(0);

        let separator = if path.contains('?') { '&' } else { '?' };
        let _ = write!(out, "GET /v1/{path}{separator}index={index}&wait=10m");
        let kind = ResponseKind::BlockingQuery { path, is_one_shot };
        self.agent.finish_request((tag, kind), None, out);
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
