//! The status that one member has reported.

use quorate_base::Member;
use serde_json::Value;

use super::json;
use super::peer_client::PeerError;

/// A member of the cluster, with its status report or the reason why the report could not be
/// fetched.
pub struct MemberStatus {
    pub member: Member,
    pub report: Result<Value, PeerError>,
}

/// Returns the reports of the members that have responded.
pub fn reports(members: &[MemberStatus]) -> impl Iterator<Item = &Value> {
    members.iter().filter_map(|member| member.report.as_ref().ok())
}

/// Replaces the report of each node that the members ignore by an error. Such a node neither votes
/// nor catches up.
pub fn mark_ignored(members: &mut [MemberStatus]) {
    for position in 0..members.len() {
        if members[position].has_new_directory(members) {
            members[position].report = Err(PeerError::NewDirectory);
        } else if members[position].has_old_copy(members) {
            members[position].report = Err(PeerError::OldCopy);
        }
    }
}

impl MemberStatus {
    /// Whether the newest configuration among `members` lists this node with another incarnation
    /// than it reports.
    fn has_new_directory(&self, members: &[MemberStatus]) -> bool {
        let newest_status = members
            .iter()
            .max_by_key(|member| member.status_number("commit"))
            .and_then(Self::status);
        let (Some(status), Some(newest_status)) = (self.status(), newest_status) else {
            return false;
        };

        let entry = json::items(&newest_status["members"]).find(|entry| entry["id"] == self.id());
        entry.is_some_and(|entry| {
            entry["incarnation"].is_string() && entry["incarnation"] != status["incarnation"]
        })
    }

    /// Whether one of `members` has seen this node's data directory in a later state.
    fn has_old_copy(&self, members: &[MemberStatus]) -> bool {
        let Some(status) = self.status() else { return false };
        let is_same_directory = |entry: &Value| {
            entry["id"] == self.id() && entry["incarnation"] == status["incarnation"]
        };
        let has_seen_later_state = |other: &Value| {
            let known_boot = other["known_boot_counts"][self.id().to_string()].as_u64();
            let is_rejected = json::items(&other["rolled_back_members"]).any(|id| *id == self.id());
            is_rejected || known_boot > status["boot_count"].as_u64()
        };

        let mut statuses = members.iter().filter_map(Self::status);
        statuses.any(|other| {
            json::items(&other["members"]).any(is_same_directory) && has_seen_later_state(other)
        })
    }

    pub fn id(&self) -> u8 {
        self.member.id.0
    }

    pub fn status(&self) -> Option<&Value> {
        self.report.as_ref().ok().map(|report| &report["status"])
    }

    pub fn status_number(&self, key: &str) -> u64 {
        self.status().and_then(|status| status[key].as_u64()).unwrap_or(0)
    }
}
