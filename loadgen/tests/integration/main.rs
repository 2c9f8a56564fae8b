//! Tests of the `loadgen` program. Test machines are noisy, so tests wait for events rather than
//! for fixed times, and fail only on results that noise cannot explain.

mod abuse;
mod coordinated_omission;
mod errors;
mod faults;
mod hosts;
mod page;
mod published;
mod repeats;
mod run_modes;
mod site;
mod suites;
mod tls;
mod traces;
mod workload_files;
mod workloads;

use std::io::{BufRead, BufReader};
use std::process::{Command, Output, Stdio};

use testkit::{Process, wait_until};

pub const LOADGEN: &str = env!("CARGO_BIN_EXE_loadgen");

/// Returns the command for a run without warm-up that prints its result as JSON.
pub fn run_command(target: &str, server: &str, flags: &str) -> Command {
    let mut command = Command::new(LOADGEN);
    command.args(["run", "--json", "--warmup", "0", "--target", target, "--servers", server]);
    command.args(flags.split_whitespace()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

pub fn run(target: &str, server: &str, flags: &str) -> Output {
    run_command(target, server, flags).output().expect("loadgen runs")
}

pub fn loadgen_in(dir: &std::path::Path, args: &str) -> Output {
    Command::new(LOADGEN)
        .current_dir(dir)
        .args(args.split_whitespace())
        .output()
        .expect("loadgen runs")
}

pub fn stderr_of(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[track_caller]
pub fn json(output: &Output) -> serde_json::Value {
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", stderr_of(output)))
}

/// Asserts the exit code, and that each of `fragments` appears on standard error or standard
/// output.
#[track_caller]
pub fn assert_output(output: &Output, code: i32, fragments: &[&str]) {
    let text = stderr_of(output) + &String::from_utf8_lossy(&output.stdout);

    // A busy machine can invalidate any run, so that status also counts as success.
    let is_invalid_run = code == 0 && output.status.code() == Some(5);
    assert!(is_invalid_run || output.status.code() == Some(code), "{}: {text}", output.status);
    testkit::assert_contains(&text, fragments);
}

pub struct NullServer {
    pub process: Process,
    pub address: String,
}

impl NullServer {
    pub fn start(protocol: &str) -> NullServer {
        NullServer::start_with(protocol, &[])
    }

    pub fn start_with(protocol: &str, flags: &[&str]) -> NullServer {
        let args = ["null", "--protocol", protocol, "--listen", "127.0.0.1:0"];
        let mut process =
            Process::spawn(Command::new(LOADGEN).args(args).args(flags).stdout(Stdio::piped()));
        let mut line = String::new();
        let out = process.0.stdout.take().expect("piped");
        BufReader::new(out).read_line(&mut line).expect("the server prints its address");
        let address = line.trim().strip_prefix("listening on ").expect("an address").to_string();
        NullServer { process, address }
    }

    /// Waits until the server has used some more CPU time, which shows that loadgen has begun to
    /// send requests.
    pub fn await_load(&self) {
        let cpu_ticks = || {
            let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.process.pid()))
                .unwrap_or_default();
            let fields = stat.rsplit_once(") ").map_or("", |(_, rest)| rest).split(' ');
            fields.skip(11).take(2).filter_map(|field| field.parse::<u64>().ok()).sum::<u64>()
        };
        let ticks_before = cpu_ticks();
        wait_until("the server receives requests", || cpu_ticks() >= ticks_before + 3);
    }
}
