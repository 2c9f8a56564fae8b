//! Reads that take more than one turn.

use quorate_realms::tree::ops::op;

use super::requests::{Client, create_record, harness, parse_frames, read_record};

#[test]
fn replies_and_events_wait_behind_a_long_read() {
    let mut harness = harness();
    let (mut first, mut second) = (Client::new(&mut harness), Client::new(&mut harness));
    for path in ["/x", "/x/a", "/x/b"] {
        second.call(&mut harness, op::CREATE, &create_record(path));
    }
    harness.visits_per_turn = Some(1);
    let list_xid = first.send(&mut harness, op::GET_CHILDREN, &read_record("/x", true));
    harness.run_until_idle();
    second.call(&mut harness, op::CREATE, &create_record("/x/c"));
    let data_xid = first.send(&mut harness, op::GET_DATA, &read_record("/x/c", false));
    first.send_with_xid(&mut harness, -2, op::PING, &[]);
    let relist_xid = first.send(&mut harness, op::GET_CHILDREN, &read_record("/x", false));
    let close_xid = first.send(&mut harness, op::CLOSE_SESSION, &[]);
    harness.run_until_idle();
    assert_eq!(harness.take_output(first.conn), (vec![], false));
    assert!(harness.buffered_response_bytes(first.conn) > 0, "its edge counts what it keeps");
    while harness.run_background_turn() {}
    let (out, is_closing) = harness.take_output(first.conn);
    let replies = parse_frames(&out);
    let xids: Vec<i32> = replies.iter().map(|frame| frame.xid).collect();
    assert_eq!((xids, is_closing), (vec![list_xid, -1, data_xid, -2, relist_xid, close_xid], true));
    let counts = [&replies[0], &replies[4]].map(|frame| frame.body[3]);
    assert_eq!(counts, [2, 3], "each shows the tree as it was when its watch was set");
    assert!(replies.windows(2).all(|second| second[0].zxid <= second[1].zxid));
    assert_eq!(harness.buffered_response_bytes(first.conn), 0);
}

#[test]
fn a_disconnect_cancels_long_reads() {
    let mut harness = harness();
    let mut client = Client::new(&mut harness);
    client.call(&mut harness, op::CREATE, &create_record("/x"));
    harness.visits_per_turn = Some(1);
    for _ in 0..3 {
        client.send(&mut harness, op::GET_CHILDREN, &read_record("/", true));
    }
    harness.run_until_idle();
    assert!(harness.run_background_turn());
    harness.disconnect(client.conn);
    assert!(!harness.run_background_turn());
}

/// Regression: a client that requested thousands of lists without reading them blocked other clients for seconds.
#[test]
fn concurrent_lists_are_limited() {
    let mut harness = harness();
    let mut client = Client::new(&mut harness);
    for _ in 0..100 {
        client.send(&mut harness, op::GET_CHILDREN, &read_record("/", false));
    }
    assert!(harness.pending_read_count() <= 4, "{} at once", harness.pending_read_count());
    harness.run_until_idle();
    assert_eq!(parse_frames(&harness.take_output(client.conn).0).len(), 100);
}
