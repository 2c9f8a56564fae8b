//! Measures the cost of thousands of idle ZooKeeper sessions, which send nothing but pings.
//!
//! One thread uses blocking sockets, so each message costs exactly one system call. The limit on
//! open files restricts the number of sessions per process, so run several processes if you need
//! more. The workloads in which sessions set watches or expire are in `jobs`.

mod client;

use std::net::SocketAddr;

use anyhow::{Result, bail, ensure};
use clap::Args;
use client::{Client, open_sessions};

use crate::clock::{Clock, MILLI, SECOND};
use crate::hosts::procfs;
use crate::plan::resolve;

#[derive(Args, Debug)]
pub struct IdleArgs {
    /// Addresses of the servers of one cluster. Sessions are assigned round-robin
    #[arg(long, value_delimiter = ',', required = true)]
    pub addr: Vec<String>,
    #[arg(long, default_value_t = 10_000)]
    pub sessions: usize,
    #[arg(long, default_value_t = 10_000)]
    pub timeout_ms: i32,
    /// How long to ping, in seconds
    #[arg(long, default_value_t = 20)]
    pub secs: u64,
    /// Processes whose CPU time is counted
    #[arg(long, value_delimiter = ',')]
    pub server_pid: Vec<u32>,
}

pub fn run(args: &IdleArgs) -> Result<String> {
    let servers: Vec<SocketAddr> =
        args.addr.iter().map(|address| resolve(address)).collect::<Result<_>>()?;
    ensure!(args.sessions > 0, "--sessions must be at least 1");
    let mut clients = open_sessions(&servers, args.sessions, args.timeout_ms)?;
    measure_idle(args, &mut clients)
}

fn cpu_us(pids: &[u32]) -> u64 {
    pids.iter().filter_map(|pid| procfs::usage(*pid)).map(|usage| usage.cpu_us).sum()
}

/// Pings all sessions on schedule and reports the CPU usage. A reply is read just before the
/// session's next ping, so each ping costs one read and one write.
fn measure_idle(args: &IdleArgs, clients: &mut [Client]) -> Result<String> {
    let clock = Clock::start();
    let ping_period = args.timeout_ms as u64 * MILLI / 3;
    let time_between_pings = ping_period / clients.len() as u64;
    let mut ping_count = 0u64;
    let mut reply_count = 0u64;
    // Warm up until every session has pinged once.
    let window_start = ping_period;
    let window_end = ping_period + args.secs * SECOND;
    let mut baseline = None;
    while clock.now() < window_end {
        let due_count = clock.now() / time_between_pings.max(1);
        while ping_count < due_count {
            let client_index = ping_count as usize % clients.len();
            let client = &mut clients[client_index];
            reply_count += client.read_ping_replies()?;
            client.ping()?;
            ping_count += 1;
        }
        if baseline.is_none() && clock.now() >= window_start {
            baseline =
                Some((clock.now(), ping_count, cpu_us(&args.server_pid), procfs::process_cpu_us()));
        }
        clock.sleep_until(clock.now() + MILLI);
    }
    let Some((started_at, pings_before, server_cpu_time, client_cpu_time)) = baseline else {
        bail!("the run is too short; raise --secs");
    };
    let elapsed_secs = (clock.now() - started_at) as f64 / 1e9;
    let server_cpu_time = (cpu_us(&args.server_pid) - server_cpu_time) as f64 / 1e6;
    let client_cpu_time = (procfs::process_cpu_us() - client_cpu_time) as f64 / 1e6;
    let measured_pings = ping_count - pings_before;
    clock.sleep_until(clock.now() + SECOND);
    for client in clients.iter_mut() {
        reply_count += client.read_ping_replies()?;
    }
    Ok(format!(
        "idle: {} sessions, timeout {} ms, {measured_pings} pings in {elapsed_secs:.1} s; servers \
         {:.1} % of a core, {:.2} us per ping; this client {:.1} %; {reply_count} of {ping_count} \
         pings answered\n",
        clients.len(),
        args.timeout_ms,
        server_cpu_time / elapsed_secs * 100.0,
        server_cpu_time * 1e6 / measured_pings as f64,
        client_cpu_time / elapsed_secs * 100.0,
    ))
}
