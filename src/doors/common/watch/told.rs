//! Views of the encoded events and history slices that are sent to watchers.

use quorate_base::ConnId;
use quorate_realms::kv::ops::Group;
use quorate_realms::reply::{Reply, Status};

use super::Handle;

/// A match of one event with one watch. Hits sort by connection first, so that each connection's events are sent together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Hit {
    pub conn: ConnId,
    pub handle: Handle,
    /// Offsets of the encoded event: its start, its end without the previous value, and its end with that value.
    pub bytes: [u32; 3],
    pub deletion: bool,
}

/// One revision's events for one watch, in the door's wire format.
#[derive(Clone, Copy, Debug)]
pub struct Events<'a> {
    hits: &'a [Hit],
    bytes: &'a [u8],
    before: bool,
}

/// One event: whether it is a deletion, and its bytes.
pub type Event<'a> = (bool, &'a [u8]);

impl<'a> Events<'a> {
    pub(super) fn new(hits: &'a [Hit], bytes: &'a [u8], before: bool) -> Events<'a> {
        Events { hits, bytes, before }
    }

    pub fn len(&self) -> usize {
        self.hits.len()
    }

    pub fn is_empty(&self) -> bool {
        self.hits.is_empty()
    }

    pub fn all(self) -> impl Iterator<Item = Event<'a>> + Clone {
        self.hits.iter().map(move |hit| {
            let [start, end, end_with_before] = hit.bytes.map(|at| at as usize);
            (hit.deletion, &self.bytes[start..if self.before { end_with_before } else { end }])
        })
    }
}

/// A part of history.
#[derive(Clone, Copy, Debug)]
pub struct Slice<'a> {
    /// Consecutive groups of events, filtered for one watch.
    pub groups: &'a [u8],
    /// The state's revision.
    pub revision: u64,
    /// The revision at which the next slice starts. `sub` events of that revision have already been returned.
    pub next: u64,
    pub sub: u32,
}

impl<'a> Slice<'a> {
    pub(super) fn open(body: &'a [u8], revision: u64) -> Option<Slice<'a>> {
        let (head, groups) = body.split_first_chunk::<16>()?;
        let next = head[..8].try_into().map(u64::from_le_bytes).ok()?;
        let sub = head[8..12].try_into().map(u32::from_le_bytes).ok()?;
        Some(Slice { groups, revision, next, sub })
    }

    pub fn all(&self) -> impl Iterator<Item = Group<'a>> {
        Group::all(self.groups)
    }
}

/// Parses the realm's reply and turns any status other than `Ok` into an error.
pub(super) fn reply(mut answer: &[u8]) -> Result<Reply<'_>, Status> {
    match Reply::take(&mut answer) {
        Some(reply) if reply.status == Status::Ok => Ok(reply),
        Some(reply) => Err(reply.status),
        None => Err(Status::Malformed),
    }
}
