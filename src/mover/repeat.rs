//! Turns one revision of this cluster into one request for etcd, which creates the same revision there.
//!
//! Many requests are under way at once, and etcd may reorder them. Each is therefore a transaction whose compares hold only after
//! its predecessor. Another compare, on its own first key, stops a request that comes twice.
//!
//! A read at the previous revision would be a simpler guard, but it splits an etcd 3.5 cluster: only the member that received the
//! request executes the read, so only that member refuses the transaction.

use std::ops::RangeInclusive;

use quorate_realms::kv::ops::{Bounds, Compare, Delete, Must, Node, Op, Put, Step, Target, Txn};
use quorate_realms::kv::{Past, Picture};

use quorate_wire::protobuf::{put_field, put_message};

use crate::translate::request;

/// The most steps on one level. etcd's default limit of 128 applies to the sum over the levels of a path.
const WIDTH: usize = 30;
/// etcd's default limit on a request, with a margin.
const BYTES_MAX: usize = (3 << 19) - (1 << 10);
/// The limits on revisions that share a request. etcd stores and checks all of them in each copy.
const JOINED_MAX: usize = 8;
const JOINED_STEPS_MAX: usize = 8;
const JOINED_BYTES_MAX: usize = 16 << 10;

/// What shows that etcd has reached the last revision that was turned into a request.
#[derive(Default)]
pub struct Marks {
    /// The key and the revision of the last put, unless the key was deleted since. No earlier state has it.
    put: Option<(Vec<u8>, u64)>,
    /// The key and its create revision, if the last change was a deletion. States before that creation lack the key, too.
    deletion: Option<(Vec<u8>, u64)>,
}

/// The changes of one revision.
#[derive(Default)]
pub struct Revision {
    pub number: u64,
    steps: Vec<Step>,
    /// The first key, and its mod revision before this revision.
    first: (Vec<u8>, u64),
    /// The create revision of the key that was deleted last.
    created: u64,
    /// The lease of all keys, if the revision only deletes keys of one lease. Otherwise 0.
    ended_lease: u64,
    /// It deletes a key that it has put.
    is_twofold: bool,
}

/// A request for etcd.
pub struct Repeated {
    /// The request creates the next of these revisions, so it is sent once for each.
    pub revisions: RangeInclusive<u64>,
    pub path: &'static str,
    pub request: Vec<u8>,
    /// It may only be sent once etcd has confirmed this revision, because its compares also hold for some earlier state.
    pub after: u64,
    is_small: bool,
}

impl Repeated {
    /// Makes this request create the next revision too, so that its copies may arrive in any order. It tries the newest revision
    /// first, and has the others as a chain of alternatives. etcd has confirmed `fed`. Returns false if it cannot.
    pub fn join(&mut self, next: &Repeated, fed: u64) -> bool {
        let fits = self.revisions.clone().count() < JOINED_MAX
            && self.request.len() + next.request.len() <= JOINED_BYTES_MAX;
        let joins = fits && self.is_small && next.is_small && next.after <= fed.max(self.after);
        if joins {
            let earlier = std::mem::replace(&mut self.request, next.request.clone());
            put_message(&mut self.request, 3, |out| put_field(out, 4, &earlier));
            self.revisions = *self.revisions.start()..=*next.revisions.end();
        }
        joins
    }
}

impl Revision {
    pub fn add(&mut self, past: &Past<'_>) {
        let (modified, create, lease) =
            past.replaced.map_or((0, 0, 0), |old| (old.modified, old.create, old.lease));
        let (key, lease) = (past.record.key.to_vec(), if past.is_deletion { lease } else { 0 });
        if self.steps.is_empty() {
            (self.number, self.first, self.ended_lease) = (past.revision.0, (key.clone(), modified), lease);
        } else if self.ended_lease != lease {
            self.ended_lease = 0;
        }
        (self.created, self.is_twofold) = (create, self.is_twofold || modified == self.number);
        self.steps.push(match past.is_deletion {
            true => Step::Delete(Delete { key, ..Delete::default() }),
            false => {
                Step::Put(Put { key, value: past.record.value.to_vec(), lease: past.record.lease, flags: 0 })
            }
        });
    }

    /// The leases that etcd must have for it.
    pub fn leases(&self) -> impl Iterator<Item = u64> {
        self.steps.iter().filter_map(|step| if let Step::Put(put) = step { Some(put.lease) } else { None })
    }

    /// `marks` are those of the previous revision, and become this one's.
    pub fn into_request(self, picture: &Picture, marks: &mut Marks) -> Repeated {
        let Revision { number, mut steps, first, created, ended_lease, is_twofold } = self;
        let put_at = marks.put.as_ref().map_or(0, |put| put.1);
        let deletion = marks.deletion.take().filter(|_| put_at + 1 < number);
        let after =
            deletion.as_ref().map(|deletion| deletion.1).filter(|created| *created > put_at).unwrap_or(0);
        let guards = [marks.put.clone(), deletion.map(|(key, _)| (key, 0)), Some(first)];
        let compare = |(key, modified)| Compare {
            key,
            end: Vec::new(),
            must_be: Must::Equal,
            target: Target::Mod(modified),
        };
        let mut nodes =
            vec![Node { compares: guards.into_iter().flatten().map(compare).collect(), ..Node::default() }];
        for step in &steps {
            match step {
                Step::Put(put) => marks.put = Some((put.key.clone(), number)),
                Step::Delete(delete) => drop(marks.put.take_if(|put| put.0 == delete.key)),
                _ => {}
            }
        }
        if let Some(Step::Delete(delete)) = steps.last() {
            marks.deletion = Some((delete.key.clone(), created));
        }
        if is_twofold {
            steps = group(steps, 1, &mut nodes); // etcd accepts the same key only in separate nested transactions.
        } else if steps.len() > WIDTH {
            steps = merge_deletions(steps, picture, number - 1);
        }
        while steps.len() > WIDTH {
            steps = group(steps, WIDTH, &mut nodes);
        }
        let is_small = nodes.len() == 1 && steps.len() <= JOINED_STEPS_MAX;
        nodes[0].then = steps;
        let ((path, request), after) = match request(&Op::Txn(Txn { nodes })) {
            (_, bytes) if bytes.len() > BYTES_MAX && ended_lease != 0 => {
                (request(&Op::Revoke { lease: ended_lease }), number - 1)
            }
            txn => (txn, after),
        };
        Repeated { revisions: number..=number, path, request, after, is_small }
    }
}

/// Puts each `width` steps into a nested transaction.
fn group(steps: Vec<Step>, width: usize, nodes: &mut Vec<Node>) -> Vec<Step> {
    let (mut rest, mut groups) = (steps.into_iter().peekable(), Vec::new());
    while rest.peek().is_some() {
        groups.push(Step::Node(nodes.len() as u32));
        nodes.push(Node { then: rest.by_ref().take(width).collect(), ..Node::default() });
    }
    groups
}

/// Replaces ascending deletions by one range, where that range held no other key at the revision `before`.
fn merge_deletions(steps: Vec<Step>, picture: &Picture, before: u64) -> Vec<Step> {
    let mut puts: Vec<&[u8]> = steps
        .iter()
        .filter_map(|step| if let Step::Put(put) = step { Some(&put.key[..]) } else { None })
        .collect();
    puts.sort_unstable();
    let deleted = |step: &Step| if let Step::Delete(delete) = step { Some(delete.key.clone()) } else { None };
    let ascends = |a: &Step, b: &Step| matches!((a, b), (Step::Delete(a), Step::Delete(b)) if a.key < b.key);
    // The runs that remain to be looked at, the next one last. A run that is not one range is split in half.
    let mut runs: Vec<&[Step]> = steps.chunk_by(ascends).rev().collect();
    let mut merged = Vec::new();
    while let Some(run) = runs.pop() {
        let (Some(key), Some(last), true) =
            (deleted(&run[0]), deleted(&run[run.len() - 1]), run.len() > WIDTH)
        else {
            merged.extend_from_slice(run);
            continue;
        };
        let end = [&last[..], &[0]].concat();
        let has_put = puts.get(puts.partition_point(|put| **put < *key)).is_some_and(|put| **put < *end);
        // A range with other keys may be huge, so its count ends early.
        let (bounds, mut visits) = (Bounds { revision: before, ..Bounds::default() }, 8 * run.len());
        if !has_put && picture.count((&key, &end), &bounds, &mut visits) == (run.len() as u64, None) {
            merged.push(Step::Delete(Delete { key, end, flags: 0 }));
        } else {
            let (first, second) = run.split_at(run.len() / 2);
            runs.extend([second, first]);
        }
    }
    merged
}
