//! Writes znodes to the tables, without updating the indexes.
//!
//! Each new or deleted child changes its parent's record. From `METER_LEVEL` on, large data is
//! therefore in a table of its own; see `quorate_tables::large_values`. An older record moves its
//! data there when it changes for the first time.

use quorate_api::Meter;
use quorate_tables::access::AlwaysOk;
use quorate_tables::large_values::INLINE_VALUE_MAX;
use quorate_tables::{LargeValue, Paged, StoredValue, TableKey};

use super::Store;
use super::table::{NODES, VALUES};
use crate::realm::node::{Node, NodeMeta, NodeShape};

fn table_key(key: &[u8]) -> TableKey<'_> {
    TableKey::new(key).expect("a path is checked before its znode is created")
}

impl Store {
    /// Writes a whole znode. `old` describes the znode that has this key now, if any.
    #[inline]
    pub fn write_record(
        &mut self,
        key: &[u8],
        old: Option<NodeShape>,
        meta: &NodeMeta,
        data: Option<&[u8]>,
        meter: &Meter,
    ) {
        let old_value = old.and_then(|old| self.large_value(key, old, meter));
        let bytes = data.unwrap_or_default();
        let value = self.tables[VALUES].store_value(
            table_key(key),
            bytes,
            old_value,
            self.may_split,
            meter,
        );

        meta.write(data.map(|_| value), &mut self.record_buf);
        let existed = self.tables[NODES].put(table_key(key), &self.record_buf, meter);
        assert_eq!(existed, old.is_some(), "a command and the table disagree about a znode");
    }

    /// Replaces the metadata of a znode, and keeps its data.
    pub(super) fn write_record_meta(&mut self, key: &[u8], meta: &NodeMeta, meter: &Meter) {
        let access = self.required(meter);
        let (tables, value_table) = self.tables.split_at_mut(VALUES.position());
        let values = &mut value_table[Paged::at(0)];

        let record = tables[NODES].get(key, access).always_ok().expect("the znode exists");
        let data = Node::new(record).data().map(|value| match value {
            StoredValue::Inline(bytes) => {
                values.store_value(table_key(key), bytes, None, self.may_split, meter)
            }
            StoredValue::Large(_) => value,
        });

        meta.write(data, &mut self.record_buf);
        tables[NODES].put(table_key(key), &self.record_buf, meter);
    }

    pub(super) fn remove_record(&mut self, key: &[u8], old: NodeShape, meter: &Meter) {
        let value = self.large_value(key, old, meter);
        self.tables[VALUES].free_value(key, value, meter);

        let existed = self.tables[NODES].remove(key, meter);
        assert!(existed, "a command and the table disagree about a znode");
    }

    /// The znode's reference to `table::VALUES`, if it has one.
    #[inline]
    fn large_value(&mut self, key: &[u8], old: NodeShape, meter: &Meter) -> Option<LargeValue> {
        if old.data_len as usize <= INLINE_VALUE_MAX {
            return None;
        }

        let access = self.required(meter);
        let record = self.tables[NODES].get(key, access).always_ok()?;
        Node::new(record).data()?.large()
    }
}
