//! The state of a `Hash`, `HashKV` or `Snapshot` call in progress. `services::maintenance` advances it.

use std::sync::Arc;

use quorate_bolt::records::{self, Pair, Stored};
use quorate_bolt::{HashKv, LayoutPlanner, Writer};
use quorate_door::Cx;
use quorate_realms::kv::ops::Permission;
use quorate_realms::kv::{HistoryCursor, ReadView};
use quorate_wire::etcd::{self, Lease, Role, User, UserAddOptions};

use crate::codec::cluster;
use crate::codec::grpc::RpcResult;
use crate::config::cluster_version;

/// A walk over the retained history of all keys, which computes a hash or writes a snapshot file.
pub struct HistoryScan {
    pub view: Arc<ReadView>,
    pub cursor: HistoryCursor,
    pub pass: HistoryPass,
}

pub enum HistoryPass {
    /// The only walk of a hash. The fields are the hash so far and the revision up to which changes are hashed.
    Hash(HashKv, u64),
    /// The first walk of a snapshot computes the file's layout.
    Plan(Box<SnapshotExport>, Box<LayoutPlanner>),
    /// The second walk writes the file.
    Write(Box<SnapshotExport>, Box<Writer>),
}

/// The state of a snapshot that is being sent, including the bbolt buckets that come before and after its key bucket.
pub struct SnapshotExport {
    pub leading_buckets: Vec<(&'static str, Vec<Pair>)>,
    pub trailing_buckets: Vec<(&'static str, Vec<Pair>)>,
    /// The number of bytes of the file that are still to be sent. `HistoryPass::Plan` computes it.
    pub remaining_bytes: u64,
    pub storage_version: String,
}

impl HistoryScan {
    /// Starts a hash of all keys at `revision`, or at the current revision if it is 0.
    pub fn hash(view: &Arc<ReadView>, revision: u64) -> RpcResult<HistoryScan> {
        let revision = view.resolve_revision(revision)?;
        let pass = HistoryPass::Hash(HashKv::new(compact_revision(view), revision), revision);
        Ok(HistoryScan { view: view.clone(), cursor: HistoryCursor::default(), pass })
    }

    pub fn snapshot(view: &Arc<ReadView>, cx: &Cx<'_>) -> HistoryScan {
        let (mut plan, export) = (LayoutPlanner::default(), SnapshotExport::new(view, cx));
        plan_buckets(&mut plan, &export.leading_buckets);
        plan.begin_bucket(records::KEY);
        let pass = HistoryPass::Plan(Box::new(export), Box::new(plan));
        HistoryScan { view: view.clone(), cursor: HistoryCursor::default(), pass }
    }
}

pub fn plan_buckets(plan: &mut LayoutPlanner, buckets: &[(&'static str, Vec<Pair>)]) {
    for (name, pairs) in buckets {
        plan.begin_bucket(name);
        pairs.iter().for_each(|(key, value)| plan.put(key, value.len()));
    }
}

/// The compaction revision, or `None` if there has been no compaction.
pub fn compact_revision(view: &ReadView) -> Option<u64> {
    Some(view.compacted()).filter(|revision| *revision > 0)
}

impl SnapshotExport {
    pub fn new(view: &ReadView, cx: &Cx<'_>) -> SnapshotExport {
        let auth = view.auth().unwrap_or_default();
        let settings = records::Auth { enabled: auth.is_enabled(), revision: auth.revision() };
        let users = auth.users().map(|(name, password, roles)| {
            let options = Some(UserAddOptions { no_password: password.is_empty() });
            User { name: name.into(), password: password.into(), roles: roles.into(), options }.to_entry()
        });
        let roles = auth.roles().map(|(name, permissions)| encode_role(name, permissions));
        let cluster_view = cx.cluster_view();
        // The snapshot has the current storage version unless a downgrade is enabled. Only in that case can an older etcd open
        // it.
        let storage_version = view.downgrade().map_or_else(cluster_version, |minor| format!("3.{minor}.0"));
        let meta = records::Meta {
            conf_state: Some(cluster::conf_state(cluster_view)),
            consistent_index: cx.applied().0.max(1),
            term: cluster_view.epoch.0.max(1),
            finished_compact: compact_revision(view),
            scheduled_compact: compact_revision(view),
            storage_version: storage_version.clone(),
        };
        let versions = records::Cluster { version: storage_version.clone(), downgrade: None };
        let mut leases: Vec<Pair> =
            view.leases().map(|(id, ttl)| Lease { id, ttl, remaining_ttl: 0 }.to_entry()).collect();
        leases.sort();
        let mut members = cluster::members_bucket(cluster_view);
        members.sort();
        SnapshotExport {
            leading_buckets: vec![
                (records::ALARM, Vec::new()),
                (records::AUTH, settings.encode()),
                (records::AUTH_ROLES, roles.collect()),
                (records::AUTH_USERS, users.collect()),
                (records::CLUSTER, versions.encode()),
            ],
            trailing_buckets: vec![
                (records::LEASE, leases),
                (records::MEMBERS, members),
                (records::MEMBERS_REMOVED, Vec::new()),
                (records::META, meta.encode()),
            ],
            remaining_bytes: 0,
            storage_version,
        }
    }
}

fn encode_role(name: &[u8], permissions: &[Permission]) -> Pair {
    let permissions = permissions.iter().map(|permission| etcd::Permission {
        perm_type: permission.kind.into(),
        key: permission.key.clone(),
        range_end: permission.end.clone(),
    });
    Role { name: name.into(), permissions: permissions.collect() }.to_entry()
}
