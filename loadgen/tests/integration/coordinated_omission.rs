//! Checks that loadgen avoids coordinated omission. A stall of one second in a window of 12 seconds
//! must appear in the latencies of all operations that were due during the stall.

use std::thread;

use serde_json::Value;

use crate::{NullServer, json, run};

/// The test always asserts lower bounds on the latencies, which a client with coordinated omission
/// would not reach. A busy machine adds stalls of its own, so the upper bounds apply only if a
/// concurrent run against a healthy server saw no stall.
#[test]
#[ignore = "slow: measures for 12 to 36 seconds"]
fn open_loop_latency_includes_the_full_stall() {
    const LOAD_FLAGS: &str = "--rate 2000 --conns 8 --depth 16 --keys 100 --secs 12";
    let metrics = |result: &Value| {
        ["p99_us", "p90_us", "service_p99_us", "max_gap_ms"]
            .map(|name| result[name].as_f64().unwrap_or_else(|| panic!("no {name}: {result}")))
    };
    let mut noise_reports = Vec::new();
    for _ in 0..3 {
        let null_server = NullServer::start_with("zk", &["--stall-at", "4", "--stall-ms", "1000"]);
        let healthy_server = NullServer::start("zk");
        let (result, control_run) = thread::scope(|scope| {
            let control_run = scope.spawn(|| json(&run("zk", &healthy_server.address, LOAD_FLAGS)));
            (
                json(&run("zk", &null_server.address, LOAD_FLAGS)),
                control_run.join().expect("the run ends"),
            )
        });
        let [p99, p90, service_p99, gap_ms] = metrics(&result);
        assert_eq!(result["samples"], 24_000, "no slot of the schedule is skipped");
        assert_eq!(result["errors"], 0);
        // A twelfth of the operations are due during the stall, and their waiting times are spread
        // evenly between 0 and 1 s. So 1% of all operations wait longer than 0.88 s.
        assert!(p99 >= 835_000.0, "p99 {p99} us, arithmetic says 0.88 s");
        assert!(gap_ms >= 950.0, "{gap_ms} ms");
        // The slowest tenth covers the stall and the next 0.2 s, in which the client works off its
        // backlog. So the p90 is not affected. Most delayed operations have a short service time,
        // because they were sent only after the stall.
        let is_exact =
            p99 <= 925_000.0 && p90 < 50_000.0 && gap_ms < 1100.0 && service_p99 < 50_000.0;
        if is_exact {
            return;
        }
        let control_metrics = metrics(&control_run);
        noise_reports.push(format!(
            "p99, p90, p99 from the send (us), gap (ms): {:?}, beside it {control_metrics:?}",
            metrics(&result)
        ));
        assert!(
            control_metrics[0] > 20_000.0 || control_metrics[3] > 100.0,
            "more than the stall, on a quiet machine: {noise_reports:#?}"
        );
    }
    println!("too busy a machine to tell what the stall did not do: {noise_reports:#?}");
}
