//! Tests the most expensive valid requests of the native and ZooKeeper doors. No request may block its event loop for long.
//!
//! The edge and apply stages take turns as on a server, and each call is measured. The ignored test checks their CPU time, which
//! needs an optimized build: `cargo test --release --test worst -- --ignored --nocapture`. The default test runs smaller versions
//! of the same requests, and counts the turns that they take.

mod harness;
mod native;
mod zookeeper;

use harness::{Cost, Harness};

/// A test case that sets up its data and then measures one request or disconnect.
struct Case {
    name: &'static str,
    /// The minimum number of turns that the case must take in the scaled-down test.
    min_turns: usize,
    run: fn(&mut Harness) -> Cost,
}

fn cases() -> impl Iterator<Item = &'static Case> {
    let name_filter = std::env::var("QUORATE_CASE").unwrap_or_default();
    native::CASES.iter().chain(zookeeper::CASES).filter(move |case| case.name.contains(&name_filter))
}

#[test]
fn long_requests_are_split_into_many_turns() {
    let mut failures = Vec::new();
    for case in cases() {
        let cost = (case.run)(&mut Harness::new(10));
        if cost.turns < case.min_turns {
            failures.push(format!("{}: {} turns, not {}", case.name, cost.turns, case.min_turns));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// The CPU time limit for one call, in milliseconds. It allows for noise such as cache misses and page faults.
const CALL_MS: f64 = 10.0;

/// The higher limit for `COPYING_CASES`, which copy a response of tens of megabytes in one call.
const COPY_MS: f64 = 40.0;
const COPYING_CASES: [&str; 2] =
    ["kv: a transaction with ranges, compares and deletions", "kv: a transaction that sorts a folder by value"];

#[test]
#[ignore = "takes a fast build"]
fn no_request_holds_a_loop_for_long() {
    let mut failures = Vec::new();
    for case in cases() {
        let cost = (case.run)(&mut Harness::new(1));
        println!("{:60} {cost}", case.name);
        if cost.longest_ms() > if COPYING_CASES.contains(&case.name) { COPY_MS } else { CALL_MS } {
            failures.push(case.name);
        }
    }
    assert!(failures.is_empty(), "too long at a time: {failures:#?}");
}
