//! The catalog's state. Commands modify it, while the edges serve reads from cheap immutable
//! copies. Records are read through a `Reader`, and changed through a `Writer`.

use quorate_base::meter::Meter;
use quorate_tables::access::AlwaysOk;
use quorate_tables::{KeyTooLong, PagedTable, Table, TableKey};

use super::fields::FieldReader;
use super::tables::{KEYS, TABLE_COUNT, TableId, VALUES, key};
use super::topics::{TOPIC_COUNT, Topic};

/// The memory that a check takes outside the tables: that of its tracker on the server that probes
/// it, or that of its timers.
pub(super) const CHECK_DERIVED_BYTES: u64 = 448;

#[derive(Default)]
pub struct State {
    pub(super) tables: [Table; TABLE_COUNT],
    /// The index of the last command that changed anything.
    pub(super) index: u64,
    /// The index of the last change to each `Topic`.
    pub(super) topic_indexes: [u64; TOPIC_COUNT],
    /// The index of the newest tombstone that has been discarded. No key listing reports a lower
    /// index.
    pub(super) reaped_index: u64,
    /// Set if the running operation could not write a record because its key was too long. The
    /// operation then fails, and its command rolls back.
    pub(super) write_error: Option<KeyTooLong>,
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the catalog at index {}", self.index)
    }
}

impl State {
    /// A cheap copy that later commands do not affect.
    pub fn view(&self) -> State {
        State { tables: self.tables.each_ref().map(Table::view), ..*self }
    }

    /// Rolls back to a view that the current command has taken. The client's memory quota then
    /// counts none of the undone changes.
    pub(super) fn roll_back(&mut self, view: &State, meter: &Meter) {
        let bytes_before = self.unevictable_bytes();
        let State { tables, index, topic_indexes, reaped_index, write_error: _ } = view;
        self.tables.iter_mut().zip(tables).for_each(|(table, view)| table.roll_back(view));
        self.index = *index;
        self.topic_indexes = *topic_indexes;
        self.reaped_index = *reaped_index;

        meter.count_unevictable(self.unevictable_bytes() - bytes_before);
    }

    fn unevictable_bytes(&self) -> i64 {
        let table_bytes = self.tables.iter().map(Table::unevictable_bytes).sum::<u64>();
        (table_bytes + self.derived_bytes()) as i64
    }

    /// See `Realm::derived_bytes`.
    pub(super) fn derived_bytes(&self) -> u64 {
        CHECK_DERIVED_BYTES * self.table(TableId::Checks).len()
    }

    pub fn table(&self, table_id: TableId) -> &Table {
        &self.tables[table_id as usize]
    }

    pub(super) fn table_mut(&mut self, table_id: TableId) -> &mut Table {
        &mut self.tables[table_id as usize]
    }

    pub fn keys(&self) -> &PagedTable {
        &self.tables[KEYS]
    }

    /// The table of the keys' large values.
    pub fn values(&self) -> &PagedTable {
        &self.tables[VALUES]
    }

    /// Whether some keys or values are on disk only.
    pub(super) fn has_evicted_leaves(&self) -> bool {
        self.keys().evicted_count() + self.values().evicted_count() > 0
    }

    /// Runs one step of a query that may need evicted keys. Their leaves are freed when it ends.
    pub fn read_step<R>(&self, read: impl FnOnce(&State) -> R) -> R {
        if self.has_evicted_leaves() { read(&self.view()) } else { read(self) }
    }

    /// See `Table::should_pause`.
    pub fn should_pause(&self) -> bool {
        self.keys().should_pause() || self.values().should_pause()
    }

    /// The total size of all records.
    pub fn size_bytes(&self) -> u64 {
        self.tables.iter().map(Table::size_bytes).sum()
    }

    /// The index up to which tombstones may have been discarded.
    pub fn reaped_index(&self) -> u64 {
        self.reaped_index
    }

    pub fn index(&self) -> u64 {
        self.index
    }

    /// The numbers of nodes, service instances, sessions and keys.
    pub fn counts(&self) -> [u64; 4] {
        let count = |table_id| self.table(table_id).len();
        [
            count(TableId::Nodes),
            count(TableId::Services),
            count(TableId::Sessions),
            self.keys().len(),
        ]
    }

    /// The index of the topic's last change.
    pub fn topic_index(&self, topic: Topic) -> u64 {
        self.topic_indexes[topic as usize]
    }

    /// Raises the index, and that of every topic, so that the blocking queries on topics return.
    pub(super) fn bump_indexes(&mut self, distance: u64, meter: &Meter) {
        self.index += distance;
        self.reaped_index = self.index;

        // An index of 0 says that the ACLs have never been bootstrapped.
        let bootstrap_index = self.topic_index(Topic::Bootstrap);
        self.topic_indexes.fill(self.index);
        self.topic_indexes[Topic::Bootstrap as usize] = bootstrap_index;

        let index = self.index.to_le_bytes();
        let topics = self.table_mut(TableId::Topics);
        let access = topics.required(meter);
        let old_topics = topics.view();
        let raise = |topic: &[u8], _: &[u8]| {
            topics.put(TableKey::new(topic).expect("the table has this key"), &index, meter);
        };
        old_topics.for_each_record(access, raise).always_ok();
    }

    /// Copies `index`, `reaped_index` and `topic_indexes` into the `Meta` table, under the key `m`.
    pub(super) fn write_counters(&mut self, meter: &Meter) {
        let counters = [self.index, self.reaped_index].into_iter().chain(self.topic_indexes);
        let record: Vec<u8> = counters.flat_map(u64::to_le_bytes).collect();
        self.table_mut(TableId::Meta).put(b"m", &record, meter);
    }

    /// Loads the indexes that `write_counters` stored. Returns `None` if they are malformed, or
    /// missing from a non-empty state. Topics that an older snapshot lacks get index 0.
    pub(super) fn read_counters(&mut self, meter: &Meter) -> Option<()> {
        let Some(record) = self.table(TableId::Meta).get(b"m", meter) else {
            return self.tables.iter().all(Table::is_empty).then_some(());
        };
        let mut fields = FieldReader(record);
        let index = fields.number()?;
        let reaped_index = fields.number()?;
        let topic_indexes = std::array::from_fn(|_| fields.number().unwrap_or(0));
        self.index = index;
        self.reaped_index = reaped_index;
        self.topic_indexes = topic_indexes;
        Some(())
    }
}

/// Returns the table key for a name, prefixed with a tag. The `Topics` table uses the tag `n` for a
/// node, `s` for a service and `w` in `crowded_nodes`. The `QueryIndex` table uses `n` for a
/// query's name and `t` for a template's.
pub(super) fn topic_key(tag: u8, name: &str) -> Vec<u8> {
    let mut tagged_key = key(&[name]);
    tagged_key.insert(0, tag);
    tagged_key
}

pub(super) fn node_id_key(id: &str) -> Vec<u8> {
    key(&["i", id])
}

/// Returns the key in the `NodeIndex` table for the node with this address and the create index
/// `create_index`. If that is `None`, returns the prefix of all keys for this address.
pub(super) fn node_address_key(address: &str, create_index: Option<u64>) -> Vec<u8> {
    let mut key = key(&["a", address, ""]);
    key.extend(create_index.into_iter().flat_map(u64::to_be_bytes));
    key
}
