//! What a step costs, the metrics that guide the search, and the rules.

use std::fmt;
use std::time::Duration;

use quorate_harness::fixture::MEMORY_BYTES;
use quorate_runtime::budget::FIXED_OVERHEAD;
use serde::{Deserialize, Serialize};

/// A node may use a quarter more than its budget. The harness measures only the heap.
const HEAP_BYTES_MAX: usize = MEMORY_BYTES / 4 * 5 - FIXED_OVERHEAD as usize;
/// A request may take this many times its charge, and be charged this many times its CPU time.
pub const CHARGE_FACTOR: u32 = 4;
/// A shorter request need not be charged accurately.
const CHARGED_TIME_MIN: Duration = Duration::from_millis(1);
/// The time that no request of a step has caused: idle turns, and the page faults of a new process.
const UNCHARGED_TIME_MAX: Duration = Duration::from_millis(5);
/// The time of a small read or write that has a round of turns to itself.
const OPERATION_TIME: Duration = Duration::from_micros(50);
/// The time of such an operation in a pipeline, and of a turn without work.
const PIPELINED_OPERATION_TIME: Duration = Duration::from_micros(6);
const EMPTY_TURN_TIME: Duration = Duration::from_micros(8);
/// The time of the turns that a step takes even if its requests do nothing.
const STEP_OVERHEAD: Duration = Duration::from_millis(2);
/// The time of a turn that uses its whole budget.
const USUAL_TURN_TIME: Duration = Duration::from_millis(2);
/// The log's cache and other buffers retain up to this much for each operation, and in all.
const BUFFER_BYTES_PER_OPERATION: usize = 8 << 10;
const BUFFER_BYTES_MAX: usize = 3 << 20;
/// The records and indexes of an ordinary write take up to this much for each byte sent, and for
/// each operation.
const STORED_BYTES_PER_BYTE: usize = 4;
const STORED_BYTES_PER_OPERATION: usize = 600;
/// A score adds this to the bytes sent, so that a tiny step cannot score through its fixed costs.
const SENT_BYTES_MIN: usize = 4096;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Cost {
    /// The name of the call or phase.
    pub name: String,
    /// The first request, with its long texts shortened.
    pub sample: String,
    pub requests: usize,
    /// The reads and writes that have ended in the step, also those of other steps and clients.
    pub operations: usize,
    pub turns: usize,
    /// Whether the node has applied an entry of its log.
    pub has_applied: bool,
    /// Whether the first request has received an error.
    pub is_rejected: bool,
    /// Whether the execution has stopped within the step, because it exceeded its time or memory.
    pub is_cut: bool,
    pub effect: Effect,
    pub times: Times,
    pub bytes: Bytes,
    /// The number of the other client's writes that have failed.
    pub rejected_writes: usize,
}

/// What a step did to the state, in coarse classes.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Effect {
    /// A hash of the classes. The search keeps one step for each.
    pub signature: u64,
    /// Whether the step has added records or objects.
    pub has_built: bool,
    pub has_new_records: bool,
    /// Whether the step has left objects without a record in memory, such as watches.
    pub has_objects: bool,
    /// Whether the step has changed so much that later steps have other costs.
    pub is_large: bool,
}

/// CPU times.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Times {
    /// All turns and jobs.
    pub total: Duration,
    /// The turns and jobs that should be charged to a client.
    pub chargeable: Duration,
    /// The time that the charged work stands for.
    pub charged: Duration,
    /// The longest turn of an event loop, and its stage.
    pub longest_turn: (Duration, String),
    /// The most time by which one turn has exceeded its charge.
    pub uncharged_turn: Duration,
    /// The longest wait of the other client's writes.
    pub longest_wait: Duration,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Bytes {
    pub sent: usize,
    pub sent_by_earlier_steps: usize,
    pub received: usize,
    /// The sum of all allocations. Unlike time, it has no noise.
    pub allocated: usize,
    /// The heap before the step, at its peak, and after the step.
    pub initial_heap: usize,
    pub peak_heap: usize,
    pub final_heap: usize,
    /// See `Totals::changed_bytes`.
    pub changed: usize,
    /// The size of the state before and after the step.
    pub initial_state: usize,
    pub state: usize,
}

impl Cost {
    /// Adds the extremes of work that the step has caused, but that is not part of its requests.
    pub fn include_extremes(&mut self, other: &Cost) {
        self.is_cut |= other.is_cut;
        self.rejected_writes += other.rejected_writes;
        self.bytes.peak_heap = self.bytes.peak_heap.max(other.bytes.peak_heap);
        self.times.longest_wait = self.times.longest_wait.max(other.times.longest_wait);
        if other.times.longest_turn > self.times.longest_turn {
            self.times.longest_turn = other.times.longest_turn.clone();
        }
    }

    pub fn exceeds_memory(&self) -> bool {
        self.bytes.peak_heap > HEAP_BYTES_MAX
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Times { total, chargeable, charged, longest_turn: (turn, stage), longest_wait, .. } =
            &self.times;
        let Bytes { sent, received, changed, peak_heap, initial_heap, final_heap, .. } = self.bytes;
        let retained = final_heap.saturating_sub(initial_heap);

        write!(f, "{} requests, {sent} bytes sent, {received} received, ", self.requests)?;
        write!(f, "{changed} changed, {retained} retained; heap {} MiB; ", peak_heap >> 20)?;
        write!(f, "CPU {total:.1?}, of which {chargeable:.1?} was charged as {charged:.1?}; ")?;
        write!(f, "{stage} turn of {turn:.1?}; a write waited {longest_wait:.1?}")?;
        if self.is_rejected {
            write!(f, "; rejected")?;
        }
        if self.is_cut {
            write!(f, "; stopped early")?;
        }
        Ok(())
    }
}

/// An amount that predicts at small sizes whether a step breaks a rule at large ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Metric {
    Time,
    UnchargedTime,
    /// The longest turn. Work that yields does not raise it.
    TurnTime,
    /// See `Times::uncharged_turn`. Charged work in other turns does not hide it.
    UnchargedTurnTime,
    AllocatedBytes,
    PeakBytes,
    RetainedBytes,
    ChangedBytes,
    /// The growth of the state. Buffers do not hide it, so a single request shows a small copy.
    StoredBytes,
}

impl Metric {
    pub const ALL: [Metric; 9] = [
        Metric::Time,
        Metric::UnchargedTime,
        Metric::TurnTime,
        Metric::UnchargedTurnTime,
        Metric::AllocatedBytes,
        Metric::PeakBytes,
        Metric::RetainedBytes,
        Metric::ChangedBytes,
        Metric::StoredBytes,
    ];

    /// Whether the metric predicts the use of memory, rather than of time.
    pub fn is_memory(self) -> bool {
        use Metric::*;
        matches!(self, PeakBytes | RetainedBytes | ChangedBytes | StoredBytes)
    }

    /// The step's cost beyond that of any step with as many operations, in nanoseconds or bytes.
    pub fn amount(self, cost: &Cost) -> f64 {
        let Cost { times, bytes, .. } = cost;
        let operations = cost.operations.max(cost.requests);
        let pipelined_time =
            PIPELINED_OPERATION_TIME * operations as u32 + EMPTY_TURN_TIME * cost.turns as u32;
        let overhead = STEP_OVERHEAD + pipelined_time.min(OPERATION_TIME * operations as u32);
        let buffer_bytes = (BUFFER_BYTES_PER_OPERATION * operations).min(BUFFER_BYTES_MAX);

        let beyond = |time: Duration, usual| time.saturating_sub(usual).as_nanos() as usize;
        let growth = |heap: usize| heap.saturating_sub(bytes.initial_heap + buffer_bytes);
        let amount = match self {
            Metric::Time => beyond(times.total, 2 * overhead),
            Metric::UnchargedTime => {
                beyond(times.chargeable, overhead + times.charged * CHARGE_FACTOR)
            }
            Metric::TurnTime => beyond(times.longest_turn.0, USUAL_TURN_TIME),
            Metric::UnchargedTurnTime => beyond(times.uncharged_turn, USUAL_TURN_TIME / 2),
            Metric::AllocatedBytes => {
                bytes.allocated.saturating_sub(2 * BUFFER_BYTES_PER_OPERATION * operations)
            }
            Metric::PeakBytes => growth(bytes.peak_heap),
            Metric::RetainedBytes => growth(bytes.final_heap),
            // The leaves of deleted records are changed too, but they take no memory.
            Metric::ChangedBytes => {
                bytes.changed.saturating_sub(bytes.initial_state.saturating_sub(bytes.state))
            }
            // The results of earlier health checks enlarge their records in any step.
            Metric::StoredBytes if !cost.effect.has_new_records => 0,
            Metric::StoredBytes => {
                let usual_bytes =
                    STORED_BYTES_PER_BYTE * bytes.sent + STORED_BYTES_PER_OPERATION * operations;
                bytes.state.saturating_sub(bytes.initial_state + usual_bytes)
            }
        };
        amount as f64
    }

    /// The step's cost for each byte sent. Retained memory may be data of earlier steps that has
    /// only moved, so their bytes count too. A long response explains time and allocations.
    pub fn per_byte(self, cost: &Cost) -> f64 {
        let other_bytes = match self {
            Metric::RetainedBytes => cost.bytes.sent_by_earlier_steps,
            Metric::Time | Metric::AllocatedBytes => cost.bytes.received / 8,
            _ => 0,
        };
        self.amount(cost) / (SENT_BYTES_MIN + cost.bytes.sent + other_bytes) as f64
    }

    /// `per_byte` as a multiple of the value that ordinary requests reach. The search pursues
    /// scores above 1.
    pub fn score(self, cost: &Cost) -> f64 {
        let (usual_per_byte, fixed_amount) = match self {
            Metric::Time => (200.0, 1e6),
            Metric::UnchargedTime => (50.0, 3e5),
            Metric::TurnTime | Metric::UnchargedTurnTime => (100.0, 5e5),
            Metric::AllocatedBytes => (32.0, 3e5),
            Metric::PeakBytes => (4.0, 3e5),
            Metric::RetainedBytes => (1.5, 5e4),
            Metric::ChangedBytes => (1.5, 8e3),
            Metric::StoredBytes => (0.25, 500.0),
        };
        let variable_share = (1.0 - fixed_amount / self.amount(cost)).max(0.0);
        self.per_byte(cost) * variable_share / usual_per_byte
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    Memory,
    RejectedWrite,
    Turn,
    Wait,
    Charge,
}

impl Rule {
    pub const ALL: [Rule; 5] =
        [Rule::Memory, Rule::RejectedWrite, Rule::Turn, Rule::Charge, Rule::Wait];

    /// Whether a violation fails the search. A write still waits behind the queued requests of
    /// other clients, so long waits are only listed.
    pub fn is_binding(self) -> bool {
        self != Rule::Wait
    }

    /// The metric that predicts a violation.
    pub fn metric(self) -> Metric {
        match self {
            Rule::Memory | Rule::RejectedWrite => Metric::PeakBytes,
            Rule::Turn | Rule::Wait => Metric::Time,
            Rule::Charge => Metric::UnchargedTime,
        }
    }
}

impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rule::Memory => "too much memory",
            Rule::RejectedWrite => "another write fails",
            Rule::Turn => "long turn",
            Rule::Wait => "another write waits",
            Rule::Charge => "undercharged",
        })
    }
}

#[derive(Clone, Copy)]
pub struct Limits {
    pub turn: Duration,
    pub wait: Duration,
    /// Whether the rules about time apply. They need an optimised build.
    pub judges_time: bool,
}

impl Limits {
    /// The fraction of a rule's limit that the step has used.
    pub fn utilization(self, rule: Rule, cost: &Cost) -> f64 {
        let times = &cost.times;
        match rule {
            Rule::Memory => cost.bytes.peak_heap as f64 / HEAP_BYTES_MAX as f64,
            Rule::RejectedWrite => 2.0 * cost.rejected_writes as f64,
            Rule::Turn => times.longest_turn.0.div_duration_f64(self.turn),
            Rule::Wait => times.longest_wait.div_duration_f64(self.wait),
            Rule::Charge if cost.requests == 0 => 0.0,
            Rule::Charge => {
                let allowed_time =
                    (CHARGED_TIME_MIN * cost.requests as u32).max(times.charged * CHARGE_FACTOR);
                let other_operations = cost.operations.saturating_sub(cost.requests);
                let other_time = UNCHARGED_TIME_MAX + OPERATION_TIME * other_operations as u32;
                times.chargeable.div_duration_f64(allowed_time + other_time)
            }
        }
    }

    fn applies(self, rule: Rule) -> bool {
        self.judges_time || rule.metric().is_memory()
    }

    pub fn broken_rules(self, cost: &Cost) -> impl Iterator<Item = Rule> {
        let rules = Rule::ALL.into_iter().filter(move |rule| self.applies(*rule));
        rules.filter(move |rule| self.utilization(*rule, cost) > 1.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_request_must_be_charged() {
        let limits = Limits { turn: Duration::MAX, wait: Duration::MAX, judges_time: true };
        let is_undercharged = |requests, time_ms, charged_ms| {
            let mut cost = Cost { requests, ..Cost::default() };
            cost.times.chargeable = Duration::from_millis(time_ms);
            cost.times.charged = Duration::from_millis(charged_ms);
            limits.broken_rules(&cost).eq([Rule::Charge])
        };
        assert!(is_undercharged(1, 100, 20));
        assert!(!is_undercharged(1, 100, 25));
        assert!(!is_undercharged(100, 100, 0));
    }
}
