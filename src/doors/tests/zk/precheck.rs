//! Writes without permission do not grow the log.

use quorate_realms::tree::ops::{code, op};

use super::harness::Harness;
use super::permissions::{self, auth_record};
use super::requests::{Client, create_record, harness, multi_record, path_and_int, read_record, set_record};

/// Returns a harness with the protected znode `/hers`, and a new client without credentials.
fn harness_with_acl() -> (Harness, Client) {
    let mut harness = harness();
    assert_eq!(Client::new(&mut harness).call(&mut harness, op::CREATE, &permissions::create("/hers", None)).err, 0);
    let client = Client::new(&mut harness);
    (harness, client)
}

#[test]
fn writes_without_a_permitted_change_are_not_logged() {
    let (mut harness, mut eve) = harness_with_acl();
    let (start_index, check) = (harness.apply_ctx.index, (op::CHECK, path_and_int("/", -1)));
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
            (eve.call(&mut harness, code, &record).err, harness.apply_ctx.index),
            (err, start_index),
            "operation {code}"
        );
    }
}

#[test]
fn a_writer_needs_one_precheck_until_a_denial() {
    let (mut harness, mut eve) = harness_with_acl();
    let is_logged_at_once = ["/", "/", "/hers", "/hers", "/", "/"].map(|path| {
        eve.send(&mut harness, op::SET_DATA, &set_record(path));
        let is_logged = harness.apply();
        harness.run_until_idle();
        is_logged
    });
    assert_eq!(is_logged_at_once, [false, true, true, false, false, true]);
}

#[test]
fn requests_stay_in_order_around_a_precheck() {
    let (mut harness, mut ann) = harness_with_acl();
    let expected = [
        (op::EXISTS, read_record("/hers/a", false), code::NO_NODE),
        (op::CREATE, create_record("/hers/a"), code::NO_AUTH),
        (op::AUTH, auth_record(b"digest", b"ann:sesame"), code::OK),
        (op::CREATE, create_record("/hers/a"), code::OK),
        (op::EXISTS, read_record("/hers/a", false), code::OK),
        (op::CREATE, create_record("/hers/a/b"), code::OK),
    ]
    .map(|(code, record, err)| (ann.send(&mut harness, code, &record), err));
    harness.run_until_idle();
    assert!(ann.receive(&mut harness).iter().map(|frame| (frame.xid, frame.err)).eq(expected));
}
