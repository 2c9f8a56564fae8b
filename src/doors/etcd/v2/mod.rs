//! etcd's v2 HTTP API: keys, members and statistics. Its keys live in a separate realm.
//!
//! `form` parses requests, `text` encodes responses, and `waits` tracks the requests that wait for an event.

mod form;
mod text;
mod waits;

use form::Asked;
use quorate_base::{ConnId, NodeId};
use quorate_door::watch::UNREAD_MAX;
use quorate_door::{Cx, Level, Standing, Write};
use quorate_realms::core;
use quorate_realms::reply::{Reply, Status};
use quorate_realms::v2::Counts;
use quorate_realms::v2::ops::{Event, Query, Which, flag, kind, reply_flag};
use quorate_state::RealmId;
use serde_json::{Value, json};
use text::Fault;
use waits::Waiter;
pub use waits::Waits;

use super::ask::{UNHEARD, sound_reply};
use super::records::{Header, member_id};
use super::session::Session;
use super::{Etcd, LEVEL};

/// Token bit: the write or read belongs to the v2 API.
pub(super) const OURS: u64 = 1 << 36;

const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";

/// The state of a v2 request.
pub(super) struct V2 {
    verb: String,
    target: String,
    asked: Option<Asked>,
    /// For a watch, the first index after it started. Set once the response headers are sent.
    live: Option<u64>,
}

impl V2 {
    pub fn new(verb: &str, target: &str) -> V2 {
        V2 { verb: verb.into(), target: target.into(), asked: None, live: None }
    }

    /// Whether the request is exempt from the request timeout.
    pub fn is_patient(&self) -> bool {
        self.target.contains("wait=")
    }

    /// The request's entry in `Waits`, if it is a watch.
    pub fn waiter(&self, conn: ConnId, stream: u32) -> Option<Waiter> {
        let Some(Asked::Wait { path, flags, .. }) = &self.asked else { return None };
        Some((path.clone(), flags & flag::RECURSIVE != 0, conn, stream))
    }
}

fn write(kind: u8) -> Write {
    Write { realm: RealmId::V2, kind, feature: LEVEL, principal: 0, session: 0, request: 0 }
}

fn member_name(standing: &Standing, node: NodeId) -> String {
    format!("{:x}", member_id(Header::of(standing).cluster, node.0))
}

impl Session {
    /// Executes a complete v2 request.
    pub(super) fn ask_v2(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, body: &[u8]) {
        let Some(V2 { verb, target, .. }) = self.v2(stream) else { return };
        let (verb, target) = (std::mem::take(verb), std::mem::take(target));
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let path = path.trim_end_matches('/');
        let key = path.strip_prefix("/v2/keys").filter(|key| key.is_empty() || key.starts_with('/'));
        let is_known = match path {
            _ if key.is_some() => matches!(&verb[..], "GET" | "HEAD" | "PUT" | "POST" | "DELETE"),
            "/v2/machines" => matches!(&verb[..], "GET" | "HEAD"),
            _ => verb == "GET",
        };
        if !is_known {
            return self.answer(cx, stream, 405, TEXT, "Method Not Allowed\n");
        }
        let token = OURS | u64::from(stream);
        let Some(key) = key else { return self.ask_about(door, cx, stream, path) };
        if !cx.admits() {
            return self.fail_v2(cx, stream, &Fault::new(300, "etcdserver: too many requests"));
        }
        let asked = match form::parse(&verb, key, query, body) {
            Ok(asked) => asked,
            Err(fault) => return self.fail_v2(cx, stream, &fault),
        };
        match (&asked, asked.query(0)) {
            (Asked::Change { payload, .. }, _) => {
                cx.write(&write(kind::CHANGE), token, |out| out.extend_from_slice(payload));
            }
            (Asked::Node { has_quorum: true, .. }, Some(query)) => {
                cx.read(RealmId::V2, Level::Linearizable, token, |out| query.encode(out));
            }
            (_, Some(query)) => cx.read(RealmId::V2, Level::Local, token, |out| query.encode(out)),
            (_, None) => {}
        }
        if let Some(v2) = self.v2(stream) {
            v2.asked = Some(asked);
        }
    }

    /// Handles the paths outside `/v2/keys`.
    fn ask_about(&mut self, door: &Etcd, cx: &mut Cx<'_>, stream: u32, path: &str) {
        let standing = cx.standing();
        let (me, leader) = (standing.me, standing.leader);
        let token = OURS | u64::from(stream);
        match path {
            "/v2/machines" | "/v2/members" | "/v2/members/leader" => {
                self.v2(stream).into_iter().for_each(|v2| v2.target = path.into());
                cx.read(RealmId::Core, Level::Local, token, |out| out.push(core::ANNOUNCED));
            }
            "/v2/stats/store" => {
                let query = Query { which: Which::Counts, flags: 0, path: b"", since: 0, live: 0 };
                cx.read(RealmId::V2, Level::Local, token, |out| query.encode(out));
            }
            "/v2/stats/self" => {
                let leads = leader == Some(me);
                let all = json!({
                    "name": door.config.name.clone().unwrap_or_else(|| format!("node-{me}")),
                    "id": member_name(standing, me),
                    "state": if leads { "StateLeader" } else { "StateFollower" },
                    "leaderInfo": { "leader": leader.map(|leader| member_name(standing, leader)).unwrap_or_default() },
                });
                self.answer(cx, stream, 200, JSON, &all.to_string());
            }
            "/v2/stats/leader" if leader == Some(me) => {
                let all = json!({ "leader": member_name(standing, me), "followers": {} });
                self.answer(cx, stream, 200, JSON, &all.to_string());
            }
            "/v2/stats/leader" => {
                self.answer(cx, stream, 403, JSON, "{\"message\":\"not current leader\"}\n")
            }
            _ => self.answer(cx, stream, 404, TEXT, "404 page not found\n"),
        }
    }

    pub(super) fn fail_v2(&mut self, cx: &mut Cx<'_>, stream: u32, fault: &Fault) {
        self.mark(stream, vec![("X-Etcd-Index", fault.index.to_string()), cluster(cx)]);
        self.answer(cx, stream, fault.status(), JSON, &fault.text());
    }

    /// Ends a request that has timed out or cannot be served.
    pub(super) fn give_up_v2(&mut self, cx: &mut Cx<'_>, stream: u32, why: &str) {
        match self.v2(stream) {
            Some(V2 { live: Some(_), .. }) => self.put_end(cx, stream),
            _ => self.fail_v2(cx, stream, &Fault::new(300, why)),
        }
    }

    /// Handles a realm's reply. `bytes` is `None` if the outcome is unknown.
    pub(super) fn on_v2_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: Option<&[u8]>,
    ) {
        let Some(V2 { asked, live, target, .. }) = self.v2(stream) else { return };
        let Some(bytes) = bytes else {
            return self.give_up_v2(cx, stream, "etcdserver: request timed out");
        };
        let reply = match Reply::take(&mut &bytes[..]) {
            Some(reply) if reply.status == Status::Ok => reply,
            reply => {
                let why = reply.map_or_else(String::new, |reply| reply.status.to_string());
                return self.give_up_v2(cx, stream, &why);
            }
        };
        let Some(asked) = asked else {
            let target = std::mem::take(target);
            return self.tell_about(door, cx, stream, &target, bytes);
        };
        if reply.flags & reply_flag::REFUSED != 0 && live.is_none() {
            let (code, cause) = reply.body.split_first_chunk().unwrap_or((&[0, 0], &[]));
            let cause = String::from_utf8_lossy(cause).into_owned();
            let fault = Fault { code: u16::from_le_bytes(*code), cause, index: reply.revision };
            return self.fail_v2(cx, stream, &fault);
        }
        let event = Event::decode(reply.body);
        match asked {
            Asked::Node { flags, .. } if reply.flags & reply_flag::WHEN != 0 => {
                *flags |= flag::TIMED;
                let query = asked.query(0).expect("a node is asked for");
                let write = cx.write(&write(kind::CLOCK), UNHEARD, |_| {});
                cx.read_after(RealmId::V2, write, OURS | u64::from(stream), |out| query.encode(out));
            }
            Asked::Wait { .. } => self.on_event(door, cx, stream, &reply, event),
            asked => {
                let Some(event) = event else { return };
                let is_terse = matches!(asked, Asked::Change { is_terse: true, .. });
                let status = if event.has_created() { 201 } else { 200 };
                let text = text::event(&event, is_terse);
                self.mark(stream, marks(cx, reply.revision));
                self.answer(cx, stream, status, JSON, &text);
            }
        }
    }

    /// Sends the next event of a watch, or registers the watch if there is none yet.
    fn on_event(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        reply: &Reply<'_>,
        event: Option<Event<'_>>,
    ) {
        let Some(v2) = self.v2(stream) else { return };
        let waiter = v2.waiter(cx.conn, stream);
        let Some(Asked::Wait { since, is_stream, .. }) = &mut v2.asked else { return };
        let next = event.map_or(reply.revision, |event| event.index()) + 1;
        *since = next.max(*since);
        let ends = !*is_stream && event.is_some() || reply.flags & reply_flag::REFUSED != 0;
        if v2.live.is_none() {
            v2.live = Some(reply.revision + 1);
            self.mark(stream, marks(cx, reply.revision));
            self.put_head(cx, stream, 200, JSON, None);
        }
        if let Some(event) = event {
            self.put_part(cx, stream, text::event(&event, false).as_bytes());
        }
        // As in etcd, a watch ends if its client falls behind.
        if ends || self.grpc().server.unsent() + cx.out_len() > UNREAD_MAX {
            return self.put_end(cx, stream);
        }
        match event {
            Some(_) => self.look_again(cx, stream),
            None => waiter.into_iter().for_each(|waiter| door.waits.add(waiter)),
        }
    }

    /// Unregisters the watch of a cancelled request.
    pub(super) fn wait_no_more(&mut self, door: &mut Etcd, conn: ConnId, stream: u32) {
        let waiter = self.v2(stream).and_then(|v2| v2.waiter(conn, stream));
        waiter.into_iter().for_each(|waiter| door.waits.remove(&waiter));
    }

    /// Queries the next event of a watch.
    pub(super) fn look_again(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(V2 { asked: Some(asked), live, .. }) = self.v2(stream) else { return };
        let Some(query) = asked.query(live.unwrap_or(0)) else { return };
        cx.read(RealmId::V2, Level::Local, OURS | u64::from(stream), |out| query.encode(out));
    }

    /// Responds to a request outside `/v2/keys`.
    fn tell_about(&mut self, door: &Etcd, cx: &mut Cx<'_>, stream: u32, path: &str, bytes: &[u8]) {
        let Ok(reply) = sound_reply(bytes) else { return };
        let standing = cx.standing();
        let members = text::members(standing, door.config.peer_scheme(), reply.body);
        let leader = standing.leader.map(|leader| member_name(standing, leader));
        match path {
            "/v2/machines" => {
                let urls =
                    members.iter().flat_map(|member| member["clientURLs"].as_array().into_iter().flatten());
                let urls: Vec<&str> = urls.filter_map(Value::as_str).collect();
                self.answer(cx, stream, 200, TEXT, &urls.join(", "));
            }
            "/v2/members" => {
                self.mark(stream, vec![cluster(cx)]);
                self.answer(cx, stream, 200, JSON, &format!("{}\n", json!({ "members": members })));
            }
            "/v2/members/leader" => {
                match members.iter().find(|member| member["id"].as_str() == leader.as_deref()) {
                    Some(leader) => self.answer(cx, stream, 200, JSON, &format!("{leader}\n")),
                    None => self.answer(cx, stream, 503, JSON, "{\"message\":\"During election\"}\n"),
                }
            }
            _ => {
                let (words, _) = reply.body.as_chunks::<8>();
                let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
                let counts: Counts = std::array::from_fn(|_| [0; 2].map(|_| words.next().unwrap_or(0)));
                let all = text::counts(&counts, door.waits.len());
                self.answer(cx, stream, 200, JSON, &all.to_string());
            }
        }
    }
}

type Mark = (&'static str, String);

fn cluster(cx: &Cx<'_>) -> Mark {
    ("X-Etcd-Cluster-Id", format!("{:x}", Header::of(cx.standing()).cluster))
}

/// The headers of a response to a key request.
fn marks(cx: &Cx<'_>, index: u64) -> Vec<Mark> {
    let (applied, term) = (cx.applied().0, cx.standing().epoch.0);
    let numbers = [("X-Etcd-Index", index), ("X-Raft-Index", applied), ("X-Raft-Term", term)];
    numbers.into_iter().map(|(name, number)| (name, number.to_string())).chain([cluster(cx)]).collect()
}
