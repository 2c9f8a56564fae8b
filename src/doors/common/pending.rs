//! The requests that an edge lane collects from its sessions, and the connections that wait for the results.
//!
//! Writes are encoded directly into the buffer for the order stage, without an allocation per operation. They have consecutive
//! sequence numbers and complete in order, so a queue tracks them. Reads complete in any order, so a slab tracks them. Permits
//! limit both.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_base::ports::{Datagrams, Ends, Listener};
use quorate_base::{ConnId, Index, MemberChange, Nanos, Origin};
use quorate_realms::refuse;
use quorate_state::{Command, Envelope, RealmId};

use crate::link::PIECE;
use crate::{Level, Link, Numbered, Standing, Stop};

/// The admission limits of one edge lane.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Writes without an outcome.
    pub writes: usize,
    /// Bytes of those writes, envelopes included.
    pub write_bytes: usize,
    /// Reads without an answer.
    pub reads: usize,
    /// Bytes of those reads.
    pub query_bytes: usize,
    /// The size of each connection's `ReadWindow`. The node's account sets it.
    pub read_window: u64,
    /// Touches gathered in one turn. Further touches are counted and dropped, which is safe because clients repeat them.
    pub touches: usize,
    /// Bytes of larger buffers that are kept for reuse.
    pub pool_bytes: usize,
}

impl Default for Bounds {
    fn default() -> Bounds {
        Bounds {
            writes: 64 << 10,
            write_bytes: 16 << 20,
            reads: 64 << 10,
            query_bytes: 16 << 20,
            read_window: u64::MAX,
            touches: 64 << 10,
            pool_bytes: 32 << 20,
        }
    }
}

/// The envelope fields that a door supplies. The edge adds the origin and the sequence number.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    pub realm: RealmId,
    pub kind: u8,
    /// The feature level that the command needs.
    pub feature: u16,
    pub principal: u32,
    /// The protocol's session id, or 0.
    pub session: u64,
    /// The request's number within its session, or 0.
    pub request: u64,
}

/// A pending query. Its tag lets the edge find the requesting connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadItem {
    /// Returned with the answer.
    pub tag: u64,
    pub realm: u8,
    pub is_linear: bool,
    /// The end offset of the query's bytes. They start where the previous query ends.
    pub end: u32,
    /// The sequence number of this lane's write that must be applied first, or 0.
    pub after: u64,
    /// The user whose permissions apply, or 0 for an anonymous client.
    pub user: u32,
}

/// How much `Door::on_bytes` has taken, and why it stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Taken {
    pub bytes: usize,
    pub stop: Stop,
}

/// The context through which a session issues requests and writes responses during one call.
pub struct Cx<'a> {
    pub now: Nanos,
    pub conn: ConnId,
    /// Whether this node is in contact with a leader that has a quorum.
    pub serving: bool,
    /// The user whose permissions apply to this call's reads, or 0 for an anonymous client.
    pub user: u32,
    link: &'a mut Link,
    pending: &'a mut PendingRequests,
}

#[derive(Debug)]
struct Waiting {
    conn: ConnId,
    token: u64,
    since: Nanos,
    bytes: u32,
}

#[derive(Debug)]
struct Asked {
    generation: u32,
    /// The next entry in the free list, if this one is free.
    next_free: u32,
    bytes: u32,
    waiting: Option<Who>,
}

/// The connection that waits for a read, with its token and start time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Who {
    pub conn: ConnId,
    pub token: u64,
    pub since: Nanos,
    pub level: Level,
}

/// Queries gathered for one level.
#[derive(Debug, Default)]
pub struct Queries {
    pub items: Vec<ReadItem>,
    pub bytes: Vec<u8>,
}

const NONE: u32 = u32::MAX;

/// The slot of writes and reads that belong to a door and not to a connection. The generation is the door's number.
pub const NOBODY: u32 = u32::MAX;

/// The maximum number of small buffers kept for reuse. An event for thousands of watchers needs one buffer each.
const POOL_SMALL: usize = 4096;
const SMALL: usize = 1 << 10;
/// The largest buffer kept for reuse. It fits one turn's responses to a busy connection.
const POOLED_BYTES_MAX: usize = 2 * PIECE;

/// The pending requests of one edge lane.
#[derive(Debug)]
pub struct PendingRequests {
    origin: Origin,
    pub standing: Arc<Standing>,
    /// The highest applied log index that this lane knows of.
    pub applied: Index,
    /// The next write's sequence.
    next: u64,
    bounds: Bounds,
    pub commands: Vec<u8>,
    pub count: u32,
    waiting: VecDeque<Waiting>,
    waiting_bytes: usize,
    pub local: Queries,
    pub linear: Queries,
    asked: Vec<Asked>,
    free: u32,
    reading: usize,
    reading_bytes: usize,
    pub touches: Vec<(u8, u64)>,
    pub touches_dropped: u64,
    /// The number of commands and queries issued so far.
    pub issued: u64,
    pub evicted: Vec<(ConnId, &'static str)>,
    /// Connections with a request that timed out, each with the reason.
    pub late: Vec<(ConnId, &'static str)>,
    /// Connections that have shown their first valid credentials in this turn.
    pub authenticated: Vec<ConnId>,
    pub changes: Vec<(u64, MemberChange)>,
    pub spent: usize,
    /// Outgoing datagrams, grouped by listener.
    pub datagrams: Vec<(Listener, Datagrams)>,
    pool: Vec<Vec<u8>>,
}

impl<'a> Cx<'a> {
    pub fn new(
        now: Nanos,
        conn: ConnId,
        serving: bool,
        link: &'a mut Link,
        pending: &'a mut PendingRequests,
    ) -> Cx<'a> {
        Cx { now, conn, serving, user: 0, link, pending }
    }

    /// Whether the lane can accept another write or read of this connection. Check this before each frame that issues one.
    pub fn admits(&self) -> bool {
        self.pending.admits_from(self.link)
    }

    /// Like `admits`, for a request that does not have to wait for the pending reads of this connection.
    pub fn admits_write(&self) -> bool {
        self.pending.admits()
    }

    /// Fires `Door::on_alarm` early, as soon as the lane admits requests again.
    pub fn alarm_when_admitted(&mut self) {
        self.link.awaits_permit = true;
    }

    pub fn standing(&self) -> &Standing {
        &self.pending.standing
    }

    /// The highest applied log index that this lane knows of.
    pub fn applied(&self) -> Index {
        self.pending.applied
    }

    /// Submits a command to the log and returns its sequence number. `payload` must only append to the vector. `token` is
    /// returned with the outcome. If the log cannot hold the payload, the outcome is the realm's error reply.
    pub fn write(&mut self, write: &Write, token: u64, payload: impl FnOnce(&mut Vec<u8>)) -> u64 {
        self.pending.write(self.now, write, self.conn, token, payload)
    }

    /// Like `write`, but the outcome goes to `Door::on_own_outcome`, so it arrives even if the connection has closed.
    pub fn write_for_door<S: Numbered>(
        &mut self,
        write: &Write,
        token: u64,
        payload: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let door = ConnId { slot: NOBODY, generation: S::DOOR };
        self.pending.write(self.now, write, door, token, payload)
    }

    /// Issues a read. `query` appends the query in the realm's encoding. `token` is returned with the answer.
    pub fn read(&mut self, realm: RealmId, level: Level, token: u64, query: impl FnOnce(&mut Vec<u8>)) {
        let who = Who { conn: self.conn, token, since: self.now, level };
        self.link.reads.on_read(self.pending.read(realm, who, self.user, 0, query));
    }

    /// Issues a local read that runs between the write with sequence number `write` and the lane's next write. With 0, it runs on
    /// the current state. The answer never shows a write that this lane issues later.
    pub fn read_after(&mut self, realm: RealmId, write: u64, token: u64, query: impl FnOnce(&mut Vec<u8>)) {
        let who = Who { conn: self.conn, token, since: self.now, level: Level::Local };
        self.link.reads.on_read(self.pending.read(realm, who, self.user, write, query));
    }

    /// Requests a membership change or a leadership transfer from the leader. The answer is `Answer::Changed`.
    pub fn change_members(&mut self, change: MemberChange, token: u64) {
        let who = Who { conn: self.conn, token, since: self.now, level: Level::Linearizable };
        let tag = self.pending.ask(who);
        self.link.reads.on_read(0);
        self.pending.changes.push((tag, change));
    }

    /// Sends a heartbeat for this session or lease to the leader. The heartbeat may be lost, and the leader responds only to
    /// reject it (`Door::on_gone`).
    pub fn touch(&mut self, realm: RealmId, id: u64) {
        self.pending.touch(realm, id);
    }

    /// The buffer to which responses are appended.
    pub fn out(&mut self) -> &mut Vec<u8> {
        self.link.out(|| self.pending.pooled())
    }

    /// Borrows `out` and `standing` together.
    pub fn out_and_standing(&mut self) -> (&mut Vec<u8>, &Standing) {
        let PendingRequests { pool, standing, .. } = &mut *self.pending;
        (self.link.out(|| pool.pop().unwrap_or_default()), standing)
    }

    /// The number of buffered output bytes that have not been passed to the network.
    pub fn out_len(&self) -> usize {
        self.link.unsent()
    }

    /// Sends a datagram at the end of the turn. `write` must only append to the vector.
    pub fn send_datagram(&mut self, by: Listener, to: impl Into<Ends>, write: impl FnOnce(&mut Vec<u8>)) {
        let all = &mut self.pending.datagrams;
        let known = all.iter().position(|(name, _)| *name == by);
        let at = known.unwrap_or_else(|| {
            all.push((by, Datagrams::default()));
            all.len() - 1
        });
        all[at].1.push(to, write);
    }

    /// Stops reading from this connection, and closes it once the buffered output is sent.
    pub fn hang_up(&mut self, why: &'static str) {
        self.link.closing.get_or_insert(why);
    }

    /// Notes that the client has shown valid credentials. See `Net::mark_authenticated`.
    pub fn mark_authenticated(&mut self) {
        if !std::mem::replace(&mut self.link.is_authenticated, true) {
            self.pending.authenticated.push(self.conn);
        }
    }

    pub fn is_authenticated(&self) -> bool {
        self.link.is_authenticated
    }

    pub fn is_hanging_up(&self) -> bool {
        self.link.closing.is_some()
    }

    /// Charges work to the turn's budget, measured as the cost of writing this many bytes.
    pub fn spend(&mut self, bytes: usize) {
        self.pending.spent += bytes;
    }

    /// Whether this call has charged a whole turn's work. The session should then wait as if it had no permit.
    pub fn has_spent_turn(&self) -> bool {
        self.pending.spent >= quorate_base::work::TURN
    }

    /// Closes another connection of this lane, at the end of the turn.
    pub fn evict(&mut self, conn: ConnId, why: &'static str) {
        self.pending.evicted.push((conn, why));
    }

    /// Logs that a request of this client has timed out. `why` describes what it was waiting for.
    pub fn timed_out(&mut self, why: &'static str) {
        self.pending.late.push((self.conn, why));
    }

    /// Schedules `Door::on_alarm`, replacing the previous alarm. `Nanos::MAX` cancels it. A time in the past is moved just after
    /// now, so that a session cannot trap its lane in a loop.
    pub fn alarm(&mut self, at: Nanos) {
        self.link.alarm = at.max(Nanos(self.now.0 + 1));
    }

    /// Fires `Door::on_alarm` early, as soon as some buffered output has been sent.
    pub fn alarm_when_read(&mut self) {
        self.link.awaits_reader = true;
    }
}

impl PendingRequests {
    pub fn new(origin: Origin, bounds: Bounds) -> PendingRequests {
        PendingRequests {
            origin,
            standing: Arc::default(),
            applied: Index(0),
            next: 1,
            bounds,
            commands: Vec::new(),
            count: 0,
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            local: Queries::default(),
            linear: Queries::default(),
            asked: Vec::new(),
            free: NONE,
            reading: 0,
            reading_bytes: 0,
            touches: Vec::new(),
            touches_dropped: 0,
            issued: 0,
            evicted: Vec::new(),
            late: Vec::new(),
            authenticated: Vec::new(),
            changes: Vec::new(),
            spent: 0,
            datagrams: Vec::new(),
            pool: Vec::new(),
        }
    }

    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// Writes that wait for their outcome, and their bytes.
    pub fn writing(&self) -> (usize, usize) {
        (self.waiting.len(), self.waiting_bytes)
    }

    /// Reads that wait for their answer.
    pub fn reading(&self) -> usize {
        self.reading
    }

    /// The bytes of the writes and reads that wait for their results.
    pub fn bytes(&self) -> usize {
        self.waiting_bytes + self.reading_bytes
    }

    /// The pending reads, each as the low half of its tag and its connection.
    pub fn readers(&self) -> impl Iterator<Item = (u32, ConnId)> {
        (0..).zip(&self.asked).filter_map(|(at, asked)| Some((at, asked.waiting?.conn)))
    }

    /// Sequence of the oldest write without an outcome; the next one's if there is none.
    pub fn oldest(&self) -> u64 {
        self.next - self.waiting.len() as u64
    }

    /// The turn's commands: (sequence of the first, how many, their bytes). `spare` takes their place.
    pub fn take_commands(&mut self, spare: Vec<u8>) -> (u64, u32, Vec<u8>) {
        let count = std::mem::take(&mut self.count);
        (self.next - u64::from(count), count, std::mem::replace(&mut self.commands, spare))
    }

    /// Completes the write `sequence`, which must be the oldest. Returns its connection, token and start time.
    pub fn settle(&mut self, sequence: u64) -> (ConnId, u64, Nanos) {
        assert_eq!(sequence, self.oldest(), "outcomes come in the order of the writes");
        let waiting = self.waiting.pop_front().expect("an outcome for a write that was never issued");
        self.waiting_bytes -= waiting.bytes as usize;
        (waiting.conn, waiting.token, waiting.since)
    }

    /// Completes the read with this tag and returns its requester. Returns `None` if it was already answered.
    pub fn answered(&mut self, tag: u64) -> Option<Who> {
        let (at, generation) = (tag as u32, (tag >> 32) as u32);
        let asked = self.asked.get_mut(at as usize).filter(|a| a.generation == generation)?;
        let who = asked.waiting.take()?;
        asked.generation = asked.generation.wrapping_add(1);
        asked.next_free = std::mem::replace(&mut self.free, at);
        self.reading -= 1;
        self.reading_bytes -= std::mem::take(&mut asked.bytes) as usize;
        Some(who)
    }

    pub fn admits_from(&self, link: &Link) -> bool {
        self.admits() && link.reads.bytes() < self.bounds.read_window
    }

    pub fn admits(&self) -> bool {
        self.waiting.len() < self.bounds.writes
            && self.waiting_bytes < self.bounds.write_bytes
            && self.reading < self.bounds.reads
            && self.reading_bytes < self.bounds.query_bytes
    }

    fn write(
        &mut self,
        now: Nanos,
        write: &Write,
        conn: ConnId,
        token: u64,
        payload: impl FnOnce(&mut Vec<u8>),
    ) -> u64 {
        let sequence = self.next;
        let envelope = Envelope {
            realm: write.realm as u8,
            kind: write.kind,
            feature: write.feature,
            refused: 0,
            principal: write.principal,
            session: write.session,
            request: write.request,
            origin: self.origin,
            sequence,
        };
        let start = self.commands.len();
        if Command::encode(envelope, self.standing.level, &mut self.commands, payload).is_err() {
            refuse::too_large(envelope, &mut self.commands);
        }
        let bytes = (self.commands.len() - start) as u32;
        self.waiting.push_back(Waiting { conn, token, since: now, bytes });
        self.waiting_bytes += bytes as usize;
        self.next += 1;
        self.count += 1;
        self.issued += 1;
        sequence
    }

    /// Returns the bytes that the read holds.
    fn read(
        &mut self,
        realm: RealmId,
        who: Who,
        user: u32,
        after: u64,
        query: impl FnOnce(&mut Vec<u8>),
    ) -> usize {
        let tag = self.ask(who);
        let queries = match who.level {
            Level::Local => &mut self.local,
            Level::Linearizable => &mut self.linear,
        };
        let start = queries.bytes.len();
        query(&mut queries.bytes);
        let bytes = queries.bytes.len() - start + size_of::<ReadItem>() + size_of::<Asked>();
        self.asked[tag as u32 as usize].bytes = bytes as u32;
        self.reading_bytes += bytes;
        queries.items.push(ReadItem {
            tag,
            realm: realm as u8,
            is_linear: who.level == Level::Linearizable,
            end: queries.bytes.len() as u32,
            after,
            user,
        });
        bytes
    }

    fn ask(&mut self, who: Who) -> u64 {
        self.reading += 1;
        self.issued += 1;
        if self.free == NONE {
            let at = self.asked.len() as u64;
            self.asked.push(Asked { generation: 0, next_free: NONE, bytes: 0, waiting: Some(who) });
            return at;
        }
        let at = self.free;
        let asked = &mut self.asked[at as usize];
        self.free = asked.next_free;
        asked.waiting = Some(who);
        u64::from(asked.generation) << 32 | u64::from(at)
    }

    fn touch(&mut self, realm: RealmId, id: u64) {
        if self.touches.len() < self.bounds.touches {
            self.touches.push((realm as u8, id));
        } else {
            self.touches_dropped += 1;
        }
    }

    /// An empty buffer, from the pool if possible.
    pub fn pooled(&mut self) -> Vec<u8> {
        self.pool.pop().unwrap_or_default()
    }

    pub fn give_back(&mut self, mut buffer: Vec<u8>) {
        let room =
            if buffer.capacity() <= SMALL { POOL_SMALL } else { self.bounds.pool_bytes / POOLED_BYTES_MAX };
        if (1..=POOLED_BYTES_MAX).contains(&buffer.capacity()) && self.pool.len() < room {
            buffer.clear();
            self.pool.push(buffer);
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::{BootCount, NodeId};

    use super::*;

    fn pending(bounds: Bounds) -> PendingRequests {
        PendingRequests::new(Origin::new(NodeId(1), 0, BootCount(1)), bounds)
    }

    const PUT: Write =
        Write { realm: RealmId::Kv, kind: 1, feature: 0, principal: 0, session: 0, request: 0 };

    #[test]
    fn writes_are_commands_with_gapless_sequences_and_settle_in_order() {
        let mut pending = pending(Bounds::default());
        let mut link = Link::default();
        let conn = ConnId { slot: 3, generation: 1 };
        let mut cx = Cx::new(Nanos(0), conn, true, &mut link, &mut pending);
        assert_eq!(cx.write(&PUT, 70, |p| p.extend_from_slice(b"abc")), 1);
        assert_eq!(cx.write(&PUT, 71, |_| {}), 2);
        let (first, count, bytes) = pending.take_commands(Vec::new());
        assert_eq!((first, count), (1, 2));
        let commands: Vec<_> =
            Command::all(&bytes).map(|c| (c.envelope.sequence, c.payload.to_vec())).collect();
        assert_eq!(commands, [(1, b"abc".to_vec()), (2, vec![])]);
        assert_eq!(pending.settle(1), (conn, 70, Nanos(0)));
        assert_eq!(pending.oldest(), 2);
        assert_eq!(pending.settle(2), (conn, 71, Nanos(0)));
        assert_eq!(pending.writing(), (0, 0));
    }

    #[test]
    fn a_tag_is_good_for_one_answer() {
        let mut pending = pending(Bounds::default());
        let conn = ConnId { slot: 1, generation: 0 };
        let who = |token| Who { conn, token, since: Nanos(3), level: Level::Local };
        let first = pending.ask(who(9));
        assert_eq!(pending.answered(first), Some(who(9)));
        let second = pending.ask(who(10));
        assert_eq!(second as u32, first as u32, "the slot is used again");
        assert_eq!(pending.answered(first), None, "a late duplicate finds no waiter");
        assert_eq!(pending.answered(second), Some(who(10)));
        assert_eq!(pending.reading(), 0);
    }

    #[test]
    fn permits_run_out_and_are_returned() {
        let mut pending = pending(Bounds { writes: 2, ..Bounds::default() });
        let conn = ConnId { slot: 1, generation: 0 };
        (0..2).for_each(|n| {
            assert!(pending.admits());
            pending.write(Nanos(0), &PUT, conn, n, |_| {});
        });
        assert!(!pending.admits());
        pending.settle(1);
        assert!(pending.admits());
    }
}
