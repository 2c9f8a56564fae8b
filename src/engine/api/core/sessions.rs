//! Exactly-once sessions, which store the results of their latest requests.

use quorate_base::Nanos;
use quorate_base::meter::Meter;
use quorate_tables::timers::ById;
use quorate_tables::{Table, Timers};

use super::records::{decode_u64, result_key, tag, tagged_key};
use super::reply::Status;
use crate::level::METER_LEVEL;

/// The maximum number of outstanding requests per session.
pub const WINDOW_MAX: u16 = 1024;
/// The maximum size in bytes of one stored result. A larger result is not stored.
pub const RESULT_MAX: usize = 16 * 1024;
/// The maximum total size in bytes of the stored results of all sessions. A result that would
/// exceed it is not stored.
pub const TOTAL_RESULT_BYTES_MAX: usize = 64 << 20;
/// From `METER_LEVEL` on, a larger result has a record of its own. Otherwise one small write could
/// make the node rewrite a session's record of 16 MiB.
const INLINE_RESULT_MAX: usize = 128;
pub const SESSIONS_MAX: usize = 100_000;
/// The memory of a session without results, with its timer and the door's record of it.
pub const SESSION_BYTES: usize = 360;
/// The minimum TTL of a session. A shorter TTL would let sessions expire during a leader change.
pub const TTL_MS_MIN: u32 = 2_000;
pub const TTL_MS_MAX: u32 = 24 * 3_600_000;
/// If more sessions than this have changed, the end of a batch copies them into the table. The copy
/// takes about 0.1 ms.
const DIRTY_SESSIONS_MAX: usize = 256;
/// The memory of a slot beside its result, with the overhead of the allocator.
const SLOT_BYTES: usize = size_of::<Slot>() + 16;
/// The size of an encoded session without results.
const HEADER_BYTES: usize = 16;
/// In an encoded session, this value of a length field marks a result that was not stored, or
/// that has a record of its own.
const LOST_RESULT_LEN: u32 = u32::MAX;

/// Allocates `count` consecutive session ids, and returns the first.
pub(super) fn take_ids(table: &mut Table, count: u64, meter: &Meter) -> u64 {
    let id = table.get(&[tag::NEXT_SESSION_ID], meter).and_then(decode_u64).unwrap_or(1);
    table.put(&[tag::NEXT_SESSION_ID], &(id + count).to_le_bytes(), meter);
    id
}

/// The result of looking up a request in its session.
#[derive(Debug, PartialEq, Eq)]
pub enum RequestState<'a> {
    New,
    Cached(&'a [u8]),
    Rejected(Status),
}

/// What a client asks for when it opens a session, or what it is granted.
#[derive(Clone, Copy)]
pub struct SessionOptions {
    window: u16,
    ttl_ms: u32,
}

impl SessionOptions {
    /// Decodes `window u16 | zero u16 | ttl_ms u32`.
    pub fn decode(bytes: &[u8]) -> Option<SessionOptions> {
        let &[window_low, window_high, _, _, ref ttl_ms @ ..] = <&[u8; 8]>::try_from(bytes).ok()?;
        let window = u16::from_le_bytes([window_low, window_high]);
        Some(SessionOptions { window, ttl_ms: u32::from_le_bytes(*ttl_ms) })
    }

    pub fn encode(self, out: &mut Vec<u8>) {
        out.extend_from_slice(&u32::from(self.window).to_le_bytes());
        out.extend_from_slice(&self.ttl_ms.to_le_bytes());
    }

    pub fn clamp(self) -> SessionOptions {
        SessionOptions {
            window: self.window.clamp(1, WINDOW_MAX),
            ttl_ms: self.ttl_ms.clamp(TTL_MS_MIN, TTL_MS_MAX),
        }
    }

    fn ttl(self) -> Nanos {
        Nanos::from_millis(self.ttl_ms.into())
    }
}

/// All open sessions. Each has a timer and a record in the table. The record lags behind while the
/// session is in `dirty_ids`.
#[derive(Default)]
pub struct Sessions {
    sessions: ById<Session>,
    dirty_ids: Vec<u64>,
    /// The total size of all stored results.
    result_bytes: usize,
    /// The number of slots in all sessions.
    slot_count: usize,
    timers: Timers,
}

impl Sessions {
    pub fn contains(&self, id: u64) -> bool {
        self.sessions.contains_key(&id)
    }

    pub fn count(&self) -> usize {
        self.sessions.len()
    }

    /// The memory of the stored results. The table has a second copy of them.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        self.result_bytes + self.slot_count * SLOT_BYTES
    }

    /// Counts the change of both copies since `memory_bytes` returned `bytes_before`.
    #[inline]
    fn count_results(&self, bytes_before: usize, meter: &Meter) {
        meter.count_stored_results(2 * (self.memory_bytes() as i64 - bytes_before as i64));
    }

    /// Returns the id of the new session, or `None` if there are too many sessions.
    pub fn open(
        &mut self,
        table: &mut Table,
        options: SessionOptions,
        now: Nanos,
        meter: &Meter,
    ) -> Option<u64> {
        if self.sessions.len() >= SESSIONS_MAX {
            return None;
        }

        let id = take_ids(table, 1, meter);
        let session = Session::new(options);
        table.put(&tagged_key(tag::SESSION, id), &session.encode(), meter);
        self.timers.set(id, options.ttl(), now);
        self.sessions.insert(id, session);
        Some(id)
    }

    pub fn close(&mut self, table: &mut Table, id: u64, meter: &Meter) -> Status {
        let Some(session) = self.sessions.remove(&id) else { return Status::SessionExpired };
        self.timers.remove(id);

        let memory_before = self.memory_bytes();
        self.result_bytes -= session.result_bytes();
        self.slot_count -= session.slots.len();
        self.count_results(memory_before, meter);

        for slot in session.slots.iter().filter(|slot| slot.has_record) {
            write_result_record(table, &result_key(id, slot.index), None, meter);
        }

        let key = tagged_key(tag::SESSION, id);
        let bytes_before = table.size_bytes();
        table.remove(&key, meter);

        // The results have a count of their own, so the table must not credit them, too.
        let opened_bytes = (key.len() + HEADER_BYTES) as u64;
        let result_bytes = (bytes_before - table.size_bytes()).saturating_sub(opened_bytes);
        meter.count_unevictable(result_bytes as i64);
        Status::Ok
    }

    /// Adds a session that the table already has. Returns `None` if its record is malformed.
    pub fn load(&mut self, id: u64, record: &[u8]) -> Option<()> {
        let session = Session::decode(record)?;
        self.result_bytes += session.result_bytes();
        self.slot_count += session.slots.len();
        self.timers.set(id, session.options.ttl(), Nanos(0));
        self.sessions.insert(id, session);
        Some(())
    }

    /// Adds the record of a result to its session, which must be loaded. Returns `None` if the
    /// session has no slot for it.
    pub fn load_result(&mut self, id: u64, index: u16, result: &[u8]) -> Option<()> {
        let session = self.sessions.get_mut(&id)?;
        let position = session.position(index).ok()?;
        let slot = session.slots.get_mut(position).filter(|slot| slot.is_lost)?;

        slot.result = result.to_vec();
        slot.is_lost = false;
        slot.has_record = true;
        self.result_bytes += result.len();
        Some(())
    }

    pub fn find(&self, id: u64, request: u64) -> RequestState<'_> {
        let session = self.sessions.get(&id);
        session
            .map_or(RequestState::Rejected(Status::SessionExpired), |session| session.find(request))
    }

    pub fn renew_and_find(&mut self, id: u64, request: u64, now: Nanos) -> RequestState<'_> {
        let Some(session) = self.sessions.get(&id) else {
            return RequestState::Rejected(Status::SessionExpired);
        };
        self.timers.renew(id, now);
        session.find(request)
    }

    pub fn store_result(
        &mut self,
        table: &mut Table,
        level: u16,
        id: u64,
        request: u64,
        result: &[u8],
        meter: &Meter,
    ) {
        let memory_before = self.memory_bytes();
        let Some(session) = self.sessions.get_mut(&id) else { return };
        session.highest_request = session.highest_request.max(request);

        let slot_count_before = session.slots.len();
        let slot = session.slot_mut(request);
        self.result_bytes -= slot.result.len();
        slot.request = request;
        slot.result.clear();
        slot.is_lost =
            result.len() > RESULT_MAX || self.result_bytes + result.len() > TOTAL_RESULT_BYTES_MAX;
        if !slot.is_lost {
            slot.result.extend_from_slice(result);
            self.result_bytes += result.len();
        }
        slot.result.shrink_to(2 * slot.result.len());

        let needs_record = level >= METER_LEVEL && slot.result.len() > INLINE_RESULT_MAX;
        if std::mem::replace(&mut slot.has_record, needs_record) || needs_record {
            let record = needs_record.then_some(result);
            write_result_record(table, &result_key(id, slot.index), record, meter);
        }
        self.slot_count += session.slots.len() - slot_count_before;

        if !std::mem::replace(&mut session.is_dirty, true) {
            self.dirty_ids.push(id);
        }
        self.count_results(memory_before, meter);
    }

    /// Copies the changed sessions into the table.
    pub fn flush(&mut self, table: &mut Table, meter: &Meter) {
        for id in self.dirty_ids.drain(..) {
            if let Some(session) = self.sessions.get_mut(&id) {
                session.is_dirty = false;
                table.put(&tagged_key(tag::SESSION, id), &session.encode(), meter);
            }
        }
    }

    /// Calls `flush` if many sessions have changed, so that no single flush takes long.
    pub fn flush_if_many(&mut self, table: &mut Table, meter: &Meter) {
        if self.dirty_ids.len() > DIRTY_SESSIONS_MAX {
            self.flush(table, meter);
        }
    }

    pub fn renew(&mut self, id: u64, now: Nanos) -> bool {
        self.timers.renew(id, now)
    }

    pub fn restart_timers(&mut self, now: Nanos) {
        self.timers.restart_all(now);
    }

    pub fn next_deadline(&self) -> Nanos {
        self.timers.next_deadline()
    }

    pub fn expire_due(&mut self, now: Nanos, limit: usize, on_expired: impl FnMut(u64)) {
        self.timers.expire_due(now, limit, on_expired);
    }
}

/// Puts or removes the record of a result. Results have a count of their own, so the table must not
/// add them to the client's quota, too.
fn write_result_record(table: &mut Table, key: &[u8; 11], result: Option<&[u8]>, meter: &Meter) {
    let bytes_before = meter.cost().unevictable_bytes;
    match result {
        Some(result) => table.put(key, result, meter),
        None => table.remove(key, meter),
    };
    meter.count_unevictable(bytes_before - meter.cost().unevictable_bytes);
}

struct Session {
    options: SessionOptions,
    /// The highest request number that the session has used.
    highest_request: u64,
    /// The used slots in order. The result of request `r` is in the slot with index `r % window`.
    slots: Vec<Slot>,
    is_dirty: bool,
}

#[derive(Default)]
struct Slot {
    index: u16,
    /// The request number, or 0 if the slot is empty.
    request: u64,
    result: Vec<u8>,
    is_lost: bool,
    /// Whether the table has the result in a record of its own.
    has_record: bool,
}

impl Session {
    fn new(options: SessionOptions) -> Session {
        Session { options, highest_request: 0, slots: Vec::new(), is_dirty: false }
    }

    fn window(&self) -> u64 {
        self.options.window.into()
    }

    fn result_bytes(&self) -> usize {
        self.slots.iter().map(|slot| slot.result.len()).sum()
    }

    fn index_of(&self, request: u64) -> u16 {
        (request % self.window()) as u16
    }

    /// Where the slot with this index is in `slots`, or where it belongs.
    fn position(&self, index: u16) -> Result<usize, usize> {
        if self.slots.len() == usize::from(self.options.window) {
            return Ok(index.into());
        }
        self.slots.binary_search_by_key(&index, |slot| slot.index)
    }

    fn slot(&self, request: u64) -> Option<&Slot> {
        self.slots.get(self.position(self.index_of(request)).ok()?)
    }

    fn slot_mut(&mut self, request: u64) -> &mut Slot {
        let index = self.index_of(request);
        let position = self.position(index).unwrap_or_else(|position| {
            self.slots.insert(position, Slot { index, ..Slot::default() });
            position
        });
        &mut self.slots[position]
    }

    fn find(&self, request: u64) -> RequestState<'_> {
        match self.slot(request) {
            Some(slot) if slot.request == request && slot.is_lost => {
                RequestState::Rejected(Status::ResultLost)
            }
            Some(slot) if slot.request == request => RequestState::Cached(&slot.result),
            Some(slot) if slot.request > request => RequestState::Rejected(Status::Stale),
            _ if request.saturating_add(self.window()) <= self.highest_request => {
                RequestState::Rejected(Status::Stale)
            }
            _ => RequestState::New,
        }
    }

    /// Encodes the session as its options and `highest_request u64`. For each stored request,
    /// `request u64 | length u32 | result` follows, in the order of the slots.
    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.options.encode(&mut out);
        out.extend_from_slice(&self.highest_request.to_le_bytes());

        for slot in self.slots.iter().filter(|slot| slot.request > 0) {
            let inline_result = (!slot.is_lost && !slot.has_record).then_some(&slot.result[..]);
            let len = inline_result.map_or(LOST_RESULT_LEN, |result| result.len() as u32);
            out.extend_from_slice(&slot.request.to_le_bytes());
            out.extend_from_slice(&len.to_le_bytes());
            out.extend_from_slice(inline_result.unwrap_or_default());
        }
        out
    }

    fn decode(bytes: &[u8]) -> Option<Session> {
        let (header, mut rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let options = SessionOptions::decode(&header[..8]).filter(|options| options.window > 0)?;
        let mut session = Session::new(options);
        session.highest_request = decode_u64(&header[8..])?;

        while let Some((header, tail)) = rest.split_first_chunk::<12>() {
            let request = decode_u64(&header[..8])?;
            let len = u32::from_le_bytes(header[8..].try_into().ok()?);
            let is_lost = len == LOST_RESULT_LEN;
            let (result, tail) = tail.split_at_checked(if is_lost { 0 } else { len as usize })?;
            let target = session.slot_mut(request);
            let result = result.to_vec();
            *target = Slot { index: target.index, request, result, is_lost, has_record: false };
            rest = tail;
        }
        rest.is_empty().then_some(session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_session(table: &mut Table, meter: &Meter) -> (Sessions, u64) {
        let mut sessions = Sessions::default();
        let options = SessionOptions { window: WINDOW_MAX, ttl_ms: TTL_MS_MIN };
        let id = sessions.open(table, options, Nanos(0), meter).unwrap();
        (sessions, id)
    }

    #[test]
    fn closing_a_session_does_not_credit_its_results() {
        for level in [METER_LEVEL - 1, METER_LEVEL] {
            let mut table = Table::new();
            let (mut sessions, id) = open_session(&mut table, &Meter::unlimited());
            sessions.store_result(&mut table, level, id, 1, &[0; RESULT_MAX], &Meter::unlimited());
            sessions.flush(&mut table, &Meter::unlimited());

            let meter = Meter::unlimited();
            assert_eq!(sessions.close(&mut table, id, &meter), Status::Ok);
            assert!((-100..0).contains(&meter.cost().unevictable_bytes));
            assert_eq!(table.len(), 1, "only the next id remains");
        }
    }

    #[test]
    fn a_session_holds_memory_only_for_its_stored_results() {
        let meter = Meter::unlimited();
        let mut table = Table::new();
        let (mut sessions, id) = open_session(&mut table, &meter);
        sessions.store_result(&mut table, METER_LEVEL, id, 1000, &[0; RESULT_MAX], &meter);
        sessions.store_result(&mut table, METER_LEVEL, id, 2024, b"second", &meter);
        sessions.store_result(&mut table, METER_LEVEL, id, 2000, b"first", &meter);
        assert!(table.size_bytes() < 100);

        assert_eq!(sessions.find(id, 2000), RequestState::Cached(b"first"));
        assert_eq!(sessions.find(id, 2024), RequestState::Cached(b"second"));
        assert_eq!(sessions.find(id, 2001), RequestState::New);

        let slots = &sessions.sessions.get(&id).unwrap().slots;
        assert_eq!(slots.len(), 2);
        assert!(slots.iter().all(|slot| slot.result.capacity() < 100));
    }
}
