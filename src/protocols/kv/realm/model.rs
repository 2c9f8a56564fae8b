//! A simple reference model of the `kv` realm. It keeps every version of every key in a list. Tests
//! and the simulator compare the real implementation with this model.

pub mod decode;
pub mod generator;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::rc::Rc;

use quorate_frames::reply::Status;

use super::ops::*;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModelRecord {
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    pub mod_revision: u64,
    pub create_revision: u64,
    pub version: u64,
    pub lease: u64,
}

#[derive(Clone, Debug, PartialEq)]
pub enum OpResult {
    /// The operation failed with this status.
    Rejected(Status),
    /// The result of a put, with the previous version if it was requested.
    Put(Option<Rc<ModelRecord>>),
    /// The result of a deletion or revocation. `is_complete` is false if the reply was truncated at
    /// its size limit.
    Deleted { count: u64, records: Vec<Rc<ModelRecord>>, is_complete: bool },
    /// The result of a range read. `is_complete` has the same meaning as in `Deleted`.
    Range { count: u64, records: Vec<Rc<ModelRecord>>, more: bool, is_complete: bool },
    /// Whether the compares of a transaction held, and the results of its steps.
    Txn(bool, Vec<OpResult>),
    /// The result of a grant or a compaction.
    Done,
}

#[derive(Clone, Default)]
pub struct Model {
    pub revision: u64,
    pub compacted: u64,
    /// All versions of each key, oldest first. A deletion is a record with version 0.
    pub keys: BTreeMap<Vec<u8>, Vec<Rc<ModelRecord>>>,
    pub leases: BTreeMap<u64, u64>,
    /// The versions of all keys, in the order in which they were written.
    pub changes: Vec<Rc<ModelRecord>>,
    /// If set, compaction keeps all versions, and the caller decides which revisions are readable.
    pub keeps_history: bool,
}

impl Model {
    pub fn new() -> Model {
        Model { revision: 1, ..Model::default() }
    }

    pub fn get_at(&self, key: &[u8], revision: u64) -> Option<&Rc<ModelRecord>> {
        version_at(self.keys.get(key)?, revision)
    }

    pub fn records_in(&self, key: &[u8], end: &[u8], revision: u64) -> Vec<Rc<ModelRecord>> {
        let upper_bound = match end {
            [] => Bound::Included(key),
            [0] => Bound::Unbounded,
            end if end <= key => return Vec::new(),
            end => Bound::Excluded(end),
        };
        let keys = self.keys.range::<[u8], _>((Bound::Included(key), upper_bound));
        keys.filter_map(|(_, versions)| version_at(versions, revision).cloned()).collect()
    }

    /// The events at or after revision `from`, oldest first.
    pub fn events(&self, from: u64) -> &[Rc<ModelRecord>] {
        &self.changes[self.changes.partition_point(|record| record.mod_revision < from)..]
    }

    fn write(&mut self, key: &[u8], value: Option<(&[u8], u64)>) -> Option<Rc<ModelRecord>> {
        let previous_record = self.get_at(key, u64::MAX).cloned();
        let mod_revision = self.revision + 1;
        let record = match value {
            Some((value, lease)) => ModelRecord {
                key: key.into(),
                value: value.into(),
                mod_revision,
                create_revision: previous_record
                    .as_ref()
                    .map_or(mod_revision, |record| record.create_revision),
                version: previous_record.as_ref().map_or(1, |record| record.version + 1),
                lease,
            },
            None => ModelRecord { key: key.into(), mod_revision, ..ModelRecord::default() },
        };
        if value.is_some() || previous_record.is_some() {
            let record = Rc::new(record);
            self.changes.push(record.clone());
            self.keys.entry(key.into()).or_default().push(record);
        }
        previous_record
    }

    pub fn apply(&mut self, op: &Op) -> OpResult {
        let bytes = op.clone().encode();
        let validation =
            Write::open(&bytes).map_or(Err(Status::Malformed), |write| write.check_for_etcd());
        validation.and_then(|()| self.execute(op)).unwrap_or_else(OpResult::Rejected)
    }

    /// Ends a lease and deletes its keys.
    pub fn revoke_lease(&mut self, lease: u64) -> OpResult {
        self.apply(&Op::Revoke { lease })
    }

    fn execute(&mut self, op: &Op) -> Result<OpResult, Status> {
        let result = match op {
            Op::Put(put) => {
                self.check_put(put)?;
                self.put(put)
            }
            Op::Delete(delete) => self.delete(delete),
            Op::Txn(txn) => {
                let mut branches = Vec::new();
                self.choose_branches(txn, 0, &mut branches)?;
                self.execute_node(txn, 0, &branches)
            }
            Op::Grant(grant) => {
                if self.leases.contains_key(&grant.lease) {
                    return Err(Status::LeaseExists);
                }
                self.leases.insert(grant.lease, grant.ttl_s.max(TTL_S_MIN));
                OpResult::Done
            }
            Op::Revoke { lease } => {
                self.leases.remove(lease).ok_or(Status::LeaseNotFound)?;
                let mut attached_records = self.records_in(b"\0", b"\0", u64::MAX);
                attached_records.retain(|record| record.lease == *lease);
                for record in &attached_records {
                    self.write(&record.key, None);
                }
                OpResult::Deleted {
                    count: attached_records.len() as u64,
                    records: vec![],
                    is_complete: true,
                }
            }
            Op::Compact { revision } if *revision <= self.compacted => {
                return Err(Status::Compacted);
            }
            Op::Compact { revision } if *revision > self.revision => {
                return Err(Status::FutureRevision);
            }
            Op::Compact { revision } => {
                self.compacted = *revision;
                if self.keeps_history {
                    return Ok(OpResult::Done);
                }
                for versions in self.keys.values_mut() {
                    let first_retained = versions
                        .iter()
                        .rposition(|record| record.mod_revision <= *revision)
                        .unwrap_or(0);
                    versions.drain(..first_retained);
                    if versions.first().is_some_and(|record| {
                        record.version == 0 && record.mod_revision < *revision
                    }) {
                        versions.remove(0);
                    }
                }
                self.keys.retain(|_, versions| !versions.is_empty());
                OpResult::Done
            }
        };
        if self.changes.last().is_some_and(|record| record.mod_revision > self.revision) {
            self.revision += 1;
        }
        Ok(result)
    }

    fn check_put(&self, put: &Put) -> Result<(), Status> {
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(Status::LeaseNotFound);
        }
        let needs_existing = put.flags & (flag::KEEP_VALUE | flag::KEEP_LEASE) != 0;
        if needs_existing && self.get_at(&put.key, u64::MAX).is_none() {
            Err(Status::KeyNotFound)
        } else {
            Ok(())
        }
    }

    fn put(&mut self, put: &Put) -> OpResult {
        let old_record = self.get_at(&put.key, u64::MAX).cloned();
        let old_record_if_set = |flag| old_record.as_ref().filter(|_| put.flags & flag != 0);
        let value = old_record_if_set(flag::KEEP_VALUE)
            .map_or(put.value.clone(), |record| record.value.clone());
        let lease = old_record_if_set(flag::KEEP_LEASE).map_or(put.lease, |record| record.lease);
        let previous_record = self.write(&put.key, Some((&value, lease)));
        OpResult::Put(previous_record.filter(|_| put.flags & flag::PREV_KV != 0))
    }

    fn delete(&mut self, delete: &Delete) -> OpResult {
        let mut records = self.records_in(&delete.key, &delete.end, u64::MAX);
        for record in &records {
            self.write(&record.key, None);
        }
        let count = records.len() as u64;
        if delete.flags & flag::PREV_KV == 0 {
            records.clear();
        }
        OpResult::Deleted { count, records, is_complete: true }
    }

    pub fn check_revision(&self, revision: u64) -> Result<(), Status> {
        match revision {
            0 => Ok(()),
            _ if revision > self.revision => Err(Status::FutureRevision),
            _ if revision < self.compacted => Err(Status::Compacted),
            _ => Ok(()),
        }
    }

    /// Reads a range without a limit on the size of the reply.
    pub fn range(&self, range: &Range) -> OpResult {
        let revision = if range.revision == 0 { u64::MAX } else { range.revision };
        let mut records = self.records_in(&range.key, &range.end, revision);
        let count = records.len() as u64;
        let upper_limit = |max: u64| if max == 0 { u64::MAX } else { max };
        records.retain(|record| {
            (range.min_mod..=upper_limit(range.max_mod)).contains(&record.mod_revision)
        });
        records.retain(|record| {
            (range.min_create..=upper_limit(range.max_create)).contains(&record.create_revision)
        });
        match range.sort {
            Sort::Key => {}
            Sort::Version => records.sort_by_key(|record| record.version),
            Sort::Create => records.sort_by_key(|record| record.create_revision),
            Sort::Mod => records.sort_by_key(|record| record.mod_revision),
            Sort::Value => records.sort_by_key(|record| record.value.clone()),
        }
        if range.flags & flag::DESCEND != 0 {
            records.reverse();
        }
        if range.flags & flag::COUNT_ONLY != 0 {
            return OpResult::Range { count, records: vec![], more: false, is_complete: true };
        }
        let more = range.limit > 0 && records.len() > range.limit as usize;
        if more {
            records.truncate(range.limit as usize);
        }
        if range.flags & flag::KEYS_ONLY != 0 {
            for record in &mut records {
                Rc::make_mut(record).value.clear();
            }
        }
        OpResult::Range { count, records, more, is_complete: true }
    }

    fn evaluate_compare(&self, compare: &Compare) -> bool {
        let satisfies_operator = |order: std::cmp::Ordering| match compare.op {
            CompareOp::Equal => order.is_eq(),
            CompareOp::Greater => order.is_gt(),
            CompareOp::Less => order.is_lt(),
            CompareOp::NotEqual => order.is_ne(),
        };
        let matches_record = |record: Option<&Rc<ModelRecord>>| match &compare.target {
            Target::Version(n) => {
                satisfies_operator(record.map_or(0, |record| record.version).cmp(n))
            }
            Target::Create(n) => {
                satisfies_operator(record.map_or(0, |record| record.create_revision).cmp(n))
            }
            Target::Mod(n) => {
                satisfies_operator(record.map_or(0, |record| record.mod_revision).cmp(n))
            }
            Target::Lease(n) => satisfies_operator(record.map_or(0, |record| record.lease).cmp(n)),
            Target::Value(value) => {
                record.is_some_and(|record| satisfies_operator(record.value.cmp(value)))
            }
        };
        let records = self.records_in(&compare.key, &compare.end, u64::MAX);
        if records.is_empty() {
            matches_record(None)
        } else {
            records.iter().all(|record| matches_record(Some(record)))
        }
    }

    /// Chooses the branch of the node at `index` and of its nested nodes, and validates their
    /// steps. Uses the state before the transaction.
    fn choose_branches(
        &self,
        txn: &Txn,
        index: usize,
        branches: &mut Vec<(usize, bool)>,
    ) -> Result<(), Status> {
        let node = &txn.nodes[index];
        let succeeded = node.compares.iter().all(|compare| self.evaluate_compare(compare));
        branches.push((index, succeeded));
        for step in if succeeded { &node.then } else { &node.otherwise } {
            match step {
                Step::Put(put) => self.check_put(put)?,
                Step::Range(range) => self.check_revision(range.revision)?,
                Step::Delete(_) => {}
                Step::Node(next) => self.choose_branches(txn, *next as usize, branches)?,
            }
        }
        Ok(())
    }

    fn execute_node(&mut self, txn: &Txn, index: usize, branches: &[(usize, bool)]) -> OpResult {
        let succeeded = branches.contains(&(index, true));
        let node = &txn.nodes[index];
        let steps = if succeeded { &node.then } else { &node.otherwise };
        let results = steps.iter().map(|step| match step {
            Step::Put(put) => self.put(put),
            Step::Delete(delete) => self.delete(delete),
            Step::Range(range) => self.range(range),
            Step::Node(next) => self.execute_node(txn, *next as usize, branches),
        });
        OpResult::Txn(succeeded, results.collect())
    }
}

fn version_at(versions: &[Rc<ModelRecord>], revision: u64) -> Option<&Rc<ModelRecord>> {
    versions
        .iter()
        .rev()
        .find(|record| record.mod_revision <= revision)
        .filter(|record| record.version > 0)
}
