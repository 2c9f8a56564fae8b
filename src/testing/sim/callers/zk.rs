//! The ZooKeeper client of the `--native` worlds. It sends all kinds of requests and checks each
//! response and event against the log.

use std::collections::BTreeMap;

use anyhow::{Result, anyhow, bail, ensure};
use quorate_base::Nanos;
use quorate_base::checksum::hash128;
use quorate_zookeeper::realm::acl::{AuthIdSet, Scheme};
use quorate_zookeeper::realm::jute::{Reader, Stat, Write, strings};
use quorate_zookeeper::realm::keeper;
use quorate_zookeeper::realm::model::{Model, WatchKind};
use quorate_zookeeper::realm::ops::{code, kind, op, opcode_of};
use quorate_zookeeper::realm::read::{Query, event};

use super::oracle::{abbreviate, abbreviate_bytes};
use super::shared::SharedState;
use super::zk_workload::{KnownZnode, ZkAction, ZkGenerator};
use super::{ClientConn, ProtocolClient};
use crate::net::{address, caller_id};
use crate::zk_session::{Frame, Session, path_and_int_record};

/// The credentials with which some clients authenticate. `DIGEST_ID` is the identity that they
/// result in.
const CREDENTIALS: &[u8] = b"user:password";
const DIGEST_ID: &[u8] = b"user:tpUq/4Pn5A64fVZyQ0gOJ8ZWqkY=";
/// The maximum number of znodes that a client remembers.
const KNOWN_ZNODES_MAX: usize = 300;

/// A pending request. Its response must show at least `min_zxid`, a zxid that was seen before the
/// request was sent.
enum PendingRequest {
    Write {
        kind: u8,
        record: Vec<u8>,
        min_zxid: u64,
    },
    Read {
        code: i32,
        record: Vec<u8>,
        watch: bool,
        min_zxid: u64,
    },
    /// Adds a persistent watch. The fields are its path, and whether it is recursive.
    PersistentWatch(Vec<u8>, bool),
    /// Restores the watches on a new connection. The field is the last zxid that the client saw
    /// before it reconnected.
    SetWatches(u64),
    Other,
}

#[derive(Clone, Copy)]
struct Response<'a> {
    zxid: u64,
    err: i32,
    /// The error code and the body.
    reply: &'a [u8],
}

/// Identifies a watch by its kind, whether it is persistent, and its path.
type WatchKey = (WatchKind, bool, Vec<u8>);

#[derive(Clone, Copy)]
struct WatchCursor {
    /// The index of the watch's next event in the list that `Model::events` returns for it.
    next_event: usize,
    /// Whether the znode was missing when the watch was set.
    was_missing: bool,
}

pub struct ZkClient {
    conn: ClientConn,
    ids: AuthIdSet,
    has_credentials: bool,
    session: Session<PendingRequest>,
    watches: BTreeMap<WatchKey, WatchCursor>,
    /// The type and path of each event that was received for a change that happened while the
    /// client was disconnected.
    catch_up_events: Vec<(u8, Vec<u8>)>,
    known_znodes: Vec<KnownZnode>,
}

impl ZkClient {
    pub(super) fn new(mut conn: ClientConn) -> ZkClient {
        let mut ids = AuthIdSet::default();
        let has_credentials = conn.rng.chance(0.5);
        ids.add(Scheme::Ip, address(caller_id(conn.client_id)).ip().to_string().as_bytes());
        if has_credentials {
            ids.add(Scheme::Digest, DIGEST_ID);
        }
        let session = Session::new(conn.rng.between(1_000, 4_000) as i32);
        let (watches, catch_up_events, known_znodes) = Default::default();
        ZkClient { conn, ids, has_credentials, session, watches, catch_up_events, known_znodes }
    }

    fn send(
        &mut self,
        now: Nanos,
        out: &mut Vec<u8>,
        code: i32,
        record: &[u8],
        pending: PendingRequest,
    ) {
        if self.session.pending.is_empty() {
            self.conn.waiting_since = now;
        }
        self.session.send(now, out, code, record, pending);
    }

    /// Abandons the session. The next connection opens a new session.
    fn abandon_session(&mut self) {
        self.session.abandon();
        self.watches.clear();
    }

    fn random_action(&mut self, shared: &SharedState) -> ZkAction {
        let workload = &shared.workload;
        let bulk_count_max =
            if workload.bulk_count_max == 0 { 20 } else { workload.bulk_count_max };
        let large_data = (workload.large_value_chance, workload.command_bytes_max / 2);
        let ClientConn { rng, client_id, .. } = &mut self.conn;
        ZkGenerator {
            rng,
            client_id: *client_id,
            known_znodes: &self.known_znodes,
            bulk_count_max,
            large_data,
        }
        .generate(workload.has_keeper_requests)
    }

    fn send_random_request(&mut self, now: Nanos, shared: &SharedState, out: &mut Vec<u8>) {
        let min_zxid = shared.acked_zxid;
        match self.random_action(shared) {
            ZkAction::Write(_, record)
                if record.len() + 400 > shared.workload.command_bytes_max => {}
            ZkAction::Write(code, record) => {
                let pending =
                    PendingRequest::Write { kind: code as u8, record: record.clone(), min_zxid };
                self.send(now, out, code, &record, pending);
            }
            ZkAction::Read(code, record, watch) => {
                let pending = PendingRequest::Read {
                    code,
                    record: record.clone(),
                    watch,
                    min_zxid: self.session.last_zxid,
                };
                self.send(now, out, code, &record, pending);
            }
            // Add a persistent watch only when no request is pending. Otherwise the client could
            // not tell which changes precede the watch.
            ZkAction::PersistentWatch(path, is_recursive)
                if self.session.pending.is_empty() && self.watches.len() < 20 =>
            {
                let record = path_and_int_record(&path, is_recursive.into());
                self.send(
                    now,
                    out,
                    op::ADD_WATCH,
                    &record,
                    PendingRequest::PersistentWatch(path, is_recursive),
                );
            }
            ZkAction::Sync | ZkAction::PersistentWatch(..) => {
                let mut record = Vec::new();
                record.put_bytes(b"/a");
                let pending = PendingRequest::Read {
                    code: op::SYNC,
                    record: record.clone(),
                    watch: false,
                    min_zxid,
                };
                self.send(now, out, op::SYNC, &record, pending);
            }
            ZkAction::CloseSession => {
                let pending = PendingRequest::Write {
                    kind: kind::CLOSE_SESSION,
                    record: Vec::new(),
                    min_zxid,
                };
                self.send(now, out, op::CLOSE_SESSION, &[], pending);
            }
        }
    }

    /// Whether a pending request must complete before the client sends another.
    fn is_busy(&self) -> bool {
        let is_blocking = |pending: &PendingRequest| {
            matches!(
                pending,
                PendingRequest::PersistentWatch(..)
                    | PendingRequest::Write { kind: kind::CLOSE_SESSION, .. }
            )
        };
        self.session.pending.iter().any(|(_, pending)| is_blocking(pending))
    }

    /// The watches that belong to one of the `WATCH_LISTS`.
    fn watches_in(
        &self,
        &(watch_kind, is_persistent, was_missing): &(WatchKind, bool, bool),
    ) -> impl Iterator<Item = (&WatchKey, &WatchCursor)> {
        let is_match = move |(watch, cursor): &(&WatchKey, &WatchCursor)| {
            (watch.0, watch.1) == (watch_kind, is_persistent)
                && (is_persistent || cursor.was_missing == was_missing)
        };
        self.watches.iter().filter(is_match)
    }

    fn process_frames(&mut self, now: Nanos, shared: &mut SharedState) -> Result<()> {
        while !self.conn.should_close
            && let Some(frame) =
                self.session.next_frame(now, |id| shared.oracle.tree.sessions.contains_key(&id))?
        {
            match frame {
                Frame::Connected => self.conn.is_ready = true,
                Frame::Expired => {
                    self.conn.should_close = true;
                    self.abandon_session();
                }
                Frame::Event { zxid: -1, event_type, path } => {
                    shared.stats.zk_events += 1;
                    self.catch_up_events.push((event_type, path));
                }
                Frame::Event { zxid, event_type, path } => {
                    shared.stats.zk_events += 1;
                    shared.acked_zxid = shared.acked_zxid.max(zxid as u64);
                    self.on_event(zxid as u64, event_type, &path, &shared.oracle.tree)?;
                }
                Frame::Response { request, zxid, err, reply } => {
                    self.conn.waiting_since = now;
                    shared.stats.zk_replies += 1;
                    self.on_response(request, zxid, err, &reply, shared)?;
                }
            }
        }
        Ok(())
    }

    fn on_response(
        &mut self,
        pending: PendingRequest,
        zxid: i64,
        err: i32,
        reply: &[u8],
        shared: &mut SharedState,
    ) -> Result<()> {
        let Some(zxid) = u64::try_from(zxid).ok().filter(|zxid| *zxid > 0) else { return Ok(()) };
        let tree = &shared.oracle.tree;
        ensure!(
            zxid <= tree.zxid,
            "13: a response has zxid {zxid}, but the log ends at {}",
            tree.zxid
        );
        if let PendingRequest::SetWatches(last_zxid) = pending {
            self.on_watches_restored(last_zxid, zxid, tree)?;
        }

        let is_keeper_request = match pending {
            PendingRequest::Read { code, .. } => keeper::is_op(code),
            PendingRequest::Write { kind, .. } => keeper::is_op(opcode_of(kind)),
            _ => false,
        };
        shared.stats.keeper_replies += u64::from(is_keeper_request && err == code::OK);
        self.check_events_delivered(zxid, tree)?;
        self.check_reply(pending, Response { zxid, err, reply }, tree)?;
        shared.acked_zxid = shared.acked_zxid.max(zxid);
        Ok(())
    }

    /// Compares the body of a response with the model, and registers the watches that the request
    /// has set.
    fn check_reply(
        &mut self,
        pending: PendingRequest,
        response: Response<'_>,
        tree: &Model,
    ) -> Result<()> {
        match pending {
            PendingRequest::Write { kind, record, min_zxid } => {
                self.check_write(kind, &record, min_zxid, response, tree)?;
            }
            PendingRequest::Read { code, record, watch, min_zxid } => {
                self.check_read(code, &record, min_zxid, response, tree)?;
                self.on_read(code, &record, watch, response, tree);
            }
            PendingRequest::PersistentWatch(path, is_recursive) => {
                self.add_persistent_watch(&path, is_recursive, response.zxid, tree);
            }
            PendingRequest::SetWatches(_) | PendingRequest::Other => {}
        }
        Ok(())
    }

    fn check_write(
        &mut self,
        kind: u8,
        record: &[u8],
        min_zxid: u64,
        response: Response<'_>,
        tree: &Model,
    ) -> Result<()> {
        let Response { zxid, err, reply } = response;
        let logged_write = tree.outcomes.get(&zxid).filter(|outcome| {
            let is_same_record =
                outcome.record_hash.is_none_or(|logged_hash| logged_hash == hash128(record));
            is_same_record && (outcome.session, outcome.kind) == (self.session.id, kind)
        });

        // The server may answer a write that changes nothing without logging it. Check such
        // a response like a linearizable read.
        if logged_write.is_none_or(|outcome| outcome.reply != reply || zxid == min_zxid)
            && zxid >= min_zxid
            && kind != kind::CLOSE_SESSION
        {
            let payload = [self.ids.bytes(), record].concat();
            if tree
                .reply_without_change(kind, &payload, zxid)
                .is_some_and(|expected| expected == reply)
            {
                return Ok(());
            }
        }

        let Some(outcome) = logged_write else {
            bail!(
                "5: a write of kind {kind} returned zxid {zxid}, but is not in the log \
                 there"
            )
        };
        if outcome.reply != reply || zxid <= min_zxid {
            bail!(
                "12: a write of kind {kind} at zxid {zxid} returned {}, but the model has \
                 {}; {min_zxid} was seen before it was sent",
                abbreviate_bytes(reply),
                abbreviate_bytes(&outcome.reply)
            );
        }

        if kind == kind::CLOSE_SESSION {
            self.abandon_session();
            self.conn.should_close = true;
        } else if matches!(i32::from(kind), op::CREATE | op::CREATE2) && err == code::OK {
            let path = Reader::new(&reply[4..]).bytes().ok().flatten().unwrap_or_default();
            self.remember_znode(path, 0);
        }
        Ok(())
    }

    fn check_read(
        &self,
        code: i32,
        record: &[u8],
        min_zxid: u64,
        response: Response<'_>,
        tree: &Model,
    ) -> Result<()> {
        let Response { zxid, reply, .. } = response;
        let mut query = Vec::new();
        Query { session: self.session.id, ids: self.ids.bytes(), opcode: code, record }
            .write(&mut query);

        let expected = tree.read(&query, zxid);
        if expected != reply || zxid < min_zxid {
            bail!(
                "12: operation {code} of {} returned {} at zxid {zxid}, but the model has \
                 {}; {min_zxid} was seen before it was sent",
                record.escape_ascii(),
                abbreviate_bytes(reply),
                abbreviate_bytes(&expected)
            );
        }
        Ok(())
    }

    /// Registers the watch that a read has set, and remembers the znodes that it has shown.
    fn on_read(
        &mut self,
        code: i32,
        record: &[u8],
        watch: bool,
        response: Response<'_>,
        tree: &Model,
    ) {
        let Response { zxid, err, reply } = response;
        let path = Reader::new(record).bytes().ok().flatten().unwrap_or_default();
        let watch_kind = match code {
            op::GET_CHILDREN | op::GET_CHILDREN2 | op::FILTERED_LIST | op::LIST_WITH_DATA => {
                WatchKind::Children
            }
            _ => WatchKind::Data,
        };

        // A long listing that fails at a child's ACL may have set its watch. A new
        // connection removes that doubt.
        self.conn.should_close |= watch && err == code::NO_AUTH && keeper::is_op(code);
        let was_missing = err == code::NO_NODE;
        if watch && (err == code::OK || code == op::EXISTS && was_missing) {
            let cursor = WatchCursor {
                next_event: next_event_index(tree, watch_kind, path, zxid),
                was_missing,
            };
            self.watches.insert((watch_kind, false, path.to_vec()), cursor);
        }
        if err == code::OK {
            self.remember_from_reply(code, path, &reply[4..]);
        }
    }

    fn add_persistent_watch(&mut self, path: &[u8], is_recursive: bool, zxid: u64, tree: &Model) {
        let kinds = if is_recursive {
            &[WatchKind::Recursive][..]
        } else {
            &[WatchKind::Data, WatchKind::Children]
        };
        for &watch_kind in kinds {
            let cursor = WatchCursor {
                next_event: next_event_index(tree, watch_kind, path, zxid),
                was_missing: false,
            };
            self.watches.insert((watch_kind, true, path.to_vec()), cursor);
        }
    }

    fn remember_znode(&mut self, path: &[u8], version: i32) {
        match self.known_znodes.iter_mut().find(|(entry, _)| entry == path) {
            Some(entry) => entry.1 = version,
            None => self.known_znodes.push((path.to_vec(), version)),
        }
        if self.known_znodes.len() > KNOWN_ZNODES_MAX {
            self.known_znodes.remove(0);
        }
    }

    fn remember_from_reply(&mut self, code: i32, path: &[u8], body: &[u8]) {
        let mut reader = Reader::new(body);
        match code {
            op::GET_DATA if !path.starts_with(b"/zookeeper") => {
                if let (Ok(_), Ok(stat)) = (reader.bytes(), Stat::read(&mut reader)) {
                    self.remember_znode(path, stat.version);
                }
            }
            op::GET_CHILDREN | op::GET_CHILDREN2 if path != b"/" => {
                let child_names: Vec<&[u8]> = strings(body).take(KNOWN_ZNODES_MAX / 2).collect();
                child_names
                    .iter()
                    .for_each(|name| self.remember_znode(&[path, b"/", name].concat(), 0));
            }
            _ => {}
        }
    }

    /// Invariant 26: each received event is the next expected event of one of the client's watches.
    fn on_event(&mut self, zxid: u64, event_type: u8, path: &[u8], tree: &Model) -> Result<()> {
        let ids = &self.ids;
        let mut is_expected = false;
        self.watches.retain(|(watch_kind, is_persistent, watch_path), cursor| {
            let events =
                tree.events(*watch_kind, watch_path).get(cursor.next_event..).unwrap_or_default();
            // An event that the client may not read is not delivered, but still consumes a one-time
            // watch.
            let hidden_count = events
                .iter()
                .take_while(|event| event.zxid <= zxid && !event.is_visible_to(ids.ids()))
                .count();
            cursor.next_event += hidden_count;
            if hidden_count > 0 && !is_persistent {
                return false;
            }
            let matching_event = events.get(hidden_count).filter(|event| {
                (event.zxid, event.event_type) == (zxid, event_type) && *event.path == *path
            });
            cursor.next_event += usize::from(matching_event.is_some());
            is_expected |= matching_event.is_some();
            matching_event.is_none() || *is_persistent
        });
        ensure!(
            is_expected,
            "26: event {event_type} of {} at zxid {zxid} was not expected",
            path.escape_ascii()
        );
        Ok(())
    }

    /// Invariant 26: a response never shows a change before the watch event for that change has
    /// arrived.
    fn check_events_delivered(&mut self, zxid: u64, tree: &Model) -> Result<()> {
        let ids = &self.ids;
        let mut error = None;
        self.watches.retain(|(watch_kind, is_persistent, path), cursor| {
            let events =
                tree.events(*watch_kind, path).get(cursor.next_event..).unwrap_or_default();
            let due_events = events.iter().take_while(|event| event.zxid <= zxid);
            let due_events =
                if *is_persistent { due_events.take(usize::MAX) } else { due_events.take(1) };
            let due_count = due_events.clone().count();
            if let Some(event) = due_events.into_iter().find(|event| event.is_visible_to(ids.ids()))
            {
                error = Some(anyhow!(
                    "26: a response has zxid {zxid}, but a watch has not received {event:?}"
                ));
            }
            cursor.next_event += due_count;
            due_count == 0 || *is_persistent
        });
        error.map_or(Ok(()), Err)
    }

    /// Invariant 26: after a reconnection, one-time watches fire for the changes that they have
    /// missed since `last_zxid`. The remaining watches continue from `zxid`.
    fn on_watches_restored(&mut self, last_zxid: u64, zxid: u64, tree: &Model) -> Result<()> {
        // Events arrive in the order in which the request listed the watches.
        let one_time_watches = WATCH_LISTS[..3].iter().flat_map(|list| self.watches_in(list));
        let expected = one_time_watches.map(|(watch, cursor)| {
            (
                tree.missed_event(
                    watch.0,
                    cursor.was_missing,
                    &watch.2,
                    last_zxid,
                    zxid,
                    self.ids.ids(),
                ),
                watch.clone(),
            )
        });
        let expected: Vec<(u8, WatchKey)> =
            expected.filter(|(event_type, _)| *event_type != event::NONE).collect();
        let received_events = std::mem::take(&mut self.catch_up_events);
        let expected_events =
            expected.iter().map(|(event_type, (.., path))| (*event_type, path.clone()));
        if received_events != expected_events.collect::<Vec<_>>() {
            bail!(
                "26: a client restored its watches from zxid {last_zxid}, and received {} instead \
                 of {} at {zxid}",
                abbreviate(&received_events),
                abbreviate(&expected)
            );
        }
        self.watches
            .retain(|watch, _| !expected.iter().any(|(_, fired_watch)| fired_watch == watch));
        for ((watch_kind, _, path), cursor) in &mut self.watches {
            cursor.next_event =
                tree.events(*watch_kind, path).partition_point(|event| event.zxid <= zxid);
        }
        Ok(())
    }
}

/// The lists of paths in a `SetWatches2` record, in order. Each entry gives the kind of the list's
/// watches, whether they are persistent, and whether their znodes were missing.
const WATCH_LISTS: [(WatchKind, bool, bool); 5] = [
    (WatchKind::Data, false, false),
    (WatchKind::Data, false, true),
    (WatchKind::Children, false, false),
    (WatchKind::Data, true, false),
    (WatchKind::Recursive, true, false),
];

/// The position of the first event after `zxid` in the list that `Model::events` returns.
fn next_event_index(tree: &Model, watch_kind: WatchKind, path: &[u8], zxid: u64) -> usize {
    tree.events(watch_kind, path).partition_point(|event| event.zxid <= zxid)
}

impl ProtocolClient for ZkClient {
    fn conn(&mut self) -> &mut ClientConn {
        &mut self.conn
    }

    fn is_waiting(&self) -> bool {
        !self.session.pending.is_empty() || !self.conn.is_ready && !self.watches.is_empty()
    }

    /// Like a real client library, sends credentials and watches right after the handshake request.
    fn connect(&mut self, now: Nanos, _: &mut SharedState) -> Vec<u8> {
        let mut out = self.session.handshake();
        if self.has_credentials {
            let mut record = Vec::new();
            record.put_i32(0);
            record.put_bytes(b"digest");
            record.put_bytes(CREDENTIALS);
            self.send(now, &mut out, op::AUTH, &record, PendingRequest::Other);
        }
        if !self.watches.is_empty() {
            let path_lists = WATCH_LISTS
                .map(|list| self.watches_in(&list).map(|((.., path), _)| &path[..]).collect());
            let record = self.session.encode_set_watches(&path_lists);
            self.send(
                now,
                &mut out,
                op::SET_WATCHES2,
                &record,
                PendingRequest::SetWatches(self.session.last_zxid),
            );
        }
        out
    }

    /// Resets the connection's state. With a probability of one in five, the client also abandons
    /// its session, which then expires and takes its ephemeral znodes with it.
    fn on_disconnect(&mut self, _: &mut SharedState) {
        self.session.disconnect();
        self.catch_up_events.clear();
        if self.conn.rng.chance(0.2) {
            self.abandon_session();
        }
    }

    fn next_requests(&mut self, now: Nanos, shared: &mut SharedState, is_active: bool) -> Vec<u8> {
        let mut out = Vec::new();
        while is_active
            && !self.is_busy()
            && self.session.pending.len() < shared.workload.pipeline_depth
        {
            self.send_random_request(now, shared, &mut out);
            if self.conn.rng.chance(0.5) {
                break;
            }
        }
        if self.session.is_ping_due(now) && !self.is_busy() {
            self.send(now, &mut out, op::PING, &[], PendingRequest::Other);
        }
        out
    }

    fn receive(&mut self, now: Nanos, bytes: &[u8], shared: &mut SharedState) -> Result<Vec<u8>> {
        self.session.receive(bytes);
        self.process_frames(now, shared)
            .map_err(|error| anyhow!("{error} (ZooKeeper client {})", self.conn.client_id))?;
        Ok(Vec::new())
    }

    fn missed_event(&self, shared: &SharedState) -> Option<String> {
        let tree = &shared.oracle.tree;
        let mut watches = self.watches.iter().filter(|_| self.session.is_idle());
        watches.find_map(|((watch_kind, is_persistent, path), cursor)| {
            let events =
                tree.events(*watch_kind, path).get(cursor.next_event..).unwrap_or_default();
            let due_events = if *is_persistent { events } else { &events[..events.len().min(1)] };
            let event = due_events.iter().find(|event| event.is_visible_to(self.ids.ids()))?;
            Some(format!(
                "the watch of ZooKeeper client {} did not receive {event:?}",
                self.conn.client_id
            ))
        })
    }
}
