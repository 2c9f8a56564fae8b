//! Range reads whose results are lent from the receive buffer.

use quorate_frames::found::{ArchivedFound, Found, FoundRef};
use quorate_frames::ops::{self, Query, Range, RangeParams};
use quorate_frames::wire::{self, RequestKind};

use super::{Pipe, RequestId, Retry};
use crate::Error;
use crate::responses::{self, MALFORMED_REPLY};

/// The buffer of a larger request is freed instead of reused.
const SPARE_BUFFER_BYTES_MAX: usize = 1 << 10;

impl Pipe {
    /// Starts reading one key. If `local` is true, the server reads its own state, which may be
    /// stale. Get the result from [`Pipe::finish_ref`].
    pub fn start_get(&mut self, key: &[u8], local: bool) -> Result<RequestId, Error> {
        let mut query = self.spare_buffers.pop().unwrap_or_default();
        ops::write_range(&mut query, key, &[], &RangeParams::default());
        let result = self.start_archived(&query, local);
        self.recycle(query);
        result
    }

    /// Like [`Pipe::start_get`], for as much of a range as fits into one reply.
    pub fn start_range(&mut self, range: Range, local: bool) -> Result<RequestId, Error> {
        self.start_archived(&Query::Range(range).encode(), local)
    }

    pub(crate) fn start_archived(&mut self, query: &[u8], local: bool) -> Result<RequestId, Error> {
        let kind = if local { RequestKind::ReadLocal } else { RequestKind::Read };
        self.last_sessionless_id += 1;
        self.start(kind, wire::ARCHIVED, self.last_sessionless_id, query, Retry::Yes)
    }

    /// Waits for a read from [`Pipe::start_get`] or [`Pipe::start_range`], and lends its result
    /// from the receive buffer.
    ///
    /// Finish reads in the order in which you started them. A response that arrives while the pipe
    /// waits for another one is copied.
    pub fn finish_ref(&mut self, request_id: RequestId) -> Result<&ArchivedFound, Error> {
        self.awaited_read = Some(request_id.0);
        let result = self.finish(request_id);
        let is_in_buffer = self.awaited_read.take().is_none();
        self.lent_result = result?;
        let archive = match &self.conn {
            Some(conn) if is_in_buffer => conn.last_body(),
            _ => &self.lent_result,
        };
        Found::open(archive).ok_or(MALFORMED_REPLY)
    }

    pub(super) fn recycle(&mut self, mut buffer: Vec<u8>) {
        if buffer.capacity() <= SPARE_BUFFER_BYTES_MAX {
            buffer.clear();
            self.spare_buffers.push(buffer);
        }
    }

    /// Converts the `Reply` to a request that has asked for an archive. It is an error, or comes
    /// from a server up to 0.3.
    pub(super) fn convert_reply(&self, id: u64, reply: Vec<u8>) -> Result<Vec<u8>, Error> {
        if self.pending_requests.get(&id).is_none_or(|pending| pending.flags & wire::ARCHIVED == 0)
        {
            return Ok(reply);
        }
        responses::parse_single(&reply)?;
        Ok(FoundRef::from_reply(&reply).ok_or(MALFORMED_REPLY)?.to_archive())
    }
}
