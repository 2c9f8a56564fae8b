//! Sessions, which hold locks on keys. A session ends when its node is deleted, one of its checks
//! fails, or it is not renewed in time.
//!
//! Renewals and expiries are both commands. An expiry carries the time of the last renewal that the
//! leader knew of, and has no effect after a newer renewal. An acknowledged renewal is therefore
//! never lost.

use std::collections::BTreeSet;

use quorate_api::{Effects, Progress};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::access::{Access, AlwaysOk};

use super::acl::AclKind;
use super::errors::format_uuid;
use super::execution::{Executor, OpOutcome, Step, session_timer_id};
use super::fields::{FieldReader, FieldWriter};
use super::ops::Op;
use super::permissions::Caller;
use super::reader::Reader;
use super::records::{CRITICAL, Id, Session};
use super::tables::{TableId, key};
use super::topics::Topic;

/// The key in `SessionBindings` that ties a session to a check, or to the node if `check` is empty.
fn binding_key(node: &str, check: &str, id: &Id) -> Vec<u8> {
    [&key(&[node, check, ""])[..], id].concat()
}

impl Executor<'_> {
    pub(super) fn create_session(&mut self, id: Id, requested_session: Session<'_>) -> OpOutcome {
        if self.state.read().has_id_prefix(&id) {
            return Err(format!("the id {} is taken", format_uuid(&id)));
        }
        if self.state.read().node(requested_session.node).is_none() {
            return Err("Missing node registration".into());
        }

        // A session can name one large check thousands of times.
        let mut seen_ids = BTreeSet::new();
        for check in requested_session.check_ids().filter(|check| seen_ids.insert(key(&[*check]))) {
            let stored_check = self.state.read().check_head(requested_session.node, check);
            let stored_check =
                stored_check.ok_or_else(|| format!("Missing check '{check}' registration"))?;
            if stored_check.status == CRITICAL {
                return Err(format!("Check '{check}' is in critical state"));
            }
        }
        let create = self.execution.create_index_for(None);
        let modify = self.execution.index;
        let session =
            Session { create, modify, renewed_at: self.execution.now.0, ..requested_session };
        self.state.put(TableId::Sessions, &id, &session.encode());
        for check in std::iter::once("").chain(requested_session.check_ids()) {
            self.state.put(
                TableId::SessionBindings,
                &binding_key(requested_session.node, check, &id),
                &[],
            );
        }
        if requested_session.ttl > 0 {
            self.execution.timers.push((id, Nanos(requested_session.ttl)));
        }
        self.mark_changed(Topic::Sessions);
        self.execution.results.extend_from_slice(&id);
        Ok(true)
    }

    /// Deletes a session. Later steps release its locks and delete its prepared queries.
    pub(super) fn destroy_session(&mut self, id: &Id) {
        let Some(record) = self.state.copy_record(TableId::Sessions, id) else { return };
        let Some(session) = Session::open(&record) else { return };
        self.state.remove(TableId::Sessions, id);
        for check in std::iter::once("").chain(session.check_ids()) {
            self.state.remove(TableId::SessionBindings, &binding_key(session.node, check, id));
        }
        self.execution.timers.push((*id, Nanos(0)));
        if self.first_session_query(id).is_some() {
            self.execution.push_step(Step::DeleteQueries(*id));
        }
        self.execution.push_step(Step::ReleaseLocks {
            id: *id,
            lock_delay: session.lock_delay,
            delete_keys: session.delete_keys == 1,
        });
        self.mark_changed(Topic::Sessions);
    }

    /// Starts or continues `ops::RENEW`. Queries do not show the time of a renewal, so they may run
    /// between its turns.
    pub(super) fn renew(&mut self, payload: &[u8], effects: &mut Effects) -> Progress {
        let mut fields = FieldReader(&payload[self.execution.next_op_offset..]);
        while let Some((caller, id)) = Caller::take(&mut fields).zip(fields.array()) {
            self.renew_session(caller, id);

            if !fields.0.is_empty() && self.meter.should_yield() {
                self.execution.next_op_offset = payload.len() - fields.0.len();
                return Progress::Pending;
            }
        }

        let start = reply::begin(&mut effects.reply);
        effects.reply.extend_from_slice(&self.execution.results);
        reply::finish(&mut effects.reply, start, Status::Ok, 0, self.state.index);
        self.end_command(effects);
        Progress::Done
    }

    fn renew_session(&mut self, caller: Option<Caller>, id: Id) {
        let record = self.state.copy_record(TableId::Sessions, &id);
        let Some(session) = record.as_deref().and_then(Session::open) else {
            return self.execution.results.push(0);
        };

        // Renewing a session needs the same permission as destroying it.
        let state = self.state.read();
        let authorizer = state.authorizer(caller).always_ok();
        if let Err(error) =
            authorizer.and_then(|authorizer| state.authorize(&authorizer, &Op::DestroySession(id)))
        {
            self.execution.results.push(2);
            return self.execution.results.put_text(&error);
        }

        let session = Session { renewed_at: self.execution.now.0, ..session };
        self.state.put(TableId::Sessions, &id, &session.encode());
        self.restart_session_timer(&id, &session);
        self.execution.results.push(1);
        session.write(&mut self.execution.results);
    }

    fn restart_session_timer(&mut self, id: &Id, session: &Session<'_>) {
        if session.ttl > 0 && !self.timers.renew(session_timer_id(id), Nanos(session.renewed_at)) {
            // The leader has already proposed an expiry, which this renewal overrides. Start a new
            // timer.
            self.timers.set(session_timer_id(id), Nanos(session.ttl), Nanos(session.renewed_at));
        }
    }

    /// Applies `ops::EXPIRE`.
    pub(super) fn expire(&mut self, payload: &[u8], effects: &mut Effects) -> Progress {
        let mut fields = FieldReader(payload);
        if let (Some(id), Some(last_renewal)) = (fields.array(), fields.number()) {
            let record = self.state.copy_record(TableId::Sessions, &id);
            if let Some(session) = record.as_deref().and_then(Session::open) {
                if session.renewed_at != last_renewal {
                    self.restart_session_timer(&id, &session);
                } else {
                    self.save_state();
                    self.destroy_session(&id);
                }
            } else if self
                .state
                .read()
                .grant(AclKind::Token, &id)
                .is_some_and(|token| token.issued_at == last_renewal)
            {
                self.delete_grant(AclKind::Token, &id);
            }
        }
        self.finish(effects)
    }
}

impl<A: Access> Reader<'_, A> {
    /// Returns the payload of the `EXPIRE` command for the session or token with this timer id, or
    /// `None` if it no longer exists.
    pub(super) fn expire_payload(self, timer: u64) -> Option<Vec<u8>> {
        let id_prefix = timer.to_be_bytes();
        if let Some((id, record)) = self.first_from(TableId::Sessions, &id_prefix, &id_prefix) {
            return Some([&id[..], &Session::open(record)?.renewed_at.to_le_bytes()].concat());
        }

        let (id, token) = self.token_by_id_prefix(&id_prefix)?;
        Some([&id[..], &token.issued_at.to_le_bytes()].concat())
    }
}
