//! The virtual clock, the queue of future events, and the trace of past events.

use std::collections::BTreeMap;

use quorate_base::{Nanos, NodeId, Rng};

use crate::event::Event;

/// An event's position in the queue. The fields are compared in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    due_at: Nanos,
    /// A random number that orders simultaneous events.
    tie_breaker: u32,
    sequence: u64,
}

/// The time never goes backwards, no event is due in the past, and the time of each event that
/// leaves the queue enters the hash.
pub struct Timeline {
    now: Nanos,
    events: BTreeMap<Position, Event>,
    last_sequence: u64,
    rng: Rng,
    hash: u64,
    is_printed: bool,
    /// The last printed state of each node.
    printed_states: BTreeMap<NodeId, String>,
}

impl Timeline {
    pub fn new(rng: Rng) -> Timeline {
        Timeline {
            now: Nanos(1),
            events: BTreeMap::new(),
            last_sequence: 0,
            rng,
            hash: 0,
            is_printed: false,
            printed_states: BTreeMap::new(),
        }
    }

    pub fn now(&self) -> Nanos {
        self.now
    }

    /// The generator for timing: the order of simultaneous events, the duration of turns, and the
    /// pauses of clients.
    pub fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    pub fn schedule(&mut self, delay: Nanos, event: Event) {
        self.last_sequence += 1;
        let position = Position {
            due_at: self.now.plus(delay),
            tie_breaker: self.rng.next_u64() as u32,
            sequence: self.last_sequence,
        };
        self.events.insert(position, event);
    }

    /// Schedules an event for `time`, or for now if that time has passed.
    pub fn schedule_at(&mut self, time: Nanos, event: Event) {
        self.schedule(time.since(self.now), event);
    }

    pub fn has_event_until(&self, time: Nanos) -> bool {
        self.events.first_key_value().is_some_and(|(position, _)| position.due_at <= time)
    }

    /// Advances the clock to the next event, and returns that event.
    pub fn next_event(&mut self) -> Option<Event> {
        let (position, event) = self.events.pop_first()?;
        self.skip_to(position.due_at);
        self.mix(self.now.0);
        Some(event)
    }

    /// Advances the clock. The caller has handled the earlier events, or the run has ended.
    pub fn skip_to(&mut self, time: Nanos) {
        self.now = self.now.max(time);
    }

    /// Adds a number to the hash.
    pub fn mix(&mut self, number: u64) {
        self.hash = (self.hash.rotate_left(5) ^ number).wrapping_mul(0x517c_c1b7_2722_0a95);
    }

    /// A hash of all events so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Makes `log` and `log_state` print their messages.
    pub fn print_trace(&mut self) {
        self.is_printed = true;
    }

    pub fn log(&self, message: impl FnOnce() -> String) {
        if self.is_printed {
            println!("{:>14.6} {}", self.now.0 as f64 / 1e9, message());
        }
    }

    /// Logs the state of a node if it has changed.
    pub fn log_state(&mut self, node: NodeId, describe: impl FnOnce() -> String) {
        if !self.is_printed {
            return;
        }

        let state = describe();
        if self.printed_states.get(&node) != Some(&state) {
            self.log(|| format!("  node {node}: {state}"));
            self.printed_states.insert(node, state);
        }
    }
}
