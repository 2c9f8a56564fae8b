//! The core realm, which prevents the commands of all other realms from being executed twice.
//!
//! - *Origins*: every edge numbers its commands consecutively. With one counter per edge, the realm
//!   drops duplicates, which occur when commands are forwarded again after a leader change. It also
//!   drops commands that follow a gap; their node resends them. A node's new boot fences off the
//!   previous one. The order in the log decides which boot is newer, because boot counts start from
//!   the wall clock and may be lower on a new disk.
//! - *Exactly-once sessions* store the results of their last W requests. W is the session's
//!   window: the number of requests that the client may have pending. A retried request receives
//!   its stored result.
//!
//! A batch updates the same few counters and results many times. They are therefore kept in memory,
//! and copied into the table before a digest or snapshot.

mod announcement;
mod origins;
pub(crate) mod precheck;
mod records;
pub mod reply;
mod sessions;

use std::ops::Bound;

pub use announcement::Announcement;
pub use origins::Admission;
use origins::Origins;
use quorate_base::meter::Meter;
use quorate_base::{BootCount, Nanos, NodeId, Origin};
use quorate_tables::access::{AlwaysOk, Cursor, Fallible, ReadError};
use quorate_tables::{Command, Table};
use records::{decode_result_key, decode_u64, tag, tagged_key};
use reply::Status;
pub use sessions::{
    RESULT_MAX, RequestState, SESSION_BYTES, SESSIONS_MAX, TOTAL_RESULT_BYTES_MAX, TTL_MS_MAX,
    TTL_MS_MIN, WINDOW_MAX,
};
use sessions::{SessionOptions, Sessions};

use crate::level::STORAGE_LEVEL;
use crate::realm::command::{ApplyContext, Effects, Progress};
use crate::realm::leader::LeaderTasks;
use crate::realm::query::{Query, QueryCursor, QueryStep};
use crate::realm::{InconsistentState, Realm};
use crate::work_limits::WorkLimits;

/// Stores a configuration of the cluster. Of the following command kinds, clients can submit only
/// `OPEN_SESSION` and `CLOSE_SESSION`.
pub const CONFIG: u8 = 1;
pub const SNAPSHOT: u8 = 2;
/// Opens a session. Payload: `window u16 | zero u16 | ttl_ms u32`. Reply body: the session id
/// (u64), then the granted values in the same format.
pub const OPEN_SESSION: u8 = 4;
/// Closes a session. Payload: the session id (u64).
pub const CLOSE_SESSION: u8 = 5;
/// Like `CLOSE_SESSION`, but proposed by the leader when the session times out.
pub const EXPIRE: u8 = 6;
/// Raises the feature level, from the next command on, once all members support it. Payload: level
/// u16.
pub const RAISE_LEVEL: u8 = 7;

/// Publishes a node's URLs for clients. Payload: `Announcement`.
pub const ANNOUNCE: u8 = 8;
/// Drops lost keys. See `loss::DropCommand`.
pub const DROP: u8 = 9;
/// Replaces the `WorkLimits`.
pub const SET_LIMITS: u8 = 10;

/// A one-byte query that returns all announcements.
pub const ANNOUNCEMENTS: u8 = b'a';

/// The state that all realms have in common.
pub struct Core {
    /// See the module `records`.
    table: Table,
    /// The cluster's current feature level.
    level: u16,
    limits: WorkLimits,
    origins: Origins,
    sessions: Sessions,
}

impl Default for Core {
    fn default() -> Core {
        Core {
            table: Table::new(),
            level: 1,
            limits: WorkLimits::default(),
            origins: Origins::default(),
            sessions: Sessions::default(),
        }
    }
}

impl Core {
    /// The cluster's current feature level. Each command must behave as it did in the release that
    /// introduced this level.
    #[inline]
    pub fn level(&self) -> u16 {
        self.level
    }

    #[inline]
    pub fn limits(&self) -> WorkLimits {
        self.limits
    }

    /// The highest boot count in any command applied so far. The nodes of a cluster restored from
    /// this state must use higher counts.
    pub fn max_boot_count(&self) -> BootCount {
        let boots = (0..=u8::MAX)
            .flat_map(|node| origins::boots(&self.table, NodeId(node), &Meter::unlimited()));
        boots.max().unwrap_or_default()
    }

    /// The last applied sequence number of an origin, or 0.
    pub fn applied_sequence(&self, origin: Origin) -> u64 {
        self.origins.applied_sequence(origin)
    }

    /// See `Origins::admit`.
    #[inline]
    pub(crate) fn admit(&mut self, origin: Origin, sequence: u64, meter: &Meter) -> Admission {
        self.origins.admit(&mut self.table, origin, sequence, meter)
    }

    /// Like `find_request`, but also renews the session.
    #[inline]
    pub(crate) fn lookup_request(
        &mut self,
        session: u64,
        request: u64,
        now: Nanos,
    ) -> RequestState<'_> {
        self.sessions.renew_and_find(session, request, now)
    }

    /// Determines whether a session's request is new, has a stored result, or must be rejected.
    pub(crate) fn find_request(&self, session: u64, request: u64) -> RequestState<'_> {
        self.sessions.find(session, request)
    }

    /// Stores the result of a request that was just executed.
    #[inline]
    pub(crate) fn store_result(
        &mut self,
        session: u64,
        request: u64,
        result: &[u8],
        meter: &Meter,
    ) {
        self.sessions.store_result(&mut self.table, self.level, session, request, result, meter);
    }

    pub(crate) fn end_batch(&mut self) {
        self.sessions.flush_if_many(&mut self.table, &Meter::unlimited());
    }

    pub(crate) fn raise_level(&mut self, level: u16) {
        if level > self.level {
            self.level = level;
            // The record's length counts in the digest, so it must be the one that 0.4 writes.
            let len = if level >= STORAGE_LEVEL { 4 } else { 2 };
            self.table.put(
                &[tag::LEVEL],
                &u32::from(level).to_le_bytes()[..len],
                &Meter::unlimited(),
            );
        }
    }

    pub(crate) fn has_dropped(&self, checksum: u64) -> bool {
        self.table.contains(&tagged_key(tag::DROPPED, checksum), &Meter::unlimited())
    }

    pub(crate) fn record_drop(&mut self, checksum: u64) {
        self.table.put(&tagged_key(tag::DROPPED, checksum), &[], &Meter::unlimited());
    }

    fn open_session(&mut self, now: Nanos, payload: &[u8], out: &mut Vec<u8>, meter: &Meter) {
        let Some(requested) = SessionOptions::decode(payload) else {
            return reply::write_status(out, Status::Malformed);
        };

        let granted = requested.clamp();
        let Some(id) = self.sessions.open(&mut self.table, granted, now, meter) else {
            return reply::write_status(out, Status::TooManySessions);
        };

        reply::write(out, Status::Ok, |body| {
            body.extend_from_slice(&id.to_le_bytes());
            granted.encode(body);
        });
    }

    /// Executes a command whose reply has no body. Returns `None` if it is malformed.
    fn execute(&mut self, kind: u8, payload: &[u8], meter: &Meter) -> Option<Status> {
        match kind {
            SNAPSHOT | DROP => {}
            CONFIG => _ = self.table.put(&[tag::CONFIG], payload, meter),
            SET_LIMITS => {
                self.limits = WorkLimits::decode(payload)?;
                self.table.put(&[tag::LIMITS], payload, meter);
            }
            RAISE_LEVEL => self.raise_level(u16::from_le_bytes(payload.try_into().ok()?)),
            ANNOUNCE => {
                let Announcement { node, text } = Announcement::decode_all(payload).next()?;
                self.table.put(&[tag::ANNOUNCEMENTS, node.0], text, meter);
            }
            CLOSE_SESSION | EXPIRE => {
                return Some(self.sessions.close(&mut self.table, decode_u64(payload)?, meter));
            }
            _ => return None,
        }
        Some(Status::Ok)
    }

    fn announcements(&self, access: Fallible<'_>) -> Result<Vec<u8>, ReadError> {
        let mut out = Vec::new();
        let mut records = self.table.scan_prefix([tag::ANNOUNCEMENTS], access)?;
        while let Some((key, text)) = records.try_next()? {
            if let [_, node] = key.to_vec()[..] {
                Announcement { node: NodeId(node), text }.write(&mut out);
            }
        }
        Ok(out)
    }

    /// Rebuilds the state in memory from the table. The error names the part that is malformed.
    fn load(&mut self, meter: &Meter) -> Result<(), &'static str> {
        *self = Core { table: std::mem::take(&mut self.table), ..Core::default() };

        let access = self.table.required(meter);
        for (key, value) in self.table.ascend(Bound::Unbounded, access).always_ok() {
            let key = key.to_vec();
            let id = key[1..].try_into().map(u64::from_be_bytes).ok();
            match key[0] {
                tag::ORIGIN => {
                    let origin = Origin(id.ok_or("an origin's key")?);
                    let sequence = decode_u64(value).ok_or("an origin's counter")?;
                    self.origins.load(origin, sequence);
                }
                tag::SESSION => {
                    let id = id.ok_or("a session's key")?;
                    self.sessions.load(id, value).ok_or("a session's record")?;
                }
                tag::RESULT => {
                    let (id, slot) = decode_result_key(&key).ok_or("a result's key")?;
                    self.sessions.load_result(id, slot, value).ok_or("a result's record")?;
                }
                tag::LEVEL => {
                    let level = value.first_chunk().ok_or("the feature level")?;
                    self.level = u16::from_le_bytes(*level);
                }
                tag::LIMITS => self.limits = WorkLimits::decode(value).ok_or("the limits")?,
                tag::ANNOUNCEMENTS
                | tag::CONFIG
                | tag::DROPPED
                | tag::BOOTS
                | tag::NEXT_SESSION_ID => {}
                _ => return Err("a record of an unknown kind"),
            }
        }
        Ok(())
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
        meter: &Meter,
    ) -> Progress {
        let kind = command.envelope.kind;
        if kind == OPEN_SESSION {
            self.open_session(ctx.ticks, command.payload, &mut effects.reply, meter);
        } else {
            let status = self.execute(kind, command.payload, meter).unwrap_or(Status::Malformed);
            reply::write_status(&mut effects.reply, status);
        }
        Progress::Done
    }

    /// Serves the query `ANNOUNCEMENTS`, or checks a session id (u64). The reply to a session check
    /// is empty, with status `Ok` or `SessionExpired`.
    fn query(
        &self,
        query: &Query<'_>,
        _: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        if query.bytes == [ANNOUNCEMENTS] {
            let announcements = self.announcements(query.access())?;
            reply::write(out, Status::Ok, |body| body.extend_from_slice(&announcements));
            return Ok(QueryStep::Done);
        }

        let status = match decode_u64(query.bytes) {
            Some(id) if self.sessions.contains(id) => Status::Ok,
            Some(_) => Status::SessionExpired,
            None => Status::Malformed,
        };
        reply::write_status(out, status);
        Ok(QueryStep::Done)
    }

    fn tables(&self) -> &[Table] {
        std::slice::from_ref(&self.table)
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        std::slice::from_mut(&mut self.table)
    }

    fn derived_bytes(&self) -> u64 {
        // The table gets small results only at the next flush, which is too late for the quota.
        (2 * self.sessions.memory_bytes() + self.sessions.count() * SESSION_BYTES) as u64
    }

    fn flush(&mut self, meter: &Meter) {
        self.sessions.flush(&mut self.table, meter);
        self.origins.flush(&mut self.table, meter);
    }

    fn bump_revisions(&mut self, distance: u64, meter: &Meter) {
        sessions::take_ids(&mut self.table, distance, meter);
    }

    fn rebuild(&mut self, meter: &Meter) -> Result<(), InconsistentState> {
        self.load(meter)
            .map_err(|reason| InconsistentState { realm: "core", reason: reason.into() })
    }

    fn leader_tasks(&mut self) -> Option<&mut dyn LeaderTasks> {
        Some(self)
    }
}

impl LeaderTasks for Core {
    fn on_become_leader(&mut self, now: Nanos, _: &Meter) {
        self.sessions.restart_timers(now);
    }

    fn next_deadline(&self) -> Nanos {
        self.sessions.next_deadline()
    }

    fn poll_due_commands(
        &mut self,
        now: Nanos,
        limit: usize,
        out: &mut Vec<(u8, Vec<u8>)>,
        _: &Meter,
    ) {
        self.sessions.expire_due(now, limit, |id| out.push((EXPIRE, id.to_le_bytes().to_vec())));
    }

    fn keep_alive(&mut self, id: u64, now: Nanos) -> bool {
        self.sessions.renew(id, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::level::METER_LEVEL;

    #[test]
    fn a_small_write_does_not_rewrite_the_large_results_of_its_session() {
        let meter = Meter::unlimited();
        let mut core = Core::default();
        let options = [u32::from(WINDOW_MAX), TTL_MS_MIN].map(u32::to_le_bytes);
        core.open_session(Nanos(0), options.as_flattened(), &mut Vec::new(), &meter);

        core.store_result(1, 1, &[1; 200], &meter);
        core.raise_level(METER_LEVEL);
        core.store_result(1, 2, &[2; RESULT_MAX], &meter);
        core.store_result(1, 3, &[3; RESULT_MAX + 1], &meter);
        core.flush(&meter);

        let write_meter = Meter::unlimited();
        core.store_result(1, 4, b"small", &write_meter);
        core.flush(&write_meter);
        assert!(write_meter.footprint().bytes_changed < 1000);

        let memory_bytes = core.derived_bytes();
        core.load(&meter).unwrap();
        assert_eq!(core.derived_bytes(), memory_bytes);
        assert_eq!(core.find_request(1, 1), RequestState::Cached(&[1; 200]));
        assert_eq!(core.find_request(1, 2), RequestState::Cached(&[2; RESULT_MAX]));
        assert_eq!(core.find_request(1, 3), RequestState::Rejected(Status::ResultLost));
    }
}
