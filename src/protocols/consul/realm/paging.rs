//! Handles keys that are evicted or lost. All other tables of the realm stay in memory.

use quorate_api::loss::{KeyRange, Loss, LostRange, REVISION_JUMP};
use quorate_api::{AddedData, RealmSpec};
use quorate_base::meter::Meter;

use quorate_tables::access::{Access, AlwaysOk, Cursor, Fallible, ReadError};
use quorate_tables::large_values::INLINE_VALUE_MAX;
use quorate_tables::{Command, PrefetchSet, StoredValue};

use super::dual_index;
use super::execution::{Executor, Step, session_timer_id};
use super::fields::FieldReader;
use super::limits::{TREE_STEP_BYTES, TREE_STEP_KEYS};
use super::reader::Reader;
use super::state::State;

use super::ops::{self, Op, Verb};
use super::records::{Id, StoredEntry};
use super::tables::{TableId, VALUES};
use super::topics::Topic;

fn operations<'a>(command: &Command<'a>) -> impl Iterator<Item = Op<'a>> {
    let mut fields = FieldReader(command.payload);
    let is_write = command.envelope.kind == ops::WRITE && ops::take_header(&mut fields).is_some();
    std::iter::from_fn(move || is_write.then(|| Op::take(&mut fields))?)
}

pub(super) fn added_data(command: &Command<'_>) -> AddedData {
    let is_short_unlocked_key = |op: Op<'_>| match op {
        Op::Key(verb, key, _) => verb != Verb::Lock && key.len() <= RealmSpec::SHORT_KEY_MAX,
        _ => false,
    };

    if command.envelope.kind != ops::WRITE {
        AddedData::Unevictable
    } else if operations(command).all(|op| op.adds_negligible_data()) {
        AddedData::Negligible
    } else {
        AddedData::evictable_if(operations(command).all(is_short_unlocked_key))
    }
}

pub(super) fn is_blocked_by(command: &Command<'_>, loss: &Loss) -> bool {
    let is_owner = |id: &Id| loss.owners.contains(&session_timer_id(id));

    // The insertion of a large value reads the adjacent one.
    let [_, table] = loss.range.table;
    let may_read_neighbour = |key: &[u8], value: &[u8]| {
        usize::from(table) == VALUES.position()
            && value.len() > INLINE_VALUE_MAX
            && loss.neighbourhood.contains(key)
    };

    match command.envelope.kind {
        ops::EXPIRE => command.payload.first_chunk().is_some_and(is_owner),
        ops::EXPIRE_KEYS => loss.blocks_cleanup,
        _ => operations(command).any(|op| match op {
            Op::Key(Verb::GetTree | Verb::DeleteTree, prefix, _) => {
                loss.neighbourhood.overlaps_prefix(prefix)
            }
            Op::Key(_, key, entry) => {
                loss.range.keys.contains(key) || may_read_neighbour(key, entry.value)
            }
            Op::DestroySession(id) => is_owner(&id),
            _ => false,
        }),
    }
}

impl Executor<'_> {
    /// Whether the next key of a step is in a leaf that is being repaired. The leaves of a running
    /// command are not prefetched.
    pub(super) fn awaits_repair(&self, step: &Step) -> bool {
        self.meets_repair(|state| state.try_step_reads(step))
    }

    /// Like `awaits_repair`, for the reads of an operation.
    pub(super) fn op_awaits_repair(&self, op: &Op<'_>) -> bool {
        self.meets_repair(|state| state.try_op_reads(op))
    }

    fn meets_repair(&self, reads: impl FnOnce(Reader<'_>) -> Result<(), ReadError>) -> bool {
        let trial = |access: Fallible<'_>| reads(self.state.read_with(&access));
        self.state.has_evicted_leaves() && self.state.read().access().awaits_repair(trial)
    }
}

impl Reader<'_> {
    fn try_step_reads(self, step: &Step) -> Result<(), ReadError> {
        match step {
            Step::ReadTree(tree) => self.try_tree_reads(tree.position()),
            Step::DeleteTree(prefix) => self.first_key(prefix).map(drop),
            Step::ReleaseLocks { id, .. } => {
                let lock = self.first_key_with_prefix(TableId::SessionLocks, id);
                let Some(key) = lock.as_ref().map(|lock| &lock[id.len()..]) else { return Ok(()) };
                match self.stored_entry(key)?.map(|entry| entry.value) {
                    Some(StoredValue::Inline(value)) => self.try_insertion(key, value),
                    _ => Ok(()),
                }
            }
            Step::ExpireKeys => {
                let first = dual_index::first(self.table(TableId::KeyTtls), self.meter());
                first.map_or(Ok(()), |(_, key)| self.stored_entry(&key).map(drop))
            }
            _ => Ok(()),
        }
    }

    /// Reads at least the keys that one step of a `get-tree` reads.
    fn try_tree_reads(self, (prefix, from): (&[u8], &[u8])) -> Result<(), ReadError> {
        let mut entries = self.entries(prefix, from)?;
        let mut step_bytes = 0;
        for _ in 0..TREE_STEP_KEYS {
            let Some((key, entry)) = entries.try_next()? else { break };
            step_bytes += key.len() + self.load(&key, entry)?.value.len();
            if step_bytes >= TREE_STEP_BYTES {
                break;
            }
        }
        Ok(())
    }

    fn try_op_reads(self, op: &Op<'_>) -> Result<(), ReadError> {
        let Op::Key(verb, key, requested) = *op else { return Ok(()) };
        if verb == Verb::DeleteTree {
            // Try both ends, so that their repairs run in parallel.
            return self.first_key(key).and(self.keys().count_prefix(key, self.access())).map(drop);
        }

        match self.stored_entry(key)? {
            Some(entry) if matches!(verb, Verb::Get | Verb::GetOrEmpty) => {
                self.load(key, entry).map(drop)
            }
            Some(StoredEntry { value: value @ StoredValue::Large(_), .. }) => {
                self.values().value_equals(key, value, requested.value, self.access()).map(drop)
            }
            _ => self.try_insertion(key, requested.value),
        }
    }

    /// Reads the leaf beside which `value` would be stored, if it is large.
    fn try_insertion(self, key: &[u8], value: &[u8]) -> Result<(), ReadError> {
        if value.len() > INLINE_VALUE_MAX {
            self.values().get(key, self.access())?;
        }
        Ok(())
    }
}

impl State {
    fn read_with<'a>(&'a self, access: &'a Fallible<'_>) -> Reader<'a> {
        Reader::new(self, access.meter(), *access)
    }

    /// Requests the leaves of the keys that a command names, and of the large values that it needs.
    pub(super) fn request_leaves(
        &self,
        command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) {
        for op in operations(command) {
            let Op::Key(verb, key, requested) = op else { continue };
            self.keys().prefetcher(prefetch).add_key(key);

            let is_get = matches!(verb, Verb::Get | Verb::GetOrEmpty);
            if (is_get || requested.value.len() > INLINE_VALUE_MAX)
                && self.values().evicted_count() > 0
                && let Some((record, _)) = self.keys().get_resident(key, meter)
            {
                // Only a read of a large value, and the first large value of a key, need a leaf.
                let old_value =
                    record.and_then(StoredEntry::open).and_then(|old| old.value.large());
                if old_value.is_some() == is_get {
                    self.values().prefetcher(prefetch).add_key(key);
                }
            }
        }
    }

    /// The timer ids of the sessions that lock a key in this range.
    pub(super) fn sessions_in(&self, keys: &KeyRange, meter: &Meter) -> Vec<u64> {
        let mut ids = Vec::new();
        let add_holder = |lock: &[u8], _: &[u8]| {
            let holder = lock.split_first_chunk().filter(|(_, key)| keys.contains(key));
            ids.extend(holder.map(|(id, _)| session_timer_id(id)));
        };

        let access = self.read_fully(meter).access();
        self.table(TableId::SessionLocks).for_each_record(access, add_holder).always_ok();
        ids
    }

    pub(super) fn has_ttl_in(&self, keys: &KeyRange, meter: &Meter) -> bool {
        let access = self.read_fully(meter).access();
        let expiries = dual_index::entries_after(self.table(TableId::KeyTtls), 0, access);
        expiries.always_ok().into_items().any(|(_, key)| keys.contains(&key))
    }

    pub(super) fn remove_locks(&mut self, ranges: &[LostRange], meter: &Meter) {
        let locks = self.table_mut(TableId::SessionLocks);
        let access = locks.required(meter);
        let old_locks = locks.view();

        let remove_if_lost = |lock: &[u8], _: &[u8]| {
            if ranges.iter().any(|range| range.keys.contains(&lock[size_of::<Id>()..])) {
                locks.remove(lock, meter);
            }
        };
        old_locks.for_each_record(access, remove_if_lost).always_ok();
    }

    /// Raises the index of every prefix, because the dropped keys have no tombstones.
    pub(super) fn raise_key_indexes(&mut self) {
        self.index += REVISION_JUMP;
        self.topic_indexes[Topic::Keys as usize] = self.index;
        self.reaped_index = self.index;
    }
}
