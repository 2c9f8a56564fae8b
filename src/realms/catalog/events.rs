//! Network coordinates, user events and the autopilot configuration.

use super::Catalog;
use super::ops::Verb;
use super::records::{Coordinate, Event, Setting};
use super::tables::{Place, key};
use super::topics::Topic;

/// The number of events retained.
const EVENTS: u64 = 256;

impl Catalog {
    /// Sets a node's coordinate. An unknown node is ignored.
    pub(super) fn locate(&mut self, asked: Coordinate<'_>) {
        let Some(node) = self.state.node(asked.node) else { return };
        let old = self.state.coordinate(asked.node);
        let index = self.work.index;
        let new = Coordinate {
            create: old.map_or(index, |old| old.create),
            modify: index,
            node: node.name,
            ..asked
        };
        if old.is_some_and(|old| old.says_the_same(&new)) {
            return;
        }
        let mut record = Vec::new();
        new.write(&mut record);
        self.state.put(Place::Coordinates, &key(&[asked.node]), &record);
        self.change(Topic::Coordinates);
    }

    pub(super) fn set(&mut self, verb: Verb, asked: Setting<'_>) -> bool {
        let (index, old) = (self.work.index, self.state.setting());
        if verb == Verb::Cas && old.map_or(1, |old| old.modify) != asked.modify {
            return false;
        }
        let mut record = Vec::new();
        Setting { create: old.map_or(index, |old| old.create), modify: index, ..asked }.write(&mut record);
        self.state.put(Place::Meta, b"s", &record);
        self.work.changed = true;
        true
    }

    pub(super) fn fire(&mut self, asked: Event<'_>) {
        let index = self.work.index;
        let mut record = Vec::new();
        Event { create: index, modify: index, ..asked }.write(&mut record);
        let events = self.state.table_mut(Place::Events);
        events.put(&index.to_be_bytes(), &record);
        if events.len() > EVENTS
            && let Some(oldest) = events.first_from(&[]).map(|(place, _)| place.to_vec())
        {
            events.remove(&oldest);
        }
        self.work.found.extend_from_slice(asked.id);
        self.change(Topic::Events);
    }
}
