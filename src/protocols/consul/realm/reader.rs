//! Lookups in the catalog, charged to the meter of a request.
//!
//! A lookup of one record in a resident table cannot fail, so a loop over such lookups must check
//! the meter. A scan is a `Cursor`, whose steps fail when the meter of a query is exhausted.

use std::ops::{Bound, Deref};

use quorate_base::meter::{Meter, Rate};
use quorate_tables::access::{Access, Cursor, Fallible, Required, cursor_from_fn};

use super::check_texts;
use super::dual_index::{self, tombstone_key, visit_prefixes};
use super::fields::FieldReader;
use super::records::{
    AutopilotConfig, Check, Coordinate, Entry, Event, Id, Node, Query, Service, ServiceHead,
    Session, StoredEntry,
};
use super::state::{State, node_address_key, node_id_key, topic_key};
use super::tables::{TableId, key};
use super::topics::Topic;

/// The cost of a byte of a record whose texts `fields::decode_text` checks.
pub(super) const DECODE: Rate = Rate::units(1);

/// A table key with its encoded record.
pub type KeyedRecord<'a> = (Vec<u8>, &'a [u8]);

/// The index of a deletion, whether it has deleted a whole prefix, and its key or prefix.
pub type Deletion = (u64, bool, Vec<u8>);

/// A service instance with its node.
pub type Instance<'a> = (Node<'a>, Service<'a>);

/// A state, and the access with which one request reads it.
#[derive(Clone, Copy, Debug)]
pub struct Reader<'a, A = Fallible<'a>> {
    state: &'a State,
    meter: &'a Meter,
    access: A,
}

impl State {
    /// The reader for a query on an event loop or a worker.
    #[inline]
    pub fn read<'a>(&'a self, meter: &'a Meter) -> Reader<'a> {
        Reader::new(self, meter, Fallible::retry(meter))
    }

    /// Like `read`, for a thread that may wait for the repair of a page.
    pub fn read_waiting<'a>(&'a self, meter: &'a Meter) -> Reader<'a> {
        Reader::new(self, meter, Fallible::wait(meter))
    }

    /// A reader for the realm's own scans of its resident tables, which must not stop early.
    pub(super) fn read_fully<'a>(&'a self, meter: &'a Meter) -> Reader<'a, Required<'a>> {
        Reader::new(self, meter, self.table(TableId::Meta).view().required(meter))
    }
}

impl<A> Deref for Reader<'_, A> {
    type Target = State;

    fn deref(&self) -> &State {
        self.state
    }
}

impl<'a, A: Access> Reader<'a, A> {
    #[inline]
    pub(super) fn new(state: &'a State, meter: &'a Meter, access: A) -> Reader<'a, A> {
        Reader { state, meter, access }
    }

    pub fn state(self) -> &'a State {
        self.state
    }

    pub fn meter(self) -> &'a Meter {
        self.meter
    }

    pub fn access(self) -> A {
        self.access
    }

    /// Looks up a record that the caller will decode.
    pub(super) fn get(self, table_id: TableId, key: &[u8]) -> Option<&'a [u8]> {
        let record = self.state.table(table_id).get(key, self.meter)?;
        self.meter.charge_each(DECODE, record.len());
        Some(record)
    }

    /// The first record whose key is at least `from`, if that key starts with `prefix`.
    pub(super) fn first_from(
        self,
        table_id: TableId,
        prefix: &[u8],
        from: &[u8],
    ) -> Option<(Vec<u8>, &'a [u8])> {
        let (found_key, record) = self.state.table(table_id).first_from(from, self.meter)?;
        if !found_key.starts_with(prefix) {
            return None;
        }

        self.meter.charge_each(DECODE, record.len());
        Some((found_key.to_vec(), record))
    }

    pub(super) fn first_key_with_prefix(self, table_id: TableId, prefix: &[u8]) -> Option<Vec<u8>> {
        self.first_from(table_id, prefix, prefix).map(|(found_key, _)| found_key)
    }

    /// The records whose keys start with `prefix`, beginning at `from`. The caller will decode
    /// them.
    pub fn scan_from(
        self,
        table_id: TableId,
        prefix: Vec<u8>,
        from: Bound<&[u8]>,
    ) -> Result<impl Cursor<Item = KeyedRecord<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        let records = self.state.table(table_id).ascend(from, self.access)?;
        let records = records.take_items_while(move |(key, _)| key.starts_with(&prefix));
        Ok(records.map_items(move |(key, record)| {
            self.meter.charge_each(DECODE, key.len() + record.len());
            (key.to_vec(), record)
        }))
    }

    /// The records whose composite keys (see `tables::key`) begin with these names.
    fn scan(
        self,
        table_id: TableId,
        names: &[&str],
    ) -> Result<impl Cursor<Item = KeyedRecord<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        let prefix = if names.is_empty() { Vec::new() } else { key(&[names, &[""]].concat()) };
        self.scan_from(table_id, prefix.clone(), Bound::Included(&prefix))
    }

    pub fn service_index(self, name: &str) -> u64 {
        self.known_service_index(name)
            .unwrap_or_else(|| self.missing_service_index(&[Topic::Nodes, Topic::Services]))
    }

    /// The index of the last change to a service's instances or their health.
    pub fn health_index(self, name: &str) -> u64 {
        let topics = [Topic::Nodes, Topic::Services, Topic::Checks];
        self.known_service_index(name).unwrap_or_else(|| self.missing_service_index(&topics))
    }

    fn known_service_index(self, name: &str) -> Option<u64> {
        self.named_topic_index(b's', name).map(|index| self.include_crowded(name, index))
    }

    /// The index to report for a service without instances. It is the last index at which any
    /// service lost its last instance. If that has never happened, it is the index of the last
    /// change to one of `topics`.
    fn missing_service_index(self, topics: &[Topic]) -> u64 {
        let max_index = || topics.iter().map(|&topic| self.topic_index(topic)).max().unwrap_or(0);
        Some(self.topic_index(Topic::ServiceDeleted))
            .filter(|&index| index > 0)
            .unwrap_or_else(max_index)
    }

    pub fn node_index(self, name: &str) -> u64 {
        self.named_topic_index(b'n', name).unwrap_or_else(|| self.topic_index(Topic::NodeDeleted))
    }

    fn named_topic_index(self, tag: u8, name: &str) -> Option<u64> {
        let value = self.get(TableId::Topics, &topic_key(tag, name))?;
        value.try_into().map(u64::from_le_bytes).ok()
    }

    /// The index of the last deletion of a key with this prefix. The result is never below
    /// `reaped_index`.
    pub fn tombstone_index(self, prefix: &[u8]) -> Result<u64, A::Error> {
        let tombstones = self.state.table(TableId::Tombstones);
        let max_index = |is_tree| {
            dual_index::max_number(tombstones, &tombstone_key(prefix, is_tree), self.access)
        };
        Ok(max_index(true)?.max(max_index(false)?).max(self.state.reaped_index))
    }

    /// The index of the last deletion of a whole tree that contains this prefix, or 0 if there is
    /// none.
    pub fn enclosing_tombstone_index(self, prefix: &[u8]) -> Result<u64, A::Error> {
        let tombstones = self.state.table(TableId::Tombstones);
        dual_index::max_number_of_prefixes(tombstones, &tombstone_key(prefix, true), self.access)
    }

    /// The deletions after the index `since`, oldest first.
    pub fn deletions(
        self,
        since: u64,
    ) -> Result<impl Cursor<Item = Deletion, Error = A::Error> + use<'a, A>, A::Error> {
        let tombstones = self.state.table(TableId::Tombstones);
        let entries = dual_index::entries_after(tombstones, since, self.access)?;
        Ok(entries.filter_map_items(|(index, table_key)| {
            let (tag, key) = table_key.split_first()?;
            Some((index, *tag == b't', key.to_vec()))
        }))
    }

    /// Looks up a key without reading a large value.
    #[inline]
    pub fn stored_entry(self, key: &[u8]) -> Result<Option<StoredEntry<'a>>, A::Error> {
        Ok(self.state.keys().get(key, self.access)?.and_then(StoredEntry::open))
    }

    /// Completes the entry of `key` with its value.
    #[inline]
    pub fn load(self, key: &[u8], entry: StoredEntry<'a>) -> Result<Entry<'a>, A::Error> {
        let value = self.state.values().load_value(key, entry.value, self.access)?;
        Ok(Entry { value, ..entry.head })
    }

    pub fn entry(self, key: &[u8]) -> Result<Option<Entry<'a>>, A::Error> {
        self.stored_entry(key)?.map(|entry| self.load(key, entry)).transpose()
    }

    /// The length of the longest prefix that `key` shares with an existing key.
    pub fn longest_shared_prefix(self, key: &[u8]) -> Result<usize, A::Error> {
        let mut low = 0;
        let mut high = key.len() + 1;
        while low + 1 < high {
            let prefix = &key[..usize::midpoint(low, high)];
            match self.state.keys().first_from(prefix, self.access)? {
                Some((found_key, _)) if found_key.starts_with(prefix) => low = prefix.len(),
                _ => high = prefix.len(),
            }
        }
        Ok(low)
    }

    /// The entries whose keys start with `prefix` and are not below `from`, in key order.
    pub fn entries(
        self,
        prefix: &'a [u8],
        from: &[u8],
    ) -> Result<
        impl Cursor<Item = (Vec<u8>, StoredEntry<'a>), Error = A::Error> + use<'a, A>,
        A::Error,
    > {
        let records = self.state.keys().ascend(Bound::Included(from.max(prefix)), self.access)?;
        let records = records.take_items_while(move |(key, _)| key.starts_with(prefix));
        Ok(records
            .filter_map_items(|(key, record)| Some((key.to_vec(), StoredEntry::open(record)?))))
    }

    /// The first key that starts with `prefix`.
    pub fn first_key(self, prefix: &[u8]) -> Result<Option<Vec<u8>>, A::Error> {
        let key = self.state.keys().first_from(prefix, self.access)?.map(|(key, _)| key);
        Ok(key.filter(|key| key.starts_with(prefix)).map(|key| key.to_vec()))
    }

    pub fn node(self, name: &str) -> Option<Node<'a>> {
        self.get(TableId::Nodes, &key(&[name])).and_then(Node::open)
    }

    /// All nodes, ordered by name.
    pub fn nodes(
        self,
    ) -> Result<impl Cursor<Item = Node<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        Ok(self.scan(TableId::Nodes, &[])?.filter_map_items(|(_, record)| Node::open(record)))
    }

    /// The name of a node as it was registered. This decodes no other text of its record.
    pub fn node_name(self, name: &str) -> Option<&'a str> {
        let record = self.state.table(TableId::Nodes).get(&key(&[name]), self.meter)?;
        let mut fields = FieldReader(record);
        let _create = fields.number()?;
        let _modify = fields.number()?;
        fields.text()
    }

    /// Whether a node exists. This does not decode its record, which can be large.
    pub(super) fn has_node(self, name: &str) -> bool {
        self.state.table(TableId::Nodes).contains(&key(&[name]), self.meter)
    }

    pub fn node_by_id(self, id: &str) -> Option<Node<'a>> {
        let name = self.get(TableId::NodeIndex, &node_id_key(id))?;
        self.get(TableId::Nodes, name).and_then(Node::open)
    }

    /// The oldest node that has this address.
    pub fn node_by_address(self, address: &str) -> Option<Node<'a>> {
        let prefix = node_address_key(address, None);
        let (_, name) = self.first_from(TableId::NodeIndex, &prefix, &prefix)?;
        self.get(TableId::Nodes, name).and_then(Node::open)
    }

    pub fn service(self, node: &str, id: &str) -> Option<Service<'a>> {
        self.get(TableId::Services, &key(&[node, id])).and_then(Service::open)
    }

    /// Like `service`, but does not decode the tags and the body, which can be large.
    pub(super) fn service_head(self, node: &str, id: &str) -> Option<ServiceHead<'a>> {
        let record = self.state.table(TableId::Services).get(&key(&[node, id]), self.meter)?;
        ServiceHead::open(record)
    }

    pub fn node_services(
        self,
        node: &str,
    ) -> Result<impl Cursor<Item = Service<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        let records = self.scan(TableId::Services, &[node])?;
        Ok(records.filter_map_items(|(_, record)| Service::open(record)))
    }

    /// Every service instance with its node, ordered by node name.
    pub fn services(
        self,
    ) -> Result<impl Cursor<Item = Instance<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        Ok(self.nodes()?.try_flat_map(move |node| {
            Ok(self.node_services(node.name)?.map_items(move |service| (node, service)))
        }))
    }

    /// The instances of a service, ordered by node.
    pub fn instances(
        self,
        name: &str,
    ) -> Result<impl Cursor<Item = Instance<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        let records = self.scan(TableId::Instances, &[name])?;
        Ok(records.filter_map_items(move |(table_key, _)| self.instance(&table_key)))
    }

    /// Returns the node and the service that a key of the `Instances` table names.
    pub fn instance(self, table_key: &[u8]) -> Option<Instance<'a>> {
        let names = std::str::from_utf8(table_key).ok()?;
        let (_, rest) = names.split_once('\0')?;
        let (node, id) = rest.split_once('\0')?;
        Some((self.node(node)?, self.service(node, id)?))
    }

    /// Decodes a record of the table `Checks`, and adds its long texts.
    pub fn open_check(self, table_key: &[u8], record: &'a [u8]) -> Option<Check<'a>> {
        check_texts::open(table_key, record, |text_key| self.get(TableId::CheckTexts, text_key))
    }

    pub fn check(self, node: &str, id: &str) -> Option<Check<'a>> {
        let table_key = key(&[node, id]);
        self.open_check(&table_key, self.get(TableId::Checks, &table_key)?)
    }

    /// Like `check`, but `output`, `probe` and `body` are empty if they are long.
    pub fn check_head(self, node: &str, id: &str) -> Option<Check<'a>> {
        self.get(TableId::Checks, &key(&[node, id])).and_then(Check::open)
    }

    /// The checks of one service on a node, or the node's own checks if `service` is empty.
    pub fn service_checks(
        self,
        node: &str,
        service: &str,
    ) -> Result<impl Cursor<Item = Check<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        self.scan_checks(node, service, true)
    }

    /// The result of `service_checks` for each of the services in turn.
    pub fn checks_of<'s>(
        self,
        node: &str,
        mut services: impl Iterator<Item = &'s str>,
    ) -> impl Cursor<Item = Check<'a>, Error = A::Error> {
        cursor_from_fn(move || Ok(services.next()))
            .try_flat_map(move |service| self.service_checks(node, service))
    }

    /// Like `service_checks`, with the results of `check_head`.
    pub fn service_check_heads(
        self,
        node: &str,
        service: &str,
    ) -> Result<impl Cursor<Item = Check<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        self.scan_checks(node, service, false)
    }

    fn scan_checks(
        self,
        node: &str,
        service: &str,
        has_texts: bool,
    ) -> Result<impl Cursor<Item = Check<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        let records = self.scan(TableId::ChecksByService, &[node, service])?;
        let node = node.to_string();
        Ok(records.filter_map_items(move |(found_key, _)| {
            let id = std::str::from_utf8(found_key.rsplit(|byte| *byte == 0).next()?).ok()?;
            if has_texts { self.check(&node, id) } else { self.check_head(&node, id) }
        }))
    }

    pub fn session(self, id: &Id) -> Option<Session<'a>> {
        self.get(TableId::Sessions, id).and_then(Session::open)
    }

    pub fn sessions(
        self,
    ) -> Result<impl Cursor<Item = (Id, Session<'a>), Error = A::Error> + use<'a, A>, A::Error>
    {
        let records = self.scan(TableId::Sessions, &[])?;
        Ok(records
            .filter_map_items(|(id, record)| Some((id.try_into().ok()?, Session::open(record)?))))
    }

    pub fn coordinate(self, node: &str) -> Option<Coordinate<'a>> {
        self.get(TableId::Coordinates, &key(&[node])).and_then(Coordinate::open)
    }

    pub fn query(self, id: &Id) -> Option<Query<'a>> {
        self.get(TableId::Queries, id).and_then(Query::open)
    }

    /// Finds the prepared query with this name. If there is none, finds the template whose name is
    /// the longest prefix of `name`.
    pub fn query_by_name(self, name: &str) -> Result<Option<(Id, Query<'a>)>, A::Error> {
        let mut id = self.get(TableId::QueryIndex, &topic_key(b'n', name));
        if id.is_none() {
            let index = self.state.table(TableId::QueryIndex);
            visit_prefixes(index, &topic_key(b't', name), self.access, |value| id = Some(value))?;
        }

        let id = id.and_then(|id| Id::try_from(id).ok());
        Ok(id.and_then(|id| Some((id, self.query(&id)?))))
    }

    pub fn autopilot_config(self) -> Option<AutopilotConfig<'a>> {
        self.get(TableId::Meta, b"s").and_then(AutopilotConfig::open)
    }

    /// The most recent user events, oldest first.
    pub fn events(
        self,
    ) -> Result<impl Cursor<Item = Event<'a>, Error = A::Error> + use<'a, A>, A::Error> {
        Ok(self.scan(TableId::Events, &[])?.filter_map_items(|(_, record)| Event::open(record)))
    }
}
