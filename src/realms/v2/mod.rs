//! The store of etcd's v2 API: directories and files. It has its own index and shares no data with `kv`.
//!
//! | table | key | value |
//! |---|---|---|
//! | `NODES` | a path, with zeros for its slashes and one more at the end | `ops::Node` |
//! | `ENDS` | a node's expiry (u64, big-endian), then its key in `NODES` | empty |
//! | `EVENTS` | an index (u64, big-endian) | `ops::Event` |

mod change;
pub mod ops;
mod read;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::ops::Bound;

use ops::{Action, Change, Node, kind, reply_flag};
use quorate_base::Nanos;
use quorate_state::{Command, Table};

use super::reply::{self, Status};
use super::{Broken, Effects, Flow, Mark, Realm, Stamp};

/// The first feature level that has this realm.
pub const LEVEL: u16 = 2;

const NODES: usize = 0;
const ENDS: usize = 1;
const EVENTS: usize = 2;

/// The limits of the event history. The count is etcd's. The oldest events are dropped first, and the newest is always kept.
const EVENTS_MAX: u64 = 1000;
const EVENT_BYTES_MAX: u64 = 32 << 20;
/// Nodes that one turn removes.
const REMOVALS: usize = 400;

/// The successes and failures on this node since it started, indexed by `Action`.
pub type Counts = [[u64; 2]; ops::ACTIONS.len()];

#[derive(Default)]
pub struct V2 {
    tables: [Table; 3],
    /// The index of the last change, which equals that of the newest event.
    index: u64,
    /// The key prefix of the directory being removed.
    removing: Option<Vec<u8>>,
    /// The time of the last command. It is not part of the replicated state, since that command may have changed nothing.
    heard_of: Nanos,
    /// On the leader, expiries before this key of `ENDS` have been proposed.
    proposed: Vec<u8>,
    counts: Cell<Counts>,
}

/// An etcd error code and its cause: a path or a failed comparison.
type Refused = (u16, Vec<u8>);

/// The table's key for a path.
fn key_of(path: &[u8]) -> Vec<u8> {
    path.iter().map(|byte| if *byte == b'/' { 0 } else { *byte }).chain([0]).collect()
}

/// The inverse of `key_of`.
fn path_of(key: &[u8]) -> Vec<u8> {
    let path = key.strip_suffix(&[0]).unwrap_or(key);
    path.iter().map(|byte| if *byte == 0 { b'/' } else { *byte }).collect()
}

/// The ancestors of a path from the top down, and then the path itself.
fn steps(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let slashes = (1..path.len()).filter(|at| path[*at] == b'/');
    slashes.chain([path.len()]).map(|end| &path[..end])
}

/// Appends an error reply.
fn put_refusal(out: &mut Vec<u8>, (code, cause): &Refused, index: u64) {
    let start = reply::begin(out);
    out.extend_from_slice(&code.to_le_bytes());
    out.extend_from_slice(cause);
    reply::finish(out, start, Status::Ok, reply_flag::REFUSED, index);
}

impl V2 {
    pub fn index(&self) -> u64 {
        self.index
    }

    fn node(&self, key: &[u8]) -> Option<Node<'_>> {
        Node::decode(self.tables[NODES].get(key)?)
    }

    /// Finds the node at a path. The error names the first part that is missing or not a directory.
    fn find(&self, path: &[u8]) -> Result<Node<'_>, Refused> {
        if path.is_empty() {
            return Ok(Node::ROOT);
        }
        if let Some(node) = self.node(&key_of(path)) {
            return Ok(node);
        }
        for step in steps(path) {
            match self.node(&key_of(step)) {
                None => return Err((ops::code::NOT_FOUND, step.to_vec())),
                Some(node) if !node.is_dir() => return Err((ops::code::NOT_A_DIRECTORY, step.to_vec())),
                Some(_) => {}
            }
        }
        Err((ops::code::NOT_FOUND, path.to_vec()))
    }

    fn count(&self, action: Action, has_failed: bool) {
        let mut counts = self.counts.get();
        counts[action as usize][usize::from(has_failed)] += 1;
        self.counts.set(counts);
    }

    /// Continues removing a directory.
    fn go_on(&mut self) -> Flow {
        let Some(start) = &self.removing else { return Flow::Done };
        let keys = self.tables[NODES].prefixed(start).take(REMOVALS).map(|(key, _)| key.to_vec());
        let keys: Vec<_> = keys.collect();
        keys.iter().for_each(|key| self.remove(key));
        if keys.len() == REMOVALS {
            return Flow::Again;
        }
        self.removing = None;
        Flow::Done
    }

    fn remove(&mut self, key: &[u8]) {
        let until = self.node(key).map_or(0, |node| node.until);
        self.tables[ENDS].remove(&change::end_of(until, key));
        self.tables[NODES].remove(key);
    }
}

impl Realm for V2 {
    fn knows(&self, kind: u8) -> bool {
        matches!(kind, kind::CHANGE | kind::EXPIRE | kind::CLOCK)
    }

    fn apply(&mut self, at: &Stamp, command: &Command<'_>, effects: &mut Effects) -> Flow {
        if self.removing.is_some() {
            return self.go_on();
        }
        self.heard_of = at.ticks;
        match command.envelope.kind {
            kind::CHANGE => match Change::decode(command.payload).filter(change::is_sound) {
                None => reply::bare(&mut effects.reply, Status::Malformed, self.index),
                Some(change) => {
                    let result = self.change(at, &change, effects);
                    self.count(change.action, result.is_err());
                    if let Err(refused) = result {
                        put_refusal(&mut effects.reply, &refused, self.index);
                    }
                }
            },
            kind::EXPIRE => self.expire(at, command.payload, effects),
            _ => reply::bare(&mut effects.reply, Status::Ok, self.index),
        }
        self.go_on()
    }

    fn read_on(&self, query: &[u8], mark: &mut Mark, out: &mut Vec<u8>) -> Flow {
        self.answer(query, mark, out)
    }

    fn is_torn(&self) -> bool {
        self.removing.is_some()
    }

    fn tables(&self) -> &[Table] {
        &self.tables
    }

    fn tables_mut(&mut self) -> &mut [Table] {
        &mut self.tables
    }

    fn rebuild(&mut self) -> Result<(), Broken> {
        let newest = self.tables[EVENTS].descend(Bound::Unbounded).next().map(|(key, _)| key.to_vec());
        let index = newest.map_or(Some(0), |key| Some(u64::from_be_bytes(key.try_into().ok()?)));
        let broken = || Broken { realm: "v2", what: "an event has no index".into() };
        self.index = index.ok_or_else(broken)?;
        Ok(())
    }

    fn touch(&mut self, _id: u64, _now: Nanos) -> bool {
        false
    }

    fn lead(&mut self, _now: Nanos) {
        self.proposed.clear();
    }

    fn due(&mut self, now: Nanos, limit: usize, out: &mut Vec<(u8, Vec<u8>)>) {
        let ends = self.tables[ENDS].ascend(Bound::Included(&self.proposed)).map(|(key, _)| key.to_vec());
        for end in ends.take_while(|end| change::time_of(end) <= now).take(limit) {
            self.proposed = [&end[..], &[0]].concat();
            out.push((kind::EXPIRE, end));
        }
    }

    fn next_due(&self) -> Nanos {
        let next = self.tables[ENDS].first_from(&self.proposed);
        next.map_or(Nanos::MAX, |(end, _)| change::time_of(&end.to_vec()))
    }
}
