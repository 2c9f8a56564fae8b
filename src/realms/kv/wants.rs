//! Names the leaves of `KEYS` that a command or query needs, while some leaves are still on disk.

use std::ops::Bound;

use quorate_base::planted::{self, Bug};
use quorate_state::{Command, Wants};

use super::guarded::Guarded;
use super::ops::{self, ArchivedOp, ArchivedQuery, ArchivedRange, ArchivedStep, Query, Write};
use super::store::{ATTACHED, KEYS};
use super::{Kv, SLICE_DELETES, VISITS};

/// The most records that are named for the ranges of one command or query.
const RECORDS: usize = 2 * VISITS;

struct Wanting<'a> {
    kv: &'a Kv,
    wants: &'a mut Wants,
    /// Records that may still be named for ranges.
    left: usize,
    /// Only single keys were named so far.
    is_exact: bool,
}

impl Wanting<'_> {
    fn key(&mut self, key: &[u8]) {
        self.kv.store.tables[KEYS].want(key, self.wants);
    }

    /// Takes up to `records` from the budget.
    fn spend(&mut self, records: usize) -> usize {
        let granted = records.min(self.left);
        (self.left, self.is_exact) = (self.left - granted, false);
        granted
    }

    fn range(&mut self, key: &[u8], end: &[u8], records: usize) {
        if end.is_empty() {
            return self.key(key);
        }
        let (table, end, records) =
            (&self.kv.store.tables[KEYS], Some(end).filter(|end| *end != [0]), self.spend(records));
        table.want_range(key, end, records, self.wants);
        end.into_iter().for_each(|end| self.key(end)); // A count looks at both ends.
    }

    fn read(&mut self, range: &ArchivedRange) {
        let limit = range.limit.to_native() as usize;
        self.range(&range.key, &range.end, if limit == 0 { VISITS } else { VISITS.min(limit + 1) });
    }

    fn lease(&mut self, lease: u64) {
        let (start, kv) = (lease.to_be_bytes(), self.kv);
        let attached = kv.store.tables[ATTACHED].ascend(Bound::Included(&start));
        for (key, _) in
            attached.take_while(|(key, _)| key.starts_with(&start)).take(self.spend(SLICE_DELETES))
        {
            self.key(&key.to_vec()[start.len()..]);
        }
    }

    /// The deleted keys among the next changes that compaction frees.
    fn freed(&mut self, changes: usize) {
        let kv = self.kv;
        if kv.freeing {
            let next = kv.store.changes(kv.store.freed).take(self.spend(changes));
            next.filter(|(_, change)| change.deletion).for_each(|(_, change)| self.key(change.key));
        }
    }

    fn op(&mut self, op: &ArchivedOp) {
        match op {
            ArchivedOp::Put(put) => self.key(&put.key),
            ArchivedOp::Delete(delete) => self.range(&delete.key, &delete.end, VISITS),
            ArchivedOp::Revoke { lease } => self.lease(lease.to_native()),
            ArchivedOp::Grant(_) => {}
            ArchivedOp::Compact { .. } => self.is_exact = false,
            ArchivedOp::Txn(txn) => {
                for node in txn.nodes.iter() {
                    node.compares.iter().for_each(|compare| self.range(&compare.key, &compare.end, VISITS));
                    let otherwise = node.otherwise.iter().filter(|_| !planted::is(Bug::WantThenOnly));
                    for step in node.then.iter().chain(otherwise) {
                        match step {
                            ArchivedStep::Put(put) => self.key(&put.key),
                            ArchivedStep::Delete(delete) => self.range(&delete.key, &delete.end, VISITS),
                            ArchivedStep::Range(range) => self.read(range),
                            ArchivedStep::Node(_) => {}
                        }
                    }
                }
            }
        }
    }
}

impl Kv {
    pub(super) fn want_command(&self, command: &Command<'_>, wants: &mut Wants) -> bool {
        // A permission check may look at the keys of a lease.
        let mut wanting = Wanting { kv: self, wants, left: RECORDS, is_exact: !self.auth.is_on() };
        let payload = command.payload;
        match command.envelope.kind {
            ops::WRITE => {
                Write::open(payload).iter().flat_map(|write| write.ops.iter()).for_each(|op| wanting.op(op))
            }
            ops::UPDATE => Guarded::open(payload).into_iter().for_each(|update| wanting.key(update.put.key)),
            ops::EXPIRE => {
                payload.first_chunk().into_iter().for_each(|lease| wanting.lease(u64::from_le_bytes(*lease)))
            }
            ops::SLICE => wanting.freed(RECORDS),
            _ => return wanting.is_exact,
        }
        wanting.freed(2); // Every write frees a little.
        wanting.is_exact
    }

    pub(super) fn want_query(&self, query: &[u8], wants: &mut Wants) {
        let mut wanting = Wanting { kv: self, wants, left: RECORDS, is_exact: false };
        match Query::open(query.strip_prefix(&[ops::PICTURE]).unwrap_or(query)) {
            Some(ArchivedQuery::Range(range)) => wanting.read(range),
            Some(ArchivedQuery::Lease { lease, keys: true, .. }) => wanting.lease(lease.to_native()),
            // The newest version of a key is in the table, and not in the trail.
            Some(ArchivedQuery::History(history)) if history.revision > 0 => {
                let first =
                    self.store.first_of(history.revision.to_native()) + u64::from(history.sub.to_native());
                let changes = self.store.changes(first).take(VISITS).map(|(_, change)| change.key);
                changes
                    .filter(|key| ops::within(key, &history.key, &history.end))
                    .for_each(|key| wanting.key(key));
            }
            _ => {}
        }
    }
}
