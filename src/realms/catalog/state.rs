//! The catalog's state. Commands modify it, while the edges serve reads from cheap immutable copies.

use std::ops::Bound;

use quorate_state::{KeyTooLong, Table, TableKey};

use super::fields::{Fields, PutFields};
use super::keys::grave;
use super::numbered;
use super::records::{Check, Coordinate, Entry, Event, Id, Node, Query, Service, Session, Setting};
use super::tables::{PLACES, Place, key};
use super::topics::{TOPICS, Topic};

#[derive(Default)]
pub struct State {
    pub(super) tables: [Table; PLACES],
    /// The index of the last command that changed anything.
    pub(super) index: u64,
    /// The index of each fixed topic's last change.
    pub(super) topics: [u64; TOPICS],
    /// Tombstones up to this index have been discarded, so no key listing reports a lower index.
    pub(super) forgotten: u64,
    /// Set if the running operation could not write a record. The operation then fails, and its command rolls back.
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

    /// Returns to a view that the current command has taken.
    pub(super) fn roll_back(&mut self, view: &State) {
        let State { tables, index, topics, forgotten, write_error: _ } = view;
        self.tables.iter_mut().zip(tables).for_each(|(table, view)| table.roll_back(view));
        (self.index, self.topics, self.forgotten) = (*index, *topics, *forgotten);
    }

    pub fn table(&self, place: Place) -> &Table {
        &self.tables[place as usize]
    }

    pub(super) fn table_mut(&mut self, place: Place) -> &mut Table {
        &mut self.tables[place as usize]
    }

    /// Writes a record, or sets `write_error`.
    pub(super) fn put(&mut self, place: Place, key: &[u8], value: &[u8]) {
        match TableKey::new(key) {
            Ok(key) => _ = self.table_mut(place).put(key, value),
            Err(error) => self.write_error = Some(error),
        }
    }

    pub fn index(&self) -> u64 {
        self.index
    }

    /// The numbers of nodes, service instances, sessions and keys.
    pub fn sizes(&self) -> [u64; 4] {
        [Place::Nodes, Place::Services, Place::Sessions, Place::Keys].map(|place| self.table(place).len())
    }

    /// The index of the topic's last change.
    pub fn changed(&self, topic: Topic) -> u64 {
        self.topics[topic as usize]
    }

    pub fn service_changed(&self, name: &str) -> u64 {
        self.named(b's', name).unwrap_or_else(|| self.unknown_service(&[Topic::Nodes, Topic::Services]))
    }

    /// The index of the last change to a service's instances or their health.
    pub fn health_changed(&self, name: &str) -> u64 {
        let tables = [Topic::Nodes, Topic::Services, Topic::Checks];
        self.named(b's', name).unwrap_or_else(|| self.unknown_service(&tables))
    }

    /// The index for a service without instances: the last removal of any service, or else the last change to `tables`.
    fn unknown_service(&self, tables: &[Topic]) -> u64 {
        let changed = || tables.iter().map(|&topic| self.changed(topic)).max().unwrap_or(0);
        Some(self.changed(Topic::ServicesGone)).filter(|&gone| gone > 0).unwrap_or_else(changed)
    }

    pub fn node_changed(&self, name: &str) -> u64 {
        self.named(b'n', name).unwrap_or_else(|| self.changed(Topic::NodesGone))
    }

    fn named(&self, tag: u8, name: &str) -> Option<u64> {
        let found = self.table(Place::Topics).get(&topic_key(tag, name))?;
        found.try_into().map(u64::from_le_bytes).ok()
    }

    /// The index of the last deletion under a prefix. It is at least `forgotten`.
    pub fn deleted_below(&self, prefix: &[u8]) -> u64 {
        let graves = [true, false]
            .map(|is_tree| numbered::largest(self.table(Place::Graves), &grave(prefix, is_tree)));
        graves[0].max(graves[1]).max(self.forgotten)
    }

    /// Tombstones up to this index may have been discarded.
    pub fn forgotten(&self) -> u64 {
        self.forgotten
    }

    /// The deletions after `since`, oldest first: the index, whether it was recursive, and the key or prefix.
    pub fn deletions(&self, since: u64) -> impl Iterator<Item = (u64, bool, Vec<u8>)> {
        numbered::after(self.table(Place::Graves), since).filter_map(|(index, place)| {
            let (tag, key) = place.split_first()?;
            Some((index, *tag == b't', key.to_vec()))
        })
    }

    pub fn entry(&self, key: &[u8]) -> Option<Entry<'_>> {
        self.table(Place::Keys).get(key).and_then(Entry::open)
    }

    /// The length of the longest prefix that `key` shares with an existing key.
    pub fn shared(&self, key: &[u8]) -> usize {
        let keys = self.table(Place::Keys);
        let (mut most, mut too_many) = (0, key.len() + 1);
        while most + 1 < too_many {
            let start = &key[..usize::midpoint(most, too_many)];
            match keys.first_from(start) {
                Some((found, _)) if found.starts_with(start) => most = start.len(),
                _ => too_many = start.len(),
            }
        }
        most
    }

    /// The entries under `prefix`, starting at `from`.
    pub fn entries<'a>(
        &'a self,
        prefix: &'a [u8],
        from: &[u8],
    ) -> impl Iterator<Item = (Vec<u8>, Entry<'a>)> {
        let all = self.table(Place::Keys).ascend(Bound::Included(from.max(prefix)));
        all.take_while(move |(key, _)| key.starts_with(prefix))
            .filter_map(|(key, record)| Some((key.to_vec(), Entry::open(record)?)))
    }

    /// Records whose keys begin with these names.
    fn below<'a>(
        &'a self,
        place: Place,
        names: &[&str],
    ) -> impl Iterator<Item = (Vec<u8>, &'a [u8])> + use<'a> {
        let start = if names.is_empty() { Vec::new() } else { key(&[names, &[""]].concat()) };
        let all = self.table(place).ascend(Bound::Included(&start));
        all.map(|(key, record)| (key.to_vec(), record)).take_while(move |(key, _)| key.starts_with(&start))
    }

    pub fn node(&self, name: &str) -> Option<Node<'_>> {
        self.table(Place::Nodes).get(&key(&[name])).and_then(Node::open)
    }

    /// All nodes, ordered by name.
    pub fn nodes(&self) -> impl Iterator<Item = Node<'_>> {
        self.below(Place::Nodes, &[]).filter_map(|(_, record)| Node::open(record))
    }

    pub fn node_by_id(&self, id: &str) -> Option<Node<'_>> {
        let name = self.table(Place::NodesBy).get(&by_id(id))?;
        self.table(Place::Nodes).get(name).and_then(Node::open)
    }

    /// The oldest node that has this address.
    pub fn node_at(&self, address: &str) -> Option<Node<'_>> {
        let start = by_address(address, None);
        let (found, name) = self.table(Place::NodesBy).first_from(&start)?;
        let is_it = found.starts_with(&start);
        self.table(Place::Nodes).get(name).filter(|_| is_it).and_then(Node::open)
    }

    pub fn service(&self, node: &str, id: &str) -> Option<Service<'_>> {
        self.table(Place::Services).get(&key(&[node, id])).and_then(Service::open)
    }

    pub fn services_of<'a>(&'a self, node: &str) -> impl Iterator<Item = Service<'a>> + use<'a> {
        self.below(Place::Services, &[node]).filter_map(|(_, record)| Service::open(record))
    }

    /// Every service with its node, in the order of nodes.
    pub fn services(&self) -> impl Iterator<Item = (Node<'_>, Service<'_>)> {
        self.nodes().flat_map(|node| self.services_of(node.name).map(move |service| (node, service)))
    }

    /// The instances of a service, ordered by node.
    pub fn instances<'a>(&'a self, name: &str) -> impl Iterator<Item = (Node<'a>, Service<'a>)> + use<'a> {
        self.below(Place::Instances, &[name]).filter_map(|(place, _)| self.instance(&place))
    }

    /// Resolves a key of the `Instances` table.
    pub fn instance(&self, place: &[u8]) -> Option<(Node<'_>, Service<'_>)> {
        let names = std::str::from_utf8(place).ok()?;
        let (_, rest) = names.split_once('\0')?;
        let (node, id) = rest.split_once('\0')?;
        Some((self.node(node)?, self.service(node, id)?))
    }

    pub fn check(&self, node: &str, id: &str) -> Option<Check<'_>> {
        self.table(Place::Checks).get(&key(&[node, id])).and_then(Check::open)
    }

    pub fn checks_of<'a>(&'a self, node: &str) -> impl Iterator<Item = Check<'a>> + use<'a> {
        self.below(Place::Checks, &[node]).filter_map(|(_, record)| Check::open(record))
    }

    /// The checks of all nodes with their keys, starting after `place`.
    pub fn checks_from(&self, place: &[u8]) -> impl Iterator<Item = (Vec<u8>, Check<'_>)> {
        let all = self.table(Place::Checks).ascend(Bound::Excluded(place));
        all.filter_map(|(key, record)| Some((key.to_vec(), Check::open(record)?)))
    }

    /// The checks of one service on a node, or the node's own checks if `service` is empty.
    pub fn checks_on<'a>(&'a self, node: &str, service: &str) -> impl Iterator<Item = Check<'a>> + use<'a> {
        let node = node.to_string();
        self.below(Place::ChecksOf, &[&node, service]).filter_map(move |(found, _)| {
            let id = found.rsplit(|byte| *byte == 0).next()?;
            self.check(&node, std::str::from_utf8(id).ok()?)
        })
    }

    pub fn session(&self, id: &Id) -> Option<Session<'_>> {
        self.table(Place::Sessions).get(id).and_then(Session::open)
    }

    pub fn sessions(&self) -> impl Iterator<Item = (Id, Session<'_>)> {
        let all = self.table(Place::Sessions).ascend(Bound::Unbounded);
        all.filter_map(|(id, record)| Some((id.to_vec().try_into().ok()?, Session::open(record)?)))
    }

    pub fn sessions_of<'a>(&'a self, node: &str) -> impl Iterator<Item = (Id, Session<'a>)> + use<'a> {
        self.below(Place::Bound, &[node, ""]).filter_map(|(found, _)| {
            let id = *found.last_chunk()?;
            Some((id, self.session(&id)?))
        })
    }

    pub fn coordinate(&self, node: &str) -> Option<Coordinate<'_>> {
        self.table(Place::Coordinates).get(&key(&[node])).and_then(Coordinate::open)
    }

    pub fn query(&self, id: &Id) -> Option<Query<'_>> {
        self.table(Place::Queries).get(id).and_then(Query::open)
    }

    /// Finds the query with this name, or else the template with the longest matching prefix.
    pub fn query_named(&self, name: &str) -> Option<(Id, Query<'_>)> {
        let (table, template) = (self.table(Place::QueriesBy), topic_key(b't', name));
        let mut starts = (1..=template.len()).rev().map(|end| &template[..end]);
        let id = table.get(&topic_key(b'n', name)).or_else(|| starts.find_map(|start| table.get(start)))?;
        let id = id.try_into().ok()?;
        Some((id, self.query(&id)?))
    }

    pub fn setting(&self) -> Option<Setting<'_>> {
        self.table(Place::Meta).get(b"s").and_then(Setting::open)
    }

    /// The retained events, oldest first.
    pub fn events(&self) -> impl DoubleEndedIterator<Item = Event<'_>> {
        let all: Vec<_> =
            self.table(Place::Events).ascend(Bound::Unbounded).map(|(_, event)| event).collect();
        all.into_iter().filter_map(Event::open)
    }

    /// Stores the indexes under `m` in the `Meta` table.
    pub(super) fn write_counters(&mut self) {
        let mut record = Vec::new();
        record.put_number(self.index);
        record.put_number(self.forgotten);
        self.topics.iter().for_each(|index| record.put_number(*index));
        self.table_mut(Place::Meta).put(b"m", &record);
    }

    /// Loads the indexes. Returns `None` if they are malformed. Topics that an older snapshot lacks get index 0.
    pub(super) fn read_counters(&mut self) -> Option<()> {
        let Some(record) = self.table(Place::Meta).get(b"m") else {
            return self.tables.iter().all(Table::is_empty).then_some(());
        };
        let mut fields = Fields(record);
        let (index, forgotten) = (fields.number()?, fields.number()?);
        let topics = std::array::from_fn(|_| fields.number().unwrap_or(0));
        (self.index, self.forgotten, self.topics) = (index, forgotten, topics);
        Some(())
    }
}

/// The key of a named topic. The tag is `n` for a node and `s` for a service.
pub(super) fn topic_key(tag: u8, name: &str) -> Vec<u8> {
    let mut topic = key(&[name]);
    topic.insert(0, tag);
    topic
}

pub(super) fn by_id(id: &str) -> Vec<u8> {
    key(&["i", id])
}

/// A key in `NodesBy`. Without `create`, the prefix of all keys for this address.
pub(super) fn by_address(address: &str, create: Option<u64>) -> Vec<u8> {
    let mut key = key(&["a", address, ""]);
    key.extend(create.into_iter().flat_map(u64::to_be_bytes));
    key
}
