//! The state of a `Hash`, `HashKV` or `Snapshot` call in progress. `services::maintenance` advances
//! it.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_api::ReadError;
use quorate_api::door::Cx;
use quorate_base::Nanos;
use quorate_codecs::etcd::{self, Lease, Role, User, UserAddOptions};
use quorate_kv::ops::{Permission, Record};
use quorate_kv::{HistoryCursor, KeyChange, ReadView, UnorderedCursor};

use crate::bolt::records::{self, Change, Pair, Revision, Stored};
use crate::bolt::{HashKv, HashStep, LayoutPlanner, Writer};
use crate::door::codec::cluster;
use crate::door::codec::grpc::RpcResult;
use crate::door::config::{Config, cluster_version};
use crate::door::jobs::Job;

/// The maximum number of key changes that a scan of the history visits in one turn. A change with a
/// large value counts as several.
const CHANGES_PER_TURN: usize = 1_000;
/// One job of the worker has this many steps of a hash, which cover about a megabyte.
const HASH_STEPS_PER_JOB: usize = 4;
/// How often a queued hash checks whether it can start.
pub const HASH_POLL_INTERVAL: Nanos = Nanos(20_000_000);
/// A job of a snapshot ends when it has this much output.
const OUTPUT_BYTES_MAX: usize = 512 << 10;

/// A walk over the retained history of all keys, which computes a hash or writes a snapshot file.
pub struct HistoryScan {
    pub view: Arc<ReadView>,
    /// A `Job::Scan`. The edge and the worker use it in turns.
    pub job: Arc<Job>,
    pub memory_bytes: usize,
    pub hash_permit: Option<HashPermit>,
    /// Set if a hash must give up its view after the current step.
    pub is_revoked: bool,
}

/// The right to use `Config::hash_bytes_max`. A node runs one hash at a time.
pub struct HashPermit(Arc<Config>);

impl HashPermit {
    pub fn try_acquire(config: &Arc<Config>) -> Option<HashPermit> {
        (!config.is_hashing.swap(true, Ordering::Relaxed)).then(|| HashPermit(config.clone()))
    }
}

impl Drop for HashPermit {
    fn drop(&mut self) {
        self.0.is_hashing.store(false, Ordering::Relaxed);
    }
}

/// Computes etcd's `HashKV` of a read view.
pub struct ViewHasher {
    hash: HashKv,
    revision: u64,
    /// `None` between two passes over the view.
    cursor: Option<UnorderedCursor>,
}

impl ViewHasher {
    pub fn new(view: &ReadView, revision: u64, memory_bytes_max: usize) -> ViewHasher {
        let hash = HashKv::new(compact_revision(view), revision, memory_bytes_max);
        ViewHasher { hash, revision, cursor: Some(UnorderedCursor::default()) }
    }

    /// Does a bounded amount of work, and returns the hash once it is complete.
    pub fn step(&mut self, view: &ReadView) -> Result<Option<u32>, ReadError> {
        if let Some(cursor) = &mut self.cursor {
            let add = |number, change: &KeyChange<'_>| {
                self.hash.add(&to_bolt_change(change), number, change.is_current_at(self.revision))
            };
            if view.walk_unordered(cursor, add)? {
                self.cursor = None;
            }
            return Ok(None);
        }
        match self.hash.combine() {
            HashStep::Pending => {}
            HashStep::NextPass => self.cursor = Some(UnorderedCursor::default()),
            HashStep::Done(hash) => return Ok(Some(hash)),
        }
        Ok(None)
    }
}

#[derive(Default)]
pub enum HistoryPass {
    Hash(Box<ViewHasher>),
    Hashed {
        hash: u32,
        revision: u64,
    },
    /// The first walk of a snapshot computes the file's layout.
    Plan(Box<SnapshotExport>, Box<LayoutPlanner>),
    /// The second walk writes the file.
    Write(Box<SnapshotExport>, Box<Writer>),
    Written(Box<SnapshotExport>, Box<Writer>),
    /// A page was unreadable.
    Failed(ReadError),
    #[default]
    Ended,
}

impl HistoryPass {
    pub fn memory_bytes(&self) -> usize {
        match self {
            HistoryPass::Hash(hasher) => hasher.hash.memory_bytes(),
            HistoryPass::Plan(export, _) | HistoryPass::Write(export, _) => {
                export.cursor.memory_bytes()
            }
            _ => 0,
        }
    }

    /// Processes the next part of the view. This may read from the disk with blocking calls.
    pub fn step(&mut self, view: &ReadView) {
        let slice_count = match self {
            HistoryPass::Hash(_) => HASH_STEPS_PER_JOB,
            _ => CHANGES_PER_TURN / view.visit_budget(CHANGES_PER_TURN),
        };
        for _ in 0..slice_count {
            *self = std::mem::take(self).after_slice(view).unwrap_or_else(HistoryPass::Failed);
        }
    }

    fn after_slice(self, view: &ReadView) -> Result<HistoryPass, ReadError> {
        Ok(match self {
            HistoryPass::Hash(mut hasher) => match hasher.step(view)? {
                Some(hash) => HistoryPass::Hashed { hash, revision: hasher.revision },
                None => HistoryPass::Hash(hasher),
            },
            HistoryPass::Plan(mut export, mut planner) => {
                if !plan_slice(view, &mut export.cursor, &mut planner)? {
                    return Ok(HistoryPass::Plan(export, planner));
                }
                plan_buckets(&mut planner, &export.trailing_buckets);
                export.cursor.rewind();
                let layout = planner.finish();
                export.remaining_bytes = layout.length();
                let mut writer = Box::new(Writer::new(layout));
                write_buckets(&mut writer, &std::mem::take(&mut export.leading_buckets));
                writer.begin_bucket(records::KEY);
                HistoryPass::Write(export, writer)
            }
            HistoryPass::Write(mut export, mut writer) => {
                if writer.output().len() >= OUTPUT_BYTES_MAX
                    || !write_slice(view, &mut export.cursor, &mut writer)?
                {
                    return Ok(HistoryPass::Write(export, writer));
                }
                write_buckets(&mut writer, &export.trailing_buckets);
                HistoryPass::Written(export, writer)
            }
            finished => finished,
        })
    }
}

/// The state of a snapshot that is being sent, including the bbolt buckets that come before and
/// after its key bucket.
pub struct SnapshotExport {
    cursor: HistoryCursor,
    pub leading_buckets: Vec<(&'static str, Vec<Pair>)>,
    pub trailing_buckets: Vec<(&'static str, Vec<Pair>)>,
    /// The number of bytes of the file that are still to be sent. `HistoryPass::Plan` computes it.
    pub remaining_bytes: u64,
    pub storage_version: String,
}

impl HistoryScan {
    fn new(view: &Arc<ReadView>, pass: HistoryPass) -> HistoryScan {
        HistoryScan {
            view: view.clone(),
            job: Arc::new(Job::Scan(view.clone(), Mutex::new(pass))),
            memory_bytes: 0,
            hash_permit: None,
            is_revoked: false,
        }
    }

    pub fn pass(&self) -> MutexGuard<'_, HistoryPass> {
        let Job::Scan(_, pass) = &*self.job else { unreachable!("`new` has made the job") };
        pass.lock().expect("the lock is not poisoned")
    }

    /// Starts a hash of all keys at `revision`, or at the current revision if it is 0.
    pub fn hash(view: &Arc<ReadView>, permit: HashPermit, revision: u64) -> RpcResult<HistoryScan> {
        let revision = view.resolve_revision(revision)?;
        let pass =
            HistoryPass::Hash(ViewHasher::new(view, revision, permit.0.hash_bytes_max).into());
        Ok(HistoryScan { hash_permit: Some(permit), ..HistoryScan::new(view, pass) })
    }

    pub fn snapshot(view: &Arc<ReadView>, cx: &Cx<'_>) -> HistoryScan {
        let mut plan = LayoutPlanner::default();
        let export = SnapshotExport::new(view, cx);
        plan_buckets(&mut plan, &export.leading_buckets);
        plan.begin_bucket(records::KEY);
        let pass = HistoryPass::Plan(Box::new(export), Box::new(plan));
        HistoryScan::new(view, pass)
    }
}

fn to_bolt_change<'a>(key_change: &KeyChange<'a>) -> Change<'a> {
    let main = key_change.revision.0;
    let sub = u64::from(key_change.revision.1);
    let revision = Revision { main, sub };
    let Record { key, value, create_revision, version, lease, .. } = key_change.record;
    if key_change.is_deletion {
        return Change { revision, is_deletion: true, key, ..Change::default() };
    }
    Change {
        revision,
        is_deletion: false,
        key,
        create_revision,
        mod_revision: main,
        version,
        value,
        lease,
    }
}

/// Adds one slice of the history to a snapshot's layout. Returns true after the last slice.
fn plan_slice(
    view: &ReadView,
    cursor: &mut HistoryCursor,
    planner: &mut LayoutPlanner,
) -> Result<bool, ReadError> {
    let mut key = Vec::new();
    view.walk(cursor, &mut view.visit_budget(CHANGES_PER_TURN), |key_change| {
        let change = to_bolt_change(key_change);
        key.clear();
        change.put_key(&mut key);
        planner.put(&key, change.value_len());
    })
}

/// Writes one slice of the history to a snapshot. Returns true after the last slice.
fn write_slice(
    view: &ReadView,
    cursor: &mut HistoryCursor,
    writer: &mut Writer,
) -> Result<bool, ReadError> {
    let mut key = Vec::new();
    let mut value = Vec::new();
    view.walk(cursor, &mut view.visit_budget(CHANGES_PER_TURN), |key_change| {
        let change = to_bolt_change(key_change);
        key.clear();
        value.clear();
        change.put_key(&mut key);
        change.put_value(&mut value);
        writer.put(&key, &value);
    })
}

fn write_buckets(writer: &mut Writer, buckets: &[(&'static str, Vec<Pair>)]) {
    for (name, pairs) in buckets {
        writer.begin_bucket(name);
        pairs.iter().for_each(|(key, value)| writer.put(key, value));
    }
}

fn plan_buckets(plan: &mut LayoutPlanner, buckets: &[(&'static str, Vec<Pair>)]) {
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
            User { name: name.into(), password: password.into(), roles: roles.into(), options }
                .to_entry()
        });
        let roles = auth.roles().map(|(name, permissions)| encode_role(name, permissions));

        let cluster_view = cx.cluster_view();
        // The snapshot has the current storage version unless a downgrade is enabled. Only in that
        // case can an older etcd open it.
        let storage_version =
            view.downgrade().map_or_else(cluster_version, |minor| format!("3.{minor}.0"));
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
        leases.sort_unstable();
        let mut members = cluster::members_bucket(cluster_view);
        members.sort_unstable();

        SnapshotExport {
            cursor: HistoryCursor::default(),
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
