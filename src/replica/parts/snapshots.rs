//! The snapshots on this disk, and the limits on recycling the log below them.

use quorate_base::{Index, Nanos};
use quorate_journal::message::Base;

/// The snapshots on this disk, and whether a state has been loaded from one.
///
/// The verified snapshots are sorted by index, without duplicates. None is pruned while the node has no state.
#[derive(Clone, Debug, Default)]
pub struct Snapshots {
    verified: Vec<Base>,
    /// Other snapshots that were on the disk at the start. Until a state is loaded, any of them may be the only usable one.
    leftovers: Vec<Index>,
    /// The snapshot that this node is writing.
    saving: Option<Index>,
    no_fetch_before: Nanos,
    loading: bool,
    stateless: bool,
    requested: bool,
}

impl Snapshots {
    /// The snapshots at startup. `stateless` is true if the snapshot at `base` is damaged.
    pub fn recover(base: Base, stateless: bool, leftovers: Vec<Index>) -> Snapshots {
        let verified = if base.index.0 > 0 && !stateless { vec![base] } else { Vec::new() };
        Snapshots { verified, leftovers, stateless, ..Snapshots::default() }
    }

    /// The snapshots that were read back and verified, oldest first.
    pub fn verified(&self) -> &[Base] {
        &self.verified
    }

    /// The newest verified snapshot that satisfies `condition`.
    pub fn newest(&self, condition: impl Fn(&Base) -> bool) -> Option<Base> {
        self.verified.iter().copied().rfind(condition)
    }

    pub fn insert(&mut self, base: Base) {
        self.remove(base.index);
        let position = self.verified.partition_point(|snapshot| snapshot.index < base.index);
        self.verified.insert(position, base);
    }

    pub fn remove(&mut self, index: Index) {
        self.verified.retain(|snapshot| snapshot.index != index);
    }

    pub fn remove_below(&mut self, index: Index) {
        self.verified.retain(|snapshot| snapshot.index >= index);
    }

    pub fn replace_all(&mut self, base: Base) {
        self.verified = vec![base];
    }

    /// Removes and returns redundant snapshots, which accumulate while the log is full or cannot be recycled. Keeps the oldest
    /// snapshot above `base` as the next base, and the newest for lagging followers.
    pub fn prune(&mut self, base: Index, in_use: impl Fn(Index) -> bool) -> Vec<Index> {
        if self.loading || self.stateless {
            return Vec::new(); // The state may still have to be loaded from any of them.
        }
        let newest = self.verified.last().map(|snapshot| snapshot.index);
        let next = self.verified.iter().map(|snapshot| snapshot.index).find(|&index| index > base);
        let should_keep = |index| index <= base || [next, newest].contains(&Some(index)) || in_use(index);
        self.verified.extract_if(.., |snapshot| !should_keep(snapshot.index)).map(|snapshot| snapshot.index).collect()
    }

    pub fn take_leftovers(&mut self) -> Vec<Index> {
        std::mem::take(&mut self.leftovers)
    }

    // Writing and fetching.

    /// On the leader: whether a follower needs a snapshot that does not exist yet.
    pub fn is_requested(&self) -> bool {
        self.requested
    }

    pub fn request(&mut self) {
        self.requested = true;
    }

    pub fn on_proposed(&mut self) {
        self.requested = false;
    }

    pub fn on_saving(&mut self, index: Index) {
        self.saving = Some(index);
    }

    pub fn on_save_failed(&mut self) {
        self.saving = None;
    }

    /// Adds a snapshot that this node has written, if it is newer than all others. Returns whether it was added.
    pub fn on_saved(&mut self, base: Base) -> bool {
        self.saving = None;
        let is_newest = self.verified.last().is_none_or(|last| last.index < base.index);
        if is_newest {
            self.verified.push(base);
        }
        is_newest
    }

    /// Backs off after a failed fetch. On a full disk, each further attempt would fail at once.
    pub fn pause_fetching(&mut self, until: Nanos) {
        self.no_fetch_before = until;
    }

    /// Whether the snapshot at `index` may be fetched. It may not during a back-off, or while this node is writing it.
    pub fn can_fetch(&self, now: Nanos, index: Index) -> bool {
        self.saving != Some(index) && now >= self.no_fetch_before
    }

    // Loading the state.

    /// Whether the state is being loaded from this disk.
    pub fn is_loading(&self) -> bool {
        self.loading
    }

    /// Whether the state must come from a peer. Meanwhile the node votes and acknowledges, but proposes no commands.
    pub fn is_stateless(&self) -> bool {
        self.stateless
    }

    /// Starts loading the state. No snapshot counts as verified until it has loaded.
    pub fn begin_loading(&mut self) {
        self.loading = true;
        self.verified.clear();
    }

    pub fn end_loading(&mut self) {
        self.loading = false;
    }

    /// Records that no local snapshot could be loaded.
    pub fn on_state_lost(&mut self) {
        (self.loading, self.stateless) = (false, true);
    }

    /// Records that a peer's snapshot was installed. Returns true if this node was stateless.
    pub fn on_state_installed(&mut self) -> bool {
        std::mem::take(&mut self.stateless)
    }
}

/// Decides how much log to retain for other members, within the limits of the local disk.
#[derive(Clone, Debug, Default)]
pub struct Retention {
    recyclable: Index,
    min_match: Index,
    /// On the leader: the oldest snapshot that a follower is fetching.
    snapshot_in_transfer: Option<Index>,
    /// How far back disk space allows the log to be retained. `lag_floor` is the lowest index kept for a lagging member, and
    /// `fetch_floor` the lowest for a member that fetches a snapshot.
    lag_floor: Index,
    fetch_floor: Index,
}

impl Retention {
    /// A majority has verified snapshots up to this index, according to a leader. The index only grows.
    pub fn recyclable(&self) -> Index {
        self.recyclable
    }

    /// The match index of the slowest member, as reported by the leader.
    pub fn min_match(&self) -> Index {
        self.min_match
    }

    pub fn on_leader_report(&mut self, recyclable: Index, min_match: Index) {
        (self.recyclable, self.min_match) = (self.recyclable.max(recyclable), min_match);
    }

    pub fn set_floors(&mut self, lag_floor: Index, fetch_floor: Index) {
        (self.lag_floor, self.fetch_floor) = (lag_floor, fetch_floor);
    }

    pub fn set_snapshot_in_transfer(&mut self, snapshot: Option<Index>) {
        self.snapshot_in_transfer = snapshot;
    }

    /// The highest allowed base of the log, given the slowest member's `min_match`.
    pub fn max_base(&self, min_match: Index) -> Index {
        // If a snapshot were deleted while a follower fetches it, the follower would have to start again, possibly forever.
        let fetch_limit = self.snapshot_in_transfer.map_or(Index(u64::MAX), |index| index.max(self.fetch_floor));
        min_match.max(self.lag_floor).min(fetch_limit)
    }
}
