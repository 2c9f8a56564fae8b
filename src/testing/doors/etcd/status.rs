//! Tests of the Maintenance service: status, alarms, downgrades and hashes.

use quorate_codecs::protobuf::{bytes_field, fields, number_in};

use super::http::exchange;
use super::*;

const ALARM: &str = "/etcdserverpb.Maintenance/Alarm";
const DOWNGRADE: &str = "/etcdserverpb.Maintenance/Downgrade";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

/// Encodes an `AlarmRequest`.
fn alarm_request(action: u64, member: u64, kind: u64) -> Vec<u8> {
    [number(1, action), number(2, member), number(3, kind)].concat()
}

#[test]
fn an_alarm_is_raised_seen_and_disarmed() {
    let (mut world, mut client) = setup();
    let http_conn = world.connect_to(1, CLIENT_LISTENER);
    let get_health = |world: &mut World, path: &str| {
        let response =
            exchange(world, http_conn, format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes());
        (response[9..12].to_owned(), response.split_once("\r\n\r\n").unwrap().1.to_owned())
    };
    let healthy_response = ("200".to_owned(), r#"{"health":"true","reason":""}"#.to_owned());
    assert_eq!(get_health(&mut world, "/health"), healthy_response);

    for (kind, code, text, name) in [
        (1, 8, "etcdserver: mvcc: database space exceeded", "NOSPACE"),
        (2, 15, "etcdserver: corrupt cluster", "CORRUPT"),
    ] {
        let (raise_response, ..) = client.call(&mut world, ALARM, &alarm_request(1, 5, kind));
        let (list_response, ..) = client.call(&mut world, ALARM, &alarm_request(0, 0, 0));
        for response in [&raise_response, &list_response] {
            assert_eq!(
                (number_in(bytes_field(response, 2), 1), number_in(bytes_field(response, 2), 2)),
                (5, kind)
            );
        }
        let (_, actual_code, response) = client.call(&mut world, PUT, b"\x0a\x01k");
        assert_eq!((actual_code, response.as_str()), (code, text));
        let (status, ..) = client.call(&mut world, STATUS, &[]);
        let errors: Vec<_> = fields(&status).filter(|(number, _)| *number == 8).collect();
        assert!(
            errors
                .iter()
                .any(|(_, error)| error.bytes() == format!("memberID:5 alarm:{name}").as_bytes())
        );
        let reason = format!(r#"{{"health":"false","reason":"ALARM {name}"}}"#);
        assert_eq!(get_health(&mut world, "/health"), ("503".to_owned(), reason));
        assert_eq!(get_health(&mut world, &format!("/health?exclude={name}")), healthy_response);
        assert_eq!(get_health(&mut world, "/readyz").0, if kind == 2 { "503" } else { "200" });
        assert_eq!(client.call(&mut world, ALARM, &alarm_request(2, 5, kind)).0, raise_response);
        assert_eq!(client.call(&mut world, PUT, b"\x0a\x01k").1, 0);
    }
    let (_, code, text) = client.call(&mut world, ALARM, &alarm_request(7, 0, 0));
    assert_eq!(
        (code, text.as_str()),
        (2, "etcdserver: unknown method"),
        "etcd itself exits on this request"
    );
}

/// Checks that enabling a downgrade only changes what `Status` reports. The expected error texts
/// are those of etcd 3.7.3.
#[test]
fn a_downgrade_is_only_reported_in_the_status() {
    let (mut world, mut client) = setup();
    let mut downgrade = |action: u64, version: &str| {
        let request = [number(1, action), bytes(2, version.as_bytes())].concat();
        match client.call(&mut world, DOWNGRADE, &request) {
            (response, 0, _) => String::from_utf8(bytes_field(&response, 2).to_vec()).unwrap(),
            (_, code, text) => format!("{code} {text}"),
        }
    };
    let bad_version = "3 etcdserver: invalid downgrade target version";
    let bad_format = "3 etcdserver: wrong downgrade target version format";
    let in_progress = "9 etcdserver: cluster has a downgrade job in progress";
    for (version, response) in [
        ("3.6", "3.7"),
        ("3.6.5", "3.7"),
        ("3.7", bad_version),
        ("3.5", bad_version),
        ("4.6", bad_version),
        ("", bad_format),
        ("3", bad_format),
        ("v3.6", bad_format),
        ("3.6-rc.1", bad_format),
    ] {
        assert_eq!(downgrade(0, version), response, "{version}");
    }
    assert_eq!(
        [downgrade(1, "3.6"), downgrade(1, "3.6"), downgrade(0, "3.6")],
        ["3.7", in_progress, in_progress]
    );
    let (status, ..) = client.call(&mut world, STATUS, &[]);
    assert_eq!(bytes_field(&status, 13), b"\x08\x01\x12\x053.6.0");
    let cancel_request = number(1, 2);
    assert_eq!([(); 2].map(|()| client.call(&mut world, DOWNGRADE, &cancel_request).1), [0, 0]);
    assert_eq!(bytes_field(&client.call(&mut world, STATUS, &[]).0, 13), b"");
}

#[test]
fn hash_equals_hash_kv() {
    let (mut world, mut client) = setup();
    client.call(&mut world, PUT, b"\x0a\x01k\x12\x01v");
    let (hash, ..) = client.call(&mut world, "/etcdserverpb.Maintenance/Hash", &[]);
    let (hash_kv, ..) = client.call(&mut world, "/etcdserverpb.Maintenance/HashKV", &[]);
    assert!(number_in(&hash, 2) != 0 && number_in(&hash, 2) == number_in(&hash_kv, 2));
    assert_eq!((number_in(&hash, 4), number_in(&hash_kv, 4)), (0, 2));
}
