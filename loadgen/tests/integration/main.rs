//! Helpers that the integration tests share. Test machines are noisy, so tests wait for events rather than for fixed times, and
//! fail only on results that noise cannot explain.

#![allow(dead_code, reason = "no file of tests needs all of it")]

pub mod cluster;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

pub const LOADGEN: &str = env!("CARGO_BIN_EXE_loadgen");
/// A program that runs longer than this is considered hung.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The process and the address of a null server.
pub struct NullServer(pub Child, pub String);

impl NullServer {
    pub fn start(protocol: &str) -> NullServer {
        NullServer::start_with(protocol, &[])
    }

    pub fn start_with(protocol: &str, flags: &[&str]) -> NullServer {
        let mut child = Command::new(LOADGEN)
            .args(["null", "--protocol", protocol, "--listen", "127.0.0.1:0"])
            .args(flags)
            .stdout(Stdio::piped())
            .spawn()
            .expect("loadgen starts");
        let mut line = String::new();
        let out = child.stdout.take().expect("piped");
        BufReader::new(out).read_line(&mut line).expect("it says where it listens");
        let address = line.trim().strip_prefix("listening on ").expect("the promised line").to_string();
        NullServer(child, address)
    }

    /// Waits until the server has used 100 ms of CPU time, which shows that the load has begun.
    pub fn await_load(&self) {
        let start = Instant::now();
        let cpu_ticks = || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.0.id())).unwrap_or_default();
            let fields = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split(' ');
            fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>()
        };
        while cpu_ticks() < 10 {
            assert!(start.elapsed() < TIMEOUT, "the server received no request");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for NullServer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
