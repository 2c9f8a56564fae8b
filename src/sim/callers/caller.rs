//! A simulated client of the native door. It retries the unanswered writes of its session after a reconnect, and checks each
//! response and event against the log.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use quorate_base::sum::hash128;
use quorate_base::{Nanos, Rng};
use quorate_doors::native::wire::{self, Ask, Fault, Front, Head, Hello, Say};
use quorate_realms::core::Open;
use quorate_realms::kv::model::{Rec, heard::rec};
use quorate_realms::kv::ops::{self, Group, Guarded, History, Node, Op, Query, Record, Txn, Write};
use quorate_realms::reply::{Reply, Status};

use super::consul::Told;
use super::judge::{Judge, Verdict, short};
use super::wishes::{Known, Taste, Wish};
use super::{Line, Talks};

/// Requests other than a session's writes are numbered from here.
const OTHERS: u64 = 1 << 40;
const TTL_MS: u32 = 2_000;

/// State shared by all clients.
pub struct Common {
    pub taste: Taste,
    pub judge: Judge,
    /// The responses that Consul clients have received.
    pub consul: Told,
    /// The highest revision that any client has seen.
    pub told: u64,
    /// The highest zxid that any client has seen.
    pub told_tree: u64,
    /// The hashes of all writes sent so far.
    written: HashSet<u128>,
    fresh: u64,
    pub tally: Tally,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub replies: u64,
    pub events: u64,
    pub resent: u64,
    pub compacted: u64,
    /// Counters for ZooKeeper clients.
    pub tree_replies: u64,
    pub tree_events: u64,
    /// Counters for etcd clients.
    pub etcd_replies: u64,
    pub etcd_events: u64,
    pub progress: u64,
    pub renewals: u64,
    /// Counters for Consul clients.
    pub consul_replies: u64,
    pub consul_news: u64,
}

enum Asked {
    Write {
        payload: u128,
        write: Rc<Vec<u8>>,
        resent: bool,
    },
    Open,
    /// `floor` is the lowest revision that the response may show.
    Read {
        query: Query,
        linear: bool,
        floor: u64,
    },
    Watch(Watch),
    Other,
}

/// A watch and its position in the model's list of changes.
struct Watch {
    history: History,
    /// The index of the next change to expect.
    at: usize,
}

#[derive(Clone, Copy, Debug)]
struct Exact {
    id: u64,
    /// The number of the session's last request.
    last: u64,
}

pub struct Caller {
    line: Line,
    inbox: Vec<u8>,
    asked: BTreeMap<u64, Asked>,
    watches: BTreeMap<u64, Watch>,
    exact: Option<Exact>,
    /// The session's unanswered writes, to be retried on the next connection.
    owed: BTreeMap<u64, (u128, Rc<Vec<u8>>)>,
    leases: Vec<u64>,
    next: u64,
    /// The highest revision that this client has seen.
    seen: u64,
}

impl Common {
    pub fn new(taste: Taste) -> Common {
        let (judge, written) = (Judge::new(), HashSet::new());
        let (consul, tally) = (Told::default(), Tally::default());
        Common { taste, judge, consul, told: 0, told_tree: 0, written, fresh: 1_000, tally }
    }

    pub fn fresh(&mut self) -> u64 {
        self.fresh += 1;
        self.fresh
    }

    /// Registers a write from a client whose writes need not be unique. Returns false if a native client has sent the same bytes,
    /// which must stay unique.
    pub fn may_repeat(&mut self, payload: u128) -> bool {
        if !self.written.insert(payload) && !self.judge.sent.contains_key(&payload) {
            return false;
        }
        *self.judge.sent.entry(payload).or_default() += 1;
        true
    }

    /// Encodes a write and makes its bytes unique. A duplicate gets a fresh prefix, which the decoder ignores. A lone guarded put
    /// would lose that prefix in the log, so it also gets an empty transaction.
    fn seal(&mut self, mut write: Write) -> (u128, Rc<Vec<u8>>) {
        let mut bytes = write.encode();
        if !self.written.insert(hash128(&bytes)) {
            if Write::open(&bytes).is_some_and(|write| Guarded::of(write).is_some()) {
                write.ops.push(Op::Txn(Txn { nodes: vec![Node::default()] }));
                bytes = write.encode();
            }
            bytes = [&self.fresh().to_le_bytes()[..], &bytes].concat();
            self.written.insert(hash128(&bytes));
        }
        (hash128(&bytes), Rc::new(bytes))
    }
}

impl Caller {
    pub fn new(at: usize, rng: Rng) -> Caller {
        Caller {
            line: Line::new(at, rng),
            inbox: Vec::new(),
            asked: BTreeMap::new(),
            watches: BTreeMap::new(),
            exact: None,
            owed: BTreeMap::new(),
            leases: Vec::new(),
            next: OTHERS,
            seen: 0,
        }
    }

    fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    fn ask(&mut self, now: Nanos, out: &mut Vec<u8>, ask: Ask, number: u64, body: &[u8], asked: Asked) {
        if self.asked.is_empty() {
            self.line.waits_since = now;
        }
        wire::put_frame(out, ask as u8, number, body);
        self.asked.insert(number, asked);
    }

    fn wish(&mut self, now: Nanos, common: &mut Common, out: &mut Vec<u8>) {
        let fresh = common.fresh();
        let revision = common.told.max(1);
        let compacted = common.judge.model.compacted.min(revision);
        let leases = &self.leases;
        let wish =
            Known { rng: &mut self.line.rng, taste: &common.taste, compacted, revision, leases }.wish(fresh);
        match wish {
            Wish::Write(write) => {
                let (payload, bytes) = common.seal(write);
                if self.asked.values().any(|asked| matches!(asked, Asked::Open))
                    || bytes.len() > common.taste.largest + 200
                {
                    return;
                }
                let oldest = self.asked.keys().next().copied().unwrap_or(u64::MAX);
                let number = match &mut self.exact {
                    // The session's window is full until its oldest request is answered.
                    Some(exact) if exact.last + 1 >= oldest.saturating_add(common.taste.depth as u64) => {
                        return;
                    }
                    Some(exact) => {
                        exact.last += 1;
                        exact.last
                    }
                    None => self.number(),
                };
                let asked = Asked::Write { payload, write: bytes.clone(), resent: false };
                self.ask(now, out, Ask::Write, number, &bytes, asked);
            }
            Wish::Read(query, linear) => self.read(now, common, out, query, linear),
            Wish::Watch(history) if self.watches.len() < 4 => {
                let number = self.number();
                let at = common.judge.after(history.revision);
                self.ask(
                    now,
                    out,
                    Ask::Watch,
                    number,
                    &history.encode(),
                    Asked::Watch(Watch { history, at }),
                );
            }
            Wish::Watch(_) | Wish::Unwatch => {
                if let Some(&number) = self.watches.keys().next() {
                    wire::put_frame(out, Ask::CancelWatch as u8, number, &number.to_le_bytes());
                }
            }
            Wish::KeepAlive(lease) => {
                let (number, floor) = (self.number(), common.told);
                let query = Query::Lease { lease, keys: false, from: vec![] };
                let asked = Asked::Read { query, linear: true, floor };
                self.ask(now, out, Ask::KeepAlive, number, &lease.to_le_bytes(), asked);
            }
            Wish::Ping => {
                let number = self.number();
                self.ask(now, out, Ask::Ping, number, &[], Asked::Other);
            }
        }
    }

    fn read(&mut self, now: Nanos, common: &Common, out: &mut Vec<u8>, query: Query, linear: bool) {
        let number = self.number();
        let ask = if linear { Ask::Read } else { Ask::ReadLocal };
        let floor = if linear { common.told } else { self.seen };
        let bytes = query.encode();
        self.ask(now, out, ask, number, &bytes, Asked::Read { query, linear, floor });
    }

    fn on_frame(
        &mut self,
        now: Nanos,
        head: &Head,
        body: &[u8],
        common: &mut Common,
        out: &mut Vec<u8>,
    ) -> Verdict {
        let number = head.request;
        match Say::from_byte(head.kind).ok_or("an answer of no known kind")? {
            Say::Welcome => self.line.open = true,
            Say::Pong => drop(self.asked.remove(&number)),
            Say::Event => {
                let Some(watch) = self.watches.get_mut(&number) else {
                    return Err("26: an event of a watch that is not open".into());
                };
                let shown = watch.on_event(body, common)?;
                self.seen = self.seen.max(shown);
                common.told = common.told.max(shown);
            }
            Say::WatchEnded => {
                let code = u16::from_le_bytes([body[0], body[1]]);
                let revision = body[8..].try_into().map_or(0, u64::from_le_bytes);
                let asked = match self.asked.remove(&number) {
                    Some(Asked::Watch(watch)) => Some(watch),
                    _ => None,
                };
                let watch =
                    self.watches.remove(&number).or(asked).ok_or("26: a watch ends that is not open")?;
                watch.on_end(code, revision, common)?;
            }
            Say::LeaseGone => {
                let lease = wire::number(body).ok_or("a lease that is gone without its number")?;
                self.leases.retain(|known| *known != lease);
            }
            Say::Error => {
                let code = u16::from_le_bytes([body[0], body[1]]);
                self.on_error(code, self.asked.contains_key(&number), number)?;
            }
            Say::Reply => {
                common.tally.replies += 1;
                let asked = self.asked.remove(&number).ok_or("a reply without a request")?;
                self.line.waits_since = now;
                return self.on_reply(now, number, asked, body, common, out);
            }
        }
        Ok(())
    }

    fn on_error(&mut self, code: u16, is_asked: bool, number: u64) -> Verdict {
        let asked = self.asked.remove(&number);
        match (asked, Fault::from_code(code), Status::from_code(code)) {
            (Some(Asked::Write { .. }), Some(Fault::Unknown), _) if self.exact.is_none() => Ok(()),
            (Some(Asked::Write { payload, write, .. }), Some(Fault::Unknown), _) => {
                // Retry on another connection. The session keeps the result.
                self.owed.insert(number, (payload, write));
                self.line.is_off = true;
                Ok(())
            }
            (Some(Asked::Open), Some(Fault::Unknown), _) => Ok(()),
            (Some(Asked::Read { linear: true, .. } | Asked::Watch(_)), Some(Fault::Unconfirmed), _) => Ok(()),
            (Some(Asked::Read { linear: false, .. }), Some(Fault::Behind), _) => Ok(()),
            (Some(Asked::Write { write, .. }), _, Some(status))
                if Write::open(&write).is_some_and(|write| write.check() == Err(status)) =>
            {
                Ok(())
            }
            (None, Some(Fault::Number), _) => Ok(()), // A watch that ended before it was cancelled.
            (_, fault, status) => {
                Err(format!("12: request {number} (waited for: {is_asked}) fails with {fault:?}, {status:?}"))
            }
        }
    }

    fn on_reply(
        &mut self,
        now: Nanos,
        number: u64,
        asked: Asked,
        body: &[u8],
        common: &mut Common,
        out: &mut Vec<u8>,
    ) -> Verdict {
        let mut shown = 0;
        match asked {
            Asked::Write { payload, write, resent } => {
                let session = self.exact.map_or(0, |exact| exact.id);
                match common.judge.judge_write(payload, session, resent, body)? {
                    Some(revision) => shown = revision,
                    // The session has ended, and the results of its other writes are lost.
                    None => (self.exact, self.line.is_off) = (None, true),
                }
                self.learn(&write);
            }
            Asked::Open => {
                let reply = Reply::take(&mut &body[..]).ok_or("a session without a reply")?;
                let id = reply.body.first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
                if !common.judge.has_session(id) {
                    return Err(format!("11: session {id} is opened, and the log does not have it"));
                }
                self.exact = Some(Exact { id, last: 0 });
            }
            Asked::Read { query, linear, floor } => {
                let (revision, next) = common.judge.judge_read(&query, body)?;
                if revision < floor {
                    let (number, what) = if linear { (12, "linearizable") } else { (13, "local") };
                    return Err(format!(
                        "{number}: a {what} read shows revision {revision}, {floor} had been shown before it was asked"
                    ));
                }
                shown = revision;
                if let (Some(next), Query::Range(want)) = (next, query) {
                    let mut rest = want.clone();
                    rest.revision = if want.revision == 0 { revision } else { want.revision };
                    let down = want.flags & ops::flag::DESCEND != 0 && want.sort == ops::Sort::Key;
                    *(if down { &mut rest.end } else { &mut rest.key }) = next;
                    self.read(now, common, out, Query::Range(rest), linear);
                }
            }
            Asked::Watch(mut watch) => {
                let reply = Reply::take(&mut &body[..]).ok_or("a watch without a reply")?;
                if watch.history.revision == 0 {
                    watch.history.revision = reply.revision;
                }
                watch.at = common.judge.after(watch.history.revision);
                self.watches.insert(number, watch);
            }
            Asked::Other => {}
        }
        self.seen = self.seen.max(shown);
        common.told = common.told.max(shown);
        Ok(())
    }

    /// Remembers the lease that an answered write has granted, if any.
    fn learn(&mut self, write: &[u8]) {
        if let Some(write) = Write::open(write)
            && let Some(ops::ArchivedOp::Grant(grant)) = write.ops.first()
        {
            self.leases.push(grant.lease.to_native());
            if self.leases.len() > 4 {
                self.leases.remove(0);
            }
        }
    }
}

impl Talks for Caller {
    fn line(&mut self) -> &mut Line {
        &mut self.line
    }

    /// Includes watches that wait for a new connection. With seed 592, the run ended just after a disconnect.
    fn waits(&self) -> bool {
        let resumes = !self.line.open && !self.watches.is_empty();
        !self.asked.is_empty() || !self.owed.is_empty() || resumes
    }

    /// Like a real client library, sends retries and watches right after the greeting.
    fn connect(&mut self, now: Nanos, common: &mut Common) -> Vec<u8> {
        let (mut out, session) = (Vec::new(), self.exact.map_or(0, |exact| exact.id));
        (self.line.open, self.line.is_off, self.line.waits_since) = (false, false, now);
        wire::put_frame(
            &mut out,
            Ask::Hello as u8,
            0,
            &Hello { session, ttl_ms: TTL_MS, seen: self.seen }.encode(),
        );
        for (number, (payload, write)) in std::mem::take(&mut self.owed) {
            common.tally.resent += 1;
            let asked = Asked::Write { payload, write: write.clone(), resent: true };
            self.ask(now, &mut out, Ask::Write, number, &write, asked);
        }
        for watch in std::mem::take(&mut self.watches).into_values() {
            let number = self.number();
            self.ask(now, &mut out, Ask::Watch, number, &watch.history.encode(), Asked::Watch(watch));
        }
        out
    }

    /// Drops all pending requests except watches and the session's writes.
    fn disconnected(&mut self, common: &mut Common) {
        (self.line.open, self.line.is_off) = (false, true);
        self.inbox.clear();
        for (number, asked) in std::mem::take(&mut self.asked) {
            match asked {
                Asked::Write { payload, write, .. } if number < OTHERS && self.exact.is_some() => {
                    self.owed.insert(number, (payload, write));
                }
                Asked::Watch(watch) => drop(self.watches.insert(number, watch)),
                _ => {}
            }
        }
        if self.exact.is_none() {
            self.owed.clear();
        }
        // Resume at the last revision seen, because some of its events may be missing.
        for watch in self.watches.values_mut() {
            let changes = &common.judge.model.changes;
            if watch.at > 0 && watch.history.revision > 0 {
                watch.history.revision = watch.history.revision.max(changes[watch.at - 1].modified);
            }
        }
    }

    fn talk(&mut self, now: Nanos, common: &mut Common, eager: bool) -> Vec<u8> {
        let mut out = Vec::new();
        if !eager {
            return out;
        }
        if self.exact.is_none() && self.line.rng.chance(common.taste.exact * 0.2) {
            if !self.asked.values().any(|asked| matches!(asked, Asked::Open | Asked::Write { .. })) {
                let number = self.number();
                let open = Open { window: common.taste.depth as u16, ttl_ms: TTL_MS };
                self.ask(now, &mut out, Ask::OpenSession, number, &open.encode(), Asked::Open);
            }
            return out;
        }
        while self.asked.len() < common.taste.depth {
            self.wish(now, common, &mut out);
            if self.line.rng.chance(0.5) {
                break;
            }
        }
        out
    }

    fn hear(&mut self, now: Nanos, bytes: &[u8], common: &mut Common) -> Verdict<Vec<u8>> {
        self.inbox.extend_from_slice(bytes);
        let (inbox, mut out) = (std::mem::take(&mut self.inbox), Vec::new());
        let mut rest = &inbox[..];
        while !self.line.is_off
            && let Front::Frame(head, body) = wire::take_frame(&mut rest, u32::MAX)
                .map_err(|why| format!("client {}: {why}", self.line.at))?
        {
            self.on_frame(now, &head, body, common, &mut out)
                .map_err(|why| format!("{why} (native client {})", self.line.at))?;
        }
        self.inbox = rest.to_vec();
        Ok(out)
    }

    fn lacks(&self, common: &Common) -> Option<String> {
        let lacks = |watch: &Watch| {
            let changes = common.judge.model.changes.get(watch.at..)?;
            let missed = changes.iter().find(|rec| watch.wants(rec))?;
            Some(format!("client {} watches and did not receive {}", self.line.at, short(missed)))
        };
        self.watches.values().find_map(lacks)
    }
}

impl Watch {
    /// Whether the watch covers this change. A watch may start at a future revision.
    fn wants(&self, rec: &Rec) -> bool {
        rec.modified >= self.history.revision && ops::within(&rec.key, &self.history.key, &self.history.end)
    }

    /// Invariant 26: a watch receives every matching change once and in order. Returns the highest revision received.
    fn on_event(&mut self, body: &[u8], common: &mut Common) -> Verdict<u64> {
        let model = &common.judge.model;
        let mut last = 0;
        for group in Group::all(body) {
            last = group.revision;
            for record in Record::all(group.bytes) {
                if record.flags & ops::BEFORE != 0 {
                    let was = model.at(record.key, group.revision - 1);
                    if was.is_none_or(|was| **was != rec(record)) {
                        return Err(format!(
                            "26: an event says that {} was there, it was {}",
                            short(&record),
                            short(&was)
                        ));
                    }
                    continue;
                }
                common.tally.events += 1;
                let expected = loop {
                    let change = model.changes.get(self.at);
                    self.at += 1;
                    if change.is_none_or(|change| self.wants(change)) {
                        break change;
                    }
                };
                if expected.is_none_or(|change| **change != rec(record)) {
                    return Err(format!(
                        "26: a watch received {} instead of {}",
                        short(&record),
                        short(&expected)
                    ));
                }
            }
        }
        Ok(last)
    }

    /// Checks the end of a watch. Either its start was compacted, or it has received all changes below `revision`.
    fn on_end(&self, code: u16, revision: u64, common: &mut Common) -> Verdict {
        let judge = &common.judge;
        if Status::from_code(code) == Some(Status::Compacted) {
            common.tally.compacted += 1;
            return match revision.max(self.history.revision) < judge.model.compacted {
                true => Ok(()),
                false => Err(format!(
                    "26: a watch from {revision} on is refused, {} is compacted",
                    judge.model.compacted
                )),
            };
        }
        if code != 0 {
            return Err(format!("26: a watch ends with code {code}"));
        }
        let upto = judge.after(revision);
        let between = judge.model.changes.get(self.at..upto).unwrap_or_default();
        match between.iter().find(|rec| self.wants(rec)) {
            Some(missed) => Err(format!(
                "26: a watch ends as complete below revision {revision}, but did not receive {}",
                short(missed)
            )),
            None => Ok(()),
        }
    }
}

impl Judge {
    /// The index of the first change at or after `revision`.
    pub fn after(&self, revision: u64) -> usize {
        self.model.changes.partition_point(|rec| rec.modified < revision)
    }
}
