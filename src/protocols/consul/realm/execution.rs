//! Executes a command over one or more turns. Cascading work, such as deleting a node's services or
//! releasing a session's locks, is split into steps of one record each. Readers see the previous
//! state until the command ends, and a failed command rolls back to that state.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_api::level::{LIMITS_LEVEL, METER_LEVEL};
use quorate_api::{ApplyContext, Effects, Progress};
use quorate_base::Nanos;
use quorate_base::meter::{Meter, Rate};
use quorate_base::work::COMMAND_COST;
use quorate_frames::reply::{self, Status};
use quorate_tables::access::AlwaysOk;
use quorate_tables::{Table, Timers};

use super::crowded_nodes::ServiceWalk;
pub(super) use super::errors::OpError;
use super::errors::condition_failed;
use super::fields::FieldReader;
use super::limits::{TreeRead, Usage};
use super::ops::{self, CONDITION_FAILED, FLAG_TXN, Op, REJECTED, RESULTS_DROPPED, Verb};
use super::permissions::Caller;
use super::read_ops::{check_read, execute_read};
use super::records::Id;
use super::services::TagHashes;
use super::state::{State, topic_key};
use super::tables::{TableId, key};
use super::topics::{Notification, Topic};
use super::writer::Writer;

/// The work of an operation or a step besides its reads and writes, such as building their keys.
const STEP_COST: usize = COMMAND_COST;

/// A command whose notifications exceed this size sends `Notification::All` instead.
const NOTIFICATION_BYTES_MAX: usize = 1 << 20;

/// An operation's result: whether its condition held.
pub(super) type OpOutcome = Result<bool, OpError>;

/// Work that an operation causes for other records. A step handles one record at a time, and
/// repeats until none is left.
pub(super) enum Step {
    /// Adds the keys with a prefix to the results.
    ReadTree(TreeRead),
    /// Deletes the keys with this prefix.
    DeleteTree(Vec<u8>),
    /// Releases or deletes the keys that an ended session held.
    ReleaseLocks { id: Id, lock_delay: u64, delete_keys: bool },
    /// Ends the sessions whose keys in `SessionBindings` have this prefix.
    InvalidateSessions(Vec<u8>),
    /// Deletes a node's checks whose keys in `ChecksByService` have this prefix.
    DeleteChecks { node: String, prefix: Vec<u8> },
    /// Deletes a node's services.
    DeleteServices(String),
    /// Deletes the prepared queries of an ended session.
    DeleteQueries(Id),
    /// Applies the encoded operations of a restore, starting at `offset`.
    Replay { ops: Vec<u8>, offset: usize },
    /// Queues a `Replay` for each slice of operations that `STAGE_RESTORE` commands have stored in
    /// this table.
    ReplayStaged(Box<Table>),
    /// Deletes expired keys and lock delays.
    ExpireKeys,
    /// Wakes the blocking queries on each service of a node.
    NotifyServices(ServiceWalk),
}

#[derive(Default)]
pub(super) struct Execution {
    /// The modify index of the records that this command writes.
    pub index: u64,
    pub now: Nanos,
    /// During a restore, the original create index of the record being restored. Otherwise 0.
    pub create_index: u64,
    /// During a restore, the index that the catalog will have afterwards. Otherwise 0.
    pub restored_index: u64,
    pub wall_ms: u64,
    /// The feature level at which the command is applied.
    pub level: u16,
    /// The client whose permissions apply to this command, or `None` if no permissions are checked.
    caller: Option<Caller>,
    is_txn: bool,
    pub has_changed: bool,
    steps: Vec<Step>,
    /// One bit for each `Topic` that this command has changed.
    changed_topics: u32,
    /// The encoded notifications for keys, nodes and services.
    notifications: Vec<u8>,
    /// Whether notifications were skipped, because no reader had subscribed or there were too
    /// many. Subscribers then get `Notification::All` instead.
    has_skipped_notifications: bool,
    /// The session and token timers to start, as (id, TTL). A TTL of 0 stops the timer.
    pub timers: Vec<(Id, Nanos)>,
    /// The heartbeat timers to start, as (timer id, timeout). A timeout of 0 stops the timer.
    pub heartbeats: Vec<(u64, Nanos)>,
    /// The offset of the next operation in the payload.
    pub next_op_offset: usize,
    op_index: u32,
    reply_flags: u16,
    /// The encoded errors. If there are any, they replace `results` as the reply's body.
    errors: Vec<u8>,
    pub results: Vec<u8>,
    /// The state from before the running command, for readers and for a rollback. A command with a
    /// single operation on one key does not save it.
    pub saved_state: Option<Arc<State>>,
    pub is_running: bool,
    usage: Usage,
    /// The nodes for which `notify_services` has queued a step.
    notified_nodes: BTreeSet<String>,
    pub tag_hashes: TagHashes,
    /// The number of lock delays that this `EXPIRE_KEYS` has removed.
    pub swept_count: usize,
}

/// When the leader must propose the next `EXPIRE_KEYS` command.
#[derive(Default)]
pub(super) struct KeyExpiry {
    /// The earliest expiry of any key, or of a lock delay if there are many.
    pub earliest: Option<Nanos>,
    /// Whether this leader has proposed the command, and it has not been applied yet.
    pub is_proposed: bool,
}

impl KeyExpiry {
    pub fn deadline(&self) -> Nanos {
        self.earliest.filter(|_| !self.is_proposed).unwrap_or(Nanos::MAX)
    }
}

/// The catalog during one turn of a command.
pub(super) struct Executor<'a> {
    pub state: Writer<'a>,
    pub execution: &'a mut Execution,
    pub timers: &'a mut Timers,
    pub heartbeats: &'a mut Timers,
    pub key_expiry: &'a mut KeyExpiry,
    pub is_watched: bool,
    pub meter: &'a Meter,
    /// Whether this turn has run an operation or a step. Before that, it never yields.
    pub has_progressed: bool,
}

impl Execution {
    /// Returns the create index for a record that is being written. `old_index` is the create index
    /// of the existing record.
    pub fn create_index_for(&self, old_index: Option<u64>) -> u64 {
        old_index.unwrap_or(if self.create_index > 0 { self.create_index } else { self.index })
    }

    /// Queues a step that wakes the blocking queries on each service of a node, unless the command
    /// has already done so.
    pub fn notify_services(&mut self, node: &str) {
        // At older levels, the repeated steps count towards a limit, and set indexes in a restore.
        if self.level < METER_LEVEL
            && (self.restored_index > 0 || !self.notified_nodes.contains(node))
        {
            self.notified_nodes.clear();
        }

        if self.notified_nodes.insert(node.into()) {
            self.push_step(Step::NotifyServices(ServiceWalk::new(node)));
        }
    }

    /// Forgets the previous command, but keeps its buffers.
    pub fn begin(&mut self, ctx: &ApplyContext, state: &State) {
        let Execution { mut notifications, mut steps, mut results, mut errors, mut timers, .. } =
            std::mem::take(self);
        notifications.clear();
        steps.clear();
        results.clear();
        errors.clear();
        timers.clear();

        *self = Execution {
            // Index 1 means "no data yet" to clients, so changes start at 2.
            index: state.index.max(1) + 1,
            now: ctx.ticks,
            wall_ms: ctx.wall_ms,
            level: ctx.level,
            notifications,
            steps,
            results,
            errors,
            timers,
            is_running: true,
            usage: Usage::new(ctx),
            ..Execution::default()
        };
    }

    /// Records the error of the operation whose steps are running.
    fn fail_last_op(&mut self, error: &str) {
        ops::put_error(&mut self.errors, self.op_index.saturating_sub(1), error);
    }

    pub fn push_step(&mut self, step: Step) {
        self.steps.push(step);
    }
}

impl Executor<'_> {
    /// Marks a topic as changed by this command.
    pub(super) fn mark_changed(&mut self, topic: Topic) {
        self.execution.has_changed = true;
        self.execution.changed_topics |= 1 << topic as u8;
        self.state.topic_indexes[topic as usize] = self.execution.index;
    }

    pub(super) fn notify(&mut self, notification: Notification<'_>) {
        if self.is_watched && self.execution.notifications.len() < NOTIFICATION_BYTES_MAX {
            notification.write(&mut self.execution.notifications);
        } else {
            self.execution.has_skipped_notifications = true;
        }
    }

    /// Advances the index of the named node or service, and wakes the blocking queries on it. `tag`
    /// is `b'n'` for a node and `b's'` for a service.
    pub(super) fn mark_named_changed(&mut self, tag: u8, name: &str) {
        let topic = topic_key(tag, name);
        self.state.put(TableId::Topics, &topic, &self.execution.index.to_le_bytes());
        self.notify(Notification::for_named_topic(tag, &topic[1..]));
    }

    /// Saves the current state, for readers and for rollback, until the command ends.
    pub(super) fn save_state(&mut self) {
        if self.execution.saved_state.is_none() {
            self.execution.saved_state = Some(Arc::new(self.state.view()));
        }
    }

    /// Whether the command must continue in the next turn. If not, charges its next step.
    fn should_yield(&mut self) -> bool {
        if !std::mem::replace(&mut self.has_progressed, true) {
            return false;
        }

        self.meter.charge(STEP_COST);
        self.meter.should_yield() || self.state.should_pause()
    }

    /// Starts or continues a `WRITE`.
    pub(super) fn write(&mut self, payload: &[u8], effects: &mut Effects) -> Progress {
        let mut header = FieldReader(payload);
        let (flags, caller) = ops::take_header(&mut header).unwrap_or_default();
        self.execution.is_txn = flags & FLAG_TXN != 0;
        self.execution.caller = caller;
        self.execution.next_op_offset =
            self.execution.next_op_offset.max(payload.len() - header.0.len());

        // Each iteration finishes the cascading steps of the previous operation, and then applies
        // the next operation. The function may return `Pending` between the two, because
        // `self.execution` holds all progress.
        loop {
            let mut fields =
                FieldReader(payload.get(self.execution.next_op_offset..).unwrap_or_default());
            if !self.execution.errors.is_empty() {
                self.execution.steps.clear(); // The rollback would undo these steps anyway.
                if !self.execution.is_txn {
                    break; // Only a transaction reports further errors.
                }
            }

            match self.run_steps(self.execution.is_txn && !fields.0.is_empty()) {
                Ok(Progress::Pending) => return Progress::Pending,
                Ok(Progress::Done) if fields.0.is_empty() => break,
                Ok(Progress::Done) => {}
                Err(error) => {
                    self.execution.fail_last_op(&error);
                    break;
                }
            }
            if let Err(error) = self.execution.usage.check_phase() {
                ops::put_error(&mut self.execution.errors, self.execution.op_index, &error);
                break;
            }

            let Some(op) = Op::take(&mut fields) else {
                self.roll_back();
                self.end_command(effects);
                reply::write_status(&mut effects.reply, Status::Malformed, self.state.index);
                return Progress::Done;
            };
            if self.should_yield() || self.op_awaits_repair(&op) {
                return Progress::Pending;
            }

            // Saving the state makes later writes copy their pages, so skip it for a last operation
            // that affects only one key. If that operation is also the first, there is nothing to
            // roll back. Otherwise the state is already saved.
            let is_single_key = matches!(op, Op::Key(verb, ..) if verb != Verb::DeleteTree);
            if !(is_single_key && fields.0.is_empty()) {
                self.save_state();
            }
            self.execution.next_op_offset = payload.len() - fields.0.len();
            self.run_op(&op);
        }

        self.finish_write(effects);
        Progress::Done
    }

    /// Runs the command's queued steps for one turn. Once the queue is empty, ends the command and
    /// writes an `Ok` reply without a body.
    pub(super) fn finish(&mut self, effects: &mut Effects) -> Progress {
        if self.run_steps(false) == Ok(Progress::Pending) {
            return Progress::Pending;
        }

        self.end_command(effects);
        reply::write_status(&mut effects.reply, Status::Ok, self.state.index);
        Progress::Done
    }

    /// Applies one operation of a `WRITE`, and records its outcome.
    fn run_op(&mut self, op: &Op<'_>) {
        let is_txn = self.execution.is_txn;
        let footprint_before = self.meter.footprint();
        let outcome = self.apply_op(op, is_txn);

        // A server would send a rejected result again and again.
        let execution = &mut *self.execution;
        if !matches!(op, Op::ProbeResult(..)) {
            execution.usage.add_footprint(self.meter.footprint() - footprint_before);
        }

        let returns_result = matches!(
            op,
            Op::CreateSession(..)
                | Op::Query(..)
                | Op::FireEvent(_)
                | Op::Grant(..)
                | Op::Bootstrap(..)
        );
        if !is_txn && !returns_result {
            execution.results.clear();
        }

        match outcome {
            Ok(true) => {}
            // In a transaction, an unmet condition is an error, which rolls back all
            // operations.
            Ok(false) if is_txn => {
                ops::put_error(&mut execution.errors, execution.op_index, &condition_failed(op))
            }
            Ok(false) => execution.reply_flags |= CONDITION_FAILED,
            Err(error) => ops::put_error(&mut execution.errors, execution.op_index, &error),
        }
        execution.op_index += 1;
    }

    /// Ends a `WRITE`, or rolls it back if an operation has failed, and writes its reply.
    fn finish_write(&mut self, effects: &mut Effects) {
        if !self.execution.errors.is_empty() {
            self.roll_back();
            self.execution.reply_flags = REJECTED;
        } else if self.execution.usage.has_dropped_results() {
            self.execution.results.clear();
            self.execution.reply_flags |= RESULTS_DROPPED;
        }
        self.end_command(effects);

        let start = reply::begin(&mut effects.reply);
        let body = if self.execution.errors.is_empty() {
            &self.execution.results
        } else {
            &self.execution.errors
        };
        effects.reply.extend_from_slice(body);
        reply::finish(
            &mut effects.reply,
            start,
            Status::Ok,
            self.execution.reply_flags,
            self.state.index,
        );
    }

    fn roll_back(&mut self) {
        if let Some(saved_state) = self.execution.saved_state.take() {
            self.state.roll_back(&saved_state, self.meter);
        }
        self.execution.has_changed = false;
        self.execution.changed_topics = 0;
        self.execution.notifications.clear();
        self.execution.has_skipped_notifications = false;
        self.execution.timers.clear();
        self.execution.heartbeats.clear();
    }

    /// Completes the command by advancing the index, updating the timers and publishing the
    /// notifications.
    pub(super) fn end_command(&mut self, effects: &mut Effects) {
        self.execution.saved_state = None;
        self.execution.steps.clear();
        self.execution.is_running = false;
        self.update_key_expiry();
        if !self.execution.has_changed {
            return;
        }
        self.state.index = self.execution.index;

        let timer_count = self.execution.timers.len() + self.execution.heartbeats.len();
        self.meter.charge_each(Rate::RECORD, timer_count);
        for (id, ttl) in std::mem::take(&mut self.execution.timers) {
            match ttl {
                Nanos(0) => self.timers.remove(session_timer_id(&id)),
                ttl => self.timers.set(session_timer_id(&id), ttl, self.execution.now),
            }
        }
        for (timer_id, ttl) in std::mem::take(&mut self.execution.heartbeats) {
            match ttl {
                Nanos(0) => self.heartbeats.remove(timer_id),
                ttl => self.heartbeats.set(timer_id, ttl, self.execution.now),
            }
        }
        if self.is_watched {
            let topics = (0..u32::BITS as u8)
                .filter(|topic| self.execution.changed_topics & 1 << topic != 0);
            topics.for_each(|topic| Notification::Topic(topic).write(&mut effects.changes));
            effects.changes.extend_from_slice(&self.execution.notifications);
            if self.execution.has_skipped_notifications {
                Notification::All.write(&mut effects.changes);
            }
        }
    }

    pub(super) fn apply_op(&mut self, op: &Op<'_>, is_txn: bool) -> OpOutcome {
        self.state.write_error = None;
        let outcome = self.execute(op, is_txn)?;
        if let Some(error) = self.state.write_error {
            return Err(error.to_string());
        }
        self.execution.usage.check_results(&mut self.execution.results)?;
        Ok(outcome)
    }

    fn execute(&mut self, op: &Op<'_>, is_txn: bool) -> OpOutcome {
        let state = self.state.read();
        let authorizer = state.authorizer(self.execution.caller).always_ok()?;
        self.execution.usage.add_authorization(&authorizer, op, self.meter);
        state.authorize(&authorizer, op)?;
        if self.execution.level >= LIMITS_LEVEL {
            state.authorize_stored_name(&authorizer, op)?;
        }

        // Only a `WRITE` has an offset. Expiries and restores are never rejected.
        if self.execution.next_op_offset > 0 {
            self.execution.usage.check_atomic_limit(state, op)?;
        }
        if !op.is_read_only() {
            return self.execute_change(op, is_txn);
        }

        let Execution { steps, results, errors, .. } = &mut *self.execution;
        match *op {
            // An earlier operation has failed, so the reply will hold only errors.
            _ if !errors.is_empty() => check_read(state, &authorizer, op).always_ok()?,
            Op::Key(Verb::GetTree, prefix, _) => steps.push(Step::ReadTree(TreeRead::new(prefix))),
            _ => {
                execute_read(state, &authorizer, op, |result| result.write(results)).always_ok()?
            }
        }
        Ok(true)
    }

    fn execute_change(&mut self, op: &Op<'_>, is_txn: bool) -> OpOutcome {
        match *op {
            Op::Key(verb, key, entry) => return self.apply_key_op(verb, key, entry, is_txn),
            Op::Node(verb, node) => return self.apply_node_op(verb, node),
            Op::Service(verb, node, service) => return self.apply_service_op(verb, node, service),
            Op::Check(verb, node, check) => return self.apply_check_op(verb, node, check),
            Op::CheckStatus(node, check) => return self.set_status(node, check),
            Op::CreateSession(id, session) => return self.create_session(id, session),
            Op::Query(verb, id, query) => return self.apply_query_op(verb, &id, query),
            Op::Autopilot(verb, config) => return Ok(self.set_autopilot_config(verb, config)),
            Op::Grant(verb, kind, id, grant) => return self.apply_acl_op(verb, kind, id, grant),
            Op::Bootstrap(reset_index, id, grant) => return self.bootstrap(reset_index, id, grant),
            Op::ServerAlive(node) => return self.start_server_timer(node),
            Op::ProbeResult(server, node, check) => {
                return self.apply_probe_result(server, node, check);
            }
            // The remaining operations have no condition that could fail.
            Op::DestroySession(id) => self.destroy_session(&id),
            Op::SetCoordinate(coordinate) => self.set_coordinate(coordinate),
            Op::FireEvent(event) => self.fire_event(event),
            Op::SetIndexes(create_index, modify_index) => {
                self.execution.create_index = create_index;
                self.execution.index = modify_index;
            }
            Op::SetKeyTtl(..) if self.execution.reply_flags & CONDITION_FAILED != 0 => {}
            Op::SetKeyTtl(key, ttl) => self.set_key_ttl(key, ttl),
            Op::RegisterHost(node, check) => {
                if self.state.read().node_by_address(node.address).is_none()
                    && self.state.read().node(node.name).is_none()
                {
                    self.put_node(node)?;
                    self.put_check(node.name, check)?;
                }
            }
        }
        Ok(true)
    }

    /// Runs queued steps until none is left or the command must yield. With `is_limited`, fails if
    /// they exceed the limits of a transaction.
    pub(super) fn run_steps(&mut self, is_limited: bool) -> Result<Progress, OpError> {
        while let Some(mut step) = self.execution.steps.pop() {
            if self.should_yield() || self.awaits_repair(&step) {
                self.execution.steps.push(step);
                return Ok(Progress::Pending);
            }

            let is_counted = is_limited && !matches!(step, Step::ReadTree(_));
            let footprint_before = self.meter.footprint();

            // Reinsert an unfinished step below the steps that it has just added, so that those run
            // first.
            let queue_index = self.execution.steps.len();
            if self.run_step(&mut step).is_some() {
                self.execution.steps.insert(queue_index, step);
            }

            if is_counted {
                self.execution.usage.add_cascade_step(self.meter.footprint() - footprint_before)?;
            }
        }
        Ok(Progress::Done)
    }

    /// Continues a `get-tree`. Returns `None` if it has ended.
    fn read_tree(&mut self, tree: &mut TreeRead) -> Option<()> {
        let footprint_before = self.meter.footprint();
        let state = self.state.read();
        let Execution { caller, usage, results, .. } = &mut *self.execution;
        let authorizer = state.authorizer(*caller).always_ok();
        let result =
            authorizer.and_then(|authorizer| usage.read_tree(state, &authorizer, tree, results));

        usage.add_footprint(self.meter.footprint() - footprint_before);

        match result.and_then(|has_ended| usage.check_phase().map(|()| has_ended)) {
            Ok(false) => return Some(()),
            Ok(true) => {}
            Err(error) => self.execution.fail_last_op(&error),
        }
        if !self.execution.is_txn {
            self.execution.results.clear();
        }
        None
    }

    /// Processes the step's next record. Returns `None` if the step has no more records.
    fn run_step(&mut self, step: &mut Step) -> Option<()> {
        let extract_last_name = |table_key: &[u8]| {
            let name = table_key.rsplit(|byte| *byte == 0).next().unwrap_or_default();
            String::from_utf8_lossy(name).into_owned()
        };
        match step {
            Step::ReadTree(tree) => self.read_tree(tree)?,
            Step::DeleteTree(prefix) => {
                let key = self.state.read().first_key(prefix).always_ok()?;
                self.remove_key(&key, false);
            }
            Step::ReleaseLocks { id, lock_delay, delete_keys } => {
                let lock_key =
                    self.state.read().first_key_with_prefix(TableId::SessionLocks, id)?;
                self.release_lock(id, &lock_key[id.len()..], *lock_delay, *delete_keys);
            }
            Step::InvalidateSessions(prefix) => {
                let binding_key =
                    self.state.read().first_key_with_prefix(TableId::SessionBindings, prefix)?;
                self.destroy_session(binding_key.last_chunk().expect("the key ends with an id"));
            }
            Step::DeleteChecks { node, prefix } => {
                let check_key =
                    self.state.read().first_key_with_prefix(TableId::ChecksByService, prefix)?;
                self.delete_check(node, &extract_last_name(&check_key));
            }
            Step::DeleteServices(node) => {
                let service_key = self
                    .state
                    .read()
                    .first_key_with_prefix(TableId::Services, &key(&[node, ""]))?;
                self.delete_service(node, &extract_last_name(&service_key));
            }
            Step::Replay { ops, offset } => self.replay(ops, offset)?,
            Step::ReplayStaged(staging_table) => self.schedule_staged_slice(staging_table)?,
            Step::ExpireKeys => self.expire_next_key().or_else(|| self.sweep_next_delay())?,
            Step::DeleteQueries(session) => self.delete_query(&self.first_session_query(session)?),
            Step::NotifyServices(walk) => self.notify_next_service(walk)?,
        }
        Some(())
    }
}

/// The id of the timer of a session or token: the first eight bytes of its UUID.
/// `State::has_id_prefix` is used to keep these bytes unique.
pub(super) fn session_timer_id(id: &Id) -> u64 {
    u64::from_be_bytes(*id.first_chunk().expect("an id has 16 bytes"))
}
