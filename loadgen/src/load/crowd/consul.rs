//! Consul: a watch is a blocking query, which blocks its connection; an ordinary query gets the index for it. A lock is a
//! key that a session acquires.

use std::io::Write;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::{Ask, Event, HELD, Part, Settings, Talk, UNWATCHED};
use crate::wire::Malformed;
use crate::wire::consul::agent::Agent;

/// The TTL of a session in seconds. A connection with a blocking query cannot renew it, so it must outlive the run.
const TTL_S: u64 = 600;

#[derive(Clone, Debug)]
enum Kind {
    Plain,
    /// Like `Plain`, but 404 is an error.
    Renewal,
    /// The value is the length of the returned list.
    Count,
    /// Creates the session that acquires keys.
    Session,
    /// The body says whether the request succeeded.
    Truth,
    /// Gets the index; the blocking query for the same path follows.
    Look {
        path: String,
        once: bool,
    },
    Wait {
        path: String,
        once: bool,
    },
}

/// Requests that only Consul has: services, with checks that must be renewed.
#[derive(Clone, Copy, Debug)]
pub enum Own<'a> {
    /// Adds an instance of a service to the catalog, on a node, with this many passing checks.
    Join {
        node: &'a str,
        service: &'a str,
        id: &'a str,
        checks: usize,
    },
    /// Removes a node from the catalog, with all its services.
    Leave(&'a str),
    /// Registers an instance of a service at the contacted agent. It passes for this many seconds after each report.
    Register {
        service: &'a str,
        id: &'a str,
        ttl_s: u64,
    },
    Deregister(&'a str),
    /// Reports whether an instance is healthy.
    Report {
        id: &'a str,
        well: bool,
    },
    /// Watches the health of a service.
    Health(&'a str),
    /// Counts the passing instances, as the contacted server knows them.
    Passing(&'a str),
    /// Like `Ask::Open`, with a TTL in seconds.
    Session(u64),
}

pub struct Consul {
    value: Vec<u8>,
    session: String,
    agent: Agent<(u32, Kind)>,
}

impl Talk for Consul {
    const ONE_SHOT: bool = false;
    const TELLS_ALL: bool = false;

    fn new(settings: &Settings) -> Consul {
        let agent = Agent::new(&settings.access);
        Consul { value: settings.value.clone(), session: String::new(), agent }
    }

    fn hello(&mut self, out: &mut Vec<u8>) {
        self.agent.hello(out);
    }

    fn ask(&mut self, ask: Ask<'_>, tag: u32, out: &mut Vec<u8>) {
        let get = |path: String| ("GET", path, None, Kind::Plain);
        let put = |path: String, body: Vec<u8>, kind| ("PUT", path, Some(body), kind);
        let look = |path: String, once| ("GET", path.clone(), None, Kind::Look { path, once });
        let (method, path, body, kind) = match ask {
            Ask::Open => return self.ask(Ask::Consul(Own::Session(TTL_S)), tag, out),
            Ask::KeepAlive => put(format!("session/renew/{}", self.session), Vec::new(), Kind::Renewal),
            Ask::Make { key, ephemeral: true } | Ask::Acquire(key) => {
                put(format!("kv/{key}?acquire={}", self.session), self.value.clone(), Kind::Truth)
            }
            Ask::Make { key, ephemeral: false } | Ask::Put(key) => {
                // Writing an unchanged value would not wake blocking queries.
                if let Some(first) = self.value.first_mut() {
                    *first ^= 1;
                }
                put(format!("kv/{key}"), self.value.clone(), Kind::Plain)
            }
            Ask::Drop(key) => ("DELETE", format!("kv/{key}"), None, Kind::Plain),
            Ask::Watch(key) | Ask::WatchOnce(key) => {
                look(format!("kv/{key}"), matches!(ask, Ask::WatchOnce(_)))
            }
            Ask::WatchBelow { key, once } => look(format!("kv/{key}/?recurse"), once),
            Ask::Get { key, stale, .. } => get(format!("kv/{key}{}", if stale { "?stale" } else { "" })),
            Ask::List { below, stale, .. } => {
                get(format!("kv/{below}/?keys{}", if stale { "&stale" } else { "" }))
            }
            Ask::All(parts) => {
                let value = BASE64_STANDARD.encode(&self.value);
                let one = |part: &Part<'_>| match *part {
                    Part::Get(key) | Part::Page(key, _) => json!({ "KV": { "Verb": "get", "Key": key } }),
                    Part::Make(key) | Part::Put(key) => {
                        json!({ "KV": { "Verb": "set", "Key": key, "Value": value } })
                    }
                };
                let body = Value::from_iter(parts.iter().map(one)).to_string();
                put("txn".into(), body.into(), Kind::Plain)
            }
            Ask::Consul(own) => match own {
                Own::Join { node, service, id, checks } => {
                    let check = |nth: usize| {
                        let name = format!("{id}:{nth}");
                        json!({ "Name": name, "CheckID": name, "ServiceID": id, "Status": "passing" })
                    };
                    let checks: Vec<Value> = (0..checks).map(check).collect();
                    let service = json!({ "Service": service, "ID": id, "Port": 80 });
                    let body =
                        json!({ "Node": node, "Address": "10.0.0.1", "Service": service, "Checks": checks });
                    put("catalog/register".into(), body.to_string().into(), Kind::Plain)
                }
                Own::Leave(name) => {
                    let body = json!({ "Node": name }).to_string();
                    put("catalog/deregister".into(), body.into(), Kind::Plain)
                }
                Own::Register { service, id, ttl_s } => {
                    let check = json!({ "TTL": format!("{ttl_s}s"), "Status": "passing" });
                    let body = json!({ "Name": service, "ID": id, "Port": 80, "Check": check }).to_string();
                    put("agent/service/register".into(), body.into(), Kind::Plain)
                }
                Own::Deregister(id) => put(format!("agent/service/deregister/{id}"), Vec::new(), Kind::Plain),
                Own::Report { id, well } => {
                    let word = if well { "pass" } else { "fail" };
                    put(format!("agent/check/{word}/service:{id}"), Vec::new(), Kind::Renewal)
                }
                Own::Health(service) => look(format!("health/service/{service}?passing"), false),
                Own::Passing(service) => {
                    ("GET", format!("health/service/{service}?passing&stale"), None, Kind::Count)
                }
                Own::Session(ttl_s) => {
                    // Without a delay the lock is free as soon as its session ends.
                    let body = json!({ "TTL": format!("{ttl_s}s"), "Behavior": "delete", "LockDelay": "0s" });
                    put("session/create".into(), body.to_string().into(), Kind::Session)
                }
            },
            // Jobs that need these requests are refused for this protocol.
            Ask::Guard { .. } | Ask::Count(_) | Ask::Bye | Ask::Etcd(_) => return,
        };
        self.request(method, &path, body.as_deref(), (tag, kind), out);
    }

    fn hear(&mut self, input: &[u8], out: &mut Vec<u8>, events: &mut Vec<Event>) -> Result<usize, Malformed> {
        let (mut rest, greeted) = (input, self.agent.ready);
        while let Some(((tag, kind), answer)) = self.agent.take(&mut rest)? {
            let status = answer.status;
            let code = if matches!(status, 200 | 404) { 0 } else { i32::from(status) };
            let index = || {
                let text = std::str::from_utf8(answer.header("x-consul-index")).unwrap_or_default();
                text.parse().unwrap_or(0)
            };
            let done = |code| Event::Done { tag, code, value: 0 };
            events.push(match kind {
                Kind::Plain => done(code),
                Kind::Renewal => done(if status == 200 { 0 } else { i32::from(status) }),
                Kind::Count => {
                    let list: Option<Value> = serde_json::from_slice(&answer.body).ok();
                    let value =
                        list.and_then(|list| Some(list.as_array()?.len())).map_or(-1, |count| count as i64);
                    Event::Done { tag, code, value }
                }
                Kind::Session => {
                    let answer: Option<Value> = serde_json::from_slice(&answer.body).ok();
                    let id = answer.as_ref().and_then(|answer| answer["ID"].as_str());
                    self.session = id.unwrap_or_default().into();
                    done(if self.session.is_empty() { i32::from(status) } else { 0 })
                }
                Kind::Truth if code == 0 && !answer.body.starts_with(b"true") => done(HELD),
                Kind::Truth => done(code),
                Kind::Look { path, .. } | Kind::Wait { path, .. } if code != 0 => {
                    return Err(Malformed(format!("status {status} to a query of {path}")));
                }
                // A blocking query for a missing key could wait forever, and block all later requests.
                Kind::Look { path, once: true } if status == 404 && !path.contains('?') => done(UNWATCHED),
                Kind::Look { path, once } => {
                    self.wait(tag, path, once, index(), out);
                    done(0)
                }
                Kind::Wait { once: true, .. } => Event::Fired,
                Kind::Wait { path, once } => {
                    self.wait(tag, path, once, index(), out);
                    Event::Fired
                }
            });
        }
        if !greeted && self.agent.ready {
            events.push(Event::Ready);
        }
        Ok(input.len() - rest.len())
    }

    fn beat(&mut self, _out: &mut Vec<u8>) {}
}

impl Consul {
    fn wait(&mut self, tag: u32, path: String, once: bool, index: u64, out: &mut Vec<u8>) {
        let more = if path.contains('?') { '&' } else { '?' };
        let target = format!("{path}{more}index={index}&wait=10m");
        self.request("GET", &target, None, (tag, Kind::Wait { path, once }), out);
    }

    fn request(
        &mut self,
        method: &str,
        path: &str,
        body: Option<&[u8]>,
        what: (u32, Kind),
        out: &mut Vec<u8>,
    ) {
        let _ = write!(out, "{method} /v1/{path}");
        self.agent.ask(what, body.map(<[u8]>::len), out);
        out.extend_from_slice(body.unwrap_or_default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: &str, index: u64, body: &str) -> Vec<u8> {
        let length = body.len();
        format!("HTTP/1.1 {status}\r\nX-Consul-Index: {index}\r\nContent-Length: {length}\r\n\r\n{body}")
            .into_bytes()
    }

    #[test]
    fn a_session_acquires_and_a_query_waits_once() {
        let mut consul =
            Consul::new(&Settings { value: b"v".to_vec(), session_ms: 9, access: Default::default() });
        let (mut out, mut events) = (Vec::new(), Vec::new());
        consul.hello(&mut out);
        consul.hear(&answer("200 OK", 0, "\"10.0.0.1:8300\""), &mut out, &mut events).expect("valid");
        consul.ask(Ask::Open, 1, &mut out);
        consul.hear(&answer("200 OK", 1, r#"{"ID":"abc"}"#), &mut out, &mut events).expect("valid");
        out.clear();
        consul.ask(Ask::Acquire("a/lock"), 2, &mut out);
        assert!(out.starts_with(b"PUT /v1/kv/a/lock?acquire=abc HTTP/1.1\r\n"), "{out:?}");
        consul.ask(Ask::Acquire("a/lock"), 3, &mut out);
        let both = [answer("200 OK", 1, "true"), answer("200 OK", 1, "false\n")].concat();
        consul.hear(&both, &mut out, &mut events).expect("valid");
        consul.ask(Ask::WatchOnce("a/lock"), 4, &mut out);
        out.clear();
        consul.hear(&answer("200 OK", 77, "[]"), &mut out, &mut events).expect("valid");
        assert!(out.starts_with(b"GET /v1/kv/a/lock?index=77&wait=10m "), "{out:?}");
        out.clear();
        consul.hear(&answer("200 OK", 78, "[]"), &mut out, &mut events).expect("valid");
        assert!(out.is_empty(), "it waits no more");
        let done = |tag, code| Event::Done { tag, code, value: 0 };
        let want = [Event::Ready, done(1, 0), done(2, 0), done(3, HELD), done(4, 0), Event::Fired];
        assert_eq!(events, want);
    }

    /// Regression: contenders for a lock that looked a moment too late waited for a key that no client touched again, and
    /// their next requests waited behind that query.
    #[test]
    fn a_key_that_is_gone_is_not_waited_for() {
        let mut consul =
            Consul::new(&Settings { value: Vec::new(), session_ms: 9, access: Default::default() });
        let (mut out, mut events) = (Vec::new(), Vec::new());
        consul.hello(&mut out);
        consul.hear(&answer("200 OK", 0, "\"10.0.0.1:8300\""), &mut out, &mut events).expect("valid");
        consul.ask(Ask::WatchOnce("a/lock"), 4, &mut out);
        consul.ask(Ask::WatchBelow { key: "a", once: true }, 5, &mut out);
        out.clear();
        consul.hear(&answer("404 Not Found", 77, ""), &mut out, &mut events).expect("valid");
        assert!(out.is_empty(), "{out:?}");
        consul.hear(&answer("404 Not Found", 77, ""), &mut out, &mut events).expect("valid");
        assert!(out.starts_with(b"GET /v1/kv/a/?recurse&index=77&wait=10m "), "something may come below it");
        let done = |tag, code| Event::Done { tag, code, value: 0 };
        assert_eq!(events, [Event::Ready, done(4, UNWATCHED), done(5, 0)]);
    }
}
