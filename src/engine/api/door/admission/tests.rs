//! Tests of the order of grants, of the window and of the detection of contention. The simulator's
//! worlds `--overload` test the admission together with the doors.

use std::net::IpAddr;

use super::arrivals::Arrivals;
use super::order::FairOrder;
use super::window::{LIMIT_MIN, Latencies, Window};
use super::*;

const WRITE_BYTES: usize = 100;
const LATENCY: Nanos = Nanos(1_000_000);
const LARGE_LATENCY: Nanos = Nanos(100_000_000);
const TICK: Nanos = Nanos(5_000_000);
const CONTENDED: Conditions = Conditions { has_leader: true, is_contended: true };

fn conn(slot: usize) -> ConnId {
    ConnId { slot: slot as u32, generation: 0 }
}

fn address(host: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, host])
}

struct Connection {
    accounts: ConnectionAccounts,
    /// The real work of each of its requests.
    work: usize,
    share: Share,
    completed_work: usize,
    /// If set, the connection is replaced by a new one after this many writes.
    writes_max: Option<usize>,
    write_count: usize,
    write_bytes: usize,
    /// How many more writes may be pending.
    free_depth: usize,
}

impl Connection {
    fn has_write(&self) -> bool {
        self.writes_max != Some(self.write_count)
    }

    fn can_write(&self) -> bool {
        self.has_write() && self.free_depth > 0
    }
}

/// An edge whose connections always have another request.
struct BusyEdge {
    now: Nanos,
    admission: Admission,
    ledger: Ledger,
    connections: Vec<Connection>,
    /// The connection of each pending write.
    pending: VecDeque<usize>,
}

impl BusyEdge {
    /// Each connection is given by the last byte of its address, and the work of its requests.
    fn new(connections: impl IntoIterator<Item = (u8, usize)>) -> BusyEdge {
        let mut ledger = Ledger::new(0);
        let connect = |(host, work)| Connection {
            accounts: ledger.accounts.connect(address(host), None),
            work,
            share: Share::default(),
            completed_work: 0,
            writes_max: None,
            write_count: 0,
            write_bytes: WRITE_BYTES,
            free_depth: usize::MAX,
        };
        let connections = connections.into_iter().map(connect).collect();

        let mut admission = Admission::new(Arc::new(NodeAdmission::new(1)), 0);
        admission.set_conditions(CONTENDED);
        admission.next(Nanos(0), Nanos(0));
        BusyEdge { now: Nanos(0), admission, ledger, connections, pending: VecDeque::new() }
    }

    fn ask<R>(&mut self, index: usize, ask: impl FnOnce(&mut Admission, Applicant<'_>) -> R) -> R {
        let Connection { accounts, share, .. } = &mut self.connections[index];
        let applicant = Applicant {
            now: self.now,
            conn: conn(index),
            share,
            accounts: &self.ledger.accounts,
            connection_accounts: accounts,
        };
        ask(&mut self.admission, applicant)
    }

    /// Gives the next grant, and calls `use_grant` during it. Returns the index of its connection.
    fn grant(&mut self, use_grant: impl FnOnce(&mut BusyEdge, usize)) -> Option<usize> {
        let choice = self.admission.next(self.now, Nanos(0))?;
        let index = choice.conn.slot as usize;

        let share = &mut self.connections[index].share;
        if self.admission.begin_grant(self.now, choice, share).is_none() {
            return self.grant(use_grant);
        }
        use_grant(self, index);
        self.connections[index].share.end_grant();
        Some(index)
    }

    fn write_while_admitted(&mut self, index: usize) {
        let size_bytes = self.connections[index].write_bytes;
        while self.connections[index].can_write()
            && self.ask(index, |admission, applicant| admission.admit_write(applicant, size_bytes))
        {
            self.connections[index].write_count += 1;
            self.connections[index].free_depth -= 1;
            self.admission.on_write(&mut self.connections[index].share, 1, size_bytes);
            self.pending.push_back(index);
        }
    }

    fn fill_window(&mut self) {
        (0..self.connections.len()).for_each(|index| self.write_while_admitted(index));
        while self.grant(BusyEdge::write_while_admitted).is_some() {}
    }

    fn complete_writes(&mut self, latency: Nanos) {
        while let Some(index) = self.pending.pop_front() {
            let Connection { accounts, share, work, completed_work, free_depth, .. } =
                &mut self.connections[index];
            let cost = WriteCost { latency, work: *work };
            let ticket = self.ledger.accounts.of_connection(accounts).into();
            let payer = Payer { now: self.now, share: Some(share), ledger: &self.ledger, ticket };

            self.admission.on_write_completed(conn(index), payer, Some(cost));
            *completed_work += *work;
            *free_depth += 1;
        }

        for connection in self.connections.iter_mut().filter(|connection| !connection.has_write()) {
            (connection.share, connection.write_count) = Default::default();
        }
    }

    /// Completes the pending writes after `TICK`. Large ones seem slow, so a pause follows them.
    fn tick(&mut self) {
        let is_large = |&index: &usize| self.connections[index].work as u64 >= LARGE_WORK;
        let latency = if self.pending.iter().any(is_large) { LARGE_LATENCY } else { LATENCY };

        self.now = self.now.plus(TICK);
        self.complete_writes(latency);
    }

    /// Takes a step if it is admitted, and asks for the next one.
    fn step(&mut self, index: usize, is_exclusive: bool) {
        while self.ask(index, |admission, applicant| admission.admit_step(applicant, is_exclusive))
        {
            let Connection { share, work, completed_work, .. } = &mut self.connections[index];
            self.admission.end_call(self.now, share, *work, *work / 10);
            *completed_work += *work;
        }
    }

    /// The first connection's part of all completed work.
    fn first_share(&self) -> f64 {
        let total: usize = self.connections.iter().map(|conn| conn.completed_work).sum();
        self.connections[0].completed_work as f64 / total as f64
    }

    fn first_share_of_writes(mut self) -> f64 {
        for _ in 0..1000 {
            self.fill_window();
            self.complete_writes(LATENCY);
        }
        self.first_share()
    }
}

#[test]
fn many_connections_get_one_share() {
    let edge = BusyEdge::new([(1, 20_000)].into_iter().chain([(2, 20_000); 50]));
    assert!((0.45..0.55).contains(&edge.first_share_of_writes()));
}

/// All 50 connections begin to wait before the node knows that their writes cost four times the
/// estimate.
#[test]
fn many_new_connections_get_one_share_from_their_first_writes_on() {
    let mut edge = BusyEdge::new([(1, 13_000_000)].into_iter().chain([(2, 13_000_000); 50]));
    edge.connections.iter_mut().for_each(|connection| connection.write_bytes = 100_000);
    for _ in 0..50 {
        edge.fill_window();
        edge.complete_writes(LATENCY);
    }
    assert!((0.4..0.6).contains(&edge.first_share()), "{}", edge.first_share());
}

/// The longest wait of any of 300 equal connections, as the number of writes that the average
/// connection completes meanwhile. `joins_at` gives the round in which a connection begins.
fn longest_wait(depth: usize, joins_at: impl Fn(usize) -> usize) -> usize {
    const WORK: usize = 3_000;
    let mut edge = BusyEdge::new([(1, WORK); 300]);
    edge.connections.iter_mut().for_each(|connection| connection.free_depth = 0);

    let mut waits = [0; 300];
    let mut longest_wait = 0;
    for round in 0..400 {
        for index in (0..300).filter(|&index| joins_at(index) == round) {
            edge.connections[index].free_depth = depth;
            waits[index] = 0;
        }

        edge.fill_window();
        waits.iter_mut().for_each(|wait| *wait += edge.pending.len());
        edge.pending.iter().for_each(|&index| waits[index] = 0);
        edge.complete_writes(LATENCY);

        let joined = (0..300).filter(|&index| joins_at(index) <= round);
        longest_wait = joined.map(|index| waits[index]).fold(longest_wait, usize::max);
    }
    longest_wait / 300
}

/// The estimates of first writes are far too high. That must not put a connection at the back.
#[test]
fn equal_connections_wait_about_equally_long() {
    let waits = [2, 4].map(|depth| {
        [
            longest_wait(depth, |_| 0),
            longest_wait(depth, |index| index / 3),
            longest_wait(depth, |index| if index == 0 { 200 } else { 0 }),
            longest_wait(depth, |index| if index < 150 { 200 } else { 0 }),
        ]
    });
    assert!(waits.as_flattened().iter().all(|&wait| wait <= 8), "{waits:?}");
}

/// A client sends large writes on many connections from tick 10 on. From `first_tick` on, another of
/// its connections sends a small write in each tick. Returns the most small writes that wait at once.
fn longest_backlog(connection_count: usize, large_work: usize, first_tick: usize) -> usize {
    let large_writers = std::iter::repeat_n((1, large_work), connection_count);
    let mut edge = BusyEdge::new([(2, 5_000), (1, 5_000)].into_iter().chain(large_writers));
    for connection in &mut edge.connections[2..] {
        (connection.free_depth, connection.write_bytes) = (0, large_work / 100);
    }

    let mut longest_backlog = 0;
    for tick in 0..4_000usize {
        if tick == 10 {
            edge.connections[2..].iter_mut().for_each(|connection| connection.free_depth = 1);
        }

        // The other client lets the node learn the latency of an idle cluster.
        edge.connections[0].free_depth = usize::from(tick == 0);
        let sent_count = tick.saturating_sub(first_tick);
        edge.connections[1].free_depth = sent_count - edge.connections[1].write_count;

        edge.fill_window();
        longest_backlog = longest_backlog.max(edge.connections[1].free_depth);
        edge.tick();
    }
    longest_backlog
}

/// The light connection may be new, and it may need more than the part of one large writer.
#[test]
fn small_writes_do_not_wait_for_the_pauses_between_large_ones() {
    for (connection_count, turn_count) in [(3, 100), (10, 30), (30, 10), (100, 10), (100, 100)] {
        let backlogs = [0, 12, 100, 300, 1000].map(|first_tick| {
            longest_backlog(connection_count, turn_count * TURN_BUDGET, first_tick)
        });
        let is_short = backlogs.iter().all(|&backlog| backlog <= 2);
        assert!(is_short, "{backlogs:?} beside {connection_count} writers of {turn_count} turns");
    }
}

#[test]
fn a_flood_in_the_pauses_changes_no_shares() {
    let large_work = 10 * TURN_BUDGET;
    let floods = [(1, 20_000), (2, 20_000)];
    let large_writers = [(3, large_work)].into_iter().chain([(4, large_work); 20]);
    let mut edge = BusyEdge::new(floods.into_iter().chain(large_writers));

    edge.connections[3..].iter_mut().for_each(|connection| connection.free_depth = 1);

    // The second flood begins late.
    edge.connections[1].free_depth = 0;
    for tick in 0..20_000 {
        if tick == 10_000 {
            edge.connections.iter_mut().for_each(|connection| connection.completed_work = 0);
            edge.connections[1].free_depth = usize::MAX;
        }
        edge.fill_window();
        edge.tick();
    }

    let work = Vec::from_iter(edge.connections.iter().map(|conn| conn.completed_work as f64));
    let ratios = [work[0] / work[1], work[2] / work[3..].iter().sum::<f64>()];
    assert!(ratios.iter().all(|ratio| (0.8..1.25).contains(ratio)), "{ratios:?}");
}

#[test]
fn a_refund_is_complete_although_other_connections_have_stopped_waiting() {
    let mut share = Share::default();
    share.begin_wait(Resource::Writes, VirtualTime::default(), 300.0);
    let prepayment = share.prepay_write(Estimate { work: TURN as u32, size_bytes: 100 });

    share.begin_wait(Resource::Writes, VirtualTime::default(), 1.0);
    share.settle_write(prepayment, 0);
    assert_eq!(share.virtual_time(Resource::Writes), VirtualTime::default());
}

#[test]
fn clients_share_work_and_not_requests() {
    let edge = BusyEdge::new([(1, 20_000), (2, 3_000_000)]);
    assert!((0.45..0.55).contains(&edge.first_share_of_writes()));
}

/// A client with one connection, and one whose 50 connections each close after a large write.
fn edge_with_reconnects() -> BusyEdge {
    let mut edge = BusyEdge::new([(1, 20_000)].into_iter().chain([(2, 3_000_000); 50]));
    edge.connections[1..].iter_mut().for_each(|connection| connection.writes_max = Some(1));
    edge
}

#[test]
fn a_client_gains_nothing_by_connecting_anew_for_each_write() {
    let share = edge_with_reconnects().first_share_of_writes();
    assert!((0.45..0.6).contains(&share), "{share}");
}

#[test]
fn new_connections_are_expected_to_be_as_expensive_as_recent_ones() {
    let mut edge = edge_with_reconnects();
    edge.connections[0].writes_max = Some(0);
    let mut pending_count_at = |millis| {
        edge.now = Nanos::from_millis(millis);
        edge.complete_writes(LATENCY);
        edge.fill_window();
        edge.pending.len()
    };

    assert!(pending_count_at(0) >= 16);
    assert_eq!([1, 1500, 3000].map(&mut pending_count_at), [1, 1, 1]);
}

/// For example, a script deletes a prefix, and then a service on the same host connects.
#[test]
fn cheap_first_writes_soon_outweigh_one_expensive_write() {
    let mut edge = BusyEdge::new([(1, 24_000_000)].into_iter().chain([(1, 3_000); 100]));
    let mut write_once = |indexes: std::ops::Range<usize>| {
        let mut round_count = 0;
        while edge.connections[indexes.clone()].iter().any(|conn| conn.completed_work == 0) {
            for (index, conn) in edge.connections.iter_mut().enumerate() {
                conn.free_depth = usize::from(indexes.contains(&index) && conn.completed_work == 0);
            }
            edge.fill_window();
            edge.complete_writes(LATENCY);
            round_count += 1;
        }
        round_count
    };

    write_once(0..1);
    let round_count = write_once(1..101);
    assert!(round_count <= 20, "{round_count}");
}

#[test]
fn a_new_connection_waits_for_the_debt_of_its_client() {
    let mut order = FairOrder::default();
    let [debtor, other] = [1, 2].map(|host| ClientId::Address(address(host)));
    order.add_debt(debtor, Weight::DEFAULT, TURN);
    assert_eq!(order.start_time(&debtor), VirtualTime::default(), "nobody has waited");

    order.add(other, Weight::DEFAULT);
    (0..2).for_each(|_| order.add_debt(debtor, Weight::DEFAULT, TURN));
    assert_eq!(order.start_time(&debtor), order.start_time(&other).plus(2.0 * TURN as f64));
}

#[test]
fn clients_get_work_by_their_weights() {
    let edge = BusyEdge::new([(1, 20_000), (2, 20_000)]);
    edge.admission.node().set_weight("10.0.0.2", "0.25".parse().unwrap()).unwrap();
    assert!((0.75..0.85).contains(&edge.first_share_of_writes()));
}

#[test]
fn a_pipeline_waits_until_its_first_write_has_shown_its_cost() {
    let mut edge = BusyEdge::new([(1, 2_000)]);
    edge.fill_window();
    assert_eq!(edge.pending.len(), 2);

    edge.complete_writes(LATENCY);
    edge.fill_window();
    assert!(edge.pending.len() > 500);
}

#[test]
fn a_lone_client_gets_a_wide_window() {
    let mut edge = BusyEdge::new([(1, 2_000)]);
    edge.fill_window();
    edge.complete_writes(LATENCY);

    edge.admission.set_conditions(Conditions { is_contended: false, ..CONTENDED });
    edge.fill_window();
    assert!(edge.pending.len() > 50_000);
}

#[test]
fn a_small_write_does_not_lower_the_estimate_of_a_large_one() {
    let mut edge = BusyEdge::new([(1, 500); 100]);
    edge.admission.set_conditions(Conditions { is_contended: false, ..CONTENDED });
    edge.connections.iter_mut().for_each(|connection| connection.free_depth = 1);
    edge.fill_window();
    edge.complete_writes(LATENCY);

    edge.connections.iter_mut().for_each(|connection| connection.write_bytes = 600_000);
    edge.admission.next(edge.now, Nanos(0));
    edge.fill_window();
    assert!(edge.pending.len() <= 8, "{}", edge.pending.len());
}

#[test]
fn a_pause_follows_a_slow_large_write() {
    let mut edge = BusyEdge::new([(1, 30_000_000)]);
    for latency in [LATENCY, Nanos::from_millis(13)] {
        edge.fill_window();
        edge.complete_writes(latency);
    }

    edge.fill_window();
    assert_eq!(edge.pending.len(), 0);

    edge.now = edge.admission.deadline(edge.now);
    edge.fill_window();
    assert_eq!((edge.now, edge.pending.len()), (Nanos::from_millis(40), 1));
}

#[test]
fn the_work_of_a_large_write_limits_its_pause() {
    let mut edge = BusyEdge::new([(1, 2 * TURN_BUDGET)]);
    for latency in [LATENCY, Nanos::from_millis(300)] {
        edge.fill_window();
        edge.complete_writes(latency);
    }

    edge.fill_window();
    assert_eq!(edge.admission.deadline(edge.now), Nanos::from_millis(32));
}

#[test]
fn a_stall_does_not_count_as_a_delay() {
    let mut edge = BusyEdge::new([(1, 20_000)]);
    let mut delay_at = |millis| {
        edge.now = Nanos::from_millis(millis);
        edge.complete_writes(LATENCY);
        edge.fill_window();
        edge.admission.delay_since(edge.now, Resource::Writes, Nanos(0)).as_millis()
    };
    assert_eq!([0, 400, 800, 2000, 2100].map(&mut delay_at), [0, 400, 800, 0, 100]);
}

#[test]
fn the_limits_outlast_a_short_election() {
    let mut edge = BusyEdge::new([(1, 30_000_000); 50]);
    edge.connections.iter_mut().for_each(|connection| connection.free_depth = 1);
    edge.connections.iter_mut().for_each(|connection| connection.write_bytes = 300_000);
    edge.fill_window();

    edge.admission.set_conditions(Conditions { has_leader: false, ..CONTENDED });
    edge.fill_window();
    assert_eq!(edge.pending.len(), 1);

    edge.now = Nanos::from_millis(400);
    edge.now = edge.admission.deadline(edge.now);
    edge.fill_window();
    assert_eq!((edge.now, edge.pending.len()), (ELECTION_TIME, 50));
}

#[test]
fn a_closed_connection_leaves_the_queue() {
    let mut edge = BusyEdge::new([(1, 2_000)]);
    edge.fill_window();
    edge.admission.on_closed(conn(0), &mut edge.connections[0].share);

    edge.complete_writes(LATENCY);
    assert_eq!(edge.admission.next(Nanos(0), Nanos(0)), None);
    assert_eq!(edge.admission.free_work[Resource::Writes as usize], LIMIT_MIN);
}

#[test]
fn clients_share_the_steps_of_scans_and_leave_time_for_others() {
    let mut edge = BusyEdge::new([(1, 300_000)].into_iter().chain([(2, 1_000_000); 20]));
    (0..edge.connections.len()).for_each(|index| edge.step(index, false));

    while edge.now < Nanos::from_millis(1000) {
        if edge.grant(|edge, index| edge.step(index, false)).is_none() {
            edge.now = edge.admission.deadline(edge.now);
        }
    }

    assert!((0.45..0.55).contains(&edge.first_share()));
    let turn_count = edge.connections[0].completed_work as u64 * 2 / TURN;
    assert!((900..1100).contains(&turn_count), "{turn_count}");
}

#[test]
fn a_late_edge_takes_no_burst_of_steps() {
    let mut edge = BusyEdge::new([(1, TURN_BUDGET)]);
    let step = |edge: &mut BusyEdge, index| edge.step(index, false);
    step(&mut edge, 0);

    for _ in 0..3 {
        edge.now = edge.now.plus(Nanos::from_millis(20));
        assert_eq!(edge.grant(step), Some(0));
        assert_eq!(edge.grant(step), None);
    }
}

#[test]
fn an_exclusive_scan_blocks_only_other_exclusive_scans() {
    let mut edge = BusyEdge::new([1, 2, 3].map(|host| (host, TURN_BUDGET)));
    edge.admission.set_conditions(Conditions { is_contended: false, ..CONTENDED });
    let step = |edge: &mut BusyEdge, index| edge.step(index, index < 2);
    (0..3).for_each(|index| step(&mut edge, index));

    let grants = Vec::from_iter((0..20).filter_map(|_| edge.grant(step)));
    assert!(grants.contains(&0) && !grants.contains(&1) && grants.contains(&2), "{grants:?}");

    edge.admission.on_closed(conn(0), &mut edge.connections[0].share);
    assert!((0..20).any(|_| edge.grant(step) == Some(1)));
}

#[test]
fn scans_that_never_complete_do_not_block_others() {
    let mut edge = BusyEdge::new([(1, 0)]);
    let read = |edge: &mut BusyEdge, index| {
        while edge
            .ask(index, |admission, applicant| admission.admit_scan(applicant, Purpose::Request))
        {
            edge.admission.on_read(edge.now, &mut edge.connections[index].share);
        }
    };
    read(&mut edge, 0);
    assert_eq!(edge.grant(read), None);

    edge.now = edge.admission.deadline(edge.now);
    assert_eq!((edge.now, edge.grant(read)), (SCAN_STALL_TIME, Some(0)));
}

#[test]
fn input_is_overdue_once_it_has_waited_for_a_second() {
    let mut arrivals = Arrivals::default();
    let mut check = |tick: u64| {
        arrivals.add(10);
        arrivals.check(Nanos::from_millis(100 * tick), 10 * (tick as usize + 1))
    };

    let overdue_bytes = Vec::from_iter((0..13).map(&mut check));
    assert_eq!(overdue_bytes[9..], [0, 10, 20, 30]);
}

/// Lets each connection send a small request with the given address and work in each interval.
/// Returns whether the last interval shows contention.
fn is_contended(connections: &[(u8, usize)], is_busy: bool) -> bool {
    let mut edge = BusyEdge::new([(1, 20_000)]);
    let mut detector = ContentionDetector::default();
    let new_state = |&(host, _): &(u8, _)| (ClientId::Address(address(host)), Activity::default());
    let mut states = Vec::from_iter(connections.iter().map(new_state));

    let mut result = false;
    for _ in 0..3 {
        for (index, (_, activity)) in states.iter_mut().enumerate() {
            activity.set_last_request(1000);
            detector.on_request(edge.now, conn(index), activity);
            detector.add_work(activity, connections[index].1);
        }

        edge.now = detector.deadline();
        if is_busy {
            edge.complete_writes(LATENCY);
            edge.fill_window();
        }
        let describe = |conn: ConnId| states.get(conn.slot as usize).map(|(a, b)| (a, b));
        result = detector.end_interval(edge.now, edge.admission.node(), describe);
    }
    result
}

#[test]
fn only_a_lone_heavy_client_causes_no_contention() {
    assert!(!is_contended(&[(1, 900_000), (1, 1_000_000)], true));

    assert!(is_contended(&[(1, 900_000), (2, 1_000_000)], true), "a second client");
    assert!(is_contended(&[(1, 90_000), (1, 1_000_000)], true), "a light connection");
    assert!(is_contended(&[(1, 90_000)], false), "a light node");
}

/// Keeps a window full for the given seconds, on a cluster that does two turns of work in a
/// millisecond. Returns the last latency, and the share of the capacity that the window uses.
fn saturate(window: &mut Window, seconds: std::ops::Range<u64>, base_ms: u64) -> (u64, f64) {
    let mut result = (0, 0.0);
    for millis in 1000 * seconds.start..1000 * seconds.end {
        let window_ms = window.limit() / (2 * TURN);
        let latency_ms = base_ms.max(window_ms);
        let now = Nanos::from_millis(millis);

        window.on_full();
        window.on_latencies(now, now, Latencies::of(Nanos::from_millis(latency_ms)));
        result = (latency_ms, window_ms as f64 / latency_ms as f64);
    }
    result
}

#[test]
fn the_wait_in_queues_does_not_grow_under_a_lasting_load() {
    let (latency_ms, utilisation) = saturate(&mut Window::default(), 0..305, 1);
    assert!(latency_ms <= 5 && utilisation == 1.0, "{latency_ms} ms, {utilisation}");
}

#[test]
fn the_window_adapts_to_a_longer_round_trip() {
    let mut window = Window::default();
    saturate(&mut window, 0..5, 1);

    let (latency_ms, utilisation) = saturate(&mut window, 5..35, 50);
    assert!(latency_ms <= 75 && utilisation > 0.75, "{latency_ms} ms, {utilisation}");
}
