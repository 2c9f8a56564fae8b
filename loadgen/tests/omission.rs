//! Coordinated omission: a stall of one second in a window of ten must show in the latencies of all operations that were
//! due during it.

mod support;

use std::process::{Command, Stdio};
use std::thread;

use serde_json::Value;
use support::{LOADGEN, Null};

fn run(server: &str, flags: &str) -> Value {
    let output = Command::new(LOADGEN)
        .args(["run", "--target", "zk", "--json", "--servers", server])
        .args(flags.split_whitespace())
        .stderr(Stdio::inherit())
        .output()
        .expect("loadgen runs");
    serde_json::from_slice(&output.stdout).expect("one JSON object")
}

/// The lower bounds, which a client with coordinated omission would miss, are asserted each time. A busy machine adds
/// stalls of its own, so the upper bounds are asserted only if the same load, at the same time, met no stall at a steady
/// server.
#[test]
fn a_stall_shows_in_the_open_loop_at_its_arithmetic_size() {
    const LOAD: &str = "--rate 2000 --conns 8 --depth 16 --keys 100 --secs 10 --warmup 0";
    let figures = |open: &Value| {
        ["p99_us", "p90_us", "service_p99_us", "max_gap_ms"]
            .map(|name| open[name].as_f64().unwrap_or_else(|| panic!("no {name}: {open}")))
    };
    let mut noise = Vec::new();
    for _ in 0..3 {
        let (null, steady) =
            (Null::start_with("zk", &["--stall-at", "4", "--stall-ms", "1000"]), Null::start("zk"));
        let (open, beside) = thread::scope(|scope| {
            let beside = scope.spawn(|| run(&steady.1, LOAD));
            (run(&null.1, LOAD), beside.join().expect("the run ends"))
        });
        let [p99, p90, service, gap] = figures(&open);
        assert_eq!(open["samples"], 20_000, "no slot of the schedule is skipped");
        assert_eq!(open["errors"], 0);
        // A tenth of the starts fall into the stall and wait 0 to 1 s, evenly: 1 % of all wait longer than 0.9 s.
        assert!(p99 >= 855_000.0, "p99 {p99} us, arithmetic says 0.90 s");
        assert!(gap >= 950.0, "{gap} ms");
        // Nine tenths met no stall. Counted from the actual send most of the others seem quick as well: they were not
        // sent while the server was silent.
        let exact = p99 <= 945_000.0 && p90 < 50_000.0 && gap < 1100.0 && service < 50_000.0;
        if exact {
            return;
        }
        let own = figures(&beside);
        noise.push(format!(
            "p99, p90, p99 from the send (us), gap (ms): {:?}, beside it {own:?}",
            figures(&open)
        ));
        assert!(own[0] > 20_000.0 || own[3] > 100.0, "more than the stall, on a quiet machine: {noise:#?}");
    }
    println!("too busy a machine to tell what the stall did not do: {noise:#?}");
}
