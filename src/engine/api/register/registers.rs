//! A set of registers: the smallest state machine that can test the guarantees of the log.
//!
//! Every reply includes the register's previous value, and every change has its own revision, so
//! that histories can be checked. The realm stores the reply to each session's latest request and
//! returns it again for a retry.

use quorate_tables::access::{Access, AlwaysOk, Fallible, ReadError};
use quorate_tables::checkpoint::SummaryFn;
use quorate_tables::table::ScanRange;
use quorate_tables::{Command, Envelope, Paged, PrefetchSet, RealmId, Table};

use crate::level::TEST_FEATURE_LEVEL;
use crate::{
    ApplyContext, Effects, Meter, Paging, Progress, Query, QueryCursor, QueryStep, Realm, RealmSpec,
};

pub const WRITE: u8 = 1;
pub const SWAP: u8 = 2;

const TABLE: Paged = Paged::at(0);

/// Encodes a `WRITE` payload: `register u32, value u64`.
pub fn encode_write(register: u32, value: u64) -> Vec<u8> {
    [&register.to_le_bytes()[..], &value.to_le_bytes()].concat()
}

/// Encodes a `SWAP` (compare-and-swap) payload: `register u32, expected u64, new_value u64`.
pub fn encode_swap(register: u32, expected: u64, new_value: u64) -> Vec<u8> {
    [&register.to_le_bytes()[..], &expected.to_le_bytes(), &new_value.to_le_bytes()].concat()
}

pub fn spec() -> RealmSpec {
    RealmSpec {
        rejection_count: |command| matches!(command.envelope.kind, WRITE | SWAP).into(),
        ..RealmSpec::new(Registers::ID, "register", Registers::default)
    }
}

/// Encodes a query: `register u32`.
pub fn encode_query(register: u32) -> Vec<u8> {
    register.to_le_bytes().to_vec()
}

/// The result of a command or query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The register had the value `previous`, and the realm is now at `revision`.
    Done { previous: u64, revision: u64 },
    /// The session has already sent a later request, so the outcome of this request is unknown.
    Stale,
    /// The payload does not have the format of its kind.
    Malformed,
    /// The write was rejected because too few nodes have disk space for it.
    DiskFull,
}

impl Reply {
    /// Appends `status u8, previous u64, revision u64`.
    fn encode(self, out: &mut Vec<u8>) {
        let (status, previous, revision) = match self {
            Reply::Done { previous, revision } => (0, previous, revision),
            Reply::Stale => (1, 0, 0),
            Reply::Malformed => (2, 0, 0),
            Reply::DiskFull => (3, 0, 0),
        };
        out.push(status);
        out.extend_from_slice(&u64::to_le_bytes(previous));
        out.extend_from_slice(&u64::to_le_bytes(revision));
    }

    pub fn decode(bytes: &[u8]) -> Option<Reply> {
        let (&[status], rest) = bytes.split_first_chunk::<1>()?;
        let (previous, rest) = take_u64(rest)?;
        let (revision, rest) = take_u64(rest)?;
        match status {
            _ if !rest.is_empty() => None,
            0 => Some(Reply::Done { previous, revision }),
            1 => Some(Reply::Stale),
            2 => Some(Reply::Malformed),
            3 => Some(Reply::DiskFull),
            _ => None,
        }
    }
}

fn take_u64(bytes: &[u8]) -> Option<(u64, &[u8])> {
    bytes.split_first_chunk().map(|(head, rest)| (u64::from_le_bytes(*head), rest))
}

fn take_u32(bytes: &[u8]) -> Option<(u32, &[u8])> {
    bytes.split_first_chunk().map(|(head, rest)| (u32::from_le_bytes(*head), rest))
}

/// The register realm. The first byte of a key determines what its record holds:
///
/// - `r` + register id: the register's value.
/// - `s` + session id: the session's latest request number and reply.
/// - `v`: the revision.
/// - `t`: the wall time of the last change. A replica that used its own clock would diverge here.
/// - `l`: the last revision written at `TEST_FEATURE_LEVEL`. A replica that used the wrong level
///   would diverge here.
#[derive(Default)]
pub struct Registers {
    tables: [Table; 1],
}

impl Registers {
    pub const ID: RealmId = super::ID;

    /// Wraps a table that was loaded from a snapshot.
    pub fn from_table(table: Table) -> Registers {
        Registers { tables: [table] }
    }

    pub fn table(&self) -> &Table {
        &self.tables[TABLE.position()]
    }

    /// For the simulator's oracles.
    pub fn revision(&self) -> u64 {
        self.get_u64(b"v", Fallible::wait(&Meter::unlimited())).expect("the table is readable")
    }

    fn get_u64<A: Access>(&self, key: &[u8], access: A) -> Result<u64, A::Error> {
        Ok(self.tables[TABLE].get(key, access)?.and_then(take_u64).map_or(0, |(number, _)| number))
    }

    fn register_key(register: u32) -> [u8; 5] {
        let mut key = [b'r'; 5];
        key[1..].copy_from_slice(&register.to_be_bytes());
        key
    }

    fn request_all_leaves(&self, prefetch: &mut PrefetchSet) {
        let all_keys = ScanRange { from: &[], end: None, reverse: false };
        self.tables[TABLE].prefetcher(prefetch).add_range(all_keys, usize::MAX);
    }

    /// Calls `run` only if the request is new. A retry of the session's latest request gets the
    /// stored reply, and an older request gets `Stale`.
    fn apply_once(
        &mut self,
        envelope: &Envelope,
        effects: &mut Effects,
        meter: &Meter,
        run: impl FnOnce(&mut Registers, &mut Effects) -> Reply,
    ) {
        let access = self.tables[TABLE].required(meter);
        let mut key = [b's'; 9];
        key[1..].copy_from_slice(&envelope.session.to_be_bytes());
        if envelope.session != 0
            && let Some((latest, reply)) =
                self.tables[TABLE].get(&key, access).always_ok().and_then(take_u64)
            && envelope.request <= latest
        {
            if envelope.request == latest {
                effects.reply.extend_from_slice(reply);
            } else {
                Reply::Stale.encode(&mut effects.reply);
            }
            return;
        }

        let reply = run(self, effects);
        let start = effects.reply.len();
        reply.encode(&mut effects.reply);
        if envelope.session != 0 {
            let record = [&envelope.request.to_le_bytes()[..], &effects.reply[start..]].concat();
            self.tables[TABLE].put(&key, &record, meter);
        }
    }

    fn execute(
        &mut self,
        ctx: &ApplyContext,
        kind: u8,
        payload: &[u8],
        changes: &mut Vec<u8>,
        meter: &Meter,
    ) -> Reply {
        let Some((register, rest)) = take_u32(payload) else { return Reply::Malformed };
        let (expected, new_value) = match (kind, rest.as_chunks()) {
            (WRITE, (&[new_value], [])) => (None, u64::from_le_bytes(new_value)),
            (SWAP, (&[expected, new_value], [])) => {
                (Some(u64::from_le_bytes(expected)), u64::from_le_bytes(new_value))
            }
            _ => return Reply::Malformed,
        };

        let key = Registers::register_key(register);
        let access = self.tables[TABLE].required(meter);
        let previous = self.get_u64(&key, access).always_ok();
        let mut revision = self.get_u64(b"v", access).always_ok();
        if expected.is_none_or(|expected| expected == previous) {
            revision += 1;
            self.tables[TABLE].put(&key, &new_value.to_le_bytes(), meter);
            self.tables[TABLE].put(b"v", &revision.to_le_bytes(), meter);
            self.tables[TABLE].put(b"t", &ctx.wall_ms.to_le_bytes(), meter);
            if ctx.level >= TEST_FEATURE_LEVEL {
                self.tables[TABLE].put(b"l", &revision.to_le_bytes(), meter);
            }
            changes.extend_from_slice(&encode_write(register, new_value));
        }
        Reply::Done { previous, revision }
    }
}

impl Realm for Registers {
    fn supports(&self, kind: u8) -> bool {
        matches!(kind, WRITE | SWAP)
    }

    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        self.apply_once(&command.envelope, effects, meter, |realm, effects| {
            realm.execute(ctx, command.envelope.kind, command.payload, &mut effects.changes, meter)
        });
        Progress::Done
    }

    fn reject(&mut self, command: &Command<'_>, effects: &mut Effects, meter: &Meter) {
        self.apply_once(&command.envelope, effects, meter, |_, _| Reply::DiskFull);
    }

    fn query(
        &self,
        query: &Query<'_>,
        _: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        let reply = match take_u32(query.bytes) {
            Some((register, [])) => {
                let previous = self.get_u64(&Registers::register_key(register), query.access())?;
                Reply::Done { previous, revision: self.get_u64(b"v", query.access())? }
            }
            _ => Reply::Malformed,
        };
        reply.encode(out);
        Ok(QueryStep::Done)
    }

    fn tables(&self) -> &[Table] {
        &self.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.tables
    }

    fn paging(&self) -> Option<&dyn Paging> {
        Some(self)
    }

    fn paging_mut(&mut self) -> Option<&mut dyn Paging> {
        Some(self)
    }
}

/// Makes the table evictable although it is small, so that every simulated world exercises
/// eviction. Most realms of this size need no such code.
impl Paging for Registers {
    fn summary_fn(&self, _table: usize) -> Option<SummaryFn> {
        Some(|_, _| None)
    }

    fn request_leaves(
        &self,
        _command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        _: &Meter,
    ) -> bool {
        self.request_all_leaves(prefetch);
        true
    }

    fn request_query_leaves(&self, _query: &Query<'_>, prefetch: &mut PrefetchSet) -> bool {
        self.request_all_leaves(prefetch);
        false
    }

    fn write_loss_error(&self, _error: ReadError, out: &mut Vec<u8>) {
        Reply::Malformed.encode(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(realm: &mut Registers, session: u64, request: u64, kind: u8, payload: &[u8]) -> Reply {
        let envelope =
            Envelope { realm: Registers::ID, kind, session, request, ..Envelope::default() };
        let mut effects = Effects::default();
        let _ = realm.apply(
            &ApplyContext::default(),
            &Command { envelope, payload },
            &mut effects,
            &Meter::unlimited(),
        );
        Reply::decode(&effects.reply).unwrap()
    }

    #[test]
    fn a_resend_gets_the_stored_reply_and_changes_nothing() {
        let mut realm = Registers::default();
        assert_eq!(
            run(&mut realm, 7, 1, WRITE, &encode_write(3, 50)),
            Reply::Done { previous: 0, revision: 1 }
        );
        assert_eq!(
            run(&mut realm, 8, 1, SWAP, &encode_swap(3, 50, 60)),
            Reply::Done { previous: 50, revision: 2 }
        );
        let digest = realm.table().digest();
        assert_eq!(
            run(&mut realm, 7, 1, WRITE, &encode_write(3, 50)),
            Reply::Done { previous: 0, revision: 1 }
        );
        assert_eq!(realm.table().digest(), digest);
        assert_eq!(
            run(&mut realm, 7, 2, SWAP, &encode_swap(3, 1, 9)),
            Reply::Done { previous: 60, revision: 2 }
        );
        assert_eq!(run(&mut realm, 7, 1, WRITE, &encode_write(3, 50)), Reply::Stale);
        assert_eq!(run(&mut realm, 7, 3, WRITE, b"short"), Reply::Malformed);
        let mut out = Vec::new();
        _ = realm.query(&Query::new(&encode_query(3), &Meter::unlimited()), &mut None, &mut out);
        assert_eq!(Reply::decode(&out), Some(Reply::Done { previous: 60, revision: 2 }));
    }
}
