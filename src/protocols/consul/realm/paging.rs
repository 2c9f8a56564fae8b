//! Handles keys that are evicted or lost. All other tables of the realm stay in memory.

use std::ops::Bound;

use quorate_api::loss::{KeyRange, Loss, LostRange, REVISION_JUMP};
use quorate_tables::Command;
use quorate_tables::access::{Access, Cursor, Fallible, ReadError, Required};

use super::execution::{Step, session_timer_id};
use super::fields::FieldReader;
use super::limits::TREE_KEYS_MAX;
use super::ops::{self, Op, Verb};
use super::records::Id;
use super::tables::TableId;
use super::topics::Topic;
use super::{Catalog, State, dual_index};

fn operations<'a>(command: &Command<'a>) -> impl Iterator<Item = Op<'a>> {
    let mut fields = FieldReader(command.payload);
    let is_write = command.envelope.kind == ops::WRITE && ops::take_header(&mut fields).is_some();
    std::iter::from_fn(move || is_write.then(|| Op::take(&mut fields))?)
}

/// The keys and prefixes that a command names.
pub(super) fn named_keys<'a>(command: &Command<'a>) -> impl Iterator<Item = &'a [u8]> {
    operations(command).filter_map(|op| if let Op::Key(_, key, _) = op { Some(key) } else { None })
}

pub(super) fn is_blocked_by(command: &Command<'_>, loss: &Loss) -> bool {
    let is_owner = |id: &Id| loss.owners.contains(&session_timer_id(id));
    match command.envelope.kind {
        ops::EXPIRE => command.payload.first_chunk().is_some_and(is_owner),
        ops::EXPIRE_KEYS => loss.blocks_cleanup,
        _ => operations(command).any(|op| match op {
            Op::Key(Verb::GetTree | Verb::DeleteTree, prefix, _) => {
                loss.neighbourhood.overlaps_prefix(prefix)
            }
            Op::Key(_, key, _) => loss.range.keys.contains(key),
            Op::DestroySession(id) => is_owner(&id),
            _ => false,
        }),
    }
}

impl State {
    /// Runs one step of a query that may need evicted keys. Their leaves are freed when it ends.
    pub fn read_step<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        if self.keys().evicted_count() == 0 { read(self) } else { read(&self.view()) }
    }

    /// See `Table::should_pause`.
    pub fn should_pause(&self) -> bool {
        self.keys().should_pause()
    }
}

impl Catalog {
    /// Whether the next key of a step is in a leaf that is being repaired. The leaves of a running
    /// command are not prefetched.
    pub(super) fn awaits_repair(&self, step: &Step, access: Required) -> bool {
        self.state.keys().evicted_count() > 0
            && access.awaits_repair(|access| self.try_step_reads(step, access))
    }

    fn try_step_reads(&self, step: &Step, access: Fallible) -> Result<(), ReadError> {
        let keys = self.state.keys();
        let next_key = match step {
            Step::DeleteTree(prefix) => return keys.first_from(prefix, access).map(drop),
            Step::ReleaseLocks { id, .. } => {
                let lock = self.first_key_with_prefix(TableId::SessionLocks, id);
                lock.map(|lock| lock[id.len()..].to_vec())
            }
            Step::ExpireKeys => {
                dual_index::first(self.state.table(TableId::KeyTtls)).map(|(_, key)| key)
            }
            _ => None,
        };
        next_key.map_or(Ok(()), |key| keys.get(&key, access).map(drop))
    }

    /// Like `awaits_repair`, for the reads of an operation.
    pub(super) fn op_awaits_repair(&self, op: &Op<'_>, access: Required) -> bool {
        self.state.keys().evicted_count() > 0
            && access.awaits_repair(|access| self.try_op_reads(op, access))
    }

    fn try_op_reads(&self, op: &Op<'_>, access: Fallible) -> Result<(), ReadError> {
        let keys = self.state.keys();
        match *op {
            Op::Key(Verb::DeleteTree, prefix, _) => {
                // Try both ends, so that their repairs run in parallel.
                keys.first_from(prefix, access).and(keys.count_prefix(prefix, access))?;
            }
            Op::Key(Verb::GetTree, prefix, _) => {
                let mut records = keys.ascend(Bound::Included(prefix), access)?;
                for _ in 0..TREE_KEYS_MAX {
                    let record = records.try_next()?;
                    if !record.is_some_and(|(key, _)| key.starts_with(prefix))
                        || keys.should_pause()
                    {
                        break;
                    }
                }
            }
            Op::Key(_, key, _) => _ = keys.get(key, access)?,
            _ => {}
        }
        Ok(())
    }

    /// The timer ids of the sessions that lock a key in this range.
    pub(super) fn sessions_in(&self, keys: &KeyRange) -> Vec<u64> {
        let mut ids = Vec::new();
        self.state.table(TableId::SessionLocks).for_each_record(|lock, _| {
            ids.extend(
                lock.split_first_chunk()
                    .filter(|(_, key)| keys.contains(key))
                    .map(|(id, _)| session_timer_id(id)),
            );
        });
        ids
    }

    pub(super) fn has_ttl_in(&self, keys: &KeyRange) -> bool {
        dual_index::entries_after(self.state.table(TableId::KeyTtls), 0)
            .any(|(_, key)| keys.contains(&key))
    }

    pub(super) fn remove_locks(&mut self, ranges: &[LostRange]) {
        let locks = self.state.table_mut(TableId::SessionLocks);
        locks.view().for_each_record(|lock, _| {
            if ranges.iter().any(|range| range.keys.contains(&lock[size_of::<Id>()..])) {
                locks.remove(lock);
            }
        });
    }

    /// Raises the index of every prefix, because the dropped keys have no tombstones.
    pub(super) fn raise_key_indexes(&mut self) {
        self.view.take();
        self.state.index += REVISION_JUMP;
        self.state.topic_indexes[Topic::Keys as usize] = self.state.index;
        self.state.reaped_index = self.state.index;
    }
}
