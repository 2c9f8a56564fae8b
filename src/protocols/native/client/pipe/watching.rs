//! Opens, reads and cancels watches.

use std::time::{Duration, Instant};

use quorate_frames::ops::HistoryQuery;
use quorate_frames::wire::{ErrorCode, RequestKind};

use super::{Pipe, RequestId, Retry};
use crate::config::deadline_after;
use crate::{Changes, Error, WatchId};

impl Pipe {
    /// Watches a key range, starting at the revision in `query`. If that revision is 0, only future
    /// changes are reported. After a reconnect, the watch resumes without a gap or a repetition. If
    /// a compaction makes that impossible, it ends with `Status::Compacted`.
    pub fn watch(&mut self, query: HistoryQuery) -> Result<WatchId, Error> {
        self.last_sessionless_id += 1;
        let watch = WatchId(self.last_sessionless_id);
        let request_id = self.enqueue_watch(watch, query)?;

        self.finish(request_id).inspect_err(|_| self.enqueue_cancellation(watch))?;
        Ok(watch)
    }

    pub(crate) fn enqueue_watch(
        &mut self,
        watch: WatchId,
        query: HistoryQuery,
    ) -> Result<RequestId, Error> {
        let body = query.encode();
        self.check_length(&body)?;
        self.watches.open(watch.0, query);
        Ok(self.enqueue(RequestKind::Watch, 0, watch.0, &body, Retry::Yes))
    }

    /// Cancels a watch. After this call it delivers no more events.
    pub fn cancel_watch(&mut self, watch: WatchId) -> Result<(), Error> {
        self.enqueue_cancellation(watch);
        self.flush_and_process();
        Ok(())
    }

    /// Forgets a watch, and tells the server if it has one. The pipe ignores later frames with the
    /// watch's id.
    pub(crate) fn enqueue_cancellation(&mut self, WatchId(id): WatchId) {
        if let Some(conn) = self.conn.as_mut().filter(|_| self.watches.is_live(id)) {
            conn.buffer_frame(RequestKind::CancelWatch, id, &id.to_le_bytes());
        }
        self.pending_requests.remove(&id);
        self.watches.remove(id);
    }

    /// Returns the next changes of a watch, or `None` if none arrive within `timeout`.
    pub fn next_changes(
        &mut self,
        watch: WatchId,
        timeout: Duration,
    ) -> Result<Option<Changes>, Error> {
        let deadline = deadline_after(timeout);
        loop {
            if let Some(result) = self.take_changes(watch) {
                return result.map(Some);
            }
            if Instant::now() >= deadline {
                return Ok(None);
            }
            self.wait_for_events(deadline)?;
        }
    }

    /// Returns the oldest changes that a watch has received, or else the error that has ended it.
    pub(crate) fn take_changes(&mut self, WatchId(id): WatchId) -> Option<Result<Changes, Error>> {
        let result = self.watches.take(id)?;
        if !matches!(result, Err(Error::Door(ErrorCode::WatchTooSlow))) {
            return Some(result);
        }

        // The server ended the watch because this client read too slowly. All buffered changes have
        // now been consumed.
        let query = self.watches.reopen(id)?;
        self.conn.as_mut()?.buffer_frame(RequestKind::Watch, id, &query.encode());
        None
    }
}
