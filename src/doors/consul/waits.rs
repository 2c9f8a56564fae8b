//! The table of blocking queries. Identical queries form a group. After a change, the handler runs once for each affected group,
//! and the group shares the response. A waiting query costs only its entry in this table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_base::ConnId;
use quorate_door::watch::{Handle, Ranges};
use quorate_realms::catalog::State;
use quorate_realms::catalog::topics::Notice;

use crate::lists::prefix_end;
use crate::request::Request;

#[derive(Default)]
pub struct Waits {
    groups: BTreeMap<u32, Group>,
    by_key: BTreeMap<Vec<u8>, u32>,
    /// Maps ranges of encoded notices to the groups that watch them.
    notices: Ranges<u32>,
    last_number: u32,
    /// Groups affected by changes that the current state does not include yet.
    woken: BTreeSet<u32>,
    /// The catalog was replaced after the current state was read.
    pub has_jumped: bool,
    /// Groups to evaluate against the current state.
    due: BTreeSet<u32>,
    /// The current state is the first after a replacement, so every query gets a response.
    pub is_replaced: bool,
}

struct Group {
    request: Request,
    /// The waiting connections, each with the index that it has seen.
    waiting: BTreeMap<ConnId, u64>,
    notices: Vec<Handle>,
    bytes: usize,
}

/// The memory of an entry in one of the tables, without its key.
const ENTRY_BYTES: usize = 128;

/// Encodes a notice as a key of the range table.
fn place(notice: &Notice<'_>) -> Vec<u8> {
    let (tag, name) = match *notice {
        Notice::Topic(topic) => return vec![topic],
        Notice::Node(name) => (0x80, name),
        Notice::Service(name) => (0x81, name),
        Notice::Key(key) | Notice::Tree(key) => (0x82, key),
        Notice::All => (0xff, &[][..]),
    };
    [&[tag], name].concat()
}

impl Waits {
    /// Parks a connection until a change matches one of the encoded notices. Returns its group.
    pub fn join(&mut self, request: Request, notices: &[u8], conn: ConnId) -> u32 {
        let (group_key, seen) = (request.group_key(), request.index);
        let bytes = request.memory() + group_key.capacity() + 2 * notices.len();
        let number = *self.by_key.entry(group_key).or_insert_with(|| {
            self.last_number = self.last_number.wrapping_add(1);
            self.last_number
        });
        let group = self.groups.entry(number).or_insert_with(|| {
            let add = |notice: Notice<'_>| {
                let start = place(&notice);
                let end = if let Notice::Tree(_) = notice {
                    prefix_end(&start)
                } else {
                    [&start[..], &[0]].concat()
                };
                self.notices.insert(&start, Some(&end), number)
            };
            let notices: Vec<_> = Notice::all(notices).map(add).collect();
            let bytes = bytes + (3 + notices.len()) * ENTRY_BYTES;
            Group { request, waiting: BTreeMap::new(), notices, bytes }
        });
        group.waiting.insert(conn, seen);
        number
    }

    /// The memory of a group. It counts for each member, because any of them may be the last.
    pub fn memory(&self, number: u32) -> usize {
        self.groups.get(&number).map_or(0, |group| group.bytes)
    }

    /// Removes a connection from its group and returns its request.
    pub fn leave(&mut self, number: u32, conn: ConnId) -> Option<Request> {
        let group = self.groups.get_mut(&number)?;
        let index = group.waiting.remove(&conn)?;
        let request = Request { index, ..group.request.clone() };
        if group.waiting.is_empty() {
            self.remove(number);
        }
        Some(request)
    }

    fn remove(&mut self, number: u32) {
        if let Some(group) = self.groups.remove(&number) {
            self.by_key.remove(&group.request.group_key());
            for handle in group.notices {
                self.notices.remove(handle);
            }
        }
        self.woken.remove(&number);
        self.due.remove(&number);
    }

    /// Wakes the groups that a command's changes affect. Returns whether any group is woken.
    pub fn wake(&mut self, changes: &[u8]) -> bool {
        if self.groups.is_empty() {
            return false;
        }
        for notice in Notice::all(changes) {
            if notice == Notice::All {
                self.has_jumped = true;
                self.wake_all();
                return true;
            }
            let (at, woken) = (place(&notice), &mut self.woken);
            if let Notice::Tree(_) = notice {
                // A change to a prefix also wakes all queries under it.
                for (handle, number) in self.notices.all() {
                    if self.notices.range(handle).is_some_and(|(start, _)| start.starts_with(&at)) {
                        woken.insert(*number);
                    }
                }
            }
            self.notices.find(&at, |_, number| {
                woken.insert(*number);
            });
        }
        !self.woken.is_empty()
    }

    /// Wakes all groups and discards the evaluations planned for the current state.
    pub fn wake_all(&mut self) {
        self.woken.extend(self.groups.keys());
        (self.due, self.is_replaced) = (BTreeSet::new(), false);
    }

    /// Called when a state arrives. It includes all changes received so far.
    pub fn on_state(&mut self) {
        self.due.append(&mut self.woken);
        self.is_replaced |= std::mem::take(&mut self.has_jumped);
    }

    pub fn has_woken(&self) -> bool {
        !self.woken.is_empty()
    }

    /// The next group to evaluate, and its request. The request carries the lowest index of the group's members.
    pub fn next(&mut self) -> Option<(u32, Request)> {
        let (number, group) = loop {
            let number = self.due.pop_first()?;
            if let Some(group) = self.groups.get(&number) {
                break (number, group);
            }
        };
        let index = group.waiting.values().min().copied().unwrap_or(0);
        Some((number, Request { index, ..group.request.clone() }))
    }

    /// Removes and returns the members that have not seen `index`. With `None`, releases all members.
    pub fn release(&mut self, number: u32, index: Option<u64>) -> Vec<ConnId> {
        let Some(group) = self.groups.get_mut(&number) else { return Vec::new() };
        let is_newer = |seen: u64| index.is_none_or(|index| index > seen);
        let released =
            group.waiting.iter().filter(|(_, seen)| is_newer(**seen)).map(|(conn, _)| *conn).collect();
        group.waiting.retain(|_, seen| !is_newer(*seen));
        if group.waiting.is_empty() {
            self.remove(number);
        }
        released
    }
}

/// The result that a group's members receive.
pub enum SharedResult {
    Response(Arc<Vec<u8>>),
    /// The response is too large to buffer. Each connection writes its own from this state.
    State(Box<Request>, Arc<State>),
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use quorate_base::Nanos;
    use quorate_wire::http1::{self, Headers};

    use super::*;

    /// Regression: answering thousands of queries takes several turns. A query woken in between was evaluated against the old
    /// state, saw no change, and slept until its timeout.
    #[test]
    fn a_change_after_the_current_state_is_evaluated_on_the_next_one() {
        let request = http1::Request {
            method: "GET",
            target: "/v1/kv/a?index=5",
            headers: Headers(&[]),
            body: Default::default(),
            closes: false,
            is_old: false,
        };
        let request =
            Request::new(request, IpAddr::from([127, 0, 0, 1]), Nanos(0), crate::routes::find).unwrap();
        let mut change = Vec::new();
        Notice::Key(b"a").write(&mut change);
        let mut waits = Waits::default();
        let group = waits.join(request, &change, ConnId { slot: 1, generation: 1 });
        assert!(waits.wake(&change));
        waits.on_state();
        assert!(waits.wake(&change));
        assert_eq!(waits.next().map(|(group, _)| group), Some(group));
        assert!(waits.next().is_none() && waits.has_woken());
        waits.on_state();
        assert_eq!(waits.next().map(|(group, _)| group), Some(group));
    }
}
