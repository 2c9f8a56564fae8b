//! Ordered keys with revisions, transactions, leases and history. The native and etcd doors share
//! this realm, which has etcd's semantics.
//!
//! Every transaction that changes a key increments the revision. All versions of a key are kept
//! until compaction (see `store`). A read at a revision sees the newest version at or below it.
//! `ops` defines the requests and the layout of replies.

pub mod activity;
mod alarm_log;
mod attachments;
mod auth;
mod auto_compaction;
mod changes;
mod compaction;
mod current_keys;
mod deleted_keys;
mod deletion;
mod events;
mod execution;
mod follow;
mod forward;
mod guarded_put;
mod import;
mod keyspace;
mod lease;
pub mod lease_requests;
mod limits;
mod loss;
mod maintenance;
#[cfg(any(test, feature = "testing"))]
pub mod model;
pub mod move_state;
mod permissions;
mod plain_put;
mod plan;
mod precheck;
mod prefetch;
mod read;
mod read_view;
mod rebuild;
mod retained;
mod scan_limit;
mod spec;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod tombstones;
mod unordered;
mod version;
mod write;

/// The commands and queries of this realm. Some belong to the native protocol, and the rest are
/// internal to the servers.
pub mod ops {
    pub use quorate_frames::found::{Found, FoundRef};
    pub use quorate_frames::ops::*;

    pub use super::auth::{AuthOp, AuthSnapshot, INTERNAL_USER, Permission};
    pub use super::events::WAS_LIVE;
    pub use super::guarded_put::GuardedPut;
    pub use super::maintenance::{Alarm, MaintenanceOp, Retention, StoragePolicy, alarm};
    pub use super::plain_put::PlainPut;
}

use std::cell::Cell;

use std::sync::Arc;

use auto_compaction::AutoCompactor;
pub use changes::{HistoryCursor, KeyChange};
use current_keys::CurrentKeys;
pub use current_keys::FoundReply;
pub use follow::put_change;
use guarded_put::GuardedPut;
pub use import::KvImporter;
pub use keyspace::KvKeyspace;
pub use limits::PageSizes;
use maintenance::{Maintenance, Retention};
use move_state::{Comparison, MOVE, MoveState};
pub use precheck::PrecheckResult;
use quorate_api::core::{self, RequestState};
use quorate_api::loss::{Loss, LostRange, REVISION_JUMP, ReadError};
use quorate_api::{
    ApplyContext, CurrentView, Effects, Gauges, InconsistentState, LeaderTasks, Meter, NodeEvent,
    Paging, Progress, Query, QueryCursor, QueryStep, Rate, Realm, View, WorkLimits, reject,
};
use quorate_base::Nanos;
use quorate_frames::fast_path;
use quorate_frames::reply::{self, Status};
use quorate_tables::access::Fallible;
use quorate_tables::checkpoint::{NO_SUMMARY, SummaryFn};
use quorate_tables::table::PREFETCH_KEYS_MAX;
use quorate_tables::{Command, History, PagedTable, PrefetchSet, Table, Timers};
pub use read::{continuation_key, remaining_range};
pub use read_view::ReadView;
pub use spec::Settings;
pub use status::KvStatus;
use store::{DELETED_KEYS, KEYS, LEASES, META, Store};
pub(crate) use tombstones::shorten_bound;
pub use unordered::UnorderedCursor;

/// The maximum number of records on one page of a query, and in one step of a command's scan. The
/// realm prefetches the leaves of this many records. The meter may end the step earlier.
const SCAN_RECORDS_MAX: usize = 1_000;
/// Like `SCAN_RECORDS_MAX`, for the keys that one step deletes.
const STEP_DELETIONS_MAX: usize = 250;
/// The number of deletions that one `COMPACT_STEP` command frees from the history. Other changes
/// are cheaper to free and count for less; see `Kv::free_history`.
const FREES_PER_STEP: usize = 250;
/// The maximum number of `COMPACT_STEP` commands that are proposed but not yet applied. Several are
/// allowed, so that one can be applied while the next is being replicated.
const COMPACT_STEPS_MAX: u32 = 4;
/// The maximum size of the history in bytes, until a `SET_BUDGET` command changes it.
pub const BUDGET_DEFAULT: u64 = 512 << 20;

/// Converts a status of the core realm, whose numbers are those of the native protocol.
fn to_status(status: core::reply::Status) -> Status {
    Status::from_code(status as u16).expect("the native protocol has each of these statuses")
}

/// Warms the CPU cache with the key that each payload names.
fn prefetch_keys<'a>(
    table: &mut PagedTable,
    payloads: &[&'a [u8]],
    extract_key: impl Fn(&'a [u8]) -> Option<&'a [u8]>,
) {
    if table.should_prefetch() {
        let mut keys = [&[][..]; PREFETCH_KEYS_MAX];
        keys.iter_mut()
            .zip(payloads)
            .for_each(|(slot, bytes)| *slot = extract_key(bytes).unwrap_or_default());
        table.prefetch_paths(&keys[..payloads.len().min(PREFETCH_KEYS_MAX)]);
    }
}

pub struct Kv {
    store: Store,
    timers: Timers,
    /// The maximum size of the history, in bytes.
    history_bytes_max: u64,
    /// Whether compacted history remains to be freed.
    is_freeing_history: bool,
    /// The number of lease ids generated so far.
    lease_id_counter: u64,
    /// The unfinished command. It is boxed, because each command moves it out of the realm and
    /// back.
    execution: Option<Box<execution::Execution>>,
    /// The last finished execution, kept so that the next command can reuse its buffers.
    spare_execution: Option<Box<execution::Execution>>,
    plan_state: plan::PlanState,
    /// Set if the unfinished command has only history left to free.
    paused_freeing: Option<compaction::Freeing>,
    /// The revision before the unfinished command.
    command_start_revision: Option<u64>,
    limits: WorkLimits,
    /// The latest known cluster time, from which the remaining time of leases is computed.
    latest_time: Nanos,
    /// The cluster time of the last command. Unlike `latest_time`, it is never ahead of the time of
    /// the next command.
    applied_at: Nanos,
    /// How much detail the events for watchers must contain. Every watch on this node starts with a
    /// history query, which raises this value to what the watch needs. Until the first such query,
    /// commands produce no events.
    watch_detail: Cell<WatchDetail>,
    retained: retained::RetainedHistory,
    page_sizes: PageSizes,
    /// The current feature level.
    level: u16,
    /// Shared with the open views.
    auth: Arc<auth::Auth>,
    maintenance: Maintenance,
    /// The active alarms that this process has already logged.
    logged_alarms: Vec<ops::Alarm>,
    move_state: MoveState,
    comparison: Comparison,
    auto_compactor: AutoCompactor,
    leader: LeaderState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum WatchDetail {
    Off,
    Changes,
    /// Events include the previous version.
    WithPrevious,
}

/// State that only the leader uses.
struct LeaderState {
    /// A history size in bytes. If it is below `Kv::history_bytes_max`, automatic compaction keeps
    /// the history under this size instead. `None` disables automatic compaction by size.
    auto_compact_limit: Option<u64>,
    /// The disk space in bytes that the rest of the state leaves for the history.
    history_space_bytes: u64,
    /// The revision of the last proposed compaction.
    proposed_compaction: u64,
    /// The number of `COMPACT_STEP` commands that are proposed but not yet applied.
    pending_compact_steps: u32,
    /// The same for the `EXPIRE` commands of each lease. Its timer may run again meanwhile.
    pending_expiries: std::collections::BTreeMap<u64, u32>,
    /// A large last revision, and the time at which to free it.
    large_revision: Option<(u64, Nanos)>,
}

impl Default for LeaderState {
    fn default() -> LeaderState {
        LeaderState {
            auto_compact_limit: Some(u64::MAX),
            history_space_bytes: u64::MAX,
            proposed_compaction: 0,
            pending_compact_steps: 0,
            pending_expiries: Default::default(),
            large_revision: None,
        }
    }
}

impl Default for Kv {
    fn default() -> Kv {
        Kv::new()
    }
}

impl Kv {
    pub fn new() -> Kv {
        Kv {
            store: Store::new(),
            timers: Timers::default(),
            history_bytes_max: BUDGET_DEFAULT,
            is_freeing_history: false,
            lease_id_counter: 0,
            execution: None,
            spare_execution: None,
            plan_state: plan::PlanState::default(),
            paused_freeing: None,
            command_start_revision: None,
            limits: WorkLimits::default(),
            latest_time: Nanos(0),
            applied_at: Nanos(0),
            watch_detail: Cell::new(WatchDetail::Off),
            retained: retained::RetainedHistory::default(),
            page_sizes: PageSizes::default(),
            level: 1,
            auth: Arc::default(),
            maintenance: Maintenance::default(),
            logged_alarms: Vec::new(),
            move_state: MoveState::default(),
            comparison: Comparison::default(),
            auto_compactor: AutoCompactor::new(Retention::default()),
            leader: LeaderState::default(),
        }
    }

    /// Makes this node, while it is the leader, compact the history before it reaches its
    /// replicated maximum size or `limit` bytes, whichever is smaller. `None` disables automatic
    /// compaction by size. The setting is not replicated.
    pub fn set_auto_compact_limit(&mut self, limit: Option<u64>) {
        self.leader.auto_compact_limit = limit;
    }

    /// Executes a query in a single turn, without a check of permissions. If the reply is partial,
    /// the client continues with another query.
    pub fn read(&self, query: &[u8], out: &mut Vec<u8>, meter: &Meter) -> Result<(), ReadError> {
        self.execute_query(query, out, Fallible::wait(meter))
    }

    pub fn revision(&self) -> u64 {
        self.store.revision
    }

    pub fn is_auth_enabled(&self) -> bool {
        self.auth.is_enabled()
    }

    /// The revision of the users and roles. Each change to them raises it.
    pub fn auth_revision(&self) -> u64 {
        self.auth.revision()
    }

    /// The number of keys and the number of leases.
    pub fn counts(&self) -> (u64, u64) {
        (self.store.live_keys, self.store.tables[LEASES].len())
    }

    pub fn compact_revision(&self) -> u64 {
        self.store.compact_revision
    }

    pub fn tombstone_count(&self) -> usize {
        self.store.tombstones.len()
    }

    /// The number of bytes that compaction could free, and the maximum size of the history in
    /// bytes.
    pub fn history_bytes(&self) -> (u64, u64) {
        (self.store.history_bytes() + self.store.covered_bytes(), self.history_bytes_max)
    }

    #[inline]
    fn execute(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let user = command.envelope.principal;
        let payload = command.payload;
        let status = match (command.envelope.kind, payload.try_into().map(u64::from_le_bytes)) {
            (ops::WRITE, _) => return self.apply_write(ctx, command, effects, meter),
            (ops::PUT, _) => return self.apply_plain_put(command, effects, meter),
            (ops::UPDATE, _) => return self.update(command, effects, meter),
            (ops::AUTH, _) => {
                if self.apply_auth(user, payload, effects, meter) {
                    self.force_watch_resync(effects);
                }
                return Progress::Done;
            }
            (ops::MAINTAIN, _) => {
                self.apply_maintenance(user, payload, &mut effects.reply, meter);
                return Progress::Done;
            }
            (MOVE, _) => return self.on_move(ctx, payload, effects, meter),
            (ops::EXPIRE, _) => return self.on_expire(payload, effects, meter),
            (ops::RENEW, _) => return self.renew(payload, ctx.ticks, effects, meter),
            (ops::COMPACT_STEP, Ok(revision)) => {
                self.skip_revision(revision, effects);
                Status::Ok
            }
            (ops::COMPACT_STEP, _) => {
                self.compact_step(meter);
                Status::Ok
            }
            (ops::SET_BUDGET, Ok(bytes)) => {
                self.history_bytes_max = bytes;
                Status::Ok
            }
            _ => Status::Malformed,
        };
        reply::write_status(&mut effects.reply, status, self.store.revision);
        Progress::Done
    }

    /// Tells the watches that events were omitted, so that each of them queries the history. That
    /// query checks the watcher's permissions again.
    fn force_watch_resync(&self, effects: &mut Effects) {
        if self.watch_detail.get() != WatchDetail::Off {
            self.expect_history_reads(self.store.revision + 1);
            let start = effects.changes.len();
            effects.changes.extend_from_slice(&[0; 16]);
            write::close_group(
                self.store.revision + 1,
                start,
                ops::EVENTS_OMITTED,
                &mut effects.changes,
            );
        }
    }
}

impl Realm for Kv {
    fn supports(&self, kind: u8) -> bool {
        (ops::WRITE..=ops::PUT).contains(&kind)
    }

    fn apply(
        &mut self,
        ctx: &ApplyContext,
        command: &Command<'_>,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        self.latest_time = self.latest_time.max(ctx.ticks);
        self.applied_at = ctx.ticks;
        self.level = ctx.level;
        self.limits = ctx.limits;
        self.store.trim_read_caches();
        self.auto_compactor.advance(ctx.ticks, self.store.revision);
        let start_revision = self.command_start_revision.take().unwrap_or(self.store.revision);
        let mut progress = Progress::Done;
        match self.paused_freeing.take() {
            Some(freeing) => self.continue_freeing(freeing, meter),
            None => progress = self.execute(ctx, command, effects, meter),
        }
        if progress == Progress::Pending || self.paused_freeing.is_some() {
            self.command_start_revision = Some(start_revision);
            return Progress::Pending;
        }
        Progress::Done
    }

    fn reject(&mut self, command: &Command<'_>, effects: &mut Effects, _: &Meter) {
        // No write has more operations than `REPLIES_MAX`. A larger count can come only from a
        // faulty member.
        const REPLIES_MAX: u32 =
            (quorate_tables::PAYLOAD_MAX / size_of::<ops::ArchivedOp>()) as u32;
        for _ in 0..command.envelope.rejected_replies.min(REPLIES_MAX) {
            reply::write_status(
                &mut effects.reply,
                to_status(reject::status(command)),
                self.store.revision,
            );
        }
    }

    fn prefetch(&mut self, kind: u8, payloads: &[&[u8]]) {
        match kind {
            ops::WRITE => prefetch_keys(&mut self.store.tables[KEYS], payloads, fast_path::put_key),
            ops::PUT => {
                prefetch_keys(&mut self.store.tables[KEYS], payloads, ops::PlainPut::parse_key)
            }
            ops::UPDATE => prefetch_keys(&mut self.store.tables[KEYS], payloads, |update| {
                Some(GuardedPut::parse(update)?.put.key)
            }),
            _ => {}
        }
    }

    fn prefetch_reads(&mut self, queries: &[&[u8]]) {
        prefetch_keys(&mut self.store.tables[KEYS], queries, fast_path::range_key);
    }

    /// Each query reads one page, so none yields or needs a worker.
    fn query(
        &self,
        query: &Query<'_>,
        _: &mut Option<QueryCursor>,
        out: &mut Vec<u8>,
    ) -> Result<QueryStep, ReadError> {
        if let Err(status) = self.authorize_query(query.user, query.bytes, query.meter)? {
            self.write_failure(status, out);
            return Ok(QueryStep::Done);
        }
        if self.try_forward_query(query.user, query.is_linearizable, query.bytes, out) {
            return Ok(QueryStep::Done);
        }
        if ops::strip_view_prefix(query.bytes).is_some() {
            return Ok(QueryStep::View(View::new(self.read_view())));
        }

        self.execute_query(query.bytes, out, query.access())?;
        Ok(QueryStep::Done)
    }

    fn precheck(
        &self,
        command: &Command<'_>,
        request: RequestState<'_>,
        meter: &Meter,
        out: &mut Vec<u8>,
    ) -> Result<(), ReadError> {
        self.write_precheck_result(command, request, meter, out);
        Ok(())
    }

    fn tables(&self) -> &[Table] {
        &self.store.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.store.tables
    }

    fn is_optional_table(&self, table: usize) -> bool {
        table == DELETED_KEYS.position()
    }

    fn derived_bytes(&self) -> u64 {
        let timer_bytes = lease::TIMER_BYTES * self.timers.len() as u64;
        self.old_deleted_key_bytes() + timer_bytes + self.auth.size_bytes()
    }

    fn history(&self) -> Option<&History> {
        Some(&self.store.history)
    }

    fn history_mut(&mut self) -> Option<&mut History> {
        Some(&mut self.store.history)
    }

    /// Stores the counters in the `META` table under the key `m`. Their order is part of the
    /// snapshot format.
    fn flush(&mut self, meter: &Meter) {
        assert!(
            self.command_start_revision.is_none(),
            "a command is in progress: its batch is not finished"
        );
        let store = &mut self.store;
        let counters = [
            store.revision,
            store.compact_revision,
            store.live_keys,
            store.live_bytes,
            self.history_bytes_max,
            self.lease_id_counter,
            u64::from(self.is_freeing_history),
            store.first_unfreed_change,
            store.history.end(),
        ];
        store.tables[META].put(b"m", counters.map(u64::to_le_bytes).as_flattened(), meter);
    }

    fn rebuild(&mut self, meter: &Meter) -> Result<(), InconsistentState> {
        self.reset_derived_state();
        self.derive_state(meter)
            .map_err(|reason| InconsistentState { realm: "kv", reason: reason.into() })
    }

    fn bump_revisions(&mut self, distance: u64, _: &Meter) {
        self.lease_id_counter = self.lease_id_counter.wrapping_add(distance);
        self.bump_and_compact(distance);
    }

    fn on_event(&mut self, event: NodeEvent<'_>) {
        match event {
            NodeEvent::Size { state_bytes, limit_bytes } => {
                let (history_bytes, _) = self.history_bytes();
                let other_bytes = state_bytes.saturating_sub(history_bytes);
                self.set_history_space(limit_bytes.saturating_sub(other_bytes));
            }
            NodeEvent::Idle => self.log_alarms(),
            NodeEvent::Replaces(old) => {
                let old = old.downcast_ref::<Kv>().expect("the old realm has the same type");
                self.logged_alarms.clone_from(&old.logged_alarms);
            }
            NodeEvent::Members(_) | NodeEvent::ShedCaches => {}
        }
    }

    fn publish(&self, gauges: &Gauges, is_recovered: bool) {
        status::publish(self, gauges, is_recovered);
    }

    fn current_view(&self) -> Option<Box<dyn CurrentView>> {
        Some(Box::new(CurrentKeys::new(self)?))
    }

    fn leader_tasks(&mut self) -> Option<&mut dyn LeaderTasks> {
        Some(self)
    }

    fn paging(&self) -> Option<&dyn Paging> {
        Some(self)
    }

    fn paging_mut(&mut self) -> Option<&mut dyn Paging> {
        Some(self)
    }
}

impl LeaderTasks for Kv {
    /// Renews a lease's timer. If authentication is enabled, returns true without renewing, because
    /// a keep-alive carries no user. Clients must then renew leases with `RENEW`, which checks
    /// permissions.
    fn keep_alive(&mut self, id: u64, now: Nanos) -> bool {
        self.latest_time = self.latest_time.max(now);
        self.auth.is_enabled() || self.timers.renew(id, now)
    }

    fn on_become_leader(&mut self, now: Nanos, meter: &Meter) {
        meter.charge_each(Rate::ITEM, self.store.tables[LEASES].len() as usize);

        self.latest_time = now;
        self.timers.restart_all(now);
        self.leader.proposed_compaction = 0;
        self.leader.pending_compact_steps = 0;
        self.leader.pending_expiries.clear();
    }

    fn poll_due_commands(
        &mut self,
        now: Nanos,
        limit: usize,
        out: &mut Vec<(u8, Vec<u8>)>,
        meter: &Meter,
    ) {
        self.latest_time = self.latest_time.max(now);
        self.auto_compactor.advance(now, self.store.revision);
        let remaining_limit = limit.saturating_sub(out.len());
        let mut expired_leases = Vec::new();
        if self.can_expire_leases() {
            self.timers.expire_due(now, remaining_limit, |lease| expired_leases.push(lease));
        }
        expired_leases
            .iter()
            .for_each(|lease| *self.leader.pending_expiries.entry(*lease).or_default() += 1);
        let renewed_at = |lease| self.lease_record(lease, meter).map(|record| record.renewed_at.0);
        out.extend(expired_leases.into_iter().map(|lease| {
            let payload_fields = [Some(lease), renewed_at(lease)];
            (ops::EXPIRE, payload_fields.into_iter().flatten().flat_map(u64::to_le_bytes).collect())
        }));
        if let Some(revision) = self.compaction_target()
            && out.len() < limit
        {
            self.leader.proposed_compaction = revision;
            self.auto_compactor.start_next_interval();
            out.push((ops::WRITE, ops::Op::Compact { revision }.encode()));
        }
        if out.len() < limit
            && let Some(revision) = self.poll_large_revision(now)
        {
            out.push((ops::COMPACT_STEP, revision.to_le_bytes().into()));
        }
        while self.is_freeing_history
            && self.leader.pending_compact_steps < COMPACT_STEPS_MAX
            && out.len() < limit
        {
            self.leader.pending_compact_steps += 1;
            out.push((ops::COMPACT_STEP, Vec::new()));
        }
    }

    fn next_deadline(&self) -> Nanos {
        let needs_free_step =
            self.is_freeing_history && self.leader.pending_compact_steps < COMPACT_STEPS_MAX;
        let is_due = needs_free_step || self.compaction_target().is_some();
        let next_expiry =
            if self.can_expire_leases() { self.timers.next_deadline() } else { Nanos::MAX };
        if is_due {
            Nanos(0)
        } else {
            next_expiry
                .min(self.auto_compactor.next_sample_at())
                .min(self.large_revision_deadline())
                .min(self.tombstone_deadline())
        }
    }

    fn set_level(&mut self, level: u16) {
        self.level = level;
    }

    fn serve_lease_request(
        &mut self,
        request: &[u8],
        now: Nanos,
        meter: &Meter,
    ) -> Option<Vec<u8>> {
        Some(self.answer_lease_request(request, now, meter))
    }
}

impl Paging for Kv {
    fn summary_fn(&self, table: usize) -> Option<SummaryFn> {
        // `rebuild` needs only the keys of old deletions, so it asks for 0 bytes of their values and
        // for no other records.
        let old_deletion: SummaryFn =
            |_, record| deleted_keys::is_old_deletion(version::split_record(record).1).then_some(0);
        match table {
            _ if table == KEYS.position() => Some(old_deletion),
            _ if table == DELETED_KEYS.position() => Some(NO_SUMMARY),
            _ => None,
        }
    }

    /// The table holds no values, but a drop must remove the same keys from it.
    fn value_table(&self, table: usize) -> Option<usize> {
        (table == KEYS.position()).then_some(DELETED_KEYS.position())
    }

    fn request_leaves(
        &self,
        command: &Command<'_>,
        prefetch: &mut PrefetchSet,
        meter: &Meter,
    ) -> bool {
        self.prefetch_command(command, prefetch, meter)
    }

    /// Requests no leaves if the user lacks permission for the query.
    fn request_query_leaves(&self, query: &Query<'_>, prefetch: &mut PrefetchSet) -> bool {
        let start_len = prefetch.len();
        let reads_single_leaf = self.prefetch_query(query.bytes, prefetch, query.meter);
        if prefetch.len() > start_len
            && self.authorize_query(query.user, query.bytes, query.meter) != Ok(Ok(()))
        {
            prefetch.truncate(start_len);
        }
        reads_single_leaf
    }

    fn trim_read_cache(&mut self) -> bool {
        self.store.trim_read_caches()
    }

    fn holds_views(&self) -> bool {
        self.has_retained_history()
    }

    fn release_views(&mut self, now: Nanos, is_space_needed: bool) {
        if is_space_needed {
            self.release_all_history();
        }
        self.release_history(now);
    }

    fn write_loss_error(&self, error: ReadError, out: &mut Vec<u8>) {
        let start = reply::begin(out);
        out.extend_from_slice(error.for_client(self.is_auth_enabled()).to_string().as_bytes());
        reply::finish(out, start, Status::Lost, 0, self.store.revision);
    }

    fn describe_loss(&self, loss: &mut Loss, is_new: bool, meter: &Meter) {
        if is_new {
            let attachments = self.attachments_in(&loss.range.keys, meter);
            loss.owners = attachments.map(|(lease, _)| lease).collect();
            loss.blocks_cleanup = loss::is_deleted_keys(&loss.range)
                || self.store.may_have_deleted_key_in(&loss.range.keys, meter);
        }
        loss.blocks_cleanup =
            loss.blocks_cleanup || self.has_range_tombstone_in(&loss.neighbourhood);
    }

    fn on_dropped(&mut self, ranges: &[LostRange], meter: &Meter) {
        self.recount(ranges, meter);
    }

    fn drop_history(&mut self, meter: &Meter) {
        self.discard_history(meter);
    }

    fn end_drop(&mut self, _: &Meter) {
        // The history has no events for the dropped keys.
        self.bump_and_compact(REVISION_JUMP);
    }
}
