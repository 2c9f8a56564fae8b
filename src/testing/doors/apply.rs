//! Tests the apply stage in isolation. The harness holds the other end of each channel.

use std::sync::Arc;

use quorate_api::{ApplyContext, Effects, Machine, Meter, Progress, core};
use quorate_base::channel::{Rx, Tx, channel};
use quorate_base::{BootCount, Chain, ClusterId, Epoch, Index, Nanos, NodeId, Origin};
use quorate_checkpoint::message::{StateEvent, StateRequest};
use quorate_frames::OpenSession;
use quorate_kv as kv;
use quorate_kv::ops::{Op, Put, WRITE, Write};
use quorate_kv::{Kv, KvStatus};
use quorate_pipeline::apply::{Apply, ApplyChannels, COMMANDS_PER_TURN};
use quorate_pipeline::message::{
    ApplyIn, ApplyOut, EdgeOut, KeepAlives, Outcomes, ReadItem, ReadResponses, Reads, Section,
};
use quorate_pipeline::read_barrier::ReadBarrier;
use quorate_tables::{Command, Envelope, RealmId};
use quorate_wal::message::Base;
use quorate_wal::{BatchBuilder, flag};
use quorate_zookeeper::realm as tree;
use quorate_zookeeper::realm::acl::AuthIdSet;
use quorate_zookeeper::realm::jute::Write as _;
use quorate_zookeeper::realm::ops::{kind, op};
use quorate_zookeeper::realm::read::Query;
use quorate_zookeeper::realm::{Tree, acl};

struct Harness {
    apply: Apply,
    order: (Tx<ApplyIn>, Rx<ApplyOut>),
    edge: (Tx<Reads>, Rx<EdgeOut>),
    checkpoint: (Tx<StateRequest>, Rx<StateEvent>),
    last_index: Index,
    next_sequence: u64,
}

/// The envelope of a command from the only edge of node 1.
fn envelope(realm: RealmId, kind: u8) -> Envelope {
    Envelope { realm, kind, origin: Origin::new(NodeId(1), 0, BootCount(1)), ..Envelope::default() }
}

fn seconds(count: u64) -> Nanos {
    Nanos::from_millis(count * 1000)
}

/// Sets the cluster time to `count` seconds at local time zero.
fn clock(count: u64) -> ApplyIn {
    ApplyIn::Clock { local_time: Nanos(0), ticks: seconds(count) }
}

/// A keep-alive from node 2 for a ZooKeeper session.
fn keep_alive(session: u64, time: Nanos, last_index: Index) -> ApplyIn {
    ApplyIn::KeepAlives(KeepAlives {
        from: NodeId(2),
        time,
        last_index,
        ids: vec![(Tree::ID.0, session)],
    })
}

impl Harness {
    fn new() -> Harness {
        Harness::for_node(NodeId(1))
    }

    /// Creates the apply stage of `node`. Commands always originate from node 1.
    fn for_node(node: NodeId) -> Harness {
        let (to_apply, from_order) = channel(16);
        let (to_order, order_rx) = channel(16);
        let (reads, edge_in) = channel(16);
        let (edge_out, edge_rx) = channel(64);
        let (requests, from_checkpoint) = channel(16);
        let (to_checkpoint, events) = channel(64);
        let channels = ApplyChannels {
            order: (to_order, from_order),
            checkpoint: (to_checkpoint, from_checkpoint),
            edges: vec![(edge_out, edge_in)],
        };
        let apply = Apply::new(
            Machine::new(&quorate_all_protocols::realms()),
            node,
            BootCount(1),
            Base::default(),
            1024,
            channels,
        );
        Harness {
            apply,
            order: (to_apply, order_rx),
            edge: (reads, edge_rx),
            checkpoint: (requests, events),
            last_index: Index(0),
            next_sequence: 1,
        }
    }

    /// Commits one batch of tree commands, each given as (kind, session, payload).
    fn commit(&mut self, ticks: Nanos, commands: &[(u8, u64, Vec<u8>)]) {
        let mut builder = BatchBuilder::default();
        for &(kind, session, ref payload) in commands {
            self.push(&mut builder, Envelope { session, ..envelope(Tree::ID, kind) }, payload);
        }
        self.seal(1, builder, 0, ticks);
    }

    /// Adds a command with the next sequence number to a batch.
    fn push(&mut self, builder: &mut BatchBuilder, envelope: Envelope, payload: &[u8]) {
        let mut bytes = Vec::new();
        Envelope { sequence: self.next_sequence, ..envelope }.write(payload, &mut bytes);
        builder.push(&bytes, 1);
        self.next_sequence += 1;
    }

    /// Runs turns until all committed batches are applied. Returns the number of turns.
    fn apply_all(&mut self) -> usize {
        let mut turn_count = 0;
        while self.apply.applied() < self.last_index {
            self.apply.turn(Nanos(0));
            turn_count += 1;
        }
        turn_count
    }

    fn take_order_messages(&mut self) -> Vec<ApplyOut> {
        std::iter::from_fn(|| self.order.1.try_recv()).collect()
    }

    fn session_deadlines(&self) -> Vec<(u64, u64)> {
        self.apply.machine().realm::<Tree>().session_deadlines().collect()
    }

    /// Commits one batch that writes these keys in the kv realm.
    fn put(&mut self, keys: impl Iterator<Item = u64>) {
        let mut builder = BatchBuilder::default();
        for key in keys {
            let put =
                Put { key: key.to_be_bytes().to_vec(), value: vec![7; 100], ..Put::default() };
            self.push(
                &mut builder,
                envelope(Kv::ID, WRITE),
                &Write { ops: vec![Op::Put(put)] }.encode(),
            );
        }
        self.seal(1, builder, 0, Nanos(0));
    }

    /// Makes this node the leader and commits the first batch of its epoch.
    fn become_leader(&mut self) {
        self.order.0.send(ApplyIn::Leading(Some(Epoch(1))));
        self.seal(1, BatchBuilder::default(), flag::EPOCH_START, Nanos(0));
    }

    fn seal(&mut self, epoch: u64, builder: BatchBuilder, flags: u16, ticks: Nanos) {
        self.last_index = self.last_index.next();
        let batch = builder.seal(
            ClusterId(1),
            Epoch(epoch),
            self.last_index,
            Chain::default(),
            flags,
            7,
            ticks,
        );
        self.order.0.send(ApplyIn::Committed(vec![batch]));
    }

    fn open_session(&mut self, ticks: Nanos) -> u64 {
        // Apply the command to a scratch state machine to learn the session id.
        let envelope =
            Envelope { sequence: self.next_sequence, ..envelope(Tree::ID, kind::OPEN_SESSION) };
        let payload = 10_000i32.to_be_bytes();
        let mut effects = Effects::new(true);
        let ctx = ApplyContext { index: Index(1), wall_ms: 7, ticks, ..ApplyContext::default() };
        let outcome = Machine::new(&quorate_all_protocols::realms())
            .apply(
                &ctx,
                &Command { envelope, payload: &payload },
                true,
                &mut effects,
                &Meter::unlimited(),
            )
            .unwrap();
        assert_eq!(outcome, quorate_api::ApplyResult::Done);
        self.commit(ticks, &[(kind::OPEN_SESSION, 0, payload.to_vec())]);
        u64::from_be_bytes(effects.reply[12..20].try_into().unwrap())
    }

    /// Sends one read of /x for each element of `after`. The element is the sequence number of the
    /// write that the read waits for.
    fn read(&mut self, after: &[u64]) {
        let mut reads = Reads::default();
        let query = query(op::GET_DATA, false);
        for &after_sequence in after {
            reads.push(ReadItem { tag: after_sequence, after_sequence, ..tree_read() }, &query);
        }
        self.edge.0.send(reads);
    }

    /// Describes the messages to the edge: each outcome's sequence number, and each read's awaited
    /// write and result.
    fn take_edge_messages(&mut self) -> Vec<String> {
        let mut messages = Vec::new();
        while let Some(message) = self.edge.1.try_recv() {
            match message {
                EdgeOut::Outcomes(outcomes) => messages.extend(describe_outcomes(&outcomes)),
                EdgeOut::ReadResponses(responses) => messages.extend(describe_reads(&responses)),
                other => panic!("{other:?}"),
            }
        }
        messages
    }
}

fn describe_outcomes(message: &Outcomes) -> Vec<String> {
    let reads = describe_reads(&message.responses);
    let mut lines = Vec::new();
    let mut start = Section::default();

    for end in (0..).map_while(|position| message.section(position)) {
        let writes = &message.items[start.outcomes..end.outcomes];
        lines.extend(writes.iter().map(|(sequence, _)| format!("write {sequence}")));
        lines.extend_from_slice(&reads[start.responses..end.responses]);
        start = end;
    }
    lines
}

fn describe_reads(responses: &ReadResponses) -> Vec<String> {
    let mut start = 0;
    let describe = |&(after, end): &(u64, u32)| {
        let response = &responses.bytes[std::mem::replace(&mut start, end as usize)..end as usize];
        let data = response.get(16..17).map_or("nothing".into(), String::from_utf8_lossy);
        format!("read after {after}: {data}")
    };
    responses.items.iter().map(describe).collect()
}

fn tree_read() -> ReadItem {
    ReadItem { realm: Tree::ID, ..ReadItem::default() }
}

/// Encodes a query of /x.
fn query(opcode: i32, sets_watch: bool) -> Vec<u8> {
    let mut record = Vec::new();
    let mut query = Vec::new();
    record.put_bytes(b"/x");
    record.put_bool(sets_watch);
    Query { session: 1, ids: AuthIdSet::default().bytes(), opcode, record: &record }
        .write(&mut query);
    query
}

/// The command that creates the znode at `path`, in the form that `Harness::commit` takes.
fn create(session: u64, path: &str, data: &[u8]) -> (u8, u64, Vec<u8>) {
    let mut payload = AuthIdSet::default().bytes().to_vec();
    payload.put_bytes(path.as_bytes());
    payload.put_bytes(data);
    payload.extend_from_slice(acl::OPEN);
    payload.put_i32(0);
    (op::CREATE as u8, session, payload)
}

/// The command that sets the data of /x.
fn set(session: u64, data: &[u8]) -> (u8, u64, Vec<u8>) {
    let mut payload = AuthIdSet::default().bytes().to_vec();
    payload.put_bytes(b"/x");
    payload.put_bytes(data);
    payload.put_i32(-1);
    (op::SET_DATA as u8, session, payload)
}

#[test]
fn reads_are_answered_between_the_writes_of_a_batch() {
    let mut harness = Harness::new();
    let session = harness.open_session(seconds(1));
    harness.apply.turn(Nanos(0));
    assert_eq!(harness.take_edge_messages(), ["write 1"]);
    // The edge sends reads first, so they are in the channel before the writes commit.
    harness.read(&[0, 2, 3, 4]);
    harness
        .commit(seconds(1), &[create(session, "/x", b"a"), set(session, b"b"), set(session, b"c")]);
    harness.read(&[0, 4]);
    harness.apply.turn(Nanos(0));
    let expected = [
        "read after 0: nothing",
        "read after 0: nothing",
        "write 2",
        "read after 2: a",
        "write 3",
        "read after 3: b",
        "write 4",
        "read after 4: c",
        "read after 4: c",
    ];
    assert_eq!(harness.take_edge_messages(), expected);
}

#[test]
fn a_write_overtakes_many_reads_unless_it_follows_one_of_its_connection() {
    const READ_COUNT: usize = 50;

    for follows_read in [false, true] {
        let mut harness = Harness::new();
        let barrier = Arc::new(ReadBarrier::default());
        harness.apply.set_read_barriers(vec![barrier.clone()]);
        harness.apply.set_read_budget(1);
        let session = harness.open_session(seconds(1));
        harness.apply_all();
        harness.take_edge_messages();

        harness.read(&[0; READ_COUNT]);
        barrier.set(if follows_read { harness.next_sequence } else { 0 });
        harness.commit(seconds(1), &[create(session, "/x", b"a")]);
        harness.apply_all();
        let mut messages = harness.take_edge_messages();
        let position = messages.iter().position(|message| message == "write 2").unwrap();
        assert_eq!(position == READ_COUNT, follows_read);

        (0..READ_COUNT).for_each(|_| _ = harness.apply.turn(Nanos(0)));
        messages.extend(harness.take_edge_messages());
        assert_eq!(messages.len(), READ_COUNT + 1);
    }
}

#[test]
fn steady_reads_leave_room_in_the_edge_channel_for_a_write() {
    let mut harness = Harness::new();
    let session = harness.open_session(seconds(1));
    harness.apply_all();
    harness.take_edge_messages();

    for _ in 0..63 {
        harness.read(&[0]);
        harness.apply.turn(Nanos(0));
    }

    harness.commit(seconds(1), &[create(session, "/x", b"a")]);
    for _ in 0..10 {
        assert!(harness.edge.1.try_recv().is_some());
        harness.read(&[0]);
        harness.apply.turn(Nanos(0));
    }
    assert_eq!(harness.apply.applied(), harness.last_index);
}

/// Checks that a member that has just started serves no reads from a partially replayed log.
#[test]
fn local_reads_wait_for_the_known_commit_index() {
    let mut harness = Harness::new();
    harness.apply.set_min_read_index(Index(3));
    harness.read(&[0]);
    harness.apply.turn(Nanos(0));
    let session = harness.open_session(seconds(1));
    harness.commit(seconds(1), &[create(session, "/x", b"a")]);
    harness.apply.turn(Nanos(0));
    assert_eq!(harness.take_edge_messages(), ["write 1", "write 2"], "two of three batches");
    harness.commit(seconds(1), &[set(session, b"b")]);
    harness.commit(seconds(1), &[set(session, b"c")]);
    assert!(harness.apply.turn(Nanos(0)).has_more_work, "the read can be answered now");
    harness.apply.turn(Nanos(0));
    assert_eq!(
        harness.take_edge_messages(),
        ["write 3", "read after 0: b", "write 4"],
        "it sees no later write"
    );
}

/// Commits a batch that creates /x with `data`, and then 100 other znodes. A read of /x follows each
/// write. Returns the messages that the edge must get.
fn pipeline_reads_and_writes(harness: &mut Harness, data: &[u8]) -> Vec<String> {
    let session = harness.open_session(seconds(1));
    harness.apply_all();
    harness.take_edge_messages();

    let mut commands = vec![create(session, "/x", data)];
    commands.extend((0..100).map(|number| create(session, &format!("/{number}"), b"")));
    harness.commit(seconds(1), &commands);
    harness.read(&Vec::from_iter(2..=102));
    (2..=102).flat_map(|n| [format!("write {n}"), format!("read after {n}: a")]).collect()
}

#[test]
fn the_reads_within_a_batch_share_one_message_with_its_outcomes() {
    let mut harness = Harness::new();
    let expected = pipeline_reads_and_writes(&mut harness, b"a");
    harness.apply.turn(Nanos(0));

    assert_eq!(harness.edge.1.len(), 1);
    assert_eq!(harness.take_edge_messages(), expected);
}

#[test]
fn batch_pauses_when_the_edge_channel_is_full() {
    let mut harness = Harness::new();
    let expected = pipeline_reads_and_writes(&mut harness, &[b'a'; 140_000]);
    for _ in 0..200 {
        let deadline = harness.apply.turn(Nanos(0)).deadline;
        assert!(deadline < Nanos::from_millis(1), "the stage must poll a full channel");
    }

    let mut messages = Vec::new();
    for _ in 0..200 {
        messages.extend(harness.take_edge_messages());
        harness.apply.turn(Nanos(0));
    }
    assert_eq!(harness.apply.turn(Nanos(0)).deadline, Nanos::MAX);
    assert_eq!(messages, expected);
}

/// A follower may apply the opening of a session before the leader does. The leader must then defer
/// a keep-alive for that session.
#[test]
fn keep_alives_wait_until_their_session_is_applied() {
    let mut harness = Harness::new();
    let from = NodeId(2);
    harness.become_leader();
    let session = harness.open_session(seconds(1));
    harness.order.0.send(clock(5));
    harness.order.0.send(keep_alive(session, seconds(5), harness.last_index));
    let take_unknown_sessions = |harness: &mut Harness| {
        let as_expiry = |message| {
            if let ApplyOut::Expired { to, ids } = message { Some((to, ids)) } else { None }
        };
        harness.take_order_messages().into_iter().filter_map(as_expiry).collect::<Vec<_>>()
    };
    harness.apply.turn(Nanos(0));
    assert_eq!(take_unknown_sessions(&mut harness), []);
    assert_eq!(
        harness.session_deadlines(),
        [(session, 15_000)],
        "the timeout restarts at the keep-alive"
    );
    // Once all batches are applied, an unknown session is reported as expired.
    harness.order.0.send(keep_alive(session + 1, seconds(5), harness.last_index));
    harness.apply.turn(Nanos(0));
    assert_eq!(take_unknown_sessions(&mut harness), [(from, vec![(Tree::ID.0, session + 1)])]);
}

/// The leader applies the opening of a session only after its timeout has passed, and has more
/// batches to apply.
#[test]
fn a_deferred_keep_alive_counts_before_its_session_can_expire() {
    let mut harness = Harness::new();
    harness.become_leader();
    harness.apply_all();
    let session = harness.open_session(seconds(1));
    harness.put(0..3 * COMMANDS_PER_TURN as u64);
    harness.order.0.send(clock(12));
    harness.order.0.send(keep_alive(session, seconds(9), harness.last_index));
    harness.apply_all();
    assert!(
        !harness
            .take_order_messages()
            .iter()
            .any(|message| matches!(message, ApplyOut::TimerCommands { .. }))
    );
}

/// The order stage may have committed batches that it has not passed on yet, for example while it
/// reads them from the disk.
#[test]
fn an_unknown_session_is_not_reported_while_the_log_may_still_open_it() {
    let mut harness = Harness::new();
    harness.become_leader();
    harness.order.0.send(keep_alive(7, seconds(1), harness.last_index.next()));
    for is_expired in [false, true] {
        harness.apply_all();
        let messages = harness.take_order_messages();
        assert_eq!(
            messages.iter().any(|message| matches!(message, ApplyOut::Expired { .. })),
            is_expired
        );
        harness.put(0..1);
    }
}

/// A new leader may not have applied all committed batches yet, for example after a restart of the
/// whole cluster. Checks that it measures session timeouts from the first batch of its epoch, and
/// neither from the time of its stale state nor with its clock from an earlier epoch.
#[test]
fn session_timeouts_restart_at_the_first_batch_of_an_epoch() {
    let mut harness = Harness::new();
    harness.order.0.send(ApplyIn::Leading(Some(Epoch(2))));
    harness.order.0.send(clock(100));
    let session = harness.open_session(seconds(1));
    harness.seal(1, BatchBuilder::default(), flag::EPOCH_START, seconds(60));
    harness.apply.turn(Nanos(0));
    harness.seal(2, BatchBuilder::default(), flag::EPOCH_START, seconds(100));
    harness.apply.turn(Nanos(0));
    assert_eq!(harness.session_deadlines(), [(session, 110_000)]);
    harness.order.0.send(clock(500));
    harness.order.0.send(ApplyIn::Leading(None));
    harness.order.0.send(ApplyIn::Leading(Some(Epoch(4))));
    harness.seal(4, BatchBuilder::default(), flag::EPOCH_START, seconds(101));
    harness.apply.turn(Nanos(0));
    assert_eq!(harness.session_deadlines(), [(session, 111_000)]);
    let is_expiry = |message: &ApplyOut| matches!(message, ApplyOut::TimerCommands { .. });
    assert!(!harness.take_order_messages().iter().any(is_expiry), "no session was due to expire");
}

/// Checks that a timeout is measured from the arrival of the keep-alive. Measuring from the
/// leader's last clock reading, which is taken every 10 ms, would expire the session up to 10 ms
/// early.
#[test]
fn session_timeout_restarts_when_a_keep_alive_arrives() {
    let mut harness = Harness::new();
    harness.become_leader();
    let session = harness.open_session(seconds(1));
    harness.order.0.send(clock(5));
    harness.order.0.send(keep_alive(session, Nanos(5_009_000_000), harness.last_index));
    harness.apply.turn(Nanos(0));
    assert_eq!(harness.session_deadlines(), [(session, 15_009)]);
}

/// The order stage runs before the apply stage in each round. Checks that the apply stage requests
/// another round after it has sent an urgent message, which would otherwise stay in the channel
/// until a heartbeat wakes the loop.
#[test]
fn message_to_the_order_stage_requests_another_turn() {
    let mut harness = Harness::new();
    assert!(!harness.apply.turn(Nanos(0)).has_more_work);
    harness.checkpoint.0.send(StateRequest::Pause(Base::default()));
    assert!(harness.apply.turn(Nanos(0)).has_more_work);
    assert!(matches!(
        harness.order.1.try_recv(),
        Some(ApplyOut::Loaded { is_replaced: false, .. })
    ));
    assert!(!harness.apply.turn(Nanos(0)).has_more_work);
}

/// Applies a write that takes several turns in an exactly-once session. Checks that the node whose
/// client waits for the reply reaches the same state as another node.
#[test]
fn a_long_command_gives_the_same_state_with_or_without_a_waiter() {
    let digests = [NodeId(1), NodeId(2)].map(|node| {
        let mut harness = Harness::for_node(node);
        let ops = (0..2000u64)
            .map(|key| Op::Put(Put { key: key.to_be_bytes().to_vec(), ..Put::default() }));
        let commands = [
            (
                RealmId::CORE,
                core::OPEN_SESSION,
                0,
                OpenSession { window: 4, ttl_ms: 10_000 }.encode().to_vec(),
            ),
            (Kv::ID, WRITE, 1, Write { ops: ops.collect() }.encode()),
        ];
        for (realm, kind, session, payload) in commands {
            let mut builder = BatchBuilder::default();
            harness.push(
                &mut builder,
                Envelope { session, request: session, ..envelope(realm, kind) },
                &payload,
            );
            harness.seal(1, builder, 0, Nanos(0));
        }
        assert!(harness.apply_all() > 1, "the command must take several turns");
        assert_eq!(harness.apply.machine().realm::<Kv>().revision(), 2001);
        harness.apply.digest().expect("no batch is partly applied")
    });
    assert_eq!(digests[0], digests[1]);
}

/// Checks that the replicas compare their digests after the first command of a node that has just
/// started. This is the equivalent of etcd's `InitialCorruptCheck`.
#[test]
fn first_command_after_boot_triggers_a_digest_check() {
    let mut harness = Harness::for_node(NodeId(2));
    (0..3).for_each(|key| harness.put(key..=key));
    harness.apply_all();
    let messages = harness.take_order_messages().into_iter();
    let digest_indexes = messages.filter_map(|out| {
        if let ApplyOut::Digest { index, .. } = out { Some(index) } else { None }
    });
    assert_eq!(digest_indexes.collect::<Vec<_>>(), [Index(1)]);
}

/// Checks that listing a znode with many children delays a write by at most a few turns, because
/// the listing is handed to the edge.
#[test]
fn no_write_waits_for_a_long_listing() {
    let mut harness = Harness::new();
    harness.apply.set_read_budget(10);
    let session = harness.open_session(seconds(1));
    let create = |path: &str| create(session, path, b"");
    let mut commands = vec![create("/x")];
    commands.extend((0..200).map(|n| create(&format!("/x/{n:03}"))));
    harness.commit(seconds(1), &commands);
    harness.apply_all();
    harness.take_edge_messages();

    let mut edge_messages = Vec::new();
    for index in 0..100 {
        let mut reads = Reads::default();
        reads.push(tree_read(), &query(op::GET_CHILDREN, true));
        harness.edge.0.send(reads);
        harness.commit(seconds(1), &[create(&format!("/x/more{index}"))]);
        assert!(harness.apply_all() <= 3, "with {index} read views");
        edge_messages.extend(std::iter::from_fn(|| harness.edge.1.try_recv()));
        harness.take_order_messages();
    }
    let EdgeOut::ReadResponses(responses) = &edge_messages[0] else {
        panic!("the read came first")
    };
    let progress = &mut tree::ReadProgress::default();
    let reply = &mut Vec::new();
    let mut turn_count = 1;
    let view = responses.view(0).unwrap().downcast::<tree::ReadView>().unwrap();
    while view.read_step(&responses.bytes, progress, reply, &Meter::unlimited())
        == Progress::Pending
    {
        turn_count += 1;
    }
    assert!(turn_count > 10 && reply[12..16] == 200i32.to_be_bytes(), "{turn_count} turns");
}

/// Checks that only a long replay ends with a checkpoint. Without that checkpoint, a node that
/// crashes often would replay the same log at each startup.
#[test]
fn a_long_replay_ends_with_a_checkpoint() {
    for (threshold, expected) in [(10_000, Some(Index(2))), (1 << 20, None)] {
        let mut harness = Harness::new();
        harness.apply.set_replay_target(Index(2), threshold);
        (0..2).for_each(|index| harness.put(index * 100..index * 100 + 100));
        harness.apply.turn(Nanos(1));
        let request =
            std::iter::from_fn(|| harness.checkpoint.1.try_recv()).find_map(|event| match event {
                StateEvent::CheckpointRequested { index } => Some(index),
                _ => None,
            });
        assert_eq!((harness.apply.applied(), request), (Index(2), expected));
    }
}

#[test]
fn only_old_views_are_revoked_and_only_when_memory_is_low() {
    let mut harness = Harness::new();
    let [old_view, new_view] = [(); 2].map(|()| {
        harness.put(0..800);
        harness.apply_all();
        harness.take_edge_messages();
        let items = vec![ReadItem { realm: Kv::ID, end: 1, ..ReadItem::default() }];
        harness.edge.0.send(Reads {
            edge_id: 0,
            wants_views: false,
            items,
            queries: vec![quorate_kv::ops::READ_VIEW],
        });
        harness.apply.turn(Nanos(0));
        let Some(EdgeOut::ReadResponses(responses)) = harness.edge.1.try_recv() else {
            panic!("no answer")
        };
        responses.view(0).unwrap().downcast::<kv::ReadView>().unwrap()
    });
    harness.apply.set_memory(1 << 20, || 1 << 20);
    harness.apply.turn(seconds(1));
    assert!(harness.edge.1.is_empty());
    harness.apply.set_memory(1 << 20, || 2 << 20);
    harness.apply.turn(seconds(2));
    let Some(EdgeOut::Revoked(revoked)) = harness.edge.1.try_recv() else {
        panic!("nothing is revoked")
    };
    assert!(revoked.contains(&old_view) && !revoked.contains(&new_view));
}

/// Checks that a restarted node assumes that authentication is on until it has recovered its users.
/// Otherwise it would accept writes from anonymous clients into the log.
#[test]
fn authentication_counts_as_enabled_until_the_state_is_recovered() {
    let mut harness = Harness::new();
    harness.apply.set_min_read_index(Index(1));
    harness.apply.turn(Nanos(0));
    assert!(harness.apply.cluster_view().is_auth_enabled());
    harness.put(0..1);
    harness.apply.turn(Nanos(0));
    assert!(!harness.apply.cluster_view().is_auth_enabled());
}

/// Runs a turn, and returns the view that it has opened.
fn next_view(harness: &mut Harness) -> Option<quorate_pipeline::gate::ViewHandle> {
    harness.edge.0.send(Reads { wants_views: true, ..Reads::default() });
    harness.apply.turn(Nanos(0));
    let mut messages = std::iter::from_fn(|| harness.edge.1.try_recv());
    messages.find_map(|message| if let EdgeOut::View(view) = message { Some(view) } else { None })
}

#[test]
fn no_view_opens_within_a_batch() {
    let mut harness = Harness::new();
    harness.put(0..COMMANDS_PER_TURN as u64 + 1);
    assert!(next_view(&mut harness).is_none());
    assert_eq!(next_view(&mut harness).unwrap().index, Index(1));
}

#[test]
fn replacing_the_state_closes_the_views() {
    let mut harness = Harness::new();
    let view = next_view(&mut harness).unwrap();
    assert!(
        next_view(&mut harness).is_none() && view.acquire().is_some(),
        "an idle turn keeps the view open"
    );
    harness.checkpoint.0.send(StateRequest::Replace(None));
    harness.apply.execute_checkpoint_requests();
    assert!(view.acquire().is_none());
}
