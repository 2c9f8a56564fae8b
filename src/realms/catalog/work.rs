//! Executes a command over one or more turns. Cascading work, such as deleting a node's services or releasing a session's locks,
//! is split into steps of one record each. Readers see the previous state until the command ends, and a failed command rolls back
//! to that state.

use std::sync::Arc;

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};
use quorate_state::Table;

use super::fields::Fields;
use super::limits::Usage;
use super::look::look;
use super::ops::{self, NOT_DONE, Op, REFUSED, REPORTS, RESULTS_DROPPED, Verb};
use super::records::{Id, Service};
use super::refusals::stale;
use super::rights::By;
use super::state::topic_key;
use super::tables::{Place, key};
use super::topics::{Notice, Topic};
use super::{Catalog, State};
use crate::reply::{self, Status};
use crate::{Effects, Flow, Stamp};

/// The number of steps in one turn. Each changes a few records.
pub(super) const STEPS: usize = 200;

/// The work of a command's steps. The fixed cost of a command covers the first step.
pub(super) fn work_of(steps: usize) -> usize {
    steps.saturating_sub(1) * (quorate_base::work::TURN / STEPS)
}

/// An operation's error, in Consul's wording.
pub(super) type Refusal = String;

/// An operation's result: whether its condition held.
pub(super) type Done = Result<bool, Refusal>;

/// Cascading work of an operation. A step repeats until it has no record left.
pub(super) enum Step {
    /// Deletes the keys with this prefix.
    Clear(Vec<u8>),
    /// Releases or deletes the keys that an ended session held.
    LetGo {
        id: Id,
        delay: u64,
        deletes: bool,
    },
    /// Ends the sessions whose keys in `Bound` have this prefix.
    EndBound(Vec<u8>),
    /// Deletes a node's checks whose keys in `ChecksOf` have this prefix.
    DropChecks {
        node: String,
        start: Vec<u8>,
    },
    /// Deletes a node's services.
    DropServices(String),
    /// Deletes the prepared queries of an ended session.
    DropQueries(Id),
    /// Applies restored operations from the offset `at`. `Staged` does so for each slice in a table.
    Replay {
        ops: Vec<u8>,
        at: usize,
    },
    Staged(Box<Table>),
    /// Deletes expired keys.
    Fade,
    /// Wakes queries on each service of a node, starting at the key `from`.
    Touch {
        node: String,
        from: Vec<u8>,
    },
}

#[derive(Default)]
pub(super) struct Work {
    /// The modify index of the records that this command writes.
    pub index: u64,
    pub now: Nanos,
    /// The original create index of the record being restored, or 0.
    pub create: u64,
    /// The catalog's index after a restore.
    pub restored: u64,
    pub wall_ms: u64,
    /// The caller.
    by: Option<By>,
    pub changed: bool,
    steps: Vec<Step>,
    /// A bit for each changed topic. `told` holds the other encoded notices.
    topics: u32,
    told: Vec<u8>,
    /// Notices were skipped because there was no subscriber. A reader may have subscribed since.
    is_untold: bool,
    /// The session and token timers to start. A span of 0 stops a timer.
    pub timers: Vec<(Id, Nanos)>,
    /// Likewise for heartbeat timers, by number.
    pub beats: Vec<(u64, Nanos)>,
    /// The offset of the next operation. `nth` is its number.
    at: usize,
    nth: u32,
    flags: u16,
    /// The reply's body: errors if there are any, otherwise `found`.
    errors: Vec<u8>,
    pub found: Vec<u8>,
    /// The state before the command. It is not kept for a single operation on one key.
    before: Option<Arc<State>>,
    running: bool,
    usage: Usage,
    /// The last node whose services this command has touched.
    touched: String,
}

impl Work {
    /// The create index of a record being written. `old` is that of the existing record.
    pub fn created(&self, old: Option<u64>) -> u64 {
        old.unwrap_or(if self.create > 0 { self.create } else { self.index })
    }

    /// Wakes the queries on each service of a node. Repeating that changes nothing, except in a restore, which varies the index.
    pub fn touch_services(&mut self, node: &str) {
        if self.touched != node || self.restored > 0 {
            self.touched = node.into();
            self.then(Step::Touch { node: node.into(), from: Vec::new() });
        }
    }

    pub fn then(&mut self, step: Step) {
        self.steps.push(step);
    }
}

impl Catalog {
    /// Marks a topic as changed by this command.
    pub(super) fn change(&mut self, topic: Topic) {
        self.work.changed = true;
        self.work.topics |= 1 << topic as u8;
        self.state.topics[topic as usize] = self.work.index;
    }

    pub(super) fn tell(&mut self, notice: Notice<'_>) {
        if self.watched.get() {
            notice.write(&mut self.work.told);
        } else {
            self.work.is_untold = true;
        }
    }

    /// Advances the index of the named node or service and wakes its queries.
    pub(super) fn touch_named(&mut self, tag: u8, name: &str) {
        let topic = topic_key(tag, name);
        self.state.put(Place::Topics, &topic, &self.work.index.to_le_bytes());
        if tag == b's' && planted::is(Bug::UntoldService) {
            return;
        }
        self.tell(Notice::named(tag, &topic[1..]));
    }

    pub(super) fn is_running(&self) -> bool {
        self.work.running
    }

    /// Saves the current state, for readers and for rollback, until the command ends.
    pub(super) fn keep_before(&mut self) {
        if self.work.before.is_none() {
            self.work.before = Some(Arc::new(self.state.view()));
        }
    }

    /// The state before the running command, if it was saved.
    pub(super) fn before(&self) -> Option<&Arc<State>> {
        self.work.before.as_ref().filter(|_| self.work.running)
    }

    pub(super) fn begin(&mut self, at: &Stamp) {
        let Work { mut told, mut steps, mut found, mut errors, mut timers, .. } =
            std::mem::take(&mut self.work);
        told.clear();
        steps.clear();
        found.clear();
        errors.clear();
        timers.clear();
        // Index 1 means "no data yet" to clients, so changes start at 2.
        let index = self.state.index.max(1) + 1;
        self.work = Work {
            index,
            now: at.ticks,
            wall_ms: at.wall_ms,
            told,
            steps,
            found,
            errors,
            timers,
            running: true,
            usage: Usage::at_level(at.level),
            ..Work::default()
        };
    }

    /// Starts or continues a `WRITE`.
    pub(super) fn write(&mut self, payload: &[u8], effects: &mut Effects) -> Flow {
        let mut head = Fields(payload);
        let (flags, by) = ops::take_head(&mut head).unwrap_or_default();
        let reports = flags & REPORTS != 0;
        self.work.by = by;
        self.work.at = self.work.at.max(payload.len() - head.0.len());
        let mut left = STEPS;
        loop {
            let mut fields = Fields(payload.get(self.work.at..).unwrap_or_default());
            if !self.work.errors.is_empty() {
                self.work.steps.clear(); // The rollback would undo them.
            }
            let budget = left;
            let has_finished = self.follow(&mut left);
            if reports
                && !fields.0.is_empty()
                && let Err(error) = self.work.usage.add_cascade(budget - left)
            {
                ops::put_error(&mut self.work.errors, self.work.nth - 1, &error);
                break;
            }
            if !has_finished {
                return Flow::Again;
            }
            if fields.0.is_empty() {
                break;
            }
            if left == 0 {
                return Flow::Again;
            }
            let Some(op) = Op::take(&mut fields) else {
                self.restore();
                self.end(effects);
                reply::bare(&mut effects.reply, Status::Malformed, self.state.index);
                return Flow::Done;
            };
            let is_small = matches!(op, Op::Key(verb, ..) if verb != Verb::DeleteTree);
            if !(is_small && fields.0.is_empty()) {
                self.keep_before();
            }
            self.work.at = payload.len() - fields.0.len();
            let steps = self.work.usage.steps(&self.work.found);
            let done = self.operate(&op, reports);
            left = left.saturating_sub(1 + self.work.usage.steps(&self.work.found) - steps);
            let tells =
                matches!(op, Op::Open(..) | Op::Query(..) | Op::Fire(_) | Op::Grant(..) | Op::Bootstrap(..));
            if !reports && !tells {
                self.work.found.clear();
            }
            let done = if reports {
                done.and_then(|done| if done { Ok(true) } else { Err(stale(&op)) })
            } else {
                done
            };
            match done {
                Ok(true) => {}
                Ok(false) => self.work.flags |= NOT_DONE,
                Err(error) => ops::put_error(&mut self.work.errors, self.work.nth, &error),
            }
            self.work.nth += 1;
        }
        effects.work = work_of(STEPS - left);
        if !self.work.errors.is_empty() {
            self.restore();
            self.work.flags = REFUSED;
        } else if self.work.usage.has_dropped_results() {
            self.work.found.clear();
            self.work.flags |= RESULTS_DROPPED;
        }
        self.end(effects);
        let start = reply::begin(&mut effects.reply);
        let body = if self.work.errors.is_empty() { &self.work.found } else { &self.work.errors };
        effects.reply.extend_from_slice(body);
        reply::finish(&mut effects.reply, start, Status::Ok, self.work.flags, self.state.index);
        Flow::Done
    }

    /// Rolls the command back.
    fn restore(&mut self) {
        if let Some(before) = self.work.before.take() {
            self.state.roll_back(&before);
        }
        (self.work.changed, self.work.topics) = (false, 0);
        self.work.told.clear();
        self.work.is_untold = false;
        self.work.timers.clear();
        self.work.beats.clear();
    }

    /// Completes the command: advances the index, updates the timers and publishes the notices.
    pub(super) fn end(&mut self, effects: &mut Effects) {
        self.work.before = None;
        self.work.running = false;
        if !self.work.changed {
            return;
        }
        self.state.index = self.work.index;
        for (id, span) in std::mem::take(&mut self.work.timers) {
            match span {
                Nanos(0) => self.timers.remove(timer(&id)),
                span => self.timers.set(timer(&id), span, self.work.now),
            }
        }
        for (beat, span) in std::mem::take(&mut self.work.beats) {
            match span {
                Nanos(0) => self.beats.remove(beat),
                span => self.beats.set(beat, span, self.work.now),
            }
        }
        if self.watched.get() {
            let topics = (0..u32::BITS as u8).filter(|topic| self.work.topics & 1 << topic != 0);
            topics.for_each(|topic| Notice::Topic(topic).write(&mut effects.changes));
            effects.changes.extend_from_slice(&self.work.told);
            if self.work.is_untold {
                Notice::All.write(&mut effects.changes);
            }
        }
    }

    pub(super) fn operate(&mut self, op: &Op<'_>, reports: bool) -> Done {
        self.state.write_error = None;
        let done = self.execute(op, reports)?;
        if let Some(error) = self.state.write_error {
            return Err(error.to_string());
        }
        self.work.usage.check_results(&mut self.work.found)?;
        Ok(done)
    }

    fn execute(&mut self, op: &Op<'_>, reports: bool) -> Done {
        let rights = self.state.rights(self.work.by)?;
        self.state.judge(&rights, op)?;
        if self.work.usage.is_enforced {
            self.state.judge_stored_name(&rights, op)?;
        }
        if op.reads_only() {
            let Work { usage, found, errors, .. } = &mut self.work;
            match *op {
                // A failed transaction returns only its errors.
                _ if !errors.is_empty() => look(&self.state, &rights, op, |_| {})?,
                Op::Key(Verb::GetTree, prefix, _) => usage.read_tree(&self.state, &rights, prefix, found)?,
                _ => look(&self.state, &rights, op, |result| result.write(found))?,
            }
            return Ok(true);
        }
        match *op {
            Op::Key(verb, key, entry) => self.on_key(verb, key, entry, reports),
            Op::Node(verb, node) => self.on_node(verb, node),
            Op::Service(verb, node, service) => self.on_service(verb, node, service),
            Op::Check(verb, node, check) => self.on_check(verb, node, check),
            Op::Status(node, check) => self.set_status(node, check),
            Op::Open(id, session) => self.open_session(id, session),
            Op::End(id) => {
                self.end_session(&id);
                Ok(true)
            }
            Op::Locate(coordinate) => {
                self.locate(coordinate);
                Ok(true)
            }
            Op::Query(verb, id, query) => self.on_query(verb, &id, query),
            Op::Fire(event) => {
                self.fire(event);
                Ok(true)
            }
            Op::Setting(verb, setting) => Ok(self.set(verb, setting)),
            Op::At(create, modify) => {
                (self.work.create, self.work.index) = (create, modify);
                Ok(true)
            }
            Op::Fades(key, span) => {
                if self.work.flags & NOT_DONE == 0 {
                    self.fade(key, span);
                }
                Ok(true)
            }
            Op::Host(node, check) => {
                if self.state.node_at(node.address).is_none() && self.state.node(node.name).is_none() {
                    self.put_node(node)?;
                    self.put_check(node.name, check)?;
                }
                Ok(true)
            }
            Op::Grant(verb, kind, id, grant) => self.on_grant(verb, kind, id, grant),
            Op::Bootstrap(last, id, grant) => self.bootstrap(last, id, grant),
            Op::Lives(node) => self.greet(node),
            Op::Probed(by, node, check) => self.take_finding(by, node, check),
        }
    }

    /// Runs up to `left` steps. Returns true if none remain.
    pub(super) fn follow(&mut self, left: &mut usize) -> bool {
        while let Some(mut step) = self.work.steps.pop() {
            if *left == 0 {
                self.work.steps.push(step);
                return false;
            }
            *left -= 1;
            // Steps that this step adds run before its next repetition.
            let place = self.work.steps.len();
            if self.take_step(&mut step) {
                self.work.steps.insert(place, step);
            }
        }
        true
    }

    /// Processes the step's next record. Returns false if there was none.
    fn take_step(&mut self, step: &mut Step) -> bool {
        match step {
            Step::Clear(prefix) => match self.first_below(Place::Keys, prefix) {
                Some(key) => {
                    self.remove_key(&key, false);
                    true
                }
                None => false,
            },
            Step::LetGo { id, delay, deletes } => match self.first_below(Place::Held, id) {
                Some(held) => {
                    self.let_go(id, &held[id.len()..], *delay, *deletes);
                    true
                }
                None => false,
            },
            Step::EndBound(start) => match self.first_below(Place::Bound, start) {
                Some(bound) => {
                    self.end_session(bound.last_chunk().expect("the key ends with an id"));
                    true
                }
                None => false,
            },
            Step::DropChecks { node, start } => match self.first_below(Place::ChecksOf, start) {
                Some(found) => {
                    let id = found.rsplit(|byte| *byte == 0).next().unwrap_or_default();
                    self.drop_check(node, &String::from_utf8_lossy(id));
                    true
                }
                None => false,
            },
            Step::DropServices(node) => match self.first_below(Place::Services, &key(&[node, ""])) {
                Some(found) => {
                    let id = found.rsplit(|byte| *byte == 0).next().unwrap_or_default();
                    self.drop_service(node, &String::from_utf8_lossy(id));
                    true
                }
                None => false,
            },
            Step::Replay { ops, at } => self.replay(ops, at),
            Step::Staged(staged) => self.take_staged(staged),
            Step::Fade => self.fade_first(),
            Step::DropQueries(session) => match self.query_of(session) {
                Some(id) => {
                    self.drop_query(&id);
                    true
                }
                None => false,
            },
            Step::Touch { node, from } => {
                let start = key(&[node, ""]);
                let table = self.state.table(Place::Services);
                let Some((found, record)) = table.first_from((&*from).max(&start)) else { return false };
                if !found.starts_with(&start) {
                    return false;
                }
                *from = [&found.to_vec()[..], &[0]].concat();
                let name = Service::open(record).map_or("", |service| service.name).to_string();
                self.touch_named(b's', &name);
                true
            }
        }
    }

    pub(super) fn first_below(&self, place: Place, start: &[u8]) -> Option<Vec<u8>> {
        let (found, _) = self.state.table(place).first_from(start)?;
        found.starts_with(start).then(|| found.to_vec())
    }
}

/// A session's timer number: the first half of its id. `open_session` ensures that it is unique.
pub(super) fn timer(id: &Id) -> u64 {
    u64::from_be_bytes(*id.first_chunk().expect("an id has 16 bytes"))
}
