//! The state of a `Hash`, `HashKV` or `Snapshot` call in progress. `services::maintenance` advances
//! it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_api::door::Cx;
use quorate_api::{Meter, Rate, ReadError};
use quorate_base::Nanos;
use quorate_base::work::TURN_BUDGET;
use quorate_codecs::etcd::{self, Lease, Role, User, UserAddOptions};
use quorate_kv::ops::{Permission, Record};
use quorate_kv::{HistoryCursor, KeyChange, ReadView, UnorderedCursor};

use crate::bolt::records::{self, Change, Pair, Revision, Stored};
use crate::bolt::{HashKv, HashStep, LayoutPlanner, Writer};
use crate::door::codec::cluster;
use crate::door::codec::grpc::RpcResult;
use crate::door::config::{Config, cluster_version};

/// A job ends after this much work. The worker then pauses if the log is being written.
const JOB_WORK: usize = 4 * TURN_BUDGET;
/// The number of changes or leases between two checks of a job's work and output.
const SLICE_RECORDS: usize = 250;
/// How often a queued hash checks whether it can start.
pub const HASH_POLL_INTERVAL: Nanos = Nanos(20_000_000);
/// A job of a snapshot ends when it has this much output.
pub const OUTPUT_BYTES_MAX: usize = 512 << 10;
/// The work of writing one byte of a snapshot, and of adding it to the SHA-256.
const FILE_BYTE: Rate = Rate::PARSE;

/// A walk over the retained history of all keys, which computes a hash or writes a snapshot file.
pub struct HistoryScan {
    pub view: Arc<ReadView>,
    /// `HistoryPass::Absent` while a worker has the pass.
    pub pass: HistoryPass,
    /// The memory of the pass after its last step.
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
    pub fn step(&mut self, view: &ReadView, meter: &Meter) -> Result<Option<u32>, ReadError> {
        if let Some(cursor) = &mut self.cursor {
            let add = |number, change: &KeyChange<'_>| {
                meter.charge(Rate::RECORD.cost(1) + Rate::STORE.cost(change.record.value.len()));
                self.hash.add(&to_bolt_change(change), number, change.is_current_at(self.revision))
            };
            if view.walk_unordered(cursor, meter, add)? {
                self.cursor = None;
            }
            return Ok(None);
        }
        match self.hash.combine() {
            HashStep::Pending => meter.charge(TURN_BUDGET),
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
    /// A snapshot begins by copying the users and the leases.
    Begin(Box<SnapshotExport>),
    /// The first walk of a snapshot computes the file's layout.
    Plan(Box<SnapshotExport>, Box<LayoutPlanner>),
    /// The second walk writes the file.
    Write(Box<SnapshotExport>, Box<Writer>),
    Written(Box<SnapshotExport>, Box<Writer>),
    /// A page was unreadable.
    Failed(ReadError),
    #[default]
    Absent,
}

impl HistoryPass {
    pub fn memory_bytes(&mut self) -> usize {
        match self {
            HistoryPass::Hash(hasher) => hasher.hash.memory_bytes(),
            HistoryPass::Plan(export, _) => export.memory_bytes(),
            HistoryPass::Write(export, writer) | HistoryPass::Written(export, writer) => {
                export.memory_bytes() + writer.output().capacity()
            }
            _ => 0,
        }
    }

    /// Processes the next part of the view. This may read from the disk with blocking calls.
    pub fn step(mut self, view: &ReadView, meter: &Meter) -> HistoryPass {
        while self.can_continue() && meter.work() < JOB_WORK {
            // A slice that waits for a repair does no other work.
            meter.charge_each(Rate::RECORD, SLICE_RECORDS);

            let old_len = self.output_len();
            self = self.after_slice(view, meter).unwrap_or_else(HistoryPass::Failed);
            meter.charge_each(FILE_BYTE, self.output_len().saturating_sub(old_len));
        }
        self
    }

    fn output_len(&mut self) -> usize {
        match self {
            HistoryPass::Write(_, writer) | HistoryPass::Written(_, writer) => {
                writer.output().len()
            }
            _ => 0,
        }
    }

    fn can_continue(&mut self) -> bool {
        match self {
            HistoryPass::Hash(_) | HistoryPass::Begin(_) | HistoryPass::Plan(..) => true,
            HistoryPass::Write(_, writer) => writer.output().len() < OUTPUT_BYTES_MAX,
            _ => false,
        }
    }

    fn after_slice(self, view: &ReadView, meter: &Meter) -> Result<HistoryPass, ReadError> {
        Ok(match self {
            HistoryPass::Hash(mut hasher) => match hasher.step(view, meter)? {
                Some(hash) => HistoryPass::Hashed { hash, revision: hasher.revision },
                None => HistoryPass::Hash(hasher),
            },
            HistoryPass::Begin(mut export) => {
                export.copy_users_and_leases(view, meter)?;
                let mut planner = Box::<LayoutPlanner>::default();
                plan_buckets(&mut planner, &export.leading_buckets);
                HistoryPass::Plan(export, planner)
            }
            HistoryPass::Plan(mut export, mut planner) => {
                if !plan_slice(view, &mut export.cursor, &mut planner, meter)? {
                    return Ok(HistoryPass::Plan(export, planner));
                }
                let writer = export.begin_writing(*planner, meter);
                HistoryPass::Write(export, Box::new(writer))
            }
            HistoryPass::Write(mut export, mut writer) => {
                match export.write_next(view, &mut writer, meter)? {
                    true => HistoryPass::Written(export, writer),
                    false => HistoryPass::Write(export, writer),
                }
            }
            finished => finished,
        })
    }
}

/// The name and the records of a bucket.
type Bucket = (&'static str, Vec<Pair>);

/// The state of a snapshot that is being sent, including the bbolt buckets that come before and
/// after its keys and leases.
pub struct SnapshotExport {
    cursor: HistoryCursor,
    /// The buckets that have not begun, up to that of the keys. The history supplies its records.
    leading_buckets: VecDeque<Bucket>,
    /// The unwritten records of the leading bucket that has begun last.
    leading_pairs: std::vec::IntoIter<Pair>,
    /// The id and the TTL of each lease.
    leases: Vec<(u64, u64)>,
    /// The memory of the users, the roles and the leases.
    copied_bytes: usize,
    /// The number of leases that have been written, or `None` until all keys have been written.
    written_leases: Option<usize>,
    trailing_buckets: Vec<Bucket>,
    /// The number of bytes of the file that are still to be sent. `HistoryPass::Plan` computes it.
    pub remaining_bytes: u64,
    pub storage_version: String,
}

impl HistoryScan {
    fn new(view: &Arc<ReadView>, pass: HistoryPass) -> HistoryScan {
        HistoryScan {
            view: view.clone(),
            pass,
            memory_bytes: 0,
            hash_permit: None,
            is_revoked: false,
        }
    }

    /// Starts a hash of all keys at `revision`, or at the current revision if it is 0.
    pub fn hash(view: &Arc<ReadView>, permit: HashPermit, revision: u64) -> RpcResult<HistoryScan> {
        let revision = view.resolve_revision(revision)?;
        let pass =
            HistoryPass::Hash(ViewHasher::new(view, revision, permit.0.hash_bytes_max).into());
        Ok(HistoryScan { hash_permit: Some(permit), ..HistoryScan::new(view, pass) })
    }

    pub fn snapshot(view: &Arc<ReadView>, cx: &Cx<'_>) -> HistoryScan {
        HistoryScan::new(view, HistoryPass::Begin(Box::new(SnapshotExport::new(view, cx))))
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
    meter: &Meter,
) -> Result<bool, ReadError> {
    let mut key = Vec::new();
    view.walk(cursor, SLICE_RECORDS, meter, |key_change| {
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
    meter: &Meter,
) -> Result<bool, ReadError> {
    let mut key = Vec::new();
    let mut value = Vec::new();
    view.walk(cursor, SLICE_RECORDS, meter, |key_change| {
        let change = to_bolt_change(key_change);
        key.clear();
        value.clear();
        change.put_key(&mut key);
        change.put_value(&mut value);
        writer.put(&key, &value);
    })
}

fn write_buckets(writer: &mut Writer, buckets: &[Bucket]) {
    for (name, pairs) in buckets {
        writer.begin_bucket(name);
        pairs.iter().for_each(|(key, value)| writer.put(key, value));
    }
}

fn plan_buckets<'a>(plan: &mut LayoutPlanner, buckets: impl IntoIterator<Item = &'a Bucket>) {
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

        let mut members = cluster::members_bucket(cluster_view);
        members.sort_unstable();

        SnapshotExport {
            cursor: HistoryCursor::default(),
            leading_buckets: [(records::CLUSTER, versions.encode()), (records::KEY, Vec::new())]
                .into(),
            leading_pairs: Default::default(),
            leases: Vec::new(),
            copied_bytes: 0,
            written_leases: None,
            trailing_buckets: vec![
                (records::MEMBERS, members),
                (records::MEMBERS_REMOVED, Vec::new()),
                (records::META, meta.encode()),
            ],
            remaining_bytes: 0,
            storage_version,
        }
    }

    fn memory_bytes(&self) -> usize {
        self.cursor.memory_bytes() + self.copied_bytes
    }

    fn copy_users_and_leases(&mut self, view: &ReadView, meter: &Meter) -> Result<(), ReadError> {
        let reserve = |pair: Pair| -> Result<Pair, ReadError> {
            meter.reserve(pair_size(&pair))?;
            meter.try_charge_each(Rate::PARSE, pair_size(&pair))?;
            Ok(pair)
        };

        let auth = view.auth();
        let settings = records::Auth { enabled: auth.is_enabled(), revision: auth.revision() };
        let roles = auth.roles().map(|(name, permissions)| encode_role(name, permissions));
        let users = auth.users().map(|(name, password, roles)| {
            let options = Some(UserAddOptions { no_password: password.is_empty() });
            User { name: name.into(), password: password.into(), roles: roles.into(), options }
                .to_entry()
        });

        let mut buckets = VecDeque::from([
            (records::ALARM, Vec::new()),
            (records::AUTH, settings.encode()),
            (records::AUTH_ROLES, roles.map(reserve).collect::<Result<_, _>>()?),
            (records::AUTH_USERS, users.map(reserve).collect::<Result<_, _>>()?),
        ]);
        buckets.append(&mut self.leading_buckets);
        self.leading_buckets = buckets;
        self.leases = view.leases(meter)?;
        self.copied_bytes = meter.reserved_bytes();
        Ok(())
    }

    /// Completes the layout after the keys.
    fn begin_writing(&mut self, mut planner: LayoutPlanner, meter: &Meter) -> Writer {
        meter.charge_each(Rate::RECORD, self.leases.len());
        planner.begin_bucket(records::LEASE);
        for (key, value) in self.leases.iter().map(encode_lease) {
            planner.put(&key, value.len());
        }
        plan_buckets(&mut planner, &self.trailing_buckets);

        let layout = planner.finish();
        self.remaining_bytes = layout.length();
        self.cursor.rewind();
        Writer::new(layout)
    }

    /// Writes the next slice of the users, the roles and the other records before the keys. Long
    /// names take several times their size in the file. Returns true after the last record.
    fn write_leading_slice(&mut self, writer: &mut Writer) -> bool {
        for _ in 0..SLICE_RECORDS {
            if let Some((key, value)) = self.leading_pairs.next() {
                writer.put(&key, &value);
            } else if let Some((name, pairs)) = self.leading_buckets.pop_front() {
                writer.begin_bucket(name);
                self.leading_pairs = pairs.into_iter();
            } else {
                return true;
            }

            if writer.output().len() >= OUTPUT_BYTES_MAX {
                break;
            }
        }
        false
    }

    /// Writes the next slice of the file. Returns true at its end.
    fn write_next(
        &mut self,
        view: &ReadView,
        writer: &mut Writer,
        meter: &Meter,
    ) -> Result<bool, ReadError> {
        if !self.write_leading_slice(writer) {
            return Ok(false);
        }

        let Some(written_count) = &mut self.written_leases else {
            if write_slice(view, &mut self.cursor, writer, meter)? {
                writer.begin_bucket(records::LEASE);
                self.written_leases = Some(0);
            }
            return Ok(false);
        };

        let leases = self.leases[*written_count..].iter().take(SLICE_RECORDS);
        *written_count += leases.len();
        leases.map(encode_lease).for_each(|(key, value)| writer.put(&key, &value));

        let is_done = *written_count == self.leases.len();
        if is_done {
            write_buckets(writer, &self.trailing_buckets);
        }
        Ok(is_done)
    }
}

fn pair_size((key, value): &Pair) -> usize {
    size_of::<Pair>() + key.len() + value.len()
}

fn encode_lease(&(id, ttl): &(u64, u64)) -> Pair {
    Lease { id, ttl, remaining_ttl: 0 }.to_entry()
}

fn encode_role(name: &[u8], permissions: &[Permission]) -> Pair {
    let permissions = permissions.iter().map(|permission| etcd::Permission {
        perm_type: permission.kind.into(),
        key: permission.key.clone(),
        range_end: permission.end.clone(),
    });
    Role { name: name.into(), permissions: permissions.collect() }.to_entry()
}
