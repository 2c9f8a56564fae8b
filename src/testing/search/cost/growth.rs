//! The growth search looks for costs that grow faster than the bytes that a client sends, such as
//! the product of two sizes. See `../README.md`.
//!
//! | module | job |
//! |---|---|
//! | `program` | the inputs: steps that repeat a call, and the sizes that can grow |
//! | `cost` | what a step costs, the metrics that guide the search, and the rules |
//! | `execution`, `gauge` | send the requests of a step, and measure and record it |
//! | `lab` | runs programs in child processes |
//! | `explore`, `forms`, `archive` | look for expensive programs at small sizes |
//! | `examine` | simplifies such a program, and finds the sizes that multiply |
//! | `enlarge` | enlarges those sizes until a rule is broken |
//! | `report` | confirms and prints findings, and writes the raw results |

mod archive;
mod cost;
mod enlarge;
mod examine;
mod execution;
mod explore;
mod forms;
mod gauge;
mod lab;
mod program;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use quorate_base::Rng;
use quorate_harness::Protocol;

use self::archive::Archive;
use self::cost::Limits;
use self::enlarge::Enlarger;
use self::examine::Examiner;
use self::explore::Explorer;
use self::lab::Lab;
use self::report::Report;
use super::recording;
use crate::planted;

/// The search first looks for forms for this long, or for a sixth of its time. It then explores as
/// long again before it examines the first program.
const WARM_UP_MAX: Duration = Duration::from_secs(30);

#[derive(clap::Args)]
pub struct Args {
    /// The protocols whose calls a program may combine, such as etcd,native
    #[arg(long, value_delimiter = ',', required_unless_present = "recordings")]
    protocol: Vec<Protocol>,
    /// How long to search, in seconds of CPU time
    #[arg(long, default_value_t = 60)]
    secs: u64,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The thread CPU time that a turn may take
    #[arg(long, default_value_t = 50)]
    limit_ms: u64,
    /// How long another client's write may wait
    #[arg(long, default_value_t = 250)]
    wait_ms: u64,
    /// Report only the findings whose steps and rule match this pattern, and stop at the first. It
    /// does not guide the search
    #[arg(long)]
    only: Option<regex::Regex>,
    /// Write the raw results, and a recording of each finding, into this directory
    #[arg(long)]
    keep: Option<PathBuf>,
    /// Replay these recordings instead of searching
    #[arg(conflicts_with = "protocol")]
    recordings: Vec<PathBuf>,
}

pub fn run(args: &Args) -> Result<()> {
    quorate_runtime::use_huge_pages();
    super::keep_freed_memory();
    planted::set_enabled(false);

    let limits = Limits {
        turn: Duration::from_millis(args.limit_ms),
        wait: Duration::from_millis(args.wait_ms),
        judges_time: !cfg!(debug_assertions),
    };
    let finding_count =
        if args.protocol.is_empty() { replay(args, limits)? } else { search(args, limits)? };
    match (finding_count, planted::is_selected()) {
        (0, false) | (1.., true) => Ok(()),
        (0, true) => bail!("the planted bug was not found; try more --secs"),
        (_, false) => bail!(
            "{finding_count} of the findings above break a rule of src/testing/search/README.md"
        ),
    }
}

#[derive(Clone, Copy)]
enum Stage {
    Explore,
    Examine,
    Enlarge,
}

/// Gives half of the time to the exploration, and a quarter to each other stage.
/// Returns the number of findings.
fn search(args: &Args, limits: Limits) -> Result<usize> {
    let duration = Duration::from_secs(args.secs);
    let mut rng = Rng::new(args.seed);
    let mut lab = Lab::new(limits, duration);
    let mut report = Report::new(args)?;
    let mut archive = Archive::default();
    let mut explorer = Explorer::new(&args.protocol);
    let mut examiner = Examiner::default();
    let mut enlarger = Enlarger::default();
    explorer.measure_baselines(&mut lab, &mut archive);

    let warm_up = WARM_UP_MAX.min(duration / 6);
    while lab.cpu_time() < warm_up {
        explorer.discover(&mut lab, &mut archive, &mut report, &mut rng);
    }

    let mut stages = [
        (Stage::Explore, Duration::ZERO),
        (Stage::Examine, warm_up),
        (Stage::Enlarge, 2 * warm_up),
    ];
    while !lab.is_out_of_time() && !report.is_complete() {
        stages.sort_by_key(|(_, time)| *time);
        for (stage, time) in &mut stages {
            let start_time = lab.cpu_time();
            let has_worked = match stage {
                Stage::Explore => {
                    explorer.explore(&mut lab, &mut archive, &mut report, &mut rng);
                    true
                }
                Stage::Examine => {
                    examiner.examine_next(&mut archive, &mut enlarger, &mut lab, &mut report)?
                }
                Stage::Enlarge => enlarger.enlarge_next(&mut lab, &mut report)?,
            };

            let weight = if matches!(stage, Stage::Explore) { 1 } else { 2 };
            *time += (lab.cpu_time() - start_time) * weight;
            if has_worked {
                break;
            }
        }
    }
    report.finish(&lab, &archive)
}

/// Prints the cost of each step of each recording. Returns the number of recordings that break a
/// rule.
fn replay(args: &Args, limits: Limits) -> Result<usize> {
    let mut finding_count = 0;
    for path in &args.recordings {
        let file =
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let costs = recording::read_entries(&file).and_then(gauge::replay).with_context(|| {
            format!("{} is not a recording; use a file that `growth --keep` wrote", path.display())
        })?;

        let rules: Vec<_> = costs.iter().flat_map(|cost| limits.broken_rules(cost)).collect();
        let has_failed = rules.iter().any(|rule| rule.is_binding());
        let verdict = if has_failed { "FAIL" } else { "ok  " };
        println!("{verdict} {} {rules:?}", path.display());
        costs.iter().for_each(|cost| println!("  {}: {cost}", cost.name));
        finding_count += usize::from(has_failed);
    }
    Ok(finding_count)
}
