//! Sessions, which hold locks on keys. A session ends when its node is deleted, one of its checks fails, or it is not renewed in
//! time.
//!
//! Renewals and expiries are both commands. An expiry names the last renewal that the leader knew and has no effect after a newer
//! one, so an acknowledged renewal is never lost.

use quorate_base::Nanos;
use quorate_base::planted::{self, Bug};

use super::Catalog;
use super::fields::{Fields, PutFields};
use super::grants::Kind;
use super::ops::Op;
use super::records::{CRITICAL, Id, Session};
use super::refusals::uuid;
use super::rights::By;
use super::tables::{Place, key};
use super::topics::Topic;
use super::work::{Done, Step, timer};
use crate::reply::{self, Status};
use crate::{Effects, Flow};

/// The key in `Bound` that ties a session to a check, or to the node if `check` is empty.
fn bound(node: &str, check: &str, id: &Id) -> Vec<u8> {
    [&key(&[node, check, ""])[..], id].concat()
}

impl Catalog {
    pub(super) fn open_session(&mut self, id: Id, asked: Session<'_>) -> Done {
        if self.state.has_half(&id) {
            return Err(format!("the id {} is taken", uuid(&id)));
        }
        if self.state.node(asked.node).is_none() {
            return Err("Missing node registration".into());
        }
        for check in asked.all_checks() {
            let found = self.state.check(asked.node, check);
            let found = found.ok_or_else(|| format!("Missing check '{check}' registration"))?;
            if found.status == CRITICAL {
                return Err(format!("Check '{check}' is in critical state"));
            }
        }
        let session = Session {
            create: self.work.created(None),
            modify: self.work.index,
            renewed: self.work.now.0,
            ..asked
        };
        self.put_session(&id, &session);
        for check in std::iter::once("").chain(asked.all_checks()) {
            self.state.put(Place::Bound, &bound(asked.node, check, &id), &[]);
        }
        if asked.span > 0 {
            self.work.timers.push((id, Nanos(asked.span)));
        }
        self.change(Topic::Sessions);
        self.work.found.extend_from_slice(&id);
        Ok(true)
    }

    fn put_session(&mut self, id: &Id, session: &Session<'_>) {
        let mut record = Vec::new();
        session.write(&mut record);
        self.state.put(Place::Sessions, id, &record);
    }

    /// Deletes a session. Later steps release its locks and delete its queries.
    pub(super) fn end_session(&mut self, id: &Id) {
        let Some(record) = self.state.table(Place::Sessions).get(id).map(<[u8]>::to_vec) else { return };
        let Some(session) = Session::open(&record) else { return };
        let state = &mut self.state;
        state.table_mut(Place::Sessions).remove(id);
        for check in std::iter::once("").chain(session.all_checks()) {
            state.table_mut(Place::Bound).remove(&bound(session.node, check, id));
        }
        self.work.timers.push((*id, Nanos(0)));
        if self.query_of(id).is_some() {
            self.work.then(Step::DropQueries(*id));
        }
        if !planted::is(Bug::KeepLocks) {
            self.work.then(Step::LetGo { id: *id, delay: session.delay, deletes: session.deletes == 1 });
        }
        self.change(Topic::Sessions);
    }

    /// See `ops::RENEW`.
    pub(super) fn renew(&mut self, payload: &[u8], now: Nanos, effects: &mut Effects) {
        let start = reply::begin(&mut effects.reply);
        let mut fields = Fields(payload);
        while let Some((by, id)) = By::take(&mut fields).zip(fields.array()) {
            let record = self.state.table(Place::Sessions).get(&id).map(<[u8]>::to_vec);
            let Some(session) = record.as_deref().and_then(Session::open) else {
                effects.reply.push(0);
                continue;
            };
            // Renewing a session needs the same permission as destroying it.
            let rights = self.state.rights(by);
            if let Err(why) = rights.and_then(|rights| self.state.judge(&rights, &Op::End(id))) {
                effects.reply.push(2);
                effects.reply.put_text(&why);
                continue;
            }
            let session = Session { renewed: now.0, ..session };
            self.put_session(&id, &session);
            self.restart(&id, &session);
            effects.reply.push(1);
            session.write(&mut effects.reply);
        }
        effects.work = 8 * effects.reply.len(); // Each record is read, written and returned.
        reply::finish(&mut effects.reply, start, Status::Ok, 0, self.state.index);
    }

    fn restart(&mut self, id: &Id, session: &Session<'_>) {
        if session.span > 0 && !self.timers.touch(timer(id), Nanos(session.renewed)) {
            // The expiry was already proposed, but this renewal voids it.
            self.timers.set(timer(id), Nanos(session.span), Nanos(session.renewed));
        }
    }

    /// See `ops::EXPIRE`.
    pub(super) fn expire(&mut self, payload: &[u8], effects: &mut Effects) -> Flow {
        let mut fields = Fields(payload);
        if let (Some(id), Some(seen)) = (fields.array(), fields.number()) {
            let record = self.state.table(Place::Sessions).get(&id).map(<[u8]>::to_vec);
            if let Some(session) = record.as_deref().and_then(Session::open) {
                if session.renewed != seen {
                    self.restart(&id, &session);
                } else {
                    self.keep_before();
                    self.end_session(&id);
                }
            } else if self.state.grant(Kind::Token, &id).is_some_and(|token| token.since == seen) {
                self.drop_grant(Kind::Token, &id);
            }
        }
        self.finish(effects)
    }

    /// The payload of the `EXPIRE` command for an expired timer.
    pub(super) fn expiry(&self, timer: u64) -> Option<Vec<u8>> {
        let half = timer.to_be_bytes();
        let found = self.state.table(Place::Sessions).first_from(&half);
        if let Some((id, record)) = found.filter(|(id, _)| id.starts_with(&half)) {
            return Some([&id.to_vec()[..], &Session::open(record)?.renewed.to_le_bytes()].concat());
        }
        let (id, token) = self.state.token_from(&half)?;
        Some([&id[..], &token.since.to_le_bytes()].concat())
    }
}
