//! Status, alarms, downgrades and hashes.

use quorate_doors::etcd::CALLS;
use quorate_wire::protobuf::{fields, number_in, put_bytes, put_number, within};

use super::{Client, world};

const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const DOWNGRADE: &str = "/etcdserverpb.Maintenance/Downgrade";
const PUT: &str = "/etcdserverpb.KV/Put";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// An `AlarmRequest`.
fn alarm(action: u64, member: u64, kind: u64) -> Vec<u8> {
    let mut out = Vec::new();
    [action, member, kind].iter().zip(1..).for_each(|(value, number)| put_number(&mut out, number, *value));
    out
}

#[test]
fn an_alarm_is_raised_seen_and_disarmed() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    let plain = w.connect_to(1, CALLS);
    let health = |w: &mut crate::world::World, path: &str| {
        w.bytes(plain, format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes());
        w.settle();
        let said = String::from_utf8(w.take_bytes(plain)).unwrap();
        (said[9..12].to_owned(), said.split_once("\r\n\r\n").unwrap().1.to_owned())
    };
    let sound = ("200".to_owned(), r#"{"health":"true","reason":""}"#.to_owned());
    assert_eq!(health(&mut w, "/health"), sound);

    for (kind, code, text, name) in [
        (1, 8, "etcdserver: mvcc: database space exceeded", "NOSPACE"),
        (2, 15, "etcdserver: corrupt cluster", "CORRUPT"),
    ] {
        let (raised, ..) = client.call(&mut w, ALARM, &alarm(1, 5, kind));
        let (listed, ..) = client.call(&mut w, ALARM, &alarm(0, 0, 0));
        for said in [&raised, &listed] {
            assert_eq!((number_in(within(said, 2), 1), number_in(within(said, 2), 2)), (5, kind));
        }
        let (_, got, said) = client.call(&mut w, PUT, b"\x0a\x01k");
        assert_eq!((got, said.as_str()), (code, text));
        let (status, ..) = client.call(&mut w, STATUS, &[]);
        let errors: Vec<_> = fields(&status).filter(|(number, _)| *number == 8).collect();
        assert!(
            errors.iter().any(|(_, error)| error.bytes() == format!("memberID:5 alarm:{name}").as_bytes())
        );
        let reason = format!(r#"{{"health":"false","reason":"ALARM {name}"}}"#);
        assert_eq!(health(&mut w, "/health"), ("503".to_owned(), reason));
        assert_eq!(health(&mut w, &format!("/health?exclude={name}")), sound);
        assert_eq!(health(&mut w, "/readyz").0, if kind == 2 { "503" } else { "200" });
        assert_eq!(client.call(&mut w, ALARM, &alarm(2, 5, kind)).0, raised);
        assert_eq!(client.call(&mut w, PUT, b"\x0a\x01k").1, 0);
    }
    let (_, code, text) = client.call(&mut w, ALARM, &alarm(7, 0, 0));
    assert_eq!((code, text.as_str()), (2, "etcdserver: unknown method"), "the reference ends its process");
}

/// The error texts are those of etcd 3.7.3.
#[test]
fn a_downgrade_is_announced_and_nothing_else() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    let mut ask = |action: u64, version: &str| {
        let mut message = Vec::new();
        put_number(&mut message, 1, action);
        put_bytes(&mut message, 2, version.as_bytes());
        let (said, code, text) = client.call(&mut w, DOWNGRADE, &message);
        if code == 0 {
            String::from_utf8(within(&said, 2).to_vec()).unwrap()
        } else {
            format!("{code} {text}")
        }
    };
    let (bad, form, busy) = (
        "3 etcdserver: invalid downgrade target version",
        "3 etcdserver: wrong downgrade target version format",
        "9 etcdserver: cluster has a downgrade job in progress",
    );
    for (version, said) in [
        ("3.6", "3.7"),
        ("3.6.5", "3.7"),
        ("3.7", bad),
        ("3.5", bad),
        ("4.6", bad),
        ("", form),
        ("3", form),
        ("v3.6", form),
        ("3.6-rc.1", form),
    ] {
        assert_eq!(ask(0, version), said, "{version}");
    }
    assert_eq!([ask(1, "3.6"), ask(1, "3.6"), ask(0, "3.6")], ["3.7", busy, busy]);
    let (status, ..) = client.call(&mut w, STATUS, &[]);
    assert_eq!(within(&status, 13), b"\x08\x01\x12\x053.6.0");
    let mut cancel = Vec::new();
    put_number(&mut cancel, 1, 2);
    assert_eq!([(); 2].map(|()| client.call(&mut w, DOWNGRADE, &cancel).1), [0, 0]);
    assert_eq!(within(&client.call(&mut w, STATUS, &[]).0, 13), b"");
}

#[test]
fn the_plain_hash_is_that_of_the_keys() {
    let mut w = world();
    let mut client = Client::new(&mut w, 0);
    client.call(&mut w, PUT, b"\x0a\x01k\x12\x01v");
    let (hash, ..) = client.call(&mut w, "/etcdserverpb.Maintenance/Hash", &[]);
    let (of_keys, ..) = client.call(&mut w, "/etcdserverpb.Maintenance/HashKV", &[]);
    assert!(number_in(&hash, 2) != 0 && number_in(&hash, 2) == number_in(&of_keys, 2));
    assert_eq!((number_in(&hash, 4), number_in(&of_keys, 4)), (0, 2));
}
