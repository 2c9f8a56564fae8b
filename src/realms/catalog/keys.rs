//! The key-value store, with flags and session locks.
//!
//! A key's `LockIndex` never decreases while the key exists, so key, index and session form a fencing token. Consul resets it on
//! every plain write.

use quorate_base::planted::{self, Bug};

use super::ops::{Found, Verb};
use super::records::{Entry, Id};
use super::tables::{KEY_MAX, Place};
use super::topics::{Notice, Topic};
use super::work::{Done, Step};
use super::{Catalog, numbered, refusals};

/// The size limit of the tombstone table, at two records each. Tombstones let a prefix's index reflect deletions.
const GRAVES: u64 = 2 * 4096;

/// The key of a tombstone.
pub(super) fn grave(key: &[u8], is_tree: bool) -> Vec<u8> {
    [if is_tree { b"t" } else { b"k" }, key].concat()
}

impl Catalog {
    pub(super) fn on_key(&mut self, verb: Verb, key: &[u8], asked: Entry<'_>, reports: bool) -> Done {
        if key.len() > KEY_MAX {
            return Err(refusals::key_too_long());
        }
        let old = self.state.entry(key);
        let modified = old.map(|old| old.modify);
        let done = match verb {
            Verb::Set => true,
            // Index 0 requires that the key does not exist.
            Verb::Cas => modified.unwrap_or(0) == asked.modify || planted::is(Bug::SwapBlindly),
            Verb::Lock => return self.lock(key, asked, reports),
            Verb::Unlock => {
                let holder = asked.session.ok_or("missing session")?;
                let is_held = old.is_some_and(|old| old.session == Some(holder));
                if is_held {
                    self.put_key(key, asked, None);
                    self.wrote(key, reports);
                }
                return Ok(is_held);
            }
            Verb::Delete => {
                self.remove_key(key, true);
                return Ok(true);
            }
            Verb::DeleteCas => {
                let is_it = modified == Some(asked.modify);
                if is_it {
                    self.remove_key(key, true);
                }
                return Ok(is_it || modified.is_none());
            }
            Verb::DeleteTree => {
                if self.state.entries(key, b"").next().is_some() {
                    self.change(Topic::Keys);
                    self.tell(Notice::Tree(key));
                    self.bury(key, true);
                    self.work.then(Step::Clear(key.to_vec()));
                }
                return Ok(true);
            }
            _ => return Ok(false), // `look` handles the read-only verbs.
        };
        if done {
            let holder = old.and_then(|old| old.session);
            self.put_key(key, asked, holder);
            self.wrote(key, reports);
        }
        Ok(done)
    }

    fn lock(&mut self, key: &[u8], asked: Entry<'_>, reports: bool) -> Done {
        let now = self.work.now;
        if numbered::get(self.state.table(Place::Delays), key).is_some_and(|until| until > now.0) {
            return if reports { Err(refusals::lock_delay(key)) } else { Ok(false) };
        }
        let session = asked.session.ok_or("missing session")?;
        if self.state.session(&session).is_none() && !planted::is(Bug::LockForTheDead) {
            return Err(refusals::invalid_session(&session));
        }
        let holder = self.state.entry(key).and_then(|old| old.session);
        if holder.is_some_and(|holder| holder != session) && !planted::is(Bug::LockOverOthers) {
            return Ok(false);
        }
        self.put_key(key, asked, Some(session));
        self.wrote(key, reports);
        Ok(true)
    }

    /// Writes a key, unless that would change nothing.
    fn put_key(&mut self, key: &[u8], asked: Entry<'_>, session: Option<Id>) {
        let index = self.work.index;
        let old = self.state.entry(key);
        let before = old.and_then(|old| old.session);
        let mut lock =
            old.map_or(asked.lock, |old| old.lock) + u64::from(session.is_some() && before.is_none());
        if planted::is(Bug::LockCountFalls) {
            lock = u64::from(session.is_some());
        }
        let create = self.work.created(old.map(|old| old.create));
        let new = Entry { create, modify: index, lock, session, ..asked };
        if old.is_some_and(|old| Entry { modify: old.modify, ..new } == old) {
            return;
        }
        let mut record = std::mem::take(&mut self.record);
        record.clear();
        new.write(&mut record);
        self.state.put(Place::Keys, key, &record);
        self.record = record;
        self.hold(key, before, session);
        self.change(Topic::Keys);
        self.tell(Notice::Key(key));
    }

    /// Updates the `Held` index when a key's lock holder changes.
    fn hold(&mut self, key: &[u8], before: Option<Id>, session: Option<Id>) {
        if before == session {
            return;
        }
        if let Some(before) = before {
            self.state.table_mut(Place::Held).remove(&[&before[..], key].concat());
        }
        if let Some(session) = session {
            self.state.put(Place::Held, &[&session[..], key].concat(), &[]);
        }
    }

    /// Deletes a key. With `buries`, also records a tombstone and wakes queries on the key.
    pub(super) fn remove_key(&mut self, key: &[u8], buries: bool) {
        let Some(old) = self.state.entry(key) else { return };
        let holder = old.session;
        self.state.table_mut(Place::Keys).remove(key);
        self.hold(key, holder, None);
        if buries {
            self.change(Topic::Keys);
            self.tell(Notice::Key(key));
            self.bury(key, false);
        }
    }

    /// Records a tombstone for a key or, with `is_tree`, for a prefix.
    fn bury(&mut self, key: &[u8], is_tree: bool) {
        let index = self.work.index;
        numbered::set(&mut self.state, Place::Graves, &grave(key, is_tree), index);
        let graves = self.state.table_mut(Place::Graves);
        if graves.len() > GRAVES
            && let Some((index, oldest)) = numbered::first(graves)
        {
            numbered::remove(graves, &oldest);
            self.state.forgotten = self.state.forgotten.max(index);
        }
    }

    /// Releases or deletes a key whose session has ended, and starts its lock delay.
    pub(super) fn let_go(&mut self, id: &Id, key: &[u8], delay: u64, deletes: bool) {
        if deletes {
            self.remove_key(key, true);
        } else if let Some(record) = self.state.table(Place::Keys).get(key).map(<[u8]>::to_vec)
            && let Some(old) = Entry::open(&record)
        {
            self.put_key(key, old, None);
        }
        self.state.table_mut(Place::Held).remove(&[&id[..], key].concat());
        if delay > 0 {
            let now = self.work.now.0;
            numbered::set(&mut self.state, Place::Delays, key, now.saturating_add(delay));
            let delays = self.state.table_mut(Place::Delays);
            // Remove up to two expired delays for each new one, so that they do not accumulate.
            for _ in 0..2 {
                match numbered::first(delays) {
                    Some((until, key)) if until <= now => numbered::remove(delays, &key),
                    _ => break,
                }
            }
        }
    }

    /// After a write, clears the key's TTL and adds the entry to a transaction's results.
    fn wrote(&mut self, key: &[u8], reports: bool) {
        if !self.state.table(Place::Fading).is_empty() {
            numbered::remove(self.state.table_mut(Place::Fading), key);
        }
        if reports && let Some(entry) = self.state.entry(key) {
            Found::Key(key, Entry { value: &[], ..entry }).write(&mut self.work.found);
        }
    }
}
