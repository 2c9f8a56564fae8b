//! Handles keys that are evicted or lost. All other tables of the realm stay in memory.

use quorate_state::Command;

use super::fields::FieldReader;
use super::ops::{self, Op, Verb};
use super::records::Id;
use super::tables::TableId;
use super::topics::Topic;
use super::{Catalog, State};
use crate::loss::{self, Loss, LostRange, OnDamage, REVISION_JUMP, Unreadable};

/// The keys and prefixes that a command names.
pub(super) fn key_ops<'a>(command: &Command<'a>) -> impl Iterator<Item = (Verb, &'a [u8])> {
    let mut fields = FieldReader(command.payload);
    let is_write = command.envelope.kind == ops::WRITE && ops::take_header(&mut fields).is_some();
    let ops = std::iter::from_fn(move || is_write.then(|| Op::take(&mut fields))?);
    ops.filter_map(|op| if let Op::Key(verb, key, _) = op { Some((verb, key)) } else { None })
}

pub(crate) fn blocks(loss: &Loss, command: &Command<'_>) -> bool {
    key_ops(command).any(|(verb, key)| match verb {
        Verb::GetTree | Verb::DeleteTree => loss.neighbourhood.overlaps_prefix(key),
        _ => loss.range.keys.contains(key),
    })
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
    /// Whether an unfinished command may return to an earlier version of the tables.
    pub(crate) fn may_roll_back(&self) -> bool {
        self.execution.is_running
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
    pub(crate) fn end_drop(&mut self) {
        self.view.take();
        self.state.index += REVISION_JUMP;
        self.state.topic_indexes[Topic::Keys as usize] = self.state.index;
        self.state.reaped_index = self.state.index;
    }
}
