//! Converts each revision of this cluster into a request that creates the same revision on etcd.
//!
//! Many requests are in flight at once, and etcd may reorder them. Each request is therefore a
//! transaction whose compares hold only after the previous revision. A further compare on the
//! request's first key rejects duplicates.
//!
//! A read at the previous revision would be a simpler guard, but it would make the members of an
//! etcd 3.5 cluster diverge. Only the member that received the request executes the read, so only
//! that member would reject the transaction.

use std::ops::RangeInclusive;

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
/// The limits for joining revisions into one request: the number of revisions, the steps per
/// revision, and the total size. They are low because etcd logs and checks the whole request once
/// for each of its revisions.
const JOINED_REVISIONS_MAX: usize = 8;
const JOINED_STEPS_MAX: usize = 8;
const JOINED_BYTES_MAX: usize = 16 << 10;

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
                Step::Delete(delete) => drop(self.last_put.take_if(|put| put.key == delete.key)),
                _ => {}
            }
        }

        if let Some(Step::Delete(delete)) = steps.last() {
            let key = delete.key.clone();
            self.last_deletion = Some(KeyRevision { key, revision: deleted_create_revision });
        }
    }
}

/// The changes of one revision.
#[derive(Default)]
pub struct RevisionChanges {
    pub number: u64,
    steps: Vec<Step>,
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
    }

    /// The leases that must exist on etcd before this revision is replayed.
    pub fn leases(&self) -> impl Iterator<Item = u64> {
        self.steps
            .iter()
            .filter_map(|step| if let Step::Put(put) = step { Some(put.lease) } else { None })
    }

    /// Builds the request for this revision. Reads the previous revision's guards from
    /// `order_guards` and updates them for the next revision.
    pub fn into_request(self, view: &ReadView, order_guards: &mut OrderGuards) -> ReplayRequest {
        let RevisionChanges {
            number, mut steps, first_key, revoked_lease, has_duplicate_key, ..
        } = self;
        let (compares, required_revision) = order_guards.take_compares(number, first_key);
        order_guards.record(number, &steps, self.deleted_create_revision);

        let mut nodes = vec![Node { compares, ..Node::default() }];

        if has_duplicate_key {
            // etcd accepts a duplicate key only in separate nested transactions.
            steps = nest_steps(steps, 1, &mut nodes);
        } else if steps.len() > STEPS_PER_LEVEL {
            steps = merge_deletions(steps, view, number - 1);
        }
        while steps.len() > STEPS_PER_LEVEL {
            steps = nest_steps(steps, STEPS_PER_LEVEL, &mut nodes);
        }

        let is_small = nodes.len() == 1 && steps.len() <= JOINED_STEPS_MAX;
        nodes[0].then = steps;
        let ((path, request), required_revision) = match encode_request(&Op::Txn(Txn { nodes })) {
            // The deletions exceed etcd's limit on the size of a request, so revoke the keys' lease
            // instead. A revocation has no compares, so it must wait until etcd has confirmed the
            // previous revision.
            (_, bytes) if bytes.len() > BYTES_MAX && revoked_lease != 0 => {
                (encode_request(&Op::Revoke { lease: revoked_lease }), number - 1)
            }
            txn => (txn, required_revision),
        };
        ReplayRequest { revisions: number..=number, path, request, required_revision, is_small }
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
/// range contained no other key at `previous_revision`.
fn merge_deletions(steps: Vec<Step>, view: &ReadView, previous_revision: u64) -> Vec<Step> {
    let mut put_keys: Vec<&[u8]> = steps
        .iter()
        .filter_map(|step| if let Step::Put(put) = step { Some(&put.key[..]) } else { None })
        .collect();
    put_keys.sort_unstable();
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

        // Limit how many entries `count` may visit, because a range that contains other keys may be
        // huge.
        let mut visit_budget = 8 * run.len();
        let params = RangeParams { revision: previous_revision, ..RangeParams::default() };
        if !has_put
            && view.count((&key, &end), &params, &mut visit_budget) == (run.len() as u64, None)
        {
            merged_steps.push(Step::Delete(Delete { key, end, flags: 0 }));
        } else {
            let (first_half, second_half) = run.split_at(run.len() / 2);
            runs.extend([second_half, first_half]);
        }
    }
    merged_steps
}
