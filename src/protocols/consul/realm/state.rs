//! The catalog's state. Commands modify it, while the edges serve reads from cheap immutable
//! copies.

use std::ops::Bound;

use quorate_tables::access::{Access, Cursor, Required, cursor_from_fn};
use quorate_tables::{KeyTooLong, PagedTable, Table, TableKey};

use super::dual_index;
use super::fields::FieldReader;
use super::keys::tombstone_key;
use super::records::{
    AutopilotConfig, Check, Coordinate, Entry, Event, Id, Node, Query, Service, Session,
};
use super::tables::{KEYS, TABLE_COUNT, TableId, key};
use super::topics::{TOPIC_COUNT, Topic};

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

    /// Rolls back to a view that the current command has taken.
    pub(super) fn roll_back(&mut self, view: &State) {
        let State { tables, index, topic_indexes, reaped_index, write_error: _ } = view;
        self.tables.iter_mut().zip(tables).for_each(|(table, view)| table.roll_back(view));
        self.index = *index;
        self.topic_indexes = *topic_indexes;
        self.reaped_index = *reaped_index;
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

    pub(super) fn keys_mut(&mut self) -> &mut PagedTable {
        &mut self.tables[KEYS]
    }

    /// The access with which a command reads keys.
    pub(super) fn required(&mut self) -> Required {
        self.tables[KEYS].required()
    }

    /// Copies a record, so that the caller can read it while changing the state.
    pub(super) fn copy_record(&self, table_id: TableId, key: &[u8]) -> Option<Vec<u8>> {
        self.table(table_id).get(key).map(<[u8]>::to_vec)
    }

    /// Writes a record. If the key is too long, sets `write_error` instead.
    pub(super) fn put(&mut self, table_id: TableId, key: &[u8], value: &[u8]) {
        match TableKey::new(key) {
            Ok(key) => _ = self.table_mut(table_id).put(key, value),
            Err(error) => self.write_error = Some(error),
        }
    }

    /// Like `put`, for the key-value store.
    pub(super) fn put_entry(&mut self, key: &[u8], record: &[u8]) {
        match TableKey::new(key) {
            Ok(key) => _ = self.keys_mut().put(key, record),
            Err(error) => self.write_error = Some(error),
        }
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

    pub fn service_index(&self, name: &str) -> u64 {
        self.named_topic_index(b's', name)
            .unwrap_or_else(|| self.missing_service_index(&[Topic::Nodes, Topic::Services]))
    }

    /// The index of the last change to a service's instances or their health.
    pub fn health_index(&self, name: &str) -> u64 {
        let topics = [Topic::Nodes, Topic::Services, Topic::Checks];
        self.named_topic_index(b's', name).unwrap_or_else(|| self.missing_service_index(&topics))
    }

    /// The index to report for a service without instances. It is the last index at which any
    /// service lost its last instance. If that has never happened, it is the index of the last
    /// change to one of `topics`.
    fn missing_service_index(&self, topics: &[Topic]) -> u64 {
        let max_index = || topics.iter().map(|&topic| self.topic_index(topic)).max().unwrap_or(0);
        Some(self.topic_index(Topic::ServiceDeleted))
            .filter(|&index| index > 0)
            .unwrap_or_else(max_index)
    }

    pub fn node_index(&self, name: &str) -> u64 {
        self.named_topic_index(b'n', name).unwrap_or_else(|| self.topic_index(Topic::NodeDeleted))
    }

    fn named_topic_index(&self, tag: u8, name: &str) -> Option<u64> {
        let value = self.table(TableId::Topics).get(&topic_key(tag, name))?;
        value.try_into().map(u64::from_le_bytes).ok()
    }

    /// The index of the last deletion of a key with this prefix. The result is never below
    /// `reaped_index`.
    pub fn tombstone_index(&self, prefix: &[u8]) -> u64 {
        let deletion_indexes = [true, false].map(|is_tree| {
            dual_index::max_number(self.table(TableId::Tombstones), &tombstone_key(prefix, is_tree))
        });
        deletion_indexes[0].max(deletion_indexes[1]).max(self.reaped_index)
    }

    /// The index of the last deletion of a whole tree that contains this prefix, or 0 if there is
    /// none.
    pub fn enclosing_tombstone_index(&self, prefix: &[u8]) -> u64 {
        dual_index::max_number_of_prefixes(
            self.table(TableId::Tombstones),
            &tombstone_key(prefix, true),
        )
    }

    /// The index up to which tombstones may have been discarded.
    pub fn reaped_index(&self) -> u64 {
        self.reaped_index
    }

    /// The deletions after the index `since`, oldest first, as (index, whether a whole prefix was
    /// deleted, key or prefix).
    pub fn deletions(&self, since: u64) -> impl Iterator<Item = (u64, bool, Vec<u8>)> {
        dual_index::entries_after(self.table(TableId::Tombstones), since).filter_map(
            |(index, table_key)| {
                let (tag, key) = table_key.split_first()?;
                Some((index, *tag == b't', key.to_vec()))
            },
        )
    }

    pub fn entry<A: Access>(&self, key: &[u8], access: A) -> Result<Option<Entry<'_>>, A::Error> {
        Ok(self.keys().get(key, access)?.and_then(Entry::open))
    }

    /// The length of the longest prefix that `key` shares with an existing key.
    pub fn longest_shared_prefix<A: Access>(
        &self,
        key: &[u8],
        access: A,
    ) -> Result<usize, A::Error> {
        let mut low = 0;
        let mut high = key.len() + 1;
        while low + 1 < high {
            let prefix = &key[..usize::midpoint(low, high)];
            match self.keys().first_from(prefix, access)? {
                Some((found_key, _)) if found_key.starts_with(prefix) => low = prefix.len(),
                _ => high = prefix.len(),
            }
        }
        Ok(low)
    }

    /// The entries whose keys start with `prefix` and are not below `from`, in key order.
    pub fn entries<'a, A: Access>(
        &'a self,
        prefix: &'a [u8],
        from: &[u8],
        access: A,
    ) -> Result<impl Cursor<Item = (Vec<u8>, Entry<'a>), Error = A::Error> + use<'a, A>, A::Error>
    {
        let mut records = self.keys().ascend(Bound::Included(from.max(prefix)), access)?;
        Ok(cursor_from_fn(move || {
            while let Some((key, record)) = records.try_next()?
                && key.starts_with(prefix)
            {
                if let Some(entry) = Entry::open(record) {
                    return Ok(Some((key.to_vec(), entry)));
                }
            }
            Ok(None)
        }))
    }

    /// The first key that starts with `prefix`.
    pub fn first_key<A: Access>(
        &self,
        prefix: &[u8],
        access: A,
    ) -> Result<Option<Vec<u8>>, A::Error> {
        let key = self.keys().first_from(prefix, access)?.map(|(key, _)| key);
        Ok(key.filter(|key| key.starts_with(prefix)).map(|key| key.to_vec()))
    }

    /// Returns the records whose composite keys (see `tables::key`) begin with these names.
    fn scan_prefix<'a>(
        &'a self,
        table_id: TableId,
        names: &[&str],
    ) -> impl Iterator<Item = (Vec<u8>, &'a [u8])> + use<'a> {
        let start = if names.is_empty() { Vec::new() } else { key(&[names, &[""]].concat()) };
        let records = self.table(table_id).ascend(Bound::Included(&start));
        records
            .map(|(key, record)| (key.to_vec(), record))
            .take_while(move |(key, _)| key.starts_with(&start))
    }

    pub fn node(&self, name: &str) -> Option<Node<'_>> {
        self.table(TableId::Nodes).get(&key(&[name])).and_then(Node::open)
    }

    /// All nodes, ordered by name.
    pub fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        self.scan_prefix(TableId::Nodes, &[]).filter_map(|(_, record)| Node::open(record))
    }

    pub fn node_by_id(&self, id: &str) -> Option<Node<'_>> {
        let name = self.table(TableId::NodeIndex).get(&node_id_key(id))?;
        self.table(TableId::Nodes).get(name).and_then(Node::open)
    }

    /// The oldest node that has this address.
    pub fn node_by_address(&self, address: &str) -> Option<Node<'_>> {
        let start = node_address_key(address, None);
        let (found_key, name) = self.table(TableId::NodeIndex).first_from(&start)?;
        let is_match = found_key.starts_with(&start);
        self.table(TableId::Nodes).get(name).filter(|_| is_match).and_then(Node::open)
    }

    pub fn service(&self, node: &str, id: &str) -> Option<Service<'_>> {
        self.table(TableId::Services).get(&key(&[node, id])).and_then(Service::open)
    }

    pub fn node_services<'a>(&'a self, node: &str) -> impl Iterator<Item = Service<'a>> + use<'a> {
        self.scan_prefix(TableId::Services, &[node]).filter_map(|(_, record)| Service::open(record))
    }

    /// Every service instance with its node, ordered by node name.
    pub fn services(&self) -> impl Iterator<Item = (Node<'_>, Service<'_>)> {
        self.nodes()
            .flat_map(|node| self.node_services(node.name).map(move |service| (node, service)))
    }

    /// The instances of a service, ordered by node.
    pub fn instances<'a>(
        &'a self,
        name: &str,
    ) -> impl Iterator<Item = (Node<'a>, Service<'a>)> + use<'a> {
        self.scan_prefix(TableId::Instances, &[name])
            .filter_map(|(table_key, _)| self.instance(&table_key))
    }

    /// Returns the node and the service that a key of the `Instances` table names.
    pub fn instance(&self, table_key: &[u8]) -> Option<(Node<'_>, Service<'_>)> {
        let names = std::str::from_utf8(table_key).ok()?;
        let (_, rest) = names.split_once('\0')?;
        let (node, id) = rest.split_once('\0')?;
        Some((self.node(node)?, self.service(node, id)?))
    }

    pub fn check(&self, node: &str, id: &str) -> Option<Check<'_>> {
        self.table(TableId::Checks).get(&key(&[node, id])).and_then(Check::open)
    }

    /// The checks of all nodes with their keys, starting after `after_key`.
    pub fn checks_after(&self, after_key: &[u8]) -> impl Iterator<Item = (Vec<u8>, Check<'_>)> {
        let records = self.table(TableId::Checks).ascend(Bound::Excluded(after_key));
        records.filter_map(|(key, record)| Some((key.to_vec(), Check::open(record)?)))
    }

    /// The checks of one service on a node, or the node's own checks if `service` is empty.
    pub fn service_checks<'a>(
        &'a self,
        node: &str,
        service: &str,
    ) -> impl Iterator<Item = Check<'a>> + use<'a> {
        let node = node.to_string();
        self.scan_prefix(TableId::ChecksByService, &[&node, service]).filter_map(
            move |(found_key, _)| {
                let id = found_key.rsplit(|byte| *byte == 0).next()?;
                self.check(&node, std::str::from_utf8(id).ok()?)
            },
        )
    }

    pub fn session(&self, id: &Id) -> Option<Session<'_>> {
        self.table(TableId::Sessions).get(id).and_then(Session::open)
    }

    pub fn sessions(&self) -> impl Iterator<Item = (Id, Session<'_>)> {
        let records = self.table(TableId::Sessions).ascend(Bound::Unbounded);
        records
            .filter_map(|(id, record)| Some((id.to_vec().try_into().ok()?, Session::open(record)?)))
    }

    pub fn coordinate(&self, node: &str) -> Option<Coordinate<'_>> {
        self.table(TableId::Coordinates).get(&key(&[node])).and_then(Coordinate::open)
    }

    pub fn query(&self, id: &Id) -> Option<Query<'_>> {
        self.table(TableId::Queries).get(id).and_then(Query::open)
    }

    /// Finds the prepared query with this name. If there is none, finds the template whose name is
    /// the longest prefix of `name`.
    pub fn query_by_name(&self, name: &str) -> Option<(Id, Query<'_>)> {
        let table = self.table(TableId::QueryIndex);
        let template_key = topic_key(b't', name);
        let mut prefixes = (1..=template_key.len()).rev().map(|end| &template_key[..end]);
        let id = table
            .get(&topic_key(b'n', name))
            .or_else(|| prefixes.find_map(|prefix| table.get(prefix)))?;
        let id = id.try_into().ok()?;
        Some((id, self.query(&id)?))
    }

    pub fn autopilot_config(&self) -> Option<AutopilotConfig<'_>> {
        self.table(TableId::Meta).get(b"s").and_then(AutopilotConfig::open)
    }

    /// The most recent user events, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = Event<'_>> {
        let records: Vec<_> =
            self.table(TableId::Events).ascend(Bound::Unbounded).map(|(_, event)| event).collect();
        records.into_iter().filter_map(Event::open)
    }

    /// Copies `index`, `reaped_index` and `topic_indexes` into the `Meta` table, under the key `m`.
    pub(super) fn write_counters(&mut self) {
        let counters = [self.index, self.reaped_index].into_iter().chain(self.topic_indexes);
        let record: Vec<u8> = counters.flat_map(u64::to_le_bytes).collect();
        self.table_mut(TableId::Meta).put(b"m", &record);
    }

    /// Loads the indexes that `write_counters` stored. Returns `None` if they are malformed, or
    /// missing from a non-empty state. Topics that an older snapshot lacks get index 0.
    pub(super) fn read_counters(&mut self) -> Option<()> {
        let Some(record) = self.table(TableId::Meta).get(b"m") else {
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
/// node and `s` for a service. The `QueryIndex` table uses `n` for a query's name and `t` for a
/// template's.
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
