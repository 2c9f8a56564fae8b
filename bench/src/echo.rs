//! `bench echo`: measures a lower bound on the cost of any door. A server on quorate's event loop
//! echoes complete frames. The client runs on its own instance of that loop, and keeps a fixed
//! number of frames outstanding on each connection.
//!
//! A frame consists of a 16-byte header and a body. The header begins with the body length (u32,
//! little-endian).

mod client;
mod server;

use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use anyhow::{Context, Result};
use hdrhistogram::Histogram;
use quorate_base::Nanos;
use quorate_native::door as native;
use quorate_runtime::{self as runtime, LoopSetup, LoopWaker, Runtime};

use crate::cpu_time;

const HEADER_LEN: usize = 16;

#[derive(clap::Args)]
pub struct Args {
    /// Only run the server, at this address, until killed.
    #[arg(long)]
    listen: Option<SocketAddr>,
    /// Only run the client, against the server at this address.
    #[arg(long, conflicts_with = "listen")]
    to: Option<SocketAddr>,
    /// The event loop implementation for both sides.
    #[arg(long, default_value = "io_uring")]
    runtime: Runtime,
    #[arg(long, default_value_t = 32)]
    conns: usize,
    /// Frames outstanding on each connection.
    #[arg(long, default_value_t = 32)]
    depth: usize,
    /// Body size in bytes.
    #[arg(long, default_value_t = 112)]
    body: usize,
    #[arg(long, default_value_t = 5.0)]
    secs: f64,
}

pub fn run(args: Args) -> Result<()> {
    if let Some(address) = args.to {
        let stats = run_client(&args, address)?;
        print_report(&args, &stats, None);
        return Ok(());
    }
    let listener =
        TcpListener::bind(args.listen.unwrap_or("127.0.0.1:0".parse().expect("an address")));
    let listener = listener.context("cannot bind --listen")?;
    let address = listener.local_addr()?;
    let waker = LoopWaker::new()?;
    let mut setup = LoopSetup::new(waker.clone());
    setup.listeners.push((native::LISTENER, listener));
    let counters = setup.counters.clone();
    if args.listen.is_some() {
        println!("echo listens at {address}");
        runtime::run(args.runtime, setup, server::EchoServer::default())?;
        return Ok(());
    }
    let runtime = args.runtime;
    let server = std::thread::spawn(move || {
        let echo = runtime::run(runtime, setup, server::EchoServer::default())?;
        Ok::<_, std::io::Error>((echo.frame_count, cpu_time::thread()))
    });
    let stats = run_client(&args, address)?;
    waker.stop();
    let (frame_count, server_cpu_time) = server.join().expect("the server does not panic")?;
    print_report(&args, &stats, Some((frame_count, server_cpu_time)));
    for counter in counters.all().filter(|counter| counter.value > 0) {
        print!("{} {}  ", counter.name, counter.value);
    }
    println!();
    Ok(())
}

struct ClientStats {
    latency_ns: Histogram<u64>,
    cpu: Duration,
}

fn run_client(args: &Args, address: SocketAddr) -> std::io::Result<ClientStats> {
    let setup = LoopSetup::new(LoopWaker::new()?);
    let duration = Nanos((args.secs * 1e9) as u64);
    let client = client::Client::new(address, args.conns, args.depth, args.body, duration);
    let cpu_before = cpu_time::thread();
    let client = runtime::run(args.runtime, setup, client)?;
    assert!(client.error.is_none(), "{}", client.error.unwrap_or_default());
    Ok(ClientStats { latency_ns: client.latency_ns, cpu: cpu_time::thread() - cpu_before })
}

fn print_report(args: &Args, stats: &ClientStats, server: Option<(u64, Duration)>) {
    let count = stats.latency_ns.len();
    let quantile_us = |quantile: f64| stats.latency_ns.value_at_quantile(quantile) as f64 / 1000.0;
    println!(
        "{:?} {} x {} x {} B: {:.0} frames/s, p50 {:.1} us, p99 {:.1} us, p99.9 {:.1} us, client \
         {:.3} us CPU per frame",
        args.runtime,
        args.conns,
        args.depth,
        HEADER_LEN + args.body,
        count as f64 / args.secs,
        quantile_us(0.5),
        quantile_us(0.99),
        quantile_us(0.999),
        stats.cpu.as_secs_f64() * 1e6 / count as f64,
    );
    if let Some((frame_count, server_cpu_time)) = server {
        println!(
            "server: {frame_count} frames, {:.3} us CPU per frame",
            server_cpu_time.as_secs_f64() * 1e6 / frame_count as f64
        );
    }
}

/// Per-connection state, indexed by connection slot. Both the client and the server use it.
struct SlotTable<T>(Vec<Option<T>>);

impl<T> Default for SlotTable<T> {
    fn default() -> SlotTable<T> {
        SlotTable(Vec::new())
    }
}

impl<T> SlotTable<T> {
    fn insert(&mut self, slot: u32, value: T) {
        let slot = slot as usize;
        if self.0.len() <= slot {
            self.0.resize_with(slot + 1, || None);
        }
        self.0[slot] = Some(value);
    }

    fn get_mut(&mut self, slot: u32) -> Option<&mut T> {
        self.0.get_mut(slot as usize)?.as_mut()
    }

    fn remove(&mut self, slot: u32) {
        self.0[slot as usize] = None;
    }
}

/// Appends `bytes` to the incomplete frame in `partial_frame`, passes all frames that are now
/// complete to `on_frames`, and returns their number. Any remaining bytes are left in
/// `partial_frame`.
fn take_frames(partial_frame: &mut Vec<u8>, bytes: &[u8], on_frames: impl FnOnce(&[u8])) -> u64 {
    if partial_frame.is_empty() {
        let (complete_len, count) = scan_frames(bytes);
        on_frames(&bytes[..complete_len]);
        partial_frame.extend_from_slice(&bytes[complete_len..]);
        return count;
    }
    partial_frame.extend_from_slice(bytes);
    let (complete_len, count) = scan_frames(partial_frame);
    on_frames(&partial_frame[..complete_len]);
    partial_frame.drain(..complete_len);
    count
}

/// Returns the total length and the number of the complete frames at the start of `bytes`.
fn scan_frames(bytes: &[u8]) -> (usize, u64) {
    let mut offset = 0;
    let mut count = 0;
    while let Some(header) = bytes.get(offset..offset + HEADER_LEN) {
        let body_len = u32::from_le_bytes([header[0], header[1], header[2], header[3]]) as usize;
        if bytes.len() - offset < HEADER_LEN + body_len {
            break;
        }
        offset += HEADER_LEN + body_len;
        count += 1;
    }
    (offset, count)
}
