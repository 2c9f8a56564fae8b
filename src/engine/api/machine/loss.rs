//! The machine's part in describing and dropping lost ranges.

use std::collections::BTreeMap;

use quorate_base::meter::Meter;
use quorate_tables::RealmId;
use quorate_tables::checkpoint::{IndexedLeaf, PartId, StateParts};
use quorate_tables::snapshot::HISTORY_TABLE;

use super::Machine;
use crate::level::METER_LEVEL;
use crate::loss::{KeyRange, KeyStyle, Loss, LostRange, ReadError};

impl Machine {
    /// See `Table::lost_range`.
    pub fn lost_range(&self, leaf: &IndexedLeaf) -> Option<LostRange> {
        let request = leaf.leaf_request();
        let mut range =
            self.realms.paged_table(request.id)?.lost_range(request, leaf.first_key())?;
        if self.record_table(request.id) != request.id {
            // The leaf's range also covers the keys of small records, which are intact.
            range.keys = KeyRange::single(leaf.first_key());
        }
        range.checksum = self.drop_id(range.checksum);
        self.specs.set_style(&mut range);
        Some(range)
    }

    /// The number under which the state will record the drop of a leaf. A large value that is
    /// written again has the same checksum, so the number of its earlier drops is added.
    fn drop_id(&self, checksum: u64) -> u64 {
        let mut id = checksum;
        while self.core().level() >= METER_LEVEL && self.core().has_dropped(id) {
            id = id.wrapping_add(1);
        }
        id
    }

    /// The inverse of `drop_id`.
    fn leaf_checksum(&self, drop_id: u64) -> u64 {
        let mut checksum = drop_id;
        while self.core().has_dropped(checksum.wrapping_sub(1)) {
            checksum = checksum.wrapping_sub(1);
        }
        checksum
    }

    /// See `Paging::value_table`.
    fn value_table(&self, [realm, index]: PartId) -> Option<PartId> {
        let index = self.realms.paging(RealmId(realm))?.value_table(index.into())?;
        Some([realm, index as u8])
    }

    /// The table whose large values are in table `id`, or else `id` itself.
    fn record_table(&self, id: PartId) -> PartId {
        let [realm, index] = id;
        let mut earlier_tables = (0..index).map(|index| [realm, index]);
        earlier_tables.find(|table| self.value_table(*table) == Some(id)).unwrap_or(id)
    }

    /// A record table and its value table, if that is in use.
    fn tables_to_drop_from(&mut self, record_table: PartId) -> Vec<PartId> {
        let value_table = self.value_table(record_table).filter(|id| !self.table(*id).is_empty());
        std::iter::once(record_table).chain(value_table).collect()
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
        paging.describe_loss(&mut loss, earlier_loss.is_none(), &Meter::unlimited());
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

        let mut groups = BTreeMap::<PartId, Vec<LostRange>>::new();
        for range in ranges.iter().filter(|range| !range.is_history()) {
            let range = LostRange { checksum: self.leaf_checksum(range.checksum), ..range.clone() };
            groups.entry(self.record_table(range.table)).or_default().push(range);
        }

        for (&record_table, ranges) in &groups {
            for id in self.tables_to_drop_from(record_table) {
                self.table(id).check_drop(ranges)?;
            }
        }

        for (&record_table, ranges) in &groups {
            for id in self.tables_to_drop_from(record_table) {
                self.table(id).drop_ranges(ranges);
            }
            let paging = self.realms.paging_mut(ranges[0].realm()).expect("the table is paged");
            paging.on_dropped(ranges, &Meter::unlimited());
        }
        if let Some(range) = ranges.iter().find(|range| range.is_history())
            && let Some(paging) = self.realms.paging_mut(range.realm())
        {
            paging.drop_history(&Meter::unlimited());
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
                paging.end_drop(&Meter::unlimited());
            }
        }
    }
}
