//! Tests the stage between lanes whose other ends the test holds.

use quorate_base::{Chain, ClusterId, Epoch};
use quorate_journal::Builder;
use quorate_realms::kv::ops::{Op, Put, WRITE, Write};
use quorate_realms::tree::acl::{self, OwnIds};
use quorate_realms::tree::jute::Write as _;
use quorate_realms::tree::ops::{kind, op};
use quorate_realms::tree::read::Query;
use quorate_realms::{Flow, Mark, core};
use quorate_state::RealmId;

use super::*;
use crate::lane::lane;
use crate::parcel::ReadItem;

struct World {
    apply: Apply,
    order: (Tx<ApplyIn>, Rx<ApplyOut>),
    edge: (Tx<Reads>, Rx<EdgeOut>),
    last: Index,
    next: u64,
}

fn origin() -> Origin {
    Origin::new(NodeId(1), 0, BootCount(1))
}

fn seconds(count: u64) -> Nanos {
    Nanos::from_millis(count * 1000)
}

/// The cluster's time is `count` seconds when this machine's clock begins.
fn clock(count: u64) -> ApplyIn {
    ApplyIn::Clock { at: Nanos(0), ticks: seconds(count) }
}

impl World {
    fn new() -> World {
        World::of(NodeId(1))
    }

    /// The stage of this node; commands are always stamped by node 1.
    fn of(node: NodeId) -> World {
        let (to_apply, from_order) = lane(16);
        let (to_order, news) = lane(16);
        let (reads, edge_in) = lane(16);
        let (edge_out, heard) = lane(64);
        let lanes = ApplyLanes { order: (to_order, from_order), edges: vec![(edge_out, edge_in)] };
        let apply = Apply::new(Machine::new(), node, BootCount(1), Base::default(), 1024, lanes);
        World { apply, order: (to_apply, news), edge: (reads, heard), last: Index(0), next: 1 }
    }

    /// One batch with commands of the lane: (kind, session, payload).
    fn decide(&mut self, ticks: Nanos, commands: &[(u8, u64, Vec<u8>)]) {
        let mut bytes = Vec::new();
        for &(kind, session, ref payload) in commands {
            let (realm, sequence) = (RealmId::Tree as u8, self.next);
            let origin = origin();
            Envelope { realm, kind, session, origin, sequence, ..Envelope::default() }
                .write(payload, &mut bytes);
            self.next += 1;
        }
        let mut builder = Builder::default();
        builder.push(&bytes, commands.len() as u32);
        self.seal(1, builder, 0, ticks);
    }

    /// One batch that writes these keys of the kv realm.
    fn put(&mut self, keys: impl Iterator<Item = u64>) {
        let mut builder = Builder::default();
        for key in keys {
            let put = Put { key: key.to_be_bytes().to_vec(), value: vec![7; 100], ..Put::default() };
            let (realm, kind, sequence) = (RealmId::Kv as u8, WRITE, self.next);
            let envelope = Envelope { realm, kind, origin: origin(), sequence, ..Envelope::default() };
            let mut bytes = Vec::new();
            envelope.write(&Write { ops: vec![Op::Put(put)] }.encode(), &mut bytes);
            builder.push(&bytes, 1);
            self.next += 1;
        }
        self.seal(1, builder, 0, Nanos(0));
    }

    /// This node leads: its epoch begins.
    fn lead(&mut self) {
        self.order.0.send(ApplyIn::Leading(Some(Epoch(1))));
        self.seal(1, Builder::default(), flag::OPEN, Nanos(0));
    }

    fn seal(&mut self, epoch: u64, builder: Builder, flags: u16, ticks: Nanos) {
        self.last = self.last.next();
        let batch = builder.seal(ClusterId(1), Epoch(epoch), self.last, Chain::default(), flags, 7, ticks);
        self.order.0.send(ApplyIn::Committed(vec![batch]));
    }

    fn open(&mut self, ticks: Nanos) -> u64 {
        // A second state shows which id the session gets.
        let mut twin = Machine::new();
        let envelope = Envelope {
            realm: RealmId::Tree as u8,
            kind: kind::OPEN_SESSION,
            origin: origin(),
            sequence: self.next,
            ..Envelope::default()
        };
        let payload = 10_000i32.to_be_bytes();
        let mut effects = Effects::of(true);
        let stamp = Stamp { index: Index(1), wall_ms: 7, ticks, ..Stamp::default() };
        let done = twin.apply(&stamp, &Command { envelope, payload: &payload }, true, &mut effects).unwrap();
        assert_eq!(done, Applied::Done);
        self.decide(ticks, &[(kind::OPEN_SESSION, 0, payload.to_vec())]);
        u64::from_be_bytes(effects.reply[12..20].try_into().unwrap())
    }

    /// Sends reads of /x. `after` has the write that each of them waits for.
    fn read(&mut self, after: &[u64]) {
        let mut reads = Reads::default();
        let mut record = Vec::new();
        record.put_bytes(b"/x");
        record.put_bool(false);
        for &after in after {
            let ids = OwnIds::default();
            Query { session: 1, ids: ids.bytes(), code: op::GET_DATA, record: &record }
                .write(&mut reads.queries);
            let end = reads.queries.len() as u32;
            reads.items.push(ReadItem {
                tag: after,
                realm: RealmId::Tree as u8,
                end,
                after,
                ..ReadItem::default()
            });
        }
        self.edge.0.send(reads);
    }

    /// Describes the messages to the edge: each outcome's sequence, and each answer's awaited write and result.
    fn told(&mut self) -> Vec<String> {
        let mut told = Vec::new();
        while let Some(parcel) = self.edge.1.take() {
            match parcel {
                EdgeOut::Outcomes(outcomes) => {
                    told.extend(outcomes.items.iter().map(|(sequence, _)| format!("write {sequence}")));
                }
                EdgeOut::Answers(answers) => {
                    let mut start = 0;
                    for &(after, end) in &answers.items {
                        let answer = &answers.bytes[start..end as usize];
                        start = end as usize;
                        let data = answer.get(16..17).map_or("nothing".into(), String::from_utf8_lossy);
                        told.push(format!("read after {after}: {data}"));
                    }
                }
                other => panic!("{other:?}"),
            }
        }
        told
    }
}

fn with_ids(record: Vec<u8>) -> Vec<u8> {
    [OwnIds::default().bytes(), &record].concat()
}

fn create(data: &[u8]) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(b"/x");
    record.put_bytes(data);
    record.extend_from_slice(acl::OPEN);
    record.put_i32(0);
    with_ids(record)
}

fn set(data: &[u8]) -> Vec<u8> {
    let mut record = Vec::new();
    record.put_bytes(b"/x");
    record.put_bytes(data);
    record.put_i32(-1);
    with_ids(record)
}

#[test]
fn reads_are_answered_between_the_writes_of_a_batch() {
    let mut world = World::new();
    let session = world.open(seconds(1));
    world.apply.turn(Nanos(0));
    assert_eq!(world.told(), ["write 1"]);
    // They are in the lane before the writes are decided, as the edge has sent them first.
    world.read(&[0, 2, 3, 4]);
    let (create_op, set_op) = (op::CREATE as u8, op::SET_DATA as u8);
    world.decide(
        seconds(1),
        &[(create_op, session, create(b"a")), (set_op, session, set(b"b")), (set_op, session, set(b"c"))],
    );
    world.read(&[0, 4]);
    world.apply.turn(Nanos(0));
    let wanted = [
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
    assert_eq!(world.told(), wanted);
}

/// Regression: a member that had just started once answered reads from a part of its log.
#[test]
fn local_reads_wait_for_the_known_commit_index() {
    let mut world = World::new();
    world.apply.open_at(Index(3));
    world.read(&[0]);
    world.apply.turn(Nanos(0));
    let session = world.open(seconds(1));
    world.decide(seconds(1), &[(op::CREATE as u8, session, create(b"a"))]);
    world.apply.turn(Nanos(0));
    assert_eq!(world.told(), ["write 1", "write 2"], "two of three batches");
    let set_op = op::SET_DATA as u8;
    world.decide(seconds(1), &[(set_op, session, set(b"b"))]);
    world.decide(seconds(1), &[(set_op, session, set(b"c"))]);
    assert!(world.apply.turn(Nanos(0)).again, "the read can be answered now");
    world.apply.turn(Nanos(0));
    assert_eq!(world.told(), ["write 3", "read after 0: b", "write 4"], "and shows nothing that came later");
}

#[test]
fn parts_of_a_batch_wait_for_room() {
    let mut world = World::new();
    let session = world.open(seconds(1));
    let mut commands = vec![(op::CREATE as u8, session, create(b"a"))];
    commands.extend((0..100).map(|_| (op::SET_DATA as u8, session, set(b"b"))));
    world.decide(seconds(1), &commands);
    let after: Vec<u64> = (2..=102).collect();
    world.read(&after);
    let mut told = Vec::new();
    for turn in 0..10 {
        let deadline = world.apply.turn(Nanos(0)).deadline;
        assert!(turn > 0 || deadline < Nanos::from_millis(1), "free room rings no bell");
        told.extend(world.told());
    }
    assert_eq!(world.apply.turn(Nanos(0)).deadline, Nanos::MAX);
    let mut wanted = vec!["write 1".to_owned(), "write 2".into(), "read after 2: a".into()];
    wanted.extend((3..=102).flat_map(|n| [format!("write {n}"), format!("read after {n}: b")]));
    assert_eq!(told, wanted);
}

/// A session's own node may know it before the leader has applied its opening: then the touch waits.
#[test]
fn touches_of_sessions_that_are_not_applied_yet_wait() {
    let mut world = World::new();
    let from = NodeId(2);
    world.lead();
    let session = world.open(seconds(1));
    world.order.0.send(clock(5));
    let touch = |session, at| ApplyIn::Touches { from, at, ids: vec![(RealmId::Tree as u8, session)] };
    world.order.0.send(touch(session, seconds(5)));
    let gone = |world: &mut World| {
        let mut gone = Vec::new();
        while let Some(parcel) = world.order.1.take() {
            if let ApplyOut::Gone { to, ids } = parcel {
                gone.push((to, ids));
            }
        }
        gone
    };
    world.apply.turn(Nanos(0));
    assert_eq!(gone(&mut world), []);
    let ends: Vec<_> = world.apply.machine().tree().session_ends().collect();
    assert_eq!(ends, [(session, 15_000)], "it counts from the touch on");
    // When all batches are applied, an unknown session is gone.
    world.order.0.send(touch(session + 1, seconds(5)));
    world.apply.turn(Nanos(0));
    assert_eq!(gone(&mut world), [(from, vec![(RealmId::Tree as u8, session + 1)])]);
}

/// Regression: after all nodes restart, or a leader dies with the first write after a pause, the next leader has not applied all
/// that was decided. It once counted from the time of its old state, and every session ended in the first second of its epoch. A
/// node that had led before even continued with its own old clock.
#[test]
fn leadership_counts_from_the_opening_batch() {
    let mut world = World::new();
    let ends = |world: &World| world.apply.machine().tree().session_ends().collect::<Vec<_>>();
    world.order.0.send(ApplyIn::Leading(Some(Epoch(2))));
    world.order.0.send(clock(100));
    let session = world.open(seconds(1));
    world.seal(1, Builder::default(), flag::OPEN, seconds(60));
    world.apply.turn(Nanos(0));
    world.seal(2, Builder::default(), flag::OPEN, seconds(100));
    world.apply.turn(Nanos(0));
    assert_eq!(ends(&world), [(session, 110_000)]);
    world.order.0.send(clock(500));
    world.order.0.send(ApplyIn::Leading(None));
    world.order.0.send(ApplyIn::Leading(Some(Epoch(4))));
    world.seal(4, Builder::default(), flag::OPEN, seconds(101));
    world.apply.turn(Nanos(0));
    assert_eq!(ends(&world), [(session, 111_000)]);
    let mut due = 0;
    while let Some(parcel) = world.order.1.take() {
        due += usize::from(matches!(parcel, ApplyOut::Due { .. }));
    }
    assert_eq!(due, 0, "no session was due to expire");
}

/// Regression: the clock is read every ten milliseconds. A sign of life once counted from the last reading, so its session ended
/// up to ten milliseconds early.
#[test]
fn a_touch_counts_from_its_arrival() {
    let mut world = World::new();
    world.lead();
    let session = world.open(seconds(1));
    world.order.0.send(clock(5));
    let ids = vec![(RealmId::Tree as u8, session)];
    world.order.0.send(ApplyIn::Touches { from: NodeId(1), at: Nanos(5_009_000_000), ids });
    world.apply.turn(Nanos(0));
    let ends: Vec<_> = world.apply.machine().tree().session_ends().collect();
    assert_eq!(ends, [(session, 15_009)]);
}

/// Regression: order runs before apply in a round, so apply's next read of a snapshot once stayed in the lane until a heartbeat
/// woke the loop. A restart with 2 GiB of state loaded one megabyte per 100 ms.
#[test]
fn output_for_order_requests_another_turn() {
    let mut world = World::new();
    assert!(!world.apply.turn(Nanos(0)).again);
    let base = Base { index: Index(5), ..Base::default() };
    world.order.0.send(ApplyIn::Load { base, length: 3 << 20, root: None, is_local: false });
    assert!(world.apply.turn(Nanos(0)).again, "it wants the first piece");
    assert!(matches!(world.order.1.take(), Some(ApplyOut::Store(_))));
    assert!(!world.apply.turn(Nanos(0)).again);
}

/// The first writes after a snapshot began copied thousands of pages in one turn of several milliseconds.
#[test]
fn a_turn_that_copies_snapshot_pages_applies_fewer_commands() {
    let mut world = World::new();
    let in_one_turn = |world: &mut World| {
        world.apply.turn(Nanos(0));
        while world.order.1.take().is_some() {}
        world.told().len()
    };
    for thousand in 0..30 {
        world.put((0..1000).map(|key| thousand * 1000 + key));
        while in_one_turn(&mut world) > 0 {}
    }
    let everywhere = |world: &mut World| world.put((0..2000).map(|key| key * 15));
    everywhere(&mut world);
    assert_eq!(in_one_turn(&mut world), COMMANDS_PER_TURN);
    while in_one_turn(&mut world) > 0 {}
    world.seal(1, Builder::default(), flag::SNAPSHOT, Nanos(0));
    everywhere(&mut world);
    let first = in_one_turn(&mut world);
    assert!((100..COMMANDS_PER_TURN / 2).contains(&first), "{first} commands");
}

/// A write of 600 puts in an exactly-once session took several turns, and only the node whose client waited kept the whole
/// result: its state differed from the others', and it was quarantined.
#[test]
fn a_long_command_gives_the_same_state_with_or_without_a_waiter() {
    let digests = [NodeId(1), NodeId(2)].map(|node| {
        let mut world = World::of(node);
        let ops = (0..600u64).map(|key| Op::Put(Put { key: key.to_be_bytes().to_vec(), ..Put::default() }));
        let commands = [
            (RealmId::Core, core::OPEN, 0, core::Open { window: 4, ttl_ms: 10_000 }.encode().to_vec()),
            (RealmId::Kv, WRITE, 1, Write { ops: ops.collect() }.encode()),
        ];
        for (realm, kind, session, payload) in commands {
            let (origin, sequence, request) = (origin(), world.next, session);
            let envelope = Envelope {
                realm: realm as u8,
                kind,
                session,
                request,
                origin,
                sequence,
                ..Envelope::default()
            };
            let (mut bytes, mut builder) = (Vec::new(), Builder::default());
            envelope.write(&payload, &mut bytes);
            builder.push(&bytes, 1);
            world.next += 1;
            world.seal(1, builder, 0, Nanos(0));
        }
        let mut turns = 0;
        while world.apply.applied() < world.last {
            world.apply.turn(Nanos(0));
            turns += 1;
        }
        assert!(turns > 1, "or it proves nothing");
        assert_eq!(world.apply.machine().kv().revision(), 601);
        world.apply.digest().expect("no batch is half-way in")
    });
    assert_eq!(digests[0], digests[1]);
}

/// This is what etcd's `InitialCorruptCheck` asks for.
#[test]
fn the_first_command_of_a_start_makes_the_replicas_compare_digests() {
    let mut world = World::of(NodeId(2));
    (0..3).for_each(|key| world.put(key..=key));
    while world.apply.applied() < world.last {
        world.apply.turn(Nanos(0));
    }
    let news = std::iter::from_fn(|| world.order.1.take());
    let compared =
        news.filter_map(|out| if let ApplyOut::Digest { index, .. } = out { Some(index) } else { None });
    assert_eq!(compared.collect::<Vec<_>>(), [Index(1)]);
}

/// Ten clients that listed large nodes, over and over, delayed others' writes by seconds.
#[test]
fn no_write_waits_for_a_long_listing() {
    let mut world = World::new();
    world.apply.set_read_visits(10);
    let session = world.open(seconds(1));
    let create = |path: &str| {
        let mut record = Vec::new();
        record.put_bytes(path.as_bytes());
        record.put_bytes(b"");
        record.extend_from_slice(acl::OPEN);
        record.put_i32(0);
        (op::CREATE as u8, session, with_ids(record))
    };
    let all = |world: &mut World| {
        let mut turns = 0;
        while world.apply.applied() < world.last {
            world.apply.turn(Nanos(0));
            turns += 1;
        }
        turns
    };
    let mut commands = vec![create("/x")];
    commands.extend((0..200).map(|n| create(&format!("/x/{n:03}"))));
    world.decide(seconds(1), &commands);
    all(&mut world);
    world.told();

    let (mut reads, mut record) = (Reads::default(), Vec::new());
    record.put_bytes(b"/x");
    record.put_bool(true);
    Query { session: 1, ids: OwnIds::default().bytes(), code: op::GET_CHILDREN, record: &record }
        .write(&mut reads.queries);
    let end = reads.queries.len() as u32;
    reads.items.push(ReadItem { tag: 5, realm: RealmId::Tree as u8, end, after: 0, ..ReadItem::default() });
    let mut held = Vec::new();
    for nth in 0..100 {
        world.edge.0.send(Reads { lane: 0, items: reads.items.clone(), queries: reads.queries.clone() });
        world.decide(seconds(1), &[create(&format!("/x/more{nth}"))]);
        assert!(all(&mut world) <= 3, "with {nth} pictures");
        held.extend(std::iter::from_fn(|| world.edge.1.take()));
        while world.order.1.take().is_some() {}
    }
    let EdgeOut::Answers(answers) = &held[0] else { panic!("the read came first") };
    let (mark, reply) = (&mut Mark::default(), &mut Vec::new());
    let mut turns = 1;
    while answers.trees[0].1.read_on(&answers.bytes, mark, reply) == Flow::Again {
        turns += 1;
    }
    assert!(turns > 10 && reply[12..16] == 200i32.to_be_bytes(), "{turns} turns");
}

/// A node that was killed every half minute replayed the same gigabytes of log at each start.
#[test]
fn a_long_replay_ends_with_a_snapshot() {
    for (much, worth_it) in [(10_000, true), (1 << 20, false)] {
        let mut world = World::new();
        world.apply.expect(Index(2), much);
        (0..2).for_each(|nth| world.put(nth * 100..nth * 100 + 100));
        assert!(world.apply.saving.is_none());
        world.apply.turn(Nanos(1));
        assert_eq!((world.apply.applied(), world.apply.saving.is_some()), (Index(2), worth_it));
    }
}

#[test]
fn a_snapshot_waits_for_a_start() {
    let mut world = World::new();
    world.apply.expect(Index(3), 0);
    world.seal(1, Builder::default(), flag::SNAPSHOT, Nanos(0));
    (0..2).for_each(|nth| world.put(nth * 1000..nth * 1000 + 1000));
    world.apply.turn(Nanos(1));
    assert!(world.apply.applied() < Index(3) && world.apply.saving.is_some());
    assert_eq!(world.apply.save_at(), Nanos::MAX);
    while world.apply.applied() < Index(3) {
        world.apply.turn(Nanos(1));
    }
    assert!(world.apply.save_at() < Nanos::MAX);
}

#[test]
fn only_old_pictures_are_revoked_and_only_when_memory_is_short() {
    let mut world = World::new();
    let [old, new] = [(); 2].map(|()| {
        world.put(0..800);
        world.apply.turn(Nanos(0));
        while world.apply.applied() < world.last {
            world.apply.turn(Nanos(0));
        }
        world.told();
        let items = vec![ReadItem { realm: RealmId::Kv as u8, end: 1, ..ReadItem::default() }];
        world.edge.0.send(Reads { lane: 0, items, queries: vec![quorate_realms::kv::ops::PICTURE] });
        world.apply.turn(Nanos(0));
        let Some(EdgeOut::Answers(mut answers)) = world.edge.1.take() else { panic!("no answer") };
        answers.pictures.remove(0).1
    });
    world.apply.setup.limits.memory = 1 << 20;
    world.apply.setup.limits.used = || 1 << 20;
    world.apply.turn(seconds(1));
    assert!(world.edge.1.is_empty());
    world.apply.setup.limits.used = || 2 << 20;
    world.apply.turn(seconds(2));
    let Some(EdgeOut::Revoked(revoked)) = world.edge.1.take() else { panic!("nothing is revoked") };
    assert!(revoked.contains(&old) && !revoked.contains(&new));
}
