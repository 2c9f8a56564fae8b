//! The key-value store, with flags and session locks.
//!
//! A key's `LockIndex` never decreases while the key exists, so key, index and session form a
//! fencing token. In Consul, by contrast, every plain write resets the `LockIndex`.

use quorate_api::level::METER_LEVEL;
use quorate_tables::StoredValue;
use quorate_tables::access::AlwaysOk;

use super::dual_index::{self, tombstone_key};
use super::errors;
use super::execution::{Executor, OpOutcome, Step};
use super::ops::{OpResult, Verb};
use super::records::{Entry, Id};
use super::tables::{KEY_MAX, TableId};
use super::topics::{Notification, Topic};
use super::writer::NewValue;

/// The maximum number of records in the tombstone table, in which each tombstone takes two records.
/// A tombstone records the index at which a key was deleted, so that the index reported for a
/// prefix also grows when a key under it is deleted.
const TOMBSTONE_RECORDS_MAX: u64 = 2 * 4096;

/// The maximum size of the tombstone table, from `METER_LEVEL` on.
const TOMBSTONE_BYTES_MAX: u64 = 4 << 20;

impl Executor<'_> {
    pub(super) fn apply_key_op(
        &mut self,
        verb: Verb,
        key: &[u8],
        entry: Entry<'_>,
        is_txn: bool,
    ) -> OpOutcome {
        if key.len() > KEY_MAX {
            return Err(format!("a key has at most {KEY_MAX} bytes"));
        }
        let old_entry = self.key_head(key);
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
            Verb::DeleteTree if self.state.read().first_key(key).always_ok().is_none() => {}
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

    /// The entry of a key, without its value.
    fn key_head(&self, key: &[u8]) -> Option<Entry<'static>> {
        self.state.read().stored_entry(key).always_ok().map(|entry| entry.head)
    }

    fn lock(&mut self, key: &[u8], entry: Entry<'_>, is_txn: bool) -> OpOutcome {
        if self.is_lock_delayed(key) {
            if is_txn {
                return Err(format!(
                    "failed to lock key {} due to lock delay",
                    errors::quoted(key)
                ));
            }
            return Ok(false);
        }
        let session = entry.session.ok_or("missing session")?;
        if self.state.read().session(&session).is_none() {
            return Err(errors::invalid_session(&session));
        }
        let holder = self.key_head(key).and_then(|old| old.session);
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
        let state = self.state.read();
        let old_entry = state.stored_entry(key).always_ok();
        let old_head = old_entry.map(|old_entry| old_entry.head);
        let old_holder = old_head.and_then(|old_head| old_head.session);
        let lock_index = old_head.map_or(entry.lock_index, |old_head| old_head.lock_index)
            + u64::from(session.is_some() && old_holder.is_none());
        let create = self.execution.create_index_for(old_head.map(|old_head| old_head.create));
        let head =
            Entry { create, modify: self.execution.index, lock_index, session, ..entry.head() };

        let has_same_value = old_entry.is_some_and(|old_entry| {
            state
                .values()
                .value_equals(key, old_entry.value, entry.value, state.access())
                .always_ok()
        });
        let has_same_head = old_head.is_some_and(|old| Entry { modify: old.modify, ..head } == old);
        if has_same_value && has_same_head {
            return;
        }

        let old_value = old_entry.and_then(|old_entry| old_entry.value.large());
        let value = match old_value {
            Some(value) if has_same_value => NewValue::Unchanged(value),
            _ => NewValue::Bytes(entry.value),
        };
        self.state.put_entry(key, head, value, old_value);
        self.on_key_changed(key, old_holder, session);
    }

    /// Takes a key's lock from its holder. A large value is neither read nor written.
    fn unlock_key(&mut self, key: &[u8]) {
        let Some(old_entry) = self.state.read().stored_entry(key).always_ok() else { return };
        let Some(old_holder) = old_entry.head.session else { return };
        let head = Entry { modify: self.execution.index, session: None, ..old_entry.head };

        match old_entry.value {
            StoredValue::Large(value) => {
                self.state.put_entry(key, head, NewValue::Unchanged(value), Some(value))
            }
            StoredValue::Inline(bytes) => {
                let bytes = bytes.to_vec();
                self.state.put_entry(key, head, NewValue::Bytes(&bytes), None);
            }
        }
        self.on_key_changed(key, Some(old_holder), None);
    }

    fn on_key_changed(&mut self, key: &[u8], old_holder: Option<Id>, session: Option<Id>) {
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
            self.state.remove(TableId::SessionLocks, &[&old_holder[..], key].concat());
        }
        if let Some(session) = session {
            self.state.put(TableId::SessionLocks, &[&session[..], key].concat(), &[]);
        }
    }

    /// Deletes a key. With `with_tombstone`, also records a tombstone and wakes the blocking
    /// queries on the key.
    pub(super) fn remove_key(&mut self, key: &[u8], with_tombstone: bool) {
        let Some(old_entry) = self.state.read().stored_entry(key).always_ok() else { return };
        let holder = old_entry.head.session;
        let old_value = old_entry.value.large();

        self.state.remove_entry(key, old_value);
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
        self.state.set_number(TableId::Tombstones, &tombstone_key(key, is_tree), index);

        if self.state.table(TableId::Tombstones).len() > TOMBSTONE_RECORDS_MAX {
            self.reap_tombstone();
        }
        while self.execution.level >= METER_LEVEL
            && self.state.table(TableId::Tombstones).size_bytes() > TOMBSTONE_BYTES_MAX
            && self.reap_tombstone()
        {}
    }

    /// Discards the oldest tombstone. Returns false if there is none.
    fn reap_tombstone(&mut self) -> bool {
        let oldest = dual_index::first(self.state.table(TableId::Tombstones), self.meter);
        let Some((index, oldest_key)) = oldest else { return false };

        self.state.reaped_index = self.state.reaped_index.max(index);
        self.state.remove_number(TableId::Tombstones, &oldest_key).is_some()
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
        if delete_keys {
            self.remove_key(key, true);
        } else {
            self.unlock_key(key);
        }
        self.state.remove(TableId::SessionLocks, &[&id[..], key].concat());
        if lock_delay_ns > 0 {
            self.add_lock_delay(key, lock_delay_ns);
        }
    }

    /// Completes a successful write of a key: clears the key's TTL and, in a transaction, adds the
    /// entry to the results.
    fn on_key_written(&mut self, key: &[u8], is_txn: bool) {
        if !self.state.table(TableId::KeyTtls).is_empty() {
            self.state.remove_number(TableId::KeyTtls, key);
        }
        if is_txn && let Some(head) = self.key_head(key) {
            OpResult::Key(key, head).write(&mut self.execution.results);
        }
    }
}
