//! Measures the ordered table and the `kv` realm in isolation from the server.

use std::hint::black_box;
use std::time::Instant;

use anyhow::{Context, Result};
use quorate_api::{ApplyContext, Effects, Meter, Progress, Realm};
use quorate_base::{Index, Nanos, Rng};
use quorate_kv::Kv;
use quorate_kv::ops::{self, Op, Put, Query, Range};
use quorate_tables::access::AlwaysOk;
use quorate_tables::snapshot::{EncodeStep, LoadedPart, Loader, SnapshotEncoder};
use quorate_tables::{Command, Envelope, History, Table};

#[derive(clap::Args)]
pub struct Args {
    /// Number of records.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
    /// Value size in bytes. Keys are 32 bytes long.
    #[arg(long, default_value_t = 100)]
    value: usize,
    /// Only fill the realm and print its memory usage.
    #[arg(long)]
    memory: bool,
}

pub fn run(args: Args) -> Result<()> {
    if args.memory {
        return bench_memory(&args);
    }
    bench_table(&args);
    bench_kv(&args);
    Ok(())
}

/// Returns a key of 32 bytes. All keys share a 16-byte prefix, as real keys tend to, which is
/// followed by a hash of `index`.
fn key(index: u64) -> [u8; 32] {
    let hash = index.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut key = *b"/bench/records/-0000000000000000";
    for (index, digit) in key[16..].iter_mut().enumerate() {
        *digit = b"0123456789abcdef"[(hash >> (60 - 4 * index) & 15) as usize];
    }
    key
}

fn time_total(label: &str, count: u64, work: impl FnOnce()) {
    let start = Instant::now();
    work();
    println!("{label:44} {:8.0} ns", start.elapsed().as_nanos() as f64 / count as f64);
}

/// Calls `operation` with each index below `count`, and prints the mean duration of a call.
fn time_each(label: &str, count: u64, operation: impl FnMut(u64)) {
    time_total(label, count, || (0..count).for_each(operation));
}

fn bench_table(args: &Args) {
    let key_count = args.keys;
    let value = vec![7; args.value];
    let meter = Meter::unlimited();
    let mut table = Table::new();
    time_each("table: put, new, random keys", key_count, |index| {
        _ = table.put(&key(index), &value, &meter)
    });

    let mut rng = Rng::new(1);
    time_each("table: get, random keys", key_count, |_| {
        _ = black_box(table.get(&key(rng.below(key_count)), &meter))
    });
    time_each("table: put, replacing, random keys", key_count, |_| {
        _ = table.put(&key(rng.below(key_count)), &value, &meter)
    });
    time_total("table: ascend, per record", key_count, || {
        let access = table.required(&meter);
        let total_bytes: usize = table
            .ascend(std::ops::Bound::Unbounded, access)
            .always_ok()
            .map(|(key, value)| key.len() + value.len())
            .sum();
        black_box(total_bytes);
    });

    let mut max_us = 0;
    let frozen_table = table.freeze();
    time_each("table: put, replacing, while frozen", key_count, |_| {
        let start = Instant::now();
        table.put(&key(rng.below(key_count)), &value, &meter);
        max_us = max_us.max(start.elapsed().as_micros());
    });
    println!("{:44} {max_us:8} us", "  the longest of them");
    drop(frozen_table);

    bench_snapshot(&mut table, key_count);

    let mut ascending_table = Table::new();
    time_each("table: put, new, ascending keys", key_count, |index| {
        _ = ascending_table.put(&index.to_be_bytes(), &value, &meter)
    });
}

fn bench_snapshot(table: &mut Table, key_count: u64) {
    let mut encoder = SnapshotEncoder::new(Index(1), vec![(1, 0, table.freeze().into())]);
    let mut loader = Loader::new(Index(1));
    let mut chunks = Vec::new();
    time_total("snapshot: write, per record", key_count, || {
        loop {
            match encoder.advance(1_000) {
                EncodeStep::More => {}
                EncodeStep::Chunk(block) => chunks.push(block),
                EncodeStep::End => break,
            }
        }
    });

    time_total("snapshot: load, per record", key_count, || {
        for block in &chunks {
            loader.feed(block.padded()).expect("just written");
        }
    });
    let LoadedPart::Table(loaded_table) = &loader.finish().expect("complete")[0].2 else {
        unreachable!("a table")
    };
    assert_eq!(loaded_table.digest(), table.digest());
}

fn payload(index: u64, value: &[u8]) -> Vec<u8> {
    Op::Put(Put { key: key(index).into(), value: value.into(), ..Put::default() }).encode()
}

/// Measures puts of the keys with the given indexes. The payloads are encoded in groups, outside
/// the timed section.
fn bench_puts(
    kv: &mut Kv,
    label: &str,
    value: &[u8],
    keys: impl Iterator<Item = u64>,
    wants_reply: bool,
) {
    let envelope = Envelope { realm: Kv::ID, kind: ops::WRITE, ..Envelope::default() };
    let ctx = ApplyContext { ticks: Nanos(1), ..ApplyContext::default() };
    let mut effects = Effects::new(wants_reply);

    let mut total_ns = 0;
    let mut count = 0u64;
    let mut max_us = 0;
    let mut keys = keys.peekable();
    while keys.peek().is_some() {
        let batch: Vec<_> = keys.by_ref().take(1_000).map(|index| payload(index, value)).collect();
        let start = Instant::now();
        for payload in &batch {
            let put_start = Instant::now();
            while kv.apply(&ctx, &Command { envelope, payload }, &mut effects, &Meter::unlimited())
                == Progress::Pending
            {}
            max_us = max_us.max(put_start.elapsed().as_micros());
        }
        total_ns += start.elapsed().as_nanos();
        count += batch.len() as u64;
        effects.reply.clear();
        effects.changes.clear();
    }
    println!("{label:44} {:8.0} ns, longest {max_us} us", total_ns as f64 / count as f64);
}

fn bench_kv(args: &Args) {
    let key_count = args.keys;
    let value = vec![7; args.value];
    let mut kv = Kv::new();
    let mut rng = Rng::new(2);
    bench_puts(&mut kv, "kv: apply put, new keys", &value, 0..key_count, true);
    let random_keys: Vec<u64> = (0..key_count).map(|_| rng.below(key_count)).collect();
    bench_puts(&mut kv, "kv: apply put, replacing", &value, random_keys.iter().copied(), true);
    let random_keys = random_keys.into_iter().take(500_000);
    bench_puts(&mut kv, "kv: apply put, replacing, reply not wanted", &value, random_keys, false);
    let queries: Vec<_> = (0..key_count.min(500_000))
        .map(|_| {
            Query::Range(Range { key: key(rng.below(key_count)).into(), ..Range::default() })
                .encode()
        })
        .collect();
    let mut out = Vec::new();
    time_total("kv: read one key", queries.len() as u64, || {
        for query in &queries {
            out.clear();
            kv.read(query, &mut out, &Meter::unlimited()).expect("no page is evicted");
        }
    });
    let revision = kv.revision();
    let envelope = Envelope { realm: Kv::ID, kind: ops::WRITE, ..Envelope::default() };
    let compact_payload = Op::Compact { revision }.encode();
    let mut effects = Effects::default();
    let apply = |kv: &mut Kv, kind, payload: &[u8], effects: &mut Effects| {
        let command = Command { envelope: Envelope { kind, ..envelope }, payload };
        assert_eq!(
            kv.apply(&ApplyContext::default(), &command, effects, &Meter::unlimited()),
            Progress::Done
        );
    };
    apply(&mut kv, ops::WRITE, &compact_payload, &mut effects);
    let history_len = kv.history().map_or(0, History::len);
    time_total("kv: free one superseded version", history_len, || {
        for _ in 0..history_len / 250 + 1 {
            apply(&mut kv, ops::COMPACT_STEP, &[], &mut effects);
        }
    });
    bench_puts(
        &mut kv,
        "kv: apply put, replacing, no history",
        &value,
        0..key_count.min(200_000),
        true,
    );
}

/// Fills the `kv` realm as the server would, and prints the memory used per key.
fn bench_memory(args: &Args) -> Result<()> {
    let value = vec![7; args.value];
    let rss_before = resident_bytes()?;
    let mut kv = Kv::new();
    bench_puts(&mut kv, "kv: apply put, new keys", &value, 0..args.keys, false);
    let table_bytes = kv.tables().iter().map(Table::size_bytes).sum::<u64>()
        + kv.history().map_or(0, History::size_bytes);
    let rss_growth = resident_bytes()? - rss_before;
    let per_key = |bytes: u64| bytes as f64 / args.keys as f64;
    println!("{:44} {:8.1} bytes per key", "records in the tables", per_key(table_bytes));
    println!(
        "{:44} {:8.1} bytes per key, {} MiB",
        "resident memory",
        per_key(rss_growth),
        rss_growth >> 20
    );
    Ok(())
}

fn resident_bytes() -> Result<u64> {
    let text =
        std::fs::read_to_string("/proc/self/statm").context("cannot read /proc/self/statm")?;
    let pages = text.split(' ').nth(1).and_then(|field| field.parse::<u64>().ok());
    pages
        .map(|pages| pages * 4096)
        .with_context(|| format!("/proc/self/statm has no second field: {text}"))
}
