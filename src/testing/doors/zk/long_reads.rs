//! Tests of reads that take more than one turn.

use std::sync::Arc;

use quorate_pipeline::account::{DEFAULT_LIMIT, MemoryAccount};
use quorate_zookeeper::realm::ops::op;

use super::records::*;
use super::requests::{Client, parse_frames, world_with_client};
use crate::world::World;

const CHILD_COUNT: u8 = 100;

/// Returns a node on which a listing of `/x` takes one turn for each child.
fn world_with_slow_listing() -> World {
    let (mut world, mut client) = world_with_client();
    client.call(&mut world, op::CREATE, &create_record("/x"));
    for child in 0..CHILD_COUNT {
        client.call(&mut world, op::CREATE, &create_record(&format!("/x/{child}")));
    }
    world.apply_stage.set_read_budget(1);
    world
}

#[test]
fn replies_and_events_wait_behind_a_long_read() {
    let mut world = world_with_slow_listing();
    let account = Arc::new(MemoryAccount::new(DEFAULT_LIMIT, 1));
    world.edge.set_account(account.clone(), 0);
    let response_bytes =
        || account.usage_by_category().find(|(name, _)| *name == "responses").unwrap().1;
    let mut reader = Client::new(&mut world);
    let mut writer = Client::new(&mut world);
    let idle_bytes = response_bytes();
    let list_xid = reader.send(&mut world, op::GET_CHILDREN, &read_record("/x", true));
    world.run_rounds(5);
    writer.send(&mut world, op::CREATE, &create_record("/x/c"));
    world.run_rounds(5);
    assert_eq!(writer.receive(&mut world).len(), 1, "other clients do not wait");
    let data_xid = reader.send(&mut world, op::GET_DATA, &read_record("/x/c", false));
    reader.send_with_xid(&mut world, -2, op::PING, &[]);
    let relist_xid = reader.send(&mut world, op::GET_CHILDREN, &read_record("/x", false));
    let close_xid = reader.send(&mut world, op::CLOSE_SESSION, &[]);
    world.run_rounds(20);
    assert_eq!(world.take_output(reader.conn), (vec![], false));
    assert!(response_bytes() > idle_bytes, "the edge accounts for the queued responses");
    world.run_until_idle();
    let (out, is_closing) = world.take_output(reader.conn);
    let replies = parse_frames(&out);
    let xids: Vec<i32> = replies.iter().map(|frame| frame.xid).collect();
    assert_eq!((xids, is_closing), (vec![list_xid, -1, data_xid, -2, relist_xid, close_xid], true));
    let child_counts = [&replies[0], &replies[4]].map(|frame| frame.body[3]);
    assert_eq!(
        child_counts,
        [CHILD_COUNT, CHILD_COUNT + 1],
        "each list shows the tree at the start of its read"
    );
    assert!(replies.windows(2).all(|pair| pair[0].zxid <= pair[1].zxid));
    assert!(response_bytes() <= idle_bytes);
}

#[test]
fn a_disconnect_cancels_long_reads() {
    let mut world = world_with_slow_listing();
    let mut client = Client::new(&mut world);
    for _ in 0..3 {
        client.send(&mut world, op::GET_CHILDREN, &read_record("/x", true));
    }
    world.run_rounds(10);
    assert!(world.turn());
    world.disconnect(client.conn);
    world.run_rounds(10);
    assert!(!world.turn());
}

/// Checks that only a few `getChildren` requests of one client run at a time, so that thousands of
/// unread responses cannot block other clients.
#[test]
fn concurrent_lists_are_limited() {
    let (mut world, mut client) = world_with_client();
    for _ in 0..100 {
        client.send(&mut world, op::GET_CHILDREN, &read_record("/", false));
    }
    world.turn();
    let read_count: usize = world.local_reads.iter().map(|reads| reads.items.len()).sum();
    assert!((1..=4).contains(&read_count), "{read_count} at once");
    world.run_until_idle();
    assert_eq!(parse_frames(&world.take_output(client.conn).0).len(), 100);
}
