//! What each data directory has told this node about itself.

use std::collections::BTreeMap;

use quorate_base::{BootCount, Epoch, Fingerprint, Index, MemberId, Membership, Role};

use super::admission::ConfigPosition;
use crate::hello::PeerState;

/// The maximum number of tracked incarnations.
const INCARNATIONS_MAX: usize = 64;

/// The configuration that a node last advertised, and that node's role in it.
#[derive(Clone, Debug)]
pub struct AdvertisedConfig {
    pub position: ConfigPosition,
    pub role: Option<Role>,
    /// The advertised configuration. `None` if the sender was not a member when the advertisement
    /// arrived.
    pub config: Option<Membership>,
    /// Whether the configuration omits the local node.
    pub excludes_self: bool,
}

/// The error that a node's hello shows less progress than the node reported earlier.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "node {node} reports boot count {}, epoch {} and a log that ends at {}; earlier it had boot \
     count {}, epoch {} and the committed batch {}. Its data directory was restored from an old \
     copy: format a new one and replace the member",
    .reported.boot, .reported.promised, .reported.last_index,
    .earlier.boot, .earlier.promised, .earlier.last_index
)]
pub struct DiskRolledBack {
    node: MemberId,
    reported: PeerState,
    earlier: PeerState,
}

/// The known progress of one incarnation. The progress never decreases: a hello that shows less
/// proves that the disk was restored from an old copy.
#[derive(Clone, Debug, Default)]
pub struct IncarnationState {
    boot: BootCount,
    promised: Epoch,
    /// The highest committed index that the node has acknowledged.
    acked_commit: Index,
    /// Whether the node's last hello revealed a rolled-back disk. Its messages are then rejected.
    is_rejected: bool,
    /// The highest feature level that the node supports, according to its last hello.
    max_level: u16,
    /// The fingerprint of the node's directory key, once the node has authenticated with it.
    key: Option<Fingerprint>,
    advertised: Option<AdvertisedConfig>,
}

impl IncarnationState {
    /// Compares the hello of `node`, which has authenticated with `key`, with its known progress.
    pub fn on_hello(
        &mut self,
        node: MemberId,
        reported: PeerState,
        key: Option<Fingerprint>,
    ) -> Result<(), DiskRolledBack> {
        if self.key != key {
            // The recorded values were reported under another key, so they may come from an
            // impostor. Forget them.
            *self = IncarnationState { key, ..IncarnationState::default() };
        }

        let earlier = PeerState {
            boot: self.boot,
            promised: self.promised,
            last_index: self.acked_commit,
            max_level: reported.max_level,
        };
        self.max_level = reported.max_level;
        self.is_rejected = reported.boot < earlier.boot
            || reported.promised < earlier.promised
            || reported.last_index < earlier.last_index;
        if self.is_rejected {
            return Err(DiskRolledBack { node, reported, earlier });
        }

        self.boot = reported.boot;
        self.promised = reported.promised;
        Ok(())
    }

    /// Records an epoch that the node has durably promised.
    pub fn on_promise(&mut self, epoch: Epoch) {
        self.promised = self.promised.max(epoch);
    }

    /// Records a committed index that the node has acknowledged as durable.
    pub fn on_ack(&mut self, index: Index) {
        self.acked_commit = self.acked_commit.max(index);
    }

    pub fn set_key(&mut self, key: Fingerprint) {
        self.key = Some(key);
    }

    pub fn set_advertised(&mut self, advertised: AdvertisedConfig) {
        self.advertised = Some(advertised);
    }
}

/// The records of at most `INCARNATIONS_MAX` other incarnations, and the key of this one.
#[derive(Clone, Debug, Default)]
pub struct Incarnations {
    states: BTreeMap<MemberId, IncarnationState>,
    own_key: Option<Fingerprint>,
}

impl Incarnations {
    pub fn nodes(&self) -> impl Iterator<Item = MemberId> {
        self.states.keys().copied()
    }

    /// Whether `node` has a record, or can get one without an eviction.
    pub fn has_room_for(&self, node: MemberId) -> bool {
        self.states.len() < INCARNATIONS_MAX || self.states.contains_key(&node)
    }

    pub fn evict(&mut self, node: MemberId) {
        self.states.remove(&node);
    }

    /// Returns the record of `node`, creating it if necessary. The caller must have made room.
    pub fn get_or_insert(&mut self, node: MemberId) -> &mut IncarnationState {
        debug_assert!(self.has_room_for(node));
        self.states.entry(node).or_default()
    }

    /// The fingerprint of the local data directory's key, if the directory has a key.
    pub fn own_key(&self) -> Option<Fingerprint> {
        self.own_key
    }

    pub fn set_own_key(&mut self, key: Fingerprint) {
        self.own_key = Some(key);
    }

    pub fn key(&self, node: MemberId) -> Option<Fingerprint> {
        self.states.get(&node)?.key
    }

    pub fn is_rejected(&self, node: MemberId) -> bool {
        self.states.get(&node).is_some_and(|state| state.is_rejected)
    }

    pub fn boot(&self, node: MemberId) -> BootCount {
        self.states.get(&node).map_or(BootCount(0), |state| state.boot)
    }

    pub fn acked_commit(&self, node: MemberId) -> Index {
        self.states.get(&node).map_or(Index(0), |state| state.acked_commit)
    }

    /// The newest feature level that the build of `node` supports, or `None` if `node` has no
    /// record.
    pub fn max_level(&self, node: MemberId) -> Option<u16> {
        self.states.get(&node).map(|state| state.max_level)
    }

    pub fn advertised(&self, node: MemberId) -> Option<&AdvertisedConfig> {
        self.states.get(&node)?.advertised.as_ref()
    }

    pub fn all_advertised(&self) -> impl Iterator<Item = (MemberId, &AdvertisedConfig)> {
        self.states.iter().filter_map(|(node, state)| Some((*node, state.advertised.as_ref()?)))
    }
}
