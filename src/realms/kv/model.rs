//! A simple reference model of the realm, which keeps every version of every key in a list. Tests and the simulator compare the
//! real implementation with it.

pub mod draw;
pub mod heard;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use super::ops::*;
use crate::reply::Status;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rec {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub modified: u64,
    pub create: u64,
    pub version: u64,
    pub lease: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Out {
    Refused(Status),
    Put(Option<Rc<Rec>>),
    Deleted {
        count: u64,
        records: Vec<Rc<Rec>>,
        whole: bool,
    },
    /// `whole` is false if the reply was truncated at its size limit.
    Range {
        count: u64,
        records: Vec<Rc<Rec>>,
        more: bool,
        whole: bool,
    },
    Txn(bool, Vec<Out>),
    Done,
}

#[derive(Clone, Default)]
pub struct Model {
    pub revision: u64,
    pub compacted: u64,
    /// Deletions are versions with version 0.
    pub keys: BTreeMap<Vec<u8>, Vec<Rc<Rec>>>,
    pub leases: BTreeMap<u64, u64>,
    /// All versions in the order in which they were made.
    pub changes: Vec<Rc<Rec>>,
    /// If set, compaction keeps all versions, and the caller decides which revisions are readable.
    pub remembers: bool,
    /// The feature level in force.
    pub level: u16,
}

impl Model {
    pub fn new() -> Model {
        Model { revision: 1, level: 1, ..Model::default() }
    }

    pub fn at(&self, key: &[u8], revision: u64) -> Option<&Rc<Rec>> {
        newest(self.keys.get(key)?, revision)
    }

    pub fn span(&self, key: &[u8], end: &[u8], revision: u64) -> Vec<Rc<Rec>> {
        let top = match end {
            [] => Bound::Included(key),
            [0] => Bound::Unbounded,
            end if end <= key => return Vec::new(),
            end => Bound::Excluded(end),
        };
        let keys = self.keys.range::<[u8], _>((Bound::Included(key), top));
        keys.filter_map(|(_, versions)| newest(versions, revision).cloned()).collect()
    }

    /// Events from a revision on, in the order in which they were made.
    pub fn events(&self, from: u64) -> &[Rc<Rec>] {
        &self.changes[self.changes.partition_point(|rec| rec.modified < from)..]
    }

    fn write(&mut self, key: &[u8], value: Option<(&[u8], u64)>) -> Option<Rc<Rec>> {
        let before = self.at(key, u64::MAX).cloned();
        let modified = self.revision + 1;
        let rec = match value {
            Some((value, lease)) => Rec {
                key: key.into(),
                value: value.into(),
                modified,
                create: before.as_ref().map_or(modified, |rec| rec.create),
                version: before.as_ref().map_or(1, |rec| rec.version + 1),
                lease,
            },
            None => Rec { key: key.into(), value: vec![], modified, create: 0, version: 0, lease: 0 },
        };
        if value.is_some() || before.is_some() {
            let rec = Rc::new(rec);
            self.changes.push(rec.clone());
            self.keys.entry(key.into()).or_default().push(rec);
        }
        before
    }

    pub fn apply(&mut self, op: &Op) -> Out {
        let bytes = op.clone().encode();
        let check = Write::open(&bytes).map_or(Err(Status::Malformed), |write| match self.level {
            ..2 => write.check(),
            _ => write.check_for_etcd(),
        });
        check.and_then(|()| self.carry_out(op)).unwrap_or_else(Out::Refused)
    }

    /// Ends a lease and deletes its keys.
    pub fn end_lease(&mut self, lease: u64) -> Out {
        self.apply(&Op::Revoke { lease })
    }

    fn carry_out(&mut self, op: &Op) -> Result<Out, Status> {
        let out = match op {
            Op::Put(put) => {
                self.may(put)?;
                self.put(put)
            }
            Op::Delete(delete) => self.delete(delete),
            Op::Txn(txn) => {
                let mut chosen = Vec::new();
                self.choose(txn, 0, &mut chosen)?;
                self.node(txn, 0, &chosen)
            }
            Op::Grant(grant) => {
                if self.leases.contains_key(&grant.lease) {
                    return Err(Status::LeaseExists);
                }
                self.leases.insert(grant.lease, grant.ttl_s.max(TTL_S_MIN));
                Out::Done
            }
            Op::Revoke { lease } => {
                self.leases.remove(lease).ok_or(Status::LeaseNotFound)?;
                let all = self.span(b"\0", b"\0", u64::MAX);
                let held: Vec<Rc<Rec>> = all.into_iter().filter(|rec| rec.lease == *lease).collect();
                for rec in &held {
                    self.write(&rec.key, None);
                }
                Out::Deleted { count: held.len() as u64, records: vec![], whole: true }
            }
            Op::Compact { revision } => {
                if *revision <= self.compacted {
                    return Err(Status::Compacted);
                }
                if *revision > self.revision {
                    return Err(Status::FutureRevision);
                }
                self.compacted = *revision;
                if self.remembers {
                    return Ok(Out::Done);
                }
                for versions in self.keys.values_mut() {
                    let keep = versions.iter().rposition(|rec| rec.modified <= *revision).unwrap_or(0);
                    versions.drain(..keep);
                    if versions.first().is_some_and(|rec| rec.version == 0 && rec.modified < *revision) {
                        versions.remove(0);
                    }
                }
                self.keys.retain(|_, versions| !versions.is_empty());
                Out::Done
            }
        };
        if self.changes.last().is_some_and(|rec| rec.modified > self.revision) {
            self.revision += 1;
        }
        Ok(out)
    }

    fn may(&self, put: &Put) -> Result<(), Status> {
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(Status::LeaseNotFound);
        }
        let keeps = put.flags & (flag::KEEP_VALUE | flag::KEEP_LEASE) != 0;
        if keeps && self.at(&put.key, u64::MAX).is_none() { Err(Status::KeyNotFound) } else { Ok(()) }
    }

    fn put(&mut self, put: &Put) -> Out {
        let old = self.at(&put.key, u64::MAX).cloned();
        let keeps = |flag| old.as_ref().filter(|_| put.flags & flag != 0);
        let value = keeps(flag::KEEP_VALUE).map_or(put.value.clone(), |rec| rec.value.clone());
        let lease = keeps(flag::KEEP_LEASE).map_or(put.lease, |rec| rec.lease);
        let before = self.write(&put.key, Some((&value, lease)));
        Out::Put(before.filter(|_| put.flags & flag::BEFORE != 0))
    }

    fn delete(&mut self, delete: &Delete) -> Out {
        let mut gone = self.span(&delete.key, &delete.end, u64::MAX);
        for rec in &gone {
            self.write(&rec.key, None);
        }
        let count = gone.len() as u64;
        if delete.flags & flag::BEFORE == 0 {
            gone.clear();
        }
        Out::Deleted { count, records: gone, whole: true }
    }

    pub fn readable(&self, revision: u64) -> Result<(), Status> {
        match revision {
            0 => Ok(()),
            r if r > self.revision => Err(Status::FutureRevision),
            r if r < self.compacted => Err(Status::Compacted),
            _ => Ok(()),
        }
    }

    /// Reads a range without a limit on the size of the reply.
    pub fn range(&self, range: &Range) -> Out {
        let at = if range.revision == 0 { u64::MAX } else { range.revision };
        let mut records = self.span(&range.key, &range.end, at);
        let count = records.len() as u64;
        let most = |max: u64| if max == 0 { u64::MAX } else { max };
        records.retain(|rec| (range.min_mod..=most(range.max_mod)).contains(&rec.modified));
        records.retain(|rec| (range.min_create..=most(range.max_create)).contains(&rec.create));
        match range.sort {
            Sort::Key => {}
            Sort::Version => records.sort_by_key(|rec| rec.version),
            Sort::Create => records.sort_by_key(|rec| rec.create),
            Sort::Mod => records.sort_by_key(|rec| rec.modified),
            Sort::Value => records.sort_by_key(|rec| rec.value.clone()),
        }
        if range.flags & flag::DESCEND != 0 {
            records.reverse();
        }
        if range.flags & flag::COUNT_ONLY != 0 {
            return Out::Range { count, records: vec![], more: false, whole: true };
        }
        let more = range.limit > 0 && records.len() > range.limit as usize;
        if more {
            records.truncate(range.limit as usize);
        }
        if range.flags & flag::KEYS_ONLY != 0 {
            records.iter_mut().for_each(|rec| *rec = Rc::new(Rec { value: vec![], ..Rec::clone(rec) }));
        }
        Out::Range { count, records, more, whole: true }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let judge = |order: std::cmp::Ordering| match compare.must_be {
            Must::Equal => order.is_eq(),
            Must::Greater => order.is_gt(),
            Must::Less => order.is_lt(),
            Must::NotEqual => order.is_ne(),
        };
        let one = |rec: Option<&Rc<Rec>>| match &compare.target {
            Target::Version(n) => judge(rec.map_or(0, |rec| rec.version).cmp(n)),
            Target::Create(n) => judge(rec.map_or(0, |rec| rec.create).cmp(n)),
            Target::Mod(n) => judge(rec.map_or(0, |rec| rec.modified).cmp(n)),
            Target::Lease(n) => judge(rec.map_or(0, |rec| rec.lease).cmp(n)),
            Target::Value(value) => rec.is_some_and(|rec| judge(rec.value.cmp(value))),
        };
        let found = self.span(&compare.key, &compare.end, u64::MAX);
        if found.is_empty() { one(None) } else { found.iter().all(|rec| one(Some(rec))) }
    }

    /// Chooses and validates the branch of each node, against the state before the transaction.
    fn choose(&self, txn: &Txn, at: usize, chosen: &mut Vec<(usize, bool)>) -> Result<(), Status> {
        let node = &txn.nodes[at];
        let succeeded = node.compares.iter().all(|compare| self.holds(compare));
        chosen.push((at, succeeded));
        for step in if succeeded { &node.then } else { &node.otherwise } {
            match step {
                Step::Put(put) => self.may(put)?,
                Step::Range(range) => self.readable(range.revision)?,
                Step::Delete(_) => {}
                Step::Node(next) => self.choose(txn, *next as usize, chosen)?,
            }
        }
        Ok(())
    }

    fn node(&mut self, txn: &Txn, at: usize, chosen: &[(usize, bool)]) -> Out {
        let succeeded = chosen.contains(&(at, true));
        let node = &txn.nodes[at];
        let steps = if succeeded { &node.then } else { &node.otherwise };
        let outs = steps.iter().map(|step| match step {
            Step::Put(put) => self.put(put),
            Step::Delete(delete) => self.delete(delete),
            Step::Range(range) => self.range(range),
            Step::Node(next) => self.node(txn, *next as usize, chosen),
        });
        Out::Txn(succeeded, outs.collect())
    }
}

fn newest(versions: &[Rc<Rec>], revision: u64) -> Option<&Rc<Rec>> {
    versions.iter().rev().find(|rec| rec.modified <= revision).filter(|rec| rec.version > 0)
}
