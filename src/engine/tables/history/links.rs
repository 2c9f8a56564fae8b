//! The links and skip pointers that chain the entries of a history.
//!
//! Each entry stores the distances to its predecessor, its successor, and an earlier jump target in
//! the same chain. Every seventh entry of a chain is an *anchor*, and the others jump to the last
//! anchor. The jumps of the anchors form a skew-binary list with lengths 1, 1, 3, 1, 1, 3, 7, and so
//! on. Any entry of a chain of length n is therefore reached in about 3 log2 n steps.
//!
//! A new anchor's jump is computed from two earlier anchors, which are rarely in the CPU cache.
//! Linking is therefore deferred, and done in batches whose cache misses overlap.

use crate::table::prefetch_line;

/// The number of links per chunk. Chunking lets the list grow without copying.
const CHUNK_LEN: usize = 4096;
/// The maximum number of entries that wait to be linked.
pub(super) const UNLINKED_MAX: u64 = 256;
/// The number of bits that hold a jump's distance, which is enough for 134 million entries. Longer
/// jumps are not stored.
const DISTANCE_BITS: u32 = 27;
/// The number of entries between two anchors.
const GAP_LEN: u32 = 6;
/// The tag of an anchor that jumps to the previous anchor.
const ANCHOR_TAG: u32 = GAP_LEN + 1;

#[derive(Default)]
pub(super) struct Links {
    chunks: Vec<Box<[Link; CHUNK_LEN]>>,
    /// The number of the first chunk's first entry, divided by `CHUNK_LEN`.
    first_chunk: u64,
    /// The number of the oldest retained entry.
    first: u64,
    /// The number of the next entry.
    end: u64,
    /// The number of the first entry whose links have not been computed yet.
    linked_end: u64,
}

/// The links of one entry, as distances in entry numbers. Zero means no link.
#[derive(Clone, Copy, Default)]
struct Link {
    /// The distance to the predecessor. It saturates at `u32::MAX`, because a predecessor that far
    /// back has certainly been dropped.
    prev: u32,
    next: u32,
    /// The upper bits hold a tag, and the lower bits hold the jump's distance. A tag up to `GAP_LEN`
    /// counts the entries since the last anchor. An anchor with the tag `GAP_LEN` + r skips 2^r - 1
    /// anchors. An entry without a jump counts as an anchor.
    jump: u32,
}

impl Link {
    fn tag(self) -> u32 {
        self.jump >> DISTANCE_BITS
    }

    fn prev_number(self, number: u64) -> Option<u64> {
        number.checked_sub(u64::from(self.prev)).filter(|_| self.prev > 0)
    }

    fn jump_distance(self) -> u64 {
        u64::from(self.jump & ((1 << DISTANCE_BITS) - 1))
    }

    fn jump_target(self, number: u64) -> Option<u64> {
        number.checked_sub(self.jump_distance()).filter(|_| self.jump > 0)
    }
}

/// Returns a value for `Link::jump`, which is 0 if the jump is too long.
fn encode_jump(tag: u32, distance: u64) -> u32 {
    let fits = distance < 1 << DISTANCE_BITS && tag < 1 << (u32::BITS - DISTANCE_BITS);
    if fits { tag << DISTANCE_BITS | distance as u32 } else { 0 }
}

impl Links {
    fn position(&self, number: u64) -> (usize, usize) {
        let chunk = (number / CHUNK_LEN as u64 - self.first_chunk) as usize;
        (chunk, (number % CHUNK_LEN as u64) as usize)
    }

    fn get(&self, number: u64) -> Link {
        let (chunk, index) = self.position(number);
        self.chunks[chunk][index]
    }

    fn get_mut(&mut self, number: u64) -> &mut Link {
        let (chunk, index) = self.position(number);
        &mut self.chunks[chunk][index]
    }

    /// Adds entry `number`, whose predecessor is `distance` entries back (0 for none). Numbers must
    /// be consecutive, but may start anywhere.
    pub fn push(&mut self, number: u64, distance: u64) {
        if self.chunks.is_empty() {
            self.first_chunk = number / CHUNK_LEN as u64;
            self.first = number;
            self.linked_end = number;
        }
        let (chunk, _) = self.position(number);
        if chunk == self.chunks.len() {
            self.chunks.push(Box::new([Link::default(); CHUNK_LEN]));
        }

        *self.get_mut(number) =
            Link { prev: u32::try_from(distance).unwrap_or(u32::MAX), ..Link::default() };
        self.end = number + 1;

        if self.end - self.linked_end >= UNLINKED_MAX {
            self.link_pending();
        }
    }

    fn link_pending(&mut self) {
        let pending = self.linked_end.max(self.first)..self.end;
        for number in pending.clone() {
            self.prefetch(number.saturating_sub(self.get(number).prev.into()));
        }

        let mut anchors = [0; UNLINKED_MAX as usize];
        let mut anchor_count = 0;
        for number in pending {
            // A branch would be mispredicted.
            anchors[anchor_count] = number;
            anchor_count += usize::from(self.link_to_last_anchor(number) == ANCHOR_TAG);
        }
        let anchors = &anchors[..anchor_count];

        anchors.iter().for_each(|anchor| self.prefetch(self.follow(*anchor)));
        anchors.iter().for_each(|anchor| self.prefetch(self.follow(self.follow(*anchor))));
        anchors.iter().for_each(|anchor| self.lengthen_jump(*anchor));
        self.linked_end = self.end;
    }

    /// Links an entry with its predecessor and with the last anchor. Returns the entry's tag.
    #[inline]
    fn link_to_last_anchor(&mut self, number: u64) -> u32 {
        let prev = self.get(number).prev_number(number);
        let Some(prev) = prev.filter(|prev| *prev >= self.first) else { return 0 };

        let prev_link = self.get_mut(prev);
        // The distance fits, because both entries are in memory and 2^32 entries would take a
        // hundred gigabytes.
        prev_link.next = (number - prev) as u32;
        let (tag, distance) = std::hint::select_unpredictable(
            prev_link.tag() >= ANCHOR_TAG,
            (0, 0),
            (prev_link.tag(), prev_link.jump_distance()),
        );

        let link = self.get_mut(number);
        link.jump = encode_jump(tag + 1, number - prev + distance);
        link.tag()
    }

    /// The target of an entry's jump, or the oldest retained entry if that comes later.
    fn follow(&self, number: u64) -> u64 {
        (number - self.get(number).jump_distance()).max(self.first)
    }

    /// If the jumps of the two anchors before a new one have equal tags, combines all three.
    fn lengthen_jump(&mut self, anchor: u64) {
        let target_of = |number| {
            let target =
                self.get(number).jump_target(number).filter(|target| *target >= self.first)?;
            Some((target, self.get(target)))
        };
        let Some((last, last_link)) = target_of(anchor) else { return };
        let Some((middle, middle_link)) = target_of(last) else { return };

        let jump = encode_jump(last_link.tag() + 1, anchor - middle + middle_link.jump_distance());
        if middle_link.tag() == last_link.tag() && jump > 0 {
            self.get_mut(anchor).jump = jump;
        }
    }

    /// Prefetches the fields that linking uses. They may lie in two cache lines.
    fn prefetch(&self, number: u64) {
        let (chunk, index) = self.position(number.max(self.first));
        let link = &self.chunks[chunk][index];
        prefetch_line((&raw const link.next).cast());
        prefetch_line((&raw const link.jump).cast());
    }

    pub fn truncate_front(&mut self, below: u64) {
        self.first = self.first.max(below);
        while self.first_chunk < below / CHUNK_LEN as u64 && self.chunks.len() > 1 {
            self.chunks.remove(0);
            self.first_chunk += 1;
        }
    }

    /// Copies the links of the entries from number `first` on.
    pub fn copy_from(&self, first: u64) -> Links {
        let first = first.max(self.first);
        let (chunk, _) = self.position(first);
        let skipped_chunks = chunk.min(self.chunks.len());
        let first_chunk = self.first_chunk + skipped_chunks as u64;
        Links { chunks: self.chunks[skipped_chunks..].to_vec(), first_chunk, first, ..*self }
    }

    pub fn successor(&self, number: u64) -> Option<u64> {
        let next = self.get(number).next;
        if next > 0 {
            return Some(number + u64::from(next));
        }
        (self.linked_end.max(number + 1)..self.end)
            .find(|pending| self.get(*pending).prev_number(*pending) == Some(number))
    }

    pub fn walk_back(&self, mut number: u64, limit: u64, steps: &mut usize) -> u64 {
        let limit = limit.max(self.first);
        let within_limit = |target: Option<u64>| target.filter(|target| *target >= limit);
        loop {
            let link = self.get(number);
            let target = within_limit(link.jump_target(number))
                .or_else(|| within_limit(link.prev_number(number)));
            match target {
                Some(target) => number = target,
                None => return number,
            }
            *steps += 1;
        }
    }
}
