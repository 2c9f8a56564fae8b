//! Tests of saving and restoring snapshots, and of this door's extensions to the key-value API.

use std::io::Write;

use quorate_doors::consul::archive::{Importer, Reader};
use quorate_realms::catalog::STATE;
use quorate_realms::catalog::tables::Place;
use quorate_realms::{Applied, Effects, Stamp};
use quorate_state::Command;
use quorate_wire::msgpack::Value;
use quorate_wire::tar;

use super::*;

fn run(world: &mut World) {
    for _ in 0..60 {
        world.turn();
        world.apply();
    }
}

fn save(world: &mut World, conn: ConnId) -> Vec<u8> {
    world.bytes(conn, b"GET /v1/snapshot HTTP/1.0\r\n\r\n");
    run(world);
    let response = world.take_bytes(conn);
    let at = response.windows(4).position(|part| part == b"\r\n\r\n").expect("a head") + 4;
    response[at..].to_vec()
}

fn restore(world: &mut World, conn: ConnId, archive: &[u8]) -> (u16, String, u64) {
    let head = format!("PUT /v1/snapshot HTTP/1.1\r\nContent-Length: {}\r\n\r\n", archive.len());
    world.bytes(conn, head.as_bytes());
    for part in archive.chunks(1_000) {
        world.bytes(conn, part);
        run(world);
    }
    parse(&heard(world, conn))
}

#[test]
fn a_snapshot_restores_all_data_in_another_cluster_and_keeps_its_servers() {
    let mut old = world();
    let conn = connect(&mut old, 1);
    let session = ask(&mut old, conn, "PUT /v1/session/create", r#"{"TTL":"30s"}"#).1[7..43].to_string();
    ask(&mut old, conn, "PUT /v1/kv/a/1?flags=3", "one");
    ask(&mut old, conn, &format!("PUT /v1/kv/a/lock?acquire={session}"), "mine");
    let web = r#"{"Node":"n","Address":"10.0.0.9","NodeMeta":{"x":"y"},"Service":{"Service":"web","Port":80},
        "Check":{"CheckID":"c","ServiceID":"web","Status":"passing","Definition":{"Interval":"10s","HTTP":"http://x"}}}"#;
    assert_eq!(ask(&mut old, conn, "PUT /v1/catalog/register", web).1, "true");
    ask(&mut old, conn, "POST /v1/query", r#"{"Name":"q","Service":{"Service":"web"}}"#);
    let shown = [
        "/v1/kv/?recurse",
        "/v1/health/service/web",
        "/v1/query",
        "/v1/session/list",
        "/v1/coordinate/nodes",
    ];
    let before = shown.map(|path| ask(&mut old, conn, &format!("GET {path}"), "").1);
    let archive = save(&mut old, conn);

    let mut new = world();
    let [conn, waiter] = [1, 2].map(|slot| connect(&mut new, slot));
    ask(&mut new, conn, "PUT /v1/kv/gone", "");
    let index = ask(&mut new, conn, "GET /v1/kv/gone", "").2;
    new.bytes(waiter, format!("GET /v1/kv/gone?index={index} HTTP/1.1\r\n\r\n").as_bytes());
    let (status, said, _) = restore(&mut new, conn, &archive);
    assert_eq!((status, &said[..]), (200, ""));
    assert_eq!(parse(&heard(&mut new, waiter)).0, 404, "the restore wakes the blocking query");
    assert_eq!(shown.map(|path| ask(&mut new, conn, &format!("GET {path}"), "").1), before);
    assert_eq!(ask(&mut new, conn, "GET /v1/catalog/services", "").1, r#"{"consul":[],"web":[]}"#);
    let (_, _, now) = ask(&mut new, conn, "GET /v1/catalog/nodes", "");
    let conn = connect(&mut old, 2);
    assert!(now > ask(&mut old, conn, "GET /v1/kv/?recurse", "").2, "indexes go on above the old ones");
}

#[test]
fn the_name_of_a_former_server_can_be_reused() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let node = |id: u8, more: &str| {
        format!(
            r#"{{"Node":"old","Address":"10.0.0.{id}","ID":"00000000-0000-0000-0000-00000000000{id}"{more}}}"#
        )
    };
    let server = r#","Service":{"Service":"consul"},"Check":{"CheckID":"serfHealth","Status":"passing"}"#;
    assert_eq!(ask(&mut world, conn, "PUT /v1/catalog/register", &node(1, server)).1, "true");
    let (_, why, _) = ask(&mut world, conn, "PUT /v1/catalog/register", &node(2, ""));
    assert!(why.contains("is reserved by node"), "{why}");
    let archive = save(&mut world, conn);

    let mut world = super::world();
    let conn = connect(&mut world, 1);
    assert_eq!(restore(&mut world, conn, &archive).0, 200);
    assert_eq!(ask(&mut world, conn, "PUT /v1/catalog/register", &node(2, "")).1, "true");
}

#[test]
fn a_broken_archive_changes_nothing() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    ask(&mut world, conn, "PUT /v1/kv/a", "x");
    let archive = save(&mut world, conn);
    let conn = connect(&mut world, 2);
    let mut broken = archive.clone();
    broken.truncate(archive.len() - 9);
    let (status, said, _) = restore(&mut world, conn, &broken);
    assert!(status == 500 && said.contains("failed"), "{said}");
    let conn = connect(&mut world, 3);
    let (status, said, _) = restore(&mut world, conn, b"no archive at all");
    assert!(status == 500 && said.starts_with("failed to decompress snapshot"), "{said}");
    let conn = connect(&mut world, 4);
    assert_eq!(ask(&mut world, conn, "GET /v1/kv/a?raw", "").1, "x");
}

/// Regression: a string in place of a registration crashed the node.
#[test]
fn malformed_snapshot_records_are_skipped() {
    let mut importer = Importer::new("dc1", vec!["node-1".into()], false, true);
    for bytes in [&b"\xa1x"[..], b"\x90", b"\x91\xa1x", b"\x07", b"\xc0", b"\x80", b"\x81\xa7Service\xa1x"] {
        let value = Value::take(&mut &bytes[..]).unwrap().unwrap();
        (0..=u8::MAX).for_each(|kind| importer.take(kind, &value));
    }
    assert_eq!(importer.left_out["registrations"], 7);
}

/// Regression: a long record was parsed from its start whenever a part arrived.
#[test]
fn a_long_record_is_parsed_in_linear_time() {
    let state = [&[0x80, 2, 0xdd, 0, 8, 0, 0][..], &vec![0; 0x8_0000 - 1]].concat();
    let mut text = Vec::new();
    tar::put_head(&mut text, "state.bin", state.len() as u64);
    text.extend_from_slice(&state);
    let mut packer = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::none());
    packer.write_all(&text).unwrap();
    let archive = packer.finish().unwrap();
    let (mut reader, began) =
        (Reader::new(Importer::new("dc1", vec![], false, true)), std::time::Instant::now());
    archive.chunks(1000).for_each(|part| reader.take(part).unwrap());
    assert!(reader.check().is_err() && began.elapsed().as_secs() < 5, "it took {:?}", began.elapsed());
}

/// Staged records occupy every server's catalog until the upload ends.
#[test]
fn a_stalled_snapshot_upload_is_aborted_and_discarded() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let mut rng = quorate_base::Rng::new(1);
    for key in 0..60 {
        let value: String = (0..10_000).map(|_| rng.between(40, 100) as u8 as char).collect();
        ask(&mut world, conn, &format!("PUT /v1/kv/{key}"), &value);
    }
    let archive = save(&mut world, conn);
    let staged = |world: &World| world.machine.catalog(&[STATE]).table(Place::Staged).len();
    let begin = |world: &mut World| {
        let conn = connect(world, 2);
        world.bytes(
            conn,
            format!("PUT /v1/snapshot HTTP/1.1\r\nContent-Length: {}\r\n\r\n", archive.len()).as_bytes(),
        );
        conn
    };
    // A slow upload succeeds if it makes progress.
    let conn = begin(&mut world);
    for part in archive.chunks(70 << 10) {
        world.bytes(conn, part);
        run(&mut world);
        world.now.0 += 25 * SECOND;
        run(&mut world);
    }
    assert_eq!(parse(&heard(&mut world, conn)).0, 200);
    world.end(conn);

    let conn = begin(&mut world);
    world.bytes(conn, &archive[..300 << 10]);
    run(&mut world);
    assert!(staged(&world) > 0);
    for byte in &archive[300 << 10..][..5] {
        world.now.0 += 15 * SECOND;
        world.bytes(conn, &[*byte]);
        run(&mut world);
    }
    assert_eq!(parse(&heard(&mut world, conn)).0, 408);
    assert!(world.net.closed.contains(&conn) && staged(&world) == 0);
    world.end(conn);

    let conn = begin(&mut world);
    world.bytes(conn, &archive[..300 << 10]);
    run(&mut world);
    assert!(staged(&world) > 0);
    world.end(conn);
    run(&mut world);
    assert_eq!(staged(&world), 0, "its client is gone");
}

#[test]
fn changes_and_deletions_are_returned_in_order() {
    let mut world = world();
    let [conn, waiter] = [1, 2].map(|slot| connect(&mut world, slot));
    let mut run = |request: &str| ask(&mut world, conn, request, "");
    for key in ["b/1", "a/1", "a/2", "a/x/1"] {
        run(&format!("PUT /v1/kv/{key}"));
    }
    let index = run("GET /v1/kv/a/?recurse").2;
    for request in [
        "DELETE /v1/kv/a/1",
        "PUT /v1/kv/a/3",
        "PUT /v1/kv/b/2",
        "DELETE /v1/kv/a/x/?recurse",
        "PUT /v1/kv/a/2?flags=1",
    ] {
        run(request);
    }
    let since = |body: &str| -> Vec<String> {
        let all: Vec<serde_json::Value> = serde_json::from_str(body).unwrap();
        let name = |one: &serde_json::Value| {
            let sign = if one["Recurse"] == true {
                "--"
            } else if one["Deleted"] == true {
                "-"
            } else {
                ""
            };
            format!("{sign}{}", one["Key"].as_str().unwrap())
        };
        all.iter().map(name).collect()
    };
    let (_, body, now) = run(&format!("GET /v1/kv/a/?recurse&since={index}"));
    assert_eq!(since(&body), ["-a/1", "a/3", "--a/x/", "a/2"]);
    assert_eq!(since(&run("GET /v1/kv/?recurse&since=0").1).len(), 6);
    assert_eq!(run(&format!("GET /v1/kv/a/?recurse&since={now}")).1, "[]");
    assert_eq!(run("GET /v1/kv/a/?recurse&since=1&limit=2").0, 400);
    world.bytes(waiter, format!("GET /v1/kv/a/?recurse&since={now}&index={now} HTTP/1.1\r\n\r\n").as_bytes());
    ask(&mut world, conn, "PUT /v1/kv/b/3", "");
    assert_eq!(heard(&mut world, waiter), "");
    ask(&mut world, conn, "DELETE /v1/kv/?recurse", "");
    assert_eq!(since(&parse(&heard(&mut world, waiter)).1), ["--"]);
    for n in 0..4_100 {
        ask(&mut world, conn, &format!("PUT /v1/kv/{n}"), "");
        ask(&mut world, conn, &format!("DELETE /v1/kv/{n}"), "");
    }
    assert_eq!(ask(&mut world, conn, &format!("GET /v1/kv/a/?recurse&since={now}"), "").0, 410);
}

#[test]
fn key_lists_are_paginated() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    let mut run = |request: &str| ask(&mut world, conn, request, "").1;
    for key in ["a/1", "a/2", "b", "c/1", "c/2", "d"] {
        run(&format!("PUT /v1/kv/{key}"));
    }
    assert_eq!(run("GET /v1/kv/?keys&limit=2"), r#"["a/1","a/2"]"#);
    assert_eq!(run("GET /v1/kv/?keys&limit=2&after=a/2"), r#"["b","c/1"]"#);
    assert_eq!(run("GET /v1/kv/?keys&separator=/&limit=2&after=a/"), r#"["b","c/"]"#);
    assert_eq!(run("GET /v1/kv/?keys&separator=/&after=c/"), r#"["d"]"#);
    assert_eq!(run("GET /v1/kv/?recurse&after=d"), "[]");
    assert!(run("GET /v1/kv/c/?recurse&limit=1").contains("c/1"));
}

/// Applies the commands that the leader issues for expired timers.
fn lead(world: &mut World) {
    let (mut commands, mut effects) = (Vec::new(), Effects::of(false));
    world.machine.due(world.now, 100, &mut commands);
    let stamp = Stamp { ticks: world.now, ..Stamp::default() };
    for command in Command::all(&commands) {
        while world.machine.apply(&stamp, &command, false, &mut effects) == Ok(Applied::Again) {}
    }
}

#[test]
fn a_key_with_a_ttl_expires_unless_it_is_rewritten() {
    let mut world = world();
    let conn = connect(&mut world, 1);
    for request in
        ["PUT /v1/kv/a?ttl=10s", "PUT /v1/kv/b?ttl=10s", "PUT /v1/kv/c?ttl=10s", "PUT /v1/kv/c?cas=1&ttl=1s"]
    {
        ask(&mut world, conn, request, "x");
    }
    assert_eq!(ask(&mut world, conn, "PUT /v1/kv/a?ttl=soon", "").0, 400);
    ask(&mut world, conn, "PUT /v1/kv/b", "x");
    let keys = |world: &mut World| ask(world, conn, "GET /v1/kv/?keys", "").1;
    for (seconds, left) in [(0, r#"["a","b","c"]"#), (9, r#"["a","b","c"]"#), (1, r#"["b"]"#)] {
        world.now.0 += seconds * SECOND;
        lead(&mut world);
        assert_eq!(keys(&mut world), left, "after {seconds} more");
    }
}
