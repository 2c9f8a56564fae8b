//! The snapshots on this disk, and the limits on recycling the log below them.

use quorate_base::{Index, Nanos};
use quorate_wal::message::Base;

/// The snapshots on this disk, and the progress of loading the state machine from them.
///
/// The verified snapshots are sorted by index, without duplicates. `prune` removes nothing until
/// the state machine has been loaded.
#[derive(Clone, Debug, Default)]
pub struct Snapshots {
    verified_bases: Vec<Base>,
    /// The snapshots other than the base that were on the disk at startup. They are kept until the
    /// state is loaded, because any of them may be the only intact snapshot.
    leftover_indexes: Vec<Index>,
    /// The index of the snapshot that this node is writing.
    saving_index: Option<Index>,
    fetch_paused_until: Nanos,
    is_loading: bool,
    is_stateless: bool,
    is_requested: bool,
    retention: Retention,
}

/// Decides how much log to retain for other members, within the limits of the local disk.
#[derive(Clone, Debug, Default)]
struct Retention {
    /// On the leader: the index of the oldest snapshot that a follower is fetching.
    snapshot_in_transfer: Option<Index>,
    /// The lowest index that the disk has space to retain for a lagging member.
    lag_floor: Index,
    /// The lowest index that the disk has space to retain for a member that fetches a snapshot.
    fetch_floor: Index,
}

impl Snapshots {
    /// Creates the state at startup. `is_stateless` is true if the snapshot at `base` is damaged.
    pub fn recover(base: Base, is_stateless: bool, leftover_indexes: Vec<Index>) -> Snapshots {
        let verified_bases =
            if base.index.0 > 0 && !is_stateless { vec![base] } else { Vec::new() };
        Snapshots { verified_bases, leftover_indexes, is_stateless, ..Snapshots::default() }
    }

    /// The snapshots that were read back and verified, oldest first.
    pub fn verified(&self) -> &[Base] {
        &self.verified_bases
    }

    /// The newest verified snapshot that satisfies `condition`.
    pub fn newest(&self, condition: impl Fn(&Base) -> bool) -> Option<Base> {
        self.verified_bases.iter().copied().rfind(condition)
    }

    pub fn insert(&mut self, base: Base) {
        self.remove(base.index);
        let position = self.verified_bases.partition_point(|snapshot| snapshot.index < base.index);
        self.verified_bases.insert(position, base);
    }

    pub fn remove(&mut self, index: Index) {
        self.verified_bases.retain(|snapshot| snapshot.index != index);
    }

    pub fn remove_below(&mut self, index: Index) {
        self.verified_bases.retain(|snapshot| snapshot.index >= index);
    }

    pub fn replace_all(&mut self, base: Base) {
        self.verified_bases = vec![base];
    }

    /// Removes redundant snapshots and returns their indexes. They accumulate while the log is full
    /// or cannot be recycled. Of the snapshots above `base`, keeps the oldest as the next base, the
    /// newest for lagging followers, and those that are in use.
    pub fn prune(&mut self, base: Index, is_in_use: impl Fn(Index) -> bool) -> Vec<Index> {
        if self.is_loading || self.is_stateless {
            return Vec::new(); // The node may still need any of the snapshots to load its state.
        }

        let newest_index = self.verified_bases.last().map(|snapshot| snapshot.index);
        let next_index =
            self.verified_bases.iter().map(|snapshot| snapshot.index).find(|&index| index > base);
        let should_keep = |index| {
            index <= base || [next_index, newest_index].contains(&Some(index)) || is_in_use(index)
        };

        let pruned_bases =
            self.verified_bases.extract_if(.., |snapshot| !should_keep(snapshot.index));
        pruned_bases.map(|snapshot| snapshot.index).collect()
    }

    pub fn take_leftovers(&mut self) -> Vec<Index> {
        std::mem::take(&mut self.leftover_indexes)
    }

    // Writing and fetching.

    /// On the leader: whether a follower needs a snapshot that does not exist yet.
    pub fn is_requested(&self) -> bool {
        self.is_requested
    }

    pub fn request(&mut self) {
        self.is_requested = true;
    }

    pub fn on_proposed(&mut self) {
        self.is_requested = false;
    }

    pub fn on_saving(&mut self, index: Index) {
        self.saving_index = Some(index);
    }

    pub fn on_save_failed(&mut self) {
        self.saving_index = None;
    }

    /// Adds a snapshot that this node has written, if it is newer than all others. Returns whether
    /// it was added.
    pub fn on_saved(&mut self, base: Base) -> bool {
        self.saving_index = None;
        let is_newest = self.verified_bases.last().is_none_or(|last| last.index < base.index);
        if is_newest {
            self.verified_bases.push(base);
        }
        is_newest
    }

    /// Backs off after a failed fetch. On a full disk, each further attempt would fail at once.
    pub fn pause_fetching(&mut self, until: Nanos) {
        self.fetch_paused_until = until;
    }

    /// Whether the snapshot at `index` may be fetched. Fetching pauses during a back-off, and while
    /// this node writes that snapshot itself.
    pub fn can_fetch(&self, now: Nanos, index: Index) -> bool {
        self.saving_index != Some(index) && now >= self.fetch_paused_until
    }

    // Loading the state.

    /// Whether the state is being loaded from this disk.
    pub fn is_loading(&self) -> bool {
        self.is_loading
    }

    /// Whether the local snapshot is lost, so that the state must come from a peer. Until then the
    /// node votes and acknowledges batches, but proposes no commands.
    pub fn is_stateless(&self) -> bool {
        self.is_stateless
    }

    /// Starts loading the state. No snapshot counts as verified until it has loaded.
    pub fn begin_loading(&mut self) {
        self.is_loading = true;
        self.verified_bases.clear();
    }

    pub fn end_loading(&mut self) {
        self.is_loading = false;
    }

    /// Records that no local snapshot could be loaded.
    pub fn on_state_lost(&mut self) {
        self.is_loading = false;
        self.is_stateless = true;
    }

    /// Records that a peer's snapshot was installed. Returns true if this node was stateless.
    pub fn on_state_installed(&mut self) -> bool {
        std::mem::take(&mut self.is_stateless)
    }

    // Retaining the log for other members.

    pub fn set_retention_floors(&mut self, lag_floor: Index, fetch_floor: Index) {
        self.retention.lag_floor = lag_floor;
        self.retention.fetch_floor = fetch_floor;
    }

    pub fn set_snapshot_in_transfer(&mut self, snapshot: Option<Index>) {
        self.retention.snapshot_in_transfer = snapshot;
    }

    /// The highest index to which the log's base may advance, if the slowest member's match index
    /// is `min_match`.
    pub fn max_base(&self, min_match: Index) -> Index {
        let Retention { snapshot_in_transfer, lag_floor, fetch_floor } = self.retention;
        // If a snapshot were deleted while a follower fetches it, the follower would have to start
        // again, possibly forever.
        let fetch_limit =
            snapshot_in_transfer.map_or(Index(u64::MAX), |index| index.max(fetch_floor));
        min_match.max(lag_floor).min(fetch_limit)
    }
}
