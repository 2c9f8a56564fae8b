//! A simulated etcd watch. Like etcd's own client, it resumes after the last revision that it has
//! received completely.

use anyhow::{Result, bail, ensure};
use quorate_codecs::etcd::{
    EventType, FilterType, WatchCreateRequest, WatchRequest, WatchResponse,
};
use quorate_kv::model::{Model, ModelRecord};
use quorate_kv::ops;

use super::codec::to_record;
use crate::callers::oracle::{ModelOracle, abbreviate};

#[derive(Clone, Debug)]
pub struct Watch {
    pub key: Vec<u8>,
    pub end: Vec<u8>,
    /// The id that the client has chosen, or 0.
    pub chosen_id: i64,
    /// The original start revision, or 0 if not known yet.
    start_revision: u64,
    /// The revision at which to resume after a reconnect.
    resume_revision: u64,
    /// The index of the next expected change in `Model::changes`.
    next_change: usize,
    /// The index in `Model::changes` of the first change after the last completely received
    /// revision.
    resume_change: usize,
    filters_puts: bool,
    filters_deletions: bool,
    wants_prev_kv: bool,
    allows_fragments: bool,
    /// Whether the client has sent a request to cancel the watch.
    pub is_cancelling: bool,
    /// Whether the watch has reached its server's current revision on this connection.
    pub is_up_to_date: bool,
}

impl Watch {
    /// Creates a watch on `key..end`. `flags` holds random bits: bit 0 enables an event filter, and
    /// bit 1 chooses between filtering out puts and deletions. Bit 2 requests `prev_kv`, and bit 3
    /// allows fragments.
    pub fn new(
        oracle: &ModelOracle,
        key: Vec<u8>,
        end: Vec<u8>,
        start_revision: u64,
        flags: u64,
    ) -> Watch {
        let next_change = oracle.first_change_at(start_revision);
        let has_bit = |bit: u64| flags >> bit & 1 != 0;
        Watch {
            key,
            end,
            chosen_id: 0,
            start_revision,
            resume_revision: start_revision,
            next_change,
            resume_change: next_change,
            filters_puts: has_bit(0) && has_bit(1),
            filters_deletions: has_bit(0) && !has_bit(1),
            wants_prev_kv: has_bit(2),
            allows_fragments: has_bit(3),
            is_cancelling: false,
            is_up_to_date: false,
        }
    }

    /// Prepares the watch to resume after a disconnection, by going back to the end of the last
    /// completely received revision.
    pub fn rewind(mut self) -> Watch {
        self.next_change = self.resume_change;
        self
    }

    /// The `WatchRequest` that starts or resumes this watch.
    pub fn request(&self) -> WatchRequest {
        let filter = self
            .filters_puts
            .then_some(FilterType::NoPut)
            .or(self.filters_deletions.then_some(FilterType::NoDelete));
        let create = WatchCreateRequest {
            key: self.key.clone(),
            range_end: self.end.clone(),
            start_revision: self.resume_revision,
            filters: Vec::from_iter(filter.map(i32::from)),
            prev_kv: self.wants_prev_kv,
            fragment: self.allows_fragments,
            watch_id: self.chosen_id,
            ..WatchCreateRequest::default()
        };
        WatchRequest { create: Some(create), ..WatchRequest::default() }
    }

    pub fn on_created(&mut self, oracle: &ModelOracle, revision: u64) {
        self.is_up_to_date = self.resume_revision == 0;
        if self.resume_revision == 0 {
            self.start_revision = revision + 1;
            self.resume_revision = revision + 1;
            self.next_change = oracle.first_change_at(self.start_revision);
            self.resume_change = self.next_change;
        }
    }

    fn matches(&self, record: &ModelRecord) -> bool {
        let is_filtered =
            if record.version == 0 { self.filters_deletions } else { self.filters_puts };
        record.mod_revision >= self.start_revision
            && !is_filtered
            && ops::in_range(&record.key, &self.key, &self.end)
    }

    /// The first matching change up to revision `max_revision` that the watch has not received.
    pub fn first_missed<'a>(&self, model: &'a Model, max_revision: u64) -> Option<&'a ModelRecord> {
        let changes = model.changes.get(self.next_change..)?;
        let due_changes = changes.iter().take_while(|record| record.mod_revision <= max_revision);
        due_changes.map(|record| &**record).find(|record| self.matches(record))
    }

    /// Invariant 30: a watch receives every change once and in order, and no revision is split
    /// across responses unless the watch allows fragments. Returns the number of events.
    pub fn on_events(&mut self, oracle: &ModelOracle, response: WatchResponse) -> Result<u64> {
        let model = &oracle.model;
        let mut event_count = 0;
        let mut last_revision = 0;
        for event in response.events {
            let actual = to_record(event.kv.unwrap_or_default());
            let (expected, next_change) =
                oracle.next_change(self.next_change, |change| self.matches(change));
            self.next_change = next_change;
            let is_deletion = event.kind == EventType::Delete as i32;
            if expected != Some(&actual) || is_deletion != (actual.version == 0) {
                bail!(
                    "30: a watch received {} instead of {}",
                    abbreviate(&actual),
                    abbreviate(&expected)
                );
            }
            let prev_kv = event.prev_kv.map(to_record);
            let expected_prev =
                model.get_at(&actual.key, actual.mod_revision - 1).map(|record| &**record);
            let expected_prev =
                expected_prev.filter(|record| self.wants_prev_kv && record.version > 0);
            // Compaction may have removed the previous value.
            let is_compacted = prev_kv.is_none() && actual.mod_revision <= model.compacted + 1;
            if prev_kv.as_ref() != expected_prev && !is_compacted {
                let actual = abbreviate(&prev_kv);
                let expected = abbreviate(&expected_prev);
                bail!("30: an event has the previous value {actual} instead of {expected}");
            }
            event_count += 1;
            last_revision = actual.mod_revision;
        }
        let header_revision = response.header.unwrap_or_default().revision;
        if response.fragment {
            ensure!(self.allows_fragments, "30: an unrequested fragment");
            return Ok(event_count);
        }
        if last_revision > 0 {
            if let Some(missed_change) = self.first_missed(model, last_revision) {
                bail!(
                    "30: revision {last_revision} is split, {} is missing",
                    abbreviate(missed_change)
                );
            }
            if header_revision < last_revision {
                bail!(
                    "30: a change of revision {last_revision} was sent at revision \
                     {header_revision}"
                );
            }
            self.resume_revision = last_revision + 1;
            self.resume_change = self.next_change;
        }
        Ok(event_count)
    }

    /// Invariant 30: a progress notification arrives only after all events up to its revision.
    pub fn on_progress(&mut self, oracle: &ModelOracle, revision: u64) -> Result<()> {
        if let Some(missed_change) = self.first_missed(&oracle.model, revision) {
            bail!(
                "30: a watch is reported to be at revision {revision}, and did not receive {}",
                abbreviate(missed_change)
            );
        }
        self.resume_revision = self.resume_revision.max(revision + 1);
        self.is_up_to_date = true;
        Ok(())
    }
}
