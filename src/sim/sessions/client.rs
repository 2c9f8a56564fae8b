//! The ZooKeeper workload that tests sessions. It checks responses and events against ZooKeeper's guarantees to a client, without
//! access to the log.

use std::collections::BTreeMap;

use quorate_base::{Nanos, Rng};
use quorate_realms::tree::acl;
use quorate_realms::tree::jute::{Reader, Stat, Write};
use quorate_realms::tree::ops::{code, op};

use super::{Tally, Verdict};
use crate::zk_session::{Frame, Session, malformed};

const PATHS: u64 = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ask {
    Create(String, bool),
    Set(String),
    Get(String, bool),
    /// Reads one of the session's ephemeral znodes, which must exist.
    Own(String),
    Lasting(String),
    Ping,
    Watches,
    /// Holds the zxid of the last write that was acknowledged to any client before the sync.
    Sync(i64),
    Close,
}

/// A persistent watch, which must report every change of its path.
#[derive(Default)]
struct Lasting {
    /// The version at which the path was last read.
    seen: Option<i32>,
    /// The number of events since that read. `told` is the zxid of the last event.
    events: i32,
    told: i64,
}

/// A create whose outcome is unknown, because the connection broke before the response.
pub struct Doubt {
    pub path: String,
    pub until: Until,
}

/// The point after which a create with an unknown outcome must no longer take effect.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Until {
    /// The session's next response on another connection.
    Answer,
    Zxid(i64),
    /// The end of this session.
    End(u64),
}

pub struct Client {
    pub at: usize,
    pub rng: Rng,
    pub(super) session: Session<Ask>,
    is_off: bool,
    /// One-time watches that have not fired, by path, with the znode's mzxid when the watch was set.
    watches: BTreeMap<String, i64>,
    lasting: BTreeMap<String, Lasting>,
    /// The mzxid at which each path was last read or written on this connection.
    seen: BTreeMap<String, i64>,
    own: Vec<String>,
    pub doubts: Vec<Doubt>,
    known: i64,
    /// The zxid of this client's last acknowledged `SetData`.
    pub changed: i64,
    /// When the client last received bytes.
    pub heard: Nanos,
}

fn path(n: u64) -> String {
    format!("/r{n}")
}

impl Client {
    pub fn new(at: usize, timeout_ms: i32, rng: Rng) -> Client {
        Client {
            at,
            rng,
            session: Session::new(timeout_ms),
            is_off: true,
            watches: BTreeMap::new(),
            lasting: BTreeMap::new(),
            seen: BTreeMap::new(),
            own: Vec::new(),
            doubts: Vec::new(),
            known: 0,
            changed: 0,
            heard: Nanos(0),
        }
    }

    /// Whether the client is disconnected or wants to disconnect.
    pub fn is_off(&self) -> bool {
        self.is_off
    }

    pub fn waits(&self) -> bool {
        !self.session.pending.is_empty()
    }

    /// Whether a close request is pending. That request does not keep the session alive.
    pub fn leaves(&self) -> bool {
        self.session.pending.iter().any(|(_, ask)| *ask == Ask::Close)
    }

    /// The watches that have not fired. Empty unless the client is connected and has no pending requests.
    pub fn watched(&self) -> impl Iterator<Item = (&String, i64)> {
        self.watches.iter().filter(|_| self.session.is_idle()).map(|(path, zxid)| (path, *zxid))
    }

    /// The ephemeral znodes that must exist. Empty unless the client is connected and has no pending requests.
    pub fn owns(&self) -> impl Iterator<Item = &String> {
        self.own.iter().filter(|_| self.session.is_idle())
    }

    /// Returns the bytes to send: new requests with probability `eager`, or else a ping if one is due. `known` is the zxid of the
    /// last write acknowledged to any client.
    pub fn talk(&mut self, now: Nanos, eager: f64, known: i64) -> Vec<u8> {
        self.known = known;
        let mut out = Vec::new();
        if eager > 0.0 && self.session.pending.len() < 6 && self.rng.chance(eager) {
            self.ask_something(now, &mut out);
            // Pipeline several requests. With seed 1, a ping between two writes showed a higher zxid than the second write.
            while self.session.pending.len() < 6 && self.rng.chance(0.4) {
                self.ask_something(now, &mut out);
            }
        } else if self.session.is_ping_due(now) && self.session.pending.len() < 8 {
            self.session.send(now, &mut out, op::PING, &[], Ask::Ping);
        }
        out
    }

    pub fn disconnected(&mut self) {
        self.is_off = true;
        // Pending requests are not retried. Later reads show their outcome.
        for (_, ask) in self.session.disconnect() {
            match ask {
                Ask::Create(path, false) if path.starts_with("/p") => {
                    self.doubts.push(Doubt { path, until: Until::Answer })
                }
                Ask::Lasting(path) => drop(self.lasting.remove(&path)),
                _ => {}
            }
        }
        self.seen.clear();
    }

    /// Checks that a path's mzxid never decreases from one response to the next, and that a write increases it.
    fn sees(&mut self, path: &str, mzxid: i64, is_write: bool) -> Verdict {
        match self.seen.insert(path.to_owned(), mzxid) {
            Some(before) if mzxid < before + i64::from(is_write) => {
                let what = if is_write { "written at" } else { "read at" };
                Err(format!(
                    "13: client {}: {path} was {what} {mzxid}, and shown at {before} before that",
                    self.at
                ))
            }
            _ => Ok(()),
        }
    }

    /// Returns the first bytes to send on a new connection.
    pub fn connect(&mut self, now: Nanos) -> Vec<u8> {
        (self.is_off, self.heard) = (false, now);
        let mut out = self.session.handshake();
        // Like a real client library, restore the watches right after the handshake request.
        if self.session.id != 0 && !(self.watches.is_empty() && self.lasting.is_empty()) {
            // Persistent watches get no events for changes that they missed.
            self.lasting.values_mut().for_each(|watch| *watch = Lasting::default());
            let once = self.watches.keys().map(String::as_bytes).collect();
            let lasting = self.lasting.keys().map(String::as_bytes).collect();
            let (code, count) =
                if self.lasting.is_empty() { (op::SET_WATCHES, 3) } else { (op::SET_WATCHES2, 5) };
            let record = self.session.watches_record(&[once, vec![], vec![], lasting, vec![]][..count]);
            self.session.send(now, &mut out, code, &record, Ask::Watches);
        }
        out
    }

    fn ask_something(&mut self, now: Nanos, out: &mut Vec<u8>) {
        let name = path(self.rng.below(PATHS));
        let mut record = Vec::new();
        match self.rng.below(100) {
            0..40 => {
                let watch = self.rng.chance(0.5);
                record.put_bytes(name.as_bytes());
                record.put_bool(watch);
                self.session.send(now, out, op::GET_DATA, &record, Ask::Get(name, watch));
            }
            40..44 if !self.own.is_empty() => {
                let name = self.rng.pick(&self.own).clone();
                record.put_bytes(name.as_bytes());
                record.put_bool(false);
                self.session.send(now, out, op::GET_DATA, &record, Ask::Own(name));
            }
            40..47 => {
                record.put_bytes(name.as_bytes());
                record.put_i32(0);
                self.session.send(now, out, op::ADD_WATCH, &record, Ask::Lasting(name));
            }
            47..70 => {
                record.put_bytes(name.as_bytes());
                record.put_bytes(b"v");
                record.put_i32(-1);
                self.session.send(now, out, op::SET_DATA, &record, Ask::Set(name));
            }
            70..90 => {
                let ephemeral = self.rng.chance(0.5);
                let name = match self.rng.chance(0.3) {
                    true => name,
                    false => {
                        format!("/{}{}-{}", if ephemeral { 'e' } else { 'p' }, self.at, self.session.sent)
                    }
                };
                let ephemeral = ephemeral && name.starts_with("/e");
                record.put_bytes(name.as_bytes());
                record.put_bytes(b"c");
                record.extend_from_slice(acl::OPEN);
                record.put_i32(ephemeral.into());
                self.session.send(now, out, op::CREATE, &record, Ask::Create(name, ephemeral));
            }
            90..96 => {
                record.put_bytes(b"/");
                self.session.send(now, out, op::SYNC, &record, Ask::Sync(self.known));
            }
            96..98 => self.session.send(now, out, op::CLOSE_SESSION, &[], Ask::Close),
            _ => self.session.send(now, out, op::PING, &[], Ask::Ping),
        }
    }

    /// Handles received bytes. `closed` means that the server has closed the connection. `lives` returns whether a session is
    /// alive at the end of the log.
    pub fn hear(
        &mut self,
        bytes: &[u8],
        closed: bool,
        now: Nanos,
        lives: impl Fn(u64) -> bool,
        tally: &mut Tally,
    ) -> Verdict {
        if !bytes.is_empty() {
            self.heard = now;
        }
        self.session.receive(bytes);
        while let Some(frame) =
            self.session.next_frame(now, &lives).map_err(|why| format!("{why} (client {})", self.at))?
        {
            match frame {
                Frame::Connected => {}
                Frame::Expired => self.forget(),
                Frame::Event { zxid, path, .. } => {
                    self.on_event(zxid, String::from_utf8_lossy(&path).into_owned(), tally)?
                }
                Frame::Response { request, zxid, err, reply } => {
                    tally.replies += 1;
                    self.on_response(request, zxid, err, Reader::new(&reply[4..]))?;
                }
            }
        }
        if closed {
            self.disconnected();
        }
        Ok(())
    }

    /// Abandons the session. The next connection opens a new one.
    fn forget(&mut self) {
        self.disconnected();
        let session = self.session.id;
        self.doubts.iter_mut().filter(|doubt| doubt.until == Until::Answer).for_each(|doubt| {
            doubt.until = Until::End(session);
        });
        self.session.abandon();
        self.watches.clear();
        self.lasting.clear();
        self.own.clear();
    }

    fn on_event(&mut self, zxid: i64, path: String, tally: &mut Tally) -> Verdict {
        tally.events += 1;
        tally.missed += u64::from(zxid == -1);
        let at = self.at;
        let lasts = self.lasting.contains_key(&path);
        if let Some(watch) = self.lasting.get_mut(&path).filter(|_| zxid != -1) {
            if zxid <= watch.told {
                return Err(format!(
                    "26: client {at}: an event of {path} at {zxid}, behind one at {}",
                    watch.told
                ));
            }
            (watch.told, watch.events) = (zxid, watch.events + 1);
        }
        match self.watches.remove(&path) {
            Some(seen) if zxid != -1 && zxid <= seen => {
                Err(format!("26: client {at}: an event of {path} at {zxid}, seen at {seen} already"))
            }
            None if !lasts => Err(format!("26: client {at}: an event of {path} that it does not watch")),
            _ => Ok(()),
        }
    }

    fn on_response(&mut self, ask: Ask, zxid: i64, err: i32, mut reader: Reader<'_>) -> Verdict {
        if zxid > 0 {
            self.doubts.iter_mut().filter(|doubt| doubt.until == Until::Answer).for_each(|doubt| {
                doubt.until = Until::Zxid(zxid);
            });
        }
        match ask {
            Ask::Get(path, watch) if err == code::OK => {
                reader.bytes().map_err(malformed)?;
                let stat = Stat::read(&mut reader).map_err(malformed)?;
                self.on_data(path, watch, &stat)?;
            }
            Ask::Own(path) if err != code::OK => {
                return Err(format!("23: client {}: its session lives, its {path} answers {err}", self.at));
            }
            Ask::Sync(known) if zxid < known => {
                return Err(format!(
                    "12: client {}: a sync shows zxid {zxid}, and {known} had been answered before it was asked",
                    self.at
                ));
            }
            Ask::Set(path) if err == code::OK => {
                self.changed = zxid;
                let mzxid = Stat::read(&mut reader).map_err(malformed)?.mzxid;
                self.sees(&path, mzxid, true)?;
                if self.watches.get(&path).is_some_and(|&seen| mzxid > seen) {
                    return Err(format!(
                        "26: client {}: its own write of {path} is answered before its event",
                        self.at
                    ));
                }
            }
            Ask::Create(path, true) if err == code::OK => self.own.push(path),
            Ask::Lasting(path) => {
                self.lasting.entry(path).or_default();
            }
            Ask::Close => self.forget(),
            _ => {}
        }
        Ok(())
    }

    /// Checks that the watches on this path have reported all changes that the response shows.
    fn on_data(&mut self, path: String, watch: bool, stat: &Stat) -> Verdict {
        let (at, mzxid) = (self.at, stat.mzxid);
        self.sees(&path, mzxid, false)?;
        if let Some(&seen) = self.watches.get(&path)
            && mzxid > seen
        {
            return Err(format!(
                "26: client {at}: {path} shows zxid {mzxid} before its event; the watch was set at {seen}"
            ));
        }
        if let Some(lasting) = self.lasting.get_mut(&path) {
            let events = std::mem::take(&mut lasting.events);
            if let Some(version) = lasting.seen
                && stat.version - version != events
            {
                return Err(format!(
                    "26: client {at}: {path} went from version {version} to {}, with {events} events to a watch that \
                     stays",
                    stat.version
                ));
            }
            lasting.seen = Some(stat.version);
        }
        if watch {
            self.watches.insert(path, mzxid);
        }
        Ok(())
    }
}
