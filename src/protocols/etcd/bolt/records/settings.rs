//! The buckets that do not hold protobuf messages: `auth`, `meta`, `cluster` and `members`.

use serde::{Deserialize, Serialize};

use super::{Pair, Revision};
use crate::bolt::InvalidRecord;

fn decode_u64(bytes: &[u8]) -> Result<u64, InvalidRecord> {
    bytes.try_into().map(u64::from_be_bytes).map_err(|_| InvalidRecord::Malformed("number"))
}

fn decode_string(bytes: &[u8]) -> Result<String, InvalidRecord> {
    String::from_utf8(bytes.to_vec()).map_err(|_| InvalidRecord::Malformed("UTF-8 string"))
}

const ENABLED_KEY: &[u8] = b"authEnabled";
const REVISION_KEY: &[u8] = b"authRevision";

/// The contents of the bucket `auth`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Auth {
    pub enabled: bool,
    /// The auth revision. It starts at 1 and increases with each change of a user or role.
    pub revision: u64,
}

impl Auth {
    /// Reads one entry of the bucket. Ignores unknown keys.
    pub fn read_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), InvalidRecord> {
        match key {
            ENABLED_KEY => self.enabled = value == [1],
            REVISION_KEY => self.revision = decode_u64(value)?,
            _ => {}
        }
        Ok(())
    }

    pub fn encode(&self) -> Vec<Pair> {
        let mut entries = vec![(REVISION_KEY.to_vec(), self.revision.to_be_bytes().to_vec())];
        if self.enabled {
            entries.insert(0, (ENABLED_KEY.to_vec(), vec![1]));
        }
        entries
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
    /// The Raft index of the last applied log entry. `term` is that entry's term.
    pub consistent_index: u64,
    pub term: u64,
    /// The revision of the last finished compaction. If `scheduled_compact` is higher, that
    /// revision is the effective one.
    pub finished_compact: Option<u64>,
    pub scheduled_compact: Option<u64>,
    /// The version of the file's schema, such as "3.6.0". Empty for etcd 3.5 and older.
    pub storage_version: String,
}

impl Meta {
    /// Reads one entry of the bucket. Ignores unknown keys.
    pub fn read_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), InvalidRecord> {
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

    /// The revision to which the store was compacted, or `None` if it never was. etcd reports the
    /// latter case to clients as -1.
    pub fn compact_revision(&self) -> Option<u64> {
        self.finished_compact.max(self.scheduled_compact)
    }

    pub fn encode(&self) -> Vec<Pair> {
        let revision = |main: u64| Revision { main, sub: 0 }.encode().to_vec();
        let encode_number = |number: u64| (number != 0).then(|| number.to_be_bytes().to_vec());
        let version =
            (!self.storage_version.is_empty()).then(|| self.storage_version.as_bytes().to_vec());
        let entries = [
            (CONF_STATE, self.conf_state.clone()),
            (CONSISTENT_INDEX, encode_number(self.consistent_index)),
            (FINISHED_COMPACT, self.finished_compact.map(revision)),
            (SCHEDULED_COMPACT, self.scheduled_compact.map(revision)),
            (STORAGE_VERSION, version),
            (TERM, encode_number(self.term)),
        ];
        entries.into_iter().filter_map(|(name, value)| Some((name.to_vec(), value?))).collect()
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
    pub fn read_entry(&mut self, key: &[u8], value: &[u8]) -> Result<(), InvalidRecord> {
        match key {
            CLUSTER_VERSION => self.version = decode_string(value)?,
            DOWNGRADE => self.downgrade = Some(value.to_vec()),
            _ => {}
        }
        Ok(())
    }

    pub fn encode(&self) -> Vec<Pair> {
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
    /// The member's name. It is empty until the member has started.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    #[serde(rename = "clientURLs", default, skip_serializing_if = "Vec::is_empty")]
    pub client_urls: Vec<String>,
}

impl Member {
    pub fn decode(_id: &[u8], value: &[u8]) -> Result<Member, InvalidRecord> {
        Ok(serde_json::from_slice(value)?)
    }

    pub fn encode(&self) -> Pair {
        let value = serde_json::to_vec(self).expect("strings and numbers are JSON");
        (format!("{:x}", self.id).into_bytes(), value)
    }
}
