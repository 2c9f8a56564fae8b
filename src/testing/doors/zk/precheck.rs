//! Tests that writes for which the client has no permission do not enter the log.

use quorate_zookeeper::realm::ops::{code, op};

use super::permissions;
use super::records::*;
use super::requests::{Client, world};
use crate::world::World;

/// Returns a world with the protected znode `/hers`, and a new client without credentials.
fn world_with_acl() -> (World, Client) {
    let mut world = world();
    assert_eq!(
        Client::new(&mut world)
            .call(&mut world, op::CREATE, &permissions::create("/hers", None))
            .err,
        0
    );
    let client = Client::new(&mut world);
    (world, client)
}

#[test]
fn writes_without_a_permitted_change_are_not_logged() {
    let (mut world, mut eve) = world_with_acl();
    let start_index = world.index;
    let check = (op::CHECK, path_and_int("/", -1));
    for (code, record, err) in [
        (op::SET_DATA, set_record("/hers"), code::NO_AUTH),
        (op::SET_DATA, set_record("/missing"), code::NO_NODE),
        (op::CREATE, create_record("/hers/a"), code::NO_AUTH),
        (op::CREATE, create_record("invalid"), code::BAD_ARGUMENTS),
        (op::DELETE, path_and_int("/hers/a", -1), code::NO_AUTH),
        (op::REMOVE_RECURSIVE, path_and_int("/hers", 9), code::NO_AUTH),
        (op::TRY_REMOVE, path_and_int("/missing/a", -1), code::OK),
        (op::RECONFIG, vec![0; 20], code::RECONFIG_DISABLED),
        (op::MULTI, multi_record(&[check.clone(), (op::SET_DATA, set_record("/hers"))]), code::OK),
        (op::MULTI, multi_record(&[check]), code::OK),
    ] {
        assert_eq!(
            (eve.call(&mut world, code, &record).err, world.index),
            (err, start_index),
            "operation {code}"
        );
    }
}

#[test]
fn a_writer_needs_one_precheck_until_a_denial() {
    let (mut world, mut eve) = world_with_acl();
    let is_logged_at_once = ["/", "/", "/hers", "/hers", "/", "/"].map(|path| {
        eve.send(&mut world, op::SET_DATA, &set_record(path));
        world.turn();
        let is_logged = !world.log.is_empty();
        world.run_until_idle();
        is_logged
    });
    assert_eq!(is_logged_at_once, [false, true, true, false, false, true]);
}

#[test]
fn requests_stay_in_order_around_a_precheck() {
    let (mut world, mut ann) = world_with_acl();
    let expected = [
        (op::EXISTS, read_record("/hers/a", false), code::NO_NODE),
        (op::CREATE, create_record("/hers/a"), code::NO_AUTH),
        (op::AUTH, auth_record(b"digest", b"ann:sesame"), code::OK),
        (op::CREATE, create_record("/hers/a"), code::OK),
        (op::EXISTS, read_record("/hers/a", false), code::OK),
        (op::CREATE, create_record("/hers/a/b"), code::OK),
    ]
    .map(|(code, record, err)| (ann.send(&mut world, code, &record), err));
    assert!(ann.receive_all(&mut world).iter().map(|frame| (frame.xid, frame.err)).eq(expected));
}
