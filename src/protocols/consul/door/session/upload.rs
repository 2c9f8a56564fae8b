//! Receives a snapshot upload, and submits its records to the log one slice at a time. See
//! `archive::restore`.

use quorate_api::door::{Cx, Outcome, StopReason};
use quorate_frames::reply;

use super::{Pending, READ_TIMEOUT, Session};
use crate::door::archive::restore::{Restore, RestoreStep};
use crate::door::edge::EdgeState;
use crate::door::error::{ApiError, LEADERSHIP_LOST, server_error};
use crate::door::ops::{abort_restore, catalog_header};
use crate::door::reply::Reply;
use crate::realm::fields::FieldWriter;
use crate::realm::ops::{CONDITION_FAILED, RESTORE, STAGE_RESTORE};
use crate::realm::restore::encode_stage_restore;

/// An upload must deliver this many bytes in every `READ_TIMEOUT`.
const PROGRESS_BYTES_MIN: usize = 64 << 10;

impl Session {
    /// Advances the upload as far as possible without new input. Input that arrives later goes to
    /// `feed_archive`.
    pub(super) fn continue_upload(
        &mut self,
        edge: &EdgeState,
        cx: &mut Cx<'_>,
        restore: Box<Restore>,
    ) {
        self.pending = Pending::Restoring(restore);
        self.feed_archive(edge, cx, &mut &[][..]);
    }

    /// Consumes bytes of an archive. Returns `None` when the upload is over and other requests may
    /// follow.
    pub(super) fn feed_archive(
        &mut self,
        edge: &EdgeState,
        cx: &mut Cx<'_>,
        rest: &mut &[u8],
    ) -> Option<StopReason> {
        let mut restore = match std::mem::take(&mut self.pending) {
            Pending::Restoring(restore) => restore,
            other => {
                self.pending = other;
                return None;
            }
        };

        let memory_use = cx.memory_use();
        let mut submit_command = |kind, write_payload: &dyn Fn(&mut Vec<u8>)| {
            cx.write(&catalog_header(kind), 0, |out| write_payload(out));
            Some(StopReason::SessionBusy)
        };

        let id = restore.id;
        let slice_index = restore.slice_count;
        let input_len = rest.len();
        let step = restore.next_step(rest, memory_use);
        restore.consumed_bytes += input_len - rest.len();

        let stop = match step {
            Ok(RestoreStep::NeedInput) => {
                self.await_input(cx, restore, rest.len());
                return Some(StopReason::NeedBytes(rest.len() + 1));
            }
            Ok(RestoreStep::Import) => {
                self.submit_import(edge, cx, restore);
                return Some(StopReason::SessionBusy);
            }
            Ok(RestoreStep::Stage(ops)) => submit_command(STAGE_RESTORE, &|out| {
                encode_stage_restore(out, id, slice_index, &ops)
            }),
            // Do not replace the catalog with an empty archive.
            Ok(RestoreStep::Replace) if slice_index == 0 => {
                self.should_close = restore.wants_close;
                self.reject(cx, &server_error("the snapshot has no records"));
                return None;
            }
            Ok(RestoreStep::Replace) => {
                restore.is_replacing = true;
                let last_index = restore.reader.importer.last_index;
                submit_command(RESTORE, &|out| {
                    [id, last_index].iter().for_each(|number| out.put_number(*number))
                })
            }
            Err(error) => {
                self.should_close = true; // The rest of the body will not be read.
                self.abort_upload(cx, &restore, error);
                return Some(StopReason::SessionBusy);
            }
        };

        if restore.is_complete {
            self.should_close = restore.wants_close;
        }
        restore.last_checked_bytes = None;
        restore.slice_count += 1;
        self.pending = Pending::Staged(restore);
        stop
    }

    /// Continues after a worker has run `Restore::import`.
    pub(super) fn on_imported(
        &mut self,
        edge: &EdgeState,
        cx: &mut Cx<'_>,
        restore: Box<Restore>,
        result: Result<(), ApiError>,
    ) {
        if let Err(error) = result {
            self.should_close = true; // The rest of the body will not be read.
            return self.abort_upload(cx, &restore, error);
        }

        self.continue_upload(edge, cx, restore);
    }

    /// Waits for more of the archive. `buffered_len` bytes have arrived but cannot be parsed yet.
    fn await_input(&mut self, cx: &mut Cx<'_>, mut restore: Box<Restore>, buffered_len: usize) {
        restore.received_bytes = restore.consumed_bytes + buffered_len;
        if restore.last_checked_bytes.is_none() {
            restore.last_checked_bytes = Some(restore.received_bytes);
            restore.check_at = cx.now.plus(READ_TIMEOUT);
        }

        // The session ignores the alarm while a worker has the upload. A slow client can make that
        // happen for every alarm.
        if cx.now >= restore.check_at {
            return self.check_upload_progress(cx, restore);
        }

        cx.set_alarm(restore.check_at);
        self.pending = Pending::Restoring(restore);
    }

    /// Responds with an error and discards the staged records.
    fn abort_upload(&mut self, cx: &mut Cx<'_>, restore: &Restore, error: ApiError) {
        if let Some(id) = restore.staging_id() {
            abort_restore(cx, id);
        }
        self.reject(cx, &error);
    }

    /// Aborts the upload if it has delivered fewer than `PROGRESS_BYTES_MIN` bytes since the last
    /// check. A slow upload would delay other restores.
    pub(super) fn check_upload_progress(&mut self, cx: &mut Cx<'_>, mut restore: Box<Restore>) {
        if restore
            .last_checked_bytes
            .is_some_and(|last_checked| restore.received_bytes < last_checked + PROGRESS_BYTES_MIN)
        {
            let error = ApiError::new(408, "timed out waiting for the rest of the snapshot");
            return self.abort_upload(cx, &restore, error);
        }
        restore.last_checked_bytes = Some(restore.received_bytes);
        restore.check_at = cx.now.plus(READ_TIMEOUT);
        cx.set_alarm(restore.check_at);
        self.pending = Pending::Restoring(restore);
    }

    /// Handles the outcome of an upload's command, which either stored a slice of records or
    /// replaced the catalog.
    pub(super) fn on_staged(
        &mut self,
        edge: &mut EdgeState,
        cx: &mut Cx<'_>,
        restore: Box<Restore>,
        outcome: Outcome<'_>,
    ) {
        let error: String = match outcome
            .reply()
            .and_then(reply::Reply::parse)
            .map(|reply| (reply.status, reply.flags))
        {
            Some((reply::Status::Ok, flags)) if flags & CONDITION_FAILED == 0 => {
                if restore.is_replacing {
                    return self.respond(
                        cx,
                        &restore.request,
                        &Reply::default(),
                        &mut edge.compressor,
                    );
                }
                return self.continue_upload(edge, cx, restore);
            }
            Some((reply::Status::Ok | reply::Status::Malformed, _)) => {
                "another client has started a restore; try again when it has finished".into()
            }
            Some((status, _)) => status.to_string(),
            None => LEADERSHIP_LOST.into(),
        };
        self.abort_upload(cx, &restore, server_error(error));
    }
}
