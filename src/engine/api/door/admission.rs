//! Fair admission of writes and scans. See `src/decisions/fair-admission.md`.
//!
//! A request cannot be overtaken once it has left its edge. So a node admits only as much work as
//! keeps the later queues short (`node`), and the other requests wait at their edge. The waiting
//! connections are served by weighted fair queueing (`order`): clients get work by their weights,
//! and the connections of a client divide its share.
//!
//! A *scan* is a read that may visit many records, or a step of a read that takes several turns.
//! Writes and scans have separate limits and orders, so stalled writes do not block reads.
//!
//! A door asks before each write and scan, with the methods in `context::admission`. The edge
//! admits the request at once if the node has room and nobody waits. Otherwise the connection joins
//! a queue. The edge later gives it a *grant*, which lasts for a few calls into its session.
//!
//! The limits are wide while one client is alone, and narrow while the cluster is *contended*
//! (`contention`).

mod arrivals;
mod contention;
mod estimate;
mod first_writes;
mod node;
mod order;
mod share;
#[cfg(test)]
mod tests;
mod weights;
mod window;

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroU32;
use std::sync::Arc;

pub use contention::{Activity, CONTENTION_TIME, ContentionDetector};
pub use node::NodeAdmission;
use node::{Completions, EdgeReport, FirstWaiter, Load};
use order::VirtualTime;
use quorate_base::work::TURN_BUDGET;
use quorate_base::{ConnId, Nanos};
pub use share::Share;
use share::{Grant, Position, Prepayment};
pub use weights::{Weight, Weights};

use crate::accounts::{Account, AccountTable, ClientId, ConnectionAccounts, Ledger, Ticket};

/// A door rejects a request that has waited this long for its turn, if its protocol allows that.
pub const DELAY_MAX: Nanos = Nanos(1_000_000_000);

/// The work of one turn, which takes about half a millisecond.
const TURN: u64 = TURN_BUDGET as u64;

/// A request with less work is *small*.
const LARGE_WORK: u64 = TURN / 4;

/// A grant for small requests covers this much work, so that a pipeline is not scheduled request by
/// request.
const GRANT_WORK: u64 = TURN / 8;

/// A connection is *new* until it has issued this many requests for a resource. It pays for the
/// expensive requests of its client's other connections, because those may have closed.
const NEW_REQUEST_COUNT: u8 = 4;

/// The number of clients whose expensive requests a node remembers.
const CLIENTS_MAX: usize = 1024;

/// The least work assumed for a read of a watch's history. The sizes of these reads vary widely, so
/// only a few dozen may be pending on a contended node.
const HISTORY_READ_WORK: u64 = TURN / 16;

/// How often an edge checks for room that other edges have freed, while connections wait.
const POLL_INTERVAL: Nanos = Nanos(100_000);

/// While the cluster is contended, an edge spaces its large scans. These are the intervals for each
/// turn of work in a read and in a step.
const READ_INTERVAL: Nanos = Nanos(900_000);
const STEP_INTERVAL: Nanos = Nanos(600_000);

/// The interval for each byte of a step's output. The kernel takes longer to send a large response
/// than the steps take to encode it.
const OUTPUT_BYTE_INTERVAL: Nanos = Nanos(4);

/// If no scan has completed for this long, the pending ones wait for something else than the CPU.
/// They then stop counting.
const SCAN_STALL_TIME: Nanos = Nanos(100_000_000);

/// The writes or the scans of an edge have stalled if none completes for this long.
const COMPLETION_GAP_MAX: Nanos = Nanos(500_000_000);

/// The limits outlast a change of the leader that takes at most this long. Otherwise all waiting
/// writes would reach the new leader at once.
const ELECTION_TIME: Nanos = Nanos(500_000_000);

/// What a connection can wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    Writes,
    Scans,
}

/// A grant has work for each purpose, so that the requests and the watches of a connection cannot
/// starve each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    Request,
    WatchHistory,
}

/// Each class has a queue, so that a request need not wait behind one that does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Class {
    SmallWrite,
    LargeWrite,
    Scan,
    /// The first step of a scan of which an edge runs only one at a time.
    ExclusiveScan,
}

impl Class {
    const ALL: [Class; 4] =
        [Class::SmallWrite, Class::LargeWrite, Class::Scan, Class::ExclusiveScan];

    #[inline]
    fn of_write(work: u64) -> Class {
        if work < LARGE_WORK { Class::SmallWrite } else { Class::LargeWrite }
    }

    #[inline]
    fn resource(self) -> Resource {
        match self {
            Class::SmallWrite | Class::LargeWrite => Resource::Writes,
            Class::Scan | Class::ExclusiveScan => Resource::Scans,
        }
    }
}

/// What the admission assumes for a request.
#[derive(Clone, Copy, Debug)]
struct Estimate {
    work: u32,
    /// The size of a write's request, or 0 for a scan.
    size_bytes: u32,
}

impl Estimate {
    #[inline]
    fn work(self) -> u64 {
        self.work.into()
    }
}

/// A write that has been issued.
#[derive(Clone, Copy, Debug)]
struct IssuedWrite {
    estimate: Estimate,
    /// For a new connection, the estimate without the history of its client.
    first_write_work: Option<NonZeroU32>,
    prepayment: Prepayment,
}

/// A connection whose next request waits.
#[derive(Clone, Copy, Debug)]
struct Waiter {
    client: ClientId,
    estimate: Estimate,
    since: Nanos,
    /// Whether its last grant has left this request over.
    is_backlogged: bool,
}

/// The time in which the requests for a resource have been completing without a stall.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    first_completion_at: Nanos,
    last_completion_at: Nanos,
}

impl Progress {
    fn has_stalled(self, now: Nanos) -> bool {
        now.since(self.last_completion_at) > COMPLETION_GAP_MAX
    }

    fn on_completion(&mut self, now: Nanos) {
        if self.has_stalled(now) {
            self.first_completion_at = now;
        }
        self.last_completion_at = now;
    }
}

/// The connection that asks for admission.
pub(super) struct Applicant<'a> {
    pub now: Nanos,
    pub conn: ConnId,
    pub share: &'a mut Share,
    pub accounts: &'a AccountTable,
    pub connection_accounts: &'a ConnectionAccounts,
}

impl<'a> Applicant<'a> {
    fn account(&self) -> &'a Account {
        self.accounts.get(self.accounts.of_connection(self.connection_accounts))
    }
}

/// The connection whose request has completed.
pub struct Payer<'a> {
    pub now: Nanos,
    /// `None` if the connection has closed.
    pub share: Option<&'a mut Share>,
    pub ledger: &'a Ledger,
    pub ticket: Ticket,
}

/// What a write has really taken, apart from the work of its edge.
#[derive(Clone, Copy, Debug)]
pub struct WriteCost {
    pub latency: Nanos,
    pub work: usize,
}

/// What the edge knows about its cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// After `ELECTION_TIME` without a leader, all writes are admitted. The doors then decide how
    /// long they wait.
    pub has_leader: bool,
    pub is_contended: bool,
}

/// One edge's part of the admission.
#[derive(Debug)]
pub struct Admission {
    node: Arc<NodeAdmission>,
    edge_index: usize,
    conditions: Conditions,
    /// The edge admits all writes from this time on. It is `Nanos::MAX` while the cluster has a leader.
    write_limit_ends_at: Nanos,
    /// The waiting connections of each `Class`, by `Position::time`.
    queues: [BTreeMap<(VirtualTime, ConnId), Waiter>; 4],
    /// For each `Resource`, the work that may be admitted without a grant.
    free_work: [u64; 2],
    progress: [Progress; 2],
    load: Load,
    /// What has completed since the last report to the node.
    completions: Completions,
    /// Whether the node's view of this edge is out of date.
    has_changed: bool,

    /// Oldest first.
    pending_writes: VecDeque<IssuedWrite>,
    completed_write_count: u64,
    /// The end of the pause after a large write, as of the last report.
    large_writes_resume_at: Nanos,
    /// See `State::postpone_large_writes`. This is the sum as of the last report.
    large_write_postponement: f64,

    /// The connection whose exclusive scan is running.
    exclusive_scanner: Option<ConnId>,
    scans_resume_at: Nanos,
    /// When a scan has last completed, or begun while none was pending.
    scan_progress_at: Nanos,
}

/// Methods for `Cx`, which documents them.
impl Admission {
    #[inline]
    pub(super) fn admit_write(&mut self, applicant: Applicant<'_>, size_bytes: usize) -> bool {
        if applicant.share.is_waiting_for(Resource::Writes) {
            return false;
        }

        let client = || *applicant.account().client();
        let estimate = self.estimate_write(applicant.now, client, applicant.share, size_bytes);
        let share = &mut *applicant.share;
        let class = Class::of_write(estimate.work());
        let has_grant = share
            .grant
            .is_some_and(|grant| grant.class == class && grant.has_room(Purpose::Request));

        if has_grant || estimate.work() <= self.free_work[Resource::Writes as usize] {
            share.admitted_write = Some(estimate);
            return true;
        }
        self.enqueue(applicant, class, estimate);
        false
    }

    #[inline]
    fn estimate_write(
        &self,
        now: Nanos,
        client: impl FnOnce() -> ClientId,
        share: &Share,
        size_bytes: usize,
    ) -> Estimate {
        let mut estimate = share.writes.estimate(size_bytes, self.completed_write_count);
        if share.is_new(Resource::Writes) && self.conditions.is_contended {
            let work_min = self.node.lock().first_writes.work_min(now, &client(), size_bytes);
            estimate.work = estimate.work.max(work_min);
        }
        estimate
    }

    #[inline]
    pub(super) fn admit_scan(&mut self, applicant: Applicant<'_>, purpose: Purpose) -> bool {
        let share = &mut *applicant.share;
        let work_min = if purpose == Purpose::WatchHistory { HISTORY_READ_WORK } else { 1 };
        let estimate = share.scans.estimate_read(work_min);
        let has_grant =
            share.grant_for(Resource::Scans).is_some_and(|grant| grant.has_room(purpose));
        let is_free = !share.is_waiting_for(Resource::Scans)
            && estimate.work() <= self.free_work[Resource::Scans as usize];

        if has_grant || is_free {
            share.admitted_scan = Some((estimate, purpose));
            return true;
        }
        self.enqueue(applicant, Class::Scan, estimate);
        false
    }

    pub(super) fn admit_step(&mut self, applicant: Applicant<'_>, is_exclusive: bool) -> bool {
        let class = self.step_class(applicant.conn, is_exclusive);
        let share = &mut *applicant.share;
        let covers = |grant: &&mut Grant| class == Class::Scan || grant.class == class;
        let grant = share.grant_for(Resource::Scans).filter(covers);
        if !grant.is_some_and(|grant| std::mem::take(&mut grant.may_step)) {
            self.request_step(applicant, is_exclusive);
            return false;
        }

        let estimate = share.scans.estimate_step();
        share.running_step = Some(estimate);
        share.charge(Resource::Scans, estimate.work.into());
        if is_exclusive {
            self.exclusive_scanner = Some(applicant.conn);
        }
        true
    }

    pub(super) fn request_step(&mut self, applicant: Applicant<'_>, is_exclusive: bool) {
        let class = self.step_class(applicant.conn, is_exclusive);
        let estimate = applicant.share.scans.estimate_step();
        self.enqueue(applicant, class, estimate);
    }

    fn step_class(&self, conn: ConnId, is_exclusive: bool) -> Class {
        let is_first = is_exclusive && self.exclusive_scanner != Some(conn);
        if is_first { Class::ExclusiveScan } else { Class::Scan }
    }

    pub(super) fn end_exclusive_scan(&mut self, conn: ConnId) {
        self.exclusive_scanner.take_if(|scanner| *scanner == conn);
    }

    /// Does nothing if the connection already waits for this resource.
    #[cold]
    fn enqueue(&mut self, applicant: Applicant<'_>, class: Class, estimate: Estimate) {
        let account = applicant.account();
        let Applicant { now, conn, share, .. } = applicant;
        let resource = class.resource();
        if share.is_waiting_for(resource) {
            return;
        }

        let mut node = self.node.lock();
        let factor = node.add_waiter(resource, account);
        let start_time = match share.is_new(resource) {
            true => node.start_time(resource, account.client()),
            false => node.virtual_time(resource),
        };
        share.begin_wait(resource, start_time, factor);
        self.large_write_postponement = node.large_write_postponement();
        drop(node);

        let is_backlogged = share.grant_for(resource).is_some();
        let waiter = Waiter { client: *account.client(), estimate, since: now, is_backlogged };
        self.insert(conn, share, class, waiter);
        self.free_work[resource as usize] = 0;
    }

    /// Counts a write that has got its sequence number, whether or not its door has asked. Returns
    /// its estimated work.
    #[inline]
    pub(super) fn on_write(&mut self, share: &mut Share, kind: u8, command_bytes: usize) -> u32 {
        let estimate = match share.admitted_write.take() {
            Some(estimate) => estimate,
            None => share.writes.estimate(command_bytes, self.completed_write_count),
        };
        let first_write_work = share.is_new(Resource::Writes).then(|| {
            share.writes.estimate(estimate.size_bytes as usize, self.completed_write_count).work
        });
        let first_write_work = first_write_work.and_then(NonZeroU32::new);

        self.load.add_write(estimate.work());
        self.on_issued(share, Resource::Writes, Purpose::Request, estimate.work());
        let prepayment = share.prepay_write(estimate);
        self.pending_writes.push_back(IssuedWrite { estimate, first_write_work, prepayment });

        let number = self.completed_write_count + self.pending_writes.len() as u64;
        share.writes.on_write(number, kind, estimate.size_bytes);
        estimate.work
    }

    /// Counts a read if its door has asked for a scan. Returns its estimated work, or else 0.
    #[inline]
    pub(super) fn on_read(&mut self, now: Nanos, share: &mut Share) -> u32 {
        let Some((estimate, purpose)) = share.admitted_scan.take() else { return 0 };
        if self.load.scan_work == 0 {
            self.scan_progress_at = now;
        }

        self.load.scan_work += estimate.work();
        self.on_issued(share, Resource::Scans, purpose, estimate.work());
        share.charge(Resource::Scans, estimate.work.into());
        estimate.work
    }

    #[inline]
    fn on_issued(&mut self, share: &mut Share, resource: Resource, purpose: Purpose, work: u64) {
        share.on_issued(resource, purpose, work);
        let free_work = &mut self.free_work[resource as usize];
        *free_work = free_work.saturating_sub(work);
        self.has_changed = true;
    }
}

/// Methods with which the edge reports costs.
impl Admission {
    /// Ends the oldest pending write. `cost` is `None` if its outcome is unknown.
    #[inline]
    pub fn on_write_completed(
        &mut self,
        conn: ConnId,
        mut payer: Payer<'_>,
        cost: Option<WriteCost>,
    ) {
        let write = self.pending_writes.pop_front().expect("each pending write has one");
        let estimate = write.estimate;
        self.load.remove_write(estimate.work());
        self.completed_write_count += 1;
        self.has_changed = true;

        let Some(cost) = cost else { return };
        self.completions.add_write(cost);

        let work = match &mut payer.share {
            Some(share) => share.writes.settle(estimate.size_bytes, cost.work),
            None => cost.work as u64,
        };
        if work >= LARGE_WORK || write.first_write_work.is_some() {
            self.charge_client(&payer, write, work);
        }

        let Some(share) = payer.share else { return };
        share.settle_write(write.prepayment, work);
        if let Some(position) = share.position(Resource::Writes)
            && (position.class == Class::LargeWrite || estimate.work() >= LARGE_WORK)
        {
            self.estimate_again(payer.now, conn, share);
        }
    }

    /// Charges the client for a write that is large, or that a new connection has sent.
    #[cold]
    fn charge_client(&self, payer: &Payer<'_>, write: IssuedWrite, work: u64) {
        self.add_debt(payer, Resource::Writes, work.saturating_sub(write.prepayment.work.into()));

        let Some(own_work) = write.first_write_work.map(NonZeroU32::get) else { return };
        let client = *payer.ledger.account(payer.ticket).client();
        if work >= u64::from(own_work) + LARGE_WORK {
            let cost = Estimate { work: work.try_into().unwrap_or(u32::MAX), ..write.estimate };
            self.node.lock().first_writes.record(payer.now, client, cost);
        } else if work < LARGE_WORK && write.estimate.work > own_work {
            self.node.lock().first_writes.on_cheap_write(&client);
        }
    }

    /// Lets the client's new connections wait for work that a request has taken beyond its estimate.
    fn add_debt(&self, payer: &Payer<'_>, resource: Resource, work: u64) {
        if work > 0 && self.conditions.is_contended {
            self.node.lock().add_debt(resource, payer.ledger.account(payer.ticket), work);
        }
    }

    /// A waiting write, or the one before it, may have looked large only because its connection's
    /// costs were unknown.
    #[cold]
    fn estimate_again(&mut self, now: Nanos, conn: ConnId, share: &mut Share) {
        let waiter = self.remove(conn, share, Resource::Writes).expect("the connection waits");
        let size_bytes = waiter.estimate.size_bytes as usize;
        let estimate = self.estimate_write(now, || waiter.client, share, size_bytes);
        self.insert(conn, share, Class::of_write(estimate.work()), Waiter { estimate, ..waiter });
    }

    /// Ends a read for which `on_read` has returned `estimated_work`.
    pub fn on_scan_completed(&mut self, payer: Payer<'_>, estimated_work: u32, work: usize) {
        if work as u64 >= GRANT_WORK {
            self.add_debt(
                &payer,
                Resource::Scans,
                (work as u64).saturating_sub(estimated_work.into()),
            );
        }

        let Payer { now, share, .. } = payer;
        self.load.scan_work = self.load.scan_work.saturating_sub(estimated_work.into());
        self.scan_progress_at = now;
        self.add_scan_work(now, work as u64, Nanos(work as u64 * READ_INTERVAL.0 / TURN));

        if let Some(share) = share {
            share.scans.settle_read(work);
            share.charge(Resource::Scans, work as i64 - i64::from(estimated_work));
        }
    }

    /// Learns from the work of a call into a session.
    #[inline]
    pub fn end_call(&mut self, now: Nanos, share: &mut Share, work: usize, output_bytes: usize) {
        share.admitted_write = None;
        share.admitted_scan = None;
        share.writes.end_call(work);

        if let Some(estimate) = share.running_step.take() {
            share.scans.settle_step(work);
            share.charge(Resource::Scans, work as i64 - i64::from(estimate.work));

            let work_interval = work as u64 * STEP_INTERVAL.0 / TURN;
            let interval = Nanos(work_interval + output_bytes as u64 * OUTPUT_BYTE_INTERVAL.0);
            self.add_scan_work(now, work as u64, interval);
        }
    }

    fn add_scan_work(&mut self, now: Nanos, work: u64, interval: Nanos) {
        self.has_changed = true;
        self.progress[Resource::Scans as usize].on_completion(now);
        self.completions.has_large_scan |= work >= LARGE_WORK;

        if self.conditions.is_contended && work >= GRANT_WORK {
            // A late edge does not make up for lost time, because it may be short of CPU time.
            self.scans_resume_at = self.scans_resume_at.max(now).plus(interval);
        }
    }
}

/// Methods with which the edge serves the queues.
impl Admission {
    pub fn new(node: Arc<NodeAdmission>, edge_index: usize) -> Admission {
        Admission {
            node,
            edge_index,
            conditions: Conditions::default(),
            write_limit_ends_at: Nanos(0),
            queues: Default::default(),
            free_work: [u64::MAX; 2],
            progress: Default::default(),
            load: Load::default(),
            completions: Completions::default(),
            has_changed: true,
            pending_writes: VecDeque::new(),
            completed_write_count: 0,
            large_writes_resume_at: Nanos(0),
            large_write_postponement: 0.0,
            exclusive_scanner: None,
            scans_resume_at: Nanos(0),
            scan_progress_at: Nanos(0),
        }
    }

    pub fn node(&self) -> &Arc<NodeAdmission> {
        &self.node
    }

    #[inline]
    pub fn is_contended(&self) -> bool {
        self.conditions.is_contended
    }

    pub fn set_conditions(&mut self, conditions: Conditions) {
        self.has_changed |= std::mem::replace(&mut self.conditions, conditions) != conditions;
    }

    /// Removes a connection that has closed.
    pub fn on_closed(&mut self, conn: ConnId, share: &mut Share) {
        self.end_exclusive_scan(conn);
        for resource in [Resource::Writes, Resource::Scans] {
            if let Some(waiter) = self.remove(conn, share, resource) {
                self.node.lock().remove_waiter(resource, waiter.client);
            }
        }
    }

    /// See `Cx::delay_since`.
    pub fn delay_since(&self, now: Nanos, resource: Resource, start: Nanos) -> Nanos {
        let progress = self.progress[resource as usize];
        if progress.has_stalled(now) {
            Nanos(0)
        } else {
            now.since(start.max(progress.first_completion_at))
        }
    }

    pub fn waiter_count(&self) -> usize {
        self.queues.iter().map(BTreeMap::len).sum()
    }

    /// The connections that wait because the node is busy. If writes have stalled, those that wait
    /// to write are left out, because another member may serve them better.
    pub fn delayed_connections(&self, now: Nanos) -> impl Iterator<Item = ConnId> {
        let is_stalled = self.node.lock().is_stalled(now);
        let is_included = move |class: &Class| !is_stalled || class.resource() == Resource::Scans;
        let classes = Class::ALL.into_iter().filter(is_included);
        classes.flat_map(|class| self.queues[class as usize].keys().map(|(_, conn)| *conn))
    }

    /// Reports this edge's state to the node, and chooses the connection that gets the next grant.
    /// `log_time` is the cluster time of the last applied batch.
    pub fn next(&mut self, now: Nanos, log_time: Nanos) -> Option<Choice> {
        if !std::mem::take(&mut self.has_changed) && self.waiter_count() == 0 {
            return None;
        }
        if now.since(self.scan_progress_at) >= SCAN_STALL_TIME {
            self.load.scan_work = 0;
        }
        if self.completions.has_write() {
            self.progress[Resource::Writes as usize].on_completion(now);
        }

        let Conditions { has_leader, is_contended } = self.conditions;
        self.write_limit_ends_at = match has_leader {
            true => Nanos::MAX,
            false => self.write_limit_ends_at.min(now.plus(ELECTION_TIME)),
        };
        let admits_all_writes = now >= self.write_limit_ends_at;
        let are_scans_paused = is_contended && now < self.scans_resume_at;

        let mut node = self.node.lock();
        self.large_write_postponement = node.large_write_postponement();
        let first_waiters = Class::ALL.map(|class| self.first_waiter(class));

        node.set_contended(is_contended);
        node.set_report(self.edge_index, EdgeReport { load: self.load, first_waiters });
        node.on_completions(now, log_time, std::mem::take(&mut self.completions));
        node.postpone_large_writes(now);

        self.large_writes_resume_at = node.large_writes_resume_at();
        self.free_work = node.free_work();
        if admits_all_writes {
            self.free_work[Resource::Writes as usize] = u64::MAX;
        }
        if are_scans_paused {
            self.free_work[Resource::Scans as usize] = 0;
        }

        let mut may_go = |class: Class, waiter: FirstWaiter| match class.resource() {
            Resource::Scans if are_scans_paused => false,
            Resource::Writes if admits_all_writes => true,
            _ => node.may_go(now, class, waiter),
        };
        let mut first_of = |classes: [Class; 2]| {
            let waiters = classes.map(|class| Some((class, first_waiters[class as usize]?)));
            let ready_waiters = waiters.into_iter().flatten().filter(|(a, b)| may_go(*a, *b));
            ready_waiters.min_by_key(|(_, waiter)| waiter.finish_time)
        };

        let (class, waiter) = first_of([Class::SmallWrite, Class::LargeWrite])
            .or_else(|| first_of([Class::Scan, Class::ExclusiveScan]))?;
        Some(Choice { conn: waiter.conn, class })
    }

    fn first_waiter(&self, class: Class) -> Option<FirstWaiter> {
        if class == Class::ExclusiveScan && self.exclusive_scanner.is_some() {
            return None;
        }
        let (&(time, conn), waiter) = self.queues[class as usize].first_key_value()?;
        let finish_time = time.plus(self.postponement(class));
        let Waiter { estimate, is_backlogged, .. } = *waiter;
        Some(FirstWaiter { conn, finish_time, work: estimate.work(), is_backlogged })
    }

    /// Admits the requests of the chosen connection, until `Share::end_grant`. Returns how long it
    /// has waited, or `None` if it must wait longer.
    pub fn begin_grant(&mut self, now: Nanos, choice: Choice, share: &mut Share) -> Option<Nanos> {
        let Choice { conn, class } = choice;
        let resource = class.resource();
        let waiter = self.remove(conn, share, resource).expect("the connection waits");

        // Other new connections of the client may have shown meanwhile what such a write costs.
        if class == Class::LargeWrite && share.is_new(resource) {
            let size_bytes = waiter.estimate.size_bytes as usize;
            let estimate = self.estimate_write(now, || waiter.client, share, size_bytes);
            if estimate.work().abs_diff(waiter.estimate.work()) >= LARGE_WORK {
                let class = Class::of_write(estimate.work());
                self.insert(conn, share, class, Waiter { estimate, ..waiter });
                return None;
            }
        }

        let start_time = share.virtual_time(resource);
        let work = share.ordered_work(resource, waiter.estimate).into();
        let mut node = self.node.lock();
        if share.is_new(resource) {
            node.on_new_connection_grant(resource, waiter.client, work);
        }
        node.on_grant(resource, waiter.client, start_time, work);
        drop(node);

        let free_work = if class == Class::LargeWrite { 1 } else { GRANT_WORK };
        share.grant = Some(Grant { class, free_work: [free_work; 2], may_step: true });
        Some(now.since(waiter.since))
    }

    /// When to call `next` again, even if nothing happens on this edge.
    pub fn deadline(&self, now: Nanos) -> Nanos {
        if self.waiter_count() == 0 {
            return Nanos::MAX;
        }
        if self.node.edge_count() > 1 {
            return now.plus(POLL_INTERVAL);
        }

        let scan_stall_at = self.scan_progress_at.plus(SCAN_STALL_TIME);
        let times = [
            self.large_writes_resume_at,
            self.write_limit_ends_at,
            self.scans_resume_at,
            scan_stall_at,
        ];
        times.into_iter().filter(|time| *time > now).min().unwrap_or(Nanos::MAX)
    }

    fn postponement(&self, class: Class) -> f64 {
        if class == Class::LargeWrite { self.large_write_postponement } else { 0.0 }
    }

    fn insert(&mut self, conn: ConnId, share: &mut Share, class: Class, waiter: Waiter) {
        let postponement = self.postponement(class);
        let time = share.finish_time(class.resource(), waiter.estimate).plus(-postponement);

        share.set_position(Position { class, time, postponement });
        self.queues[class as usize].insert((time, conn), waiter);
        self.has_changed = true;
    }

    fn remove(&mut self, conn: ConnId, share: &mut Share, resource: Resource) -> Option<Waiter> {
        let Position { class, time, postponement } = share.take_position(resource)?;
        share.postpone(resource, self.postponement(class) - postponement);

        self.has_changed = true;
        self.queues[class as usize].remove(&(time, conn))
    }
}

/// The result of `Admission::next`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Choice {
    pub conn: ConnId,
    class: Class,
}
