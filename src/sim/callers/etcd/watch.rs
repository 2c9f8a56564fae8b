//! A simulated etcd watch. Like etcd's own client, it resumes after the last revision that it has received completely.

use quorate_realms::kv::model::{Model, Rec};
use quorate_realms::kv::ops;
use quorate_wire::protobuf::{fields, number_in, put_bytes, put_message, put_number, within};

use super::words::{rec, revision};
use crate::callers::judge::{Judge, Verdict, short};

#[derive(Clone, Debug)]
pub struct Watch {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
    /// The original start revision, or 0 if not known yet.
    from: u64,
    /// The revision at which to resume after a reconnect.
    next: u64,
    /// The index of the next change to expect in the model. `whole` is the index after the last complete revision.
    at: usize,
    whole: usize,
    no_puts: bool,
    no_deletions: bool,
    before: bool,
    in_parts: bool,
    /// The client has sent a cancel request.
    pub ends: bool,
}

/// The bits of `flags` in `new` select the watch's options.
impl Watch {
    pub fn new(judge: &Judge, key: Vec<u8>, end: Vec<u8>, from: u64, flags: u64) -> Watch {
        let at = judge.after(from);
        let is = |bit: u64| flags >> bit & 1 != 0;
        Watch {
            key,
            end,
            from,
            next: from,
            at,
            whole: at,
            no_puts: is(0) && is(1),
            no_deletions: is(0) && !is(1),
            before: is(2),
            in_parts: is(3),
            ends: false,
        }
    }

    /// Rewinds to the last complete revision after a disconnect.
    pub fn cut_off(mut self) -> Watch {
        self.at = self.whole;
        self
    }

    /// The `WatchRequest` that starts or resumes this watch.
    pub fn request(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_message(&mut out, 1, |out| {
            put_bytes(out, 1, &self.key);
            put_bytes(out, 2, &self.end);
            put_number(out, 3, self.next);
            if self.no_puts || self.no_deletions {
                put_bytes(out, 5, &[u8::from(self.no_deletions)]);
            }
            put_number(out, 6, u64::from(self.before));
            put_number(out, 8, u64::from(self.in_parts));
        });
        out
    }

    pub fn on_created(&mut self, judge: &Judge, revision: u64) {
        if self.next == 0 {
            (self.from, self.next) = (revision + 1, revision + 1);
            self.at = judge.after(self.from);
            self.whole = self.at;
        }
    }

    fn wants(&self, rec: &Rec) -> bool {
        let is_barred = if rec.version == 0 { self.no_deletions } else { self.no_puts };
        rec.modified >= self.from && !is_barred && ops::within(&rec.key, &self.key, &self.end)
    }

    /// The first matching change up to revision `upto` that the watch has not received.
    pub fn lacks<'a>(&self, model: &'a Model, upto: u64) -> Option<&'a Rec> {
        let changes = model.changes.get(self.at..)?;
        let until = changes.iter().take_while(|rec| rec.modified <= upto);
        until.map(|rec| &**rec).find(|rec| self.wants(rec))
    }

    /// Invariant 30: a watch receives every change once and in order, and no revision is split unless it allows fragments.
    /// Returns the number of events.
    pub fn on_events(&mut self, judge: &Judge, response: &[u8]) -> Verdict<u64> {
        let (model, mut count, mut last) = (&judge.model, 0, 0);
        for (_, event) in fields(response).filter(|(number, _)| *number == 11) {
            let event = event.bytes();
            let told = rec(within(event, 2));
            let expected = loop {
                let change = model.changes.get(self.at);
                self.at += 1;
                if change.is_none_or(|change| self.wants(change)) {
                    break change;
                }
            };
            if expected.is_none_or(|change| **change != told)
                || (number_in(event, 1) != 0) != (told.version == 0)
            {
                return Err(format!("30: a watch received {} instead of {}", short(&told), short(&expected)));
            }
            let before =
                fields(event).find(|(number, _)| *number == 3).map(|(_, before)| rec(before.bytes()));
            let was = model.at(&told.key, told.modified - 1).filter(|was| self.before && was.version > 0);
            // Compaction may have removed the previous value.
            if before.as_ref() != was.map(|was| &**was)
                && !(before.is_none() && told.modified <= model.compacted + 1)
            {
                return Err(format!(
                    "30: an event says that {} was there, it was {}",
                    short(&before),
                    short(&was)
                ));
            }
            (count, last) = (count + 1, told.modified);
        }
        let shown = revision(response);
        if number_in(response, 7) != 0 {
            return if self.in_parts { Ok(count) } else { Err("30: an unrequested fragment".into()) };
        }
        if last > 0 {
            if let Some(missing) = self.lacks(model, last) {
                return Err(format!("30: revision {last} is split, {} is missing", short(missing)));
            }
            if shown < last {
                return Err(format!("30: a change of revision {last} was sent at revision {shown}"));
            }
            (self.next, self.whole) = (last + 1, self.at);
        }
        Ok(count)
    }

    /// Invariant 30: a progress notification follows all events up to its revision.
    pub fn on_progress(&mut self, judge: &Judge, revision: u64) -> Verdict {
        if let Some(missing) = self.lacks(&judge.model, revision) {
            return Err(format!(
                "30: a watch is reported to be at revision {revision}, and did not receive {}",
                short(missing)
            ));
        }
        self.next = self.next.max(revision + 1);
        Ok(())
    }
}
