//! A simulated etcd watch. Like etcd's own client, it resumes after the last revision that it has received completely.

use quorate_realms::kv::model::{Model, ModelRecord};
use quorate_realms::kv::ops;
use quorate_wire::etcd::{EventType, FilterType, WatchCreateRequest, WatchRequest, WatchResponse};

use super::codec::to_record;
use crate::callers::oracle::{ModelOracle, Verdict, abbreviate};

#[derive(Clone, Debug)]
pub struct Watch {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
    /// The original start revision, or 0 if not known yet.
    start_revision: u64,
    /// The revision at which to resume after a reconnect.
    resume_revision: u64,
    /// The index of the next change to expect in the model. `resume_change` is the index after the last complete revision.
    next_change: usize,
    resume_change: usize,
    no_puts: bool,
    no_deletions: bool,
    prev_kv: bool,
    allows_fragments: bool,
    /// The client has sent a cancel request.
    pub is_cancelling: bool,
}

impl Watch {
    /// Creates a watch on `key..end`. Bits 0 and 1 of `flags` select the event filter, bit 2 selects `prev_kv`, and bit 3 allows
    /// fragments.
    pub fn new(oracle: &ModelOracle, key: Vec<u8>, end: Vec<u8>, start_revision: u64, flags: u64) -> Watch {
        let next_change = oracle.first_change_at(start_revision);
        let has_bit = |bit: u64| flags >> bit & 1 != 0;
        Watch {
            key,
            end,
            start_revision,
            resume_revision: start_revision,
            next_change,
            resume_change: next_change,
            no_puts: has_bit(0) && has_bit(1),
            no_deletions: has_bit(0) && !has_bit(1),
            prev_kv: has_bit(2),
            allows_fragments: has_bit(3),
            is_cancelling: false,
        }
    }

    /// Rewinds to the last complete revision after a disconnect.
    pub fn rewind(mut self) -> Watch {
        self.next_change = self.resume_change;
        self
    }

    /// The `WatchRequest` that starts or resumes this watch.
    pub fn request(&self) -> WatchRequest {
        let filter = self.no_puts.then_some(FilterType::NoPut).or(self.no_deletions.then_some(FilterType::NoDelete));
        let create = WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.end.clone(),
            start_revision: self.resume_revision,
            filters: Vec::from_iter(filter.map(i32::from)),
            prev_kv: self.prev_kv,
            fragment: self.allows_fragments,
            ..WatchCreateRequest::default()
        };
        WatchRequest { create: Some(create), ..WatchRequest::default() }
    }

    pub fn on_created(&mut self, oracle: &ModelOracle, revision: u64) {
        if self.resume_revision == 0 {
            (self.start_revision, self.resume_revision) = (revision + 1, revision + 1);
            self.next_change = oracle.first_change_at(self.start_revision);
            self.resume_change = self.next_change;
        }
    }

    fn matches(&self, rec: &ModelRecord) -> bool {
        let is_filtered = if rec.version == 0 { self.no_deletions } else { self.no_puts };
        rec.mod_revision >= self.start_revision && !is_filtered && ops::in_range(&rec.key, &self.key, &self.end)
    }

    /// The first matching change up to revision `max_revision` that the watch has not received.
    pub fn first_missed<'a>(&self, model: &'a Model, max_revision: u64) -> Option<&'a ModelRecord> {
        let changes = model.changes.get(self.next_change..)?;
        let candidates = changes.iter().take_while(|rec| rec.mod_revision <= max_revision);
        candidates.map(|rec| &**rec).find(|rec| self.matches(rec))
    }

    /// Invariant 30: a watch receives every change once and in order, and no revision is split unless it allows fragments.
    /// Returns the number of events.
    pub fn on_events(&mut self, oracle: &ModelOracle, response: WatchResponse) -> Verdict<u64> {
        let (model, mut count, mut last_revision) = (&oracle.model, 0, 0);
        for event in response.events {
            let received = to_record(event.kv.unwrap_or_default());
            let expected = loop {
                let change = model.changes.get(self.next_change);
                self.next_change += 1;
                if change.is_none_or(|change| self.matches(change)) {
                    break change;
                }
            };
            if expected.is_none_or(|change| **change != received)
                || (event.kind == EventType::Delete as i32) != (received.version == 0)
            {
                return Err(format!(
                    "30: a watch received {} instead of {}",
                    abbreviate(&received),
                    abbreviate(&expected)
                ));
            }
            let prev_kv = event.prev_kv.map(to_record);
            let expected_prev = model
                .get_at(&received.key, received.mod_revision - 1)
                .filter(|expected_prev| self.prev_kv && expected_prev.version > 0);
            // Compaction may have removed the previous value.
            if prev_kv.as_ref() != expected_prev.map(|expected_prev| &**expected_prev)
                && !(prev_kv.is_none() && received.mod_revision <= model.compacted + 1)
            {
                return Err(format!(
                    "30: an event has the previous value {} instead of {}",
                    abbreviate(&prev_kv),
                    abbreviate(&expected_prev)
                ));
            }
            (count, last_revision) = (count + 1, received.mod_revision);
        }
        let header_revision = response.header.unwrap_or_default().revision;
        if response.fragment {
            return if self.allows_fragments { Ok(count) } else { Err("30: an unrequested fragment".into()) };
        }
        if last_revision > 0 {
            if let Some(missing) = self.first_missed(model, last_revision) {
                return Err(format!("30: revision {last_revision} is split, {} is missing", abbreviate(missing)));
            }
            if header_revision < last_revision {
                return Err(format!("30: a change of revision {last_revision} was sent at revision {header_revision}"));
            }
            (self.resume_revision, self.resume_change) = (last_revision + 1, self.next_change);
        }
        Ok(count)
    }

    /// Invariant 30: a progress notification follows all events up to its revision.
    pub fn on_progress(&mut self, oracle: &ModelOracle, revision: u64) -> Verdict {
        if let Some(missing) = self.first_missed(&oracle.model, revision) {
            return Err(format!(
                "30: a watch is reported to be at revision {revision}, and did not receive {}",
                abbreviate(missing)
            ));
        }
        self.resume_revision = self.resume_revision.max(revision + 1);
        Ok(())
    }
}
