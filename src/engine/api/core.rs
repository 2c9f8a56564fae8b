//! The core realm, which prevents the commands of all other realms from being executed twice.
//!
//! - *Origins*: every edge numbers its commands consecutively. With one counter per edge, the realm
//!   drops duplicates, which occur when commands are forwarded again after a leader change. It also
//!   drops commands that follow a gap; their node resends them. A node's new boot fences off the
//!   previous one. The order in the log decides which boot is newer, because boot counts start from
//!   the wall clock and may be lower on a new disk.
//! - *Sessions* of native clients store the results of their last W requests. W is the session's
//!   window: the number of requests that the client may have pending. A retried request receives
//!   its stored result.
//!
//! A batch updates the same few counters and results many times. They are therefore kept in memory,
//! and copied into the table before a digest or snapshot.

use std::ops::Bound;

use quorate_base::{BootCount, Nanos, NodeId, Origin};
pub use quorate_frames::OpenSession;
use quorate_tables::timers::ById;
use quorate_tables::{Command, Table, Timers};

use super::reply::{self, Status};
use super::{ApplyContext, Effects, InconsistentState, Progress, QueryBudget, Realm, WorkLimits};

/// Stores a configuration of the cluster. Of the following command kinds, clients can submit only
/// `OPEN_SESSION` and `CLOSE_SESSION`.
pub const CONFIG: u8 = 1;
pub const SNAPSHOT: u8 = 2;
/// Opens a session. Payload: `OpenSession`. Reply body: the session id (u64), then an `OpenSession`
/// with the granted values.
pub const OPEN_SESSION: u8 = 4;
/// Closes a session. Payload: the session id (u64).
pub const CLOSE_SESSION: u8 = 5;
/// Like `CLOSE_SESSION`, but proposed by the leader when the session times out.
pub const EXPIRE: u8 = 6;
/// Raises the feature level, from the next command on, once all members support it. Payload: level
/// u16.
pub const RAISE_LEVEL: u8 = 7;

/// Publishes a node's URLs for etcd clients. Payload: `Announcement`.
pub const ANNOUNCE: u8 = 8;
/// Drops lost keys. See `loss::DropCommand`.
pub const DROP: u8 = 9;
/// Replaces the `WorkLimits`.
pub const SET_LIMITS: u8 = 10;

/// A one-byte query that returns all announcements.
pub const ANNOUNCEMENTS: u8 = b'a';

/// The maximum number of outstanding requests per session.
pub const WINDOW_MAX: u16 = 1024;
/// The maximum size in bytes of one stored result. A larger result is not stored.
pub const RESULT_MAX: usize = 16 * 1024;
/// The maximum total size in bytes of the stored results of all sessions. A result that would
/// exceed it is not stored.
pub const TOTAL_RESULT_BYTES_MAX: usize = 64 << 20;
pub const SESSIONS_MAX: usize = 100_000;
/// The minimum TTL of a session. A shorter TTL would let sessions expire during a leader change.
pub const TTL_MS_MIN: u32 = 2_000;
pub const TTL_MS_MAX: u32 = 24 * 3_600_000;
/// If more sessions than this have changed, `end_batch` copies them into the table. The copy takes
/// about 0.1 ms.
const DIRTY_SESSIONS_MAX: usize = 256;
/// The number of boots remembered per node, so that commands from a node's earlier boots can be
/// rejected.
const BOOTS_MAX: usize = 64;
/// In an encoded session, this value of a length field marks a result that was not stored.
const LOST_RESULT_LEN: u32 = u32::MAX;

mod tag {
    pub const ANNOUNCEMENTS: u8 = b'a';
    pub const CONFIG: u8 = b'c';
    pub const DROPPED: u8 = b'd';
    pub const LEVEL: u8 = b'l';
    pub const BOOTS: u8 = b'f';
    pub const NEXT_SESSION_ID: u8 = b'n';
    pub const ORIGIN: u8 = b'o';
    pub const SESSION: u8 = b's';
    pub const LIMITS: u8 = b'w';
}

/// Whether a command may be applied, judged by its origin and sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Accepted,
    /// The command was already applied, and its outcome was delivered then.
    Duplicate,
    /// An earlier command of the same origin is missing.
    OutOfOrder,
    /// The command comes from an earlier boot of its node.
    Fenced,
}

/// The result of looking up a request in its session.
#[derive(Debug, PartialEq, Eq)]
pub enum RequestState<'a> {
    New,
    Cached(&'a [u8]),
    Rejected(Status),
}

/// Counts the commands that were not executed, by reason. The counts are metrics and are not
/// replicated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DropStats {
    pub duplicates: u64,
    pub out_of_order: u64,
    pub fenced: u64,
    /// Retried requests that received a stored result.
    pub cached_replies: u64,
}

pub struct Core {
    /// The records, by the first byte of their key:
    ///
    /// - `o` origin u64 BE: its counter, u64.
    /// - `f` node u8: its boot counts, u64 each, the current one last.
    /// - `s` session u64 BE: see `Session::encode`.
    /// - `n`: the next session id, u64.
    /// - `c`: the payload of the last configuration.
    /// - `l`: the feature level, u16. Absent at level 1. Two zero bytes follow from `STORAGE_LEVEL`
    ///   on.
    /// - `a` node u8: its announcement.
    /// - `d` checksum u64 BE: a lost leaf that was dropped.
    /// - `w`: the `WorkLimits`, once they have been set.
    tables: [Table; 1],
    pub limits: WorkLimits,
    /// The cluster's current feature level.
    level: u16,
    origins: Vec<(Origin, u64)>,
    /// The position in `origins` of the last command's origin. The next command usually has the
    /// same origin.
    last_origin_index: usize,
    has_dirty_origins: bool,
    sessions: ById<Session>,
    dirty_sessions: Vec<u64>,
    /// The total size of all stored results.
    result_bytes: usize,
    timers: Timers,
    pub drops: DropStats,
}

#[derive(Default)]
struct Session {
    window: u16,
    ttl_ms: u32,
    /// The highest request number that the session has used.
    highest_request: u64,
    /// The result of request `r` is in slot `r % window`.
    slots: Vec<Slot>,
    is_dirty: bool,
}

#[derive(Clone, Default)]
struct Slot {
    /// The request number, or 0 if the slot is empty.
    request: u64,
    result: Vec<u8>,
    is_lost: bool,
}

/// A node's details for etcd clients, encoded as `node u8 | length u16 | text`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announcement<'a> {
    pub node: NodeId,
    /// The node's client URLs, separated by commas. An optional second line holds its name.
    pub text: &'a [u8],
}

impl<'a> Announcement<'a> {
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
    pub fn decode_all(mut bytes: &'a [u8]) -> impl Iterator<Item = Announcement<'a>> {
        std::iter::from_fn(move || {
            let (&[node, len_low, len_high], rest) = bytes.split_first_chunk::<3>()?;
            let (text, rest) =
                rest.split_at_checked(usize::from(u16::from_le_bytes([len_low, len_high])))?;
            bytes = rest;
            Some(Announcement { node: NodeId(node), text })
        })
    }
}

fn tagged_key(tag: u8, id: u64) -> [u8; 9] {
    let mut key = [tag; 9];
    key[1..].copy_from_slice(&id.to_be_bytes());
    key
}

fn decode_u64(bytes: &[u8]) -> Option<u64> {
    bytes.try_into().ok().map(u64::from_le_bytes)
}

impl Session {
    fn slot(&self, request: u64) -> Option<&Slot> {
        self.slots.get((request % u64::from(self.window)) as usize)
    }

    fn find(&self, request: u64) -> RequestState<'_> {
        match self.slot(request) {
            Some(slot) if slot.request == request && slot.is_lost => {
                RequestState::Rejected(Status::ResultLost)
            }
            Some(slot) if slot.request == request => RequestState::Cached(&slot.result),
            Some(slot) if slot.request > request => RequestState::Rejected(Status::Stale),
            _ if request.saturating_add(u64::from(self.window)) <= self.highest_request => {
                RequestState::Rejected(Status::Stale)
            }
            _ => RequestState::New,
        }
    }

    /// Encodes the session as `window u16 | zero u16 | ttl_ms u32 | highest_request
    /// u64`, followed by `request u64 | length u32 | result` for each stored request, in slot
    /// order.
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&u32::from(self.window).to_le_bytes());
        out.extend_from_slice(&self.ttl_ms.to_le_bytes());
        out.extend_from_slice(&self.highest_request.to_le_bytes());
        for slot in self.slots.iter().filter(|slot| slot.request > 0) {
            out.extend_from_slice(&slot.request.to_le_bytes());
            let len = if slot.is_lost { LOST_RESULT_LEN } else { slot.result.len() as u32 };
            out.extend_from_slice(&len.to_le_bytes());
            out.extend_from_slice(&slot.result);
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<Session> {
        let (header, mut rest) = bytes.split_first_chunk::<16>()?;
        let window = u16::from_le_bytes([header[0], header[1]]);
        let ttl_ms = u32::from_le_bytes(header[4..8].try_into().ok()?);
        let highest_request = decode_u64(&header[8..16])?;
        let mut session = Session {
            window: (window > 0).then_some(window)?,
            ttl_ms,
            highest_request,
            ..Session::default()
        };
        while let Some((header, tail)) = rest.split_first_chunk::<12>() {
            let request = decode_u64(&header[..8])?;
            let len = u32::from_le_bytes(header[8..12].try_into().ok()?);
            let (result, tail) =
                tail.split_at_checked(if len == LOST_RESULT_LEN { 0 } else { len as usize })?;
            *session.slot_mut(request) =
                Slot { request, result: result.to_vec(), is_lost: len == LOST_RESULT_LEN };
            rest = tail;
        }
        rest.is_empty().then_some(session)
    }

    fn slot_mut(&mut self, request: u64) -> &mut Slot {
        let index = (request % u64::from(self.window)) as usize;
        if self.slots.len() <= index {
            self.slots.resize(index + 1, Slot::default());
        }
        &mut self.slots[index]
    }

    fn ttl(&self) -> Nanos {
        Nanos::from_millis(u64::from(self.ttl_ms))
    }
}

impl Default for Core {
    fn default() -> Core {
        Core {
            tables: [Table::new()],
            level: 1,
            limits: WorkLimits::default(),
            origins: Vec::new(),
            last_origin_index: 0,
            has_dirty_origins: false,
            sessions: ById::default(),
            dirty_sessions: Vec::new(),
            result_bytes: 0,
            timers: Timers::default(),
            drops: DropStats::default(),
        }
    }
}

impl Core {
    /// Admits a command if it has the next sequence number of its origin. The leader's own commands
    /// have no origin and are always admitted.
    #[inline]
    pub fn admit(&mut self, origin: Origin, sequence: u64) -> Admission {
        if origin == Origin::default() {
            return Admission::Accepted;
        }
        if self.origins.get(self.last_origin_index).is_none_or(|(other, _)| *other != origin) {
            match self.origins.iter().position(|(other, _)| *other == origin) {
                Some(index) => self.last_origin_index = index,
                None => return self.admit_first(origin, sequence),
            }
        }
        let counter = &mut self.origins[self.last_origin_index].1;
        if sequence <= *counter {
            self.drops.duplicates += 1;
            return Admission::Duplicate;
        }
        if sequence > *counter + 1 {
            self.drops.out_of_order += 1;
            return Admission::OutOfOrder;
        }
        *counter = sequence;
        self.has_dirty_origins = true;
        Admission::Accepted
    }

    fn admit_first(&mut self, origin: Origin, sequence: u64) -> Admission {
        let boots = self.boots(origin.node());
        let is_fenced =
            boots.split_last().is_some_and(|(_, earlier)| earlier.contains(&origin.boot()));
        if is_fenced {
            self.drops.fenced += 1;
            return Admission::Fenced;
        }
        if sequence != 1 {
            self.drops.out_of_order += 1;
            return Admission::OutOfOrder;
        }
        self.record_boot(origin.node(), origin.boot(), boots);
        self.last_origin_index = self.origins.len();
        self.origins.push((origin, 1));
        self.has_dirty_origins = true;
        Admission::Accepted
    }

    fn boots(&self, node: NodeId) -> Vec<BootCount> {
        let record = self.tables[0].get(&[tag::BOOTS, node.0]).unwrap_or_default();
        record.chunks(8).filter_map(decode_u64).map(BootCount).collect()
    }

    /// Records a node's new boot. Drops the counters of its earlier boots, whose commands are now
    /// rejected.
    fn record_boot(&mut self, node: NodeId, boot: BootCount, mut boots: Vec<BootCount>) {
        if boots.last() == Some(&boot) {
            return; // The origin is another edge of the same boot.
        }
        boots.push(boot);
        boots.drain(..boots.len().saturating_sub(BOOTS_MAX));
        let record: Vec<u8> = boots.iter().flat_map(|boot| boot.0.to_le_bytes()).collect();
        let table = &mut self.tables[0];
        table.put(&[tag::BOOTS, node.0], &record);
        for (origin, _) in self.origins.extract_if(.., |(origin, _)| origin.node() == node) {
            table.remove(&tagged_key(tag::ORIGIN, origin.0));
        }
        self.last_origin_index = 0;
    }

    /// The cluster's current feature level. Each command must behave as it did in the release that
    /// introduced this level.
    pub fn level(&self) -> u16 {
        self.level
    }

    pub(super) fn raise_level(&mut self, level: u16) {
        if level > self.level {
            self.level = level;
            // Release 0.3 loads a state of any level, but rejects the longer record.
            let len = if level >= crate::level::STORAGE_LEVEL { 4 } else { 2 };
            self.tables[0].put(&[tag::LEVEL], &u32::from(level).to_le_bytes()[..len]);
        }
    }

    /// The highest boot count in any command applied so far. The nodes of a cluster restored from
    /// this state must use higher counts.
    pub fn max_boot_count(&self) -> BootCount {
        (0..=u8::MAX).flat_map(|node| self.boots(NodeId(node))).max().unwrap_or_default()
    }

    /// The last applied sequence number of an origin, or 0.
    pub fn applied_sequence(&self, origin: Origin) -> u64 {
        self.origins.iter().find(|(other, _)| *other == origin).map_or(0, |(_, counter)| *counter)
    }

    /// Determines whether a session's request is new, has a stored result, or must be rejected.
    pub fn lookup_request(&mut self, session: u64, request: u64, now: Nanos) -> RequestState<'_> {
        if let Some(entry) = self.sessions.get(&session) {
            self.timers.renew(session, now);
            self.drops.cached_replies +=
                u64::from(entry.slot(request).is_some_and(|slot| slot.request == request));
            return entry.find(request);
        }
        RequestState::Rejected(Status::SessionExpired)
    }

    /// Like `lookup_request`, but does not renew the session or update the metrics.
    pub(crate) fn find_request(&self, session: u64, request: u64) -> RequestState<'_> {
        self.sessions
            .get(&session)
            .map_or(RequestState::Rejected(Status::SessionExpired), |entry| entry.find(request))
    }

    /// Stores the result of a request that was just executed.
    pub fn store_result(&mut self, session: u64, request: u64, result: &[u8]) {
        let Some(entry) = self.sessions.get_mut(&session) else { return };
        entry.highest_request = entry.highest_request.max(request);
        let slot = entry.slot_mut(request);
        self.result_bytes -= slot.result.len();
        slot.request = request;
        slot.result.clear();
        slot.is_lost =
            result.len() > RESULT_MAX || self.result_bytes + result.len() > TOTAL_RESULT_BYTES_MAX;
        if !slot.is_lost {
            slot.result.extend_from_slice(result);
            self.result_bytes += result.len();
        }
        if !std::mem::replace(&mut entry.is_dirty, true) {
            self.dirty_sessions.push(session);
        }
    }

    /// Copies the changed sessions into the table if there are many, so that `flush` stays short.
    /// Call this after each batch.
    pub fn end_batch(&mut self) {
        if self.dirty_sessions.len() > DIRTY_SESSIONS_MAX {
            self.flush_sessions();
        }
    }

    fn flush_sessions(&mut self) {
        for id in self.dirty_sessions.drain(..) {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.is_dirty = false;
                self.tables[0].put(&tagged_key(tag::SESSION, id), &session.encode());
            }
        }
    }

    fn open_session(&mut self, ctx: &ApplyContext, payload: &[u8], effects: &mut Effects) {
        let Some(request) = OpenSession::decode(payload) else {
            return reply::write_status(&mut effects.reply, Status::Malformed, 0);
        };
        if self.sessions.len() >= SESSIONS_MAX {
            return reply::write_status(&mut effects.reply, Status::TooManySessions, 0);
        }
        let id = self.tables[0].get(&[tag::NEXT_SESSION_ID]).and_then(decode_u64).unwrap_or(1);
        self.tables[0].put(&[tag::NEXT_SESSION_ID], &(id + 1).to_le_bytes());
        let window = request.window.clamp(1, WINDOW_MAX);
        let ttl_ms = request.ttl_ms.clamp(TTL_MS_MIN, TTL_MS_MAX);
        let session = Session { window, ttl_ms, ..Session::default() };
        self.tables[0].put(&tagged_key(tag::SESSION, id), &session.encode());
        self.timers.set(id, session.ttl(), ctx.ticks);
        self.sessions.insert(id, session);
        let start = reply::begin(&mut effects.reply);
        effects.reply.extend_from_slice(&id.to_le_bytes());
        effects.reply.extend_from_slice(&OpenSession { window, ttl_ms }.encode());
        reply::finish(&mut effects.reply, start, Status::Ok, 0, 0);
    }

    fn close_session(&mut self, id: u64) -> Status {
        let Some(session) = self.sessions.remove(&id) else { return Status::SessionExpired };
        self.result_bytes -= session.slots.iter().map(|slot| slot.result.len()).sum::<usize>();
        self.timers.remove(id);
        self.tables[0].remove(&tagged_key(tag::SESSION, id));
        Status::Ok
    }

    pub(crate) fn has_dropped(&self, checksum: u64) -> bool {
        self.tables[0].contains(&tagged_key(tag::DROPPED, checksum))
    }

    pub(crate) fn record_drop(&mut self, checksum: u64) {
        self.tables[0].put(&tagged_key(tag::DROPPED, checksum), &[]);
    }
}

impl Realm for Core {
    fn supports(&self, kind: u8) -> bool {
        matches!(
            kind,
            CONFIG
                | SNAPSHOT
                | OPEN_SESSION
                | CLOSE_SESSION
                | EXPIRE
                | RAISE_LEVEL
                | ANNOUNCE
                | DROP
                | SET_LIMITS
        )
    }

    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
    ) -> Progress {
        let payload = command.payload;
        let status = match command.envelope.kind {
            CONFIG => {
                self.tables[0].put(&[tag::CONFIG], payload);
                Status::Ok
            }
            SNAPSHOT | DROP => Status::Ok,
            SET_LIMITS => WorkLimits::decode(payload).map_or(Status::Malformed, |limits| {
                self.limits = limits;
                self.tables[0].put(&[tag::LIMITS], payload);
                Status::Ok
            }),
            OPEN_SESSION => {
                self.open_session(ctx, payload, effects);
                return Progress::Done;
            }
            RAISE_LEVEL => payload.try_into().map_or(Status::Malformed, |level| {
                self.raise_level(u16::from_le_bytes(level));
                Status::Ok
            }),
            ANNOUNCE => {
                Announcement::decode_all(payload).next().map_or(Status::Malformed, |announcement| {
                    self.tables[0]
                        .put(&[tag::ANNOUNCEMENTS, announcement.node.0], announcement.text);
                    Status::Ok
                })
            }
            CLOSE_SESSION | EXPIRE => {
                decode_u64(payload).map_or(Status::Malformed, |id| self.close_session(id))
            }
            _ => Status::Malformed,
        };
        reply::write_status(&mut effects.reply, status, 0);
        Progress::Done
    }

    /// Serves the query `ANNOUNCEMENTS`, or checks a session id (u64). The reply to a session check
    /// is empty, with status `Ok` or `SessionExpired`.
    fn read_step(&self, query: &[u8], budget: &mut QueryBudget, out: &mut Vec<u8>) -> Progress {
        budget.spend(1, 0);
        if query == [ANNOUNCEMENTS] {
            let start = reply::begin(out);
            for (key, text) in self.tables[0].scan_prefix(&[tag::ANNOUNCEMENTS]) {
                if let [_, node] = key.to_vec()[..] {
                    Announcement { node: NodeId(node), text }.write(out);
                }
            }
            reply::finish(out, start, Status::Ok, 0, 0);
            return Progress::Done;
        }
        let status = match decode_u64(query) {
            Some(id) if self.sessions.contains_key(&id) => Status::Ok,
            Some(_) => Status::SessionExpired,
            None => Status::Malformed,
        };
        reply::write_status(out, status, 0);
        Progress::Done
    }

    fn tables(&self) -> &[Table] {
        &self.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.tables
    }

    fn flush(&mut self) {
        self.flush_sessions();
        if std::mem::take(&mut self.has_dirty_origins) {
            for (origin, counter) in &self.origins {
                self.tables[0].put(&tagged_key(tag::ORIGIN, origin.0), &counter.to_le_bytes());
            }
        }
    }

    fn rebuild(&mut self) -> Result<(), InconsistentState> {
        let inconsistency_error =
            |reason: &str| InconsistentState { realm: "core", reason: reason.into() };
        *self =
            Core { tables: std::mem::take(&mut self.tables), drops: self.drops, ..Core::default() };
        for (key, value) in self.tables[0].ascend(Bound::Unbounded) {
            let key = key.to_vec();
            match key[0] {
                tag::ORIGIN => {
                    let origin = key[1..].try_into().map(u64::from_be_bytes);
                    let origin =
                        Origin(origin.map_err(|_| inconsistency_error("an origin's key"))?);
                    self.origins.push((
                        origin,
                        decode_u64(value)
                            .ok_or_else(|| inconsistency_error("an origin's counter"))?,
                    ));
                }
                tag::SESSION => {
                    let id = key[1..].try_into().map(u64::from_be_bytes);
                    let id = id.map_err(|_| inconsistency_error("a session's key"))?;
                    let session = Session::decode(value)
                        .ok_or_else(|| inconsistency_error("a session's record"))?;
                    self.result_bytes +=
                        session.slots.iter().map(|slot| slot.result.len()).sum::<usize>();
                    self.timers.set(id, session.ttl(), Nanos(0));
                    self.sessions.insert(id, session);
                }
                tag::LEVEL => {
                    let level = value.first_chunk().copied().map(u16::from_le_bytes);
                    self.level = level.ok_or_else(|| inconsistency_error("the feature level"))?;
                }
                tag::LIMITS => {
                    self.limits = WorkLimits::decode(value)
                        .ok_or_else(|| inconsistency_error("the limits"))?
                }
                tag::ANNOUNCEMENTS
                | tag::CONFIG
                | tag::DROPPED
                | tag::BOOTS
                | tag::NEXT_SESSION_ID => {}
                _ => return Err(inconsistency_error("a record of an unknown kind")),
            }
        }
        Ok(())
    }

    fn keep_alive(&mut self, id: u64, now: Nanos) -> bool {
        self.timers.renew(id, now)
    }

    fn on_become_leader(&mut self, now: Nanos) {
        self.timers.restart_all(now);
    }

    fn poll_due_commands(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>) {
        self.timers.expire_due(now, limit, |id| out.push((EXPIRE, id.to_le_bytes().to_vec())));
    }

    fn next_deadline(&self) -> Nanos {
        self.timers.next_deadline()
    }
}
