//! Network coordinates, user events and the autopilot configuration.

use super::execution::Executor;
use super::ops::Verb;
use super::records::{AutopilotConfig, Coordinate, Event};
use super::tables::{TableId, key};
use super::topics::Topic;

/// The number of most recent user events that are kept.
const EVENTS_MAX: u64 = 256;

impl Executor<'_> {
    /// Sets a node's coordinate. An unknown node is ignored.
    pub(super) fn set_coordinate(&mut self, coordinate: Coordinate<'_>) {
        let Some(node) = self.state.read().node(coordinate.node) else { return };
        let old_coordinate = self.state.read().coordinate(coordinate.node);
        let index = self.execution.index;
        let new_coordinate = Coordinate {
            create: old_coordinate.map_or(index, |old_coordinate| old_coordinate.create),
            modify: index,
            node: node.name,
            ..coordinate
        };
        if old_coordinate.is_some_and(|old_coordinate| old_coordinate.same_content(&new_coordinate))
        {
            return;
        }
        self.state.put(TableId::Coordinates, &key(&[coordinate.node]), &new_coordinate.encode());
        self.mark_changed(Topic::Coordinates);
    }

    pub(super) fn set_autopilot_config(&mut self, verb: Verb, config: AutopilotConfig<'_>) -> bool {
        let index = self.execution.index;
        let old_config = self.state.read().autopilot_config();
        if verb == Verb::Cas
            && old_config.map_or(1, |old_config| old_config.modify) != config.modify
        {
            return false;
        }
        let record = AutopilotConfig {
            create: old_config.map_or(index, |old_config| old_config.create),
            modify: index,
            ..config
        }
        .encode();
        self.state.put(TableId::Meta, b"s", &record);
        self.execution.has_changed = true;
        true
    }

    pub(super) fn fire_event(&mut self, event: Event<'_>) {
        let index = self.execution.index;
        let record = Event { create: index, modify: index, ..event }.encode();
        self.state.put(TableId::Events, &index.to_be_bytes(), &record);

        if self.state.table(TableId::Events).len() > EVENTS_MAX
            && let Some(oldest_key) = self.state.read().first_key_with_prefix(TableId::Events, &[])
        {
            self.state.remove(TableId::Events, &oldest_key);
        }

        self.execution.results.extend_from_slice(event.id);
        self.mark_changed(Topic::Events);
    }
}
