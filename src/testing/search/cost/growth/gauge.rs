//! Plays actions on a host, measures them step by step, and records them.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::time::Duration;

use quorate_harness::fixture::{CATALOG_REQUESTS, consul_put};
use quorate_harness::{Action, Event, Host, Protocol, Totals, Turn};

use super::cost::{Cost, Effect, Metric};
use super::lab::map_heap;
use crate::cost::execution::{created_id, nominal_time};
use crate::cost::recording::{self, Entry};
use crate::planted;

/// The first slot that a program may use. The other client and `new_host` use the ones below it.
pub const FIRST_SLOT: u32 = 2;
/// A step that adds or removes this many records in a table has changed many of them.
const MANY_RECORDS: u64 = 12;
const LONG_RECORD_BYTES: u64 = 1000;
const LARGE_CHANGE_SCORE: f64 = 1.5;
/// A request has left an object in memory if it retains this many bytes.
const OBJECT_BYTES_MIN: usize = 64;

/// Creates the host on which programs start. Also returns the id of its Consul session.
pub fn new_host(has_auth: bool) -> (Host, Vec<u8>) {
    let slot = FIRST_SLOT - 1;
    let bytes = CATALOG_REQUESTS.map(|(path, body)| consul_put(path, body)).concat();
    let events = [
        Event::Run { millis: 1000 },
        Event::Connect { slot, protocol: Protocol::Consul, is_anonymous: false },
        Event::Bytes { slot, bytes },
        Event::Run { millis: 1000 },
    ];

    let mut host = Host::new(has_auth, quorate_runtime::budget::apply);
    for action in events.into_iter().map(Action::Event).chain([Action::Checkpoint]) {
        host.play(action, &mut |_| true);
    }
    let output = host.node.output.remove(&slot).unwrap_or_default();
    (host, created_id(&output).expect("the node creates a session").into())
}

pub struct Gauge<'a> {
    pub host: &'a mut Host,
    recording: Option<&'a File>,
    /// The execution ends after the turn in which a step exceeds this time.
    step_time_max: Duration,
    /// The cost of the current step so far.
    pub cost: Cost,
    charged_work: usize,
    longest_turn: Turn,
    initial_totals: Totals,
    initial_tables: Vec<(u64, u64)>,
}

impl<'a> Gauge<'a> {
    pub fn new(host: &'a mut Host, recording: Option<&'a File>, step_time_max: Duration) -> Self {
        if let Some(file) = recording {
            check(recording::write_entry(file, "guarded", host.node.has_auth.into(), &[]));
        }
        Gauge {
            host,
            recording,
            step_time_max,
            cost: Cost::default(),
            charged_work: 0,
            longest_turn: Turn::default(),
            initial_totals: Totals::default(),
            initial_tables: Vec::new(),
        }
    }

    pub fn has_ended(&self) -> bool {
        self.cost.is_cut
    }

    pub fn begin_step(&mut self) {
        self.record("begin", 0, &[]);

        self.cost = Cost { is_cut: self.cost.is_cut, ..Cost::default() };

        self.cost.bytes.initial_heap = self.host.node.allocated();
        self.cost.bytes.initial_state = self.host.node.state_size().1 as usize;

        self.charged_work = 0;
        self.longest_turn = Turn::default();
        self.initial_totals = self.host.totals();
        self.initial_tables = self.host.table_sizes();
    }

    pub fn play_event(&mut self, event: Event) {
        self.play(Action::Event(event));
    }

    pub fn play(&mut self, action: Action) {
        if self.has_ended() {
            return;
        }

        // Record the action before it runs, so that the recording is complete even if the node
        // panics.
        match &action {
            Action::Event(event) => {
                self.recording.inspect(|file| check(recording::write_event(*file, event)));
            }
            Action::Checkpoint => self.record("checkpoint", 0, &[]),
            Action::Restart => self.record("restart", 0, &[]),
            Action::Restore => self.record("restore", 0, &[]),
        }
        if let Action::Event(Event::Bytes { bytes, .. } | Event::Datagram(bytes)) = &action {
            self.cost.bytes.sent += bytes.len();
        }

        let Gauge { host, cost, charged_work, longest_turn, step_time_max, .. } = self;
        host.play(action, &mut |turn| {
            *charged_work += turn.work;
            cost.turns += 1;
            cost.times.total += turn.cpu_time;
            if turn.is_chargeable() {
                cost.times.chargeable += turn.cpu_time;
            }
            if turn.is_chargeable() && turn.is_on_loop() {
                let uncharged_time = turn.cpu_time.saturating_sub(nominal_time(turn.work));
                cost.times.uncharged_turn = cost.times.uncharged_turn.max(uncharged_time);
            }
            if turn.cpu_time > longest_turn.cpu_time && turn.is_on_loop() {
                *longest_turn = turn;
            }

            cost.bytes.allocated += turn.allocated_bytes;
            cost.bytes.peak_heap = cost.bytes.peak_heap.max(turn.peak_bytes);
            cost.is_cut = cost.times.total > *step_time_max || cost.exceeds_memory();
            !cost.is_cut
        });
    }

    pub fn end_step(&mut self) -> Cost {
        self.record("end", self.cost.requests as u32, self.cost.name.as_bytes());
        let totals = self.host.totals();
        let cost = &mut self.cost;
        cost.rejected_writes = totals.rejected_writes - self.initial_totals.rejected_writes;
        // A restart resets this count.
        cost.operations = totals.operations.saturating_sub(self.initial_totals.operations);
        cost.has_applied = totals.applied != self.initial_totals.applied;

        cost.times.charged = nominal_time(self.charged_work);
        cost.times.longest_turn = (self.longest_turn.cpu_time, self.longest_turn.stage.into());
        cost.times.longest_wait = self.host.take_longest_wait();

        cost.bytes.received = totals.output_bytes - self.initial_totals.output_bytes;
        cost.bytes.changed = totals.changed_bytes - self.initial_totals.changed_bytes;
        cost.bytes.final_heap = self.host.node.allocated();
        cost.bytes.state = self.host.node.state_size().1 as usize;

        cost.effect = classify(cost, &self.initial_tables, &self.host.table_sizes());
        cost.clone()
    }

    fn record(&self, tag: &str, number: u32, bytes: &[u8]) {
        if let Some(file) = self.recording {
            check(recording::write_entry(file, tag, number, bytes));
        }
    }
}

fn check(result: io::Result<()>) {
    result.expect("cannot write a temporary file");
}

/// Classifies a step by the tables that it has changed, and by the magnitudes of its costs. The
/// slices have the records and bytes of each table.
fn classify(cost: &Cost, before: &[(u64, u64)], after: &[(u64, u64)]) -> Effect {
    let mut effect = Effect::default();
    let mut hasher = DefaultHasher::new();
    for (&(old_records, old_bytes), &(records, bytes)) in before.iter().zip(after) {
        let count = records.abs_diff(old_records);
        let has_many = count >= MANY_RECORDS;
        let is_long = bytes.abs_diff(old_bytes) > count.max(1) * LONG_RECORD_BYTES;
        (records.cmp(&old_records), has_many, is_long).hash(&mut hasher);

        effect.has_new_records |= records > old_records;
        effect.has_built |= records > old_records || is_long && bytes > old_bytes;
        effect.is_large |= has_many || is_long || records < old_records;
    }

    // Responses and log entries are retained too, but they are no objects.
    let buffer_bytes = 2 * cost.bytes.received;
    let object_bytes = OBJECT_BYTES_MIN * cost.requests.max(100);
    let retains = cost.bytes.final_heap > cost.bytes.initial_heap + buffer_bytes + object_bytes;
    let has_many_requests = cost.requests > 1 || cost.bytes.sent > 1000;
    let has_objects = retains && has_many_requests && !cost.is_rejected && !cost.has_applied;
    let changes_much = Metric::ChangedBytes.score(cost) > LARGE_CHANGE_SCORE;
    if !effect.has_built {
        let allocated_bytes = cost.bytes.allocated / cost.requests.max(1);
        (has_objects, (allocated_bytes / 4096 + 1).ilog(4)).hash(&mut hasher);
    }
    changes_much.hash(&mut hasher);

    effect.has_built |= has_objects;
    effect.is_large |= has_objects || changes_much;
    Effect { signature: hasher.finish(), has_objects, ..effect }
}

/// Replays a recording, and returns the cost of each step. Returns `None` if it is malformed.
pub fn replay(entries: Vec<Entry>) -> Option<Vec<Cost>> {
    map_heap(entries.iter().map(|entry| entry.bytes.len()).sum());
    let mut entries = entries.into_iter();
    let has_auth = entries.next().filter(|entry| entry.tag == "guarded")?.number == 1;
    planted::set_enabled(false);
    let (mut host, _) = new_host(has_auth);
    host.start_bystander();
    planted::set_enabled(true);

    let mut gauge = Gauge::new(&mut host, None, Duration::MAX);
    let mut costs = Vec::new();
    for entry in entries {
        match &entry.tag[..] {
            "begin" => gauge.begin_step(),
            "checkpoint" => gauge.play(Action::Checkpoint),
            "restart" => gauge.play(Action::Restart),
            "restore" => gauge.play(Action::Restore),
            "end" => {
                gauge.cost.requests = entry.number as usize;
                gauge.cost.name = String::from_utf8(entry.bytes).ok()?;
                costs.push(gauge.end_step());
            }
            _ => gauge.play_event(entry.into_event()?),
        }
    }
    Some(costs)
}
