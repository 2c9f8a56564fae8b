//! A test bench with one lane of the door and a tree. A test calls `apply` to run the writes and `answer` to run the reads, so it
//! controls their order.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::{BootCount, ConnId, Identity, Index, MemberChange, Nanos, NodeId, Origin, Verdict};
use quorate_doors::zk::{Board, Config, Session, Zk};
use quorate_doors::{
    Answer, Bounds, Crowd, Cx, Door, Link, Outcome, PendingRequests, ReadItem, Standing, Who,
};
use quorate_pipeline::parcel::Reads;
use quorate_pipeline::reads_after::ReadsAfter;
use quorate_realms::tree::Tree;
use quorate_realms::tree::keeper::LEVEL;
use quorate_realms::{Effects, Flow, Realm, Stamp};
use quorate_state::{Command, RealmId};

struct Peer {
    session: Session,
    link: Link,
    /// Bytes that the door has not taken yet.
    rest: Vec<u8>,
}

#[derive(Default)]
struct Connections {
    peers: BTreeMap<ConnId, Peer>,
    now: Nanos,
    serving: bool,
}

pub struct Bench {
    pub door: Zk,
    pub tree: Tree,
    pub at: Stamp,
    connections: Connections,
    pending: PendingRequests,
    behind: ReadsAfter,
    next: u32,
    /// If set, listings become long reads that visit this many records per turn.
    pub visits: Option<usize>,
}

struct Room<'a> {
    connections: &'a mut Connections,
    pending: &'a mut PendingRequests,
}

impl Room<'_> {
    /// Like the edge, skips a session that is closing.
    fn with<R>(&mut self, conn: ConnId, f: impl FnOnce(&mut Session, &mut Cx<'_>) -> R) -> Option<R> {
        let peer = self.connections.peers.get_mut(&conn).filter(|peer| peer.link.closing.is_none())?;
        let mut cx =
            Cx::new(self.connections.now, conn, self.connections.serving, &mut peer.link, self.pending);
        Some(f(&mut peer.session, &mut cx))
    }
}

impl Crowd<Session> for Room<'_> {
    fn visit(&mut self, conn: ConnId, f: impl FnOnce(&mut Session, &mut Cx<'_>)) -> bool {
        self.with(conn, f).is_some()
    }

    fn speak(&mut self, _: impl FnOnce(&mut Cx<'_>)) {
        unreachable!("this door writes for its sessions only")
    }

    fn has_time(&mut self, _: usize) -> bool {
        true
    }
}

impl Bench {
    pub fn new(config: Config) -> Bench {
        Bench::beside(config, Arc::new(Board::new(2)), 0)
    }

    /// One of a node's lanes, which share a board.
    pub fn beside(config: Config, board: Arc<Board>, lane: u8) -> Bench {
        let origin = Origin::new(NodeId(1), lane, BootCount(1));
        let at = Stamp { index: Index(0), wall_ms: 1_700_000_000_000, ticks: Nanos(0), level: LEVEL };
        let mut pending = PendingRequests::new(origin, Bounds::default());
        pending.standing = Arc::new(Standing { level: LEVEL, ..Standing::default() });
        Bench {
            door: Zk::new(origin, Arc::new(config), board),
            tree: Tree::new(),
            at,
            connections: Connections { serving: true, ..Connections::default() },
            pending,
            behind: ReadsAfter::default(),
            next: 0,
            visits: None,
        }
    }

    pub fn connect(&mut self, from: SocketAddr) -> ConnId {
        self.connect_as(from, None)
    }

    /// Connects with a client certificate.
    pub fn connect_as(&mut self, from: SocketAddr, by: Option<&Identity>) -> ConnId {
        let conn = ConnId { slot: self.next, generation: 1 };
        self.next += 1;
        let mut link = Link::default();
        let mut cx =
            Cx::new(self.connections.now, conn, self.connections.serving, &mut link, &mut self.pending);
        let session = self.door.open(&mut cx, quorate_doors::zk::PLAIN, from, by);
        self.connections.peers.insert(conn, Peer { session, link, rest: Vec::new() });
        conn
    }

    pub fn set_level(&mut self, level: u16) {
        self.at.level = level;
        self.pending.standing = Arc::new(Standing { level, ..Standing::default() });
    }

    pub fn set_now(&mut self, now: Nanos) {
        self.connections.now = now;
        self.at.ticks = now;
    }

    pub fn set_serving(&mut self, serving: bool) {
        self.connections.serving = serving;
        let mut room = Room { connections: &mut self.connections, pending: &mut self.pending };
        let conns: Vec<ConnId> = room.connections.peers.keys().copied().collect();
        for conn in conns {
            let door = &mut self.door;
            room.with(conn, |session, cx| door.on_serving(session, cx));
        }
    }

    /// Delivers bytes from the client and keeps those that the door does not consume.
    pub fn bytes(&mut self, conn: ConnId, bytes: &[u8]) {
        let Some(peer) = self.connections.peers.get_mut(&conn) else { return };
        peer.rest.extend_from_slice(bytes);
        self.offer(conn);
    }

    fn offer(&mut self, conn: ConnId) {
        let Some(peer) = self.connections.peers.get_mut(&conn) else { return };
        let rest = std::mem::take(&mut peer.rest);
        let (door, mut room) =
            (&mut self.door, Room { connections: &mut self.connections, pending: &mut self.pending });
        let Some(taken) = room.with(conn, |session, cx| door.on_bytes(session, cx, &rest)) else { return };
        self.connections.peers.get_mut(&conn).expect("it is there").rest = rest[taken.bytes..].to_vec();
    }

    /// Notifies the door that a snapshot has replaced the state.
    pub fn jump(&mut self) {
        self.door.on_jump(&mut Room { connections: &mut self.connections, pending: &mut self.pending });
    }

    pub fn alarm(&mut self, conn: ConnId) {
        let (door, mut room) =
            (&mut self.door, Room { connections: &mut self.connections, pending: &mut self.pending });
        room.with(conn, |session, cx| door.on_alarm(session, cx));
    }

    /// Applies all pending writes as one batch. Returns whether there were any.
    pub fn apply(&mut self) -> bool {
        let (first, count, commands) = self.pending.take_commands(Vec::new());
        if count == 0 {
            return false;
        }
        self.answer_local();
        self.at.index = self.at.index.next();
        self.at.wall_ms += 1;
        let mut outcomes = Vec::new();
        for (sequence, command) in (first..).zip(Command::all(&commands)) {
            let mut effects = Effects::of(true);
            while self.tree.apply(&self.at, &command, &mut effects) == Flow::Again {}
            self.pending.standing.pulse.has_acls.set(self.tree.has_acls().into());
            outcomes.push((sequence, effects));
            self.behind.reach(sequence);
            if let Some(reads) = self.behind.take_ready() {
                self.hand_out(&mut outcomes);
                self.answer_all(&reads.items, &reads.queries);
            }
        }
        self.hand_out(&mut outcomes);
        self.offer_all();
        true
    }

    /// Delivers the changes and then the outcomes.
    fn hand_out(&mut self, outcomes: &mut Vec<(u64, Effects)>) {
        let mut room = Room { connections: &mut self.connections, pending: &mut self.pending };
        for (_, effects) in outcomes.iter().filter(|(_, effects)| !effects.changes.is_empty()) {
            self.door.on_changes(self.at.index, RealmId::Tree, &effects.changes, &mut room);
        }
        for (sequence, effects) in outcomes.drain(..) {
            let (conn, token, _) = room.pending.settle(sequence);
            let (door, at) = (&mut self.door, self.at.index);
            if conn.slot == quorate_doors::NOBODY {
                door.on_own_outcome(token, Outcome::Done { at, reply: &effects.reply }, &mut room);
            }
            room.with(conn, |session, cx| {
                door.on_outcome(session, cx, token, Outcome::Done { at, reply: &effects.reply });
            });
        }
    }

    /// Applies a command from the leader or from another edge.
    pub fn command(&mut self, command: &Command<'_>) {
        let mut effects = Effects::of(true);
        self.at.index = self.at.index.next();
        while self.tree.apply(&self.at, command, &mut effects) == Flow::Again {}
        let mut room = Room { connections: &mut self.connections, pending: &mut self.pending };
        if !effects.changes.is_empty() {
            self.door.on_changes(self.at.index, RealmId::Tree, &effects.changes, &mut room);
        }
    }

    /// Answers all pending reads except those that wait for a write. Returns whether there were any.
    pub fn answer(&mut self) -> bool {
        let linear = std::mem::take(&mut self.pending.linear);
        self.answer_all(&linear.items, &linear.bytes);
        let any = self.answer_local();
        self.offer_all();
        any || !linear.items.is_empty()
    }

    fn answer_local(&mut self) -> bool {
        let local = std::mem::take(&mut self.pending.local);
        let any = !local.items.is_empty();
        let reads = self.behind.sift(Reads { lane: 0, items: local.items, queries: local.bytes });
        self.answer_all(&reads.items, &reads.queries);
        any
    }

    fn answer_all(&mut self, items: &[ReadItem], queries: &[u8]) {
        let mut start = 0;
        for item in items {
            assert_eq!(item.realm, RealmId::Tree as u8);
            let (mut reply, query) = (Vec::new(), &queries[start..item.end as usize]);
            let picture = self.visits.and_then(|visits| self.tree.picture(query, visits));
            let answer = match &picture {
                Some(picture) => Answer::Tree(picture, query),
                None => {
                    self.tree.read(query, &mut reply);
                    Answer::Found(&reply)
                }
            };
            start = item.end as usize;
            let Some(Who { conn, token, .. }) = self.pending.answered(item.tag) else { continue };
            let (door, mut room) =
                (&mut self.door, Room { connections: &mut self.connections, pending: &mut self.pending });
            room.with(conn, |session, cx| door.on_answer(session, cx, token, answer));
        }
    }

    /// The number of pending local reads.
    pub fn asked(&self) -> usize {
        self.pending.local.items.len()
    }

    fn offer_all(&mut self) {
        let conns: Vec<ConnId> = self.connections.peers.keys().copied().collect();
        conns.into_iter().for_each(|conn| self.offer(conn));
    }

    /// Runs writes and reads until none are pending.
    pub fn settle(&mut self) {
        while self.apply() | self.answer() {}
        let evicted: Vec<_> = self.pending.evicted.drain(..).collect();
        for (conn, why) in evicted {
            if let Some(peer) = self.connections.peers.get_mut(&conn) {
                peer.link.closing.get_or_insert(why);
            }
        }
    }

    /// Answers the pending membership change with `verdict`, and returns that change.
    pub fn leader_says(&mut self, verdict: Verdict) -> MemberChange {
        let (tag, change) = self.pending.changes.pop().expect("the leader is asked");
        let Some(Who { conn, token, .. }) = self.pending.answered(tag) else { panic!("no waiter") };
        let (door, mut room) =
            (&mut self.door, Room { connections: &mut self.connections, pending: &mut self.pending });
        room.with(conn, |session, cx| door.on_answer(session, cx, token, Answer::Changed(verdict)));
        change
    }

    /// Takes a client's output, and returns whether its connection is closing.
    pub fn take(&mut self, conn: ConnId) -> (Vec<u8>, bool) {
        let Some(peer) = self.connections.peers.get_mut(&conn) else { return (Vec::new(), true) };
        let out: Vec<u8> = std::iter::from_fn(|| peer.link.next_piece()).flatten().collect();
        (out, peer.link.closing.is_some())
    }

    /// The number of bytes that the session holds for its responses.
    pub fn kept_back(&mut self, conn: ConnId) -> usize {
        self.door.usage(&mut self.connections.peers.get_mut(&conn).unwrap().session, conn).responses
    }

    /// Runs one turn of the door's own work. Returns false if it has none.
    pub fn go_on(&mut self) -> bool {
        let has_work = self.door.deadline() <= self.connections.now;
        if has_work {
            let mut room = Room { connections: &mut self.connections, pending: &mut self.pending };
            self.door.on_deadline(room.connections.now, &mut room);
        }
        has_work
    }

    pub fn end(&mut self, conn: ConnId) {
        if let Some(mut peer) = self.connections.peers.remove(&conn) {
            self.door.on_ended(&mut peer.session, conn);
            while self.go_on() {}
        }
    }
}
