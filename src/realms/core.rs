//! The core realm, which prevents the commands of all other realms from being executed twice.
//!
//! - *Origins*: every edge lane numbers its commands consecutively. A counter per lane drops duplicates, which occur when
//!   commands are forwarded again after a leader change. It also drops commands that follow a gap, and the edge resends them. A
//!   node's new boot fences off the previous one. The order in the log decides which boot is newer, because boot counts start
//!   from the wall clock and may be lower on a new disk.
//! - *Sessions* of native clients store the results of the last W requests, where W is the most that the client may have pending.
//!   A retried request receives its stored result.
//!
//! A batch updates the same few counters and results many times. They are therefore kept in memory, and copied into the table
//! before a digest or snapshot.

use std::ops::Bound;

use quorate_base::planted::{self, Bug};
use quorate_base::{BootCount, Nanos, NodeId, Origin};
pub use quorate_protocol::Open;
use quorate_state::timers::ById;
use quorate_state::{Command, Table, Timers};

use super::reply::{self, Status};
use super::{Broken, Effects, Flow, Mark, Realm, Stamp};

/// Command kinds. Clients can submit only `OPEN` and `CLOSE`.
pub const CONFIG: u8 = 1;
pub const SNAPSHOT: u8 = 2;
/// Payload: `Open`. Reply body: session u64, window u16, zero u16, ttl_ms u32 as granted.
pub const OPEN: u8 = 4;
/// Payload: session u64.
pub const CLOSE: u8 = 5;
/// Like `CLOSE`, but proposed by the leader when the session times out.
pub const EXPIRE: u8 = 6;
/// Raises the feature level, from the next command on, once all members support it. Payload: level u16.
pub const RAISE: u8 = 7;

/// Publishes a node's URLs for etcd clients. Needs feature level 2. Payload: `Announced`.
pub const ANNOUNCE: u8 = 8;

/// A one-byte query that returns all announcements.
pub const ANNOUNCED: u8 = b'a';

/// Requests that a session may have outstanding.
pub const WINDOW_MAX: u16 = 1024;
/// A longer result is not stored.
pub const RESULT_MAX: usize = 16 * 1024;
/// The limit on the total size of stored results. Further results are not stored.
pub const RESULTS_MAX: usize = 64 << 20;
pub const SESSIONS_MAX: usize = 100_000;
/// A shorter TTL would expire sessions during a leader change.
pub const TTL_MS_MIN: u32 = 2_000;
pub const TTL_MS_MAX: u32 = 24 * 3_600_000;
/// If more sessions than this have changed, `end_batch` copies them into the table. That takes about 0.1 ms.
const DIRTY_MAX: usize = 256;
/// The number of boots remembered per node. A boot's commands are applied before those of the next boot, or never.
const LIVES_MAX: usize = 64;
/// The encoded length of a result that was not stored.
const LOST: u32 = u32::MAX;

mod tag {
    pub const ANNOUNCED: u8 = b'a';
    pub const CONFIG: u8 = b'c';
    pub const LEVEL: u8 = b'l';
    pub const LIVES: u8 = b'f';
    pub const NEXT: u8 = b'n';
    pub const ORIGIN: u8 = b'o';
    pub const SESSION: u8 = b's';
}

/// Whether a command may be applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Fresh,
    /// The command was already applied, and its outcome was delivered then.
    Repeated,
    /// An earlier command of the same origin is missing.
    Early,
    /// The command comes from an earlier boot of its node.
    Fenced,
}

/// The result of looking up a request in its session.
#[derive(Debug, PartialEq, Eq)]
pub enum Request<'a> {
    New,
    Answered(&'a [u8]),
    Refused(Status),
}

/// Metrics of dropped commands. They are not replicated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Drops {
    pub repeated: u64,
    pub early: u64,
    pub fenced: u64,
    /// Requests answered from a stored result.
    pub answered: u64,
}

pub struct Core {
    /// The records, by the first byte of their key:
    ///
    /// - `o` origin u64 BE: its counter, u64.
    /// - `f` node u8: its boot counts, u64 each, the current one last.
    /// - `s` session u64 BE: see `Session::encode`.
    /// - `n`: the next session id, u64.
    /// - `c`: the payload of the last configuration.
    /// - `l`: the feature level, u16. Absent at level 1.
    /// - `a` node u8: its announcement.
    tables: [Table; 1],
    /// The feature level in force.
    level: u16,
    origins: Vec<(Origin, u64)>,
    /// The position in `origins` of the last command's origin. The next command usually has the same one.
    latest: usize,
    origins_dirty: bool,
    sessions: ById<Session>,
    dirty: Vec<u64>,
    /// Bytes of all stored results.
    stored: usize,
    timers: Timers,
    pub drops: Drops,
}

#[derive(Default)]
struct Session {
    window: u16,
    ttl_ms: u32,
    /// The highest request seen.
    high: u64,
    /// Request `r` in slot `r % window`.
    slots: Vec<Slot>,
    dirty: bool,
}

#[derive(Clone, Default)]
struct Slot {
    /// 0 if the slot is empty.
    request: u64,
    result: Vec<u8>,
    lost: bool,
}

/// A node's details for etcd clients, encoded as `node u8 | length u16 | text`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announced<'a> {
    pub node: NodeId,
    /// The node's client URLs, separated by commas. An optional second line holds its name.
    pub text: &'a [u8],
}

impl<'a> Announced<'a> {
    pub fn urls(&self) -> impl Iterator<Item = &'a [u8]> {
        let line = self.text.split(|byte| *byte == b'\n').next().unwrap_or_default();
        line.split(|byte| *byte == b',').filter(|url| !url.is_empty())
    }

    pub fn name(&self) -> Option<&'a [u8]> {
        self.text.split(|byte| *byte == b'\n').nth(1)
    }

    pub fn write(&self, out: &mut Vec<u8>) {
        let text = &self.text[..self.text.len().min(4096)];
        out.push(self.node.0);
        out.extend_from_slice(&(text.len() as u16).to_le_bytes());
        out.extend_from_slice(text);
    }

    /// Decodes consecutive announcements.
    pub fn all(mut bytes: &'a [u8]) -> impl Iterator<Item = Announced<'a>> {
        std::iter::from_fn(move || {
            let (&[node, a, b], rest) = bytes.split_first_chunk::<3>()?;
            let (text, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes([a, b])))?;
            bytes = rest;
            Some(Announced { node: NodeId(node), text })
        })
    }
}

fn tagged(tag: u8, id: u64) -> [u8; 9] {
    let mut key = [tag; 9];
    key[1..].copy_from_slice(&id.to_be_bytes());
    key
}

fn word(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}

impl Session {
    fn slot(&self, request: u64) -> Option<&Slot> {
        self.slots.get((request % u64::from(self.window)) as usize)
    }

    fn find(&self, request: u64) -> Request<'_> {
        match self.slot(request) {
            Some(slot) if slot.request == request && slot.lost => Request::Refused(Status::ResultLost),
            Some(slot) if slot.request == request => Request::Answered(&slot.result),
            Some(slot) if slot.request > request => Request::Refused(Status::Stale),
            _ if request.saturating_add(u64::from(self.window)) <= self.high => {
                Request::Refused(Status::Stale)
            }
            _ => Request::New,
        }
    }

    /// `window u16 | zero u16 | ttl_ms u32 | high u64`, then per kept request in slot order
    /// `request u64 | length u32 | result`.
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&u32::from(self.window).to_le_bytes());
        out.extend_from_slice(&self.ttl_ms.to_le_bytes());
        out.extend_from_slice(&self.high.to_le_bytes());
        for slot in self.slots.iter().filter(|slot| slot.request > 0) {
            out.extend_from_slice(&slot.request.to_le_bytes());
            let len = if slot.lost { LOST } else { slot.result.len() as u32 };
            out.extend_from_slice(&len.to_le_bytes());
            out.extend_from_slice(&slot.result);
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<Session> {
        let (head, mut rest) = bytes.split_first_chunk::<16>()?;
        let window = u16::from_le_bytes([head[0], head[1]]);
        let ttl_ms = u32::from_le_bytes(head[4..8].try_into().ok()?);
        let high = word(&head[8..16])?;
        let mut session =
            Session { window: (window > 0).then_some(window)?, ttl_ms, high, ..Session::default() };
        while let Some((head, tail)) = rest.split_first_chunk::<12>() {
            let request = word(&head[..8])?;
            let len = u32::from_le_bytes(head[8..12].try_into().ok()?);
            let (result, tail) = tail.split_at_checked(if len == LOST { 0 } else { len as usize })?;
            let place = request + u64::from(planted::is(Bug::ShiftResults));
            *session.slot_mut(place) = Slot { request, result: result.to_vec(), lost: len == LOST };
            rest = tail;
        }
        rest.is_empty().then_some(session)
    }

    fn slot_mut(&mut self, request: u64) -> &mut Slot {
        let at = (request % u64::from(self.window)) as usize;
        if self.slots.len() <= at {
            self.slots.resize(at + 1, Slot::default());
        }
        &mut self.slots[at]
    }

    fn span(&self) -> Nanos {
        Nanos::from_millis(u64::from(self.ttl_ms))
    }
}

impl Default for Core {
    fn default() -> Core {
        Core::new()
    }
}

impl Core {
    pub fn new() -> Core {
        Core {
            tables: [Table::new()],
            level: 1,
            origins: Vec::new(),
            latest: 0,
            origins_dirty: false,
            sessions: ById::default(),
            dirty: Vec::new(),
            stored: 0,
            timers: Timers::default(),
            drops: Drops::default(),
        }
    }

    /// Admits a command if it is the next of its origin. The leader's own commands have no origin and are always admitted.
    #[inline]
    pub fn admit(&mut self, origin: Origin, sequence: u64) -> Admission {
        if origin == Origin::default() {
            return Admission::Fresh;
        }
        if self.origins.get(self.latest).is_none_or(|(known, _)| *known != origin) {
            match self.origins.iter().position(|(known, _)| *known == origin) {
                Some(at) => self.latest = at,
                None => return self.admit_first(origin, sequence),
            }
        }
        let counter = &mut self.origins[self.latest].1;
        if sequence <= *counter {
            self.drops.repeated += 1;
            return Admission::Repeated;
        }
        if sequence > *counter + 1 {
            self.drops.early += 1;
            return Admission::Early;
        }
        *counter = sequence;
        self.origins_dirty = true;
        Admission::Fresh
    }

    fn admit_first(&mut self, origin: Origin, sequence: u64) -> Admission {
        let lives = self.lives(origin.node());
        let is_over = lives.split_last().is_some_and(|(now, past)| match planted::is(Bug::FenceByClock) {
            false => past.contains(&origin.boot()),
            true => origin.boot() < *now,
        });
        if is_over {
            self.drops.fenced += 1;
            return Admission::Fenced;
        }
        if sequence != 1 {
            self.drops.early += 1;
            return Admission::Early;
        }
        self.begin_life(origin.node(), origin.boot(), lives);
        self.latest = self.origins.len();
        self.origins.push((origin, 1));
        self.origins_dirty = true;
        Admission::Fresh
    }

    fn lives(&self, node: NodeId) -> Vec<BootCount> {
        let known = self.tables[0].get(&[tag::LIVES, node.0]).unwrap_or_default();
        known.chunks(8).filter_map(word).map(BootCount).collect()
    }

    /// Records a node's new boot. Drops the counters of its earlier boots, whose commands are now rejected.
    fn begin_life(&mut self, node: NodeId, boot: BootCount, mut lives: Vec<BootCount>) {
        if lives.last() == Some(&boot) {
            return; // Another lane of the same boot.
        }
        lives.push(boot);
        lives.drain(..lives.len().saturating_sub(LIVES_MAX));
        let known: Vec<u8> = lives.iter().flat_map(|boot| boot.0.to_le_bytes()).collect();
        let table = &mut self.tables[0];
        table.put(&[tag::LIVES, node.0], &known);
        self.origins.retain(|(origin, _)| {
            let stays = origin.node() != node;
            if !stays {
                table.remove(&tagged(tag::ORIGIN, origin.0));
            }
            stays
        });
        self.latest = 0;
    }

    /// The feature level in force. Each command must behave as it did in the release that introduced this level.
    pub fn level(&self) -> u16 {
        self.level
    }

    pub(super) fn raise_level(&mut self, level: u16) {
        if level > self.level {
            self.level = level;
            self.tables[0].put(&[tag::LEVEL], &level.to_le_bytes());
        }
    }

    /// The highest boot count of any node that has written. A cluster restored from this state must start above it.
    pub fn newest_life(&self) -> BootCount {
        (0..=u8::MAX).flat_map(|node| self.lives(NodeId(node))).max().unwrap_or_default()
    }

    /// The last applied sequence number of an origin, or 0.
    pub fn applied_of(&self, origin: Origin) -> u64 {
        self.origins.iter().find(|(known, _)| *known == origin).map_or(0, |(_, counter)| *counter)
    }

    /// Determines whether a session's request is new, already answered, or must be rejected.
    pub fn request(&mut self, session: u64, request: u64, now: Nanos) -> Request<'_> {
        if let Some(known) = self.sessions.get(&session) {
            self.timers.touch(session, now);
            self.drops.answered += u64::from(known.slot(request).is_some_and(|slot| slot.request == request));
            return known.find(request);
        }
        if planted::is(Bug::ServeGoneSession) { Request::New } else { Request::Refused(Status::SessionGone) }
    }

    /// Like `request`, without side effects.
    pub(crate) fn find_request(&self, session: u64, request: u64) -> Request<'_> {
        self.sessions.get(&session).map_or(Request::Refused(Status::SessionGone), |known| known.find(request))
    }

    /// Keeps the result of a request that was just executed.
    pub fn answer(&mut self, session: u64, request: u64, result: &[u8]) {
        let Some(known) = self.sessions.get_mut(&session) else { return };
        known.high = known.high.max(request);
        let slot = known.slot_mut(request);
        self.stored -= slot.result.len();
        slot.request = request;
        slot.result.clear();
        slot.lost = result.len() > RESULT_MAX || self.stored + result.len() > RESULTS_MAX;
        if !slot.lost {
            slot.result.extend_from_slice(result);
            self.stored += result.len();
        }
        if !std::mem::replace(&mut known.dirty, true) {
            self.dirty.push(session);
        }
    }

    /// Called after each batch, to limit the work that is left for `settle`.
    pub fn end_batch(&mut self) {
        if self.dirty.len() > DIRTY_MAX {
            self.mirror_sessions();
        }
    }

    fn mirror_sessions(&mut self) {
        for id in self.dirty.drain(..) {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.dirty = false;
                self.tables[0].put(&tagged(tag::SESSION, id), &session.encode());
            }
        }
    }

    fn open(&mut self, at: &Stamp, open: Open, effects: &mut Effects) {
        if self.sessions.len() >= SESSIONS_MAX {
            return reply::bare(&mut effects.reply, Status::TooManySessions, 0);
        }
        let id = self.tables[0].get(&[tag::NEXT]).and_then(word).unwrap_or(1);
        self.tables[0].put(&[tag::NEXT], &(id + 1).to_le_bytes());
        let window = open.window.clamp(1, WINDOW_MAX);
        let ttl_ms = open.ttl_ms.clamp(TTL_MS_MIN, TTL_MS_MAX);
        let session = Session { window, ttl_ms, ..Session::default() };
        self.tables[0].put(&tagged(tag::SESSION, id), &session.encode());
        self.timers.set(id, session.span(), at.ticks);
        self.sessions.insert(id, session);
        let start = reply::begin(&mut effects.reply);
        effects.reply.extend_from_slice(&id.to_le_bytes());
        effects.reply.extend_from_slice(&Open { window, ttl_ms }.encode());
        reply::finish(&mut effects.reply, start, Status::Ok, 0, 0);
    }

    fn close(&mut self, id: u64) -> Status {
        let Some(session) = self.sessions.remove(&id) else { return Status::SessionGone };
        self.stored -= session.slots.iter().map(|slot| slot.result.len()).sum::<usize>();
        self.timers.remove(id);
        self.tables[0].remove(&tagged(tag::SESSION, id));
        Status::Ok
    }
}

impl Realm for Core {
    fn knows(&self, kind: u8) -> bool {
        matches!(kind, CONFIG | SNAPSHOT | OPEN | CLOSE | EXPIRE | RAISE | ANNOUNCE)
    }

    fn apply(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow {
        let payload = command.payload;
        let status = match command.envelope.kind {
            CONFIG => {
                self.tables[0].put(&[tag::CONFIG], payload);
                Status::Ok
            }
            SNAPSHOT => Status::Ok, // The command only marks a position in the log.
            OPEN => match Open::decode(payload) {
                Some(open) => {
                    self.open(at, open, effects);
                    return Flow::Done;
                }
                None => Status::Malformed,
            },
            RAISE => match payload.try_into().map(u16::from_le_bytes) {
                Ok(level) => {
                    self.raise_level(level);
                    Status::Ok
                }
                Err(_) => Status::Malformed,
            },
            ANNOUNCE => match Announced::all(payload).next() {
                Some(Announced { node, text }) => {
                    self.tables[0].put(&[tag::ANNOUNCED, node.0], text);
                    Status::Ok
                }
                None => Status::Malformed,
            },
            CLOSE | EXPIRE => word(payload).map_or(Status::Malformed, |id| self.close(id)),
            _ => Status::Malformed,
        };
        reply::bare(&mut effects.reply, status, 0);
        Flow::Done
    }

    /// Answers `ANNOUNCED`, or checks a session id (u64). The reply to the latter is empty, with status `Ok` or `SessionGone`.
    fn read_on(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        mark.spend(1, 0);
        if query == [ANNOUNCED] {
            let start = reply::begin(out);
            for (key, text) in self.tables[0].ascend(Bound::Included(&[tag::ANNOUNCED])) {
                match key.to_vec()[..] {
                    [tag::ANNOUNCED, node] => Announced { node: NodeId(node), text }.write(out),
                    _ => break,
                }
            }
            reply::finish(out, start, Status::Ok, 0, 0);
            return Flow::Done;
        }
        let status = match word(query) {
            Some(id) if self.sessions.contains_key(&id) => Status::Ok,
            Some(_) => Status::SessionGone,
            None => Status::Malformed,
        };
        reply::bare(out, status, 0);
        Flow::Done
    }

    fn tables(&self) -> &[Table] {
        &self.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.tables
    }

    fn settle(&mut self) {
        self.mirror_sessions();
        if std::mem::take(&mut self.origins_dirty) {
            for (origin, counter) in &self.origins {
                self.tables[0].put(&tagged(tag::ORIGIN, origin.0), &counter.to_le_bytes());
            }
        }
    }

    fn rebuild(&mut self) -> Result<(), Broken> {
        let broken = |what: &str| Broken { realm: "core", what: what.into() };
        let table = std::mem::take(&mut self.tables[0]);
        let drops = self.drops;
        *self = Core { tables: [table], drops, ..Core::new() };
        for (key, value) in self.tables[0].ascend(Bound::Unbounded) {
            let key = key.to_vec();
            match key[0] {
                tag::ORIGIN => {
                    let origin = key[1..].try_into().map(u64::from_be_bytes);
                    let origin = Origin(origin.map_err(|_| broken("an origin's key"))?);
                    self.origins.push((origin, word(value).ok_or_else(|| broken("an origin's counter"))?));
                }
                tag::SESSION => {
                    let id = key[1..].try_into().map(u64::from_be_bytes);
                    let id = id.map_err(|_| broken("a session's key"))?;
                    let session = Session::decode(value).ok_or_else(|| broken("a session's record"))?;
                    self.stored += session.slots.iter().map(|slot| slot.result.len()).sum::<usize>();
                    self.timers.set(id, session.span(), Nanos(0));
                    self.sessions.insert(id, session);
                }
                tag::LEVEL => {
                    let level = value.try_into().map(u16::from_le_bytes);
                    self.level = level.map_err(|_| broken("the feature level"))?;
                }
                tag::ANNOUNCED | tag::CONFIG | tag::LIVES | tag::NEXT => {}
                _ => return Err(broken("a record of an unknown sort")),
            }
        }
        Ok(())
    }

    fn touch(&mut self, id: u64, now: Nanos) -> bool {
        self.timers.touch(id, now)
    }

    fn lead(&mut self, now: Nanos) {
        self.timers.lead(now);
    }

    fn due(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>) {
        self.timers.due(now, limit, |id| out.push((EXPIRE, id.to_le_bytes().to_vec())));
    }

    fn next_due(&self) -> Nanos {
        self.timers.next_due()
    }
}
