//! Builds and maintains the copy of another system's keys. Every command here is small enough for one turn.

use std::ops::Bound;

use quorate_base::planted::{self, Bug};
use quorate_base::{Nanos, work};
use quorate_state::Trail;

use super::auth::Users;
use super::changes::Past;
use super::lease::{Term, span};
use super::ops::{KEY_MAX, PutRef, Record, reply_flag};
use super::source::Proof;
use super::store::{ATTACHED, KEYS, LEASES, Store, opened};
use super::{Detail, Kv, SLICE_DELETES};
use crate::reply::Status;
use crate::{Effects, Stamp};

/// Appends a change for `Move::Load` or `Move::Follow`: `sub-revision u64 | record`.
pub fn put_change(past: &Past<'_>, out: &mut Vec<u8>) {
    let version = if past.is_deletion { 0 } else { past.record.version };
    out.extend_from_slice(&u64::from(past.revision.1).to_le_bytes());
    Record { modified: past.revision.0, version, ..past.record }.write(true, out);
}

/// Parses all changes first, so that a malformed command changes nothing.
pub(super) fn changes(mut bytes: &[u8]) -> Result<Vec<Past<'_>>, Status> {
    let mut all = Vec::new();
    while let Some((sub, rest)) = bytes.split_first_chunk() {
        bytes = rest;
        let record = Record::take(&mut bytes).filter(|record| (1..=KEY_MAX).contains(&record.key.len()));
        let record = record.ok_or(Status::Malformed)?;
        all.push(Past::of((record.modified, u64::from_le_bytes(*sub) as u32), record));
    }
    Ok(all)
}

impl Kv {
    /// Removes a slice of the keys and leases, and the history with the last slice. Returns `MORE` while data remains.
    pub(super) fn clear(&mut self, effects: &mut Effects) -> u16 {
        effects.work = work::TURN;
        let store = &mut self.store;
        let first = |table: usize| -> Vec<Vec<u8>> {
            store.tables[table]
                .ascend(Bound::Unbounded)
                .take(SLICE_DELETES)
                .map(|(key, _)| key.to_vec())
                .collect()
        };
        let [attached, leases] = [ATTACHED, LEASES].map(first);
        let had_keys = !store.tables[KEYS].is_empty();
        for _ in 0..SLICE_DELETES {
            let Some(key) = store.tables[KEYS].first_from(&[]).map(|(key, _)| key.to_vec()) else { break };
            store.forget(&key);
            store.tables[KEYS].trim_loans();
        }
        attached.iter().for_each(|key| _ = store.tables[ATTACHED].remove(key));
        for lease in leases.iter().filter_map(|lease| lease[..].try_into().ok()) {
            self.end_lease(u64::from_be_bytes(lease));
        }
        self.freeing = false;
        if had_keys || !(attached.is_empty() && leases.is_empty()) {
            return reply_flag::MORE;
        }
        let store = &mut self.store;
        store.freed = std::mem::take::<Trail>(&mut store.trail).end();
        store.trail.start_at(store.freed);
        (store.revision, store.compacted, store.past_bytes, self.source.partial) = (1, 0, 0, 0);
        0
    }

    /// Adds one version from a snapshot. Versions must arrive in the order of their revisions.
    pub(super) fn import(&mut self, past: &Past<'_>) {
        let record = &past.record;
        self.store.revision = self.store.revision.max(past.revision.0);
        let (before, lease) = if past.is_deletion {
            (self.store.delete(past.revision.0, record.key), 0)
        } else {
            let origin = Some((record.create, record.version));
            (self.store.put_as(past.revision, record.key, record.value, record.lease, origin), record.lease)
        };
        self.attach(record.key, before.map_or(0, |before| before.lease), lease);
    }

    pub(super) fn load(&mut self, bytes: &[u8], effects: &mut Effects) -> Result<(), Status> {
        let all = changes(bytes)?;
        all.iter().for_each(|past| self.import(past));
        effects.work = (4 * all.len() + self.moved()) * work::RECORD;
        Ok(())
    }

    /// Applies changes with their own numbers. A revision may span several commands, and becomes visible with the last one.
    pub(super) fn follow(
        &mut self,
        at: &Stamp,
        after: (u64, u32),
        bytes: &[u8],
        complete: u64,
        effects: &mut Effects,
    ) -> Result<(), Status> {
        let all = changes(bytes)?;
        let mut position = (self.store.revision, self.source.partial);
        let mut is_gapless = position == after;
        for past in &all {
            let (revision, sub) = past.revision;
            is_gapless &= (revision, sub) == (position.0 + 1, position.1)
                || position.1 > 0 && (revision, sub) == (position.0 + 2, 0);
            position = (revision.saturating_sub(1), sub + 1);
        }
        is_gapless &= complete == position.0 || position.1 > 0 && complete == position.0 + 1;
        if !is_gapless && !planted::is(Bug::FollowOverGap) {
            return Err(Status::Stale);
        }
        let mut run = self.begin_run();
        run.sub = self.source.partial;
        if run.sub > 0 && self.watched.get() != Detail::Nothing {
            super::write::begin_group(&mut run, effects);
            run.untold = true; // The first events of this revision were not kept.
        }
        for past in &all {
            let (Past { revision: (revision, sub), .. }, record) = (*past, past.record);
            if sub == 0 {
                self.commit(&mut run, effects);
                run = run.anew(0, self.store.revision);
            }
            let agrees = if past.is_deletion {
                self.delete_one(record.key, false, &mut run, effects);
                run.sub > sub
            } else {
                self.put(
                    &PutRef { key: record.key, value: record.value, lease: record.lease, flags: 0 },
                    &mut run,
                    effects,
                );
                let written = self.store.written();
                (written.create(), written.version()) == (record.create, record.version)
            };
            run.sub = sub + 1;
            if !agrees {
                let failure =
                    Some(format!("revision {revision} does not continue the copy's version of its key"));
                self.note_proof(Proof { revision, wall_ms: at.wall_ms, failure });
            }
        }
        self.source.partial = run.sub;
        if complete > self.store.revision {
            self.commit(&mut run, effects);
            self.source.partial = 0;
        } else if let Some(start) = run.group {
            effects.changes.truncate(start);
        }
        self.ended = run;
        effects.work = (4 * all.len() + self.moved()) * work::RECORD;
        self.free(2 * all.len(), 1);
        Ok(())
    }

    /// The keys of a removed lease stay: their deletions arrive as changes.
    pub(super) fn copy_leases(&mut self, all: &[(u64, u64)], now: Nanos, effects: &mut Effects) {
        effects.work = 2 * all.len() * work::RECORD;
        for &(lease, ttl_s) in all {
            self.end_lease(lease);
            if ttl_s > 0 {
                self.add_lease(lease, ttl_s, now);
            }
        }
    }

    pub(super) fn add_lease(&mut self, lease: u64, ttl_s: u64, now: Nanos) {
        Term { ttl_s, renewed: Nanos(0) }.put(lease, &mut self.store.tables[LEASES]);
        self.timers.set(lease, span(ttl_s), now);
    }

    pub(super) fn copy_users(
        &mut self,
        users: Users,
        secret: [u8; 32],
        effects: &mut Effects,
    ) -> Result<(), Status> {
        effects.work = work::TURN;
        self.auth.replace(users, secret)?;
        self.keep_auth();
        self.send_watchers_to_history(effects);
        Ok(())
    }
}

impl Store {
    /// Removes a key's record without a trace in the history.
    fn forget(&mut self, key: &[u8]) {
        if let Some(record) = self.tables[KEYS].get(key).filter(|record| opened(record).1.lives()) {
            self.live -= 1;
            self.live_bytes -= (key.len() + record.len()) as u64;
        }
        self.tables[KEYS].remove(key);
        self.deleted.remove(key);
    }
}
