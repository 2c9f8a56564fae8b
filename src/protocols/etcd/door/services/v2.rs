//! etcd's v2 HTTP API: keys, members and statistics. Its keys live in a separate realm.

use quorate_api::core;
use quorate_api::door::{ClusterView, Consistency, Cx, UNSENT_BYTES_MAX, WriteHeader};
use quorate_base::{ConnId, NodeId};
use quorate_frames::reply::{Reply, Status};
use quorate_tables::RealmId;
use serde_json::{Value, json};

use crate::door::accounts;
use crate::door::codec::http1::ExtraHeader;
use crate::door::codec::records::{Header, member_id};
use crate::door::codec::v2_request::{self, KeyRequest};
use crate::door::codec::v2_response::{self, V2Error};
use crate::door::realm::{TOKEN_IGNORED, TOKEN_V2_API, kv_command};
use crate::door::respond::{JSON, STREAMED_JSON, TEXT, cluster_header};
use crate::door::state::edge::Etcd;
use crate::door::state::http::V2Request;
use crate::door::state::session::Session;
use crate::v2::ops::{Event, Query, QueryKind, flag, kind, reply_flag};
use crate::v2::{ActionCounts, V2};

fn v2_write(kind: u8) -> WriteHeader {
    WriteHeader { realm: V2::ID, ..kv_command(kind) }
}

fn member_id_text(cluster_view: &ClusterView, node: NodeId) -> String {
    format!("{:x}", member_id(Header::new(cluster_view).cluster, node.0))
}

impl Session {
    /// Executes a complete v2 request.
    pub(crate) fn execute_v2(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        body: &[u8],
    ) {
        let Some(V2Request { method, target, .. }) = self.v2_request(stream) else { return };
        let method = std::mem::take(method);
        let target = std::mem::take(target);
        let (path, query) = target.split_once('?').unwrap_or((&target, ""));
        let path = path.trim_end_matches('/');
        let key =
            path.strip_prefix("/v2/keys").filter(|key| key.is_empty() || key.starts_with('/'));

        let is_allowed = match path {
            _ if key.is_some() => matches!(&method[..], "GET" | "HEAD" | "PUT" | "POST" | "DELETE"),
            "/v2/machines" => matches!(&method[..], "GET" | "HEAD"),
            _ => method == "GET",
        };
        if !is_allowed {
            return self.respond_http(cx, stream, 405, TEXT, "Method Not Allowed\n");
        }

        let token = TOKEN_V2_API | u64::from(stream);
        let Some(key) = key else { return self.execute_v2_info(door, cx, stream, path) };
        if !cx.can_admit() {
            return self.abort_v2(cx, stream, "etcdserver: too many requests");
        }

        accounts::begin_v2_request(cx, &method, key);
        let request = match v2_request::parse(&method, key, query, body) {
            Ok(request) => request,
            Err(error) => return self.fail_v2(cx, stream, &error),
        };

        match (&request, request.query(0)) {
            (KeyRequest::Write { payload, .. }, _) => {
                cx.write(&v2_write(kind::CHANGE), token, |out| out.extend_from_slice(payload));
            }
            (KeyRequest::Get { is_quorum_read: true, .. }, Some(query)) => {
                cx.read(V2::ID, Consistency::Linearizable, token, |out| query.encode(out));
            }
            (_, Some(query)) => cx.read(V2::ID, Consistency::Local, token, |out| query.encode(out)),
            (_, None) => {}
        }

        if let Some(v2) = self.v2_request(stream) {
            v2.request = Some(request);
        }
    }

    /// Handles the paths outside `/v2/keys`.
    fn execute_v2_info(&mut self, door: &Etcd, cx: &mut Cx<'_>, stream: u32, path: &str) {
        let cluster_view = cx.cluster_view();
        let local_id = cluster_view.node_id;
        let leader = cluster_view.leader;
        let token = TOKEN_V2_API | u64::from(stream);

        match path {
            "/v2/machines" | "/v2/members" | "/v2/members/leader" => {
                self.v2_request(stream).into_iter().for_each(|v2| v2.target = path.into());
                cx.read(RealmId::CORE, Consistency::Local, token, |out| {
                    out.push(core::ANNOUNCEMENTS)
                });
            }
            "/v2/stats/store" => {
                let query = Query {
                    kind: QueryKind::Stats,
                    flags: 0,
                    path: b"",
                    wait_index: 0,
                    live_index: 0,
                };
                cx.read(V2::ID, Consistency::Local, token, |out| query.encode(out));
            }
            "/v2/stats/self" => {
                let is_leader = leader == Some(local_id);
                let leader_id = leader.map(|leader| member_id_text(cluster_view, leader));
                let stats = json!({
                    "name": door.config.name.clone().unwrap_or_else(|| format!("node-{local_id}")),
                    "id": member_id_text(cluster_view, local_id),
                    "state": if is_leader { "StateLeader" } else { "StateFollower" },
                    "leaderInfo": { "leader": leader_id.unwrap_or_default() },
                });
                self.respond_http(cx, stream, 200, JSON, &stats.to_string());
            }
            "/v2/stats/leader" if leader == Some(local_id) => {
                let stats =
                    json!({ "leader": member_id_text(cluster_view, local_id), "followers": {} });
                self.respond_http(cx, stream, 200, JSON, &stats.to_string());
            }
            "/v2/stats/leader" => {
                self.respond_http(cx, stream, 403, JSON, "{\"message\":\"not current leader\"}\n")
            }
            _ => self.respond_http(cx, stream, 404, TEXT, "404 page not found\n"),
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
        let Some(V2Request { request, watch_start_index, target, .. }) = self.v2_request(stream)
        else {
            return;
        };
        let Some(bytes) = bytes else {
            return self.abort_v2(cx, stream, "etcdserver: request timed out");
        };

        let reply = match Reply::decode(&mut &bytes[..]) {
            Some(reply) if reply.status == Status::Ok => reply,
            reply => {
                let reason = reply.map_or_else(String::new, |reply| reply.status.to_string());
                return self.abort_v2(cx, stream, &reason);
            }
        };

        let Some(request) = request else {
            let target = std::mem::take(target);
            return self.send_v2_info(door, cx, stream, &target, &reply);
        };
        if reply.flags & reply_flag::ERROR != 0 && watch_start_index.is_none() {
            let (code, cause) = reply.body.split_first_chunk().unwrap_or((&[0, 0], &[]));
            let cause = String::from_utf8_lossy(cause).into_owned();
            let error = V2Error { code: u16::from_le_bytes(*code), cause, index: reply.revision };
            return self.fail_v2(cx, stream, &error);
        }

        let event = Event::decode(reply.body);
        match request {
            KeyRequest::Get { flags, .. } if reply.flags & reply_flag::NEEDS_CLOCK != 0 => {
                *flags |= flag::AFTER_CLOCK;
                let query = request.query(0).expect("a read has a query");
                let write_sequence = cx.write(&v2_write(kind::CLOCK), TOKEN_IGNORED, |_| {});
                cx.read_after(V2::ID, write_sequence, TOKEN_V2_API | u64::from(stream), |out| {
                    query.encode(out)
                });
            }
            KeyRequest::Wait { .. } => self.on_event(door, cx, stream, &reply, event),
            request => {
                let Some(event) = event else { return };
                let omits_node = matches!(request, KeyRequest::Write { omits_node: true, .. });
                let status = if event.is_creation() { 201 } else { 200 };
                let text = v2_response::encode_event(&event, omits_node);
                self.add_headers(stream, index_headers(cx, reply.revision));
                self.respond_http(cx, stream, status, JSON, &text);
            }
        }
    }

    /// Sends the next event of a v2 watch. If there is no event yet, adds the watch to `V2Waiters`.
    fn on_event(
        &mut self,
        door: &mut Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        reply: &Reply<'_>,
        event: Option<Event<'_>>,
    ) {
        let Some(v2) = self.v2_request(stream) else { return };
        let waiter = v2.waiter(cx.conn, stream);
        let Some(KeyRequest::Wait { wait_index, is_stream, .. }) = &mut v2.request else { return };
        let next_index = event.map_or(reply.revision, |event| event.index()) + 1;
        *wait_index = next_index.max(*wait_index);
        let is_finished = !*is_stream && event.is_some() || reply.flags & reply_flag::ERROR != 0;
        if v2.watch_start_index.is_none() {
            v2.watch_start_index = Some(reply.revision + 1);
            self.add_headers(stream, index_headers(cx, reply.revision));
            self.send_http_head(cx, stream, STREAMED_JSON);
        }
        if let Some(event) = event {
            self.send_http_chunk(cx, stream, v2_response::encode_event(&event, false).as_bytes());
        }
        // As in etcd, a watch ends if its client falls behind.
        if is_finished || self.conn().server.unsent_bytes() + cx.out_len() > UNSENT_BYTES_MAX {
            return self.finish_http(cx, stream);
        }
        match event {
            Some(_) => self.poll_v2_watch(cx, stream),
            None => waiter.into_iter().for_each(|waiter| door.v2_waiters.add(waiter)),
        }
    }

    /// Unregisters the watch of a cancelled request.
    pub(crate) fn cancel_v2_watch(&mut self, door: &mut Etcd, conn: ConnId, stream: u32) {
        let waiter = self.v2_request(stream).and_then(|v2| v2.waiter(conn, stream));
        waiter.into_iter().for_each(|waiter| door.v2_waiters.remove(&waiter));
    }

    /// Queries the next event of a watch.
    pub(crate) fn poll_v2_watch(&mut self, cx: &mut Cx<'_>, stream: u32) {
        let Some(V2Request { request: Some(request), watch_start_index, .. }) =
            self.v2_request(stream)
        else {
            return;
        };
        let Some(query) = request.query(watch_start_index.unwrap_or(0)) else { return };
        cx.read(V2::ID, Consistency::Local, TOKEN_V2_API | u64::from(stream), |out| {
            query.encode(out)
        });
    }

    /// Responds to a request outside `/v2/keys`.
    fn send_v2_info(
        &mut self,
        door: &Etcd,
        cx: &mut Cx<'_>,
        stream: u32,
        path: &str,
        reply: &Reply<'_>,
    ) {
        let cluster_view = cx.cluster_view();
        let members = v2_response::members(cluster_view, door.config.peer_scheme(), reply.body);
        let leader = cluster_view.leader.map(|leader| member_id_text(cluster_view, leader));

        match path {
            "/v2/machines" => {
                let urls = members
                    .iter()
                    .flat_map(|member| member["clientURLs"].as_array().into_iter().flatten());
                let urls: Vec<&str> = urls.filter_map(Value::as_str).collect();
                self.respond_http(cx, stream, 200, TEXT, &urls.join(", "));
            }
            "/v2/members" => {
                self.add_headers(stream, vec![cluster_header(cx)]);
                self.respond_http(
                    cx,
                    stream,
                    200,
                    JSON,
                    &format!("{}\n", json!({ "members": members })),
                );
            }
            "/v2/members/leader" => match members
                .iter()
                .find(|member| member["id"].as_str() == leader.as_deref())
            {
                Some(leader) => self.respond_http(cx, stream, 200, JSON, &format!("{leader}\n")),
                None => {
                    self.respond_http(cx, stream, 503, JSON, "{\"message\":\"During election\"}\n")
                }
            },
            _ => {
                let (words, _) = reply.body.as_chunks::<8>();
                let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
                let counts: ActionCounts =
                    std::array::from_fn(|_| [0; 2].map(|_| words.next().unwrap_or(0)));
                let stats = v2_response::store_stats(&counts, door.v2_waiters.len());
                self.respond_http(cx, stream, 200, JSON, &stats.to_string());
            }
        }
    }
}

/// The headers of a response to a key request.
fn index_headers(cx: &Cx<'_>, index: u64) -> Vec<ExtraHeader> {
    let applied_index = cx.applied().0;
    let term = cx.cluster_view().epoch.0;
    let index_fields =
        [("X-Etcd-Index", index), ("X-Raft-Index", applied_index), ("X-Raft-Term", term)];
    index_fields
        .into_iter()
        .map(|(name, number)| (name, number.to_string()))
        .chain([cluster_header(cx)])
        .collect()
}
