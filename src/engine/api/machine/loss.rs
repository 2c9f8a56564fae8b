//! The machine's part in describing and dropping lost ranges.

use quorate_tables::checkpoint::{IndexedLeaf, StateParts};
use quorate_tables::snapshot::HISTORY_TABLE;

use super::Machine;
use crate::loss::{KeyRange, KeyStyle, Loss, LostRange, ReadError};

impl Machine {
    /// See `Table::lost_range`.
    pub fn lost_range(&self, leaf: &IndexedLeaf) -> Option<LostRange> {
        let request = leaf.leaf_request();
        let mut range =
            self.realms.paged_table(request.id)?.lost_range(request, leaf.first_key())?;
        self.specs.set_style(&mut range);
        Some(range)
    }

    /// Describes the history if one of its blocks is lost.
    pub fn lost_history(&self) -> Option<LostRange> {
        let owner = self.realms.history_owner()?;
        Some(LostRange {
            table: [owner.0, HISTORY_TABLE],
            keys: KeyRange::default(),
            first_key: Vec::new(),
            // The members' copies of the last block differ in length, but begin with the same
            // entry.
            checksum: self.history().last_lost_block()?,
            record_count: 0,
            style: KeyStyle::default(),
        })
    }

    /// Completes a result of `lost_range`. Finding its owners is slow, so they are taken from
    /// `earlier_losses` if possible.
    pub fn describe_loss(&self, range: LostRange, earlier_losses: &[Loss]) -> Loss {
        if range.is_history() {
            let neighbourhood = KeyRange::default();
            return Loss { range, neighbourhood, owners: Vec::new(), blocks_cleanup: true };
        }

        let table = self.realms.paged_table(range.table).expect("the leaf is evicted");
        let paging = self.realms.paging(range.realm()).expect("the leaf is evicted");
        let neighbourhood = table.with_neighbours(&range.keys);

        let earlier_loss = earlier_losses.iter().find(|loss| loss.range == range);
        let mut loss = match earlier_loss {
            Some(loss) => Loss { neighbourhood, ..loss.clone() },
            None => Loss { range, neighbourhood, owners: Vec::new(), blocks_cleanup: false },
        };
        paging.describe_loss(&mut loss, earlier_loss.is_none());
        loss
    }

    /// Whether `drop_ranges` has yet to remove this range.
    pub fn needs_drop(&self, range: &LostRange) -> bool {
        !self.core().has_dropped(range.checksum)
            && (range.is_history() || self.realms.paged_table(range.table).is_some())
    }

    /// Removes the records in these ranges, between two commands. Changes nothing if another leaf
    /// of their tables is unreadable.
    pub fn drop_ranges(&mut self, ranges: &[LostRange]) -> Result<(), ReadError> {
        assert!(!self.is_busy(), "records are dropped within a command");
        let mut ranges = ranges.to_vec();
        ranges.retain(|range| self.needs_drop(range));
        ranges.sort_unstable();

        for ranges in group_by_table(&ranges) {
            self.table(ranges[0].table).check_drop(ranges)?;
        }

        for ranges in group_by_table(&ranges) {
            self.table(ranges[0].table).drop_ranges(ranges);
            let paging = self.realms.paging_mut(ranges[0].realm()).expect("the table is paged");
            paging.on_dropped(ranges);
        }
        if let Some(range) = ranges.iter().find(|range| range.is_history())
            && let Some(paging) = self.realms.paging_mut(range.realm())
        {
            paging.drop_history();
        }

        ranges.iter().for_each(|range| self.realms.core_mut().record_drop(range.checksum));
        Ok(())
    }

    /// Makes sure that no client can resume a watch from before the drop of these ranges.
    pub fn end_drop(&mut self, ranges: &[LostRange]) {
        for (id, realm) in self.realms.iter_mut() {
            if ranges.iter().any(|range| range.realm() == id)
                && let Some(paging) = realm.paging_mut()
            {
                paging.end_drop();
            }
        }
    }
}

/// Splits sorted ranges into those of each table, and omits the history.
fn group_by_table(ranges: &[LostRange]) -> impl Iterator<Item = &[LostRange]> {
    ranges.chunk_by(|a, b| a.table == b.table).filter(|ranges| !ranges[0].is_history())
}
