//! Receives a snapshot upload and submits its slices to the log, one at a time.

use quorate_door::{Cx, Outcome, Stop};
use quorate_realms::catalog::fields::PutFields;
use quorate_realms::catalog::ops::{GIVEN_UP, NOT_DONE, RESTORE, STAGE};
use quorate_realms::catalog::restore::put_stage;
use quorate_realms::reply;

use super::{Pending, READ_TIMEOUT, Session};
use crate::archive::restore::{Next, Restore};
use crate::lane::Lane;
use crate::ops::write;
use crate::refusal::{LEADERSHIP_LOST, Refused};
use crate::reply::Reply;

/// An upload must deliver this many bytes in every `READ_TIMEOUT`.
const PROGRESS_MIN: usize = 64 << 10;

impl Session {
    /// Continues with the input that is already buffered. Further input goes to `take_archive`.
    pub(super) fn begin_archive(&mut self, cx: &mut Cx<'_>, restore: Box<Restore>) {
        self.pending = Pending::Restoring(restore);
        self.take_archive(cx, &mut &[][..]);
    }

    /// Consumes bytes of an archive. Returns `None` when the upload is over and other requests may follow.
    pub(super) fn take_archive(&mut self, cx: &mut Cx<'_>, rest: &mut &[u8]) -> Option<Stop> {
        let mut restore = match std::mem::take(&mut self.pending) {
            Pending::Restoring(restore) => restore,
            other => {
                self.pending = other;
                return None;
            }
        };
        let mut submit = |kind, put: &dyn Fn(&mut Vec<u8>)| {
            cx.write(&write(kind), 0, |out| put(out));
            Some(Stop::Session)
        };
        let (id, nth, there) = (restore.id, restore.nth, rest.len());
        let next = restore.next(rest);
        restore.taken += there - rest.len();
        let stop = match next {
            Ok(Next::Bytes) => {
                restore.received = restore.taken + rest.len();
                if restore.checked.is_none() {
                    restore.checked = Some(restore.received);
                    cx.alarm(cx.now.plus(READ_TIMEOUT));
                }
                self.pending = Pending::Restoring(restore);
                return Some(Stop::Frame(rest.len() + 1));
            }
            Ok(Next::Stage(ops)) => submit(STAGE, &|out| put_stage(out, id, nth, &ops)),
            // Do not replace the catalog with an empty archive.
            Ok(Next::Replace) if nth == 0 => {
                self.closes = restore.closes;
                self.refuse(cx, &Refused::new(500, "the snapshot has no records"));
                return None;
            }
            Ok(Next::Replace) => {
                restore.is_last = true;
                let last = restore.reader.importer.last_index;
                submit(RESTORE, &|out| [id, last].iter().for_each(|number| out.put_number(*number)))
            }
            Err(why) => {
                self.closes = true; // The rest of the body will not be read.
                self.abort_upload(cx, &restore, Refused::new(500, why));
                return Some(Stop::Session);
            }
        };
        if restore.is_whole {
            self.closes = restore.closes;
        }
        restore.checked = None;
        restore.nth += 1;
        self.pending = Pending::Staged(restore);
        stop
    }

    /// Responds with an error and discards the staged records.
    fn abort_upload(&mut self, cx: &mut Cx<'_>, restore: &Restore, why: Refused) {
        if let Some(id) = restore.staged() {
            cx.write(&write(STAGE), 0, |out| put_stage(out, id, GIVEN_UP, &[]));
        }
        self.refuse(cx, &why);
    }

    /// Aborts an upload that is too slow, because it would hold up other restores.
    pub(super) fn check_upload_progress(&mut self, cx: &mut Cx<'_>, mut restore: Box<Restore>) {
        if restore.checked.is_some_and(|checked| restore.received < checked + PROGRESS_MIN) {
            return self.abort_upload(
                cx,
                &restore,
                Refused::new(408, "timed out waiting for the rest of the snapshot"),
            );
        }
        restore.checked = Some(restore.received);
        cx.alarm(cx.now.plus(READ_TIMEOUT));
        self.pending = Pending::Restoring(restore);
    }

    /// Handles the outcome of a staged slice or of the final replacement.
    pub(super) fn on_staged(
        &mut self,
        lane: &mut Lane,
        cx: &mut Cx<'_>,
        restore: Box<Restore>,
        outcome: Outcome<'_>,
    ) {
        let found = match outcome {
            Outcome::Done { mut reply, .. } => {
                reply::Reply::take(&mut reply).map(|reply| (reply.status, reply.flags))
            }
            Outcome::Unknown => None,
        };
        let why: String = match found {
            Some((reply::Status::Ok, flags)) if flags & NOT_DONE == 0 => {
                if restore.is_last {
                    return self.respond(cx, &restore.request, &Reply::default(), &mut lane.press);
                }
                return self.begin_archive(cx, restore);
            }
            Some((reply::Status::Ok | reply::Status::Malformed, _)) => {
                "another client has started a restore; try again when it has finished".into()
            }
            Some((status, _)) => status.to_string(),
            None => LEADERSHIP_LOST.into(),
        };
        self.abort_upload(cx, &restore, Refused::new(500, why));
    }
}
