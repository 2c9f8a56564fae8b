//! etcd's v2 HTTP API: keys, members and statistics. Its keys live in a separate realm.

use quorate_base::{ConnId, NodeId};
use quorate_door::watch::UNREAD_MAX;
use quorate_door::{Cx, Level, Standing, Write};
use quorate_realms::core;
use quorate_realms::reply::{Reply, Status};
use quorate_realms::v2::Counts;
use quorate_realms::v2::ops::{Event, Query, Which, flag, kind, reply_flag};
use quorate_state::RealmId;
use serde_json::{Value, json};

use crate::codec::records::{Header, member_id};
use crate::codec::v2_request::{self, KeyRequest};
use crate::codec::v2_response::{self, V2Error};
use crate::config::LEVEL;
use crate::realm::{IGNORED, V2_API, ok_reply};
use crate::respond::{ExtraHeader, JSON, TEXT, cluster_header};
use crate::state::lane::Etcd;
use crate::state::session::Session;
use crate::state::web::V2;

fn v2_write(kind: u8) -> Write {
    Write { realm: RealmId::V2, kind, feature: LEVEL, principal: 0, session: 0, request: 0 }
}

fn member_name(standing: &Standing, node: NodeId) -> String {
    format!("{:x}", member_id(Header::of(standing).cluster, node.0))
}

impl Session {
    /// Executes a complete v2 request.
    pub(crate) fn execute_v2(&mut self, door: &mut Etcd, cx: &mut Cx<'_>, stream: u32, body: &[u8]) {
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
        let token = V2_API | u64::from(stream);
        let Some(key) = key else { return self.execute_v2_info(door, cx, stream, path) };
        if !cx.admits() {
            return self.fail_v2(cx, stream, &V2Error::new(300, "etcdserver: too many requests"));
        }
        let request = match v2_request::parse(&verb, key, query, body) {
            Ok(request) => request,
            Err(fault) => return self.fail_v2(cx, stream, &fault),
        };
        match (&request, request.query(0)) {
            (KeyRequest::Change { payload, .. }, _) => {
                cx.write(&v2_write(kind::CHANGE), token, |out| out.extend_from_slice(payload));
            }
            (KeyRequest::Node { has_quorum: true, .. }, Some(query)) => {
                cx.read(RealmId::V2, Level::Linearizable, token, |out| query.encode(out));
            }
            (_, Some(query)) => cx.read(RealmId::V2, Level::Local, token, |out| query.encode(out)),
            (_, None) => {}
        }
        if let Some(v2) = self.v2(stream) {
            v2.request = Some(request);
        }
    }

    /// Handles the paths outside `/v2/keys`.
    fn execute_v2_info(&mut self, door: &Etcd, cx: &mut Cx<'_>, stream: u32, path: &str) {
        let standing = cx.standing();
        let (me, leader) = (standing.me, standing.leader);
        let token = V2_API | u64::from(stream);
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

    /// Handles a realm's reply. `bytes` is `None` if the outcome is unknown.
    pub(crate) fn on_v2_reply(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        bytes: Option<&[u8]>,
    ) {
        let Some(V2 { request, live, target, .. }) = self.v2(stream) else { return };
        let Some(bytes) = bytes else {
            return self.abort_v2(cx, stream, "etcdserver: request timed out");
        };
        let reply = match Reply::take(&mut &bytes[..]) {
            Some(reply) if reply.status == Status::Ok => reply,
            reply => {
                let why = reply.map_or_else(String::new, |reply| reply.status.to_string());
                return self.abort_v2(cx, stream, &why);
            }
        };
        let Some(request) = request else {
            let target = std::mem::take(target);
            return self.send_v2_info(door, cx, stream, &target, bytes);
        };
        if reply.flags & reply_flag::REFUSED != 0 && live.is_none() {
            let (code, cause) = reply.body.split_first_chunk().unwrap_or((&[0, 0], &[]));
            let cause = String::from_utf8_lossy(cause).into_owned();
            let fault = V2Error { code: u16::from_le_bytes(*code), cause, index: reply.revision };
            return self.fail_v2(cx, stream, &fault);
        }
        let event = Event::decode(reply.body);
        match request {
            KeyRequest::Node { flags, .. } if reply.flags & reply_flag::WHEN != 0 => {
                *flags |= flag::TIMED;
                let query = request.query(0).expect("a node is asked for");
                let write = cx.write(&v2_write(kind::CLOCK), IGNORED, |_| {});
                cx.read_after(RealmId::V2, write, V2_API | u64::from(stream), |out| query.encode(out));
            }
            KeyRequest::Wait { .. } => self.on_event(door, cx, stream, &reply, event),
            request => {
                let Some(event) = event else { return };
                let is_terse = matches!(request, KeyRequest::Change { is_terse: true, .. });
                let status = if event.has_created() { 201 } else { 200 };
                let text = v2_response::event(&event, is_terse);
                self.add_headers(stream, index_headers(cx, reply.revision));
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
        let Some(KeyRequest::Wait { since, is_stream, .. }) = &mut v2.request else { return };
        let next = event.map_or(reply.revision, |event| event.index()) + 1;
        *since = next.max(*since);
        let ends = !*is_stream && event.is_some() || reply.flags & reply_flag::REFUSED != 0;
        if v2.live.is_none() {
            v2.live = Some(reply.revision + 1);
            self.add_headers(stream, index_headers(cx, reply.revision));
            self.put_head(cx, stream, 200, JSON, None);
        }
        if let Some(event) = event {
            self.put_part(cx, stream, v2_response::event(&event, false).as_bytes());
        }
        // As in etcd, a watch ends if its client falls behind.
        if ends || self.conn().server.unsent() + cx.out_len() > UNREAD_MAX {
            return self.put_end(cx, stream);
        }
        match event {
            Some(_) => self.poll_v2_watch(cx, stream),
            None => waiter.into_iter().for_each(|waiter| door.waits.add(waiter)),
        }
    }

    /// Unregisters the watch of a cancelled request.
    pub(crate) fn cancel_v2_watch(&mut self, door: &mut Etcd, conn: ConnId, stream: u32) {
        let waiter = self.v2(stream).and_then(|v2| v2.waiter(conn, stream));
        waiter.into_iter().for_each(|waiter| door.waits.remove(&waiter));
    }

    /// Queries the next event of a watch.
    pub(crate) fn poll_v2_watch(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(V2 { request: Some(request), live, .. }) = self.v2(stream) else { return };
        let Some(query) = request.query(live.unwrap_or(0)) else { return };
        cx.read(RealmId::V2, Level::Local, V2_API | u64::from(stream), |out| query.encode(out));
    }

    /// Responds to a request outside `/v2/keys`.
    fn send_v2_info(&mut self, door: &Etcd, cx: &mut Cx<'_>, stream: u32, path: &str, bytes: &[u8]) {
        let Ok(reply) = ok_reply(bytes) else { return };
        let standing = cx.standing();
        let members = v2_response::members(standing, door.config.peer_scheme(), reply.body);
        let leader = standing.leader.map(|leader| member_name(standing, leader));
        match path {
            "/v2/machines" => {
                let urls =
                    members.iter().flat_map(|member| member["clientURLs"].as_array().into_iter().flatten());
                let urls: Vec<&str> = urls.filter_map(Value::as_str).collect();
                self.answer(cx, stream, 200, TEXT, &urls.join(", "));
            }
            "/v2/members" => {
                self.add_headers(stream, vec![cluster_header(cx)]);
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
                let all = v2_response::counts(&counts, door.waits.len());
                self.answer(cx, stream, 200, JSON, &all.to_string());
            }
        }
    }
}

/// The headers of a response to a key request.
fn index_headers(cx: &Cx<'_>, index: u64) -> Vec<ExtraHeader> {
    let (applied, term) = (cx.applied().0, cx.standing().epoch.0);
    let numbers = [("X-Etcd-Index", index), ("X-Raft-Index", applied), ("X-Raft-Term", term)];
    numbers.into_iter().map(|(name, number)| (name, number.to_string())).chain([cluster_header(cx)]).collect()
}
