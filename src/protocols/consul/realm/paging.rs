//! Handles keys that are evicted or lost. All other tables of the realm stay in memory.

use quorate_api::loss::{self, KeyRange, Loss, LostRange, OnDamage, REVISION_JUMP, Unreadable};
use quorate_tables::Command;
use quorate_tables::loss::awaits_repair;

use super::execution::{Step, session_timer_id};
use super::fields::FieldReader;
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
    pub fn read_step<R>(&self, read: impl FnOnce(&State) -> R) -> Result<R, Unreadable> {
        match self.table(TableId::Keys).evicted_count() {
            0 => Ok(read(self)),
            _ => loss::catch(OnDamage::Retry, || read(&self.view())),
        }
    }

    /// See `Table::should_pause`.
    pub fn should_pause(&self) -> bool {
        self.table(TableId::Keys).should_pause()
    }
}

impl Catalog {
    /// Whether the next key of a step is in a leaf that is being repaired. The leaves of a running
    /// command are not prefetched.
    pub(super) fn awaits_repair(&self, step: &Step) -> bool {
        let keys = self.state.table(TableId::Keys);
        keys.evicted_count() > 0
            && awaits_repair(|| match step {
                Step::DeleteTree(prefix) => Some(keys.first_from(prefix)?.1),
                Step::ReleaseLocks { id, .. } => {
                    keys.get(&self.first_key_with_prefix(TableId::SessionLocks, id)?[id.len()..])
                }
                Step::ExpireKeys => {
                    keys.get(&dual_index::first(self.state.table(TableId::KeyTtls))?.1)
                }
                _ => None,
            })
    }

    /// Like `awaits_repair`, for the reads of an operation.
    pub(super) fn op_awaits_repair(&self, op: &Op<'_>) -> bool {
        let keys = self.state.table(TableId::Keys);
        keys.evicted_count() > 0
            && awaits_repair(|| match *op {
                Op::Key(Verb::DeleteTree, prefix, _) => {
                    _ = (keys.first_from(prefix), keys.count_prefix(prefix))
                }
                Op::Key(Verb::GetTree, prefix, _) => {
                    keys.scan_prefix(prefix)
                        .take(super::limits::TREE_KEYS_MAX)
                        .take_while(|_| !keys.should_pause())
                        .for_each(drop);
                }
                Op::Key(_, key, _) => _ = keys.get(key),
                _ => {}
            })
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
