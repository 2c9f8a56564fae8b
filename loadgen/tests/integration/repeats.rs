//! Tests `--repeatable` and `--storage`. A test pauses the machine by stopping loadgen's probe.

use std::process::Child;
use std::thread::sleep;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use testkit::wait_until;

use crate::{NullServer, assert_output, json, loadgen_in, run_command};

const FLAGS: &str =
    "--repeatable --max-wait-secs 0 --max-repeats 1 --rate 500 --conns 2 --keys 10 --secs 5";

fn can_probe() -> bool {
    let status = std::process::Command::new("chrt").args(["--fifo", "2", "true"]).status();
    status.is_ok_and(|status| status.success())
}

/// Waits until loadgen has started its probe, which it does after the warm-up.
fn await_probe(loadgen: &Child) -> u32 {
    let find_probe = || {
        let children =
            std::fs::read_to_string(format!("/proc/{0}/task/{0}/children", loadgen.id()));
        let is_probe = |pid: &&str| {
            let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            command.ends_with(b"\0pause-probe\0")
        };
        children.ok()?.split(' ').find(is_probe)?.parse().ok()
    };
    wait_until("the probe runs", || find_probe().is_some());
    find_probe().expect("the probe still runs")
}

fn pause(pids: &[u32], millis: u64) {
    let send = |signal| {
        for pid in pids {
            kill_process(Pid::from_raw(*pid as i32).unwrap(), signal).unwrap();
        }
    };
    send(Signal::STOP);
    sleep(Duration::from_millis(millis));
    send(Signal::CONT);
}

/// Calls `disturb` in the first window, with the pids of the probe, loadgen and the server.
fn run_with(flags: &str, disturb: impl FnOnce([u32; 3])) -> Value {
    let server = NullServer::start("zk");
    let loadgen = run_command("zk", &server.address, flags).spawn().unwrap();
    let probe = await_probe(&loadgen);

    sleep(Duration::from_secs(1));
    disturb([probe, loadgen.id(), server.process.0.id()]);
    json(&loadgen.wait_with_output().unwrap())
}

#[test]
#[ignore = "slow: measures for 15 seconds"]
fn a_window_with_a_pause_of_the_machine_is_repeated_and_published() {
    if !can_probe() {
        return println!("skipped: this user has no real-time priority");
    }

    // A busy machine delays the server, and loadgen keeps such a window.
    for _ in 0..4 {
        let dir = testkit::temp_dir();
        let flags = format!("{FLAGS} --results {}", dir.path().display());
        let result = run_with(&flags, |machine| pause(&machine, 400));
        if result["repeats"] == 0 {
            assert!(result["machine"]["server_stall_ms"].is_number(), "{result}");
            continue;
        }

        assert!(result["discarded_max_us"].as_f64() > Some(350_000.0), "{result}");
        let text = std::fs::read(dir.path().join("discarded-1/result.json")).unwrap();
        let discarded: Value = serde_json::from_slice(&text).unwrap();
        assert!(discarded["machine"]["longest_pause_ms"].as_f64() > Some(350.0), "{discarded}");
        assert!(discarded["machine"]["late_sends"].as_u64() > Some(20), "{discarded}");
        return;
    }
    println!("too busy a machine: the server has stalled in each window");
}

#[test]
#[ignore = "slow: measures for 10 seconds"]
fn a_disturbed_window_counts_if_the_server_has_stalled_in_it() {
    if !can_probe() {
        return println!("skipped: this user has no real-time priority");
    }

    let result = run_with(FLAGS, |machine @ [_, _, server]| {
        pause(&machine, 100);
        sleep(Duration::from_millis(300));
        pause(&[server], 600);
    });
    if result["discarded"][0]["reason"].as_str().is_some_and(|text| text.contains("memory")) {
        return println!("a free page report may have caused the stall");
    }

    assert!(result["machine"]["disturbed"].is_string(), "{result}");
    assert!(result["machine"]["server_stall_ms"].as_f64() > Some(550.0), "{result}");
    assert!(result["repeats"] == 0 && result["p999_us"].as_f64() > Some(550_000.0), "{result}");
}

#[test]
#[ignore = "slow: measures for 10 seconds"]
fn a_pause_of_loadgen_alone_makes_the_run_invalid() {
    let result = run_with(&FLAGS.replace("repeats 1", "repeats 0"), |[_, loadgen, _]| {
        pause(&[loadgen], 600)
    });
    assert!(result["invalid"][0].as_str().is_some_and(|text| text.contains("late")), "{result}");
}

#[test]
fn a_suite_keeps_the_data_in_the_storage_of_each_variant() {
    let dir = testkit::temp_dir();
    let suite = r#"
        title = "Storage"
        rounds = 1
        flags = "--secs 1 --warmup 0 --rate 100 --conns 1 --keys 10"
        systems = [{ name = "null" }]
        workloads = [{ name = "w", figures = { in_memory = "pwd | grep -c ^/dev/shm/loadgen || true" } }]
        variants = [{ name = "disk" }, { name = "memory", storage = "memory" }]
    "#;
    std::fs::write(dir.path().join("suite.toml"), suite).unwrap();

    let args = "suite suite.toml --results out --first-port 25840";
    assert_output(&loadgen_in(dir.path(), args), 0, &[]);
    for (storage, in_memory) in [("disk", 0.0), ("memory", 1.0)] {
        let text =
            std::fs::read(dir.path().join(format!("out/runs/w-{storage}/null/1/result.json")));
        let result: Value = serde_json::from_slice(&text.unwrap()).unwrap();
        assert_eq!(
            (&result["storage"], &result["in_memory"]),
            (&storage.into(), &in_memory.into())
        );
    }
}

#[test]
#[ignore = "slow: measures for 7 seconds"]
fn light_clients_count_their_late_sends() {
    let server = NullServer::start("zk");
    let flags = "--workload neighbour-flood --clients 1 --secs 1";
    let mut loadgen = run_command("zk", &server.address, flags).spawn().unwrap();

    while loadgen.try_wait().unwrap().is_none() {
        pause(&[loadgen.id()], 50);
        sleep(Duration::from_millis(50));
    }

    let result = json(&loadgen.wait_with_output().unwrap());
    assert!(result["late_percent"].as_f64().unwrap() > 25.0, "{result}");
}
