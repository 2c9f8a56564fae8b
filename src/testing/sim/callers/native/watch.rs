//! Checks the events of a native watch against the model.

use anyhow::{Result, bail, ensure};
use quorate_frames::reply::Status;
use quorate_kv::model::ModelRecord;
use quorate_kv::model::decode::to_model_record;
use quorate_kv::ops::{self, EventGroup, HistoryQuery, Record};

use crate::callers::oracle::abbreviate;
use crate::callers::shared::SharedState;

/// A watch and its position in the model's list of changes.
pub struct Watch {
    pub query: HistoryQuery,
    /// The index of the next expected change in `Model::changes`.
    pub next_change: usize,
}

impl Watch {
    /// Whether the watch covers this change. A watch may start at a future revision.
    pub fn matches(&self, change: &ModelRecord) -> bool {
        change.mod_revision >= self.query.revision
            && ops::in_range(&change.key, &self.query.key, &self.query.end)
    }

    /// Invariant 26: a watch receives every matching change once and in order. Returns the highest
    /// revision received.
    pub fn on_event(&mut self, body: &[u8], shared: &mut SharedState) -> Result<u64> {
        let model = &shared.oracle.model;
        let mut last_revision = 0;
        for group in EventGroup::decode_all(body) {
            last_revision = group.revision;
            for record in Record::decode_all(group.bytes) {
                if record.flags & ops::PREV_KV != 0 {
                    let previous_record = model.get_at(record.key, group.revision - 1);
                    if previous_record
                        .is_none_or(|previous_record| **previous_record != to_model_record(record))
                    {
                        let actual = abbreviate(&record);
                        let expected = abbreviate(&previous_record);
                        bail!("26: an event has the previous value {actual} instead of {expected}");
                    }
                    continue;
                }
                shared.stats.native_events += 1;
                let (expected, next_change) =
                    shared.oracle.next_change(self.next_change, |change| self.matches(change));
                self.next_change = next_change;
                if expected != Some(&to_model_record(record)) {
                    bail!(
                        "26: a watch received {} instead of {}",
                        abbreviate(&record),
                        abbreviate(&expected)
                    );
                }
            }
        }
        Ok(last_revision)
    }

    /// Checks the end of a watch. Either its start revision was compacted, or it must have received
    /// all changes below `revision`.
    pub fn on_end(&self, code: u16, revision: u64, shared: &mut SharedState) -> Result<()> {
        let oracle = &shared.oracle;
        if Status::from_code(code) == Some(Status::Compacted) {
            shared.stats.watches_compacted += 1;
            let compacted_revision = oracle.model.compacted;
            ensure!(
                revision.max(self.query.revision) < compacted_revision,
                "26: a watch from revision {revision} was rejected, but the compacted revision is \
                 {compacted_revision}"
            );
            return Ok(());
        }
        ensure!(code == 0, "26: a watch ends with code {code}");
        let end_index = oracle.first_change_at(revision);
        let unseen_changes =
            oracle.model.changes.get(self.next_change..end_index).unwrap_or_default();
        if let Some(missed_change) =
            unseen_changes.iter().find(|change| self.matches(change)).map(abbreviate)
        {
            bail!(
                "26: a watch ends as complete below revision {revision}, but did not receive \
                 {missed_change}"
            );
        }
        Ok(())
    }
}
