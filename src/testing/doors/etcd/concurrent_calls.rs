//! Tests with hundreds of concurrent calls on one connection, as a Kubernetes API server sends
//! them.

use quorate_base::Nanos;

use super::*;

/// Returns a client that has three megabytes of unread output, and `put_count` further calls that
/// wait until it reads that output.
fn backlogged_client(world: &mut World, put_count: usize) -> Client {
    let mut client = Client::new(world, 0);
    assert_eq!(client.call(world, PUT, &pair(b"large", &vec![7; 1 << 20])).1, 0);
    world.net.stalled.push(client.conn);
    let range_calls = client.encode_calls(RANGE, &bytes(1, b"large"), 3);
    client.exchange(world, &range_calls);
    world.logged_commands.clear();
    let put_calls = client.encode_calls(PUT, &pair(b"k", b"v"), put_count);
    client.exchange(world, &put_calls);
    assert!(world.logged_commands.is_empty(), "the puts wait until the client reads its output");
    client
}

/// Counts the calls that ended with `expected_code`.
fn count_ended(events: &[GrpcEvent], expected_code: u8) -> usize {
    status_codes(events).into_iter().filter(|code| *code == expected_code).count()
}

/// Checks that waiting calls resume as soon as the client has read its output, even while new
/// requests set the connection's timer for their deadlines.
#[test]
fn parked_calls_resume_when_the_output_drains() {
    let mut world = world();
    let mut client = backlogged_client(&mut world, 300);
    world.net.stalled.clear();
    for n in 0..200 {
        world.turn();
        world.apply();
        client.grpc.timeout = format!("{}m", 5000 - n);
        world.send_bytes(client.conn, &client.encode_calls(PUT, &pair(b"k", b"v"), 1));
    }
    let events = client.exchange(&mut world, &[]);
    assert_eq!(count_ended(&events, 0), 3 + 300 + 200);
    assert_eq!(world.edge.counters().timed_out.read(), 0);
}

#[test]
fn calls_that_time_out_are_counted() {
    let mut world = world();
    let mut client = backlogged_client(&mut world, 30);
    world.now = world.now.plus(Nanos(8_000_000_000));
    world.run_until_idle();
    assert_eq!(world.edge.counters().timed_out.read(), 30);
    world.net.stalled.clear();
    let events = client.exchange(&mut world, &[]);
    assert_eq!(
        (count_ended(&events, 0), count_ended(&events, 14)),
        (3, 30),
        "calls answered in time are complete"
    );
}
