//! Tests of the order of grants and of the window. The simulator's worlds `--overload` test the
//! admission together with the doors.

use std::net::IpAddr;

use super::window::{LIMIT_MIN, Window};
use super::*;

const WRITE_BYTES: usize = 100;
const LATENCY: Nanos = Nanos(1_000_000);

struct Writer {
    conn: ConnId,
    client: ClientId,
    /// The real work of each of its writes.
    work: usize,
    share: Share,
}

/// An edge whose connections always have another write.
struct BusyEdge {
    admission: Admission,
    writers: Vec<Writer>,
    /// The writer of each pending write.
    pending: VecDeque<usize>,
    /// The completed work of each writer.
    totals: Vec<usize>,
}

impl BusyEdge {
    /// Each writer is given by the last byte of its address, and the work of its writes.
    fn new(writers: impl IntoIterator<Item = (u8, usize)>) -> BusyEdge {
        let new_writer = |(slot, (host, work))| Writer {
            conn: ConnId { slot, generation: 0 },
            client: ClientId::Address(IpAddr::from([10, 0, 0, host])),
            work,
            share: Share::default(),
        };
        let writers = Vec::from_iter((0..).zip(writers).map(new_writer));

        let admission = Admission::new(Arc::new(NodeAdmission::new(1)), 0);
        BusyEdge { admission, totals: vec![0; writers.len()], writers, pending: VecDeque::new() }
    }

    fn write_while_admitted(&mut self, index: usize) {
        let Writer { conn, client, share, .. } = &mut self.writers[index];
        while self.admission.admit(*conn, share, WRITE_BYTES, || *client) {
            self.admission.on_write(share, 1, WRITE_BYTES);
            self.pending.push_back(index);
        }
    }

    fn fill_window(&mut self) {
        (0..self.writers.len()).for_each(|index| self.write_while_admitted(index));

        while let Some(conn) = self.admission.next(Nanos(0), Nanos(0), true) {
            let index = conn.slot as usize;
            self.admission.begin_grant(conn, &mut self.writers[index].share);
            self.write_while_admitted(index);
            self.writers[index].share.end_grant();
        }
    }

    fn complete_all(&mut self) {
        while let Some(index) = self.pending.pop_front() {
            let Writer { share, work, .. } = &mut self.writers[index];
            let cost = WriteCost { latency: LATENCY, work: *work };
            self.admission.on_completed(Some(cost), Some(share));
            self.totals[index] += *work;
        }
    }

    /// Returns the share of all work that the first writer has got.
    fn first_share_after(mut self, round_count: usize) -> f64 {
        for _ in 0..round_count {
            self.fill_window();
            self.complete_all();
        }
        self.totals[0] as f64 / self.totals.iter().sum::<usize>() as f64
    }
}

#[test]
fn many_connections_get_one_share() {
    let edge = BusyEdge::new([(1, 20_000)].into_iter().chain([(2, 20_000); 50]));
    assert!((0.45..0.55).contains(&edge.first_share_after(200)));
}

#[test]
fn clients_share_work_and_not_requests() {
    let edge = BusyEdge::new([(1, 20_000), (2, 3_000_000)]);
    assert!((0.45..0.55).contains(&edge.first_share_after(200)));
}

#[test]
fn a_pipeline_waits_until_its_first_write_has_shown_its_cost() {
    let mut edge = BusyEdge::new([(1, 2_000)]);
    edge.fill_window();
    assert_eq!(edge.pending.len(), 3);

    edge.complete_all();
    edge.fill_window();
    assert!(edge.pending.len() > 1_000);
}

#[test]
fn a_closed_connection_leaves_the_queue() {
    let mut edge = BusyEdge::new([(1, 2_000)]);
    edge.fill_window();
    let Writer { conn, share, .. } = &mut edge.writers[0];
    edge.admission.on_closed(*conn, share);

    edge.complete_all();
    assert_eq!(edge.admission.next(Nanos(0), Nanos(0), true), None);
    assert_eq!(edge.admission.free_work, LIMIT_MIN);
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
        window.on_latency(now, now, Nanos::from_millis(latency_ms));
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
    assert!(latency_ms <= 60 && utilisation > 0.75, "{latency_ms} ms, {utilisation}");
}
