//! The settings of a run that replays a trace.

use std::fs::File;
use std::io::BufReader;
use std::ops::Range;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use loadgen_trace::file::Reader;
use loadgen_trace::{Class, Event, Record};
use serde::{Deserialize, Serialize};

use crate::clock::unique_run_id;
use crate::drivers::poll::raise_file_limit;
use crate::plan::args::{LoadArgs, TargetArgs};
use crate::types::Protocol;

const SPEEDS: Range<f64> = 0.001..1e6;
const COPIES_MAX: usize = 100_000;
/// The default length of each step of a ladder.
const LADDER_SECS: u64 = 20;
/// The copies begin within this time of the trace, so that their bursts do not coincide.
const STAGGER_US_MAX: u64 = 2_000_000;
/// A ladder keeps each process below this number of connections, for which the local ports suffice.
const CONNS_MAX: u64 = 16_000;

pub fn open_trace(path: &Path) -> Result<Reader<BufReader<File>>> {
    let open = || anyhow::Ok(Reader::new(BufReader::new(File::open(path)?))?);
    open().with_context(|| read_error(path))
}

pub fn read_error(path: &Path) -> String {
    format!("cannot read the trace {}", path.display())
}

/// What the measured part of the trace contains.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Recorded {
    span_us: Range<u64>,
    /// The number of requests that count in rates.
    requests: u64,
    pub events: u64,
    pub skipped: u64,
    pub dropped: u64,
    conns_max: u64,
}

/// The trace was readable up to the end of the replayed part, and has requests there.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Replay {
    path: PathBuf,
    speed: f64,
    copies: usize,
    recorded: Recorded,
    prefix: Option<String>,
    keeps_data: bool,
    /// `None` until the run has made sure that nothing lies below the root.
    root: Option<String>,
    /// Whether requests may affect other keys than the replay's, as etcd's compactions do.
    owns_servers: bool,
}

impl Replay {
    pub(super) fn new(path: &Path, args: &LoadArgs, target: &TargetArgs) -> Result<Replay> {
        let &LoadArgs { speed, copies, .. } = args;
        ensure!(SPEEDS.contains(&speed), "--speed {speed} is not between 0.001 and 1000000");
        ensure!((1..=COPIES_MAX).contains(&copies), "--copies must be from 1 to {COPIES_MAX}");

        let secs = match args.secs {
            0 if args.is_ladder => LADDER_SECS,
            0 => u64::MAX,
            secs => secs,
        };
        let to_trace_time = |secs: u64| (secs as f64 * speed * 1e6) as u64;
        let span_us = to_trace_time(args.warmup)..to_trace_time(args.warmup.saturating_add(secs));

        let replay = Replay {
            path: path.into(),
            speed,
            copies,
            recorded: Recorded::read(path, span_us, target.protocol())?,
            prefix: args
                .prefix
                .as_deref()
                .map(|prefix| check_prefix(prefix, target))
                .transpose()?,
            keeps_data: args.keep_data,
            root: None,
            owns_servers: !target.nodes.is_empty(),
        };
        Ok(if args.rate > 0.0 { replay.at_rate(args.rate) } else { replay })
    }

    /// Replaces the flags that the trace determines.
    pub(super) fn apply_to(&self, args: &mut LoadArgs) {
        args.rate = self.rate();
        args.secs = self.secs();
        args.conns = COPIES_MAX.min(args.conns.max(self.copies).max(args.threads * args.procs));
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into()
    }

    pub fn speed(&self) -> f64 {
        self.speed
    }

    pub fn copies(&self) -> usize {
        self.copies
    }

    /// The replayed traffic, as a multiple of the recorded one.
    pub fn times(&self) -> f64 {
        self.speed * self.copies as f64
    }

    pub fn recorded(&self) -> &Recorded {
        &self.recorded
    }

    pub fn recorded_rate(&self) -> f64 {
        self.recorded.requests as f64 * 1e6 / self.recorded.len_us() as f64
    }

    /// The time in the trace at which the replay ends.
    pub fn end_us(&self) -> u64 {
        self.recorded.span_us.end
    }

    /// When a copy does what the trace has at `time_us`, in nanoseconds from the start.
    pub fn time_of(&self, copy: usize, time_us: u64) -> u64 {
        ((time_us + self.delay_us(copy)) as f64 * 1e3 / self.speed) as u64
    }

    fn delay_us(&self, copy: usize) -> u64 {
        STAGGER_US_MAX.min(self.recorded.len_us() / 10) * copy as u64 / self.copies as u64
    }

    /// The length of a window that holds the requests of all copies.
    pub fn secs(&self) -> u64 {
        self.time_of(self.copies - 1, self.recorded.len_us()).div_ceil(1_000_000_000).max(1)
    }

    /// The mean rate of that window.
    pub fn rate(&self) -> f64 {
        self.recorded.requests as f64 * self.copies as f64 / self.secs() as f64
    }

    /// The most copies for which this many processes can open the connections.
    pub fn copies_max(&self, procs: usize) -> usize {
        let conns_max = CONNS_MAX.min(raise_file_limit() * 9 / 10) * procs as u64;
        ((conns_max / self.recorded.conns_max.max(1)) as usize).clamp(1, COPIES_MAX)
    }

    pub fn with_copies(&self, copies: usize) -> Replay {
        Replay { copies, ..self.clone() }
    }

    /// Reaches about this rate with as many copies as fit, and the rest with their speed.
    pub(super) fn at_rate(&self, rate: f64) -> Replay {
        let times = rate / self.recorded_rate();
        let copies = ((times / self.speed) as usize).clamp(1, COPIES_MAX);
        let speed = (times / copies as f64).clamp(SPEEDS.start, SPEEDS.end);
        Replay { copies, speed, ..self.clone() }
    }

    pub fn at_path(&self, path: PathBuf) -> Replay {
        Replay { path, ..self.clone() }
    }

    /// The root for the next run.
    pub fn new_root(&self, protocol: Protocol) -> String {
        let slash = if protocol == Protocol::Zk { "/" } else { "" };
        self.prefix.clone().unwrap_or_else(|| format!("{slash}loadgen-{:x}", unique_run_id()))
    }

    pub fn with_root(&self, root: String, has_foreign_keys: bool) -> Replay {
        let owns_servers = self.owns_servers || !has_foreign_keys;
        Replay { root: Some(root), owns_servers, ..self.clone() }
    }

    pub fn root(&self) -> Option<&str> {
        self.root.as_deref()
    }

    pub fn keeps_data(&self) -> bool {
        self.keeps_data
    }

    pub fn owns_servers(&self) -> bool {
        self.owns_servers
    }
}

fn check_prefix(prefix: &str, target: &TargetArgs) -> Result<String> {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || "/-_".contains(letter);
    ensure!(
        prefix.chars().all(is_plain) && !prefix.trim_matches('/').is_empty(),
        "with --trace, --prefix {prefix:?} must be a path of letters, digits, - and _"
    );

    let prefix = prefix.trim_end_matches('/');
    let is_consul = target.protocol() == Protocol::Consul;
    Ok(if is_consul { prefix.trim_start_matches('/') } else { prefix }.into())
}

impl Recorded {
    /// Reads the trace up to the end of the span, so that damage shows before the run.
    fn read(path: &Path, span_us: Range<u64>, protocol: Protocol) -> Result<Recorded> {
        let mut reader = open_trace(path)?;
        let recorded_protocol = reader.protocol().name();
        ensure!(
            protocol.traced() == Some(reader.protocol()),
            "{} has {recorded_protocol} traffic, but the target speaks {}; replay it on a server \
             with the protocol {recorded_protocol}",
            path.display(),
            protocol.name()
        );

        let mut recorded = Recorded { span_us, ..Recorded::default() };
        let mut has_started = false;
        let mut conn_count = 0_u64;
        'blocks: while let Some(records) = reader.next_block().with_context(|| read_error(path))? {
            for Record { time_us, event } in records {
                match event {
                    _ if time_us >= recorded.span_us.end => break 'blocks,
                    Event::Start => has_started = true,
                    Event::End => recorded.span_us.end = time_us + 1,
                    Event::Open { .. } => conn_count += 1,
                    Event::Close { .. } => conn_count = conn_count.saturating_sub(1),
                    _ if has_started && time_us >= recorded.span_us.start => recorded.add(&event),
                    _ => {}
                }
                recorded.conns_max = recorded.conns_max.max(conn_count);
            }
        }

        ensure!(
            recorded.requests > 0,
            "{} has no requests in the part to replay; see `loadgen describe`, and check --warmup \
             and --secs",
            path.display()
        );
        Ok(recorded)
    }

    fn add(&mut self, event: &Event) {
        match event {
            Event::Request { request, .. } if request.class() == Class::Skipped => {
                self.skipped += 1
            }
            Event::Request { request, .. }
                if request.class().is_timed() && !request.is_global() =>
            {
                self.requests += 1;
            }
            Event::Notified { count } => self.events += u64::from(*count),
            Event::Dropped { count } => self.dropped = self.dropped.saturating_add(*count),
            _ => {}
        }
    }

    fn len_us(&self) -> u64 {
        self.span_us.end - self.span_us.start
    }
}
