//! The CPU time and the number of turns that the stages take.

use std::collections::BTreeMap;
use std::fmt;

#[derive(Clone, Debug, Default)]
pub struct Cost {
    /// The number of apply and edge turns that ended with work remaining.
    pub turns: usize,
    /// The longest and the total CPU time for each kind of call, in milliseconds.
    calls: BTreeMap<&'static str, (f64, f64)>,
}

impl Cost {
    pub fn measure<T>(&mut self, name: &'static str, call: impl FnOnce() -> T) -> T {
        let started_at = thread_cpu_ms();
        let result = call();
        let elapsed_ms = thread_cpu_ms() - started_at;
        let (longest_ms, total_ms) = self.calls.entry(name).or_default();
        *longest_ms = longest_ms.max(elapsed_ms);
        *total_ms += elapsed_ms;
        result
    }

    pub fn longest_ms(&self) -> f64 {
        self.calls.values().map(|(longest_ms, _)| *longest_ms).fold(0.0, f64::max)
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:7.2} ms in {:5} turns;", self.longest_ms(), self.turns)?;
        self.calls.iter().try_for_each(|(name, (longest_ms, total_ms))| {
            write!(f, " {name} {longest_ms:.2} of {total_ms:.1}")
        })
    }
}

/// The CPU time of this thread, which excludes other work on the machine.
fn thread_cpu_ms() -> f64 {
    quorate_harness::cpu_time(libc::CLOCK_THREAD_CPUTIME_ID).as_secs_f64() * 1e3
}
