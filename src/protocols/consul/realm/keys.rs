//! The key-value store, with flags and session locks.
//!
//! A key's `LockIndex` never decreases while the key exists, so key, index and session form a
//! fencing token. In Consul, by contrast, every plain write resets the `LockIndex`.

use quorate_tables::access::AlwaysOk;

use super::execution::{OpOutcome, Step};
use super::ops::{OpResult, Verb};
use super::records::{Entry, Id};
use super::tables::{KEY_MAX, TableId};
use super::topics::{Notification, Topic};
use super::{Catalog, dual_index, errors};

/// The maximum number of records in the tombstone table, in which each tombstone takes two records.
/// A tombstone records the index at which a key was deleted, so that the index reported for a
/// prefix also grows when a key under it is deleted.
const TOMBSTONE_RECORDS_MAX: u64 = 2 * 4096;

/// Returns the key under which the tombstone table records the deletion of `key`. With `is_tree`,
/// `key` is a deleted prefix.
pub(super) fn tombstone_key(key: &[u8], is_tree: bool) -> Vec<u8> {
    [if is_tree { b"t" } else { b"k" }, key].concat()
}

impl Catalog {
    pub(super) fn apply_key_op(
        &mut self,
        verb: Verb,
        key: &[u8],
        entry: Entry<'_>,
        is_txn: bool,
    ) -> OpOutcome {
        let access = self.state.required();
        if key.len() > KEY_MAX {
            return Err(format!("a key has at most {KEY_MAX} bytes"));
        }
        let old_entry = self.state.entry(key, access).always_ok();
        let modify_index = old_entry.map(|old_entry| old_entry.modify);
        match verb {
            Verb::Set | Verb::Cas => {
                // For `Cas`, index 0 requires that the key does not exist.
                let is_match = modify_index.unwrap_or(0) == entry.modify;
                if verb == Verb::Cas && !is_match {
                    return Ok(false);
                }
                self.put_key(key, entry, old_entry.and_then(|old_entry| old_entry.session));
                self.on_key_written(key, is_txn);
            }
            Verb::Lock => return self.lock(key, entry, is_txn),
            Verb::Unlock => {
                let holder = entry.session.ok_or("missing session")?;
                if old_entry.and_then(|old_entry| old_entry.session) != Some(holder) {
                    return Ok(false);
                }
                self.put_key(key, entry, None);
                self.on_key_written(key, is_txn);
            }
            Verb::DeleteCas if modify_index.is_some_and(|index| index != entry.modify) => {
                return Ok(false);
            }
            Verb::Delete | Verb::DeleteCas => self.remove_key(key, true),
            Verb::DeleteTree if self.state.first_key(key, access).always_ok().is_none() => {}
            Verb::DeleteTree => {
                self.mark_changed(Topic::Keys);
                self.notify(Notification::Tree(key));
                self.add_tombstone(key, true);
                self.execution.push_step(Step::DeleteTree(key.to_vec()));
            }
            _ => return Ok(false), // `execute_read` handles the read-only verbs.
        }
        Ok(true)
    }

    fn lock(&mut self, key: &[u8], entry: Entry<'_>, is_txn: bool) -> OpOutcome {
        let access = self.state.required();
        let now = self.execution.now;
        if dual_index::get(self.state.table(TableId::LockDelays), key)
            .is_some_and(|deadline| deadline > now.0)
        {
            if is_txn {
                return Err(format!(
                    "failed to lock key {} due to lock delay",
                    errors::quoted(key)
                ));
            }
            return Ok(false);
        }
        let session = entry.session.ok_or("missing session")?;
        if self.state.session(&session).is_none() {
            return Err(errors::invalid_session(&session));
        }
        let holder = self.state.entry(key, access).always_ok().and_then(|old| old.session);
        if holder.is_some_and(|holder| holder != session) {
            return Ok(false);
        }
        self.put_key(key, entry, Some(session));
        self.on_key_written(key, is_txn);
        Ok(true)
    }

    /// Writes a key with the value and flags of `entry`, and with `session` as its lock holder.
    /// Does nothing if the key would not change.
    fn put_key(&mut self, key: &[u8], entry: Entry<'_>, session: Option<Id>) {
        let access = self.state.required();
        let index = self.execution.index;
        let old_entry = self.state.entry(key, access).always_ok();
        let old_holder = old_entry.and_then(|old_entry| old_entry.session);
        let lock_index = old_entry.map_or(entry.lock_index, |old_entry| old_entry.lock_index)
            + u64::from(session.is_some() && old_holder.is_none());
        let create = self.execution.create_index_for(old_entry.map(|old_entry| old_entry.create));
        let new_entry = Entry { create, modify: index, lock_index, session, ..entry };
        if old_entry
            .is_some_and(|old_entry| Entry { modify: old_entry.modify, ..new_entry } == old_entry)
        {
            return;
        }
        let mut record = std::mem::take(&mut self.record_buf);
        record.clear();
        new_entry.write(&mut record);
        self.state.put_entry(key, &record);
        self.record_buf = record;
        self.update_lock_holder(key, old_holder, session);
        self.mark_changed(Topic::Keys);
        self.notify(Notification::Key(key));
    }

    /// Updates the `SessionLocks` index when a key's lock holder changes.
    fn update_lock_holder(&mut self, key: &[u8], old_holder: Option<Id>, session: Option<Id>) {
        if old_holder == session {
            return;
        }
        if let Some(old_holder) = old_holder {
            self.state.table_mut(TableId::SessionLocks).remove(&[&old_holder[..], key].concat());
        }
        if let Some(session) = session {
            self.state.put(TableId::SessionLocks, &[&session[..], key].concat(), &[]);
        }
    }

    /// Deletes a key. With `with_tombstone`, also records a tombstone and wakes the blocking
    /// queries on the key.
    pub(super) fn remove_key(&mut self, key: &[u8], with_tombstone: bool) {
        let access = self.state.required();
        let Some(old_entry) = self.state.entry(key, access).always_ok() else { return };
        let holder = old_entry.session;
        self.state.keys_mut().remove(key);
        self.update_lock_holder(key, holder, None);
        if with_tombstone {
            self.mark_changed(Topic::Keys);
            self.notify(Notification::Key(key));
            self.add_tombstone(key, false);
        }
    }

    /// Records a tombstone for a key or, with `is_tree`, for a prefix.
    fn add_tombstone(&mut self, key: &[u8], is_tree: bool) {
        let index = self.execution.index;
        dual_index::set(&mut self.state, TableId::Tombstones, &tombstone_key(key, is_tree), index);
        let tombstones = self.state.table_mut(TableId::Tombstones);
        if tombstones.len() > TOMBSTONE_RECORDS_MAX
            && let Some((index, oldest_key)) = dual_index::first(tombstones)
        {
            dual_index::remove(tombstones, &oldest_key);
            self.state.reaped_index = self.state.reaped_index.max(index);
        }
    }

    /// Releases or deletes a key whose session `id` has ended. The key cannot be locked again for
    /// `lock_delay_ns` nanoseconds.
    pub(super) fn release_lock(
        &mut self,
        id: &Id,
        key: &[u8],
        lock_delay_ns: u64,
        delete_keys: bool,
    ) {
        let access = self.state.required();
        if delete_keys {
            self.remove_key(key, true);
        } else if let Some(record) =
            self.state.keys().get(key, access).always_ok().map(<[u8]>::to_vec)
            && let Some(old_entry) = Entry::open(&record)
        {
            self.put_key(key, old_entry, None);
        }
        self.state.table_mut(TableId::SessionLocks).remove(&[&id[..], key].concat());
        if lock_delay_ns > 0 {
            let now = self.execution.now.0;
            dual_index::set(
                &mut self.state,
                TableId::LockDelays,
                key,
                now.saturating_add(lock_delay_ns),
            );
            let delays = self.state.table_mut(TableId::LockDelays);
            // Remove up to two expired delays whenever a delay is added, so that expired delays do
            // not accumulate.
            for _ in 0..2 {
                match dual_index::first(delays) {
                    Some((deadline, key)) if deadline <= now => dual_index::remove(delays, &key),
                    _ => break,
                }
            }
        }
    }

    /// Completes a successful write of a key: clears the key's TTL and, in a transaction, adds the
    /// entry to the results.
    fn on_key_written(&mut self, key: &[u8], is_txn: bool) {
        let access = self.state.required();
        if !self.state.table(TableId::KeyTtls).is_empty() {
            dual_index::remove(self.state.table_mut(TableId::KeyTtls), key);
        }
        if is_txn && let Some(entry) = self.state.entry(key, access).always_ok() {
            OpResult::Key(key, Entry { value: &[], ..entry }).write(&mut self.execution.results);
        }
    }
}
