//! Measures whether a disk can take a log, checkpoints and reads of leaves at the same time. No code of the replica runs.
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
const LOG_FILE: u64 = 256 * MIB;
/// The log gets records of this size at a steady rate.
const RECORD: u64 = 1000;

#[derive(clap::Args)]
pub struct Args {
    /// Folder for the scratch files, on the disk to be measured.
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// Seconds per case.
    #[arg(long, default_value_t = 5.0)]
    secs: f64,
    /// MiB of the page file.
    #[arg(long, default_value_t = 2048)]
    mib: u64,
    /// MB of log per second.
    #[arg(long, default_value_t = 22.0)]
    log_rate: f64,
    /// Run only the cases that decide between strips and holes.
    #[arg(long)]
    main_cases: bool,
}

/// Requests of one kind to the page file.
#[derive(Clone, Copy)]
struct Stream {
    /// A request has this size, or with `ragged` one page more in half of the cases.
    bytes: u64,
    ragged: bool,
    random: bool,
    depth: u64,
    /// Bytes per second. Without a rate, the stream takes what the disk gives.
    rate: Option<f64>,
}

struct Case {
    name: String,
    log: bool,
    writes: Option<Stream>,
    reads: Option<Stream>,
}

fn cases(args: &Args) -> Vec<Case> {
    let ordered = Stream { bytes: MIB, ragged: false, random: false, depth: 4, rate: None };
    let pages = Stream { bytes: PAGE, random: true, depth: 64, ..ordered };
    let leaves = Stream { ragged: true, ..pages };
    let mut cases = Vec::new();
    let mut add = |name: &str, log, writes, reads| cases.push(Case { name: name.into(), log, writes, reads });
    if !args.main_cases {
        add("sequential writes", false, Some(ordered), None);
        add("sequential reads", false, None, Some(ordered));
        add("sequential writes and reads", false, Some(ordered), Some(ordered));
        add("random writes of 4 KiB", false, Some(pages), None);
    }
    add("random reads of 4 KiB", false, None, Some(pages));
    add("log alone", true, None, None);
    for factor in [2.3, 3.9] {
        let rate = Some(factor * args.log_rate * 1e6);
        let strips = |bytes| Stream { bytes, depth: 2, rate, ..pages };
        for (what, writes) in [
            ("strips of 256 KiB", strips(MIB / 4)),
            ("strips of 1 MiB", strips(MIB)),
            ("holes of 4 KiB", Stream { rate, ..pages }),
        ] {
            if !args.main_cases {
                add(&format!("log, {what} at {factor} x"), true, Some(writes), None);
            }
            add(&format!("log, {what} at {factor} x, reads"), true, Some(writes), Some(leaves));
        }
        // A start can pace its reads. This case shows whether the log then keeps its latency.
        if !args.main_cases {
            let paced = Stream { rate: Some(10_000.0 * PAGE as f64), ..leaves };
            let name = format!("log, strips of 256 KiB at {factor} x, 10,000 reads/s");
            add(&name, true, Some(strips(MIB / 4)), Some(paced));
        }
    }
    cases
}

pub fn run(args: Args) -> Result<(), String> {
    let fault =
        |e: io::Error| format!("{}: {e}; pass --dir of a disk that takes O_DIRECT", args.dir.display());
    if args.mib == 0 || args.secs <= 0.0 || args.log_rate <= 0.0 {
        return Err("--mib, --secs and --log-rate must be above 0".into());
    }
    let log = scratch(&args.dir, LOG_FILE).map_err(fault)?;
    let pages = scratch(&args.dir, args.mib * MIB).map_err(fault)?;
    for case in cases(&args) {
        // A disk that is limited by a budget recovers from the case before.
        thread::sleep(Duration::from_millis(500));
        println!("{}", measure(&args, &case, &log, &pages).map_err(fault)?);
    }
    Ok(())
}

/// Makes a file of random bytes. The file has no name, so it disappears when the program ends.
fn scratch(dir: &Path, size: u64) -> io::Result<File> {
    let flags = libc::O_DIRECT | libc::O_DSYNC | libc::O_TMPFILE;
    let file = OpenOptions::new().read(true).write(true).custom_flags(flags).open(dir)?;
    let block = noise(8 * MIB, &mut Rng::new(size));
    for at in (0..size).step_by(block.len()) {
        file.write_all_at(block.bytes(), at)?;
    }
    Ok(file)
}

fn noise(bytes: u64, rng: &mut Rng) -> BlockMut {
    let mut block = BlockMut::zeroed(bytes as usize);
    block.bytes_mut().chunks_mut(8).for_each(|word| word.copy_from_slice(&rng.next_u64().to_le_bytes()));
    block
}

/// The time in which a case runs.
#[derive(Clone, Copy)]
struct Window {
    begin: Instant,
    end: Instant,
}

impl Window {
    /// Waits until the schedule has reached this second. Returns false if the case is over by then.
    fn reach(self, secs: f64) -> bool {
        let due = self.begin + Duration::from_secs_f64(secs);
        thread::sleep(due.min(self.end).saturating_duration_since(Instant::now()));
        Instant::now() < self.end
    }
}

struct Tally {
    requests: u64,
    bytes: u64,
    micros: Histogram<u64>,
}

impl Tally {
    fn new() -> Tally {
        let micros = Histogram::new_with_bounds(1, 600_000_000, 3).expect("3 digits");
        Tally { requests: 0, bytes: 0, micros }
    }

    fn json(&self, secs: f64) -> Value {
        json!({
            "requests_per_s": (self.requests as f64 / secs).round(),
            "bytes_per_s": (self.bytes as f64 / secs).round(),
            "p50_us": self.micros.value_at_quantile(0.5),
            "p99_us": self.micros.value_at_quantile(0.99),
            "p999_us": self.micros.value_at_quantile(0.999),
            "max_us": self.micros.max(),
        })
    }
}

fn measure(args: &Args, case: &Case, log: &File, pages: &File) -> io::Result<Value> {
    // The threads get a moment to start.
    let begin = Instant::now() + Duration::from_millis(100);
    let window = Window { begin, end: begin + Duration::from_secs_f64(args.secs) };
    let size = args.mib * MIB;
    let turns = [AtomicU64::new(0), AtomicU64::new(0)];
    thread::scope(|scope| {
        let mut groups = Vec::new();
        if case.log {
            groups.push(("log", vec![scope.spawn(move || append(log, args.log_rate * 1e6, window))]));
        }
        for (write, stream, turn) in [(true, case.writes, &turns[0]), (false, case.reads, &turns[1])] {
            let Some(stream) = stream else { continue };
            let spawn = |_| scope.spawn(move || request(pages, size, stream, write, turn, window));
            groups.push((if write { "writes" } else { "reads" }, (0..stream.depth).map(spawn).collect()));
        }
        let mut row = json!({ "case": case.name, "secs": args.secs });
        for (name, threads) in groups {
            let mut sum = Tally::new();
            for thread in threads {
                let tally = thread.join().expect("no thread panics")?;
                sum.requests += tally.requests;
                sum.bytes += tally.bytes;
                sum.micros += tally.micros;
            }
            row[name] = sum.json(args.secs);
        }
        if let Some(rate) = case.writes.and_then(|stream| stream.rate) {
            row["writes"]["wanted_bytes_per_s"] = json!(rate.round());
        }
        Ok(row)
    })
}

/// Writes the log. Each write takes all records that are due, and at most one write begins in a millisecond. The latency of a
/// record counts from the time at which it was due, so a stall counts for every record that it delays.
fn append(file: &File, rate: f64, window: Window) -> io::Result<Tally> {
    let (block, mut tally) = (noise(MIB, &mut Rng::new(1)), Tally::new());
    let gap = RECORD as f64 / rate;
    let (mut written, mut at, mut next) = (0, 0, 0.001);
    while window.reach(next) {
        let now = window.begin.elapsed().as_secs_f64();
        let records = ((now / gap) as u64 - written).min(MIB / RECORD);
        let len = (records * RECORD).next_multiple_of(PAGE);
        at = if at + len > LOG_FILE { 0 } else { at };
        file.write_all_at(&block.bytes()[..len as usize], at)?;
        let done = window.begin.elapsed().as_secs_f64();
        for record in written..written + records {
            tally.micros.saturating_record(((done - record as f64 * gap) * 1e6) as u64);
        }
        tally.requests += 1;
        tally.bytes += records * RECORD;
        (written, at, next) = (written + records, at + len, now + 0.001);
    }
    Ok(tally)
}

/// Keeps one request of a stream in flight. The threads of a stream take their turns from one counter.
fn request(
    file: &File,
    size: u64,
    stream: Stream,
    write: bool,
    turns: &AtomicU64,
    window: Window,
) -> io::Result<Tally> {
    let mut rng = Rng::new(RandomState::new().hash_one(0));
    let (mut block, mut tally) = (noise(stream.bytes + PAGE, &mut rng), Tally::new());
    let places = (size / stream.bytes - u64::from(stream.ragged)).max(1);
    loop {
        let turn = turns.fetch_add(1, Relaxed);
        if !window.reach(stream.rate.map_or(0.0, |rate| (turn * stream.bytes) as f64 / rate)) {
            return Ok(tally);
        }
        // Sequential reads begin half a file away from sequential writes.
        let ordered = turn + if write { 0 } else { places / 2 };
        let at = stream.bytes * if stream.random { rng.below(places) } else { ordered % places };
        let len = stream.bytes + if stream.ragged && rng.chance(0.5) { PAGE } else { 0 };
        let (bytes, began) = (&mut block.bytes_mut()[..len as usize], Instant::now());
        if write {
            file.write_all_at(bytes, at)?
        } else {
            file.read_exact_at(bytes, at)?
        }
        tally.micros.saturating_record(began.elapsed().as_micros() as u64);
        tally.requests += 1;
        tally.bytes += len;
    }
}
