//! Finds problems of a cluster, and says what to do about them. The most serious come first.

use quorate_base::Role;
use serde_json::{Value, json};

use super::overview::MemberStatus;

/// Certificates are reported this long before they expire.
pub const SOON_MS: u64 = 14 * 86_400_000;
/// A node that is this many batches behind is reported as lagging.
const LAG: u64 = 1_000;
/// Clocks that differ by this many milliseconds are not synchronized.
const CLOCKS_MS: u64 = 1_000;
/// A disk is slow if a batch waits this many milliseconds for it.
const SLOW_DISK_MS: u64 = 500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Grade {
    /// Clients are affected.
    Bad,
    /// Clients will be affected unless an operator acts.
    Warning,
    Note,
}

#[derive(Debug)]
pub struct Finding {
    grade: Grade,
    what: String,
    remedy: String,
}

impl Finding {
    pub fn shown(&self) -> Value {
        let grade = match self.grade {
            Grade::Bad => "bad",
            Grade::Warning => "warning",
            Grade::Note => "note",
        };
        json!({ "grade": grade, "what": self.what, "remedy": self.remedy })
    }
}

/// `newest` is the newest batch that any member knows to be committed.
pub fn all(told: &[MemberStatus], leader: Option<u64>, newest: u64, soon: &str) -> Vec<Finding> {
    let mut found = Found(Vec::new());
    found.of_quorum(told, leader);
    told.iter().for_each(|one| found.of_member(one, newest, soon));
    found.of_doors(told);
    let mut versions: Vec<&str> = told.iter().filter_map(|one| one.status()?["version"].as_str()).collect();
    versions.sort_unstable();
    versions.dedup();
    if versions.len() > 1 {
        found.add(
            Grade::Note,
            format!("The members run different versions: {}.", versions.join(", ")),
            "Finish the upgrade: new features take effect only when all members support them.",
        );
    }
    found.0.sort_by_key(|one| one.grade);
    found.0
}

struct Found(Vec<Finding>);

impl Found {
    fn add(&mut self, grade: Grade, what: impl Into<String>, remedy: impl Into<String>) {
        self.0.push(Finding { grade, what: what.into(), remedy: remedy.into() });
    }

    fn of_quorum(&mut self, told: &[MemberStatus], leader: Option<u64>) {
        let voters: Vec<&MemberStatus> = told.iter().filter(|one| one.member.role == Role::Voter).collect();
        let there = voters.iter().filter(|one| one.said.is_ok()).count();
        let needed = voters.len() / 2 + 1;
        let lost = there < needed && !voters.is_empty();
        if lost {
            self.add(
                Grade::Bad,
                format!(
                    "{there} of {} voters answer, and {needed} are needed: nothing can be written.",
                    voters.len()
                ),
                "Restart the other voters, or check the network between them.",
            );
        }
        let impasse = told.iter().find_map(|one| one.status()?["impasse"].as_str());
        match (leader, impasse) {
            (None, Some(why)) => self.add(
                Grade::Bad,
                sentence(why),
                "Bring back the disk or the member with the missing data; the cluster then elects a leader automatically.",
            ),
            (None, None) if !lost => self.add(
                Grade::Bad,
                "No member leads: nothing can be written.",
                "An election takes about a second. If this persists, check that the members can reach each other's peer addresses.",
            ),
            _ => {}
        }
        for one in told {
            let Err(why) = &one.said else { continue };
            let spare = there as i64 - needed as i64;
            let rest = match (one.member.role, spare) {
                _ if lost => String::new(),
                (Role::Learner, _) => " It is a learner, so writes do not wait for it.".into(),
                (_, 0) => " If one more voter fails, nothing can be written.".into(),
                (_, spare) => format!(" Writes continue as long as no more than {spare} of the others fail."),
            };
            let grade = if lost { Grade::Bad } else { Grade::Warning };
            self.add(
                grade,
                format!("Node {} is silent: {why}.{rest}", one.id()),
                format!("Start it, or check why {} is unreachable.", one.member.address),
            );
        }
    }

    fn of_member(&mut self, one: &MemberStatus, newest: u64, soon: &str) {
        let (Some(status), id) = (one.status(), one.id()) else { return };
        if let Some(why) = status["halted"].as_str() {
            self.add(
                Grade::Bad,
                format!("Node {id} has stopped permanently: {why}."),
                "Replace the member: remove it, and let a new data directory join in its place.",
            );
        }
        if status["removed"] == true {
            self.add(Grade::Note, format!("Node {id} is no longer a member."), "Stop its process.");
        }
        let lag = newest.saturating_sub(one.number("applied"));
        if lag > LAG {
            self.add(
                Grade::Warning,
                format!("Node {id} is {lag} batches behind."),
                "It catches up by itself. If the number grows, its disk or its network is too slow for this load.",
            );
        }
        let disk = |key: &str| status["disk"][key].as_u64().unwrap_or(0);
        if status["disk"]["refuses"] == true {
            self.add(
                Grade::Bad,
                "No majority has disk space for more data: writes that add data are refused.",
                "Delete data, or give the nodes more space (--disk).",
            );
        } else if status["disk"]["full"] == true {
            self.add(
                Grade::Bad,
                format!("The disk of node {id} is full."),
                "Free some space on it. Meanwhile the node reuses its existing files.",
            );
        } else if disk("state") > disk("state_max") / 10 * 8 && disk("state_max") > 0 {
            self.add(
                Grade::Warning,
                format!(
                    "The data takes {} MiB, and the disk of node {id} has room for {}.",
                    disk("state") >> 20,
                    disk("state_max") >> 20
                ),
                "Delete data, or give the node more space (--disk), before writes are refused.",
            );
        }
        if disk("lag_ms") >= SLOW_DISK_MS {
            self.add(
                Grade::Warning,
                format!(
                    "The disk of node {id} is slow: a batch has waited for it for {} ms.",
                    disk("lag_ms")
                ),
                "Check whether other programs use the device of its data directory.",
            );
        }
        if one.number("unknown") > 0 {
            self.add(
                Grade::Warning,
                format!("{} batches in the log of node {id} are damaged.", one.number("unknown")),
                "The node repairs them from other members. Check the disk: it may lose more data.",
            );
        }
        let counted = |name: &str| status["checkpoint"][name].as_u64().unwrap_or(0);
        if counted("memory_used_bytes") > counted("memory_budget_bytes") {
            self.add(
                Grade::Warning,
                format!("Node {id} takes more memory than its budget."),
                "Compact the history, or raise --memory: history, leases, sessions and the catalog cannot stay on disk.",
            );
        }
        if counted("damaged_leaves") > 0 {
            let places = status["damaged"].as_array().into_iter().flatten().filter_map(Value::as_str);
            let (count, places) = (counted("damaged_leaves"), places.collect::<Vec<_>>().join(", "));
            self.add(
                Grade::Warning,
                format!("Node {id} cannot read {count} of its leaves: {places}."),
                "The node asks other members for them, and its log names their keys. Check the disk: it may lose more data.",
            );
        } else if counted("damaged_strips") > 0 {
            self.add(
                Grade::Warning,
                format!("The page files of node {id} are damaged."),
                "The node writes that data again with its next checkpoint. Check the disk: it may lose more data.",
            );
        }
        let ahead = one.said.as_ref().ok().and_then(|said| said["ahead_ms"].as_i64()).unwrap_or(0);
        if ahead.unsigned_abs() >= CLOCKS_MS {
            self.add(
                Grade::Warning,
                format!(
                    "The clock of node {id} is {:.1} s {} the others'.",
                    ahead.unsigned_abs() as f64 / 1e3,
                    if ahead > 0 { "ahead of" } else { "behind" }
                ),
                "Synchronise the clocks of all hosts with chrony or systemd-timesyncd: certificate expiry depends on them.",
            );
        }
        for why in status["files_refused"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            self.add(
                Grade::Warning,
                format!("Node {id} cannot use a new file, and keeps the previous version: {why}."),
                "Correct the file: the node reloads it automatically.",
            );
        }
        for paper in status["certificates"].as_array().into_iter().flatten() {
            let until = paper["until"].as_str().unwrap_or_default();
            if !until.is_empty() && until < soon {
                let what = paper["what"].as_str().unwrap_or("certificate");
                self.add(
                    Grade::Warning,
                    format!("A {what} of node {id} expires at {until}."),
                    format!(
                        "Renew {}: the node reloads it automatically.",
                        paper["file"].as_str().unwrap_or_default()
                    ),
                );
            }
        }
    }

    /// These findings are about replicated state, so several nodes report the same ones.
    fn of_doors(&mut self, told: &[MemberStatus]) {
        let mut all: Vec<&Value> = Vec::new();
        for said in told.iter().filter_map(|one| one.said.as_ref().ok()) {
            let new =
                said["troubles"].as_array().into_iter().flatten().filter(|trouble| !all.contains(trouble));
            all.extend(new.collect::<Vec<_>>());
        }
        for trouble in all {
            let text = |at: usize| trouble[at].as_str().unwrap_or_default();
            self.add(Grade::Bad, text(0), text(1));
        }
    }
}

/// Adds a capital letter and a full stop.
fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first = letters.next().into_iter().flat_map(char::to_uppercase);
    first.chain(letters).collect::<String>().trim_end_matches('.').to_owned() + "."
}

#[cfg(test)]
mod tests {
    use super::super::overview::tests::{silent, told};
    use super::*;

    fn said(all: &[MemberStatus], leader: Option<u64>) -> Vec<(Grade, String)> {
        let found = super::all(all, leader, 900, "2026-12-24T");
        assert!(found.iter().all(|one| one.remedy.ends_with('.') && one.what.ends_with('.')), "{found:?}");
        found.into_iter().map(|one| (one.grade, one.what)).collect()
    }

    #[test]
    fn only_real_problems_are_reported() {
        let well = |id| told(id, |_| {});
        assert_eq!(said(&[well(1), well(2), well(3)], Some(1)), []);
        let one = said(&[well(1), well(2), silent(3)], Some(1));
        assert!(
            one.len() == 1 && one[0].0 == Grade::Warning && one[0].1.contains("one more voter"),
            "{one:?}"
        );
        let two = said(&[well(1), silent(2), silent(3)], None);
        assert!(two.len() == 3 && two[0].1.contains("1 of 3 voters"), "{two:?}");
        let stuck = told(1, |said| said["status"]["impasse"] = "nobody can lead: why".into());
        let stuck = said(&[stuck, well(2), well(3)], None);
        assert_eq!(stuck, [(Grade::Bad, "Nobody can lead: why.".into())]);
        for (key, value, words) in [
            ("halted", json!("the disk is gone"), "stopped permanently"),
            ("removed", json!(true), "no longer a member"),
            ("unknown", json!(3), "3 batches"),
            ("version", json!("1.1.0"), "1.0.0, 1.1.0"),
            ("disk", json!({ "refuses": true }), "disk space"),
            ("disk", json!({ "full": true }), "is full"),
            ("disk", json!({ "state": 90, "state_max": 100 }), "has room for"),
            ("disk", json!({ "lag_ms": 700 }), "700 ms"),
            (
                "certificates",
                json!([{ "what": "certificate", "file": "a.pem", "until": "2026-12-23T" }]),
                "expires at",
            ),
            ("files_refused", json!(["a.pem: it is empty"]), "previous version: a.pem"),
            ("applied", json!(0), ""), // 900 batches are within the limit.
        ] {
            let spoilt = told(2, |said| said["status"][key] = value);
            let found = said(&[well(1), spoilt, well(3)], Some(1));
            let wanted = usize::from(!words.is_empty());
            assert!(
                found.len() == wanted && found.iter().all(|one| one.1.contains(words)),
                "{key}: {found:?}"
            );
        }
        let fast = told(2, |said| said["ahead_ms"] = (-2_500).into());
        assert!(said(&[well(1), fast, well(3)], Some(1))[0].1.contains("2.5 s behind"));
        let alarm = |id| told(id, |said| said["troubles"] = json!([["It is full.", "Empty it."]]));
        assert_eq!(said(&[alarm(1), alarm(2), well(3)], Some(1)), [(Grade::Bad, "It is full.".into())]);
    }
}
