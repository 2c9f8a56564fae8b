//! The fault atlas decides which node may lose its copy of which data.
//!
//! Each region (a batch of the log, a snapshot, a copy of the superblock) may be damaged on at most a minority of the members.
//! The seed and the region determine that minority. Every majority therefore keeps an intact copy of acknowledged data, and a
//! cluster that loses such data or fails to repair it has a bug. All nodes may be damaged at once, in different regions.
//! Scenarios that break this rule bypass the atlas explicitly.

use quorate_base::ports::File;
use quorate_base::{Index, NodeId, PAGE};
use quorate_journal::{BATCH_MAX, BatchHead, COPIES, COPY, Frame, Kind};

#[derive(Clone, Debug)]
pub struct Atlas {
    node: NodeId,
    members: u8,
    seed: u64,
    leave: Leave,
    /// The node that may lose its whole disk. It belongs to every region's minority.
    cursed: Option<NodeId>,
    /// This disk's superblock records the log as durable up to this index. Those batches may lose both body and frame.
    pub sure: Index,
}

/// The page files are one region: all checkpoints of a node share them, and leaves have other borders on each node.
const PAGES: u64 = 5;

/// Batches in a row that suffer the same kind of damage on one node.
const STRETCH: u64 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leave {
    Nothing,
    Minority,
    Everything,
}

impl Atlas {
    /// Allows no damage.
    pub fn none() -> Atlas {
        Atlas { node: NodeId(0), members: 0, seed: 0, leave: Leave::Nothing, cursed: None, sure: Index(0) }
    }

    /// Allows damage anywhere. Used in tests of the disk itself.
    pub fn everything() -> Atlas {
        Atlas { leave: Leave::Everything, ..Atlas::none() }
    }

    /// The atlas for `node`, which is one of the founders 1 to `members` or joins them later.
    pub fn of(node: NodeId, members: u8, seed: u64, cursed: Option<NodeId>) -> Atlas {
        Atlas { node, members, seed, leave: Leave::Minority, cursed, sure: Index(0) }
    }

    /// Whether this node is in the minority that may lose the region.
    fn allows(&self, region: u64) -> bool {
        match self.leave {
            Leave::Nothing => false,
            Leave::Everything => true,
            // A node that joins later could form a majority with the minority that has lost the region.
            Leave::Minority if self.node.0 > self.members => false,
            Leave::Minority => {
                let minority = usize::from(self.members.saturating_sub(1) / 2);
                let weight = |node: NodeId| match self.cursed == Some(node) {
                    true => 0,
                    false => {
                        mix(self.seed ^ region.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ u64::from(node.0) << 56)
                            | 1
                    }
                };
                let mine = weight(self.node);
                let before =
                    (1..=self.members).filter(|&n| NodeId(n) != self.node && weight(NodeId(n)) < mine);
                before.count() < minority
            }
        }
    }

    /// Whether this node may lose the contents of `page` in this file image.
    pub fn allows_page(&self, file: File, image: &[u8], page: usize) -> bool {
        match (self.leave, file) {
            (Leave::Nothing, _) => false,
            (Leave::Everything, _) => true,
            (_, File::Super) => page / (COPY / PAGE) == self.spare_copy(),
            (_, File::Pages(_)) => self.allows(PAGES),
            (_, File::Snapshot(index) | File::Twin(index)) => self.allows(index.0 << 8 | 1),
            (_, File::Segment(_)) => {
                let here = &image[page * PAGE..][..PAGE];
                match region_of(here) {
                    Some(region) => self.allows_region(region),
                    None => match batch_over(image, page) {
                        Some(head) => self.allows_region(Region::Body(head.index.0)),
                        // The page is unused, or holds leftovers from an earlier use of the segment.
                        None => self.zone(page as u64) == Zone::Bodies && self.allows((page as u64) << 8 | 3),
                    },
                }
            }
        }
    }

    /// Whether a write of these bytes may be lost.
    pub fn allows_bytes(&self, file: File, offset: u64, bytes: &[u8]) -> bool {
        match (self.leave, file) {
            (Leave::Nothing, _) => false,
            (Leave::Everything, _) => true,
            (_, File::Super) => offset as usize / COPY == self.spare_copy(),
            (_, File::Pages(_)) => self.allows(PAGES),
            (_, File::Snapshot(index) | File::Twin(index)) => self.allows(index.0 << 8 | 1),
            (_, File::Segment(_)) => region_of(bytes).is_some_and(|region| self.allows_region(region)),
        }
    }

    pub fn allows_region(&self, region: Region) -> bool {
        match region {
            Region::Frame(index) => match self.zone(index / STRETCH) {
                // An intact body can replace its frame, so any number of nodes may lose the frame.
                Zone::Frames => mix(self.seed ^ index) & 1 == 1,
                Zone::Both => index <= self.sure.0 && self.allows(index << 8 | 2),
                Zone::States | Zone::Bodies => false,
            },
            Region::Body(index) => match self.zone(index / STRETCH) {
                Zone::Bodies => self.allows(index << 8 | 2),
                Zone::Both => index <= self.sure.0 && self.allows(index << 8 | 2),
                Zone::Frames | Zone::States => false,
            },
            Region::State(sequence) => {
                self.zone(1 << 40 | sequence) == Zone::States && self.allows(sequence << 8 | 4)
            }
        }
    }

    /// Picks the kind of data that may be damaged in one stretch of the log. Above the watermark, no journal can distinguish the
    /// loss of both body and frame from a power failure. Both may be lost only after the superblock records the batch as durable.
    fn zone(&self, stretch: u64) -> Zone {
        match mix(self.seed ^ u64::from(self.node.0) << 32 ^ stretch.rotate_left(13)) % 6 {
            0 => Zone::Frames,
            1 => Zone::States,
            2 => Zone::Both,
            _ => Zone::Bodies,
        }
    }

    /// Whether the superblock copy at this offset is the one that may be damaged.
    pub fn is_spare(&self, offset: u64) -> bool {
        self.leave == Leave::Minority && offset as usize / COPY == self.spare_copy()
    }

    /// The one superblock copy that may be damaged here.
    fn spare_copy(&self) -> usize {
        (mix(self.seed ^ u64::from(self.node.0) << 40) % COPIES as u64) as usize
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Zone {
    Frames,
    States,
    Bodies,
    Both,
}

/// A piece of the log that is lost as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Region {
    Frame(u64),
    State(u64),
    Body(u64),
}

/// The region that starts at the beginning of `bytes`, if any.
fn region_of(bytes: &[u8]) -> Option<Region> {
    if let Ok(head) = BatchHead::decode(bytes) {
        return Some(Region::Body(head.index.0));
    }
    let frame = Frame::decode(bytes.get(..PAGE)?).ok()?;
    Some(match frame.kind {
        Kind::Batch => Region::Frame(frame.index.0),
        Kind::State => Region::State(frame.sequence),
    })
}

/// The batch whose pages include this one.
fn batch_over(image: &[u8], page: usize) -> Option<BatchHead> {
    let first = page.saturating_sub(BATCH_MAX / PAGE);
    (first..=page).rev().find_map(|start| {
        let head = BatchHead::decode(&image[start * PAGE..]).ok()?;
        (start * PAGE + head.length as usize > page * PAGE).then_some(head)
    })
}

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
        for members in [1, 3, 4, 5] {
            for region in 0..500 {
                let losers = (1..=members + 2)
                    .filter(|&n| Atlas::of(NodeId(n), members, 77, Some(NodeId(2))).allows(region))
                    .collect::<Vec<_>>();
                assert_eq!(losers.len(), usize::from((members - 1) / 2));
                assert!(members < 3 || losers.contains(&2));
            }
        }
    }

    #[test]
    fn different_regions_fall_on_different_nodes() {
        let losers: std::collections::BTreeSet<u8> = (0..100)
            .flat_map(|region| (1..=3).filter(move |&n| Atlas::of(NodeId(n), 3, 5, None).allows(region)))
            .collect();
        assert_eq!(losers.len(), 3);
    }
}
