//! Alarms, the quota, history retention and downgrades.
//!
//! These settings and the size that the quota limits are replicated, so all members refuse the same writes. Disk space is
//! different: the leader checks it before a command enters the log (see `realms::refuse`).

use quorate_state::Table;
use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use super::Kv;
use super::ageing::Ageing;
use super::auth::ITSELF;
use super::ops::{ArchivedNode, ArchivedOp, ArchivedStep, ArchivedTxn, PutRef};
use super::store::META;
use crate::machine::{CHECKPOINT_LEVEL, LIMITS_LEVEL};
use crate::reply::{self, Status};

/// The payload of a `MAINTAIN` command. The reply's body lists the affected alarms, in the layout of `Query::Totals`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum Maintain {
    /// Lists the alarms of this kind, or all alarms if it is 0.
    Alarms {
        kind: u64,
    },
    Raise(Alarm),
    Clear(Alarm),
    Allow(Allowance),
    /// Announces a downgrade to this minor version of etcd, or cancels it with 0. With `tries`, only validates the request.
    Downgrade {
        minor: u64,
        tries: bool,
    },
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: u64,
    /// An etcd member id. Clients may pass any value.
    pub member: u64,
}

/// The kinds of alarms, with etcd's numbers.
pub mod alarm {
    /// Writes that add data are refused.
    pub const NO_SPACE: u64 = 1;
    /// All changes to keys and leases are refused.
    pub const CORRUPT: u64 = 2;
}

/// The quota and the history retention.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// The maximum size of all versions of all keys, or 0 for no limit. A write that would exceed it raises `NO_SPACE`.
    pub quota: u64,
    pub keep: Keep,
    /// The member that proposed these settings. The alarm names it.
    pub member: u64,
}

/// How much history the leader keeps when it compacts.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Keep {
    /// As much as the budget allows. If the budget runs out, writes are refused without an alarm.
    #[default]
    Budget,
    /// All, until a client compacts.
    All,
    /// The history of this many nanoseconds.
    Span(u64),
    /// This many revisions.
    Revisions(u64),
}

/// The maintenance record in `META`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Maintenance {
    /// Sorted.
    pub alarms: Vec<Alarm>,
    pub allowance: Allowance,
    /// See `Maintain::Downgrade`.
    pub downgrade: u64,
}

/// The record's key in `META`.
const TAG: &[u8; 1] = b"L";
/// The maximum number of alarms. Further ones are ignored.
const ALARMS_MAX: usize = 1_000;
/// The bytes that one operation may add. Only puts that keep their values can exceed this.
const COST_MAX: u64 = 4 << 20;

/// etcd's estimates of the overhead of a put and of a lease, in bytes.
const KEY_COST: u64 = 256;
const LEASE_COST: u64 = 64;

impl Maintain {
    pub fn encode(&self) -> Vec<u8> {
        rkyv::to_bytes::<Failure>(self).expect("an archive in memory").into_vec()
    }
}

impl super::Picture {
    /// The minor version of etcd to which a downgrade is announced.
    pub fn downgrade(&self) -> Option<u64> {
        Maintenance::rebuild(&self.store.tables[META])
            .map(|found| found.downgrade)
            .filter(|minor| *minor != 0)
    }
}

impl Maintenance {
    /// Decodes the record from a loaded table.
    pub fn rebuild(table: &Table) -> Option<Maintenance> {
        let stored = table.get(TAG);
        stored.map_or(Some(Maintenance::default()), |stored| rkyv::from_bytes::<_, Failure>(stored).ok())
    }

    pub fn has(&self, kind: u64) -> bool {
        self.alarms.iter().any(|alarm| alarm.kind == kind)
    }

    /// Returns false if the kind is unknown or there are too many alarms.
    fn raise(&mut self, alarm: Alarm) -> bool {
        let is_known = matches!(alarm.kind, alarm::NO_SPACE | alarm::CORRUPT);
        match self.alarms.binary_search(&alarm) {
            Err(at) if is_known && self.alarms.len() < ALARMS_MAX => {
                self.alarms.insert(at, alarm);
                true
            }
            found => found.is_ok(),
        }
    }
}

pub fn put_alarms<'a>(out: &mut Vec<u8>, alarms: impl Iterator<Item = &'a Alarm>) {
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
    pub fn filling(&self) -> (u64, u64) {
        (self.store.bytes(), self.maintenance.allowance.quota)
    }

    /// Carries out a `MAINTAIN` command.
    pub(super) fn maintain(&mut self, user: u32, payload: &[u8], out: &mut Vec<u8>) {
        let start = reply::begin(out);
        let asked = rkyv::from_bytes::<Maintain, Failure>(payload).map_err(|_| Status::Malformed);
        let done = asked.and_then(|asked| {
            self.may_maintain(user, &asked)?;
            self.carry_out_maintenance(asked, out)
        });
        reply::finish(out, start, done.err().unwrap_or(Status::Ok), 0, self.store.revision);
    }

    /// Any valid user may list alarms. All other operations require root.
    pub(super) fn may_maintain(&self, user: u32, asked: &Maintain) -> Result<(), Status> {
        if !self.auth.is_on() || user == ITSELF {
            return Ok(());
        }
        let is_root = self.auth.rights(user)?.is_root;
        if is_root || matches!(asked, Maintain::Alarms { .. }) { Ok(()) } else { Err(Status::Denied) }
    }

    fn carry_out_maintenance(&mut self, asked: Maintain, out: &mut Vec<u8>) -> Result<(), Status> {
        let kept = &mut self.maintenance;
        match asked {
            Maintain::Alarms { kind } => {
                put_alarms(out, kept.alarms.iter().filter(|alarm| kind == 0 || alarm.kind == kind));
                return Ok(());
            }
            Maintain::Raise(alarm) => put_alarms(out, kept.raise(alarm).then_some(&alarm).into_iter()),
            Maintain::Clear(alarm) => {
                if let Ok(at) = kept.alarms.binary_search(&alarm) {
                    put_alarms(out, [kept.alarms.remove(at)].iter());
                }
            }
            Maintain::Allow(allowance) => {
                if kept.allowance.keep != allowance.keep {
                    self.ageing = Ageing::new(allowance.keep);
                }
                kept.allowance = allowance;
            }
            Maintain::Downgrade { minor: 1.., .. } if kept.downgrade != 0 => return Err(Status::Downgrading),
            Maintain::Downgrade { tries: true, .. } => return Ok(()),
            Maintain::Downgrade { minor, .. } => kept.downgrade = minor,
        }
        self.keep_maintenance();
        Ok(())
    }

    fn keep_maintenance(&mut self) {
        let record = rkyv::to_bytes::<Failure>(&self.maintenance).expect("an archive in memory");
        self.store.tables[META].put(TAG, &record);
        self.leader.compaction = 0; // Retry a compaction that an alarm has blocked.
    }

    /// Whether a move, alarms, the quota and the history's budget let an operation through.
    pub(super) fn admits(&mut self, op: &ArchivedOp) -> Result<(), Status> {
        let cost = cost(op, |put| self.cost_of_put(put));
        self.source.admits(cost)?;
        if cost > COST_MAX && self.level >= LIMITS_LEVEL {
            return Err(Status::TooLarge);
        }
        if self.maintenance.has(alarm::CORRUPT) && !only_reads(op) {
            return Err(Status::Corrupt);
        }
        self.has_room(cost)
    }

    /// Like `admits`, for a single put.
    pub(super) fn admits_put(&mut self, put: &PutRef<'_>) -> Result<(), Status> {
        let cost = self.cost_of_put(put);
        self.source.admits(cost)?;
        let is_corrupt = self.maintenance.has(alarm::CORRUPT);
        if is_corrupt { Err(Status::Corrupt) } else { self.has_room(cost) }
    }

    fn has_room(&mut self, cost: u64) -> Result<(), Status> {
        if cost == 0 {
            return Ok(());
        }
        let Allowance { quota, keep, member } = self.maintenance.allowance;
        let is_full = quota > 0 && self.store.bytes() + cost >= quota;
        if is_full && self.maintenance.raise(Alarm { kind: alarm::NO_SPACE, member }) {
            self.keep_maintenance();
        }
        // A compaction keeps the changes of its own revision. If those alone exceed the budget, only a later revision frees them.
        let can_shrink = self.store.compacted < self.store.revision || self.level < CHECKPOINT_LEVEL;
        let is_over_budget = keep == Keep::Budget && self.store.history_bytes() >= self.budget && can_shrink;
        if is_full || is_over_budget || self.maintenance.has(alarm::NO_SPACE) {
            return Err(Status::NoSpace);
        }
        Ok(())
    }

    /// A put that keeps its value writes that value again.
    fn cost_of_put(&self, put: &PutRef<'_>) -> u64 {
        let keeps = put.flags & super::ops::flag::KEEP_VALUE != 0 && self.level >= LIMITS_LEVEL;
        let kept = keeps.then(|| self.kept_bytes(put.key)).flatten();
        KEY_COST + (put.key.len() + kept.unwrap_or(put.value.len())) as u64
    }
}

/// Estimates the bytes that an operation adds. For a transaction, the larger branch counts.
fn cost(op: &ArchivedOp, cost_of_put: impl Fn(&PutRef<'_>) -> u64) -> u64 {
    let of_step =
        |step: &ArchivedStep| if let ArchivedStep::Put(put) = step { cost_of_put(&put.lying()) } else { 0 };
    let of_branch = |steps: &[ArchivedStep]| steps.iter().map(of_step).sum::<u64>();
    let of_node = |node: &ArchivedNode| of_branch(&node.then).max(of_branch(&node.otherwise));
    match op {
        ArchivedOp::Put(put) => cost_of_put(&put.lying()),
        ArchivedOp::Txn(txn) => txn.nodes.iter().map(of_node).sum(),
        ArchivedOp::Grant(_) => LEASE_COST,
        ArchivedOp::Delete(_) | ArchivedOp::Revoke { .. } | ArchivedOp::Compact { .. } => 0,
    }
}

/// Whether this is a transaction that has only ranges. As in etcd, a nested transaction counts as a write.
fn only_reads(op: &ArchivedOp) -> bool {
    let reads = |txn: &ArchivedTxn| {
        let mut steps = txn.nodes.iter().flat_map(|node| node.then.iter().chain(node.otherwise.iter()));
        steps.all(|step| matches!(step, ArchivedStep::Range(_)))
    };
    matches!(op, ArchivedOp::Txn(txn) if reads(txn))
}
