//! The page that lists the locks of all realms, sorted by their number of waiters.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::page::{ROWS_MAX, to_latin1};
use super::top::TopN;

pub const LOCKS_PAGE: &str = "locks";

/// The maximum number of locks in `LockQueues`.
const QUEUES_MAX: usize = 10_000;

/// The queues of the locks that a scan has found, by the names of the locks.
#[derive(Debug, Default)]
pub struct LockQueues(BTreeMap<Vec<u8>, LockQueue>);

#[derive(Debug)]
struct LockQueue {
    contender_count: u64,
    min_sequence: u64,
    /// The session or lease that holds the lock, because it has the lowest sequence number.
    holder: u64,
}

impl LockQueues {
    /// Adds the session or lease `owner` to the queue of the lock `name`.
    pub fn add_contender(&mut self, name: &[u8], sequence: u64, owner: u64) {
        if let Some(queue) = self.0.get_mut(name) {
            queue.contender_count += 1;
            if sequence < queue.min_sequence {
                queue.min_sequence = sequence;
                queue.holder = owner;
            }
        } else if self.0.len() < QUEUES_MAX {
            let queue = LockQueue { contender_count: 1, min_sequence: sequence, holder: owner };
            self.0.insert(name.to_vec(), queue);
        }
    }
}

/// The locks with the most waiters.
#[derive(Default)]
pub struct LockList(TopN<Lock>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Lock {
    kind: &'static str,
    name: Vec<u8>,
    holder: String,
}

impl LockList {
    /// Adds a lock. `kind` is the name of the page that lists the records of which it consists.
    pub fn add(&mut self, kind: &'static str, name: &[u8], holder: String, waiter_count: u64) {
        self.0.insert(waiter_count, Lock { kind, name: name.to_vec(), holder });
    }

    pub fn add_queues(&mut self, kind: &'static str, queues: &LockQueues) {
        for (name, queue) in &queues.0 {
            self.add(kind, name, format!("{:x}", queue.holder), queue.contender_count - 1);
        }
    }

    pub(super) fn into_json(self) -> Value {
        let to_row = |(waiter_count, Lock { kind, name, holder })| {
            let name = to_latin1(&name);
            json!({ "kind": kind, "name": name, "holder": holder, "waiting": waiter_count })
        };
        json!({ "rows": self.0.into_rows().map(to_row).collect::<Vec<_>>() })
    }
}

/// Builds the page of one lock's contenders, in order of arrival. Each contender is a sequence
/// number with the id of its session or lease.
pub fn queue_json(mut contenders: Vec<(u64, u64)>) -> Value {
    contenders.sort_unstable();
    let to_row = |&(sequence, owner)| json!({ "sequence": sequence, "id": format!("{owner:x}") });
    let rows: Vec<Value> = contenders.iter().take(ROWS_MAX).map(to_row).collect();
    json!({ "rows": rows, "all": contenders.len() })
}
