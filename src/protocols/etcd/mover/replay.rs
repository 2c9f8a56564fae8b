//! Converts each revision of this cluster into a request that creates the same revision on etcd.
//!
//! Many requests are in flight at once, and etcd may reorder them. Each request is therefore a
//! transaction whose compares hold only after the previous revision. A further compare on the
//! request's first key rejects duplicates.
//!
//! A read at the previous revision would be a simpler guard, but it would make the members of an
//! etcd 3.5 cluster diverge. Only the member that received the request executes the read, so only
//! that member would reject the transaction.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use quorate_api::Meter;
use quorate_codecs::etcd::{RequestOp, TxnRequest};
use quorate_codecs::protobuf::{put_field, put_message};
use quorate_kv::ops::{Compare, CompareOp, Delete, Node, Op, Put, RangeParams, Step, Target, Txn};
use quorate_kv::{KeyChange, ReadView};

use crate::mover::translate::encode_request;

/// The maximum number of steps at each nesting level of a transaction. etcd's default limit of 128
/// operations applies to the sum over all levels.
const STEPS_PER_LEVEL: usize = 30;
/// etcd's default limit on the size of a request, minus a safety margin.
const BYTES_MAX: usize = (3 << 19) - (1 << 10);
/// The memory for the steps of one revision. One small request can delete any number of keys.
const STEP_BYTES_MAX: usize = 8 << 20;
/// The limits for joining revisions into one request: the number of revisions, the steps per
/// revision, and the total size. They are low because etcd logs and checks the whole request once
/// for each of its revisions.
const JOINED_REVISIONS_MAX: usize = 8;
const JOINED_STEPS_MAX: usize = 8;
const JOINED_BYTES_MAX: usize = 16 << 10;
/// The number of records that one step of a count visits.
const STEP_RECORDS: usize = 256;

#[derive(Clone, Default)]
struct KeyRevision {
    key: Vec<u8>,
    revision: u64,
}

/// States of keys that prove that etcd has reached the last converted revision. The next request
/// has a compare for each of them.
#[derive(Default)]
pub struct OrderGuards {
    /// The key and revision of the last put, unless the key has been deleted since. A compare
    /// against it fails at every earlier revision.
    last_put: Option<KeyRevision>,
    /// The deleted key and its create revision, if the last change was a deletion. A compare for
    /// the key's absence also succeeds before the key was created.
    last_deletion: Option<KeyRevision>,
}

impl OrderGuards {
    /// Returns the compares for revision `number`, and its `ReplayRequest::required_revision`.
    fn take_compares(&mut self, number: u64, first_key: KeyRevision) -> (Vec<Compare>, u64) {
        let put_revision = self.last_put.as_ref().map_or(0, |put| put.revision);
        let deletion = self.last_deletion.take().filter(|_| put_revision + 1 < number);
        // The compare for a deleted key also succeeds before that key was created. So wait until
        // etcd has confirmed the creation, unless the compare for the last put already implies it.
        let create_revision = deletion.as_ref().map_or(0, |deletion| deletion.revision);
        let required_revision = if create_revision > put_revision { create_revision } else { 0 };

        let deletion_guard = deletion.map(|deletion| KeyRevision { revision: 0, ..deletion });
        let guards = [self.last_put.clone(), deletion_guard, Some(first_key)];
        let op = CompareOp::Equal;
        let to_compare = |KeyRevision { key, revision }| Compare {
            key,
            end: Vec::new(),
            op,
            target: Target::Mod(revision),
        };
        (guards.into_iter().flatten().map(to_compare).collect(), required_revision)
    }

    /// Updates the guards with the steps of revision `number`.
    fn record(&mut self, number: u64, steps: &[Step], deleted_create_revision: u64) {
        for step in steps {
            match step {
                Step::Put(put) => {
                    self.last_put = Some(KeyRevision { key: put.key.clone(), revision: number })
                }
                Step::Delete(delete) => {
                    drop(self.last_put.take_if(|put| is_deleted_by(&put.key, delete)))
                }
                _ => {}
            }
        }

        if let Some(Step::Delete(delete)) = steps.last() {
            let key = delete.key.clone();
            self.last_deletion = Some(KeyRevision { key, revision: deleted_create_revision });
        }
    }
}

fn is_deleted_by(key: &[u8], delete: &Delete) -> bool {
    key == delete.key || (&delete.key[..]..&delete.end[..]).contains(&key)
}

fn step_bytes(step: &Step) -> usize {
    let heap_bytes = match step {
        Step::Put(put) => put.key.len() + put.value.len(),
        Step::Delete(delete) => delete.key.len() + delete.end.len(),
        _ => 0,
    };
    size_of::<Step>() + heap_bytes
}

/// The changes of one revision.
#[derive(Default)]
pub struct RevisionChanges {
    pub number: u64,
    steps: Vec<Step>,
    /// The number of leading steps that `shrink` has merged, and the memory of the others.
    merged_count: usize,
    unmerged_bytes: usize,
    /// Whether `shrink` has dropped steps, because no transaction could hold them.
    is_oversized: bool,
    /// The first key that this revision changes, and that key's previous mod revision.
    first_key: KeyRevision,
    /// The create revision of the key that was deleted last.
    deleted_create_revision: u64,
    /// The lease of the deleted keys if the revision only deletes keys of one lease, and 0
    /// otherwise.
    revoked_lease: u64,
    /// Whether the revision deletes a key that it also puts.
    has_duplicate_key: bool,
}

/// A request that replays one or more consecutive revisions on etcd.
pub struct ReplayRequest {
    /// The revisions that the request covers. Each execution creates the next revision, so the
    /// request is sent once per revision.
    pub revisions: RangeInclusive<u64>,
    pub path: &'static str,
    pub request: Vec<u8>,
    /// The revision that etcd must have confirmed before the request is sent, or 0. It is set only
    /// if the compares alone would let the request take effect too early.
    pub required_revision: u64,
    /// Whether the request has few steps and no nested transactions, so that it may be joined with
    /// others.
    is_small: bool,
}

impl ReplayRequest {
    /// A request for as many small puts as can be joined. Its compares never hold.
    pub fn probe() -> ReplayRequest {
        let single = |number| {
            let key = crate::mover::source::PROBE_KEY.to_vec();
            let compare = Compare {
                key: key.clone(),
                end: Vec::new(),
                op: CompareOp::Equal,
                target: Target::Mod(1),
            };
            let then = vec![Step::Put(Put { key, value: vec![0; 256], lease: 0, flags: 0 })];
            let nodes = vec![Node { compares: vec![compare; 2], then, ..Node::default() }];
            let (path, request) = encode_request(&Op::Txn(Txn { nodes }));
            ReplayRequest {
                revisions: number..=number,
                path,
                request,
                required_revision: 0,
                is_small: true,
            }
        };
        let mut probe = single(1);
        while probe.try_join(&single(probe.revisions.end() + 1), 0) {}
        probe
    }

    /// Merges `next` into this request, and returns false if that is not possible. The merged
    /// transaction tries the newest revision first and nests the earlier revisions in its else
    /// branch, so each copy of it creates whichever revision is next. `replicated_revision` is the
    /// last revision that etcd has confirmed.
    pub fn try_join(&mut self, next: &ReplayRequest, replicated_revision: u64) -> bool {
        let is_within_limits = self.revisions.clone().count() < JOINED_REVISIONS_MAX
            && self.request.len() + next.request.len() <= JOINED_BYTES_MAX;
        let can_join = is_within_limits
            && self.is_small
            && next.is_small
            && next.required_revision <= replicated_revision.max(self.required_revision);
        if can_join {
            let earlier_request = std::mem::replace(&mut self.request, next.request.clone());
            put_message(&mut self.request, TxnRequest::FAILURE, |out| {
                put_field(out, RequestOp::TXN, &earlier_request)
            });
            self.revisions = *self.revisions.start()..=*next.revisions.end();
        }
        can_join
    }
}

impl RevisionChanges {
    pub fn add(&mut self, change: &KeyChange<'_>) {
        let (mod_revision, create_revision, lease) = change
            .previous
            .map_or((0, 0, 0), |old| (old.mod_revision, old.create_revision, old.lease));
        let key = change.record.key.to_vec();
        let lease = if change.is_deletion { lease } else { 0 };
        if self.steps.is_empty() {
            self.number = change.revision.0;
            self.first_key = KeyRevision { key: key.clone(), revision: mod_revision };
            self.revoked_lease = lease;
        } else if self.revoked_lease != lease {
            self.revoked_lease = 0;
        }
        self.deleted_create_revision = create_revision;
        self.has_duplicate_key |= mod_revision == self.number;
        self.steps.push(match change.is_deletion {
            true => Step::Delete(Delete { key, ..Delete::default() }),
            false => Step::Put(Put {
                key,
                value: change.record.value.to_vec(),
                lease: change.record.lease,
                flags: 0,
            }),
        });
        self.unmerged_bytes += self.steps.last().map_or(0, step_bytes);
    }

    /// Bounds the memory of a large revision whose changes are still being added.
    pub fn shrink(&mut self, view: &ReadView, order_guards: &OrderGuards, meter: &Meter) {
        if self.unmerged_bytes <= STEP_BYTES_MAX {
            return;
        }

        // The guards for the next revision need the last step unmerged.
        let last_step = self.steps.pop();
        if !self.has_duplicate_key && !self.is_oversized {
            let unmerged_steps = self.steps.split_off(self.merged_count);
            let merged = merge_deletions(&self.steps, unmerged_steps, view, self.number - 1, meter);
            self.steps.extend(merged);
        }

        self.is_oversized |= self.steps.iter().map(step_bytes).sum::<usize>() > STEP_BYTES_MAX;
        if self.is_oversized {
            let last_put = order_guards.last_put.as_ref();
            self.steps.retain(|step| match (step, last_put) {
                (Step::Delete(delete), Some(put)) => is_deleted_by(&put.key, delete),
                _ => false,
            });
        }

        self.merged_count = self.steps.len();
        self.unmerged_bytes = 0;
        self.steps.extend(last_step);
    }

    /// The leases that must exist on etcd before this revision is replayed.
    pub fn leases(&self) -> impl Iterator<Item = u64> {
        self.steps
            .iter()
            .filter_map(|step| if let Step::Put(put) = step { Some(put.lease) } else { None })
    }

    /// Builds the request for this revision. Reads the previous revision's guards from
    /// `order_guards` and updates them for the next revision. Returns `None` if `shrink` has
    /// dropped steps that the request needs.
    pub fn into_request(
        self,
        view: &ReadView,
        order_guards: &mut OrderGuards,
        meter: &Meter,
    ) -> Option<ReplayRequest> {
        if self.is_oversized && self.revoked_lease == 0 {
            return None;
        }

        let RevisionChanges {
            number, mut steps, first_key, revoked_lease, has_duplicate_key, ..
        } = self;
        let (compares, required_revision) = order_guards.take_compares(number, first_key);
        order_guards.record(number, &steps, self.deleted_create_revision);

        let mut nodes = vec![Node { compares, ..Node::default() }];

        if !has_duplicate_key && steps.len() > STEPS_PER_LEVEL {
            let unmerged_steps = steps.split_off(self.merged_count);
            let merged = merge_deletions(&steps, unmerged_steps, view, number - 1, meter);
            steps.extend(merged);
        }
        if self.merged_count > 0 {
            steps = spare_new_keys(&steps, view, number - 1, meter);
        }
        if steps.len() > 1 {
            steps = restore_unbounded_deletions(steps, view, number - 1, meter);
        }

        if has_duplicate_key {
            // etcd accepts a duplicate key only in separate nested transactions.
            steps = nest_steps(steps, 1, &mut nodes);
        }
        while steps.len() > STEPS_PER_LEVEL {
            steps = nest_steps(steps, STEPS_PER_LEVEL, &mut nodes);
        }

        let is_small = !self.is_oversized && nodes.len() == 1 && steps.len() <= JOINED_STEPS_MAX;
        nodes[0].then = steps;
        let ((path, request), required_revision) = match encode_request(&Op::Txn(Txn { nodes })) {
            // The deletions exceed etcd's limit on the size of a request, so revoke the keys' lease
            // instead. A revocation has no compares, so it must wait until etcd has confirmed the
            // previous revision.
            (_, bytes) if (self.is_oversized || bytes.len() > BYTES_MAX) && revoked_lease != 0 => {
                (encode_request(&Op::Revoke { lease: revoked_lease }), number - 1)
            }
            txn => (txn, required_revision),
        };
        let revisions = number..=number;
        Some(ReplayRequest { revisions, path, request, required_revision, is_small })
    }
}

/// Wraps each group of `width` steps in a nested transaction, which it appends to `nodes`. Returns
/// one step for each group.
fn nest_steps(steps: Vec<Step>, width: usize, nodes: &mut Vec<Node>) -> Vec<Step> {
    let mut rest = steps.into_iter().peekable();
    let mut groups = Vec::new();
    while rest.peek().is_some() {
        groups.push(Step::Node(nodes.len() as u32));
        nodes.push(Node { then: rest.by_ref().take(width).collect(), ..Node::default() });
    }
    groups
}

/// Replaces each long run of deletions in ascending key order with one range deletion, if that
/// range contained no other key at `previous_revision`, and no step has put a key into it.
/// `earlier_steps` belong to the same revision.
fn merge_deletions(
    earlier_steps: &[Step],
    steps: Vec<Step>,
    view: &ReadView,
    previous_revision: u64,
    meter: &Meter,
) -> Vec<Step> {
    let put_keys = sorted_put_keys(earlier_steps.iter().chain(&steps));
    let deleted_key =
        |step: &Step| if let Step::Delete(delete) = step { Some(delete.key.clone()) } else { None };
    let is_ascending =
        |a: &Step, b: &Step| matches!((a, b), (Step::Delete(a), Step::Delete(b)) if a.key < b.key);

    // A stack of the runs still to be examined. A run that does not form one range is split in
    // half.
    let mut runs: Vec<&[Step]> = steps.chunk_by(is_ascending).rev().collect();
    let mut merged_steps = Vec::new();
    while let Some(run) = runs.pop() {
        let (Some(key), Some(last_key), true) =
            (deleted_key(&run[0]), deleted_key(&run[run.len() - 1]), run.len() > STEPS_PER_LEVEL)
        else {
            merged_steps.extend_from_slice(run);
            continue;
        };

        let end = [&last_key[..], &[0]].concat();
        let has_put = put_keys
            .get(put_keys.partition_point(|put| **put < *key))
            .is_some_and(|put| **put < *end);

        if !has_put && has_key_count(view, (&key, &end), previous_revision, run.len(), meter) {
            merged_steps.push(Step::Delete(Delete { key, end, flags: 0 }));
        } else {
            let (first_half, second_half) = run.split_at(run.len() / 2);
            runs.extend([second_half, first_half]);
        }
    }
    merged_steps
}

fn sorted_put_keys<'a>(steps: impl Iterator<Item = &'a Step>) -> Vec<&'a [u8]> {
    let mut keys: Vec<&[u8]> = steps
        .filter_map(|step| if let Step::Put(put) = step { Some(&put.key[..]) } else { None })
        .collect();
    keys.sort_unstable();
    keys
}

/// Splits each merged deletion around the keys that the revision creates within its range. `shrink`
/// merges before it has seen the later puts, and etcd rejects a put into a deleted range.
fn spare_new_keys(
    steps: &[Step],
    view: &ReadView,
    previous_revision: u64,
    meter: &Meter,
) -> Vec<Step> {
    let mut new_keys = sorted_put_keys(steps.iter());
    new_keys.retain(|key| was_absent(view, key, previous_revision, meter));

    let mut result = Vec::new();
    for step in steps {
        match step {
            Step::Delete(delete) if !delete.end.is_empty() => {
                result.extend(split_deletion(delete, &new_keys).into_iter().map(Step::Delete));
            }
            _ => result.push(step.clone()),
        }
    }
    result
}

/// The parts of a range deletion that lie between `spared_keys`, which must be sorted.
fn split_deletion(delete: &Delete, spared_keys: &[&[u8]]) -> Vec<Delete> {
    let first = spared_keys.partition_point(|key| **key < *delete.key);
    let inner_keys = spared_keys[first..].iter().copied().take_while(|key| **key < *delete.end);

    let mut parts = Vec::new();
    let mut from = delete.key.clone();
    for key in inner_keys {
        parts.push(Delete { key: from, end: key.to_vec(), flags: 0 });
        from = [key, &[0]].concat();
    }
    parts.push(Delete { key: from, end: delete.end.clone(), flags: 0 });

    parts.retain(|part| part.key < part.end);
    parts
}

/// Removes the upper bound of each deletion from the first key on that a later step puts again.
///
/// etcd accepts a put after a deletion of its key only if that deletion has no upper bound. So the
/// client's deletion had none, and has removed all greater keys, too.
fn restore_unbounded_deletions(
    steps: Vec<Step>,
    view: &ReadView,
    previous_revision: u64,
    meter: &Meter,
) -> Vec<Step> {
    let mut later_puts = BTreeSet::<Vec<u8>>::new();
    let mut result = Vec::new();
    for step in steps.into_iter().rev() {
        if let Step::Put(put) = &step {
            later_puts.insert(put.key.clone());
        }
        let Step::Delete(delete) = step else {
            result.push(step);
            continue;
        };

        // A merged deletion may cover a key that did not exist.
        let was_deleted = |key: &Vec<u8>| {
            let end = [&key[..], &[0]].concat();
            is_deleted_by(key, &delete)
                && (delete.end.is_empty()
                    || has_key_count(view, (&key[..], &end[..]), previous_revision, 1, meter))
        };
        let next_put = later_puts.range(delete.key.clone()..).next();
        let Some(key) = next_put.cloned().filter(was_deleted) else {
            result.push(Step::Delete(delete));
            continue;
        };

        result.push(Step::Delete(Delete { key: key.clone(), end: vec![0], flags: 0 }));
        if delete.key < key {
            result.push(Step::Delete(Delete { end: key, ..delete }));
        }
    }

    result.reverse();
    result
}

/// The answer is also false if the key is unreadable.
fn was_absent(view: &ReadView, key: &[u8], revision: u64, meter: &Meter) -> bool {
    let params = RangeParams { revision, ..RangeParams::default() };
    let end = [key, &[0]].concat();
    matches!(view.count((key, &end), &params, STEP_RECORDS, meter), Ok((0, None)))
}

/// Whether a range had exactly `key_count` keys at `revision`. A range that contains other keys may
/// be huge, so the answer is also false if the count takes too long, or if the range is unreadable.
fn has_key_count(
    view: &ReadView,
    (key, end): (&[u8], &[u8]),
    revision: u64,
    key_count: usize,
    meter: &Meter,
) -> bool {
    let params = RangeParams { revision, ..RangeParams::default() };

    let mut from = key.to_vec();
    let mut total = 0;
    for _ in 0..key_count.div_ceil(8) {
        let Ok((count, next_key)) = view.count((&from, end), &params, STEP_RECORDS, meter) else {
            return false;
        };

        total += count as usize;
        match next_key {
            Some(next_key) if total <= key_count => from = next_key,
            _ => return total == key_count,
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use quorate_codecs::protobuf::{bytes_field, repeated_field};
    use quorate_kv::KvImporter;
    use quorate_kv::ops::Record;

    use super::*;

    #[test]
    fn a_huge_deletion_is_merged_while_it_is_collected() {
        let meter = Meter::unlimited();
        let key_of = |index: u32| [&index.to_be_bytes()[..], &[0; 15_000]].concat();
        let mut importer = KvImporter::default();
        for index in 0..1_200 {
            let key = key_of(index);
            let record = Record {
                mod_revision: 2,
                create_revision: 2,
                version: 1,
                ..Record::from_key(&key)
            };
            importer.add_change(&KeyChange::new((2, index), record), &meter).unwrap();
        }
        let view = importer.finish(2, 0, &meter).read_view();

        let last_put = Some(KeyRevision { key: key_of(7), revision: 2 });
        let mut guards = OrderGuards { last_put, last_deletion: None };
        let mut revision = RevisionChanges::default();
        for index in 0..1_200 {
            let key = key_of(index);
            let deletion = Record { mod_revision: 3, ..Record::from_key(&key) };
            revision.add(&KeyChange::new((3, index), deletion));
            revision.shrink(&view, &guards, &meter);
            assert!(revision.steps.iter().map(step_bytes).sum::<usize>() < 9 << 20);
        }

        let replay = revision.into_request(&view, &mut guards, &meter).unwrap();
        assert!(replay.request.len() < 200_000 && guards.last_put.is_none());
    }

    /// A view with 100 keys at revision 2, and the steps that delete them.
    fn view_and_deletions() -> (Arc<ReadView>, Vec<Step>) {
        let meter = Meter::unlimited();
        let mut importer = KvImporter::default();
        let mut steps = Vec::new();
        for index in 0..100u8 {
            let key = vec![b'k', index];
            let record = Record {
                mod_revision: 2,
                create_revision: 2,
                version: 1,
                ..Record::from_key(&key)
            };
            importer.add_change(&KeyChange::new((2, u32::from(index)), record), &meter).unwrap();
            steps.push(Step::Delete(Delete { key, ..Delete::default() }));
        }
        (importer.finish(2, 0, &meter).read_view(), steps)
    }

    #[test]
    fn a_merged_deletion_spares_a_key_that_a_later_part_puts() {
        let meter = Meter::unlimited();
        let (view, steps) = view_and_deletions();
        let steps = merge_deletions(&[], steps, &view, 2, &meter);
        assert_eq!(steps.len(), 1);

        let first_key = KeyRevision { key: vec![b'k', 0], revision: 2 };
        let mut revision =
            RevisionChanges { number: 3, steps, merged_count: 1, first_key, ..Default::default() };
        let new_key = [b'k', 10, 1];
        let record = Record {
            mod_revision: 3,
            create_revision: 3,
            version: 1,
            ..Record::from_key(&new_key)
        };
        revision.add(&KeyChange::new((3, 100), record));

        let replay = revision.into_request(&view, &mut OrderGuards::default(), &meter).unwrap();
        let ranges: Vec<(&[u8], &[u8])> = repeated_field(&replay.request, TxnRequest::SUCCESS)
            .flat_map(|op| repeated_field(op, RequestOp::DELETE_RANGE))
            .map(|delete| (bytes_field(delete, 1), bytes_field(delete, 2)))
            .collect();
        let expected: [(&[u8], &[u8]); 2] =
            [(&[b'k', 0], &new_key), (&[b'k', 10, 1, 0], &[b'k', 99, 0])];
        assert_eq!(ranges, expected);
    }

    #[test]
    fn a_key_that_is_put_again_is_deleted_without_an_upper_bound() {
        let meter = Meter::unlimited();
        let (view, steps) = view_and_deletions();
        let key = vec![b'k', 10];
        let put = Step::Put(Put { key: key.clone(), ..Put::default() });

        for merged_count in [0, 1] {
            let mut steps = match merged_count {
                0 => steps[..20].to_vec(),
                _ => merge_deletions(&[], steps.clone(), &view, 2, &meter),
            };
            steps.push(put.clone());

            let first_key = KeyRevision { key: vec![b'k', 0], revision: 2 };
            let revision =
                RevisionChanges { number: 3, steps, merged_count, first_key, ..Default::default() };
            let replay = revision.into_request(&view, &mut OrderGuards::default(), &meter).unwrap();

            let ends: Vec<&[u8]> = repeated_field(&replay.request, TxnRequest::SUCCESS)
                .flat_map(|op| repeated_field(op, RequestOp::DELETE_RANGE))
                .filter(|delete| bytes_field(delete, 1) == key)
                .map(|delete| bytes_field(delete, 2))
                .collect();
            assert_eq!(ends, [[0]]);
        }
    }

    #[test]
    fn a_merged_deletion_spares_a_key_that_an_earlier_part_has_put() {
        let meter = Meter::unlimited();
        let (view, steps) = view_and_deletions();

        let new_key = vec![b'k', 10, 1];
        let put = Step::Put(Put { key: new_key.clone(), ..Put::default() });
        let merged = merge_deletions(&[put], steps, &view, 2, &meter);

        let deletes_new_key =
            |step: &Step| matches!(step, Step::Delete(delete) if is_deleted_by(&new_key, delete));
        assert!(merged.len() < 100 && !merged.iter().any(deletes_new_key));
    }
}
