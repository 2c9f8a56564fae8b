//! The requests that an edge collects from its sessions, and the connections that wait for the
//! results.
//!
//! Writes are encoded directly into the buffer for the order stage, without an allocation per
//! operation. They have consecutive sequence numbers and complete in order, so a queue tracks them.
//! Reads complete in any order, so a slab tracks them. `RequestLimits` bounds both.

mod context;

use std::collections::VecDeque;
use std::sync::Arc;

pub use context::Cx;
use quorate_base::ports::{Datagrams, Listener};
use quorate_base::{ConnId, Index, MemberChange, Nanos, Origin};
use quorate_realms::reject;
use quorate_tables::{Command, Envelope, RealmId};

use crate::link::CHUNK_BYTES;
use crate::{ClusterView, Consistency, Link, StopReason};

/// The admission limits of one edge.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    /// The maximum number of pending writes.
    pub writes: usize,
    /// The maximum total size of the pending writes, including their envelopes.
    pub write_bytes: usize,
    /// The maximum number of pending reads.
    pub reads: usize,
    /// The maximum total size of the pending reads.
    pub query_bytes: usize,
    /// The number of bytes that one connection's pending reads may occupy (see `ReadWindow`). The
    /// node's memory accounting sets it.
    pub read_window: u64,
    /// The maximum number of keep-alives per turn. Further keep-alives are counted and dropped.
    /// Dropping is safe, because clients repeat them.
    pub keep_alives: usize,
    /// The maximum total size of the large buffers that are pooled for reuse.
    pub pool_bytes: usize,
}

impl Default for RequestLimits {
    fn default() -> RequestLimits {
        RequestLimits {
            writes: 64 << 10,
            write_bytes: 16 << 20,
            reads: 64 << 10,
            query_bytes: 16 << 20,
            read_window: u64::MAX,
            keep_alives: 64 << 10,
            pool_bytes: 32 << 20,
        }
    }
}

/// The envelope fields that a door supplies. The edge adds the origin and the sequence number.
#[derive(Clone, Copy, Debug)]
pub struct WriteHeader {
    pub realm: RealmId,
    pub kind: u8,
    /// The feature level that the command needs.
    pub feature: u16,
    /// The id of the user who issues the command, or 0.
    pub principal: u32,
    /// The protocol's session id, or 0.
    pub session: u64,
    /// The request's number within its session, or 0 if requests are not numbered.
    pub request: u64,
}

impl WriteHeader {
    /// The header of a command that needs no feature level, and has neither a principal nor a
    /// session.
    pub const fn new(realm: RealmId, kind: u8) -> WriteHeader {
        WriteHeader { realm, kind, feature: 0, principal: 0, session: 0, request: 0 }
    }
}

/// A pending query. Its tag lets the edge find the requesting connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadItem {
    /// Identifies the read, and is returned with its result. The low 32 bits are a slot index and
    /// the high 32 bits are the slot's generation.
    pub tag: u64,
    pub realm: u8,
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

/// How many bytes `Door::on_bytes` consumed, and why it stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Consumed {
    pub bytes: usize,
    pub stop: StopReason,
}

#[derive(Debug)]
struct PendingWrite {
    conn: ConnId,
    token: u64,
    started_at: Nanos,
    size_bytes: u32,
}

#[derive(Debug)]
struct ReadSlot {
    generation: u32,
    /// The index of the next free slot. Valid only while this slot is free.
    next_free: u32,
    size_bytes: u32,
    requester: Option<Requester>,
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
    /// Whether the read comes from `Cx::read_range`.
    pub wants_found: bool,
}

impl Requester {
    fn new(conn: ConnId, token: u64, started_at: Nanos, consistency: Consistency) -> Requester {
        Requester { conn, token, started_at, consistency, is_forwarded: false, wants_found: false }
    }
}

/// The queries collected for one consistency level.
#[derive(Debug, Default)]
pub struct QueryBatch {
    pub items: Vec<ReadItem>,
    pub bytes: Vec<u8>,
}

const NO_SLOT: u32 = u32::MAX;

/// The `ConnId::slot` of requests that belong to a door instead of a connection.
/// `ConnId::generation` then holds the door's id.
pub const INTERNAL_SLOT: u32 = u32::MAX;

/// The maximum number of small buffers kept for reuse. An event may go to thousands of watchers,
/// and each needs a buffer.
const SMALL_BUFFERS_MAX: usize = 4096;
const SMALL_BUFFER_BYTES: usize = 1 << 10;
/// The capacity of the largest buffer that is kept for reuse. It is enough for one turn's responses
/// to a busy connection.
const POOLED_BYTES_MAX: usize = 2 * CHUNK_BYTES;

/// The pending requests of one edge.
#[derive(Debug, Default)]
pub struct PendingRequests {
    origin: Origin,
    pub cluster_view: Arc<ClusterView>,
    /// The highest applied log index that this edge knows of.
    pub applied: Index,
    /// The sequence number of the next write.
    next_sequence: u64,
    limits: RequestLimits,
    /// The encoded commands that the sessions have issued in this turn.
    pub commands: Vec<u8>,
    pub command_count: u32,
    writes: VecDeque<PendingWrite>,
    write_bytes: usize,
    pub local_reads: QueryBatch,
    pub linearizable_reads: QueryBatch,
    read_slots: Vec<ReadSlot>,
    first_free_slot: u32,
    read_count: usize,
    read_bytes: usize,
    /// The keep-alives of this turn, each as a realm and the id of a session or lease.
    pub keep_alives: Vec<(u8, u64)>,
    pub keep_alives_dropped: u64,
    /// The number of commands and queries issued so far.
    pub issued_count: u64,
    /// Connections to close at the end of the turn, each with the reason.
    pub evicted: Vec<(ConnId, &'static str)>,
    /// Connections with a request that timed out, each with the reason.
    pub timed_out: Vec<(ConnId, &'static str)>,
    /// Connections that have presented their first valid credentials in this turn.
    pub authenticated: Vec<ConnId>,
    /// The requested membership changes, each with the tag under which its result is returned.
    pub member_changes: Vec<(u64, MemberChange)>,
    /// The same for requests to the leader's lease timers.
    pub lease_requests: Vec<(u64, Vec<u8>)>,
    pub wants_defragment: bool,
    /// The work that sessions have charged through `Cx::spend`.
    pub work_spent: usize,
    /// Outgoing datagrams, grouped by listener.
    pub datagrams: Vec<(Listener, Datagrams)>,
    buffer_pool: Vec<Vec<u8>>,
}

impl PendingRequests {
    pub fn new(origin: Origin, limits: RequestLimits) -> PendingRequests {
        PendingRequests {
            origin,
            next_sequence: 1,
            limits,
            first_free_slot: NO_SLOT,
            ..PendingRequests::default()
        }
    }

    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// The number of pending writes and their total size in bytes.
    pub fn pending_writes(&self) -> (usize, usize) {
        (self.writes.len(), self.write_bytes)
    }

    /// The number of pending reads.
    pub fn read_count(&self) -> usize {
        self.read_count
    }

    /// The total size in bytes of the pending writes and reads.
    pub fn size_bytes(&self) -> usize {
        self.write_bytes + self.read_bytes
    }

    /// The slot index and the connection of each pending read.
    pub fn pending_reads(&self) -> impl Iterator<Item = (u32, ConnId)> {
        (0..).zip(&self.read_slots).filter_map(|(index, slot)| Some((index, slot.requester?.conn)))
    }

    /// The sequence number of the oldest pending write, or of the next write if none is pending.
    pub fn oldest_sequence(&self) -> u64 {
        self.next_sequence - self.writes.len() as u64
    }

    /// Takes this turn's commands. Returns the first sequence number, the number of commands, and
    /// their encoding. `spare_buffer` becomes the buffer for the next commands.
    pub fn take_commands(&mut self, spare_buffer: Vec<u8>) -> (u64, u32, Vec<u8>) {
        let count = std::mem::take(&mut self.command_count);
        (
            self.next_sequence - u64::from(count),
            count,
            std::mem::replace(&mut self.commands, spare_buffer),
        )
    }

    /// Completes the write with this sequence number, which must be the oldest pending write.
    /// Returns its connection, token and start time.
    pub fn complete_write(&mut self, sequence: u64) -> (ConnId, u64, Nanos) {
        assert_eq!(sequence, self.oldest_sequence(), "outcomes arrive in the order of the writes");
        let write = self.writes.pop_front().expect("an outcome for a write that was never issued");
        self.write_bytes -= write.size_bytes as usize;
        (write.conn, write.token, write.started_at)
    }

    /// Whether a write of this connection is among the commands that `take_commands` will return.
    pub fn has_unsent_write(&self, link: &Link) -> bool {
        link.last_write_sequence + u64::from(self.command_count) >= self.next_sequence
    }

    /// The requester of a read that has not completed.
    #[inline]
    pub fn requester(&mut self, tag: u64) -> &mut Requester {
        self.read_slots[tag as u32 as usize].requester.as_mut().expect("the read is pending")
    }

    /// Completes the read with this tag and returns its requester. Returns `None` if the read has
    /// already completed.
    pub fn complete_read(&mut self, tag: u64) -> Option<Requester> {
        let index = tag as u32;
        let generation = (tag >> 32) as u32;
        let slot = self
            .read_slots
            .get_mut(index as usize)
            .filter(|entry| entry.generation == generation)?;
        let requester = slot.requester.take()?;
        slot.generation = slot.generation.wrapping_add(1);
        slot.next_free = std::mem::replace(&mut self.first_free_slot, index);
        self.read_count -= 1;
        self.read_bytes -= std::mem::take(&mut slot.size_bytes) as usize;
        Some(requester)
    }

    pub fn can_admit_from(&self, link: &Link) -> bool {
        self.can_admit() && link.read_window.estimated_bytes() < self.limits.read_window
    }

    pub fn can_admit(&self) -> bool {
        self.writes.len() < self.limits.writes
            && self.write_bytes < self.limits.write_bytes
            && self.read_count < self.limits.reads
            && self.read_bytes < self.limits.query_bytes
    }

    fn write(
        &mut self,
        now: Nanos,
        header: &WriteHeader,
        conn: ConnId,
        token: u64,
        payload: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let sequence = self.next_sequence;
        let envelope = Envelope {
            realm: header.realm as u8,
            kind: header.kind,
            feature: header.feature,
            rejected_replies: 0,
            principal: header.principal,
            session: header.session,
            request: header.request,
            origin: self.origin,
            sequence,
        };
        let start = self.commands.len();
        if Command::encode(envelope, &mut self.commands, payload).is_err() {
            reject::write_too_large(envelope, &mut self.commands);
        }
        let size_bytes = (self.commands.len() - start) as u32;
        self.writes.push_back(PendingWrite { conn, token, started_at: now, size_bytes });
        self.write_bytes += size_bytes as usize;
        self.next_sequence += 1;
        self.command_count += 1;
        self.issued_count += 1;
        sequence
    }

    /// Queues a read, and returns the number of bytes that it counts against
    /// `RequestLimits::query_bytes`.
    fn read(
        &mut self,
        realm: RealmId,
        requester: Requester,
        user: u32,
        after_sequence: u64,
        query: impl FnOnce(&mut Vec<u8>),
    ) -> usize {
        let tag = self.allocate_read(requester);
        let queries = match requester.consistency {
            Consistency::Local => &mut self.local_reads,
            Consistency::Linearizable => &mut self.linearizable_reads,
        };
        let start = queries.bytes.len();
        query(&mut queries.bytes);
        let size_bytes =
            queries.bytes.len() - start + size_of::<ReadItem>() + size_of::<ReadSlot>();
        self.read_slots[tag as u32 as usize].size_bytes = size_bytes as u32;
        self.read_bytes += size_bytes;
        queries.items.push(ReadItem {
            tag,
            realm: realm as u8,
            is_linearizable: requester.consistency == Consistency::Linearizable,
            end: queries.bytes.len() as u32,
            after_sequence,
            user,
            ..ReadItem::default()
        });
        size_bytes
    }

    fn allocate_read(&mut self, requester: Requester) -> u64 {
        self.read_count += 1;
        self.issued_count += 1;
        if self.first_free_slot == NO_SLOT {
            let index = self.read_slots.len() as u64;
            self.read_slots.push(ReadSlot {
                generation: 0,
                next_free: NO_SLOT,
                size_bytes: 0,
                requester: Some(requester),
            });
            return index;
        }
        let index = self.first_free_slot;
        let slot = &mut self.read_slots[index as usize];
        self.first_free_slot = slot.next_free;
        slot.requester = Some(requester);
        u64::from(slot.generation) << 32 | u64::from(index)
    }

    /// An empty buffer, from the pool if possible.
    pub fn take_buffer(&mut self) -> Vec<u8> {
        self.buffer_pool.pop().unwrap_or_default()
    }

    pub fn recycle_buffer(&mut self, mut buffer: Vec<u8>) {
        let pool_limit = if buffer.capacity() <= SMALL_BUFFER_BYTES {
            SMALL_BUFFERS_MAX
        } else {
            self.limits.pool_bytes / POOLED_BYTES_MAX
        };
        if (1..=POOLED_BYTES_MAX).contains(&buffer.capacity())
            && self.buffer_pool.len() < pool_limit
        {
            buffer.clear();
            self.buffer_pool.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::{BootCount, NodeId};

    use super::*;

    fn pending(limits: RequestLimits) -> PendingRequests {
        PendingRequests::new(Origin::new(NodeId(1), 0, BootCount(1)), limits)
    }

    const PUT: WriteHeader = WriteHeader::new(RealmId::Kv, 1);

    #[test]
    fn writes_get_consecutive_sequences_and_complete_in_order() {
        let mut pending = pending(RequestLimits::default());
        let mut link = Link::default();
        let conn = ConnId { slot: 3, generation: 1 };
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending);
        assert_eq!(cx.write(&PUT, 70, |p| p.extend_from_slice(b"abc")), 1);
        assert_eq!(cx.write(&PUT, 71, |_| {}), 2);
        let (first_sequence, command_count, bytes) = pending.take_commands(Vec::new());
        assert_eq!((first_sequence, command_count), (1, 2));
        let commands: Vec<_> = Command::decode_all(&bytes)
            .map(|c| (c.envelope.sequence, c.payload.to_vec()))
            .collect();
        assert_eq!(commands, [(1, b"abc".to_vec()), (2, vec![])]);
        assert_eq!(pending.complete_write(1), (conn, 70, Nanos(0)));
        assert_eq!(pending.oldest_sequence(), 2);
        assert_eq!(pending.complete_write(2), (conn, 71, Nanos(0)));
        assert_eq!(pending.pending_writes(), (0, 0));
    }

    #[test]
    fn read_tag_completes_only_once() {
        let mut pending = pending(RequestLimits::default());
        let conn = ConnId { slot: 1, generation: 0 };
        let requester = |token| Requester::new(conn, token, Nanos(3), Consistency::Local);
        let first_tag = pending.allocate_read(requester(9));
        assert_eq!(pending.complete_read(first_tag), Some(requester(9)));
        let second_tag = pending.allocate_read(requester(10));
        assert_eq!(second_tag as u32, first_tag as u32, "the slot is reused");
        assert_eq!(pending.complete_read(first_tag), None, "a late duplicate finds no waiter");
        assert_eq!(pending.complete_read(second_tag), Some(requester(10)));
        assert_eq!(pending.read_count(), 0);
    }

    #[test]
    fn permits_run_out_and_are_returned() {
        let mut pending = pending(RequestLimits { writes: 2, ..RequestLimits::default() });
        let conn = ConnId { slot: 1, generation: 0 };
        (0..2).for_each(|n| {
            assert!(pending.can_admit());
            pending.write(Nanos(0), &PUT, conn, n, |_| {});
        });
        assert!(!pending.can_admit());
        pending.complete_write(1);
        assert!(pending.can_admit());
    }
}
