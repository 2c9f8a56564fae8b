//! The replicated state of a live move: which cluster is the primary for the keys, and how far the
//! other has caught up.
//!
//! While the source cluster is the primary, only `MOVE` commands change the realm.

use quorate_api::{ApplyContext, Effects, Meter, Progress, Rate};
use quorate_base::Nanos;
use quorate_frames::reply::{self, Status};
use quorate_tables::Table;
use quorate_tables::access::AlwaysOk;
use rkyv::rancor::Failure;
use rkyv::{Archive, Deserialize, Serialize};

use super::Kv;
use super::auth::AuthSnapshot;
pub use super::forward::{ForwardedRequest, QUERY};
use super::maintenance::Retention;
use super::store::META;

/// The kind of the commands that the mover proposes. See `MoveOp::encode` for the payload. The
/// reply body is the new `MoveState`.
pub const MOVE: u8 = 9;

/// The keys of the `MoveState` and `Comparison` records in the `META` table.
const MOVE_STATE_KEY: &[u8; 1] = b"S";
const COMPARISON_KEY: &[u8; 1] = b"V";
/// The maximum number of entries in `Comparison::differences`.
const DIFFERENCES_MAX: usize = 20;
/// The largest write that is accepted while changes are replicated back to the source. It is etcd's
/// default request limit, minus space for the compares that the mover adds.
const REVERSE_WRITE_BYTES_MAX: u64 = (3 << 19) - (4 << 10);

#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// No move is in progress.
    #[default]
    None,
    /// The source is the primary. The local copy is incomplete, and clients cannot read it.
    Loading,
    /// The source is the primary. The local copy is complete and receives the source's changes.
    Following,
    /// A switch is in progress. The source is still the primary, but the mover is stopping all
    /// writes to it.
    Fencing,
    /// This cluster is the primary and replicates its changes to the source.
    Leading,
    /// A rollback is in progress. New writes wait until the source has received all earlier writes.
    Returning,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct MoveState {
    pub phase: Phase,
    /// Incremented whenever this record or the `Comparison` changes.
    pub version: u64,
    /// A fencing token, incremented by each `Claim`. Commands from earlier owners are rejected.
    pub owner: u64,
    /// The id of the source cluster.
    pub cluster_id: u64,
    /// The number of times that loading has started. `fences` and `switches` count the started and
    /// the completed switches.
    pub loads: u64,
    pub fences: u64,
    pub switches: u64,
    /// The source's last revision before this cluster most recently became the primary.
    pub switch_revision: u64,
    /// The number of changes of the next revision that have been applied but are not yet visible to
    /// readers.
    pub partial_changes: u32,
    /// Whether the source is sealed, which means that only the mover can write to it. While this
    /// cluster is the primary, true means that the seal is complete, so the fence that stopped the
    /// writes for the switch is no longer needed. While this cluster follows, true means that the
    /// seal may be partly installed and must be removed.
    pub is_sealed: bool,
    /// The password with which the mover accesses the sealed source. Empty if the source already
    /// uses authentication.
    pub password: String,
    /// Whether sealing created the user `root` on the source.
    pub created_root: bool,
    /// The last revision replicated to the source. Later history is retained for replication, even
    /// if it is compacted.
    pub replicated_revision: u64,
    /// The reason why a rollback is no longer possible, if any.
    pub close_reason: Option<String>,
    pub verification: Option<Verification>,
    /// One in this many reads is compared with the source's response. 0 disables sampling.
    pub sample_interval: u32,
}

/// The result of comparing this cluster with the source at one revision.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct Verification {
    pub revision: u64,
    pub wall_ms: u64,
    /// A description of the mismatch, or `None` if the clusters are equal.
    pub failure: Option<String>,
}

/// The results of comparing a sample of this cluster's read responses with those of the source.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq)]
pub struct Comparison {
    pub reads: u64,
    /// The number of sampled reads to which the source did not respond.
    pub skipped: u64,
    pub mismatches: u64,
    /// The most recent mismatches, oldest first, each as a JSON object.
    pub differences: Vec<String>,
}

#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub enum MoveOp {
    /// Makes the sender the owner of the move.
    Claim,
    /// Changes nothing. The reply shows the effect of all earlier commands.
    GetState,
    /// Begins to load a copy of the source. The realm must be unused, or already hold such a copy.
    Start { cluster_id: u64 },
    /// Removes a bounded number of keys and leases. The reply has the flag `MORE` while data
    /// remains.
    Clear,
    /// Adds key versions from a snapshot of the source.
    Load { changes: Vec<u8> },
    /// Completes the load with the snapshot's revision and compacted revision, and begins to follow
    /// the source.
    Loaded { revision: u64, compacted: u64 },
    /// Applies changes from the source. `after` is the position that they follow: the last complete
    /// revision, and the number of changes already applied from the next revision. Afterwards the
    /// store is at `complete_revision`.
    Follow { after: (u64, u32), changes: Vec<u8>, complete_revision: u64 },
    /// Creates or updates leases, given as (id, TTL in seconds). A TTL of 0 removes the lease.
    SetLeases(Vec<(u64, u64)>),
    /// Replaces all users and roles with those of the source. `secret` is the key that signs
    /// tokens.
    SetAuth { users: AuthSnapshot, secret: [u8; 32] },
    /// Compacts the history, even in a phase that rejects the writes of clients.
    Compact { revision: u64 },
    /// Records the seal (see `MoveState::is_sealed`) before the mover begins to install it on the
    /// source.
    Prepare { password: String, creates_root: bool },
    /// Begins a switch by entering the phase `Fencing`.
    Fence,
    /// Aborts a switch or a rollback.
    Abort,
    /// Makes this cluster the primary. `revision` is the source's last revision.
    TakeOver { revision: u64 },
    /// Records that the seal on the source is complete.
    Sealed,
    /// Records that the source has received all changes up to `revision`.
    Replicated { revision: u64 },
    /// Records that a rollback is no longer possible, and stops retaining history for the source.
    CloseRollback { reason: String },
    /// Begins a rollback by entering the phase `Returning`.
    Return,
    /// Makes the source the primary again. `revision` is the revision that the source has reached.
    HandBack { revision: u64 },
    /// Records that the seal has been removed from the source.
    Unsealed,
    /// Records the result of comparing this cluster with the source at `revision`.
    Verified { revision: u64, failure: Option<String> },
    /// Clears the last verification if it succeeded.
    ClearVerification,
    /// Ends the move, and leaves this cluster as an independent primary.
    Finish,
    /// Sets `MoveState::sample_interval`.
    SetSampling { sample_interval: u32 },
    /// Adds the results of sampled reads to the stored `Comparison`. Any node may send this
    /// command, not only the owner of the move.
    Compared(Comparison),
}

impl MoveOp {
    /// Encodes the payload as `owner u64 | adds_data u8 | rkyv archive`.
    pub fn encode(&self, owner: u64) -> Vec<u8> {
        let adds_data = matches!(self, MoveOp::Load { .. } | MoveOp::Follow { .. });
        let archive = rkyv::to_bytes::<Failure>(self).expect("an archive in memory");
        [&owner.to_le_bytes()[..], &[adds_data.into()], &archive].concat()
    }

    pub(super) fn decode(payload: &[u8]) -> Option<(u64, MoveOp)> {
        let (owner, rest) = payload.split_first_chunk()?;
        Some((
            u64::from_le_bytes(*owner),
            rkyv::from_bytes::<MoveOp, Failure>(rest.get(1..)?).ok()?,
        ))
    }

    /// Whether the command with this payload adds data, and must therefore be rejected when the
    /// disks are full.
    pub(crate) fn adds_data(payload: &[u8]) -> bool {
        payload.get(8) == Some(&1)
    }
}

impl Comparison {
    pub(super) fn rebuild(table: &Table, meter: &Meter) -> Comparison {
        let record = table.get(COMPARISON_KEY, meter);
        record.and_then(|record| rkyv::from_bytes::<_, Failure>(record).ok()).unwrap_or_default()
    }
}

impl MoveState {
    pub fn decode(bytes: &[u8]) -> Option<MoveState> {
        rkyv::from_bytes::<_, Failure>(bytes).ok()
    }

    pub(super) fn rebuild(table: &Table, meter: &Meter) -> Option<MoveState> {
        table.get(MOVE_STATE_KEY, meter).map_or(Some(MoveState::default()), MoveState::decode)
    }

    /// Whether the realm is a complete, but possibly lagging, copy of the source.
    pub fn is_following(&self) -> bool {
        matches!(self.phase, Phase::Following | Phase::Fencing)
    }

    /// How the two clusters differ, if a verification has failed.
    pub fn failure(&self) -> Option<&str> {
        self.verification.as_ref()?.failure.as_deref()
    }

    /// Whether the realm is a copy that is known to differ from the source. Such a copy serves no
    /// client.
    pub fn is_diverged(&self) -> bool {
        self.is_following() && self.failure().is_some()
    }

    /// Whether this cluster executes writes and expires leases itself.
    pub fn is_primary(&self) -> bool {
        matches!(self.phase, Phase::None | Phase::Leading)
    }

    /// Whether this cluster's changes must still be replicated to the source.
    pub fn is_reverse_replicating(&self) -> bool {
        matches!(self.phase, Phase::Leading | Phase::Returning) && self.close_reason.is_none()
    }

    /// Checks whether the current phase allows a write that adds about `bytes`.
    #[inline]
    pub(super) fn admit(&self, bytes: u64) -> Result<(), Status> {
        match self.phase {
            Phase::None => Ok(()),
            Phase::Leading if bytes > REVERSE_WRITE_BYTES_MAX && self.is_reverse_replicating() => {
                Err(Status::RangeTooLarge)
            }
            Phase::Leading => Ok(()),
            Phase::Loading => Err(Status::Loading),
            Phase::Following | Phase::Fencing | Phase::Returning => Err(Status::Moved),
        }
    }
}

impl Kv {
    pub fn move_state(&self) -> &MoveState {
        &self.move_state
    }

    pub fn comparison(&self) -> Comparison {
        self.comparison.clone()
    }

    /// Whether the history has nearly reached its maximum size, or the quota is used up. As the
    /// primary, this cluster would then soon reject writes.
    pub fn is_nearly_full(&self) -> bool {
        let policy = &self.maintenance.policy;
        policy.retention == Retention::Budget
            && self.store.history_bytes() >= self.history_bytes_max / 4 * 3
            || policy.quota > 0 && self.store.size_bytes() >= policy.quota
    }

    /// Returns the revision below which history may be freed. If the history kept for the source
    /// has nearly reached the history's maximum size, gives up that history, which makes a rollback
    /// impossible.
    pub(super) fn freeable_revision(&mut self, meter: &Meter) -> u64 {
        let access = self.store.required(meter);
        let compacted = self.store.compact_revision;
        let next = self.move_state.replicated_revision + 1;
        if !self.move_state.is_reverse_replicating() || next >= compacted {
            return compacted;
        }
        if self.store.history_bytes() < self.history_bytes_max / 8 * 7
            || self.store.first_unfreed_change
                < self.store.first_change_at(next, access).always_ok()
        {
            return next;
        }
        self.move_state.close_reason =
            Some("the old cluster lagged by more history than this cluster can keep".into());
        self.store_move_state(meter);
        compacted
    }

    pub(super) fn store_move_state(&mut self, meter: &Meter) {
        self.move_state.version += 1;
        let record = rkyv::to_bytes::<Failure>(&self.move_state).expect("an archive in memory");
        self.store.tables[META].put(MOVE_STATE_KEY, &record, meter);
    }

    /// Executes a `MOVE` command. One that yields sets `self.execution`, and changes the
    /// `MoveState` only in its last turn.
    pub(super) fn on_move(
        &mut self,
        ctx: &ApplyContext,
        payload: &[u8],
        effects: &mut Effects,
        meter: &Meter,
    ) -> Progress {
        let old_state = self.move_state.clone();
        let result = match MoveOp::decode(payload) {
            None => Err(Status::Malformed),
            Some((_, op @ (MoveOp::Claim | MoveOp::Compared(_)))) => {
                self.execute_move(ctx, op, effects, meter)
            }
            Some((owner, op)) if owner == self.move_state.owner => {
                self.execute_move(ctx, op, effects, meter)
            }
            Some(_) => Err(Status::Stale),
        };
        meter.charge_each(Rate::STORE, payload.len());
        if self.execution.is_some() {
            return Progress::Pending;
        }

        if self.move_state != old_state {
            self.store_move_state(meter);
        }
        if self.move_state.is_diverged() && !old_state.is_diverged() {
            // The copy rejects that query, which ends the watches.
            self.force_watch_resync(effects);
        }
        let out = &mut effects.reply;
        out.clear();
        let start = reply::begin(out);
        out.extend_from_slice(
            &rkyv::to_bytes::<Failure>(&self.move_state).expect("an archive in memory"),
        );
        reply::finish(
            out,
            start,
            result.err().unwrap_or(Status::Ok),
            result.unwrap_or(0),
            self.store.revision,
        );
        Progress::Done
    }

    /// Executes a `MoveOp` and returns the flags of the reply. Fails with `Stale` if the command is
    /// invalid in the current phase or at the current revision.
    fn execute_move(
        &mut self,
        ctx: &ApplyContext,
        op: MoveOp,
        effects: &mut Effects,
        meter: &Meter,
    ) -> Result<u16, Status> {
        use Phase::{Fencing, Following, Leading, Loading, Returning};
        let is_unused = self.store.revision == 1 && !self.auth.is_enabled();
        // The primary may change only at a revision that both clusters have applied completely.
        // Otherwise a write would be lost.
        let is_current =
            |revision| revision == self.store.revision && self.move_state.partial_changes == 0;

        match (self.move_state.phase, op) {
            (_, MoveOp::Claim) => self.move_state.owner += 1,
            (_, MoveOp::GetState) => {}
            // A load discards all data, so it must not start on a cluster that has data of its own.
            (Phase::None, MoveOp::Start { .. }) if !is_unused => return Err(Status::Stale),
            (Phase::None | Loading | Following, MoveOp::Start { cluster_id })
                if !self.move_state.is_sealed =>
            {
                self.begin_load(cluster_id, effects)
            }
            (Loading, MoveOp::Clear) => return Ok(self.clear(meter)),
            (Loading, MoveOp::Load { changes }) => self.load(&changes, meter)?,
            (Loading, MoveOp::Loaded { revision, compacted }) => {
                self.finish_load(revision, compacted)
            }
            // The source's changes still arrive in the phase `Fencing`, up to its last revision.
            (Following | Fencing, MoveOp::Follow { after, changes, complete_revision }) => {
                self.apply_source_changes(ctx, after, &changes, complete_revision, effects, meter)?;
            }
            (Loading | Following | Fencing, MoveOp::SetLeases(leases)) => {
                self.copy_leases(&leases, ctx.ticks, meter)
            }
            (Loading | Following, MoveOp::SetAuth { users, secret }) => {
                self.auth_mut(meter).replace(users, secret)?;
                self.store_auth(meter);
                self.force_watch_resync(effects);
            }
            (Following | Fencing | Leading | Returning, MoveOp::Compact { revision }) => {
                self.retain_history(revision);
                self.compact(revision)?
            }
            // The switch: Following -> Fencing -> Leading. `Abort` returns to the phase before an
            // unfinished switch or rollback.
            (Following, MoveOp::Prepare { password, creates_root })
                if !self.move_state.is_sealed =>
            {
                self.move_state.is_sealed = true;
                self.move_state.password = password;
                self.move_state.created_root = creates_root;
            }
            (Following, MoveOp::Fence) => {
                self.move_state.phase = Fencing;
                self.move_state.fences += 1;
            }
            (Fencing, MoveOp::Abort) => self.move_state.phase = Following,
            (Returning, MoveOp::Abort) => self.take_over(Leading, ctx.ticks),
            (_, MoveOp::Abort) => {}
            (Fencing, MoveOp::TakeOver { revision }) if is_current(revision) => {
                self.complete_switch(revision, ctx.ticks)
            }
            (Leading, MoveOp::Sealed) => self.move_state.is_sealed = true,
            // Compacted history is kept until the source has received it, so more history may now
            // be freed.
            (Leading | Returning, MoveOp::Replicated { revision }) => {
                self.is_freeing_history |=
                    self.move_state.replicated_revision < self.store.compact_revision;
                self.move_state.replicated_revision =
                    self.move_state.replicated_revision.max(revision);
            }
            (Leading | Returning, MoveOp::CloseRollback { reason }) => {
                self.move_state.close_reason.get_or_insert(reason);
                self.is_freeing_history = true;
            }
            // The rollback: Leading -> Returning -> Following.
            (Leading, MoveOp::Return)
                if self.move_state.is_sealed && self.move_state.is_reverse_replicating() =>
            {
                self.move_state.phase = Returning
            }
            (Returning, MoveOp::HandBack { revision })
                if is_current(revision) && self.move_state.is_reverse_replicating() =>
            {
                self.move_state.phase = Following;
                self.move_state.verification = None;
                self.is_freeing_history = true;
            }
            (Following, MoveOp::Unsealed) => {
                self.move_state.is_sealed = false;
                self.move_state.password.clear();
            }
            (Following | Fencing | Leading | Returning, MoveOp::Verified { revision, failure }) => {
                self.record_verification(Verification { revision, wall_ms: ctx.wall_ms, failure });
            }
            (_, MoveOp::ClearVerification) => drop(
                self.move_state.verification.take_if(|verification| verification.failure.is_none()),
            ),
            (Loading | Following | Leading, MoveOp::Finish)
                if self.move_state.partial_changes == 0 =>
            {
                self.finish_move(ctx.ticks, meter)
            }
            (Phase::None, _) => return Err(Status::Stale),
            (_, MoveOp::SetSampling { sample_interval }) => {
                self.move_state.sample_interval = sample_interval
            }
            (_, MoveOp::Compared(comparison)) => self.add_comparison(comparison, meter),
            _ => return Err(Status::Stale),
        }
        Ok(0)
    }

    fn begin_load(&mut self, cluster_id: u64, effects: &mut Effects) {
        self.move_state.phase = Phase::Loading;
        self.move_state.cluster_id = cluster_id;
        self.move_state.verification = None;
        self.move_state.loads += 1;
        self.force_watch_resync(effects);
    }

    fn finish_load(&mut self, revision: u64, compacted: u64) {
        self.store.revision = self.store.revision.max(revision).max(compacted);
        self.store.compact_revision = compacted;
        self.is_freeing_history = true;
        self.move_state.phase = Phase::Following;
    }

    /// Makes this cluster the primary from `revision` on.
    fn complete_switch(&mut self, revision: u64, now: Nanos) {
        self.move_state.switch_revision = revision;
        self.move_state.replicated_revision = revision;
        self.move_state.close_reason = None;
        self.move_state.verification = None;
        self.move_state.switches += 1;
        self.take_over(Phase::Leading, now);
    }

    fn finish_move(&mut self, now: Nanos, meter: &Meter) {
        let was_primary = self.move_state.is_primary();

        // Keep the counters, so that they never repeat in a later move.
        let MoveState { version, owner, loads, fences, switches, .. } = self.move_state;
        self.move_state =
            MoveState { version, owner, loads, fences, switches, ..MoveState::default() };
        self.store.tables[META].remove(COMPARISON_KEY, meter);
        self.comparison = Comparison::default();
        self.is_freeing_history = true;
        self.leader.proposed_compaction = 0;

        if !was_primary {
            self.take_over(Phase::None, now);
        }
    }

    /// Records a verification result, unless a failure is already recorded.
    pub(super) fn record_verification(&mut self, verification: Verification) {
        if self.move_state.verification.as_ref().is_none_or(|last| last.failure.is_none()) {
            self.move_state.verification = Some(verification);
        }
    }

    /// Enters `phase` as the primary and restarts every lease timer with its full TTL.
    fn take_over(&mut self, phase: Phase, now: Nanos) {
        self.move_state.phase = phase;
        self.leader.proposed_compaction = 0;
        self.timers.restart_all(now);
    }

    fn add_comparison(&mut self, comparison: Comparison, meter: &Meter) {
        let total = &mut self.comparison;
        total.reads += comparison.reads;
        total.skipped += comparison.skipped;
        total.mismatches += comparison.mismatches;
        total.differences.extend(comparison.differences);
        total.differences.drain(..total.differences.len().saturating_sub(DIFFERENCES_MAX));

        let record = rkyv::to_bytes::<Failure>(&*total).expect("an archive in memory");
        self.store.tables[META].put(COMPARISON_KEY, &record, meter);
        self.move_state.version += 1;
    }
}
