//! The small buckets: leases, the progress of log and compaction, alarms, members and versions.

use quorate_wire::protobuf::{fields, put_number};
use serde::{Deserialize, Serialize};

use super::{Pair, Revision, number, sound, text};

/// `leasepb.Lease`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    pub id: u64,
    /// Seconds.
    pub ttl: u64,
    /// Seconds that were left at the last checkpoint; 0: there was none.
    pub remaining_ttl: u64,
}

impl Lease {
    pub fn decode(_id: &[u8], value: &[u8]) -> Result<Lease, String> {
        let mut lease = Lease::default();
        let mut all = fields(value);
        for (field, value) in all.by_ref() {
            match field {
                1 => lease.id = value.number(),
                2 => lease.ttl = value.number(),
                3 => lease.remaining_ttl = value.number(),
                _ => {}
            }
        }
        sound(&all, "Lease").map(|()| lease)
    }

    pub fn encode(&self) -> Pair {
        let mut out = Vec::new();
        put_number(&mut out, 1, self.id);
        put_number(&mut out, 2, self.ttl);
        put_number(&mut out, 3, self.remaining_ttl);
        (self.id.to_be_bytes().to_vec(), out)
    }
}

const CONF_STATE: &[u8] = b"confState";
const CONSISTENT_INDEX: &[u8] = b"consistent_index";
const FINISHED_COMPACT: &[u8] = b"finishedCompactRev";
const SCHEDULED_COMPACT: &[u8] = b"scheduledCompactRev";
const STORAGE_VERSION: &[u8] = b"storageVersion";
const TERM: &[u8] = b"term";

/// The bucket `meta`. `None` and 0: the entry is missing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// raft's voters and learners, as JSON.
    pub conf_state: Option<Vec<u8>>,
    /// The index of the last entry of the log that was applied, and its term.
    pub consistent_index: u64,
    pub term: u64,
    /// The last finished compaction, and the last one that was requested. The state is that after the later one.
    pub finished_compact: Option<u64>,
    pub scheduled_compact: Option<u64>,
    /// "3.6.0". Empty: 3.5 or older.
    pub storage_version: String,
}

impl Meta {
    /// Reads one entry of the bucket. Unknown names are ignored.
    pub fn take(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        match key {
            CONF_STATE => self.conf_state = Some(value.to_vec()),
            CONSISTENT_INDEX => self.consistent_index = number(value)?,
            TERM => self.term = number(value)?,
            FINISHED_COMPACT => self.finished_compact = Some(Revision::decode(value)?.main),
            SCHEDULED_COMPACT => self.scheduled_compact = Some(Revision::decode(value)?.main),
            STORAGE_VERSION => self.storage_version = text(value)?,
            _ => {}
        }
        Ok(())
    }

    /// Revisions below this one cannot be read. `None`: nothing was ever compacted, which clients see as -1.
    pub fn compacted(&self) -> Option<u64> {
        self.finished_compact.max(self.scheduled_compact)
    }

    pub fn encode(&self) -> Vec<Pair> {
        let revision = |main: u64| Revision { main, sub: 0 }.encode().to_vec();
        let index = |number: u64| (number != 0).then(|| number.to_be_bytes().to_vec());
        let version = (!self.storage_version.is_empty()).then(|| self.storage_version.as_bytes().to_vec());
        let all = [
            (CONF_STATE, self.conf_state.clone()),
            (CONSISTENT_INDEX, index(self.consistent_index)),
            (FINISHED_COMPACT, self.finished_compact.map(revision)),
            (SCHEDULED_COMPACT, self.scheduled_compact.map(revision)),
            (STORAGE_VERSION, version),
            (TERM, index(self.term)),
        ];
        all.into_iter().filter_map(|(name, value)| Some((name.to_vec(), value?))).collect()
    }
}

/// `etcdserverpb.AlarmMember`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Alarm {
    pub member: u64,
    /// 1: no space, 2: corrupt.
    pub kind: u64,
}

impl Alarm {
    pub fn decode(key: &[u8], _nothing: &[u8]) -> Result<Alarm, String> {
        let mut alarm = Alarm::default();
        let mut all = fields(key);
        for (field, value) in all.by_ref() {
            match field {
                1 => alarm.member = value.number(),
                2 => alarm.kind = value.number(),
                _ => {}
            }
        }
        if all.is_sound() { Ok(alarm) } else { Err("it is not an AlarmMember".to_owned()) }
    }

    pub fn encode(&self) -> Pair {
        let mut out = Vec::new();
        put_number(&mut out, 1, self.member);
        put_number(&mut out, 2, self.kind);
        (out, Vec::new())
    }
}

const CLUSTER_VERSION: &[u8] = b"clusterVersion";
const DOWNGRADE: &[u8] = b"downgrade";

/// The bucket `cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// "3.7.0". Empty: the entry is missing.
    pub version: String,
    /// JSON.
    pub downgrade: Option<Vec<u8>>,
}

impl Cluster {
    /// Reads one entry of the bucket. Unknown names are ignored.
    pub fn take(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        match key {
            CLUSTER_VERSION => self.version = text(value)?,
            DOWNGRADE => self.downgrade = Some(value.to_vec()),
            _ => {}
        }
        Ok(())
    }

    pub fn encode(&self) -> Vec<Pair> {
        let version = (!self.version.is_empty()).then(|| self.version.as_bytes().to_vec());
        let all = [(CLUSTER_VERSION, version), (DOWNGRADE, self.downgrade.clone())];
        all.into_iter().filter_map(|(name, value)| Some((name.to_vec(), value?))).collect()
    }
}

/// A member of the cluster, stored as JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub id: u64,
    #[serde(rename = "peerURLs")]
    pub peer_urls: Vec<String>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_learner: bool,
    /// Empty until the member has started.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
}

impl Member {
    pub fn decode(_id: &[u8], value: &[u8]) -> Result<Member, String> {
        serde_json::from_slice(value).map_err(|why| format!("its value is not a member: {why}"))
    }

    pub fn encode(&self) -> Pair {
        let value = serde_json::to_vec(self).expect("strings and numbers are JSON");
        (format!("{:x}", self.id).into_bytes(), value)
    }
}

/// An entry of the bucket `members_removed`: the id of a member that must not come back.
pub fn removed(key: &[u8], _removed: &[u8]) -> Result<u64, String> {
    let id = std::str::from_utf8(key).ok().and_then(|key| u64::from_str_radix(key, 16).ok());
    id.ok_or_else(|| "it is not a member id".to_owned())
}

pub fn put_removed(id: u64) -> Pair {
    (format!("{id:x}").into_bytes(), b"removed".to_vec())
}
