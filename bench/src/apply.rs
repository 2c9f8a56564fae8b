//! `bench apply`: measures the cost of a put and the duration of a turn in the state machine alone,
//! without log or sockets. The workload covers inserts, overwrites, compactions and concurrent
//! snapshots.

use anyhow::{Context, Result};
use quorate_api::{ApplyContext, ApplyResult, Effects, Machine, StateSize};
use quorate_base::meter::Meter;
use quorate_base::{Index, Nanos, Origin, Rng};
use quorate_kv::ops::{Op, Put, Write};
use quorate_kv::{self as kv, Kv};
use quorate_pipeline::apply::COMMANDS_PER_TURN;
use quorate_runtime as runtime;
use quorate_tables::snapshot::{EncodeStep, SnapshotEncoder};
use quorate_tables::{Command, Envelope};

use crate::cpu_time;

#[derive(clap::Args)]
pub struct Args {
    #[arg(long, default_value_t = 1_000_000)]
    puts: u64,
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Value size in bytes.
    #[arg(long, default_value_t = 100)]
    value: usize,
    /// Commands per batch.
    #[arg(long, default_value_t = 300)]
    batch: u64,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Prefetch the keys of upcoming commands, as the server does.
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set)]
    prefetch: bool,
    /// Insert every key once before the random puts begin.
    #[arg(long)]
    fill: bool,
    /// Encode snapshots continuously, one step after each turn.
    #[arg(long)]
    snapshots: bool,
}

pub fn run(args: Args) -> Result<()> {
    // Use the same memory settings as the server.
    runtime::use_huge_pages();
    runtime::start_prefault_thread()?;
    let mut harness = ApplyHarness::new(&args);
    if args.fill {
        harness.put_all(0..args.keys)?;
        harness.report("new keys");
    }
    let mut rng = Rng::new(args.seed);
    harness.put_all((0..args.puts).map(|_| rng.below(args.keys)))?;
    harness.report("random keys");
    Ok(())
}

fn key_name(number: u64) -> Vec<u8> {
    format!("/loadgen/k{number:022}").into_bytes()
}

/// Runs the state machine the way the apply stage does.
struct ApplyHarness<'a> {
    args: &'a Args,
    machine: Machine,
    effects: Effects,
    index: u64,
    sequence: u64,
    snapshot: Option<SnapshotEncoder>,
    turn_cpu_secs: Vec<f64>,
    put_count: u64,
}

impl ApplyHarness<'_> {
    fn new(args: &Args) -> ApplyHarness<'_> {
        let mut machine = Machine::new(&quorate_all_protocols::realms());
        machine.on_become_leader(Nanos(0));
        ApplyHarness {
            args,
            machine,
            effects: Effects::new(true),
            index: 0,
            sequence: 0,
            snapshot: None,
            turn_cpu_secs: Vec::new(),
            put_count: 0,
        }
    }

    fn put_all(&mut self, keys: impl Iterator<Item = u64>) -> Result<()> {
        let mut body = Vec::new();
        let mut keys = keys.peekable();
        while keys.peek().is_some() {
            body.clear();
            for key in keys.by_ref().take(self.args.batch as usize) {
                self.push_put(key, &mut body);
            }
            self.apply_batch(&mut body)?;
        }
        Ok(())
    }

    fn apply_batch(&mut self, body: &mut Vec<u8>) -> Result<()> {
        // Append the commands that timers propose, such as compactions.
        self.machine.poll_due_commands(Nanos(self.index + 1), 1, body, &Meter::unlimited());
        let mut rest = &body[..];
        while !rest.is_empty() {
            runtime::check_heap_growth();
            let start = cpu_time::thread();
            rest = self.turn(rest)?;
            self.turn_cpu_secs.push((cpu_time::thread() - start).as_secs_f64());
        }
        Ok(())
    }

    fn push_put(&mut self, key: u64, body: &mut Vec<u8>) {
        self.sequence += 1;
        self.put_count += 1;
        let put = Put { key: key_name(key), value: vec![b'x'; self.args.value], ..Put::default() };
        let payload = Write { ops: vec![Op::Put(put)] }.encode();
        let envelope = Envelope {
            realm: Kv::ID,
            kind: kv::ops::WRITE,
            origin: Origin(1),
            sequence: self.sequence,
            ..Envelope::default()
        };
        envelope.write(&payload, body);
    }

    /// Applies as many commands as the server does in one turn. Returns the unapplied rest of
    /// `body`.
    fn turn<'b>(&mut self, body: &'b [u8]) -> Result<&'b [u8]> {
        self.index += 1;
        let ctx = ApplyContext {
            index: Index(self.index),
            wall_ms: 0,
            ticks: Nanos(self.index),
            ..ApplyContext::default()
        };
        let mut rest = body;
        let mut unprefetched_len = body.len();
        let mut applied_count = 0;
        while !rest.is_empty() && applied_count < COMMANDS_PER_TURN {
            if self.args.prefetch && rest.len() <= unprefetched_len {
                unprefetched_len = rest.len() - self.machine.prefetch(rest);
            }
            let command = Command::decode(&mut rest).context("cannot decode a command")?;
            while self.machine.apply(
                &ctx,
                &command,
                true,
                &mut self.effects,
                &Meter::unlimited(),
            )? == ApplyResult::Pending
            {}
            applied_count += 1;
        }
        self.machine.end_batch();
        if self.args.snapshots {
            let snapshot = self.snapshot.get_or_insert_with(|| self.machine.freeze(ctx.index));
            if matches!(snapshot.advance(COMMANDS_PER_TURN), EncodeStep::End) {
                self.snapshot = None;
            }
        }
        Ok(rest)
    }

    fn report(&mut self, label: &str) {
        let turn_cpu_secs = &mut self.turn_cpu_secs;
        let mean_ns = turn_cpu_secs.iter().sum::<f64>() * 1e9 / self.put_count as f64;
        turn_cpu_secs.sort_by(f64::total_cmp);
        let quantile_us = |quantile: f64| {
            turn_cpu_secs[((turn_cpu_secs.len() - 1) as f64 * quantile) as usize] * 1e6
        };
        let StateSize { records: record_count, bytes: size_bytes } = self.machine.size();
        println!(
            "{label}: {mean_ns:.0} ns per put; turns: median {:.0} us, p99 {:.0}, p99.9 {:.0}, \
             longest {:.0}; {record_count} records of {size_bytes} bytes in all",
            quantile_us(0.5),
            quantile_us(0.99),
            quantile_us(0.999),
            quantile_us(1.0),
        );
        self.turn_cpu_secs.clear();
        self.put_count = 0;
    }
}
