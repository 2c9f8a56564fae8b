//! Borrowed forms of the encoded events and history pages that are sent to watchers.

use quorate_base::ConnId;
use quorate_frames::reply::{Reply, Status};

use super::Handle;
use crate::realm::ops::EventGroup;

/// A match of one event with one watch. Hits sort by connection first, so that each connection's
/// events are sent together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Hit {
    pub conn: ConnId,
    pub handle: Handle,
    /// Three offsets in the buffer of encoded events: the start of the event, its end without the
    /// previous value, and its end with the previous value.
    pub offsets: [u32; 3],
    pub is_deletion: bool,
}

/// One revision's events for one watch, in the door's wire format.
#[derive(Clone, Copy, Debug)]
pub struct Events<'a> {
    hits: &'a [Hit],
    bytes: &'a [u8],
    with_previous: bool,
}

/// One event: whether it is a deletion, and its bytes.
pub type Event<'a> = (bool, &'a [u8]);

impl<'a> Events<'a> {
    pub(super) fn new(hits: &'a [Hit], bytes: &'a [u8], with_previous: bool) -> Events<'a> {
        Events { hits, bytes, with_previous }
    }

    pub fn len(&self) -> usize {
        self.hits.len()
    }

    pub fn is_empty(&self) -> bool {
        self.hits.is_empty()
    }

    pub fn iter(self) -> impl Iterator<Item = Event<'a>> + Clone {
        self.hits.iter().map(move |hit| {
            let [start, end, end_with_previous] = hit.offsets.map(|offset| offset as usize);
            (
                hit.is_deletion,
                &self.bytes[start..if self.with_previous { end_with_previous } else { end }],
            )
        })
    }
}

/// The result of one history query.
#[derive(Clone, Copy, Debug)]
pub struct HistoryPage<'a> {
    /// Consecutive groups of events, filtered for one watch.
    pub groups: &'a [u8],
    /// The store's revision when the page was read.
    pub revision: u64,
    /// The revision at which the next page starts.
    pub next_revision: u64,
    /// The number of events of `next_revision` that have already been returned.
    pub sub_revision: u32,
}

impl<'a> HistoryPage<'a> {
    pub(super) fn parse(body: &'a [u8], revision: u64) -> Option<HistoryPage<'a>> {
        let (header, groups) = body.split_first_chunk::<16>()?;
        let next_revision = header[..8].try_into().map(u64::from_le_bytes).ok()?;
        let sub_revision = header[8..12].try_into().map(u32::from_le_bytes).ok()?;
        Some(HistoryPage { groups, revision, next_revision, sub_revision })
    }

    pub fn iter(&self) -> impl Iterator<Item = EventGroup<'a>> {
        EventGroup::decode_all(self.groups)
    }
}

/// Parses the realm's reply and turns any status other than `Ok` into an error.
pub(super) fn parse_reply(mut response: &[u8]) -> Result<Reply<'_>, Status> {
    match Reply::decode(&mut response) {
        Some(reply) if reply.status == Status::Ok => Ok(reply),
        Some(reply) => Err(reply.status),
        None => Err(Status::Malformed),
    }
}
