//! What watchers are told, as it lies there for all of them.

use quorate_base::ConnId;
use quorate_realms::kv::ops::Group;
use quorate_realms::reply::{Reply, Status};

use super::Handle;

/// One of a group's events, for one watch. Those of a connection lie together: they go out as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Hit {
    pub conn: ConnId,
    pub handle: Handle,
    /// Where it begins, and where it ends without and with what it replaced.
    pub bytes: [u32; 3],
    pub deletion: bool,
}

/// What one revision means to one watch, in the words of its protocol.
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
    /// Groups, end to end, for one watch alone.
    pub groups: &'a [u8],
    /// The state's revision.
    pub revision: u64,
    /// Where the next slice begins: so many events of that revision are in this one.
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

/// The realm's reply, if it is one and no refusal.
pub(super) fn reply(mut answer: &[u8]) -> Result<Reply<'_>, Status> {
    match Reply::take(&mut answer) {
        Some(reply) if reply.status == Status::Ok => Ok(reply),
        Some(reply) => Err(reply.status),
        None => Err(Status::Malformed),
    }
}
