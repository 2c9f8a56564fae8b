//! Shared by several tests. Machines are busy and noisy, so a test waits for events, not for a time. Only figures that
//! noise cannot explain are failures.

#![allow(dead_code, reason = "no file of tests needs all of it")]

pub mod cluster;

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

pub const LOADGEN: &str = env!("CARGO_BIN_EXE_loadgen");
/// A program that runs longer than this is considered hung.
pub const PATIENCE: Duration = Duration::from_secs(60);

/// A null server: its process, and its address.
pub struct Null(pub Child, pub String);

impl Null {
    pub fn start(protocol: &str) -> Null {
        Null::start_with(protocol, &[])
    }

    pub fn start_with(protocol: &str, flags: &[&str]) -> Null {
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
        Null(child, address)
    }

    /// Waits until the server has used a tenth of a second of CPU time: by then the load has begun.
    pub fn await_load(&self) {
        let since = Instant::now();
        let ticks = || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.0.id())).unwrap_or_default();
            let fields = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split(' ');
            fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>()
        };
        while ticks() < 10 {
            assert!(since.elapsed() < PATIENCE, "the server received no request");
            thread::sleep(Duration::from_millis(20));
        }
    }
}

impl Drop for Null {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
