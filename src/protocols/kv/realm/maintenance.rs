//! Alarms, the quota, history retention and downgrades.
//!
//! These settings and the size that counts against the quota are replicated, so all members reject
//! the same writes. Free disk space is not replicated, so the leader checks it before a command
//! enters the log.

use quorate_api::Meter;
use quorate_api::level::{LIMITS_LEVEL, STORAGE_LEVEL};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::Table;
use quorate_tables::access::{AlwaysOk, Required};
use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use super::Kv;
use super::auth::INTERNAL_USER;
use super::auto_compaction::AutoCompactor;
use super::ops::{ArchivedNode, ArchivedOp, ArchivedStep, ArchivedTxn, PutRef};
use super::store::META;

/// The payload of a `MAINTAIN` command. The reply's body lists the affected alarms, in the layout
/// of `Query::Totals`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum MaintenanceOp {
    /// Lists the alarms of this kind, or all alarms if `kind` is 0.
    ListAlarms { kind: u64 },
    /// Activates an alarm. An unknown kind is ignored.
    RaiseAlarm(Alarm),
    /// Deactivates an alarm, if it is active.
    ClearAlarm(Alarm),
    /// Replaces the quota and the history retention.
    SetPolicy(StoragePolicy),
    /// Announces a downgrade to etcd version 3.`minor`. A `minor` of 0 cancels the downgrade. With
    /// `validate_only`, nothing changes.
    Downgrade { minor: u64, validate_only: bool },
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: u64,
    /// The etcd id of the member that the alarm is for. Clients may pass any value.
    pub member: u64,
}

/// The kinds of alarms, with etcd's numbers.
pub mod alarm {
    /// Writes that add data are rejected.
    pub const NO_SPACE: u64 = 1;
    /// All changes to keys and leases are rejected.
    pub const CORRUPT: u64 = 2;
}

/// The quota and the history retention.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoragePolicy {
    /// The maximum size in bytes of all versions of all keys, or 0 for no limit. A write that would
    /// reach it raises the `NO_SPACE` alarm.
    pub quota: u64,
    pub retention: Retention,
    /// The member that proposed these settings. A `NO_SPACE` alarm is raised with this member id.
    pub member: u64,
}

/// How much history the leader keeps when it compacts.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retention {
    /// Keeps the history below the size that `SET_BUDGET` sets. While the history is larger and no
    /// compaction is running, writes that add data are rejected, but no alarm is raised.
    #[default]
    Budget,
    /// Keeps all history until a client compacts.
    All,
    /// Keeps history for this many nanoseconds.
    Period(u64),
    /// Keeps this many revisions.
    Revisions(u64),
}

/// The alarms and maintenance settings, stored as one record in the `META` table.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Maintenance {
    /// The active alarms, sorted.
    pub alarms: Vec<Alarm>,
    pub policy: StoragePolicy,
    /// The minor version of etcd that an announced downgrade targets, or 0 if there is no
    /// downgrade.
    pub downgrade: u64,
}

/// The key of the `Maintenance` record in the `META` table.
const META_KEY: &[u8; 1] = b"L";
/// The maximum number of alarms. Further alarms are ignored.
const ALARMS_MAX: usize = 1_000;
/// The maximum number of bytes that one operation may add. Only puts with `KEEP_VALUE` can exceed
/// it.
const ADDED_BYTES_MAX: u64 = 4 << 20;

/// A put with `KEEP_VALUE` adds far more than its own size. The leader checks the disk space only
/// after a command is applied, so such copies have a rate limit. Small values are exempt.
const COPIED_BYTES_PER_SEC: u64 = 8 << 20;
const COPY_BURST: Nanos = Nanos(1_000_000_000);
const SMALL_COPY_BYTES: usize = 1 << 10;
/// The key in the `META` table of the cluster time up to which the copies have used up that rate.
const COPY_TIME_KEY: &[u8; 1] = b"K";

/// The bytes that a put counts against the quota in addition to its key and value. This value and
/// `LEASE_OVERHEAD_BYTES` are etcd's estimates.
const PUT_OVERHEAD_BYTES: u64 = 256;
const LEASE_OVERHEAD_BYTES: u64 = 64;

impl MaintenanceOp {
    pub fn encode(&self) -> Vec<u8> {
        rkyv::to_bytes::<Failure>(self).expect("an archive in memory").into_vec()
    }
}

impl Maintenance {
    /// Decodes the record from a loaded table.
    pub fn rebuild(table: &Table, meter: &Meter) -> Option<Maintenance> {
        let record = table.get(META_KEY, meter);
        record.map_or(Some(Maintenance::default()), |record| {
            rkyv::from_bytes::<_, Failure>(record).ok()
        })
    }

    pub fn has_alarm(&self, kind: u64) -> bool {
        self.alarms.iter().any(|alarm| alarm.kind == kind)
    }

    /// Activates an alarm. Returns false if the kind is unknown or there are too many alarms.
    fn raise_alarm(&mut self, alarm: Alarm) -> bool {
        let is_known = matches!(alarm.kind, alarm::NO_SPACE | alarm::CORRUPT);
        match self.alarms.binary_search(&alarm) {
            Err(index) if is_known && self.alarms.len() < ALARMS_MAX => {
                self.alarms.insert(index, alarm);
                true
            }
            result => result.is_ok(),
        }
    }
}

pub fn write_alarms<'a>(out: &mut Vec<u8>, alarms: impl Iterator<Item = &'a Alarm>) {
    for Alarm { kind, member } in alarms {
        out.extend_from_slice(&kind.to_le_bytes());
        out.extend_from_slice(&member.to_le_bytes());
    }
}

impl Kv {
    pub fn alarms(&self) -> &Vec<Alarm> {
        &self.maintenance.alarms
    }

    /// The size of all versions of all keys, and the quota (0 for no limit).
    pub fn quota_usage(&self) -> (u64, u64) {
        (self.store.size_bytes(), self.maintenance.policy.quota)
    }

    /// Executes a `MAINTAIN` command.
    pub(super) fn apply_maintenance(
        &mut self,
        user: u32,
        payload: &[u8],
        out: &mut Vec<u8>,
        meter: &Meter,
    ) {
        let start = reply::begin(out);
        let op = rkyv::from_bytes::<MaintenanceOp, Failure>(payload).map_err(|_| Status::Malformed);
        let result = op.and_then(|op| {
            self.authorize_maintenance(user, &op)?;
            self.execute_maintenance(op, out, meter)
        });
        reply::finish(out, start, result.err().unwrap_or(Status::Ok), 0, self.store.revision);
    }

    /// Checks the permission for a maintenance operation. Any valid user may list alarms, and all
    /// other operations require the role `root`.
    pub(super) fn authorize_maintenance(
        &self,
        user: u32,
        op: &MaintenanceOp,
    ) -> Result<(), Status> {
        if !self.auth.is_enabled() || user == INTERNAL_USER {
            return Ok(());
        }
        let is_root = self.auth.permissions(user)?.is_root();
        if is_root || matches!(op, MaintenanceOp::ListAlarms { .. }) {
            Ok(())
        } else {
            Err(Status::Denied)
        }
    }

    fn execute_maintenance(
        &mut self,
        op: MaintenanceOp,
        out: &mut Vec<u8>,
        meter: &Meter,
    ) -> Result<(), Status> {
        let maintenance = &mut self.maintenance;
        match op {
            MaintenanceOp::ListAlarms { kind } => {
                write_alarms(
                    out,
                    maintenance.alarms.iter().filter(|alarm| kind == 0 || alarm.kind == kind),
                );
                return Ok(());
            }
            MaintenanceOp::RaiseAlarm(alarm) => {
                write_alarms(out, maintenance.raise_alarm(alarm).then_some(&alarm).into_iter())
            }
            MaintenanceOp::ClearAlarm(alarm) => {
                if let Ok(index) = maintenance.alarms.binary_search(&alarm) {
                    write_alarms(out, [maintenance.alarms.remove(index)].iter());
                }
            }
            MaintenanceOp::SetPolicy(policy) => {
                if maintenance.policy.retention != policy.retention {
                    self.auto_compactor = AutoCompactor::new(policy.retention);
                }
                maintenance.policy = policy;
            }
            MaintenanceOp::Downgrade { minor: 1.., .. } if maintenance.downgrade != 0 => {
                return Err(Status::Downgrading);
            }
            MaintenanceOp::Downgrade { validate_only: true, .. } => return Ok(()),
            MaintenanceOp::Downgrade { minor, .. } => maintenance.downgrade = minor,
        }
        self.store_maintenance(meter);
        Ok(())
    }

    fn store_maintenance(&mut self, meter: &Meter) {
        let record = rkyv::to_bytes::<Failure>(&self.maintenance).expect("an archive in memory");
        self.store.tables[META].put(META_KEY, &record, meter);
        self.leader.proposed_compaction = 0; // Retry a compaction that an alarm has blocked.
    }

    /// Checks that the phase of a move, the alarms, the quota and the size of the history all allow
    /// an operation.
    pub(super) fn admit(&mut self, op: &ArchivedOp, meter: &Meter) -> Result<(), Status> {
        let access = self.store.required(meter);
        let added_bytes = estimate_added_bytes(op, |put| self.put_size_bytes(put, access));
        self.move_state.admit(added_bytes)?;
        if added_bytes > ADDED_BYTES_MAX && self.level >= LIMITS_LEVEL {
            return Err(Status::TooLarge);
        }
        if self.maintenance.has_alarm(alarm::CORRUPT) && !is_read_only(op) {
            return Err(Status::Corrupt);
        }
        self.check_quota(added_bytes, meter)?;
        match op {
            ArchivedOp::Grant(_) => Ok(()),
            _ => self.admit_copies(
                estimate_added_bytes(op, |put| self.copied_bytes(put, access)),
                meter,
            ),
        }
    }

    /// Like `admit`, for a single put.
    #[inline(always)]
    pub(super) fn admit_put(&mut self, put: &PutRef<'_>, meter: &Meter) -> Result<(), Status> {
        let access = self.store.required(meter);
        let added_bytes = self.put_size_bytes(put, access);
        self.move_state.admit(added_bytes)?;
        if self.maintenance.has_alarm(alarm::CORRUPT) {
            return Err(Status::Corrupt);
        }
        self.check_quota(added_bytes, meter)?;
        self.admit_copies(self.copied_bytes(put, access), meter)
    }

    #[inline(always)]
    fn admit_copies(&mut self, bytes: u64, meter: &Meter) -> Result<(), Status> {
        if bytes == 0 || self.level < STORAGE_LEVEL {
            return Ok(());
        }
        self.take_copy_time(bytes, meter)
    }

    /// Takes the time for copying `bytes` from the budget of all clients.
    #[cold]
    fn take_copy_time(&mut self, bytes: u64, meter: &Meter) -> Result<(), Status> {
        let table = &mut self.store.tables[META];
        let now = self.applied_at;
        let stored_time = table
            .get(COPY_TIME_KEY, meter)
            .and_then(<[u8]>::first_chunk)
            .map_or(0, |bytes| u64::from_le_bytes(*bytes));
        // A restore can set the cluster time back.
        let start = if Nanos(stored_time) > now.plus(COPY_BURST) {
            now
        } else {
            now.max(Nanos(stored_time))
        };
        let end = start.plus(Nanos::for_bytes(bytes, COPIED_BYTES_PER_SEC));
        if end > now.plus(COPY_BURST) {
            return Err(Status::TooManyCopies);
        }
        table.put(COPY_TIME_KEY, &end.0.to_le_bytes(), meter);
        Ok(())
    }

    #[inline(always)]
    fn check_quota(&mut self, added_bytes: u64, meter: &Meter) -> Result<(), Status> {
        if added_bytes == 0 {
            return Ok(());
        }
        let StoragePolicy { quota, retention, member } = self.maintenance.policy;
        let is_full = quota > 0 && self.store.size_bytes() + added_bytes >= quota;
        if is_full && self.maintenance.raise_alarm(Alarm { kind: alarm::NO_SPACE, member }) {
            self.store_maintenance(meter);
        }
        // A compaction keeps the changes of its own revision. If these changes alone exceed the
        // history's maximum size, only a later revision can free them, so a fully compacted store
        // must accept the write.
        let can_shrink = self.store.compact_revision < self.store.revision;
        // Freeing a large deletion takes many seconds. Writes need not wait, because each of them
        // frees changes too.
        let is_shrinking = self.is_freeing_history && self.level >= STORAGE_LEVEL;
        let is_over_budget = retention == Retention::Budget
            && self.store.history_bytes() >= self.history_bytes_max
            && can_shrink
            && !is_shrinking;
        let access = self.store.required(meter);
        let history = &self.store.history;
        if (is_full || is_over_budget)
            && history.last_lost_block().is_some()
            && self.store.first_unfreed_change > history.first()
        {
            // If a lost block is partly freed, the size is only an upper bound. This read then
            // makes the command wait.
            self.store.change(self.store.first_unfreed_change, access).always_ok();
        }
        if is_full || is_over_budget || self.maintenance.has_alarm(alarm::NO_SPACE) {
            return Err(Status::NoSpace);
        }
        Ok(())
    }

    /// Estimates the bytes that a put adds. With `KEEP_VALUE` the existing value counts, because it
    /// is written again.
    #[inline(always)]
    fn put_size_bytes(&self, put: &PutRef<'_>, access: Required<'_>) -> u64 {
        PUT_OVERHEAD_BYTES
            + (put.key.len() + self.kept_value_len(put, access).unwrap_or(put.value.len())) as u64
    }

    #[inline(always)]
    fn copied_bytes(&self, put: &PutRef<'_>, access: Required<'_>) -> u64 {
        self.kept_value_len(put, access).filter(|len| *len > SMALL_COPY_BYTES).unwrap_or(0) as u64
    }

    #[inline(always)]
    fn kept_value_len(&self, put: &PutRef<'_>, access: Required<'_>) -> Option<usize> {
        let keeps_value =
            put.flags & super::ops::flag::KEEP_VALUE != 0 && self.level >= LIMITS_LEVEL;
        keeps_value.then(|| self.current_value_len(put.key, access)).flatten()
    }
}

/// Estimates the bytes that an operation adds. For a transaction, the larger branch counts.
fn estimate_added_bytes(op: &ArchivedOp, put_size_bytes: impl Fn(&PutRef<'_>) -> u64) -> u64 {
    let step_bytes = |step: &ArchivedStep| {
        if let ArchivedStep::Put(put) = step { put_size_bytes(&put.as_put_ref()) } else { 0 }
    };
    let branch_bytes = |steps: &[ArchivedStep]| steps.iter().map(step_bytes).sum::<u64>();
    let node_bytes =
        |node: &ArchivedNode| branch_bytes(&node.then).max(branch_bytes(&node.otherwise));
    match op {
        ArchivedOp::Put(put) => put_size_bytes(&put.as_put_ref()),
        ArchivedOp::Txn(txn) => txn.nodes.iter().map(node_bytes).sum(),
        ArchivedOp::Grant(_) => LEASE_OVERHEAD_BYTES,
        ArchivedOp::Delete(_) | ArchivedOp::Revoke { .. } | ArchivedOp::Compact { .. } => 0,
    }
}

/// Whether `op` is a transaction whose steps are all range reads. As in etcd, a nested transaction
/// counts as a write.
fn is_read_only(op: &ArchivedOp) -> bool {
    let has_only_ranges = |txn: &ArchivedTxn| {
        let mut steps =
            txn.nodes.iter().flat_map(|node| node.then.iter().chain(node.otherwise.iter()));
        steps.all(|step| matches!(step, ArchivedStep::Range(_)))
    };
    matches!(op, ArchivedOp::Txn(txn) if has_only_ranges(txn))
}
