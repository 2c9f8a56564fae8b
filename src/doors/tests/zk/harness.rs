//! A test harness with one edge of the ZooKeeper door and a tree. A test calls `apply` to run the writes and `serve_reads` to run
//! the reads, and so controls their order.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use quorate_base::{BootCount, ConnId, Identity, Index, MemberChange, Nanos, NodeId, Origin, Verdict};
use quorate_doors::zk::{Config, ServerStats, Session, Zk};
use quorate_doors::{
    ClusterView, Cx, Door, Link, Outcome, PendingRequests, ReadItem, ReadResult, RequestLimits, Requester,
    SessionAccess,
};
use quorate_pipeline::deferred_reads::DeferredReads;
use quorate_pipeline::message::Reads;
use quorate_realms::machine::OLDEST_LEVEL;
use quorate_realms::tree::Tree;
use quorate_realms::{ApplyContext, Effects, Progress, Realm};
use quorate_state::{Command, RealmId};

struct Connection {
    session: Session,
    link: Link,
    /// Bytes that the door has not consumed yet.
    input: Vec<u8>,
}

#[derive(Default)]
struct Connections {
    by_id: BTreeMap<ConnId, Connection>,
    now: Nanos,
    is_serving: bool,
}

pub struct Harness {
    pub door: Zk,
    pub tree: Tree,
    pub apply_ctx: ApplyContext,
    connections: Connections,
    pending: PendingRequests,
    deferred_reads: DeferredReads,
    next_slot: u32,
    /// If set, listings become long reads that visit this many records per turn.
    pub visits_per_turn: Option<usize>,
}

struct SessionSet<'a> {
    connections: &'a mut Connections,
    pending: &'a mut PendingRequests,
}

impl SessionSet<'_> {
    /// Calls `f` with the session of `conn`. Skips a closing connection, as the edge stage does.
    fn with_session<R>(&mut self, conn: ConnId, f: impl FnOnce(&mut Session, &mut Cx<'_>) -> R) -> Option<R> {
        let connection =
            self.connections.by_id.get_mut(&conn).filter(|connection| connection.link.close_reason.is_none())?;
        let mut cx =
            Cx::new(self.connections.now, conn, self.connections.is_serving, &mut connection.link, self.pending);
        Some(f(&mut connection.session, &mut cx))
    }
}

impl SessionAccess<Session> for SessionSet<'_> {
    fn with_session(&mut self, conn: ConnId, f: impl FnOnce(&mut Session, &mut Cx<'_>)) -> bool {
        self.with_session(conn, f).is_some()
    }

    fn with_door_context(&mut self, _: impl FnOnce(&mut Cx<'_>)) {
        unreachable!("this door writes for its sessions only")
    }

    fn has_budget(&mut self, _: usize) -> bool {
        true
    }
}

impl Harness {
    pub fn new(config: Config) -> Harness {
        Harness::with_shared_stats(config, Arc::new(ServerStats::new(2)), 0)
    }

    /// Creates the harness for edge `edge_id`. All edges of a node share `stats`.
    pub fn with_shared_stats(config: Config, stats: Arc<ServerStats>, edge_id: u8) -> Harness {
        let origin = Origin::new(NodeId(1), edge_id, BootCount(1));
        let apply_ctx =
            ApplyContext { index: Index(0), wall_ms: 1_700_000_000_000, ticks: Nanos(0), level: OLDEST_LEVEL };
        let mut pending = PendingRequests::new(origin, RequestLimits::default());
        pending.cluster_view = Arc::new(ClusterView { level: OLDEST_LEVEL, ..ClusterView::default() });
        Harness {
            door: Zk::new(origin, Arc::new(config), stats),
            tree: Tree::new(),
            apply_ctx,
            connections: Connections { is_serving: true, ..Connections::default() },
            pending,
            deferred_reads: DeferredReads::default(),
            next_slot: 0,
            visits_per_turn: None,
        }
    }

    pub fn connect(&mut self, from: SocketAddr) -> ConnId {
        self.connect_as(from, None)
    }

    /// Opens a connection. `identity` comes from the client's certificate, or is `None` for a client without one.
    pub fn connect_as(&mut self, from: SocketAddr, identity: Option<&Identity>) -> ConnId {
        let conn = ConnId { slot: self.next_slot, generation: 1 };
        self.next_slot += 1;
        let mut link = Link::default();
        let mut cx = Cx::new(self.connections.now, conn, self.connections.is_serving, &mut link, &mut self.pending);
        let session = self.door.open(&mut cx, quorate_doors::zk::PLAIN_LISTENER, from, identity);
        self.connections.by_id.insert(conn, Connection { session, link, input: Vec::new() });
        conn
    }

    pub fn set_level(&mut self, level: u16) {
        self.apply_ctx.level = level;
        self.pending.cluster_view = Arc::new(ClusterView { level, ..ClusterView::default() });
    }

    pub fn set_now(&mut self, now: Nanos) {
        self.connections.now = now;
        self.apply_ctx.ticks = now;
    }

    pub fn set_serving(&mut self, is_serving: bool) {
        self.connections.is_serving = is_serving;
        let mut sessions = SessionSet { connections: &mut self.connections, pending: &mut self.pending };
        let conns: Vec<ConnId> = sessions.connections.by_id.keys().copied().collect();
        for conn in conns {
            let door = &mut self.door;
            sessions.with_session(conn, |session, cx| door.on_serving_changed(session, cx));
        }
    }

    /// Delivers bytes from the client and keeps those that the door does not consume.
    pub fn send_bytes(&mut self, conn: ConnId, bytes: &[u8]) {
        let Some(connection) = self.connections.by_id.get_mut(&conn) else { return };
        connection.input.extend_from_slice(bytes);
        self.process_input(conn);
    }

    fn process_input(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.by_id.get_mut(&conn) else { return };
        let input = std::mem::take(&mut connection.input);
        let (door, mut sessions) =
            (&mut self.door, SessionSet { connections: &mut self.connections, pending: &mut self.pending });
        let Some(consumed) = sessions.with_session(conn, |session, cx| door.on_bytes(session, cx, &input)) else {
            return;
        };
        self.connections.by_id.get_mut(&conn).expect("it is there").input = input[consumed.bytes..].to_vec();
    }

    /// Notifies the door that a snapshot has replaced the state.
    pub fn notify_snapshot(&mut self) {
        self.door
            .on_snapshot_restored(&mut SessionSet { connections: &mut self.connections, pending: &mut self.pending });
    }

    pub fn fire_alarm(&mut self, conn: ConnId) {
        let (door, mut sessions) =
            (&mut self.door, SessionSet { connections: &mut self.connections, pending: &mut self.pending });
        sessions.with_session(conn, |session, cx| door.on_alarm(session, cx));
    }

    /// Applies all pending writes as one batch. Returns whether there were any.
    pub fn apply(&mut self) -> bool {
        let (first, count, commands) = self.pending.take_commands(Vec::new());
        if count == 0 {
            return false;
        }
        self.serve_local_reads();
        self.apply_ctx.index = self.apply_ctx.index.next();
        self.apply_ctx.wall_ms += 1;
        let mut outcomes = Vec::new();
        for (sequence, command) in (first..).zip(Command::decode_all(&commands)) {
            let mut effects = Effects::new(true);
            while self.tree.apply(&self.apply_ctx, &command, &mut effects) == Progress::Pending {}
            self.pending.cluster_view.live.has_acls.set(self.tree.has_acls().into());
            outcomes.push((sequence, effects));
            self.deferred_reads.advance_to(sequence);
            if let Some(reads) = self.deferred_reads.take_ready() {
                self.deliver_outcomes(&mut outcomes);
                self.serve_queries(&reads.items, &reads.queries);
            }
        }
        self.deliver_outcomes(&mut outcomes);
        self.process_all_input();
        true
    }

    /// Delivers the changes and then the outcomes.
    fn deliver_outcomes(&mut self, outcomes: &mut Vec<(u64, Effects)>) {
        let mut sessions = SessionSet { connections: &mut self.connections, pending: &mut self.pending };
        for (_, effects) in outcomes.iter().filter(|(_, effects)| !effects.changes.is_empty()) {
            self.door.on_changes(self.apply_ctx.index, RealmId::Tree, &effects.changes, &mut sessions);
        }
        for (sequence, effects) in outcomes.drain(..) {
            let (conn, token, _) = sessions.pending.complete_write(sequence);
            let (door, index) = (&mut self.door, self.apply_ctx.index);
            if conn.slot == quorate_doors::INTERNAL_SLOT {
                door.on_internal_outcome(token, Outcome::Done { index, reply: &effects.reply }, &mut sessions);
            }
            sessions.with_session(conn, |session, cx| {
                door.on_outcome(session, cx, token, Outcome::Done { index, reply: &effects.reply });
            });
        }
    }

    /// Applies a command from the leader or from another edge.
    pub fn apply_command(&mut self, command: &Command<'_>) {
        let mut effects = Effects::new(true);
        self.apply_ctx.index = self.apply_ctx.index.next();
        while self.tree.apply(&self.apply_ctx, command, &mut effects) == Progress::Pending {}
        let mut sessions = SessionSet { connections: &mut self.connections, pending: &mut self.pending };
        if !effects.changes.is_empty() {
            self.door.on_changes(self.apply_ctx.index, RealmId::Tree, &effects.changes, &mut sessions);
        }
    }

    /// Executes all pending reads except those that wait for a write. Returns whether any read was pending.
    pub fn serve_reads(&mut self) -> bool {
        let linearizable = std::mem::take(&mut self.pending.linearizable_reads);
        self.serve_queries(&linearizable.items, &linearizable.bytes);
        let had_reads = self.serve_local_reads();
        self.process_all_input();
        had_reads || !linearizable.items.is_empty()
    }

    fn serve_local_reads(&mut self) -> bool {
        let local = std::mem::take(&mut self.pending.local_reads);
        let had_reads = !local.items.is_empty();
        let reads = self.deferred_reads.defer_blocked(Reads { edge_id: 0, items: local.items, queries: local.bytes });
        self.serve_queries(&reads.items, &reads.queries);
        had_reads
    }

    fn serve_queries(&mut self, items: &[ReadItem], queries: &[u8]) {
        let mut start = 0;
        for item in items {
            assert_eq!(item.realm, RealmId::Tree as u8);
            let (mut reply, query) = (Vec::new(), &queries[start..item.end as usize]);
            let view =
                self.visits_per_turn.and_then(|visits_per_turn| self.tree.view_for_query(query, visits_per_turn));
            let response = match &view {
                Some(view) => ReadResult::TreeView(view, query),
                None => {
                    self.tree.read(query, &mut reply);
                    ReadResult::Reply(&reply)
                }
            };
            start = item.end as usize;
            let Some(Requester { conn, token, .. }) = self.pending.complete_read(item.tag) else { continue };
            let (door, mut sessions) =
                (&mut self.door, SessionSet { connections: &mut self.connections, pending: &mut self.pending });
            sessions.with_session(conn, |session, cx| door.on_read_result(session, cx, token, response));
        }
    }

    /// The number of pending local reads.
    pub fn pending_read_count(&self) -> usize {
        self.pending.local_reads.items.len()
    }

    fn process_all_input(&mut self) {
        let conns: Vec<ConnId> = self.connections.by_id.keys().copied().collect();
        conns.into_iter().for_each(|conn| self.process_input(conn));
    }

    /// Runs writes and reads until none are pending.
    pub fn run_until_idle(&mut self) {
        while self.apply() | self.serve_reads() {}
        let evicted: Vec<_> = self.pending.evicted.drain(..).collect();
        for (conn, reason) in evicted {
            if let Some(connection) = self.connections.by_id.get_mut(&conn) {
                connection.link.close_reason.get_or_insert(reason);
            }
        }
    }

    /// Completes the pending membership change with `verdict`, and returns that change.
    pub fn complete_member_change(&mut self, verdict: Verdict) -> MemberChange {
        let (tag, change) = self.pending.member_changes.pop().expect("the leader is asked");
        let Some(Requester { conn, token, .. }) = self.pending.complete_read(tag) else { panic!("no waiter") };
        let (door, mut sessions) =
            (&mut self.door, SessionSet { connections: &mut self.connections, pending: &mut self.pending });
        sessions.with_session(conn, |session, cx| {
            door.on_read_result(session, cx, token, ReadResult::MemberChange(verdict))
        });
        change
    }

    /// Takes a client's output, and returns whether its connection is closing.
    pub fn take_output(&mut self, conn: ConnId) -> (Vec<u8>, bool) {
        let Some(connection) = self.connections.by_id.get_mut(&conn) else { return (Vec::new(), true) };
        let out: Vec<u8> = std::iter::from_fn(|| connection.link.next_chunk()).flatten().collect();
        (out, connection.link.close_reason.is_some())
    }

    /// The number of bytes that the session holds for its responses.
    pub fn buffered_response_bytes(&mut self, conn: ConnId) -> usize {
        self.door.memory_usage(&mut self.connections.by_id.get_mut(&conn).unwrap().session, conn).responses
    }

    /// Runs one turn of the door's background work. Returns false if no work is due.
    pub fn run_background_turn(&mut self) -> bool {
        let has_work = self.door.deadline() <= self.connections.now;
        if has_work {
            let mut sessions = SessionSet { connections: &mut self.connections, pending: &mut self.pending };
            self.door.on_deadline(sessions.connections.now, &mut sessions);
        }
        has_work
    }

    pub fn disconnect(&mut self, conn: ConnId) {
        if let Some(mut connection) = self.connections.by_id.remove(&conn) {
            self.door.on_closed(&mut connection.session, conn);
            while self.run_background_turn() {}
        }
    }
}
