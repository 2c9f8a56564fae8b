//! Checks the events of a native watch against the model.

use quorate_realms::kv::model::{ModelRecord, decode::to_model_record};
use quorate_realms::kv::ops::{self, EventGroup, Record};
use quorate_realms::reply::Status;

use super::{SharedState, Verdict, Watch, abbreviate};

impl Watch {
    /// Whether the watch covers this change. A watch may start at a future revision.
    pub(super) fn matches(&self, rec: &ModelRecord) -> bool {
        rec.mod_revision >= self.query.revision && ops::in_range(&rec.key, &self.query.key, &self.query.end)
    }

    /// Invariant 26: a watch receives every matching change once and in order. Returns the highest revision received.
    pub(super) fn on_event(&mut self, body: &[u8], shared: &mut SharedState) -> Verdict<u64> {
        let model = &shared.oracle.model;
        let mut last_revision = 0;
        for group in EventGroup::decode_all(body) {
            last_revision = group.revision;
            for record in Record::decode_all(group.bytes) {
                if record.flags & ops::PREV_KV != 0 {
                    let previous = model.get_at(record.key, group.revision - 1);
                    if previous.is_none_or(|previous| **previous != to_model_record(record)) {
                        return Err(format!(
                            "26: an event has the previous value {} instead of {}",
                            abbreviate(&record),
                            abbreviate(&previous)
                        ));
                    }
                    continue;
                }
                shared.stats.events += 1;
                let expected = loop {
                    let change = model.changes.get(self.next_change);
                    self.next_change += 1;
                    if change.is_none_or(|change| self.matches(change)) {
                        break change;
                    }
                };
                if expected.is_none_or(|change| **change != to_model_record(record)) {
                    return Err(format!(
                        "26: a watch received {} instead of {}",
                        abbreviate(&record),
                        abbreviate(&expected)
                    ));
                }
            }
        }
        Ok(last_revision)
    }

    /// Checks the end of a watch. Either its start was compacted, or it has received all changes below `revision`.
    pub(super) fn on_end(&self, code: u16, revision: u64, shared: &mut SharedState) -> Verdict {
        let oracle = &shared.oracle;
        if Status::from_code(code) == Some(Status::Compacted) {
            shared.stats.compacted += 1;
            return match revision.max(self.query.revision) < oracle.model.compacted {
                true => Ok(()),
                false => Err(format!(
                    "26: a watch from revision {revision} was rejected, but the compacted revision is {}",
                    oracle.model.compacted
                )),
            };
        }
        if code != 0 {
            return Err(format!("26: a watch ends with code {code}"));
        }
        let end_index = oracle.first_change_at(revision);
        let unseen = oracle.model.changes.get(self.next_change..end_index).unwrap_or_default();
        match unseen.iter().find(|rec| self.matches(rec)) {
            Some(missed) => Err(format!(
                "26: a watch ends as complete below revision {revision}, but did not receive {}",
                abbreviate(missed)
            )),
            None => Ok(()),
        }
    }
}
