//! Decides which responses a replayed request must wait for.
//!
//! A request depends on an earlier one if both of these hold:
//! - In the recording, the earlier response had arrived before the request was sent.
//! - The two use the same name, and their order can change an outcome.
//!
//! So requests that overlapped in the recording never wait for each other, and no cycle can form.

use std::collections::HashMap;

use crate::bindings::hash_of;
use crate::mask::LEVELS_MAX;
use crate::record::{Access, AccessKind, Class, Request, Response};

/// A request waits for at most this many earlier ones for each mark.
const HOLDERS_MAX: usize = 16;

/// What a request has done to a name.
#[derive(Clone, Copy, Hash)]
enum Mark {
    Written,
    WrittenBelow,
    Read,
    Listed,
    WatchedBelow,
    /// A long poll has read or listed it. Only a request that needs its version waits for that.
    Polled,
}

impl Mark {
    fn on(self, name: &[u8]) -> u64 {
        hash_of((self, name.strip_suffix(b"/").unwrap_or(name)))
    }
}

/// The names above `name`, beginning with the empty one.
fn ancestors(name: &[u8]) -> impl Iterator<Item = &[u8]> {
    let slashes = (1..name.len()).filter(|&end| name[end] == b'/');
    std::iter::once(0).chain(slashes).take(LEVELS_MAX).map(|end| &name[..end])
}

/// Holds the requests whose recorded response has been read, but whose live response is missing.
#[derive(Default)]
pub struct Dependencies {
    holders: HashMap<u64, Vec<u64>>,
    /// The marks of each of these requests.
    marks: HashMap<u64, Vec<u64>>,
}

impl Dependencies {
    /// The tags of the requests for which the next request of the trace must wait.
    pub fn of(&self, request: &Request) -> Vec<u64> {
        let mut tags = Vec::new();
        if self.holders.is_empty() {
            return tags;
        }

        for access in request.accesses() {
            let awaited = awaited_marks(access);
            tags.extend(awaited.iter().filter_map(|mark| self.holders.get(mark)).flatten());
        }
        tags.sort_unstable();
        tags.dedup();
        tags
    }

    /// Lets later requests wait for this one, until `remove`.
    pub fn add(&mut self, tag: u64, request: &Request, recorded: &Response) {
        let is_poll = request.class() == Class::LongPoll;
        // A poll that has timed out has told its client nothing new.
        if is_poll && recorded.outcome.is_negative {
            return;
        }

        let assigned = recorded.assigned.iter();
        let assigned = assigned.map(|name| Access::other(AccessKind::Write(None), name));

        let mut marks = Vec::new();
        for access in request.accesses().into_iter().chain(assigned) {
            add_own_marks(access, is_poll, &mut marks);
        }
        marks.sort_unstable();
        marks.dedup();

        for mark in &marks {
            let holders = self.holders.entry(*mark).or_default();
            if holders.len() == HOLDERS_MAX {
                holders.remove(0);
            }
            holders.push(tag);
        }
        self.marks.insert(tag, marks);
    }

    pub fn remove(&mut self, tag: u64) {
        for mark in self.marks.remove(&tag).unwrap_or_default() {
            let Some(holders) = self.holders.get_mut(&mark) else { continue };
            holders.retain(|holder| *holder != tag);
            if holders.is_empty() {
                self.holders.remove(&mark);
            }
        }
    }
}

fn awaited_marks(Access { kind, name, .. }: Access<'_>) -> Vec<u64> {
    let marks: &[Mark] = match kind {
        AccessKind::Append(_) => &[],
        AccessKind::Read | AccessKind::Needs => &[Mark::Written],
        AccessKind::List => &[Mark::Written, Mark::WrittenBelow],
        AccessKind::Write(_) => &[Mark::Written, Mark::Read],
        AccessKind::Watch => &[Mark::Written, Mark::Read, Mark::Listed],
        AccessKind::WatchBelow => &[Mark::WrittenBelow],
        AccessKind::Compare => &[Mark::Read, Mark::Listed, Mark::Polled],
    };

    let marks_above: &[Mark] = match kind {
        AccessKind::Compare => &[Mark::Listed, Mark::Polled],
        AccessKind::Write(_) | AccessKind::Append(_) => &[Mark::WatchedBelow],
        _ => &[],
    };

    let above = marks_above.iter().flat_map(|mark| ancestors(name).map(|name| mark.on(name)));
    marks.iter().map(|mark| mark.on(name)).chain(above).collect()
}

fn add_own_marks(Access { kind, name, .. }: Access<'_>, is_poll: bool, marks: &mut Vec<u64>) {
    let above = ancestors(name).map(|ancestor| Mark::WrittenBelow.on(ancestor));
    match kind {
        AccessKind::Watch if is_poll => marks.push(Mark::Polled.on(name)),
        AccessKind::Read | AccessKind::Watch => marks.push(Mark::Read.on(name)),
        AccessKind::WatchBelow => marks.push(Mark::WatchedBelow.on(name)),
        AccessKind::List => marks.push(Mark::Listed.on(name)),
        AccessKind::Write(_) => marks.extend(above.chain([Mark::Written.on(name)])),
        AccessKind::Append(_) => marks.extend(above),
        AccessKind::Needs | AccessKind::Compare => {}
    }
}
