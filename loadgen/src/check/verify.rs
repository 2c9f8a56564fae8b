//! Checks that a history has the consistency that the system promises. Fast checks of revisions and
//! values cover the whole history. A linearizability search then covers the most used keys.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use anyhow::{Context, Result, bail};
use quorate_checker::CheckError;
use serde::Serialize;

use crate::check::history::{HistoryEntry, HistoryOp, Outcome};
use crate::check::search;

/// The linearizability search covers the first `SEARCHED_OPS_MAX` operations of the
/// `SEARCHED_KEYS_MAX` most used keys.
const SEARCHED_KEYS_MAX: usize = 16;
const SEARCHED_OPS_MAX: usize = 2_000;
/// The maximum number of violations that a report describes. Further violations are only counted.
const EXAMPLES_MAX: usize = 5;

#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    pub lines: u64,
    pub writes: u64,
    pub reads: u64,
    #[serde(rename = "unknown")]
    pub unknown_outcomes: u64,
    pub keys: u64,
    /// The number of keys on which the linearizability search ran.
    #[serde(rename = "searched")]
    pub searched_keys: u64,
    /// The number of searched keys on which the search reached its state limit.
    #[serde(rename = "undecided")]
    pub undecided_keys: u64,
    pub violations: u64,
    pub examples: Vec<String>,
}

impl Report {
    pub fn passed(&self) -> bool {
        self.violations == 0
    }

    fn add_violation(&mut self, describe: impl FnOnce() -> String) {
        self.violations += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(describe());
        }
    }

    pub fn to_text(&self) -> String {
        let Report { writes, reads, unknown_outcomes, keys, searched_keys, undecided_keys, .. } =
            self;
        let verdict = match self.violations {
            0 => "passed".into(),
            count => format!("FAILED, {count} violations"),
        };

        let mut text = format!(
            "history: {writes} writes, {reads} reads, {unknown_outcomes} unknown, {keys} keys; \
             {searched_keys} keys searched in full, {undecided_keys} undecided: {verdict}\n"
        );
        for example in &self.examples {
            text.push_str(&format!("  {example}\n"));
        }
        text
    }
}

/// Reads a history file. A parse error includes the line number.
pub fn load(path: &Path) -> Result<Vec<HistoryEntry>> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;

    let mut entries = Vec::new();
    for (index, text) in BufReader::new(file).lines().enumerate() {
        let location = || format!("{}, line {}", path.display(), index + 1);
        let text = text.with_context(location)?;
        if text.is_empty() {
            continue;
        }

        let entry: HistoryEntry = serde_json::from_str(&text)
            .with_context(|| format!("{} is not a history line", location()))?;
        if entry.end_ns < entry.start_ns {
            bail!("{} ends before it starts", location());
        }
        entries.push(entry);
    }
    Ok(entries)
}

pub fn verify(mut entries: Vec<HistoryEntry>) -> Report {
    let mut report = Report { lines: entries.len() as u64, ..Report::default() };
    for entry in &entries {
        match (entry.op, entry.outcome) {
            (_, Outcome::Unknown) => report.unknown_outcomes += 1,
            (HistoryOp::Write, _) => report.writes += 1,
            _ => report.reads += 1,
        }
    }

    infer_revisions(&mut entries);
    check_write_order(&entries, &mut report);
    check_sessions(&mut entries, &mut report);

    entries.sort_by_key(|entry| (entry.key, entry.start_ns));
    let mut key_histories: Vec<&[HistoryEntry]> = entries.chunk_by(|a, b| a.key == b.key).collect();
    report.keys = key_histories.len() as u64;
    for key_history in &key_histories {
        check_key(key_history, &mut report);
    }

    key_histories.sort_by_key(|key_history| std::cmp::Reverse(key_history.len()));
    for key_history in key_histories.into_iter().take(SEARCHED_KEYS_MAX) {
        search_key(key_history, &mut report);
    }
    report
}

/// Searches for a linearizable order of the first operations of one key.
fn search_key(entries: &[HistoryEntry], report: &mut Report) {
    let key = entries[0].key;
    report.searched_keys += 1;

    match search::check_key_history(&truncate_history(entries)).map_err(|error| *error) {
        Ok(()) => {}
        Err(CheckError::SearchLimitReached { .. }) => report.undecided_keys += 1,
        Err(_) => report
            .add_violation(|| format!("key {key}: no order of its operations is linearizable")),
    }
}

/// Whether the operation succeeded and reported a revision.
fn has_revision(entry: &&HistoryEntry) -> bool {
    entry.outcome == Outcome::Ok && entry.revision > 0
}

/// Finds revisions that go backwards in real time. Returns each entry of `entries_by_start` that
/// began after one of `predecessors` had ended with a higher revision. Each entry is paired with
/// the predecessor whose revision was highest.
fn find_regressions<'a>(
    entries_by_start: impl Iterator<Item = &'a HistoryEntry>,
    predecessors: impl Iterator<Item = &'a HistoryEntry>,
) -> Vec<(&'a HistoryEntry, &'a HistoryEntry)> {
    let mut entries_by_end: Vec<&HistoryEntry> = predecessors.collect();
    entries_by_end.sort_by_key(|entry| entry.end_ns);
    let mut entries_by_end = entries_by_end.into_iter().peekable();

    let mut newest_entry = None::<&HistoryEntry>;
    let mut regressions = Vec::new();
    for entry in entries_by_start {
        while let Some(predecessor) =
            entries_by_end.next_if(|predecessor| predecessor.end_ns < entry.start_ns)
        {
            if newest_entry.is_none_or(|newest_entry| predecessor.revision > newest_entry.revision)
            {
                newest_entry = Some(predecessor);
            }
        }
        if let Some(newest_entry) = newest_entry
            && newest_entry.revision > entry.revision
        {
            regressions.push((entry, newest_entry));
        }
    }
    regressions
}

/// Fills in the missing revision of a write from a read that returned its value. Consul does not
/// report the revisions of writes.
fn infer_revisions(entries: &mut [HistoryEntry]) {
    let reads = entries.iter().filter(has_revision).filter(|entry| entry.op != HistoryOp::Write);
    let revisions: HashMap<(u64, u64), u64> =
        reads.map(|read| ((read.key, read.value), read.revision)).collect();

    for write in
        entries.iter_mut().filter(|entry| entry.op == HistoryOp::Write && entry.revision == 0)
    {
        write.revision = revisions.get(&(write.key, write.value)).copied().unwrap_or(0);
    }
}

/// Checks that writes have unique revisions, and that a write that began after another was
/// acknowledged has a higher revision. This holds across keys because all writes go through one
/// log.
fn check_write_order(entries: &[HistoryEntry], report: &mut Report) {
    let writes = entries.iter().filter(has_revision).filter(|entry| entry.op == HistoryOp::Write);
    let mut writes_by_start: Vec<&HistoryEntry> = writes.clone().collect();

    let mut writes_by_revision = writes_by_start.clone();
    writes_by_revision.sort_by_key(|entry| entry.revision);
    for pair in writes_by_revision.windows(2).filter(|pair| pair[0].revision == pair[1].revision) {
        report.add_violation(|| {
            format!(
                "two writes have revision {}: {:?} and {:?}",
                pair[0].revision, pair[0], pair[1]
            )
        });
    }

    writes_by_start.sort_by_key(|entry| entry.start_ns);
    for (entry, earlier_entry) in find_regressions(writes_by_start.into_iter(), writes) {
        report.add_violation(|| {
            format!("real-time order: {entry:?} began after {earlier_entry:?} was acknowledged")
        });
    }
}

/// Checks that no client sees a key's revision decrease, even with local reads.
fn check_sessions(entries: &mut [HistoryEntry], report: &mut Report) {
    entries.sort_by_key(|entry| (entry.client, entry.key, entry.start_ns));
    for session in entries.chunk_by(|a, b| (a.client, a.key) == (b.client, b.key)) {
        let ops = session.iter().filter(has_revision);
        let reads = ops.clone().filter(|entry| entry.op != HistoryOp::Write);
        for (read, earlier_entry) in find_regressions(reads, ops) {
            report.add_violation(|| {
                format!("a client's revision went backwards: {read:?} after {earlier_entry:?}")
            });
        }
    }
}

/// Checks that every read is consistent with the write of its value. `entries` is the history of
/// one key, sorted by start time.
fn check_key(entries: &[HistoryEntry], report: &mut Report) {
    let writes: HashMap<u64, &HistoryEntry> = entries
        .iter()
        .filter(|entry| entry.op == HistoryOp::Write)
        .map(|entry| (entry.value, entry))
        .collect();

    // `check_read_freshness` checks reads of a missing key.
    let is_read_of_value = |entry: &&HistoryEntry| {
        entry.op != HistoryOp::Write && entry.outcome == Outcome::Ok && entry.value != 0
    };
    for read in entries.iter().filter(is_read_of_value) {
        let Some(write) = writes.get(&read.value) else {
            report.add_violation(|| {
                format!("a read returned a value that was never written: {read:?}")
            });
            continue;
        };
        if let Some(mismatch) = find_mismatch(read, write) {
            report.add_violation(|| format!("{mismatch}: {read:?} and {write:?}"));
        }
    }

    check_read_freshness(entries, report);
}

/// Describes why `read` cannot have returned the value of `write`.
fn find_mismatch(read: &HistoryEntry, write: &HistoryEntry) -> Option<&'static str> {
    if write.outcome == Outcome::Fail {
        Some("a rejected write was read")
    } else if write.start_ns > read.end_ns {
        Some("read before it was written")
    } else if write.revision > 0 && read.revision > 0 && write.revision != read.revision {
        Some("revisions differ")
    } else {
        None
    }
}

/// Checks that a linearizable read returns at least the highest revision that was acknowledged
/// before the read began. A lower revision means a lost write or a stale read.
fn check_read_freshness(entries: &[HistoryEntry], report: &mut Report) {
    let predecessors =
        entries.iter().filter(has_revision).filter(|entry| entry.op != HistoryOp::LocalRead);
    let reads =
        entries.iter().filter(|entry| entry.op == HistoryOp::Read && entry.outcome == Outcome::Ok);
    // A read of a missing key has revision 0. A read that returned a value without a revision
    // cannot be checked.
    let reads = reads.filter(|read| read.revision > 0 || read.value == 0);

    for (read, earlier_entry) in find_regressions(reads, predecessors) {
        report.add_violation(|| {
            format!("lost or stale: {read:?} does not reflect {earlier_entry:?}")
        });
    }
}

/// Cuts the history of a key after `SEARCHED_OPS_MAX` operations, without introducing violations.
/// Writes that were still running at the cutoff get an unknown outcome, and such reads are dropped.
fn truncate_history(entries: &[HistoryEntry]) -> Vec<HistoryEntry> {
    let Some(cutoff_ns) = entries.get(SEARCHED_OPS_MAX).map(|entry| entry.start_ns) else {
        return entries.to_vec();
    };

    let mut prefix = entries[..SEARCHED_OPS_MAX].to_vec();
    prefix.retain(|entry| entry.op == HistoryOp::Write || entry.end_ns < cutoff_ns);
    for entry in
        prefix.iter_mut().filter(|entry| entry.end_ns >= cutoff_ns && entry.outcome == Outcome::Ok)
    {
        entry.outcome = Outcome::Unknown;
    }
    prefix
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(
        client: u32,
        op: HistoryOp,
        value: u64,
        times_ns: (u64, u64),
        outcome: Outcome,
        revision: u64,
    ) -> HistoryEntry {
        HistoryEntry {
            client,
            op,
            key: 1,
            value,
            start_ns: times_ns.0,
            end_ns: times_ns.1,
            outcome,
            revision,
        }
    }

    fn valid_history() -> Vec<HistoryEntry> {
        vec![
            entry(1, HistoryOp::Write, 11, (0, 10), Outcome::Ok, 5),
            entry(2, HistoryOp::Write, 22, (20, 30), Outcome::Ok, 6),
            entry(1, HistoryOp::LocalRead, 11, (40, 50), Outcome::Ok, 5),
            entry(2, HistoryOp::Read, 22, (40, 50), Outcome::Ok, 6),
            entry(3, HistoryOp::Write, 33, (60, 70), Outcome::Unknown, 0),
            entry(2, HistoryOp::Read, 33, (80, 90), Outcome::Ok, 7),
        ]
    }

    #[test]
    fn a_valid_history_passes() {
        let report = verify(valid_history());
        assert!(report.passed(), "{report:?}");
        assert_eq!(
            (report.writes, report.reads, report.unknown_outcomes, report.searched_keys),
            (2, 3, 1, 1)
        );
    }

    /// Each corruption of a valid history is reported as a violation with the expected message.
    #[test]
    fn every_kind_of_fault_is_found_and_named() {
        type Corruption = fn(&mut Vec<HistoryEntry>);
        let corruptions: [(&str, Corruption); 8] = [
            ("lost or stale", |entries| {
                entries[5] = HistoryEntry { value: 22, revision: 4, ..entries[5] }
            }),
            ("lost or stale", |entries| {
                entries[3] = HistoryEntry { value: 0, revision: 0, ..entries[3] }
            }),
            ("never written", |entries| entries[3].value = 99),
            ("rejected write", |entries| entries[4].outcome = Outcome::Fail),
            ("real-time order", |entries| entries[0].revision = 9),
            ("two writes", |entries| entries[1].revision = 5),
            ("revisions differ", |entries| entries[2].revision = 4),
            ("went backwards", |entries| {
                entries.push(entry(2, HistoryOp::LocalRead, 11, (100, 110), Outcome::Ok, 5))
            }),
        ];
        for (expected_message, corrupt) in corruptions {
            let mut entries = valid_history();
            corrupt(&mut entries);
            let report = verify(entries);
            assert!(
                report.examples.iter().any(|example| example.contains(expected_message)),
                "{expected_message}: {report:?}"
            );
        }
    }

    #[test]
    fn without_revisions_the_search_still_finds_a_lost_write() {
        let mut entries = valid_history();
        entries.iter_mut().for_each(|entry| entry.revision = 0);
        assert!(verify(entries.clone()).passed());
        entries[5].value = 11;
        assert!(verify(entries).to_text().contains("no order"));
    }

    #[test]
    fn a_truncated_history_is_still_valid() {
        let mut entries = Vec::new();
        for index in 0..(SEARCHED_OPS_MAX as u64 + 500) {
            entries.push(entry(
                1,
                HistoryOp::Write,
                index + 1,
                (index * 10, index * 10 + 25),
                Outcome::Ok,
                0,
            ));
            entries.push(entry(
                2,
                HistoryOp::Read,
                index + 1,
                (index * 10 + 25, index * 10 + 29),
                Outcome::Ok,
                0,
            ));
        }
        let report = verify(entries);
        assert!(report.passed(), "{report:?}");
        assert_eq!(report.undecided_keys, 0);
    }
}
