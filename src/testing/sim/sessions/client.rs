//! The ZooKeeper workload that tests sessions. It checks responses and events against ZooKeeper's
//! guarantees to a client, without access to the log.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use quorate_base::{Nanos, Rng};
use quorate_zookeeper::realm::acl;
use quorate_zookeeper::realm::jute::{Reader, Stat, Write};
use quorate_zookeeper::realm::ops::{code, op};

use crate::stats::Stats;
use crate::zk_session::{
    Frame, Session, create_record, malformed, path_and_int_record, read_record, set_data_record,
};

const SHARED_PATH_COUNT: u64 = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    /// Creates the znode at this path. The flag says whether the znode is ephemeral.
    Create(String, bool),
    Set(String),
    /// Reads the znode at this path. The flag says whether the read sets a watch.
    Get(String, bool),
    /// Reads one of the session's ephemeral znodes, which must exist.
    GetEphemeral(String),
    AddWatch(String),
    Ping,
    SetWatches,
    /// A `sync`. The field is the zxid of the last write that was acknowledged to any client before
    /// the `sync` was sent.
    Sync(i64),
    Close,
}

/// A persistent watch, which must report every change of its path.
#[derive(Default)]
struct PersistentWatch {
    /// The version that the znode had when it was last read.
    last_version: Option<i32>,
    /// The number of events since the path was last read.
    event_count: i32,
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
    /// Whether the client is disconnected or wants to disconnect.
    pub is_disconnected: bool,
    /// One-time watches that have not fired, by path, with the znode's mzxid when the watch was
    /// set.
    watches: BTreeMap<String, i64>,
    persistent_watches: BTreeMap<String, PersistentWatch>,
    /// For each path, the znode's mzxid when it was last read or written on this connection.
    last_mzxids: BTreeMap<String, i64>,
    ephemerals: Vec<String>,
    pub unknown_creates: Vec<UnknownCreate>,
    /// The zxid of this client's last acknowledged `SetData`.
    pub last_write_zxid: i64,
    /// When the client last received bytes.
    pub received_at: Nanos,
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
            last_write_zxid: 0,
            received_at: Nanos(0),
        }
    }

    pub fn has_pending(&self) -> bool {
        !self.session.pending.is_empty()
    }

    /// Whether a request to close the session is pending. Such a request does not keep the session
    /// alive.
    pub fn is_closing(&self) -> bool {
        self.session.pending.iter().any(|(_, request)| *request == Request::Close)
    }

    /// The path and mzxid of each one-time watch that has not fired. Empty unless the client is
    /// connected and has no pending requests.
    pub fn pending_watches(&self) -> impl Iterator<Item = (&String, i64)> {
        self.watches.iter().filter(|_| self.session.is_idle()).map(|(path, zxid)| (path, *zxid))
    }

    /// The ephemeral znodes that must exist. Empty unless the client is connected and has no
    /// pending requests.
    pub fn expected_ephemerals(&self) -> impl Iterator<Item = &String> {
        self.ephemerals.iter().filter(|_| self.session.is_idle())
    }

    /// Returns the bytes to send. The client sends new requests with probability `request_chance`.
    /// Otherwise it sends a ping if one is due. `acked_zxid` is the zxid of the last write
    /// acknowledged to any client.
    pub fn next_requests(&mut self, now: Nanos, request_chance: f64, acked_zxid: i64) -> Vec<u8> {
        let mut out = Vec::new();
        if request_chance > 0.0 && self.session.pending.len() < 6 && self.rng.chance(request_chance)
        {
            self.send_random_request(now, acked_zxid, &mut out);
            // Pipeline several requests. This catches, for example, a ping between two writes whose
            // response shows a higher zxid than the second write (seed 1).
            while self.session.pending.len() < 6 && self.rng.chance(0.4) {
                self.send_random_request(now, acked_zxid, &mut out);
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

    /// Checks that a path's mzxid never decreases from one response to the next, and that a write
    /// increases it.
    fn check_mzxid(&mut self, path: &str, mzxid: i64, is_write: bool) -> Result<()> {
        let Some(previous_mzxid) = self.last_mzxids.insert(path.to_owned(), mzxid) else {
            return Ok(());
        };
        let action = if is_write { "written" } else { "read" };
        let min_mzxid = previous_mzxid + i64::from(is_write);
        ensure!(
            mzxid >= min_mzxid,
            "13: {path} was {action} at {mzxid}, but the client had seen it at {previous_mzxid}"
        );
        Ok(())
    }

    /// Returns the first bytes to send on a new connection.
    pub fn connect(&mut self, now: Nanos) -> Vec<u8> {
        self.is_disconnected = false;
        self.received_at = now;
        let mut out = self.session.handshake();
        // Like a real client library, restore the watches right after the handshake request.
        if self.session.id != 0 && !(self.watches.is_empty() && self.persistent_watches.is_empty())
        {
            // Reset the event counts, because a persistent watch gets no events for the changes
            // that happen while the client is disconnected.
            self.persistent_watches
                .values_mut()
                .for_each(|watch| *watch = PersistentWatch::default());
            let one_time_watches = self.watches.keys().map(String::as_bytes).collect();
            let persistent_watches = self.persistent_watches.keys().map(String::as_bytes).collect();
            let (code, list_count) = if self.persistent_watches.is_empty() {
                (op::SET_WATCHES, 3)
            } else {
                (op::SET_WATCHES2, 5)
            };
            let path_lists = [one_time_watches, vec![], vec![], persistent_watches, vec![]];
            let record = self.session.encode_set_watches(&path_lists[..list_count]);
            self.session.send(now, &mut out, code, &record, Request::SetWatches);
        }
        out
    }

    fn send_random_request(&mut self, now: Nanos, acked_zxid: i64, out: &mut Vec<u8>) {
        let mut path = format!("/r{}", self.rng.below(SHARED_PATH_COUNT));
        let (opcode, record, request) = match self.rng.below(100) {
            0..40 => {
                let watch = self.rng.chance(0.5);
                (op::GET_DATA, read_record(path.as_bytes(), watch), Request::Get(path, watch))
            }
            40..44 if !self.ephemerals.is_empty() => {
                let path = self.rng.pick(&self.ephemerals).clone();
                (op::GET_DATA, read_record(path.as_bytes(), false), Request::GetEphemeral(path))
            }
            40..47 => {
                (op::ADD_WATCH, path_and_int_record(path.as_bytes(), 0), Request::AddWatch(path))
            }
            47..70 => {
                (op::SET_DATA, set_data_record(path.as_bytes(), b"v", -1), Request::Set(path))
            }
            70..90 => {
                // The paths that all clients share (`/r...`) are never ephemeral.
                let prefix = if self.rng.chance(0.5) { "/e" } else { "/p" };
                if !self.rng.chance(0.3) {
                    path = format!("{prefix}{}-{}", self.index, self.session.sent_count);
                }
                let is_ephemeral = path.starts_with("/e");
                let record = create_record(path.as_bytes(), b"c", acl::OPEN, is_ephemeral.into());
                (op::CREATE, record, Request::Create(path, is_ephemeral))
            }
            90..96 => {
                let mut record = Vec::new();
                record.put_bytes(b"/");
                (op::SYNC, record, Request::Sync(acked_zxid))
            }
            96..98 => (op::CLOSE_SESSION, Vec::new(), Request::Close),
            _ => (op::PING, Vec::new(), Request::Ping),
        };
        self.session.send(now, out, opcode, &record, request);
    }

    /// Handles received bytes. `is_alive` returns whether a session is alive at the end of the log.
    pub fn receive(
        &mut self,
        bytes: &[u8],
        now: Nanos,
        is_alive: impl Fn(u64) -> bool,
        stats: &mut Stats,
    ) -> Result<()> {
        if !bytes.is_empty() {
            self.received_at = now;
        }
        self.session.receive(bytes);
        while let Some(frame) = self.session.next_frame(now, &is_alive)? {
            match frame {
                Frame::Connected => {}
                Frame::Expired => self.abandon_session(),
                Frame::Event { zxid, path, .. } => {
                    stats.session_events += 1;
                    stats.session_catch_up_events += u64::from(zxid == -1);
                    self.on_event(zxid, &String::from_utf8_lossy(&path))?;
                }
                Frame::Response { request, zxid, err, reply } => {
                    stats.session_replies += 1;
                    self.on_response(request, zxid, err, Reader::new(&reply[4..]))?;
                }
            }
        }
        Ok(())
    }

    /// Replaces `Cutoff::NextResponse` with `cutoff` in all creates with an unknown outcome.
    fn set_cutoff(&mut self, cutoff: Cutoff) {
        for create in
            self.unknown_creates.iter_mut().filter(|create| create.cutoff == Cutoff::NextResponse)
        {
            create.cutoff = cutoff;
        }
    }

    /// Abandons the session. The next connection opens a new session.
    fn abandon_session(&mut self) {
        self.on_disconnect();
        self.set_cutoff(Cutoff::SessionEnd(self.session.id));
        self.session.abandon();
        self.watches.clear();
        self.persistent_watches.clear();
        self.ephemerals.clear();
    }

    fn on_event(&mut self, zxid: i64, path: &str) -> Result<()> {
        if let Some(watch) = self.persistent_watches.get_mut(path).filter(|_| zxid != -1) {
            let previous_zxid = std::mem::replace(&mut watch.last_event_zxid, zxid);
            ensure!(
                zxid > previous_zxid,
                "26: an event of {path} at {zxid} follows one at {previous_zxid}"
            );
            watch.event_count += 1;
        }
        match self.watches.remove(path) {
            Some(watch_zxid) if zxid != -1 && zxid <= watch_zxid => {
                bail!(
                    "26: an event of {path} at {zxid} is not newer than the watch at {watch_zxid}"
                )
            }
            None if !self.persistent_watches.contains_key(path) => {
                bail!("26: an event of the unwatched path {path}")
            }
            _ => Ok(()),
        }
    }

    fn on_response(
        &mut self,
        request: Request,
        zxid: i64,
        err: i32,
        mut reader: Reader<'_>,
    ) -> Result<()> {
        if zxid > 0 {
            self.set_cutoff(Cutoff::Zxid(zxid));
        }
        match request {
            Request::Get(path, watch) if err == code::OK => {
                reader.bytes().map_err(malformed)?;
                let stat = Stat::read(&mut reader).map_err(malformed)?;
                self.on_data(path, watch, &stat)?;
            }
            Request::GetEphemeral(path) if err != code::OK => {
                bail!("23: the session is live, but a read of its ephemeral {path} returned {err}");
            }
            Request::Sync(acked_zxid) if zxid < acked_zxid => {
                bail!(
                    "12: a sync returned zxid {zxid}, but {acked_zxid} was acknowledged before it \
                     was sent"
                );
            }
            Request::Set(path) if err == code::OK => {
                self.last_write_zxid = zxid;
                let mzxid = Stat::read(&mut reader).map_err(malformed)?.mzxid;
                self.check_mzxid(&path, mzxid, true)?;
                if self.watches.get(&path).is_some_and(|&watch_zxid| mzxid > watch_zxid) {
                    bail!("26: the response to a write of {path} arrived before the event");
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
    fn on_data(&mut self, path: String, watch: bool, stat: &Stat) -> Result<()> {
        let mzxid = stat.mzxid;
        let version = stat.version;
        self.check_mzxid(&path, mzxid, false)?;
        if let Some(watch_zxid) = self.watches.get(&path).filter(|&&watch_zxid| mzxid > watch_zxid)
        {
            bail!(
                "26: {path} shows zxid {mzxid} before its event; the watch was set at {watch_zxid}"
            );
        }
        if let Some(persistent_watch) = self.persistent_watches.get_mut(&path) {
            let event_count = std::mem::take(&mut persistent_watch.event_count);
            if let Some(last_version) = persistent_watch.last_version.replace(version)
                && version - last_version != event_count
            {
                bail!(
                    "26: {path} went from version {last_version} to {version}, but its watch got \
                     {event_count} events"
                );
            }
        }
        if watch {
            self.watches.insert(path, mzxid);
        }
        Ok(())
    }
}
