//! The snapshots on this disk, and the limits on recycling the log below them.

use quorate_base::{Index, Nanos};
use quorate_journal::parcel::Base;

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
    starting: bool,
    stateless: bool,
    wanted: bool,
}

impl Snapshots {
    /// `stateless`: the snapshot at `base` is damaged.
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
        let at = self.verified.partition_point(|own| own.index < base.index);
        self.verified.insert(at, base);
    }

    pub fn remove(&mut self, index: Index) {
        self.verified.retain(|own| own.index != index);
    }

    pub fn remove_below(&mut self, index: Index) {
        self.verified.retain(|own| own.index >= index);
    }

    pub fn replace_all(&mut self, base: Base) {
        self.verified = vec![base];
    }

    /// Removes and returns the snapshots that only take space. Many are made while the log is full or cannot be recycled.
    /// The oldest one above `base` stays as the next base, and the newest stays for lagging followers.
    pub fn prune(&mut self, base: Index, in_use: impl Fn(Index) -> bool) -> Vec<Index> {
        if self.starting || self.stateless {
            return Vec::new(); // The state may still have to be loaded from any of them.
        }
        let newest = self.verified.last().map(|own| own.index);
        let next = self.verified.iter().map(|own| own.index).find(|&index| index > base);
        let stays = |index| index <= base || [next, newest].contains(&Some(index)) || in_use(index);
        self.verified.extract_if(.., |own| !stays(own.index)).map(|own| own.index).collect()
    }

    pub fn take_leftovers(&mut self) -> Vec<Index> {
        std::mem::take(&mut self.leftovers)
    }

    // Writing and fetching.

    /// On the leader: whether a follower needs a snapshot that does not exist yet.
    pub fn is_wanted(&self) -> bool {
        self.wanted
    }

    pub fn request(&mut self) {
        self.wanted = true;
    }

    pub fn on_proposed(&mut self) {
        self.wanted = false;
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

    /// False during a pause, and while this node writes the same snapshot itself.
    pub fn may_fetch(&self, now: Nanos, index: Index) -> bool {
        self.saving != Some(index) && now >= self.no_fetch_before
    }

    // Loading the state.

    /// Whether the state is being loaded from this disk.
    pub fn is_starting(&self) -> bool {
        self.starting
    }

    /// Whether the state must come from a peer. Meanwhile the node votes and acknowledges, but proposes no commands.
    pub fn is_stateless(&self) -> bool {
        self.stateless
    }

    /// No snapshot is known to be intact until it has been loaded.
    pub fn begin_loading(&mut self) {
        self.starting = true;
        self.verified.clear();
    }

    pub fn end_loading(&mut self) {
        self.starting = false;
    }

    /// No snapshot on this disk could be loaded.
    pub fn on_state_lost(&mut self) {
        (self.starting, self.stateless) = (false, true);
    }

    /// A peer's snapshot was installed. Returns true if this node had no state before.
    pub fn on_state_installed(&mut self) -> bool {
        std::mem::take(&mut self.stateless)
    }
}

/// Decides how much log to keep for other members. Their needs count only as far as this disk has room.
#[derive(Clone, Debug, Default)]
pub struct Retention {
    recyclable: Index,
    slowest: Index,
    /// On the leader: the oldest snapshot that a follower is fetching.
    being_fetched: Option<Index>,
    /// There is room to keep the log above these indexes: for a lagging member, and for one that fetches a snapshot.
    lag_floor: Index,
    fetch_floor: Index,
}

impl Retention {
    /// A majority has verified snapshots up to this index, according to a leader. The index only grows.
    pub fn recyclable(&self) -> Index {
        self.recyclable
    }

    /// Some member lacks the log above this index, according to the leader.
    pub fn slowest(&self) -> Index {
        self.slowest
    }

    pub fn on_leader_report(&mut self, recyclable: Index, slowest: Index) {
        (self.recyclable, self.slowest) = (self.recyclable.max(recyclable), slowest);
    }

    pub fn set_floors(&mut self, lag: Index, fetch: Index) {
        (self.lag_floor, self.fetch_floor) = (lag, fetch);
    }

    pub fn set_being_fetched(&mut self, snapshot: Option<Index>) {
        self.being_fetched = snapshot;
    }

    /// The highest base that the log may move to while the slowest member has it up to `slowest`.
    pub fn limit(&self, slowest: Index) -> Index {
        // If a snapshot were deleted while a follower fetches it, the follower would have to start again, possibly forever.
        let for_fetch = self.being_fetched.map_or(Index(u64::MAX), |index| index.max(self.fetch_floor));
        slowest.max(self.lag_floor).min(for_fetch)
    }
}
