//! ZooKeeper sessions. Their ids, owners and timeouts are replicated. Only the leader tracks their
//! heartbeats.

use std::ops::Bound;

use quorate_api::Meter;
use quorate_base::{Nanos, NodeId, Origin};
use quorate_tables::access::AlwaysOk;
use quorate_tables::timers::ById;
use quorate_tables::{Table, Timers};

/// The replicated part of a session. In the table, the key is the session id (u64, big-endian). The
/// value is `timeout_ms u32 | owner u64 | handshake_at u64`, little-endian. A byte with the value 1
/// follows if `has_secret` is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Session {
    pub timeout_ms: u32,
    /// The only edge that may write for the session.
    pub owner: Origin,
    /// The cluster time of the last handshake. The session cannot expire within one timeout of that
    /// time.
    pub handshake_at: Nanos,
    /// Whether the session's password is derived from the cluster's secret. Sessions that were
    /// imported, or opened before the secret was set, use ZooKeeper's password scheme.
    pub has_secret: bool,
}

/// The size of an encoded `Session`, without the `has_secret` byte.
const RECORD_BYTES: usize = 20;

/// The memory of a session's copy and its timer, beyond what the table estimates for its record.
const INDEX_BYTES: u64 = 80;

/// An in-memory copy of the session table, for fast lookups.
#[derive(Default)]
pub struct Sessions {
    by_id: ById<Session>,
    pub(super) timers: Timers,
    /// The last id allocated, or 0.
    pub last_id: u64,
}

/// No session id has this top byte, because ZooKeeper uses it in the owner field of a znode to mark
/// a TTL.
const TTL_MARKER: u8 = 0xff;

/// The bits of a session id that hold the counter.
const COUNTER_MASK: u64 = (1 << 56) - 1;

impl Sessions {
    /// Loads the sessions from their table. Returns `None` if a record is malformed.
    pub fn from_table(table: &mut Table, meter: &Meter) -> Option<Sessions> {
        let access = table.required(meter);
        let mut sessions = Sessions::default();
        for (key, value) in table.ascend(Bound::Unbounded, access).always_ok() {
            let session = Session::decode(value)?;
            let id = u64::from_be_bytes(key.to_vec().try_into().ok()?);
            sessions.by_id.insert(id, session);
            sessions.timers.set(id, session.timeout(), Nanos(0));
        }
        Some(sessions)
    }

    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// See `Realm::derived_bytes`.
    pub fn derived_bytes(&self) -> u64 {
        INDEX_BYTES * self.len() as u64
    }

    pub fn get(&self, id: u64) -> Option<Session> {
        self.by_id.get(&id).copied()
    }

    /// The sessions in the order of their ids, starting at `from`.
    pub fn starting_at(&self, from: u64) -> impl Iterator<Item = (u64, Session)> {
        self.by_id.range(from..).map(|(id, session)| (*id, *session))
    }

    /// Allocates a session id. Its low seven bytes are a counter whose first value comes from the
    /// wall clock, so that a recreated cluster does not reuse the ids of its old clients.
    pub fn next_id(&mut self, owner: Origin, wall_ms: u64) -> u64 {
        let counter = if self.last_id == 0 {
            (wall_ms << 16) & COUNTER_MASK
        } else {
            (self.last_id + 1) & COUNTER_MASK
        };
        // The counter alone makes ids unique. The top byte only shows which node opened the
        // session.
        let NodeId(node) = owner.node();
        let node = if node == TTL_MARKER { 0 } else { node };
        self.last_id = u64::from(node) << 56 | counter.max(1);
        self.last_id
    }

    /// Advances the counter of ids. Before the first session, the wall clock does that.
    pub fn skip_ids(&mut self, count: u64) {
        if self.last_id != 0 {
            self.last_id = (self.last_id.wrapping_add(count) & COUNTER_MASK).max(1);
        }
    }

    /// Adds or updates a session, and restarts its timer.
    pub fn put(&mut self, table: &mut Table, id: u64, session: Session, meter: &Meter) {
        let mut record = [1; RECORD_BYTES + 1];
        record[..4].copy_from_slice(&session.timeout_ms.to_le_bytes());
        record[4..12].copy_from_slice(&session.owner.0.to_le_bytes());
        record[12..RECORD_BYTES].copy_from_slice(&session.handshake_at.0.to_le_bytes());
        let record_len = RECORD_BYTES + usize::from(session.has_secret);
        table.put(&id.to_be_bytes(), &record[..record_len], meter);

        if self.get(id).is_none() {
            meter.count_unevictable(INDEX_BYTES as i64);
        }
        self.by_id.insert(id, session);
        self.timers.set(id, session.timeout(), session.handshake_at);
    }

    /// Removes a session. Returns false if it did not exist.
    pub fn close(&mut self, table: &mut Table, id: u64, meter: &Meter) -> bool {
        self.timers.remove(id);
        table.remove(&id.to_be_bytes(), meter);

        let has_existed = self.by_id.remove(&id).is_some();
        if has_existed {
            meter.count_unevictable(-(INDEX_BYTES as i64));
        }
        has_existed
    }
}

impl Session {
    /// Builds the session that a handshake requests. `payload` has the format of `OPEN_SESSION`.
    pub fn from_request(payload: &[u8], owner: Origin, handshake_at: Nanos) -> Option<Session> {
        let (timeout_ms, flag) = payload.split_first_chunk()?;
        let timeout_ms = i32::from_be_bytes(*timeout_ms).max(1) as u32;
        Some(Session { timeout_ms, owner, handshake_at, has_secret: flag == [1] })
    }

    /// Decodes a record, or returns `None` if it is malformed.
    pub fn decode(record: &[u8]) -> Option<Session> {
        let (record, flag @ ([] | [1])) = record.split_first_chunk::<RECORD_BYTES>()? else {
            return None;
        };
        let u64_at = |offset: usize| {
            u64::from_le_bytes(record[offset..offset + 8].try_into().expect("eight bytes"))
        };
        let (timeout, _) = record.split_first_chunk::<4>()?;
        Some(Session {
            timeout_ms: u32::from_le_bytes(*timeout),
            owner: Origin(u64_at(4)),
            handshake_at: Nanos(u64_at(12)),
            has_secret: !flag.is_empty(),
        })
    }

    /// Whether a full timeout has passed since the last handshake.
    pub fn can_expire(&self, now: Nanos) -> bool {
        now >= self.handshake_at.plus(self.timeout())
    }

    fn timeout(&self) -> Nanos {
        Nanos::from_millis(self.timeout_ms.into())
    }
}
