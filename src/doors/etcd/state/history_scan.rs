//! The state of a hash or snapshot in progress. `services::maintain` drives it.

use std::sync::Arc;

use quorate_bolt::records::{self, Pair};
use quorate_bolt::{HashKv, Plan, Writer};
use quorate_door::Cx;
use quorate_realms::kv::ops::Permission;
use quorate_realms::kv::{Picture, Walk};

use crate::codec::cluster;
use crate::codec::grpc::Refusal;
use crate::config::minor;

/// The storage version of a snapshot. An older etcd starts on it only if a downgrade was announced.
pub fn storage(picture: &Picture) -> String {
    picture.downgrade().map_or_else(minor, |minor| format!("3.{minor}.0"))
}

/// A hash or snapshot in progress: a walk over the retained history.
pub struct HistoryScan {
    pub picture: Arc<Picture>,
    pub walk: Walk,
    pub pass: HistoryPass,
}

pub enum HistoryPass {
    Hash(HashKv, u64),
    /// The first walk of a snapshot computes the file's layout.
    Plan(Box<Export>, Box<Plan>),
    Write(Box<Export>, Box<Writer>, u64),
    /// A placeholder while the phase is being replaced.
    Nothing,
}

/// The buckets before and after the key bucket.
pub struct Export {
    pub before: Vec<(&'static str, Vec<Pair>)>,
    pub after: Vec<(&'static str, Vec<Pair>)>,
    /// Whether the writer has reached the key bucket.
    pub begun: bool,
    pub storage: String,
}

impl HistoryScan {
    /// Starts a hash of all keys at `revision`, or at the current revision if it is 0.
    pub fn hash(picture: &Arc<Picture>, revision: u64) -> Result<HistoryScan, Refusal> {
        let revision = picture.readable(revision)?;
        let hash = HashKv::new(compacted(picture), revision);
        Ok(HistoryScan {
            picture: picture.clone(),
            walk: Walk::default(),
            pass: HistoryPass::Hash(hash, revision),
        })
    }

    pub fn snapshot(picture: &Arc<Picture>, cx: &Cx<'_>) -> HistoryScan {
        let (mut plan, export) = (Plan::default(), Export::new(picture, cx));
        for (name, pairs) in &export.before {
            plan.bucket(name);
            pairs.iter().for_each(|(key, value)| plan.put(key, value.len()));
        }
        plan.bucket(records::KEY);
        HistoryScan {
            picture: picture.clone(),
            walk: Walk::default(),
            pass: HistoryPass::Plan(Box::new(export), Box::new(plan)),
        }
    }
}

/// The compaction revision, or `None` if there has been no compaction.
pub fn compacted(picture: &Picture) -> Option<u64> {
    Some(picture.compacted()).filter(|revision| *revision > 0)
}

impl Export {
    pub fn new(picture: &Picture, cx: &Cx<'_>) -> Export {
        let auth = picture.auth().unwrap_or_default();
        let settings = records::Auth { enabled: auth.is_on(), revision: auth.revision() };
        let users = auth.users().map(|(name, password, roles)| {
            let roles = roles.iter().map(Vec::as_slice).collect();
            records::User { name, password, roles, no_password: Some(password.is_empty()) }.encode()
        });
        let roles = auth.roles().map(|(name, permissions)| role(name, permissions));
        let standing = cx.standing();
        let meta = records::Meta {
            conf_state: Some(cluster::conf_state(standing)),
            consistent_index: cx.applied().0.max(1),
            term: standing.epoch.0.max(1),
            finished_compact: compacted(picture),
            scheduled_compact: compacted(picture),
            storage_version: storage(picture),
        };
        let versions = records::Cluster { version: storage(picture), downgrade: None };
        let mut leases: Vec<Pair> = picture
            .all_leases()
            .map(|(id, ttl)| records::Lease { id, ttl, remaining_ttl: 0 }.encode())
            .collect();
        leases.sort();
        let mut members = cluster::members(standing);
        members.sort();
        Export {
            before: vec![
                (records::ALARM, Vec::new()),
                (records::AUTH, settings.encode()),
                (records::AUTH_ROLES, roles.collect()),
                (records::AUTH_USERS, users.collect()),
                (records::CLUSTER, versions.encode()),
            ],
            after: vec![
                (records::LEASE, leases),
                (records::MEMBERS, members),
                (records::MEMBERS_REMOVED, Vec::new()),
                (records::META, meta.encode()),
            ],
            begun: false,
            storage: storage(picture),
        }
    }
}

fn role(name: &[u8], permissions: &[Permission]) -> Pair {
    let permissions = permissions.iter().map(|given| records::Permission {
        kind: u64::from(given.kind),
        key: &given.key,
        range_end: &given.end,
    });
    records::Role { name, permissions: permissions.collect() }.encode()
}
