//! Buffered connections, and the format of the frames that nodes exchange.

use quorate_base::ConnId;
use quorate_base::ports::Net;

/// The input and output buffers of a connection to a client or a peer.
#[derive(Default)]
pub struct Link {
    pub out: Vec<u8>,
    pub partial_frame: Vec<u8>,
    pub generation: u32,
    is_sending: bool,
    is_dirty: bool,
    /// Whether more output was queued while a send was in flight.
    has_backlog: bool,
}

/// All connections, indexed by slot.
#[derive(Default)]
pub struct Links {
    slots: Vec<Option<Link>>,
    dirty_connections: Vec<ConnId>,
    backlog_count: usize,
    spare_buffers: Vec<Vec<u8>>,
}

impl Links {
    pub fn open(&mut self, conn: ConnId) {
        let slot = conn.slot as usize;
        if self.slots.len() <= slot {
            self.slots.resize_with(slot + 1, || None);
        }
        self.slots[slot] = Some(Link { generation: conn.generation, ..Link::default() });
    }

    /// Whether any connection has output queued behind an unfinished send.
    pub fn has_backlog(&self) -> bool {
        self.backlog_count > 0
    }

    pub fn close(&mut self, conn: ConnId) {
        self.backlog_count -= usize::from(self.get_mut(conn).is_some_and(|link| link.has_backlog));
        self.slots[conn.slot as usize] = None;
    }

    fn get_mut(&mut self, conn: ConnId) -> Option<&mut Link> {
        self.slots
            .get_mut(conn.slot as usize)?
            .as_mut()
            .filter(|link| link.generation == conn.generation)
    }

    pub fn partial_frame(&mut self, conn: ConnId) -> Option<&mut Vec<u8>> {
        self.get_mut(conn).map(|link| &mut link.partial_frame)
    }

    /// Returns the connection's output buffer and marks the connection for the next flush.
    pub fn out(&mut self, conn: ConnId) -> Option<&mut Vec<u8>> {
        let link = self.slots.get_mut(conn.slot as usize)?.as_mut()?;
        if link.generation != conn.generation {
            return None;
        }
        if !std::mem::replace(&mut link.is_dirty, true) {
            self.dirty_connections.push(conn);
            if link.out.capacity() == 0 {
                link.out = self.spare_buffers.pop().unwrap_or_default();
            }
        }
        Some(&mut link.out)
    }

    pub fn on_sent(&mut self, conn: ConnId, buffer: Vec<u8>) {
        self.spare_buffers.push(buffer);
        let Some(link) = self.get_mut(conn) else { return };
        link.is_sending = false;
        let had_backlog = std::mem::take(&mut link.has_backlog);
        if !link.out.is_empty() && !link.is_dirty {
            link.is_dirty = true;
            self.dirty_connections.push(conn);
        }
        self.backlog_count -= usize::from(had_backlog);
    }

    /// Sends the queued output of each connection that has no send in flight.
    pub fn flush(&mut self, net: &mut impl Net) {
        for conn in std::mem::take(&mut self.dirty_connections) {
            let Some(link) = self.get_mut(conn) else { continue };
            link.is_dirty = false;
            if !link.is_sending && !link.out.is_empty() {
                link.is_sending = true;
                net.send(conn, std::mem::take(&mut link.out));
            } else if !link.out.is_empty() && !std::mem::replace(&mut link.has_backlog, true) {
                self.backlog_count += 1;
            }
        }
    }
}

/// The kind of a message between nodes. Each message has the layout `length u32 | kind u32 | number
/// u64 | payload`, where `length` is the size of the payload.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum MessageKind {
    /// Follower to leader, after connecting. `number` is the follower's node id.
    Hello = 1,
    /// Follower to leader: commands from the follower's clients. `number` is their count.
    Forward = 2,
    /// Follower to leader: the follower's log is durable up to index `number`.
    Durable = 3,
    /// Follower to leader: the follower has pending reads. `number` identifies its read round. The
    /// leader's response completes a quorum of two nodes.
    ReadIndex = 4,
    /// Leader to follower: the leader has pending reads. The follower sends this message back to
    /// confirm the leader.
    ReadRound = 5,
    /// Leader to follower: the response to `ReadIndex`.
    ReadIndexResponse = 6,
    /// Leader to follower: a batch. `number` is the commit index.
    Append = 7,
    /// Leader to follower: `number` is the commit index.
    Committed = 8,
}

const ALL_KINDS: [MessageKind; 8] = {
    use MessageKind::*;
    [Hello, Forward, Durable, ReadIndex, ReadRound, ReadIndexResponse, Append, Committed]
};
const HEADER_LEN: usize = 16;

pub fn put_frame(out: &mut Vec<u8>, kind: MessageKind, number: u64, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u32).to_le_bytes());
    out.extend_from_slice(&(kind as u32).to_le_bytes());
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(payload);
}

pub fn take_frame<'a>(input: &mut &'a [u8]) -> Option<(MessageKind, u64, &'a [u8])> {
    let (header, rest) = input.split_first_chunk::<HEADER_LEN>()?;
    let u32_at = |offset| u32_at(header, offset);
    let (payload, tail) = rest.split_at_checked(u32_at(0) as usize)?;
    *input = tail;
    Some((
        ALL_KINDS[u32_at(4) as usize - 1],
        u64::from(u32_at(8)) | u64::from(u32_at(12)) << 32,
        payload,
    ))
}

/// Reads a little-endian `u32`.
pub fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("four bytes"))
}
