//! Measures whether a disk can sustain log writes, checkpoint writes and leaf reads at the same time. No replica code runs.
//!
//! All files are written once before the first case, so no case allocates space. Every request is direct, and every write is
//! synced. Each request in flight has a thread of its own. The program prints one JSON object for each case.

use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use quorate_base::{BlockMut, Rng};
use serde_json::{Value, json};

const PAGE: u64 = 4096;
const MIB: u64 = 1 << 20;
const LOG_FILE_BYTES: u64 = 256 * MIB;
/// The size of a log record. Records arrive at a constant rate.
const RECORD_BYTES: u64 = 1000;

#[derive(clap::Args)]
pub struct Args {
    /// Directory for the scratch files, on the disk to be measured.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Seconds per case.
    #[arg(long, default_value_t = 5.0)]
    secs: f64,
    /// Size of the page file in MiB.
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// Log write rate in MB per second.
    #[arg(long, default_value_t = 22.0)]
    log_rate: f64,
    /// Run only the cases that compare whole-extent writes with scattered 4 KiB writes.
    #[arg(long)]
    main_cases: bool,
}

/// A stream of reads or writes to the page file.
#[derive(Clone, Copy)]
struct Stream {
    /// The request size. With `varies_size`, half of the requests are one page larger.
    bytes: u64,
    varies_size: bool,
    random: bool,
    depth: u64,
    /// The target rate in bytes per second, or `None` to run as fast as the disk allows.
    rate: Option<f64>,
}

struct Case {
    name: String,
    log: bool,
    writes: Option<Stream>,
    reads: Option<Stream>,
}

fn cases(args: &Args) -> Vec<Case> {
    let sequential = Stream { bytes: MIB, varies_size: false, random: false, depth: 4, rate: None };
    let pages = Stream { bytes: PAGE, random: true, depth: 64, ..sequential };
    let leaves = Stream { varies_size: true, ..pages };
    let mut cases = Vec::new();
    let mut add = |name: &str, log, writes, reads| cases.push(Case { name: name.into(), log, writes, reads });
    if !args.main_cases {
        add("sequential writes", false, Some(sequential), None);
        add("sequential reads", false, None, Some(sequential));
        add("sequential writes and reads", false, Some(sequential), Some(sequential));
        add("random writes of 4 KiB", false, Some(pages), None);
    }
    add("random reads of 4 KiB", false, None, Some(pages));
    add("log alone", true, None, None);
    for factor in [2.3, 3.9] {
        let rate = Some(factor * args.log_rate * 1e6);
        let extents = |bytes| Stream { bytes, depth: 2, rate, ..pages };
        for (label, writes) in [
            ("strips of 256 KiB", extents(MIB / 4)),
            ("strips of 1 MiB", extents(MIB)),
            ("holes of 4 KiB", Stream { rate, ..pages }),
        ] {
            if !args.main_cases {
                add(&format!("log, {label} at {factor} x"), true, Some(writes), None);
            }
            add(&format!("log, {label} at {factor} x, reads"), true, Some(writes), Some(leaves));
        }
        // A starting node can throttle its reads. This case shows whether throttling keeps the log latency low.
        if !args.main_cases {
            let paced = Stream { rate: Some(10_000.0 * PAGE as f64), ..leaves };
            let name = format!("log, strips of 256 KiB at {factor} x, 10,000 reads/s");
            add(&name, true, Some(extents(MIB / 4)), Some(paced));
        }
    }
    cases
}

pub fn run(args: Args) -> Result<(), String> {
    let describe_error =
        |e: io::Error| format!("{}: {e}; pass --dir of a disk that takes O_DIRECT", args.dir.display());
    if args.mib == 0 || args.secs <= 0.0 || args.log_rate <= 0.0 {
        return Err("--mib, --secs and --log-rate must be above 0".into());
    }
    let log = create_scratch_file(&args.dir, LOG_FILE_BYTES).map_err(describe_error)?;
    let pages = create_scratch_file(&args.dir, args.mib * MIB).map_err(describe_error)?;
    for case in cases(&args) {
        // Let a rate-limited disk refill its burst budget after the previous case.
        thread::sleep(Duration::from_millis(500));
        println!("{}", measure(&args, &case, &log, &pages).map_err(describe_error)?);
    }
    Ok(())
}

/// Makes a file of random bytes. The file has no name, so it disappears when the program ends.
fn create_scratch_file(dir: &Path, size: u64) -> io::Result<File> {
    let flags = libc::O_DIRECT | libc::O_DSYNC | libc::O_TMPFILE;
    let file = OpenOptions::new().read(true).write(true).custom_flags(flags).open(dir)?;
    let block = random_block(8 * MIB, &mut Rng::new(size));
    for offset in (0..size).step_by(block.len()) {
        file.write_all_at(block.bytes(), offset)?;
    }
    Ok(file)
}

fn random_block(bytes: u64, rng: &mut Rng) -> BlockMut {
    let mut block = BlockMut::zeroed(bytes as usize);
    block.bytes_mut().chunks_mut(8).for_each(|word| word.copy_from_slice(&rng.next_u64().to_le_bytes()));
    block
}

/// The time interval during which a case runs.
#[derive(Clone, Copy)]
struct Window {
    start: Instant,
    end: Instant,
}

impl Window {
    /// Sleeps until `secs` after the start of the window. Returns false if the window has ended by then.
    fn sleep_until(self, secs: f64) -> bool {
        let wake_time = self.start + Duration::from_secs_f64(secs);
        thread::sleep(wake_time.min(self.end).saturating_duration_since(Instant::now()));
        Instant::now() < self.end
    }
}

struct IoStats {
    requests: u64,
    bytes: u64,
    latency_us: Histogram<u64>,
}

impl IoStats {
    fn new() -> IoStats {
        let latency_us = Histogram::new_with_bounds(1, 600_000_000, 3).expect("3 digits");
        IoStats { requests: 0, bytes: 0, latency_us }
    }

    fn to_json(&self, secs: f64) -> Value {
        json!({
            "requests_per_s": (self.requests as f64 / secs).round(),
            "bytes_per_s": (self.bytes as f64 / secs).round(),
            "p50_us": self.latency_us.value_at_quantile(0.5),
            "p99_us": self.latency_us.value_at_quantile(0.99),
            "p999_us": self.latency_us.value_at_quantile(0.999),
            "max_us": self.latency_us.max(),
        })
    }
}

fn measure(args: &Args, case: &Case, log: &File, pages: &File) -> io::Result<Value> {
    // Give the threads time to start.
    let start = Instant::now() + Duration::from_millis(100);
    let window = Window { start, end: start + Duration::from_secs_f64(args.secs) };
    let size = args.mib * MIB;
    let counters = [AtomicU64::new(0), AtomicU64::new(0)];
    thread::scope(|scope| {
        let mut groups = Vec::new();
        if case.log {
            groups.push(("log", vec![scope.spawn(move || run_log_writer(log, args.log_rate * 1e6, window))]));
        }
        for (is_write, stream, counter) in [(true, case.writes, &counters[0]), (false, case.reads, &counters[1])] {
            let Some(stream) = stream else { continue };
            let spawn = |_| scope.spawn(move || run_stream(pages, size, stream, is_write, counter, window));
            groups.push((if is_write { "writes" } else { "reads" }, (0..stream.depth).map(spawn).collect()));
        }
        let mut row = json!({ "case": case.name, "secs": args.secs });
        for (name, threads) in groups {
            let mut total = IoStats::new();
            for thread in threads {
                let stats = thread.join().expect("no thread panics")?;
                total.requests += stats.requests;
                total.bytes += stats.bytes;
                total.latency_us += stats.latency_us;
            }
            row[name] = total.to_json(args.secs);
        }
        if let Some(rate) = case.writes.and_then(|stream| stream.rate) {
            row["writes"]["wanted_bytes_per_s"] = json!(rate.round());
        }
        Ok(row)
    })
}

/// Writes the log, starting at most one write per millisecond. Each write contains the records that are due. A record's latency
/// is measured from its due time, so a stall counts against every record that it delays.
fn run_log_writer(file: &File, rate: f64, window: Window) -> io::Result<IoStats> {
    let (block, mut stats) = (random_block(MIB, &mut Rng::new(1)), IoStats::new());
    let interval_secs = RECORD_BYTES as f64 / rate;
    let (mut written, mut offset, mut next_write_secs) = (0, 0, 0.001);
    while window.sleep_until(next_write_secs) {
        let now = window.start.elapsed().as_secs_f64();
        let records = ((now / interval_secs) as u64 - written).min(MIB / RECORD_BYTES);
        let len = (records * RECORD_BYTES).next_multiple_of(PAGE);
        offset = if offset + len > LOG_FILE_BYTES { 0 } else { offset };
        file.write_all_at(&block.bytes()[..len as usize], offset)?;
        let done_secs = window.start.elapsed().as_secs_f64();
        for record in written..written + records {
            stats.latency_us.saturating_record(((done_secs - record as f64 * interval_secs) * 1e6) as u64);
        }
        stats.requests += 1;
        stats.bytes += records * RECORD_BYTES;
        (written, offset, next_write_secs) = (written + records, offset + len, now + 0.001);
    }
    Ok(stats)
}

/// Keeps one request of a stream in flight. The threads of the stream take sequence numbers from the shared `counter`.
fn run_stream(
    file: &File,
    size: u64,
    stream: Stream,
    is_write: bool,
    counter: &AtomicU64,
    window: Window,
) -> io::Result<IoStats> {
    let mut rng = Rng::new(RandomState::new().hash_one(0));
    let (mut block, mut stats) = (random_block(stream.bytes + PAGE, &mut rng), IoStats::new());
    let slots = (size / stream.bytes - u64::from(stream.varies_size)).max(1);
    loop {
        let sequence = counter.fetch_add(1, Relaxed);
        if !window.sleep_until(stream.rate.map_or(0.0, |rate| (sequence * stream.bytes) as f64 / rate)) {
            return Ok(stats);
        }
        // Sequential reads are offset from sequential writes by half the file.
        let sequential_slot = sequence + if is_write { 0 } else { slots / 2 };
        let offset = stream.bytes * if stream.random { rng.below(slots) } else { sequential_slot % slots };
        let len = stream.bytes + if stream.varies_size && rng.chance(0.5) { PAGE } else { 0 };
        let (bytes, start) = (&mut block.bytes_mut()[..len as usize], Instant::now());
        if is_write {
            file.write_all_at(bytes, offset)?
        } else {
            file.read_exact_at(bytes, offset)?
        }
        stats.latency_us.saturating_record(start.elapsed().as_micros() as u64);
        stats.requests += 1;
        stats.bytes += len;
    }
}
