//! The reads of one edge that wait for their results.

use quorate_base::meter::Meter;
use quorate_base::{ConnId, Index, Nanos};
use quorate_tables::RealmId;

use crate::accounts::Ticket;
use crate::realm::query::Query;

const NO_SLOT: u32 = u32::MAX;

/// How fresh a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// This node's applied state, which may lag.
    Local,
    /// A state that includes every write that any node acknowledged before the read was issued.
    Linearizable,
}

/// A pending query. Its tag lets the edge find the requesting connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadItem {
    /// Identifies the read, and is returned with its result. The low 32 bits are a slot index and
    /// the high 32 bits are the slot's generation.
    pub tag: u64,
    pub realm: RealmId,
    pub is_linearizable: bool,
    /// The offset in `QueryBatch::bytes` at which this query ends. The query starts where the
    /// previous one ends.
    pub end: u32,
    /// The sequence number of this edge's write that must be applied first, or 0.
    pub after_sequence: u64,
    /// The user whose permissions apply, or 0 for an anonymous client.
    pub user: u32,
    /// For a linearizable read that a quorum has confirmed, the index that must be applied first.
    pub read_index: Index,
    /// When the edge stops waiting for a view, or 0 if the read has not begun to wait.
    pub wait_deadline: Nanos,
}

impl ReadItem {
    /// The query for the realm, given its encoding.
    #[inline]
    pub fn query<'a>(&self, bytes: &'a [u8], meter: &'a Meter) -> Query<'a> {
        Query { user: self.user, is_linearizable: self.is_linearizable, ..Query::new(bytes, meter) }
    }
}

/// The connection that waits for a read, with the read's token, start time and consistency level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Requester {
    pub conn: ConnId,
    pub token: u64,
    pub started_at: Nanos,
    pub consistency: Consistency,
    /// Whether the edge has forwarded the read to the apply stage.
    pub is_forwarded: bool,
    /// Whether the read comes from `Cx::read_in_place`.
    pub is_in_place: bool,
    /// The estimated work if the read was admitted as a scan, or else 0.
    pub scan_work: u32,
    pub ticket: Ticket,
}

impl Requester {
    pub(crate) fn new(
        conn: ConnId,
        token: u64,
        started_at: Nanos,
        consistency: Consistency,
        ticket: Ticket,
    ) -> Requester {
        Requester {
            conn,
            token,
            started_at,
            consistency,
            is_forwarded: false,
            is_in_place: false,
            scan_work: 0,
            ticket,
        }
    }
}

/// The queries collected for one consistency level.
#[derive(Debug, Default)]
pub struct QueryBatch {
    pub items: Vec<ReadItem>,
    pub bytes: Vec<u8>,
}

#[derive(Debug)]
struct ReadSlot {
    generation: u32,
    /// The index of the next free slot. Valid only while this slot is free.
    next_free: u32,
    size_bytes: u32,
    requester: Option<Requester>,
}

/// Reads complete in any order, so a slab tracks them. A tag names a slot and its generation, so a
/// late duplicate of a result finds no requester.
#[derive(Debug)]
pub struct PendingReads {
    slots: Vec<ReadSlot>,
    first_free_slot: u32,
    /// The number of slots in use, and the total size of their reads.
    count: usize,
    size_bytes: usize,
    issued_count: u64,
    /// The queries that the edge has not taken yet.
    unsent_local: QueryBatch,
    unsent_linearizable: QueryBatch,
}

impl PendingReads {
    pub(super) fn new() -> PendingReads {
        PendingReads {
            slots: Vec::new(),
            first_free_slot: NO_SLOT,
            count: 0,
            size_bytes: 0,
            issued_count: 0,
            unsent_local: QueryBatch::default(),
            unsent_linearizable: QueryBatch::default(),
        }
    }

    #[inline]
    pub fn count(&self) -> usize {
        self.count
    }

    #[inline]
    pub(super) fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// The number of reads issued so far.
    #[inline]
    pub(super) fn issued_count(&self) -> u64 {
        self.issued_count
    }

    /// The slot index and the connection of each pending read.
    pub fn iter(&self) -> impl Iterator<Item = (u32, ConnId)> {
        (0..).zip(&self.slots).filter_map(|(index, slot)| Some((index, slot.requester?.conn)))
    }

    /// The queries that the sessions have issued since the edge last emptied this batch.
    #[inline]
    pub fn unsent(&mut self, consistency: Consistency) -> &mut QueryBatch {
        match consistency {
            Consistency::Local => &mut self.unsent_local,
            Consistency::Linearizable => &mut self.unsent_linearizable,
        }
    }

    /// Queues a read, and returns the number of bytes that it counts against
    /// `RequestLimits::query_bytes`.
    pub(crate) fn push(
        &mut self,
        realm: RealmId,
        requester: Requester,
        user: u32,
        after_sequence: u64,
        query: impl FnOnce(&mut Vec<u8>),
    ) -> usize {
        let tag = self.allocate(requester);

        let batch = self.unsent(requester.consistency);
        let start = batch.bytes.len();
        query(&mut batch.bytes);
        let end = batch.bytes.len();
        batch.items.push(ReadItem {
            tag,
            realm,
            is_linearizable: requester.consistency == Consistency::Linearizable,
            end: end as u32,
            after_sequence,
            user,
            ..ReadItem::default()
        });

        let size_bytes = end - start + size_of::<ReadItem>() + size_of::<ReadSlot>();
        self.slots[tag as u32 as usize].size_bytes = size_bytes as u32;
        self.size_bytes += size_bytes;
        size_bytes
    }

    /// Takes a slot, and returns its tag.
    pub(crate) fn allocate(&mut self, requester: Requester) -> u64 {
        self.count += 1;
        self.issued_count += 1;

        let requester = Some(requester);
        if self.first_free_slot == NO_SLOT {
            let index = self.slots.len() as u64;
            self.slots.push(ReadSlot {
                generation: 0,
                next_free: NO_SLOT,
                size_bytes: 0,
                requester,
            });
            return index;
        }

        let index = self.first_free_slot;
        let slot = &mut self.slots[index as usize];
        self.first_free_slot = slot.next_free;
        slot.requester = requester;
        u64::from(slot.generation) << 32 | u64::from(index)
    }

    /// The requester of a read that has not completed.
    #[inline]
    pub fn requester(&mut self, tag: u64) -> &mut Requester {
        self.slots[tag as u32 as usize].requester.as_mut().expect("the read is pending")
    }

    /// Completes the read with this tag and returns its requester. Returns `None` if the read has
    /// already completed.
    #[inline(always)]
    pub fn complete(&mut self, tag: u64) -> Option<Requester> {
        let index = tag as u32;
        let generation = (tag >> 32) as u32;
        let slot =
            self.slots.get_mut(index as usize).filter(|slot| slot.generation == generation)?;
        let requester = slot.requester.take()?;

        slot.generation = slot.generation.wrapping_add(1);
        slot.next_free = std::mem::replace(&mut self.first_free_slot, index);
        self.count -= 1;
        self.size_bytes -= std::mem::take(&mut slot.size_bytes) as usize;
        Some(requester)
    }
}
