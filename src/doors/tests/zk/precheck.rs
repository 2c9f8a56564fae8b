//! Writes without permission do not grow the log.

use quorate_realms::tree::ops::{code, op};

use super::bench::Bench;
use super::rights::{self, auth_record};
use super::talks::{Client, bench, create, multi, number, read, set};

/// Returns a bench with the protected znode `/hers`, and a new client without credentials.
fn protected() -> (Bench, Client) {
    let mut bench = bench();
    assert_eq!(Client::new(&mut bench).call(&mut bench, op::CREATE, &rights::create("/hers", None)).err, 0);
    let client = Client::new(&mut bench);
    (bench, client)
}

#[test]
fn writes_without_a_permitted_change_are_not_logged() {
    let (mut bench, mut eve) = protected();
    let (before, check) = (bench.at.index, (op::CHECK, number("/", -1)));
    for (code, record, err) in [
        (op::SET_DATA, set("/hers"), code::NO_AUTH),
        (op::SET_DATA, set("/missing"), code::NO_NODE),
        (op::CREATE, create("/hers/a"), code::NO_AUTH),
        (op::CREATE, create("invalid"), code::BAD_ARGUMENTS),
        (op::DELETE, number("/hers/a", -1), code::NO_AUTH),
        (op::REMOVE_RECURSIVE, number("/hers", 9), code::NO_AUTH),
        (op::TRY_REMOVE, number("/missing/a", -1), code::OK),
        (op::RECONFIG, vec![0; 20], code::RECONFIG_DISABLED),
        (op::MULTI, multi(&[check.clone(), (op::SET_DATA, set("/hers"))]), code::OK),
        (op::MULTI, multi(&[check]), code::OK),
    ] {
        assert_eq!(
            (eve.call(&mut bench, code, &record).err, bench.at.index),
            (err, before),
            "operation {code}"
        );
    }
}

#[test]
fn a_writer_needs_one_precheck_until_a_denial() {
    let (mut bench, mut eve) = protected();
    let is_logged_at_once = ["/", "/", "/hers", "/hers", "/", "/"].map(|path| {
        eve.send(&mut bench, op::SET_DATA, &set(path));
        let is_logged = bench.apply();
        bench.settle();
        is_logged
    });
    assert_eq!(is_logged_at_once, [false, true, true, false, false, true]);
}

#[test]
fn requests_stay_in_order_around_a_precheck() {
    let (mut bench, mut ann) = protected();
    let expected = [
        (op::EXISTS, read("/hers/a", false), code::NO_NODE),
        (op::CREATE, create("/hers/a"), code::NO_AUTH),
        (op::AUTH, auth_record(b"digest", b"ann:sesame"), code::OK),
        (op::CREATE, create("/hers/a"), code::OK),
        (op::EXISTS, read("/hers/a", false), code::OK),
        (op::CREATE, create("/hers/a/b"), code::OK),
    ]
    .map(|(code, record, err)| (ann.send(&mut bench, code, &record), err));
    bench.settle();
    assert!(ann.hear(&mut bench).iter().map(|frame| (frame.xid, frame.err)).eq(expected));
}
