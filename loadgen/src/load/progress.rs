//! Displays the progress of a run. On a terminal, one line is updated every second. Otherwise a new
//! line is printed every ten seconds. `--json` and the result files report the same data at the
//! end.

use std::io::{self, IsTerminal, Write};

use crate::load::observer::RunObserver;
use crate::load::record::Stats;
use crate::plan::Plan;

/// The interval between progress lines when stderr is not a terminal. It is long, so that log files
/// stay short.
const LOG_INTERVAL_SECS: u64 = 10;

pub struct Progress {
    is_terminal: bool,
    errors: u64,
    /// The statistics since the last printed line. Unused on a terminal.
    interval_stats: Stats,
}

impl Progress {
    pub fn new() -> Progress {
        Progress {
            is_terminal: io::stderr().is_terminal(),
            errors: 0,
            interval_stats: Stats::default(),
        }
    }
}

/// Erases the progress line.
impl Drop for Progress {
    fn drop(&mut self) {
        if self.is_terminal {
            eprint!("\r\x1b[K");
        }
    }
}

impl RunObserver for Progress {
    fn on_replay_start(&mut self, plan: &Plan) {
        let secs = plan.schedule().warmup_secs() + plan.schedule().secs();
        eprintln!("loadgen: the starting state is built; replaying for {secs} s");
    }

    fn on_second(&mut self, plan: &Plan, elapsed_secs: u64, stats: &Stats) {
        if elapsed_secs == 1 {
            // A new run has begun, so forget the statistics of the previous one.
            self.errors = 0;
            self.interval_stats = Stats::default();
        }
        self.errors += stats.errors();

        if self.is_terminal {
            eprint!("\r\x1b[K{}", format_line(plan, elapsed_secs, stats, 1, self.errors));
            let _ = io::stderr().flush();
            return;
        }

        self.interval_stats.merge(stats);
        if elapsed_secs.is_multiple_of(LOG_INTERVAL_SECS) {
            let stats = std::mem::take(&mut self.interval_stats);
            eprintln!(
                "{}",
                format_line(plan, elapsed_secs, &stats, LOG_INTERVAL_SECS, self.errors)
            );
        }
    }
}

fn format_line(plan: &Plan, elapsed_secs: u64, stats: &Stats, secs: u64, errors: u64) -> String {
    let warmup_secs = plan.schedule().warmup_secs();
    let (second, total_secs, label) = match elapsed_secs > warmup_secs {
        true => (elapsed_secs - warmup_secs, plan.schedule().secs(), ""),
        false => (elapsed_secs, warmup_secs, " warm-up"),
    };

    let combined_stats = stats.combined();
    format!(
        "{second:>4} s of {total_secs}{label}  {:>10} ops/s  p50 {:>8.0} us  p99 {:>8.0} us  \
         {errors} errors",
        combined_stats.successes / secs,
        combined_stats.latency.value_at_quantile(0.5) as f64 / 1e3,
        combined_stats.latency.value_at_quantile(0.99) as f64 / 1e3,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_progress_line_distinguishes_warm_up_from_measurement() {
        let plan = crate::plan::tests::plan("--warmup 3 --secs 20").expect("valid");
        let mut stats = Stats::default();
        stats.read.successes = 70;
        assert!(
            format_line(&plan, 3, &stats, 1, 0)
                .starts_with("   3 s of 3 warm-up          70 ops/s")
        );
        assert!(
            format_line(&plan, 14, &stats, 10, 2).starts_with("  11 s of 20           7 ops/s")
        );
        assert!(format_line(&plan, 14, &stats, 10, 2).ends_with("2 errors"));
    }
}
