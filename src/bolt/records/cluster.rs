//! The small buckets: leases, the progress of log and compaction, alarms, members and versions.

use quorate_wire::protobuf::{fields, put_number};
use serde::{Deserialize, Serialize};

use super::{KeyValue, Revision, decode_string, decode_u64, ensure_valid};

/// A lease, stored as etcd's `leasepb.Lease`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    pub id: u64,
    /// The granted TTL, in seconds.
    pub ttl: u64,
    /// The remaining seconds at etcd's last lease checkpoint, or 0 if there was no checkpoint.
    pub remaining_ttl: u64,
}

impl Lease {
    pub fn decode(_id: &[u8], value: &[u8]) -> Result<Lease, String> {
        let mut lease = Lease::default();
        let mut reader = fields(value);
        for (field, value) in reader.by_ref() {
            match field {
                1 => lease.id = value.number(),
                2 => lease.ttl = value.number(),
                3 => lease.remaining_ttl = value.number(),
                _ => {}
            }
        }
        ensure_valid(&reader, "Lease").map(|()| lease)
    }

    pub fn encode(&self) -> KeyValue {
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

/// The contents of the bucket `meta`. A missing entry is `None` or 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Meta {
    /// Raft's voters and learners, as JSON.
    pub conf_state: Option<Vec<u8>>,
    /// The index and term of the last applied log entry.
    pub consistent_index: u64,
    pub term: u64,
    /// The revisions of the last finished and the last scheduled compaction. The higher revision is the effective one.
    pub finished_compact: Option<u64>,
    pub scheduled_compact: Option<u64>,
    /// A version such as "3.6.0". Empty for etcd 3.5 and older.
    pub storage_version: String,
}

impl Meta {
    /// Reads one entry of the bucket. Ignores unknown keys.
    pub fn read_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        match key {
            CONF_STATE => self.conf_state = Some(value.to_vec()),
            CONSISTENT_INDEX => self.consistent_index = decode_u64(value)?,
            TERM => self.term = decode_u64(value)?,
            FINISHED_COMPACT => self.finished_compact = Some(Revision::decode(value)?.main),
            SCHEDULED_COMPACT => self.scheduled_compact = Some(Revision::decode(value)?.main),
            STORAGE_VERSION => self.storage_version = decode_string(value)?,
            _ => {}
        }
        Ok(())
    }

    /// The lowest readable revision, or `None` if the store was never compacted. Clients see `None` as -1.
    pub fn compact_revision(&self) -> Option<u64> {
        self.finished_compact.max(self.scheduled_compact)
    }

    pub fn encode(&self) -> Vec<KeyValue> {
        let revision = |main: u64| Revision { main, sub: 0 }.encode().to_vec();
        let index = |number: u64| (number != 0).then(|| number.to_be_bytes().to_vec());
        let version = (!self.storage_version.is_empty()).then(|| self.storage_version.as_bytes().to_vec());
        let entries = [
            (CONF_STATE, self.conf_state.clone()),
            (CONSISTENT_INDEX, index(self.consistent_index)),
            (FINISHED_COMPACT, self.finished_compact.map(revision)),
            (SCHEDULED_COMPACT, self.scheduled_compact.map(revision)),
            (STORAGE_VERSION, version),
            (TERM, index(self.term)),
        ];
        entries.into_iter().filter_map(|(name, value)| Some((name.to_vec(), value?))).collect()
    }
}

/// An active alarm, stored as etcd's `etcdserverpb.AlarmMember`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Alarm {
    pub member: u64,
    /// The alarm type: 1 for NOSPACE, 2 for CORRUPT.
    pub kind: u64,
}

impl Alarm {
    pub fn decode(key: &[u8], _value: &[u8]) -> Result<Alarm, String> {
        let mut alarm = Alarm::default();
        let mut reader = fields(key);
        for (field, value) in reader.by_ref() {
            match field {
                1 => alarm.member = value.number(),
                2 => alarm.kind = value.number(),
                _ => {}
            }
        }
        if reader.is_valid() { Ok(alarm) } else { Err("it is not an AlarmMember".to_owned()) }
    }

    pub fn encode(&self) -> KeyValue {
        let mut out = Vec::new();
        put_number(&mut out, 1, self.member);
        put_number(&mut out, 2, self.kind);
        (out, Vec::new())
    }
}

const CLUSTER_VERSION: &[u8] = b"clusterVersion";
const DOWNGRADE: &[u8] = b"downgrade";

/// The contents of the bucket `cluster`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster version, such as "3.7.0". Empty if the entry is missing.
    pub version: String,
    /// The downgrade status, as JSON.
    pub downgrade: Option<Vec<u8>>,
}

impl Cluster {
    /// Reads one entry of the bucket. Ignores unknown keys.
    pub fn read_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), String> {
        match key {
            CLUSTER_VERSION => self.version = decode_string(value)?,
            DOWNGRADE => self.downgrade = Some(value.to_vec()),
            _ => {}
        }
        Ok(())
    }

    pub fn encode(&self) -> Vec<KeyValue> {
        let version = (!self.version.is_empty()).then(|| self.version.as_bytes().to_vec());
        let entries = [(CLUSTER_VERSION, version), (DOWNGRADE, self.downgrade.clone())];
        entries.into_iter().filter_map(|(name, value)| Some((name.to_vec(), value?))).collect()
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
        serde_json::from_slice(value).map_err(|error| format!("its value is not a member: {error}"))
    }

    pub fn encode(&self) -> KeyValue {
        let value = serde_json::to_vec(self).expect("strings and numbers are JSON");
        (format!("{:x}", self.id).into_bytes(), value)
    }
}

/// Decodes an entry of the bucket `members_removed`, which holds the ids of members that must not rejoin.
pub fn decode_removed(key: &[u8], _value: &[u8]) -> Result<u64, String> {
    let id = std::str::from_utf8(key).ok().and_then(|key| u64::from_str_radix(key, 16).ok());
    id.ok_or_else(|| "it is not a member id".to_owned())
}

pub fn encode_removed(id: u64) -> KeyValue {
    (format!("{id:x}").into_bytes(), b"removed".to_vec())
}
