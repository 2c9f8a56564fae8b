//! Measures how long the clients of each door wait for their requests.

use quorate_base::Nanos;
use quorate_observe::{Latency, SharedHistogram};

/// The kinds of operations whose latencies are measured separately.
#[derive(Clone, Copy)]
pub enum OpKind {
    Write,
    Read,
    LocalRead,
}

/// Indexed by `OpKind`.
const OP_NAMES: [&str; 3] = ["write", "read", "read_local"];

/// How long clients of one door have waited for one kind of operation.
pub struct OpLatency {
    pub door: &'static str,
    pub op: &'static str,
    pub latency: SharedHistogram,
}

/// Has one row for each door, and a last row for requests whose clients disconnected before the
/// reply.
pub struct Latencies {
    rows: Vec<Row>,
}

struct Row {
    door: &'static str,
    recorders: [Recorder; OP_NAMES.len()],
}

impl Latencies {
    pub fn new(door_names: impl Iterator<Item = &'static str>) -> Latencies {
        let new_row = |door| Row { door, recorders: Default::default() };
        Latencies { rows: door_names.chain(["closed"]).map(new_row).collect() }
    }

    /// `door_index` is `None` if the client has disconnected.
    #[inline]
    pub fn record(&mut self, door_index: Option<usize>, op: OpKind, duration: Nanos) {
        let row = door_index.unwrap_or(self.rows.len() - 1);
        self.rows[row].recorders[op as usize].record(duration);
    }

    /// Publishes the recorded latencies. Returns the time at which to call this method again.
    pub fn publish(&mut self, now: Nanos) -> Nanos {
        let recorders = self.rows.iter_mut().flat_map(|row| &mut row.recorders);
        recorders.map(|recorder| recorder.publish(now)).min().unwrap_or(Nanos::MAX)
    }

    pub fn published(&self) -> Vec<OpLatency> {
        let mut latencies = Vec::new();
        for Row { door, recorders } in &self.rows {
            for (op, recorder) in OP_NAMES.into_iter().zip(recorders) {
                latencies.push(OpLatency { door, op, latency: recorder.latency.published() });
            }
        }
        latencies
    }
}

/// Records each run of equal latencies with one histogram update. Requests that complete in the
/// same turn often have equal latencies.
#[derive(Default)]
struct Recorder {
    latency: Latency,
    duration: Nanos,
    count: u64,
}

impl Recorder {
    fn record(&mut self, duration: Nanos) {
        if duration != self.duration {
            self.flush();
            self.duration = duration;
        }
        self.count += 1;
    }

    fn flush(&mut self) {
        if self.count > 0 {
            self.latency.record_n(self.duration, std::mem::take(&mut self.count));
        }
    }

    fn publish(&mut self, now: Nanos) -> Nanos {
        self.flush();
        self.latency.publish(now)
    }
}
