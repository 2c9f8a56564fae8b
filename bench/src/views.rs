//! `bench views`: measures whether another core can serve reads from a view that is open only
//! between batches.
//!
//! One pinned thread applies batches of puts, and opens a view of the keys while it is idle. It
//! closes the view before each batch, but never waits for the reader. A second pinned thread serves
//! groups of reads that arrive at a fixed rate. Periods with and without reads alternate, so that
//! both see the same state and the same host.

use std::hint::{black_box, spin_loop};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use crossbeam::queue::ArrayQueue;
use quorate_api::Realm;
use quorate_base::Rng;
use quorate_kv::Kv;
use quorate_runtime as runtime;
use quorate_tables::Table;

use crate::apply::{self, ApplyHarness};
use crate::cpu_time;

/// A read that finds no open view within this time would go to the apply stage.
const WAIT_MAX: Duration = Duration::from_micros(200);
const BATCHES_PER_PERIOD: u64 = 100;

#[derive(clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    writes: apply::Args,
    /// The percentage of the time in which the writer applies batches.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=100))]
    busy: u32,
    /// Reads per second.
    #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// The number of reads for which the reader holds the view.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..))]
    group: u32,
}

struct View {
    keys: Table,
    is_closed: AtomicBool,
}

struct Shared {
    newest_view: ArrayQueue<Weak<View>>,
    is_reading: AtomicBool,
    is_done: AtomicBool,
}

pub fn run(args: Args) -> Result<()> {
    let cores = runtime::detect_topology().physical_cores(2);
    let [writer_core, reader_core, ..] = &cores[..] else {
        bail!("this benchmark needs two physical cores")
    };
    runtime::use_huge_pages();
    runtime::start_prefault_thread()?;
    let mut harness = ApplyHarness::new(&args.writes);
    harness.put_all(0..args.writes.keys)?;
    let shared =
        Shared { newest_view: ArrayQueue::new(1), is_reading: false.into(), is_done: false.into() };
    let (put_times, served_fraction) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| {
            runtime::pin_to_cpu(reader_core[0]);
            read(&args, &shared)
        });
        runtime::pin_to_cpu(writer_core[0]);
        let put_times = write(&args, &mut harness, &shared);
        shared.is_done.store(true, Ordering::Relaxed);
        (put_times, reader.join().expect("the reader does not panic"))
    });
    let [alone_ns, beside_reads_ns] = put_times?;
    let result = serde_json::json!({
        "keys": args.writes.keys, "batch": args.writes.batch, "busy_percent": args.busy, "reads_per_s": args.rate,
        "group": args.group, "put_alone_ns": alone_ns, "put_beside_reads_ns": beside_reads_ns, "served_from_view": served_fraction,
    });
    println!("{result}");
    Ok(())
}

/// Returns the CPU time of a put in nanoseconds, without and with reads. The latter includes
/// opening and closing the views.
fn write(args: &Args, harness: &mut ApplyHarness<'_>, shared: &Shared) -> Result<[f64; 2]> {
    let apply::Args { puts, keys, batch, seed, .. } = args.writes;
    let mut rng = Rng::new(seed);
    let mut cpu_times = [Duration::ZERO; 2];
    let pair_count = puts.div_ceil(2 * BATCHES_PER_PERIOD * batch);
    for has_reads in (0..pair_count).flat_map(|_| [false, true]) {
        let mut bodies = vec![Vec::new(); BATCHES_PER_PERIOD as usize];
        bodies
            .iter_mut()
            .for_each(|body| (0..batch).for_each(|_| harness.push_put(rng.below(keys), body)));
        let mut open_view: Option<Arc<View>> = None;
        shared.is_reading.store(has_reads, Ordering::Relaxed);
        for body in &mut bodies {
            let start = cpu_time::thread();
            if let Some(view) = open_view.take() {
                view.is_closed.store(true, Ordering::SeqCst);
            }
            harness.apply_batch(body)?;
            if has_reads {
                // The first table of the realm holds the current version of each key.
                let view = Arc::new(View {
                    keys: harness.machine.realm::<Kv>().tables()[0].view(),
                    is_closed: false.into(),
                });
                shared.newest_view.force_push(Arc::downgrade(open_view.insert(view)));
            }
            let busy_time = cpu_time::thread() - start;
            cpu_times[usize::from(has_reads)] += busy_time;
            let next_batch_at = Instant::now() + busy_time * (100 - args.busy) / args.busy;
            while Instant::now() < next_batch_at {
                spin_loop();
            }
        }
        shared.is_reading.store(false, Ordering::Relaxed);
    }
    Ok(cpu_times
        .map(|time| time.as_nanos() as f64 / (pair_count * BATCHES_PER_PERIOD * batch) as f64))
}

/// Returns the fraction of the reads that a view has served.
fn read(args: &Args, shared: &Shared) -> f64 {
    let mut rng = Rng::new(!args.writes.seed);
    let keys =
        Vec::from_iter((0..args.group << 14).map(|_| apply::key_name(rng.below(args.writes.keys))));
    let mut groups = keys.chunks(args.group as usize).cycle();
    let interval = Duration::from_secs(1) * args.group / args.rate;
    let mut last_view = Weak::new();
    let mut response = Vec::new();
    let mut arrival = Instant::now();
    let mut served_count = 0;
    let mut late_count = 0;
    while !shared.is_done.load(Ordering::Relaxed) {
        let now = Instant::now();
        if !shared.is_reading.load(Ordering::Relaxed) {
            arrival = now + interval;
        }
        if now < arrival {
            continue;
        }
        last_view = shared.newest_view.pop().unwrap_or(last_view);
        if let Some(view) =
            last_view.upgrade().filter(|view| !view.is_closed.load(Ordering::SeqCst))
        {
            for key in groups.next().expect("the groups repeat") {
                response.extend_from_slice(view.keys.get(key).expect("every key exists"));
            }
            black_box(&mut response).clear();
            served_count += 1;
            arrival += interval;
        } else if now > arrival + WAIT_MAX {
            late_count += 1;
            arrival += interval;
        }
    }
    f64::from(served_count) / f64::from(served_count + late_count)
}
