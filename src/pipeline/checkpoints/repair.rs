//! Repairs the leaves of damaged extents. An intact copy comes from memory, from another read of the disk, or from a peer.

use std::collections::BTreeMap;

use quorate_base::Nanos;
use quorate_journal::pages::Root;
use quorate_state::checkpoint::{CheckpointIndex, StateParts, SuspectLeaf};
use quorate_state::table::LeafRequest;

use super::Pager;

/// The interval between repeated requests to peers for the same leaf.
const RETRY_INTERVAL: Nanos = Nanos(100_000_000);
/// The maximum number of peer requests per turn. Leaves that block a command or query are exempt.
const REQUESTS_PER_TURN: usize = 32;
/// The search for the leaves in damaged extents pauses while this many leaves are under repair.
const SUSPECTS_MAX: usize = 4096;
/// The maximum number of damaged leaves whose locations appear in the node's status.
const REPORTED_LOCATIONS_MAX: usize = 8;

#[derive(Default)]
pub struct LeafRepairer {
    /// Leaves in damaged extents that are not yet marked for rewriting by the next checkpoint. Sorted by offset.
    suspects: Vec<SuspectLeaf>,
    /// Leaves that cannot be read from disk, keyed by offset.
    corrupt_leaves: BTreeMap<u64, CorruptLeaf>,
    /// When to check the leaves in `suspects` again.
    next_check_at: Nanos,
}

struct CorruptLeaf {
    found_at: Nanos,
    /// When the leaf was last requested from the peers, if ever.
    requested_at: Option<Nanos>,
}

impl LeafRepairer {
    pub fn corrupt_count(&self) -> u64 {
        self.corrupt_leaves.len() as u64
    }

    /// Describes the file and offset of the first few corrupt leaves.
    pub fn corrupt_locations(&self, root: &Root) -> Vec<String> {
        let reads = self.corrupt_leaves.keys().filter_map(|offset| root.plan_reads(*offset, 1)?.pop());
        let locations = reads.map(|read| format!("{} at offset {}", read.file, read.offset + read.skip as u64));
        locations.take(REPORTED_LOCATIONS_MAX).collect()
    }

    /// The offsets of the leaves that were found to be corrupt before `time`.
    pub fn corrupt_before(&self, time: Nanos) -> impl Iterator<Item = u64> {
        self.corrupt_leaves.iter().filter(move |(_, corrupt)| corrupt.found_at < time).map(|(offset, _)| *offset)
    }

    /// Makes the next turn recheck the leaves under repair, for example because a leaf has been loaded.
    pub fn wake(&mut self) {
        self.next_check_at = Nanos(0);
    }

    /// Whether `turn` has nothing to do, now or later.
    pub fn is_idle(&self, checkpoint_index: &CheckpointIndex, pager: &Pager) -> bool {
        self.suspects.is_empty()
            && self.corrupt_leaves.is_empty()
            && pager.new_corrupt_leaves.is_empty()
            && !checkpoint_index.is_searching()
    }

    /// Runs a bounded amount of repair work. `send_request` sends a leaf's offset and its encoded repair request to the peers.
    /// Returns the time of the next turn.
    pub fn turn(
        &mut self,
        now: Nanos,
        checkpoint_index: &mut CheckpointIndex,
        pager: &mut Pager,
        parts: &mut impl StateParts,
        mut send_request: impl FnMut(u64, Vec<u8>),
    ) -> Nanos {
        for leaf in pager.new_corrupt_leaves.drain(..) {
            if !self.suspects.iter().any(|suspect| suspect.leaf_request() == leaf) {
                checkpoint_index.on_damaged_leaf(leaf.leaf_ref.location);
            }
            self.corrupt_leaves.entry(leaf.offset()).or_insert(CorruptLeaf { found_at: now, requested_at: None });
            self.next_check_at = now;
        }
        let is_searching =
            checkpoint_index.is_searching() && checkpoint_index.has_index() && self.suspects.len() < SUSPECTS_MAX;
        if is_searching {
            let count_before = self.suspects.len();
            checkpoint_index.search(&mut self.suspects);
            if self.suspects.len() > count_before || !checkpoint_index.is_searching() {
                self.suspects.sort_by_key(SuspectLeaf::offset);
                self.suspects.dedup_by_key(|suspect| suspect.offset());
                self.next_check_at = now;
            }
        }
        if self.next_check_at <= now {
            self.next_check_at = now.plus(RETRY_INTERVAL);
            self.suspects.retain(|suspect| !checkpoint_index.mark_for_rewrite(parts, suspect));
            // Stop repairing corrupt leaves that are no longer in `suspects`. Such a leaf has since been replaced, or is in
            // memory after all.
            let is_suspect = |offset: &u64| self.suspects.binary_search_by_key(offset, SuspectLeaf::offset).is_ok();
            let is_resolved = |offset: &u64, _: &mut CorruptLeaf| {
                !pager.is_corrupt(*offset) || !checkpoint_index.is_searching() && !is_suspect(offset)
            };
            let resolved_offsets: Vec<u64> =
                self.corrupt_leaves.extract_if(.., is_resolved).map(|(offset, _)| offset).collect();
            resolved_offsets.into_iter().for_each(|offset| pager.complete(offset));
            self.request_from_peers(now, pager, &mut send_request);
        }
        if is_searching { now } else { self.next_check_at }
    }

    fn request_from_peers(&mut self, now: Nanos, pager: &mut Pager, send_request: &mut impl FnMut(u64, Vec<u8>)) {
        let mut request_count = 0;
        for suspect in &self.suspects {
            let offset = suspect.offset();
            let Some(corrupt) = self.corrupt_leaves.get_mut(&offset) else {
                pager.prefetch(&[suspect.leaf_request()]);
                continue;
            };
            if corrupt.requested_at.is_none_or(|requested_at| now >= requested_at.plus(RETRY_INTERVAL))
                && (request_count < REQUESTS_PER_TURN || pager.has_waiter_for(offset))
            {
                if corrupt.requested_at.replace(now).is_none() {
                    let key = suspect.first_key().escape_ascii().take(200).map(char::from).collect::<String>();
                    tracing::error!(
                        key,
                        "the page that begins with this key is damaged; requesting it from the peers. Check the disk"
                    );
                }
                request_count += 1;
                send_request(offset, suspect.repair_request());
            }
        }
    }

    /// Handles a peer's response. Returns the leaf if the response repaired it.
    pub fn on_response(
        &mut self,
        checkpoint_index: &CheckpointIndex,
        pager: &mut Pager,
        parts: &mut impl StateParts,
        offset: u64,
        bytes: &[u8],
    ) -> Option<LeafRequest> {
        let suspect = self.suspects.iter().find(|suspect| suspect.offset() == offset)?;
        if !self.corrupt_leaves.contains_key(&offset) || !pager.loader.repair(parts, suspect, bytes) {
            return None;
        }
        checkpoint_index.mark_for_rewrite(parts, suspect);
        self.corrupt_leaves.remove(&offset);
        pager.complete(offset);
        self.next_check_at = Nanos(0);
        Some(suspect.leaf_request())
    }
}
