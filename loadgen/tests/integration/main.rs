//! Tests of the `loadgen` program. Test machines are noisy, so tests wait for events rather than for fixed times, and fail only
//! on results that noise cannot explain.

mod abuse;
mod coordinated_omission;
mod errors;
mod published;
mod run_modes;
mod site;
mod tls;
mod workloads;

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use testkit::{Process, wait_until};

pub const LOADGEN: &str = env!("CARGO_BIN_EXE_loadgen");

/// The process and the address of a null server.
pub struct NullServer(pub Process, pub String);

impl NullServer {
    pub fn start(protocol: &str) -> NullServer {
        NullServer::start_with(protocol, &[])
    }

    pub fn start_with(protocol: &str, flags: &[&str]) -> NullServer {
        let args = ["null", "--protocol", protocol, "--listen", "127.0.0.1:0"];
        let mut process = Process::spawn(Command::new(LOADGEN).args(args).args(flags).stdout(Stdio::piped()));
        let mut line = String::new();
        let out = process.0.stdout.take().expect("piped");
        BufReader::new(out).read_line(&mut line).expect("the server prints its address");
        let address = line.trim().strip_prefix("listening on ").expect("an address").to_string();
        NullServer(process, address)
    }

    /// Waits until the server has used 100 ms of CPU time, which shows that the load has begun.
    pub fn await_load(&self) {
        let cpu_ticks = || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.0.pid())).unwrap_or_default();
            let fields = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split(' ');
            fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>()
        };
        wait_until("the server receives requests", || cpu_ticks() >= 10);
    }
}
