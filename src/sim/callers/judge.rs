//! Replays the committed log on simple models, without slices, stages or snapshots, to compute the expected result of every write
//! and read.
//!
//! The judge takes each batch from the first node that applies it, so it is never behind a node that responds.

use std::collections::BTreeMap;
use std::rc::Rc;

use quorate_base::sum::hash128;
use quorate_base::{BootCount, Index, Nanos, NodeId, Origin};
use quorate_journal::{Batch, flag};
use quorate_realms::core;
use quorate_realms::kv::model::{Model, Out, Rec, heard};
use quorate_realms::kv::ops::{self, Guarded, Op, Query, Range, Write};
use quorate_realms::reply::{Reply, Status};
use quorate_realms::{Stamp, tree};
use quorate_state::{Command, RealmId};
use rkyv::rancor::Failure;

pub type Verdict<T = ()> = Result<T, String>;

/// The expected result of a write.
struct Outcome {
    write: Write,
    /// Each operation's result and the revision after it.
    outs: Vec<(Out, u64)>,
}

/// A session of exactly-once requests.
struct Session {
    window: u64,
    since: Nanos,
    ttl: Nanos,
    /// The last request in each slot of the window.
    places: BTreeMap<u64, u64>,
    high: u64,
}

pub struct Judge {
    next: Index,
    pub model: Model,
    pub tree: tree::model::Model,
    origins: BTreeMap<Origin, u64>,
    /// Each node's boot counts that have appeared in the log, with the current one last.
    lives: BTreeMap<NodeId, Vec<BootCount>>,
    sessions: BTreeMap<u64, Session>,
    /// The number of sessions opened so far.
    opened: u64,
    /// Results by command hash. Native clients send the same bytes twice only as a retry.
    outcomes: BTreeMap<u128, Vec<Outcome>>,
    /// How often etcd clients have sent each write. Their writes are not unique.
    pub sent: BTreeMap<u128, u64>,
    /// When each lease was granted and last renewed. The second time is 0 before the first renewal.
    leases: BTreeMap<u64, (Nanos, Nanos)>,
    /// The number of renewals of each lease, including ended leases.
    renewals: BTreeMap<u64, u64>,
    /// When the last epoch began, in cluster time.
    reign: Nanos,
    /// The number of expired leases and sessions.
    pub expired: u64,
}

impl Judge {
    pub fn new() -> Judge {
        Judge {
            next: Index(1),
            model: Model { remembers: true, level: 2, ..Model::new() },
            tree: tree::model::Model::default(),
            origins: BTreeMap::new(),
            lives: BTreeMap::new(),
            sessions: BTreeMap::new(),
            opened: 0,
            outcomes: BTreeMap::new(),
            sent: BTreeMap::new(),
            leases: BTreeMap::new(),
            renewals: BTreeMap::new(),
            reign: Nanos(0),
            expired: 0,
        }
    }

    /// Applies a batch to the models, unless another node has already supplied it.
    pub fn hear(&mut self, batch: &Batch) -> Verdict {
        let head = batch.head();
        if head.index < self.next {
            return Ok(());
        }
        if head.index > self.next {
            return Err(format!(
                "10: batch {} is applied, but no node has applied {}",
                head.index, self.next
            ));
        }
        self.next = head.index.next();
        if batch.has(flag::OPEN) {
            self.reign = head.ticks;
        }
        for command in Command::all(batch.body()) {
            if self.admits(&command) {
                match RealmId::from_byte(command.envelope.realm) {
                    Some(RealmId::Core) => self.on_core(head.ticks, &command)?,
                    Some(RealmId::Kv) => self.on_kv(head.ticks, &command)?,
                    Some(RealmId::Tree) => {
                        let (index, wall_ms, ticks) = (head.index, head.wall_ms, head.ticks);
                        self.on_tree(&Stamp { index, wall_ms, ticks, ..Stamp::default() }, &command)?;
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }

    /// Whether the command is applied. Its sequence number must be its origin's next, and no later boot of its node may have
    /// written.
    fn admits(&mut self, command: &Command<'_>) -> bool {
        let (origin, sequence) = (command.envelope.origin, command.envelope.sequence);
        if origin == Origin::default() {
            return true;
        }
        if let Some(last) = self.origins.get_mut(&origin) {
            let is_next = sequence == *last + 1;
            *last += u64::from(is_next);
            return is_next;
        }
        let lives = self.lives.entry(origin.node()).or_default();
        let is_now = lives.last() == Some(&origin.boot());
        if sequence != 1 || !is_now && lives.contains(&origin.boot()) {
            return false;
        }
        if !is_now {
            lives.push(origin.boot());
            self.origins.retain(|other, _| other.node() != origin.node());
        }
        self.origins.insert(origin, 1);
        true
    }

    fn on_core(&mut self, now: Nanos, command: &Command<'_>) -> Verdict {
        let payload = command.payload;
        let id = payload.try_into().map_or(0, u64::from_le_bytes);
        match command.envelope.kind {
            core::OPEN => {
                let Some(open) = core::Open::decode(payload) else { return Ok(()) };
                self.opened += 1;
                let ttl = Nanos::from_millis(open.ttl_ms.clamp(core::TTL_MS_MIN, core::TTL_MS_MAX).into());
                let window = open.window.clamp(1, core::WINDOW_MAX).into();
                let session = Session { window, since: now, ttl, places: BTreeMap::new(), high: 0 };
                self.sessions.insert(self.opened, session);
            }
            core::CLOSE => drop(self.sessions.remove(&id)),
            core::EXPIRE => {
                if let Some(session) = self.sessions.remove(&id) {
                    self.judge_end(&format!("session {id}"), session.since, session.ttl, now)?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn on_kv(&mut self, now: Nanos, command: &Command<'_>) -> Verdict {
        match command.envelope.kind {
            ops::WRITE | ops::UPDATE => self.on_write(now, command),
            ops::EXPIRE => {
                let (words, _) = command.payload.as_chunks::<8>();
                let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
                let (lease, seen) = (words.next().unwrap_or(0), words.next());
                let Some(ttl) = self.model.leases.get(&lease).copied() else { return Ok(()) };
                let (granted, renewed) = self.leases.get(&lease).copied().unwrap_or_default();
                if seen.is_some_and(|seen| seen != renewed.0) {
                    return Ok(()); // The lease was renewed after the expiry was proposed.
                }
                self.leases.remove(&lease);
                self.model.end_lease(lease);
                self.judge_end(
                    &format!("lease {lease}"),
                    granted.max(renewed),
                    Nanos(ttl * 1_000_000_000),
                    now,
                )
            }
            ops::RENEW => {
                for renewal in command.payload.as_chunks::<16>().0 {
                    let lease = renewal.first_chunk().map_or(0, |id| u64::from_le_bytes(*id));
                    if let Some(known) = self.leases.get_mut(&lease) {
                        known.1 = now;
                        *self.renewals.entry(lease).or_default() += 1;
                    }
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// How often the log has renewed a lease.
    pub fn renewals(&self, lease: u64) -> u64 {
        self.renewals.get(&lease).copied().unwrap_or(0)
    }

    fn on_tree(&mut self, at: &Stamp, command: &Command<'_>) -> Verdict {
        let before = match (command.envelope.kind, command.payload.try_into()) {
            (tree::ops::kind::EXPIRE_SESSION, Ok(id)) => {
                let id = u64::from_be_bytes(id);
                self.tree.sessions.get(&id).copied().map(|session| (id, session))
            }
            _ => None,
        };
        self.tree.apply(at, command);
        match before.filter(|(id, _)| !self.tree.sessions.contains_key(id)) {
            Some((id, session)) => {
                let span = Nanos::from_millis(session.timeout_ms.into());
                self.judge_end(&format!("ZooKeeper session {id:x}"), session.since, span, at.ticks)
            }
            None => Ok(()),
        }
    }

    /// Invariant 24: an expiry comes at least one TTL after both `since` and the start of the epoch, in cluster time.
    fn judge_end(&mut self, what: &str, since: Nanos, ttl: Nanos, now: Nanos) -> Verdict {
        self.expired += 1;
        let span = now.since(since.max(self.reign));
        match span < ttl {
            true => Err(format!(
                "24: {what} of {} ms ends {} ms after it, or the reign, began",
                ttl.as_millis(),
                span.as_millis()
            )),
            false => Ok(()),
        }
    }

    fn on_write(&mut self, now: Nanos, command: &Command<'_>) -> Verdict {
        let (session, request) = (command.envelope.session, command.envelope.request);
        if session != 0 && request != 0 {
            let known = self.sessions.get_mut(&session);
            if !known.is_some_and(|known| known.takes(request)) {
                return Ok(());
            }
        }
        if command.envelope.refused > 0 {
            return Ok(()); // Rejected for lack of disk space. Only the session records the request.
        }
        let (payload, write) = written(command).ok_or("a write in the log that does not parse")?;
        let mut outs = Vec::with_capacity(write.ops.len());
        for op in &write.ops {
            let out = self.model.apply(op);
            match (op, &out) {
                (Op::Grant(grant), Out::Done) => drop(self.leases.insert(grant.lease, (now, Nanos(0)))),
                (Op::Revoke { lease }, Out::Deleted { .. }) => drop(self.leases.remove(lease)),
                _ => {}
            }
            outs.push((out, self.model.revision));
        }
        // The leader's compactions and the etcd door's lock writes come from the server, and may be identical.
        if command.envelope.origin == Origin::default()
            || command.payload.windows(5).any(|part| part == b"lock/")
        {
            return Ok(());
        }
        let outcomes = self.outcomes.entry(payload).or_default();
        outcomes.push(Outcome { write, outs });
        match outcomes.len() as u64 > self.sent.get(&payload).copied().unwrap_or(1) {
            true => Err(format!("11: a write is in the log twice, of session {session}, request {request}")),
            false => Ok(()),
        }
    }

    /// Whether the log contains the write with this hash.
    pub fn has_carried_out(&self, payload: u128) -> bool {
        self.outcomes.contains_key(&payload)
    }

    pub fn has_refused(&self, payload: u128) -> bool {
        let is_refusal = |outcome: &Outcome| matches!(outcome.outs[..], [(Out::Refused(_), _)]);
        self.outcomes.get(&payload).is_some_and(|outcomes| outcomes.iter().any(is_refusal))
    }

    /// Invariant 29: a lock is granted to the oldest remaining waiter.
    pub fn judge_lock(&self, key: &[u8], revision: u64) -> Verdict {
        let name = &key[..key.iter().position(|byte| *byte == b'/').map_or(key.len(), |at| at + 1)];
        let end = [&name[..name.len() - 1], b"0"].concat();
        let holder = self.model.span(name, &end, revision).into_iter().min_by_key(|rec| rec.create);
        match holder {
            Some(holder) if holder.key == key || revision < self.model.compacted => Ok(()),
            holder => Err(format!(
                "29: {} has the lock at revision {revision}, it is {}'s",
                key.escape_ascii(),
                short(&holder)
            )),
        }
    }

    /// Checks the response to an etcd write. It must match the result of one of the identical writes in the log.
    pub fn judge_response(&self, payload: u128, revision: u64, heard: &Out) -> Verdict {
        let outcomes = self.outcomes.get(&payload).map_or(&[][..], Vec::as_slice);
        if outcomes.iter().any(|outcome| *outcome.outs == [(heard.clone(), revision)]) {
            return Ok(());
        }
        let all: Vec<_> = outcomes.iter().map(|outcome| (&outcome.write, &outcome.outs)).collect();
        let number = if all.is_empty() { 5 } else { 12 };
        Err(format!(
            "{number}: a write is answered {} at revision {revision}; by the log: {}",
            short(heard),
            short(&all)
        ))
    }

    /// Checks the response to a native write. Returns the revision that it shows, or `None` if the session has ended.
    pub fn judge_write(
        &self,
        payload: u128,
        session: u64,
        resent: bool,
        body: &[u8],
    ) -> Verdict<Option<u64>> {
        let mut rest = body;
        let mut reply = || Reply::take(&mut rest);
        let Some([outcome, ..]) = self.outcomes.get(&payload).map(Vec::as_slice) else {
            return match reply().map(|reply| reply.status) {
                Some(Status::SessionGone) if self.is_over(session) => Ok(None),
                Some(Status::DiskFull) => Ok(Some(0)),
                status => Err(format!("5: a write is answered {status:?}, and the log does not have it")),
            };
        };
        let mut shown = 0;
        for (at, (op, (out, revision))) in outcome.write.ops.iter().zip(&outcome.outs).enumerate() {
            let reply = reply().ok_or("11: fewer replies than operations")?;
            match reply.status {
                // The write was applied, but its retry arrived after the session had ended.
                Status::SessionGone if resent && self.is_over(session) => return Ok(None),
                Status::ResultLost if resent && outcome.size() > core::RESULT_MAX => return Ok(Some(0)),
                _ => {}
            }
            let (heard, at_revision) = heard::operation(op, &reply)?;
            if !heard.agrees(out) || at_revision != *revision {
                return Err(format!(
                    "12: operation {at} is answered {} at revision {at_revision}; by the log it is {} at {revision}: {}",
                    short(&heard),
                    short(out),
                    short(op)
                ));
            }
            shown = at_revision;
        }
        if rest.is_empty() { Ok(Some(shown)) } else { Err("11: more replies than operations".into()) }
    }

    fn is_over(&self, session: u64) -> bool {
        session != 0 && session <= self.opened && !self.sessions.contains_key(&session)
    }

    pub fn has_session(&self, session: u64) -> bool {
        (1..=self.opened).contains(&session)
    }

    /// Checks the response to a read. Returns its revision and, for a truncated range, the key at which to continue.
    pub fn judge_read(&self, query: &Query, body: &[u8]) -> Verdict<(u64, Option<Vec<u8>>)> {
        let reply = Reply::take(&mut &body[..]).ok_or("a malformed answer")?;
        let revision = reply.revision;
        if revision > self.model.revision {
            return Err(format!("12: a read shows revision {revision}, the log has {}", self.model.revision));
        }
        let wrong = |what: String| Err(format!("12: at revision {revision} {what}: {}", short(query)));
        match (query, reply.status) {
            (Query::Range(want), Status::Ok) => {
                let (heard, next) = heard::range(&reply)?;
                let mut part = want.clone();
                part.revision = if want.revision == 0 { revision } else { want.revision };
                if !next.is_empty() {
                    let side = if goes_down(want) { &mut part.key } else { &mut part.end };
                    *side = next.to_vec();
                }
                let mut expected = self.model.range(&part);
                if let (Out::Range { whole, .. }, false) = (&mut expected, next.is_empty()) {
                    *whole = false;
                }
                if heard != expected {
                    return wrong(format!("a range shows {}, and not {}", short(&heard), short(&expected)));
                }
                Ok((revision, (!next.is_empty()).then(|| next.to_vec())))
            }
            (Query::Range(want), Status::Compacted) if want.revision < self.model.compacted => {
                Ok((revision, None))
            }
            (Query::Range(want), Status::FutureRevision) if want.revision > revision => Ok((revision, None)),
            (Query::Lease { lease, keys, .. }, Status::Ok) => {
                let (head, records) =
                    reply.body.split_first_chunk::<32>().ok_or("a lease without its head")?;
                let next = u32::from_le_bytes([head[28], head[29], head[30], head[31]]) as usize;
                let records = heard::recs(&records[..records.len() - next])?;
                let all = self.model.span(&[0], &[0], revision);
                let mut held = all.iter().filter(|rec| rec.lease == *lease);
                let same = records.iter().all(|rec| held.next().is_some_and(|held| rec.key == held.key));
                match same && (!keys || next > 0 || held.next().is_none()) {
                    true => Ok((revision, None)),
                    false => wrong(format!("a lease has {} keys that are not its own", records.len())),
                }
            }
            // Clients query only leases whose grant was answered, so a missing lease must have ended.
            (Query::Lease { lease, .. }, Status::LeaseNotFound) if !self.model.leases.contains_key(lease) => {
                Ok((revision, None))
            }
            (Query::Leases { .. } | Query::Totals, Status::Ok) => Ok((revision, None)),
            (_, status) => wrong(format!("the answer is {status:?}")),
        }
    }
}

/// Decodes a write from the log, with the hash of the bytes that its client sent. A guarded put was sent as a transaction.
fn written(command: &Command<'_>) -> Option<(u128, Write)> {
    if command.envelope.kind == ops::UPDATE {
        let write = Write { ops: vec![Guarded::open(command.payload)?.to_op()] };
        return Some((hash128(&write.encode()), write));
    }
    let write = rkyv::deserialize::<Write, Failure>(Write::open(command.payload)?).ok()?;
    Some((hash128(command.payload), write))
}

fn goes_down(want: &Range) -> bool {
    want.flags & ops::flag::DESCEND != 0 && want.sort == ops::Sort::Key
}

impl Session {
    /// Records the request and returns true if it is new and not older than the window.
    fn takes(&mut self, request: u64) -> bool {
        let last = self.places.get(&(request % self.window)).copied().unwrap_or(0);
        let takes = request > last && request + self.window > self.high;
        if takes {
            self.places.insert(request % self.window, request);
            self.high = self.high.max(request);
        }
        takes
    }
}

impl Outcome {
    /// The size of the reply in bytes.
    fn size(&self) -> usize {
        self.outs.iter().map(|(out, _)| size(out)).sum()
    }
}

fn size(out: &Out) -> usize {
    let rec = |rec: &Rc<Rec>| ops::RECORD + (rec.key.len() + rec.value.len()).next_multiple_of(8);
    let head = quorate_realms::reply::HEAD;
    head + match out {
        Out::Put(before) => before.as_ref().map_or(0, rec),
        Out::Deleted { records, .. } => 8 + records.iter().map(rec).sum::<usize>(),
        Out::Range { records, .. } => 16 + records.iter().map(rec).sum::<usize>(),
        Out::Txn(_, steps) => steps.iter().map(size).sum(),
        Out::Refused(_) => 0,
        Out::Done => 16,
    }
}

/// Formats a value with `Debug`, truncated to 300 characters.
pub fn short(what: &impl std::fmt::Debug) -> String {
    let mut text = format!("{what:?}");
    if let Some((at, _)) = text.char_indices().nth(300) {
        text.truncate(at);
        text.push_str(" ...");
    }
    text
}
