//! The machine's part in describing and dropping lost ranges.

use quorate_tables::checkpoint::{IndexedLeaf, PartId, StateParts};
use quorate_tables::snapshot::HISTORY_TABLE;
use quorate_tables::{RealmId, Table};

use super::Machine;
use crate::loss::{KeyRange, Loss, LostRange, OnDamage, Unreadable, catch};
use crate::{Progress, QueryBudget, Status, reply};

impl Machine {
    fn evictable_table(&self, [realm, index]: PartId) -> Option<&Table> {
        let realm = self.realm(realm)?;
        realm.summary_fn(index.into()).and(realm.tables().get(usize::from(index)))
    }

    /// See `Table::lost_range`.
    pub fn lost_range(&self, leaf: &IndexedLeaf) -> Option<LostRange> {
        self.evictable_table(leaf.leaf_request().id)?.lost_range(leaf)
    }

    /// Describes the history if one of its blocks is lost.
    pub fn lost_history(&self) -> Option<LostRange> {
        Some(LostRange {
            table: [RealmId::Kv as u8, HISTORY_TABLE],
            keys: KeyRange::default(),
            first_key: Vec::new(),
            // The members' copies of the last block differ in length, but begin with the same
            // entry.
            checksum: self.history().last_lost_block()?,
            record_count: 0,
        })
    }

    /// Completes a result of `lost_range`. Finding its owners is slow, so they are taken from
    /// `earlier_losses` if possible.
    pub fn describe_loss(&self, range: LostRange, earlier_losses: &[Loss]) -> Loss {
        if range.is_history() {
            return Loss {
                range,
                neighbourhood: KeyRange::default(),
                owners: Vec::new(),
                blocks_cleanup: true,
            };
        }
        let earlier_loss = earlier_losses.iter().find(|loss| loss.range == range);
        let keys = &range.keys;
        let (owners, blocks_cleanup) = match (earlier_loss, RealmId::from_byte(range.table[0])) {
            (Some(loss), _) => (loss.owners.clone(), loss.blocks_cleanup),
            (_, Some(RealmId::Kv)) => (
                self.kv.attachments_in(keys).map(|(lease, _)| lease).collect(),
                self.kv.has_tombstone_in(keys),
            ),
            (_, Some(RealmId::Tree)) => (self.tree.sessions_in(keys), false),
            (_, Some(RealmId::Catalog)) => {
                (self.catalog.sessions_in(keys), self.catalog.has_ttl_in(keys))
            }
            _ => (Vec::new(), false),
        };
        let neighbourhood = self
            .evictable_table(range.table)
            .expect("the leaf is evicted")
            .with_neighbours(&range.keys);
        let blocks_cleanup = blocks_cleanup
            || range.table[0] == RealmId::Kv as u8
                && self.kv.has_range_tombstone_in(&neighbourhood);
        Loss { range, neighbourhood, owners, blocks_cleanup }
    }

    /// Whether `drop_ranges` has yet to remove this range.
    pub fn needs_drop(&self, range: &LostRange) -> bool {
        !self.core.has_dropped(range.checksum)
            && (range.is_history() || self.evictable_table(range.table).is_some())
    }

    /// Removes the records in these ranges, between two commands. Changes nothing if another leaf
    /// of their tables is unreadable.
    pub fn drop_ranges(&mut self, ranges: &[LostRange]) -> Result<(), Unreadable> {
        assert!(!self.is_mid_command, "records are dropped within a command");
        let mut ranges =
            Vec::from_iter(ranges.iter().filter(|range| self.needs_drop(range)).cloned());
        ranges.sort();
        let by_table =
            || ranges.chunk_by(|a, b| a.table == b.table).filter(|ranges| !ranges[0].is_history());
        catch(OnDamage::Retry, || {
            by_table().for_each(|ranges| self.table(ranges[0].table).view().drop_ranges(ranges))
        })?;
        for ranges in by_table() {
            self.table(ranges[0].table).drop_ranges(ranges);
            self.realm_mut(ranges[0].table[0]).expect("the table exists").on_dropped(ranges);
        }
        if ranges.iter().any(LostRange::is_history) {
            self.kv.drop_history();
        }
        ranges.iter().for_each(|range| self.core.record_drop(range.checksum));
        Ok(())
    }

    /// Makes sure that no client can resume a watch from before the drop of these ranges.
    pub fn end_drop(&mut self, ranges: &[LostRange]) {
        let affects = |realm: RealmId| ranges.iter().any(|range| range.table[0] == realm as u8);
        if affects(RealmId::Kv) {
            self.kv.end_drop();
        }
        if affects(RealmId::Catalog) {
            self.catalog.end_drop();
        }
    }

    /// Like `read_step`, but responds with an error if the query needs lost records. Returns `None`
    /// if the query must start again after a repair.
    pub fn try_read_step(
        &self,
        realm: u8,
        query: &[u8],
        budget: &mut QueryBudget,
        out: &mut Vec<u8>,
    ) -> Option<Progress> {
        let start = budget.resume.as_ref().map_or(out.len(), |cursor| cursor.response_offset);
        let error = match catch(OnDamage::Retry, || self.read_step(realm, query, budget, out)) {
            Ok(progress) => return Some(progress),
            Err(error) => error,
        };
        out.truncate(start);
        budget.resume = None;
        match error {
            Unreadable::Repairing => return None,
            Unreadable::Lost(_) if realm == RealmId::Tree as u8 => self.tree.write_loss_error(out),
            Unreadable::Lost(_) => {
                reply::begin(out);
                out.extend_from_slice(
                    error.for_client(self.kv.is_auth_enabled()).to_string().as_bytes(),
                );
                reply::finish(out, start, Status::Lost, 0, self.kv.revision());
            }
        }
        Some(Progress::Done)
    }
}
