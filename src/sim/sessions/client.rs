//! The ZooKeeper workload that tests sessions. It checks responses and events against ZooKeeper's guarantees to a client, without
//! access to the log.

use std::collections::BTreeMap;

use quorate_base::{Nanos, Rng};
use quorate_realms::tree::acl;
use quorate_realms::tree::jute::{Reader, Stat, Write};
use quorate_realms::tree::ops::{code, op};

use super::SessionStats;
use crate::zk_session::{Frame, Session, malformed};

const PATHS: u64 = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    Create(String, bool),
    Set(String),
    Get(String, bool),
    /// Reads one of the session's ephemeral znodes, which must exist.
    GetEphemeral(String),
    AddWatch(String),
    Ping,
    SetWatches,
    /// Holds the zxid of the last write that was acknowledged to any client before the sync.
    Sync(i64),
    Close,
}

/// A persistent watch, which must report every change of its path.
#[derive(Default)]
struct PersistentWatch {
    /// The version at which the path was last read.
    last_version: Option<i32>,
    /// The number of events since that read. `last_event_zxid` is the zxid of the last event.
    events: i32,
    last_event_zxid: i64,
}

/// A create whose outcome is unknown, because the connection broke before the response.
pub struct UnknownCreate {
    pub path: String,
    pub cutoff: Cutoff,
}

/// The point after which a create with an unknown outcome must no longer take effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Cutoff {
    /// The session's next response on another connection.
    NextResponse,
    Zxid(i64),
    /// The end of this session.
    SessionEnd(u64),
}

pub struct Client {
    pub index: usize,
    pub rng: Rng,
    pub(super) session: Session<Request>,
    is_disconnected: bool,
    /// One-time watches that have not fired, by path, with the znode's mzxid when the watch was set.
    watches: BTreeMap<String, i64>,
    persistent_watches: BTreeMap<String, PersistentWatch>,
    /// The mzxid at which each path was last read or written on this connection.
    last_mzxids: BTreeMap<String, i64>,
    ephemerals: Vec<String>,
    pub unknown_creates: Vec<UnknownCreate>,
    acked_zxid: i64,
    /// The zxid of this client's last acknowledged `SetData`.
    pub last_write_zxid: i64,
    /// When the client last received bytes.
    pub received_at: Nanos,
}

fn path(n: u64) -> String {
    format!("/r{n}")
}

impl Client {
    pub fn new(index: usize, timeout_ms: i32, rng: Rng) -> Client {
        Client {
            index,
            rng,
            session: Session::new(timeout_ms),
            is_disconnected: true,
            watches: BTreeMap::new(),
            persistent_watches: BTreeMap::new(),
            last_mzxids: BTreeMap::new(),
            ephemerals: Vec::new(),
            unknown_creates: Vec::new(),
            acked_zxid: 0,
            last_write_zxid: 0,
            received_at: Nanos(0),
        }
    }

    /// Whether the client is disconnected or wants to disconnect.
    pub fn is_disconnected(&self) -> bool {
        self.is_disconnected
    }

    pub fn has_pending(&self) -> bool {
        !self.session.pending.is_empty()
    }

    /// Whether a close request is pending. That request does not keep the session alive.
    pub fn is_closing(&self) -> bool {
        self.session.pending.iter().any(|(_, request)| *request == Request::Close)
    }

    /// The watches that have not fired. Empty unless the client is connected and has no pending requests.
    pub fn pending_watches(&self) -> impl Iterator<Item = (&String, i64)> {
        self.watches.iter().filter(|_| self.session.is_idle()).map(|(path, zxid)| (path, *zxid))
    }

    /// The ephemeral znodes that must exist. Empty unless the client is connected and has no pending requests.
    pub fn expected_ephemerals(&self) -> impl Iterator<Item = &String> {
        self.ephemerals.iter().filter(|_| self.session.is_idle())
    }

    /// Returns the bytes to send: new requests with probability `request_rate`, or else a ping if one is due. `acked_zxid` is the zxid of the
    /// last write acknowledged to any client.
    pub fn next_requests(&mut self, now: Nanos, request_rate: f64, acked_zxid: i64) -> Vec<u8> {
        self.acked_zxid = acked_zxid;
        let mut out = Vec::new();
        if request_rate > 0.0 && self.session.pending.len() < 6 && self.rng.chance(request_rate) {
            self.send_random_request(now, &mut out);
            // Pipeline several requests. This exposed a bug with seed 1: a ping between two writes showed a higher zxid than the
            // second write.
            while self.session.pending.len() < 6 && self.rng.chance(0.4) {
                self.send_random_request(now, &mut out);
            }
        } else if self.session.is_ping_due(now) && self.session.pending.len() < 8 {
            self.session.send(now, &mut out, op::PING, &[], Request::Ping);
        }
        out
    }

    pub fn on_disconnect(&mut self) {
        self.is_disconnected = true;
        // Pending requests are not retried. Later reads show their outcome.
        for (_, request) in self.session.disconnect() {
            match request {
                Request::Create(path, false) if path.starts_with("/p") => {
                    self.unknown_creates.push(UnknownCreate { path, cutoff: Cutoff::NextResponse })
                }
                Request::AddWatch(path) => drop(self.persistent_watches.remove(&path)),
                _ => {}
            }
        }
        self.last_mzxids.clear();
    }

    /// Checks that a path's mzxid never decreases from one response to the next, and that a write increases it.
    fn check_mzxid(&mut self, path: &str, mzxid: i64, is_write: bool) -> Result<(), String> {
        match self.last_mzxids.insert(path.to_owned(), mzxid) {
            Some(previous) if mzxid < previous + i64::from(is_write) => {
                let action = if is_write { "written at" } else { "read at" };
                Err(format!(
                    "13: client {}: {path} was {action} {mzxid}, but the client had seen it at {previous}",
                    self.index
                ))
            }
            _ => Ok(()),
        }
    }

    /// Returns the first bytes to send on a new connection.
    pub fn connect(&mut self, now: Nanos) -> Vec<u8> {
        (self.is_disconnected, self.received_at) = (false, now);
        let mut out = self.session.handshake();
        // Like a real client library, restore the watches right after the handshake request.
        if self.session.id != 0 && !(self.watches.is_empty() && self.persistent_watches.is_empty()) {
            // Reset the event counts, because persistent watches get no events for changes that they missed while disconnected.
            self.persistent_watches.values_mut().for_each(|watch| *watch = PersistentWatch::default());
            let one_time_watches = self.watches.keys().map(String::as_bytes).collect();
            let persistent_watches = self.persistent_watches.keys().map(String::as_bytes).collect();
            let (code, count) =
                if self.persistent_watches.is_empty() { (op::SET_WATCHES, 3) } else { (op::SET_WATCHES2, 5) };
            let record = self
                .session
                .encode_set_watches(&[one_time_watches, vec![], vec![], persistent_watches, vec![]][..count]);
            self.session.send(now, &mut out, code, &record, Request::SetWatches);
        }
        out
    }

    fn send_random_request(&mut self, now: Nanos, out: &mut Vec<u8>) {
        let znode_path = path(self.rng.below(PATHS));
        let mut record = Vec::new();
        match self.rng.below(100) {
            0..40 => {
                let watch = self.rng.chance(0.5);
                record.put_bytes(znode_path.as_bytes());
                record.put_bool(watch);
                self.session.send(now, out, op::GET_DATA, &record, Request::Get(znode_path, watch));
            }
            40..44 if !self.ephemerals.is_empty() => {
                let znode_path = self.rng.pick(&self.ephemerals).clone();
                record.put_bytes(znode_path.as_bytes());
                record.put_bool(false);
                self.session.send(now, out, op::GET_DATA, &record, Request::GetEphemeral(znode_path));
            }
            40..47 => {
                record.put_bytes(znode_path.as_bytes());
                record.put_i32(0);
                self.session.send(now, out, op::ADD_WATCH, &record, Request::AddWatch(znode_path));
            }
            47..70 => {
                record.put_bytes(znode_path.as_bytes());
                record.put_bytes(b"v");
                record.put_i32(-1);
                self.session.send(now, out, op::SET_DATA, &record, Request::Set(znode_path));
            }
            70..90 => {
                let ephemeral = self.rng.chance(0.5);
                let znode_path = match self.rng.chance(0.3) {
                    true => znode_path,
                    false => {
                        format!("/{}{}-{}", if ephemeral { 'e' } else { 'p' }, self.index, self.session.sent_count)
                    }
                };
                let ephemeral = ephemeral && znode_path.starts_with("/e");
                record.put_bytes(znode_path.as_bytes());
                record.put_bytes(b"c");
                record.extend_from_slice(acl::OPEN);
                record.put_i32(ephemeral.into());
                self.session.send(now, out, op::CREATE, &record, Request::Create(znode_path, ephemeral));
            }
            90..96 => {
                record.put_bytes(b"/");
                self.session.send(now, out, op::SYNC, &record, Request::Sync(self.acked_zxid));
            }
            96..98 => self.session.send(now, out, op::CLOSE_SESSION, &[], Request::Close),
            _ => self.session.send(now, out, op::PING, &[], Request::Ping),
        }
    }

    /// Handles received bytes. `closed` means that the server has closed the connection. `is_alive` returns whether a session is
    /// alive at the end of the log.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        closed: bool,
        now: Nanos,
        is_alive: impl Fn(u64) -> bool,
        stats: &mut SessionStats,
    ) -> Result<(), String> {
        if !bytes.is_empty() {
            self.received_at = now;
        }
        self.session.receive(bytes);
        while let Some(frame) =
            self.session.next_frame(now, &is_alive).map_err(|error| format!("{error} (client {})", self.index))?
        {
            match frame {
                Frame::Connected => {}
                Frame::Expired => self.abandon_session(),
                Frame::Event { zxid, path, .. } => {
                    self.on_event(zxid, String::from_utf8_lossy(&path).into_owned(), stats)?
                }
                Frame::Response { request, zxid, err, reply } => {
                    stats.replies += 1;
                    self.on_response(request, zxid, err, Reader::new(&reply[4..]))?;
                }
            }
        }
        if closed {
            self.on_disconnect();
        }
        Ok(())
    }

    /// Abandons the session. The next connection opens a new one.
    fn abandon_session(&mut self) {
        self.on_disconnect();
        let session = self.session.id;
        self.unknown_creates.iter_mut().filter(|create| create.cutoff == Cutoff::NextResponse).for_each(|create| {
            create.cutoff = Cutoff::SessionEnd(session);
        });
        self.session.abandon();
        self.watches.clear();
        self.persistent_watches.clear();
        self.ephemerals.clear();
    }

    fn on_event(&mut self, zxid: i64, path: String, stats: &mut SessionStats) -> Result<(), String> {
        stats.events += 1;
        stats.missed_events += u64::from(zxid == -1);
        let index = self.index;
        let is_persistent = self.persistent_watches.contains_key(&path);
        if let Some(watch) = self.persistent_watches.get_mut(&path).filter(|_| zxid != -1) {
            if zxid <= watch.last_event_zxid {
                return Err(format!(
                    "26: client {index}: an event of {path} at {zxid} follows one at {}",
                    watch.last_event_zxid
                ));
            }
            (watch.last_event_zxid, watch.events) = (zxid, watch.events + 1);
        }
        match self.watches.remove(&path) {
            Some(watch_zxid) if zxid != -1 && zxid <= watch_zxid => Err(format!(
                "26: client {index}: an event of {path} at {zxid} is not newer than the watch at {watch_zxid}"
            )),
            None if !is_persistent => Err(format!("26: client {index}: an event of {path} that it does not watch")),
            _ => Ok(()),
        }
    }

    fn on_response(&mut self, request: Request, zxid: i64, err: i32, mut reader: Reader<'_>) -> Result<(), String> {
        if zxid > 0 {
            self.unknown_creates.iter_mut().filter(|create| create.cutoff == Cutoff::NextResponse).for_each(|create| {
                create.cutoff = Cutoff::Zxid(zxid);
            });
        }
        match request {
            Request::Get(path, watch) if err == code::OK => {
                reader.bytes().map_err(malformed)?;
                let stat = Stat::read(&mut reader).map_err(malformed)?;
                self.on_data(path, watch, &stat)?;
            }
            Request::GetEphemeral(path) if err != code::OK => {
                return Err(format!(
                    "23: client {}: the session is live, but a read of its ephemeral {path} returned {err}",
                    self.index
                ));
            }
            Request::Sync(acked_zxid) if zxid < acked_zxid => {
                return Err(format!(
                    "12: client {}: a sync returned zxid {zxid}, but {acked_zxid} was acknowledged before it was sent",
                    self.index
                ));
            }
            Request::Set(path) if err == code::OK => {
                self.last_write_zxid = zxid;
                let mzxid = Stat::read(&mut reader).map_err(malformed)?.mzxid;
                self.check_mzxid(&path, mzxid, true)?;
                if self.watches.get(&path).is_some_and(|&watch_zxid| mzxid > watch_zxid) {
                    return Err(format!(
                        "26: client {}: the response to its write of {path} arrived before the event",
                        self.index
                    ));
                }
            }
            Request::Create(path, true) if err == code::OK => self.ephemerals.push(path),
            Request::AddWatch(path) => {
                self.persistent_watches.entry(path).or_default();
            }
            Request::Close => self.abandon_session(),
            _ => {}
        }
        Ok(())
    }

    /// Checks that the watches on this path have reported all changes that the response shows.
    fn on_data(&mut self, path: String, watch: bool, stat: &Stat) -> Result<(), String> {
        let (index, mzxid) = (self.index, stat.mzxid);
        self.check_mzxid(&path, mzxid, false)?;
        if let Some(&watch_zxid) = self.watches.get(&path)
            && mzxid > watch_zxid
        {
            return Err(format!(
                "26: client {index}: {path} shows zxid {mzxid} before its event; the watch was set at {watch_zxid}"
            ));
        }
        if let Some(persistent_watch) = self.persistent_watches.get_mut(&path) {
            let events = std::mem::take(&mut persistent_watch.events);
            if let Some(version) = persistent_watch.last_version
                && stat.version - version != events
            {
                return Err(format!(
                    "26: client {index}: {path} went from version {version} to {}, with {events} events to a persistent watch",
                    stat.version
                ));
            }
            persistent_watch.last_version = Some(stat.version);
        }
        if watch {
            self.watches.insert(path, mzxid);
        }
        Ok(())
    }
}
