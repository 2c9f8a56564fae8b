//! The fault atlas decides which node may lose its copy of which data.
//!
//! Each region (a batch of the log, a snapshot, a copy of the superblock) may be damaged on at most
//! a minority of the members. The seed and the region determine that minority. Every majority
//! therefore keeps an intact copy of acknowledged data, and a cluster that loses such data or fails
//! to repair it has a bug. All nodes may be damaged at once, in different regions. Scenarios that
//! break this rule bypass the atlas explicitly.

use quorate_base::ports::File;
use quorate_base::{Index, NodeId, PAGE};
use quorate_wal::{BATCH_MAX, BatchHeader, COPIES, COPY_BYTES, Frame, Kind};

#[derive(Clone, Debug, Default)]
pub struct FaultAtlas {
    node: NodeId,
    voter_count: u8,
    seed: u64,
    policy: DamagePolicy,
    /// The node that may lose its whole disk. It belongs to every region's minority.
    wipeable_node: Option<NodeId>,
    /// The index up to which this disk's superblock records the log as durable. Only batches up to
    /// this index may lose both their body and their frame.
    pub durable_index: Index,
}

/// The region id of all page files. They form one region, because a node's checkpoints share them
/// and leaf boundaries differ between nodes.
const PAGES_REGION: u64 = 5;

/// The number of consecutive batches on one node that share a `Zone`, which is the kind of data
/// that may be damaged.
const BATCHES_PER_ZONE: u64 = 16;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum DamagePolicy {
    #[default]
    Nothing,
    Minority,
    Everything,
}

impl FaultAtlas {
    /// Returns an atlas that allows no damage.
    pub fn none() -> FaultAtlas {
        FaultAtlas::default()
    }

    /// Returns an atlas that allows damage anywhere, for the tests of the virtual disk.
    pub fn everything() -> FaultAtlas {
        FaultAtlas { policy: DamagePolicy::Everything, ..FaultAtlas::none() }
    }

    /// Creates the atlas for `node`. The nodes 1 to `voter_count` are the founding members, and all
    /// other nodes join later.
    pub fn new(
        node: NodeId,
        voter_count: u8,
        seed: u64,
        wipeable_node: Option<NodeId>,
    ) -> FaultAtlas {
        FaultAtlas {
            node,
            voter_count,
            seed,
            policy: DamagePolicy::Minority,
            wipeable_node,
            durable_index: Index(0),
        }
    }

    pub fn is_single_voter(&self) -> bool {
        self.policy == DamagePolicy::Minority && self.voter_count == 1
    }

    /// Whether this node is in the minority that may lose the region.
    fn allows(&self, region: u64) -> bool {
        match self.policy {
            DamagePolicy::Nothing => false,
            DamagePolicy::Everything => true,
            // Never damage a node that joins later. Together with the founders that have lost the
            // region, such a node could form a majority without an intact copy.
            DamagePolicy::Minority if self.node.0 > self.voter_count => false,
            DamagePolicy::Minority => {
                let minority_size = usize::from(self.voter_count.saturating_sub(1) / 2);
                // Rendezvous hashing: the minority consists of the nodes with the lowest weights.
                // The wipeable node has weight 0, and `| 1` keeps all others above it.
                let weight = |node: NodeId| match self.wipeable_node == Some(node) {
                    true => 0,
                    false => {
                        mix(self.seed
                            ^ region.wrapping_mul(0x9e37_79b9_7f4a_7c15)
                            ^ u64::from(node.0) << 56)
                            | 1
                    }
                };
                let own_weight = weight(self.node);
                let lighter_nodes = (1..=self.voter_count)
                    .filter(|&id| NodeId(id) != self.node && weight(NodeId(id)) < own_weight);
                lighter_nodes.count() < minority_size
            }
        }
    }

    /// Whether this node may lose the contents of page number `page` of `file`. `image` is the
    /// whole content of that file.
    pub fn allows_page(&self, file: File, image: &[u8], page: usize) -> bool {
        match (self.policy, file) {
            (DamagePolicy::Nothing, _) => false,
            (DamagePolicy::Everything, _) => true,
            (_, File::Superblock) => page / (COPY_BYTES / PAGE) == self.faulty_copy(),
            (_, File::Pages(_)) => self.allows(PAGES_REGION),
            (_, File::Snapshot(index) | File::AltSnapshot(index)) => self.allows(index.0 << 8 | 1),
            (_, File::Segment(_)) => {
                let page_bytes = &image[page * PAGE..][..PAGE];
                match region_of(page_bytes) {
                    Some(region) => self.allows_region(region),
                    None => match batch_containing(image, page) {
                        Some(header) => self.allows_region(Region::Body(header.index.0)),
                        // The page is unused, or holds leftovers from an earlier use of the
                        // segment.
                        None => {
                            self.zone(page as u64) == Zone::Bodies
                                && self.allows((page as u64) << 8 | 3)
                        }
                    },
                }
            }
        }
    }

    /// Whether a write of these bytes may be lost.
    pub fn allows_bytes(&self, file: File, offset: u64, bytes: &[u8]) -> bool {
        match (self.policy, file) {
            (DamagePolicy::Nothing, _) => false,
            (DamagePolicy::Everything, _) => true,
            (_, File::Superblock) => offset as usize / COPY_BYTES == self.faulty_copy(),
            (_, File::Pages(_)) => self.allows(PAGES_REGION),
            (_, File::Snapshot(index) | File::AltSnapshot(index)) => self.allows(index.0 << 8 | 1),
            (_, File::Segment(_)) => {
                region_of(bytes).is_some_and(|region| self.allows_region(region))
            }
        }
    }

    pub fn allows_region(&self, region: Region) -> bool {
        match region {
            Region::Frame(index) => match self.zone(index / BATCHES_PER_ZONE) {
                // Recovery can rebuild a frame from its intact body, so any number of nodes may
                // lose the frame.
                Zone::Frames => mix(self.seed ^ index) & 1 == 1,
                Zone::Both => index <= self.durable_index.0 && self.allows(index << 8 | 2),
                Zone::States | Zone::Bodies => false,
            },
            Region::Body(index) => match self.zone(index / BATCHES_PER_ZONE) {
                Zone::Bodies => self.allows(index << 8 | 2),
                Zone::Both => index <= self.durable_index.0 && self.allows(index << 8 | 2),
                Zone::Frames | Zone::States => false,
            },
            Region::State(sequence) => {
                self.zone(1 << 40 | sequence) == Zone::States && self.allows(sequence << 8 | 4)
            }
        }
    }

    /// Picks the kind of data that may be damaged in one stretch of the log. Even in `Zone::Both`,
    /// a batch may lose both body and frame only after the superblock records it as durable. Before
    /// that, recovery cannot distinguish such a loss from a power failure.
    fn zone(&self, zone_index: u64) -> Zone {
        match mix(self.seed ^ u64::from(self.node.0) << 32 ^ zone_index.rotate_left(13)) % 6 {
            0 => Zone::Frames,
            1 => Zone::States,
            2 => Zone::Both,
            _ => Zone::Bodies,
        }
    }

    /// Whether the superblock copy at this offset is the one that may be damaged.
    pub fn is_faulty_copy(&self, offset: u64) -> bool {
        self.policy == DamagePolicy::Minority && offset as usize / COPY_BYTES == self.faulty_copy()
    }

    /// The only superblock copy that may be damaged on this node.
    fn faulty_copy(&self) -> usize {
        (mix(self.seed ^ u64::from(self.node.0) << 40) % COPIES as u64) as usize
    }
}

/// The kind of data that may be damaged in one stretch of a node's log: the frames of batches, the
/// state frames of segments, the bodies of batches, or both the frames and the bodies of batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Zone {
    Frames,
    States,
    Bodies,
    Both,
}

/// A part of the log that counts as lost if any of its bytes is damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Region {
    /// The frame of the batch at this index.
    Frame(u64),
    /// The state frame of the segment with this sequence number.
    State(u64),
    /// The body of the batch at this index.
    Body(u64),
}

/// The region that starts at the beginning of `bytes`, if any.
fn region_of(bytes: &[u8]) -> Option<Region> {
    if let Ok(header) = BatchHeader::decode(bytes) {
        return Some(Region::Body(header.index.0));
    }
    let frame = Frame::decode(bytes.get(..PAGE)?).ok()?;
    Some(match frame.kind {
        Kind::Batch => Region::Frame(frame.index.0),
        Kind::State => Region::State(frame.sequence),
    })
}

/// Returns the header of the batch whose body includes `page`.
fn batch_containing(image: &[u8], page: usize) -> Option<BatchHeader> {
    let first_page = page.saturating_sub(BATCH_MAX / PAGE);
    (first_page..=page).rev().find_map(|start| {
        let header = BatchHeader::decode(&image[start * PAGE..]).ok()?;
        (start * PAGE + header.length as usize > page * PAGE).then_some(header)
    })
}

/// The SplitMix64 finalizer.
fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_region_may_be_lost_on_a_minority_only() {
        for voter_count in [1, 3, 4, 5] {
            for region in 0..500 {
                let faulty_nodes = (1..=voter_count + 2)
                    .filter(|&id| {
                        FaultAtlas::new(NodeId(id), voter_count, 77, Some(NodeId(2))).allows(region)
                    })
                    .collect::<Vec<_>>();
                assert_eq!(faulty_nodes.len(), usize::from((voter_count - 1) / 2));
                assert!(voter_count < 3 || faulty_nodes.contains(&2));
            }
        }
    }

    #[test]
    fn different_regions_have_different_minorities() {
        let faulty_nodes: std::collections::BTreeSet<u8> = (0..100)
            .flat_map(|region| {
                (1..=3).filter(move |&id| FaultAtlas::new(NodeId(id), 3, 5, None).allows(region))
            })
            .collect();
        assert_eq!(faulty_nodes.len(), 3);
    }
}
