//! Computes the expected result of every write and read by replaying the committed log on simple
//! models. The models have no turns, stages or snapshots.
//!
//! The oracle takes each batch from the first node that applies it, so it is never behind a node
//! that responds.

use std::collections::BTreeMap;
use std::rc::Rc;

use anyhow::{Context, Result, anyhow, bail, ensure};
use quorate_api::{ApplyContext, core};
use quorate_base::checksum::hash128;
use quorate_base::{BootCount, Index, Nanos, NodeId, Origin};
use quorate_frames::reply::{Reply, Status};
use quorate_kv::Kv;
use quorate_kv::model::{Model, ModelRecord, OpResult, decode};
use quorate_kv::ops::{self, GuardedPut, Op, PlainPut, Query, Range, Write};
use quorate_tables::{Command, RealmId};
use quorate_wal::{Batch, flag};
use quorate_zookeeper::realm::{self as tree, Tree};
use rkyv::rancor::Failure;

/// The expected result of a write.
struct ExpectedWrite {
    write: Write,
    /// Each operation's result and the revision after it.
    results: Vec<(OpResult, u64)>,
}

/// A session of the native protocol, in which each write takes effect exactly once.
struct Session {
    window: u64,
    opened_at: Nanos,
    ttl: Nanos,
    /// For each remainder of a request number modulo `window`, the last accepted request number.
    slots: BTreeMap<u64, u64>,
    max_request: u64,
}

#[derive(Default)]
pub struct ModelOracle {
    next_index: Index,
    pub model: Model,
    pub tree: tree::model::Model,
    real_tree: tree::Tree,
    level: u16,
    /// The sequence number of each origin's last applied command.
    last_sequences: BTreeMap<Origin, u64>,
    /// For each node, the boot counts that have appeared in the log. The current one comes last.
    boots: BTreeMap<NodeId, Vec<BootCount>>,
    sessions: BTreeMap<u64, Session>,
    /// The number of sessions opened so far.
    session_count: u64,
    /// The expected results of the writes in the log, by the hash of their payload. Native clients
    /// send the same bytes twice only as a retry.
    outcomes: BTreeMap<u128, Vec<ExpectedWrite>>,
    /// How often etcd clients have sent each write, by the hash of its payload. Unlike native
    /// clients, they may send identical writes.
    pub send_counts: BTreeMap<u128, u64>,
    /// When each lease was granted and last renewed. The renewal time is 0 until the first renewal.
    lease_times: BTreeMap<u64, (Nanos, Nanos)>,
    /// For each lease, a cluster time before its last acknowledged renewal was sent. Such renewals
    /// need not be in the log.
    acked_renewals: BTreeMap<u64, Nanos>,
    /// For each expired lease, the time of the expiry minus the TTL.
    expired_leases: BTreeMap<u64, Nanos>,
    /// The cluster time of the last batch.
    pub time: Nanos,
    /// When the last epoch began, in cluster time.
    epoch_start: Nanos,
    /// The number of expired leases and sessions.
    pub expired_count: u64,
}

impl ModelOracle {
    pub fn new() -> ModelOracle {
        let model = Model { keeps_history: true, ..Model::new() };
        ModelOracle { next_index: Index(1), model, ..ModelOracle::default() }
    }

    /// The index in `Model::changes` of the first change at or after `revision`.
    pub fn first_change_at(&self, revision: u64) -> usize {
        self.model.changes.partition_point(|change| change.mod_revision < revision)
    }

    /// Finds the first change in `Model::changes`, from the index `start` on, that `matches`
    /// accepts. Also returns the index at which to continue the search.
    pub fn next_change(
        &self,
        start: usize,
        matches: impl Fn(&ModelRecord) -> bool,
    ) -> (Option<&ModelRecord>, usize) {
        let changes = &self.model.changes;
        match (start..changes.len()).find(|&index| matches(&changes[index])) {
            Some(index) => (Some(&changes[index]), index + 1),
            None => (None, changes.len()),
        }
    }

    /// Applies a batch to the models, unless another node has already supplied that batch.
    pub fn apply_batch(&mut self, batch: &Batch) -> Result<()> {
        let header = batch.header();
        if header.index < self.next_index {
            return Ok(());
        }
        let index = header.index;
        let next_index = self.next_index;
        ensure!(
            index == next_index,
            "10: batch {index} is applied, but no node has applied {next_index}"
        );
        self.next_index = header.index.next();
        self.time = header.ticks;
        if batch.has_flag(flag::EPOCH_START) {
            self.epoch_start = header.ticks;
        }
        for command in Command::decode_all(batch.body()) {
            if self.accept_sequence(&command) {
                let realm = command.envelope.realm;
                let level = self.level;
                ensure!(
                    level >= quorate_api::level::BASE_LEVEL || !matches!(realm, Kv::ID | Tree::ID),
                    "49: batch {index} has a client's command at feature level {level}"
                );
                match realm {
                    RealmId::CORE => self.on_core(header.ticks, &command)?,
                    Kv::ID => self.on_kv(header.ticks, &command)?,
                    Tree::ID => {
                        let wall_ms = header.wall_ms;
                        let ticks = header.ticks;
                        self.on_tree(
                            &ApplyContext { index, wall_ms, ticks, ..ApplyContext::default() },
                            &command,
                        )?;
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Decides whether to apply a command, and records its sequence number. The command must be the
    /// next in its origin's sequence. It is rejected if a command from a later boot of the same
    /// node has already been applied.
    fn accept_sequence(&mut self, command: &Command<'_>) -> bool {
        let origin = command.envelope.origin;
        let sequence = command.envelope.sequence;
        if origin == Origin::default() {
            return true;
        }
        if let Some(last_sequence) = self.last_sequences.get_mut(&origin) {
            let is_next = sequence == *last_sequence + 1;
            *last_sequence += u64::from(is_next);
            return is_next;
        }
        let boots = self.boots.entry(origin.node()).or_default();
        let is_current = boots.last() == Some(&origin.boot());
        if sequence != 1 || !is_current && boots.contains(&origin.boot()) {
            return false;
        }
        if !is_current {
            boots.push(origin.boot());
            self.last_sequences.retain(|other, _| other.node() != origin.node());
        }
        self.last_sequences.insert(origin, 1);
        true
    }

    fn on_core(&mut self, now: Nanos, command: &Command<'_>) -> Result<()> {
        let payload = command.payload;
        let id = payload.try_into().map_or(0, u64::from_le_bytes);
        match command.envelope.kind {
            core::OPEN_SESSION => {
                let Some(open) = quorate_frames::OpenSession::decode(payload) else {
                    return Ok(());
                };
                self.session_count += 1;
                let ttl = Nanos::from_millis(
                    open.ttl_ms.clamp(core::TTL_MS_MIN, core::TTL_MS_MAX).into(),
                );
                let window = open.window.clamp(1, core::WINDOW_MAX).into();
                let session =
                    Session { window, opened_at: now, ttl, slots: BTreeMap::new(), max_request: 0 };
                self.sessions.insert(self.session_count, session);
            }
            core::RAISE_LEVEL => {
                self.level = self.level.max(payload.try_into().map_or(0, u16::from_le_bytes))
            }
            core::CLOSE_SESSION => drop(self.sessions.remove(&id)),
            core::EXPIRE => {
                if let Some(session) = self.sessions.remove(&id) {
                    self.check_expiry(
                        &format!("session {id}"),
                        session.opened_at,
                        session.ttl,
                        now,
                    )?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_kv(&mut self, now: Nanos, command: &Command<'_>) -> Result<()> {
        match command.envelope.kind {
            ops::WRITE | ops::PUT | ops::UPDATE => self.on_write(now, command),
            ops::EXPIRE => {
                let (words, _) = command.payload.as_chunks::<8>();
                let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
                let lease = words.next().unwrap_or(0);
                let seen_renewal = words.next();
                let Some(ttl) = self.model.leases.get(&lease).copied() else { return Ok(()) };
                let (granted_at, renewed_at) =
                    self.lease_times.get(&lease).copied().unwrap_or_default();
                if seen_renewal.is_some_and(|seen_renewal| seen_renewal != renewed_at.0) {
                    return Ok(()); // The lease was renewed after the expiry was proposed.
                }
                self.lease_times.remove(&lease);
                self.model.revoke_lease(lease);
                let ttl_started_at = granted_at
                    .max(renewed_at)
                    .max(self.acked_renewals.remove(&lease).unwrap_or_default());
                self.expired_leases.insert(lease, now.since(Nanos(ttl * 1_000_000_000)));
                self.check_expiry(
                    &format!("lease {lease}"),
                    ttl_started_at,
                    Nanos(ttl * 1_000_000_000),
                    now,
                )
            }
            ops::COMPACT_STEP if command.payload == self.model.revision.to_le_bytes() => {
                self.model.revision += 1;
                self.model.compacted = self.model.revision;
                Ok(())
            }
            ops::RENEW => {
                for renewal in command.payload.as_chunks::<16>().0 {
                    let lease = renewal.first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
                    if let Some(entry) = self.lease_times.get_mut(&lease) {
                        entry.1 = now;
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Invariant 24: a lease lasts its TTL after an acknowledged renewal. `sent_at` is `None` if
    /// the lease had ended by then.
    pub fn on_renewal_acked(&mut self, lease: u64, sent_at: Option<Nanos>) -> Result<()> {
        let sent_at =
            sent_at.with_context(|| format!("24: lease {lease} was renewed after its end"))?;
        ensure!(
            self.expired_leases.get(&lease).is_none_or(|start| sent_at <= *start),
            "24: lease {lease} was renewed, but has expired"
        );
        self.acked_renewals.insert(lease, sent_at);
        Ok(())
    }

    fn on_tree(&mut self, ctx: &ApplyContext, command: &Command<'_>) -> Result<()> {
        let expiring_session = match (command.envelope.kind, command.payload.try_into()) {
            (tree::ops::kind::EXPIRE_SESSION, Ok(id)) => {
                let id = u64::from_be_bytes(id);
                self.tree.sessions.get(&id).copied().map(|session| (id, session))
            }
            _ => None,
        };
        self.tree.over_limit_part = self.find_over_limit_part(ctx, command);
        self.tree.apply(ctx, command);
        match expiring_session.filter(|(id, _)| !self.tree.sessions.contains_key(id)) {
            Some((id, session)) => {
                let timeout = Nanos::from_millis(session.timeout_ms.into());
                self.check_expiry(
                    &format!("ZooKeeper session {id:x}"),
                    session.handshake_at,
                    timeout,
                    ctx.ticks,
                )
            }
            None => Ok(()),
        }
    }

    /// Applies the command to `real_tree`. If it is a multi, returns the part that has failed with
    /// `BAD_ARGUMENTS`.
    fn find_over_limit_part(&mut self, ctx: &ApplyContext, command: &Command<'_>) -> Option<usize> {
        use quorate_api::{Effects, Progress, Realm};
        let meter = &quorate_api::Meter::unlimited();
        let mut effects = Effects::new(true);
        let mut failed_part = Vec::new();
        match command.envelope.rejected_replies {
            0 => {
                while self.real_tree.apply(
                    &ApplyContext { level: self.level, ..*ctx },
                    command,
                    &mut effects,
                    meter,
                ) == Progress::Pending
                {}
            }
            _ => self.real_tree.reject(command, &mut effects, meter),
        }
        tree::multi::write_error(tree::ops::code::BAD_ARGUMENTS, &mut failed_part);
        effects.reply.get(12..)?.chunks(failed_part.len()).position(|part| part == failed_part)
    }

    /// Invariant 24: an expiry comes at least one TTL after both `since` and the start of the
    /// epoch, in cluster time.
    fn check_expiry(&mut self, name: &str, since: Nanos, ttl: Nanos, now: Nanos) -> Result<()> {
        self.expired_count += 1;
        let elapsed = now.since(since.max(self.epoch_start));
        let ttl_ms = ttl.as_millis();
        let elapsed_ms = elapsed.as_millis();
        ensure!(
            elapsed >= ttl,
            "24: {name} with a TTL of {ttl_ms} ms expired {elapsed_ms} ms after its renewal or the \
             start of the epoch"
        );
        Ok(())
    }

    fn on_write(&mut self, now: Nanos, command: &Command<'_>) -> Result<()> {
        let session = command.envelope.session;
        let request = command.envelope.request;
        if session != 0 && request != 0 {
            let entry = self.sessions.get_mut(&session);
            if !entry.is_some_and(|entry| entry.accept(request)) {
                return Ok(());
            }
        }
        if command.envelope.rejected_replies > 0 {
            // The write was rejected for lack of disk space, so only the session records it.
            return Ok(());
        }
        let (payload_hash, write) =
            decode_write(command).context("a write in the log is malformed")?;
        let mut results = Vec::with_capacity(write.ops.len());
        for op in &write.ops {
            let result = self.model.apply(op);
            match (op, &result) {
                (Op::Grant(grant), OpResult::Done) => {
                    self.lease_times.insert(grant.lease, (now, Nanos(0)));
                }
                (Op::Revoke { lease }, OpResult::Deleted { .. }) => {
                    self.lease_times.remove(lease);
                }
                _ => {}
            }
            results.push((result, self.model.revision));
        }
        // Skip the duplicate check for the leader's compactions and the etcd door's lock writes.
        // The server creates these commands, and may create identical commands twice.
        if command.envelope.origin == Origin::default()
            || command.payload.windows(5).any(|part| part == b"lock/")
        {
            return Ok(());
        }
        let outcomes = self.outcomes.entry(payload_hash).or_default();
        outcomes.push(ExpectedWrite { write, results });
        let send_count = self.send_counts.get(&payload_hash).copied().unwrap_or(1);
        ensure!(
            outcomes.len() as u64 <= send_count,
            "11: request {request} of session {session} is in the log twice"
        );
        Ok(())
    }

    /// Whether the log contains the write with this hash.
    pub fn has_applied(&self, payload_hash: u128) -> bool {
        self.outcomes.contains_key(&payload_hash)
    }

    pub fn has_rejected(&self, payload_hash: u128) -> bool {
        let is_rejection =
            |outcome: &ExpectedWrite| matches!(outcome.results[..], [(OpResult::Rejected(_), _)]);
        self.outcomes.get(&payload_hash).is_some_and(|outcomes| outcomes.iter().any(is_rejection))
    }

    /// Invariant 29: a lock is granted to the waiter whose key is the oldest one that still exists.
    pub fn check_lock(&self, key: &[u8], revision: u64) -> Result<()> {
        let name =
            &key[..key.iter().position(|byte| *byte == b'/').map_or(key.len(), |index| index + 1)];
        let end = [&name[..name.len() - 1], b"0"].concat();
        let holder = self
            .model
            .records_in(name, &end, revision)
            .into_iter()
            .min_by_key(|record| record.create_revision);
        if holder
            .as_ref()
            .is_some_and(|holder| holder.key == key || revision < self.model.compacted)
        {
            return Ok(());
        }
        let key = key.escape_ascii();
        let holder = abbreviate(&holder);
        bail!("29: {key} was granted the lock at revision {revision}, but it belongs to {holder}")
    }

    /// Checks the response to an etcd write. The response must match the result of one of the
    /// identical writes in the log.
    pub fn check_etcd_write(
        &self,
        payload_hash: u128,
        revision: u64,
        actual: &OpResult,
    ) -> Result<()> {
        let outcomes = self.outcomes.get(&payload_hash).map_or(&[][..], Vec::as_slice);
        if outcomes.iter().any(|outcome| *outcome.results == [(actual.clone(), revision)]) {
            return Ok(());
        }
        let logged_writes: Vec<_> =
            outcomes.iter().map(|outcome| (&outcome.write, &outcome.results)).collect();
        let invariant = if logged_writes.is_empty() { 5 } else { 12 };
        let actual = abbreviate(actual);
        let expected = abbreviate(&logged_writes);
        bail!(
            "{invariant}: a write returned {actual} at revision {revision}, but the model has \
             {expected}"
        )
    }

    /// Checks the response to a native write. Returns the revision that the response shows, 0 if it
    /// shows none, or `None` if the session has ended.
    pub fn check_write(
        &self,
        payload_hash: u128,
        session: u64,
        is_retry: bool,
        body: &[u8],
    ) -> Result<Option<u64>> {
        let mut rest = body;
        let mut next_reply = || Reply::decode(&mut rest);
        let Some([outcome, ..]) = self.outcomes.get(&payload_hash).map(Vec::as_slice) else {
            return match next_reply().map(|reply| reply.status) {
                Some(Status::SessionExpired) if self.has_ended(session) => Ok(None),
                Some(Status::DiskFull) => Ok(Some(0)),
                status => Err(anyhow!("5: a write returned {status:?}, but is not in the log")),
            };
        };
        let mut last_revision = 0;
        for (index, (op, (result, revision))) in
            outcome.write.ops.iter().zip(&outcome.results).enumerate()
        {
            let reply = next_reply().context("11: fewer replies than operations")?;
            match reply.status {
                // The write was applied, but its retry arrived after the session had ended.
                Status::SessionExpired if is_retry && self.has_ended(session) => return Ok(None),
                Status::ResultLost if is_retry && outcome.reply_size() > core::RESULT_MAX => {
                    return Ok(Some(0));
                }
                _ => {}
            }
            let (actual, actual_revision) = decode::operation(op, &reply)?;
            if !actual.matches(result) || actual_revision != *revision {
                bail!(
                    "12: operation {index} returned {} at revision {actual_revision}, but the \
                     model has {} at {revision}: {}",
                    abbreviate(&actual),
                    abbreviate(result),
                    abbreviate(op)
                );
            }
            last_revision = actual_revision;
        }
        ensure!(rest.is_empty(), "11: more replies than operations");
        Ok(Some(last_revision))
    }

    fn has_ended(&self, session: u64) -> bool {
        session != 0 && session <= self.session_count && !self.sessions.contains_key(&session)
    }

    pub fn has_session(&self, session: u64) -> bool {
        (1..=self.session_count).contains(&session)
    }

    /// Checks the response to a read. Returns its revision and, for a truncated range, the key at
    /// which to continue.
    pub fn check_read(&self, query: &Query, body: &[u8]) -> Result<(u64, Option<Vec<u8>>)> {
        let reply = Reply::decode(&mut &body[..]).context("a malformed response")?;
        let revision = reply.revision;
        let model_revision = self.model.revision;
        ensure!(
            revision <= model_revision,
            "12: a read returned revision {revision}, but the log ends at {model_revision}"
        );

        match (query, reply.status) {
            (Query::Range(range), Status::Ok) => {
                Ok((revision, self.check_range(query, range, &reply)?))
            }
            (Query::Range(range), Status::Compacted) if range.revision < self.model.compacted => {
                Ok((revision, None))
            }
            (Query::Range(range), Status::FutureRevision) if range.revision > revision => {
                Ok((revision, None))
            }
            (Query::Lease { lease, keys, .. }, Status::Ok) => {
                self.check_lease_keys(query, *lease, *keys, &reply)?;
                Ok((revision, None))
            }
            // Clients query only leases whose grant was acknowledged, so a missing lease must have
            // ended.
            (Query::Lease { lease, .. }, Status::LeaseNotFound)
                if !self.model.leases.contains_key(lease) =>
            {
                Ok((revision, None))
            }
            (Query::Leases { .. } | Query::Totals, Status::Ok) => Ok((revision, None)),
            (_, status) => read_mismatch(query, revision, format!("the status is {status:?}")),
        }
    }

    /// Returns the key at which to continue, if the range is truncated.
    fn check_range(
        &self,
        query: &Query,
        range: &Range,
        reply: &Reply<'_>,
    ) -> Result<Option<Vec<u8>>> {
        let revision = reply.revision;
        let (actual, next_key) = decode::range(reply)?;

        let mut returned_range = range.clone();
        returned_range.revision = if range.revision == 0 { revision } else { range.revision };
        if !next_key.is_empty() {
            let bound = if is_descending(range) {
                &mut returned_range.key
            } else {
                &mut returned_range.end
            };
            *bound = next_key.to_vec();
        }

        let mut expected = self.model.range(&returned_range);
        if let (OpResult::Range { is_complete, .. }, false) = (&mut expected, next_key.is_empty()) {
            *is_complete = false;
        }
        if actual != expected {
            let actual = abbreviate(&actual);
            let expected = abbreviate(&expected);
            return read_mismatch(
                query,
                revision,
                format!("a range returned {actual} instead of {expected}"),
            );
        }
        Ok((!next_key.is_empty()).then(|| next_key.to_vec()))
    }

    fn check_lease_keys(
        &self,
        query: &Query,
        lease: u64,
        keys: bool,
        reply: &Reply<'_>,
    ) -> Result<()> {
        let revision = reply.revision;
        let (header, records) =
            reply.body.split_first_chunk::<32>().context("a lease response without a header")?;
        let next_key_len =
            u32::from_le_bytes([header[28], header[29], header[30], header[31]]) as usize;
        let records = decode::parse_records(&records[..records.len() - next_key_len])?;

        let all_records = self.model.records_in(&[0], &[0], revision);
        let mut attached_records = all_records.iter().filter(|record| record.lease == lease);
        let keys_match = records
            .iter()
            .all(|record| attached_records.next().is_some_and(|other| record.key == other.key));
        if keys_match && (!keys || next_key_len > 0 || attached_records.next().is_none()) {
            return Ok(());
        }
        read_mismatch(
            query,
            revision,
            format!("a lease lists {} keys, which differ from its attached keys", records.len()),
        )
    }
}

fn read_mismatch<T>(query: &Query, revision: u64, detail: String) -> Result<T> {
    Err(anyhow!("12: at revision {revision} {detail}: {}", abbreviate(query)))
}

/// Decodes a write from the log, and returns it with the hash of the bytes that its client sent. A
/// `PUT` or an `UPDATE` is first converted back into the client's operation.
fn decode_write(&Command { envelope, payload }: &Command<'_>) -> Option<(u128, Write)> {
    let op = match envelope.kind {
        ops::PUT => PlainPut::parse(payload)?.to_op(),
        ops::UPDATE => GuardedPut::parse(payload)?.to_op(),
        _ => {
            return Some((
                hash128(payload),
                rkyv::deserialize::<Write, Failure>(Write::open(payload)?).ok()?,
            ));
        }
    };
    let write = Write { ops: vec![op] };
    Some((hash128(&write.encode()), write))
}

pub fn is_descending(range: &Range) -> bool {
    range.flags & ops::flag::DESCEND != 0 && range.sort == ops::Sort::Key
}

impl Session {
    /// Records the request number and returns true, unless it is a duplicate or lies `window` or
    /// more below the highest number.
    fn accept(&mut self, request: u64) -> bool {
        let last_request = self.slots.get(&(request % self.window)).copied().unwrap_or(0);
        let is_accepted = request > last_request && request + self.window > self.max_request;
        if is_accepted {
            self.slots.insert(request % self.window, request);
            self.max_request = self.max_request.max(request);
        }
        is_accepted
    }
}

impl ExpectedWrite {
    /// The total size in bytes of the replies to all operations of the write.
    fn reply_size(&self) -> usize {
        self.results.iter().map(|(result, _)| reply_size(result)).sum()
    }
}

/// The size of the reply to one operation, in bytes.
fn reply_size(result: &OpResult) -> usize {
    let record_size = |record: &Rc<ModelRecord>| {
        ops::RECORD_HEADER_BYTES + (record.key.len() + record.value.len()).next_multiple_of(8)
    };
    let body_size = match result {
        OpResult::Put(previous) => previous.as_ref().map_or(0, record_size),
        OpResult::Deleted { records, .. } => 8 + records.iter().map(record_size).sum::<usize>(),
        OpResult::Range { records, .. } => 16 + records.iter().map(record_size).sum::<usize>(),
        OpResult::Txn(_, steps) => steps.iter().map(reply_size).sum(),
        OpResult::Rejected(_) => 0,
        OpResult::Done => 16,
    };
    quorate_frames::reply::HEADER_BYTES + body_size
}

/// Like `abbreviate`, with the bytes escaped as ASCII.
pub fn abbreviate_bytes(bytes: &[u8]) -> String {
    abbreviate(&bytes.escape_ascii().to_string())
}

/// Formats a value with `Debug`, truncated to 300 characters.
pub fn abbreviate(value: &impl std::fmt::Debug) -> String {
    let mut text = format!("{value:?}");
    if let Some((index, _)) = text.char_indices().nth(300) {
        text.truncate(index);
        text.push_str(" ...");
    }
    text
}
