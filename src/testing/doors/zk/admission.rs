//! Tests of the sessions that wait for their fair share.

use quorate_zookeeper::door::{Config, wire};
use quorate_zookeeper::realm::ops::{code, op};

use super::records::*;
use super::requests::{Client, Frame};
use super::setup::world_with;
use crate::admission::{LARGE_VALUE, WRITE_COUNT};
use crate::world::World;

/// Returns the world, the number of logged writes, and the frames that the heavy client has got.
fn overload(config: Config) -> (World, usize, Vec<Frame>) {
    let mut world = world_with(config);
    let mut client = Client::new(&mut world);
    client.call(&mut world, op::CREATE, &create_record("/a"));
    world.add_light_client();

    let record = [buffer("/a"), buffer(LARGE_VALUE.as_slice()), int(-1)].concat();
    (0..WRITE_COUNT).for_each(|_| _ = client.send(&mut world, op::SET_DATA, &record));
    world.keep_alives.clear();
    let logged_count = world.overload();

    let frames = client.receive(&mut world);
    (world, logged_count, frames)
}

#[test]
fn a_delayed_session_is_renewed_and_gets_no_error() {
    let (world, _, frames) = overload(Config::default());
    assert!(world.keep_alives.len() >= 10, "{}", world.keep_alives.len());
    assert!(frames.iter().all(|frame| frame.err == code::OK));
}

#[test]
fn throttled_ops_fail_in_their_order_and_are_not_logged() {
    let (_, logged_count, mut frames) =
        overload(Config { throttled_ops: true, ..Config::default() });
    frames.retain(|frame| frame.xid != wire::xid::PING);

    let throttled_count = frames.iter().filter(|frame| frame.err == code::THROTTLED_OP).count();
    assert!((2..WRITE_COUNT).contains(&logged_count), "{logged_count}");
    assert!(frames.is_sorted_by_key(|frame| frame.xid));
    assert_eq!((frames.len(), throttled_count), (WRITE_COUNT, WRITE_COUNT - logged_count));
}
