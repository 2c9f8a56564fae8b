//! Tests the most expensive valid requests of the native and ZooKeeper doors. No request may block
//! its event loop for long.
//!
//! The edge and apply stages take turns as on a server, and each call is measured. The ignored test
//! checks their CPU time, which needs an optimized build: `cargo test --release -p
//! quorate-door-tests worst_case -- --ignored --nocapture`. The default test runs smaller versions
//! of the same requests, and counts the turns that they take.

mod native;
mod zookeeper;

use quorate_base::ConnId;
use quorate_native::door::wire::RequestKind;
use quorate_pipeline::account::MemoryAccount;
use quorate_zookeeper::door as zk;

use crate::world::{Cost, World, native_frame};

/// The maximum number of bytes that the kernel delivers at a time.
const RECEIVE_BYTES: usize = 8 << 10;

/// A leader node, with helpers that send a request and wait for its response.
struct Harness {
    world: World,
    /// The divisor for the number of records and requests in each case.
    scale: usize,
    /// The cost at the time of `stop_measuring`, if the case has called it.
    final_cost: Option<Cost>,
}

impl Harness {
    fn new(scale: usize) -> Harness {
        let config = zk::Config {
            per_address_max: 0,
            allowed_words: vec!["*".into()],
            ..zk::Config::default()
        };
        let mut world = crate::zk::setup::world_with(config);
        world.edge.set_account(MemoryAccount::new(1 << 30, 1).into(), 0);
        world.become_leader();
        Harness { world, scale, final_cost: None }
    }

    fn connect_native(&mut self) -> ConnId {
        self.world.connect_native(self.world.unused_slot())
    }

    /// Sends a frame of the native protocol, and returns what the client receives.
    fn request(
        &mut self,
        client: ConnId,
        kind: RequestKind,
        request_id: u64,
        body: &[u8],
    ) -> Vec<u8> {
        self.send(client, &native_frame(kind, request_id, body))
    }

    /// Sends bytes, and returns what the client receives in response. Discards what the client had
    /// received before, such as watch events.
    fn send(&mut self, client: ConnId, bytes: &[u8]) -> Vec<u8> {
        self.world.take_bytes(client);
        bytes.chunks(RECEIVE_BYTES).for_each(|bytes| self.world.send_bytes(client, bytes));
        self.world.run_until_idle();
        self.world.take_bytes(client)
    }

    fn disconnect(&mut self, client: ConnId) {
        self.world.disconnect(client);
        self.world.run_until_idle();
    }

    fn start_measuring(&mut self) {
        self.world.cost = Cost::default();
    }

    /// Excludes the rest of the case from its cost.
    fn stop_measuring(&mut self) {
        self.final_cost = Some(self.world.cost.clone());
    }
}

/// A test case that sets up its data and then measures one request or disconnect.
struct Case {
    name: &'static str,
    /// The minimum number of turns that the case must take in the scaled-down test.
    min_turns: usize,
    run: fn(&mut Harness),
}

impl Case {
    fn measure(&self, scale: usize) -> Cost {
        let mut harness = Harness::new(scale);
        (self.run)(&mut harness);
        harness.final_cost.unwrap_or(harness.world.cost)
    }
}

fn cases() -> impl Iterator<Item = &'static Case> {
    let name_filter = std::env::var("QUORATE_CASE").unwrap_or_default();
    native::CASES
        .iter()
        .chain(zookeeper::CASES)
        .filter(move |case| case.name.contains(&name_filter))
}

#[test]
#[ignore = "extended: builds a large state for each case"]
fn long_requests_are_split_into_many_turns() {
    let mut failures = Vec::new();
    for case in cases() {
        let cost = case.measure(10);
        if cost.turns < case.min_turns {
            failures.push(format!("{}: {} turns, not {}", case.name, cost.turns, case.min_turns));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

/// The CPU time limit for one call, in milliseconds. It allows for noise such as cache misses and
/// page faults.
const CALL_MAX_MS: f64 = 10.0;

/// The higher CPU time limit for `COPYING_CASES`, which copy a response of tens of megabytes in one
/// call.
const COPY_MAX_MS: f64 = 40.0;
const COPYING_CASES: [&str; 2] = [
    "kv: a transaction with ranges, compares and deletions",
    "kv: a transaction that sorts a folder by value",
];

#[test]
#[ignore = "manual: measures time, so it needs `cargo test --release`"]
fn no_request_holds_a_loop_for_long() {
    let mut failures = Vec::new();
    for case in cases() {
        let cost = case.measure(1);
        println!("{:60} {cost}", case.name);
        if cost.longest_ms()
            > if COPYING_CASES.contains(&case.name) { COPY_MAX_MS } else { CALL_MAX_MS }
        {
            failures.push(case.name);
        }
    }
    assert!(failures.is_empty(), "these cases block the loop for too long: {failures:#?}");
}
