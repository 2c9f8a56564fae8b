//! Runs programs in child processes, and counts the CPU time of the search.

use std::fs::File;
use std::time::Duration;

use quorate_harness::fixture::MEMORY_BYTES;
use quorate_harness::{Host, cpu_time};

use super::cost::{Cost, Limits};
use super::execution::Execution;
use super::gauge::{self, Gauge};
use super::program::{Program, Step};
use crate::cost::child::{self, Report};
use crate::cost::finding::Finding;
use crate::planted;

/// The kernel kills an execution after this many seconds of CPU time.
const CPU_SECONDS_MAX: u64 = 60;
/// A step is killed after this many times its time limit, because one of its turns does not end.
const KILL_FACTOR: u32 = 4;
/// The log, the checkpoints and a backup each hold what a client has sent.
const DISK_BYTES_PER_BYTE: usize = 3;

#[derive(Clone, Copy)]
pub enum Mode<'a> {
    /// A small program, of which only the metrics count.
    Explore,
    /// The same with more time.
    Measure,
    /// A program of any size, whose steps the rules judge. Another client writes meanwhile.
    Judge,
    /// The same, with a recording in `file`. The heap is mapped in advance, like that of a server
    /// that has run for a while. The program sends about `sent_bytes`.
    Record { file: &'a File, sent_bytes: usize },
    /// The same, without a recording and with the planted bug disabled.
    WithoutBug { sent_bytes: usize },
}

impl Mode<'_> {
    fn step_time_max(self) -> Duration {
        Duration::from_millis(match self {
            Mode::Explore => 60,
            Mode::Measure => 200,
            Mode::Judge | Mode::WithoutBug { .. } | Mode::Record { .. } => 4000,
        })
    }
}

/// One step that has run.
#[derive(Clone)]
pub struct Trial {
    pub step: Step,
    pub cost: Cost,
    /// Set if the node has panicked or was killed. The cost then has only its name and sample.
    pub crash: Option<Finding>,
}

pub struct Outcome {
    pub trials: Vec<Trial>,
    pub cpu_time: Duration,
}

impl Outcome {
    /// The names of the steps that have run.
    pub fn names(&self) -> String {
        Vec::from_iter(self.trials.iter().map(|trial| &trial.cost.name[..])).join(" > ")
    }

    pub fn sent_bytes(&self) -> usize {
        self.trials.iter().map(|trial| trial.cost.bytes.sent).sum()
    }

    /// The cost of a step, if it has run to its end.
    pub fn cost(&self, index: usize) -> Option<&Cost> {
        let trial = self.trials.get(index)?;
        (trial.crash.is_none() && !trial.cost.is_cut).then_some(&trial.cost)
    }
}

pub struct Lab {
    pub limits: Limits,
    /// The hosts without and with access control, each with the id of its Consul session. Only
    /// children use them, so they never change.
    hosts: [(Host, Vec<u8>); 2],
    children_cpu_time: Duration,
    cpu_time_max: Duration,
    pub executions: u64,
    pub steps: usize,
}

impl Lab {
    pub fn new(limits: Limits, cpu_time_max: Duration) -> Lab {
        set_huge_pages(false);
        Lab {
            limits,
            hosts: [false, true].map(gauge::new_host),
            children_cpu_time: Duration::ZERO,
            cpu_time_max,
            executions: 0,
            steps: 0,
        }
    }

    pub fn cpu_time(&self) -> Duration {
        cpu_time(libc::CLOCK_PROCESS_CPUTIME_ID) + self.children_cpu_time
    }

    pub fn is_out_of_time(&self) -> bool {
        self.cpu_time() >= self.cpu_time_max
    }

    pub fn run(&mut self, program: &Program, mode: Mode<'_>) -> Outcome {
        let (last_step, _) = program.steps.split_last().expect("a program has a step");
        let prefix = program.prefix(program.steps.len() - 1);
        self.run_then(&prefix, mode, |execution| drop(execution.probe(last_step)))
    }

    /// Runs `prefix`, and then calls `probe` in the child process unless the execution has ended.
    pub fn run_then(
        &mut self,
        prefix: &Program,
        mode: Mode<'_>,
        probe: impl FnOnce(&mut Execution<'_>),
    ) -> Outcome {
        let (host, session_id) = &mut self.hosts[usize::from(prefix.has_auth)];
        let run_in_child = |reporter: &child::Reporter| {
            planted::set_enabled(!matches!(mode, Mode::WithoutBug { .. }));
            let is_judged = !matches!(mode, Mode::Explore | Mode::Measure);
            if is_judged {
                set_huge_pages(true);
                host.start_bystander();
            }

            if let Mode::Record { sent_bytes, .. } | Mode::WithoutBug { sent_bytes } = mode {
                map_heap(sent_bytes);
            }

            let recording = if let Mode::Record { file, .. } = mode { Some(file) } else { None };
            let gauge = Gauge::new(host, recording, mode.step_time_max());
            let kill_after = mode.step_time_max() * KILL_FACTOR;
            let mut execution =
                Execution::new(gauge, reporter, prefix.lengths, kill_after, session_id);
            execution.has_samples = is_judged;
            for step in &prefix.steps {
                execution.prepare(step);
                if execution.has_ended() {
                    return;
                }
            }
            probe(&mut execution);
        };

        // SAFETY: the growth search starts no threads.
        let (reports, cpu_time) = unsafe { child::run(CPU_SECONDS_MAX, run_in_child) };
        let trials = trials_of(reports);
        self.children_cpu_time += cpu_time;
        self.executions += 1;
        self.steps += trials.len();
        Outcome { trials, cpu_time }
    }
}

/// Large programs use huge pages, as the server does. A small one would spend its time zeroing
/// them.
fn set_huge_pages(is_enabled: bool) {
    // Without this setting, the search is only slower.
    let _ = rustix::thread::disable_transparent_huge_pages(!is_enabled);
}

/// Touches as much memory as a fragmented heap and the harness's disk may span, and frees it. On a
/// virtual machine, the first access to a page can take far longer than the request that causes it.
pub fn map_heap(sent_bytes: usize) {
    const BLOCK_BYTES: usize = 64 << 10;
    let bytes = MEMORY_BYTES / 2 * 3 + DISK_BYTES_PER_BYTE * sent_bytes;
    let mut blocks = Vec::from_iter((0..bytes / BLOCK_BYTES).map(|_| vec![1u8; BLOCK_BYTES]));

    // Malloc returns only the top of its heap to the kernel.
    let top_block = blocks.iter().enumerate().max_by_key(|(_, block)| block.as_ptr());
    if let Some((index, _)) = top_block {
        blocks.swap_remove(index).leak();
    }
    std::hint::black_box(blocks);
}

fn trials_of(reports: Vec<Report<Step, Cost>>) -> Vec<Trial> {
    let mut trials: Vec<Trial> = Vec::new();
    for report in reports {
        match (report, trials.last_mut()) {
            (Report::Started(step, name, sample), _) => {
                let cost = Cost { name, sample, ..Cost::default() };
                trials.push(Trial { step, cost, crash: None });
            }
            (Report::Ended(cost), Some(trial)) => {
                trial.cost = Cost { sample: std::mem::take(&mut trial.cost.sample), ..cost };
            }
            (Report::Found(finding), Some(trial)) => trial.crash = Some(finding),
            (Report::Found(finding), None) => {
                panic!("a child has failed at its start: {finding:?}")
            }
            (Report::Ended(_), None) => unreachable!("a step starts before it ends"),
        }
    }
    trials
}
