//! The growth search looks for costs that grow faster than the bytes that a client sends, such as
//! the product of two sizes. See `../README.md`.
//!
//! | module | job |
//! |---|---|
//! | `program` | the inputs: steps that repeat a call, and the sizes that can grow |
//! | `cost` | what a step costs, the metrics that guide the search, and the rules |
//! | `execution`, `gauge` | send the requests of a step, and measure and record it |
//! | `lab` | runs programs in child processes |
//! | `explore`, `archive` | look for expensive programs at small sizes |
//! | `examine` | simplifies such a program, finds the sizes that multiply, and enlarges them |
//! | `report` | confirms and prints findings, and writes the raw results |

mod archive;
mod cost;
mod examine;
mod execution;
mod explore;
mod gauge;
mod lab;
mod program;
mod report;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use quorate_base::Rng;
use quorate_harness::Protocol;

use self::archive::Archive;
use self::cost::Limits;
use self::examine::Examiner;
use self::explore::Explorer;
use self::lab::Lab;
use self::report::Report;
use super::recording;
use crate::planted;

/// The search only explores for this long, or for a quarter of its time, before it examines the
/// first program.
const WARM_UP_MAX: Duration = Duration::from_secs(20);

#[derive(clap::Args)]
pub struct Args {
    /// The protocols whose calls a program may combine, such as consul,dns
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
    };
    let finding_count =
        if args.protocol.is_empty() { replay(args, limits)? } else { search(args, limits)? };
    ensure!(
        finding_count == 0,
        "{finding_count} of the findings above break a rule of src/testing/search/README.md"
    );
    Ok(())
}

/// Shares the time equally between exploring and examining. Returns the number of findings.
fn search(args: &Args, limits: Limits) -> Result<usize> {
    let duration = Duration::from_secs(args.secs);
    let mut rng = Rng::new(args.seed);
    let mut lab = Lab::new(limits, duration);
    let mut report = Report::new(args)?;
    let mut archive = Archive::default();
    let explorer = Explorer::new(&args.protocol);
    let mut examiner = Examiner::default();

    explorer.measure_baselines(&mut lab, &mut archive);
    let mut examining_time = WARM_UP_MAX.min(duration / 4);
    let mut exploring_time = Duration::ZERO;
    while !lab.is_out_of_time() {
        let start_time = lab.cpu_time();
        if examining_time < exploring_time
            && let Some(candidate) = archive.next_candidate()
        {
            examiner.examine(&candidate, &mut lab, &mut report)?;
            archive.charge_examination(&candidate, lab.cpu_time() - start_time);
            examining_time += lab.cpu_time() - start_time;
        } else {
            explorer.explore(&mut lab, &mut archive, &mut report, &mut rng);
            exploring_time += lab.cpu_time() - start_time;
        }
    }
    report.finish(&lab, &archive)
}

/// Prints the cost of each step of each recording. Returns the number of recordings that break a
/// rule.
fn replay(args: &Args, limits: Limits) -> Result<usize> {
    lab::map_heap();

    let mut finding_count = 0;
    for path in &args.recordings {
        let file =
            std::fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
        let costs = recording::read_entries(&file).and_then(gauge::replay).with_context(|| {
            format!("{} is not a recording; use a file that `growth --keep` wrote", path.display())
        })?;

        let rules: Vec<_> = costs.iter().flat_map(|cost| limits.broken_rules(cost)).collect();
        let verdict = if rules.is_empty() { "ok  " } else { "FAIL" };
        println!("{verdict} {} {rules:?}", path.display());
        costs.iter().for_each(|cost| println!("  {}: {cost}", cost.name));
        finding_count += usize::from(rules.iter().any(|rule| rule.is_binding()));
    }
    Ok(finding_count)
}
