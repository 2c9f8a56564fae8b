//! What etcd's operators set and look at: alarms, the quota, how much history is kept, a downgrade that is announced.
//!
//! All of it is replicated, and so is what the quota counts: every member refuses the same write. Whether the disks have
//! room is the leader's knowledge, and decided before a command is in the log (see `realms::refuse`).

use quorate_state::Table;
use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use super::Kv;
use super::ageing::Ageing;
use super::auth::ITSELF;
use super::ops::{ArchivedNode, ArchivedOp, ArchivedStep, ArchivedTxn, PutRef};
use super::store::META;
use crate::reply::{self, Status};

/// What an operator asks, or a door for its node. Payload of a `MAINTAIN` command; the reply's body has the alarms that it is
/// about, as `Query::Totals` has them.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum Maintain {
    /// Those of this kind; 0: all.
    Alarms {
        kind: u64,
    },
    Raise(Alarm),
    Clear(Alarm),
    Allow(Allowance),
    /// Members are to go back to this minor version of etcd; 0: no more. `tries`: only whether that may be asked.
    Downgrade {
        minor: u64,
        tries: bool,
    },
}

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    pub kind: u64,
    /// By its id among etcd's clients, who may name any.
    pub member: u64,
}

/// Kinds of alarms, as etcd counts them.
pub mod alarm {
    /// What adds data is refused.
    pub const NO_SPACE: u64 = 1;
    /// No key and no lease changes.
    pub const CORRUPT: u64 = 2;
}

/// What bounds the keys and their history.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allowance {
    /// Bytes that all versions of all keys may have; 0: any number. Who would exceed it raises the alarm.
    pub quota: u64,
    pub keep: Keep,
    /// Whose word this is: the alarm names this member.
    pub member: u64,
}

/// How much history there is before the leader compacts it.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Keep {
    /// What its budget has room for. Without a compaction writes are refused then, but no alarm is raised.
    #[default]
    Budget,
    /// All, until a client compacts.
    All,
    /// What was there so many nanoseconds ago, and since.
    Span(u64),
    /// So many revisions.
    Revisions(u64),
}

/// As the table has it, but for what follows from it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Maintenance {
    /// In order.
    pub alarms: Vec<Alarm>,
    pub allowance: Allowance,
    /// See `Maintain::Downgrade`.
    pub downgrade: u64,
}

/// In `META`.
const TAG: &[u8] = b"L";
/// Nobody has so many members: more alarms are not taken.
const ALARMS_MAX: usize = 1_000;

/// What a write adds at most, as etcd estimates it: a key's records, and a lease.
const KEY_COST: u64 = 256;
const LEASE_COST: u64 = 64;

impl Maintain {
    pub fn encode(&self) -> Vec<u8> {
        rkyv::to_bytes::<Failure>(self).expect("an archive in memory").into_vec()
    }
}

impl Maintenance {
    /// From the table, after it was loaded.
    pub fn rebuild(table: &Table) -> Option<Maintenance> {
        let stored = table.get(TAG);
        stored.map_or(Some(Maintenance::default()), |stored| rkyv::from_bytes::<_, Failure>(stored).ok())
    }

    pub fn has(&self, kind: u64) -> bool {
        self.alarms.iter().any(|alarm| alarm.kind == kind)
    }

    /// False: there is no such kind, or there are too many.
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

    /// Bytes of all versions of all keys, and what they may have; 0: any number.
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

    /// Who looks must be somebody, who changes anything root.
    fn may_maintain(&self, user: u32, asked: &Maintain) -> Result<(), Status> {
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
        self.leader.compaction = 0; // One that was refused is asked for again.
    }

    /// Whether alarms, the quota and the history's budget let an operation through.
    pub(super) fn admits(&mut self, op: &ArchivedOp) -> Result<(), Status> {
        if self.maintenance.has(alarm::CORRUPT) && !only_reads(op) {
            return Err(Status::Corrupt);
        }
        self.has_room(cost(op))
    }

    /// The same for a put alone.
    pub(super) fn admits_put(&mut self, put: &PutRef<'_>) -> Result<(), Status> {
        let is_corrupt = self.maintenance.has(alarm::CORRUPT);
        if is_corrupt { Err(Status::Corrupt) } else { self.has_room(cost_of_put(put)) }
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
        let is_over_budget = keep == Keep::Budget && self.store.history_bytes() >= self.budget;
        if is_full || is_over_budget || self.maintenance.has(alarm::NO_SPACE) {
            return Err(Status::NoSpace);
        }
        Ok(())
    }
}

fn cost_of_put(put: &PutRef<'_>) -> u64 {
    KEY_COST + (put.key.len() + put.value.len()) as u64
}

/// 0: it adds nothing. Of a transaction's branches the larger one counts.
fn cost(op: &ArchivedOp) -> u64 {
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

/// A transaction of ranges alone, as etcd tells it: one within another is none.
fn only_reads(op: &ArchivedOp) -> bool {
    let reads = |txn: &ArchivedTxn| {
        let mut steps = txn.nodes.iter().flat_map(|node| node.then.iter().chain(node.otherwise.iter()));
        steps.all(|step| matches!(step, ArchivedStep::Range(_)))
    };
    matches!(op, ArchivedOp::Txn(txn) if reads(txn))
}
