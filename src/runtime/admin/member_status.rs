//! The status that one member has reported.

use quorate_base::Member;
use serde_json::Value;

use super::peer_client::PeerError;

/// A member of the cluster, with its status report or the reason why the report could not be fetched.
pub struct MemberStatus {
    pub member: Member,
    pub report: Result<Value, PeerError>,
}

/// Returns the reports of the members that have responded.
pub fn reports(members: &[MemberStatus]) -> impl Iterator<Item = &Value> {
    members.iter().filter_map(|member| member.report.as_ref().ok())
}

impl MemberStatus {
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
