//! The most expensive valid requests, of every kind and at both doors: none may hold its loop for long.
//!
//! Edge and apply run as on a server, one after the other, and each call is measured. `--ignored` checks their CPU time, which
//! needs an optimized build: `cargo test --release --test worst -- --ignored --nocapture`. The ordinary test runs smaller
//! versions of the same requests, and counts the turns that they take.

mod native;
mod stand;
mod zookeeper;

use stand::{Stand, Took};

/// One request, or a client that disconnects, with the data that it needs.
struct Case {
    name: &'static str,
    /// The least number of turns that it takes in the small test.
    turns: usize,
    run: fn(&mut Stand) -> Took,
}

fn cases() -> impl Iterator<Item = &'static Case> {
    let only = std::env::var("QUORATE_CASE").unwrap_or_default();
    native::CASES.iter().chain(zookeeper::CASES).filter(move |case| case.name.contains(&only))
}

#[test]
fn long_requests_are_carried_out_in_many_turns() {
    let mut wrong = Vec::new();
    for case in cases() {
        let took = (case.run)(&mut Stand::new(10));
        if took.turns < case.turns {
            wrong.push(format!("{}: {} turns, not {}", case.name, took.turns, case.turns));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// Milliseconds of CPU that a call may take. This includes noise of the machine: cache misses, page faults.
const CALL_MS: f64 = 10.0;

/// An answer of tens of megabytes is copied in one piece.
const COPY_MS: f64 = 40.0;
const COPIED: [&str; 2] = [
    "kv: a transaction with ranges, compares and deletions",
    "kv: a transaction that sorts a folder by value",
];

#[test]
#[ignore = "takes a fast build"]
fn no_request_holds_a_loop_for_long() {
    let mut wrong = Vec::new();
    for case in cases() {
        let took = (case.run)(&mut Stand::new(1));
        println!("{:60} {took}", case.name);
        if took.longest_ms() > if COPIED.contains(&case.name) { COPY_MS } else { CALL_MS } {
            wrong.push(case.name);
        }
    }
    assert!(wrong.is_empty(), "too long at a time: {wrong:#?}");
}
