//! Names the leaves of `KEYS` that a command or query needs, while some leaves are still on disk.

use std::ops::Bound;

use quorate_base::planted::{self, Bug};
use quorate_state::table::{Prefetch, Span};
use quorate_state::{Command, Wants};

use super::guarded::Guarded;
use super::lease::attached;
use super::limits::records_in;
use super::ops::{
    self, ArchivedOp, ArchivedQuery, ArchivedRange, ArchivedSort, ArchivedStep, Query, TXN_STEPS_MAX, Write,
    flag,
};
use super::rights::Leases;
use super::run::Item;
use super::source::{MOVE, Move};
use super::store::{ATTACHED, KEYS};
use super::{Kv, SLICE_DELETES, VISITS, follow, part};

/// The most records that are named for the ranges of one turn: those of a transaction's compares, and those of its steps.
const RECORDS: usize = 2 * VISITS + TXN_STEPS_MAX;

struct Wanting<'a> {
    kv: &'a Kv,
    leaves: Prefetch<'a>,
    /// Records that may still be named for ranges.
    left: usize,
    /// Only single keys were named so far.
    is_exact: bool,
}

impl Wanting<'_> {
    fn key(&mut self, key: &[u8]) {
        self.leaves.key(key);
    }

    /// Takes up to `records` from the budget.
    fn spend(&mut self, records: usize) -> usize {
        let granted = records.min(self.left);
        (self.left, self.is_exact) = (self.left - granted, false);
        granted
    }

    fn range(&mut self, (from, end): (&[u8], &[u8]), back: bool, records: usize) {
        if end.is_empty() {
            return self.key(from);
        }
        let (span, granted) =
            (Span { from, end: Some(end).filter(|end| *end != [0]), back }, self.spend(records));
        self.left += granted.saturating_sub(self.leaves.range(span, granted));
        span.end.into_iter().chain([from]).for_each(|key| self.key(key)); // A count looks at both ends.
    }

    /// `next`: the key at which a read in a transaction continues.
    fn read(&mut self, range: &ArchivedRange, next: Option<&[u8]>) {
        if range.end.is_empty() {
            return self.key(&range.key);
        }
        let (limit, by_key) = (range.limit.to_native() as usize, range.sort == ArchivedSort::Key);
        let back = by_key && range.flags.to_native() & flag::DESCEND != 0;
        // The scan passes over deleted keys, over those that a filter drops, and over those that are newer than its revision.
        let skips = records_in(&self.kv.store.deleted, (&range.key, &range.end)) as usize;
        let is_limited = limit > 0 && by_key && !range.filters() && range.revision == 0;
        let records = if is_limited { VISITS.min(limit + 1 + skips) } else { VISITS };
        self.range(part(&range.key, &range.end, back, next), back, records);
    }

    fn step(&mut self, step: &ArchivedStep, next: Option<&[u8]>) {
        match step {
            ArchivedStep::Put(put) => self.key(&put.key),
            ArchivedStep::Delete(delete) => {
                self.range(part(&delete.key, &delete.end, false, next), false, VISITS)
            }
            ArchivedStep::Range(range) => self.read(range, next),
            ArchivedStep::Node(_) => {}
        }
    }

    /// So many keys of a lease, from the key `from` on.
    fn lease(&mut self, lease: u64, from: &[u8], keys: usize) {
        let (start, first, kv) = (lease.to_be_bytes(), attached(lease, from), self.kv);
        let all = kv.store.tables[ATTACHED].ascend(Bound::Included(&first));
        for (key, _) in all.take_while(|(key, _)| key.starts_with(&start)).take(self.spend(keys)) {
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

    fn op(&mut self, user: u32, op: &ArchivedOp, next: Option<&[u8]>) {
        // A denied operation reads nothing, so it must not make the log wait for the disk.
        if self.leaves.is_full() || self.kv.may(user, op, &mut Leases::default(), &mut 1).is_err() {
            return;
        }
        match op {
            ArchivedOp::Put(put) => self.key(&put.key),
            ArchivedOp::Delete(delete) => {
                self.range(part(&delete.key, &delete.end, false, next), false, VISITS)
            }
            ArchivedOp::Revoke { lease } => self.lease(lease.to_native(), &[], SLICE_DELETES),
            ArchivedOp::Grant(_) => {}
            ArchivedOp::Compact { .. } => self.is_exact = false,
            ArchivedOp::Txn(txn) => {
                for node in txn.nodes.iter() {
                    for compare in node.compares.iter() {
                        self.range((&compare.key, &compare.end), false, VISITS + TXN_STEPS_MAX);
                    }
                    let otherwise = node.otherwise.iter().filter(|_| !planted::is(Bug::WantThenOnly));
                    node.then.iter().chain(otherwise).for_each(|step| self.step(step, None));
                }
            }
        }
    }

    /// The next turn of a write. A write that comes later in the log gets too little named while another one is under way.
    /// That only weakens the look-ahead, because each write is asked again before its own turn.
    fn write(&mut self, user: u32, all: &[ArchivedOp]) {
        let run = self.kv.run.as_ref();
        let mut rest = all.iter().skip(run.map_or(0, |run| run.op));
        let (items, mut next) = run.map_or((&[][..], None), |run| run.rest());
        match rest.next() {
            Some(ArchivedOp::Txn(txn)) if !items.is_empty() => {
                for item in items {
                    if let Item::Step { node, then, at } = *item
                        && let Some(node) = txn.nodes.get(node)
                        && let Some(step) = (if then { &node.then } else { &node.otherwise }).get(at)
                    {
                        self.step(step, next.take());
                    }
                }
            }
            Some(op) => self.op(user, op, next),
            None => {}
        }
        rest.for_each(|op| self.op(user, op, None));
    }
}

impl Kv {
    /// The records that a query for a range may visit. They are fewer if they are large, because all must fit in memory at once.
    pub(super) fn visits_of(&self, range: &ArchivedRange) -> usize {
        if range.end.is_empty() || range.sort != ArchivedSort::Key {
            return VISITS;
        }
        let (limit, back) = (range.limit.to_native() as usize, range.flags.to_native() & flag::DESCEND != 0);
        let records = if limit > 0 && !range.filters() { VISITS.min(limit + 1) } else { VISITS };
        let span = Span { from: &range.key, end: Some(&range.end[..]).filter(|end| *end != [0]), back };
        self.store.tables[KEYS].affordable(span, records).map_or(VISITS, |most| most.min(VISITS))
    }

    pub(super) fn want_command(&self, command: &Command<'_>, wants: &mut Wants) -> bool {
        // A permission check may look at the keys of a lease.
        let mut wanting = Wanting {
            kv: self,
            leaves: self.store.tables[KEYS].prefetch(wants),
            left: RECORDS,
            is_exact: !self.auth.is_on(),
        };
        let (payload, user) = (command.payload, command.envelope.principal);
        match command.envelope.kind {
            ops::WRITE => Write::open(payload).into_iter().for_each(|write| wanting.write(user, &write.ops)),
            ops::UPDATE => Guarded::open(payload).into_iter().for_each(|update| wanting.key(update.put.key)),
            ops::EXPIRE => payload
                .first_chunk()
                .into_iter()
                .for_each(|lease| wanting.lease(u64::from_le_bytes(*lease), &[], SLICE_DELETES)),
            ops::SLICE => wanting.freed(2 * VISITS),
            MOVE => {
                match Move::decode(payload).map(|(_, command)| command) {
                    Some(Move::Load { changes } | Move::Follow { changes, .. }) => {
                        follow::changes(&changes)
                            .iter()
                            .flatten()
                            .for_each(|past| wanting.key(past.record.key));
                    }
                    Some(Move::Clear) => wanting.range((&[0], &[0]), false, SLICE_DELETES),
                    _ => {}
                }
                return false;
            }
            _ => return wanting.is_exact,
        }
        wanting.freed(2); // Every write frees a little.
        wanting.is_exact && !wanting.leaves.is_full()
    }

    /// Returns true for a read of a single key.
    pub(super) fn want_query(&self, query: &[u8], wants: &mut Wants) -> bool {
        let mut wanting = Wanting {
            kv: self,
            leaves: self.store.tables[KEYS].prefetch(wants),
            left: RECORDS,
            is_exact: false,
        };
        match Query::open(ops::strip_picture(query).unwrap_or(query)) {
            Some(ArchivedQuery::Range(range)) => {
                wanting.left = self.visits_of(range);
                wanting.read(range, None);
                return range.end.is_empty() && ops::strip_picture(query).is_none();
            }
            Some(ArchivedQuery::Lease { lease, keys: true, from }) => {
                wanting.lease(lease.to_native(), from, VISITS)
            }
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
        false
    }
}
