//! Tests the stage with a network that only records calls, and lanes whose other ends the test holds.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use quorate_base::ports::Ended;
use quorate_base::{BootCount, Index, NodeId};
use quorate_doors::native::{
    self,
    wire::{self, Ask, Front, Hello, Say},
};
use quorate_doors::{Write, zk};
use quorate_realms::kv::ops::{Op, Put, Query, Range};
use quorate_state::Command;

use super::rig::{Rig, conn as at};
use super::*;

/// The rig, and output that clients have received but the test has not read.
struct World {
    rig: Rig,
    heard: BTreeMap<u32, Vec<u8>>,
}

impl Deref for World {
    type Target = Rig;
    fn deref(&self) -> &Rig {
        &self.rig
    }
}

impl DerefMut for World {
    fn deref_mut(&mut self) -> &mut Rig {
        &mut self.rig
    }
}

impl World {
    fn new(bounds: Bounds, limits: Limits) -> World {
        let origin = Origin::new(NodeId(1), 2, BootCount(7));
        let doors = Doors { native: Some(native::Native::default()), ..Doors::default() };
        World { rig: Rig::new(origin, bounds, limits, doors, 4), heard: BTreeMap::new() }
    }

    fn connect(&mut self, slot: u32) {
        self.rig.connect(at(slot), native::LISTENER);
    }

    /// Connects a client and completes its handshake.
    fn client(&mut self, slot: u32) {
        self.connect(slot);
        self.bytes(slot, &frame(Ask::Hello, 0, &Hello::default().encode()));
        self.turn();
        self.deliver();
        self.heard.clear();
        self.net.sends = 0;
    }

    /// The network sends all output.
    fn deliver(&mut self) {
        for (slot, bytes) in self.rig.deliver_all() {
            self.heard.entry(slot).or_default().extend_from_slice(&bytes);
        }
    }

    fn frames(&mut self, slot: u32) -> Vec<(u8, u64, Vec<u8>)> {
        self.deliver();
        let bytes = self.heard.remove(&slot).unwrap_or_default();
        let mut rest = &bytes[..];
        let mut frames = Vec::new();
        while let Ok(Front::Frame(head, body)) = wire::take_frame(&mut rest, u32::MAX) {
            frames.push((head.kind, head.request, body.to_vec()));
        }
        assert!(rest.is_empty());
        frames
    }

    /// Connections, writes in progress, their bytes, reads in progress, connections that wait for permits.
    fn gauges(&self) -> (u64, u64, u64, u64, u64) {
        let c = self.edge.counters();
        let [writes, bytes, reads] = [&c.writes_pending, &c.write_bytes_pending, &c.reads_pending];
        (c.connections.read(), writes.read(), bytes.read(), reads.read(), c.parked_now.read())
    }

    fn intake(&mut self) -> Option<Intake> {
        match self.order.take() {
            Some(EdgeIn::Intake(intake)) => Some(intake),
            None => None,
            other => panic!("expected an intake, got {other:?}"),
        }
    }

    /// The log reports outcomes for these sequences.
    fn outcomes(&mut self, items: &[(u64, &[u8])]) {
        let mut outcomes = Outcomes { index: Index(5), ..Outcomes::default() };
        for (sequence, reply) in items {
            outcomes.replies.extend_from_slice(reply);
            outcomes.items.push((*sequence, outcomes.replies.len() as u32));
        }
        self.from_apply.send(EdgeOut::Outcomes(outcomes));
    }
}

fn frame(ask: Ask, request: u64, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    wire::put_frame(&mut out, ask as u8, request, body);
    out
}

/// A write of this value.
fn put(value: &[u8]) -> Vec<u8> {
    Op::Put(Put { key: b"k".to_vec(), value: value.to_vec(), ..Put::default() }).encode()
}

fn get(key: &[u8]) -> Vec<u8> {
    Query::Range(Range { key: key.to_vec(), ..Range::default() }).encode()
}

fn payloads(intake: &Intake) -> Vec<Vec<u8>> {
    Command::all(&intake.commands).map(|c| c.payload.to_vec()).collect()
}

#[test]
fn each_loss_of_the_leader_is_counted_once() {
    let mut world = World::new(Bounds::default(), Limits::default());
    for serving in [false, true, true, false, false, true, false] {
        world.from_order.send(EdgeOut::Serving(serving));
        world.turn();
    }
    assert_eq!(world.edge.counters().leaderless.read(), 2);
}

#[test]
fn a_turns_writes_are_one_parcel_and_its_replies_one_send() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.client(0);
    w.client(1);
    for n in 0..3 {
        w.bytes(0, &frame(Ask::Write, 10 + n, &put(&[n as u8; 20])));
    }
    w.bytes(1, &frame(Ask::Write, 99, &put(b"x")));
    w.turn();
    let intake = w.intake().unwrap();
    assert_eq!((intake.first, intake.count, intake.origin.lane()), (1, 4, 2));
    assert_eq!(payloads(&intake), [put(&[0; 20]), put(&[1; 20]), put(&[2; 20]), put(b"x")]);
    let sequences: Vec<u64> = Command::all(&intake.commands).map(|c| c.envelope.sequence).collect();
    assert_eq!(sequences, [1, 2, 3, 4]);
    assert!(w.intake().is_none());

    w.outcomes(&[(1, b"a"), (2, b"bb"), (3, b""), (4, b"d")]);
    w.turn();
    assert_eq!(w.net.sends, 2, "one per connection");
    let reply = Say::Reply as u8;
    assert_eq!(w.frames(0), [(reply, 10, b"a".to_vec()), (reply, 11, b"bb".to_vec()), (reply, 12, vec![])]);
    assert_eq!(w.frames(1), [(reply, 99, b"d".to_vec())]);
}

#[test]
fn frames_split_at_any_byte_are_reassembled() {
    let mut stream = Vec::new();
    for n in 0..20u64 {
        stream.extend(frame(Ask::Write, n, &put(&vec![n as u8; (n * 37 % 90) as usize])));
    }
    for step in [1, 2, 7, 15, 16, 17, 64, 333] {
        let mut w = World::new(Bounds::default(), Limits::default());
        w.client(0);
        stream.chunks(step).for_each(|piece| w.bytes(0, piece));
        w.turn();
        let got = payloads(&w.intake().unwrap());
        let want: Vec<Vec<u8>> = (0..20u64).map(|n| put(&vec![n as u8; (n * 37 % 90) as usize])).collect();
        assert_eq!(got, want, "in pieces of {step}");
    }
}

#[test]
fn without_permits_a_connection_waits_and_goes_on() {
    let mut w = World::new(Bounds { writes: 2, ..Bounds::default() }, Limits::default());
    w.client(0);
    w.client(1);
    let burst: Vec<u8> = (0..5).flat_map(|n| frame(Ask::Write, n, &put(b"x"))).collect();
    w.bytes(0, &burst);
    w.bytes(1, &frame(Ask::Write, 77, &put(b"y")));
    w.turn();
    assert_eq!(w.intake().unwrap().count, 2);
    assert_eq!(w.net.paused.get(&0), Some(&true));
    let bytes = 2 * quorate_state::command::size_of_command(put(b"x").len());
    assert_eq!(w.gauges(), (2, 2, bytes as u64, 0, 2));
    w.turn();
    assert!(w.intake().is_none(), "nothing enters without a permit");
    // Two permits come back: both go to the connection that waits longest, which then queues behind the other.
    w.outcomes(&[(1, b""), (2, b"")]);
    w.turn();
    assert_eq!(payloads(&w.intake().unwrap()), [put(b"x"), put(b"x")]);
    w.outcomes(&[(3, b""), (4, b"")]);
    w.turn();
    assert_eq!(payloads(&w.intake().unwrap()), [put(b"y"), put(b"x")]);
    assert_eq!(w.net.paused.get(&0), Some(&false), "all of its input is taken");
    assert_eq!(w.edge.counters().parked.read(), 3);
}

#[test]
fn outcomes_for_closed_connections_return_their_permits() {
    let mut w = World::new(Bounds { writes: 1, ..Bounds::default() }, Limits::default());
    w.client(0);
    w.bytes(0, &frame(Ask::Write, 1, &put(b"x")));
    w.turn();
    w.end(0, Ended::Closed);
    // The slot's next owner must not get the reply.
    w.rig.connect(ConnId { slot: 0, generation: 2 }, native::LISTENER);
    w.outcomes(&[(1, b"reply")]);
    w.turn();
    assert_eq!(w.gauges(), (1, 0, 0, 0, 0));
    assert_eq!(w.frames(0), []);
}

#[test]
fn a_write_without_an_outcome_has_an_unknown_result() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.client(0);
    (0..4).for_each(|n| w.bytes(0, &frame(Ask::Write, n, &put(b"x"))));
    w.turn();
    w.from_apply.send(EdgeOut::Unknown { below: 2 });
    // An outcome skips 2, another repeats 1; then the others follow.
    w.outcomes(&[(3, b"c")]);
    w.outcomes(&[(1, b"late"), (3, b"late"), (4, b"d")]);
    w.turn();
    let kinds: Vec<(u8, u64)> = w.frames(0).into_iter().map(|(kind, request, _)| (kind, request)).collect();
    let (reply, error) = (Say::Reply as u8, Say::Error as u8);
    assert_eq!(kinds, [(error, 0), (error, 1), (reply, 2), (reply, 3)]);
    assert_eq!(w.edge.counters().writes_unknown.read(), 2);
}

#[test]
fn local_reads_go_to_apply_and_linearizable_ones_to_order() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.client(0);
    w.bytes(0, &frame(Ask::ReadLocal, 1, &get(b"one")));
    w.bytes(0, &frame(Ask::Read, 2, &get(b"two")));
    w.bytes(0, &frame(Ask::ReadLocal, 3, &get(b"three")));
    w.turn();
    let local = w.apply.take().unwrap();
    assert_eq!(
        (local.lane, &local.queries[..], local.items.len()),
        (2, &[get(b"one"), get(b"three")].concat()[..], 2)
    );
    let Some(EdgeIn::Reads(linear)) = w.order.take() else { panic!("no reads for order") };
    assert_eq!(linear.queries, get(b"two"));
    let mut answers = Answers::default();
    for item in &local.items {
        answers.bytes.push(b'!');
        answers.items.push((item.tag, answers.bytes.len() as u32));
    }
    w.from_apply.send(EdgeOut::Answers(answers));
    w.from_order.send(EdgeOut::ReadsFailed(linear.items.iter().map(|item| item.tag).collect()));
    w.turn();
    let frames = w.frames(0);
    assert_eq!(frames[0].0, Say::Error as u8);
    assert_eq!(&frames[1..], [(Say::Reply as u8, 1, b"!".to_vec()), (Say::Reply as u8, 3, b"!".to_vec())]);
    assert_eq!(w.gauges(), (1, 0, 0, 0, 0));
}

#[test]
fn a_client_that_does_not_read_is_paused_and_then_disconnected() {
    let limits = Limits { out_high_bytes: 100, ..Limits::default() };
    let mut w = World::new(Bounds::default(), limits);
    w.edge.charge_to(Account::new(2000, 1).into(), 0);
    w.client(0);
    let ping = frame(Ask::Ping, 1, b"");
    w.bytes(0, &ping.repeat(20));
    assert_eq!(w.net.paused.get(&0), Some(&true), "320 bytes of replies wait");
    w.turn();
    w.deliver();
    w.turn();
    assert_eq!(w.net.paused.get(&0), Some(&false));
    assert_eq!(w.frames(0).len(), 20);
    // Now the network takes one send and no more, while answers keep coming.
    w.bytes(0, &frame(Ask::Write, 5, &put(b"x")).repeat(30));
    w.turn();
    for sequence in 1..=30 {
        w.outcomes(&[(sequence, &[0; 64])]);
        w.turn();
    }
    assert_eq!(w.net.closed, [0]);
    assert_eq!(w.edge.counters().cut_crowded.read(), 1);
    assert_eq!(w.gauges().0, 0);
}

/// Otherwise each reply would cost another turn.
#[test]
fn a_completed_send_wakes_the_edge_only_if_more_output_waits() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.client(0);
    w.bytes(0, &frame(Ask::Ping, 1, b""));
    w.turn();
    w.deliver();
    assert!(!w.edge.has_news());
    for request in [2, 3] {
        w.bytes(0, &frame(Ask::Ping, request, b""));
        w.turn();
    }
    assert!(!w.edge.has_news());
    w.deliver();
    assert!(w.edge.has_news(), "the second reply waits behind the first");
}

#[test]
fn a_stalled_send_is_cut() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.client(0);
    w.client(1);
    w.bytes(0, &frame(Ask::Ping, 1, b""));
    let deadline = w.turn().deadline;
    assert!(deadline < Nanos::MAX);
    w.now = deadline.plus(Limits::default().stall);
    w.turn();
    assert_eq!(w.net.closed, [0]);
    assert_eq!(w.edge.counters().cut_stalled.read(), 1);
}

#[test]
fn a_client_without_a_hello_is_disconnected_after_five_seconds() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.connect(0);
    w.client(1);
    let deadline = w.turn().deadline;
    assert_eq!(deadline, Nanos(1).plus(Nanos::from_millis(5_000)));
    w.now = deadline;
    w.turn();
    assert_eq!(w.net.closed, [0]);
    w.bytes(0, b"too late");
    assert_eq!(w.gauges().0, 1);
}

#[test]
fn the_final_message_is_sent_before_the_close() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.client(0);
    w.bytes(0, &frame(Ask::Ping, 1, b""));
    w.turn(); // The pong is being sent.
    w.bytes(0, &[0xff; 16]);
    w.turn();
    assert!(w.net.closed.is_empty(), "the error waits behind the pong");
    w.deliver();
    w.turn();
    assert_eq!(w.net.closed, [0]);
    let frames = w.frames(0);
    assert_eq!((frames[0].0, frames[1].0), (Say::Pong as u8, Say::Error as u8));
}

#[test]
fn a_full_lane_holds_the_turns_work_back() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.client(0);
    for n in 0..4 {
        w.bytes(0, &frame(Ask::Write, n, &put(b"x")));
        assert!(w.turn().deadline > Nanos::from_millis(1_000));
    }
    w.bytes(0, &frame(Ask::Write, 4, &put(b"y")));
    assert!(w.turn().deadline < Nanos::from_millis(1), "it looks again soon");
    w.bytes(0, &frame(Ask::Write, 5, &put(b"z")));
    (0..4).for_each(|_| assert_eq!(w.intake().unwrap().count, 1));
    w.turn();
    let intake = w.intake().unwrap();
    assert_eq!((intake.first, payloads(&intake)), (5, vec![put(b"y"), put(b"z")]));
}

#[test]
fn too_many_connections_are_turned_away() {
    let mut w = World::new(Bounds::default(), Limits { connections: 2, ..Limits::default() });
    (0..3).for_each(|slot| w.connect(slot));
    assert_eq!((w.net.closed.clone(), w.edge.counters().refused.read()), (vec![2], 1));
}

/// Regression: the door refuses a client while it accepts it. Such a connection once stayed open forever, without being served.
#[test]
fn a_connection_that_the_door_refuses_is_closed() {
    let mut w = World::new(Bounds::default(), Limits::default());
    let origin = Origin::new(NodeId(1), 2, BootCount(7));
    let config = zk::Config { per_address_max: 1, ..zk::Config::default() };
    w.edge.doors.zk = Some(zk::Zk::new(origin, config.into(), zk::Board::new(1).into()));
    for slot in 0..2 {
        w.rig.connect(at(slot), zk::PLAIN);
    }
    w.turn();
    assert_eq!(w.net.closed, [1]);
}

#[test]
fn idle_connections_own_no_buffers() {
    let mut w = World::new(Bounds::default(), Limits::default());
    (0..2000).for_each(|slot| w.client(slot));
    w.bytes(7, &frame(Ask::Write, 1, &put(b"x"))[..9]);
    assert_eq!(w.edge.connections.buffers(), 1, "one has half a frame");
    w.bytes(7, &frame(Ask::Write, 1, &put(b"x"))[9..]);
    w.turn();
    w.outcomes(&[(1, b"")]);
    w.turn();
    w.deliver();
    assert_eq!(w.edge.connections.buffers(), 0);
    let place = connections::Connections::connection_bytes();
    assert!(place <= 392, "a connection takes {place} bytes");
}

/// Operators must be able to list the most expensive of more connections than one turn visits, and to end one of them.
#[test]
fn operators_see_the_most_expensive_clients() {
    let mut w = World::new(Bounds::default(), Limits::default());
    (0..2_500).for_each(|slot| w.client(slot));
    for request in 1..=3 {
        w.bytes(1_700, &frame(Ask::Write, request, &put(b"x")));
    }
    w.bytes(2_400, &frame(Ask::Write, 1, &put(b"x")));
    let roster = w.edge.roster();
    let list = |w: &mut World| {
        w.now = w.now.plus(Nanos::from_millis(1_000));
        let asked = roster.ask(Cost::Requests);
        let mut turns = 0;
        loop {
            w.turn();
            turns += 1;
            if let Some(listed) = roster.take(asked) {
                return (turns, listed);
            }
        }
    };
    let (turns, listed) = list(&mut w);
    assert!(turns > 2 && listed.doors["native"] == 2_500 && listed.rows.len() < 2_500, "{turns} {listed:?}");
    let two: Vec<_> = listed.rows[..3].iter().map(|row| (row.conn, row.requests, row.door)).collect();
    assert_eq!(two[..2], [(at(1_700), 3, "native"), (at(2_400), 1, "native")]);
    assert_eq!((two[2].1, list(&mut w).1.rows[0].requests), (0, 0), "they have asked nothing since");

    roster.send(Errand::HangUp(at(1_700)));
    let revoke = Write { realm: RealmId::Kv, kind: 1, feature: 0, principal: 0, session: 0, request: 0 };
    roster.send(Errand::Write(revoke, b"payload".to_vec()));
    while w.order.take().is_some() {}
    w.turn();
    assert_eq!(w.net.closed, [1_700]);
    let Some(EdgeIn::Intake(intake)) = w.order.take() else { panic!("no command") };
    assert!(Command::all(&intake.commands).any(|command| command.payload == b"payload"));
}

/// Sends one client answers of this many bytes, all in one parcel.
fn answer_at_once(w: &mut World, slot: u32, answers: usize, bytes: usize) {
    (0..answers as u64).for_each(|n| w.bytes(slot, &frame(Ask::ReadLocal, n, &get(b"k"))));
    w.turn();
    let mut parcel = Answers::default();
    for item in w.apply.take().unwrap().items {
        parcel.bytes.resize(parcel.bytes.len() + bytes, 7);
        parcel.items.push((item.tag, parcel.bytes.len() as u32));
    }
    w.from_apply.send(EdgeOut::Answers(parcel));
}

/// A world on the first lane of an account that gives connections 12,000 bytes.
fn short_of_memory(lanes: usize) -> (World, Arc<Account>) {
    let (mut w, account) =
        (World::new(Bounds::default(), Limits::default()), Arc::new(Account::new(16_000, lanes)));
    w.edge.charge_to(account.clone(), 0);
    (w, account)
}

fn begin_request(w: &mut World, slot: u32, bytes: usize) {
    w.bytes(slot, &frame(Ask::Write, 1, &vec![0; 20_000])[..bytes]);
    w.turn();
}

#[test]
fn the_largest_connection_is_cut_when_memory_is_short() {
    let (mut w, account) = short_of_memory(1);
    (0..4).for_each(|slot| w.client(slot));
    for (slot, bytes) in [(0, 2_500), (1, 6_000), (2, 1_000), (3, 4_000)] {
        answer_at_once(&mut w, slot, 1, bytes);
        w.turn();
    }
    assert_eq!(w.net.closed, [1]);
    w.deliver();
    w.turn();
    assert_eq!(w.edge.counters().unsent_bytes.read(), 0);
    assert!(account.holders().all(|(_, bytes)| bytes == 0));
}

#[test]
fn many_small_connections_of_one_address_do_not_displace_another_client() {
    let (mut w, _) = short_of_memory(1);
    let (at, from) = (quorate_doors::native::LISTENER, ([10, 0, 0, 1], 9).into());
    w.rig.edge.on_net(
        Nanos(1),
        NetEvent::Accepted { conn: rig::conn(0), at, from, by: None },
        &mut w.rig.net,
    );
    begin_request(&mut w, 0, 5_000);
    for slot in 1..20 {
        w.client(slot);
        begin_request(&mut w, slot, 1_000);
    }
    assert!(w.net.closed.len() >= 12 && !w.net.closed.contains(&0), "{:?}", w.net.closed);
}

#[test]
fn a_lane_exceeds_its_share_only_until_another_needs_the_memory() {
    let (mut w, account) = short_of_memory(2);
    w.client(0);
    begin_request(&mut w, 0, 10_000);
    assert!(w.turn().deadline < w.now.plus(Nanos::from_millis(50)) && w.net.closed.is_empty());
    account.publish(1, quorate_doors::Usage { watches: 3_000, ..Default::default() }, 0, 0);
    w.turn();
    assert_eq!(w.net.closed, [0]);
}

#[test]
fn the_reads_of_a_closed_connection_are_abandoned_until_they_are_answered() {
    let mut w = World::new(Bounds::default(), Limits::default());
    (0..2).for_each(|slot| w.client(slot));
    for slot in 0..2 {
        w.bytes(slot, &frame(Ask::ReadLocal, 1, &get(b"k")).repeat(20));
    }
    w.rig.end(0, quorate_base::ports::Ended::Closed);
    w.turn();
    let (reads, abandoned) = (w.apply.take().unwrap(), w.edge.abandoned());
    let marks = || reads.items.iter().map(|item| abandoned.has(item.tag as u32)).collect::<Vec<_>>();
    assert_eq!(marks(), [[true; 20], [false; 20]].concat());
    w.rig.answer(&quorate_realms::Machine::new(), &reads);
    w.turn();
    assert_eq!(marks(), [false; 40]);
}

#[test]
fn a_turn_passes_on_a_bounded_amount() {
    let mut w = World::new(Bounds::default(), Limits::default());
    w.client(0);
    answer_at_once(&mut w, 0, 100, 100_000);
    let (mut turns, mut before) = (0, 0);
    let counters = w.edge.counters();
    while w.turn().again {
        let now = counters.unsent_bytes.read();
        assert!(now - before < 1_300_000, "{} bytes in one turn", now - before);
        (turns, before) = (turns + 1, now);
    }
    assert!(turns >= 8, "{turns} turns");
    let mut bytes = 0;
    while let Some(piece) = w.net.under_way.get(&0) {
        assert!(piece.len() < 200_000, "a send of {} bytes", piece.len());
        bytes += w.rig.deliver(0).len();
        w.turn();
    }
    assert_eq!(bytes, 100 * (100_000 + wire::HEAD));
}

#[test]
fn several_edges_and_the_budgets_share_one_limit() {
    let account = Arc::new(Account::new(64_000, 3));
    let total = || account.holders().map(|(_, bytes)| bytes).sum::<u64>();
    let mut edges = [0, 1, 2].map(|lane| {
        let mut w = World::new(Bounds::default(), Limits::default());
        w.edge.charge_to(account.clone(), lane);
        w
    });
    for (lane, clients) in [(0, 20), (1, 20), (2, 2)] {
        for slot in 0..clients {
            edges[lane].client(slot);
            begin_request(&mut edges[lane], slot, 4_000);
            edges.iter_mut().for_each(|w| _ = w.turn());
            assert!(total() <= 48_000, "{}", total());
        }
        assert!(total() >= 40_000, "busy edges use what the others leave");
    }
    let mut charge = account.forwarded.charge();
    assert!(charge.grow_to(15_000));
    edges.iter_mut().for_each(|w| _ = w.turn());
    assert!(total() <= 48_000 && edges[2].net.closed.is_empty());
    drop(charge);
    for w in &mut edges {
        (0..20).for_each(|slot| w.rig.end(slot, Ended::Closed));
        w.turn();
    }
    assert_eq!(total(), 0);
}
