//! Tests of the calls that wait for their fair share.

use super::*;
use crate::admission::{LARGE_VALUE, WRITE_COUNT};

#[test]
fn overdue_writes_are_rejected_and_not_logged() {
    let (mut world, mut client) = setup();
    world.add_light_client();

    let calls = client.encode_calls(PUT, &pair(b"k", &LARGE_VALUE), WRITE_COUNT);
    world.send_bytes(client.conn, &calls);
    let logged_count = world.overload();

    let mut codes = status_codes(&client.exchange(&mut world, &[]));
    codes.sort_unstable();
    assert!((2..WRITE_COUNT).contains(&logged_count), "{logged_count}");
    assert_eq!(codes, [vec![0; logged_count], vec![8; WRITE_COUNT - logged_count]].concat());
}

#[test]
fn reads_and_renewals_pass_the_delayed_writes_of_their_connection() {
    let (mut world, mut client) = setup();
    let lease = client.grant_lease(&mut world, 7);
    world.add_light_client();

    let calls = client.encode_calls(PUT, &pair(b"k", &LARGE_VALUE), WRITE_COUNT);
    world.send_bytes(client.conn, &calls);
    world.run_rounds(1);
    world.now.0 += 100_000_000;
    world.run_until_idle();
    client.exchange(&mut world, &[]);

    assert_eq!(client.call(&mut world, RANGE, &bytes(1, b"other")).1, 0);
    let mut request = Vec::new();
    client.grpc.call(&mut request, KEEP_ALIVE, &lease);
    assert!(!client.exchange(&mut world, &request).is_empty());
    assert!(world.edge.counters().delayed_connections.read() > 0);
}
