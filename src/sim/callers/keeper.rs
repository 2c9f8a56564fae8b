//! The ZooKeeper workload of `--realms`. It sends all kinds of requests and checks each response and event against the log.

use std::collections::BTreeMap;

use quorate_base::sum::hash128;
use quorate_base::{Nanos, Rng};
use quorate_realms::tree::acl::{OwnIds, Scheme};
use quorate_realms::tree::jute::{Reader, Stat, Write, strings};
use quorate_realms::tree::model::{Model, Watched};
use quorate_realms::tree::ops::{code, kind, op};
use quorate_realms::tree::read::{Query, event};

use super::caller::Common;
use super::chores::{Chore, Chores, Known};
use super::judge::{Verdict, short};
use super::{Line, Talks};
use crate::net::{address, caller};
use crate::zk_session::{Frame, Session};

/// The credentials that some clients use, and the resulting digest id.
const SECRET: &[u8] = b"user:password";
const ID: &[u8] = b"user:tpUq/4Pn5A64fVZyQ0gOJ8ZWqkY=";
/// The maximum number of znodes that a client remembers.
const KNOWN_MAX: usize = 300;

/// A pending request. `floor` is a zxid seen before it was sent, below which the response must not fall.
enum Asked {
    Write {
        kind: u8,
        record: Vec<u8>,
        floor: u64,
    },
    Read {
        code: i32,
        record: Vec<u8>,
        watch: bool,
        floor: u64,
    },
    Lasting(Vec<u8>, bool),
    /// Restores the watches on a new connection. Holds the last zxid seen before.
    Watches(u64),
    Other,
}

/// Identifies a watch by its kind, whether it is persistent, and its path.
type Watch = (Watched, bool, Vec<u8>);

#[derive(Clone, Copy)]
struct Since {
    /// The index of the watch's next event in the model.
    at: usize,
    /// The znode did not exist when the watch was set.
    missing: bool,
}

pub struct Keeper {
    line: Line,
    ids: OwnIds,
    is_named: bool,
    session: Session<Asked>,
    watches: BTreeMap<Watch, Since>,
    /// Events received for changes that happened while the client was disconnected.
    missed: Vec<(u8, Vec<u8>)>,
    known: Vec<Known>,
}

impl Keeper {
    pub fn new(at: usize, mut rng: Rng) -> Keeper {
        let (mut ids, is_named) = (OwnIds::default(), rng.chance(0.5));
        ids.add(Scheme::Ip, address(caller(at)).ip().to_string().as_bytes());
        if is_named {
            ids.add(Scheme::Digest, ID);
        }
        let timeout_ms = rng.between(1_000, 4_000) as i32;
        Keeper {
            line: Line::new(at, rng),
            ids,
            is_named,
            session: Session::new(timeout_ms),
            watches: BTreeMap::new(),
            missed: Vec::new(),
            known: Vec::new(),
        }
    }

    fn ask(&mut self, now: Nanos, out: &mut Vec<u8>, code: i32, record: &[u8], asked: Asked) {
        if self.session.pending.is_empty() {
            self.line.waits_since = now;
        }
        self.session.send(now, out, code, record, asked);
    }

    /// Abandons the session. The next connection opens a new one.
    fn forget(&mut self) {
        self.session.abandon();
        self.watches.clear();
    }

    fn draw(&mut self, common: &Common) -> Chore {
        let taste = &common.taste;
        let bulk = if taste.bulk == 0 { 20 } else { taste.bulk };
        let huge = (taste.huge, taste.largest / 2);
        Chores { rng: &mut self.line.rng, at: self.line.at, known: &self.known, bulk, huge }.draw()
    }

    fn wish(&mut self, now: Nanos, common: &Common, out: &mut Vec<u8>) {
        let floor = common.told_tree;
        match self.draw(common) {
            Chore::Write(_, record) if record.len() + 400 > common.taste.largest => {}
            Chore::Write(code, record) => {
                let asked = Asked::Write { kind: code as u8, record: record.clone(), floor };
                self.ask(now, out, code, &record, asked);
            }
            Chore::Read(code, record, watch) => {
                let asked =
                    Asked::Read { code, record: record.clone(), watch, floor: self.session.last_zxid };
                self.ask(now, out, code, &record, asked);
            }
            // With other requests pending, it would be unclear which changes precede the watch.
            Chore::Lasting(path, below) if self.session.pending.is_empty() && self.watches.len() < 20 => {
                let mut record = Vec::new();
                record.put_bytes(&path);
                record.put_i32(below.into());
                self.ask(now, out, op::ADD_WATCH, &record, Asked::Lasting(path, below));
            }
            Chore::Sync | Chore::Lasting(..) => {
                let mut record = Vec::new();
                record.put_bytes(b"/a");
                let asked = Asked::Read { code: op::SYNC, record: record.clone(), watch: false, floor };
                self.ask(now, out, op::SYNC, &record, asked);
            }
            Chore::Goodbye => {
                let asked = Asked::Write { kind: kind::CLOSE_SESSION, record: Vec::new(), floor };
                self.ask(now, out, op::CLOSE_SESSION, &[], asked);
            }
        }
    }

    /// Whether a pending request must be answered before the client sends another.
    fn is_busy(&self) -> bool {
        let last = |asked: &Asked| {
            matches!(asked, Asked::Lasting(..) | Asked::Write { kind: kind::CLOSE_SESSION, .. })
        };
        self.session.pending.iter().any(|(_, asked)| last(asked))
    }

    fn set(&self, &(on, lasts, missing): &(Watched, bool, bool)) -> impl Iterator<Item = (&Watch, &Since)> {
        let is_one = move |(watch, since): &(&Watch, &Since)| {
            (watch.0, watch.1) == (on, lasts) && (lasts || since.missing == missing)
        };
        self.watches.iter().filter(is_one)
    }

    fn take_frames(&mut self, now: Nanos, common: &mut Common) -> Verdict {
        while !self.line.is_off
            && let Some(frame) =
                self.session.next_frame(now, |id| common.judge.tree.sessions.contains_key(&id))?
        {
            match frame {
                Frame::Connected => self.line.open = true,
                Frame::Expired => {
                    self.line.is_off = true;
                    self.forget();
                }
                Frame::Event { zxid: -1, what, path } => {
                    common.tally.tree_events += 1;
                    self.missed.push((what, path));
                }
                Frame::Event { zxid, what, path } => {
                    common.tally.tree_events += 1;
                    common.told_tree = common.told_tree.max(zxid as u64);
                    self.on_event(zxid as u64, what, &path, &common.judge.tree)?;
                }
                Frame::Response { request, zxid, err, reply } => {
                    self.line.waits_since = now;
                    common.tally.tree_replies += 1;
                    self.on_response(request, zxid, err, &reply, common)?;
                }
            }
        }
        Ok(())
    }

    fn on_response(&mut self, ask: Asked, zxid: i64, err: i32, reply: &[u8], common: &mut Common) -> Verdict {
        let Some(zxid) = u64::try_from(zxid).ok().filter(|zxid| *zxid > 0) else { return Ok(()) };
        let tree = &common.judge.tree;
        if zxid > tree.zxid {
            return Err(format!("13: a response has zxid {zxid}, but the log ends at {}", tree.zxid));
        }
        if let Asked::Watches(since) = ask {
            self.on_watches(since, zxid, tree)?;
        }
        self.settle(zxid, tree)?;
        self.on_reply(zxid, err, ask, reply, tree)?;
        common.told_tree = common.told_tree.max(zxid);
        Ok(())
    }

    fn on_reply(&mut self, zxid: u64, err: i32, ask: Asked, reply: &[u8], tree: &Model) -> Verdict {
        let after = |on, path: &[u8]| tree.events(on, path).partition_point(|event| event.zxid <= zxid);
        match ask {
            Asked::Write { kind, record, floor } => {
                let found = tree.outcomes.get(&zxid).filter(|outcome| {
                    let same = outcome.record.is_none_or(|own| own == hash128(&record));
                    same && (outcome.session, outcome.kind) == (self.session.id, kind)
                });
                // A precheck answers a write that changes nothing, like a linearizable read.
                if found.is_none_or(|outcome| outcome.reply != reply || zxid == floor)
                    && zxid >= floor
                    && kind != kind::CLOSE_SESSION
                {
                    let payload = [self.ids.bytes(), &record].concat();
                    if tree
                        .reply_without_change(kind, &payload, zxid)
                        .is_some_and(|expected| expected == reply)
                    {
                        return Ok(());
                    }
                }
                let outcome = found.ok_or_else(|| {
                    format!("5: a write of kind {kind} is answered at zxid {zxid}, and the log does not have it there")
                })?;
                if outcome.reply != reply || zxid <= floor {
                    return Err(format!(
                        "12: a write of kind {kind} at zxid {zxid} is answered {}; by the log it is {}; {floor} had been \
                         shown before it was asked",
                        short(&reply.escape_ascii().to_string()),
                        short(&outcome.reply.escape_ascii().to_string())
                    ));
                }
                if kind == kind::CLOSE_SESSION {
                    self.forget();
                    self.line.is_off = true;
                } else if matches!(i32::from(kind), op::CREATE | op::CREATE2) && err == code::OK {
                    let path = Reader::new(&reply[4..]).bytes().ok().flatten().unwrap_or_default();
                    self.learn(path, 0);
                }
            }
            Asked::Read { code, record, watch, floor } => {
                let mut query = Vec::new();
                Query { session: self.session.id, ids: self.ids.bytes(), code, record: &record }
                    .write(&mut query);
                let expected = tree.read(&query, zxid);
                if expected != reply || zxid < floor {
                    return Err(format!(
                        "12: operation {code} of {} is answered {} at zxid {zxid}; by the log it is {}; {floor} had been \
                         shown before it was asked",
                        record.escape_ascii(),
                        short(&reply.escape_ascii().to_string()),
                        short(&expected.escape_ascii().to_string())
                    ));
                }
                let path = Reader::new(&record).bytes().ok().flatten().unwrap_or_default();
                let on = match code {
                    op::GET_CHILDREN | op::GET_CHILDREN2 => Watched::Children,
                    _ => Watched::Data,
                };
                let missing = err == code::NO_NODE;
                if watch && (err == code::OK || code == op::EXISTS && missing) {
                    let since = Since { at: after(on, path), missing };
                    self.watches.insert((on, false, path.to_vec()), since);
                }
                if err == code::OK {
                    self.learn_from(code, path, &reply[4..]);
                }
            }
            Asked::Lasting(path, below) => {
                let kinds = if below { &[Watched::Below][..] } else { &[Watched::Data, Watched::Children] };
                for &on in kinds {
                    let since = Since { at: after(on, &path), missing: false };
                    self.watches.insert((on, true, path.clone()), since);
                }
            }
            Asked::Watches(_) | Asked::Other => {}
        }
        Ok(())
    }

    fn learn(&mut self, path: &[u8], version: i32) {
        match self.known.iter_mut().find(|(known, _)| known == path) {
            Some(known) => known.1 = version,
            None => self.known.push((path.to_vec(), version)),
        }
        if self.known.len() > KNOWN_MAX {
            self.known.remove(0);
        }
    }

    fn learn_from(&mut self, code: i32, path: &[u8], body: &[u8]) {
        let mut reader = Reader::new(body);
        match code {
            op::GET_DATA if !path.starts_with(b"/zookeeper") => {
                if let (Ok(_), Ok(stat)) = (reader.bytes(), Stat::read(&mut reader)) {
                    self.learn(path, stat.version);
                }
            }
            op::GET_CHILDREN | op::GET_CHILDREN2 if path != b"/" => {
                let names: Vec<&[u8]> = strings(body).take(KNOWN_MAX / 2).collect();
                names.iter().for_each(|name| self.learn(&[path, b"/", name].concat(), 0));
            }
            _ => {}
        }
    }

    /// Invariant 26: each event is the next expected event of some watch.
    fn on_event(&mut self, zxid: u64, what: u8, path: &[u8], tree: &Model) -> Verdict {
        let (ids, mut expected) = (&self.ids, false);
        self.watches.retain(|(on, lasts, at_path), since| {
            let events = tree.events(*on, at_path).get(since.at..).unwrap_or_default();
            // An event that the client may not read is not delivered, but still consumes a one-time watch.
            let hidden =
                events.iter().take_while(|event| event.zxid <= zxid && !event.may_see(ids.ids())).count();
            since.at += hidden;
            if hidden > 0 && !lasts {
                return false;
            }
            let next = events
                .get(hidden)
                .filter(|event| (event.zxid, event.what) == (zxid, what) && *event.path == *path);
            since.at += usize::from(next.is_some());
            expected |= next.is_some();
            next.is_none() || *lasts
        });
        let path = path.escape_ascii();
        if expected {
            Ok(())
        } else {
            Err(format!("26: event {what} of {path} at zxid {zxid} was not expected"))
        }
    }

    /// Invariant 26: a response never shows a change before that change's watch event.
    fn settle(&mut self, zxid: u64, tree: &Model) -> Verdict {
        let (ids, mut untold) = (&self.ids, None);
        self.watches.retain(|(on, lasts, path), since| {
            let events = tree.events(*on, path).get(since.at..).unwrap_or_default();
            let due = events.iter().take_while(|event| event.zxid <= zxid);
            let due = if *lasts { due.take(usize::MAX) } else { due.take(1) };
            let count = due.clone().count();
            if let Some(event) = due.into_iter().find(|event| event.may_see(ids.ids())) {
                untold = Some(format!("26: zxid {zxid} is shown, and a watch did not receive {event:?}"));
            }
            since.at += count;
            count == 0 || *lasts
        });
        untold.map_or(Ok(()), Err)
    }

    /// Invariant 26: after a reconnect, one-time watches fire for the changes that they missed. The remaining watches continue
    /// from `zxid`.
    fn on_watches(&mut self, shown: u64, zxid: u64, tree: &Model) -> Verdict {
        // Events arrive in the order in which the request listed the watches.
        let once = SETS[..3].iter().flat_map(|of| self.set(of));
        let told = once.map(|(watch, since)| {
            (tree.missed(watch.0, since.missing, &watch.2, shown, zxid, self.ids.ids()), watch.clone())
        });
        let told: Vec<(u8, Watch)> = told.filter(|(what, _)| *what != event::NONE).collect();
        let heard = std::mem::take(&mut self.missed);
        if !told
            .iter()
            .map(|(what, watch)| (*what, &watch.2))
            .eq(heard.iter().map(|(what, path)| (*what, path)))
        {
            return Err(format!(
                "26: back with its watches of zxid {shown}, a client is told {}, and should be told {} at {zxid}",
                short(&heard),
                short(&told)
            ));
        }
        self.watches.retain(|watch, _| !told.iter().any(|(_, spent)| spent == watch));
        for ((on, _, path), since) in &mut self.watches {
            since.at = tree.events(*on, path).partition_point(|event| event.zxid <= zxid);
        }
        Ok(())
    }
}

/// The lists of a `SetWatches2` record, in order, as (kind, persistent, znode was missing).
const SETS: [(Watched, bool, bool); 5] = [
    (Watched::Data, false, false),
    (Watched::Data, false, true),
    (Watched::Children, false, false),
    (Watched::Data, true, false),
    (Watched::Below, true, false),
];

impl Talks for Keeper {
    fn line(&mut self) -> &mut Line {
        &mut self.line
    }

    fn waits(&self) -> bool {
        !self.session.pending.is_empty() || !self.line.open && !self.watches.is_empty()
    }

    /// Like a real client library, sends credentials and watches right after the handshake request.
    fn connect(&mut self, now: Nanos, _: &mut Common) -> Vec<u8> {
        let mut out = self.session.handshake();
        (self.line.open, self.line.is_off, self.line.waits_since) = (false, false, now);
        if self.is_named {
            let mut record = Vec::new();
            record.put_i32(0);
            record.put_bytes(b"digest");
            record.put_bytes(SECRET);
            self.ask(now, &mut out, op::AUTH, &record, Asked::Other);
        }
        if !self.watches.is_empty() {
            let lists = SETS.map(|of| self.set(&of).map(|((.., path), _)| &path[..]).collect());
            let record = self.session.watches_record(&lists);
            self.ask(now, &mut out, op::SET_WATCHES2, &record, Asked::Watches(self.session.last_zxid));
        }
        out
    }

    /// Sometimes abandons the session, so that it expires with its ephemeral znodes.
    fn disconnected(&mut self, _: &mut Common) {
        (self.line.open, self.line.is_off) = (false, true);
        self.session.disconnect();
        self.missed.clear();
        if self.line.rng.chance(0.2) {
            self.forget();
        }
    }

    fn talk(&mut self, now: Nanos, common: &mut Common, eager: bool) -> Vec<u8> {
        let mut out = Vec::new();
        while eager && !self.is_busy() && self.session.pending.len() < common.taste.depth {
            self.wish(now, common, &mut out);
            if self.line.rng.chance(0.5) {
                break;
            }
        }
        if self.session.is_ping_due(now) && !self.is_busy() {
            self.ask(now, &mut out, op::PING, &[], Asked::Other);
        }
        out
    }

    fn hear(&mut self, now: Nanos, bytes: &[u8], common: &mut Common) -> Verdict<Vec<u8>> {
        self.session.receive(bytes);
        self.take_frames(now, common).map_err(|why| format!("{why} (ZooKeeper client {})", self.line.at))?;
        Ok(Vec::new())
    }

    fn lacks(&self, common: &Common) -> Option<String> {
        let tree = &common.judge.tree;
        self.watches.iter().filter(|_| self.session.is_idle()).find_map(|((on, lasts, path), since)| {
            let events = tree.events(*on, path).get(since.at..).unwrap_or_default();
            let due = if *lasts { events } else { &events[..events.len().min(1)] };
            let event = due.iter().find(|event| event.may_see(self.ids.ids()))?;
            Some(format!("ZooKeeper client {} watches and did not receive {event:?}", self.line.at))
        })
    }
}
